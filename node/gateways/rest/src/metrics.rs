//! The metrics of one node, in the text format of Prometheus. `meridian dev` runs several nodes in one process. Each
//! node therefore has its own recorder, and its REST port reports only its own metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Label, Level, Metadata, Recorder, Unit};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::failures::RequestFailures;

/// Upper bounds of the latency buckets, in seconds.
pub(crate) const LATENCY_BUCKETS_SECONDS: [f64; 14] =
    [0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// The HELP texts. Every metric must have a HELP text. tests/clients/test_operators.py checks this against the output
/// of `/metrics`.
const DESCRIPTIONS: &[(&str, &str)] = &[
    ("meridian_requests_total", "Requests, by gateway, operation and status."),
    ("meridian_request_duration_seconds", "Time until the response header was sent, by gateway and operation."),
    ("meridian_connections", "Open client connections, by port."),
    ("meridian_connections_evicted_total", "Unauthenticated connections closed to make room for newer ones, by port."),
    ("meridian_connections_refused_total", "Connections refused because their port was at its limit."),
    ("meridian_tls_handshakes_total", "TLS handshakes, by port and outcome."),
    ("meridian_tls_reloads_total", "Changed certificates that were loaded (ok) or were invalid (failed)."),
    ("meridian_certificate_expiry_seconds", "Unix time when this node's certificate for node-to-node TLS expires."),
    ("meridian_client_certificate_expiry_seconds", "Unix time when the first of the certificates for clients expires."),
    ("meridian_requests_over_key_limit_total", "Requests refused by the concurrency limit of their access key."),
    ("meridian_unauthenticated_requests_evicted_total", "Unauthenticated requests ended to make room for newer ones."),
    ("meridian_access_log_lines_total", "Access log lines, by outcome (written or dropped)."),
    ("meridian_replication_visible_lag_seconds", "Metadata lag of this datacenter behind each source (W_meta)."),
    ("meridian_replication_durable_lag_seconds", "Lag behind each source, object data included (W_data)."),
    ("meridian_replication_link_up", "1 if a source is reachable and its changes can be applied, else 0."),
    ("meridian_replication_pending_entries", "Log entries of a source that are not applied yet."),
    ("meridian_replication_pending_bytes", "Object data of a source that this node has not fetched yet."),
    ("meridian_replication_parked_ranges", "Mirrors of a source that are stalled at an unreadable range."),
    ("meridian_replication_log_bytes", "Estimated size of the replication log kept for other datacenters."),
    (
        "meridian_replication_backpressure_seconds",
        "Delay added to each written chunk because a reachable destination datacenter replicates too slowly.",
    ),
    ("meridian_clock_offset_seconds", "Clock of a source minus the clock of this node."),
    ("meridian_stable_age_seconds", "Age of the newest state that every datacenter has."),
    ("meridian_reclaim_waiting", "Overwritten and deleted versions and parts that wait for reclaim."),
    ("meridian_reclaim_waiting_bytes", "Bytes of the versions and parts that wait for reclaim."),
    ("meridian_reclaimed_total", "Versions and parts reclaimed since the node started."),
    ("meridian_unused_searches_total", "Reads of all rows in search of failed writes, since the node started."),
    ("meridian_unused_bytes_total", "Bytes of failed writes and expired blobs deleted since the node started."),
    ("meridian_tombstones", "Tombstones kept until every datacenter has them."),
    ("meridian_conflicts", "Recorded writes that lost to a concurrent one, in partitions that this node leads."),
    ("meridian_proxied_reads_total", "Reads forwarded to other nodes or datacenters, by outcome."),
    ("meridian_cache_read_bytes_total", "Object data that was looked up in the cache, by outcome (hit or miss)."),
    ("meridian_cache_bytes", "Memory that the cache of object data uses."),
    ("meridian_remote_requests_total", "Requests to remote stores, by remote and kind."),
    ("meridian_remote_bytes_total", "Bytes exchanged with remote stores, by remote and direction."),
    ("meridian_remote_failures_total", "Requests to remote stores that failed or were denied, by remote."),
    (
        "meridian_loss_budget_writes_total",
        "Writes affected by a loss budget, by event: waited, refused, or uncovered (acknowledged over the budget).",
    ),
    ("meridian_volumes", "Volumes on this node, by role."),
    ("meridian_volume_records", "Volumes of this datacenter that have a record in the registry."),
    ("meridian_volume_bytes", "Committed bytes of the volumes on this node, by role."),
    ("meridian_volume_live_bytes", "Bytes of live (not deleted) data in the volumes on this node, by role."),
    ("meridian_volume_occupied_bytes", "Bytes that the volumes on this node occupy on the disk, by role."),
    ("meridian_volume_index_bytes", "Memory used by the indexes of the volumes on this node."),
    ("meridian_verified_bytes_total", "Bytes of volumes that were read again to find damage."),
    ("meridian_verification_damaged_total", "Damaged ranges and files that verification has found."),
    ("meridian_verification_repaired_total", "Damaged ranges and files that were repaired from other copies."),
    ("meridian_damaged_ranges", "Damaged ranges on this node that no copy could repair yet."),
    ("meridian_verification_oldest_seconds", "Time since the least recently verified data was read."),
    ("meridian_rebuild", "1 while this datacenter is being rebuilt after the loss of all its disks, else 0."),
    ("meridian_rebuild_missing_bytes", "Bytes of this datacenter's volumes that are not recovered yet."),
    ("meridian_compared_rows_total", "Rows of this node that were compared with other datacenters."),
    ("meridian_compared_needles_total", "Needles of mirrors on this node that were compared with their sources."),
    ("meridian_comparison_found_total", "Differences from other datacenters that were found."),
    ("meridian_comparison_repaired_total", "Differences from other datacenters that were repaired."),
    ("meridian_differences", "Differences from other datacenters that were found on this node and not repaired."),
    ("meridian_comparison_age_seconds", "Time since everything on this node was last compared with other datacenters."),
    ("meridian_disk_free_bytes", "Free space on the disks that get this node's new volumes."),
    ("meridian_disk_size_bytes", "Size of the disks that get this node's new volumes."),
    ("meridian_data_disk_failed", "1 if a data disk is out of use, else 0."),
    ("meridian_data_disk_occupied_bytes", "Space that the volumes on a data disk occupy."),
    ("meridian_data_disk_free_bytes", "Free space on a data disk."),
    ("meridian_data_disk_predicts_failure", "1 if SMART predicts the failure of a data disk, else 0."),
    ("meridian_data_disk_wear_ratio", "Used share of the rated endurance of a data disk."),
    ("meridian_data_disk_defects", "Defective sectors or media errors of a data disk."),
    (
        "meridian_class_data_bytes",
        "Live bytes of a class in the volumes whose primary is this node, after compression.",
    ),
    ("meridian_class_stored_bytes", "Space that the replicas, mirrors and segments of a class occupy on this node."),
    ("meridian_coded_volumes", "Volumes that have segments in this datacenter."),
    ("meridian_coded_volumes_crowded", "Volumes with two segments on one disk of this node."),
    ("meridian_segments_missing", "Segments of this datacenter that are damaged, not rebuilt, or on a silent node."),
    ("meridian_conversions_waiting", "Volumes whose layouts this node has to work on."),
    ("meridian_conversions_waiting_bytes", "Bytes that this node has to write for these volumes."),
    ("meridian_conversions_held", "Volumes of this node that can't get the layout of their class."),
    ("meridian_bucket_quota_bytes", "Quota of a bucket in bytes, for buckets that have a quota."),
    ("meridian_bucket_bytes", "Bytes that a bucket stores, by kind, in partitions that this node leads."),
    ("meridian_bucket_objects", "Objects that a bucket stores, by kind, in partitions that this node leads."),
    ("meridian_health_check", "Health checks of this datacenter that have lasted and are not muted, by id."),
    ("meridian_metadata_disk_free_bytes", "Free space of the file system of the data directory."),
    ("meridian_metadata_disk_size_bytes", "Size of the file system of the data directory."),
    ("meridian_disk_full", "What a full disk prevents: 0 nothing, 1 new object data, 2 all but deletes, 3 all writes."),
    ("meridian_drive_reads_total", "Reads of confirmed objects of cloud drives, from the cache or the remote."),
    ("meridian_drive_evicted_bytes_total", "Bytes that this node has evicted from cloud drives."),
    ("meridian_drive_cached_bytes", "Cached bytes of cloud drives, on the catalog's leader."),
    ("meridian_drive_unconfirmed_bytes", "Bytes that remotes have yet to confirm, on the catalog's leader."),
    ("meridian_drive_unconfirmed_changes", "Unconfirmed writes and deletes of cloud drives, on the catalog's leader."),
    ("meridian_lifecycle_rounds_total", "Completed runs of the lifecycle worker."),
    ("meridian_lifecycle_transitioned_bytes_total", "Bytes of the versions moved to another storage class."),
    ("meridian_lifecycle_scanned_total", "Versions and uploads checked by the lifecycle worker."),
    ("meridian_lifecycle_actions_total", "Actions of the lifecycle worker, by action."),
    ("meridian_audit_waiting_records", "Records of the audit trail that its target has not accepted yet."),
    ("meridian_events_accepted_total", "Events that webhooks have accepted, by webhook."),
    ("meridian_events_refused_total", "Events left out because their receiver refused them, by webhook."),
    ("meridian_events_missed_total", "Log entries that were removed before a lagging webhook could receive them."),
    ("meridian_events_failed_requests_total", "Requests to webhooks that were not accepted, by webhook."),
    ("meridian_events_lag_seconds", "Age of the oldest event that a webhook has not accepted, by webhook."),
    ("meridian_backup_keys", "Keys that backups have listed, by state."),
    ("meridian_backup_backlog_bytes", "Size of the objects that backups have yet to store."),
    ("meridian_backup_lag_seconds", "Age of the oldest change that waits for a backup."),
    ("meridian_backup_failing", "1 if the remote or a key of a backup fails."),
    ("meridian_build_info", "Always 1, with the version and the commit as labels."),
];

static METADATA: Metadata<'static> = Metadata::new("meridian", Level::INFO, None);

/// The gateway that received a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKind {
    S3,
    Rest,
}

impl RequestKind {
    fn label(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Rest => "rest",
        }
    }
}

/// Counters, gauges and histograms of one node.
pub struct NodeMetrics {
    recorder: PrometheusRecorder,
    handle: PrometheusHandle,
    /// A cache of metric handles, by gateway and status, then by operation. There are about a hundred operations.
    /// Without the cache, each request would need a lookup in the recorder. That lookup would double the time of a
    /// small request.
    requests: RwLock<BTreeMap<(RequestKind, u16), BTreeMap<String, RequestMetrics>>>,
    /// The rendered text of the gauges that `replace_gauge` sets. Their series can disappear. The recorder would keep
    /// every series forever, so these gauges bypass it.
    replaced: Mutex<BTreeMap<&'static str, String>>,
    /// The S3 requests since `take_counts`.
    counts: RequestCounts<AtomicU64>,
    pub failures: RequestFailures,
}

/// The S3 requests of some time. It is stored (docs/formats/node-directory.md).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestCounts<N = u64> {
    /// The responses with a status of 4xx, and those with one of 5xx.
    pub refused: N,
    pub failed: N,
    /// The announced lengths of the bodies of successful requests and their responses.
    pub received_bytes: N,
    pub sent_bytes: N,
    /// The number of requests in each range of `LATENCY_BUCKETS_SECONDS`, and of the slower ones.
    pub latencies: [N; LATENCY_BUCKETS_SECONDS.len() + 1],
}

impl RequestCounts {
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            refused: self.refused.saturating_add(other.refused),
            failed: self.failed.saturating_add(other.failed),
            received_bytes: self.received_bytes.saturating_add(other.received_bytes),
            sent_bytes: self.sent_bytes.saturating_add(other.sent_bytes),
            latencies: std::array::from_fn(|at| self.latencies[at].saturating_add(other.latencies[at])),
        }
    }
}

/// The metrics of one kind of request.
struct RequestMetrics {
    total: Counter,
    duration: Histogram,
}

impl RequestMetrics {
    fn count(&self, duration: Duration) {
        self.total.increment(1);
        self.duration.record(duration.as_secs_f64());
    }
}

impl Default for NodeMetrics {
    fn default() -> Self {
        Self::new()
    }
}

impl NodeMetrics {
    pub fn new() -> Self {
        let recorder = PrometheusBuilder::new()
            .set_buckets_for_metric(
                Matcher::Full("meridian_request_duration_seconds".to_owned()),
                &LATENCY_BUCKETS_SECONDS,
            )
            .expect("the buckets are not empty")
            .build_recorder();
        let handle = recorder.handle();
        let metrics = Self {
            recorder,
            handle,
            requests: RwLock::default(),
            replaced: Mutex::default(),
            counts: RequestCounts::default(),
            failures: RequestFailures::default(),
        };
        metrics.describe();
        metrics
    }

    fn describe(&self) {
        for &(name, help) in DESCRIPTIONS {
            let unit = name.ends_with("_seconds").then_some(Unit::Seconds);
            let key = KeyName::from_const_str(name);
            match name.ends_with("_total") {
                true => self.recorder.describe_counter(key, unit, help.into()),
                false => self.recorder.describe_gauge(key, unit, help.into()),
            }
        }
    }

    /// Counts one completed request.
    pub fn request(&self, kind: RequestKind, operation: &str, status: u16, duration: Duration) {
        if let Some(metrics) = self.requests.read().get(&(kind, status)).and_then(|by_name| by_name.get(operation)) {
            return metrics.count(duration);
        }
        let metrics = self.request_metrics(kind, operation, status);
        metrics.count(duration);
        self.requests.write().entry((kind, status)).or_default().insert(operation.to_owned(), metrics);
    }

    /// Counts one completed S3 request, with the lengths of its body and of its response.
    pub fn s3_request(&self, operation: &str, status: u16, duration: Duration, (received, sent): (u64, u64)) {
        self.request(RequestKind::S3, operation, status, duration);
        let (counts, seconds) = (&self.counts, duration.as_secs_f64());
        let add = |counter: &AtomicU64, amount| _ = (amount > 0).then(|| counter.fetch_add(amount, Ordering::Relaxed));
        add(&counts.latencies[LATENCY_BUCKETS_SECONDS.partition_point(|bound| *bound < seconds)], 1);
        match status {
            500.. => add(&counts.failed, 1),
            400.. => add(&counts.refused, 1),
            // These responses announce a length, and have no body.
            _ if status == 304 || operation.starts_with("Head") => {}
            _ => {
                add(&counts.received_bytes, received);
                add(&counts.sent_bytes, sent);
            }
        }
    }

    /// The S3 requests since the last call.
    pub(crate) fn take_counts(&self) -> RequestCounts {
        let (counts, take) = (&self.counts, |counter: &AtomicU64| counter.swap(0, Ordering::Relaxed));
        RequestCounts {
            refused: take(&counts.refused),
            failed: take(&counts.failed),
            received_bytes: take(&counts.received_bytes),
            sent_bytes: take(&counts.sent_bytes),
            latencies: counts.latencies.each_ref().map(take),
        }
    }

    fn request_metrics(&self, kind: RequestKind, operation: &str, status: u16) -> RequestMetrics {
        let gateway = Label::from_static_parts("gateway", kind.label());
        let name = Label::new("operation", operation.to_owned());
        let labels = vec![gateway.clone(), name.clone(), Label::new("status", status.to_string())];
        let total = self.counter("meridian_requests_total", labels);
        let duration = self.histogram("meridian_request_duration_seconds", vec![gateway, name]);
        RequestMetrics { total, duration }
    }

    pub fn counter(&self, name: &'static str, labels: Vec<Label>) -> Counter {
        self.recorder.register_counter(&Key::from_parts(name, labels), &METADATA)
    }

    pub fn gauge(&self, name: &'static str, labels: Vec<Label>) -> Gauge {
        self.recorder.register_gauge(&Key::from_parts(name, labels), &METADATA)
    }

    pub fn histogram(&self, name: &'static str, labels: Vec<Label>) -> Histogram {
        self.recorder.register_histogram(&Key::from_parts(name, labels), &METADATA)
    }

    /// Replaces all series of a gauge.
    pub fn replace_gauge(&self, name: &'static str, series: Vec<(Vec<Label>, f64)>) {
        let lines = series.iter().map(|(labels, value)| {
            let labels = labels.iter().map(|label| format!("{}=\"{}\"", label.key(), escaped(label.value())));
            format!("{name}{{{}}} {value}\n", labels.collect::<Vec<_>>().join(","))
        });
        self.replaced.lock().insert(name, lines.collect());
    }

    /// The response of `/metrics`.
    pub fn render(&self) -> String {
        self.handle.run_upkeep();
        let mut text = self.handle.render();
        for (name, lines) in self.replaced.lock().iter().filter(|(_, lines)| !lines.is_empty()) {
            let help = DESCRIPTIONS.iter().find(|(described, _)| described == name).map_or("", |(_, help)| *help);
            text += &format!("# HELP {name} {help}\n# TYPE {name} gauge\n{lines}\n");
        }
        text
    }
}

fn escaped(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_of_two_nodes_in_one_process_are_separate() {
        let (a, b) = (NodeMetrics::new(), NodeMetrics::new());
        a.request(RequestKind::S3, "PutObject", 200, Duration::from_millis(3));
        a.request(RequestKind::S3, "PutObject", 200, Duration::from_millis(3));
        let text = a.render();
        let line = "meridian_requests_total{gateway=\"s3\",operation=\"PutObject\",status=\"200\"} 2";
        assert!(text.contains(line), "{text}");
        assert!(text.contains("meridian_request_duration_seconds_bucket"), "{text}");
        assert!(!b.render().contains("PutObject"));
    }

    #[test]
    fn replacing_a_gauge_removes_its_old_series() {
        let metrics = NodeMetrics::new();
        let label = |value: &'static str| vec![Label::new("bucket", value)];
        metrics.replace_gauge("meridian_bucket_bytes", vec![(label("old"), 1.0)]);
        metrics.replace_gauge("meridian_bucket_bytes", vec![(label("a\"b"), 2.0)]);
        let text = metrics.render();
        assert!(
            text.contains("# TYPE meridian_bucket_bytes gauge\nmeridian_bucket_bytes{bucket=\"a\\\"b\"} 2\n"),
            "{text}"
        );
        assert!(text.contains("# HELP meridian_bucket_bytes ") && !text.contains("old"), "{text}");
    }
}
