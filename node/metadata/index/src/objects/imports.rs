//! Operations on the versions of a bucket that is being imported (import-yields).

use meridian_types::{BucketId, ObjectKey, Stamp, UploadId};
use serde::{Deserialize, Serialize};

use crate::{Condition, ObjectBody, Original, VersionId, VersionMode};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ImportOperation {
    /// Stores an imported version, with the id and modification time that it had at its source. Does nothing if clients
    /// have changed the row of that version (import-yields).
    Put {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        /// `None`: a delete marker.
        body: Option<Box<ObjectBody>>,
        original: Box<Original>,
        condition: Condition,
        /// The upload whose parts are the chunks of `body`, which may then be older than the horizon. It ends with the
        /// import. If it has other parts, the outcome is `NoSuchUpload`.
        upload: Option<UploadId>,
    },
    /// Removes a version permanently while its bucket is being imported, and keeps a tombstone so that the import does
    /// not restore it (import-yields).
    Remove { bucket: BucketId, key: ObjectKey, version: VersionId, condition: Condition, bypass_governance: bool },
    /// Removes a row that an import no longer needs: a version that was deleted at its source, or a delete marker in a
    /// bucket without versions. Every write of a client wins against the removal (import-yields).
    Withdraw {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionId,
        /// The row must have this stamp.
        stamp: Stamp,
    },
}
