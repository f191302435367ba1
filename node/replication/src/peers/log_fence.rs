//! Fences the copy of a log, so that its origin can recover it and continue at its end.
//!
//! Entries that lost disks have sent may still be in the network, or wait to be committed. If they were applied after
//! the origin has read the end of the copy, the log would have two histories, and its replication would stop for good
//! (rollback-detected).
//!
//! Invariant: after a fence, no batch is proposed whose pull was sent before it (`rebuild-is-forget-then-join`).

use std::collections::BTreeMap;

use meridian_types::{DatacenterId, PartitionId};
use tokio::sync::RwLock;
use tokio::time::Instant;

/// A log: its origin and its partition.
type Log = (DatacenterId, PartitionId);

/// When each log was last fenced on this node. The lock is shared by the running proposals.
#[derive(Default)]
pub(crate) struct LogFences(RwLock<BTreeMap<Log, Instant>>);

impl LogFences {
    /// Runs `proposal`, unless the log was fenced since `pulled_at`, when the pull was sent.
    pub async fn admit<T>(&self, log: Log, pulled_at: Instant, proposal: impl Future<Output = T>) -> Option<T> {
        // Without `unconstrained`, a later batch could overtake one whose task has used up its scheduling budget.
        let fences = tokio::task::coop::unconstrained(self.0.read()).await;
        if fences.get(&log).is_some_and(|fenced_at| pulled_at <= *fenced_at) { None } else { Some(proposal.await) }
    }

    /// Waits for the running proposals. One that has timed out may still be committed afterwards.
    pub async fn fence(&self, log: Log) {
        self.0.write().await.insert(log, Instant::now());
    }
}
