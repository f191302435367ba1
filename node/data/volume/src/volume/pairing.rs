//! Makes the files that a second disk has of a volume equal to those in use, so that they can be its twin again. After
//! a crash, two copies differ in what was never acknowledged. A disk that returns has missed some changes.
//!
//! Needles never move, so a data file only needs its missing end. The other files are small, and are replaced whole.
//!
//! Invariant: after each step, the second disk has a valid volume with all needles that it had before, because the
//! first disk may fail at any moment (twins-stay-equal).

use std::path::Path;
use std::sync::Arc;

use meridian_env::{DiskError, DiskFile};

use crate::ReplicaRole;
use crate::disks::volume_disk::{STEP_BYTES, write_end};
use crate::disks::{DataDisk, STUBS};
use crate::format::file_header::FileHeader;
use crate::format::journal::IndexJournal;
use crate::format::state::Phase;
use crate::volume::Volume;

/// A data file that misses more bytes is copied again in the background, because writes wait for an alignment.
const MISSING_BYTES_MAX: u64 = 256 << 20;

impl Volume {
    /// Takes the files on `to` as the twin without opening them as a volume, if they have seen the same changes. That
    /// is the usual case for a sealed volume. Blocks.
    pub(crate) fn pair_if_equal(&self, to: &Arc<DataDisk>) -> bool {
        let is_sealed = matches!(self.tail.lock().phase, Phase::Sealed { .. });
        is_sealed && self.pair(to, |alignment| Ok(alignment.looks_equal()))
    }

    /// Takes the files of `other`, which is closed, as the twin. `self` must have its deletes. Blocks.
    pub(crate) fn pair_with(&self, other: &Self) -> bool {
        let own = self.status();
        let theirs = other.status();
        let is_worth_it = theirs.durable <= own.durable && (theirs.damaged.is_empty() || !own.damaged.is_empty());
        own.role == theirs.role
            && is_worth_it
            && self.pair(&other.disk.current(), |alignment| {
                let is_extended = alignment.has_same_packing() && alignment.extend_data(theirs.durable)?;
                if is_extended { alignment.align_records().map(|()| true) } else { Ok(false) }
            })
    }

    fn pair(&self, to: &Arc<DataDisk>, align: impl FnOnce(Alignment<'_>) -> Result<bool, DiskError>) -> bool {
        if self.disk.is_stub || to.id == STUBS || self.disk.has_twin() || !self.is_whole() {
            return false;
        }
        let paired = self.disk.pair_with(to, |from| align(Alignment { volume: self, from, to }));
        if let Err(error) = &paired {
            tracing::warn!(volume = %self.id(), %error, "the second copy of a volume can't be used");
        }
        paired.unwrap_or(false)
    }

    /// Whether the file has all bytes that were acknowledged, and its state can be trusted.
    fn is_whole(&self) -> bool {
        let tail = self.tail.lock();
        let is_trusted = tail.failed.is_none() || tail.failure_ends_with_epoch;
        is_trusted && tail.acknowledged <= tail.durable && tail.phase != Phase::Filling
    }

    /// Whether no other file of the volume can have anything that this one needs.
    pub(crate) fn is_sound(&self) -> bool {
        self.is_whole() && self.tail.lock().damaged.is_empty()
    }

    /// Replaces the journals and the state of the twin if they differ. The caller has checked the delete journal and
    /// the state that reads return. Returns whether any was damaged. Blocks.
    pub(crate) fn restore_twin_records(&self) -> Result<bool, DiskError> {
        let read = self.disk.current();
        let Some(twin) = self.disk.disks().into_iter().find(|disk| disk.id != read.id) else { return Ok(false) };
        // The comparison is repeated while changes wait, because a growing volume differs for a moment at each append.
        if (Alignment { volume: self, from: &read, to: &twin }).stale_records().is_empty() {
            return Ok(false);
        }
        let header = FileHeader { identity: self.identity, code: self.code };
        let written = self.journal.lock().blocks.through();
        let is_intact = |disk: &DataDisk| {
            let index = IndexJournal::visit(&*disk.device, &disk.beside(&self.files.index), &header, &mut |_| {});
            let is_readable = |path: &&Path| Alignment { volume: self, from: disk, to: disk }.is_equal(path);
            index.is_ok_and(|(through, _)| through >= written) && self.records().iter().all(is_readable)
        };
        let to = if is_intact(&read) { &twin } else { &read };
        if to.id == read.id && !is_intact(&twin) {
            return Ok(false); // the index journal is rebuilt from the data, for both
        }
        let mut was_stale = false;
        self.disk.pair_with(to, |from| {
            let alignment = Alignment { volume: self, from, to };
            was_stale = !alignment.stale_records().is_empty();
            if was_stale { alignment.align_records().map(|()| true) } else { Ok(false) }
        })?;
        Ok(was_stale)
    }

    /// In the order in which they are replaced. The state comes last, because it may claim what the others hold.
    fn records(&self) -> [&Path; 3] {
        [&self.files.index, &self.files.deletes, &self.files.state]
    }

    /// Ends the appends if a copy was lost, so that its files, which may return, miss no acknowledged needle
    /// (seal-keeps-acknowledged). Returns whether that is so.
    pub(crate) fn end_appends_without_twin(&self) -> bool {
        if self.role != ReplicaRole::Sole || !self.disk.has_lost_twin() {
            return false;
        }
        let mut tail = self.tail.lock();
        if tail.phase == Phase::Open && tail.failed.is_none() {
            tail.failed = Some("one of its two copies was lost".to_owned());
            tail.failure_ends_with_epoch = true;
            drop(tail);
            self.bump();
        }
        true
    }
}

/// The files of a volume on two disks. Those on `from` are right.
struct Alignment<'a> {
    volume: &'a Volume,
    from: &'a DataDisk,
    to: &'a DataDisk,
}

impl Alignment<'_> {
    fn looks_equal(&self) -> bool {
        let files = &self.volume.files;
        [&files.data, &files.index].into_iter().chain(&files.sorted).all(|path| self.has_same_length(path))
            && [&files.state, &files.deletes].into_iter().all(|path| self.is_equal(path))
            && self.has_same_packing()
    }

    fn has_same_packing(&self) -> bool {
        self.volume.files.packed.iter().flat_map(|names| &names.places).all(|path| self.is_equal(path))
            && self.volume.data.packed_names().is_none_or(|names| self.has_same_length(&names.data))
    }

    /// Copies the end of the data file, which is right up to `durable` on `to`. Returns false if that is too much.
    fn extend_data(&self, durable: u64) -> Result<bool, DiskError> {
        let source = self.from.device.open(&self.from.beside(&self.volume.files.data))?;
        let target = self.to.beside(&self.volume.files.data);
        let start = durable.min(self.to.device.open(&target)?.length()?);
        if source.length()?.checked_sub(start).is_none_or(|missing| missing > MISSING_BYTES_MAX) {
            return Ok(false);
        }
        self.copy(&*source, &target, start).map(|()| true)
    }

    fn stale_records(&self) -> Vec<&Path> {
        self.volume.records().into_iter().filter(|path| !self.is_equal(path)).collect()
    }

    fn align_records(&self) -> Result<(), DiskError> {
        let stale = self.stale_records();
        let sorted = &self.volume.files.sorted;
        if stale.is_empty() && sorted.iter().all(|path| self.has_same_length(path)) {
            return Ok(());
        }
        // A sorted index names positions in the journals, so it must not outlive them.
        self.to.change(|| {
            sorted.iter().try_for_each(|path| self.to.device.remove(&self.to.beside(path)))?;
            self.to.device.sync_directory(&self.to.directory)
        })?;
        stale.into_iter().try_for_each(|path| self.replace(path))?;
        sorted.iter().try_for_each(|path| self.replace(path))
    }

    fn replace(&self, path: &Path) -> Result<(), DiskError> {
        let target = self.to.beside(path);
        let Some(source) = open(self.from, path)? else {
            // On a disk that was unmounted, every file is missing.
            self.from.device.open(&self.from.beside(&self.volume.files.state))?;
            return self.to.change(|| self.to.device.remove(&target));
        };
        let draft = target.with_extension("aligned");
        self.copy(&*source, &draft, 0)?;
        self.to.change(|| {
            self.to.device.rename(&draft, &target)?;
            self.to.device.sync_directory(&self.to.directory)
        })
    }

    fn copy(&self, source: &dyn DiskFile, target: &Path, mut offset: u64) -> Result<(), DiskError> {
        loop {
            let bytes = read_step(source, offset)?;
            self.to.change(|| write_end(&*self.to.device, target, offset, &bytes))?;
            if (bytes.len() as u64) < STEP_BYTES {
                return Ok(());
            }
            offset += STEP_BYTES;
        }
    }

    /// True also if neither disk has the file.
    fn has_same_length(&self, path: &Path) -> bool {
        let length = |disk: &DataDisk| open(disk, path)?.map(|file| file.length()).transpose();
        matches!([length(self.from), length(self.to)], [Ok(one), Ok(other)] if one == other)
    }

    /// False also if a file can't be read.
    fn is_equal(&self, path: &Path) -> bool {
        let compare = || -> Result<bool, DiskError> {
            let [one, other] = match [open(self.from, path)?, open(self.to, path)?] {
                [Some(one), Some(other)] if one.length()? == other.length()? => [one, other],
                files => return Ok(files.iter().all(Option::is_none)),
            };
            for offset in (0..one.length()?).step_by(STEP_BYTES as usize) {
                if read_step(&*one, offset)? != read_step(&*other, offset)? {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        compare().unwrap_or(false)
    }
}

/// `None` if `disk` has no such file of the volume.
fn open(disk: &DataDisk, path: &Path) -> Result<Option<Arc<dyn DiskFile>>, DiskError> {
    match disk.device.open(&disk.beside(path)) {
        Err(error) if error.is_not_found() => Ok(None),
        opened => opened.map(Some),
    }
}

fn read_step(file: &dyn DiskFile, offset: u64) -> Result<Vec<u8>, DiskError> {
    let mut bytes = Vec::new();
    file.append_at(&mut bytes, file.length()?.saturating_sub(offset).min(STEP_BYTES) as usize, offset)?;
    Ok(bytes)
}
