//! Helpers for the bucket and user commands: they format usage and quotas as table cells, and change quotas.

use meridian_admin_api::{QuotaInfo, UsageInfo};
use meridian_types::short_bytes;

use crate::arguments::Limit;

/// The column headers for the values that `cells` returns.
pub(super) const HEADER: [&str; 3] = ["OBJECTS", "SIZE, ALL VERSIONS", "QUOTA"];

pub(super) fn cells(usage: Option<&UsageInfo>, quota: &QuotaInfo) -> [String; 3] {
    let (objects, size) = match usage {
        None => ("?".to_owned(), "?".to_owned()),
        Some(usage) => (usage.objects.to_string(), short_bytes(usage.bytes_total())),
    };
    let limits = [quota.bytes.map(short_bytes), quota.objects.map(|objects| format!("{objects} objects"))];
    let limits: Vec<String> = limits.into_iter().flatten().collect();
    [objects, size, if limits.is_empty() { "none".to_owned() } else { limits.join(", ") }]
}

/// Changes the given limits, and keeps the others.
pub(super) fn changed(known: QuotaInfo, bytes: Option<Limit>, objects: Option<Limit>) -> QuotaInfo {
    QuotaInfo {
        bytes: bytes.map_or(known.bytes, |Limit(limit)| limit),
        objects: objects.map_or(known.objects, |Limit(limit)| limit),
    }
}
