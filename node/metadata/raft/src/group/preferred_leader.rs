//! Chooses the leader of a group. The first voter of the group is the preferred leader. The code calls it `home`; this
//! is unrelated to the home of a bucket. Leadership returns to the preferred leader, so that leaders are spread over
//! the nodes again after a restart. When the current leader stops or is no longer a voter, it transfers leadership to
//! another voter, so that writes need not wait for an election timeout.
//!
//! openraft performs the transfer: the leader stops accepting proposals and informs the voters, and the chosen voter
//! starts an election at once. If that voter fails during the transfer, an ordinary election follows. Membership
//! changes are in `member_changes`.
//!
//! Invariant: leadership is given only to a voter that keeps up. A voter keeps up if it has replied recently and is
//! missing at most `BEHIND_MAX` log entries.

use std::time::Duration;

use meridian_store::GroupId;
use meridian_types::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::group::leadership::Leadership;
use crate::group::member_changes::Wanted;
use crate::group::network::Network;
use crate::storage::types::{Raft, TypeConfig};

/// The preferred leader must keep up for this many consecutive checks, one per heartbeat, before it gets the
/// leadership. The delay is needed because a node that has just restarted is still busy.
const LOOKS: u32 = 20;
/// The maximum number of checks before a transfer. A transfer fails if the preferred leader does not take over, or soon
/// loses leadership again. Each failure costs the group an election. So after a failure, the number of checks doubles,
/// up to this limit. The number is reset to `LOOKS` once `LOOKS_MAX` heartbeats have passed since the last attempt.
const LOOKS_MAX: u32 = 1000;
/// The maximum number of log entries that the successor may be missing. openraft sends these entries before it
/// transfers leadership.
pub(crate) const BEHIND_MAX: u64 = 256;
/// A reply of a voter counts as recent for this many heartbeats.
pub(crate) const HEARTBEATS_FRESH: u32 = 3;
/// If a transfer to the preferred leader has not succeeded within this many heartbeats, the checks start again.
const HEARTBEATS_TAKEN: u32 = 8;
/// If the chosen successor does not lead within this many heartbeats, `hand_over` tries the next voter.
const HEARTBEATS_HEIR: u32 = 3;
/// The maximum time that a node waits for another node to take over leadership.
pub(crate) const HAND_OVER_MAX: Duration = Duration::from_secs(2);

/// Whenever this node leads the group, tries to transfer leadership to the preferred leader. The preferred leader must
/// keep up, and must be willing to lead. Returns when the group stops.
pub(crate) async fn restore_preferred_leader(
    group: GroupId,
    raft: Raft,
    network: Network,
    heartbeat: Duration,
    mut leadership: watch::Receiver<Leadership>,
    mut wanted: watch::Receiver<Wanted>,
) {
    let mut looks = LOOKS;
    let mut given: Option<Instant> = None;
    loop {
        if leadership.wait_for(|leadership| leadership.serving).await.is_err() {
            return;
        }
        let home = wanted.borrow_and_update().members.first();
        if home == network.peers.local.node {
            let deposed = async { leadership.wait_for(|leadership| !leadership.serving).await.is_ok() };
            let is_going_on = tokio::select! {
                deposed = deposed => deposed,
                changed = wanted.changed() => changed.is_ok(),
            };
            if is_going_on {
                continue;
            }
            return;
        }
        looks = match given {
            Some(given) if given.elapsed() < heartbeat * LOOKS_MAX => (looks * 2).min(LOOKS_MAX),
            _ => LOOKS,
        };
        let mut kept_up = 0;
        while kept_up < looks && leadership.borrow().serving && !wanted.has_changed().unwrap_or(false) {
            tokio::time::sleep(heartbeat).await;
            kept_up = if keeping_up(&raft, heartbeat).contains(&home) { kept_up + 1 } else { 0 };
        }
        if kept_up < looks
            || !leadership.borrow().serving
            || !network.takes_lead(home, heartbeat * HEARTBEATS_FRESH).await
        {
            continue;
        }
        tracing::info!(%group, %home, "returning leadership to the preferred leader");
        given = Some(Instant::now());
        if raft.trigger().transfer_leader(u64::from(home.0)).await.is_err() {
            return; // the group has stopped
        }
        let _ =
            tokio::time::timeout(heartbeat * HEARTBEATS_TAKEN, leadership.wait_for(|leadership| !leadership.serving))
                .await;
    }
}

/// Transfers the leadership of a group from this node to another voter: to `home` if it keeps up, otherwise to the
/// voter with the longest log. If the chosen voter does not take over, the next voter is tried. If all voters that
/// respond are behind, the function waits until one of them has caught up. Returns the new leader, or `None` if no
/// voter took over. The caller must set a timeout.
pub(crate) async fn hand_over(
    raft: &Raft,
    home: NodeId,
    heartbeat: Duration,
    mut leadership: watch::Receiver<Leadership>,
) -> Option<NodeId> {
    let mut metrics = raft.metrics();
    let (mut requested, mut heirs) = (Vec::new(), Heirs::default());
    loop {
        let (own, leads) = {
            let metrics = metrics.borrow_watched();
            // A leader sends no heartbeats during a transfer, so all voters would soon look unresponsive. Keep the
            // candidates from before the first attempt.
            if requested.is_empty() {
                heirs = Heirs::of(&metrics, heartbeat);
            }
            (NodeId(u32::try_from(metrics.id).ok()?), metrics.state == ServerState::Leader)
        };
        if !leads {
            // Another node has started an election, or leads already: there is nothing left to transfer.
            return if requested.is_empty() { None } else { led_elsewhere(&mut leadership, own).await };
        }
        let Some(to) = heirs.choose(home, &requested) else {
            if !requested.is_empty() || heirs.behind.is_empty() {
                return None;
            }
            // Also wake up after one heartbeat. A voter can stop counting as responsive merely because time passes, and
            // the metrics do not change in that case.
            let _ = tokio::time::timeout(heartbeat, metrics.changed()).await;
            continue;
        };
        requested.push(to);
        raft.trigger().transfer_leader(u64::from(to.0)).await.ok()?;
        let taken = led_elsewhere(&mut leadership, own);
        if let Ok(leader) = tokio::time::timeout(heartbeat * HEARTBEATS_HEIR, taken).await {
            return leader;
        }
    }
}

async fn led_elsewhere(leadership: &mut watch::Receiver<Leadership>, own: NodeId) -> Option<NodeId> {
    let led = leadership.wait_for(|now| now.leader.is_some_and(|leader| leader != own)).await;
    led.ok()?.leader
}

/// The other voters that keep up: they have replied recently and are at most `BEHIND_MAX` entries behind.
pub(crate) fn keeping_up(raft: &Raft, heartbeat: Duration) -> Vec<NodeId> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state != ServerState::Leader {
        return Vec::new();
    }
    Heirs::of(&metrics, heartbeat).ready.into_iter().map(|(_, node)| node).collect()
}

/// The other voters that replied to this leader recently.
#[derive(Debug, Default, PartialEq, Eq)]
struct Heirs {
    /// The voters that are missing at most `BEHIND_MAX` log entries. Each pair is the index of the voter's last entry
    /// and the voter's id.
    ready: Vec<(u64, NodeId)>,
    behind: Vec<NodeId>,
}

impl Heirs {
    fn of(metrics: &RaftMetrics<TypeConfig>, heartbeat: Duration) -> Self {
        let mut heirs = Self::default();
        let (Some(matched), Some(replied)) = (&metrics.replication, &metrics.heartbeat) else { return heirs };
        let last = metrics.last_log_index.unwrap_or(0);
        for id in metrics.membership_config.membership().voter_ids().filter(|id| *id != metrics.id) {
            let replied = replied.get(&id).and_then(|replied| replied.as_ref());
            let Ok(node) = u32::try_from(id).map(NodeId) else { continue };
            if replied.is_none_or(|replied| replied.elapsed() > heartbeat * HEARTBEATS_FRESH) {
                continue;
            }
            match matched.get(&id).and_then(|matched| matched.as_ref()) {
                Some(matched) if matched.index + BEHIND_MAX >= last => heirs.ready.push((matched.index, node)),
                _ => heirs.behind.push(node),
            }
        }
        heirs
    }

    /// Chooses the preferred leader `home` if it is in `ready`, because leadership would return to it later anyway.
    /// Otherwise chooses the voter with the longest log, and the smaller id on a tie. Nodes that were tried already are
    /// skipped.
    fn choose(&self, home: NodeId, requested: &[NodeId]) -> Option<NodeId> {
        let left = self.ready.iter().filter(|(_, node)| !requested.contains(node));
        left.max_by_key(|(index, node)| (*node == home, *index, std::cmp::Reverse(*node))).map(|(_, node)| *node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_successor_is_the_home_if_it_keeps_up_or_else_the_voter_with_the_longest_log() {
        let [a, b, c, d] = [1, 2, 3, 4].map(NodeId);
        let heirs = Heirs { ready: vec![(70, a), (90, b), (90, c)], behind: vec![d] };
        assert_eq!(heirs.choose(a, &[]), Some(a), "a home that keeps up must be chosen");
        assert_eq!(heirs.choose(d, &[]), Some(b), "a lagging home must be skipped");
        assert_eq!(heirs.choose(a, &[a]), Some(b));
        assert_eq!(heirs.choose(a, &[a, b]), Some(c));
        assert_eq!(heirs.choose(d, &[a, b, c]), None);
    }
}
