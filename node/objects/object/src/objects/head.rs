//! HEAD: the metadata of an object.
//!
//! Invariants: HEAD returns the same result as a GET with the same parameters, but without the object's bytes.

use std::ops::Range;

use meridian_index::{Attributes, Checksum, PartSize, VersionId};
use meridian_types::{ObjectKey, Stamp};

use crate::read_row::{ReadRow, requested_range};
use crate::{CustomerKey, GetRequest, ObjectError, Objects, VersionName};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectInfo {
    pub key: ObjectKey,
    /// Bytes.
    pub size: u64,
    /// Hexadecimal, without quotes. For a multipart object, a hyphen and the number of parts follow.
    pub etag: String,
    /// The current attributes, including changes since the write.
    pub attributes: Attributes,
    pub stamp: Stamp,
    pub version: VersionId,
    /// The version id that clients see. It is `None` in listings, and in a bucket that never had versioning.
    pub shown_version: Option<VersionName>,
    pub last_modified_unix_ms: u64,
    /// Empty unless the object was uploaded in parts.
    pub parts: Vec<PartSize>,
    pub checksums: Vec<Checksum>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeadOutcome {
    pub info: ObjectInfo,
    /// The byte range that a GET with the same parameters would send.
    pub range: Range<u64>,
}

impl Objects {
    /// HEAD for internal use, such as checking the owner. It needs no SSE-C key, even for an encrypted object.
    ///
    /// # Errors
    /// The errors of `get`, except for errors in reading the object's bytes.
    pub async fn head(&self, request: GetRequest) -> Result<HeadOutcome, ObjectError> {
        let bucket = self.inner.bucket_row(&request.bucket).await?;
        let mut row = self.inner.row_in(&bucket, &request.key, request.version.as_ref()).await?;
        row.load_parts(request.part_number).await?;
        outcome(row, &request)
    }

    /// HEAD for clients. An SSE-C object requires its customer key.
    ///
    /// # Errors
    /// The errors of `get`, except for errors in reading the object's bytes.
    pub async fn head_with_key(
        &self,
        request: GetRequest,
        customer: Option<&CustomerKey>,
    ) -> Result<HeadOutcome, ObjectError> {
        let bucket = self.inner.bucket_row(&request.bucket).await?;
        let mut row = self.inner.opened_row(&bucket, &request.key, request.version.as_ref(), customer).await?.0;
        row.load_parts(request.part_number).await?;
        outcome(row, &request)
    }
}

fn outcome(row: ReadRow, request: &GetRequest) -> Result<HeadOutcome, ObjectError> {
    request.preconditions.check(&row.info.etag, row.info.last_modified_unix_ms)?;
    let range = requested_range(&row.info, request)?;
    Ok(HeadOutcome { info: row.info, range })
}
