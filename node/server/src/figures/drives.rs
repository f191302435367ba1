//! The metrics of cloud drives.

use std::sync::atomic::Ordering::Relaxed;

use meridian_drives::DriveState;
use meridian_rest::NodeMetrics;
use metrics::Label;

pub fn show(drives: &DriveState, metrics: &NodeMetrics) {
    for (from, count) in [("cache", &drives.hits), ("remote", &drives.misses)] {
        metrics.counter("meridian_drive_reads_total", vec![Label::new("from", from)]).absolute(count.load(Relaxed));
    }
    metrics.counter("meridian_drive_evicted_bytes_total", Vec::new()).absolute(drives.evicted_bytes.load(Relaxed));
    let usage = drives.usage();
    metrics.gauge("meridian_drive_cached_bytes", Vec::new()).set(usage.cached_bytes as f64);
    metrics.gauge("meridian_drive_unconfirmed_bytes", Vec::new()).set(usage.unconfirmed_bytes as f64);
    metrics.gauge("meridian_drive_unconfirmed_changes", Vec::new()).set(usage.unconfirmed_changes as f64);
}
