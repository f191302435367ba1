//! The setting that makes a bucket a cloud drive (docs/cloud-drive.md).

use meridian_index::{BucketRow, DocumentKind};
use meridian_types::DatacenterId;
use serde::{Deserialize, Serialize};

use super::{Backup, Destination};

/// The content of `DocumentKind::Drive`, as JSON (docs/formats/object-rows.md).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    pub remote: String,
    /// The name of the bucket at the remote.
    pub bucket: String,
    /// The limit for the sum of the sizes of the cached objects.
    pub cache_size_bytes: u64,
    /// Whether an ETag of the remote that looks like an MD5 may be something else.
    pub opaque_etags: bool,
    /// The id of the backup that writes back, and its datacenter.
    pub backup: u64,
    pub datacenter: DatacenterId,
}

impl Drive {
    /// `None` for an ordinary bucket.
    pub fn of(bucket: &BucketRow) -> Option<Self> {
        serde_json::from_str(bucket.settings.document(DocumentKind::Drive)?).ok()
    }

    pub fn document(&self) -> String {
        serde_json::to_string(self).expect("it consists of strings and numbers")
    }
}

/// The backup that writes the changes of a cloud drive to its remote.
pub(crate) fn write_back(bucket: &BucketRow) -> Option<Backup> {
    let drive = Drive::of(bucket)?;
    let to = Destination { remote: drive.remote, bucket: Some(drive.bucket), prefix: String::new() };
    Some(Backup::write_back(drive.backup, to, drive.datacenter))
}
