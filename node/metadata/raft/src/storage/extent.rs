//! Which replica on this node has which states, and the rows with which a split creates a replica
//! (`one-group-per-partition`, docs/design/metadata.md#splits).
//!
//! Invariants: the extents of a node's replicas never overlap. An extent only shrinks, and only for a split that is
//! committed. The same batch gives the rest of the rows to a new replica.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use meridian_index::Machine;
use meridian_store::{Batch, Column, GroupId, Store};

use crate::storage::record::{
    APPLIED_ROW, Applied, EXTENT_ROW, Extent, PURGED_ROW, VOTE_ROW, decode_extent, encode_applied, encode_extent,
    encode_purged, encode_vote, io_error,
};
use crate::storage::types::{LogId, Membership, StoredMembership, Vote};

/// Makes the state machine for each state of a group. A single machine converts into it.
#[derive(Clone)]
pub struct Machines(Arc<dyn Fn(GroupId) -> Arc<dyn Machine> + Send + Sync>);

impl Machines {
    pub fn new(machine_of: impl Fn(GroupId) -> Arc<dyn Machine> + Send + Sync + 'static) -> Self {
        Self(Arc::new(machine_of))
    }

    pub(crate) fn of(&self, state: GroupId) -> Arc<dyn Machine> {
        (self.0)(state)
    }
}

impl<M: Machine> From<Arc<M>> for Machines {
    fn from(machine: Arc<M>) -> Self {
        Self::new(move |_| machine.clone())
    }
}

/// The states of a running replica. Only its state machine changes this.
pub(crate) struct Owned {
    group: GroupId,
    states: AtomicU32,
    /// For each state, the index of the last entry that may have changed it.
    changed: Box<[AtomicU64]>,
}

impl Owned {
    pub(crate) fn new(group: GroupId, states: u32) -> Arc<Self> {
        Arc::new(Self { group, states: states.into(), changed: (0..states).map(|_| AtomicU64::new(0)).collect() })
    }

    pub(crate) fn states(&self) -> u32 {
        self.states.load(Ordering::SeqCst)
    }

    pub(crate) fn has(&self, state: GroupId) -> bool {
        (self.group..self.group.plus(self.states())).contains(&state)
    }

    pub(crate) fn shrink(&self, states: u32) {
        self.states.fetch_min(states, Ordering::SeqCst);
    }

    fn index_of(&self, state: GroupId) -> Option<&AtomicU64> {
        self.changed.get(state.0.checked_sub(self.group.0)? as usize)
    }

    pub(crate) fn changed(&self, state: GroupId) -> u64 {
        self.index_of(state).map_or(0, |index| index.load(Ordering::SeqCst))
    }

    pub(crate) fn set_changed(&self, states: impl Iterator<Item = GroupId>, index: u64) {
        states.filter_map(|state| self.index_of(state)).for_each(|known| known.store(index, Ordering::SeqCst));
    }
}

/// `None` if the node has no replica of the group.
pub(crate) fn read(store: &Store, group: GroupId) -> io::Result<Option<Extent>> {
    let row = store.get(Column::Log, group, EXTENT_ROW).map_err(io_error)?;
    row.map(|row| decode_extent(&row)).transpose().map_err(io_error)
}

pub(crate) fn write(batch: &mut Batch<'_>, group: GroupId, extent: &Extent) {
    batch.put(Column::Log, group, EXTENT_ROW, &encode_extent(extent));
}

/// The replicas of the groups in `[start, end)`, each with the number of its states. The ids are read in ascending
/// order, so a concurrent split hides no state.
pub(crate) fn replicas(store: &Store, start: GroupId, end: GroupId) -> io::Result<Vec<(GroupId, u32)>> {
    let (mut found, mut group) = (Vec::new(), start);
    while group < end {
        let states = read(store, group)?.map(|extent| extent.states);
        found.extend(states.map(|states| (group, states)));
        group = group.plus(states.unwrap_or(1));
    }
    Ok(found)
}

/// The extent of a replica, which is created if it is new. It then has `states` states, or fewer if another replica
/// has the next one. `None` if another replica still has its first state.
pub(crate) fn claim(store: &Store, group: GroupId, states: u32) -> io::Result<Option<Extent>> {
    let mut end = group.plus(states);
    for (other, count) in replicas(store, GroupId::PARTITIONS.min(group), end)? {
        if other == group {
            return read(store, group);
        } else if other > group {
            end = end.min(other);
        } else if other.plus(count) > group {
            return Ok(None);
        }
    }
    let (extent, mut batch) = (Extent::of(end.0 - group.0), store.batch());
    write(&mut batch, group, &extent);
    store.write(batch).map_err(io_error)?;
    Ok(Some(extent))
}

/// Creates the replica of the group that the entry `split` founds. Its log continues after that entry.
pub(crate) fn found(
    (store, batch): (&Store, &mut Batch<'_>),
    (group, states): (GroupId, u32),
    split: LogId,
    members: &Membership,
) -> io::Result<()> {
    let applied = Applied { last: Some(split), membership: StoredMembership::new(Some(split), members.clone()) };
    batch.put(Column::Log, group, APPLIED_ROW, &encode_applied(&applied));
    batch.put(Column::Log, group, PURGED_ROW, &encode_purged(&split));
    write(batch, group, &Extent::of(states));
    // A node that has left the new group keeps its vote.
    if store.get(Column::Log, group, VOTE_ROW).map_err(io_error)?.is_none() {
        let vote = Vote::new(split.leader_id.term + 1, members.voter_ids().next().unwrap_or_default());
        batch.put(Column::Log, group, VOTE_ROW, &encode_vote(&vote));
    }
    Ok(())
}

/// Shrinks the replica of `group`, which has applied `last`, to `states` states, because it has missed a split. The
/// other rows become a replica without a log. They are outdated, and stay only until a copy replaces them, in case a
/// recovery finds no newer ones.
pub(crate) fn shrink(batch: &mut Batch<'_>, group: GroupId, (extent, last): (&Extent, Option<LogId>), states: u32) {
    let inherited = last.map(|last| (group.0, last)).or(extent.inherited);
    if states < extent.states && inherited.is_some() {
        let rest = group.plus(states);
        batch.put(Column::Log, rest, APPLIED_ROW, &encode_applied(&Applied::default()));
        write(batch, rest, &Extent { states: extent.states - states, split: None, inherited });
    }
}
