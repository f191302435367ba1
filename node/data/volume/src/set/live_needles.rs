//! Fingerprints and lists of the live needles (stored blobs that are not deleted) in parts of a volume. The
//! fingerprints and lists are used to compare the copies of the volume.
//!
//! A needle is identified by its key, its offset and its length, which are the same in every copy (offsets-never-move).
//! This module does not read the bytes of needles. A needle's checksum covers the volume id, the generation of the
//! volume's file and the offset as well as the data, so a needle that was written at the wrong offset fails its
//! checksum and is not intact. Two copies that both have an intact needle at the same offset therefore have the same
//! bytes there. Verification (`check`) finds the needles that are not intact.
//!
//! Invariants: deleted needles never count, whether or not their space was returned to the disk; a fingerprint
//! (`NeedleSum`) does not depend on the order of the needles.

use std::ops::Range;

use meridian_types::{FileGeneration, NeedleKey, VolumeId};

use crate::disks::blocking;
use crate::format::journal::as_gap;
use crate::format::needle::span;
use crate::volume::Volume;
use crate::{VOLUME_HEADER_SIZE, VolumeError, VolumeSet};

/// The fingerprint of the live needles that begin in a part of a volume: their number and the sum of their hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NeedleSum {
    pub count: u64,
    pub hashes: u64,
}

impl NeedleSum {
    fn add(&mut self, key: NeedleKey, offset: u64, length: u32) {
        let mix = |state: u64, word: u64| {
            let mixed = (state ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) ^ (mixed >> 32)
        };
        self.count += 1;
        self.hashes = self.hashes.wrapping_add([key.0, offset, u64::from(length)].into_iter().fold(1, mix));
    }
}

impl VolumeSet {
    /// Returns one sum for each part of the volume. `bounds` are increasing offsets, and each pair of adjacent offsets
    /// delimits a part. Needles that end after `through` are left out. Reads the volume's index journal.
    ///
    /// # Errors
    /// `NoSuchVolume`, `WrongGeneration`, `Disk`.
    pub async fn needle_sums(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        bounds: Vec<u64>,
        through: u64,
    ) -> Result<Vec<NeedleSum>, VolumeError> {
        let volume = self.opened(volume)?;
        volume.check_generation(generation)?;
        blocking(move || {
            let mut sums = vec![NeedleSum::default(); bounds.len().saturating_sub(1)];
            let (Some(first), Some(last)) = (bounds.first(), bounds.last()) else { return Ok(sums) };
            visit_live(&volume, *first..*last, through, &mut |key, offset, length| {
                let part = bounds.partition_point(|bound| *bound <= offset) - 1;
                sums[part].add(key, offset, length);
                true
            })?;
            Ok(sums)
        })
        .await
    }

    /// The keys and offsets of up to `count_max` live needles that begin in a part of a volume, ordered by offset.
    /// Needles that end after `through` are left out.
    ///
    /// # Errors
    /// As `needle_sums`.
    pub async fn live_needles(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        part: Range<u64>,
        through: u64,
        count_max: usize,
    ) -> Result<Vec<(NeedleKey, u64)>, VolumeError> {
        let volume = self.opened(volume)?;
        volume.check_generation(generation)?;
        blocking(move || {
            let mut found = Vec::new();
            visit_live(&volume, part, through, &mut |key, offset, _| {
                found.push((key, offset));
                found.len() < count_max
            })?;
            Ok(found)
        })
        .await
    }
}

/// Visits live needles until `visit` returns false.
fn visit_live(
    volume: &Volume,
    part: Range<u64>,
    through: u64,
    visit: &mut dyn FnMut(NeedleKey, u64, u32) -> bool,
) -> Result<(), VolumeError> {
    if part.end <= VOLUME_HEADER_SIZE {
        return Ok(()); // no needle begins in the header
    }
    let (mut goes_on, mut is_live) = (true, volume.live_test());
    volume.visit_entries(&mut |entry| {
        let is_gap = as_gap(&entry).is_some();
        let (key, location) = entry;
        let offset = location.offset();
        let is_in_part = part.contains(&offset) && !is_gap && offset + span(location.length) <= through;
        if goes_on && is_in_part && is_live(key, offset) {
            goes_on = visit(key, offset, location.length);
        }
    })?;
    Ok(())
}
