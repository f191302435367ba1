//! A read-ahead buffer for sequential scans: it reads a file in large pieces, and serves small reads from memory.

use std::sync::Arc;

use meridian_env::{DiskError, DiskFile};

/// Minimum size of one read.
const READ_SIZE: usize = 1 << 20;

/// Minimum size of one read that bypasses the page cache. After each read, the kernel prefetches some of the following
/// bytes into the page cache. The next read drops these cached bytes and fetches them from the device again. Large
/// reads keep this overhead small.
const DEVICE_READ_SIZE: usize = 4 << 20;

/// A view of a file up to the offset `end`. The range that was read last is buffered in memory.
pub(crate) struct Window {
    file: Arc<dyn DiskFile>,
    end: u64,
    start: u64,
    bytes: Vec<u8>,
    is_from_device: bool,
}

impl Window {
    /// Nothing at or after `end` is returned.
    pub(crate) fn new(file: Arc<dyn DiskFile>, end: u64) -> Self {
        Self { file, end, start: 0, bytes: Vec::new(), is_from_device: false }
    }

    /// Creates a window that reads from the device. It drops the range from the page cache before and after each read.
    pub(crate) fn from_device(file: Arc<dyn DiskFile>, end: u64) -> Self {
        Self { is_from_device: true, ..Self::new(file, end) }
    }

    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// The length of the file, which may be beyond `end`.
    pub(crate) fn file_length(&self) -> Result<u64, DiskError> {
        self.file.length()
    }

    /// Returns `size` bytes from `offset`, or fewer at the end of the window or the file.
    pub(crate) fn get(&mut self, offset: u64, size: usize) -> Result<&[u8], DiskError> {
        let size = size.min(usize::try_from(self.end.saturating_sub(offset)).unwrap_or(usize::MAX));
        if size == 0 {
            return Ok(&[]);
        }
        let inside = offset >= self.start && offset + size as u64 <= self.start + self.bytes.len() as u64;
        if !inside {
            let least = if self.is_from_device { DEVICE_READ_SIZE } else { READ_SIZE };
            let wanted = (size.max(least) as u64).min(self.end.saturating_sub(offset)) as usize;
            self.bytes.resize(wanted, 0);
            self.start = offset;
            let drop_cached = || {
                if self.is_from_device {
                    self.file.drop_cached(offset, wanted as u64);
                }
            };
            drop_cached();
            let read = self.file.read_at(&mut self.bytes, offset);
            drop_cached();
            match read {
                Ok(read) => self.bytes.truncate(read),
                Err(error) => {
                    self.bytes.clear();
                    return Err(error);
                }
            }
        }
        let from = (offset - self.start) as usize;
        Ok(&self.bytes[from..self.bytes.len().min(from + size)])
    }
}
