//! Assigns offsets and stamps (timestamps) to the needles of one group commit. A needle is one blob in a volume file.
//!
//! This module only encodes the needle headers. The caller writes them to the file. Invariants: a needle at a greater
//! offset has a greater stamp; each stamp is greater than every timestamp that the clock has observed
//! (closed-before-watermark); a flag marks the first needle of a commit.

use std::collections::HashSet;

use bytes::Bytes;
use meridian_env::HybridClock;
use meridian_types::{Cookie, NeedleKey, Timestamp};

use crate::VolumeError;
use crate::format::needle::{NeedleHeader, encode_front, span};
use crate::volume::Volume;

/// The offset and stamp of a needle, and the bytes that precede its data: the header, and a table with one checksum for
/// each block of the data.
pub(crate) struct NeedleSlot {
    pub(crate) offset: u64,
    pub(crate) stamp: Timestamp,
    pub(crate) front: Vec<u8>,
}

/// A group commit that is being assembled.
pub(crate) struct BatchLayout<'a> {
    volume: &'a Volume,
    clock: &'a HybridClock,
    size_max: u64,
    offset: u64,
    keys: HashSet<u64>,
}

impl<'a> BatchLayout<'a> {
    /// Starts a group commit whose first needle starts at `start`, in a file that may grow to `size_max` bytes.
    pub(crate) fn new(volume: &'a Volume, clock: &'a HybridClock, size_max: u64, start: u64) -> Self {
        Self { volume, clock, size_max, offset: start, keys: HashSet::new() }
    }

    /// Assigns the next needle's offset and stamp. `table` contains one checksum for each block of `data`. The clock
    /// keeps an upper bound of its stamps on disk, and sometimes has to raise and sync this bound. So the call may wait
    /// for the disk.
    ///
    /// # Errors
    /// `Full`, `KeyUsed`, `Clock`: the other needles of the commit are not affected.
    pub(crate) fn place(
        &mut self,
        key: NeedleKey,
        cookie: Cookie,
        table: &[u8],
        data: &Bytes,
    ) -> Result<NeedleSlot, VolumeError> {
        let (volume, length, offset) = (self.volume.id(), data.len() as u32, self.offset);
        if offset + span(length) > self.size_max {
            return Err(VolumeError::Full(volume));
        }
        if self.keys.contains(&key.0) || self.volume.has_key(key) {
            return Err(VolumeError::KeyUsed { volume, key });
        }
        let stamp = self.clock.next_blocking().map_err(|source| VolumeError::Clock { volume, source })?;
        let batch_first = self.keys.is_empty();
        let header = NeedleHeader { key, cookie, length, stamp, batch_first };
        let front = encode_front(self.volume.identity, offset, &header, table, data);
        self.keys.insert(key.0);
        self.offset += span(length);
        Ok(NeedleSlot { offset, stamp, front })
    }
}
