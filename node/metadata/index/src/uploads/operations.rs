//! Operations on multipart uploads.

use meridian_types::{BucketId, ObjectKey, Stamp, Timestamp, UploadId};
use serde::{Deserialize, Serialize};

use crate::{Attributes, Checksum, Condition, Part, UploadChecksum, VersionId, VersionMode};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum UploadOperation {
    Create {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        attributes: Attributes,
        initiated: Timestamp,
        checksum: Option<UploadChecksum>,
    },
    PutPart {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        number: u16,
        part: Part,
    },
    /// The order, ETags and sizes of the parts are checked in `apply`, because no part can change while `apply` runs
    /// (upload-has-one-datacenter).
    Complete {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        parts: Vec<PartChoice>,
        mode: VersionMode,
        condition: Condition,
        /// The checksums of the object that is assembled from the chosen parts. The proposer computes them from the
        /// checksums of the parts. The ETags ensure that `apply` uses the same parts.
        checksums: Vec<Checksum>,
    },
    Abort {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UploadOutcome {
    Created,
    PartStored,
    Completed {
        stamp: Stamp,
        etag: String,
        size: u64,
        version: VersionId,
        checksums: Vec<Checksum>,
    },
    Aborted,
    NoSuchUpload,
    /// The part with this number does not exist, its ETag does not match, or the number is outside 1..=10,000. The
    /// number is 0 if the request listed no parts.
    InvalidPart(u16),
    InvalidPartOrder,
    PartTooSmall(u16),
}

/// A part listed in a Complete request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartChoice {
    pub number: u16,
    /// Without quotes.
    pub etag: String,
}
