//! Stores versions that an import copies from another store, with their original id, time, ETag and locks.
//!
//! Invariants (import-yields): a row that clients have written or deleted is never changed; the same version can be
//! imported any number of times, and is stored only once; nothing is stored after the import has ended.

use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::StreamExt;
use meridian_boxed::boxed;
use meridian_chunks::{BodyCipher, ByteStream};
use meridian_index::query::{self, Which};
use meridian_index::{
    Attributes, BucketRow, Condition, ImportOperation, ObjectBody, ObjectOutcome, ObjectVersion, Original, Outcome,
    PartSize, Refusal, VersionId, VersionKind, VersionMode, imported_place,
};
use meridian_rows::{ObjectError, RefusalCode, VersionName, refusal, unexpected};
use meridian_types::limits::OBJECT_SIZE_MAX;
use meridian_types::{ObjectKey, Timestamp};
use parking_lot::Mutex;

use super::Objects;
use super::put::check_md5;
use crate::checksum::BodyFinish;
use crate::encryption::bucket_default::{DefaultEncryption, DefaultMethod};
use crate::encryption::{NewEncryption, RequestedEncryption, invalid_request, key_name};

/// The position that an imported version should get in the version history of its key. Another version may already
/// occupy that position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportedSlot {
    /// The version's id at the source is `null`, or the source has no versions.
    Null,
    /// `rank` orders the versions of a key that have the same modification time. The oldest has rank 1.
    Version { rank: u16 },
}

impl ImportedSlot {
    /// The version id that Meridian uses for a version at this position.
    pub fn version_id(self, modified_ms: u64) -> VersionId {
        match self {
            Self::Null => VersionId::Null,
            Self::Version { rank } => VersionId::Stamp(imported_place(modified_ms, rank)),
        }
    }
}

/// An object version that is read from the source store.
pub struct ImportedVersion {
    pub key: ObjectKey,
    pub slot: ImportedSlot,
    /// When it was last modified at the source, in milliseconds since 1970.
    pub modified_ms: u64,
    /// The version id at the source. The field is `None` if the source's id is `null` or has the same format as
    /// Meridian's own ids.
    pub version_id: Option<String>,
    /// `None`: a delete marker.
    pub body: Option<ImportedBody>,
}

/// The content of an object of the source.
pub struct ImportedBody {
    pub attributes: Attributes,
    pub bytes: ByteStream,
    /// How the source encrypts the object. With `None`, the bucket's default applies.
    pub encryption: Option<DefaultMethod>,
    /// The size in bytes.
    pub size: u64,
    /// The ETag at the source, without quotes. It is stored unchanged.
    pub etag: String,
    /// The MD5 of all bytes, if the source reports it.
    pub md5: Option<[u8; 16]>,
    /// Empty unless the object was uploaded in parts.
    pub parts: Vec<PartSize>,
    /// Called after the last byte. Verifies the data, and returns the checksums that the source reports.
    pub finish: BodyFinish,
}

/// The properties of a version that determine in which row it is stored.
#[derive(Debug, Clone, Copy)]
pub struct ImportedRow<'v> {
    pub key: &'v ObjectKey,
    pub slot: ImportedSlot,
    pub modified_ms: u64,
    /// As in `ImportedVersion`.
    pub version_id: Option<&'v str>,
    /// `None`: a delete marker.
    pub etag: Option<&'v str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportOutcome {
    Stored,
    /// The row stays as it is: the version already exists, or a client has written or removed it.
    Kept,
}

impl Objects {
    /// Stores one version.
    ///
    /// # Errors
    /// Those of `put`. After `Unavailable`, the version may or may not have been committed. After any other error, it
    /// was not committed. `Unavailable` is also returned if the import has ended.
    #[boxed]
    pub async fn import_version(
        &self,
        bucket: &BucketRow,
        version: ImportedVersion,
    ) -> Result<ImportOutcome, ObjectError> {
        let ImportedVersion { key, slot, modified_ms, version_id, body } = version;
        let etag = body.as_ref().map(|body| body.etag.clone());
        let (body, chunks) = match body {
            None => (None, Vec::new()),
            Some(body) => {
                let new = self.imported_encryption(bucket, &key, body.encryption.clone()).await?;
                let body = self.store_imported(bucket, new, body).await?;
                let chunks = body.chunks.clone();
                (Some(Box::new(body)), chunks)
            }
        };
        let (partition, chunks) = (self.rows.partition(bucket.id, &key), self.parts.chunks.uncommitted(chunks));
        // The import may have ended during the transfer. During an import, delete markers record which objects clients
        // have deleted. These markers are removed when the import ends, so a later write by the import could bring back
        // a deleted object.
        if !self
            .buckets
            .bucket_row(&bucket.name)
            .await
            .is_ok_and(|now| now.id == bucket.id && now.kind().traits().has_source)
        {
            return Err(ObjectError::unavailable("the import of this bucket has ended meanwhile"));
        }
        let row =
            ImportedRow { key: &key, slot, modified_ms, version_id: version_id.as_deref(), etag: etag.as_deref() };
        let mode = match self.free_row(bucket, row).await? {
            Some(VersionId::Null) => VersionMode::Null,
            Some(VersionId::Stamp(place)) => VersionMode::At(place),
            None => return Ok(ImportOutcome::Kept),
        };
        let original =
            Box::new(Original { modified_ms: Some(modified_ms), version_id: version_id.clone(), restored_at: None });
        let condition = Condition::None;
        let operation = ImportOperation::Put { bucket: bucket.id, key: key.clone(), mode, body, original, condition };
        match self.commit(partition, operation, chunks, Timestamp::ZERO).await? {
            Outcome::Object(ObjectOutcome::Stored { .. }) => Ok(ImportOutcome::Stored),
            Outcome::Refused(Refusal::PreconditionFailed) => match self.free_row(bucket, row).await? {
                Some(_) => Err(ObjectError::unavailable("a concurrent write stored another version at this position")),
                None => Ok(ImportOutcome::Kept),
            },
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("an import", &outcome))),
        }
    }

    /// Creates the KMS key that the source uses with `method`, unless it exists. Without `method`, creates the key of
    /// the bucket's default encryption.
    ///
    /// # Errors
    /// Those of `create_kms_key`.
    #[boxed]
    pub async fn create_source_key(
        &self,
        bucket: &BucketRow,
        method: Option<DefaultMethod>,
    ) -> Result<(), ObjectError> {
        let method = method.or(DefaultEncryption::of(bucket)?.map(|default| default.method));
        let Some(DefaultMethod::Kms { key_id: Some(id) }) = method else { return Ok(()) };
        match self.kms().create_kms_key(key_name(&id)).await {
            // The read waits for a concurrent creation to be applied.
            Err(ObjectError::Refused { code: RefusalCode::KmsAlreadyExists, .. }) => {
                self.kms().kms_key(key_name(&id)).await.map(drop)
            }
            created => created.map(drop),
        }
    }

    /// The id of the row in which a version will be stored. `None` if the version is here already, or if an import must
    /// not change its row. Callers also use this function before they fetch the version's bytes.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn free_row(&self, bucket: &BucketRow, new: ImportedRow<'_>) -> Result<Option<VersionId>, ObjectError> {
        let ImportedRow { key, slot, modified_ms, version_id, etag } = new;
        let ImportedSlot::Version { mut rank } = slot else {
            let row = self.rows.row(bucket.id, key, Which::Version(VersionId::Null)).await?;
            let is_free = row.is_none_or(|row| {
                let is_equal = row.modified_ms() == modified_ms && row.body().map(|body| body.etag.as_str()) == etag;
                row.is_imported() && (row.kind == VersionKind::Tombstone || !(is_equal || is_annotated(&row)))
            });
            return Ok(is_free.then_some(VersionId::Null));
        };
        let taken = query::ImportedAt { bucket: bucket.id, key: key.clone(), modified_ms };
        let mut taken = self.rows.query(self.rows.partition(bucket.id, key), taken).await?;
        taken.retain(|row| !is_withdrawn(row));
        let has_place = |rank| {
            let id = ImportedSlot::Version { rank }.version_id(modified_ms);
            taken.iter().any(|row| row.version == id)
        };
        let named = |row: &ObjectVersion| row.original.as_ref().and_then(|original| original.version_id.clone());
        let is_here = match version_id {
            Some(id) => taken.iter().any(|row| named(row).as_deref() == Some(id)),
            // A version without an id is recognised by its ETag. The version may be stored at its preferred position.
            // If another version occupied that position, it may be stored at a later position. A tombstone at the
            // preferred position means that a client has deleted the version.
            None => taken.iter().any(|row| match row.version {
                VersionId::Stamp(place) if row.kind == VersionKind::Tombstone => {
                    place == imported_place(modified_ms, rank)
                }
                VersionId::Stamp(place) if place >= imported_place(modified_ms, rank) => {
                    named(row).is_none() && row.body().map(|body| body.etag.as_str()) == etag
                }
                _ => false,
            }),
        };
        if is_here {
            return Ok(None);
        }
        // Skip occupied ranks. When a version is removed at the source, newer versions with the same time get lower
        // ranks, which may already be in use here.
        while has_place(rank) && rank < u16::MAX {
            rank += 1;
        }
        Ok(Some(ImportedSlot::Version { rank }.version_id(modified_ms)))
    }

    /// The source ids of those versions of a key that clients have removed here during the import.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn removed_versions(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<Vec<String>, ObjectError> {
        let removed = query::RemovedImports { bucket: bucket.id, key: key.clone() };
        self.rows.query(self.rows.partition(bucket.id, key), removed).await
    }

    /// Removes an imported version because the source no longer has it. If a client has changed the version here, the
    /// version is kept and the result is `false`.
    ///
    /// # Errors
    /// `Locked` for a retention under COMPLIANCE, `Unavailable`.
    #[boxed]
    pub async fn remove_import(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: VersionId,
    ) -> Result<bool, ObjectError> {
        let row = self.rows.row(bucket.id, key, Which::Version(version)).await?;
        match row.filter(|row| row.is_imported()) {
            Some(row) => self.withdraw(bucket, key, &row).await,
            None => Ok(false),
        }
    }

    /// Removes a key's delete marker from a bucket without versioning. The marker was needed only to keep the import
    /// from restoring a deleted object.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn remove_import_marker(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<(), ObjectError> {
        let row = self.rows.row(bucket.id, key, Which::Version(VersionId::Null)).await?;
        let Some(row) = row.filter(|row| row.kind == VersionKind::DeleteMarker) else { return Ok(()) };
        self.withdraw(bucket, key, &row).await.map(drop)
    }

    /// Removes a version, unless it has changed since it was read. If a client writes the version concurrently in
    /// another datacenter, that write wins over this removal.
    async fn withdraw(&self, bucket: &BucketRow, key: &ObjectKey, row: &ObjectVersion) -> Result<bool, ObjectError> {
        let (version, stamp) = (row.version, row.stamp);
        let operation = ImportOperation::Withdraw { bucket: bucket.id, key: key.clone(), version, stamp };
        let partition = self.rows.partition(bucket.id, key);
        match self.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Object(ObjectOutcome::Deleted { .. }) => Ok(true),
            Outcome::Refused(Refusal::PreconditionFailed | Refusal::NoSuchVersion) => Ok(false),
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a removal", &outcome))),
        }
    }

    /// The encryption of an object that the source encrypts with `method` (import-never-weakens).
    pub(super) async fn imported_encryption(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        method: Option<DefaultMethod>,
    ) -> Result<Option<NewEncryption>, ObjectError> {
        let requested = match method.clone() {
            None => RequestedEncryption::BucketDefault,
            Some(DefaultMethod::Managed) => RequestedEncryption::Managed,
            Some(DefaultMethod::Kms { key_id }) => RequestedEncryption::Kms { key_id, context: None, bucket_key: None },
        };
        match self.parts.data_keys.new_encryption(bucket, key, &requested).await {
            Err(ObjectError::Refused { code: RefusalCode::KmsNotFound, .. }) => {}
            done => return done,
        }
        self.create_source_key(bucket, method).await?;
        self.parts.data_keys.new_encryption(bucket, key, &requested).await
    }

    /// Stores the bytes with the encryption `new`, and keeps the ETag and the parts.
    pub(super) async fn store_imported(
        &self,
        bucket: &BucketRow,
        new: Option<NewEncryption>,
        body: ImportedBody,
    ) -> Result<ObjectBody, ObjectError> {
        let ImportedBody { mut attributes, bytes, size, etag, md5, parts, finish, .. } = body;
        attributes.encryption = new.as_ref().map(|new| new.encryption.clone());
        if bucket.settings.object_lock.is_none() {
            let is_retained = attributes.retention.is_some_and(|it| it.until_unix_ms > self.now_unix_ms());
            if is_retained || attributes.legal_hold == Some(true) {
                return Err(invalid_request("it is locked at the source: enable Object Lock for the bucket here"));
            }
            (attributes.retention, attributes.legal_hold) = (None, None);
        }
        // In an encrypted object, the chunks are numbered from the start of their part. So each part is stored as a
        // body of its own. That yields no MD5 of all bytes, but the ETag of a multipart object is none.
        let is_divisible = md5.is_none() && parts.iter().map(|part| part.size).sum::<u64>() == size;
        let parts = if new.is_some() && !is_divisible { Vec::new() } else { parts };
        let bodies: Vec<(u16, u64)> = match new.is_some() && !parts.is_empty() {
            true => parts.iter().map(|part| (part.number, part.size)).collect(),
            false => vec![(0, size)],
        };
        let (rest, count) = (Arc::new(Mutex::new((bytes, Bytes::new()))), bodies.len());
        let mut stored = Vec::with_capacity(count);
        for (part, length) in bodies {
            // The last body takes all remaining bytes, so that a transfer that is too long is detected.
            let bytes = next_bytes(Arc::clone(&rest), if stored.len() + 1 == count { u64::MAX } else { length });
            let cipher = new.as_ref().map(|new| BodyCipher { key: Arc::clone(&new.key), part });
            let body = self.store_body(bucket, &mut attributes, bytes, Some(length), OBJECT_SIZE_MAX, cipher).await?;
            check_md5(md5, body.md5)?;
            stored.push(body);
        }
        let checksums = finish()?;
        let chunks = stored.into_iter().flat_map(|body| body.chunks.release()).collect();
        Ok(ObjectBody { size, etag, attributes, chunks, parts, checksums, annotations: None })
    }
}

/// Whether an import has removed this version.
pub(super) fn is_withdrawn(row: &ObjectVersion) -> bool {
    row.kind == VersionKind::Tombstone && row.is_imported()
}

/// Whether a client has changed the version's tags or locks. An import no longer replaces such a version.
pub(super) fn is_annotated(row: &ObjectVersion) -> bool {
    row.body().is_some_and(|body| body.is_annotated())
}

/// Returns the source's version id if clients can use that id in Meridian. An id with the same format as Meridian's own
/// ids is dropped, because it would name another version.
fn kept_id(id: &str) -> Option<String> {
    match id.parse() {
        Ok(VersionName::Original(id)) => Some(id),
        Ok(VersionName::Own(_)) | Err(_) => None,
    }
}

impl ImportedVersion {
    /// The id to keep for a version that the source calls `id`.
    pub fn kept_id(id: &str) -> Option<String> {
        kept_id(id)
    }
}

/// The next `left` bytes of a stream, or fewer at its end. `rest` holds the stream, and the bytes that were read from
/// it and are not used yet.
fn next_bytes(rest: Arc<Mutex<(ByteStream, Bytes)>>, mut left: u64) -> ByteStream {
    Box::pin(futures::stream::poll_fn(move |context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        let mut rest = rest.lock();
        let (body, held) = &mut *rest;
        while held.is_empty() {
            match ready!(body.poll_next_unpin(context)) {
                Some(Ok(piece)) => *held = piece,
                end => return Poll::Ready(end),
            }
        }
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(held.len());
        left -= length as u64;
        Poll::Ready(Some(Ok(held.split_to(length))))
    }))
}
