//! PUT of one object. The body is stored as chunks, and then one raft proposal commits the object's row.
//!
//! A small body may travel to the leader with the proposal, and is stored there.
//!
//! Invariants: no raft entry is proposed before every byte is durable and every digest matches. The condition of a
//! conditional write is evaluated in the partition's `apply`, so the check is atomic with the write.

use meridian_boxed::boxed;
use meridian_chunks::{BodyCipher, BodyStorage, ByteStream, HeldBody, SMALL_BODY_SIZE_MAX, UncommittedChunks};
use meridian_index::{
    Attributes, BucketRow, Capability, Checksum, Condition, DocumentKind, Encryption, ObjectBody, ObjectOperation,
    ObjectOutcome, Outcome, SettingChange, VersionId, is_bookkeeping, query,
};
use meridian_rows::{EXPIRY_METADATA, FailedCondition, ObjectError, expires_unix_ms, refusal, require, unexpected};
use meridian_types::limits::{PART_SIZE_MAX, USER_METADATA_SIZE_MAX};
use meridian_types::{BucketName, ObjectKey, Stamp};

use super::Objects;
use super::commit::is_adopted;
use super::version::shown_version;
use crate::checksum::BodyFinish;
use crate::encryption::{NewEncryption, RequestedEncryption};
use crate::quotas::Addition;

/// Marks a bucket before its first expiring object is written, so that the lifecycle worker misses none.
const EXPIRING_MARK: &str = "true";

pub struct PutRequest {
    pub bucket: BucketName,
    pub key: ObjectKey,
    pub attributes: Attributes,
    pub body: ByteStream,
    /// Size announced by the client; the body must have exactly this size.
    pub length: Option<u64>,
    pub content_md5: Option<[u8; 16]>,
    pub condition: Condition,
    /// Called after the end of the body. Returns the verified checksums.
    pub finish: Option<BodyFinish>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutOutcome {
    /// Hex, without quotes.
    pub etag: String,
    pub stamp: Stamp,
    /// `None` in a bucket that never had versioning.
    pub version: Option<VersionId>,
    /// Bytes.
    pub size: u64,
    pub checksums: Vec<Checksum>,
    /// Whether the write replaced a visible object.
    pub replaced: bool,
    /// The encryption of the new object, if any.
    pub encryption: Option<Box<Encryption>>,
}

/// A write whose bytes are durable, and whose row is not proposed yet.
pub(super) struct Staged {
    pub(super) key: ObjectKey,
    pub(super) condition: Condition,
    pub(super) body: ObjectBody,
    /// Set if the bytes are not stored yet, but travel with the proposal.
    pub(super) held: Option<HeldBody>,
}

impl Objects {
    /// Stores an object of at most 5 GiB (`PART_SIZE_MAX`).
    ///
    /// # Errors
    /// See `ObjectError`. After `Unavailable` the object may have been committed. After any other error it was not.
    pub async fn put(&self, request: PutRequest) -> Result<PutOutcome, ObjectError> {
        self.put_with_key(request, RequestedEncryption::BucketDefault).await
    }

    /// PUT of an object with a requested encryption.
    ///
    /// # Errors
    /// Those of `put`; `Refused` if the encryption key is missing.
    pub async fn put_with_key(
        &self,
        request: PutRequest,
        requested: RequestedEncryption,
    ) -> Result<PutOutcome, ObjectError> {
        self.buckets.check_class(&request.attributes).await?;
        self.put_up_to(PART_SIZE_MAX, request, requested).await
    }

    /// Like `put_with_key`, but the object may have up to `size_max` bytes.
    #[boxed]
    pub(super) async fn put_up_to(
        &self,
        size_max: u64,
        request: PutRequest,
        requested: RequestedEncryption,
    ) -> Result<PutOutcome, ObjectError> {
        check_attributes(&request.attributes)?;
        let bucket = self.bucket_for_write(&request.bucket, Capability::Write).await?;
        let is_small = request.length.is_some_and(|length| (1..=SMALL_BODY_SIZE_MAX.min(size_max)).contains(&length));
        let small_write = is_small.then(|| self.parts.chunks.begin_small_write());
        let sends_body = small_write.as_ref().is_some_and(|write| !write.is_alone())
            && self.rows.meta().is_led_elsewhere(self.rows.partition(bucket.id, &request.key));
        let Staged { key, condition, body, held } =
            self.stage(&bucket, (size_max, sends_body), request, requested).await?;
        let (etag, size, checksums) = (body.etag.clone(), body.size, body.checksums.clone());
        let encryption = body.attributes.encryption.clone();
        let committed = self.commit_object(&bucket, &key, (body, held), &condition).await;
        if let Err(ObjectError::PreconditionFailed(_)) = committed {
            // The condition held before the body arrived. Check again, to distinguish a deleted object from a changed
            // one.
            self.check_condition_early(&bucket, &key, &condition).await?;
        }
        let (stamp, version, replaced) = committed?;
        let version = shown_version(&bucket, version);
        Ok(PutOutcome { etag, stamp, version, size, checksums, replaced, encryption })
    }

    /// Checks a write and stores its bytes, but proposes no row. The caller must commit or discard the chunks.
    /// With `sends_body`, an unencrypted body is only received.
    pub(super) async fn stage(
        &self,
        bucket: &BucketRow,
        (size_max, sends_body): (u64, bool),
        request: PutRequest,
        requested: RequestedEncryption,
    ) -> Result<Staged, ObjectError> {
        self.check_write(bucket, &request.key, &request.attributes, &requested)?;
        self.mark_if_expiring(bucket, &request.attributes).await?;
        self.check_condition_early(bucket, &request.key, &request.condition).await?;
        if let Some(size) = request.length {
            self.parts.quotas.check_quota(bucket, &request.key, Addition::Object { size }).await?;
        }
        let has_retention = request.attributes.retention.is_some();
        let mut attributes = self.with_lock(bucket, request.attributes, self.lifetimes_from_unix_ms())?;
        attributes.retention.take_if(|_| !has_retention && is_bookkeeping(&request.key));
        let new = self.parts.data_keys.new_encryption(bucket, &request.key, &requested).await?;
        attributes.encryption = new.as_ref().map(|new| new.encryption.clone());

        let cipher = new.as_ref().map(|new| BodyCipher::new(&new.key, 0));
        let needs_md5 = request.content_md5.is_some() || bucket.kind().traits().has_md5_etags;
        let storage = BodyStorage { needs_md5, ..self.buckets.storage(bucket, &mut attributes).await? };
        let (trace, chunks) = (self.rows.trace(), &self.parts.chunks);
        // A body that is too large is refused for that reason.
        if request.length.is_none_or(|length| length <= size_max) {
            trace.check_copies(storage.code.other_datacenters())?;
        }
        let (size, md5, chunks, held) = match request.length.filter(|_| sends_body && cipher.is_none()) {
            Some(length) => {
                let held = chunks.hold_body(storage, request.body, length).await?;
                (length, held.md5, None, Some(held))
            }
            None => {
                let stored =
                    chunks.store_body(storage, request.body, request.length, size_max, cipher, trace.parent()).await?;
                (stored.size, stored.md5, Some(stored.chunks), None)
            }
        };
        check_md5(request.content_md5, md5)?;
        let checksums = request.finish.map_or(Ok(Vec::new()), |finish| finish())?;
        let etag = NewEncryption::etag(new.as_ref(), md5);
        // Other clients may have written while the body was received.
        self.parts.quotas.check_quota(bucket, &request.key, Addition::Object { size }).await?;
        let body = ObjectBody {
            size,
            etag,
            attributes,
            chunks: chunks.map(UncommittedChunks::release).unwrap_or_default(),
            parts: Vec::new(),
            checksums,
            annotations: None,
        };
        Ok(Staged { key: request.key, condition: request.condition, body, held })
    }

    /// Refuses a new object that the kind of its bucket can't have.
    pub(super) fn check_write(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        attributes: &Attributes,
        encryption: &RequestedEncryption,
    ) -> Result<(), ObjectError> {
        let used = [
            (!matches!(encryption, RequestedEncryption::BucketDefault), Capability::ObjectEncryption),
            (attributes.storage_class.is_some(), Capability::ObjectClass),
            (!attributes.tags.is_empty(), Capability::ObjectTags),
        ];
        used.into_iter().filter(|(is_used, _)| *is_used).try_for_each(|(_, what)| require(bucket, what))?;
        self.check_key(bucket, key)
    }

    /// The attributes of a new object that expires after `ttl_ms`.
    pub fn expiring(&self, mut attributes: Attributes, ttl_ms: u64) -> Attributes {
        let expires = self.lifetimes_from_unix_ms().saturating_add(ttl_ms).to_string();
        attributes.user_metadata.retain(|(name, _)| name != EXPIRY_METADATA);
        attributes.user_metadata.push((EXPIRY_METADATA.to_owned(), expires));
        attributes
    }

    /// Marks the bucket if the new object has a time to live. The object can be a file written with `ttl=`, a copy of
    /// such a file, or an object on which an S3 client has set the expiry metadata.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`.
    pub async fn mark_if_expiring(&self, bucket: &BucketRow, attributes: &Attributes) -> Result<(), ObjectError> {
        let is_marked = || bucket.settings.document(DocumentKind::ExpiringObjects).is_some();
        if expires_unix_ms(attributes).is_none() || is_marked() {
            return Ok(());
        }
        let mark = SettingChange::Document(DocumentKind::ExpiringObjects, Some(EXPIRING_MARK.to_owned()));
        self.buckets.change_bucket(&bucket.name, mark).await
    }

    /// Checks the condition of a write before the body is received, and refuses the write if the condition is false.
    /// `apply` checks the condition again at the commit.
    pub(super) async fn check_condition_early(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        condition: &Condition,
    ) -> Result<(), ObjectError> {
        if !matches!(condition, Condition::Absent | Condition::Etag(_)) {
            return Ok(());
        }
        let inherited = self.prepare_write((bucket, key, None)).await?;
        let partition = self.rows.partition(bucket.id, key);
        let (object, own) = (query::Object { bucket: bucket.id, key: key.clone() }, self.rows.datacenter());
        let (existing, stamps) = self.rows.query(partition, (object, query::LastStamps { own })).await?;
        let existing = existing.or(inherited);
        let refusal = match (condition, existing.as_ref().and_then(|version| version.body())) {
            (Condition::Absent, Some(_)) => ObjectError::PreconditionFailed(FailedCondition::IfNoneMatch),
            // A missing object under If-Match is a 404 (S3).
            (Condition::Etag(_), None) => ObjectError::NoSuchKey { bucket: bucket.name.clone(), key: key.clone() },
            (Condition::Etag(etag), Some(body)) if etag != "*" && *etag != body.etag => {
                ObjectError::PreconditionFailed(FailedCondition::IfMatch)
            }
            _ => return Ok(()),
        };
        // The refusal reveals the partition's state to the client. So that state must be recorded in the client's
        // causal token, which tracks what the client has seen.
        self.rows.trace().note_stamps(partition, &stamps, own);
        Err(refusal)
    }

    /// Proposes the row of an object whose bytes are already durable. If it is certain that the proposal was not
    /// committed, the object's chunks are discarded.
    pub(super) async fn commit_object(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        (body, held): (ObjectBody, Option<HeldBody>),
        condition: &Condition,
    ) -> Result<(Stamp, VersionId, bool), ObjectError> {
        let (chunks, partition) =
            (self.parts.chunks.uncommitted(body.chunks.clone()), self.rows.partition(bucket.id, key));
        let condition = self.condition(bucket, key, condition.clone()).await?;
        let (key, mode) = (key.clone(), bucket.settings.version_mode_of(key));
        let (draft, seen) =
            self.client_draft(ObjectOperation::Put { bucket: bucket.id, key, mode, body, condition }.into())?;
        let Some(held) = held else {
            return stored_version(self.commit(partition, draft, chunks, seen).await?, bucket);
        };
        let (proposed, appended) = self.rows.propose_with_body(partition, draft, seen, held).await;
        match appended.zip(is_adopted(&proposed)) {
            Some((chunks, true)) => chunks.committed(),
            Some((chunks, false)) => chunks.discard(),
            None => {}
        }
        stored_version(proposed.outcome?, bucket)
    }
}

/// The stamp and the id of a proposed version, and whether it has replaced an object.
pub(super) fn stored_version(outcome: Outcome, bucket: &BucketRow) -> Result<(Stamp, VersionId, bool), ObjectError> {
    match outcome {
        Outcome::Object(ObjectOutcome::Stored { stamp, version, replaced }) => Ok((stamp, version, replaced)),
        outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a put", &outcome))),
    }
}

/// # Errors
/// `MetadataTooLarge` if the user metadata exceeds 2 KiB, as in S3.
pub(super) fn check_attributes(attributes: &Attributes) -> Result<(), ObjectError> {
    check_metadata(&attributes.user_metadata)
}

pub(super) fn check_metadata(metadata: &[(String, String)]) -> Result<(), ObjectError> {
    let size: usize = metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
    if size > USER_METADATA_SIZE_MAX { Err(ObjectError::MetadataTooLarge) } else { Ok(()) }
}

pub(super) fn check_md5(expected: Option<[u8; 16]>, computed: Option<[u8; 16]>) -> Result<(), ObjectError> {
    if expected.is_some() && expected != computed { Err(ObjectError::BadDigest) } else { Ok(()) }
}
