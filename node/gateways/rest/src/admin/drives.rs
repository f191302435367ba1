//! What the administration of buckets adds for cloud drives.

use meridian_backup::Drive;
use meridian_drives::DriveUsage;
use meridian_object::BucketRow;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub(super) const CACHE_SIZE_BYTES_DEFAULT: u64 = 10 << 30;

/// A cloud drive: a bucket that shows a bucket of a remote store.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DriveInfo {
    /// `REMOTE/BUCKET`.
    pub remote: String,
    pub cache_size_bytes: u64,
    pub opaque_etags: bool,
    /// As far as this datacenter knows. `None` in a list of buckets, and if it can't be read now.
    pub usage: Option<DriveUsage>,
}

/// Settings of a cloud drive. A missing field keeps its value.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DriveSettings {
    /// The limit for the cached objects. The default is 10 GiB.
    pub cache_size_bytes: Option<u64>,
    /// Set this if the ETags of the remote look like MD5 sums and are none, as with SSE-KMS.
    pub opaque_etags: Option<bool>,
}

impl DriveInfo {
    pub(super) fn of(row: &BucketRow) -> Option<Self> {
        let Drive { remote, bucket, cache_size_bytes, opaque_etags, .. } = Drive::of(row)?;
        Some(Self { remote: format!("{remote}/{bucket}"), cache_size_bytes, opaque_etags, usage: None })
    }
}
