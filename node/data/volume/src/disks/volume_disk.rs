//! The files of one volume, on whichever disk they are. They can move to another disk while they are read and written.
//!
//! A move copies each file from its start to its end. A change of bytes that were already copied sets the copy back to
//! that offset. At the end, changes wait while the rest is copied and the open files are switched. Reads never wait.
//!
//! Invariants: only the last component of a path counts. At every moment, one disk has all synced bytes in files
//! without a marker (move-keeps-one-file).

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_env::disk::HOLE_ALIGNMENT;
use meridian_env::{DiskError, DiskFile, FileSystem};
use meridian_types::Planted;
use parking_lot::{Mutex, RwLock};

use super::{DataDisk, STUBS};
use crate::error::invalid;

/// The bytes that one step of a move copies.
pub(crate) const STEP_BYTES: u64 = 4 << 20;
/// How long the switch waits for running changes.
const SWITCH_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct VolumeDisk {
    own: Weak<Self>,
    /// `VOLUME-GENERATION`.
    pub(crate) stem: String,
    /// The files are those of a stub, which never moves.
    pub(crate) is_stub: bool,
    disk: RwLock<Arc<DataDisk>>,
    /// Every change holds this lock as a reader. It is true if changes are refused.
    is_closed: RwLock<bool>,
    /// During a move: for each name, the length up to which the copy is up to date.
    copied: Mutex<Option<BTreeMap<String, u64>>>,
    /// The open files that still have a name.
    files: Mutex<Vec<(String, Weak<MovableFile>)>>,
}

#[derive(Debug)]
struct MovableFile {
    volume: Arc<VolumeDisk>,
    handle: RwLock<Arc<dyn DiskFile>>,
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl VolumeDisk {
    pub(crate) fn new(disk: &Arc<DataDisk>, stem: &str) -> Arc<Self> {
        let (stem, is_stub) = (stem.to_owned(), disk.id == STUBS);
        let ((is_closed, copied, files), disk) = (Default::default(), RwLock::new(Arc::clone(disk)));
        Arc::new_cyclic(|own| Self { own: own.clone(), stem, is_stub, disk, is_closed, copied, files })
    }

    pub(crate) fn current(&self) -> Arc<DataDisk> {
        Arc::clone(&self.disk.read())
    }

    /// Waits for running changes. Further ones are refused while `is_closed`.
    pub(crate) fn set_closed(&self, is_closed: bool) {
        *self.is_closed.write() = is_closed;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.try_read().is_none_or(|is_closed| *is_closed)
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.copied.lock().is_some()
    }

    fn check_open(&self, is_closed: bool) -> Result<(), DiskError> {
        let source = || io::Error::new(io::ErrorKind::NotFound, "the volume was removed");
        if is_closed {
            Err(DiskError::Io { act: "change", path: self.path(&self.stem), source: source() })
        } else {
            Ok(())
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.disk.read().directory.join(name)
    }

    fn change<T>(&self, change: impl FnOnce(&dyn FileSystem) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let is_closed = self.is_closed.read();
        self.check_open(*is_closed)?;
        let disk = self.current();
        disk.change(|| change(&*disk.device))
    }

    /// Call this after the change, so that a step that has read the old bytes is repeated.
    fn changed(&self, name: &str, offset: u64) {
        if let Some(copied) = &mut *self.copied.lock() {
            let length = copied.entry(name.to_owned()).or_default();
            *length = offset.min(*length);
        }
    }

    fn track(&self, name: String, handle: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let volume = self.own.upgrade().expect("the caller has a reference");
        let (file, mut files) = (Arc::new(MovableFile { volume, handle: RwLock::new(handle) }), self.files.lock());
        files.retain(|(_, file)| file.strong_count() > 0);
        files.push((name, Arc::downgrade(&file)));
        file
    }

    /// Replaces any files of the volume on `to` by a marker. `end_move` must follow, also after an error.
    pub(crate) fn begin_move(&self, to: &DataDisk) -> Result<(), DiskError> {
        *self.copied.lock() = Some(BTreeMap::new());
        let (from, prefix) = (self.current(), format!("{}.", self.stem));
        let names = from.device.list(&from.directory)?;
        names.iter().filter(|name| name.starts_with(&prefix)).for_each(|name| self.changed(name, 0));
        to.remove_files(&prefix)?;
        to.change(|| to.device.create(&to.marker(&self.stem)).and_then(|_| to.device.sync_directory(&to.directory)))
    }

    pub(crate) fn end_move(&self) {
        *self.copied.lock() = None;
    }

    /// Copies up to `STEP_BYTES`, and returns how many. Fewer mean that the copy has caught up.
    pub(crate) fn step(&self, to: &DataDisk) -> Result<u64, DiskError> {
        let is_closed = self.is_closed.read();
        self.check_open(*is_closed)?;
        self.copy(to)
    }

    fn copy(&self, to: &DataDisk) -> Result<u64, DiskError> {
        let (from, mut total) = (self.current(), 0);
        let names: Vec<String> = self.copied.lock().iter().flat_map(BTreeMap::keys).cloned().collect();
        for name in names {
            let open = || match from.device.open(&from.directory.join(&name)) {
                Err(error) if error.is_not_found() => Ok(None),
                opened => opened.map(Some),
            };
            let range = self.claim(&name, open()?.map_or(Ok(0), |file| file.length())?, STEP_BYTES - total);
            total += range.end - range.start;
            let path = to.directory.join(&name);
            // Opened again, because the name may have got another file before the claim.
            let Some(file) = open()? else {
                to.change(|| to.device.remove(&path))?;
                continue;
            };
            let mut bytes = vec![0; (range.end - range.start) as usize];
            file.read_at(&mut bytes, range.start)?;
            to.change(|| write_end(&*to.device, &path, range.start, &bytes))?;
        }
        Ok(total)
    }

    /// The next range to copy of a file of `length` bytes.
    fn claim(&self, name: &str, length: u64, size_max: u64) -> Range<u64> {
        let mut copied = self.copied.lock();
        let copied = copied.as_mut().and_then(|copied| copied.get_mut(name)).expect("the move is running");
        let start = length.min(*copied);
        *copied = length.min(start + size_max);
        start..*copied
    }

    /// Copies the rest, and continues on `to`. The files on the former disk have a marker then. Returns false if
    /// there are too many changes now.
    pub(crate) fn switch(&self, to: &Arc<DataDisk>) -> Result<bool, DiskError> {
        let Some(is_closed) = self.is_closed.try_write_for(SWITCH_WAIT_MAX) else { return Ok(false) };
        self.check_open(*is_closed)?;
        if !Planted::MoveMissesWrites.is_enabled() && self.copy(to)? == STEP_BYTES {
            return Ok(false);
        }
        let (from, mut handles) = (self.current(), Vec::new());
        if let Some(reason) = from.failure().or_else(|| from.device_error()) {
            return Err(DiskError::Failed { act: "move", path: self.path(&self.stem), reason });
        }
        for (name, file) in self.files.lock().iter() {
            if let Some(file) = file.upgrade() {
                handles.push((file, to.device.open(&to.directory.join(name))?));
            }
        }
        // Files that have vanished, as on an unmounted disk, were taken for removed ones.
        from.device.open(&self.path(&format!("{}.state", self.stem)))?;
        to.change(|| to.device.sync_directory(&to.directory))?;
        // A crash between the next two steps leaves two equal copies. After an error, it is not known whether the
        // files on that disk count, so the disk is taken out of use.
        let unmark = || to.device.remove(&to.marker(&self.stem)).and_then(|()| to.device.sync_directory(&to.directory));
        to.change(unmark).inspect_err(|error| to.fail(error.to_string()))?;
        *self.disk.write() = Arc::clone(to);
        handles.into_iter().for_each(|(file, handle)| *file.handle.write() = handle);
        from.mark(&self.stem).unwrap_or_else(|error| from.fail(error.to_string()));
        Ok(true)
    }
}

/// Makes `bytes` the durable end of a file from `offset` on, and reads them back. Blocks of zeros become holes.
fn write_end(disk: &dyn FileSystem, path: &Path, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
    let file = match disk.open(path) {
        Err(error) if error.is_not_found() => disk.create(path)?,
        opened => opened?,
    };
    if bytes.is_empty() && file.length()? == offset {
        return Ok(());
    }
    file.truncate(offset)?;
    let (head, rest) = bytes.split_at(bytes.len().min((offset.next_multiple_of(HOLE_ALIGNMENT) - offset) as usize));
    let blocks = std::iter::once(head).chain(rest.chunks(HOLE_ALIGNMENT as usize));
    let blocks: Vec<(bool, usize)> = blocks.map(|block| (block.iter().any(|byte| *byte != 0), block.len())).collect();
    let mut start = 0;
    for run in blocks.chunk_by(|one, next| one.0 == next.0) {
        let end = start + run.iter().map(|(_, length)| length).sum::<usize>();
        if run[0].0 {
            file.write_at(&[IoSlice::new(&bytes[start..end])], offset + start as u64)?;
        }
        start = end;
    }
    file.truncate(offset + bytes.len() as u64)?;
    file.sync_data()?;
    file.drop_cached(offset, bytes.len() as u64);
    let mut seen = Vec::new();
    file.append_at(&mut seen, bytes.len(), offset)?;
    if seen == bytes { Ok(()) } else { Err(invalid(path, "it differs from what was just written")) }
}

impl FileSystem for VolumeDisk {
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        let name = name_of(path);
        self.change(|disk| {
            let handle = disk.create(&self.path(&name))?;
            self.changed(&name, 0);
            Ok(self.track(name, handle))
        })
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        let (name, _no_switch) = (name_of(path), self.is_closed.read());
        let handle = self.current().device.open(&self.path(&name))?;
        Ok(self.track(name, handle))
    }

    fn create_directory(&self, path: &Path) -> Result<(), DiskError> {
        Err(invalid(path, "a volume has no directories"))
    }

    fn list(&self, _: &Path) -> Result<Vec<String>, DiskError> {
        let disk = self.current();
        disk.device.list(&disk.directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        let (from, to) = (name_of(from), name_of(to));
        self.change(|disk| {
            disk.rename(&self.path(&from), &self.path(&to))?;
            [&from, &to].into_iter().for_each(|name| self.changed(name, 0));
            let mut files = self.files.lock();
            files.retain(|(name, _)| *name != to);
            files.iter_mut().filter(|(name, _)| *name == from).for_each(|(name, _)| name.clone_from(&to));
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        let name = name_of(path);
        self.change(|disk| {
            disk.remove(&self.path(&name))?;
            self.changed(&name, 0);
            self.files.lock().retain(|(other, _)| *other != name);
            Ok(())
        })
    }

    fn sync_directory(&self, _: &Path) -> Result<(), DiskError> {
        self.change(|disk| disk.sync_directory(&self.current().directory))
    }

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        self.current().free_bytes()
    }

    fn failed(&self) -> Option<String> {
        let disk = self.current();
        disk.failure().or_else(|| disk.device.failed())
    }
}

impl MovableFile {
    fn handle(&self) -> Arc<dyn DiskFile> {
        Arc::clone(&self.handle.read())
    }

    /// Repeats a read that has failed because the file has moved meanwhile.
    fn read<T>(&self, mut read: impl FnMut(&dyn DiskFile) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let handle = self.handle();
        read(&*handle).or_else(|error| match self.handle() {
            current if Arc::ptr_eq(&current, &handle) => Err(error),
            current => read(&*current),
        })
    }

    /// `change` may alter the bytes from `offset` on, even if it fails.
    fn change<T>(
        &self,
        offset: u64,
        change: impl FnOnce(&dyn DiskFile) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        self.volume.change(|_| {
            let outcome = change(&*self.handle());
            if self.volume.is_moving() {
                let files = self.volume.files.lock();
                let own = files.iter().filter(|(_, file)| std::ptr::eq(file.as_ptr(), self));
                own.for_each(|(name, _)| self.volume.changed(name, offset));
            }
            outcome
        })
    }
}

impl DiskFile for MovableFile {
    fn length(&self) -> Result<u64, DiskError> {
        self.read(|file| file.length())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError> {
        self.read(|file| file.read_at(buffer, offset))
    }

    fn append_at(&self, buffer: &mut Vec<u8>, size: usize, offset: u64) -> Result<usize, DiskError> {
        let start = buffer.len();
        self.read(|file| {
            buffer.truncate(start);
            file.append_at(buffer, size, offset)
        })
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.read(|file| file.read_cached_at(buffer, offset))
    }

    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.change(offset, |file| file.write_at(pieces, offset))
    }

    fn write_uncached_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.change(offset, |file| file.write_uncached_at(pieces, offset))
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.volume.change(|_| self.handle().sync_data())
    }

    fn truncate(&self, length: u64) -> Result<(), DiskError> {
        self.change(length, |file| file.truncate(length))
    }

    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError> {
        self.change(offset, |file| file.punch_hole(offset, length))
    }

    fn occupied(&self) -> Result<u64, DiskError> {
        self.read(|file| file.occupied())
    }

    fn drop_cached(&self, offset: u64, length: u64) {
        self.handle().drop_cached(offset, length);
    }
}
