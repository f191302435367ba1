//! Predicts what clients will see while a datacenter is cut off, and what would be lost if that datacenter were
//! destroyed now.
//!
//! This module does no I/O. It derives everything from the replication status and the settings of the buckets.

use meridian_admin_api::{BucketInfo, Health, ReplicationStatus};
use meridian_types::{short_bytes, short_duration};
use serde::{Deserialize, Serialize};

/// Maximum number of bucket names in one sentence.
const NAMES_MAX: usize = 20;

/// The prediction for a drill that cuts off one datacenter. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Forecast {
    /// When the forecast was made, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The headline of `replication status`.
    pub state: String,
    /// Whether replication is in a critical state before the drill begins.
    pub is_degraded: bool,
    /// An upper bound on the number of acknowledged writes that have no complete copy in another datacenter.
    pub writes_without_copy: u64,
    /// The number of bytes that are stored only in the datacenter that is cut off, because their replica code requires
    /// no remote copy.
    pub unmirrored_bytes: u64,
    /// The number of bytes, of any owner, that can't be read without the datacenter that is cut off.
    pub only_here_bytes: u64,
    /// Buckets whose home is the datacenter that is cut off. All other datacenters refuse writes to these buckets
    /// during the drill.
    pub homes: Vec<String>,
    /// What clients will see, and what would be lost, in sentences.
    pub expected: Vec<String>,
}

impl Forecast {
    pub fn new(lost: &str, status: &ReplicationStatus, buckets: &[BucketInfo]) -> Self {
        let survivors: Vec<&str> =
            status.datacenters.iter().map(|row| row.name.as_str()).filter(|name| *name != lost).collect();
        let exposure = status.exposure.iter().find(|row| row.datacenter == lost);
        let writes_without_copy = exposure.map_or(0, |row| row.writes_without_copy);
        let unmirrored_bytes = exposure.map_or(0, |row| row.unmirrored_bytes);
        let only_here_bytes = exposure.map_or(0, |row| row.only_here_bytes);
        let lost_copy_bytes = exposure.map_or(0, |row| row.lost_copy_bytes);
        let is_silent = exposure.is_some_and(|row| row.stale);
        let named = |is_one: &dyn Fn(&BucketInfo) -> bool| -> Vec<String> {
            buckets.iter().filter(|bucket| is_one(bucket)).map(|bucket| bucket.name.clone()).collect()
        };
        let has_standby = |bucket: &BucketInfo| bucket.standbys.as_ref().is_some_and(|names| !names.is_empty());
        let is_decided = |bucket: &BucketInfo| bucket.decider.as_deref() == Some(lost);
        let homes = named(&|bucket| bucket.home.as_deref() == Some(lost) && !has_standby(bucket));
        let decided = named(&|bucket| is_decided(bucket) && bucket.home.is_none() && !has_standby(bucket));
        let failing_over = named(&|bucket| is_decided(bucket) && has_standby(bucket));
        let with_budget = named(&|bucket| bucket.max_loss.is_some() && !homes.contains(&bucket.name));
        let others = survivors.join(" and ");
        let mut expected = vec![
            format!("Clients of {others} read and write as before. New writes in {lost} reach them later."),
            match is_silent {
                true => format!("{lost} is already unreachable. If it is running, its clients are still served."),
                false => {
                    format!("Clients of {lost} are still served: only its links to other datacenters are closed.")
                }
            },
        ];
        if !homes.is_empty() {
            let list = list(&homes);
            expected.push(format!("Writes to buckets with the home {lost} get 503 in {others}: {list}. Reads go on."));
        }
        if !decided.is_empty() {
            expected.push(format!("Conditional writes that {lost} decides get 503 in {others}: {}.", list(&decided)));
        }
        if !failing_over.is_empty() {
            expected.push(format!("A standby takes over from {lost}, also after the drill: {}.", list(&failing_over)));
        }
        if !with_budget.is_empty() {
            let (list, alone) = (list(&with_budget), if survivors.len() == 1 { &others } else { lost });
            expected.push(format!("When a bucket's loss budget runs out, writes in {alone} wait or get 503: {list}."));
        }
        expected.push(format!(
            "Writes with x-meridian-ack: remote get 503 if {lost} has to store a copy, but they are not rolled back. \
             If a multipart upload began in {lost}, uploading a part in {others} gets 503."
        ));
        expected.push("No bucket can be deleted, and no home can be moved.".to_owned());
        expected.push(match (writes_without_copy, unmirrored_bytes.max(only_here_bytes)) {
            (writes, bytes) if lost_copy_bytes > 0 => format!(
                "If {lost} were lost now, at most {writes} acknowledged writes of any age would be lost, and {} that \
                 only it stores. The other copy of {} is missing: {others} can't read these bytes during the drill.",
                short_bytes(bytes),
                short_bytes(lost_copy_bytes)
            ),
            (0, 0) if is_silent => {
                format!("If {lost} were lost now, what it has acknowledged since its last report would be lost.")
            }
            (0, 0) => format!("If {lost} were lost now, nothing that it has acknowledged would be lost."),
            (writes, bytes) => {
                let behind = lag(lost, status).map_or_else(|| "an unknown time".to_owned(), short_duration);
                let alone =
                    if bytes > 0 { format!(", and {} that only it stores", short_bytes(bytes)) } else { String::new() };
                format!(
                    "If {lost} were lost now, at most {writes} acknowledged writes from the last {behind} would be \
                     lost{alone}."
                )
            }
        });
        let (state, is_degraded) = (status.summary.clone(), status.verdict == Health::Critical);
        Self {
            at_ms: status.now_ms,
            state,
            is_degraded,
            writes_without_copy,
            unmirrored_bytes,
            only_here_bytes,
            homes,
            expected,
        }
    }
}

/// The smallest replication lag from `lost` to any other datacenter, for metadata and object bytes.
pub fn lag(lost: &str, status: &ReplicationStatus) -> Option<u64> {
    status.lag.iter().filter(|cell| cell.from == lost).filter_map(|cell| cell.durable_ms).min()
}

fn list(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_forecast_names_homes_budgets_and_losses() {
        let exposure = json!([{
            "datacenter": "dc-a", "writes_without_copy": 12, "missing": [], "unmirrored_bytes": 2048, "stale": false,
            "deletes_without_copy": 0, "only_here_bytes": 0, "lost_copy_bytes": 0, "returning_writes": 0,
            "returning_bytes": 0, "assumed_copies": []
        }]);
        let row = |name: &str| {
            json!({
                "name": name, "id": 1, "control_leader": null, "control_term": 1, "nodes_live": 1,
                "nodes_registered": 1, "clock_offset_ms": 0, "log_bytes": 0, "log_oldest_age_ms": null,
                "catalog_sequence": 1, "catalog_position": 1, "conflicts": 0, "conflicts_24h": 0, "proxied_ok_1m": 0,
                "proxied_failed_1m": 0, "report_age_ms": 0, "stale": false, "clock_state": "ok", "log_retain_bytes": 0,
                "reclaim": meridian_admin_api::ReclaimListing::default(), "catalog_lacks": [], "differences": 0,
                "unreachable": false, "state": "member", "bytes_to_mirror": {}, "bytes_for_new_datacenter": 0
            })
        };
        let status: ReplicationStatus = serde_json::from_value(json!({
            "cluster": "c", "now_ms": 5, "asked": "dc-b", "verdict": "ok", "summary": "OK", "lag": [], "links": [],
            "datacenters": [row("dc-a"), row("dc-b"), row("dc-c")], "exposure": exposure, "unreadable_bytes": 0,
            "tiers": [], "budgets": [], "backups": []
        }))
        .unwrap();
        let bucket = |name: &str, home: Option<&str>| {
            serde_json::from_value::<BucketInfo>(json!({
                "name": name, "id": "1", "owner": "o", "created_unix_ms": 0, "versioning": "off", "replication": null,
                "home": home, "configurations": []
            }))
            .unwrap()
        };
        let forecast = Forecast::new("dc-a", &status, &[bucket("orders", Some("dc-a")), bucket("photos", None)]);
        assert_eq!((forecast.homes, forecast.writes_without_copy), (vec!["orders".to_owned()], 12));
        let text = forecast.expected.join("\n");
        assert!(text.contains("503 in dc-b and dc-c: orders. Reads go on"), "{text}");
        assert!(text.contains("at most 12 acknowledged writes") && text.contains("2.0 KiB that only it"), "{text}");
    }

    #[test]
    fn long_lists_are_cut() {
        let names: Vec<String> = (0..NAMES_MAX + 3).map(|number| number.to_string()).collect();
        assert!(list(&names).ends_with("19 and 3 more") && list(&names[..2]) == "0, 1");
    }
}
