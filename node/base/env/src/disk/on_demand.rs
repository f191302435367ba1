//! Opens files when they are used, and closes idle ones. This is needed because the number of volumes on a node can
//! exceed the limit on open files.
//!
//! `OnDemandFileSystem` wraps another disk, and returns only the errors of that disk. When a closed file is used, it is
//! reopened by its path.
//!
//! Invariants:
//! - A file with unsynced writes stays open, because a sync through another descriptor might not report a write
//!   failure (failed-sync-is-final).
//! - Apart from such files and files that are in use, at most `open_max` are open.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};

use super::{DiskError, DiskFile, Drives, FileSystem};

/// A disk that limits how many files of another disk are open at once.
#[derive(Debug)]
pub struct OnDemandFileSystem {
    inner: Arc<dyn FileSystem>,
    open_files: Arc<OpenFiles>,
}

#[derive(Debug)]
struct OpenFiles {
    open_max: usize,
    /// A counter that increases with each file access. It is used to find the least recently used files.
    clock: AtomicU64,
    files: Mutex<Vec<Weak<Shared>>>,
}

/// A file whose descriptor is either open or temporarily closed.
#[derive(Debug)]
struct OnDemandFile(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    disk: Arc<dyn FileSystem>,
    open_files: Arc<OpenFiles>,
    handle: RwLock<Option<Arc<dyn DiskFile>>>,
    used_at: AtomicU64,
    /// The number of writes that have ended, and how many of them are known to be synced.
    writes: AtomicU64,
    synced: AtomicU64,
}

impl OnDemandFileSystem {
    /// Keeps at most `open_max` idle files of `inner` open.
    pub fn new(inner: Arc<dyn FileSystem>, open_max: usize) -> Arc<Self> {
        let open_files = OpenFiles { open_max: open_max.max(1), clock: AtomicU64::new(0), files: Mutex::default() };
        Arc::new(Self { inner, open_files: Arc::new(open_files) })
    }

    /// Wraps another disk. Its files count towards the limit of this one.
    pub fn beside(&self, inner: Arc<dyn FileSystem>) -> Arc<Self> {
        Arc::new(Self { inner, open_files: Arc::clone(&self.open_files) })
    }

    fn file(&self, path: &Path, handle: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let shared = Arc::new(Shared {
            path: path.to_owned(),
            disk: Arc::clone(&self.inner),
            open_files: Arc::clone(&self.open_files),
            handle: RwLock::new(Some(handle)),
            used_at: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            synced: AtomicU64::new(0),
        });
        shared.touch();
        self.open_files.opened(&shared);
        Arc::new(OnDemandFile(shared))
    }
}

impl OpenFiles {
    /// Adds a file that was opened just now. If too many files are open, closes several idle files at once, so that the
    /// search for idle files is rare.
    fn opened(&self, file: &Arc<Shared>) {
        let mut files = self.files.lock();
        files.push(Arc::downgrade(file));
        if files.len() <= self.open_max {
            return;
        }
        let mut open: Vec<Arc<Shared>> = files.iter().filter_map(Weak::upgrade).collect();
        open.sort_by_key(|file| file.used_at.load(Ordering::Relaxed));
        let mut surplus = (open.len() + self.open_max / 8).saturating_sub(self.open_max);
        open.retain(|other| {
            let closes = surplus > 0 && !Arc::ptr_eq(other, file) && other.close();
            surplus -= usize::from(closes);
            !closes
        });
        *files = open.iter().map(Arc::downgrade).collect();
    }
}

impl Shared {
    fn touch(&self) {
        self.used_at.store(self.open_files.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Closes the file unless it is being opened or has writes that are not synced.
    fn close(&self) -> bool {
        let Some(mut handle) = self.handle.try_write() else { return false };
        if self.writes.load(Ordering::Acquire) != self.synced.load(Ordering::Acquire) {
            return false;
        }
        *handle = None;
        true
    }
}

impl OnDemandFile {
    /// Runs an operation that modifies the file. `writes` is incremented only after the operation has ended. Otherwise
    /// a concurrent sync could count the operation as synced without including its data.
    fn change<T>(&self, act: impl FnOnce(&dyn DiskFile) -> Result<T, DiskError>) -> Result<T, DiskError> {
        self.with(|file| {
            let outcome = act(file);
            self.0.writes.fetch_add(1, Ordering::AcqRel);
            outcome
        })
    }

    fn with<T>(&self, act: impl FnOnce(&dyn DiskFile) -> Result<T, DiskError>) -> Result<T, DiskError> {
        self.0.touch();
        {
            let handle = self.0.handle.read();
            if let Some(file) = &*handle {
                // The read lock keeps the file from being closed during the call.
                return act(&**file);
            }
        }
        let mut handle = self.0.handle.write();
        let was_closed = handle.is_none();
        let file = match &*handle {
            Some(file) => Arc::clone(file),
            None => Arc::clone(handle.insert(self.0.disk.open(&self.0.path)?)),
        };
        let outcome = act(&*file);
        drop(handle);
        if was_closed {
            self.0.open_files.opened(&self.0);
        }
        outcome
    }
}

impl DiskFile for OnDemandFile {
    fn length(&self) -> Result<u64, DiskError> {
        self.with(|file| file.length())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError> {
        self.with(|file| file.read_at(buffer, offset))
    }

    fn append_at(&self, buffer: &mut Vec<u8>, size: usize, offset: u64) -> Result<usize, DiskError> {
        self.with(|file| file.append_at(buffer, size, offset))
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.with(|file| file.read_cached_at(buffer, offset))
    }

    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.change(|file| file.write_at(pieces, offset))
    }

    fn write_uncached_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.change(|file| file.write_uncached_at(pieces, offset))
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.with(|file| {
            let writes = self.0.writes.load(Ordering::Acquire);
            file.sync_data()?;
            self.0.synced.fetch_max(writes, Ordering::AcqRel);
            Ok(())
        })
    }

    fn truncate(&self, length: u64) -> Result<(), DiskError> {
        self.change(|file| file.truncate(length))
    }

    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError> {
        self.change(|file| file.punch_hole(offset, length))
    }

    fn occupied(&self) -> Result<u64, DiskError> {
        self.with(|file| file.occupied())
    }

    fn drop_cached(&self, offset: u64, length: u64) {
        let _ = self.with(|file| {
            file.drop_cached(offset, length);
            Ok(())
        });
    }
}

impl FileSystem for OnDemandFileSystem {
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(self.file(path, self.inner.create(path)?))
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(self.file(path, self.inner.open(path)?))
    }

    fn create_directory(&self, path: &Path) -> Result<(), DiskError> {
        self.inner.create_directory(path)
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, DiskError> {
        self.inner.list(directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        self.inner.rename(from, to)
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        self.inner.remove(path)
    }

    fn sync_directory(&self, directory: &Path) -> Result<(), DiskError> {
        self.inner.sync_directory(directory)
    }

    fn device_number(&self, path: &Path) -> Option<u64> {
        self.inner.device_number(path)
    }

    fn drives(&self, path: &Path) -> Drives {
        self.inner.drives(path)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        self.inner.free_bytes(path)
    }

    fn failed(&self) -> Option<String> {
        self.inner.failed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RealFileSystem;

    /// Descriptors of this process for files below `directory`.
    fn descriptors(directory: &Path) -> usize {
        let directory = directory.canonicalize().unwrap();
        let open = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| entry.ok()?.path().read_link().ok());
        open.filter(|path| path.starts_with(&directory)).count()
    }

    #[test]
    fn idle_files_are_closed_unless_they_have_unsynced_writes() {
        let directory = tempfile::tempdir().unwrap();
        let disk = OnDemandFileSystem::new(RealFileSystem::new(), 16);
        let path = |number: usize| directory.path().join(number.to_string());
        let files: Vec<_> = (0..200).map(|number| disk.create(&path(number)).unwrap()).collect();
        for (number, file) in files.iter().enumerate() {
            file.write_at(&[IoSlice::new(&[number as u8; 8])], 0).unwrap();
            file.sync_data().unwrap();
        }
        assert!(descriptors(directory.path()) <= 16, "{}", descriptors(directory.path()));
        let mut buffer = [0; 8];
        for (number, file) in files.iter().enumerate().rev() {
            assert_eq!((file.read_at(&mut buffer, 0).unwrap(), buffer), (8, [number as u8; 8]));
        }
        assert!(descriptors(directory.path()) <= 16);
        for file in &files[..40] {
            file.write_at(&[IoSlice::new(b"later")], 8).unwrap();
        }
        assert!(descriptors(directory.path()) >= 40, "files with unsynced writes must stay open");
        files.iter().for_each(|file| file.sync_data().unwrap());
        assert!(descriptors(directory.path()) <= 40);
        disk.create(&path(200)).unwrap();
        assert!(descriptors(directory.path()) <= 17, "{}", descriptors(directory.path()));
    }
}
