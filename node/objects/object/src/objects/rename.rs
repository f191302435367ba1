//! Renames an object, if possible without moving its bytes. `moves` in `meridian_index` describes the protocol.
//!
//! A rename has three steps: the partition of the old key prepares the move of the object's chunks (the stored pieces
//! of its bytes), the partition of the new key takes them, and the prepared move ends. The node that runs these steps
//! is the coordinator. The bytes can stay in place only in buckets without versioning, and only for objects that were
//! written in this datacenter. All other objects are copied first, and the same steps then hand over the copy.
//!
//! Invariants: at any time, the complete object exists under at least one of its names. A version has at most one
//! prepared move, so only one of several renames succeeds. The partition of the new key decides whether the rename
//! succeeded. If the coordinator fails, another node ends the rename according to that decision
//! (`finish_left_renames`). The response reports that decision, even if a step has failed.

pub(crate) mod prepared_moves;

use std::time::Duration;

use meridian_boxed::boxed;
use meridian_chunks::{ProposedChunks, UncommittedChunks, greatest_stamp};
use meridian_env::entropy;
use meridian_index::{
    Attributes, BucketRow, Capability, Condition, MoveDecision, MoveOutcome, ObjectBody, ObjectOperation,
    ObjectOutcome, ObjectVersion, OldName, Operation, Outcome, Refusal, RenameOperation, VersionMode, directly_after,
    query,
};
use meridian_rows::{ObjectError, expires_unix_ms, refusal, unexpected};
use meridian_types::{BucketId, BucketName, ObjectKey, Planted, Stamp, Timestamp};

use super::Objects;
use super::delete::DeleteItem;
use crate::objects::rename::prepared_moves::Move;
use crate::precondition::Preconditions;

/// The maximum number of attempts. A rename is retried if another request has replaced the object or is renaming it.
const ATTEMPTS_MAX: u32 = 10;
/// The longest pause before the first retry, in milliseconds. It doubles with each attempt. The pause is random, so
/// that two renames that wait for each other do not meet again.
const RENAMED_PAUSE_MS: u64 = 20;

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
}

/// A rename, with the rows of its buckets.
struct Rename<'r> {
    request: &'r RenameRequest,
    from_bucket: &'r BucketRow,
    to_bucket: &'r BucketRow,
}

impl Rename<'_> {
    /// The attributes that a copy gets from its source. Object locks are not copied, because setting a lock needs other
    /// permissions than a rename does. The owner and the ACL are kept only within a bucket.
    fn copied_attributes(&self, source: Attributes) -> Attributes {
        let kept = Attributes { retention: None, legal_hold: None, ..source };
        if self.from_bucket.id == self.to_bucket.id { kept } else { Attributes { owner: None, acl: None, ..kept } }
    }
}

/// The bytes of a version, stored a second time for the new key. No row refers to them yet.
struct StoredCopy {
    /// The stamp of the version.
    version: Stamp,
    body: ObjectBody,
    chunks: UncommittedChunks,
}

/// The operations that give an object another key.
pub struct Renames<'o> {
    objects: &'o Objects,
}

impl Objects {
    pub fn renames(&self) -> Renames<'_> {
        Renames { objects: self }
    }
}

impl Renames<'_> {
    /// Renames an object within its bucket. If its bytes can't stay in place, they are copied.
    ///
    /// # Errors
    /// `NoSuchBucket`, `NoSuchKey`, `PreconditionFailed`, `Locked`, `Busy`, `Unavailable`; those of `copy`. After
    /// `Unavailable` the object may have been renamed. After any other error it was not.
    pub async fn rename(&self, request: RenameRequest) -> Result<RenameOutcome, ObjectError> {
        let bucket = request.bucket.clone();
        self.move_to(request, &bucket).await
    }

    /// Like `rename`, but the new key is in `to_bucket`. In another bucket the object loses its owner and its ACL.
    ///
    /// # Errors
    /// Those of `rename`.
    #[boxed]
    pub async fn move_to(&self, request: RenameRequest, to_bucket: &BucketName) -> Result<RenameOutcome, ObjectError> {
        let from_bucket = self.objects.bucket_for_write(&request.bucket, Capability::Rename).await?;
        let to_bucket = self.objects.bucket_for_write(to_bucket, Capability::Rename).await?;
        if from_bucket.id == to_bucket.id && request.from == request.to {
            return Err(ObjectError::CopyOntoItself);
        }
        let rename = Rename { request: &request, from_bucket: &from_bucket, to_bucket: &to_bucket };
        if from_bucket.kind().traits().is_cache {
            return self.rename_in_cache(&rename).await;
        }
        self.rename_with_retries(&rename).await
    }

    /// Copies the object, and deletes it unless it has changed. A derived removal of the old name could lose against an
    /// eviction in another datacenter.
    #[boxed]
    async fn rename_in_cache(&self, rename: &Rename<'_>) -> Result<RenameOutcome, ObjectError> {
        let Rename { request, from_bucket, to_bucket } = rename;
        self.objects.copy_up(from_bucket, &request.from).await?;
        let row = self.objects.row_in(from_bucket, &request.from, None).await?;
        request.source.check_source(&row.info.etag, row.info.last_modified_unix_ms)?;
        let (to, attributes) =
            ((*to_bucket, request.to.clone()), rename.copied_attributes(row.info.attributes.clone()));
        let body =
            self.objects.stage_again(from_bucket.id, &row, to, attributes, request.condition.clone()).await?.body;
        let etag = body.etag.clone();
        let (stamp, ..) = self.objects.commit_object(to_bucket, &request.to, (body, None), &request.condition).await?;
        let (key, condition) = (request.from.clone(), Condition::Etag(row.info.etag));
        let old_name = DeleteItem { key, version: None, condition, bypass_governance: false };
        match self.objects.delete(&from_bucket.name, old_name).await {
            Ok(_) | Err(ObjectError::PreconditionFailed(_)) => Ok(RenameOutcome { etag, stamp, is_copied: true }),
            Err(error) => Err(ObjectError::unavailable(format!("the object may have both names now: {error}"))),
        }
    }

    async fn rename_with_retries(&self, rename: &Rename<'_>) -> Result<RenameOutcome, ObjectError> {
        let copy = &mut None;
        let Rename { request, from_bucket, to_bucket } = rename;
        let (bucket, partition) = (from_bucket.id, self.objects.rows.partition(from_bucket.id, &request.from));
        for attempt in 0..ATTEMPTS_MAX {
            if attempt > 0 {
                tokio::time::sleep(Duration::from_millis(entropy::below(RENAMED_PAUSE_MS << (attempt - 1)))).await;
            }
            let (key, to) = (request.from.clone(), request.to.clone());
            let (version, operation) = if let Some(version) = self.version_to_move(rename).await? {
                *copy = None;
                (version, RenameOperation::PrepareMove { bucket, key, version, to })
            } else {
                let current = self.copy_current(rename, copy).await?;
                if Planted::RenameIsCopyAndDelete.is_enabled() {
                    return self.put_and_delete(rename, copy.take().expect("it was just made")).await;
                }
                let (read, chunks) = (current.version, current.body.chunks.clone());
                let mode = self.objects.removal_mode(from_bucket, &key).await?;
                (read, RenameOperation::ClaimName { bucket, key, mode, read, to: (to_bucket.id, to), chunks })
            };
            match self.objects.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
                Outcome::Move(MoveOutcome::Prepared { at: reserved }) => {
                    let prepared = Move { partition, bucket, key: request.from.clone(), version, reserved };
                    if let Some(renamed) = self.take(rename, &prepared, copy).await? {
                        return Ok(renamed);
                    }
                }
                // The object was replaced meanwhile, or it is being moved to another rename. That rename ends soon
                // unless its coordinator has failed.
                Outcome::Refused(Refusal::NoSuchVersion | Refusal::BeingRenamed) => {}
                outcome => {
                    return Err(
                        refusal(&outcome, &from_bucket.name).unwrap_or_else(|| unexpected("a prepared move", &outcome))
                    );
                }
            }
        }
        Err(ObjectError::Busy("other requests keep renaming or replacing the object"))
    }

    /// The planted bug `RenameIsCopyAndDelete`.
    async fn put_and_delete(&self, rename: &Rename<'_>, copy: StoredCopy) -> Result<RenameOutcome, ObjectError> {
        let (bucket, mode) = (rename.from_bucket.id, rename.from_bucket.settings.version_mode());
        let RenameRequest { from, to, condition, .. } = rename.request.clone();
        let (source, target) = (self.objects.rows.partition(bucket, &from), self.objects.rows.partition(bucket, &to));
        let (etag, seen) = (copy.body.etag.clone(), greatest_stamp(&copy.body.chunks));

        let put = ObjectOperation::Put { bucket, key: to, mode, body: copy.body, condition };
        let Outcome::Object(ObjectOutcome::Stored { stamp, .. }) =
            self.objects.commit(target, put, copy.chunks, seen).await?
        else {
            return Err(ObjectError::Busy("the new name was refused"));
        };
        let delete = ObjectOperation::Delete { bucket, key: from, mode, condition: Condition::None };
        self.objects.rows.propose(source, delete, seen).await.outcome?;
        Ok(RenameOutcome { etag, stamp, is_copied: true })
    }

    /// Copies the bytes of the object under the old key into `copy`, unless `copy` has them already.
    async fn copy_current<'c>(
        &self,
        rename: &Rename<'_>,
        copy: &'c mut Option<StoredCopy>,
    ) -> Result<&'c mut StoredCopy, ObjectError> {
        let Rename { request, from_bucket, to_bucket } = rename;

        // A prepared move needs a row, so that only one of several renames succeeds.
        self.objects.copy_up(from_bucket, &request.from).await?;
        let row = self.objects.here_only().row_in(from_bucket, &request.from, None).await?;
        request.source.check_source(&row.info.etag, row.info.last_modified_unix_ms)?;
        let version = row.info.stamp;
        let current = match copy.take().filter(|copy| copy.version == version) {
            Some(current) => current,
            None => {
                let attributes = rename.copied_attributes(row.info.attributes_to_keep());
                let (to, condition) = ((*to_bucket, request.to.clone()), request.condition.clone());
                let body = self.objects.stage_again(from_bucket.id, &row, to, attributes, condition).await?.body;
                StoredCopy { version, chunks: self.objects.parts.chunks.uncommitted(body.chunks.clone()), body }
            }
        };
        Ok(copy.insert(current))
    }

    /// Returns the object under `key`, and the list of old names that the object would have after a rename. Other
    /// datacenters use this list to remove the old names. The list is `None` if the object can't be renamed in place.
    async fn stored_version(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
    ) -> Result<Option<(ObjectVersion, Option<Vec<OldName>>)>, ObjectError> {
        let object =
            query::ObjectAndOldNames { bucket: bucket.id, key: key.clone(), own: self.objects.rows.datacenter() };
        self.objects.rows.query(self.objects.rows.partition(bucket.id, key), object).await
    }

    /// The stamp of the object under the old key, if it can be renamed without a copy.
    async fn version_to_move(&self, rename: &Rename<'_>) -> Result<Option<Stamp>, ObjectError> {
        let Rename { request, from_bucket: bucket, to_bucket } = rename;
        // In a bucket that is being imported, the object may not be here yet.
        let is_plain = self.objects.removal_mode(bucket, &request.from).await? == VersionMode::Null
            && !bucket.kind().traits().has_source;
        if !is_plain || bucket.id != to_bucket.id {
            return Ok(None);
        }
        let Some((version, old_names)) = self.stored_version(bucket, &request.from).await? else {
            return Err(ObjectError::NoSuchKey { bucket: bucket.name.clone(), key: request.from.clone() });
        };
        let Some(body) = version.body().filter(|_| old_names.is_some()) else { return Ok(None) };
        request.source.check_source(&body.etag, version.modified_ms())?;
        let attributes = body.attributes_now();
        self.objects.rows.trace().check_authorized((&bucket.name, &request.from, None), &attributes)?;
        let is_expired = expires_unix_ms(&attributes).is_some_and(|expires| expires <= self.objects.now_unix_ms());
        // Check this before preparing the move. An SSE-C object's data key can't be encrypted again for the new name
        // without the customer's key.
        let is_lendable =
            !is_expired && self.sealed_for(bucket, &request.from, &request.to, &attributes).await?.is_some();
        Ok(is_lendable.then_some(version.stamp))
    }

    /// Stores the object under its new key and ends the prepared move. Returns `None` if the rename must be tried
    /// again.
    async fn take(
        &self,
        rename: &Rename<'_>,
        prepared: &Move,
        copy: &mut Option<StoredCopy>,
    ) -> Result<Option<RenameOutcome>, ObjectError> {
        let target = self.objects.rows.partition(rename.to_bucket.id, &rename.request.to);
        let taking = self.taking(rename, prepared, copy.as_ref().map(|copy| &copy.body)).await;
        let Ok(Some((operation, etag, seen))) = taking else {
            // Nothing was proposed to the new key, so the prepared move can end without its decision.
            let ended = prepared.end(&self.objects.rows, None).await;
            return taking.and(ended).map(|()| None);
        };
        let is_copied = copy.is_some();
        let chunks = copy.take().map_or_else(|| self.objects.parts.chunks.uncommitted(Vec::new()), |copy| copy.chunks);
        let (outcome, chunks) = self.objects.try_commit(target, operation.into(), chunks, seen).await;
        let taken = outcome.and_then(|outcome| match outcome {
            Outcome::Object(ObjectOutcome::Stored { stamp, .. })
            | Outcome::Move(MoveOutcome::Decided(MoveDecision::Taken(stamp))) => Ok(stamp),
            Outcome::Move(MoveOutcome::Decided(_)) => Err(ObjectError::Busy("the rename took too long")),
            outcome => {
                Err(refusal(&outcome, &rename.to_bucket.name).unwrap_or_else(|| unexpected("a rename", &outcome)))
            }
        });
        let stamp = match taken {
            Ok(stamp) => {
                // The rename has already succeeded. If ending the prepared move fails, `finish_left_renames` ends it
                // later.
                if let Err(error) = prepared.end(&self.objects.rows, Some(stamp)).await {
                    tracing::info!(%error, "the old name of a renamed object will be removed later");
                }
                stamp
            }
            // The operation may have been committed despite the error, so ask the partition of the new key for its
            // decision.
            Err(error) => match prepared.settle(&self.objects.rows, target).await {
                Ok(Some(stamp)) => stamp,
                Ok(None) => {
                    if let Some(chunks) = chunks {
                        chunks.discard();
                    }
                    return Err(error);
                }
                Err(unsettled) => {
                    tracing::info!(error = %unsettled, "a failed rename will be undone or finished later");
                    return Err(error);
                }
            },
        };
        chunks.into_iter().for_each(ProposedChunks::committed);
        Ok(Some(RenameOutcome { etag, stamp, is_copied }))
    }

    /// Returns the operation that stores the object under its new key, the object's ETag, and a timestamp that the
    /// stamp of the operation must exceed. Returns `None` if another request is in the way.
    async fn taking(
        &self,
        rename: &Rename<'_>,
        prepared: &Move,
        copied: Option<&ObjectBody>,
    ) -> Result<Option<(Operation, String, Timestamp)>, ObjectError> {
        let Rename { request, from_bucket, to_bucket } = rename;
        // Do not replace an object that is itself being renamed. Two crossed renames would exchange their objects,
        // which no order of the two renames does. Each looks after its own prepared move has begun, so one sees the
        // other.
        if self.is_being_renamed(to_bucket.id, &request.to).await? {
            return Ok(None);
        }
        // Read the version again, because its tags and locks may have changed before the prepared move began. They do
        // not change while the object is prepared, so the new name gets their latest state.
        let found =
            self.stored_version(from_bucket, &prepared.key).await?.filter(|(found, _)| found.stamp == prepared.version);
        let Some((version, old_names)) = found else { return Ok(None) };
        let Some(source) = version.body() else { return Ok(None) };
        let attributes = match copied {
            Some(copied) => {
                let Attributes { retention, legal_hold, encryption, storage_class, .. } = copied.attributes.clone();
                Some(Attributes {
                    retention,
                    legal_hold,
                    encryption,
                    storage_class,
                    ..rename.copied_attributes(source.attributes_now())
                })
            }
            None => self.sealed_for(from_bucket, &prepared.key, &request.to, &source.attributes_now()).await?,
        };
        let Some(attributes) = attributes else { return Ok(None) };
        let body = Box::new(ObjectBody { attributes, annotations: None, ..copied.unwrap_or(source).clone() });
        // This step must get a greater stamp than the prepared move, because the background search for unreferenced
        // chunks relies on that order.
        let (etag, seen) = (body.etag.clone(), greatest_stamp(&body.chunks).max(prepared.reserved.timestamp));
        let (bucket, key, condition, name) =
            (to_bucket.id, request.to.clone(), request.condition.clone(), prepared.name());
        let condition = self.objects.condition(to_bucket, &key, condition).await?;
        let operation = match (copied, old_names) {
            (Some(_), _) => {
                let old =
                    OldName { key: prepared.key.clone(), version: directly_after(&version), origin: version.origin };
                let (mode, from) = (to_bucket.settings.version_mode(), Box::new((from_bucket.id, old)));
                Operation::Rename(RenameOperation::TakeCopy { bucket, key, mode, body, condition, name, from })
            }
            (None, Some(old_names)) => {
                Operation::Rename(RenameOperation::TakeChunks { bucket, key, body, condition, name, old_names })
            }
            (None, None) => return Ok(None),
        };
        Ok(Some((operation, etag, seen)))
    }

    async fn is_being_renamed(&self, bucket: BucketId, key: &ObjectKey) -> Result<bool, ObjectError> {
        self.objects
            .rows
            .query(self.objects.rows.partition(bucket, key), query::IsPrepared { bucket, key: key.clone() })
            .await
    }

    /// The object's attributes under the new key. The data key is bound to the object's name, so it is sealed
    /// (encrypted) again. Returns `None` for SSE-C, where only the customer has the key that seals the data key.
    async fn sealed_for(
        &self,
        bucket: &BucketRow,
        from: &ObjectKey,
        to: &ObjectKey,
        attributes: &Attributes,
    ) -> Result<Option<Attributes>, ObjectError> {
        let Some(encryption) = &attributes.encryption else { return Ok(Some(attributes.clone())) };
        let Some(encryption) =
            self.objects.parts.data_keys.sealed_again(bucket.id, bucket.id, from, to, attributes, encryption).await?
        else {
            return Ok(None);
        };
        Ok(Some(Attributes { encryption: Some(Box::new(encryption)), ..attributes.clone() }))
    }
}
