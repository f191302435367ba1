//! Traits for a node's file operations: reads and writes at an offset, syncs, and directory operations.
//!
//! `RealFileSystem` is the machine's file system, `OnDemandFileSystem` bounds how many files of a disk are open,
//! `FaultFileSystem` adds chosen errors to any other disk, and `SimulatedFileSystem` keeps everything in memory and
//! loses unsynced data when its power is cut. This layer is independent of file formats and does not retry; a
//! `FileSystem` is one failure domain (one directory tree on one device).
//!
//! Invariants:
//! - After a failed sync, or a failed write that is not caused by a full disk, the whole disk has failed permanently:
//!   every later write, sync, truncate, rename, create and remove returns `DiskError::Failed` (failed-sync-is-final).
//!   Reads continue, because every file format has checksums that reveal damage.
//! - A read is short only at the end of the file.
//! - File contents are durable only after `sync_data`. File names are durable only after `sync_directory`.

mod drives;
mod fault;
mod on_demand;
mod poison;
mod real;
mod silence;
mod simulated;

use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

pub use drives::{Drives, depth_in_file_system};
pub use fault::{Fault, FaultFileSystem};
pub use on_demand::OnDemandFileSystem;
pub use real::RealFileSystem;
pub use silence::{SILENT_ROUNDS_MIN, await_response, check_responds, find_silent, leave_out_silent};
pub use simulated::SimulatedFileSystem;

/// Why a file operation failed.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("{act} {}: {source}", path.display())]
    Io { act: &'static str, path: PathBuf, source: io::Error },
    #[error("{act} {}: the disk has failed before: {reason}", path.display())]
    Failed { act: &'static str, path: PathBuf, reason: String },
}

impl DiskError {
    pub(crate) fn io(act: &'static str, path: &Path, source: impl Into<io::Error>) -> Self {
        Self::Io { act, path: path.to_owned(), source: source.into() }
    }

    /// The file system or the quota is full. This error does not mark the disk as failed.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::Io { source, .. }
            if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    }

    /// The device or its file system reports a defect.
    pub fn is_of_device(&self) -> bool {
        matches!(self.errno(), Some(Errno::IO | Errno::ROFS | Errno::NXIO | Errno::NODEV | Errno::UCLEAN))
    }

    /// There are too many open files, or there is too little memory. This says nothing about the disk.
    pub fn is_of_process(&self) -> bool {
        matches!(self.errno(), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
    }

    fn errno(&self) -> Option<Errno> {
        if let Self::Io { source, .. } = self { Errno::from_io_error(source) } else { None }
    }

    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// A set of files that form one failure domain. Paths may be absolute or relative to the working directory of the
/// process.
pub trait FileSystem: Send + Sync + Debug + 'static {
    /// Creates a new, empty file; its name is durable after `sync_directory`.
    ///
    /// # Errors
    /// `Io` when it exists already.
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// `Io`. If the file does not exist, `is_not_found` returns true.
    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError>;

    /// Creates a directory and its parents; succeeds if it exists.
    fn create_directory(&self, path: &Path) -> Result<(), DiskError>;

    /// The names of the files in a directory, sorted.
    fn list(&self, directory: &Path) -> Result<Vec<String>, DiskError>;

    /// Renames atomically, replacing `to`.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError>;

    /// Removes a file; succeeds if it does not exist.
    fn remove(&self, path: &Path) -> Result<(), DiskError>;

    /// Makes the names in `directory` durable.
    fn sync_directory(&self, directory: &Path) -> Result<(), DiskError>;

    /// Free space in bytes on the file system of `path`, which must exist; `None` if unknown.
    fn free_bytes(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// The number of the device that `path` is on (`st_dev`); `None` if unknown.
    fn device_number(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// The drives below `path`, which must exist. This reads several files of the kernel, so keep the result.
    fn drives(&self, _path: &Path) -> Drives {
        Drives::default()
    }

    /// Why the disk has failed, if it has.
    fn failed(&self) -> Option<String>;
}

/// An open file. Shared by reference: each call carries its own offset.
pub trait DiskFile: Send + Sync + Debug + 'static {
    /// Length in bytes.
    fn length(&self) -> Result<u64, DiskError>;

    /// Fills `buffer` from `offset`. Returns the number of bytes read, which is smaller than the buffer only at the end
    /// of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError>;

    /// Reads up to `size` bytes at `offset` and appends them to `buffer`. Returns the number of bytes read. Suited to
    /// large reads, because the memory does not have to be cleared first.
    fn append_at(&self, buffer: &mut Vec<u8>, size: usize, offset: u64) -> Result<usize, DiskError> {
        let start = buffer.len();
        buffer.resize(start + size, 0);
        let read = self.read_at(&mut buffer[start..], offset)?;
        buffer.truncate(start + read);
        Ok(read)
    }

    /// Fills `buffer` from the page cache, without waiting for the device. Returns false if that is not possible; the
    /// contents of the buffer are then undefined.
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError>;

    /// Writes all pieces consecutively from `offset`. After an error any part of them may be in the file.
    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError>;

    /// Like `write_at`, for bytes that are not read again soon. Large writes bypass the page cache if the file system
    /// allows it. They still need `sync_data`.
    fn write_uncached_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.write_at(pieces, offset)
    }

    /// Makes every earlier write and truncate of this file durable, including its length. Never retried
    /// (failed-sync-is-final).
    fn sync_data(&self) -> Result<(), DiskError>;

    /// Truncates, or extends with zeros.
    fn truncate(&self, length: u64) -> Result<(), DiskError>;

    /// Frees the disk space of a range inside the file; the range then reads as zeros. The length of the file does not
    /// change. Returns false, and changes nothing, if the file system does not support holes.
    ///
    /// Only whole blocks of the file system (`HOLE_ALIGNMENT`) free any space.
    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError>;

    /// Bytes that the file occupies on the disk: fewer than its length after `punch_hole`.
    fn occupied(&self) -> Result<u64, DiskError>;
    /// Removes a range from the page cache, so that the next read comes from the device. Bytes that are not written
    /// back yet stay in the cache. Does nothing if the disk has no page cache.
    fn drop_cached(&self, _offset: u64, _length: u64) {}
}

/// The block size of common file systems. Holes start and end at multiples of it.
pub const HOLE_ALIGNMENT: u64 = 4096;

/// Replaces the file at `path` by `content`, atomically and durably.
///
/// The new content is synced under another name before the rename, and the rename is synced before this returns, so
/// that a crash leaves either the complete old file or the complete new one.
pub fn replace_file(disk: &dyn FileSystem, path: &Path, content: &[u8]) -> Result<(), DiskError> {
    let mut draft = path.as_os_str().to_owned();
    draft.push(".new");
    let draft = PathBuf::from(draft);
    // A crash may have left an earlier draft.
    disk.remove(&draft)?;
    let file = disk.create(&draft)?;
    file.write_at(&[IoSlice::new(content)], 0)?;
    file.sync_data()?;
    drop(file);
    disk.rename(&draft, path)?;
    match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => disk.sync_directory(directory),
        _ => disk.sync_directory(Path::new(".")),
    }
}

/// The whole content of a small file.
pub fn read_file(disk: &dyn FileSystem, path: &Path) -> Result<Vec<u8>, DiskError> {
    let file = disk.open(path)?;
    let mut content = vec![0; file.length()? as usize];
    let read = file.read_at(&mut content, 0)?;
    content.truncate(read);
    Ok(content)
}
