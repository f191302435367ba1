//! Finds the needles (stored blobs) of a volume by key, either in the in-memory index or in the volume's sorted index
//! file. Also visits all needles in file order.
//!
//! Locks are taken in this order: the delete journal (the file that records deletes), the index journal (the file that
//! records the locations of needles), the index, and `Volume::tail`.
//!
//! Invariants: no lock is held while the sorted index is read, so that a slow disk delays only lookups in that index. A
//! sorted index that can't be read is replaced by an index in memory, which is rebuilt from the journals.

use std::collections::HashSet;
use std::sync::Arc;

use meridian_env::DiskError;
use meridian_types::{Fid, NeedleKey};

use crate::format::deletes::Delete;
use crate::format::file_header::{FileHeader, VOLUME_HEADER_SIZE};
use crate::format::index::{Index, NeedleLocation, Total};
use crate::format::journal::{Entry, IndexJournal, as_gap};
use crate::format::scan::scan;
use crate::format::sorted_index::{RecentPages, SortedIndex};
use crate::volume::Volume;
use crate::{DamagedRange, VolumeError};

/// Where to look for a needle.
enum Lookup {
    Found(NeedleLocation),
    Missing,
    Sorted(Arc<SortedIndex>),
}

impl Volume {
    /// The location of a needle. Blocks.
    ///
    /// # Errors
    /// `NoSuchNeedle`; `MaybeDamaged` if the needle is not in the index, but may be in a damaged range whose needles
    /// are unknown; `Disk`.
    pub(crate) fn find(&self, fid: Fid) -> Result<NeedleLocation, VolumeError> {
        self.locate(fid.key)?.ok_or_else(|| self.missing(fid))
    }

    /// Like `find`, but returns `None` if the lookup would have to read from the disk.
    pub(crate) fn find_cached(&self, fid: Fid) -> Option<Result<NeedleLocation, VolumeError>> {
        let location = match self.look_up(fid.key) {
            Lookup::Found(location) => Some(location),
            Lookup::Missing => None,
            Lookup::Sorted(sorted) => match sorted.get_cached(fid.key)? {
                // The sorted index was replaced during the lookup, so the miss proves nothing.
                None if !self.uses(&sorted) => return None,
                location => location,
            },
        };
        Some(location.ok_or_else(|| self.missing(fid)))
    }

    /// Where the live needle with this key is. Blocks.
    pub(crate) fn locate(&self, key: NeedleKey) -> Result<Option<NeedleLocation>, VolumeError> {
        self.locate_with(key, |sorted| sorted.get(key))
    }

    fn locate_with(
        &self,
        key: NeedleKey,
        mut get: impl FnMut(&Arc<SortedIndex>) -> Result<Option<NeedleLocation>, DiskError>,
    ) -> Result<Option<NeedleLocation>, VolumeError> {
        loop {
            let sorted = match self.look_up(key) {
                Lookup::Found(location) => return Ok(Some(location)),
                Lookup::Missing => return Ok(None),
                Lookup::Sorted(sorted) => sorted,
            };
            match get(&sorted) {
                Ok(Some(location)) => return Ok(Some(location)),
                Ok(None) if self.uses(&sorted) => return Ok(None),
                // The sorted index was replaced during the lookup, so look again.
                Ok(None) => {}
                Err(error) => self.deletes.paused(|_| self.read_index(&sorted, &error))?,
            }
        }
    }

    /// Whether the needle with this key at `offset` is live, which means that this node knows of no delete for it.
    /// Returns true if the lookup fails. Blocks.
    pub(crate) fn is_live(&self, key: NeedleKey, offset: u64) -> bool {
        self.live_test()(key, offset)
    }

    /// Returns `is_live` for a pass over many needles. Neighbours in the file have similar keys, so the pass reads
    /// most pages of the sorted index once.
    pub(crate) fn live_test(&self) -> impl FnMut(NeedleKey, u64) -> bool {
        let mut pages = RecentPages::default();
        move |key, offset| {
            let found = self.locate_with(key, |sorted| pages.get(sorted, key));
            found.map_or(true, |found| found.is_some_and(|location| location.offset() == offset))
        }
    }

    fn look_up(&self, key: NeedleKey) -> Lookup {
        let index = self.index.read();
        match (index.in_memory(key), index.sorted()) {
            (Some(location), _) => Lookup::Found(location),
            (None, Some(sorted)) => Lookup::Sorted(Arc::clone(sorted)),
            (None, None) => Lookup::Missing,
        }
    }

    fn uses(&self, sorted: &Arc<SortedIndex>) -> bool {
        self.index.read().sorted().is_some_and(|current| Arc::ptr_eq(current, sorted))
    }

    fn missing(&self, fid: Fid) -> VolumeError {
        let unknown = |range: &DamagedRange| range.key.is_none() && range.offset >= VOLUME_HEADER_SIZE;
        let unknown = self.tail.lock().damaged.iter().any(unknown);
        if unknown { VolumeError::MaybeDamaged(fid) } else { VolumeError::NoSuchNeedle(fid) }
    }

    /// Applies durable deletes to the index. The caller must hold the lock of the delete journal. Blocks.
    pub(crate) fn apply_deletes(&self, deletes: &[Delete]) {
        let sorted = self.index.read().sorted().cloned();
        let in_file = sorted.map_or(Ok(Total::default()), |sorted| {
            sorted.delete(deletes).or_else(|error| {
                // The rebuilt index already reflects these deletes, because they are in the delete journal.
                self.read_index(&sorted, &error)?;
                Ok(Total::default())
            })
        });
        let in_file = in_file.unwrap_or_else(|error: VolumeError| {
            self.fail(&error);
            Total::default()
        });
        let mut index = self.index.write();
        let mut tail = self.tail.lock();
        index.delete(deletes, in_file, tail.committed);
        // A deleted needle needs no repair, so remove it from the list of damaged ranges.
        if !tail.damaged.is_empty() {
            let deletes: HashSet<&Delete> = deletes.iter().collect();
            let is_deleted = |range: &DamagedRange| range.key.is_some_and(|key| deletes.contains(&(key, range.offset)));
            tail.damaged.retain(|range| !is_deleted(range));
        }
    }

    /// Rebuilds the index in memory from the journals, because the sorted index `broken` can't be read. The caller must
    /// hold the lock of the delete journal. Blocks.
    fn read_index(&self, broken: &Arc<SortedIndex>, reason: &DiskError) -> Result<(), VolumeError> {
        let _journal = self.journal.lock();
        if !self.uses(broken) {
            // Another thread has replaced the broken index meanwhile.
            return Ok(());
        }
        tracing::warn!(volume = %self.id(), %reason, "sorted index unreadable: reading the index journal");
        let mut index = Index::default();
        let damaged = self.visit_entries(&mut |entry| {
            if as_gap(&entry).is_none() {
                index.insert(entry.0, entry.1);
            }
        })?;
        index.delete(&self.deletes.read()?, Total::default(), self.committed());
        *self.index.write() = index;
        for range in damaged.into_iter().filter(|range| range.key.is_none()) {
            self.note_damage(range);
        }
        Ok(())
    }

    /// Visits the needles and gaps of the committed part of the volume, in the order of their offsets. They are read
    /// from the index journal. If the journal ends early, the rest is found by scanning the data file. Returns the
    /// damaged ranges that the journal lists or the scan finds. Blocks.
    pub(crate) fn visit_entries(&self, visit: &mut dyn FnMut(Entry)) -> Result<Vec<DamagedRange>, DiskError> {
        let committed = self.committed();
        let header = FileHeader { identity: self.identity, code: self.code };
        let (through, mut damaged) = IndexJournal::visit(&*self.disk, &self.files.index, &header, visit)?;
        if through < committed && self.disk.is_stub {
            return Err(crate::error::invalid(&self.files.index, "the index journal of a stub is damaged"));
        }
        if through < committed {
            tracing::warn!(volume = %self.id(), through, committed, "the index journal ends early: reading the data");
            let found = scan(self.data.clone(), self.identity, through, committed)?;
            found.entries().into_iter().for_each(visit);
            damaged.extend(found.damaged);
        }
        Ok(damaged)
    }
}
