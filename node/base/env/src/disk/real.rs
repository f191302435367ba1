//! The machine's file system.
//!
//! Invariants: one failed sync or write marks the whole disk as failed. The exception is a write that ran out of space
//! (see the module `disk`). The kernel may stop a vectored write early, at a signal or a size limit. This module then
//! writes the remaining bytes.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Advice, FallocateFlags, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::poison::Poison;
use super::{DiskError, DiskFile, Drives, FileSystem, check_responds};

/// The maximum number of pieces in one vectored write (IOV_MAX of Linux).
const PIECES_MAX: usize = 1024;
/// A smaller write uses the page cache in any case: direct I/O waits for the disk once more, and saves little.
const DIRECT_SIZE_MIN: usize = 1 << 20;
/// Direct I/O needs aligned offsets, lengths and memory. Its bytes are copied into a buffer of this size.
const DIRECT_ALIGNMENT: usize = 4096;
const DIRECT_BUFFER_SIZE: usize = 2 << 20;

/// Files of the operating system. All clones of an `Arc<RealFileSystem>` share one failure state: after a failed sync
/// through one clone, writes fail through all of them.
#[derive(Debug, Default)]
pub struct RealFileSystem {
    poison: Arc<Poison>,
}

impl RealFileSystem {
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Space that is reserved for the superuser does not count.
    pub(crate) fn available_bytes(path: &Path) -> io::Result<u64> {
        check_responds(path)?;
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn check_writable(&self, act: &'static str, path: &Path) -> Result<(), DiskError> {
        self.poison.check(act, path).and_then(|()| check_reachable(act, path))
    }

    fn file(&self, file: File, path: &Path) -> Arc<dyn DiskFile> {
        Arc::new(RealFile { file, path: path.to_owned(), poison: self.poison.clone() })
    }
}

fn check_reachable(act: &'static str, path: &Path) -> Result<(), DiskError> {
    check_responds(path).map_err(|error| DiskError::io(act, path, error))
}

impl FileSystem for RealFileSystem {
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        self.check_writable("create", path)?;
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path);
        Ok(self.file(file.map_err(|error| DiskError::io("create", path, error))?, path))
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        check_reachable("open", path)?;
        let file = OpenOptions::new().read(true).write(true).open(path);
        Ok(self.file(file.map_err(|error| DiskError::io("open", path, error))?, path))
    }

    fn create_directory(&self, path: &Path) -> Result<(), DiskError> {
        self.check_writable("create directory", path)?;
        std::fs::create_dir_all(path).map_err(|error| DiskError::io("create directory", path, error))
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, DiskError> {
        check_reachable("list", directory)?;
        let failed = |error| DiskError::io("list", directory, error);
        let mut names = Vec::new();
        for entry in std::fs::read_dir(directory).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let kind = entry.file_type().map_err(failed)?;
            let is_file = kind.is_file() || (kind.is_symlink() && entry.path().is_file());
            if let (true, Ok(name)) = (is_file, entry.file_name().into_string()) {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        self.check_writable("rename", from)?;
        std::fs::rename(from, to).map_err(|error| DiskError::io("rename", from, error))
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        self.check_writable("remove", path)?;
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DiskError::io("remove", path, error)),
            _ => Ok(()),
        }
    }

    fn sync_directory(&self, directory: &Path) -> Result<(), DiskError> {
        self.check_writable("sync directory", directory)?;
        let handle = File::open(directory).map_err(|error| DiskError::io("open directory", directory, error))?;
        handle.sync_all().map_err(|error| self.poison.after_sync(DiskError::io("sync directory", directory, error)))
    }

    fn device_number(&self, path: &Path) -> Option<u64> {
        Some(check_responds(path).and_then(|()| std::fs::metadata(path)).ok()?.dev())
    }

    fn drives(&self, path: &Path) -> Drives {
        Drives::of_real(path)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        Self::available_bytes(path).ok()
    }

    fn failed(&self) -> Option<String> {
        self.poison.reason()
    }
}

#[derive(Debug)]
struct RealFile {
    file: File,
    path: PathBuf,
    poison: Arc<Poison>,
}

impl RealFile {
    fn error(&self, act: &'static str, source: impl Into<io::Error>) -> DiskError {
        DiskError::io(act, &self.path, source)
    }

    /// A second descriptor of the file, even if it was renamed. `None` if there is no direct I/O for it.
    fn open_direct(&self) -> Option<File> {
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        OpenOptions::new().write(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path).ok()
    }
}

/// The bytes `range` of `pieces`.
fn cut<'p>(pieces: &'p [IoSlice<'_>], range: Range<usize>) -> Vec<IoSlice<'p>> {
    let mut position = 0;
    let part = |piece: &'p IoSlice<'_>| {
        let [start, end] = [range.start, range.end].map(|at| at.saturating_sub(position).min(piece.len()));
        position += piece.len();
        IoSlice::new(&piece[start..end])
    };
    pieces.iter().map(part).filter(|part| !part.is_empty()).collect()
}

impl DiskFile for RealFile {
    fn length(&self) -> Result<u64, DiskError> {
        Ok(self.file.metadata().map_err(|error| self.error("measure", error))?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.file.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.error("read", error)),
            }
        }
        Ok(filled)
    }

    fn append_at(&self, buffer: &mut Vec<u8>, size: usize, offset: u64) -> Result<usize, DiskError> {
        let start = buffer.len();
        buffer.reserve_exact(size);
        while buffer.len() < start + size {
            let at = offset + (buffer.len() - start) as u64;
            match rustix::io::pread(&self.file, rustix::buffer::spare_capacity(buffer), at) {
                Ok(0) => break,
                Ok(_) => {}
                Err(Errno::INTR) => {}
                Err(error) => return Err(self.error("read", error)),
            }
        }
        // `pread` fills all spare capacity, which may exceed `size`.
        buffer.truncate(start + size);
        Ok(buffer.len() - start)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        let wanted = buffer.len();
        let mut pieces = [IoSliceMut::new(buffer)];
        match rustix::io::preadv2(&self.file, &mut pieces, offset, ReadWriteFlags::NOWAIT) {
            Ok(count) => Ok(count == wanted),
            // Not in the page cache, interrupted, or a file system without support for the flag: use a normal read.
            Err(Errno::AGAIN | Errno::INTR | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
            Err(error) => Err(self.error("read", error)),
        }
    }

    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.poison.check("write", &self.path)?;
        let mut offset = offset;
        for group in pieces.chunks(PIECES_MAX) {
            let mut group = group.to_vec();
            let mut left = group.as_mut_slice();
            IoSlice::advance_slices(&mut left, 0); // drops empty pieces at the start
            while !left.is_empty() {
                match rustix::io::pwritev(&self.file, left, offset) {
                    Ok(0) => {
                        let error = io::Error::from(io::ErrorKind::WriteZero);
                        return Err(self.poison.after_write(self.error("write", error)));
                    }
                    Ok(count) => {
                        offset += count as u64;
                        IoSlice::advance_slices(&mut left, count);
                    }
                    Err(Errno::INTR) => {}
                    Err(error) => return Err(self.poison.after_write(self.error("write", error))),
                }
            }
        }
        Ok(())
    }

    /// The ends of the range go through the page cache, so no block is written both ways.
    fn write_uncached_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        let size: usize = pieces.iter().map(|piece| piece.len()).sum();
        let Some(direct) = (size >= DIRECT_SIZE_MIN).then(|| self.open_direct()).flatten() else {
            return self.write_at(pieces, offset);
        };
        let mut done = (offset.next_multiple_of(DIRECT_ALIGNMENT as u64) - offset) as usize;
        self.write_at(&cut(pieces, 0..done), offset)?;
        let mut buffer: Vec<u8> = Vec::with_capacity(DIRECT_BUFFER_SIZE + DIRECT_ALIGNMENT);
        let aligned = buffer.as_ptr().align_offset(DIRECT_ALIGNMENT);
        while size - done >= DIRECT_ALIGNMENT {
            let length = ((size - done) / DIRECT_ALIGNMENT * DIRECT_ALIGNMENT).min(DIRECT_BUFFER_SIZE);
            buffer.resize(aligned, 0);
            cut(pieces, done..done + length).iter().for_each(|piece| buffer.extend_from_slice(piece));
            match rustix::io::pwrite(&direct, &buffer[aligned..], offset + done as u64) {
                // The device needs a larger alignment, or a short write has lost it.
                Ok(0) | Err(Errno::INVAL) => break,
                Ok(count) => done += count,
                Err(Errno::INTR) => {}
                Err(error) => return Err(self.poison.after_write(self.error("write", error))),
            }
        }
        self.write_at(&cut(pieces, done..size), offset + done as u64)
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.poison.check("sync", &self.path)?;
        self.file.sync_data().map_err(|error| self.poison.after_sync(self.error("sync", error)))
    }

    fn truncate(&self, length: u64) -> Result<(), DiskError> {
        self.poison.check("truncate", &self.path)?;
        self.file.set_len(length).map_err(|error| self.poison.after_write(self.error("truncate", error)))
    }

    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError> {
        self.poison.check("punch a hole into", &self.path)?;
        if length == 0 {
            return Ok(true); // the kernel refuses an empty range
        }
        loop {
            match rustix::fs::fallocate(
                &self.file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                offset,
                length,
            ) {
                Ok(()) => return Ok(true),
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(false),
                Err(Errno::INTR) => {}
                Err(error) => return Err(self.poison.after_write(self.error("punch a hole into", error))),
            }
        }
    }

    fn occupied(&self) -> Result<u64, DiskError> {
        const STAT_BLOCK_SIZE: u64 = 512; // independent of the file system's block size
        Ok(self.file.metadata().map_err(|error| self.error("measure", error))?.blocks() * STAT_BLOCK_SIZE)
    }

    fn drop_cached(&self, offset: u64, length: u64) {
        // A length of 0 would mean the whole file. If the kernel refuses, only cache space is wasted.
        if let Some(length) = NonZeroU64::new(length) {
            let _ = rustix::fs::fadvise(&self.file, offset, Some(length), Advice::DontNeed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vectored_writes_are_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealFileSystem::new();
        let path = directory.path().join("file");
        let file = disk.create(&path).unwrap();
        let bytes: Vec<u8> = (0..5000).map(|n| n as u8).collect();
        let mut pieces = vec![IoSlice::new(&[]); 7];
        pieces.extend(bytes.chunks(3).map(IoSlice::new)); // more pieces than fit into one vectored write
        file.write_at(&pieces, 10).unwrap();
        file.sync_data().unwrap();
        disk.sync_directory(directory.path()).unwrap();
        let mut read = vec![0; 6000];
        assert_eq!(disk.open(&path).unwrap().read_at(&mut read, 10).unwrap(), 5000);
        assert_eq!(read[..5000], bytes);
        for (size, expected) in [(0, 0), (7, 7), (5000, 5000), (6000, 5000)] {
            let mut appended = Vec::with_capacity(9000); // more room than requested
            appended.push(1);
            assert_eq!(file.append_at(&mut appended, size, 10).unwrap(), expected);
            assert_eq!((appended[0], &appended[1..]), (1, &bytes[..expected]));
        }
        assert!(!file.read_cached_at(&mut read, 10).unwrap(), "a read past the end must return false");
        file.truncate(20).unwrap();
        assert_eq!(file.length().unwrap(), 20);
    }

    #[test]
    fn uncached_writes_at_any_offset_replace_cached_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let file = RealFileSystem::new().create(&directory.path().join("file")).unwrap();
        std::fs::rename(directory.path().join("file"), directory.path().join("renamed")).unwrap();
        let (mut expected, random) = (vec![0; 1 << 20], &mut crate::Random::new(1));
        file.write_at(&[IoSlice::new(&expected)], 0).unwrap();
        for (offset, size) in [(0, 1 << 20), (8, 100), (4095, 1 << 20), (8192, (1 << 20) + 1), (1_000_008, 5_000_000)] {
            let bytes: Vec<u8> = (0..size).map(|_| random.below(256) as u8).collect();
            let pieces: Vec<_> = bytes.chunks(1 + random.index(9000)).map(IoSlice::new).collect();
            file.write_uncached_at(&pieces, offset as u64).unwrap();
            expected.resize(expected.len().max(offset + size), 0);
            expected[offset..offset + size].copy_from_slice(&bytes);
            let mut read = vec![1; expected.len() + 1];
            assert_eq!(file.read_at(&mut read, 0).unwrap(), expected.len());
            assert!(read[..expected.len()] == expected, "{size} bytes at {offset}");
        }
    }

    #[test]
    fn a_hole_reads_as_zeros_and_frees_its_space() {
        let directory = tempfile::tempdir().unwrap();
        let file = RealFileSystem::new().create(&directory.path().join("file")).unwrap();
        file.write_at(&[IoSlice::new(&[7; 1 << 20])], 0).unwrap();
        file.sync_data().unwrap();
        let before = file.occupied().unwrap();
        if !file.punch_hole(4096, 1 << 19).unwrap() {
            return; // a file system without holes
        }
        assert!(file.punch_hole(0, 0).unwrap());
        let mut read = vec![1; 1 << 20];
        assert_eq!(file.read_at(&mut read, 0).unwrap(), 1 << 20, "the length stays");
        assert!(read[4096..4096 + (1 << 19)].iter().all(|byte| *byte == 0));
        assert!(read[..4096].iter().chain(&read[4096 + (1 << 19)..]).all(|byte| *byte == 7));
        assert!(file.occupied().unwrap() + (1 << 18) < before, "{before} bytes before");
    }

    #[test]
    fn files_are_listed_renamed_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealFileSystem::new();
        let path = |name: &str| directory.path().join(name);
        disk.create_directory(&path("a/b")).unwrap();
        for name in ["2", "1"] {
            disk.create(&path(name)).unwrap();
        }
        assert!(disk.create(&path("1")).is_err());
        assert_eq!(disk.list(directory.path()).unwrap(), ["1", "2"]);
        disk.rename(&path("1"), &path("2")).unwrap();
        disk.remove(&path("1")).unwrap();
        assert_eq!(disk.list(directory.path()).unwrap(), ["2"]);
        assert!(disk.open(&path("1")).unwrap_err().is_not_found());
    }

    #[test]
    fn file_replacement_is_atomic() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, path) = (RealFileSystem::new(), directory.path().join("file"));
        for content in [b"first".as_slice(), b"the second", b""] {
            super::super::replace_file(&*disk, &path, content).unwrap();
            assert_eq!(super::super::read_file(&*disk, &path).unwrap(), content);
        }
        assert_eq!(disk.list(directory.path()).unwrap(), ["file"]);
    }
}
