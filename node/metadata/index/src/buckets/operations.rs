//! Operations on the rows of buckets in the catalog.

use meridian_types::{BucketId, BucketName};
use serde::{Deserialize, Serialize};

use crate::{BucketSettings, SettingChange};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BucketOperation {
    /// The id follows from the name and the owner (bucket-id-from-name).
    Create { name: BucketName, settings: BucketSettings, owner: String },
    /// Changes one setting and leaves the others as they are.
    Change { bucket: BucketId, change: SettingChange },
    /// The last step of a deletion, when the bucket is frozen and empty in every member (freeze-bucket-everywhere).
    Delete { name: BucketName, bucket: BucketId },
}

/// What has happened to a bucket's row. Forks and virtual disks are buckets too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketOutcome {
    /// `existed`: the name has an active bucket already, and nothing changed.
    Created {
        bucket: BucketId,
        existed: bool,
    },
    Updated,
    Deleted,
}
