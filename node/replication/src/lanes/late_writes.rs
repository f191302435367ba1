//! Applies a batch that may have late writes of a deposed decider (docs/design/conditions.md#takeover).
//!
//! Invariant (`late-decisions-never-apply`): `apply` holds such a batch back until it is passed. Only the holder of the
//! mandate passes it, after each of the writes has been made to lose.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_env::entropy;
use meridian_index::{Decided, Draft, ForeignOutcome, LateWrite, Outcome, TakeoverOperation, query};
use meridian_partitions::MetaError;
use meridian_replicator::Batch;
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};
use tokio::time::{Instant, sleep};

use crate::lanes::Lanes;

/// A batch waits so long for another datacenter to pass it. A new pull might bring further late writes, and never
/// catch up with that one.
const PASS_WAIT: Duration = Duration::from_secs(2);
const PASS_INTERVAL: Duration = Duration::from_millis(250);
const PROPOSALS_AT_ONCE: usize = 64;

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
        } else if !pass_all(lanes, partition, origin, &writes).await? {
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

/// Passes the writes of the buckets that this datacenter decides. Returns whether there were any.
async fn pass_all(
    lanes: &Lanes,
    partition: PartitionId,
    origin: DatacenterId,
    writes: &[LateWrite],
) -> Result<bool, MetaError> {
    let mut by_bucket = BTreeMap::<BucketId, Vec<&LateWrite>>::new();
    writes.iter().for_each(|write| by_bucket.entry(write.bucket).or_default().push(write));
    let mut has_passed = false;
    for (bucket, writes) in by_bucket {
        has_passed |= pass(lanes, partition, origin, bucket, &writes).await?;
    }
    Ok(has_passed)
}

async fn pass(
    lanes: &Lanes,
    partition: PartitionId,
    origin: DatacenterId,
    bucket: BucketId,
    writes: &[&LateWrite],
) -> Result<bool, MetaError> {
    let (meta, own) = (&lanes.local.meta, lanes.local.own());
    let row = meta.query(PartitionId::CATALOG, query::BucketById { id: bucket }).await?;
    let Some((row, last)) = row.zip(writes.iter().max_by_key(|write| write.position)) else { return Ok(false) };
    // A datacenter is forgotten only when all logs advance, so nobody waits for one that was given up.
    let succession = row.succession(&lanes.local.sites(lanes.peers.sources().ids())?.without_lost());
    let holder = succession.holder(meta.query(partition, query::MandateOf { bucket }).await?.as_ref());
    // A deposed datacenter that inherits the mandate has its writes already, so they take effect.
    let (decided, voided) = match holder {
        _ if holder == own => (Some(Box::new(Decided { succession, asker: own })), writes),
        _ if holder == origin => (None, &[][..]),
        _ => return Ok(false),
    };
    let step = |operation: TakeoverOperation| {
        let draft = Draft { decided: decided.clone(), ..operation.into() };
        meta.propose(partition, entropy::request_id(), draft, last.logged)
    };
    for writes in voided.chunks(PROPOSALS_AT_ONCE) {
        let voids: Vec<_> =
            writes.iter().map(|write| step(TakeoverOperation::Void(Box::new((*write).clone())))).collect();
        if try_join_all(voids).await?.iter().any(|outcome| *outcome != Outcome::HandedOver) {
            return Ok(false);
        }
    }
    Ok(step(TakeoverOperation::Pass { bucket, origin, through: last.position }).await? == Outcome::HandedOver)
}
