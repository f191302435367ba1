//! Helpers for the bucket and user commands: they format usage and quotas as table cells, and send quota changes.

use anyhow::Result;
use http::Method;
use meridian_admin_api::{QuotaInfo, UsageInfo};
use meridian_types::short_bytes;
use serde::de::DeserializeOwned;

use crate::arguments::Limit;
use crate::client::AdminClient;

/// The column headers for the values that `cells` returns.
pub(super) const HEADER: [&str; 3] = ["OBJECTS", "SIZE", "QUOTA"];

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
pub(super) async fn set_quota<T: DeserializeOwned>(
    client: &AdminClient,
    path: &str,
    known: QuotaInfo,
    bytes: Option<Limit>,
    objects: Option<Limit>,
) -> Result<T> {
    let request = QuotaInfo {
        bytes: bytes.map_or(known.bytes, |Limit(limit)| limit),
        objects: objects.map_or(known.objects, |Limit(limit)| limit),
    };
    client.send(Method::PUT, &format!("{path}/quota"), Some(&request)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_show_the_total_size_and_the_quota() {
        let usage = UsageInfo { objects: 2, bytes: 1024, noncurrent_bytes: 512, ..UsageInfo::default() };
        let quota = QuotaInfo { bytes: Some(1 << 30), objects: Some(5) };
        assert_eq!(cells(Some(&usage), &quota), ["2", "1.5 KiB", "1.0 GiB, 5 objects"]);
        assert_eq!(cells(None, &QuotaInfo::default()), ["?", "?", "none"]);
    }
}
