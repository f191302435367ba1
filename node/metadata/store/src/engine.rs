//! The open database, the key prefix of each raft group, and whether the store has failed.
//!
//! Each group has two key ranges, called slots. The *slot row* says which slot holds the group's state. A snapshot from
//! a peer is written to the unused slot, and becomes the state when the slot row is switched (flipped) to that slot.
//! The top bit of a key's prefix says which slot the key belongs to.
//!
//! Invariants: `slots` is the in-memory copy of the slot rows. A slot row and its copy change only under the write lock
//! of `slots`. A point-in-time view of a group reads the slot and takes its RocksDB snapshot under the read lock. So
//! the slot can't flip between these two steps, and the view sees one whole state. A store that has failed stays failed
//! (failed-sync-is-final).

pub(crate) mod batch;
pub(crate) mod copies;
pub(crate) mod damage;
mod failure;

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use meridian_env::DiskRoom;
use parking_lot::{Mutex, RwLock};
use rocksdb::{DB, Range, ReadTier};

use crate::StoreError;
use crate::database::{Database, Family, Seek};
use crate::empty_ranges::Known;
use crate::engine::batch::{Column, Writes};
use crate::engine::copies::Copies;
use crate::engine::damage::Damage;
use crate::engine::failure::Failure;
use crate::group::{GroupId, SLOT_BIT};

/// Called before each sync; an `Err` counts as a sync that failed. For tests that inject disk faults.
pub type SyncHook = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// One of the two key ranges that can hold a group's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Slot {
    First = 0,
    Second = 1,
}

impl Slot {
    /// Reads the slot row of a group.
    pub(crate) fn read(database: &DB, group: GroupId) -> Result<Self, StoreError> {
        let row = database.get(slot_row(group)).map_err(StoreError::rocks("read a slot row"))?;
        row.map_or(Ok(Self::First), |value| Self::decode(group, &value))
    }

    fn decode(group: GroupId, value: &[u8]) -> Result<Self, StoreError> {
        match value {
            [SLOT_ROW_VERSION, 0] => Ok(Self::First),
            [SLOT_ROW_VERSION, 1] => Ok(Self::Second),
            _ => Err(StoreError::Slot { group }),
        }
    }

    pub(crate) fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    pub(crate) fn prefix(self, group: GroupId) -> [u8; 4] {
        match self {
            Self::First => group.0.to_be_bytes(),
            Self::Second => (group.0 | SLOT_BIT).to_be_bytes(),
        }
    }
}

/// A key as stored in RocksDB.
pub(crate) fn key(prefix: [u8; 4], row: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(prefix.len() + row.len());
    key.extend_from_slice(&prefix);
    key.extend_from_slice(row);
    key
}

/// The first key after all keys with this prefix.
pub(crate) fn prefix_end(prefix: [u8; 4]) -> Vec<u8> {
    match u32::from_be_bytes(prefix).checked_add(1) {
        Some(next) => next.to_be_bytes().to_vec(),
        None => KEYS_END.to_vec(),
    }
}

/// Sorts after every key.
const KEYS_END: &[u8] = &[0xff; 5];
const SLOT_ROW: &[u8] = b"slot/";
const SLOT_ROW_VERSION: u8 = 1;

pub(crate) struct Engine {
    pub(crate) database: Database,
    pub(crate) copies: Copies,
    slots: RwLock<HashMap<GroupId, Slot>>,
    pub(crate) empty: Known,
    failure: Failure,
    pub(crate) damage: Damage,
    /// The last sequence number that a finished sync covers.
    synced: Mutex<u64>,
    hook: Option<SyncHook>,
    /// Makes syncs wait while the disk is full, because a WAL write that runs out of space would fail the store.
    pub(crate) room: Option<Arc<DiskRoom>>,
}

impl Engine {
    pub(crate) fn new(
        database: Database,
        copies: Copies,
        damage: Damage,
        (hook, room): (Option<SyncHook>, Option<Arc<DiskRoom>>),
    ) -> Result<Self, StoreError> {
        let (slots, empty, failure, synced) = (RwLock::default(), Known::default(), Failure::default(), Mutex::new(0));
        let engine = Self { database, copies, slots, empty, failure, damage, synced, hook, room };
        engine.load_slots()?;
        engine.drop_unfinished_installs()?;
        Ok(engine)
    }

    /// Converts an error of RocksDB, and records it if it reports damage.
    pub(crate) fn failed(&self, action: &'static str) -> impl FnOnce(rocksdb::Error) -> StoreError {
        move |source| StoreError::Rocks { action, source: self.damage.note(source) }
    }

    pub(crate) fn prefix(&self, column: Column, group: GroupId) -> [u8; 4] {
        match column {
            Column::State => self.state_prefix(group),
            Column::Log => group.0.to_be_bytes(),
        }
    }

    pub(crate) fn state_prefix(&self, group: GroupId) -> [u8; 4] {
        self.slot(group).prefix(group)
    }

    pub(crate) fn key(&self, column: Column, group: GroupId, row: &[u8]) -> Vec<u8> {
        key(self.prefix(column, group), row)
    }

    pub(crate) fn slot(&self, group: GroupId) -> Slot {
        self.slots.read().get(&group).copied().unwrap_or(Slot::First)
    }

    /// Calls `pin` with a function that returns the current prefix of a state. No state can switch slots until `pin`
    /// returns.
    pub(crate) fn with_prefixes<T>(&self, pin: impl FnOnce(&dyn Fn(GroupId) -> [u8; 4]) -> T) -> T {
        let slots = self.slots.read();
        pin(&|group| slots.get(&group).copied().unwrap_or(Slot::First).prefix(group))
    }

    pub(crate) fn get(&self, column: Column, group: GroupId, row: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.database.latest().get(column.into(), &self.key(column, group, row)).map_err(self.failed("read a row"))
    }

    /// Writes without a sync. An error puts the store into the failed state, because the contents of the WAL are then
    /// unknown.
    pub(crate) fn write(&self, writes: Writes) -> Result<(), StoreError> {
        self.check()?;
        let Writes { batch, changes } = writes;
        let _writing = self.empty.writing(&changes);
        self.copies.write(&self.database, batch).inspect_err(|error| drop(self.fail_with(error)))?;
        self.empty.written(&changes);
        Ok(())
    }

    /// Makes all earlier writes durable. Called by one thread at a time.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.check()?;
        if let Some(room) = &self.room {
            room.wait_for_log().map_err(|reason| self.fail(reason))?;
        }
        let of_copies = self.copies.begin_sync();
        let through = self.database.mark_synced(*self.synced.lock()).map_err(|error| self.fail_with(&error))?;
        if let Some(hook) = &self.hook {
            hook().map_err(|reason| self.fail(format!("sync the write-ahead log: {reason}")))?;
        }
        // failed-sync-is-final: the kernel may have dropped the dirty pages; a retry would report success for lost
        // bytes.
        self.database.sync().map_err(|error| self.fail_with(&error))?;
        *self.synced.lock() = through;
        self.copies.end_sync(of_copies).map_err(|error| self.fail_with(&error))
    }

    /// Fails the store after an error of a write or a sync, and records the error if it reports damage.
    fn fail_with(&self, error: &StoreError) -> StoreError {
        if let StoreError::Rocks { source, .. } = error {
            self.damage.note(source.clone());
        }
        self.fail(error.to_string())
    }

    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match self.failure.reason() {
            Some(reason) => Err(StoreError::Failed { reason: reason.clone() }),
            None => Ok(()),
        }
    }

    fn fail(&self, reason: String) -> StoreError {
        tracing::error!(%reason, "the store has failed");
        StoreError::Failed { reason: self.failure.record(reason).clone() }
    }

    /// In one atomic batch, makes each slot the current one, deletes the rows of the other slots, and applies `writes`.
    pub(crate) fn flip(&self, flipped: &[(GroupId, Slot)], mut writes: Writes) -> Result<(), StoreError> {
        let mut slots = self.slots.write();
        for &(group, slot) in flipped {
            self.database.put(&mut writes.batch, Family::Own, &slot_row(group), &[SLOT_ROW_VERSION, slot as u8]);
            self.delete_slot(group, slot.other(), &mut writes);
        }
        self.write(writes)?;
        slots.extend(flipped.iter().copied());
        Ok(())
    }

    /// Deletes all rows of a slot with one range tombstone. A state has too many rows to delete them one by one.
    /// Nothing scans the slot until it is filled again.
    pub(crate) fn delete_slot(&self, group: GroupId, slot: Slot, writes: &mut Writes) {
        let prefix = slot.prefix(group);
        self.database.delete_range(&mut writes.batch, Family::State, &prefix, &prefix_end(prefix));
    }

    fn load_slots(&self) -> Result<(), StoreError> {
        let (mut slots, reader) = (self.slots.write(), self.database.latest());
        let mut rows = reader.cursor(Family::Own, ReadTier::All, SLOT_ROW, KEYS_END);
        rows.seek(Seek::First);
        while let Some((row, value)) = rows.item() {
            let Some(group) = row.strip_prefix(SLOT_ROW) else { break };
            let group =
                GroupId(u32::from_be_bytes(group.try_into().map_err(|_| StoreError::Slot { group: GroupId(0) })?));
            slots.insert(group, Slot::decode(group, value)?);
            rows.seek(Seek::Next);
        }
        rows.status().map_err(self.failed("read the slot rows"))
    }

    /// A crash during the installation of a snapshot leaves rows in the unused slot. This function deletes those rows.
    fn drop_unfinished_installs(&self) -> Result<(), StoreError> {
        let mut writes = Writes::default();
        let reader = self.database.latest();
        let mut rows = reader.cursor(Family::State, ReadTier::All, &[], KEYS_END);
        rows.seek(Seek::First);
        while let Some((found, _)) = rows.item() {
            let prefix: [u8; 4] = found.get(..4).and_then(|prefix| prefix.try_into().ok()).unwrap_or_default();
            let raw = u32::from_be_bytes(prefix);
            let group = GroupId(raw & !SLOT_BIT);
            if self.state_prefix(group) != prefix {
                tracing::warn!(%group, "dropping a snapshot whose installation was cut short");
                self.delete_slot(group, self.slot(group).other(), &mut writes);
            }
            rows.seek(Seek::AtOrAfter(&prefix_end(prefix)));
        }
        let searched = rows.status().map_err(self.failed("look for unfinished installations"));
        // Such rows only take space, so a damaged block among them must not keep the store closed.
        searched.or_else(|error| self.damage.found().map(drop).ok_or(error))?;
        drop(rows);
        if writes.batch.is_empty() { Ok(()) } else { self.write(writes) }
    }

    /// How much of a group's state lies before `row`, in percent of its size on disk.
    pub(crate) fn percent_before(&self, group: GroupId, row: &[u8]) -> Option<u8> {
        let prefix = self.state_prefix(group);
        let (start, end) = (prefix.to_vec(), prefix_end(prefix));
        let row = key(prefix, row);
        let ranges = [Range::new(&start, &row), Range::new(&start, &end)];
        let (rocks, state) = self.database.rocks(Family::State)?;
        let sizes = rocks.get_approximate_sizes_cf(state, &ranges);
        let (before, all) = (*sizes.first()?, *sizes.get(1)?);
        u8::try_from((before.min(all) * 100).checked_div(all)?).ok()
    }

    pub(crate) fn property(&self, column: Column, name: &str) -> u64 {
        let Some((rocks, family)) = self.database.rocks(column.into()) else { return 0 };
        rocks.property_int_value_cf(family, name).ok().flatten().unwrap_or(0)
    }
}

fn slot_row(group: GroupId) -> Vec<u8> {
    [SLOT_ROW, &group.0.to_be_bytes()].concat()
}
