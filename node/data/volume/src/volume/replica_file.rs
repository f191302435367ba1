//! The file of a replica: writes and syncs batches of needles, and commits the batches that all replicas have. A needle
//! is one blob in a volume.
//!
//! If a volume has several replicas, the protocol between them (`node/data/replicas`) decides what to write, where to
//! send it, and when it is committed. If a volume has only one replica, each batch is committed immediately
//! (`appender`). The functions here block on the disk, so async tasks must not call them.
//!
//! Invariants:
//! - A batch is one write and one sync, and starts only when the previous batch is durable. The first needle of a batch
//!   has the `batch_first` flag. So on every replica, a needle with this flag proves that all earlier needles were
//!   durable (`scan::cut_at`).
//! - If there are other replicas, each offset is written only once. After a failed write, this replica is marked as
//!   failed. The other replicas may already have the failed batch at that offset, so this replica can't reuse the
//!   offset for another batch. If the write failed because the disk was full, it is still possible to seal the file
//!   (close it for appends), to fill it from another replica, and to free its space.
//! - If the disk is found to be full before a batch is sent anywhere, only the needles of that batch are refused. The
//!   replica does not fail.
//! - Only durable bytes are committed. The first step of a seal is the fence, which stops new appends. Nothing is
//!   committed after the volume is fenced (seal-keeps-acknowledged).

use std::collections::{HashSet, VecDeque};
use std::io::IoSlice;
use std::sync::Arc;

use bytes::Bytes;
use meridian_env::{DiskError, DiskFile, HybridClock};
use meridian_types::limits::NEEDLE_SIZE_MAX;
use meridian_types::{Cookie, Epoch, NeedleKey, Timestamp};

use crate::format::index::NeedleLocation;
use crate::format::journal::Entry;
use crate::format::needle::{ALIGNMENT, block_table, span, verify};
use crate::format::scan::Found;
use crate::format::state::Phase;
use crate::volume::batch_layout::{BatchLayout, NeedleSlot};
use crate::volume::{Journal, Volume};
use crate::{Appended, ReplicaRole, VolumeError, VolumeStatus};

/// A needle without an offset yet.
#[derive(Debug)]
pub struct NewNeedle {
    key: NeedleKey,
    cookie: Cookie,
    data: Bytes,
    table: Vec<u8>,
}

impl NewNeedle {
    /// Creates a needle. For large data this computes checksums, so call it from code that can run in parallel with
    /// other writers.
    ///
    /// # Errors
    /// `NeedleTooLarge`.
    pub fn new(key: NeedleKey, cookie: Cookie, data: Bytes) -> Result<Self, VolumeError> {
        if data.len() > NEEDLE_SIZE_MAX {
            return Err(VolumeError::NeedleTooLarge { size: data.len(), size_max: NEEDLE_SIZE_MAX });
        }
        let table = block_table(&data);
        Ok(Self { key, cookie, data, table })
    }

    /// Bytes of data.
    pub fn size(&self) -> usize {
        self.data.len()
    }
}

/// Uncommitted needles in the file, in the order of their offsets.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    needles: VecDeque<PendingNeedle>,
    keys: HashSet<u64>,
}

#[derive(Debug, Clone, Copy)]
struct PendingNeedle {
    entry: Entry,
    end: u64,
    stamp: Timestamp,
}

impl PendingNeedle {
    fn new(offset: u64, key: NeedleKey, length: u32, stamp: Timestamp) -> Self {
        Self { entry: (key, NeedleLocation::new(offset, length)), end: offset + span(length), stamp }
    }
}

impl Pending {
    pub(crate) fn push(&mut self, found: Found) {
        self.extend(&[PendingNeedle::new(found.offset, found.key, found.length, found.stamp)]);
    }

    fn extend(&mut self, needles: &[PendingNeedle]) {
        self.needles.extend(needles);
        self.keys.extend(needles.iter().map(|needle| needle.entry.0.0));
    }

    pub(crate) fn has(&self, key: NeedleKey) -> bool {
        self.keys.contains(&key.0)
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    fn first_stamp(&self) -> Option<Timestamp> {
        self.needles.front().map(|needle| needle.stamp)
    }

    /// Removes the needles that end at or before `to`. Returns their entries and the stamp of the last removed needle.
    fn take_through(&mut self, to: u64) -> (Vec<Entry>, Timestamp) {
        let (mut entries, mut last) = (Vec::new(), Timestamp::ZERO);
        while let Some(needle) = self.needles.pop_front_if(|needle| needle.end <= to) {
            self.keys.remove(&needle.entry.0.0);
            entries.push(needle.entry);
            last = last.max(needle.stamp);
        }
        (entries, last)
    }
}

/// One group commit: consecutive complete needles that are written together, starting at one offset in the file.
#[derive(Debug, Clone)]
pub struct Batch {
    offset: u64,
    end: u64,
    pieces: Vec<Bytes>,
    needles: Vec<PendingNeedle>,
}

impl Batch {
    /// Where it starts in the file.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Where it ends.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The bytes as consecutive pieces; cheap to clone.
    pub fn pieces(&self) -> &[Bytes] {
        &self.pieces
    }
}

/// The result of `ReplicaFile::place`, which assigns offsets to ("places") needles.
pub struct PlacedNeedles {
    /// `None` when no needle could be placed.
    pub batch: Option<Batch>,
    /// One entry per needle, in the order given. It is either the acknowledgement to send once the batch is committed,
    /// or the reason why the needle is not in the batch.
    pub outcomes: Vec<Result<Appended, VolumeError>>,
}

/// A handle for placing, writing and committing batches in the local file of one volume.
#[derive(Clone)]
pub struct ReplicaFile {
    volume: Arc<Volume>,
    clock: Arc<HybridClock>,
    size_max: u64,
}

impl ReplicaFile {
    pub(crate) fn new(volume: Arc<Volume>, clock: Arc<HybridClock>, size_max: u64) -> Self {
        Self { volume, clock, size_max }
    }

    pub fn status(&self) -> VolumeStatus {
        self.volume.status()
    }

    /// Returns the epoch, the durable length and the committed length.
    pub fn ends(&self) -> (Epoch, u64, u64) {
        let tail = self.volume.tail.lock();
        (tail.epoch, tail.durable, tail.committed)
    }

    /// Assigns each needle a timestamp, and an offset after the durable end (the end of the synced bytes). Writes
    /// nothing, and must not be called on a secondary. If the disk has no room for the needles, all are refused with
    /// `DiskFull`.
    pub fn place(&self, needles: &[NewNeedle]) -> PlacedNeedles {
        const ZEROS: &[u8] = &[0; ALIGNMENT as usize];
        self.volume.begin_flight();
        let (_, start, _) = self.ends();
        let mut placing = BatchLayout::new(&self.volume, &self.clock, self.size_max, start);
        let mut batch = Batch { offset: start, end: start, pieces: Vec::new(), needles: Vec::new() };
        let mut outcomes = Vec::with_capacity(needles.len());
        for needle in needles {
            let NeedleSlot { offset, stamp, front } =
                match placing.place(needle.key, needle.cookie, &needle.table, &needle.data) {
                    Ok(seat) => seat,
                    Err(refusal) => {
                        outcomes.push(Err(refusal));
                        continue;
                    }
                };
            let pending = PendingNeedle::new(offset, needle.key, needle.data.len() as u32, stamp);
            let padding = (pending.end - offset) as usize - front.len() - needle.data.len();
            let pieces = [front.into(), needle.data.clone(), Bytes::from_static(&ZEROS[..padding])];
            batch.pieces.extend(pieces.into_iter().filter(|piece| !piece.is_empty()));
            batch.end = pending.end;
            batch.needles.push(pending);
            outcomes.push(Ok(Appended { end_offset: pending.end, stamp }));
        }
        if !batch.needles.is_empty() && self.volume.check_room(batch.end - batch.offset).is_err() {
            batch.needles.clear();
            let full = || Err(VolumeError::DiskFull(self.volume.id()));
            outcomes.iter_mut().filter(|outcome| outcome.is_ok()).for_each(|outcome| *outcome = full());
        }
        if batch.needles.is_empty() && self.volume.pending.lock().needles.is_empty() {
            self.volume.end_flight();
        }
        PlacedNeedles { batch: Some(batch).filter(|batch| !batch.needles.is_empty()), outcomes }
    }

    /// Verifies `data`, which the primary has sent to be written at `offset`. The data must consist of complete
    /// needles.
    ///
    /// # Errors
    /// `CorruptNeedle` with the offset of the first invalid needle.
    pub fn verify(&self, offset: u64, data: Bytes) -> Result<Batch, VolumeError> {
        let mut batch = Batch { offset, end: offset, pieces: vec![data.clone()], needles: Vec::new() };
        let mut rest = &data[..];
        while !rest.is_empty() {
            let header = match verify(self.volume.identity, batch.end, rest) {
                Ok(header) if batch.end + span(header.length) <= self.size_max => header,
                _ => return Err(VolumeError::CorruptNeedle { volume: self.volume.id(), offset: batch.end }),
            };
            let needle = PendingNeedle::new(batch.end, header.key, header.length, header.stamp);
            rest = &rest[span(header.length) as usize..];
            batch.end = needle.end;
            batch.needles.push(needle);
        }
        Ok(batch)
    }

    /// Writes a batch at the durable end and syncs it; returns the new durable end.
    ///
    /// # Errors
    /// `Gap` when the batch is for another offset; `Sealed` once the volume is fenced; `Failed` or `DiskFull` when the
    /// replica has failed. After such a failure, the contents of the file beyond the durable end are unknown.
    pub fn write(&self, batch: &Batch) -> Result<u64, VolumeError> {
        let volume = &self.volume;
        let _journal = volume.journal.lock(); // a fence waits for this write
        volume.check_open()?;
        let (_, durable, _) = self.ends();
        if batch.offset != durable {
            return Err(VolumeError::Gap { volume: volume.id(), offset: batch.offset, committed: durable });
        }
        // The primary has checked the free space before it placed the batch.
        if volume.role == ReplicaRole::Secondary
            && let Err(full) = volume.check_room(batch.end - batch.offset)
        {
            // The batch would use the disk's reserved space. Treat this like a full disk: mark the replica as failed
            // until the volume's next epoch, which begins with a seal.
            return Err(volume.fail_without_space(&full));
        }
        self.write_and_sync(batch)?;
        Ok(batch.end)
    }

    /// Writes, syncs and commits a batch in a volume that has only one replica. This is allowed after a fence too,
    /// because the fence waits for the queued appends.
    ///
    /// # Errors
    /// After `DiskFull`, the volume still accepts further batches. After any other error, the volume has failed.
    pub(crate) fn append(&self, batch: &Batch) -> Result<(), VolumeError> {
        let mut journal = self.volume.journal.lock();
        self.write_and_sync(batch)?;
        if self.volume.end_appends_without_twin() {
            return Err(self.refusal());
        }
        self.volume.commit_pending(&mut journal, batch.end).map(drop)
    }

    fn write_and_sync(&self, batch: &Batch) -> Result<(), VolumeError> {
        let volume = &self.volume;
        let pieces: Vec<IoSlice<'_>> = batch.pieces.iter().map(|piece| IoSlice::new(piece)).collect();
        if let Err(error) = volume.write_batch(pieces, batch.offset, batch.end) {
            return Err(match error.is_no_space() {
                true if volume.role.is_replicated() => volume.fail_without_space(&error),
                true => self.undo_write(&error),
                false => volume.fail(&error),
            });
        }
        volume.data.sync_data().map_err(|error| volume.fail(&error))?; // failed-sync-is-final: no retry
        volume.pending.lock().extend(&batch.needles);
        let mut tail = volume.tail.lock();
        tail.durable = batch.end;
        tail.in_flight = true;
        Ok(())
    }

    /// Truncates the partial write after an out-of-space error. No other replica has the bytes.
    fn undo_write(&self, error: &DiskError) -> VolumeError {
        let refusal = self.volume.undo_write();
        if matches!(refusal, VolumeError::DiskFull(_)) {
            tracing::warn!(volume = %self.volume.id(), %error, "append refused");
            self.volume.end_flight();
        }
        refusal
    }

    /// Commits the bytes up to `to`, but not past the local durable end. Every replica must already have these bytes.
    /// The committed needles become readable, and the index journal records them.
    ///
    /// # Errors
    /// `Sealed` once the volume is fenced, because the seal then decides the final length; `Failed`.
    pub fn commit(&self, to: u64) -> Result<u64, VolumeError> {
        let volume = &self.volume;
        let mut journal = volume.journal.lock();
        {
            let tail = volume.tail.lock();
            if tail.phase != Phase::Open {
                return Err(VolumeError::Sealed(volume.id()));
            }
        }
        volume.commit_pending(&mut journal, to)
    }

    /// Why the replica accepts no more needles.
    pub(crate) fn refusal(&self) -> VolumeError {
        self.volume.refusal()
    }

    /// Marks the replica as failed until the process restarts: it accepts no further appends.
    pub fn fail(&self, reason: &str) {
        self.volume.fail(&reason);
    }
}

impl Volume {
    /// Commits a secondary's needles through the one that ends at `end`, if that is pending. The caller must know that
    /// the primary has committed it. Blocks.
    pub(crate) fn learn_commit(&self, end: u64) -> Result<(), VolumeError> {
        let mut journal = self.journal.lock();
        let is_pending = self.pending.lock().needles.iter().any(|needle| needle.end == end);
        if is_pending && self.role == ReplicaRole::Secondary {
            self.commit_pending(&mut journal, end)?;
        }
        Ok(())
    }

    /// Commits the pending needles that end at or before `to`; returns the committed length.
    pub(crate) fn commit_pending(&self, journal: &mut Journal, to: u64) -> Result<u64, VolumeError> {
        let (durable, committed) = {
            let tail = self.tail.lock();
            (tail.durable, tail.committed)
        };
        let to = to.min(durable);
        if to <= committed {
            return Ok(committed);
        }
        let (entries, last) = self.pending.lock().take_through(to);
        self.commit(journal, &entries, to, last).map_err(|error| self.fail(&error))?;
        let first = self.pending.lock().first_stamp();
        if self.role != ReplicaRole::Secondary {
            self.end_flight_before(first);
        }
        Ok(to)
    }
}
