//! Multipart uploads: create, parts, complete, abort. An upload belongs to one datacenter, which is encoded in the
//! upload's id (upload-has-one-datacenter).
//!
//! Invariants: the node checks that an upload exists in this datacenter before it receives any byte of a part. The
//! index state machine of the key's partition serializes UploadPart, Complete and Abort.

mod assembled;
mod of_import;

use std::collections::BTreeMap;

use meridian_boxed::boxed;
use meridian_chunks::{BodyCipher, ByteStream};
use meridian_env::entropy;
use meridian_index::{
    Attributes, BucketRow, Capability, Checksum, Condition, Encryption, EncryptionMethod, Outcome, Part, PartChoice,
    Refusal, UploadChecksum, UploadOperation, UploadOutcome, UploadRow, VersionId, query,
};
use meridian_rows::{FailedCondition, ObjectError, RefusalCode, refusal, unexpected};
use meridian_types::limits::PART_SIZE_MAX;
use meridian_types::{BucketId, BucketName, DatacenterId, ObjectKey, Stamp, Timestamp, UploadId};

pub use self::of_import::ImportUpload;

use self::assembled::{assembled_checksums, check_algorithm, check_claimed};
use super::Objects;
use super::copy::CopySource;
use super::head::ObjectInfo;
use super::put::{check_attributes, check_md5};
use super::read_row::check_part_number;
use super::version::shown_version;
use crate::checksum::{ALGORITHM_DEFAULT, BodyFinish, computed_checksum};
use crate::encryption::{CustomerKey, NewEncryption, RequestedEncryption, invalid_request};
use crate::precondition::RangeSpec;
use crate::quotas::Addition;

/// An upload's id contains the upload's start time, in ms since 1970. This is the length of that field in bytes.
const UPLOAD_TIME_LENGTH: usize = 6;

#[derive(Debug, Clone)]
pub struct CreateUploadRequest {
    pub bucket: BucketName,
    pub key: ObjectKey,
    pub attributes: Attributes,
    /// The requested checksum of the object.
    pub checksum: Option<UploadChecksum>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateUploadOutcome {
    pub upload: UploadId,
    pub initiated: Timestamp,
    /// The encryption of its parts, if any.
    pub encryption: Option<Box<Encryption>>,
}

pub struct PutPartRequest {
    pub bucket: BucketName,
    pub key: ObjectKey,
    pub upload: UploadId,
    /// 1..=10000.
    pub number: u16,
    pub body: ByteStream,
    pub length: Option<u64>,
    pub content_md5: Option<[u8; 16]>,
    pub finish: Option<BodyFinish>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartOutcome {
    pub etag: String,
    /// Bytes.
    pub size: u64,
    pub stored: Timestamp,
    /// Empty unless the upload requires a checksum or the client sent one.
    pub checksums: Vec<Checksum>,
    /// The part's encryption, if any. All parts use the encryption of the upload.
    pub encryption: Option<Box<Encryption>>,
}

#[derive(Debug, Clone)]
pub struct CopyPartRequest {
    pub source: CopySource,
    /// `None` copies the whole source; a range beyond its end is `InvalidRange`.
    pub range: Option<RangeSpec>,
    pub bucket: BucketName,
    pub key: ObjectKey,
    pub upload: UploadId,
    pub number: u16,
}

/// A part that a client lists in its CompleteMultipartUpload request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenPart {
    pub number: u16,
    /// Without quotes.
    pub etag: String,
    /// If given, it must match the checksum of the stored part.
    pub checksum: Option<Checksum>,
}

#[derive(Debug, Clone)]
pub struct CompleteRequest {
    pub bucket: BucketName,
    pub key: ObjectKey,
    pub upload: UploadId,
    pub parts: Vec<ChosenPart>,
    pub condition: Condition,
    /// The whole object's checksum as stated by the client; it must match the one computed from the parts.
    pub checksums: Vec<Checksum>,
    /// Whether the client expects a composite checksum or a checksum of the whole object. If given, it must match the
    /// kind that the upload was created with.
    pub composite: Option<bool>,
    /// The object's size in bytes as stated by the client.
    pub size: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompleteOutcome {
    /// `md5(md5s)-n`.
    pub etag: String,
    pub stamp: Stamp,
    /// `None` in a bucket that never had versioning.
    pub version: Option<VersionId>,
    /// Bytes.
    pub size: u64,
    /// The checksums stored in the object's row.
    pub checksums: Vec<Checksum>,
    /// The object's encryption, if any. It is `None` in the response to a repeated Complete.
    pub encryption: Option<Box<Encryption>>,
}

/// The operations on multipart uploads.
pub struct Uploads<'o> {
    pub(super) objects: &'o Objects,
}

impl Objects {
    pub fn uploads(&self) -> Uploads<'_> {
        Uploads { objects: self }
    }
}

impl Uploads<'_> {
    /// # Errors
    /// `NoSuchBucket`, `BucketFrozen`, `Busy`, `Unavailable`.
    pub async fn create_upload(&self, request: CreateUploadRequest) -> Result<CreateUploadOutcome, ObjectError> {
        self.create_upload_with_key(request, RequestedEncryption::BucketDefault).await
    }

    /// Creates an upload with a requested encryption. All its parts share one data key.
    ///
    /// # Errors
    /// Those of `create_upload`; `Refused` if the encryption key is missing.
    pub async fn create_upload_with_key(
        &self,
        request: CreateUploadRequest,
        requested: RequestedEncryption,
    ) -> Result<CreateUploadOutcome, ObjectError> {
        self.create_upload_for(request, requested, false).await
    }

    /// Like `create_upload_with_key`. With `is_for_edit`, the parts get the data key of the current object if they
    /// can, so that `edit` need not store them again. The caller must then be allowed to read that object.
    ///
    /// # Errors
    /// Those of `create_upload_with_key`.
    #[boxed]
    pub async fn create_upload_for(
        &self,
        request: CreateUploadRequest,
        requested: RequestedEncryption,
        is_for_edit: bool,
    ) -> Result<CreateUploadOutcome, ObjectError> {
        let CreateUploadRequest { bucket, key, attributes, checksum } = request;
        check_attributes(&attributes)?;
        let bucket = self.objects.bucket_for_write(&bucket, Capability::MultipartUpload).await?;
        self.objects.check_write(&bucket, &key, &attributes, &requested)?;
        self.objects.parts.quotas.check_quota(&bucket, &key, Addition::Upload).await?;
        self.objects.mark_if_expiring(&bucket, &attributes).await?;
        // A conditional Complete detects changes during the upload by comparing the upload's start time with the time
        // of the key's last change. So the start time must not precede an earlier change, even if a node with a faster
        // clock stamped that change.
        let initiated = self.objects.rows.wall().max(self.last_change(bucket.id, &key).await?);
        let upload = new_upload_id(self.objects.rows.datacenter(), initiated);
        let mut attributes = self.objects.with_lock(&bucket, attributes, initiated.unix_ms())?;
        let mut encryption =
            self.objects.parts.data_keys.new_encryption(&bucket, &key, &requested).await?.map(|new| new.encryption);
        if let Some(new) = encryption.as_mut().filter(|_| is_for_edit)
            && let Some(current) = self.objects.edits().editable(&bucket, &key).await?
            && let Some(old) = current.body().and_then(|body| body.attributes.encryption.as_deref())
            && old.method == new.method
        {
            new.sealed_key.clone_from(&old.sealed_key);
        }
        attributes.encryption.clone_from(&encryption);
        self.objects.buckets.check_class(&attributes).await?;
        self.objects.buckets.storage(&bucket, &mut attributes).await?;
        let partition = self.objects.rows.partition(bucket.id, &key);
        let operation = UploadOperation::Create { bucket: bucket.id, key, upload, attributes, initiated, checksum };
        match self.objects.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Upload(UploadOutcome::Created) => Ok(CreateUploadOutcome { upload, initiated, encryption }),
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a create", &outcome))),
        }
    }

    /// Stores one part. It replaces an earlier part with the same number.
    ///
    /// # Errors
    /// `NoSuchUpload` before any byte is received, and those of `put`.
    pub async fn put_part(&self, request: PutPartRequest) -> Result<PartOutcome, ObjectError> {
        self.put_part_with_key(request, None).await
    }

    /// Stores a part of an upload that was created with a customer's key.
    ///
    /// # Errors
    /// Those of `put_part`; `Refused` for a customer's key or a checksum that is missing, different, or unexpected.
    pub async fn put_part_with_key(
        &self,
        request: PutPartRequest,
        customer: Option<&CustomerKey>,
    ) -> Result<PartOutcome, ObjectError> {
        self.store_part(request, customer, true).await
    }

    /// `is_sent` is true if the client sends the bytes, and false for a copy. If the upload requires a composite
    /// checksum, a client that sends the bytes must also send their checksum.
    #[boxed]
    async fn store_part(
        &self,
        request: PutPartRequest,
        customer: Option<&CustomerKey>,
        is_sent: bool,
    ) -> Result<PartOutcome, ObjectError> {
        let PutPartRequest { bucket, key, upload, number, body, length, content_md5, finish } = request;
        check_part_number(number)?;
        let bucket = self.objects.bucket_for_write(&bucket, Capability::MultipartUpload).await?;
        let row = self.upload_row(bucket.id, &key, upload).await?;
        let new = self.encryption_of_upload(bucket.id, &row, customer).await?;
        if is_sent && finish.is_none() {
            check_claimed(row.checksum)?;
        }
        if let Some(size) = length {
            self.objects.parts.quotas.check_quota(&bucket, &key, Addition::Part { upload, number, size }).await?;
        }
        // Compute the part's checksum here, unless the upload requires a checksum and the client sends it. As in S3,
        // the object's checksum is later derived from the checksums of its parts.
        let (body, computed) = match row.checksum {
            Some(_) if finish.is_some() => (body, None),
            wanted => {
                let algorithm = wanted.map_or(ALGORITHM_DEFAULT, |wanted| wanted.algorithm);
                let (body, computed) = computed_checksum(algorithm, body);
                (body, Some(computed))
            }
        };
        let cipher = new.as_ref().map(|new| BodyCipher::new(&new.key, number));
        let stored =
            self.objects.store_body(&bucket, &mut row.attributes.clone(), body, length, PART_SIZE_MAX, cipher).await?;
        check_md5(content_md5, stored.md5)?;
        let claimed = finish.map_or(Ok(Vec::new()), |finish| finish())?;
        check_algorithm(row.checksum, &claimed)?;
        let mut checksums = computed.map_or(Ok(Vec::new()), |computed| computed())?;
        // If the upload requires no checksum, the one computed with `ALGORITHM_DEFAULT` is not returned to the client.
        // It is kept only to compute the whole object's checksum.
        let returned = if row.checksum.is_none() || checksums.is_empty() { claimed.clone() } else { checksums.clone() };
        checksums.extend(claimed);
        checksums.dedup();
        let etag = NewEncryption::etag(new.as_ref(), stored.md5);
        let (size, stored_at) = (stored.size, self.objects.rows.wall());
        self.objects.parts.quotas.check_quota(&bucket, &key, Addition::Part { upload, number, size }).await?;
        let chunks = stored.chunks.release();
        let part = Part { size, etag: etag.clone(), chunks, stored: stored_at, checksums };
        self.commit_part(&bucket, key, upload, number, part).await?;
        let encryption = new.map(|new| new.encryption);
        Ok(PartOutcome { etag, size, stored: stored_at, checksums: returned, encryption })
    }

    /// Copies an object or a range of it, at most 5 GiB, into a part.
    ///
    /// # Errors
    /// Those of `copy` and `put_part`.
    pub async fn copy_part(&self, request: CopyPartRequest) -> Result<(PartOutcome, ObjectInfo), ObjectError> {
        self.copy_part_with_keys(request, None, None).await
    }

    /// Like `copy_part`, but with customer-provided keys (SSE-C) for the source object and for the upload.
    ///
    /// # Errors
    /// Those of `copy_part`; `Refused` for keys that do not match.
    #[boxed]
    pub async fn copy_part_with_keys(
        &self,
        request: CopyPartRequest,
        source_key: Option<&CustomerKey>,
        customer: Option<&CustomerKey>,
    ) -> Result<(PartOutcome, ObjectInfo), ObjectError> {
        let CopyPartRequest { source, range, bucket, key, upload, number } = request;
        let (source, data_key) = self.objects.copy_source(&source, source_key).await?;
        let size = source.info.size;
        let range = match range {
            None => 0..size,
            // Unlike in a GET, the range of a copy is not clamped to the object's size: copying less than requested
            // would silently lose data. S3 behaves in the same way.
            Some(RangeSpec::FromTo(_, Some(last))) if last >= size => return Err(ObjectError::InvalidRange { size }),
            Some(range) => range.resolve(size)?,
        };
        let length = range.end - range.start;
        if length > PART_SIZE_MAX {
            return Err(ObjectError::CopySourceTooLarge { size: length, size_max: PART_SIZE_MAX });
        }
        let body = source.open(&self.objects.parts.chunks, data_key, range).await?;
        let (length, content_md5, finish) = (Some(length), None, None);
        let put = PutPartRequest { bucket, key, upload, number, body, length, content_md5, finish };
        Ok((self.store_part(put, customer, false).await?, source.info))
    }

    /// Assembles the object from its parts. A repeated call returns the result of the first call.
    ///
    /// # Errors
    /// `NoSuchUpload`, `InvalidPart`, `InvalidPartOrder`, `EntityTooSmall`, `PreconditionFailed`, and those of `put`.
    #[boxed]
    pub async fn complete_upload(&self, request: CompleteRequest) -> Result<CompleteOutcome, ObjectError> {
        let bucket = self.objects.bucket_for_write(&request.bucket, Capability::MultipartUpload).await?;
        self.check_upload_here(request.upload)?;
        self.objects.rows.trace().check_copies(self.objects.buckets.code_of(&bucket).other_datacenters())?;
        self.check_key_unchanged(&bucket, &request).await?;
        let (checksums, encryption) = self.completed(&bucket, &request).await?;
        let CompleteRequest { key, upload, parts, condition, .. } = request;
        let partition = self.objects.rows.partition(bucket.id, &key);
        let parts = parts.into_iter().map(|part| PartChoice { number: part.number, etag: part.etag }).collect();
        // Propose even if the upload's row is missing. A repeated Complete finds no row, but the partition still
        // returns the result of the first Complete (upload-has-one-datacenter).
        let operation = UploadOperation::Complete {
            bucket: bucket.id,
            key: key.clone(),
            upload,
            parts,
            mode: bucket.settings.version_mode(),
            condition: self.objects.condition(&bucket, &key, condition.clone()).await?,
            checksums,
        };
        // A mutation must get a later timestamp than the chunks of data that it refers to (closed-before-watermark).
        // This partition's clock already advanced past those chunks when the parts were stored, so `Timestamp::ZERO` is
        // enough as the lower bound.
        match self.objects.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Upload(UploadOutcome::Completed { stamp, etag, size, version, checksums }) => {
                let version = shown_version(&bucket, version);
                Ok(CompleteOutcome { etag, stamp, version, size, checksums, encryption })
            }
            Outcome::Refused(Refusal::PreconditionFailed) => {
                // If the object is missing, report `NoSuchKey` instead of `PreconditionFailed`.
                self.objects.check_condition_early(&bucket, &key, &condition).await?;
                Err(ObjectError::PreconditionFailed(FailedCondition::State))
            }
            outcome => Err(upload_refusal(&outcome, &bucket, key, upload, "a complete")),
        }
    }

    /// Ends an upload; its parts are reclaimed.
    ///
    /// # Errors
    /// `NoSuchUpload`, `UploadElsewhere`.
    #[boxed]
    pub async fn abort_upload(
        &self,
        bucket: &BucketName,
        key: &ObjectKey,
        upload: UploadId,
    ) -> Result<(), ObjectError> {
        let bucket = self.objects.buckets.bucket_row(bucket).await?;
        self.check_upload_here(upload)?;
        let partition = self.objects.rows.partition(bucket.id, key);
        let operation = UploadOperation::Abort { bucket: bucket.id, key: key.clone(), upload };
        match self.objects.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Upload(UploadOutcome::Aborted) => Ok(()),
            outcome => Err(upload_refusal(&outcome, &bucket, key.clone(), upload, "an abort")),
        }
    }

    /// Checks that the upload's id names this datacenter (upload-has-one-datacenter).
    pub(super) fn check_upload_here(&self, upload: UploadId) -> Result<(), ObjectError> {
        let datacenter = upload.datacenter();
        let here = datacenter == self.objects.rows.datacenter();
        if here { Ok(()) } else { Err(ObjectError::UploadElsewhere { upload, datacenter }) }
    }

    pub(super) async fn upload_row(
        &self,
        bucket: BucketId,
        key: &ObjectKey,
        upload: UploadId,
    ) -> Result<UploadRow, ObjectError> {
        self.check_upload_here(upload)?;
        let row = self
            .objects
            .rows
            .query(self.objects.rows.partition(bucket, key), query::Upload { bucket, key: key.clone(), upload })
            .await?;
        row.ok_or_else(|| ObjectError::NoSuchUpload { key: key.clone(), upload })
    }

    /// The row of an upload, and up to `limit` of its parts with numbers above `after`.
    pub(super) async fn upload_and_parts(
        &self,
        bucket: BucketId,
        key: &ObjectKey,
        upload: UploadId,
        after: u16,
        limit: usize,
    ) -> Result<(Option<UploadRow>, Vec<(u16, Part)>), ObjectError> {
        let row = query::Upload { bucket, key: key.clone(), upload };
        let parts = query::Parts { bucket, key: key.clone(), upload, after, limit };
        self.objects.rows.query(self.objects.rows.partition(bucket, key), (row, parts)).await
    }

    /// When the key was last written or deleted; zero if it never was.
    async fn last_change(&self, bucket: BucketId, key: &ObjectKey) -> Result<Timestamp, ObjectError> {
        let current = self.objects.rows.row(bucket, key, query::Which::Current).await?;
        Ok(current.map_or(Timestamp::ZERO, |row| row.stamp.timestamp))
    }

    /// Refuses a conditional Complete if the key was written or deleted since the upload began. As in S3, the Complete
    /// is refused even if its condition holds.
    async fn check_key_unchanged(&self, bucket: &BucketRow, request: &CompleteRequest) -> Result<(), ObjectError> {
        let header = match request.condition {
            Condition::None | Condition::Matches(_) | Condition::Inherited { .. } => return Ok(()),
            Condition::Absent => "If-None-Match",
            Condition::Etag(_) => "If-Match",
        };
        let begun = match self.upload_row(bucket.id, &request.key, request.upload).await {
            Ok(row) => row.initiated,
            Err(ObjectError::NoSuchUpload { .. }) => return Ok(()), // a repeated Complete gets the first one's outcome
            Err(failure) => return Err(failure),
        };
        self.objects.check_condition_early(bucket, &request.key, &request.condition).await?;
        let is_changed = self.last_change(bucket.id, &request.key).await? > begun;
        if is_changed { Err(ObjectError::ConditionConflict(header)) } else { Ok(()) }
    }

    /// The encryption of an upload's parts. With SSE-C, the client must send the same key with every part.
    async fn encryption_of_upload(
        &self,
        bucket: BucketId,
        row: &UploadRow,
        customer: Option<&CustomerKey>,
    ) -> Result<Option<NewEncryption>, ObjectError> {
        let encryption = row.attributes.encryption.clone();
        let by_customer = encryption.as_ref().is_some_and(|encryption| encryption.method == EncryptionMethod::Customer);
        match (by_customer, customer) {
            (true, None) => {
                return Err(invalid_request(
                    "The multipart upload initiate requested encryption. Subsequent part requests must include the \
                     appropriate encryption parameters.",
                ));
            }
            (false, Some(_)) => {
                return Err(invalid_request(
                    "The multipart upload initiate did not request encryption. Please resend the request without \
                     sending encryption parameters.",
                ));
            }
            _ => {}
        }
        let key = self.objects.parts.data_keys.data_key(bucket, &row.key, &row.attributes, customer).await.map_err(
            |error| match error {
                ObjectError::Refused { code: RefusalCode::AccessDenied, .. } => invalid_request(
                    "The provided encryption parameters did not match the ones used originally to encrypt the object.",
                ),
                error => error,
            },
        )?;
        Ok(encryption.zip(key).map(|(encryption, key)| NewEncryption { encryption, key }))
    }

    /// Verifies the checksums and the size that the client has stated. Returns the checksums and the encryption of the
    /// object to be assembled. The index state machine compares the ETags of the parts when it applies the Complete, so
    /// a part can't be replaced unnoticed after this check.
    async fn completed(
        &self,
        bucket: &BucketRow,
        request: &CompleteRequest,
    ) -> Result<(Vec<Checksum>, Option<Box<Encryption>>), ObjectError> {
        let (row, parts) = self.upload_and_parts(bucket.id, &request.key, request.upload, 0, usize::MAX).await?;
        let Some(row) = row else {
            // This may be a repeated Complete. The first Complete has removed the rows of the parts, so it is unknown
            // which volumes hold the object's bytes. A request with `x-meridian-ack: remote` must then wait for all
            // datacenters.
            self.objects.rows.trace().note_bytes_anywhere();
            return Ok((Vec::new(), None));
        };
        let stored: BTreeMap<u16, Part> = parts.into_iter().collect();
        stored.values().for_each(|part| self.objects.rows.trace().note_chunks(&part.chunks));
        let checksums = assembled_checksums(row.checksum, &stored, request)?;
        Ok((checksums, row.attributes.encryption))
    }

    /// Proposes a part whose bytes are durable. If it is certain that the proposal was not committed, the part's chunks
    /// are discarded.
    async fn commit_part(
        &self,
        bucket: &BucketRow,
        key: ObjectKey,
        upload: UploadId,
        number: u16,
        part: Part,
    ) -> Result<(), ObjectError> {
        let chunks = self.objects.parts.chunks.uncommitted(part.chunks.clone());
        let partition = self.objects.rows.partition(bucket.id, &key);
        let operation = UploadOperation::PutPart { bucket: bucket.id, key: key.clone(), upload, number, part };
        match self.objects.commit(partition, operation, chunks, Timestamp::ZERO).await? {
            Outcome::Upload(UploadOutcome::PartStored) => Ok(()),
            outcome => Err(upload_refusal(&outcome, bucket, key, upload, "a part")),
        }
    }
}

/// Creates a unique id that begins with the start time. The rows of a key's uploads are sorted by id, so they are in
/// the order of their start times. S3 lists uploads in this order.
fn new_upload_id(datacenter: DatacenterId, initiated: Timestamp) -> UploadId {
    let mut bytes = [0; 15];
    entropy::fill(&mut bytes);
    bytes[..UPLOAD_TIME_LENGTH].copy_from_slice(&initiated.unix_ms().to_be_bytes()[8 - UPLOAD_TIME_LENGTH..]);
    UploadId::new(datacenter, bytes)
}

fn upload_refusal(
    outcome: &Outcome,
    bucket: &BucketRow,
    key: ObjectKey,
    upload: UploadId,
    operation: &'static str,
) -> ObjectError {
    match outcome {
        Outcome::Upload(UploadOutcome::NoSuchUpload) => ObjectError::NoSuchUpload { key, upload },
        outcome => refusal(outcome, &bucket.name).unwrap_or_else(|| unexpected(operation, outcome)),
    }
}
