//! HEAD: the metadata of an object.
//!
//! Invariants: HEAD returns the same result as a GET with the same parameters, but without the object's bytes.

use std::ops::Range;

use meridian_boxed::boxed;
use meridian_index::{Attributes, Checksum, PartSize, VersionId};
use meridian_rows::{AuthorizedRead, ObjectError, VersionName};
use meridian_types::{ObjectKey, Stamp};

use super::Objects;
use super::get::GetRequest;
use super::read_row::{ReadRow, requested_range};
use crate::encryption::CustomerKey;

/// What S3 shows for an object without a type.
pub const CONTENT_TYPE_DEFAULT: &str = "binary/octet-stream";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectInfo {
    pub key: ObjectKey,
    /// Bytes.
    pub size: u64,
    /// Hexadecimal, without quotes. For a multipart object, a hyphen and the number of parts follow.
    pub etag: String,
    /// The current attributes, including changes since the write.
    pub attributes: Attributes,
    /// The storage class before all transitions.
    pub written_class: Option<String>,
    pub stamp: Stamp,
    pub version: VersionId,
    /// The version id that clients see. It is `None` in listings, and in a bucket that never had versioning.
    pub shown_version: Option<VersionName>,
    pub last_modified_unix_ms: u64,
    /// Empty unless the object was uploaded in parts.
    pub parts: Vec<PartSize>,
    pub checksums: Vec<Checksum>,
}

impl ObjectInfo {
    /// The attributes for a new object that takes the place of this one. Its age begins again, and so does its way
    /// through the storage classes. The present class may not even be stored in this datacenter.
    pub fn attributes_to_keep(&self) -> Attributes {
        Attributes { storage_class: self.written_class.clone(), ..self.attributes.clone() }
    }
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
    #[boxed]
    pub async fn head(&self, request: GetRequest) -> Result<HeadOutcome, ObjectError> {
        let bucket = self.buckets.bucket_or_past(&request.bucket).await?;
        let mut row = self.row_in(&bucket, &request.key, request.version.as_ref()).await?;
        row.load_parts(request.part_number).await?;
        outcome(row, &request)
    }

    /// HEAD for clients. An SSE-C object requires its customer key.
    ///
    /// # Errors
    /// The errors of `get`, except for errors in reading the object's bytes.
    #[boxed]
    pub async fn head_with_key(
        &self,
        request: GetRequest,
        customer: Option<&CustomerKey>,
    ) -> Result<HeadOutcome, ObjectError> {
        let bucket = self.buckets.bucket_or_past(&request.bucket).await?;
        let mut row = self.opened_row(&bucket, &request.key, request.version.as_ref(), customer).await?.0;
        row.load_parts(request.part_number).await?;
        outcome(row, &request)
    }

    /// The attributes of an object; `None` if there is no such object, or if it is a delete marker.
    ///
    /// # Errors
    /// The other errors of `head`.
    pub async fn attributes(&self, request: GetRequest) -> Result<Option<Attributes>, ObjectError> {
        match self.head(request).await {
            Ok(found) => Ok(Some(found.info.attributes)),
            Err(
                ObjectError::NoSuchKey { .. } | ObjectError::NoSuchVersion { .. } | ObjectError::DeleteMarker { .. },
            ) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Like `attributes`, for a decision about the request of this handle (see `traced`). From now on, the request
    /// fails if it finds an object with another owner, ACL or KMS key under this name. With `uses_tags`, it also fails
    /// if the object has other tags.
    ///
    /// # Errors
    /// Those of `attributes`.
    #[boxed]
    pub async fn attributes_to_authorize(
        &self,
        request: GetRequest,
        uses_tags: bool,
    ) -> Result<Option<Attributes>, ObjectError> {
        let (bucket, key, version) = (request.bucket.clone(), request.key.clone(), request.version.clone());
        let found = self.attributes(request).await?;
        let checked = found.as_ref().map(|found| Attributes {
            owner: found.owner.clone(),
            acl: found.acl.clone(),
            encryption: found.encryption.clone(),
            tags: if uses_tags { found.tags.clone() } else { Vec::new() },
            ..Attributes::default()
        });
        self.rows.trace().note_authorized(AuthorizedRead { bucket, key, version, found: checked, uses_tags });
        Ok(found)
    }
}

fn outcome(row: ReadRow, request: &GetRequest) -> Result<HeadOutcome, ObjectError> {
    request.preconditions.check(&row.info.etag, row.info.last_modified_unix_ms)?;
    let range = requested_range(&row.info, request)?;
    Ok(HeadOutcome { info: row.info, range })
}
