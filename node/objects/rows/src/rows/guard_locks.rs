//! Makes a partition record who has set a lock, before it stores its first lock (locks-outlive-unseen-removals).
//!
//! Replication switches this on in every partition a few seconds after all datacenters have reached the feature level.
//! A new cluster serves clients before that, and its first locks must be protected like all others.
//!
//! Invariant: a lock is stored without this protection only in a cluster of one datacenter.

use std::time::Duration;

use meridian_env::entropy;
use meridian_index::{Change, GUARD_LOCKS_LEVEL, ImportOperation, ObjectOperation, Operation, UploadOperation, query};
use meridian_types::{PartitionId, Timestamp};
use tokio::time::Instant;

use super::Rows;
use super::propose::PROPOSE_WAIT;
use crate::error::{ObjectError, meta_error};

/// How long a node waits to learn the feature levels of the other datacenters. It waits only once, because a datacenter
/// with an older release must not delay every lock.
const LEVEL_WAIT_MAX: Duration = Duration::from_secs(10);
const LEVEL_PAUSE: Duration = Duration::from_millis(50);
/// The confirmed time may be this far behind a correct wall clock, because of skew and the delay of links.
const UNCONFIRMED_MS_MAX: u64 = 5_000;
const UNKNOWN_LEVEL: &str = "a datacenter has not been reached since the cluster was created or upgraded, so the \
    change might not hold there; retry when `meridian replication status` shows all datacenters";
const OLDER_RELEASE: &str = "some nodes run an older release, with which another datacenter could remove a locked \
    version; finish the upgrade of all datacenters, and retry";

/// Whether an operation sets or lifts a lock.
pub(super) fn changes_locks(operation: &Operation) -> bool {
    match operation {
        Operation::Object(ObjectOperation::Put { body, .. }) => body.attributes.has_lock(),
        Operation::Object(ObjectOperation::Edit(edit)) => edit.body.attributes.has_lock(),
        Operation::Import(ImportOperation::Put { body, .. }) => {
            body.as_ref().is_some_and(|body| body.attributes.has_lock())
        }
        Operation::Restore(step) => step.write().is_some_and(|write| write.retention.is_some()),
        Operation::Upload(UploadOperation::Create { attributes, .. }) => attributes.has_lock(),
        Operation::Object(ObjectOperation::Annotate { change, .. }) => {
            matches!(change, Change::Retention(_) | Change::LegalHold(_))
        }
        _ => false,
    }
}

impl Rows {
    /// Whether the wall clock is ahead of the time that another datacenter has confirmed (time-needs-a-witness).
    pub(super) fn is_time_in_doubt(&self) -> bool {
        self.now_unix_ms() > self.trusted_unix_ms() + UNCONFIRMED_MS_MAX
    }

    /// Whether a lock forbids the operation at the confirmed time. The partition judges by the stamp of the
    /// operation, which is too late if all clocks of the datacenter are ahead.
    pub(super) async fn is_still_locked(&self, operation: &Operation) -> Result<bool, ObjectError> {
        let Some((bucket, key, version)) = operation.endangered_version() else { return Ok(false) };
        let row = self.row(bucket, key, version.map_or(query::Which::Current, query::Which::Version)).await?;
        Ok(row.is_some_and(|row| operation.is_locked_at(&row, self.trusted_unix_ms())))
    }

    /// Fails with `Unavailable` unless a lock in this partition would hold in all datacenters.
    pub(super) async fn admit_lock(&self, partition: PartitionId) -> Result<(), ObjectError> {
        match self.guard_locks(partition).await? || self.node.others.others_count() == 0 {
            true => Ok(()),
            false => Err(ObjectError::unavailable(OLDER_RELEASE.to_owned())),
        }
    }

    /// Proposes `Operation::GuardLocks` if the partition has not applied it and all datacenters understand it.
    /// Returns whether the partition now guards its locks.
    ///
    /// # Errors
    /// `Unavailable` or `Busy` if the partition can't be read or written, or if the level of a datacenter is unknown.
    pub async fn guard_locks(&self, partition: PartitionId) -> Result<bool, ObjectError> {
        if self.query(partition, query::GuardsLocks {}).await? {
            return Ok(true);
        }
        while self.node.others.feature_level() < GUARD_LOCKS_LEVEL {
            if Instant::now() >= *self.node.level_deadline.get_or_init(|| Instant::now() + LEVEL_WAIT_MAX) {
                let has_older_release = self.node.others.is_known_below(GUARD_LOCKS_LEVEL);
                return if has_older_release {
                    Ok(false)
                } else {
                    Err(ObjectError::unavailable(UNKNOWN_LEVEL.to_owned()))
                };
            }
            tokio::time::sleep(LEVEL_PAUSE).await;
        }
        let proposal = self.node.meta.propose(partition, entropy::request_id(), Operation::GuardLocks, Timestamp::ZERO);
        match tokio::time::timeout(PROPOSE_WAIT, proposal).await {
            Ok(outcome) => outcome.map(|_| true).map_err(meta_error),
            Err(_) => Err(ObjectError::unavailable(format!("partition {partition} does not respond to writes"))),
        }
    }
}
