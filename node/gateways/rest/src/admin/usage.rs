//! Usage and quotas in the admin interface.

use meridian_admin_api::{QuotaInfo, UsageInfo};
use meridian_object::{BucketRow, Objects, Quota, Usage, UsageReport};

pub(crate) fn usage_info(usage: Usage) -> UsageInfo {
    UsageInfo {
        objects: usage.objects.count,
        bytes: usage.objects.bytes,
        noncurrent_versions: usage.noncurrent().count,
        noncurrent_bytes: usage.noncurrent().bytes,
        upload_parts: usage.parts.count,
        upload_bytes: usage.parts.bytes,
    }
}

pub(super) fn quota_info(Quota { bytes, objects }: Quota) -> QuotaInfo {
    QuotaInfo { bytes, objects }
}

pub(super) fn quota_of(QuotaInfo { bytes, objects }: QuotaInfo) -> Quota {
    Quota { bytes, objects }
}

/// The usage of these buckets. `None` if a partition can't be read now; callers then respond without the usage.
pub(crate) async fn known_usage(objects: &Objects, buckets: &[BucketRow]) -> Option<UsageReport> {
    let report = objects.buckets().usage(&buckets.iter().map(|row| row.id).collect::<Vec<_>>()).await;
    report.inspect_err(|error| tracing::info!(%error, "the usage of buckets can't be read")).ok()
}
