//! Further databases on other disks, which get every batch and every sync of the store.
//!
//! A crash leaves each database with a prefix of the same batches, but not with the same prefix. So a batch also stores
//! its own bytes in a numbered *journal row*, which is deleted when the batch is durable everywhere. When the store is
//! opened, the databases that are behind get the rest from the journal of the longest one.
//!
//! Invariants: all databases get the batches in the order of their numbers. The last journal row is never deleted. A
//! store without a copy writes no journal.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use meridian_env::{Follower, Ticket};
use parking_lot::{Mutex, RwLock};
use rocksdb::ReadTier;

use crate::StoreError;
use crate::database::{Database, Family, Seek, WriteBatch};
use crate::engine::{Engine, KEYS_END};

const JOURNAL_ROW: &[u8] = b"copy/";
/// Writers wait while one step of the first copy reads this much from memory.
const STEP_BYTES: usize = 256 << 10;

/// Where a copy of the store is, and the thread that writes it.
#[derive(Clone)]
pub struct CopyPlace {
    pub path: PathBuf,
    pub follower: Arc<Follower>,
}

/// An open copy. Dropping the last reference closes it, which blocks on its disk.
pub struct StoreCopy {
    pub(crate) follower: Arc<Follower>,
    pub(crate) database: Arc<Database>,
    /// The last sequence number that a finished sync covers.
    synced: Arc<AtomicU64>,
}

/// A new copy, and the rows that it still has to get.
pub struct Filling {
    copy: Arc<StoreCopy>,
    /// The next family is the last.
    families: Vec<Family>,
    from: Vec<u8>,
    /// The size of the rows that were copied.
    pub copied_bytes: u64,
}

#[derive(Default)]
pub(crate) struct Copies {
    all: RwLock<Vec<Arc<StoreCopy>>>,
    /// Held from the numbering of a batch until all copies have it in their queues.
    journal: Mutex<Journal>,
}

/// Numbers of batches.
#[derive(Default)]
struct Journal {
    /// The rows before this one are deleted. It is 0 until this process has deleted any.
    first: u64,
    durable: u64,
    last: u64,
}

/// The syncs that the copies perform while the store performs its own.
#[derive(Default)]
pub(crate) struct Syncs {
    through: u64,
    tickets: Vec<(Arc<Follower>, Ticket)>,
}

impl StoreCopy {
    pub(crate) fn new(database: Database, follower: Arc<Follower>) -> Arc<Self> {
        Arc::new(Self { follower, database: Arc::new(database), synced: Arc::default() })
    }

    fn write(&self, batch: Bytes) -> Ticket {
        let database = Arc::clone(&self.database);
        self.follower.send(batch.len(), move || Ok(database.write(database.decode(&batch))?))
    }

    fn sync(&self) -> Ticket {
        let database = Arc::clone(&self.database);
        let synced = Arc::clone(&self.synced);
        self.follower.send(0, move || {
            let through = database.mark_synced(synced.load(Ordering::Relaxed))?;
            database.sync()?;
            synced.store(through, Ordering::Relaxed);
            Ok(())
        })
    }

    pub(crate) fn give_up(&self, error: &StoreError) -> Result<(), StoreError> {
        self.follower.give_up(error.to_string()).map_err(StoreError::disk)
    }
}

impl Copies {
    /// Brings all databases to the same batch. A copy that can't be brought there is given up.
    pub(crate) fn resume(database: &Database, copies: Vec<Arc<StoreCopy>>) -> Result<Self, StoreError> {
        let mut readable = Vec::new();
        for copy in copies {
            match last_batch(&copy.database) {
                Ok(_) => readable.push(copy),
                Err(error) => copy.give_up(&error)?,
            }
        }
        readable.iter().try_for_each(|copy| catch_up(database, &copy.database))?;
        let mut all = Vec::new();
        for copy in readable {
            match catch_up(&copy.database, database) {
                Ok(()) => all.push(copy),
                Err(error) => copy.give_up(&error)?,
            }
        }
        let last = last_batch(database)?;
        Ok(Self { all: RwLock::new(all), journal: Mutex::new(Journal { first: 0, durable: last, last }) })
    }

    /// Writes a batch to `database`, and queues it for the copies.
    pub(crate) fn write(&self, database: &Database, mut batch: WriteBatch) -> Result<(), StoreError> {
        let copies = self.all.read();
        if copies.is_empty() {
            return database.write(batch);
        }
        let content = database.encode(&batch);
        let mut journal = self.journal.lock();
        journal.last += 1;
        database.put(&mut batch, Family::Own, &journal_row(journal.last), &content);
        if journal.first == 0 && journal.durable > 0 {
            database.delete_range(&mut batch, Family::Own, &journal_row(0), &journal_row(journal.durable));
        } else {
            for number in journal.first..journal.durable {
                database.delete(&mut batch, Family::Own, &journal_row(number));
            }
        }
        journal.first = journal.durable;
        let whole = database.encode(&batch);
        database.write(batch)?;
        for copy in copies.iter() {
            copy.write(whole.clone());
        }
        Ok(())
    }

    pub(crate) fn begin_sync(&self) -> Syncs {
        let copies = self.all.read();
        if copies.is_empty() {
            return Syncs::default();
        }
        let through = self.journal.lock().last;
        Syncs { through, tickets: copies.iter().map(|copy| (Arc::clone(&copy.follower), copy.sync())).collect() }
    }

    /// Call this after the sync of the store's own database.
    pub(crate) fn end_sync(&self, syncs: Syncs) -> Result<(), StoreError> {
        for (follower, ticket) in &syncs.tickets {
            follower.wait(*ticket).map_err(StoreError::disk)?;
        }
        if !syncs.tickets.is_empty() {
            self.journal.lock().durable = syncs.through;
        }
        Ok(())
    }

    pub(crate) fn all(&self) -> Vec<Arc<StoreCopy>> {
        self.all.read().clone()
    }

    /// `copy` must be empty. It gets all later batches.
    pub(crate) fn add(&self, copy: Arc<StoreCopy>) -> Filling {
        self.all.write().push(Arc::clone(&copy));
        Filling { copy, families: vec![Family::Log, Family::State, Family::Own], from: Vec::new(), copied_bytes: 0 }
    }

    pub(crate) fn remove(&self, follower: &Arc<Follower>) -> Option<Arc<StoreCopy>> {
        self.all.write().extract_if(.., |copy| Arc::ptr_eq(&copy.follower, follower)).next()
    }
}

impl Engine {
    /// See `Store::fill_copy`. The rows are read between two batches, so no later write is overwritten by an older row.
    pub(crate) fn fill_copy(&self, filling: &mut Filling) -> Result<bool, StoreError> {
        let Some(&family) = filling.families.last() else {
            return filling.copy.follower.wait(filling.copy.sync()).map(|()| true).map_err(StoreError::disk);
        };
        // This read fills the cache, so that writers do not wait for the disk during the next one.
        self.read_step(family, &filling.from, &mut WriteBatch::default())?;
        let mut batch = WriteBatch::default();
        let no_writes = self.copies.journal.lock();
        let next = self.read_step(family, &filling.from, &mut batch)?;
        let ticket = filling.copy.write(self.database.encode(&batch));
        drop(no_writes);
        if next.is_none() {
            filling.families.pop();
        }
        filling.from = next.unwrap_or_default();
        filling.copied_bytes += batch.size_in_bytes() as u64;
        filling.copy.follower.wait(ticket).map(|()| false).map_err(StoreError::disk)
    }

    /// Adds the rows from `from` on to `batch`, and returns the first key that did not fit.
    fn read_step(&self, family: Family, from: &[u8], batch: &mut WriteBatch) -> Result<Option<Vec<u8>>, StoreError> {
        let reader = self.database.latest();
        let mut rows = reader.cursor(family, ReadTier::All, from, KEYS_END);
        let mut size_bytes = 0;
        rows.seek(Seek::First);
        while let Some((key, value)) = rows.item() {
            if size_bytes >= STEP_BYTES {
                return Ok(Some(key.to_vec()));
            }
            size_bytes += key.len() + value.len();
            self.database.put(batch, family, key, value);
            rows.seek(Seek::Next);
        }
        rows.status().map(|()| None).map_err(self.failed("read rows for a second copy"))
    }
}

/// Durably gives `behind` the batches that only `ahead` has.
fn catch_up(behind: &Database, ahead: &Database) -> Result<(), StoreError> {
    for number in last_batch(behind)? + 1..=last_batch(ahead)? {
        let row = journal_row(number);
        let content = ahead.latest().get(Family::Own, &row).map_err(StoreError::rocks("read the journal of copies"))?;
        let content = content.ok_or(StoreError::BehindCopy)?;
        let mut batch = behind.decode(&content);
        behind.put(&mut batch, Family::Own, &row, &content);
        behind.write(batch)?;
    }
    behind.sync()
}

/// The number of the last journal row, or 0.
fn last_batch(database: &Database) -> Result<u64, StoreError> {
    let reader = database.latest();
    let mut rows = reader.cursor(Family::Own, ReadTier::All, JOURNAL_ROW, &journal_row(u64::MAX));
    rows.seek(Seek::Last);
    let number = rows.item().and_then(|(key, _)| key.last_chunk().copied()).map_or(0, u64::from_be_bytes);
    rows.status().map(|()| number).map_err(StoreError::rocks("read the journal of copies"))
}

fn journal_row(number: u64) -> Vec<u8> {
    [JOURNAL_ROW, &number.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{Column, GroupId, SharedMemory, Store};

    fn memory() -> SharedMemory {
        SharedMemory::new(1 << 20, 8 << 20)
    }

    fn place(path: &Path) -> CopyPlace {
        CopyPlace { path: path.to_owned(), follower: Follower::start(|| Ok(())).unwrap() }
    }

    fn put(store: &Store, row: u32, value: u32) {
        let mut batch = store.batch();
        batch.put(Column::State, GroupId(16), &row.to_be_bytes(), &value.to_be_bytes().repeat(100));
        batch.delete(Column::State, GroupId(16), &(row + 1).to_be_bytes());
        store.write(batch).unwrap();
    }

    fn rows(path: &Path) -> Vec<Option<Bytes>> {
        let store = Store::open(path, &memory()).unwrap();
        (0..4000_u32).map(|row| store.get(Column::State, GroupId(16), &row.to_be_bytes()).unwrap()).collect()
    }

    fn open_with_copy(path: &Path, copy: &Path) -> Result<Store, StoreError> {
        Store::open_in(path, &memory(), Arc::new(meridian_env::DiskRoom::new(path.to_owned(), 0)), &[place(copy)])
    }

    /// Two closed stores, of which the second was filled while the first was written.
    fn pair() -> [tempfile::TempDir; 2] {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let store = Store::open(directories[0].path(), &memory()).unwrap();
        (0..3000).for_each(|row| put(&store, row, 1));
        let mut filling = store.add_copy(&place(directories[1].path()), &memory()).unwrap();
        while !store.fill_copy(&mut filling).unwrap() {
            (0..3500).step_by(97).for_each(|row| put(&store, row, filling.copied_bytes as u32));
        }
        directories
    }

    #[test]
    fn the_key_of_a_journal_row() {
        assert_eq!(journal_row(258), b"copy/\0\0\0\0\0\0\x01\x02");
    }

    #[test]
    fn a_copy_that_is_filled_during_writes_has_the_same_rows() {
        let [first, second] = pair();
        assert!(rows(first.path()).iter().flatten().count() > 2900);
        assert_eq!(rows(first.path()), rows(second.path()));
    }

    #[test]
    fn the_shorter_database_gets_the_last_batches_whichever_is_opened_first() {
        for is_swapped in [false, true] {
            let [first, second] = pair();
            let store = open_with_copy(first.path(), second.path()).unwrap();
            // Like a crash: the batch is in the journal, but never reaches the copy.
            store.engine().copies.all()[0].follower.give_up("crash".to_owned()).unwrap();
            put(&store, 3999, 7);
            drop(store);
            let order = if is_swapped { [&second, &first] } else { [&first, &second] };
            drop(open_with_copy(order[0].path(), order[1].path()).unwrap());
            assert!(rows(second.path())[3999].is_some());
            assert_eq!(rows(first.path()), rows(second.path()));
        }
    }

    #[tokio::test]
    async fn a_store_that_is_far_behind_its_copy_does_not_open() {
        let [first, second] = pair();
        let store = open_with_copy(first.path(), second.path()).unwrap();
        store.engine().copies.all()[0].follower.give_up("away".to_owned()).unwrap();
        for value in 0..4 {
            put(&store, 1, value);
            store.synced().await.unwrap();
        }
        drop(store);
        assert!(matches!(open_with_copy(second.path(), first.path()), Err(StoreError::BehindCopy)));
    }
}
