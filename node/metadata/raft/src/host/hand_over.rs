//! Gives the groups that this node leads to other voters: before it stops, and while it is unfit to lead.
//!
//! Invariant (`full-is-ready`): an unfit node gives a group away only if another leader can follow. Reads need a
//! leader, and any leader can serve them.

use std::collections::BTreeSet;

use futures::future::join_all;
use meridian_boxed::boxed;
use meridian_store::GroupId;
use meridian_topology::GroupVoters;
use meridian_types::NodeId;
use meridian_wire::raft::MessageKind;
use tokio::sync::watch;

use super::RaftHost;
use crate::group::leadership::Leadership;
use crate::group::member_changes::voter_sets;
use crate::group::preferred_leader::{self, HAND_OVER_MAX, HEARTBEATS_FRESH, keeping_up};
use crate::storage::types::Raft;

/// A group that this node leads.
struct Led {
    group: GroupId,
    raft: Raft,
    /// The voter that is tried first.
    heir: NodeId,
    leadership: watch::Receiver<Leadership>,
}

impl RaftHost {
    /// Transfers all leaderships of this node to other voters. Each group goes to its preferred leader if possible,
    /// otherwise to another voter that is up to date. Returns once every group has another leader or has no other
    /// voter, at the latest after `HAND_OVER_MAX`. Call this function before the node stops, while the node still
    /// serves requests. Groups with a single member keep their leader.
    #[boxed]
    pub async fn hand_over(&self) {
        let transfers: Vec<_> = self.led().into_iter().map(|led| self.transfer(led)).collect();
        join_all(transfers).await;
    }

    /// Like `hand_over`, for a node that goes on running. It keeps each group that no other voter accepts. Unless it
    /// `can_vote`, which needs a sync of its disk, it also keeps those in which the others have no majority.
    #[boxed]
    pub async fn yield_leads(&self, can_vote: bool) {
        let transfers: Vec<_> = self.led().into_iter().map(|led| self.yield_lead(led, can_vote)).collect();
        join_all(transfers).await;
    }

    async fn yield_lead(&self, led: Led, can_vote: bool) {
        let in_step: BTreeSet<NodeId> = keeping_up(&led.raft, self.heartbeat()).into_iter().collect();
        let mut heirs = Vec::from_iter(in_step.iter().copied());
        let voters = GroupVoters { sets: voter_sets(&led.raft), in_step, ..GroupVoters::default() };
        if !can_vote && !voters.has_quorum_without(|node| node == self.node()) {
            return;
        }
        heirs.sort_by_key(|node| *node != led.heir);
        let deadline = self.heartbeat() * HEARTBEATS_FRESH;
        for heir in heirs {
            if self.peers.exchange::<(), ()>((heir, led.group), MessageKind::TakesLead, &(), deadline).await.is_ok() {
                return self.transfer(Led { heir, ..led }).await;
            }
        }
    }

    async fn transfer(&self, Led { group, raft, heir, leadership }: Led) {
        let transferred = preferred_leader::hand_over(&raft, heir, self.heartbeat(), leadership);
        match tokio::time::timeout(HAND_OVER_MAX, transferred).await {
            Ok(Some(to)) => tracing::info!(%group, %to, "transferred leadership"),
            Ok(None) => tracing::debug!(%group, "no other member can become the leader"),
            Err(_) => tracing::warn!(%group, "the leadership transfer timed out"),
        }
    }

    fn led(&self) -> Vec<Led> {
        let groups = self.groups.lock();
        let running = groups.running.iter().filter_map(|(group, running)| Some((*group, running.as_ref()?)));
        let led = running.filter(|(_, running)| running.leadership.borrow().leader == Some(self.node()));
        led.map(|(group, running)| Led {
            group,
            raft: running.raft.clone(),
            heir: running.members.preferred_leader(),
            leadership: running.leadership.clone(),
        })
        .collect()
    }
}
