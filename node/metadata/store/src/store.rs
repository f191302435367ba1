//! The store of a node: open, write, sync, read.
//!
//! Invariants: a write is atomic, and is visible when the call returns. The write is durable once a later call of
//! `sync` reports success. Writes become durable in the order in which they were made, because all raft groups share
//! one WAL.

pub(crate) mod install;
pub(crate) mod salvage;

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use meridian_env::simulation::is_simulated;
use meridian_env::{DiskRoom, Follower, Room};
use meridian_index::kv::{Visit, WriteSet};
use parking_lot::Mutex;

use crate::database::{Database, Family, Reader, WriteBatch};
use crate::engine::batch::{Batch, Column};
use crate::engine::copies::{Copies, CopyPlace, Filling, StoreCopy};
use crate::engine::damage::Damage;
use crate::engine::{Engine, SyncHook};
use crate::flusher::Flusher;
use crate::scan::Rows;
use crate::{GroupId, GroupView, Installation, LiveView, SharedMemory, StoreError};

const FORMAT_ROW: &[u8] = b"format";
const FORMAT: &str = "meridian store 1";

/// The one store of a node. Cheap to clone; closed when the last clone and the last view (see `view` and `live`) are
/// dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    /// Declared first, so that the flusher is dropped before the database closes. The flusher syncs a last time when it
    /// is dropped.
    flusher: Flusher,
    engine: Arc<Engine>,
    installing: Arc<Mutex<HashSet<GroupId>>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(room) = &self.engine.room {
            room.close(); // the last sync must not wait for a disk that stays full
        }
    }
}

/// A guard that marks a group as having a snapshot installation in progress.
pub(crate) struct Installing {
    running: Arc<Mutex<HashSet<GroupId>>>,
    group: GroupId,
}

impl Drop for Installing {
    fn drop(&mut self) {
        self.running.lock().remove(&self.group);
    }
}

/// Figures for metrics, as of the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreStats {
    pub state_bytes_on_disk: u64,
    pub log_bytes_on_disk: u64,
    /// Rows not yet in a table file.
    pub buffered_bytes: u64,
    /// The number of open views (RocksDB snapshots). Each view prevents RocksDB from removing overwritten rows from the
    /// disk.
    pub views: u64,
    pub failed: bool,
}

impl Store {
    /// Opens the store in the directory `path`, or creates it. A torn end of the WAL is truncated. Any other unreadable
    /// data is an error, and the files are left as they are.
    ///
    /// # Errors
    /// `StoreError::WalDamaged` for damage that is not a torn end (cut-torn-tail-only), `StoreError::Rocks` for errors
    /// that RocksDB detects.
    pub fn open(path: &Path, memory: &SharedMemory) -> Result<Self, StoreError> {
        Self::open_with(path, memory, None)
    }

    /// Like `open`, but each sync waits while the disk has no room for it. `copies` have followed the store until
    /// it was closed, and go on doing so. Those that can't are given up.
    ///
    /// # Errors
    /// As `open`; `StoreError::BehindCopy`.
    pub fn open_in(
        path: &Path,
        memory: &SharedMemory,
        room: Arc<DiskRoom>,
        copies: &[CopyPlace],
    ) -> Result<Self, StoreError> {
        Self::open_guarded(path, memory, copies, (None, Some(room)))
    }

    /// Like `open`, but calls `hook` before each sync.
    ///
    /// # Errors
    /// As `open`.
    pub fn open_with(path: &Path, memory: &SharedMemory, hook: Option<SyncHook>) -> Result<Self, StoreError> {
        Self::open_guarded(path, memory, &[], (hook, None))
    }

    fn open_guarded(
        path: &Path,
        memory: &SharedMemory,
        places: &[CopyPlace],
        before_sync: (Option<SyncHook>, Option<Arc<DiskRoom>>),
    ) -> Result<Self, StoreError> {
        // The copies come first: if the store itself can't be opened, the caller then knows which of them can.
        let mut copies = Vec::new();
        for place in places {
            match Database::open(&place.path, memory, false) {
                Ok(database) => copies.push(StoreCopy::new(database, Arc::clone(&place.follower))),
                Err(error) => place.follower.give_up(error.to_string()).map_err(StoreError::disk)?,
            }
        }
        // Only the data directory of a simulated node exists as a real one too.
        if !is_simulated() || path.parent().is_some_and(Path::is_dir) {
            std::fs::create_dir_all(path).map_err(StoreError::file("create", path))?;
        }
        salvage::adopt(path)?;
        Self::on(Database::open(path, memory, crate::is_marked_damaged(path))?, copies, path, before_sync)
    }

    fn on(
        database: Database,
        copies: Vec<Arc<StoreCopy>>,
        path: &Path,
        before_sync: (Option<SyncHook>, Option<Arc<DiskRoom>>),
    ) -> Result<Self, StoreError> {
        check_format(&database)?;
        let copies = Copies::resume(&database, copies)?;
        let engine = Arc::new(Engine::new(database, copies, Damage::new(path), before_sync)?);
        let flusher = Flusher::start(engine.clone()).map_err(StoreError::file("start the sync thread of", path))?;
        Ok(Self { inner: Arc::new(Inner { flusher, engine, installing: Arc::default() }) })
    }

    /// Begins a copy in an empty directory. From now on, a sync also waits for it. Blocks on its disk.
    ///
    /// # Errors
    /// Its database can't be created.
    pub fn add_copy(&self, place: &CopyPlace, memory: &SharedMemory) -> Result<Filling, StoreError> {
        let database = Database::open(&place.path, memory, false)?;
        Ok(self.inner.engine.copies.add(StoreCopy::new(database, Arc::clone(&place.follower))))
    }

    /// Gives a new copy its next rows, while the store is in use. Returns true once the copy has all rows durably,
    /// unless its follower has failed. Blocks on disk I/O.
    ///
    /// # Errors
    /// The rows can't be read.
    pub fn fill_copy(&self, filling: &mut Filling) -> Result<bool, StoreError> {
        self.inner.engine.fill_copy(filling)
    }

    /// Stops writing to a copy, which must have been given up.
    pub fn remove_copy(&self, follower: &Arc<Follower>) -> Option<Arc<StoreCopy>> {
        self.inner.engine.copies.remove(follower)
    }

    #[cfg(test)]
    pub(crate) fn engine(&self) -> &Engine {
        &self.inner.engine
    }

    /// An empty batch for `write`.
    pub fn batch(&self) -> Batch<'_> {
        Batch::new(&self.inner.engine)
    }

    /// Writes a batch. It is visible at once, and durable after the next `sync`.
    ///
    /// # Errors
    /// `StoreError` when the store fails or has failed; it then accepts no more writes.
    pub fn write(&self, batch: Batch<'_>) -> Result<(), StoreError> {
        self.inner.engine.write(batch.writes)
    }

    /// Writes to one group's state.
    ///
    /// # Errors
    /// As `write`.
    pub fn commit(&self, group: GroupId, writes: &WriteSet) -> Result<(), StoreError> {
        let mut batch = self.batch();
        batch.extend(group, writes);
        self.write(batch)
    }

    /// Calls `done` when all earlier writes are durable, or with an error if the sync fails. `done` runs on the thread
    /// that syncs for all groups, so it must be quick and must not block.
    pub fn sync(&self, done: impl FnOnce(Result<(), StoreError>) + Send + 'static) {
        self.inner.flusher.sync(Box::new(done));
    }

    /// How long the current sync has taken so far. Zero if none is requested.
    pub fn sync_delay(&self) -> std::time::Duration {
        self.inner.flusher.delay()
    }

    /// Waits until all that was written before the call is durable.
    ///
    /// # Errors
    /// `StoreError` when the store has failed (failed-sync-is-final) or is being closed.
    pub async fn synced(&self) -> Result<(), StoreError> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.sync(move |result| {
            let _ = sender.send(result); // the waiter may be gone
        });
        receiver.await.unwrap_or(Err(StoreError::Closed))
    }

    /// # Errors
    /// `StoreError::Rocks` when the read fails.
    pub fn get(&self, column: Column, group: GroupId, row: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.inner.engine.get(column, group, row)
    }

    /// Visits a group's rows in `[start, end)` in ascending order, as of the call.
    ///
    /// # Errors
    /// `StoreError::Rocks` when a read fails.
    pub fn scan(
        &self,
        column: Column,
        group: GroupId,
        start: &[u8],
        end: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<(), StoreError> {
        let snapshot = self.inner.engine.database.snapshot();
        self.rows(column, group, &snapshot).forward(start, end, visit).map_err(StoreError::rocks("scan rows"))
    }

    /// Visits a group's rows in `[start, end)` in descending order, as of the call.
    ///
    /// # Errors
    /// `StoreError::Rocks` when a read fails.
    pub fn scan_reverse(
        &self,
        column: Column,
        group: GroupId,
        start: &[u8],
        end: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<(), StoreError> {
        let snapshot = self.inner.engine.database.snapshot();
        self.rows(column, group, &snapshot).backward(start, end, visit).map_err(StoreError::rocks("scan rows"))
    }

    /// Prepares a scan. It needs a snapshot, because it changes its iterator at the first block that is not cached.
    fn rows<'s>(&'s self, column: Column, group: GroupId, snapshot: &'s Reader<'s>) -> Rows<'s> {
        let engine = &self.inner.engine;
        let prefix = engine.prefix(column, group);
        Rows { engine, column, prefix, snapshot: Some(snapshot), empty: Arc::default(), learns: false }
    }

    /// Compacts `[start, end)` of a group's state, to free the disk space of deleted rows. Rewrites the remaining rows
    /// of the range, and blocks until that is done. Does nothing in a damaged store, where it would stop all writes.
    pub fn compact(&self, group: GroupId, start: &[u8], end: &[u8]) {
        let engine = &self.inner.engine;
        let (start, end) = (engine.key(Column::State, group, start), engine.key(Column::State, group, end));
        if let Some((rocks, state)) = engine.database.rocks(Family::State).filter(|_| !engine.damage.is_marked()) {
            rocks.compact_range_cf(state, Some(start), Some(end));
        }
    }

    /// Takes a snapshot of a group's state. Later writes do not change it.
    pub fn view(&self, group: GroupId) -> GroupView {
        GroupView::new(&self.inner.engine, group)
    }

    /// Like `view`, for several states as of the same moment.
    pub fn views(&self, groups: impl Iterator<Item = GroupId>) -> Vec<GroupView> {
        GroupView::of_each(&self.inner.engine, groups)
    }

    /// A view in which each read sees the group's latest state. It is meant for the single writer of that state.
    pub fn live(&self, group: GroupId) -> LiveView {
        LiveView::new(self.inner.engine.clone(), group)
    }

    /// Begins to replace a group's state with a snapshot from a peer. Only the writer of that state may `finish` the
    /// installation.
    ///
    /// # Errors
    /// `StoreError::InstallBusy` while another installation into the group runs.
    pub fn install(&self, group: GroupId) -> Result<Installation, StoreError> {
        if !self.inner.installing.lock().insert(group) {
            return Err(StoreError::InstallBusy { group });
        }
        let exclusive = Installing { running: self.inner.installing.clone(), group };
        Installation::begin(self.inner.engine.clone(), group, exclusive)
    }

    /// The percentage of a group's state that lies before `row`. Only rows in table files count. The value is an
    /// estimate for progress displays. Returns `None` if the state is too small to estimate.
    pub fn percent_before(&self, group: GroupId, row: &[u8]) -> Option<u8> {
        self.inner.engine.percent_before(group, row)
    }

    /// # Errors
    /// `StoreError::Failed` once a write or a sync has failed.
    pub fn check(&self) -> Result<(), StoreError> {
        self.inner.engine.check()
    }

    /// RocksDB's description of the first damaged block that was read since the store was opened.
    pub fn damage(&self) -> Option<&str> {
        self.inner.engine.damage.found()
    }

    /// Marks the store as damaged, so that the next start replaces this state.
    pub fn note_damaged_row(&self, state: GroupId, row: &crate::DamagedRow) {
        self.inner.engine.damage.note_row(state, row);
    }

    /// Whether `note_damaged_row` was called for this state since the last salvage. Blocks on disk I/O.
    pub fn has_damaged_row(&self, state: GroupId) -> bool {
        self.inner.engine.damage.has_rows_of(state)
    }

    /// Reads about `bytes_max` bytes of the rows of all groups, so that RocksDB verifies their checksums. `from` is
    /// empty, or the result of the previous call. Returns `None` after the last row. Blocks on disk I/O.
    ///
    /// # Errors
    /// `StoreError::Rocks` when a read fails. If a block is damaged, `damage` reports it from now on.
    pub fn verify(&self, column: Column, from: &[u8], bytes_max: usize) -> Result<Option<Vec<u8>>, StoreError> {
        self.inner.engine.verify(column, from, bytes_max)
    }

    /// The kinds of writes that the disk still has room for. A store that does not track free space assumes that there
    /// is room for metadata.
    pub fn room(&self) -> Room {
        self.inner.engine.room.as_ref().map_or(Room::Metadata, |room| room.room())
    }

    pub fn stats(&self) -> StoreStats {
        let engine = &self.inner.engine;
        let of_both = |name| engine.property(Column::State, name) + engine.property(Column::Log, name);
        StoreStats {
            state_bytes_on_disk: engine.property(Column::State, "rocksdb.total-sst-files-size"),
            log_bytes_on_disk: engine.property(Column::Log, "rocksdb.total-sst-files-size"),
            buffered_bytes: of_both("rocksdb.cur-size-all-mem-tables"),
            views: engine.property(Column::State, "rocksdb.num-snapshots"),
            failed: engine.check().is_err(),
        }
    }
}

/// Refuses a database whose format row has another value, for example one of a later release. Writes the format row if
/// it is missing.
fn check_format(database: &Database) -> Result<(), StoreError> {
    if check_format_row(&database.latest())? { Ok(()) } else { write_format_row(database, FORMAT) }
}

fn write_format_row(database: &Database, format: &str) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    database.put(&mut batch, Family::Own, FORMAT_ROW, format.as_bytes());
    database.write(batch)
}

/// Refuses a database whose format row has another value. Returns whether the row exists.
pub(crate) fn check_format_row(reader: &Reader<'_>) -> Result<bool, StoreError> {
    match reader.get(Family::Own, FORMAT_ROW).map_err(StoreError::rocks("read the format row"))? {
        Some(found) if found == FORMAT.as_bytes() => Ok(true),
        Some(found) => Err(StoreError::Format { found: String::from_utf8_lossy(&found).into_owned(), known: FORMAT }),
        None => Ok(false),
    }
}

#[cfg(test)]
mod tests;
