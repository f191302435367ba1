//! One volume in memory: its files, its index, and its committed length.
//!
//! The data file consists of records called needles. Each needle has a stamp, the timestamp of its append. `committed`
//! is the length of the data file that readers may see. `closed` is the timestamp up to which the volume is complete.
//!
//! A volume has one writer, which writes the data file and calls `commit`. The writer is the appender thread for a
//! volume of this datacenter, and the `mirror` module for a mirror. Appends are ended in two steps. `fence` starts a
//! new epoch, in which the volume accepts no appends. `seal_at` then seals the volume: it sets the final length.
//! Readers change nothing. Locks are held briefly, except that the writer holds `journal` and `lifecycle` during its
//! I/O.
//!
//! Invariants:
//! - `committed` counts durable bytes only, is the end of a needle, and never decreases while the volume is open;
//!   readers and mirrors see nothing after it (committed-bytes-only).
//! - Every needle with a stamp up to `closed` lies before the offset `committed`, and no later append gets such a stamp
//!   (closed-before-watermark).
//! - A failed volume stays failed: it acknowledges nothing more (failed-sync-is-final). Only a volume that failed on a
//!   full disk can be sealed and used again.

pub(crate) mod appender;
pub(crate) mod batch_layout;
mod each_copy;
pub(crate) mod finding;
pub(crate) mod hole_punch;
pub(crate) mod index_rebuild;
pub(crate) mod mirror;
pub(crate) mod open;
pub(crate) mod overview;
pub(crate) mod packing;
mod pairing;
pub(crate) mod reader;
pub(crate) mod repair;
pub(crate) mod replica_file;
pub(crate) mod sorting;

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_env::{DiskError, DiskFile, FileSystem};
use meridian_types::{Epoch, FileGeneration, NeedleKey, ReplicaCode, Timestamp, VolumeId};
use parking_lot::{Mutex, RwLock};

use crate::disks::volume_disk::VolumeDisk;
use crate::format::ahead::Ahead;
use crate::format::deletes::{Delete, DeleteJournal};
use crate::format::file_header::VOLUME_HEADER_SIZE;
use crate::format::index::Index;
use crate::format::journal::{Entry, IndexJournal, as_gap};
use crate::format::needle::FileIdentity;
use crate::format::packed_file::{PackedNames, VolumeFile};
use crate::format::state::{Phase, VolumeState};
use crate::volume::overview::Changes;
use crate::volume::replica_file::Pending;
use crate::{DamagedRange, FenceReport, ReplicaRole, VolumeError, VolumeHeader, VolumeSpace, VolumeStatus};

/// The maximum number of damaged ranges that are listed for one volume.
const DAMAGED_RANGES_MAX: usize = 65_536;
/// In a volume of this datacenter, the index journal is synced each time this many bytes of needles have been written.
/// This limits how much recovery has to scan after a power cut.
const JOURNAL_SYNC_EVERY_BYTES: u64 = 64 << 20;
/// Disk space that needles must leave free, in bytes, so that rows, deletes, raft logs and cursors can still be written
/// when the disk is nearly full (full-disk-keeps-metadata). A delete frees space only a minute or two later. Until
/// then, the metadata store needs room for its log, flushes and compactions. `meridian_env::DiskRoom` describes what
/// happens when less space is free.
pub const DISK_RESERVE_BYTES: u64 = 512 << 20;

/// The paths that a volume's files had when it was opened. `VolumeDisk` finds them after a move too.
#[derive(Debug, Clone)]
pub(crate) struct Files {
    pub(crate) state: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) index: PathBuf,
    /// The two paths of the sorted index. A new sorted index is written to the path that is not in use.
    pub(crate) sorted: [PathBuf; 2],
    /// Two alternative sets of files for a packed volume, whose live needles were moved to a smaller file (see
    /// `packed_file`). Either set may be the current one.
    pub(crate) packed: [PackedNames; 2],
    pub(crate) deletes: PathBuf,
}

impl Files {
    pub(crate) const STATE: &'static str = ".state";
    pub(crate) const DATA: &'static str = ".data";

    pub(crate) fn of_stem(directory: &Path, stem: &str) -> Self {
        let path = |ending: &str| directory.join(format!("{stem}{ending}"));
        Self {
            state: path(Self::STATE),
            data: path(Self::DATA),
            index: path(".index"),
            sorted: [path(".sorted-a"), path(".sorted-b")],
            packed: [
                PackedNames { data: path(".packed-a"), places: [path(".places-a1"), path(".places-a2")] },
                PackedNames { data: path(".packed-b"), places: [path(".places-b1"), path(".places-b2")] },
            ],
            deletes: path(".deletes"),
        }
    }
}

/// State that changes together, under one lock.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) committed: u64,
    /// The length that is durable here. It can exceed `committed` only in a replicated volume.
    pub(crate) durable: u64,
    pub(crate) closed: Timestamp,
    /// The timestamp that `closed` should reach. New appends get a later stamp. A needle in flight (stamped but not
    /// committed yet) may still have a stamp at or below it.
    pub(crate) close_wanted: Timestamp,
    /// The greatest committed length that was recorded on disk before the node started. It exceeds `committed` when
    /// acknowledged bytes are missing.
    pub(crate) acknowledged: u64,
    /// The durable length at startup. A power cut can lose the record of a commit. So while `committed` is below this
    /// length, the bytes between the two may already have been acknowledged.
    pub(crate) found: u64,
    /// Whether there are stamped needles that are not committed yet.
    pub(crate) in_flight: bool,
    pub(crate) phase: Phase,
    pub(crate) epoch: Epoch,
    pub(crate) failed: Option<String>,
    /// The volume failed because the disk was full or out of use. Such a failure is cleared when the epoch ends.
    pub(crate) failure_ends_with_epoch: bool,
    pub(crate) stopping: bool,
    pub(crate) damaged: Vec<DamagedRange>,
}

impl Tail {
    /// Call this when the volume stops accepting appends in this epoch. It clears an out-of-space failure, because the
    /// bytes of the failed write will be truncated or overwritten. The needles of that write may still be durable on
    /// other replicas, so they stay in flight until the volume is sealed (closed-before-watermark).
    pub(crate) fn end_epoch(&mut self) {
        if std::mem::take(&mut self.failure_ends_with_epoch) {
            self.failed = None;
            self.in_flight = true;
        }
    }
}

/// The files, index and lengths of one volume that this node has opened.
pub(crate) struct Volume {
    pub(crate) identity: FileIdentity,
    pub(crate) code: ReplicaCode,
    pub(crate) role: ReplicaRole,
    pub(crate) files: Files,
    pub(crate) disk: Arc<VolumeDisk>,
    pub(crate) data: Arc<VolumeFile>,
    pub(crate) ahead: Ahead,
    pub(crate) index: RwLock<Index>,
    pub(crate) deletes: DeleteJournal,
    pub(crate) tail: Mutex<Tail>,
    /// The thread that writes needles holds this lock during its I/O.
    pub(crate) journal: Mutex<Journal>,
    /// Needles in the file between `committed` and its end.
    pub(crate) pending: Mutex<Pending>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) locks: Locks,
    pub(crate) counters: Counters,
}

/// The locks that keep operations on the files of a volume apart.
#[derive(Default)]
pub(crate) struct Locks {
    /// Held while a new sorted index is written.
    pub(crate) sorting: Mutex<()>,
    /// Held while the state file is written.
    pub(crate) lifecycle: Mutex<()>,
    /// Held while the bytes of deleted needles change, so that a read of raw bytes never sees a partial change.
    pub(crate) raw: RwLock<()>,
}

pub(crate) struct Counters {
    /// The committed length at the last call of `wants_sorting`. It shows whether the volume has grown since then.
    pub(crate) committed_before: AtomicU64,
    /// Bytes of the file that are holes, as last measured.
    pub(crate) holes: AtomicU64,
}

/// Whether the disk of `path` has room for this many more bytes of needles.
pub(crate) fn has_room(disk: &dyn FileSystem, path: &Path, bytes: u64) -> bool {
    disk.free_bytes(path).is_none_or(|free| free >= DISK_RESERVE_BYTES.saturating_add(bytes))
}

/// The index journal, and the volume offset up to which it is synced.
#[derive(Debug)]
pub(crate) struct Journal {
    pub(crate) blocks: IndexJournal,
    pub(crate) synced_through: u64,
}

impl Volume {
    pub(crate) fn id(&self) -> VolumeId {
        self.identity.volume
    }

    pub(crate) fn status(&self) -> VolumeStatus {
        let live = self.index.read().total();
        let tail = self.tail.lock();
        VolumeStatus {
            header: VolumeHeader {
                volume: self.identity.volume,
                generation: self.identity.generation,
                epoch: tail.epoch,
                code: self.code,
            },
            committed: tail.committed,
            closed: tail.closed,
            sealed: matches!(tail.phase, Phase::Sealed { .. }),
            fenced: tail.phase == Phase::Fenced,
            mirror: self.role == ReplicaRole::Mirror,
            role: self.role,
            durable: tail.durable,
            unsettled: !matches!(tail.phase, Phase::Sealed { .. })
                && tail.committed < tail.found.max(tail.acknowledged),
            filling: tail.phase == Phase::Filling,
            needles: live.needles,
            bytes: live.bytes,
            space: self.space_of(live.span, tail.committed),
            damaged: tail.damaged.clone(),
            failed: tail.failed.clone(),
        }
    }

    pub(crate) fn space(&self) -> VolumeSpace {
        let live_bytes = self.index.read().total().span;
        self.space_of(live_bytes, self.committed())
    }

    fn space_of(&self, live_bytes: u64, committed: u64) -> VolumeSpace {
        VolumeSpace {
            is_stub: self.disk.is_stub,
            has_twin: self.disk.has_twin(),
            live_bytes,
            deleted_bytes: committed.saturating_sub(VOLUME_HEADER_SIZE + live_bytes),
            occupied_bytes: match self.disk.is_stub {
                true => 0,
                false => committed.saturating_sub(self.counters.holes.load(Ordering::Relaxed)),
            },
        }
    }

    pub(crate) fn committed(&self) -> u64 {
        self.tail.lock().committed
    }

    /// Returns an error if the volume accepts no appends or mirrored bytes: it has failed, is no longer open, or is
    /// stopping.
    pub(crate) fn check_open(&self) -> Result<(), VolumeError> {
        let tail = self.tail.lock();
        if tail.failed.is_none() && tail.phase == Phase::Open && !tail.stopping {
            return Ok(());
        }
        Err(self.refusal_of(&tail))
    }

    /// Refuses copied bytes unless the volume is a mirror or is being filled (`Phase::Filling`).
    pub(crate) fn check_takes_copies(&self) -> Result<(), VolumeError> {
        let tail = self.tail.lock();
        let takes = match tail.phase {
            Phase::Filling => true,
            _ if self.role != ReplicaRole::Mirror => return Err(VolumeError::NotMirror(self.id())),
            phase => phase == Phase::Open,
        };
        if takes && tail.failed.is_none() && !tail.stopping { Ok(()) } else { Err(self.refusal_of(&tail)) }
    }

    /// Why the volume accepts no more needles.
    pub(crate) fn refusal(&self) -> VolumeError {
        self.refusal_of(&self.tail.lock())
    }

    fn refusal_of(&self, tail: &Tail) -> VolumeError {
        let volume = self.id();
        match &tail.failed {
            Some(reason) => VolumeError::Failed { volume, reason: reason.clone() },
            None if tail.phase != Phase::Open => VolumeError::Sealed(volume),
            None if tail.stopping => VolumeError::ShuttingDown,
            None => VolumeError::Failed { volume, reason: "its appender has ended".to_owned() },
        }
    }

    /// Refuses this many bytes of needles if they would use the disk's reserve.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<(), VolumeError> {
        if has_room(&*self.disk, &self.files.data, bytes) { Ok(()) } else { Err(VolumeError::DiskFull(self.id())) }
    }

    /// Refuses to read or change the bytes of a stub.
    pub(crate) fn check_has_bytes(&self) -> Result<(), VolumeError> {
        if self.disk.is_stub { Err(VolumeError::Stub(self.id())) } else { Ok(()) }
    }

    pub(crate) fn check_generation(&self, requested: FileGeneration) -> Result<(), VolumeError> {
        let current = self.identity.generation;
        if requested == current {
            Ok(())
        } else {
            Err(VolumeError::WrongGeneration { volume: self.id(), current, requested })
        }
    }

    /// Fails the volume permanently (failed-sync-is-final).
    pub(crate) fn fail(&self, error: &dyn std::fmt::Display) -> VolumeError {
        let reason = error.to_string();
        tracing::error!(volume = %self.id(), reason, "volume failed");
        self.tail.lock().failed.get_or_insert_with(|| reason.clone());
        self.bump();
        VolumeError::Failed { volume: self.id(), reason }
    }

    /// Marks a replica as failed because its disk is full. The replica can't reuse the offsets of the failed write,
    /// because other replicas may have stored needles at these offsets. The failure is cleared in the next epoch.
    pub(crate) fn fail_without_space(&self, error: &dyn std::fmt::Display) -> VolumeError {
        self.fail_for_epoch(error);
        VolumeError::DiskFull(self.id())
    }

    /// Refuses appends until the volume is fenced.
    pub(crate) fn fail_for_epoch(&self, error: &dyn std::fmt::Display) {
        {
            let mut tail = self.tail.lock();
            tail.failure_ends_with_epoch = tail.failed.is_none();
        }
        self.fail(error);
    }

    /// Converts a disk error from an operation that changes existing bytes of the file, such as a repair. After an
    /// out-of-space error the change can be retried. Other errors fail the volume.
    pub(crate) fn not_changed(&self, error: &DiskError) -> VolumeError {
        if error.is_no_space() { VolumeError::DiskFull(self.id()) } else { self.fail(error) }
    }

    /// Writes a batch of needles at `start..end`, after all earlier needles. Does not sync the batch.
    pub(crate) fn write_batch(&self, mut pieces: Vec<IoSlice<'_>>, start: u64, end: u64) -> Result<(), DiskError> {
        let zeros = self.ahead.behind(start, end);
        pieces.extend_from_slice(&zeros);
        // Mirrors fetch the bytes from the primary at once.
        match self.role != ReplicaRole::Secondary && self.code.other_datacenters() > 0 {
            true => self.data.write_at(&pieces, start)?,
            false => self.data.write_uncached_at(&pieces, start)?,
        }
        self.ahead.wrote(end, &zeros);
        Ok(())
    }

    /// Truncates the file to its committed length after a write has failed on a full disk.
    pub(crate) fn undo_write(&self) -> VolumeError {
        self.ahead.cut();
        match self.data.truncate(self.committed()) {
            Ok(()) => VolumeError::DiskFull(self.id()),
            Err(error) => self.fail(&error),
        }
    }

    /// Publishes durable needles up to `to`. The journal is written first, so that recovery finds the commit if the
    /// process is killed. The index is updated before the length, so that a reader that sees the new length can find
    /// every needle within that length.
    pub(crate) fn commit(
        &self,
        journal: &mut Journal,
        needles: &[Entry],
        to: u64,
        last: Timestamp,
    ) -> Result<(), DiskError> {
        journal.blocks.append(needles, to, last)?;
        if to - journal.synced_through >= JOURNAL_SYNC_EVERY_BYTES {
            journal.blocks.sync()?;
            journal.synced_through = to;
        }
        self.publish(needles, to, last);
        Ok(())
    }

    /// The in-memory part of `commit`.
    pub(crate) fn publish(&self, needles: &[Entry], to: u64, last: Timestamp) {
        {
            let mut index = self.index.write();
            for entry in needles.iter().filter(|entry| as_gap(entry).is_none()) {
                index.insert(entry.0, entry.1);
            }
        }
        let mut tail = self.tail.lock();
        assert!(to >= tail.committed, "the committed length must not decrease");
        tail.committed = to;
        tail.durable = tail.durable.max(to);
        tail.closed = tail.closed.max(last);
        drop(tail);
        self.bump();
    }

    /// Call this before needles get their stamps. Until `end_flight`, `close_through` does not advance `closed`.
    pub(crate) fn begin_flight(&self) {
        self.tail.lock().in_flight = true;
    }

    /// Records that every needle that was given a stamp is now committed, or never will be.
    pub(crate) fn end_flight(&self) {
        let mut tail = self.tail.lock();
        tail.in_flight = false;
        let moved = tail.close_wanted > tail.closed;
        tail.closed = tail.closed.max(tail.close_wanted);
        drop(tail);
        if moved {
            self.bump();
        }
    }

    /// Advances `closed` while needles are still in flight, so that `closed` also advances in a volume that is never
    /// idle. `first` is the stamp of the first uncommitted needle, if there is one. Stamps increase with the offset, so
    /// all needles with a lower stamp are committed.
    pub(crate) fn end_flight_before(&self, first: Option<Timestamp>) {
        let Some(first) = first else { return self.end_flight() };
        let mut tail = self.tail.lock();
        let below = Timestamp::from_raw(first.raw().saturating_sub(1)).min(tail.close_wanted);
        let moved = below > tail.closed;
        tail.closed = tail.closed.max(below);
        drop(tail);
        if moved {
            self.bump();
        }
    }

    /// Ensures that no later append gets a stamp up to `t`. The caller must have advanced the clock to `t`. Returns
    /// true when `closed` advanced.
    ///
    /// The closed timestamp of a failed volume does not advance until the volume is sealed, because the needles in
    /// flight may still turn out to be durable (closed-before-watermark).
    pub(crate) fn close_through(&self, t: Timestamp) -> bool {
        let mut tail = self.tail.lock();
        let sealed = matches!(tail.phase, Phase::Sealed { .. });
        let theirs = match self.role {
            ReplicaRole::Mirror => true,
            ReplicaRole::Secondary => !sealed, // only the primary assigns stamps
            ReplicaRole::Sole | ReplicaRole::Primary => false,
        };
        if theirs || t <= tail.close_wanted || tail.acknowledged > tail.committed {
            return false;
        }
        tail.close_wanted = t;
        if (tail.in_flight || tail.failed.is_some()) && !sealed {
            return false;
        }
        let moved = t > tail.closed;
        tail.closed = tail.closed.max(t);
        moved
    }

    /// Records `epoch`; from then on the volume accepts nothing more (seal-keeps-acknowledged). The caller then waits
    /// for needles in flight.
    pub(crate) fn fence(&self, epoch: Epoch) -> Result<(), VolumeError> {
        let _lifecycle = self.locks.lifecycle.lock();
        let (current, phase) = {
            let tail = self.tail.lock();
            (tail.epoch, tail.phase)
        };
        if epoch == current && phase != Phase::Open {
            return Ok(()); // a repeated call
        }
        if phase == Phase::Filling {
            return Err(VolumeError::Filling(self.id()));
        }
        if epoch <= current || phase != Phase::Open {
            return Err(VolumeError::StaleEpoch { volume: self.id(), current, requested: epoch });
        }
        self.write_state(Phase::Fenced, epoch)?;
        let mut tail = self.tail.lock();
        (tail.phase, tail.epoch) = (Phase::Fenced, epoch);
        tail.end_epoch();
        drop(tail);
        self.bump();
        Ok(())
    }

    /// Reports the durable length, unless acknowledged bytes are missing (seal-keeps-acknowledged).
    pub(crate) fn fence_report(&self) -> Result<FenceReport, VolumeError> {
        let tail = self.tail.lock();
        if tail.durable < tail.acknowledged {
            let (volume, committed, sealed) = (self.id(), tail.durable, tail.acknowledged);
            return Err(VolumeError::Incomplete { volume, committed, sealed });
        }
        Ok(FenceReport { epoch: tail.epoch, length: tail.durable, committed: tail.committed })
    }

    /// Seals a fenced volume at `length`. The state file is written first, and then the data file is truncated if it is
    /// longer than `length`. If the process stops in between, the restarted node truncates the data file before serving
    /// reads (committed-bytes-only).
    pub(crate) fn seal_at(&self, epoch: Epoch, length: u64) -> Result<(), VolumeError> {
        let volume = self.id();
        let _lifecycle = self.locks.lifecycle.lock();
        let (current, phase, committed, durable) = {
            let tail = self.tail.lock();
            (tail.epoch, tail.phase, tail.committed, tail.durable)
        };
        match phase {
            Phase::Sealed { length: sealed } if epoch == current && sealed == length => return Ok(()),
            Phase::Fenced | Phase::Filling if epoch == current => {}
            _ => return Err(VolumeError::StaleEpoch { volume, current, requested: epoch }),
        }
        if durable < length {
            return Err(VolumeError::Incomplete { volume, committed: durable, sealed: length });
        }
        if self.role.is_replicated() && length < committed {
            return Err(VolumeError::BelowCommitted { volume, committed, sealed: length });
        }
        // This lock keeps out all other writers.
        let mut journal = self.journal.lock();
        self.commit_pending(&mut journal, length)?;
        self.pending.lock().clear(); // needles after the sealed length were never acknowledged
        journal.blocks.sync()?;
        self.write_state_of(Phase::Sealed { length }, epoch, length)?;
        if self.data.length()? > length {
            self.data.truncate(length)?;
            self.data.sync_data()?;
        }
        let mut index = self.index.write();
        index.end_at(length)?;
        let mut tail = self.tail.lock();
        tail.phase = Phase::Sealed { length };
        (tail.committed, tail.durable) = (length, length);
        tail.in_flight = false;
        tail.closed = tail.closed.max(tail.close_wanted);
        drop((tail, index, journal));
        self.bump();
        Ok(())
    }

    /// Adds deletes, including those of needles that have not arrived yet. Repeated deletes change nothing. Blocks the
    /// calling thread.
    pub(crate) fn delete_all(&self, deletes: Vec<Delete>) -> Result<(), VolumeError> {
        let (committed, damaged) = {
            let tail = self.tail.lock();
            (tail.committed, tail.damaged.clone())
        };
        let (mut new, mut absent) = (Vec::new(), BTreeSet::new());
        for (key, at) in deletes {
            // A needle in a damaged range may be missing from the index, and a repair would add the needle to the index
            // again. So the delete of such a needle is always recorded.
            let is_hidden = damaged.iter().any(|range| (range.offset..range.offset + range.length).contains(&at));
            let is_new = if at < committed { self.is_live(key, at) } else { !self.index.read().is_early(key, at) };
            if is_new || is_hidden {
                new.push((key, at));
            } else if at < committed {
                absent.insert((key, at));
            }
        }
        // A copy has a gap for a needle that was deleted before it was read. Mirrors still need that delete from here.
        if !absent.is_empty() {
            self.deletes.read()?.iter().for_each(|known| _ = absent.remove(known));
            new.extend(absent);
        }
        if new.is_empty() { Ok(()) } else { self.delete(new) }
    }

    /// Makes deletes durable and applies them. Blocks the calling thread.
    pub(crate) fn delete(&self, deletes: Vec<Delete>) -> Result<(), VolumeError> {
        let responses: Vec<_> = deletes.into_iter().map(|delete| self.deletes.enqueue(delete)).collect();
        self.deletes.flush(|deletes| self.apply_deletes(deletes));
        self.bump();
        for response in responses {
            match response.blocking_recv() {
                Ok(Ok(())) => {}
                Ok(Err(error)) if error.is_no_space() => return Err(VolumeError::DiskFull(self.id())),
                Ok(Err(error)) => return Err(VolumeError::Failed { volume: self.id(), reason: error.to_string() }),
                Err(_) => return Err(VolumeError::ShuttingDown),
            }
        }
        Ok(())
    }

    /// Refuses appends until the next start.
    pub(crate) fn stop(&self) {
        self.tail.lock().stopping = true;
    }

    /// Records the committed length in the state file, in case the index journal is found damaged at the next start.
    /// Also removes the preallocated zeros at the end of the data file (see the module `ahead`).
    pub(crate) fn settle(&self) -> Result<(), DiskError> {
        let _lifecycle = self.locks.lifecycle.lock();
        let journal = self.journal.lock();
        let (phase, epoch, durable) = {
            let tail = self.tail.lock();
            (tail.phase, tail.epoch, tail.durable)
        };
        if self.ahead.cut() {
            self.data.truncate(durable)?;
        }
        journal.blocks.sync()?;
        drop(journal);
        match phase {
            Phase::Sealed { .. } => Ok(()),
            Phase::Open | Phase::Fenced | Phase::Filling => self.write_state(phase, epoch),
        }
    }

    pub(crate) fn write_state(&self, phase: Phase, epoch: Epoch) -> Result<(), DiskError> {
        self.write_state_of(phase, epoch, self.committed())
    }

    fn write_state_of(&self, phase: Phase, epoch: Epoch, committed: u64) -> Result<(), DiskError> {
        let FileIdentity { volume, generation } = self.identity;
        let state = VolumeState { volume, generation, epoch, code: self.code, role: self.role, phase, committed };
        state.write(&*self.disk, &self.files.state)
    }

    /// Adds a range to the list of damaged ranges. Returns false if it is already listed.
    pub(crate) fn note_damage(&self, range: DamagedRange) -> bool {
        let mut tail = self.tail.lock();
        if tail.damaged.iter().any(|known| known.offset == range.offset) {
            return false;
        }
        tracing::error!(volume = %self.id(), ?range, "damaged bytes in a volume");
        if tail.damaged.len() < DAMAGED_RANGES_MAX {
            tail.damaged.push(range);
        }
        drop(tail);
        self.bump();
        true
    }

    /// Whether a live or pending needle has this key. This function does not search the sorted index, so use it only
    /// for a volume that accepts appends.
    pub(crate) fn has_key(&self, key: NeedleKey) -> bool {
        self.index.read().in_memory(key).is_some() || self.pending.lock().has(key)
    }

    pub(crate) fn bump(&self) {
        self.changes.report(self.id());
    }
}
