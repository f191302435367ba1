//! Asks the leader of a group for its voters, and for the members that are in step. Health judges by this report.
//!
//! Invariants: a quorum has confirmed the leader during the call. A member is in step only if it has stored everything
//! that was committed before the call.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use meridian_boxed::boxed;
use meridian_store::GroupId;
use meridian_topology::GroupVoters;
use meridian_types::NodeId;
use meridian_wire::raft::MessageKind;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::RaftHost;
use crate::error::ReadError;
use crate::group::confirm;
use crate::group::member_changes::{Members, node_ids, progress, responds};
use crate::group::members::GroupMembers;
use crate::group::network::CallError;
use crate::storage::types::TypeConfig;

/// How long the search for a leader may take. It covers an election, and the first one after a split.
const SEARCH_MAX: Duration = Duration::from_secs(3);
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
/// How long the leader waits for a member. One that is only busy stores the last entries within this time.
const IN_STEP_WAIT: Duration = Duration::from_millis(1500);
const IN_STEP_PAUSE: Duration = Duration::from_millis(20);

/// What the leader of a group reports.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LedGroup {
    pub voters: GroupVoters,
    /// It has fewer states than planned if it has just split.
    pub states: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum VotersReply {
    Led(LedGroup),
    /// With the leader, if the node knows one.
    Elsewhere(Option<NodeId>),
}

impl RaftHost {
    /// The report of the group's leader, or `None` if none responds in time. The search begins at the voters of
    /// `planned`. The leader does not wait for the nodes that are `down`.
    #[boxed]
    pub async fn led_group(&self, group: GroupId, planned: &GroupMembers, down: &BTreeSet<NodeId>) -> Option<LedGroup> {
        let searches = planned.voters().iter().map(|voter| self.search_from(*voter, group, planned, down));
        let mut searches: FuturesUnordered<_> = searches.collect();
        timeout(SEARCH_MAX, searches.next()).await.ok()?
    }

    /// Asks `voter` until it leads, or names a leader that no other search asks.
    async fn search_from(
        &self,
        voter: NodeId,
        group: GroupId,
        planned: &GroupMembers,
        down: &BTreeSet<NodeId>,
    ) -> LedGroup {
        let mut asked = voter;
        loop {
            asked = match self.ask_for_voters(asked, group, planned, down).await {
                VotersReply::Led(led) => return led,
                VotersReply::Elsewhere(Some(leader)) if asked == voter && !planned.voters().contains(&leader) => leader,
                VotersReply::Elsewhere(_) => {
                    sleep(SEARCH_PAUSE).await;
                    voter
                }
            };
        }
    }

    async fn ask_for_voters(
        &self,
        node: NodeId,
        group: GroupId,
        planned: &GroupMembers,
        down: &BTreeSet<NodeId>,
    ) -> VotersReply {
        if node == self.node() {
            return self.report_voters(group, down).await;
        }
        match self.peers.exchange((node, group), MessageKind::Voters, down, SEARCH_MAX).await {
            Ok(reply) => reply,
            // An older release reports only its members.
            Err(CallError::Status(status)) if status.code() == Code::InvalidArgument => {
                let Some(known) = self.peers.members((node, group), SEARCH_MAX).await else {
                    return VotersReply::Elsewhere(None);
                };
                let in_step = known.members.nodes().difference(down).copied().collect();
                let voters = GroupVoters { sets: known.members.voter_sets(), in_step, ..GroupVoters::default() };
                VotersReply::Led(LedGroup { voters, states: planned.states() })
            }
            Err(_) => VotersReply::Elsewhere(None),
        }
    }

    pub(super) async fn report_voters(&self, group: GroupId, down: &BTreeSet<NodeId>) -> VotersReply {
        let Some(raft) = self.raft(group) else { return VotersReply::Elsewhere(None) };
        let committed = match confirm(&raft).await {
            Ok(committed) => committed,
            Err(ReadError::NotLeader { leader }) => return VotersReply::Elsewhere(leader),
            Err(_) => return VotersReply::Elsewhere(None),
        };
        let until = Instant::now() + IN_STEP_WAIT;
        loop {
            let metrics = raft.metrics().borrow_watched().clone();
            if metrics.state != ServerState::Leader {
                return VotersReply::Elsewhere(None);
            }
            let voters = voters_in(&metrics, committed, self.heartbeat());
            let mut awaited = voters.all();
            if awaited.len() == 1 {
                // The only other copies are those of the learners.
                awaited = Members::from(metrics.membership_config.membership()).nodes();
            }
            if awaited.difference(down).all(|node| voters.in_step.contains(node)) || Instant::now() >= until {
                return self.with_progress(group, voters).map_or(VotersReply::Elsewhere(None), VotersReply::Led);
            }
            sleep(IN_STEP_PAUSE).await;
        }
    }

    fn with_progress(&self, group: GroupId, voters: GroupVoters) -> Option<LedGroup> {
        let (raft, plan, copies, states) = {
            let groups = self.groups.lock();
            let running = groups.running.get(&group)?.as_ref()?;
            (running.raft.clone(), running.members.clone(), running.copies.clone(), running.owned.states())
        };
        let joining = progress((group, states), &raft, &plan, &copies, &self.store).into_iter();
        let joining = joining.flat_map(|change| change.joining);
        let copied_percent = joining.filter_map(|replica| Some((replica.node, replica.copied_percent?))).collect();
        Some(LedGroup { voters: GroupVoters { copied_percent, ..voters }, states })
    }
}

/// The voters in the `metrics` of a leader, and the members that have stored the entry `committed`.
fn voters_in(metrics: &RaftMetrics<TypeConfig>, committed: u64, heartbeat: Duration) -> GroupVoters {
    let members = metrics.membership_config.membership();
    // If the last change is not committed, the next leader may not have it.
    let mut sets = Members::from(metrics.committed_membership_config.membership()).voter_sets();
    sets.extend(Members::from(members).voter_sets());
    sets.dedup();
    let has_stored = |id: &u64| {
        let matched = metrics.replication.as_ref().and_then(|all| all.get(id)?.as_ref());
        matched.is_some_and(|matched| matched.index >= committed)
    };
    // A learner gets too few heartbeats to tell whether it responds.
    let is_there =
        |id: &u64| *id == metrics.id || members.voter_ids().all(|it| it != *id) || responds(metrics, *id, heartbeat);
    let in_step = node_ids(members.nodes().map(|(id, ())| *id).filter(has_stored).filter(is_there));
    GroupVoters { sets, in_step: in_step.into_iter().collect(), ..GroupVoters::default() }
}
