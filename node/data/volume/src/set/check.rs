//! Scrubs a volume: reads it again, to find bytes that were corrupted or lost on disk.
//!
//! The volume's index journal lists its blobs (needles). Each needle that is not deleted (live) is read from the device
//! and verified. Deleted needles are skipped: their bytes may be gone (deletes-travel-first). Damaged headers, state
//! files and journals are rewritten at once, because their content is also in memory or in the data file. Higher layers
//! decide when each volume is checked, and which copy is used to repair damaged needles.
//!
//! Invariants: a needle that fails its check is listed as damage, unless it was deleted meanwhile; a check adds nothing
//! to the page cache.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io::IoSlice;
use std::sync::Arc;

use meridian_env::{DiskFile, FileSystem};
use meridian_types::{NeedleKey, VolumeId};

use crate::disks::blocking;
use crate::disks::volume_disk::VolumeDisk;
use crate::format::deletes::{Delete, DeleteJournal, DeletesPoint};
use crate::format::file_header::{self, FileHeader, FileKind, VOLUME_HEADER_SIZE};
use crate::format::index::NeedleLocation;
use crate::format::journal::{Entry, JournalReader, as_gap};
use crate::format::needle::{span, verify};
use crate::format::state::VolumeState;
use crate::format::window::Window;
use crate::volume::index_rebuild::rebuild_index;
use crate::volume::overview::Summary;
use crate::volume::{Volume, repair};
use crate::{DamagedRange, VolumeError, VolumeSet};

/// Maximum number of index journal entries in one call of `VolumeCheck::step`. Deleted needles don't count towards the
/// byte limit of a step. Without a limit on entries, a step that finds mostly deleted needles could take a long time.
const ENTRIES_IN_STEP_MAX: usize = 1 << 20;

/// Checks one volume, step by step. Dropping it stops the check. To resume, pass the last `CheckedPart::offset` to
/// `VolumeSet::check`.
pub struct VolumeCheck {
    volume: Arc<Volume>,
    journal: JournalReader,
    /// Entries of the journal that are checked next.
    waiting: VecDeque<Entry>,
    /// Live needles before this offset were checked.
    offset: u64,
    files_restored: u64,
    has_rebuilt: bool,
}

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckedPart {
    /// All live needles before this offset were checked.
    pub offset: u64,
    pub read_bytes: u64,
    /// The number of needles that failed the check and were not already listed as damaged.
    pub damaged: u64,
}

impl VolumeSet {
    /// Begins to check a volume from `offset` on. This call checks the volume's headers, state file and journals. The
    /// needles are checked by `VolumeCheck::step`, which may be called at any later time.
    ///
    /// # Errors
    /// `FileMissing`: see `rewrite_file`; `NoSuchVolume`; `FileSystem`.
    pub async fn check(self: &Arc<Self>, volume: VolumeId, offset: u64) -> Result<VolumeCheck, VolumeError> {
        let (set, volume) = (Arc::clone(self), self.opened(volume)?);
        blocking(move || {
            // The journal of a stub can't be rebuilt from its data. Opened again, the stub ends at the damage, and is
            // completed like an unfinished copy.
            let is_cut = volume.disk.is_stub && volume.visit_entries(&mut |_| {}).is_err();
            if is_cut {
                volume.stop();
                drop(volume.forget_positions()?);
                volume.disk.set_closed(true);
                set.reopen(&VolumeDisk::new(&set.stubs, &volume.disk.stem), volume.id())?;
            }
            let mut check = VolumeCheck::begin(set.opened(volume.id())?, offset)?;
            check.files_restored += u64::from(is_cut);
            Ok(check)
        })
        .await
    }

    /// The bytes to check of every volume on this node, by id: those of its file, followed by those of its segments.
    pub fn committed_lengths(&self) -> Vec<(VolumeId, u64)> {
        let of_file = |it: &Summary| (it.volume, if it.is_stub { VOLUME_HEADER_SIZE } else { it.committed });
        let mut lengths: BTreeMap<VolumeId, u64> = self.summaries().iter().map(of_file).collect();
        self.segment_files()
            .segments()
            .iter()
            .for_each(|it| *lengths.entry(it.name.volume).or_default() += it.occupied_bytes);
        lengths.into_iter().collect()
    }

    /// Returns the volumes on this node that have damaged ranges. This is cheaper than `VolumeSet::states`.
    pub fn damaged_volumes(&self) -> Vec<VolumeId> {
        let is_damaged = |id: &VolumeId| self.opened(*id).is_ok_and(|volume| !volume.tail.lock().damaged.is_empty());
        self.summaries().iter().filter(|it| it.was_damaged).map(|it| it.volume).filter(is_damaged).collect()
    }

    /// Repairs the damaged ranges of a volume from its twin, if it has one. Then reads them again, and removes those
    /// that are now intact from the list of damaged ranges.
    ///
    /// # Errors
    /// `NoSuchVolume`.
    pub async fn recheck_damage(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let volume = self.opened(volume)?;
        blocking(move || {
            volume.repair_from_copies();
            repair::recheck(&volume);
            Ok(())
        })
        .await
    }

    /// Makes the list of a volume's damaged ranges durable, so that it survives a restart.
    ///
    /// # Errors
    /// `NoSuchVolume`, `FileSystem`.
    pub async fn record_damage(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let volume = self.opened(volume)?;
        blocking(move || {
            let mut journal = volume.journal.lock();
            let damaged = volume.tail.lock().damaged.clone();
            journal.blocks.append_damaged(&damaged)?;
            Ok(journal.blocks.sync()?)
        })
        .await
    }

    /// Rebuilds the index journal of a volume from its data. Call it after repairing a damaged range whose needles were
    /// unknown, because the journal does not list these needles.
    ///
    /// # Errors
    /// `NoSuchVolume`, `DiskFull`, `FileSystem`.
    pub async fn rebuild_index(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let volume = self.opened(volume)?;
        blocking(move || rebuild_index(&volume)).await
    }
}

impl VolumeCheck {
    pub(super) fn begin(volume: Arc<Volume>, offset: u64) -> Result<Self, VolumeError> {
        let mut files_restored = restore_small_files(&volume)?;
        let journal = match open_journal(&volume)? {
            Some(journal) => journal,
            None => {
                rebuild_index(&volume)?;
                files_restored += 1;
                open_journal(&volume)?.ok_or_else(|| volume.fail(&"its index journal can't be written"))?
            }
        };
        files_restored += recover_deletes(&volume)?;
        files_restored += u64::from(volume.restore_twin_records()?);
        let offset = offset.max(VOLUME_HEADER_SIZE);
        Ok(Self { volume, journal, waiting: VecDeque::new(), offset, files_restored, has_rebuilt: false })
    }

    pub fn volume(&self) -> VolumeId {
        self.volume.id()
    }

    /// The number of damaged journals, headers and state files that this check has rewritten so far.
    pub fn files_restored(&self) -> u64 {
        self.files_restored
    }

    /// Checks about `size_max` bytes of live needles. The result has no `CheckedPart` once all committed bytes are
    /// checked.
    ///
    /// # Errors
    /// `FileMissing`, `FileSystem`; `ShuttingDown`.
    pub async fn step(mut self, size_max: u64) -> Result<(Self, Option<CheckedPart>), VolumeError> {
        blocking(move || {
            let part = self.check_part(size_max)?;
            Ok((self, part))
        })
        .await
    }

    fn check_part(&mut self, size_max: u64) -> Result<Option<CheckedPart>, VolumeError> {
        let volume = Arc::clone(&self.volume);
        if volume.tail.lock().stopping {
            // `stopping` is also set while the volume's files are being deleted.
            return Err(VolumeError::ShuttingDown);
        }
        if volume.disk.is_stub {
            return Ok(None);
        }
        let committed = volume.committed();
        let start = self.offset;
        let packed = volume.data.packed_names();
        let files = volume.copy_files()?;
        let mut windows: Vec<Window> = files.iter().map(|file| Window::from_device(file.clone(), committed)).collect();
        let mut part = CheckedPart { offset: start, read_bytes: 0, damaged: 0 };
        let mut is_live = volume.live_test();
        for _ in 0..ENTRIES_IN_STEP_MAX {
            let Some((key, location)) = self.next_entry(committed)? else { break };
            let (offset, size) = (location.offset(), span(location.length));
            if is_live(key, offset) {
                let mut is_intact = true;
                for (file, window) in files.iter().zip(&mut windows) {
                    is_intact &= is_whole(&volume, &**file, window, key, location)?;
                }
                if !is_intact && files.len() > 1 && volume.data.packed_names() != packed {
                    // The needles have moved to other files, which the next step opens.
                    self.waiting.push_front((key, location));
                    return self.check_part(size_max);
                }
                // Call `is_live` again after a failed check. The needle may have been deleted during the read, and its
                // space returned to the file system.
                if !is_intact && is_live(key, offset) {
                    let range = DamagedRange { offset, length: size, key: Some(key) };
                    part.damaged += u64::from(volume.note_damage(range));
                }
                part.read_bytes += size;
            }
            self.offset = offset + size;
            if part.read_bytes >= size_max {
                break;
            }
        }
        part.offset = self.offset;
        Ok((part.offset > start).then_some(part))
    }

    /// The next needle that is committed and was not checked yet.
    fn next_entry(&mut self, committed: u64) -> Result<Option<Entry>, VolumeError> {
        loop {
            while let Some(entry) = self.waiting.front().copied() {
                let gap_end = as_gap(&entry).map(|gap| gap.end);
                let end = gap_end.unwrap_or(entry.1.offset() + span(entry.1.length));
                if end > committed {
                    return Ok(None);
                }
                self.waiting.pop_front();
                if gap_end.is_none() && end > self.offset {
                    return Ok(Some(entry));
                }
            }
            let written = self.volume.journal.lock().blocks.through();
            let waiting = &mut self.waiting;
            if self.journal.next(&mut |entry| waiting.push_back(entry))? {
                continue;
            }
            if self.journal.through() >= written || self.has_rebuilt {
                return Ok(None);
            }
            tracing::error!(volume = %self.volume.id(), at = self.journal.through(), "index journal damaged");
            rebuild_index(&self.volume)?;
            (self.files_restored, self.has_rebuilt) = (self.files_restored + 1, true);
            match open_journal(&self.volume)? {
                Some(journal) => self.journal = journal,
                None => return Ok(None),
            }
        }
    }
}

fn header_of(volume: &Volume) -> FileHeader {
    FileHeader { identity: volume.identity, code: volume.code }
}

/// Returns `None` if the journal is missing, or its header is damaged.
fn open_journal(volume: &Volume) -> Result<Option<JournalReader>, VolumeError> {
    match JournalReader::open(&*volume.disk, &volume.files.index, &header_of(volume)) {
        Err(error) if error.is_not_found() => Ok(None),
        opened => Ok(opened?),
    }
}

/// Whether a needle's bytes are as they were written. Returns false for bytes that can't be read.
fn is_whole(
    volume: &Volume,
    file: &dyn DiskFile,
    window: &mut Window,
    key: NeedleKey,
    location: NeedleLocation,
) -> Result<bool, VolumeError> {
    let size = span(location.length) as usize;
    let is_valid = |bytes: &[u8]| {
        let header = verify(volume.identity, location.offset(), bytes);
        header.is_ok_and(|header| (header.key, header.length) == (key, location.length))
    };
    if let Ok(bytes) = window.get(location.offset(), size) {
        return Ok(is_valid(bytes));
    }
    // The window reads ahead, so the unreadable bytes may be after this needle.
    let mut bytes = vec![0; size];
    match file.read_at(&mut bytes, location.offset()) {
        Ok(read) => Ok(is_valid(&bytes[..read])),
        Err(error) if error.is_not_found() => Err(VolumeError::FileMissing(volume.id())),
        Err(error) => {
            let offset = location.offset();
            tracing::error!(volume = %volume.id(), offset, %error, "bytes of a volume can't be read");
            Ok(false)
        }
    }
}

/// Rewrites a damaged header or state file. Also extends the data file to its committed length if the file is shorter.
/// The needles in the lost part then fail their check. Returns how many files were damaged.
fn restore_small_files(volume: &Volume) -> Result<u64, VolumeError> {
    match volume.disk.open(&volume.files.data) {
        Err(error) if error.is_not_found() && volume.disk.is_stub => {} // the next start writes it again
        Err(error) if error.is_not_found() => return Err(VolumeError::FileMissing(volume.id())),
        opened => drop(opened?),
    }
    if volume.tail.lock().failed.is_some() {
        // Don't rewrite files from the in-memory state of a failed volume, because that state may be wrong.
        return Ok(0);
    }
    let mut restored = 0;
    if !volume.disk.is_stub {
        let header = header_of(volume);
        let has_header = |file: &Arc<dyn DiskFile>| {
            let mut first = [0; VOLUME_HEADER_SIZE as usize];
            let read = file.read_at(&mut first, 0).unwrap_or(0);
            file_header::decode(FileKind::Data, &first[..read]).as_ref() == Ok(&header)
        };
        let have_headers = volume.copy_files()?.iter().all(has_header);
        let _journal = volume.journal.lock();
        let committed = volume.committed();
        let length = volume.data.length()?;
        if length < committed {
            tracing::error!(volume = %volume.id(), length, committed, "a volume's file is truncated");
            volume.data.truncate(committed).map_err(|error| volume.fail(&error))?;
            restored += 1;
        }
        if !have_headers {
            let header = file_header::encode(FileKind::Data, &header);
            volume.data.write_at(&[IoSlice::new(&header)], 0).map_err(|error| volume.fail(&error))?;
            volume.tail.lock().damaged.retain(|range| range.offset >= VOLUME_HEADER_SIZE);
            restored += 1;
        }
        if restored > 0 {
            volume.data.sync_data().map_err(|error| volume.fail(&error))?;
        }
    }
    let _lifecycle = volume.locks.lifecycle.lock();
    let is_readable = match VolumeState::read(&*volume.disk, &volume.files.state) {
        Err(error) if error.is_not_found() => false,
        read => read?.is_ok(),
    };
    if !is_readable {
        let (phase, epoch) = {
            let tail = volume.tail.lock();
            (tail.phase, tail.epoch)
        };
        volume.write_state(phase, epoch)?;
        restored += 1;
    }
    Ok(restored)
}

/// Restores the entries that a damaged delete journal (the file that lists deleted needles) has lost. A needle that is
/// in the index journal but is not live in the in-memory index must have been deleted. If the delete journal has no
/// entry for such a needle, the entry was lost. Returns 1 if the delete journal was damaged.
fn recover_deletes(volume: &Volume) -> Result<u64, VolumeError> {
    let header = header_of(volume);
    let count = volume.deletes.count();
    let loaded =
        DeleteJournal::load(volume.disk.clone(), volume.files.deletes.clone(), header, DeletesPoint::default())?;
    if loaded.damaged == 0 && loaded.deletes.len() as u64 >= count {
        return Ok(0);
    }
    let known: HashSet<Delete> = loaded.deletes.into_iter().collect();
    let (mut lost, committed, mut is_live) = (Vec::new(), volume.committed(), volume.live_test());
    volume.visit_entries(&mut |entry| {
        let delete = (entry.0, entry.1.offset());
        let is_needle = as_gap(&entry).is_none() && delete.1 < committed;
        if is_needle && !is_live(delete.0, delete.1) && !known.contains(&delete) {
            lost.push(delete);
        }
    })?;
    tracing::error!(volume = %volume.id(), lost = lost.len(), "delete journal damaged: its deletes are written again");
    let _positions = volume.forget_positions()?;
    let lost = volume.deletes.restore(lost)?;
    volume.delete(lost)?;
    Ok(1)
}

#[cfg(test)]
mod tests;
