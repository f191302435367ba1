//! Edits: writes the next version of a key from its current version and some new bytes (docs/design/files.md#edits).
//! Unchanged chunks are kept where that is allowed (`chunks-stay-with-their-key`), and copied otherwise.
//!
//! Invariants: an edit replaces only the version that it has read. A failure discards only the chunks that the edit has
//! stored itself. A kept data key repeats no nonce, because the key of each chunk derives from its fid.

mod patches;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use futures::TryStreamExt;
use meridian_boxed::boxed;
use meridian_chunks::{BodyCipher, ByteStream, Runs, UncommittedChunks, greatest_stamp};
use meridian_cipher::DataKey;
use meridian_index::{
    Attributes, BucketRow, Capability, Checksum, ChecksumAlgorithm, ChunkRef, Condition, Edit, EditStep, Encryption,
    EncryptionMethod, KeyPosition, ObjectBody, ObjectOperation, ObjectVersion, Wanted, plan_edit, query,
};
use meridian_rows::{FailedCondition, ObjectError, RefusalCode};
use meridian_types::limits::{OBJECT_SIZE_MAX, PART_SIZE_MAX};
use meridian_types::{BucketName, ObjectKey, Planted, UploadId};

use self::patches::Patches;
use super::Objects;
use super::head::ObjectInfo;
use super::put::{PutOutcome, PutRequest, check_attributes, stored_version};
use super::read_row::ReadRow;
use super::version::shown_version;
use crate::checksum::{BodyFinish, computed_checksum, of_parts};
use crate::encryption::{RequestedEncryption, invalid_request, random_etag};
use crate::quotas::Addition;

/// An append of unknown length is planned as if it had this many bytes.
const UNKNOWN_LENGTH: u64 = 4096;
const CHANGED: &str = "the object was changed during the edit";

pub struct EditRequest {
    /// The attributes of the new version, except for the encryption, which is kept. The digests cover only the body.
    pub put: PutRequest,
    /// The `attributes_to_keep` of the object that the caller has read, and has authorised the request for.
    pub read: Attributes,
    pub change: ContentChange,
}

/// Offsets and sizes are in bytes. `size` is the new size of the object: every byte beyond the old size must be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContentChange {
    /// Adds the body. `offset` must be the size of the object.
    Append { offset: u64 },
    /// Writes the body, which may be empty, at `offset`.
    Write { offset: u64, size: u64 },
    /// Writes each series of parts at its offset, and ends the upload. The body is empty. Parts may have any size.
    Parts { upload: UploadId, series: Vec<(RangeInclusive<u16>, u64)>, size: u64 },
}

/// The version that is edited, and its data key.
type Old = Arc<(ReadRow, Option<Arc<DataKey>>)>;

/// The bytes of a new version, before its row is proposed.
#[derive(Default)]
struct Content {
    size: u64,
    chunks: Vec<ChunkRef>,
    /// Those of `chunks` that the edit has stored.
    stored: Vec<UncommittedChunks>,
    /// The numbers of the parts whose chunks are in `chunks`.
    adopted: Vec<u16>,
    is_shared: bool,
}

/// The operations that change the bytes or the properties of an existing object.
pub struct Edits<'o> {
    pub(super) objects: &'o Objects,
}

impl Objects {
    pub fn edits(&self) -> Edits<'_> {
        Edits { objects: self }
    }
}

impl Edits<'_> {
    /// Writes the next version of an object. Its ETag is not an MD5, and it has no parts. It has a checksum only after
    /// an append to an object with a CRC of all its bytes. The outcome has the checksums of the body.
    ///
    /// # Errors
    /// Those of `get` and `put`. `Refused` for a wrong offset and for SSE-C. `Busy` if the object has changed in a way
    /// that the request allows, so that it can be repeated.
    #[boxed]
    pub async fn edit(&self, request: EditRequest) -> Result<PutOutcome, ObjectError> {
        check_attributes(&request.put.attributes)?;
        let bucket = self.objects.bucket_for_write(&request.put.bucket, Capability::Edit).await?;
        let (key, condition, change) = (request.put.key.clone(), request.put.condition.clone(), request.change.clone());
        self.objects.prepare_write((&bucket, &key, None)).await?;
        let old = Arc::new(self.objects.opened_row(&bucket, &key, None, None).await?);
        check_object(&old.0.info, &condition, &change)?;
        match self.edit_version(&bucket, old, request).await {
            Err(ObjectError::PreconditionFailed(_)) => {
                check_object(&self.objects.row_in(&bucket, &key, None).await?.info, &condition, &change)?;
                Err(ObjectError::Busy(CHANGED))
            }
            outcome => outcome,
        }
    }

    /// Whether an edit of the current object `info` would keep its chunks. For a bucket whose home is elsewhere, this
    /// is a guess. A failure counts as no.
    #[boxed]
    pub async fn keeps_chunks(&self, bucket: &BucketName, info: &ObjectInfo) -> bool {
        let Ok(bucket) = self.objects.buckets.bucket_row(bucket).await else { return false };
        match bucket.settings.home.filter(|home| *home != self.objects.rows.datacenter()) {
            Some(home) => {
                let is_unmoved = info.stamp.datacenter == home && info.written_class == info.attributes.storage_class;
                is_unmoved
                    && !bucket.kind().traits().is_cache
                    && self.objects.parts.data_keys.is_current(&bucket, &info.attributes)
            }
            None => matches!(self.editable(&bucket, &info.key).await, Ok(Some(_))),
        }
    }

    /// The current object, if its chunks may be kept, and are encrypted and placed as those of a new write would be.
    pub(super) async fn editable(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
    ) -> Result<Option<ObjectVersion>, ObjectError> {
        if bucket.kind().traits().is_cache {
            return Ok(None);
        }
        let editable = query::Editable { bucket: bucket.id, key: key.clone(), own: self.objects.rows.datacenter() };
        let found = self.objects.rows.query(self.objects.rows.partition(bucket.id, key), editable).await?;
        let Some(body) = found.as_ref().and_then(ObjectVersion::body) else { return Ok(None) };
        let mut attributes = body.attributes_now();
        self.objects.rows.trace().check_authorized((&bucket.name, key, None), &attributes)?;
        let code = self.objects.buckets.storage(bucket, &mut attributes).await?.code;
        let volumes: BTreeSet<_> = body.chunks.iter().map(|chunk| chunk.fid.volume).collect();
        for volume in volumes {
            if !self.objects.parts.control.has_code(volume, code).await && !Planted::ForeignChunksKept.is_enabled() {
                return Ok(None);
            }
        }
        Ok(found.filter(|_| self.objects.parts.data_keys.is_current(bucket, &attributes)))
    }

    /// Returns `PreconditionFailed` if `old` is not the object that the caller has read, or is no longer current.
    async fn edit_version(
        &self,
        bucket: &BucketRow,
        old: Old,
        request: EditRequest,
    ) -> Result<PutOutcome, ObjectError> {
        let EditRequest { put, read, change } = request;
        let PutRequest { key, attributes, body, length, content_md5, finish, .. } = put;
        let (info, base) = (&old.0.info, self.editable(bucket, &key).await?);
        let is_read = base.as_ref().is_none_or(|base| {
            base.stamp == info.stamp && base.body().is_some_and(|body| are_alike(&body.attributes_now(), &read))
        });
        if !is_read || !are_alike(&info.attributes_to_keep(), &read) {
            return Err(ObjectError::PreconditionFailed(FailedCondition::ChangedDuringEdit));
        }
        self.objects.mark_if_expiring(bucket, &attributes).await?;
        let mut attributes = self.objects.with_lock(bucket, attributes, self.objects.lifetimes_from_unix_ms())?;
        let storage = self.objects.buckets.storage(bucket, &mut attributes).await?;
        self.objects.rows.trace().check_copies(storage.code.other_datacenters())?;
        let (patches, size) = self.patches(bucket, &old, &change, length, &mut attributes).await?;
        // The parts are counted already.
        let counted: u64 = patches.parts.iter().map(|(_, part)| part.size).sum();
        let patched: u64 = patches.ranges.iter().map(|it| it.end.min(info.size).saturating_sub(it.start)).sum();
        let shared = if base.is_some() { info.size.saturating_sub(patched) } else { 0 };
        if length.is_some() {
            self.objects
                .parts
                .quotas
                .check_quota(bucket, &key, Addition::Edit { size: size - counted, shared })
                .await?;
        }
        let is_append = patches.parts.is_empty() && matches!(&patches.ranges[..], [only] if only.start == info.size);
        let sum = info.checksums.first().filter(|sum| is_append && !sum.composite);
        let (body, md5) = hashed(content_md5.map(|_| ChecksumAlgorithm::Md5), body);
        let (body, added) = hashed(sum.map(|sum| sum.algorithm), body);
        let (sources, size) = ((&old, base.is_some(), &patches), (size, length.is_some()));
        let content = self.store_content(bucket, &mut attributes, sources, body, size).await?;
        let Content { size, chunks, stored, adopted, is_shared } = content;
        if md5()?.pop().map(|md5| md5.value) != content_md5.map(Vec::from) {
            return Err(ObjectError::BadDigest);
        }
        let checksums: Vec<Checksum> = finish.map_or(Ok(Vec::new()), |finish| finish())?;
        let whole = sum.zip(added()?.pop()).and_then(|(sum, added)| {
            of_parts(sum.algorithm, false, &[(sum.value.clone(), info.size), (added.value, size - info.size)])
        });
        self.objects.parts.quotas.check_quota(bucket, &key, Addition::Edit { size: size - counted, shared }).await?;

        let (etag, encryption) = (random_etag(), attributes.encryption.clone());
        let body = ObjectBody {
            size,
            etag: etag.clone(),
            attributes,
            chunks,
            checksums: Vec::from_iter(whole),
            ..ObjectBody::default()
        };
        let stored: Vec<ChunkRef> = stored.into_iter().flat_map(UncommittedChunks::release).collect();
        let upload = if let ContentChange::Parts { upload, .. } = change { Some(upload) } else { None };
        let (stamp, version, replaced) = if let Some(base) = base.filter(|_| is_shared) {
            let (mode, seen) = (bucket.settings.version_mode(), greatest_stamp(&body.chunks).max(base.stamp.timestamp));
            let (read, upload) = (base.change_stamps(), upload.zip(Some(adopted)));
            let edit = Box::new(Edit { bucket: bucket.id, key: key.clone(), mode, read, body, upload });
            let (partition, stored) =
                (self.objects.rows.partition(bucket.id, &key), self.objects.parts.chunks.uncommitted(stored));
            stored_version(self.objects.commit(partition, ObjectOperation::Edit(edit), stored, seen).await?, bucket)?
        } else {
            // In a cloud drive, the stamp also changes when the object is cached.
            let condition = match bucket.kind().traits().is_cache {
                true => Condition::Etag(info.etag.clone()),
                false => Condition::Matches(Wanted::stamped(info.stamp)),
            };
            let committed = self.objects.commit_object(bucket, &key, (body, None), &condition).await?;
            if let Some(upload) = upload
                && let Err(error) = self.objects.uploads().abort_upload(&bucket.name, &key, upload).await
            {
                tracing::info!(%error, "the upload of an edit was not ended; a lifecycle rule can remove it");
            }
            committed
        };
        Ok(PutOutcome { etag, stamp, version: shown_version(bucket, version), size, checksums, replaced, encryption })
    }

    /// Returns the checked new bytes, and the new size. Parts pass the owner, the ACL and the tags of their upload on
    /// to `attributes`, so that an edit reveals no more of them than completing the upload would.
    async fn patches(
        &self,
        bucket: &BucketRow,
        old: &Old,
        change: &ContentChange,
        length: Option<u64>,
        attributes: &mut Attributes,
    ) -> Result<(Patches, u64), ObjectError> {
        let info = &old.0.info;
        let (patches, size) = match (change, length) {
            (_, Some(size)) if size > PART_SIZE_MAX => {
                return Err(ObjectError::EntityTooLarge { size, size_max: PART_SIZE_MAX });
            }
            (ContentChange::Append { .. }, _) => {
                let length = length.unwrap_or(UNKNOWN_LENGTH);
                (Patches::of_body(info.size, length), info.size + length)
            }
            (_, None) => return Err(invalid_request("An edit needs a Content-Length.")),
            (ContentChange::Write { offset, size }, Some(length)) => (Patches::of_body(*offset, length), *size),
            (ContentChange::Parts { upload, series, size }, Some(_)) => {
                self.objects.uploads().check_upload_here(*upload)?;
                let (row, parts) =
                    self.objects.uploads().upload_and_parts(bucket.id, &info.key, *upload, 0, usize::MAX).await?;
                let begun =
                    row.ok_or_else(|| ObjectError::NoSuchUpload { key: info.key.clone(), upload: *upload })?.attributes;
                if protection(&begun) != protection(&info.attributes) {
                    return Err(invalid_request("The upload is not encrypted like the object."));
                }
                let key = self.objects.parts.data_keys.data_key(bucket.id, &info.key, &begun, None).await?;
                let is_adoptable = sealed_key(&begun) == sealed_key(&info.attributes)
                    && begun.storage_class == attributes.storage_class;
                (attributes.owner, attributes.acl, attributes.tags) = (begun.owner, begun.acl, begun.tags);
                (Patches { key, is_adoptable, ..Patches::of_parts(parts, series)? }, *size)
            }
        };
        if size > OBJECT_SIZE_MAX {
            return Err(ObjectError::EntityTooLarge { size, size_max: OBJECT_SIZE_MAX });
        }
        patches.check(info.size, size).map(|()| (patches, size))
    }

    /// Stores the bytes that can't stay where they are, and sets the encryption in `attributes`. `keeps` says whether
    /// any can stay. Unless `is_exact`, the object ends with a body of unknown length.
    async fn store_content(
        &self,
        bucket: &BucketRow,
        attributes: &mut Attributes,
        (old, keeps, patches): (&Old, bool, &Patches),
        body: ByteStream,
        (size, is_exact): (u64, bool),
    ) -> Result<Content, ObjectError> {
        let (info, store, mut body) = (&old.0.info, &self.objects.parts.chunks, Some(body));
        let runs = Runs::new(&old.0.source(old.1.clone()), if keeps { info.size } else { 0 })?;
        let steps = plan_edit(&runs.ranges(), &patches.ranges, keeps && patches.is_adoptable, size);
        let is_shared = steps.iter().any(|(_, step)| *step != EditStep::Write);
        let (encryption, key): (Option<Box<Encryption>>, Option<Arc<DataKey>>) = if is_shared {
            (info.attributes.encryption.clone(), old.1.clone())
        } else {
            let requested = RequestedEncryption::like(info.attributes.encryption.as_deref())?;
            let new = self.objects.parts.data_keys.new_encryption(bucket, &info.key, &requested).await?;
            new.map(|new| (new.encryption, new.key)).unzip()
        };
        attributes.encryption = encryption;
        let (mut content, mut positions) = (Content { is_shared, ..Content::default() }, Vec::new());
        for (range, step) in steps {
            let offset = range.start;
            content.size = range.end;
            match step {
                EditStep::Keep(index) => {
                    let (chunk, position) = runs.cut(store, index, range).await?;
                    content.chunks.push(chunk);
                    positions.push(position);
                }
                EditStep::Adopt(index) => {
                    let (number, part) = &patches.parts[index];
                    content.chunks.extend_from_slice(&part.chunks);
                    content.adopted.push(*number);
                    positions.push(KeyPosition { offset, part: *number, index: 0 });
                }
                EditStep::Write => {
                    let length = (is_exact || range.end < size).then_some(range.end - offset);
                    let size_max = length.unwrap_or_else(|| (info.size + PART_SIZE_MAX).min(OBJECT_SIZE_MAX) - offset);
                    let (bytes, cipher) =
                        (patches.stream(store, old, &mut body, range), key.as_ref().map(|key| BodyCipher::new(key, 0)));
                    let stored = self.objects.store_body(bucket, attributes, bytes, length, size_max, cipher).await?;
                    content.size = offset + stored.size;
                    content.chunks.extend_from_slice(stored.chunks.references());
                    content.stored.push(stored.chunks);
                    positions.push(KeyPosition { offset, part: 0, index: 0 });
                }
            }
        }
        // An empty body is read too, because that verifies its signature and its trailers.
        if let Some(mut body) = body {
            while let Some(bytes) = body.try_next().await.map_err(ObjectError::Body)? {
                if !bytes.is_empty() {
                    return Err(ObjectError::BodyTooLong { expected: 0 });
                }
            }
        }
        if let Some(encryption) = attributes.encryption.as_mut().filter(|_| is_shared) {
            encryption.positions = positions;
        }
        Ok(content)
    }
}

/// Checks what the client has required of the current object.
fn check_object(info: &ObjectInfo, condition: &Condition, change: &ContentChange) -> Result<(), ObjectError> {
    match (condition, change) {
        (Condition::Etag(etag), _) if etag != "*" && *etag != info.etag => {
            Err(ObjectError::PreconditionFailed(FailedCondition::IfMatch))
        }
        (Condition::None | Condition::Etag(_), ContentChange::Append { offset }) if *offset != info.size => {
            Err(invalid_write_offset())
        }
        (Condition::None | Condition::Etag(_), _) => Ok(()),
        _ => Err(ObjectError::PreconditionFailed(FailedCondition::IfNoneMatch)),
    }
}

/// S3's error for an append that does not begin at the end of the object.
pub fn invalid_write_offset() -> ObjectError {
    let message = "The write offset value that you specified does not match the current object size.".to_owned();
    ObjectError::Refused { code: RefusalCode::InvalidWriteOffset, message }
}

/// Whether two objects agree in the attributes that an edit keeps.
fn are_alike(one: &Attributes, other: &Attributes) -> bool {
    let kept = |it: &Attributes| Attributes { encryption: None, retention: None, legal_hold: None, ..it.clone() };
    kept(one) == kept(other) && protection(one) == protection(other)
}

/// `None` without encryption. Otherwise the KMS key, if there is one.
fn protection(attributes: &Attributes) -> Option<Option<&str>> {
    Some(match &attributes.encryption.as_ref()?.method {
        EncryptionMethod::Kms { key_id, .. } => Some(key_id.as_str()),
        EncryptionMethod::Managed { .. } | EncryptionMethod::Customer => None,
    })
}

fn sealed_key(attributes: &Attributes) -> Option<&[u8]> {
    Some(attributes.encryption.as_ref()?.sealed_key.as_slice())
}

/// Like `computed_checksum`. Without an algorithm, the hook returns nothing.
fn hashed(algorithm: Option<ChecksumAlgorithm>, body: ByteStream) -> (ByteStream, BodyFinish) {
    let nothing: BodyFinish = Box::new(|| Ok(Vec::new()));
    match algorithm {
        Some(algorithm) => computed_checksum(algorithm, body),
        None => (body, nothing),
    }
}
