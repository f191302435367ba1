//! Handles of the data directory whose changes also reach its mirrors. Reads use only the original.
//!
//! Invariant: a mirror finds a file by the path at which it was opened. So a file is not written after a rename.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_env::{DiskError, DiskFile, Drives, FileSystem};

use super::Mirrors;
use super::target::Change;

#[derive(Debug)]
pub(super) struct MirroredDisk {
    pub(super) mirrors: Arc<Mirrors>,
    pub(super) inner: Arc<dyn FileSystem>,
}

#[derive(Debug)]
struct MirroredFile {
    mirrors: Arc<Mirrors>,
    inner: Arc<dyn DiskFile>,
    path: PathBuf,
}

impl MirroredDisk {
    fn file(&self, inner: Arc<dyn DiskFile>, path: &Path) -> Arc<dyn DiskFile> {
        Arc::new(MirroredFile { mirrors: Arc::clone(&self.mirrors), inner, path: path.to_owned() })
    }
}

impl FileSystem for MirroredDisk {
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        self.mirrors.check_mounted()?;
        Ok(self.file(self.mirrors.change(path, || Change::Create, || self.inner.create(path))?, path))
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(self.file(self.inner.open(path)?, path))
    }

    /// A mirror has all folders from its beginning.
    fn create_directory(&self, path: &Path) -> Result<(), DiskError> {
        self.mirrors.check_mounted()?;
        self.inner.create_directory(path)
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, DiskError> {
        self.inner.list(directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        self.mirrors.change(from, || Change::Rename(to.to_owned()), || self.inner.rename(from, to))
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        self.mirrors.change(path, || Change::Remove, || self.inner.remove(path))
    }

    fn sync_directory(&self, directory: &Path) -> Result<(), DiskError> {
        self.mirrors.sync(directory, Change::SyncDirectory, || self.inner.sync_directory(directory))
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        self.inner.free_bytes(path)
    }

    fn device_number(&self, path: &Path) -> Option<u64> {
        self.inner.device_number(path)
    }

    fn drives(&self, path: &Path) -> Drives {
        self.inner.drives(path)
    }

    fn failed(&self) -> Option<String> {
        self.inner.failed()
    }
}

impl DiskFile for MirroredFile {
    fn length(&self) -> Result<u64, DiskError> {
        self.inner.length()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError> {
        self.inner.read_at(buffer, offset)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.inner.read_cached_at(buffer, offset)
    }

    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        let write = || Change::Write { offset, bytes: pieces.iter().flat_map(|piece| piece.iter().copied()).collect() };
        self.mirrors.change(&self.path, write, || self.inner.write_at(pieces, offset))
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.mirrors.sync(&self.path, Change::Sync, || self.inner.sync_data())
    }

    fn truncate(&self, length: u64) -> Result<(), DiskError> {
        self.mirrors.change(&self.path, || Change::Truncate { length }, || self.inner.truncate(length))
    }

    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError> {
        let punch = || Change::PunchHole { offset, length };
        self.mirrors.change(&self.path, punch, || self.inner.punch_hole(offset, length))
    }

    fn occupied(&self) -> Result<u64, DiskError> {
        self.inner.occupied()
    }

    fn drop_cached(&self, offset: u64, length: u64) {
        self.inner.drop_cached(offset, length);
    }
}
