//! Publishes the leadership of a raft group through a watch channel.
//!
//! Invariants: `serving` is true only while this node leads and has applied an entry of its own term
//! (stamps-only-rise). After the group stops on this node, the value reports no leader, and `serving` is false.
//! A message from the leader of a later term counts at once. Raft first stores that term, and so reports nothing while
//! the disk is full or hangs.

use std::sync::Arc;

use meridian_types::NodeId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::{Notify, watch};

use crate::lease::{HeardLeader, Lease};
use crate::storage::types::{Raft, TypeConfig};

/// What a node knows about the leadership of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    /// Each election increases the term. At most one node leads in a term.
    pub term: u64,
    /// Whether this node leads and has applied the first entry of its own term. Only then may it assign timestamps
    /// (stamps) to writes (stamps-only-rise).
    pub serving: bool,
}

impl Leadership {
    fn of(metrics: &RaftServerMetrics<TypeConfig>, applied_term: u64) -> Self {
        let term = metrics.vote.leader_id.term;
        Self {
            leader: metrics.current_leader.and_then(|id| u32::try_from(id).ok()).map(NodeId),
            term,
            serving: metrics.state == ServerState::Leader && metrics.vote.committed && applied_term == term,
        }
    }

    fn or_later(self, heard: Option<HeardLeader>) -> Self {
        match heard {
            Some(HeardLeader { node, term }) if term > self.term => Self { leader: Some(node), term, serving: false },
            _ => self,
        }
    }
}

/// Publishes the leadership of a group until the group stops. The task wakes only when something has changed.
/// It notifies `changed` whenever the members or the leader may have changed.
pub(crate) async fn follow(
    raft: Raft,
    mut applied_term: watch::Receiver<u64>,
    publish: watch::Sender<Leadership>,
    lease: Arc<Lease>,
    changed: Arc<Notify>,
) {
    let mut metrics = raft.server_metrics();
    let mut heard = lease.heard();
    loop {
        let now = Leadership::of(&metrics.borrow_watched(), *applied_term.borrow_and_update());
        let now = now.or_later(*heard.borrow_and_update());
        changed.notify_one();
        publish.send_if_modified(|last| std::mem::replace(last, now) != now);
        let going_on = tokio::select! {
            changed = metrics.changed() => changed.is_ok(),
            changed = applied_term.changed() => changed.is_ok(),
            changed = heard.changed() => changed.is_ok(),
        };
        if !going_on {
            break;
        }
    }
    lease.stop();
    publish.send_modify(|last| *last = Leadership { leader: None, serving: false, ..*last });
}
