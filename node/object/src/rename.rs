//! Renames an object within its bucket, without moving its bytes. `moves` in `meridian_index` describes the protocol.
//!
//! The bytes can stay in place only in buckets without versioning, and only for objects that were written in this
//! datacenter (ADR 0226). All other objects are copied and deleted. A rename in place has three steps: the partition of
//! the old key lends the object's chunks (the stored pieces of its bytes), the partition of the new key takes them, and
//! the loan ends. The node that runs these steps is the coordinator.
//!
//! Invariants: at any time, the complete object exists under at least one of its names. The partition of the new key
//! decides whether the rename succeeded. If the coordinator fails, another node ends the rename according to that
//! decision (`finish_left_renames`). The response reports that decision, even if a step has failed.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_index::{
    Attributes, BucketRow, Condition, EncryptionMethod, LoanDecision, LoanName, ObjectBody, ObjectVersion, OldName,
    OpenLoan, Operation, Outcome, VersionMode, Wanted, queries,
};
use meridian_types::limits::OBJECT_SIZE_MAX;
use meridian_types::{BucketId, BucketName, FeatureLevel, ObjectKey, PartitionId, Stamp, Timestamp};

use crate::bytes_in::greatest_stamp;
use crate::expiring::expires_unix_ms;
use crate::objects::Inner;
use crate::old_store::is_importing;
use crate::propose::{meta_error, refusal, unexpected};
use crate::read_row::index_error;
use crate::{
    CopyRequest, CopySource, DeleteItem, Directive, EtagMatch, GetRequest, ObjectError, ObjectInfo, Objects,
    Preconditions, RequestedEncryption,
};

/// The lowest feature level (version of the data formats) at which every datacenter understands renames.
const RENAME_LEVEL: FeatureLevel = FeatureLevel(2);
/// The maximum number of attempts. A rename is retried if another request has replaced the object or is renaming it.
const ATTEMPTS_MAX: u32 = 8;
/// The pause before a retry if another request is renaming the object. It doubles with each attempt.
const RENAMED_PAUSE: Duration = Duration::from_millis(10);
/// The time between two searches (rounds) for renames whose coordinators have failed.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The age at which a rename counts as abandoned.
const LEFT_AFTER_MS: u64 = 20_000;
/// The maximum number of loans that are ended per partition in one round.
const LOANS_IN_ROUND_MAX: usize = 512;
const REPLACED: &str = "the object was replaced while it was renamed";

#[derive(Debug, Clone)]
pub struct RenameRequest {
    pub bucket: BucketName,
    pub from: ObjectKey,
    pub to: ObjectKey,
    /// The condition on the existing object under the new key.
    pub condition: Condition,
    /// The preconditions on the object that is renamed.
    pub source: Preconditions,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenameOutcome {
    /// The object's ETag, which is unchanged unless the object was copied.
    pub etag: String,
    pub stamp: Stamp,
    pub is_copied: bool,
    /// A client wrote to the old key during the copy, so the old key was not deleted.
    pub is_written: bool,
}

impl Objects {
    /// Renames an object. If its bytes can't stay in place, the object is copied to the new key, and the old key is
    /// deleted.
    ///
    /// # Errors
    /// `NoSuchBucket`, `NoSuchKey`, `PreconditionFailed`, `Locked`, `Busy`, `Unavailable`; those of `copy`.
    pub async fn rename(&self, request: RenameRequest) -> Result<RenameOutcome, ObjectError> {
        if let Some(renamed) = self.rename_in_place(request.clone()).await? {
            return Ok(renamed);
        }
        let RenameRequest { bucket, from, to, condition, source } = request;
        let (key, preconditions) = (from.clone(), Preconditions::default());
        let read =
            GetRequest { bucket: bucket.clone(), key, version: None, range: None, part_number: None, preconditions };
        let ObjectInfo { mut attributes, etag, last_modified_unix_ms, .. } = self.head(read).await?.info;
        source.check_source(&etag, last_modified_unix_ms)?;
        // If the object under the old key is replaced meanwhile, the new content must not get this version's ACL and
        // encryption.
        let preconditions = Preconditions { if_match: Some(EtagMatch::OneOf(vec![etag])), ..Preconditions::default() };
        let encryption = match attributes.encryption.take().map(|encryption| encryption.method) {
            Some(EncryptionMethod::Managed { .. }) => RequestedEncryption::Managed,
            Some(EncryptionMethod::Kms { key_id, context, bucket_key, .. }) => {
                RequestedEncryption::Kms { key_id: Some(key_id), context, bucket_key: Some(bucket_key) }
            }
            Some(EncryptionMethod::Customer) | None => RequestedEncryption::BucketDefault,
        };
        let copy = CopyRequest {
            source: CopySource { bucket: bucket.clone(), key: from.clone(), version: None, preconditions },
            bucket: bucket.clone(),
            key: to,
            metadata: Directive::Copy,
            tags: Directive::Copy,
            // Object locks are not copied, because setting a lock needs other permissions than a rename does.
            attributes: Attributes { retention: None, legal_hold: None, ..attributes },
            condition,
            changes: false,
            digest: None,
        };
        let (new, copied) =
            self.copy_up_to(OBJECT_SIZE_MAX, copy, None, encryption).await.map_err(|error| match error {
                ObjectError::PreconditionFailed("x-amz-copy-source-If-Match") => ObjectError::Busy(REPLACED),
                error => error,
            })?;
        // Match by ETag, not by stamp (timestamp): an object that is being imported gets another stamp when it is
        // stored here.
        let condition = Condition::Matches(Wanted { etag: Some(copied.etag), ..Wanted::default() });
        let old = DeleteItem { key: from, version: None, condition, bypass_governance: false };
        let is_written = match self.delete(&bucket, old).await {
            Ok(_) | Err(ObjectError::NoSuchKey { .. }) => false,
            Err(ObjectError::PreconditionFailed(_)) => true,
            Err(error) => return Err(error),
        };
        Ok(RenameOutcome { etag: new.etag, stamp: new.stamp, is_copied: true, is_written })
    }

    /// Renames an object without moving its bytes. If the object has to be copied instead, changes nothing and returns
    /// `None`.
    async fn rename_in_place(&self, request: RenameRequest) -> Result<Option<RenameOutcome>, ObjectError> {
        let inner = &self.inner;
        let RenameRequest { bucket, from, to, condition, source } = request;
        let bucket = inner.bucket_for_write(&bucket).await?;
        let has_level = inner.buckets.feature_level() >= RENAME_LEVEL;
        // In a bucket that is being imported, the object may not be here yet.
        let is_plain = bucket.settings.version_mode() == VersionMode::Null && !is_importing(&bucket);
        if !has_level || !is_plain || from == to {
            return Ok(None);
        }
        let mut is_lent = false;
        for attempt in 0..ATTEMPTS_MAX {
            let Some((version, old_names)) = inner.stored_version(&bucket, &from).await? else {
                return Err(ObjectError::NoSuchKey { bucket: bucket.name.clone(), key: from });
            };
            let Some(body) = version.body().filter(|_| old_names.is_some()) else { return Ok(None) };
            source.check_source(&body.etag, version.modified_ms())?;
            let attributes = body.attributes_now();
            let is_expired = expires_unix_ms(&attributes).is_some_and(|expires| expires <= inner.now_unix_ms());
            // Check this before lending the chunks. An SSE-C object's data key can't be encrypted again for the new
            // name without the customer's key.
            if is_expired || inner.sealed_for(&bucket, (&from, &to), &attributes)?.is_none() {
                return Ok(None);
            }
            let (partition, operation) = (
                inner.partition(bucket.id, &from),
                Operation::LendChunks { bucket: bucket.id, key: from.clone(), version: version.stamp, to: to.clone() },
            );
            match inner.propose(partition, operation, Timestamp::ZERO).await.outcome? {
                Outcome::Lent { at: Some(lent) } => {
                    let loan = Loan { partition, bucket: bucket.id, key: from, version: version.stamp, lent };
                    return inner.take(&bucket, loan, to, condition).await;
                }
                // The chunks are lent to another rename. That rename ends soon unless its coordinator has failed, so
                // wait and retry.
                Outcome::Lent { at: None } => {
                    is_lent = true;
                    tokio::time::sleep(RENAMED_PAUSE * 2_u32.pow(attempt)).await;
                }
                // The object was replaced meanwhile, so retry with the new version.
                Outcome::NoSuchVersion => is_lent = false,
                outcome => {
                    return Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a loan", &outcome)));
                }
            }
        }
        if is_lent { Err(ObjectError::Busy("the object is being renamed")) } else { Ok(None) }
    }

    /// Periodically ends the renames whose coordinators have failed. Runs until `stop` completes.
    pub async fn finish_left_renames(&self, stop: impl Future<Output = ()>) {
        tokio::pin!(stop);
        loop {
            let round = async {
                tokio::time::sleep(ROUND_INTERVAL).await;
                self.inner.finish_old_loans().await;
            };
            tokio::select! {
                () = &mut stop => return,
                () = round => {}
            }
        }
    }
}

/// Chunks that the partition of the old key has lent.
struct Loan {
    partition: PartitionId,
    bucket: BucketId,
    key: ObjectKey,
    version: Stamp,
    lent: Stamp,
}

impl Loan {
    fn name(&self) -> LoanName {
        LoanName { from: self.partition, lent: self.lent }
    }
}

impl Inner {
    /// Returns the object under `key`, and the list of old names that the object would have after a rename. Other
    /// datacenters use this list to remove the old names. The list is `None` if the object can't be renamed in place.
    async fn stored_version(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
    ) -> Result<Option<(ObjectVersion, Option<Vec<OldName>>)>, ObjectError> {
        let view = self.read(self.partition(bucket.id, key)).await?;
        let Some(version) = queries::object(&view, bucket.id, key).map_err(index_error)? else { return Ok(None) };
        let old_names = queries::old_names(&view, self.config.datacenter, key, &version).map_err(index_error)?;
        Ok(Some((version, old_names)))
    }

    /// Stores the object under its new key and ends the loan.
    async fn take(
        &self,
        bucket: &BucketRow,
        loan: Loan,
        to: ObjectKey,
        condition: Condition,
    ) -> Result<Option<RenameOutcome>, ObjectError> {
        // Read the version again, because its tags and locks may have changed before the loan began. They do not change
        // while the object is lent, so the new name gets their latest state.
        let found = self.stored_version(bucket, &loan.key).await?.filter(|(found, _)| found.stamp == loan.version);
        let found = found.and_then(|(version, old_names)| Some((version.body()?.clone(), old_names?)));
        let etag = found.as_ref().map(|(body, _)| body.etag.clone()).unwrap_or_default();
        let target = self.partition(bucket.id, &to);
        let taken = match found {
            None => Err(ObjectError::Busy(REPLACED)),
            Some(found) => self.take_body(bucket, &loan, (target, to), condition, found).await,
        };
        let stamp = match taken {
            Ok(stamp) => {
                // The rename has already succeeded. If ending the loan fails, `finish_left_renames` ends it later.
                if let Err(error) = self.end(&loan, Some(stamp)).await {
                    tracing::info!(%error, "the old name of a renamed object will be removed later");
                }
                stamp
            }
            // `TakeChunks` may have been committed despite the error, so ask the partition of the new key for its
            // decision.
            Err(error) => match self.settle(&loan, target).await {
                Ok(Some(stamp)) => stamp,
                Ok(None) => return Err(error),
                Err(unsettled) => {
                    tracing::info!(error = %unsettled, "a failed rename will be undone or finished later");
                    return Err(error);
                }
            },
        };
        Ok(Some(RenameOutcome { etag, stamp, is_copied: false, is_written: false }))
    }

    /// Stores the object under its new key. Returns the stamp of that write.
    async fn take_body(
        &self,
        bucket: &BucketRow,
        loan: &Loan,
        (target, to): (PartitionId, ObjectKey),
        condition: Condition,
        (body, old_names): (ObjectBody, Vec<OldName>),
    ) -> Result<Stamp, ObjectError> {
        let attributes = self.sealed_for(bucket, (&loan.key, &to), &body.attributes_now())?;
        let attributes = attributes.ok_or(ObjectError::Busy("the object was changed while it was renamed"))?;
        let body = Box::new(ObjectBody { attributes, annotations: None, ..body });
        // This step must get a greater stamp than the loan, because the background search for unreferenced chunks
        // relies on that order.
        let seen = greatest_stamp(&body.chunks).max(loan.lent.timestamp);
        let (bucket_id, name) = (bucket.id, loan.name());
        let operation = Operation::TakeChunks { bucket: bucket_id, key: to, body, condition, name, old_names };
        match self.propose(target, operation, seen).await.outcome? {
            Outcome::Stored { stamp, .. } | Outcome::LoanDecided(LoanDecision::Taken(stamp)) => Ok(stamp),
            Outcome::LoanDecided(_) => Err(ObjectError::Busy("the rename took too long")),
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a rename", &outcome))),
        }
    }

    /// Ends a loan according to the decision of `target`, the partition of the new key. If that partition has not
    /// decided yet, it now decides that the chunks were not taken. If the object was renamed, returns its stamp under
    /// the new key.
    async fn settle(&self, loan: &Loan, target: PartitionId) -> Result<Option<Stamp>, ObjectError> {
        let decide = Operation::DecideLoan { name: loan.name() };
        let taken = match self.propose(target, decide, Timestamp::ZERO).await.outcome? {
            Outcome::LoanDecided(LoanDecision::Taken(stamp)) => Some(stamp),
            Outcome::LoanDecided(LoanDecision::NotTaken) => None,
            Outcome::LoanDecided(LoanDecision::Forgotten) => {
                tracing::warn!(key = %loan.key, "the outcome of a rename is no longer stored; its loan stays");
                return Ok(None);
            }
            outcome => return Err(unexpected("the decision about a rename", &outcome)),
        };
        match self.end(loan, taken).await {
            Err(error) if taken.is_some() => {
                tracing::debug!(key = %loan.key, %error, "the old name of a renamed object will be removed later");
            }
            ended => ended?,
        }
        Ok(taken)
    }

    /// Ends the loan in the partition of the old key. `taken` is the stamp of the object under its new key, or `None`
    /// if the object was not renamed.
    async fn end(&self, loan: &Loan, taken: Option<Stamp>) -> Result<(), ObjectError> {
        let Loan { partition, bucket, ref key, version, lent } = *loan;
        let end = Operation::EndLoan { bucket, key: key.clone(), version, lent, is_taken: taken.is_some() };
        let seen = taken.map_or(Timestamp::ZERO, |taken| taken.timestamp);
        match self.propose(partition, end, seen).await.outcome? {
            Outcome::LoanEnded => Ok(()),
            outcome => Err(unexpected("the end of a rename", &outcome)),
        }
    }

    /// Ends loans of the partitions that this node leads, if the loans are at least `LEFT_AFTER_MS` old.
    async fn finish_old_loans(&self) {
        // If settling a loan fails, skip the remaining loans with the same target partition. Otherwise one unreachable
        // partition would delay all other loans.
        let mut silent = BTreeSet::new();
        for partition in self.meta.partitions().filter(|one| !one.is_catalog() && self.meta.serving(*one)) {
            let loans = self.meta.local_view(partition).map_err(meta_error);
            let loans = loans.and_then(|view| queries::open_loans(&view, LOANS_IN_ROUND_MAX).map_err(index_error));
            let loans = loans.unwrap_or_else(|error| {
                tracing::debug!(%partition, %error, "abandoned renames can't be read; will retry");
                Vec::new()
            });
            let now = self.clock.wall();
            for OpenLoan { bucket, key, version, row } in loans {
                let target = self.partition(bucket, &row.to);
                if now.ms_since(row.lent.timestamp) < LEFT_AFTER_MS || silent.contains(&target) {
                    continue;
                }
                let loan = Loan { partition, bucket, key, version, lent: row.lent };
                if let Err(error) = self.settle(&loan, target).await {
                    tracing::debug!(key = %loan.key, %error, "an abandoned rename is unresolved; will retry");
                    silent.insert(target);
                }
            }
        }
    }

    /// The object's attributes under the new key. The data key is bound to the object's name, so it is sealed
    /// (encrypted) again. Returns `None` for SSE-C, where only the customer has the key that seals the data key.
    fn sealed_for(
        &self,
        bucket: &BucketRow,
        (from, to): (&ObjectKey, &ObjectKey),
        attributes: &Attributes,
    ) -> Result<Option<Attributes>, ObjectError> {
        let Some(encryption) = &attributes.encryption else { return Ok(Some(attributes.clone())) };
        let Some(encryption) = self.sealed_again(bucket.id, (from, to), attributes, encryption)? else {
            return Ok(None);
        };
        Ok(Some(Attributes { encryption: Some(Box::new(encryption)), ..attributes.clone() }))
    }
}
