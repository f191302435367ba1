//! The ordered maps below the store: RocksDB, or in a simulation the maps of the module `in_memory`.
//!
//! Invariants: a read that is not cached leaves the threads of the runtime (`cached_first`). Both kinds behave alike. A
//! batch is atomic, a snapshot and a cursor see one moment, and a crash keeps a prefix of the batches that includes all
//! synced ones. The tests of the store run against both.

mod in_memory;

use std::path::Path;

use bytes::Bytes;
use meridian_env::simulation::is_simulated;
use meridian_env::{FileSystem, local_disk};
use rocksdb::{ColumnFamily, DB, DBRawIterator, ErrorKind, ReadOptions, ReadTier, WriteOptions};

use crate::database::in_memory::{InMemory, MapCursor, Maps, Write};
use crate::options::{self, LOG_COLUMN, STATE_COLUMN};
use crate::wal::{self, SyncMark};
use crate::{SharedMemory, StoreError};

/// A column family: one ordered map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    /// The rows of the store itself.
    Own,
    State,
    Log,
}

pub(crate) enum Database {
    Rocks(DB, SyncMark),
    InMemory(InMemory),
}

/// Writes that are applied atomically. Only the field for the kind of the database is used.
#[derive(Default)]
pub(crate) struct WriteBatch {
    rocks: rocksdb::WriteBatch,
    in_memory: Vec<Write>,
}

impl WriteBatch {
    pub(crate) fn is_empty(&self) -> bool {
        self.rocks.is_empty() && self.in_memory.is_empty()
    }

    pub(crate) fn size_in_bytes(&self) -> usize {
        self.rocks.size_in_bytes() + self.in_memory.iter().map(Write::size_in_bytes).sum::<usize>()
    }
}

/// Whether the directory `path` has a store.
pub fn store_exists(path: &Path) -> bool {
    local_disk().open(&path.join(if is_simulated() { in_memory::LOG_NAME } else { "CURRENT" })).is_ok()
}

impl Database {
    /// Opens or creates the kind of database that the machine has.
    pub(crate) fn open(path: &Path, memory: &SharedMemory, is_damaged: bool) -> Result<Self, StoreError> {
        match is_simulated() {
            true => Self::open_in_memory(&*local_disk(), path),
            false => Self::open_rocks(path, memory, is_damaged),
        }
    }

    pub(crate) fn open_rocks(path: &Path, memory: &SharedMemory, is_damaged: bool) -> Result<Self, StoreError> {
        wal::check_and_cut(path)?;
        let rocks = DB::open_cf_descriptors(&options::database(memory), path, families(memory, is_damaged))
            .map_err(StoreError::rocks("open the store"))?;
        Ok(Self::Rocks(rocks, SyncMark::load(path)?))
    }

    pub(crate) fn open_in_memory(disk: &dyn FileSystem, path: &Path) -> Result<Self, StoreError> {
        InMemory::open(disk, path).map(Self::InMemory).map_err(StoreError::disk)
    }

    /// For what only RocksDB has: table files and their figures.
    pub(crate) fn rocks(&self, family: Family) -> Option<(&DB, &ColumnFamily)> {
        match self {
            Self::Rocks(rocks, _) => Some((rocks, handle(rocks, family))),
            Self::InMemory(_) => None,
        }
    }

    pub(crate) fn put(&self, batch: &mut WriteBatch, family: Family, key: &[u8], value: &[u8]) {
        match self.rocks(family) {
            Some((_, handle)) => batch.rocks.put_cf(handle, key, value),
            None => batch.in_memory.push(Write::Put(family as usize, key.to_vec().into(), value.to_vec().into())),
        }
    }

    pub(crate) fn delete(&self, batch: &mut WriteBatch, family: Family, key: &[u8]) {
        match self.rocks(family) {
            Some((_, handle)) => batch.rocks.delete_cf(handle, key),
            None => self.delete_range(batch, family, key, &[key, &[0]].concat()),
        }
    }

    /// Deletes the keys in `[start, end)`.
    pub(crate) fn delete_range(&self, batch: &mut WriteBatch, family: Family, start: &[u8], end: &[u8]) {
        match self.rocks(family) {
            Some((_, handle)) => batch.rocks.delete_range_cf(handle, start, end),
            None => batch.in_memory.push(Write::Delete(family as usize, start.to_vec().into(), end.to_vec().into())),
        }
    }

    /// The bytes of a batch, for a copy of the store. All stores number their column families alike.
    pub(crate) fn encode(&self, batch: &WriteBatch) -> Bytes {
        match self {
            Self::Rocks(..) => Bytes::copy_from_slice(batch.rocks.data()),
            Self::InMemory(_) => in_memory::encode_writes(&batch.in_memory),
        }
    }

    /// Reverses `encode`.
    pub(crate) fn decode(&self, bytes: &[u8]) -> WriteBatch {
        match self {
            Self::Rocks(..) => WriteBatch { rocks: rocksdb::WriteBatch::from_data(bytes), in_memory: Vec::new() },
            Self::InMemory(_) => WriteBatch { in_memory: in_memory::decode_writes(bytes), ..WriteBatch::default() },
        }
    }

    /// Applies a batch without a sync.
    pub(crate) fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        match self {
            Self::Rocks(rocks, _) => {
                rocks.write_opt(batch.rocks, &WriteOptions::default()).map_err(StoreError::rocks("write a batch"))
            }
            Self::InMemory(maps) => maps.write(batch.in_memory).map_err(StoreError::disk),
        }
    }

    /// Records in the WAL that it is durable up to the sequence number `synced`, for a later recovery (see `wal`).
    /// Returns the latest sequence number.
    pub(crate) fn mark_synced(&self, synced: u64) -> Result<u64, StoreError> {
        let Self::Rocks(rocks, mark) = self else { return Ok(0) };
        if synced > 0 {
            let mut batch = WriteBatch::default();
            batch.rocks.put_log_data(mark.encode(synced));
            self.write(batch)?;
        }
        Ok(rocks.latest_sequence_number())
    }

    /// Makes all earlier writes durable.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        match self {
            Self::Rocks(rocks, _) => rocks.flush_wal(true).map_err(StoreError::rocks("sync the write-ahead log")),
            Self::InMemory(maps) => maps.sync().map_err(StoreError::disk),
        }
    }

    /// A reader that later writes do not affect.
    pub(crate) fn snapshot(&self) -> Reader<'_> {
        match self {
            Self::Rocks(rocks, _) => Reader::Rocks(rocks, Some(rocks.snapshot())),
            Self::InMemory(_) => self.latest(),
        }
    }

    /// A reader for one read of the latest state. It is cheaper than a snapshot.
    pub(crate) fn latest(&self) -> Reader<'_> {
        match self {
            Self::Rocks(rocks, _) => Reader::Rocks(rocks, None),
            Self::InMemory(maps) => Reader::InMemory(maps.snapshot()),
        }
    }
}

pub(crate) enum Reader<'d> {
    Rocks(&'d DB, Option<rocksdb::Snapshot<'d>>),
    InMemory(Maps),
}

impl Reader<'_> {
    pub(crate) fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error> {
        let (rocks, snapshot) = match self {
            Self::Rocks(rocks, snapshot) => (rocks, snapshot),
            Self::InMemory(maps) => return Ok(maps[family as usize].get(key).cloned()),
        };
        let found = cached_first(|tier| {
            rocks.get_pinned_cf_opt(handle(rocks, family), key, &read_options(snapshot.as_ref(), tier))
        })?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// A cursor over the keys in `[start, end)`. It has no row until its first seek.
    pub(crate) fn cursor(&self, family: Family, tier: ReadTier, start: &[u8], end: &[u8]) -> Cursor<'_> {
        let (rocks, snapshot) = match self {
            Self::Rocks(rocks, snapshot) => (rocks, snapshot),
            Self::InMemory(maps) => return Cursor::InMemory(MapCursor::new(&maps[family as usize], start, end)),
        };
        let mut options = read_options(snapshot.as_ref(), tier);
        options.set_iterate_lower_bound(start);
        options.set_iterate_upper_bound(end);
        Cursor::Rocks(rocks.raw_iterator_cf_opt(handle(rocks, family), options))
    }
}

fn read_options(snapshot: Option<&rocksdb::Snapshot<'_>>, tier: ReadTier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(tier);
    snapshot.into_iter().for_each(|snapshot| options.set_snapshot(snapshot));
    options
}

/// Reads from memory alone. If that needs a file, calls `read` again, while another thread takes over the other tasks
/// of this one. So a slow disk delays only the requests that need it.
pub(crate) fn cached_first<T>(
    mut read: impl FnMut(ReadTier) -> Result<T, rocksdb::Error>,
) -> Result<T, rocksdb::Error> {
    match read(ReadTier::BlockCache) {
        Err(error) if error.kind() == ErrorKind::Incomplete => meridian_env::block_in_place(|| read(ReadTier::All)),
        outcome => outcome,
    }
}

/// Where a cursor moves.
#[derive(Clone, Copy)]
pub(crate) enum Seek<'k> {
    First,
    Last,
    Next,
    Previous,
    AtOrAfter(&'k [u8]),
    AtOrBefore(&'k [u8]),
}

pub(crate) enum Cursor<'r> {
    Rocks(DBRawIterator<'r>),
    InMemory(MapCursor<'r>),
}

impl Cursor<'_> {
    #[inline]
    pub(crate) fn seek(&mut self, to: Seek<'_>) {
        match (self, to) {
            (Self::Rocks(rows), Seek::First) => rows.seek_to_first(),
            (Self::Rocks(rows), Seek::Last) => rows.seek_to_last(),
            (Self::Rocks(rows), Seek::Next) => rows.next(),
            (Self::Rocks(rows), Seek::Previous) => rows.prev(),
            (Self::Rocks(rows), Seek::AtOrAfter(key)) => rows.seek(key),
            (Self::Rocks(rows), Seek::AtOrBefore(key)) => rows.seek_for_prev(key),
            (Self::InMemory(rows), to) => rows.seek(to),
        }
    }

    /// The current key and value. `None` at the end of the range, or after an error, which `status` returns.
    #[inline]
    pub(crate) fn item(&self) -> Option<(&[u8], &[u8])> {
        match self {
            Self::Rocks(rows) => rows.item(),
            Self::InMemory(rows) => rows.item(),
        }
    }

    pub(crate) fn status(&self) -> Result<(), rocksdb::Error> {
        match self {
            Self::Rocks(rows) => rows.status(),
            Self::InMemory(_) => Ok(()),
        }
    }
}

fn handle(rocks: &DB, family: Family) -> &ColumnFamily {
    let name = match family {
        Family::Own => rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
        Family::State => STATE_COLUMN,
        Family::Log => LOG_COLUMN,
    };
    rocks.cf_handle(name).expect("opened with this column family")
}

/// The column families that RocksDB is opened with. A damaged store is not compacted, because a compaction that reads
/// a damaged block makes RocksDB refuse all writes.
pub(crate) fn families(memory: &SharedMemory, is_damaged: bool) -> [rocksdb::ColumnFamilyDescriptor; 3] {
    let columns = [
        (rocksdb::DEFAULT_COLUMN_FAMILY_NAME, options::own_column(memory)),
        (STATE_COLUMN, options::state_column(memory)),
        (LOG_COLUMN, options::log_column(memory)),
    ];
    columns.map(|(name, mut options)| {
        options.set_disable_auto_compactions(is_damaged);
        rocksdb::ColumnFamilyDescriptor::new(name, options)
    })
}
