//! Changes the metadata of a stored version: its tags, locks, ACL or user metadata. The version's bytes, ETag and
//! modification time do not change.
//!
//! Invariants: a change is one mutation of the key's partition. The gateway checks the client's permission. The index
//! state machine (`apply`) decides whether the object's locks allow the change.

use meridian_boxed::boxed;
use meridian_index::{
    Attributes, BucketRow, Capability, Change, Condition, ObjectOperation, ObjectOutcome, Outcome, Refusal, VersionId,
    Wanted,
};
use meridian_rows::{ObjectError, VersionName, expiry_in, refusal, unexpected};
use meridian_types::limits::OBJECT_SIZE_MAX;
use meridian_types::{BucketName, ObjectKey, Timestamp};

use super::copy::{CopyRequest, CopySource, Directive};
use super::edit::Edits;
use super::head::ObjectInfo;
use super::put::PutOutcome;
use super::version::shown_version;
use crate::encryption::RequestedEncryption;
use crate::precondition::Preconditions;

/// How often a change is tried while other requests replace the object between its check and its commit.
const ATTEMPTS_MAX: u32 = 10;

#[derive(Debug, Clone)]
pub struct ChangeRequest {
    pub bucket: BucketName,
    pub key: ObjectKey,
    /// `None` selects the current version.
    pub version: Option<VersionName>,
    pub change: Change,
    /// Allows weakening a retention whose mode is GOVERNANCE.
    pub bypass_governance: bool,
}

/// The version that a change has changed or written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeOutcome {
    /// `None` in a bucket that never had versioning.
    pub version: Option<VersionId>,
    /// Without quotes.
    pub etag: String,
    pub last_modified_unix_ms: u64,
}

impl Edits<'_> {
    /// Applies the change. Returns the id of the changed version if the bucket has versioning. A change of the
    /// user metadata writes a new version instead, and applies only to the current one, if the bucket has object lock
    /// or if the time to live changes.
    ///
    /// # Errors
    /// `NoSuchBucket`, `NoSuchKey`, `NoSuchVersion`, `DeleteMarker`, `Locked`, `Busy`, `Unavailable`.
    pub async fn change(&self, request: ChangeRequest) -> Result<Option<VersionId>, ObjectError> {
        Ok(self.change_if(request, &Preconditions::default()).await?.version)
    }

    /// Like `change`, with conditions. Only the version that has met them is changed. The outcome has the ETag of that
    /// version or of its copy, never that of a concurrent write.
    ///
    /// # Errors
    /// Those of `change`; `PreconditionFailed`.
    #[boxed]
    pub async fn change_if(
        &self,
        request: ChangeRequest,
        preconditions: &Preconditions,
    ) -> Result<ChangeOutcome, ObjectError> {
        let what = match request.change {
            Change::Tags(_) => Capability::ObjectTags,
            Change::Acl(_) => Capability::ChangeAcl,
            Change::Retention(_) | Change::LegalHold(_) => Capability::ObjectLock,
            Change::Metadata(_) | Change::SealedKey(_) => Capability::ChangeMetadata,
        };
        let bucket = self.objects.bucket_for_write(&request.bucket, what).await?;
        if let Change::Metadata(metadata) = &request.change {
            super::put::check_metadata(metadata)?;
        }
        self.objects.prepare_write((&bucket, &request.key, request.version.as_ref())).await?;
        for _ in 0..ATTEMPTS_MAX {
            if let Some(outcome) = self.change_once(&bucket, request.clone(), preconditions).await? {
                return Ok(outcome);
            }
        }
        Err(ObjectError::Busy("other requests keep replacing the object"))
    }

    /// Returns `None` if the object was replaced after it had been checked, or had to be copied into its fork.
    async fn change_once(
        &self,
        bucket: &BucketRow,
        request: ChangeRequest,
        preconditions: &Preconditions,
    ) -> Result<Option<ChangeOutcome>, ObjectError> {
        let ChangeRequest { key, version, change, bypass_governance, .. } = request;
        if let Change::Retention(retention) = change {
            self.objects.buckets.check_retention(bucket, retention)?;
        }
        // Read the row first, so that the error distinguishes a missing key, a missing version and a delete marker.
        let found = self.objects.row_in(bucket, &key, version.as_ref()).await?;
        let (etag, last_modified_unix_ms) = (found.info.etag.clone(), found.info.last_modified_unix_ms);
        preconditions.check_source(&etag, last_modified_unix_ms)?;
        // Reads and the lifecycle worker use the expiry time that was written with the version.
        if let Change::Metadata(metadata) = &change
            && (bucket.settings.object_lock.is_some()
                || bucket.kind().traits().is_cache
                || expiry_in(metadata) != expiry_in(&found.info.attributes.user_metadata))
        {
            let copied = Box::pin(self.copy_with_metadata(bucket, found.info, metadata.clone())).await?;
            let last_modified_unix_ms = copied.stamp.timestamp.unix_ms();
            return Ok(Some(ChangeOutcome { version: copied.version, etag: copied.etag, last_modified_unix_ms }));
        }
        if found.stored_in(bucket.id) != bucket.id {
            return self.objects.copy_up(bucket, &key).await.map(|()| None);
        }
        let (version, read) = (version.map(|_| found.info.version), found.info.stamp);
        let (partition, missing) = (self.objects.rows.partition(bucket.id, &key), key.clone());
        let was_checked =
            self.objects.rows.trace().has_authorized_reads() || *preconditions != Preconditions::default();
        let read = (was_checked && found.there.is_none()).then_some(read);
        let operation = ObjectOperation::Annotate { bucket: bucket.id, key, version, change, bypass_governance, read };
        match self.objects.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Object(ObjectOutcome::Annotated { version }) => {
                Ok(Some(ChangeOutcome { version: shown_version(bucket, version), etag, last_modified_unix_ms }))
            }
            Outcome::Refused(Refusal::PreconditionFailed) => Ok(None),
            Outcome::Refused(Refusal::NoSuchVersion) => {
                Err(ObjectError::NoSuchKey { bucket: bucket.name.clone(), key: missing })
            }
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a change", &outcome))),
        }
    }

    /// Writes a new version that differs from the current version `info` only in its user metadata and its locks. In a
    /// bucket with object lock, no version is changed in place, because another datacenter may have locked it.
    async fn copy_with_metadata(
        &self,
        bucket: &BucketRow,
        info: ObjectInfo,
        user_metadata: Vec<(String, String)>,
    ) -> Result<PutOutcome, ObjectError> {
        let encryption = RequestedEncryption::like(info.attributes.encryption.as_deref())?;
        // In a cloud drive, the stamp also changes when the object is cached.
        let condition = match bucket.kind().traits().is_cache {
            true => Condition::Etag(info.etag),
            false => Condition::Matches(Wanted::stamped(info.stamp)),
        };
        let (key, preconditions) = (info.key, Preconditions::default());
        let copy = CopyRequest {
            source: CopySource { bucket: bucket.name.clone(), key: key.clone(), version: None, preconditions },
            bucket: bucket.name.clone(),
            key,
            metadata: Directive::Replace,
            tags: Directive::Replace,
            attributes: Attributes {
                user_metadata,
                retention: None,
                legal_hold: None,
                encryption: None,
                storage_class: info.written_class,
                ..info.attributes
            },
            condition,
            changes: true,
            digest: None,
        };
        Ok(self.objects.copy_up_to(OBJECT_SIZE_MAX, copy, None, encryption).await?.0)
    }
}
