//! The metrics that `/metrics` exports.
//!
//! Invariant: a lag or an age that is not known yet is left out.

pub mod backups;
mod disks;
mod drives;
pub mod events;
mod layouts;
pub mod lifecycle;
mod remotes;
mod usage;

use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_drives::Drives;
use meridian_lifecycle::LifecycleCounts;
use meridian_maintenance::Maintenance;
use meridian_object::Objects;
use meridian_partitions::Meta;
use meridian_replication::Replication;
use meridian_rest::NodeMetrics;
use meridian_types::Timestamp;
use meridian_volume::VolumeSet;
use metrics::Label;
use parking_lot::Mutex;

use crate::client_ports::ClientPorts;

/// `/metrics` reads the usage of all buckets. If that takes at most this long, the usage may be read again at once.
const USAGE_READ_SHORT: Duration = Duration::from_millis(50);
/// After a longer read, the usage is not read again for `(read time - USAGE_READ_SHORT) * USAGE_PAUSE_FACTOR`.
const USAGE_PAUSE_FACTOR: u32 = 20;

/// The metrics of a node, and the counters that are copied into them.
pub struct Figures {
    metrics: Arc<NodeMetrics>,
    lifecycle: Arc<LifecycleCounts>,
    ports: ClientPorts,
    pub(crate) objects: Objects,
    drives: Drives,
    /// When the usage of buckets may be read again.
    usage_due: Mutex<Option<Instant>>,
}

impl Figures {
    pub fn new(
        metrics: Arc<NodeMetrics>,
        lifecycle: Arc<LifecycleCounts>,
        ports: ClientPorts,
        objects: Objects,
        drives: Drives,
    ) -> Self {
        Self { metrics, lifecycle, ports, objects, drives, usage_due: Mutex::default() }
    }

    pub fn metrics(&self) -> &NodeMetrics {
        &self.metrics
    }

    pub fn show_counters(&self) {
        lifecycle::show(&self.lifecycle, &self.metrics);
        self.ports.show(&self.metrics);
        remotes::show(&self.objects, &self.metrics);
        drives::show(self.drives.state(), &self.metrics);
        if let Some(cache) = self.objects.cache_figures() {
            for (outcome, bytes) in [("hit", cache.hit_bytes), ("miss", cache.missed_bytes)] {
                let labels = vec![Label::new("outcome", outcome)];
                self.metrics.counter("meridian_cache_read_bytes_total", labels).absolute(bytes);
            }
            self.metrics.gauge("meridian_cache_bytes", Vec::new()).set(cache.used_bytes as f64);
        }
    }

    /// Updates the usage of buckets in `/metrics`. With many buckets the update is slow, and any client may request
    /// `/metrics`. So only one request at a time updates the usage, and a slow update is followed by a pause. Requests
    /// that arrive during an update or a pause get the previous values.
    pub fn show_usage(&self, meta: &Meta, of_each_bucket: bool) {
        let Some(mut due) = self.usage_due.try_lock() else { return };
        let begun = Instant::now();
        if due.is_some_and(|due| begun < due) {
            return;
        }
        meridian_env::block_in_place(|| usage::show(&self.metrics, meta, of_each_bucket));
        let pause = begun.elapsed().saturating_sub(USAGE_READ_SHORT) * USAGE_PAUSE_FACTOR;
        *due = Some(Instant::now() + pause);
    }
}

/// Updates the gauges about replication and volumes.
pub fn show(
    metrics: &NodeMetrics,
    now: Timestamp,
    replication: &Replication,
    maintenance: &Maintenance,
    volumes: &VolumeSet,
) {
    let gauge = |name, labels: Vec<Label>, value: f64| metrics.gauge(name, labels).set(value);
    let age = |name, labels: Vec<Label>, now: Timestamp, at: Timestamp| {
        if at > Timestamp::ZERO {
            gauge(name, labels, now.ms_since(at) as f64 / 1e3);
        }
    };
    let build = vec![
        Label::new("version", env!("CARGO_PKG_VERSION")),
        Label::new("commit", crate::version::COMMIT.unwrap_or_default()),
    ];
    gauge("meridian_build_info", build, 1.0);
    let figures = replication.inspection.figures();
    for link in figures.links {
        let of_link = || vec![Label::new("source", link.source.clone())];
        age("meridian_replication_visible_lag_seconds", of_link(), figures.at, link.meta);
        age("meridian_replication_durable_lag_seconds", of_link(), figures.at, link.data);
        gauge("meridian_replication_link_up", of_link(), f64::from(u8::from(link.is_up)));
        gauge("meridian_replication_pending_entries", of_link(), link.pending_entries as f64);
        gauge("meridian_replication_pending_bytes", of_link(), link.pending_bytes as f64);
        gauge("meridian_replication_parked_ranges", of_link(), link.parked as f64);
        if let Some(offset_ms) = link.clock_offset_ms {
            gauge("meridian_clock_offset_seconds", of_link(), offset_ms as f64 / 1e3);
        }
    }
    gauge("meridian_replication_log_bytes", Vec::new(), figures.log_bytes as f64);
    gauge("meridian_conflicts", Vec::new(), figures.conflicts as f64);
    let (reclaim_rows, reclaim_bytes) = maintenance.reclaim.totals();
    gauge("meridian_reclaim_waiting", Vec::new(), reclaim_rows as f64);
    gauge("meridian_reclaim_waiting_bytes", Vec::new(), reclaim_bytes as f64);
    metrics.counter("meridian_reclaimed_total", Vec::new()).absolute(maintenance.reclaim.done());
    metrics.counter("meridian_unused_searches_total", Vec::new()).absolute(maintenance.reclaim.searches());
    metrics.counter("meridian_unused_bytes_total", Vec::new()).absolute(maintenance.reclaim.unused_bytes());
    for (outcome, count) in [("ok", figures.proxied_ok), ("failed", figures.proxied_failed)] {
        metrics.counter("meridian_proxied_reads_total", vec![Label::new("outcome", outcome)]).absolute(count);
    }
    for (event, count) in ["waited", "refused", "uncovered"].into_iter().zip(figures.budget_writes) {
        metrics.counter("meridian_loss_budget_writes_total", vec![Label::new("event", event)]).absolute(count);
    }
    let slowed_by = replication.progress.lags.write_delay();
    for (id, name) in replication.peers.other_datacenters() {
        let delay_ms = slowed_by.filter(|delay| delay.destination == id).map_or(0, |delay| delay.delay_ms);
        let labels = vec![Label::new("destination", name.to_string())];
        gauge("meridian_replication_backpressure_seconds", labels, delay_ms as f64 / 1e3);
    }
    let stable = replication.progress.stable.status();
    for (time, raw) in [("meta", stable.stable_meta), ("data", stable.stable_data), ("settled", stable.settled)] {
        age("meridian_stable_age_seconds", vec![Label::new("time", time)], now, Timestamp::from_raw(raw));
    }
    gauge("meridian_tombstones", Vec::new(), stable.tombstones as f64);
    gauge("meridian_volume_index_bytes", Vec::new(), volumes.index_memory() as f64);
    disks::show(metrics, &maintenance.disks.own().disks);
    layouts::show(metrics, &maintenance.conversions);
    let verification = maintenance.scrub.own_verification();
    metrics.counter("meridian_verified_bytes_total", Vec::new()).absolute(verification.verified_bytes);
    metrics.counter("meridian_verification_damaged_total", Vec::new()).absolute(verification.damaged);
    metrics.counter("meridian_verification_repaired_total", Vec::new()).absolute(verification.repaired);
    gauge("meridian_damaged_ranges", Vec::new(), verification.damaged_ranges as f64);
    gauge("meridian_verification_oldest_seconds", Vec::new(), verification.oldest_seconds as f64);
    let rebuild = replication.reporter.rebuild_progress();
    gauge("meridian_rebuild", Vec::new(), f64::from(u8::from(rebuild.is_some())));
    gauge("meridian_rebuild_missing_bytes", Vec::new(), rebuild.map_or(0.0, |rebuild| rebuild.missing_bytes as f64));
    let comparison = maintenance.comparisons.own_comparison();
    metrics.counter("meridian_compared_rows_total", Vec::new()).absolute(comparison.rows);
    metrics.counter("meridian_compared_needles_total", Vec::new()).absolute(comparison.needles);
    metrics.counter("meridian_comparison_found_total", Vec::new()).absolute(comparison.found);
    metrics.counter("meridian_comparison_repaired_total", Vec::new()).absolute(comparison.repaired);
    gauge("meridian_differences", Vec::new(), comparison.left().count() as f64);
    if let Some(ended_ms) = comparison.last_ended_ms {
        age("meridian_comparison_age_seconds", Vec::new(), now, Timestamp::from_unix_ms(ended_ms));
    }
    gauge("meridian_volume_records", Vec::new(), replication.local.control.registry().volumes().len() as f64);
    let states = volumes.states();
    for (role, mirror) in [("primary", false), ("mirror", true)] {
        let of_role = || states.iter().filter(|volume| volume.mirror == mirror);
        let labels = || vec![Label::new("role", role)];
        gauge("meridian_volume_bytes", labels(), of_role().map(|volume| volume.committed).sum::<u64>() as f64);
        gauge("meridian_volume_live_bytes", labels(), of_role().map(|it| it.space.live_bytes).sum::<u64>() as f64);
        gauge(
            "meridian_volume_occupied_bytes",
            labels(),
            of_role().map(|it| it.space.stored_bytes()).sum::<u64>() as f64,
        );
        gauge("meridian_volumes", labels(), of_role().count() as f64);
    }
}
