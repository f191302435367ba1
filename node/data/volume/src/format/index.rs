//! The location of each live needle (stored blob) of a volume: key → offset and length.
//!
//! The entries of new needles are in memory, in a hash table that uses at most 39 bytes per needle (16 for the entry
//! and 1 control byte, in a table that is at worst 7/16 full). The entries of a mirror, or of a sealed volume (one that
//! accepts no more appends), move to a sorted file (`sorted_index`, `sorting`), which needs only a sixth of a byte of
//! memory per needle.
//!
//! Invariants: an entry names a committed needle; offsets are multiples of 8, and an offset divided by 8 fits into 32
//! bits; a volume that accepts appends has its whole index in memory.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use meridian_env::DiskError;
use meridian_types::NeedleKey;

use crate::format::deletes::Delete;
use crate::format::journal::Entry;
use crate::format::needle::{ALIGNMENT, span};
use crate::format::sorted_index::SortedIndex;

/// A volume that has stopped growing gets a new sorted file if it has more needles than this in memory.
const IN_MEMORY_MAX: u64 = 1024;
/// A growing mirror gets a new sorted file if it has more needles than this in memory. It must also have more than half
/// as many needles in memory as in its current sorted file.
const GROWING_IN_MEMORY_MAX: u64 = 64 << 10;

/// The offset of a needle, and the length of its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NeedleLocation {
    /// The offset divided by 8. It is never 0, because the file header is at offset 0.
    unit: u32,
    pub(crate) length: u32,
}

impl NeedleLocation {
    /// `offset` must be a multiple of 8 below 32 GiB.
    pub(crate) fn new(offset: u64, length: u32) -> Self {
        assert!(offset.is_multiple_of(ALIGNMENT) && offset > 0, "a needle's offset must be aligned and not 0");
        Self { unit: u32::try_from(offset / ALIGNMENT).expect("a volume ends at VOLUME_SIZE_MAX"), length }
    }

    pub(crate) fn offset(self) -> u64 {
        u64::from(self.unit) * ALIGNMENT
    }
}

/// The count and size of a set of needles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Total {
    pub(crate) needles: u64,
    /// Bytes of data.
    pub(crate) bytes: u64,
    /// Bytes of the volume file that they occupy, with their headers.
    pub(crate) span: u64,
}

impl Total {
    pub(crate) fn add(&mut self, location: NeedleLocation) {
        self.needles += 1;
        self.bytes += u64::from(location.length);
        self.span += span(location.length);
    }

    fn subtract(&mut self, other: Self) {
        self.needles -= other.needles;
        self.bytes -= other.bytes;
        self.span -= other.span;
    }

    pub(crate) fn of(locations: impl Iterator<Item = NeedleLocation>) -> Self {
        let mut total = Self::default();
        locations.for_each(|location| total.add(location));
        total
    }
}

/// The index of one volume: a hash table in memory, and optionally a sorted file.
#[derive(Debug, Default)]
pub(crate) struct Index {
    in_memory: HashMap<u64, NeedleLocation>,
    sorted: Option<Arc<SortedIndex>>,
    total: Total,
    /// Early deletes: the key and offset of each needle whose delete arrived before the needle itself. The size of the
    /// set is bounded by the number of needles in the volume.
    early: HashSet<(u64, u64)>,
    /// The deletes that arrive while a new sorted file is being written. The length of the list is bounded by the
    /// number of needles in the volume.
    noted: Option<Vec<Delete>>,
}

impl Index {
    pub(crate) fn with_sorted(sorted: SortedIndex) -> Self {
        Self { total: sorted.total(), sorted: Some(Arc::new(sorted)), ..Self::default() }
    }

    /// The needle with this key, if it is in memory.
    pub(crate) fn in_memory(&self, key: NeedleKey) -> Option<NeedleLocation> {
        self.in_memory.get(&key.0).copied()
    }

    /// The sorted file with the needles that are not in memory.
    pub(crate) fn sorted(&self) -> Option<&Arc<SortedIndex>> {
        self.sorted.as_ref()
    }

    /// Whether the live needle with this key is the one at `offset`. If the sorted file can't be read, returns true.
    /// The caller holds the lock of the index while the sorted file is read, which may delay other users of the volume.
    /// For that reason, frequent lookups use `Volume::locate`.
    pub(crate) fn is_at(&self, key: NeedleKey, offset: u64) -> bool {
        let location = match (self.in_memory(key), self.sorted()) {
            (None, Some(sorted)) => match sorted.get(key) {
                Ok(location) => location,
                Err(_) => return true,
            },
            (location, _) => location,
        };
        location.is_some_and(|location| location.offset() == offset)
    }

    /// Adds a repaired needle, unless its key is in the index already.
    pub(crate) fn restore(&mut self, key: NeedleKey, location: NeedleLocation) {
        let is_sorted = |sorted: &Arc<SortedIndex>| sorted.get(key).is_ok_and(|found| found.is_some());
        if self.in_memory(key).is_none() && !self.sorted().is_some_and(is_sorted) {
            self.insert(key, location);
        }
    }

    /// Adds a needle; a later needle replaces an earlier one with the same key. A needle is not added if its delete has
    /// arrived before it.
    pub(crate) fn insert(&mut self, key: NeedleKey, location: NeedleLocation) {
        if !self.early.is_empty() && self.early.remove(&(key.0, location.offset())) {
            return;
        }
        self.total.add(location);
        if let Some(before) = self.in_memory.insert(key.0, location) {
            self.total.subtract(Total::of([before].into_iter()));
        }
    }

    /// Deletes needles. `committed` is the committed length of the volume. If a needle to be deleted is at or after
    /// this offset, it has not arrived yet, and is dropped when it arrives. `in_file` is the count and size of the
    /// needles that the caller has already deleted in the sorted file.
    pub(crate) fn delete(&mut self, deletes: &[Delete], in_file: Total, committed: u64) {
        self.total.subtract(in_file);
        for (key, offset) in deletes {
            match self.in_memory(*key) {
                Some(location) if location.offset() == *offset => {
                    self.in_memory.remove(&key.0);
                    self.total.subtract(Total::of([location].into_iter()));
                }
                _ if *offset >= committed => {
                    self.early.insert((key.0, *offset));
                }
                _ => {}
            }
        }
        if let Some(noted) = &mut self.noted {
            noted.extend_from_slice(deletes);
        }
    }

    /// Whether the needle was deleted before it arrived.
    pub(crate) fn is_early(&self, key: NeedleKey, offset: u64) -> bool {
        self.early.contains(&(key.0, offset))
    }

    pub(crate) fn has_early(&self) -> bool {
        !self.early.is_empty()
    }

    /// Removes the needles at and after `end`. Called when `end` becomes the final length of the volume.
    pub(crate) fn end_at(&mut self, end: u64) -> Result<(), DiskError> {
        // Drop the early deletes, because no more needles will arrive.
        self.early = HashSet::new();
        if let Some(sorted) = self.sorted.as_ref().filter(|sorted| sorted.covered().journal.through > end) {
            self.total.subtract(sorted.cut(end)?);
        }
        let mut removed = Total::default();
        self.in_memory.retain(|_, location| {
            let stays = location.offset() < end;
            if !stays {
                removed.add(*location);
            }
            stays
        });
        self.total.subtract(removed);
        Ok(())
    }

    /// Whether a new sorted file is worth writing. `grows` is true if the volume is still receiving needles.
    pub(crate) fn wants_sorting(&self, grows: bool) -> bool {
        let (in_memory, in_file) = (self.in_memory.len() as u64, self.sorted().map_or(0, |it| it.total().needles));
        let in_memory_max = if grows { GROWING_IN_MEMORY_MAX.max(in_file / 2) } else { IN_MEMORY_MAX };
        let live_in_file = self.total.needles.saturating_sub(in_memory);
        in_memory > in_memory_max || (in_file > IN_MEMORY_MAX && live_in_file < in_file / 2)
    }

    /// Starts to record deletes, so that they can be applied to a new sorted file before `replace_sorted` is called.
    pub(crate) fn note_deletes(&mut self) {
        self.noted = Some(Vec::new());
    }

    /// Stops recording deletes, and returns those recorded since `note_deletes`. Returns `None` if this index was not
    /// recording.
    pub(crate) fn noted_deletes(&mut self) -> Option<Vec<Delete>> {
        self.noted.take()
    }

    /// Returns the needles in memory whose offset is below `through`, in no particular order.
    pub(crate) fn in_memory_before(&self, through: u64) -> Vec<Entry> {
        let before = self.in_memory.iter().filter(|(_, location)| location.offset() < through);
        before.map(|(key, location)| (NeedleKey(*key), *location)).collect()
    }

    /// Switches to a new sorted file. Some needles in that file may have been deleted after the file was written.
    /// `deleted` is their count and size, and is subtracted from the total. Returns the old index, which takes a while
    /// to drop.
    pub(crate) fn replace_sorted(&mut self, sorted: SortedIndex, deleted: Total, committed: u64) -> Self {
        let through = sorted.covered().journal.through;
        let mut index = Self::with_sorted(sorted);
        index.total.subtract(deleted);
        index.early = std::mem::take(&mut self.early);
        if through < committed {
            let later = self.in_memory.iter().filter(|(_, location)| location.offset() >= through);
            later.for_each(|(key, location)| index.insert(NeedleKey(*key), *location));
        }
        std::mem::replace(self, index)
    }

    /// The count and size of the live needles.
    pub(crate) fn total(&self) -> Total {
        self.total
    }

    /// The memory that the index uses, in bytes. Fixed overhead is not counted.
    pub(crate) fn memory(&self) -> u64 {
        // The table is at most 7/8 full, and the number of its slots is a power of two.
        let slots = (self.in_memory.capacity() as u64 * 8 / 7).next_power_of_two();
        let in_memory = if self.in_memory.capacity() == 0 { 0 } else { slots * (size_of::<Entry>() as u64 + 1) };
        in_memory + self.early.capacity() as u64 * 17 + self.sorted().map_or(0, |sorted| sorted.memory())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_in_memory_takes_less_than_40_bytes_per_needle() {
        assert_eq!(size_of::<Entry>(), 16);
        for count in [10_000u64, 14_336, 14_337, 57_344, 57_345, 90_000, 1_000_000] {
            let mut index = Index::default();
            for n in 0..count {
                index.insert(NeedleKey(n * 7919 % 1_000_003), NeedleLocation::new((n + 8) * 40, n as u32));
            }
            assert!(index.memory() <= count * 40, "{} bytes for {count} needles", index.memory());
        }
    }

    #[test]
    fn the_latest_needle_of_a_key_is_used() {
        let mut index = Index::default();
        index.insert(NeedleKey(1), NeedleLocation::new(64, 10));
        index.insert(NeedleKey(1), NeedleLocation::new(128, 30));
        assert_eq!(index.in_memory(NeedleKey(1)).unwrap().offset(), 128);
        assert_eq!((index.total().needles, index.total().bytes), (1, 30));
    }

    #[test]
    fn a_finished_mirror_gets_a_sorted_file_sooner_than_a_growing_mirror() {
        let mut index = Index::default();
        for n in 0..=IN_MEMORY_MAX {
            assert!(!index.wants_sorting(false) && !index.wants_sorting(true));
            index.insert(NeedleKey(n), NeedleLocation::new((n + 8) * 40, 8));
        }
        assert!(index.wants_sorting(false) && !index.wants_sorting(true));
    }
}
