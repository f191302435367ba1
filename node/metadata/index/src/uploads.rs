//! The rows of multipart uploads. They exist only in the datacenter that has created the upload.

pub(crate) mod operations;

use meridian_types::{BucketId, ObjectKey, Timestamp, UploadId};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::attributes::Attributes;
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{Checksum, ChecksumAlgorithm};
use crate::record::{collect, decode, read, row, scan};

/// A part of an upload in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Bytes.
    pub size: u64,
    /// Hex MD5 of the part; no quotes.
    #[serde(with = "crate::objects::etag")]
    pub etag: String,
    pub chunks: Vec<ChunkRef>,
    /// The time when it was stored: its `LastModified`.
    pub stored: Timestamp,
    pub checksums: Vec<Checksum>,
}

row!(Part, PartRow);

/// A multipart upload in progress. It exists only in the datacenter that is named in the upload id, and is not
/// replicated (upload-has-one-datacenter).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadRow {
    pub key: ObjectKey,
    pub upload: UploadId,
    pub attributes: Attributes,
    pub initiated: Timestamp,
    /// The requested checksum of the object.
    pub checksum: Option<UploadChecksum>,
}

row!(UploadRow, UploadRow);

/// The checksum parameters of CreateMultipartUpload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadChecksum {
    pub algorithm: ChecksumAlgorithm,
    /// A checksum of the parts' checksums rather than of the whole object.
    pub composite: bool,
}

/// An upload in progress.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn upload(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
) -> Result<Option<UploadRow>, IndexError> {
    read(kv, &keys::upload(bucket, key, upload))
}

/// Up to `limit` parts of an upload with numbers above `after`, in their order.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn parts(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
    after: u16,
    limit: usize,
) -> Result<Vec<(u16, Part)>, IndexError> {
    let Some(first) = after.checked_add(1) else { return Ok(Vec::new()) };
    let (start, end) = (keys::part(bucket, key, upload, first), keys::parts_end(bucket, key, upload));
    collect(kv, &start, &end, limit, |row, value| {
        let number = keys::parse_part_number(row).ok_or_else(|| IndexError::key(row))?;
        Ok(Some((number, decode(row, value)?)))
    })
}

/// Up to `limit` uploads of keys that start with `prefix`, by key and then upload id. If `after` has an upload id, the
/// list starts after that upload. If it has only a key, the list starts at the next key.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn uploads(
    kv: &dyn KvRead,
    bucket: BucketId,
    prefix: &str,
    after: Option<(&ObjectKey, Option<UploadId>)>,
    limit: usize,
) -> Result<Vec<UploadRow>, IndexError> {
    let first = keys::uploads_from(bucket, prefix);
    let end = keys::successor(first.clone());
    let resumed = match after {
        None => Vec::new(),
        Some((key, None)) => keys::uploads_after(bucket, key),
        Some((key, Some(upload))) => keys::successor(keys::upload(bucket, key, upload)),
    };
    collect(kv, &first.max(resumed), &end, limit, |row, value| decode(row, value).map(Some))
}

/// The buckets that have an upload in this partition. Reads one row of each.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn buckets_with_uploads(kv: &dyn KvRead) -> Result<Vec<BucketId>, IndexError> {
    let mut found = Vec::new();
    scan(kv, keys::UPLOADS, &keys::successor(keys::UPLOADS.to_vec()), |row, _| {
        let bucket = keys::parse_bucket(row).ok_or_else(|| IndexError::key(row))?;
        found.push(bucket);
        Ok(Step::Seek(keys::successor(keys::join(keys::UPLOADS, &[&bucket.0]))))
    })?;
    Ok(found)
}
