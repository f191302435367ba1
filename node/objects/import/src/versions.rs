//! Stores versions that an import copies from another store, with their original id, time, ETag and locks.
//!
//! Invariants (import-yields): a row that clients have written or deleted is never changed; the same version can be
//! imported any number of times, and is stored only once; nothing is stored after the import has ended.

use meridian_boxed::boxed;
use meridian_index::query::{self, Which};
use meridian_index::{
    BucketRow, Condition, ImportOperation, ObjectOutcome, ObjectVersion, Original, Outcome, Refusal, VersionId,
    VersionKind, VersionMode, imported_position,
};
use meridian_object::{
    CopiedBody, DefaultEncryption, DefaultMethod, ImportUpload, NewEncryption, Objects, RequestedEncryption, key_name,
};
use meridian_rows::{ObjectError, RefusalCode, VersionName, refusal, unexpected};
use meridian_types::{ObjectKey, Timestamp};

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
            Self::Version { rank } => VersionId::Stamp(imported_position(modified_ms, rank)),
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
    pub body: Option<CopiedBody>,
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

/// Stores one version.
///
/// # Errors
/// Those of `put`. After `Unavailable`, the version may or may not have been committed. After any other error, it
/// was not committed. `Unavailable` is also returned if the import has ended.
#[boxed]
pub async fn import_version(
    objects: &Objects,
    bucket: &BucketRow,
    version: ImportedVersion,
) -> Result<ImportOutcome, ObjectError> {
    let ImportedVersion { key, slot, modified_ms, version_id, body } = version;
    let etag = body.as_ref().map(|body| body.etag.clone());
    let mut upload = body.as_ref().and_then(|body| ImportUpload::of(objects, bucket, &key, body));
    let (body, chunks) = match body {
        None => (None, Vec::new()),
        Some(body) => {
            let new = imported_encryption(objects, bucket, &key, body.encryption.clone()).await?;
            let body = objects.store_copy(bucket, new, body, upload.as_mut()).await?;
            let chunks = if upload.is_some() { Vec::new() } else { body.chunks.clone() };
            (Some(Box::new(body)), chunks)
        }
    };
    let (partition, chunks) = (objects.rows().partition(bucket.id, &key), objects.chunks().uncommitted(chunks));
    // The import may have ended during the transfer. During an import, delete markers record which objects clients
    // have deleted. These markers are removed when the import ends, so a later write by the import could bring back
    // a deleted object.
    if !objects
        .buckets()
        .head_bucket(&bucket.name)
        .await
        .is_ok_and(|now| now.id == bucket.id && now.kind().traits().has_source)
    {
        return Err(ObjectError::unavailable("the import of this bucket has ended meanwhile"));
    }
    let row = ImportedRow { key: &key, slot, modified_ms, version_id: version_id.as_deref(), etag: etag.as_deref() };
    let mode = match free_row(objects, bucket, row).await? {
        Some(VersionId::Null) => VersionMode::Null,
        Some(VersionId::Stamp(position)) => VersionMode::At(position),
        None => return Ok(ImportOutcome::Kept),
    };
    let original =
        Box::new(Original { modified_ms: Some(modified_ms), version_id: version_id.clone(), restored_at: None });
    let (condition, id) = (Condition::None, upload.as_ref().map(ImportUpload::id));
    let operation =
        ImportOperation::Put { bucket: bucket.id, key: key.clone(), mode, body, original, condition, upload: id };
    match objects.commit(partition, operation, chunks, Timestamp::ZERO).await? {
        Outcome::Object(ObjectOutcome::Stored { .. }) => {
            if let Some(upload) = upload {
                upload.ended().await;
            }
            Ok(ImportOutcome::Stored)
        }
        Outcome::Upload(_) => Err(ObjectError::unavailable("a client has aborted or changed the upload of this copy")),
        Outcome::Refused(Refusal::PreconditionFailed) => match free_row(objects, bucket, row).await? {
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
    objects: &Objects,
    bucket: &BucketRow,
    method: Option<DefaultMethod>,
) -> Result<(), ObjectError> {
    let method = method.or(DefaultEncryption::of(bucket)?.map(|default| default.method));
    let Some(DefaultMethod::Kms { key_id: Some(id) }) = method else { return Ok(()) };
    match objects.kms().create_kms_key(key_name(&id)).await {
        // The read waits for a concurrent creation to be applied.
        Err(ObjectError::Refused { code: RefusalCode::KmsAlreadyExists, .. }) => {
            objects.kms().kms_key(key_name(&id)).await.map(drop)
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
pub async fn free_row(
    objects: &Objects,
    bucket: &BucketRow,
    new: ImportedRow<'_>,
) -> Result<Option<VersionId>, ObjectError> {
    let ImportedRow { key, slot, modified_ms, version_id, etag } = new;
    let ImportedSlot::Version { mut rank } = slot else {
        let row = objects.rows().row(bucket.id, key, Which::Version(VersionId::Null)).await?;
        let is_free = row.is_none_or(|row| {
            let is_equal = row.modified_ms() == modified_ms && row.body().map(|body| body.etag.as_str()) == etag;
            row.is_imported() && (row.kind == VersionKind::Tombstone || !(is_equal || is_annotated(&row)))
        });
        return Ok(is_free.then_some(VersionId::Null));
    };
    let taken = query::ImportedAt { bucket: bucket.id, key: key.clone(), modified_ms };
    let mut taken = objects.rows().query(objects.rows().partition(bucket.id, key), taken).await?;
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
            VersionId::Stamp(position) if row.kind == VersionKind::Tombstone => {
                position == imported_position(modified_ms, rank)
            }
            VersionId::Stamp(position) if position >= imported_position(modified_ms, rank) => {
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
pub async fn removed_versions(
    objects: &Objects,
    bucket: &BucketRow,
    key: &ObjectKey,
) -> Result<Vec<String>, ObjectError> {
    let removed = query::RemovedImports { bucket: bucket.id, key: key.clone() };
    objects.rows().query(objects.rows().partition(bucket.id, key), removed).await
}

/// Removes an imported version because the source no longer has it. If a client has changed the version here, the
/// version is kept and the result is `false`.
///
/// # Errors
/// `Locked` for a retention under COMPLIANCE, `Unavailable`.
#[boxed]
pub async fn remove_import(
    objects: &Objects,
    bucket: &BucketRow,
    key: &ObjectKey,
    version: VersionId,
) -> Result<bool, ObjectError> {
    let row = objects.rows().row(bucket.id, key, Which::Version(version)).await?;
    match row.filter(|row| row.is_imported()) {
        Some(row) => withdraw(objects, bucket, key, &row).await,
        None => Ok(false),
    }
}

/// Removes a key's delete marker from a bucket without versioning. The marker was needed only to keep the import
/// from restoring a deleted object.
///
/// # Errors
/// `Unavailable`.
#[boxed]
pub async fn remove_import_marker(objects: &Objects, bucket: &BucketRow, key: &ObjectKey) -> Result<(), ObjectError> {
    let row = objects.rows().row(bucket.id, key, Which::Version(VersionId::Null)).await?;
    let Some(row) = row.filter(|row| row.kind == VersionKind::DeleteMarker) else { return Ok(()) };
    withdraw(objects, bucket, key, &row).await.map(drop)
}

/// Removes a version, unless it has changed since it was read. If a client writes the version concurrently in
/// another datacenter, that write wins over this removal.
async fn withdraw(
    objects: &Objects,
    bucket: &BucketRow,
    key: &ObjectKey,
    row: &ObjectVersion,
) -> Result<bool, ObjectError> {
    let (version, stamp) = (row.version, row.stamp);
    let operation = ImportOperation::Withdraw { bucket: bucket.id, key: key.clone(), version, stamp };
    let partition = objects.rows().partition(bucket.id, key);
    match objects.rows().propose(partition, operation, Timestamp::ZERO).await.outcome? {
        Outcome::Object(ObjectOutcome::Deleted { .. }) => Ok(true),
        Outcome::Refused(Refusal::PreconditionFailed | Refusal::NoSuchVersion) => Ok(false),
        outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a removal", &outcome))),
    }
}

/// The encryption of an object that the source encrypts with `method` (import-never-weakens).
pub(crate) async fn imported_encryption(
    objects: &Objects,
    bucket: &BucketRow,
    key: &ObjectKey,
    method: Option<DefaultMethod>,
) -> Result<Option<NewEncryption>, ObjectError> {
    let requested = match method.clone() {
        None => RequestedEncryption::BucketDefault,
        Some(DefaultMethod::Managed) => RequestedEncryption::Managed,
        Some(DefaultMethod::Kms { key_id }) => RequestedEncryption::Kms { key_id, context: None, bucket_key: None },
    };
    match objects.new_encryption(bucket, key, &requested).await {
        Err(ObjectError::Refused { code: RefusalCode::KmsNotFound, .. }) => {}
        done => return done,
    }
    create_source_key(objects, bucket, method).await?;
    objects.new_encryption(bucket, key, &requested).await
}

/// Whether an import has removed this version.
pub(crate) fn is_withdrawn(row: &ObjectVersion) -> bool {
    row.kind == VersionKind::Tombstone && row.is_imported()
}

/// Whether a client has changed the version's tags or locks. An import no longer replaces such a version.
pub(crate) fn is_annotated(row: &ObjectVersion) -> bool {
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
