//! Preallocates space in a volume that accepts appends, by writing zeros after its last needle (stored blob). The next
//! needles overwrite the zeros.
//!
//! When a write only overwrites zeros, the file system does not have to record a new file length and new extents. On
//! ext4, a sync of a few KiB then needs only two thirds of the CPU time and of the elapsed time. So when a small batch
//! of needles extends past the existing zeros, more zeros are written after the batch. The cost is that this part of
//! the file is written twice: first with zeros, then with needles. No zeros are written after a large batch, because
//! the extra writes would cost more than they save.
//!
//! Invariants: the file has nothing but zeros after the last batch. Code that truncates the file must call `Ahead::cut`
//! if more needles will be appended. The zeros are removed when the node stops cleanly and when the volume is sealed
//! (closed for appends). After a crash, recovery removes the zeros in the same way as it removes an incomplete last
//! write.

use std::io::IoSlice;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_env::{DiskError, DiskFile};

/// The number of zero bytes that are written at a time.
const AHEAD_BYTES: u64 = 256 << 10;
/// No zeros are written after a batch that is larger than this.
const BATCH_BYTES_MAX: u64 = 64 << 10;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The file offset at which the zeros end. Only the thread that writes the needles changes it.
#[derive(Debug, Default)]
pub(crate) struct Ahead(AtomicU64);

impl Ahead {
    /// Returns the zeros to write after a batch that occupies `start..end`. The result is empty if the batch is large,
    /// or if it fits into the existing zeros.
    pub(crate) fn behind(&self, start: u64, end: u64) -> Vec<IoSlice<'static>> {
        if end - start > BATCH_BYTES_MAX || end <= self.0.load(Ordering::Relaxed) {
            return Vec::new();
        }
        vec![IoSlice::new(&ZEROS); AHEAD_BYTES as usize / ZEROS.len()]
    }

    /// Records that a batch was written up to the offset `end`, followed by `zeros`.
    pub(crate) fn wrote(&self, end: u64, zeros: &[IoSlice<'_>]) {
        if !zeros.is_empty() {
            self.0.store(end + AHEAD_BYTES, Ordering::Relaxed);
        }
    }

    /// Records that the caller truncates the file after its last needle. Returns whether there were zeros.
    pub(crate) fn cut(&self) -> bool {
        self.0.swap(0, Ordering::Relaxed) > 0
    }
}

/// Whether `from..to` could be preallocated space: it is at most `AHEAD_BYTES` long, and holds only zeros.
pub(crate) fn is_ahead(file: &dyn DiskFile, from: u64, to: u64) -> Result<bool, DiskError> {
    if to - from > AHEAD_BYTES {
        return Ok(false);
    }
    let mut bytes = vec![1; (to - from) as usize];
    Ok(file.read_at(&mut bytes, from)? == bytes.len() && bytes.iter().all(|byte| *byte == 0))
}
