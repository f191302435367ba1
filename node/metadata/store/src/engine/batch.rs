//! Writes that become visible together and are replayed together.
//!
//! Invariants: a batch is written to the WAL as one record, so that recovery has all of it or nothing. Installing a
//! snapshot changes the key prefix of a raft group, and a batch that was built earlier would still use the old prefix.
//! So no snapshot may be installed into a group between building a batch for that group and writing the batch. The
//! store does not check this rule. Each group's state has a single owner, which both writes batches and installs
//! snapshots. The owner must follow the rule.

use meridian_index::kv::WriteSet;

use crate::GroupId;
use crate::database::{Family, WriteBatch};
use crate::empty_ranges::Change;
use crate::engine::{Engine, key};

/// Selects one of the two key ranges of a raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Column {
    /// The rows of the group's state machine. `GroupView` and `LiveView` read this column.
    State,
    /// The group's raft log, its vote, and its committed and purged positions.
    Log,
}

impl From<Column> for Family {
    fn from(column: Column) -> Self {
        match column {
            Column::State => Self::State,
            Column::Log => Self::Log,
        }
    }
}

/// A batch, and the state rows that it changes. The module `empty_ranges` needs these changes to update its
/// cache of key ranges that contain no rows.
#[derive(Default)]
pub(crate) struct Writes {
    pub(crate) batch: WriteBatch,
    pub(crate) changes: Vec<Change>,
}

impl Writes {
    pub(crate) fn put_state(&mut self, engine: &Engine, key: Vec<u8>, value: &[u8]) {
        engine.database.put(&mut self.batch, Family::State, &key, value);
        self.changes.push(Change { key, deleted: false });
    }

    pub(crate) fn delete_state(&mut self, engine: &Engine, key: Vec<u8>) {
        engine.database.delete(&mut self.batch, Family::State, &key);
        self.changes.push(Change { key, deleted: true });
    }
}

/// An atomic write, which may span several groups and both columns. `Store::batch` creates it, and `Store::write`
/// writes it.
pub struct Batch<'s> {
    engine: &'s Engine,
    pub(crate) writes: Writes,
}

impl<'s> Batch<'s> {
    pub(crate) fn new(engine: &'s Engine) -> Self {
        Self { engine, writes: Writes::default() }
    }

    pub fn put(&mut self, column: Column, group: GroupId, row: &[u8], value: &[u8]) {
        let key = self.engine.key(column, group, row);
        match column {
            Column::State => self.writes.put_state(self.engine, key, value),
            Column::Log => self.engine.database.put(&mut self.writes.batch, Family::Log, &key, value),
        }
    }

    pub fn delete(&mut self, column: Column, group: GroupId, row: &[u8]) {
        let key = self.engine.key(column, group, row);
        match column {
            Column::State => self.writes.delete_state(self.engine, key),
            Column::Log => self.engine.database.delete(&mut self.writes.batch, Family::Log, &key),
        }
    }

    /// Deletes the rows in `[start, end)` with one range tombstone. Every range tombstone slows the scans that cross
    /// it, so use this only for ranges that are too long for single deletes.
    pub fn delete_range(&mut self, column: Column, group: GroupId, start: &[u8], end: &[u8]) {
        let (start, end) = (self.engine.key(column, group, start), self.engine.key(column, group, end));
        self.engine.database.delete_range(&mut self.writes.batch, column.into(), &start, &end);
    }

    /// Adds the writes of a state machine to the group's `State` column.
    pub fn extend(&mut self, group: GroupId, writes: &WriteSet) {
        let prefix = self.engine.state_prefix(group);
        for (row, value) in writes {
            match value {
                Some(value) => self.writes.put_state(self.engine, key(prefix, row), value),
                None => self.writes.delete_state(self.engine, key(prefix, row)),
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.writes.batch.is_empty()
    }

    /// The size of the encoded batch in bytes.
    pub fn size_bytes(&self) -> usize {
        self.writes.batch.size_in_bytes()
    }
}
