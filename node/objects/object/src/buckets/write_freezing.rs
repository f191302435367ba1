//! Freezes a bucket in all datacenters of the cluster (the members). A write freeze blocks all writes to the bucket
//! (freeze-bucket-everywhere). Deleting a bucket and moving its home (home-takes-all-writes) both build on this.
//!
//! Every datacenter commits a write freeze in each of its partitions. The datacenter then reports three things: whether
//! the bucket is empty there, the positions of its own logs, and how far it has applied the logs of the other
//! datacenters. One datacenter coordinates the protocol. Its catalog (the partition that stores buckets and users) is
//! frozen first, and decides the outcome. Each run of this protocol is an attempt, and each freeze belongs to one
//! attempt. The agreed change (the deletion or the move) commits only while the catalog is still frozen by the same
//! attempt. The log entry that commits the change also lifts that freeze. If the coordinator fails or does not reach
//! all members, each partition that is still frozen queries the coordinator's catalog for the outcome, and lifts its
//! freeze itself (`left_write_freezes`).
//!
//! Invariants: an attempt raises (sets) the catalog's freeze only once. The catalog's freeze is raised before the
//! freezes of the partitions, and is also lifted before them. A freeze is lifted only when its attempt can no longer
//! commit. Only the coordinator's catalog can confirm this, so the freeze stays while that catalog is unreachable. The
//! entry that lifts a partition's freeze also records the bucket's current home, which is read from the catalog.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_boxed::boxed;
use meridian_env::{entropy, stop_point};
use meridian_index::{BucketHome, BucketOperation, Draft, WriteFreezeAttempt, WriteFreezeOutcome, query};
use meridian_partitions::Meta;
use meridian_replicator::OriginCursor;
use meridian_rows::{ObjectError, Proposed, WriteFreezePosition, WriteFreezeReport, WriteFreezeStep, meta_error};
use meridian_types::{BucketId, DatacenterId, NodeId, PartitionId, RequestId, Timestamp};
use tokio::time::Instant;

use super::Buckets;

/// How long the other datacenters may take to raise or lift a write freeze.
const WRITE_FREEZE_WAIT: Duration = Duration::from_secs(15);
/// How long the coordinator waits for replication after the members are frozen. Within this time, each datacenter that
/// needs the members' logs must apply them up to the write freezes.
pub(super) const LOGS_WAIT: Duration = Duration::from_secs(5);
/// The pause between two requests to members that are behind.
pub(super) const LAGGING_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a catalog may take to report the outcome of an attempt.
const OUTCOME_WAIT: Duration = Duration::from_secs(10);

/// Raises or lifts an attempt's write freeze of `bucket` in all local partitions, and reports the state of this
/// datacenter. The coordinator calls it in its own datacenter, and the other members call it at the coordinator's
/// request (freeze-bucket-everywhere).
///
/// # Errors
/// `Busy`, `Unavailable`. Partitions that were frozen before the failure stay frozen until their freeze is lifted.
#[boxed]
pub async fn freeze_bucket(
    meta: &Meta,
    datacenter: DatacenterId,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    step: WriteFreezeStep,
) -> Result<WriteFreezeReport, ObjectError> {
    let objects = meta.partitions().filter(|partition| !partition.is_catalog());
    let steps = try_join_all(objects.map(|partition| take_step(meta, partition, bucket, attempt, step)));
    within(WRITE_FREEZE_WAIT, "the partitions here took too long to freeze the bucket", steps)
        .await?
        .map_err(meta_error)?;
    let empty = is_empty(meta, bucket).await?;
    let (mut positions, mut applied) = (Vec::new(), Vec::new());
    // No mutation of the bucket can follow the write freeze. So the log positions that are read now cover all mutations
    // of the bucket.
    for partition in meta.partitions() {
        let logs = (query::Head { own: datacenter }, query::AllApplied {});
        let (head, cursors) = meta.query(partition, logs).await.map_err(meta_error)?;
        positions.push(WriteFreezePosition::new(partition, head));
        for (origin, cursor) in cursors {
            applied.push((origin, WriteFreezePosition::new(partition, cursor.position)));
        }
    }
    Ok(WriteFreezeReport { datacenter, empty, positions, applied })
}

pub(super) async fn take_step(
    meta: &Meta,
    partition: PartitionId,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    step: WriteFreezeStep,
) -> Result<(), meridian_partitions::MetaError> {
    match step {
        WriteFreezeStep::Raise => meta.write_freeze(partition, bucket, attempt, true).await,
        WriteFreezeStep::Lift => meta.write_freeze(partition, bucket, attempt, false).await,
        WriteFreezeStep::Settle(home) => meta.settle(partition, bucket, attempt, home).await,
    }
}

/// Whether no object of a bucket is visible here.
pub(super) async fn is_empty(meta: &Meta, bucket: BucketId) -> Result<bool, ObjectError> {
    let partitions = meta.partitions().filter(|partition| !partition.is_catalog());
    let empty = try_join_all(partitions.map(|partition| meta.query(partition, query::BucketIsEmpty { bucket })));
    Ok(!empty.await.map_err(meta_error)?.contains(&false))
}

async fn within<T>(wait: Duration, slow: &str, work: impl Future<Output = T>) -> Result<T, ObjectError> {
    tokio::time::timeout(wait, work).await.map_err(|_| ObjectError::unavailable(slow))
}

/// Returns the outcome of an attempt that this datacenter coordinated. The result reflects everything that the local
/// catalog has committed.
///
/// # Errors
/// `Unavailable`: the outcome is unknown, so the write freezes of the attempt must stay.
#[boxed]
pub async fn write_freeze_outcome(
    meta: &Meta,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
) -> Result<WriteFreezeOutcome, ObjectError> {
    let reading = meta.query(PartitionId::CATALOG, query::FreezeOutcome { bucket, attempt });
    within(OUTCOME_WAIT, "the catalog does not respond to reads", reading).await?.map_err(meta_error)
}

/// Coordinates one attempt to get all members to agree on a change of a bucket. A node runs at most one attempt per
/// bucket.
pub(super) struct WriteFreezeCoordinator {
    buckets: Buckets,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    /// The unreachable datacenters that a takeover leaves out.
    without: BTreeSet<DatacenterId>,
}

impl Drop for WriteFreezeCoordinator {
    fn drop(&mut self) {
        self.buckets.node.write_freezing.lock().remove(&self.bucket);
    }
}

impl WriteFreezeCoordinator {
    /// Starts an attempt. Returns `None` while another attempt for the bucket is in progress on this node.
    pub(super) fn start(buckets: &Buckets, bucket: BucketId) -> Option<Self> {
        let attempt =
            WriteFreezeAttempt { datacenter: buckets.rows.datacenter(), attempt: name_of(buckets.node.control.node()) };
        let mut under_way = buckets.node.write_freezing.lock();
        if under_way.contains_key(&bucket) {
            return None;
        }
        under_way.insert(bucket, attempt);
        Some(Self { buckets: buckets.clone(), bucket, attempt, without: BTreeSet::new() })
    }

    /// Leaves `old_home` out of this attempt, unless all members complete a step without effect within `wait`.
    /// Returns whether it is left out. Call it before `hold`.
    pub(super) async fn leave_out_if_silent(&mut self, old_home: DatacenterId, wait: Duration) -> bool {
        let probe = tokio::time::timeout(wait, self.step_elsewhere(WriteFreezeStep::Lift)).await;
        self.without.extend((!matches!(probe, Ok(Ok(_)))).then_some(old_home));
        !self.without.is_empty()
    }

    /// Call it before `hold`.
    pub(super) fn leave_out(&mut self, silent: BTreeSet<DatacenterId>) {
        self.without = silent;
    }

    async fn step_elsewhere(&self, step: WriteFreezeStep) -> Result<Vec<WriteFreezeReport>, ObjectError> {
        let others = self.buckets.rows.others().write_freeze(self.bucket, self.attempt, step, &self.without);
        let slow = "the other datacenters took too long to freeze the bucket";
        within(WRITE_FREEZE_WAIT, slow, others).await?.map_err(|error| ObjectError::unavailable(error.to_string()))
    }

    /// Freezes the bucket in the local catalog. Call it only once, and before any other member is contacted.
    pub(super) async fn hold(&self) -> Result<(), ObjectError> {
        let catalog = self.buckets.rows.meta().write_freeze(PartitionId::CATALOG, self.bucket, self.attempt, true);
        within(WRITE_FREEZE_WAIT, "the catalog here took too long to freeze the bucket", catalog)
            .await?
            .map_err(meta_error)
    }

    pub(super) async fn raise_here(&self) -> Result<WriteFreezeReport, ObjectError> {
        step_here(&self.buckets, self.bucket, self.attempt, WriteFreezeStep::Raise).await
    }

    pub(super) async fn raise_elsewhere(&self) -> Result<Vec<WriteFreezeReport>, ObjectError> {
        self.step_elsewhere(WriteFreezeStep::Raise).await
    }

    /// Freezes the bucket in all members, and returns their reports, including the report of this datacenter.
    pub(super) async fn raise(&self) -> Result<Vec<WriteFreezeReport>, ObjectError> {
        let here = self.raise_here().await?;
        let mut reports = self.raise_elsewhere().await?;
        reports.push(here);
        Ok(reports)
    }

    /// Commits the agreed change in the catalog, if this attempt still holds its write freeze.
    pub(super) async fn commit(&self, operation: BucketOperation) -> Proposed {
        self.commit_after(operation, Timestamp::ZERO).await
    }

    /// Like `commit`, with a stamp above `seen`.
    pub(super) async fn commit_after(&self, operation: BucketOperation, seen: Timestamp) -> Proposed {
        let draft = Draft::under_write_freeze(operation, self.bucket, self.attempt);
        // Tests can stop the node here: all members are frozen, and nothing is decided yet.
        stop_point("bucket-agreed").await;
        let proposed = self.buckets.rows.propose(PartitionId::CATALOG, draft, seen).await;
        // Tests can stop the node here: the outcome is decided, but not reported yet.
        stop_point("bucket-decided").await;
        proposed
    }

    /// Waits until this datacenter has applied the logs of the other members up to their write freezes. Only the
    /// partitions that `needed` selects are awaited.
    pub(super) async fn await_logs(
        &self,
        reports: &[WriteFreezeReport],
        needed: impl Fn(PartitionId) -> bool,
        deadline: Instant,
    ) -> Result<(), ObjectError> {
        let mut advanced = self.buckets.rows.meta().advanced();
        let others = reports.iter().filter(|report| report.datacenter != self.buckets.rows.datacenter());
        let ends = others.flat_map(|report| report.positions.iter().map(|position| (report.datacenter, *position)));
        let ends: Vec<_> = ends.filter(|(_, position)| needed(position.partition)).collect();
        for (datacenter, position) in ends {
            loop {
                advanced.mark_unchanged();
                let applied =
                    self.buckets.rows.query(position.partition, query::Applied { origin: datacenter }).await?.position;
                if OriginCursor::from(applied) >= position.cursor() {
                    break;
                }
                if !matches!(tokio::time::timeout_at(deadline, advanced.changed()).await, Ok(Ok(()))) {
                    let reason =
                        format!("the log of datacenter {datacenter} up to its write freeze has not arrived here yet");
                    return Err(ObjectError::unavailable(reason));
                }
            }
        }
        Ok(())
    }

    /// Ends the attempt, whatever its outcome. After this call the attempt can't commit. Lifts the attempt's write
    /// freezes everywhere, and copies the bucket's home from the catalog to every partition. The write freezes of a
    /// deleted bucket stay.
    ///
    /// # Errors
    /// `Unavailable`: an unreachable member stays frozen until it has queried the outcome itself.
    pub(super) async fn end(&self) -> Result<WriteFreezeOutcome, ObjectError> {
        let Self { buckets, bucket, attempt, .. } = self;
        buckets.rows.meta().write_freeze(PartitionId::CATALOG, *bucket, *attempt, false).await.map_err(meta_error)?;
        let outcome = query::FreezeOutcome { bucket: *bucket, attempt: *attempt };
        // The outcome may reveal a commit whose response was lost, so add the catalog's state to the causal token,
        // which records what the client has seen.
        let outcome = buckets.rows.query_noted(PartitionId::CATALOG, outcome).await?;
        if let WriteFreezeOutcome::Over { home } = outcome {
            let step = lifting(home);
            let here = step_here(buckets, *bucket, *attempt, step).await;
            self.step_elsewhere(step).await?;
            here?;
        }
        Ok(outcome)
    }

    /// Calls `end` after a failed agreement. If `end` fails, the error is only logged, because unreachable members
    /// later query the outcome themselves. Returns the outcome, or `None` if `end` failed.
    pub(super) async fn give_up(&self) -> Option<WriteFreezeOutcome> {
        match self.end().await {
            Ok(outcome) => Some(outcome),
            Err(error) => {
                tracing::info!(bucket = %self.bucket, %error, "a write freeze could not be lifted everywhere yet");
                None
            }
        }
    }
}

/// Creates a name for an attempt. The name begins with the id of the coordinating node, so that this node recognises
/// its abandoned attempts after a restart.
fn name_of(node: NodeId) -> RequestId {
    let RequestId(mut name) = entropy::request_id();
    name[..4].copy_from_slice(&node.0.to_be_bytes());
    RequestId(name)
}

/// Whether an attempt was led by this node.
pub(super) fn is_led_by(attempt: &WriteFreezeAttempt, node: NodeId) -> bool {
    attempt.attempt.0[..4] == node.0.to_be_bytes()
}

/// The step that lifts the write freeze of an attempt that is over.
pub(super) fn lifting(home: Option<BucketHome>) -> WriteFreezeStep {
    home.map_or(WriteFreezeStep::Lift, WriteFreezeStep::Settle)
}

async fn step_here(
    buckets: &Buckets,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    step: WriteFreezeStep,
) -> Result<WriteFreezeReport, ObjectError> {
    freeze_bucket(buckets.rows.meta(), buckets.rows.datacenter(), bucket, attempt, step).await
}
