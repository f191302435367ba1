//! Reads of one raft group's state: as of one moment (`GroupView`), or as it is now (`LiveView`).
//!
//! Neither view waits for raft. The raft crate decides whether a view is recent enough for a read.
//!
//! Invariants: a `GroupView` never changes, even if log entries are applied or a raft snapshot is installed while it
//! exists. While a `GroupView` exists, RocksDB can't drop the overwritten rows of any group. A `GroupView` should
//! therefore not outlive a request.

use std::sync::Arc;

use bytes::Bytes;
use meridian_index::kv::{KvError, KvRead, Visit};
use self_cell::self_cell;

use crate::GroupId;
use crate::database::Reader;
use crate::empty_ranges::EmptyRanges;
use crate::engine::batch::Column;
use crate::engine::{Engine, key, prefix_end};
use crate::scan::Rows;

self_cell! {
    struct Pinned {
        owner: Arc<Engine>,
        #[covariant]
        dependent: Reader,
    }
}

/// A group's state at the moment of `Store::view`. Cheap to make and to clone.
#[derive(Clone)]
pub struct GroupView {
    pinned: Arc<Pinned>,
    group: GroupId,
    prefix: [u8; 4],
    /// The key ranges that are known to be empty in the pinned snapshot.
    empty: Arc<EmptyRanges>,
}

fn pin(engine: &Arc<Engine>) -> Arc<Pinned> {
    Arc::new(Pinned::new(engine.clone(), |engine| engine.database.snapshot()))
}

impl GroupView {
    pub(crate) fn new(engine: &Arc<Engine>, group: GroupId) -> Self {
        engine.with_prefixes(|prefix_of| {
            let prefix = prefix_of(group);
            let (pinned, empty) = engine.empty.pin(prefix, || pin(engine));
            Self { pinned, group, prefix, empty }
        })
    }

    /// Views of the same moment. They know no empty ranges.
    pub(crate) fn of_each(engine: &Arc<Engine>, groups: impl Iterator<Item = GroupId>) -> Vec<Self> {
        engine.with_prefixes(|prefix_of| {
            let pinned = pin(engine);
            let view = |group| Self { pinned: pinned.clone(), group, prefix: prefix_of(group), empty: Arc::default() };
            groups.map(view).collect()
        })
    }

    fn rows(&self) -> Rows<'_> {
        Rows {
            engine: self.pinned.borrow_owner(),
            column: Column::State,
            prefix: self.prefix,
            snapshot: Some(self.pinned.borrow_dependent()),
            empty: self.empty.clone(),
            learns: true,
        }
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Reads one of the group's rows in the column family `Column::Log`, from the same RocksDB snapshot as the state.
    ///
    /// # Errors
    /// `KvError` when RocksDB fails.
    pub fn log_row(&self, row: &[u8]) -> Result<Option<Bytes>, KvError> {
        let engine = self.pinned.borrow_owner();
        let prefix = engine.prefix(Column::Log, self.group);
        self.read(Column::Log, key(prefix, row))
    }

    /// Visits the rows of the state in ascending order, beginning at `start`.
    ///
    /// # Errors
    /// `KvError` when RocksDB fails.
    pub fn scan_from(&self, start: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        let prefix = self.prefix;
        self.rows().forward_keys(key(prefix, start), &prefix_end(prefix), visit).map_err(failed)
    }

    fn read(&self, column: Column, key: Vec<u8>) -> Result<Option<Bytes>, KvError> {
        let engine = self.pinned.borrow_owner();
        let found = self.pinned.borrow_dependent().get(column.into(), &key);
        found.map_err(|error| failed(engine.damage.note(error)))
    }
}

impl KvRead for GroupView {
    fn get(&self, row: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.read(Column::State, key(self.prefix, row))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.rows().forward(start, end, visit).map_err(failed)
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.rows().backward(start, end, visit).map_err(failed)
    }
}

/// A view in which each read sees the group's latest state. Only the single writer of that state should use this view.
#[derive(Clone)]
pub struct LiveView {
    engine: Arc<Engine>,
    group: GroupId,
}

impl LiveView {
    pub(crate) fn new(engine: Arc<Engine>, group: GroupId) -> Self {
        Self { engine, group }
    }

    fn rows(&self) -> Rows<'_> {
        Rows::live(&self.engine, self.engine.state_prefix(self.group))
    }
}

impl KvRead for LiveView {
    fn get(&self, row: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.engine.get(Column::State, self.group, row).map_err(|error| KvError(error.to_string()))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.rows().forward(start, end, visit).map_err(failed)
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.rows().backward(start, end, visit).map_err(failed)
    }
}

fn failed(error: rocksdb::Error) -> KvError {
    KvError(error.to_string())
}
