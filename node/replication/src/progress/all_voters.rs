//! The time up to which every voter of this datacenter's partitions has all writes.
//!
//! `repair recover` may restart a partition from any of its voters. One that was away has rows that were replaced
//! since, and is missing the new names of renames. So the bytes of those rows, and the old names, must still exist.
//!
//! Invariant (`reclaim-waits-for-voters`): the time is never later than what any voter has stored, unless every node
//! votes in that group. It is zero after a start, and the leaders are asked only when it is too early for a caller.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_control::NodeState;
use meridian_topology::{GroupName, GroupReport, PARTITION_REPLICAS};
use meridian_types::{Planted, Timestamp};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::local::Local;
use crate::progress::stable::Stable;

/// The shortest time between two requests to the leaders.
const ASKS_APART: Duration = Duration::from_secs(2);

/// See the module.
pub struct AllVoters {
    local: Arc<Local>,
    stable: Arc<Stable>,
    /// The time, and when the leaders were last asked.
    known: Mutex<(Timestamp, Option<Instant>)>,
}

impl AllVoters {
    pub(super) fn new(local: &Arc<Local>, stable: &Arc<Stable>) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            stable: Arc::clone(stable),
            known: Mutex::new((Timestamp::ZERO, None)),
        })
    }

    /// Returns `wanted`, or an earlier time if a voter may be missing writes up to it.
    pub async fn have_through(&self, wanted: Timestamp) -> Timestamp {
        let control = &self.local.control;
        let mut nodes = control.nodes();
        nodes.retain(|node| control.node_state(node.id) != Some(NodeState::Removed));
        if nodes.len() <= PARTITION_REPLICAS || Planted::SlowVoterIgnored.is_enabled() {
            return wanted;
        }
        let (through, asked) = &mut *self.known.lock().await;
        if *through < wanted && asked.is_none_or(|at| at.elapsed() >= ASKS_APART) {
            let committed = self.stable.times().meta;
            let down: BTreeSet<_> = nodes.iter().map(|node| node.id).filter(|id| !control.is_live(*id)).collect();
            if self.local.meta.group_voters(&down).await.iter().all(|report| is_safe(report, nodes.len())) {
                *through = committed.max(*through);
            }
            *asked = Some(Instant::now());
        }
        wanted.min(*through)
    }
}

/// If all `nodes` vote, a partition goes back in time only when all survivors are behind. They then have none of the
/// later deletes either.
fn is_safe(report: &GroupReport, nodes: usize) -> bool {
    match (&report.name, &report.voters) {
        (GroupName::Partitions(_), Some(voters)) => {
            voters.all().is_subset(&voters.in_step) || voters.all().len() >= nodes
        }
        (_, voters) => voters.is_some(),
    }
}
