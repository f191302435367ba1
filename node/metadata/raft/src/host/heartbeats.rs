//! The timers of all groups of a node. One task sends their heartbeats and renews their leases at the same moments, so
//! that the messages to a peer share one write to the socket.
//!
//! openraft has a timer for each group, which wakes five times per heartbeat. It is needed only to start an election,
//! so it runs only while a follower hears nothing from its leader.
//!
//! Invariant: at most one message with renewals is in flight to each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use meridian_boxed::boxed;
use meridian_store::GroupId;
use meridian_types::NodeId;
use meridian_wire::raft::MessageKind;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::group::network::Peers;
use crate::host::RaftHost;
use crate::lease::state::{LEASE_MS, Promise, Renewal};
use crate::lease::{Lease, Leases};

/// How often leases are renewed. A follower's lease rests on the round before, so it must outlast two intervals.
const RENEW_INTERVAL: Duration = Duration::from_millis(LEASE_MS * 3 / 10);
/// A follower's election timer starts after this many heartbeat intervals without a message from a leader.
pub(super) const SILENT_BEATS_MAX: u8 = 2;

/// The renewals for one peer, each with the time at which it was made.
type Round = Vec<(GroupId, Arc<Lease>, (Renewal, u64))>;

/// Runs until the host is dropped. `changed` is notified when the members or the leader of a group have changed.
pub(super) async fn run(host: Weak<RaftHost>, leases: Arc<Leases>, changed: Arc<Notify>, heartbeat: Duration) {
    let now = Instant::now();
    let [mut beats, mut renewals] = [heartbeat, RENEW_INTERVAL].map(|period| interval_at(now, period));
    beats.set_missed_tick_behavior(MissedTickBehavior::Skip);
    renewals.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut in_flight, mut busy, mut has_peers) = (FuturesUnordered::new(), BTreeSet::new(), false);
    loop {
        let only_overdue = tokio::select! {
            biased;
            Some(node) = in_flight.next() => {
                busy.remove(&node);
                continue;
            }
            () = changed.notified(), if !has_peers => {
                has_peers = true;
                continue;
            }
            _ = beats.tick(), if has_peers => {
                let Some(host) = host.upgrade() else { return };
                has_peers = host.beat();
                continue;
            }
            _ = renewals.tick(), if has_peers => false,
            () = leases.overdue.notified() => true,
        };
        let Some(host) = host.upgrade() else { return };
        for (node, round) in host.rounds(only_overdue, &busy) {
            busy.insert(node);
            in_flight.push(renew(host.peers.clone(), node, round));
        }
    }
}

/// If the call fails, the leases simply run out.
async fn renew(peers: Peers, node: NodeId, round: Round) -> NodeId {
    let renewals: Vec<_> = round.iter().map(|(group, _, (renewal, _))| (group.0, *renewal)).collect();
    let promises = peers.exchange((node, GroupId::CONTROL), MessageKind::RenewLeases, &renewals, RENEW_INTERVAL).await;
    let promises: Vec<Option<Promise>> = promises.unwrap_or_default();
    for ((_, lease, sent), promise) in round.into_iter().zip(promises) {
        if let Some(promise) = promise {
            lease.update(|state, now| state.promised(node, sent, promise, now));
        }
    }
    node
}

impl RaftHost {
    /// Returns whether any group has another member.
    fn beat(&self) -> bool {
        let mut has_peers = false;
        for running in self.groups.lock().running.values_mut().flatten() {
            let (leads, is_alone, is_learner) = {
                let metrics = running.raft.server_metrics();
                let metrics = metrics.borrow_watched();
                let is_alone = metrics.membership_config.nodes().map(|(id, ())| *id).eq([metrics.id]);
                (metrics.state == ServerState::Leader, is_alone, metrics.state == ServerState::Learner)
            };
            has_peers |= !is_alone;
            running.silent_beats = running.silent_beats.saturating_add(1);
            // A voter must still be able to win an election until its removal from the voters is committed.
            let is_learner = is_learner && running.lease.update(|state, _| state.is_learner(self.peers.local.node));
            let may_elect = !leads && !is_alone && !is_learner;
            running.raft.runtime_config().tick(may_elect && running.silent_beats > SILENT_BEATS_MAX);
            if leads && !is_alone {
                // This is pending only if the group's queue is full of proposals, which then serve as heartbeats.
                tokio::task::coop::unconstrained(running.raft.trigger().heartbeat()).now_or_never();
            }
        }
        has_peers
    }

    fn rounds(&self, only_overdue: bool, busy: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Round> {
        let mut rounds = BTreeMap::<NodeId, Round>::new();
        for (group, running) in &self.groups.lock().running {
            let Some(running) = running else { continue };
            for (node, sent) in running.lease.renewals(only_overdue, |node| !busy.contains(&node)) {
                rounds.entry(node).or_default().push((*group, Arc::clone(&running.lease), sent));
            }
        }
        rounds
    }

    /// Records that a message from the leader of `group` was accepted.
    pub(super) fn heard(&self, group: GroupId) {
        if let Some(Some(running)) = self.groups.lock().running.get_mut(&group) {
            running.silent_beats = 0;
        }
    }

    /// Gives up this node's leases for good, and informs the leaders, so that their writes need not wait for the leases
    /// to run out. Call this before the node stops. It takes at most 300 ms.
    #[boxed]
    pub async fn resign_leases(&self) {
        let mut sessions = BTreeMap::<NodeId, Vec<(u32, u64)>>::new();
        for (group, running) in &self.groups.lock().running {
            let Some(running) = running else { continue };
            let session = running.lease.update(|state, _| state.resign());
            if let Some((leader, session)) = running.leadership.borrow().leader.zip(session) {
                sessions.entry(leader).or_default().push((group.0, session));
            }
        }
        let notices = sessions.iter().map(|(leader, sessions)| {
            let to = (*leader, GroupId::CONTROL);
            self.peers.exchange::<_, ()>(to, MessageKind::ResignLeases, sessions, RENEW_INTERVAL)
        });
        futures::future::join_all(notices).await;
    }
}
