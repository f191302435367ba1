//! Changes the members of a raft group while the group runs.
//!
//! Each replica knows the target members, which are the members that the group should have. The leader changes the
//! group to match them. The leader adds new nodes as learners, and waits until the future voters among them have caught
//! up. It then changes the voters by joint consensus. If the leader itself is no longer a voter, it transfers
//! leadership. Finally, the leader removes the nodes that are not target members. Each step is derived from the group's
//! current members, so the next leader can continue after a crash, even during a joint change. Proposals continue
//! meanwhile. If the group is to split, the leader proposes that when the group has its target members.
//!
//! Invariants: a node becomes a voter only when it has all but the last few entries. After a restart, a replica's
//! initial list of target members may be outdated. The replica therefore begins no change until it is given the target
//! members again. After a split, the members stay as they are until the plan has the new group. That group then has a
//! majority of replicas, so none is needed any more to found it (`one-group-per-partition`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_store::{GroupId, Store};
use meridian_types::NodeId;
use meridian_workers::Health;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Instant as _, RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::group::confirm;
use crate::group::leadership::Leadership;
use crate::group::members::GroupMembers;
use crate::group::network::CommittedMembers;
use crate::group::preferred_leader::{BEHIND_MAX, HAND_OVER_MAX, HEARTBEATS_FRESH, hand_over};
use crate::storage::copies::Copies;
use crate::storage::extent::Owned;
use crate::storage::states::parse_key;
use crate::storage::types::{Command, Membership, Raft, TypeConfig};

/// The pause before a refused change is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A membership change in progress, as seen by the leader of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberChange {
    pub joining: Vec<JoiningReplica>,
    /// The voters that become learners, and the nodes that leave the group.
    pub leaving: Vec<NodeId>,
}

/// The replication progress of a new replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoiningReplica {
    pub node: NodeId,
    /// While the replica receives a snapshot, this is the estimated percentage that has arrived.
    pub copied_percent: Option<u8>,
    /// The number of log entries that the replica is missing. `None` until the replica has responded.
    pub entries_behind: Option<u64>,
}

/// The target members of a group. They are shared between the replica's background tasks and the code that uses the
/// replica.
pub(crate) struct MemberPlan {
    wanted: watch::Sender<Wanted>,
    /// True if no other node has any data of the group or is about to receive any.
    is_alone: AtomicBool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub members: GroupMembers,
    /// Whether `members` is known to be up to date. This is true if `members` was set after the replica started, or if
    /// this node bootstrapped the group with these members.
    pub is_current: bool,
}

impl MemberPlan {
    pub(crate) fn new(members: GroupMembers) -> Self {
        let wanted = watch::Sender::new(Wanted { members, is_current: false });
        Self { wanted, is_alone: AtomicBool::new(false) }
    }

    pub(crate) fn set(&self, members: GroupMembers) {
        let wanted = Wanted { members, is_current: true };
        self.wanted.send_if_modified(|known| std::mem::replace(known, wanted.clone()) != wanted);
    }

    /// Marks the target members that the replica was started with as up to date.
    pub(crate) fn confirm(&self) {
        self.wanted.send_modify(|known| known.is_current = true);
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Wanted> {
        self.wanted.subscribe()
    }

    /// The node that should lead.
    pub(crate) fn preferred_leader(&self) -> NodeId {
        self.wanted.borrow().members.first()
    }

    /// Whether `node` is to be a learner.
    pub(crate) fn has_learner(&self, node: NodeId) -> bool {
        self.wanted.borrow().members.learners().contains(&node)
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::Acquire)
    }
}

/// The members that a group has now, as opposed to its target members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    /// One set of voters, or two sets during a joint change.
    voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    nodes: BTreeSet<u64>,
}

impl From<&Membership> for Members {
    fn from(membership: &Membership) -> Self {
        let nodes = membership.nodes().map(|(id, ())| *id).collect();
        Self { voters: membership.get_joint_config().clone(), nodes }
    }
}

impl Members {
    /// Whether the group has exactly the voters and learners in `wanted`.
    pub(crate) fn are(&self, wanted: &GroupMembers) -> bool {
        self.voters == [ids(wanted.voters())] && self.nodes == ids(wanted.voters().union(wanted.learners()))
    }

    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.nodes.contains(&u64::from(node.0))
    }

    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        self.voters.iter().map(|set| node_ids(set.iter().copied()).into_iter().collect()).collect()
    }

    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        node_ids(self.nodes.iter().copied()).into_iter().collect()
    }
}

/// The voters in the log of a replica: one set, two during a change, and none before it has joined.
pub(crate) fn voter_sets(raft: &Raft) -> Vec<BTreeSet<NodeId>> {
    let config = Arc::clone(&raft.server_metrics().borrow_watched().membership_config);
    Members::from(config.membership()).voter_sets()
}

fn ids<'n>(nodes: impl IntoIterator<Item = &'n NodeId>) -> BTreeSet<u64> {
    nodes.into_iter().map(|node| u64::from(node.0)).collect()
}

pub(crate) fn node_ids(ids: impl IntoIterator<Item = u64>) -> Vec<NodeId> {
    ids.into_iter().filter_map(|id| u32::try_from(id).ok()).map(NodeId).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Ends a joint change that an earlier leader began.
    EndJointChange,
    AddLearners(BTreeSet<u64>),
    /// Replaces the voters. Before this step, the leader waits until the new voters have caught up.
    ChangeVoters(BTreeSet<u64>),
    GiveLeadAway,
    Remove(BTreeSet<u64>),
    /// The group keeps so many states.
    Split(u32),
}

/// What the leader `own` does next to bring the group from `present` to `wanted`.
fn next_step(present: &Members, own: u64, wanted: &GroupMembers) -> Option<Step> {
    let [voters] = &present.voters[..] else { return Some(Step::EndJointChange) };
    let wanted_voters = ids(wanted.voters());
    let wanted_nodes: BTreeSet<u64> = wanted_voters.union(&ids(wanted.learners())).copied().collect();
    let missing: BTreeSet<u64> = wanted_nodes.difference(&present.nodes).copied().collect();
    if !missing.is_empty() {
        return Some(Step::AddLearners(missing));
    }
    if *voters != wanted_voters {
        return Some(Step::ChangeVoters(wanted_voters));
    }
    if !wanted_voters.contains(&own) {
        return Some(Step::GiveLeadAway);
    }
    let surplus: BTreeSet<u64> = present.nodes.difference(&wanted_nodes).copied().collect();
    (!surplus.is_empty()).then_some(Step::Remove(surplus))
}

/// Like `next_step` for a group with `states` states. Only a joint change is ended without a current plan.
fn planned_step((present, states): (&Members, u32), own: u64, wanted: &Wanted) -> Option<Step> {
    match next_step(present, own, &wanted.members) {
        Some(Step::EndJointChange) => Some(Step::EndJointChange),
        _ if !wanted.is_current || states != wanted.members.states() => None,
        step => step.or(wanted.members.states_after_split().map(Step::Split)),
    }
}

/// Changes the group to its target members whenever this node leads. Returns when the group stops.
pub(crate) async fn run(
    (group, owned): (GroupId, Arc<Owned>),
    own: NodeId,
    raft: Raft,
    plan: Arc<MemberPlan>,
    heartbeat: Duration,
    mut leadership: watch::Receiver<Leadership>,
    health: Health,
) {
    let (own, mut changes) = (u64::from(own.0), plan.subscribe());
    loop {
        if !leadership.borrow().serving {
            health.succeeded(); // the change is left to the next leader
        }
        if leadership.wait_for(|leadership| leadership.serving).await.is_err() {
            return;
        }
        let wanted = changes.borrow_and_update().clone();
        let present = raft.with_raft_state(|state| Members::from(state.membership_state.effective().membership()));
        let Ok(present) = present.await else { return };
        let step = planned_step((&present, owned.states()), own, &wanted);
        // Update `is_alone` before the step, so that it is false by the time another node receives any data of the
        // group.
        let keeps_members = matches!(step, None | Some(Step::Split(_)));
        plan.is_alone.store(keeps_members && present.nodes == BTreeSet::from([own]), Ordering::Release);
        let Some(step) = step else {
            health.succeeded();
            let deposed = async { leadership.wait_for(|leadership| !leadership.serving).await.is_ok() };
            let is_going_on = tokio::select! {
                deposed = deposed => deposed,
                changed = changes.changed() => changed.is_ok(),
            };
            if is_going_on {
                continue;
            }
            return;
        };
        if let Step::ChangeVoters(voters) = &step {
            let joining: BTreeSet<u64> = voters.difference(&present.voters[0]).copied().collect();
            tokio::select! {
                is_ready = caught_up(&raft, &joining, heartbeat) => if !is_ready { continue },
                _ = changes.changed() => continue,
            }
        }
        tracing::info!(%group, ?step, "changing the members of a group");
        if let Err(reason) = perform((group, &raft), step, wanted.members.first(), heartbeat, &leadership).await {
            tracing::debug!(%group, reason, "could not change the members; will retry");
            health.failed(reason);
            tokio::time::sleep(RETRY_PAUSE).await;
        } else {
            health.succeeded();
        }
    }
}

async fn perform(
    (group, raft): (GroupId, &Raft),
    step: Step,
    preferred_leader: NodeId,
    heartbeat: Duration,
    leadership: &watch::Receiver<Leadership>,
) -> Result<(), String> {
    let change = match step {
        Step::EndJointChange => ChangeMembers::AddVoterIds(BTreeSet::new()),
        Step::AddLearners(nodes) => ChangeMembers::AddNodes(nodes.into_iter().map(|node| (node, ())).collect()),
        Step::ChangeVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
        Step::Remove(nodes) => ChangeMembers::RemoveNodes(nodes),
        Step::Split(kept) => {
            let applied = raft.client_write(Command::Split(group.plus(kept).0)).await;
            return applied.map(drop).map_err(|error| error.to_string());
        }
        Step::GiveLeadAway => {
            let transferred = hand_over(raft, preferred_leader, heartbeat, leadership.clone());
            let transferred = tokio::time::timeout(HAND_OVER_MAX, transferred).await;
            return transferred.ok().flatten().map(drop).ok_or_else(|| "no voter accepts leadership".to_owned());
        }
    };
    // Former voters stay learners until they are removed, so that they learn of the change.
    raft.change_membership(change, true).await.map(drop).map_err(|error| error.to_string())
}

/// Returns true once each of `nodes` has responded recently and is missing at most `BEHIND_MAX` log entries. Returns
/// false if this node no longer leads.
async fn caught_up(raft: &Raft, nodes: &BTreeSet<u64>, heartbeat: Duration) -> bool {
    loop {
        let behind = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state != ServerState::Leader {
                return false;
            }
            let is_behind = |node| entries_behind(&metrics, node).is_none_or(|count| count > BEHIND_MAX);
            nodes.iter().any(|node| is_behind(*node) || !responds(&metrics, *node, heartbeat))
        };
        if !behind {
            return true;
        }
        tokio::time::sleep(heartbeat).await;
    }
}

/// Whether a member has responded to the leader lately.
pub(crate) fn responds(metrics: &RaftMetrics<TypeConfig>, node: u64, heartbeat: Duration) -> bool {
    let response = metrics.heartbeat.as_ref().and_then(|responses| responses.get(&node)?.as_ref());
    response.is_some_and(|at| at.elapsed() <= heartbeat * HEARTBEATS_FRESH)
}

fn entries_behind(metrics: &RaftMetrics<TypeConfig>, node: u64) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&node)?.as_ref()?;
    Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matched.index))
}

/// The committed members of the group. The result was current at some moment during the call. `None` if this node does
/// not lead the group, or while a membership change is not committed yet.
pub(crate) async fn committed_members(raft: &Raft) -> Option<CommittedMembers> {
    let committed = confirm(raft).await.ok()?;
    let members = raft.with_raft_state(move |state| {
        let (known, last) = (state.membership_state.committed(), state.membership_state.effective());
        // The change may have been committed since the quorum check.
        let changed = known.log_id().as_ref().map_or(0, |log_id| log_id.index);
        let members = Members::from(known.membership());
        (known.log_id() == last.log_id()).then_some(CommittedMembers { members, committed: committed.max(changed) })
    });
    members.await.ok()?
}

/// The membership change in progress. `None` if there is no change, or if this node does not lead the group.
pub(crate) fn progress(
    (group, states): (GroupId, u32),
    raft: &Raft,
    plan: &MemberPlan,
    copies: &Copies,
    store: &Store,
) -> Option<MemberChange> {
    let Wanted { members, is_current } = plan.wanted.borrow().clone();
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state != ServerState::Leader || !is_current {
        return None;
    }
    let present = Members::from(metrics.membership_config.membership());
    let voters = present.voters.last()?;
    let (wanted_voters, wanted_learners) = (ids(members.voters()), ids(members.learners()));
    let joining = wanted_voters.union(&wanted_learners).copied().filter(|node| {
        let is_member = present.nodes.contains(node) && (voters.contains(node) || !wanted_voters.contains(node));
        !is_member || copies.last_key(*node).is_some()
    });
    let joining = joining.filter_map(|id| {
        let copied_percent = copies.last_key(id).and_then(|key| {
            let (position, row) = parse_key(&key);
            let within = store.percent_before(group.plus(position as u32), row)?;
            Some(((position as u32 * 100 + u32::from(within)) / states).min(100) as u8)
        });
        let node = NodeId(u32::try_from(id).ok()?);
        Some(JoiningReplica { node, copied_percent, entries_behind: entries_behind(&metrics, id) })
    });
    let leaving = present.nodes.iter().copied().filter(|node| {
        let has_place = wanted_voters.contains(node) || wanted_learners.contains(node) && !voters.contains(node);
        !has_place
    });
    let (joining, leaving): (Vec<_>, _) = (joining.collect(), node_ids(leaving));
    (!joining.is_empty() || !leaving.is_empty()).then_some(MemberChange { joining, leaving })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u32], learners: &[u32]) -> GroupMembers {
        let voters: BTreeSet<NodeId> = voters.iter().copied().map(NodeId).collect();
        GroupMembers::from(voters).with_learners(learners.iter().copied().map(NodeId))
    }

    /// Returns the steps that lead from `voters` and `learners` to `wanted`. Checks that the group has the wanted
    /// members at the end.
    fn steps(own: u64, voters: &[u64], learners: &[u64], wanted: &GroupMembers) -> Vec<Step> {
        let nodes = voters.iter().chain(learners).copied().collect();
        let mut present = Members { voters: vec![voters.iter().copied().collect()], nodes };
        let (mut own, mut steps) = (own, Vec::new());
        while let Some(step) = next_step(&present, own, wanted) {
            match &step {
                Step::EndJointChange => present.voters = vec![present.voters.pop().unwrap()],
                Step::AddLearners(nodes) => present.nodes.extend(nodes),
                Step::ChangeVoters(voters) => present.voters.push(voters.clone()),
                Step::Split(_) => unreachable!("only `planned_step` splits"),
                Step::GiveLeadAway => own = *present.voters[0].first().unwrap(),
                Step::Remove(nodes) => present.nodes.retain(|node| !nodes.contains(node)),
            }
            steps.push(step);
            assert!(steps.len() < 10, "{steps:?}");
        }
        assert_eq!(present.voters, [ids(wanted.voters())]);
        assert_eq!(present.nodes, ids(wanted.voters().union(wanted.learners())));
        steps
    }

    #[test]
    fn a_replaced_leader_transfers_leadership_before_it_is_removed() {
        let expected = [
            Step::AddLearners([4].into()),
            Step::ChangeVoters([2, 3, 4].into()),
            Step::EndJointChange,
            Step::GiveLeadAway,
            Step::Remove([1].into()),
        ];
        assert_eq!(steps(1, &[1, 2, 3], &[], &members(&[2, 3, 4], &[])), expected);
    }

    #[test]
    fn members_change_before_a_split_and_after_the_plan_has_recorded_it_but_not_in_between() {
        let present = Members { voters: vec![[1, 2, 3].into()], nodes: [1, 2, 3].into() };
        let step = |states, voters: &[u32], planned, after_split| {
            let members = members(voters, &[]).with_states(planned, after_split);
            planned_step((&present, states), 1, &Wanted { members, is_current: true })
        };
        assert_eq!(step(16, &[1, 2, 4], 16, Some(8)), Some(Step::AddLearners([4].into())));
        assert_eq!(step(16, &[1, 2, 3], 16, Some(8)), Some(Step::Split(8)));
        assert_eq!([&[1, 2, 3], &[1, 2, 4]].map(|voters| step(8, voters, 16, Some(8))), [None, None]);
        assert_eq!(step(8, &[1, 2, 4], 8, None), Some(Step::AddLearners([4].into())));
    }

    #[test]
    fn a_voter_that_becomes_a_learner_is_not_removed() {
        let expected = [Step::ChangeVoters([1].into()), Step::EndJointChange];
        assert_eq!(steps(1, &[1, 2, 3], &[], &members(&[1], &[2, 3])), expected);
        assert_eq!(steps(1, &[1], &[2, 3], &members(&[1], &[2, 3])), []);
    }
}
