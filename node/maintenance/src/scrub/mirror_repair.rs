//! Repairs the damaged ranges of a mirror: the bytes come from the volume's own datacenter, or from a mirror in another
//! datacenter.
//!
//! Invariants: only verified needles are written. A range that no copy can provide stays "parked": it is listed for the
//! operator, and it keeps the data watermark from advancing (closed-before-watermark).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use meridian_replication::{Link, RANGE_BYTES_MAX, Source, range_path};
use meridian_types::{FileGeneration, VolumeId};
use meridian_volume::{DamagedRange, damaged_parts};

use crate::scrub::Scrub;

/// Deadline of one request.
const DEADLINE: Duration = Duration::from_secs(60);

/// Repairs as many ranges as possible, and updates the parked ranges.
pub(crate) async fn repair_mirror(scrub: &Scrub, volume: VolumeId) {
    let _ = scrub.checks.recheck_damage(volume).await; // the damage may have been repaired before this node restarted
    let Some(status) = scrub.local.volumes.state(volume) else { return };
    let generation = status.header.generation;
    for part in damaged_parts(&status.damaged) {
        let is_in_part = |range: &&DamagedRange| part.contains(&range.offset);
        let ranges: Vec<&DamagedRange> = status.damaged.iter().filter(is_in_part).collect();
        if !repair_part(scrub, volume, generation, part.clone()).await && ranges.len() > 1 {
            // Try each range by itself, because one copy may have the first range intact and another copy the second.
            for range in ranges {
                repair_part(scrub, volume, generation, range.offset..range.offset + range.length).await;
            }
        }
    }
    if let (Some(source), Some(status)) =
        (scrub.peers.sources().get(volume.datacenter()), scrub.local.volumes.state(volume))
    {
        source.update(|facts| facts.set_damaged(volume, generation, &status.damaged));
    }
}

async fn repair_part(scrub: &Scrub, volume: VolumeId, generation: FileGeneration, part: Range<u64>) -> bool {
    for (source, link) in holders(scrub, volume) {
        let repaired = match fetch(&source, &link, volume, generation, part.clone()).await {
            Ok(bytes) => {
                scrub.checks.repair(volume, generation, part.start, bytes).await.map_err(|error| error.to_string())
            }
            Err(reason) => Err(reason),
        };
        match repaired {
            Ok(()) => return true,
            Err(reason) => {
                tracing::debug!(%volume, offset = part.start, from = %source.peer.name, reason,
                    "could not repair a mirror from this copy");
            }
        }
    }
    false
}

/// The nodes that may have a copy of the volume. The node with the volume's primary replica comes first, then the other
/// nodes of its datacenter, then the nodes of other datacenters.
fn holders(scrub: &Scrub, volume: VolumeId) -> Vec<(Arc<Source>, Arc<Link>)> {
    let mut sources = scrub.peers.sources().all();
    sources.sort_by_key(|source| source.id() != volume.datacenter());
    let of_source = |source: Arc<Source>| {
        let primary = source.facts.lock().primaries.get(&volume).copied();
        let mut links = source.links_in_turn();
        links.sort_by_key(|link| Some(link.node) != primary);
        links.into_iter().map(|link| (Arc::clone(&source), link)).collect::<Vec<_>>()
    };
    sources.into_iter().flat_map(of_source).collect()
}

/// Fetches all bytes of a range, in as many requests as that takes.
async fn fetch(
    source: &Source,
    link: &Link,
    volume: VolumeId,
    generation: FileGeneration,
    part: Range<u64>,
) -> Result<Bytes, String> {
    let mut bytes = BytesMut::new();
    loop {
        let offset = part.start + bytes.len() as u64;
        let wanted = ((part.end - offset) as usize).min(RANGE_BYTES_MAX);
        let _share = source.budget.reserve(wanted).await;
        source.rate.admit().await;
        let path = range_path(volume, generation, offset, wanted, Duration::ZERO);
        let piece = link.mirrors.get(&path, wanted, DEADLINE).await.map_err(|error| error.to_string())?;
        source.rate.spend(piece.len());
        if piece.is_empty() {
            return Err(format!("the copy has no more than {offset} bytes"));
        }
        bytes.extend_from_slice(&piece);
        if part.start + bytes.len() as u64 >= part.end {
            return Ok(bytes.freeze());
        }
    }
}
