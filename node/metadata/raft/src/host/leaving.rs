//! Queries a group's committed membership, and deletes the local replica when this node is no longer a member.
//!
//! Invariants: the replica is stopped first. Its rows are then deleted only if the leader confirms with a quorum that
//! this node is not a member. The node's vote and the group's commit index remain stored, so that the node can vote
//! safely if it rejoins.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use meridian_boxed::boxed;
use meridian_index::kv::Step;
use meridian_store::{Column, GroupId, Store, StoreError};
use meridian_types::Planted;
use openraft::async_runtime::watch::WatchReceiver;

use super::{RaftHost, Reservation};
use crate::error::RaftError;
use crate::group::member_changes;
use crate::group::members::GroupMembers;
use crate::group::network::CommittedMembers;
use crate::group::preferred_leader::HEARTBEATS_FRESH;
use crate::storage::extent;
use crate::storage::record::{EXTENT_ROW, Extent, LEFT_ROW, PURGED_ROW, encode_left};
use crate::storage::states::StatesInstallation;

impl RaftHost {
    /// Whether this node has any rows of a group, whether or not the group is running.
    ///
    /// # Errors
    /// `Store` when the store can't be read.
    pub fn has_replica(&self, group: GroupId) -> Result<bool, RaftError> {
        let mut found = false;
        self.store.scan(Column::Log, group, b"", LEFT_ROW, &mut |_, _| {
            found = true;
            Step::Stop
        })?;
        Ok(found)
    }

    /// Stops this node's replica of a group and deletes the replica. Call this function after `has_left` has returned
    /// true. `members` are the nodes that the group should consist of. After the stop, the leader must confirm again
    /// that this node is not a member. If it does not, the rows are kept and the result is false; the caller should
    /// then retry.
    ///
    /// # Errors
    /// `Running` while the group is being started, `Stopped`, `Store`.
    #[boxed]
    pub async fn leave_group(&self, group: GroupId, members: &GroupMembers) -> Result<bool, RaftError> {
        let (running, _reservation) = {
            let mut groups = self.groups.lock();
            if groups.stopped {
                return Err(RaftError::Stopped);
            }
            if let Some(None) = groups.running.get(&group) {
                return Err(RaftError::Running { group });
            }
            (groups.running.insert(group, None).flatten(), Reservation { host: self, group })
        };
        if let Some(running) = running {
            running.stop(group).await;
        }
        // Query again: the leader may have added this node back, and may rely on entries that the replica acknowledged
        // before it stopped.
        let Some(committed) = self.committed_without_this_node(group, members).await else { return Ok(false) };
        let extent =
            extent::read(&self.store, group).map_err(|error| RaftError::Start { group, reason: error.to_string() })?;
        // Without a replica, the rows of the first state may belong to another group.
        let (Some(Extent { states, .. }), store) = (extent, self.store.clone()) else { return Ok(true) };
        let states = if Planted::LeavingDeletesSplitRows.is_enabled() { states * 2 } else { states };
        let deleted = meridian_env::spawn_blocking(move || delete_replica(&store, (group, states), committed)).await;
        deleted.map_err(|error| RaftError::Start { group, reason: error.to_string() })??;
        self.store.synced().await?;
        tracing::info!(%group, "deleted the replica of a group that this node has left");
        Ok(true)
    }

    /// Returns the group's commit index if its committed members do not include this node. Returns `None` if this node
    /// is a member, or if no leader responds.
    async fn committed_without_this_node(&self, group: GroupId, members: &GroupMembers) -> Option<u64> {
        let known = self.committed_members(group, members).await?;
        (!known.members.has(self.config.local.node)).then_some(known.committed)
    }

    /// Whether the group has committed a membership without this node. `members` are the nodes that the group should
    /// consist of; they are queried to find the leader. The result is also false if the leader does not respond.
    pub async fn has_left(&self, group: GroupId, members: &GroupMembers) -> bool {
        self.committed_without_this_node(group, members).await.is_some()
    }

    /// Whether a group has exactly these members. The result is also false if its leader does not respond.
    pub async fn has_members(&self, group: GroupId, members: &GroupMembers) -> bool {
        self.committed_members(group, members).await.is_some_and(|known| known.members.are(members))
    }

    /// The committed members as the leader reports them. Queries `members` to find the leader.
    pub(super) async fn committed_members(&self, group: GroupId, members: &GroupMembers) -> Option<CommittedMembers> {
        let own = self.config.local.node;
        if let Some(raft) = self.raft(group)
            && let Some(known) = member_changes::committed_members(&raft).await
        {
            return Some(known);
        }
        let others = members.voters().iter().filter(|voter| **voter != own);
        let questions =
            others.map(|voter| Box::pin(self.peers.members((*voter, group), self.heartbeat() * HEARTBEATS_FRESH)));
        let mut questions: FuturesUnordered<_> = questions.collect();
        while let Some(response) = questions.next().await {
            if response.is_some() {
                return response;
            }
        }
        None
    }

    /// Whether this replica may vote. When a node leaves the group, it deletes entries that it has acknowledged, and
    /// records the group's commit index. If the node rejoins, it may vote only after its log has reached that index.
    pub(crate) fn may_vote(&self, group: GroupId) -> bool {
        let groups = self.groups.lock();
        let Some(Some(running)) = groups.running.get(&group) else { return false };
        running.left.is_none_or(|left| running.raft.metrics().borrow_watched().last_log_index >= Some(left))
    }
}

/// Replaces the states by empty ones, and deletes the log in the same batch. Two rows remain. The vote is kept,
/// because this node must not vote again in an old term if it returns to the group. The group's commit index is
/// recorded for `may_vote`. This call blocks.
fn delete_replica(store: &Store, (group, states): (GroupId, u32), committed: u64) -> Result<(), StoreError> {
    StatesInstallation::begin(store, group, states)?.finish(states, |batch| {
        batch.delete(Column::Log, group, EXTENT_ROW);
        batch.delete_range(Column::Log, group, b"", LEFT_ROW);
        batch.delete(Column::Log, group, PURGED_ROW);
        batch.put(Column::Log, group, LEFT_ROW, &encode_left(committed));
    })
}
