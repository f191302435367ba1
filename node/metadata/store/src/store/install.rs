//! Replaces a raft group's whole state with rows from a peer. The replacement is atomic: a crash leaves either the old
//! state or the new one.
//!
//! Each group has two key ranges, called slots, and a row that records which slot is current. The new rows go to the
//! unused slot, in batches of bounded size. `finish` then writes one atomic batch. This batch selects the new slot,
//! drops the old slot and includes any extra writes of the caller. A crash can leave rows in the unused slot. These
//! rows are dropped when the store is opened (see `engine`), and before the next installation.
//!
//! Invariants: at most one installation runs per group. Readers see the old state until `finish`. A view that was
//! created before `finish` continues to show the old state.

use std::sync::Arc;

use meridian_index::kv::Visit;

use crate::engine::batch::{Batch, Column, Writes};
use crate::engine::{Engine, Slot, key, prefix_end};
use crate::scan::Rows;
use crate::store::Installing;
use crate::{GroupId, StoreError};

/// A batch is written when it has grown to this size: large enough to be cheap, and small compared to a write buffer.
const BATCH_BYTES: usize = 1 << 20;

/// Rows that are being installed as a group's state. If the installation is dropped without `finish`, the state is
/// unchanged.
pub struct Installation {
    engine: Arc<Engine>,
    group: GroupId,
    slot: Slot,
    writes: Writes,
    finished: bool,
    _exclusive: Installing,
}

impl Installation {
    pub(crate) fn begin(engine: Arc<Engine>, group: GroupId, exclusive: Installing) -> Result<Self, StoreError> {
        let slot = engine.slot(group).other();
        let mut writes = Writes::default();
        engine.delete_slot(group, slot, &mut writes);
        engine.write(writes)?;
        Ok(Self { engine, group, slot, writes: Writes::default(), finished: false, _exclusive: exclusive })
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Adds a row. Blocks on disk I/O whenever a full batch is written.
    ///
    /// # Errors
    /// `StoreError` when the store fails.
    pub fn put(&mut self, row: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.writes.put_state(&self.engine, key(self.slot.prefix(self.group), row), value);
        if self.writes.batch.size_in_bytes() >= BATCH_BYTES { self.write_out() } else { Ok(()) }
    }

    /// Removes a row that was added.
    ///
    /// # Errors
    /// As `put`.
    pub fn delete(&mut self, row: &[u8]) -> Result<(), StoreError> {
        self.writes.delete_state(&self.engine, key(self.slot.prefix(self.group), row));
        if self.writes.batch.size_in_bytes() >= BATCH_BYTES { self.write_out() } else { Ok(()) }
    }

    /// Visits the rows that were added, in ascending order, beginning at `start`. Blocks on disk I/O.
    ///
    /// # Errors
    /// `StoreError` when the store fails.
    pub fn scan_from(&mut self, start: &[u8], visit: &mut Visit<'_>) -> Result<(), StoreError> {
        self.write_out()?;
        let (engine, prefix) = (&*self.engine, self.slot.prefix(self.group));
        let rows = Rows { engine, column: Column::State, prefix, snapshot: None, empty: Arc::default(), learns: false };
        rows.forward_keys(key(prefix, start), &prefix_end(prefix), visit).map_err(StoreError::rocks("scan rows"))
    }

    /// Writes the rows that are still in memory.
    ///
    /// # Errors
    /// As `put`.
    pub fn write_out(&mut self) -> Result<(), StoreError> {
        let writes = std::mem::take(&mut self.writes);
        if writes.batch.is_empty() { Ok(()) } else { self.engine.write(writes) }
    }

    /// Makes the installed rows the group's state. `extra` can add writes to the same atomic batch. The change is
    /// durable after the next sync.
    ///
    /// # Errors
    /// `StoreError` when the store fails; the old state then stays.
    pub fn finish(self, extra: impl FnOnce(&mut Batch<'_>)) -> Result<(), StoreError> {
        Self::finish_all(vec![self], extra)
    }

    /// Like `finish`, for several states of one store in one atomic batch.
    ///
    /// # Errors
    /// As `finish`.
    ///
    /// # Panics
    /// If `all` is empty.
    pub fn finish_all(mut all: Vec<Self>, extra: impl FnOnce(&mut Batch<'_>)) -> Result<(), StoreError> {
        all.iter_mut().try_for_each(Self::write_out)?;
        let engine = all[0].engine.clone();
        let mut batch = Batch::new(&engine);
        extra(&mut batch);
        let flipped: Vec<_> = all.iter().map(|one| (one.group, one.slot)).collect();
        engine.flip(&flipped, batch.writes)?;
        all.iter_mut().for_each(|one| one.finished = true);
        Ok(())
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        let mut writes = Writes::default();
        self.engine.delete_slot(self.group, self.slot, &mut writes);
        if let Err(error) = self.engine.write(writes) {
            tracing::warn!(group = %self.group, %error, "could not drop an unfinished installation");
        }
    }
}
