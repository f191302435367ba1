//! Applies a batch that may have late writes of a deposed decider (docs/design/conditions.md#takeover).
//!
//! Invariant (`late-decisions-never-apply`): `apply` holds such a batch back until it is passed. Only the holder of the
//! mandate passes it, after each of the writes has been made to lose.

use std::time::Duration;

use meridian_index::ForeignOutcome;
use meridian_partitions::MetaError;
use meridian_replicator::Batch;
use meridian_types::{PartitionId, Timestamp};
use tokio::time::{Instant, sleep};

use crate::lanes::Lanes;
use crate::voiding::pass_all;

/// A batch waits so long for another datacenter to pass it. A new pull might bring further late writes, and never
/// catch up with that one.
const PASS_WAIT: Duration = Duration::from_secs(2);
const PASS_INTERVAL: Duration = Duration::from_millis(250);

/// The outcome is `Late` if the batch is still held back. Its first entries may have been applied then.
pub(super) async fn apply(
    lanes: &Lanes,
    partition: PartitionId,
    mut batch: Batch,
    pulled_at: Instant,
) -> Result<ForeignOutcome, MetaError> {
    let (origin, began) = (batch.after.origin, Instant::now());
    loop {
        let (first, writes) = match propose(lanes, partition, batch.clone(), pulled_at).await? {
            ForeignOutcome::Late { first, writes } => (first, writes),
            outcome => return Ok(outcome),
        };
        if first > 0 {
            // The holder may need the earlier entries before it can decide anything.
            let entries = batch.entries.drain(..first as usize).collect();
            let front = Batch { entries, closed: Timestamp::ZERO, ..batch };
            match propose(lanes, partition, front, pulled_at).await? {
                ForeignOutcome::Applied(cursor) => batch.after = cursor.position,
                outcome => return Ok(outcome),
            }
        } else if !pass_all((&lanes.local, &lanes.peers), partition, origin, &writes).await? {
            if began.elapsed() >= PASS_WAIT {
                return Ok(ForeignOutcome::Late { first, writes });
            }
            sleep(PASS_INTERVAL).await;
        }
    }
}

async fn propose(
    lanes: &Lanes,
    partition: PartitionId,
    batch: Batch,
    pulled_at: Instant,
) -> Result<ForeignOutcome, MetaError> {
    let log = (batch.after.origin, partition);
    let applied = lanes.peers.log_fences().admit(log, pulled_at, lanes.local.apply_batch(partition, batch)).await;
    applied.unwrap_or_else(|| {
        Err(MetaError::Unavailable { partition, reason: "the source is recovering its log".to_owned() })
    })
}
