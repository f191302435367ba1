//! Restores one key: with the chunks of its history row if the partition allows that, and otherwise with a copy.
//!
//! Invariants: a key can be restored any number of times, and is written at most once. Only the copies of a user's
//! restore are checked against quotas. An object
//! is not replaced by one whose bytes are missing.

use std::time::Duration;

use meridian_chunks::CopyError;
use meridian_index::{
    Attributes, BucketRow, DocumentKind, Draft, ObjectBody, ObjectOutcome, Operation, Outcome, Refusal, RestoreContent,
    RestoreJob, RestoreOperation, RestoreOutcome, RestoreWrite, VdiskPass, VdiskWriter, query,
};
use meridian_object::{Objects, invalid_request, with_default_lock};
use meridian_policy::Acl;
use meridian_rows::{ObjectError, refusal, unexpected};
use meridian_types::ObjectKey;
use tokio::sync::Semaphore;

use super::diff::{Difference, are_equivalent};

/// How many objects one restore copies at once.
const COPIES_MAX: usize = 8;
/// Unreadable bytes are tried this often, because a node may be restarting.
const ATTEMPTS_MAX: u32 = 3;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);

/// `Source` concerns one key, and `Target` the whole restore.
type Failure = CopyError<ObjectError>;

pub(super) enum KeyOutcome {
    Restored { copied_bytes: u64 },
    Deleted,
    Kept,
    Failed(String),
}

pub(super) struct KeyWriter<'w> {
    objects: &'w Objects,
    bucket: &'w BucketRow,
    job: RestoreJob,
    copies: Semaphore,
}

impl<'w> KeyWriter<'w> {
    pub(super) fn new(objects: &'w Objects, bucket: &'w BucketRow, job: RestoreJob) -> Self {
        Self { objects, bucket, job, copies: Semaphore::new(COPIES_MAX) }
    }

    /// # Errors
    /// Only those that other keys would get too.
    pub(super) async fn restore(&self, wanted: Difference) -> Result<(ObjectKey, KeyOutcome), ObjectError> {
        let mut attempts = 1;
        let outcome = loop {
            match self.attempt(&wanted).await {
                Ok(outcome) => break outcome,
                Err(CopyError::Target(error) | CopyError::Source(error @ ObjectError::Busy(_))) => return Err(error),
                Err(CopyError::Source(ObjectError::Unavailable { .. })) if attempts < ATTEMPTS_MAX => attempts += 1,
                Err(CopyError::Source(error)) => break KeyOutcome::Failed(error.to_string()),
            }
            tokio::time::sleep(ATTEMPT_PAUSE).await;
        };
        Ok((wanted.key, outcome))
    }

    async fn attempt(&self, wanted: &Difference) -> Result<KeyOutcome, Failure> {
        let (objects, key) = (self.objects, &wanted.key);
        let (outcome, done) = match wanted.from.as_ref().and_then(|row| Some((row.stamp, row.body()?))) {
            None => (self.write(wanted, RestoreContent::Absent).await?, KeyOutcome::Deleted),
            Some((stamp, body)) => {
                let (mut outcome, mut copied_bytes) = (Outcome::Refused(Refusal::NoSuchVersion), 0);
                let is_own = wanted.stored_in == self.bucket.id && stamp.datacenter == objects.datacenter();
                if is_own && objects.chunks().check_present(&body.chunks).await.is_ok() {
                    outcome = self.write(wanted, RestoreContent::Held(self.job.target.1.clone())).await?;
                }
                if outcome == Outcome::Refused(Refusal::NoSuchVersion) {
                    outcome = Box::pin(self.copy(wanted, body.clone())).await?;
                    copied_bytes =
                        if matches!(outcome, Outcome::Object(ObjectOutcome::Stored { .. })) { body.size } else { 0 };
                }
                (outcome, KeyOutcome::Restored { copied_bytes })
            }
        };
        let refused = || refusal(&outcome, &self.bucket.name).unwrap_or_else(|| unexpected("a restore", &outcome));
        match outcome {
            Outcome::Object(ObjectOutcome::Stored { .. }) => Ok(done),
            // The change may be an earlier attempt of this restore.
            Outcome::Refused(Refusal::PreconditionFailed) => {
                let now = objects.rows().row(self.bucket.id, key, query::Which::Current).await;
                let now = now.map_err(CopyError::Target)?;
                Ok(if are_equivalent(wanted.from.as_ref(), now.as_ref()) { done } else { KeyOutcome::Kept })
            }
            Outcome::Refused(Refusal::Locked | Refusal::TooLarge | Refusal::GenerationEnded) => {
                Err(CopyError::Source(refused()))
            }
            Outcome::Refused(Refusal::BeingRenamed) => {
                Err(CopyError::Source(ObjectError::unavailable("the object is being renamed")))
            }
            Outcome::Restore(RestoreOutcome::Ended) => {
                Err(CopyError::Target(ObjectError::unavailable("the restore has ended")))
            }
            _ => Err(CopyError::Target(refused())),
        }
    }

    /// Copies the stored bytes. They are not decrypted, so no customer's key is needed.
    async fn copy(&self, wanted: &Difference, mut body: ObjectBody) -> Result<Outcome, Failure> {
        let (objects, bucket, key) = (self.objects, self.bucket, &wanted.key);
        let _turn = self.copies.acquire().await;
        let changed = query::ChangedSince { bucket: bucket.id, key: key.clone(), moment: self.job.began.1.clone() };
        if objects.rows().query(objects.rows().partition(bucket.id, key), changed).await.map_err(CopyError::Target)? {
            return Ok(Outcome::Refused(Refusal::PreconditionFailed));
        }
        if !self.job.is_by_admin {
            objects.quotas().check_restored(bucket, body.size).await.map_err(CopyError::Source)?;
        }
        if let Some(encryption) = body.attributes.encryption.clone().filter(|_| wanted.stored_in != bucket.id) {
            let sealed =
                objects.sealed_for_bucket(wanted.stored_in, bucket.id, key, &body.attributes, &encryption).await;
            let needs_key = || invalid_request("an inherited object with SSE-C needs its key: copy it with a client");
            let sealed = sealed.and_then(|sealed| sealed.ok_or_else(needs_key)).map_err(CopyError::Source)?;
            body.attributes.encryption = Some(Box::new(sealed));
        }
        let mut attributes = body.attributes_now();
        objects.mark_if_expiring(bucket, &attributes).await.map_err(CopyError::Target)?;
        let mut storage = objects.buckets().storage(bucket, &mut attributes).await;
        if matches!(storage, Err(ObjectError::Refused { .. } | ObjectError::InvalidArgument { .. })) {
            // A transition may have moved the object to a class that only other datacenters store.
            attributes.storage_class.clone_from(&body.attributes.storage_class);
            storage = objects.buckets().storage(bucket, &mut attributes).await;
        }
        let code = storage.map_err(CopyError::Source)?.code;
        let list = match objects.chunks().copy_chunks(&body, code).await.map_err(CopyError::convert::<ObjectError>) {
            // The replica code of this one class can't be met.
            Err(CopyError::Target(error @ ObjectError::InvalidArgument { .. })) => {
                return Err(CopyError::Source(error));
            }
            copied => copied?,
        };
        body.chunks.clear();
        self.write(wanted, RestoreContent::Copy { body: Box::new(body), class: attributes.storage_class, list }).await
    }

    async fn write(&self, wanted: &Difference, content: RestoreContent) -> Result<Outcome, Failure> {
        let (rows, bucket, key) = (self.objects.rows(), self.bucket, &wanted.key);
        let acl = wanted.from.as_ref().and_then(|row| row.body()?.attributes_now().acl);
        let chunks = self.objects.chunks().uncommitted(match &content {
            RestoreContent::Copy { list, .. } => list.chunks.clone(),
            RestoreContent::Absent | RestoreContent::Held(_) => Vec::new(),
        });
        let locked = with_default_lock(bucket, Attributes::default(), rows.lifetimes_from_unix_ms());
        let write = RestoreWrite {
            bucket: bucket.id,
            key: key.clone(),
            mode: bucket.settings.version_mode(),
            started: self.job.started,
            began: self.job.began.1.clone(),
            retention: locked.map_err(CopyError::Target)?.retention,
            content,
            drops_acl: acl.is_some_and(|acl| is_blocked(bucket, &acl)),
        };
        let seen = write.began.of(rows.datacenter());
        let operation = Operation::Restore(Box::new(RestoreOperation::Write(Box::new(write))));
        let pass = self.job.generation().map(|generation| VdiskPass::Generation(generation, VdiskWriter::Node));
        match self.objects.commit(rows.partition(bucket.id, key), Draft::with_pass(operation, pass), chunks, seen).await
        {
            Err(ObjectError::MetadataTooLarge) => Ok(Outcome::Refused(Refusal::TooLarge)),
            outcome => outcome.map_err(CopyError::Target),
        }
    }
}

/// Whether the public access block of the bucket, which is stored as the XML of S3, refuses an ACL.
fn is_blocked(bucket: &BucketRow, acl: &str) -> bool {
    let block = bucket.settings.document(DocumentKind::PublicAccessBlock);
    block.is_some_and(|xml| xml.contains("<BlockPublicAcls>true<"))
        && Acl::from_text(acl).ok().is_none_or(|acl| acl.is_public())
}
