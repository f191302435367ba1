//! Usage and quotas in the admin interface.

use meridian_object::{Objects, Quota, Usage, UsageReport};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The usage of a bucket, or of all buckets of a user, in the responding datacenter. Field names are part of the
/// interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsageInfo {
    /// The current objects, which a listing shows, and their bytes.
    pub objects: u64,
    pub bytes: u64,
    /// The versions that were replaced by a newer version or a delete marker, and their bytes.
    pub noncurrent_versions: u64,
    pub noncurrent_bytes: u64,
    /// Parts of uploads that are not completed, in this datacenter only.
    pub upload_parts: u64,
    pub upload_bytes: u64,
}

impl UsageInfo {
    pub(crate) fn new(usage: Usage) -> Self {
        Self {
            objects: usage.objects.count,
            bytes: usage.objects.bytes,
            noncurrent_versions: usage.noncurrent().count,
            noncurrent_bytes: usage.noncurrent().bytes,
            upload_parts: usage.parts.count,
            upload_bytes: usage.parts.bytes,
        }
    }

    /// All bytes that count towards a quota.
    pub fn bytes_total(&self) -> u64 {
        self.bytes + self.noncurrent_bytes + self.upload_bytes
    }
}

/// The storage limits of a bucket, or of all buckets of a user. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct QuotaInfo {
    pub bytes: Option<u64>,
    /// The maximum number of objects, including noncurrent versions.
    pub objects: Option<u64>,
}

impl From<Quota> for QuotaInfo {
    fn from(Quota { bytes, objects }: Quota) -> Self {
        Self { bytes, objects }
    }
}

impl From<QuotaInfo> for Quota {
    fn from(QuotaInfo { bytes, objects }: QuotaInfo) -> Self {
        Self { bytes, objects }
    }
}

/// The usage of all buckets. `None` if a partition can't be read now; callers then respond without the usage.
pub(crate) async fn known_usage(objects: &Objects) -> Option<UsageReport> {
    let report = objects.buckets().usage().await;
    report.inspect_err(|error| tracing::info!(%error, "the usage of buckets can't be read")).ok()
}
