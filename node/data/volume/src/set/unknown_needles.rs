//! Lists a volume's needles (records) that are unknown to the caller. The caller passes the needle keys that it knows,
//! and gets all other needles that are live (not deleted), each with the first bytes of its data. The listing is used
//! by the sweep, which finds and deletes the needles that were left behind by failed writes (horizon-before-sweep).
//!
//! Invariants: listing changes nothing; needles are listed in offset order, which is also stamp order; a needle that
//! fails its checksum is not listed.

use std::sync::Arc;

use meridian_env::DiskFile;
use meridian_types::{NeedleKey, Timestamp, VolumeId};

use crate::disks::blocking;
use crate::format::index::NeedleLocation;
use crate::format::journal::as_gap;
use crate::format::needle::{BLOCK_SIZE, front_size, span, verify_blocks, verify_front};
use crate::volume::Volume;
use crate::{VolumeError, VolumeSet};

/// The maximum number of needles that one step reads. A step reads at most 64 KiB of each needle's data.
const NEEDLES_IN_STEP: usize = 256;

/// A needle and the start of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownNeedle {
    pub key: NeedleKey,
    pub stamp: Timestamp,
    pub offset: u64,
    pub end_offset: u64,
    pub first: Vec<u8>,
}

/// The needles that are left to list.
pub struct UnknownNeedles {
    volume: Arc<Volume>,
    /// The remaining needles by descending offset, so that each step takes them from the end.
    left: Vec<(NeedleKey, NeedleLocation)>,
    end: u64,
    first_size: usize,
}

impl VolumeSet {
    /// Lists the live needles whose keys are not in `known`, starting at the offset `from`. `known` must be sorted.
    /// Returns the first `first_size` bytes of each needle's data, but no more than `BLOCK_SIZE` bytes. Reads the
    /// volume's index journal.
    ///
    /// # Errors
    /// `NoSuchVolume`, `Disk`.
    pub async fn unknown_needles(
        &self,
        volume: VolumeId,
        from: u64,
        known: Vec<NeedleKey>,
        first_size: usize,
    ) -> Result<UnknownNeedles, VolumeError> {
        let volume = self.opened(volume)?;
        blocking(move || {
            let (committed, mut left, mut end) = (volume.committed(), Vec::new(), from);
            let mut is_live = volume.live_test();
            volume.visit_entries(&mut |entry| {
                let (gap, (key, location)) = (as_gap(&entry), entry);
                let behind = gap.as_ref().map_or_else(|| location.offset() + span(location.length), |gap| gap.end);
                if location.offset() < from || behind > committed {
                    return;
                }
                end = end.max(behind);
                let is_unknown = gap.is_none() && known.binary_search(&key).is_err();
                if is_unknown && is_live(key, location.offset()) {
                    left.push((key, location));
                }
            })?;
            drop(is_live);
            left.reverse();
            Ok(UnknownNeedles { volume, left, end, first_size })
        })
        .await
    }
}

impl UnknownNeedles {
    /// Each needle that ends at or before this offset is either listed, or known to the caller, or deleted.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The least key and the number of the needles that are left; `None` if there are none.
    pub fn extent(&self) -> Option<(NeedleKey, u64)> {
        Some((self.left.iter().map(|(key, _)| *key).min()?, self.left.len() as u64))
    }

    /// If the volume is a stub, takes the keys and ranges of the next needles, which the caller reads from the
    /// segments. They are empty if there are no more.
    pub fn step_in_stub(&mut self) -> Option<Vec<(NeedleKey, std::ops::Range<u64>)>> {
        let count = self.volume.disk.is_stub.then(|| self.left.len().saturating_sub(NEEDLES_IN_STEP))?;
        let locations = self.left.split_off(count).into_iter().rev();
        Some(
            locations
                .map(|(key, location)| (key, location.offset()..location.offset() + span(location.length)))
                .collect(),
        )
    }

    /// Reads the next needles; `None` if there are no more.
    ///
    /// # Errors
    /// `Disk`.
    pub async fn step(&mut self) -> Result<Option<Vec<UnknownNeedle>>, VolumeError> {
        if self.left.is_empty() {
            return Ok(None);
        }
        let locations = self.left.split_off(self.left.len().saturating_sub(NEEDLES_IN_STEP));
        let (volume, first_size) = (Arc::clone(&self.volume), self.first_size);
        blocking(move || {
            let read = locations.into_iter().rev().map(|(key, location)| read(&volume, key, location, first_size));
            Ok(Some(read.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect()))
        })
        .await
    }
}

/// `None` if the needle is damaged, or was deleted meanwhile.
fn read(
    volume: &Volume,
    key: NeedleKey,
    location: NeedleLocation,
    first_size: usize,
) -> Result<Option<UnknownNeedle>, VolumeError> {
    let (offset, length, front_size) = (location.offset(), location.length as usize, front_size(location.length));
    let mut bytes = Vec::new();
    volume.data.append_at(&mut bytes, front_size + length.min(BLOCK_SIZE), offset)?;
    let Some((front, data)) = bytes.split_at_checked(front_size) else { return Ok(None) };
    let header = verify_front(volume.identity, offset, &bytes).ok();
    let header = header.filter(|header| (header.key, header.length) == (key, location.length));
    let header = header.filter(|_| data.len() == length.min(BLOCK_SIZE) && verify_blocks(front, 0, data).is_ok());
    Ok(header.map(|header| UnknownNeedle {
        key,
        stamp: header.stamp,
        offset,
        end_offset: offset + span(location.length),
        first: data[..data.len().min(first_size)].to_vec(),
    }))
}
