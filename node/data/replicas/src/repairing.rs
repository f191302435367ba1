//! Repairs the damaged ranges of a replica. The intact bytes come from another replica of this datacenter, or from a
//! mirror in another datacenter.
//!
//! Invariants: only verified needles (the records of a volume file) are written; a range that no copy can provide stays
//! listed as damaged.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use meridian_types::VolumeId;
use meridian_volume::{DamagedRange, VolumeStatus, damaged_parts};

use crate::copying::Source;
use crate::directory::Placement;
use crate::replicas::{Inner, Replicas};

impl Replicas {
    /// Repairs the damaged ranges of the local replica of a volume. Returns how many ranges were repaired.
    pub async fn repair(&self, volume: VolumeId) -> usize {
        let (inner, volumes) = (&self.inner, &self.inner.volumes);
        let damaged = || volumes.state(volume).map_or_else(Vec::new, |status| status.damaged);
        let before = damaged().len();
        if before == 0 {
            return 0;
        }
        // Check again first, because the damage may have been repaired before this process started.
        let _ = volumes.recheck_damage(volume).await;
        let (Some(status), Some(placement)) = (volumes.state(volume), inner.peers.placement(volume)) else { return 0 };
        for part in damaged_parts(&status.damaged) {
            let is_in_part = |range: &&DamagedRange| part.contains(&range.offset);
            let ranges: Vec<&DamagedRange> = status.damaged.iter().filter(is_in_part).collect();
            if !inner.repair_part(&placement, &status, part.clone()).await && ranges.len() > 1 {
                // A part combines adjacent damaged ranges, and no single copy has this whole part intact. Try each
                // range alone, because different copies may have different needles intact.
                for range in ranges {
                    inner.repair_part(&placement, &status, range.offset..range.offset + range.length).await;
                }
            }
        }
        before.saturating_sub(damaged().len())
    }
}

impl Inner {
    async fn repair_part(&self, placement: &Placement, status: &VolumeStatus, part: Range<u64>) -> bool {
        let (volume, generation, offset) = (placement.volume, status.header.generation, part.start);
        for source in self.sources(placement) {
            let repaired = match self.fetch(source, placement, part.clone()).await {
                Ok(bytes) => self.volumes.repair(volume, generation, offset, bytes).await.map_err(|e| e.to_string()),
                Err(reason) => Err(reason),
            };
            match repaired {
                Ok(()) => return true,
                Err(reason) => tracing::debug!(%volume, offset, ?source, reason, "a copy can't repair damaged bytes"),
            }
        }
        false
    }

    /// Fetches all bytes of a range. This may take several requests, because a mirror may return only a part.
    async fn fetch(&self, source: Source, placement: &Placement, part: Range<u64>) -> Result<Bytes, String> {
        let mut bytes = BytesMut::new();
        loop {
            let offset = part.start + bytes.len() as u64;
            let piece = self.piece(source, placement, offset, part.end - offset).await?;
            if piece.is_empty() {
                return Err(format!("it has only {offset} bytes"));
            }
            bytes.extend_from_slice(&piece);
            if part.start + bytes.len() as u64 >= part.end {
                return Ok(bytes.freeze());
            }
        }
    }
}
