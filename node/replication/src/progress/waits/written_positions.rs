//! Delays the response to a write that was forwarded to another datacenter. The response is sent when this datacenter
//! has applied the write too. The client can then read its own write here (read-your-write-anywhere).
//!
//! Invariants: A write counts as applied once the local replica of the write's partition has applied it. If this node
//! has no replica of the partition, the leader's replica is checked instead. Operations inside a datacenter are
//! linearizable (promise 2 in docs/rules.md), so later reads on any node of this datacenter see the write. The wait
//! ends early if the time limit `session_wait` has passed or if the partition's replication stream has stopped. In both
//! cases the write still succeeds, and the causal token in its response identifies the write. A later request that
//! carries this token waits for the write.

use std::time::Duration;

use futures::future::join_all;
use meridian_env::Backoff;
use meridian_index::query;
use meridian_object::WrittenPositions;
use meridian_replicator::{HoldReason, StreamState};
use meridian_types::{DatacenterId, PartitionId, Timestamp};
use tokio::time::Instant;

use crate::peers::Source;
use crate::progress::Waits;

/// A partition without a replica on this node is polled. The pause between polls doubles from `PAUSE_MIN` to
/// `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How often a waiting request checks whether the stream has stopped. The request is otherwise woken only when entries
/// are applied, and a stopped stream applies none.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

impl Waits {
    /// Waits until this datacenter has applied the log entries that `written` names. `origin` is the datacenter that
    /// accepted the write. Returns whether they have arrived.
    pub async fn await_written(&self, origin: DatacenterId, written: WrittenPositions) -> bool {
        let wait = self.local.config.limits.session_wait;
        let until = Instant::now() + wait;
        let is_here = async {
            match written {
                WrittenPositions::Named(places) => {
                    let waits = places.into_iter().map(|(partition, stamp)| is_applied(self, origin, partition, stamp));
                    join_all(waits).await.into_iter().all(|applied| applied)
                }
                WrittenPositions::Many => self.is_everything_applied(origin, until).await,
            }
        };
        let is_here = tokio::time::timeout_at(until, is_here).await.unwrap_or(false);
        if !is_here {
            let from = self.peers.name_of(origin);
            tracing::info!(%from, "the writes of a forwarded request have not been replicated here in time");
        }
        is_here
    }

    /// Waits until this datacenter has applied every write that `origin` has acknowledged so far.
    async fn is_everything_applied(&self, origin: DatacenterId, until: Instant) -> bool {
        let Ok(now) = self.now_at(origin, &self.peers.name_of(origin), until).await else { return false };
        let left = until.saturating_duration_since(Instant::now());
        self.watermarks.await_for_client(origin, now, left, true).await.is_ok_and(|reply| reply.met)
    }
}

/// Returns true once a partition has applied the log of `origin` up to `stamp`. Returns false if the partition's stream
/// has stopped or `origin` is no longer a member.
async fn is_applied(waits: &Waits, origin: DatacenterId, partition: PartitionId, stamp: Timestamp) -> bool {
    let mut advanced = waits.local.meta.advanced();
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        advanced.borrow_and_update();
        let is_here = waits.local.meta.is_here(partition);
        if waits.local.meta.query_applied(partition, query::HasReached { origin, stamp }).await == Ok(true) {
            return true;
        }
        if waits.peers.sources().get(origin).is_none_or(|source| is_stopped(&source, partition)) {
            return false;
        }
        if is_here {
            if let Ok(Err(_closed)) = tokio::time::timeout(LOOK_INTERVAL, advanced.changed()).await {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        } else {
            backoff.pause().await;
        }
    }
}

/// Whether the stream of a partition has stopped at an entry that can't be applied (state `Held`). The stream resumes
/// only after an operator's intervention or a full copy of the metadata.
fn is_stopped(source: &Source, partition: PartitionId) -> bool {
    match source.facts.lock().streams.get(&partition) {
        // A difference of clocks ends by itself.
        Some(StreamState::Held { reason, .. }) => !matches!(reason, HoldReason::Skewed { .. }),
        _ => false,
    }
}
