//! Lifts write freezes that were left behind (freeze-bucket-everywhere).
//!
//! An *attempt* is one try to delete a bucket or to move its home. The node that runs the attempt is the *coordinator*.
//! During the attempt, a *write freeze* in each partition blocks the bucket's writes. The attempt can commit only while
//! it also holds a freeze in the catalog (the partition that stores buckets and users), so lifting the catalog's freeze
//! aborts the attempt. A freeze is left behind when the coordinator fails, or can't reach the frozen partition to lift
//! the freeze.
//!
//! Each node checks the freezes periodically. A node aborts the attempts that it started but no longer runs, for
//! example because it has restarted. The catalog's leader also aborts another node's attempt once that attempt has
//! lasted for `ABANDONED_AFTER`. The leader of a frozen partition queries the attempt's datacenter for the outcome, and
//! lifts the freeze when the attempt is over. So a partition needs no notification from the coordinator to lift a
//! freeze, and does not rely on clocks. The write freezes of a deleted bucket are permanent: the partition records this
//! once, and later checks skip them.
//!
//! Invariants: a write freeze is lifted only after the coordinating datacenter's catalog has reported the outcome.
//! While that catalog is unreachable the freeze stays, because the change may have been committed. Each periodic check
//! (a round) examines at most `PAGE_WRITE_FREEZES` freezes per partition, and sends one request per attempt. If a
//! datacenter fails to respond, its other attempts are skipped in that round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use meridian_index::{WriteFreezeAttempt, WriteFreezeOutcome, queries};
use meridian_types::{BucketId, PartitionId};
use tokio::time::Instant;

use crate::objects::Inner;
use crate::propose::meta_error;
use crate::read_row::index_error;
use crate::write_freezing::{is_led_by, lifting, take_step, write_freeze_outcome};
use crate::{ObjectError, Objects};

/// The time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Another node's attempt counts as abandoned after it has been undecided for this long. If the attempt is in fact
/// still running, its commit is refused.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);
/// The maximum number of write freezes that one round checks in a partition. Permanent ones are not counted.
const PAGE_WRITE_FREEZES: usize = 512;

/// The write freezes in partitions that this node leads.
#[derive(Default)]
struct Standing {
    attempts: BTreeMap<(BucketId, WriteFreezeAttempt), Vec<PartitionId>>,
    /// Deleted buckets whose write freezes are not marked as permanent yet.
    deleted: BTreeMap<PartitionId, Vec<BucketId>>,
}

impl Objects {
    /// Lifts abandoned write freezes periodically, until `stop` completes.
    pub async fn lift_left_write_freezes(&self, stop: impl Future<Output = ()>) {
        let mut rounds = Rounds::default();
        tokio::pin!(stop);
        loop {
            let round = async {
                tokio::time::sleep(ROUND_INTERVAL).await;
                rounds.take(&self.inner).await;
            };
            tokio::select! {
                () = &mut stop => return,
                () = round => {}
            }
        }
    }
}

/// State that is kept between rounds.
#[derive(Default)]
struct Rounds {
    /// The undecided attempts of other nodes, each with the time when this node first saw the attempt. Only the
    /// catalog's leader tracks this.
    undecided: BTreeMap<(BucketId, WriteFreezeAttempt), Instant>,
    /// The bucket after which each partition's next page starts.
    after: BTreeMap<PartitionId, BucketId>,
}

impl Rounds {
    async fn take(&mut self, inner: &Inner) {
        let failed =
            |error: ObjectError| tracing::debug!(%error, "could not check abandoned write freezes; will retry");
        match self.abandoned(inner) {
            Ok(abandoned) => {
                for (bucket, attempt) in abandoned {
                    // Without the catalog's write freeze the attempt can't commit any more.
                    match inner.meta.write_freeze(PartitionId::CATALOG, bucket, attempt, false).await {
                        Ok(()) => tracing::info!(%bucket, "aborted a deletion or move that lost its coordinator"),
                        Err(error) => failed(meta_error(error)),
                    }
                }
            }
            Err(error) => failed(error),
        }
        let standing = self.standing(inner).unwrap_or_else(|error| {
            failed(error);
            Standing::default()
        });
        for (partition, buckets) in standing.deleted {
            if let Err(error) = inner.meta.keep_write_freezes(partition, buckets).await {
                failed(meta_error(error));
            }
        }
        let mut silent = BTreeSet::new();
        for ((bucket, attempt), partitions) in standing.attempts {
            if !silent.contains(&attempt.datacenter)
                && let Err(error) = settle(inner, bucket, attempt, &partitions).await
            {
                silent.insert(attempt.datacenter);
                failed(error);
            }
        }
    }

    /// Returns this datacenter's abandoned attempts. Such an attempt still holds the catalog's write freeze, but has
    /// lost its coordinator.
    fn abandoned(&mut self, inner: &Inner) -> Result<Vec<(BucketId, WriteFreezeAttempt)>, ObjectError> {
        let (node, now, leads) = (inner.control.node(), Instant::now(), inner.meta.serving(PartitionId::CATALOG));
        let before = std::mem::take(&mut self.undecided);
        let mut abandoned = Vec::new();
        for (bucket, attempt) in undecided(inner)? {
            if is_led_by(&attempt, node) {
                if inner.write_freezing.lock().get(&bucket) != Some(&attempt) {
                    abandoned.push((bucket, attempt));
                }
            } else if leads {
                let since = before.get(&(bucket, attempt)).copied().unwrap_or(now);
                self.undecided.insert((bucket, attempt), since);
                if now - since >= ABANDONED_AFTER {
                    abandoned.push((bucket, attempt));
                }
            }
        }
        Ok(abandoned)
    }

    fn standing(&mut self, inner: &Inner) -> Result<Standing, ObjectError> {
        let catalog = inner.meta.local_view(PartitionId::CATALOG).map_err(meta_error)?;
        let mut standing = Standing::default();
        let led = inner.meta.partitions().filter(|one| !one.is_catalog() && inner.meta.serving(*one));
        for partition in led {
            let view = inner.meta.local_view(partition).map_err(meta_error)?;
            let page = queries::open_write_freezes(&view, self.after.remove(&partition), PAGE_WRITE_FREEZES)
                .map_err(index_error)?;
            if let Some(next) = page.next {
                self.after.insert(partition, next);
            }
            for (bucket, attempts) in page.write_freezes {
                if queries::is_deleted(&catalog, bucket).map_err(index_error)? {
                    standing.deleted.entry(partition).or_default().push(bucket);
                    continue;
                }
                for attempt in attempts {
                    standing.attempts.entry((bucket, attempt)).or_default().push(partition);
                }
            }
        }
        Ok(standing)
    }
}

/// The attempts that hold the catalog's write freeze, according to this node's replica of the catalog.
fn undecided(inner: &Inner) -> Result<Vec<(BucketId, WriteFreezeAttempt)>, ObjectError> {
    let catalog = inner.meta.local_view(PartitionId::CATALOG).map_err(meta_error)?;
    let (mut after, mut found) = (None, Vec::new());
    loop {
        let page = queries::open_write_freezes(&catalog, after, PAGE_WRITE_FREEZES).map_err(index_error)?;
        for (bucket, attempts) in page.write_freezes {
            found.extend(attempts.into_iter().map(|attempt| (bucket, attempt)));
        }
        after = page.next;
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Queries the outcome of an attempt, and lifts its write freezes in `partitions` if the attempt is over.
async fn settle(
    inner: &Inner,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    partitions: &[PartitionId],
) -> Result<(), ObjectError> {
    let WriteFreezeOutcome::Over { home } = outcome(inner, bucket, attempt).await? else { return Ok(()) };
    let step = lifting(home);
    let steps = partitions.iter().map(|partition| take_step(&inner.meta, *partition, bucket, attempt, step));
    try_join_all(steps).await.map_err(meta_error)?;
    tracing::info!(
        %bucket,
        datacenter = %attempt.datacenter,
        "lifted the write freeze of a finished deletion or move"
    );
    Ok(())
}

async fn outcome(
    inner: &Inner,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
) -> Result<WriteFreezeOutcome, ObjectError> {
    if attempt.datacenter == inner.config.datacenter {
        return write_freeze_outcome(&inner.meta, bucket, attempt).await;
    }
    let outcome = inner.buckets.write_freeze_outcome(bucket, attempt).await;
    outcome.map_err(|error| ObjectError::unavailable(error.to_string()))
}
