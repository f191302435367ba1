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
use meridian_env::Backoff;
use meridian_index::{WriteFreezeAttempt, WriteFreezeOutcome, queries};
use meridian_rows::{ObjectError, index_error, meta_error};
use meridian_types::{BucketId, PartitionId};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use super::Buckets;
use super::write_freezing::{is_led_by, lifting, take_step, write_freeze_outcome};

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

/// The worker that lifts abandoned write freezes.
pub(crate) struct LeftWriteFreezes {
    buckets: Buckets,
    /// `None` before the first step, which only waits.
    rounds: Option<Rounds>,
}

impl LeftWriteFreezes {
    pub(crate) fn new(buckets: Buckets) -> Self {
        Self { buckets, rounds: None }
    }
}

impl Worker for LeftWriteFreezes {
    fn name(&self) -> String {
        "abandoned write freezes".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        match &mut self.rounds {
            Some(rounds) => rounds.take(&self.buckets).await?,
            None => self.rounds = Some(Rounds::default()),
        }
        Ok(Next::After(ROUND_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(ROUND_INTERVAL, ROUND_INTERVAL)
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
    /// Returns the last failure of the round.
    async fn take(&mut self, buckets: &Buckets) -> Result<(), ObjectError> {
        let mut result = Ok(());
        let mut failed = |error: ObjectError| result = Err(error);
        match self.abandoned(buckets) {
            Ok(abandoned) => {
                for (bucket, attempt) in abandoned {
                    // Without the catalog's write freeze the attempt can't commit any more.
                    match buckets.rows.meta().write_freeze(PartitionId::CATALOG, bucket, attempt, false).await {
                        Ok(()) => tracing::info!(%bucket, "aborted a deletion or move that lost its coordinator"),
                        Err(error) => failed(meta_error(error)),
                    }
                }
            }
            Err(error) => failed(error),
        }
        let standing = self.standing(buckets).unwrap_or_else(|error| {
            failed(error);
            Standing::default()
        });
        for (partition, deleted) in standing.deleted {
            if let Err(error) = buckets.rows.meta().keep_write_freezes(partition, deleted).await {
                failed(meta_error(error));
            }
        }
        let mut silent = BTreeSet::new();
        for ((bucket, attempt), partitions) in standing.attempts {
            if !silent.contains(&attempt.datacenter)
                && let Err(error) = settle(buckets, bucket, attempt, &partitions).await
            {
                silent.insert(attempt.datacenter);
                failed(error);
            }
        }
        result
    }

    /// Returns this datacenter's abandoned attempts. Such an attempt still holds the catalog's write freeze, but has
    /// lost its coordinator.
    fn abandoned(&mut self, buckets: &Buckets) -> Result<Vec<(BucketId, WriteFreezeAttempt)>, ObjectError> {
        let (node, now, leads) =
            (buckets.node.control.node(), Instant::now(), buckets.rows.meta().serving(PartitionId::CATALOG));
        let before = std::mem::take(&mut self.undecided);
        let mut abandoned = Vec::new();
        for (bucket, attempt) in undecided(buckets)? {
            if is_led_by(&attempt, node) {
                if buckets.node.write_freezing.lock().get(&bucket) != Some(&attempt) {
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

    fn standing(&mut self, buckets: &Buckets) -> Result<Standing, ObjectError> {
        let catalog = buckets.rows.local_view(PartitionId::CATALOG)?;
        let mut standing = Standing::default();
        let led = buckets.rows.meta().partitions().filter(|one| !one.is_catalog() && buckets.rows.meta().serving(*one));
        for partition in led {
            let view = buckets.rows.local_view(partition)?;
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
fn undecided(buckets: &Buckets) -> Result<Vec<(BucketId, WriteFreezeAttempt)>, ObjectError> {
    let catalog = buckets.rows.local_view(PartitionId::CATALOG)?;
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
    buckets: &Buckets,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    partitions: &[PartitionId],
) -> Result<(), ObjectError> {
    let WriteFreezeOutcome::Over { home } = outcome(buckets, bucket, attempt).await? else { return Ok(()) };
    let step = lifting(home);
    let steps = partitions.iter().map(|partition| take_step(buckets.rows.meta(), *partition, bucket, attempt, step));
    try_join_all(steps).await.map_err(meta_error)?;
    tracing::info!(
        %bucket,
        datacenter = %attempt.datacenter,
        "lifted the write freeze of a finished deletion or move"
    );
    Ok(())
}

async fn outcome(
    buckets: &Buckets,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
) -> Result<WriteFreezeOutcome, ObjectError> {
    if attempt.datacenter == buckets.rows.datacenter() {
        return write_freeze_outcome(buckets.rows.meta(), bucket, attempt).await;
    }
    let outcome = buckets.rows.others().write_freeze_outcome(bucket, attempt).await;
    outcome.map_err(|error| ObjectError::unavailable(error.to_string()))
}
