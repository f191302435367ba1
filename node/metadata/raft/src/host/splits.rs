//! Finds the replica that has a state, and helps the group that a split founds to its first leader
//! (`one-group-per-partition`). The split itself is applied in `storage::state`.

use std::sync::Arc;
use std::time::Duration;

use meridian_store::{Column, GroupId};
use meridian_types::NodeId;
use meridian_wire::raft::MessageKind;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;

use super::RaftHost;
use crate::error::RaftError;
use crate::group::members::GroupMembers;
use crate::lease::Lease;
use crate::storage::extent::{self, Machines, Owned};
use crate::storage::record::{decode_entry, entry_row};
use crate::storage::types::{LogId, Raft, Vote};

/// How often the other voters of a new group are asked whether it runs. After that, an ordinary election follows.
const START_CHECKS_MAX: usize = 50;
const START_CHECK_PAUSE: Duration = Duration::from_millis(10);

/// The running replica that has a state.
pub(super) struct Owner {
    pub raft: Raft,
    pub lease: Arc<Lease>,
    pub machines: Machines,
    pub owned: Arc<Owned>,
}

impl RaftHost {
    pub(super) fn owner(&self, state: GroupId) -> Option<Owner> {
        let groups = self.groups.lock();
        let running = groups.running.range(..=state).next_back()?.1.as_ref().filter(|it| it.owned.has(state))?;
        let (raft, lease) = (running.raft.clone(), running.lease.clone());
        Some(Owner { raft, lease, machines: running.machines.clone(), owned: running.owned.clone() })
    }

    /// The groups of partitions of which this node stores a replica, each with the number of its states.
    ///
    /// # Errors
    /// `Start` when a row can't be read.
    pub fn stored_groups(&self, partitions: u16) -> Result<Vec<(GroupId, u32)>, RaftError> {
        let group = GroupId::PARTITIONS;
        let stored = extent::replicas(&self.store, group, group.plus(partitions.into()));
        stored.map_err(|error| RaftError::Start { group, reason: error.to_string() })
    }

    /// Whether a majority of a group follows a leader. `members` are queried to find it.
    pub async fn is_founded(&self, group: GroupId, members: &GroupMembers) -> bool {
        self.committed_members(group, members).await.is_some()
    }

    /// Starts an election in a group that a split has just founded, as soon as a majority runs it. So its writes need
    /// not wait for a timeout. Call this on the leader of the old group.
    pub fn lead_new_group(&self, group: GroupId) {
        let (Some(raft), peers, deadline) = (self.raft(group), self.peers.clone(), self.heartbeat()) else { return };
        let election = async move {
            let metrics = raft.server_metrics().borrow_watched().clone();
            let others = metrics.membership_config.voter_ids().filter(|id| *id != metrics.id);
            let others: Vec<_> = others.filter_map(|id| u32::try_from(id).ok()).map(NodeId).collect();
            for _ in (0..START_CHECKS_MAX).take_while(|_| !others.is_empty()) {
                let ask =
                    |node: &NodeId| peers.exchange::<(), ()>((*node, group), MessageKind::TakesLead, &(), deadline);
                let running = futures::future::join_all(others.iter().map(ask)).await.iter().flatten().count();
                if raft.server_metrics().borrow_watched().vote != metrics.vote {
                    return;
                } else if (running + 1) * 2 > others.len() + 1 {
                    return drop(raft.trigger().elect(false).await);
                }
                tokio::time::sleep(START_CHECK_PAUSE).await;
            }
        };
        self.workers.task("first election of a group", election);
    }

    /// Before a replica accepts a copy from after the entry `split`: if its log has that entry, makes it apply the log
    /// up to there, and returns true. The copy would skip the entry. The new group would then miss a replica that has
    /// acknowledged its last writes, and could be left with a single one. Only the last split matters: a group splits
    /// again only after a majority has run the group of the earlier split.
    pub(super) async fn applies_split_first(&self, group: GroupId, owner: &Owner, vote: Vote, split: LogId) -> bool {
        let entry = self.store.get(Column::Log, group, &entry_row(split.index)).ok().flatten();
        let has_entry = entry.and_then(|row| decode_entry(&row).ok()).is_some_and(|entry| entry.log_id == split);
        if !has_entry {
            return false;
        }
        owner.lease.update(|state, _| state.released_elsewhere(split.index));
        let notice =
            AppendEntriesRequest { vote, prev_log_id: Some(split), entries: Vec::new(), leader_commit: Some(split) };
        drop(owner.raft.append_entries(notice).await);
        true
    }
}
