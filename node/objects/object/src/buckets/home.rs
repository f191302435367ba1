//! The home of a bucket: the only datacenter that accepts writes to the bucket. With a home, all writes have one order
//! across the cluster (home-takes-all-writes).
//!
//! A home is set, moved or removed by a two-phase agreement of all datacenters, like a bucket deletion
//! (freeze-bucket-everywhere). First the bucket's writes are frozen everywhere, and the new home applies all earlier
//! writes. Then the change is committed in the catalog, the partition that stores the settings of buckets. Finally,
//! every partition records the new home and unfreezes the bucket (lifts the *write freeze*), both in one raft entry. A
//! partition uses only its own record of the home, so a stale catalog can't make a node accept a write. The gateways
//! use the catalog's setting to forward writes.
//!
//! Invariants: if a bucket has a home, at most one datacenter accepts writes to the bucket. The home can't change while
//! a datacenter is unreachable. The module `takeover` makes the only exception to both. Creating a bucket and setting
//! its initial home are one atomic step.

use std::sync::Arc;
use std::time::Duration;

use meridian_boxed::boxed;
use meridian_index::{
    BucketOperation, BucketOutcome, BucketRow, BucketSettings, Capability, Outcome, SettingChange, next_bucket_id,
    queries, query,
};
use meridian_replicator::OriginCursor;
use meridian_rows::{ObjectError, WriteFreezeReport, refusal, require, unexpected};
use meridian_types::{BucketId, BucketName, DatacenterId, PartitionId, Timestamp};
use tokio::time::Instant;

use super::takeover::LeftOut;
use super::write_freezing::{LAGGING_RETRY_DELAY, LOGS_WAIT, WriteFreezeCoordinator};
use super::{Buckets, CreateBucketOutcome};

/// How long to keep trying to notify the other datacenters of a committed change, and the delay between the tries.
const LIFT_WAIT: Duration = Duration::from_secs(10);
const LIFT_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The name of the argument that sets a bucket's home, as it appears in errors.
const ARGUMENT: &str = "home";
/// The value of that argument that means "no home".
const NONE: &str = "none";

impl Buckets {
    /// The home datacenter with this name; the name `none` means no home.
    ///
    /// # Errors
    /// `InvalidArgument` with the valid names.
    pub fn home_named(&self, name: &str) -> Result<Option<DatacenterId>, ObjectError> {
        if name == NONE {
            return Ok(None);
        }
        if let Some(id) = self.rows.datacenter_named(name) {
            return Ok(Some(id));
        }
        let members = self.rows.members();
        let names: Vec<&str> = members.iter().map(|(_, known)| known.as_str()).collect();
        let reason = format!("{name:?} is not a known datacenter: use one of {}, or {NONE}", names.join(", "));
        Err(ObjectError::InvalidArgument { argument: ARGUMENT, reason })
    }

    /// The name of a bucket's home, if it has one.
    pub fn home_of(&self, bucket: &BucketRow) -> Option<String> {
        bucket.settings.home.map(|home| self.rows.name_of(home))
    }

    /// The bucket's home, if that is another datacenter. Uses only this node's state, and sends no request.
    pub fn home_elsewhere(&self, bucket: &BucketName) -> Option<DatacenterId> {
        self.last_known_bucket(bucket)?.settings.home.filter(|home| *home != self.rows.datacenter())
    }

    /// The active bucket in this node's replica of the catalog, which may lag.
    pub fn last_known_bucket(&self, bucket: &BucketName) -> Option<Arc<BucketRow>> {
        // The cache stores each row with the catalog's applied log position (`applied`). Read that position before the
        // row, as in `bucket_row`, so that the row is never older than the position. This read is not added to the
        // causal token, which records the writes that the client has seen: if the request is forwarded, its response
        // contains a token from the home.
        let applied = self.rows.meta().applied(PartitionId::CATALOG).ok()?;
        let row = match self.node.cache.get(applied, bucket) {
            Some(row) => row,
            None => {
                let view = self.rows.meta().local_view(PartitionId::CATALOG).ok()?;
                let row = Arc::new(queries::bucket(&view, bucket).ok()?.filter(BucketRow::is_active)?);
                self.node.cache.remember(applied, &row);
                row
            }
        };
        Some(row)
    }

    /// Makes `home` the only datacenter that accepts a bucket's writes. If `home` is `None`, all datacenters accept
    /// them.
    ///
    /// # Errors
    /// `NoSuchBucket`; `BucketBeingDeleted` when the bucket is being deleted or its home is already moving;
    /// `Unavailable` naming an unreachable datacenter. After `Unavailable`, the home is unchanged, unless the error
    /// says that the change is committed.
    #[boxed]
    pub async fn set_home(&self, name: &BucketName, home: Option<DatacenterId>) -> Result<Arc<BucketRow>, ObjectError> {
        let row = self.bucket_row_linearizable(name).await?;
        if home.is_none() && row.home().is_none() {
            return Ok(row); // the bucket never had a home
        }
        require(&row, Capability::Home)?;
        self.check_home(Self::default_class(&row), home).await?;
        if home.is_none() {
            self.keep_home_deciding(&row).await?;
        }
        let change = BucketOperation::Change { bucket: row.id, change: SettingChange::Home(home) };
        self.agree_on_home(name, row.id, home, change).await?;
        self.bucket_row_linearizable(name).await
    }

    /// Creates a bucket with a home. The home applies even to the first write.
    pub(super) async fn create_bucket_at_home(
        &self,
        name: &BucketName,
        settings: BucketSettings,
        owner: &str,
    ) -> Result<CreateBucketOutcome, ObjectError> {
        let before = match self.rows.query(PartitionId::CATALOG, query::Bucket { name: name.clone() }).await? {
            Some(bucket) if bucket.is_active() => {
                return Ok(CreateBucketOutcome { bucket: Arc::new(bucket), existed: true });
            }
            deleted => deleted,
        };
        self.check_home(settings.document(meridian_index::DocumentKind::StorageClass), settings.home).await?;
        let (id, home) =
            (next_bucket_id(name, before.as_ref(), owner, self.rows.meta().feature_level()), settings.home);
        let create = BucketOperation::Create { name: name.clone(), settings, owner: owner.to_owned() };
        let existed = match self.agree_on_home(name, id, home, create).await? {
            Outcome::Bucket(BucketOutcome::Created { existed, .. }) => existed,
            outcome => return Err(unexpected("a creation", &outcome)),
        };
        let bucket = self.bucket_row_linearizable(name).await?;
        Ok(CreateBucketOutcome { existed: existed || bucket.id != id, bucket })
    }

    /// Freezes the bucket everywhere, commits `change` in the catalog, and then records the new home in every
    /// partition, which lifts the write freezes. This completes even if the client disconnects.
    async fn agree_on_home(
        &self,
        name: &BucketName,
        bucket: BucketId,
        home: Option<DatacenterId>,
        change: BucketOperation,
    ) -> Result<Outcome, ObjectError> {
        let Some(write_freezing) = WriteFreezeCoordinator::start(self, bucket) else {
            return Err(ObjectError::BucketBeingDeleted(name.clone()));
        };
        self.run_move(write_freezing, (name, bucket), home, change, None).await
    }

    /// `left_out` is the old home, if it takes no part.
    pub(super) async fn run_move(
        &self,
        write_freezing: WriteFreezeCoordinator,
        (name, bucket): (&BucketName, BucketId),
        home: Option<DatacenterId>,
        change: BucketOperation,
        left_out: Option<LeftOut>,
    ) -> Result<Outcome, ObjectError> {
        let (name, buckets) = (name.clone(), self.clone());
        let work = async move {
            let agreed = async {
                agree(&write_freezing, home).await?;
                let Some(left_out) = left_out else { return Ok(Timestamp::ZERO) };
                buckets.prepare_takeover(bucket, left_out).await
            };
            let seen = match agreed.await {
                Ok(seen) => seen,
                Err(error) => {
                    write_freezing.give_up().await;
                    return Err(error);
                }
            };
            let outcome = match write_freezing.commit_after(change, seen).await.outcome {
                Ok(outcome @ Outcome::Bucket(BucketOutcome::Updated | BucketOutcome::Created { .. })) => outcome,
                Ok(outcome) => {
                    write_freezing.give_up().await;
                    return Err(refusal(&outcome, &name).unwrap_or_else(|| unexpected("a move", &outcome)));
                }
                Err(error) => {
                    // The commit may have succeeded anyway. In that case `give_up` sends the new home to every
                    // partition.
                    write_freezing.give_up().await;
                    return Err(error);
                }
            };
            release_everywhere(&write_freezing).await?;
            Ok(outcome)
        };
        // Run in a separate task, so that a client disconnect can't cancel it and leave the bucket frozen.
        meridian_env::spawn(work)
            .await
            .unwrap_or_else(|error| Err(ObjectError::Storage(format!("a move ended early: {error}"))))
    }
}

/// The first phase: `Ok` when the bucket is frozen in every member datacenter, and the new home has all earlier writes.
async fn agree(write_freezing: &WriteFreezeCoordinator, home: Option<DatacenterId>) -> Result<(), ObjectError> {
    write_freezing.hold().await?;
    let deadline = Instant::now() + LOGS_WAIT;
    loop {
        let reports = write_freezing.raise().await?;
        let Some((behind, origin)) = home.and_then(|home| Some((home, first_missing_at(&reports, home)?))) else {
            // Wait until the catalog logs of the other members are applied here. This change then gets a later stamp
            // than the earlier changes in those logs.
            return write_freezing.await_logs(&reports, PartitionId::is_catalog, deadline).await;
        };
        if Instant::now() >= deadline {
            let reason = format!(
                "the new home, datacenter {behind}, has not applied all writes of datacenter {origin} yet; the home \
                 is unchanged: wait until it has caught up, and try again"
            );
            return Err(ObjectError::unavailable(reason));
        }
        tokio::time::sleep(LAGGING_RETRY_DELAY).await;
    }
}

/// The last phase: every partition records the home. In an unreachable member, the bucket stays frozen. That member
/// accepts no writes to the bucket until it has queried the outcome of the change.
async fn release_everywhere(write_freezing: &WriteFreezeCoordinator) -> Result<(), ObjectError> {
    let deadline = Instant::now() + LIFT_WAIT;
    loop {
        let Err(error) = write_freezing.end().await else { return Ok(()) };
        if Instant::now() >= deadline {
            let reason = format!(
                "the change is committed, but a datacenter could not be reached. That datacenter refuses the bucket's \
                 writes until it can reach this datacenter: {error}"
            );
            return Err(ObjectError::unavailable(reason));
        }
        tokio::time::sleep(LIFT_RETRY_DELAY).await;
    }
}

/// Checks whether `datacenter` has applied all writes that the other members made before their write freezes. Returns
/// the first member whose writes are still missing there. If `reports` contains no report from `datacenter`, returns
/// `datacenter` itself.
fn first_missing_at(reports: &[WriteFreezeReport], datacenter: DatacenterId) -> Option<DatacenterId> {
    let Some(there) = reports.iter().find(|report| report.datacenter == datacenter) else { return Some(datacenter) };
    let applied = |origin: DatacenterId, partition: PartitionId| {
        let found = there.applied.iter().find(|(of, position)| *of == origin && position.partition == partition);
        found.map_or(OriginCursor::ZERO, |(_, position)| position.cursor())
    };
    let others = reports.iter().filter(|report| report.datacenter != datacenter);
    let mut missing = others
        .filter(|report| report.positions.iter().any(|end| applied(report.datacenter, end.partition) < end.cursor()));
    missing.next().map(|report| report.datacenter)
}
