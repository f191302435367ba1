//! The free space on the file system of a directory, and out-of-space errors.
//!
//! Invariant: space reserved for the superuser does not count as free.

use std::io;
use std::path::Path;

use crate::{RealFileSystem, simulation};

/// Bytes that may still be written below `path`.
///
/// # Errors
/// The system's error for the path.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let simulated = simulation::current().and_then(|machine| machine.disk().free_bytes(path));
    simulated.map_or_else(|| RealFileSystem::available_bytes(path), Ok)
}

/// Size of the file system that `path` is on, in bytes.
///
/// # Errors
/// The system's error for the path.
pub fn size_bytes(path: &Path) -> io::Result<u64> {
    crate::disk::check_responds(path)?;
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// Whether an error message reports a full file system or an exceeded quota. The message is examined because RocksDB
/// and openraft pass on operating system errors as text.
pub fn says_no_space(message: &str) -> bool {
    ["No space left on device", "Disk quota exceeded"].iter().any(|text| message.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_is_reported_and_a_missing_path_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let free = free_bytes(directory.path()).unwrap();
        assert!(free > 0 && free <= size_bytes(directory.path()).unwrap());
        assert_eq!(free_bytes(&directory.path().join("missing")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn errors_of_a_full_disk_are_recognised_by_their_text() {
        use rustix::io::Errno;
        for (errno, is_full) in [(Errno::NOSPC, true), (Errno::DQUOT, true), (Errno::IO, false)] {
            assert_eq!(says_no_space(&format!("append to a log: {}", io::Error::from(errno))), is_full);
        }
    }
}
