//! Inspects the replica of a group on a stopped node, and restarts the group from that replica alone.
//!
//! Use this only for a group that has lost its majority permanently (`explicit-restart`). Every entry in the log is
//! then treated as committed, because any of them may have reached a majority and been acknowledged to a client.
//!
//! Invariants: `restart` and `follow` add all their writes to the caller's batch. After that of `restart`,
//! this node is the only member of the group, and the log is empty. Future members receive the state as a snapshot.

use std::collections::BTreeSet;
use std::ops::Range;

use meridian_index::Machine;
use meridian_index::kv::{Overlay, Step};
use meridian_store::{Batch, Column, GroupId, Store};
use meridian_topology::LogEnd;
use meridian_types::NodeId;
use openraft::EntryPayload;

use crate::error::RaftError;
use crate::storage::extent;
use crate::storage::record::{
    APPLIED_ROW, Applied, PURGED_ROW, VOTE_ROW, decode_applied, decode_entry, decode_vote, encode_applied,
    encode_purged, encode_vote, entry_rows_from,
};
use crate::storage::record::{Extent, LEFT_ROW, decode_left};
use crate::storage::types::{Command, Entry, LogId, Membership, StoredMembership, Vote, log_id};

/// A key greater than all rows of a group in the log column.
const LOG_ROWS_END: &[u8] = &[u8::MAX];

/// The replica of one group, read from the store of a stopped node.
#[derive(Clone)]
pub struct StoppedReplica {
    group: GroupId,
    extent: Extent,
    applied: Option<LogId>,
    vote: Option<Vote>,
    /// The members as of `applied`.
    members: Membership,
    /// See `RaftHost::may_vote`.
    left: Option<u64>,
    /// The log entries that are not applied yet.
    log: Vec<Entry>,
}

impl StoppedReplica {
    /// Reads a group's replica; `None` if the node has none.
    ///
    /// # Errors
    /// `Store`; `Start` when its rows are damaged.
    pub fn open(store: &Store, group: GroupId) -> Result<Option<Self>, RaftError> {
        let damaged = |reason: String| RaftError::Start { group, reason };
        let applied = store.get(Column::Log, group, APPLIED_ROW)?;
        let applied =
            applied.map(|row| decode_applied(&row)).transpose().map_err(|error| damaged(error.to_string()))?;
        let vote = store.get(Column::Log, group, VOTE_ROW)?;
        let vote = vote.map(|row| decode_vote(&row)).transpose().map_err(|error| damaged(error.to_string()))?;
        let left = store.get(Column::Log, group, LEFT_ROW)?;
        let left = left.map(|row| decode_left(&row)).transpose().map_err(|error| damaged(error.to_string()))?;
        let members = applied.as_ref().map(|applied| applied.membership.membership().clone()).unwrap_or_default();
        let applied = applied.and_then(|applied| applied.last);
        let (mut log, mut failure) = (Vec::new(), None);
        let rows = entry_rows_from(applied.map_or(0, |last| last.index + 1));
        store.scan(Column::Log, group, &rows.start, &rows.end, &mut |_, value| match decode_entry(value) {
            Ok(entry) => {
                log.push(entry);
                Step::Next
            }
            Err(error) => {
                failure = Some(error);
                Step::Stop
            }
        })?;
        if let Some(error) = failure {
            return Err(damaged(error.to_string()));
        }
        let first = applied.map_or(0, |last| last.index + 1);
        let is_dense = (first..).zip(&log).all(|(index, entry)| entry.log_id.index == index);
        if !is_dense {
            return Err(damaged(format!("the log has a gap at or after entry {first}")));
        }
        let extent = extent::read(store, group).map_err(|error| damaged(error.to_string()))?;
        Ok(extent.map(|extent| Self { group, extent, applied, vote, members, left, log }))
    }

    /// The replicas of the groups of `partitions` partitions, in their order.
    ///
    /// # Errors
    /// As `open`.
    pub fn of_partitions(store: &Store, partitions: u16) -> Result<Vec<Self>, RaftError> {
        let groups = GroupId::PARTITIONS.states(partitions.into());
        groups.filter_map(|group| Self::open(store, group).transpose()).collect()
    }

    /// Stands in for a replica that no node has any more.
    pub fn empty(group: GroupId, states: u32) -> Self {
        let (extent, members) = (Extent::of(states), Membership::default());
        Self { group, extent, applied: None, vote: None, members, left: None, log: Vec::new() }
    }

    pub fn states(&self) -> Range<GroupId> {
        self.group..self.group.plus(self.extent.states)
    }

    /// The first state of each group that an unapplied entry would found.
    pub fn splits(&self) -> impl Iterator<Item = GroupId> {
        self.log.iter().filter_map(|entry| match entry.payload {
            EntryPayload::Normal(Command::Split(at)) => Some(GroupId(at)),
            _ => None,
        })
    }

    /// The replica that some of its states are after a split. Call `restart` or `follow` for every part, with one
    /// batch.
    #[must_use]
    pub fn part(&self, states: Range<GroupId>) -> Self {
        let inherited = self.applied.map(|last| (self.group.0, last)).filter(|_| states.start != self.group);
        let extent =
            Extent { inherited: inherited.or(self.extent.inherited), ..Extent::of(states.end.0 - states.start.0) };
        Self { group: states.start, extent, ..self.clone() }
    }

    fn last(&self) -> Option<LogId> {
        self.log.last().map(|entry| entry.log_id).or(self.applied)
    }

    /// `None` if the replica has received nothing.
    pub fn end(&self) -> Option<LogEnd> {
        let (group, last) = self.last().map(|last| (self.group.0, last)).or(self.extent.inherited)?;
        let changed = self.log.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(members) => Some(members),
            _ => None,
        });
        let (members, last) = (changed.unwrap_or(&self.members), (last.leader_id.term, last.index));
        let ids = |set: &BTreeSet<u64>| set.iter().filter_map(|id| u32::try_from(*id).ok()).map(NodeId).collect();
        Some(LogEnd {
            group,
            last,
            term: self.term().max(last.0),
            voters: members.get_joint_config().iter().map(ids).collect(),
            is_alone: members.nodes().count() == 1,
            may_vote: self.extent.inherited.is_none() && self.left.is_none_or(|left| last.1 >= left),
        })
    }

    fn term(&self) -> u64 {
        self.vote.as_ref().map_or(0, |vote| vote.leader_id.term).max(self.last().map_or(0, |last| last.leader_id.term))
    }

    /// Applies the commands for `state` in all unapplied log entries to `view`, up to a split that takes the state
    /// away.
    ///
    /// # Errors
    /// `Start` when the state machine fails.
    pub fn apply_log(&self, state: GroupId, machine: &dyn Machine, view: &mut Overlay<'_>) -> Result<(), RaftError> {
        for entry in &self.log {
            match &entry.payload {
                EntryPayload::Normal(Command::Split(at)) if *at <= state.0 => break,
                EntryPayload::Normal(Command::Apply(commands)) => {
                    for (_, command) in commands.iter().filter(|(id, _)| *id == state.0) {
                        let applied = machine.apply(view, command);
                        applied.map_err(|error| RaftError::Start { group: self.group, reason: error.to_string() })?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Makes `node` the only member of the group. The batch must also get the result of `apply_log` for each state.
    /// `term` is the greatest that any replica has seen.
    pub fn restart(&self, (node, term): (NodeId, u64), batch: &mut Batch<'_>) {
        // Write the state that would result if this node had won an election, had made itself the only member, and had
        // then started another election.
        let term = self.term().max(term) + 1;
        self.reset(Some(log_id(term, self.last().map_or(0, |last| last.index + 1))), node, term + 1, batch);
        extent::write(batch, self.group, &Extent::of(self.extent.states));
    }

    /// Makes this replica wait for `leader`, which has restarted the group with the same `term`. It keeps its applied
    /// state until the leader replaces it, but belongs to no majority of the old members any more.
    pub fn follow(&self, (leader, term): (NodeId, u64), batch: &mut Batch<'_>) {
        let applied = self.applied.filter(|_| self.extent.inherited.is_none());
        self.reset(applied, leader, self.term().max(term + 1), batch);
        extent::write(batch, self.group, &self.extent);
        if self.extent.inherited.is_some() {
            batch.put(Column::Log, self.group, APPLIED_ROW, &encode_applied(&Applied::default()));
        }
    }

    /// Replaces the log by an empty one after `last`, with `voter` as the only member.
    fn reset(&self, last: Option<LogId>, voter: NodeId, term: u64, batch: &mut Batch<'_>) {
        let voter = u64::from(voter.0);
        batch.delete_range(Column::Log, self.group, b"", LOG_ROWS_END);
        batch.put(Column::Log, self.group, VOTE_ROW, &encode_vote(&Vote::new(term, voter)));
        if let Some(id) = last {
            let membership = Membership::new_with_defaults(vec![BTreeSet::from([voter])], []);
            let applied = Applied { last, membership: StoredMembership::new(last, membership) };
            batch.put(Column::Log, self.group, APPLIED_ROW, &encode_applied(&applied));
            batch.put(Column::Log, self.group, PURGED_ROW, &encode_purged(&id));
        }
    }
}
