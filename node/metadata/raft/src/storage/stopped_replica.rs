//! Inspects the replica of a group on a stopped node, and restarts the group from that replica alone.
//!
//! Use this only for a group that has lost its majority permanently (`explicit-restart`). Every entry in the log is
//! then treated as committed, because any of them may have reached a majority and been acknowledged to a client.
//!
//! Invariants: only `restart` writes, and it adds all its writes to the caller's batch. Once that batch is written,
//! this node is the only member of the group, and the log is empty. Future members receive the state as a snapshot.

use std::collections::BTreeSet;

use meridian_index::Machine;
use meridian_index::kv::{Overlay, Step, WriteSet};
use meridian_store::{Batch, Column, GroupId, Store};
use meridian_types::NodeId;
use openraft::EntryPayload;

use crate::error::RaftError;
use crate::storage::record::{
    APPLIED_ROW, Applied, PURGED_ROW, VOTE_ROW, decode_applied, decode_entry, decode_vote, encode_applied,
    encode_purged, encode_vote, entry_rows_from,
};
use crate::storage::types::{Entry, LogId, Membership, StoredMembership, Vote, log_id};

/// A key greater than all rows of a group in the log column.
const LOG_ROWS_END: &[u8] = &[u8::MAX];

/// The replica of one group, read from the store of a stopped node.
pub struct StoppedReplica {
    group: GroupId,
    applied: Option<LogId>,
    vote: Option<Vote>,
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
        let has_state = applied.is_some() || !log.is_empty();
        Ok(has_state.then_some(Self { group, applied, vote, log }))
    }

    /// Applies all unapplied log entries to `view`.
    ///
    /// # Errors
    /// `Start` when the state machine fails.
    pub fn apply_log(&self, machine: &dyn Machine, view: &mut Overlay<'_>) -> Result<(), RaftError> {
        for entry in &self.log {
            if let EntryPayload::Normal(command) = &entry.payload {
                let applied = machine.apply(view, &command.0);
                applied.map_err(|error| RaftError::Start { group: self.group, reason: error.to_string() })?;
            }
        }
        Ok(())
    }

    /// Makes `node` the only member of the group, and adds `writes` to the group's state. `writes` holds the result of
    /// `apply_log` and any other changes that the restart needs.
    pub fn restart(&self, node: NodeId, writes: &WriteSet, batch: &mut Batch<'_>) {
        let last = self.log.last().map(|entry| entry.log_id).or(self.applied);
        let voted = self.vote.as_ref().map_or(0, |vote| vote.leader_id.term);
        let term = last.map_or(0, |last| last.leader_id.term).max(voted) + 1;
        // Write the state that would result if this node had won an election, had made itself the only member, and had
        // then started another election.
        let id = log_id(term, last.map_or(0, |last| last.index + 1));
        let member = u64::from(node.0);
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([member])], []);
        let applied = Applied { last: Some(id), membership: StoredMembership::new(Some(id), membership) };
        batch.extend(self.group, writes);
        batch.delete_range(Column::Log, self.group, b"", LOG_ROWS_END);
        batch.put(Column::Log, self.group, APPLIED_ROW, &encode_applied(&applied));
        batch.put(Column::Log, self.group, PURGED_ROW, &encode_purged(&id));
        batch.put(Column::Log, self.group, VOTE_ROW, &encode_vote(&Vote::new(term + 1, member)));
    }
}
