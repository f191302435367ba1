//! Moves the indexes of mirrors and of sealed volumes (volumes that are closed for appends) from memory to sorted files
//! (`sorted_index`). An index lists the needles (records) of one volume.
//!
//! The sorted file of a volume alternates between two file names. The new file can therefore be written beside the old
//! file while the volume stays in use. Deletes that arrive meanwhile are recorded and then applied to the new file. A
//! sorted file records how much of the volume's index journal and delete journal it covers. After a crash, the node
//! uses a sorted file that was written completely, and reads only the journal entries that this file does not cover.
//!
//! Invariants: a volume that accepts appends is never sorted; no sorted file is written while damaged ranges wait for
//! repair, because the file must list every needle in the covered part of the volume.

use std::sync::atomic::Ordering;

use meridian_env::{DiskError, FileSystem};
use parking_lot::MutexGuard;

use crate::format::file_header::FileHeader;
use crate::format::journal::NEEDLE_SIZE;
use crate::format::sorted_index::{Covered, SortedIndex};
use crate::format::state::Phase;
use crate::volume::Volume;
use crate::{ReplicaRole, VolumeError};

impl Volume {
    /// Whether the volume's index should be sorted now. The index of a growing mirror may keep more needles in memory
    /// before it is sorted. A mirror counts as growing only if it has grown since the last call.
    pub(crate) fn wants_sorting(&self) -> bool {
        let (committed, is_sealed) = {
            let tail = self.tail.lock();
            (tail.committed, matches!(tail.phase, Phase::Sealed { .. }))
        };
        let has_grown = self.counters.committed_before.swap(committed, Ordering::Relaxed) != committed;
        self.may_sort() && self.index.read().wants_sorting(has_grown && !is_sealed)
    }

    /// Whether the index may be sorted: the volume is sealed or a mirror, has no damage, and is neither failed nor
    /// stopping.
    pub(crate) fn may_sort(&self) -> bool {
        let tail = self.tail.lock();
        let is_usable = tail.failed.is_none() && !tail.stopping && tail.damaged.is_empty();
        let is_usable = is_usable && self.disk.failed().is_none();
        is_usable && (matches!(tail.phase, Phase::Sealed { .. }) || self.role == ReplicaRole::Mirror)
    }

    /// Removes the sorted file. The file records a position in each journal, and rewriting a journal invalidates that
    /// position. Call this before the rewrite, and hold the returned guard until the rewrite is done. At its next
    /// start, the node then reads both journals in full.
    pub(crate) fn forget_positions(&self) -> Result<MutexGuard<'_, ()>, DiskError> {
        let sorting = self.locks.sorting.lock();
        self.files.sorted.iter().try_for_each(|path| self.disk.remove(path))?;
        Ok(sorting)
    }

    /// Writes the index to a new sorted file, and switches to that file. This call blocks.
    ///
    /// # Errors
    /// `Unsealed`; `DiskFull`, `FileSystem`: the index stays as it is.
    pub(crate) fn sort_index(&self) -> Result<(), VolumeError> {
        let _one = self.locks.sorting.lock();
        if !self.may_sort() {
            return Err(VolumeError::Unsealed(self.id()));
        }
        let needles = self.index.read().total().needles;
        self.check_room(needles * NEEDLE_SIZE as u64)?;
        let sorted = self.write_sorted();
        if sorted.is_err() {
            self.index.write().noted_deletes();
        }
        sorted
    }

    fn write_sorted(&self) -> Result<(), VolumeError> {
        // A consistent snapshot of the index: no delete and no append is in progress.
        let (before, mut more, covered) = self.deletes.paused(|deletes| {
            let appends = self.journal.lock();
            let journal = appends.blocks.end();
            self.index.write().note_deletes();
            let index = self.index.read(); // no writer waits for the lock, so reads continue
            // At its next start, the node must read the whole delete journal again in two cases: the journal has
            // deletes of needles that have not arrived yet, or the journal is damaged and will be repaired.
            let is_known = !index.has_early() && deletes.damaged == 0;
            let deletes = if is_known { deletes } else { Covered::NOTHING.deletes };
            (index.sorted().cloned(), index.in_memory_before(journal.through), Covered { journal, deletes })
        });
        more.sort_unstable_by_key(|(key, _)| *key);
        let names = &self.files.sorted;
        let path = &names[usize::from(before.as_ref().is_some_and(|before| before.path() == names[0]))];
        let header = FileHeader { identity: self.identity, code: self.code };
        SortedIndex::write(&*self.disk, path, &header, covered, before.as_deref(), more)?;
        let Some(sorted) = SortedIndex::open(&*self.disk, path, &header)? else {
            return Err(crate::error::invalid(path, "can't read the sorted index that was just written").into());
        };
        let replaced = self.deletes.paused(|_| {
            let Some(noted) = self.index.write().noted_deletes() else {
                return Ok(None); // the old file was damaged, and the index was read into memory meanwhile
            };
            let deleted = sorted.delete(&noted)?;
            let _journal = self.journal.lock();
            let committed = self.committed();
            if committed < covered.journal.through {
                return Ok(None); // the volume was sealed at a smaller length meanwhile
            }
            Ok::<_, VolumeError>(Some(self.index.write().replace_sorted(sorted, deleted, committed)))
        })?;
        let unused = if replaced.is_some() { before.as_ref().map(|before| before.path()) } else { Some(&**path) };
        unused.map_or(Ok(()), |unused| self.disk.remove(unused))?;
        tracing::debug!(volume = %self.id(), needles = self.index.read().total().needles, "index sorted");
        Ok(())
    }
}
