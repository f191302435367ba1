//! Deletes one object, or many objects in one request.
//!
//! Invariants: each key is a separate mutation, with its own request id. A delete leaves a tombstone even if there is
//! no object, because another datacenter's write may be in transit.

use std::time::Duration;

use futures::{StreamExt, stream};
use meridian_boxed::boxed;
use meridian_index::{
    BucketRow, Capability, Condition, ImportOperation, ObjectOperation, ObjectOutcome, Operation, Outcome, Refusal,
    VersionId, VersionMode,
};
use meridian_rows::{FailedCondition, ObjectError, VersionName, refusal, unexpected};
use meridian_types::{BucketName, FeatureLevel, ObjectKey, PartitionId, Stamp, Timestamp};

use super::Objects;
use super::version::shown_version;
use crate::quotas::Addition;

/// The maximum number of keys in one DeleteObjects request, as in S3.
pub const DELETES_IN_REQUEST_MAX: usize = 1000;
/// The maximum number of deletes that one request proposes concurrently. Concurrent deletes share raft entries.
const DELETES_IN_FLIGHT_MAX: usize = 128;
/// A version id that is further ahead of this node's clock counts as invented.
const VERSION_AHEAD_MS_MAX: u64 = 5_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteOutcome {
    pub stamp: Stamp,
    /// Whether a visible object existed before the delete. Deleting a missing object succeeds too.
    pub existed: bool,
    /// The delete marker that was created, or the version that was removed; none in a bucket without versions.
    pub version: Option<VersionId>,
    /// Whether `version` is a delete marker.
    pub marker: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteItem {
    pub key: ObjectKey,
    /// Removes this version permanently. `None` deletes the current object, and leaves a marker in a bucket with
    /// versions.
    pub version: Option<VersionName>,
    pub condition: Condition,
    /// Allows removing an object that has a retention in GOVERNANCE mode.
    pub bypass_governance: bool,
}

impl Objects {
    /// # Errors
    /// `NoSuchBucket`, `BucketFrozen`, `PreconditionFailed`, `Locked`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn delete(&self, bucket: &BucketName, item: DeleteItem) -> Result<DeleteOutcome, ObjectError> {
        let row = self.bucket_for_write(bucket, Capability::Write).await?;
        self.delete_object(&row, item).await
    }

    /// Deletes up to `DELETES_IN_REQUEST_MAX` keys, each separately: one result per item, in order.
    ///
    /// # Errors
    /// `NoSuchBucket`, or `InvalidArgument` for too many keys. The failure of a single key is reported in that key's
    /// result.
    #[boxed]
    pub async fn delete_many(
        &self,
        bucket: &BucketName,
        items: Vec<DeleteItem>,
    ) -> Result<Vec<Result<DeleteOutcome, ObjectError>>, ObjectError> {
        if items.len() > DELETES_IN_REQUEST_MAX {
            let reason = format!("{} keys exceed the limit of {DELETES_IN_REQUEST_MAX}", items.len());
            return Err(ObjectError::InvalidArgument { argument: "Delete", reason });
        }
        let row = self.bucket_for_write(bucket, Capability::Write).await?;
        let row = &row;
        let deletes = items.into_iter().map(|item| self.delete_object(row, item));
        Ok(stream::iter(deletes).buffered(DELETES_IN_FLIGHT_MAX).collect().await)
    }

    /// Removes a version that another datacenter has `written`, even if it is still in transit. The partition leaves a
    /// tombstone for such a version only if the removal has the greater stamp.
    async fn remove_foreign(
        &self,
        partition: PartitionId,
        removal: Operation,
        written: Timestamp,
    ) -> Result<Outcome, ObjectError> {
        let outcome = self.rows.propose(partition, removal.clone(), Timestamp::ZERO).await.outcome?;
        let is_absent =
            matches!(outcome, Outcome::Object(ObjectOutcome::Deleted { existed: false, marker: false, .. }));
        let ahead_ms = written.unix_ms().saturating_sub(self.rows.wall().unix_ms());
        let Operation::Object(ObjectOperation::DeleteVersion { condition: Condition::None, .. }) = &removal else {
            return Ok(outcome);
        };
        if !is_absent || ahead_ms > VERSION_AHEAD_MS_MAX {
            return Ok(outcome);
        }
        // The id comes from a client, so it must not push the clock ahead.
        tokio::time::sleep(Duration::from_millis(ahead_ms)).await;
        self.rows.propose(partition, removal, written).await.outcome
    }

    async fn delete_object(&self, bucket: &BucketRow, item: DeleteItem) -> Result<DeleteOutcome, ObjectError> {
        let DeleteItem { key, version, condition, bypass_governance } = item;
        // Some clients send this with every delete, so it is dropped and not refused.
        let bypass_governance = bypass_governance && self.buckets.check_retention(bucket, None).is_ok();
        self.check_key(bucket, &key)?;
        // In a cloud drive or a fork, the removal of the only version may need a marker too, which clients never see.
        let hides_markers = bucket.settings.hides_markers();
        let version = version.filter(|version| !hides_markers || *version != VersionName::Own(VersionId::Null));
        let partition = self.rows.partition(bucket.id, &key);
        if version.is_some() || condition != Condition::None {
            self.prepare_write((bucket, &key, version.as_ref())).await?;
        }
        let version = match version {
            Some(VersionName::Own(version)) => Some(version),
            Some(named) => {
                let Some(found) = self.rows.version(bucket.id, &key, &named).await? else {
                    // Deleting a version that does not exist succeeds, for imported version ids as for native ones.
                    let stamp = Stamp::new(Timestamp::ZERO, self.rows.datacenter());
                    return Ok(DeleteOutcome { stamp, existed: false, version: None, marker: false });
                };
                Some(found.version)
            }
            None => None,
        };
        if version.is_none()
            && bucket.settings.version_mode_of(&key) != VersionMode::Null
            && !bucket.kind().traits().has_source
        {
            self.parts.quotas.check_quota(bucket, &key, Addition::Marker).await?;
        }
        let (mode, bucket_id) = (self.removal_mode(bucket, &key).await?, bucket.id);
        // In a cache, a derived delete could lose against an eviction. A virtual disk has its own order.
        let follows_match = condition != Condition::None
            && !bucket.kind().traits().is_cache
            && bucket.kind().supports(Capability::Decider)
            && self.rows.meta().feature_level() > FeatureLevel::FIRST;
        let condition = self.condition(bucket, &key, condition).await?;
        let operation = match version {
            None if follows_match => {
                Operation::Object(ObjectOperation::DeleteMatched { bucket: bucket_id, key, mode, condition })
            }
            None => Operation::Object(ObjectOperation::Delete { bucket: bucket_id, key, mode, condition }),
            // This operation prevents the import from copying the version again when it next scans the source store.
            Some(version)
                if bucket.kind().traits().has_source && (version == VersionId::Null || version.is_imported()) =>
            {
                Operation::Import(ImportOperation::Remove {
                    bucket: bucket_id,
                    key,
                    version,
                    condition,
                    bypass_governance,
                })
            }
            Some(version) => Operation::Object(ObjectOperation::DeleteVersion {
                bucket: bucket_id,
                key,
                version,
                condition,
                bypass_governance,
            }),
        };
        let outcome = match version {
            Some(id @ VersionId::Stamp(written))
                if written.datacenter != self.rows.datacenter() && !id.is_imported() =>
            {
                Box::pin(self.remove_foreign(partition, operation, written.timestamp)).await?
            }
            _ => {
                let (draft, seen) = self.client_draft(operation)?;
                self.rows.propose(partition, draft, seen).await.outcome?
            }
        };
        match outcome {
            Outcome::Object(ObjectOutcome::Deleted { stamp, existed, version, marker }) => {
                let version = version.and_then(|version| shown_version(bucket, version));
                Ok(DeleteOutcome { stamp, existed, version, marker: marker && !hides_markers })
            }
            Outcome::Refused(Refusal::NoSuchVersion) => {
                let stamp = Stamp::new(Timestamp::ZERO, self.rows.datacenter());
                Ok(DeleteOutcome { stamp, existed: false, version: None, marker: false })
            }
            Outcome::Refused(Refusal::PreconditionFailed) => {
                Err(ObjectError::PreconditionFailed(FailedCondition::IfMatch))
            }
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a delete", &outcome))),
        }
    }
}
