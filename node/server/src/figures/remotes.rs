//! Metrics about the requests that this node sends to remote stores.

use std::sync::atomic::{AtomicU64, Ordering};

use meridian_object::{Objects, RemoteTraffic};
use meridian_rest::NodeMetrics;
use metrics::Label;

pub fn show(objects: &Objects, metrics: &NodeMetrics) {
    for (remote, traffic) in objects.buckets().remote_stores().remote_traffic() {
        let count = |name, label: Option<Label>, counter: &AtomicU64| {
            let labels = [Label::new("remote", remote.clone())].into_iter().chain(label).collect();
            metrics.counter(name, labels).absolute(counter.load(Ordering::Relaxed));
        };
        for (kind, requests) in RemoteTraffic::KINDS.into_iter().zip(&traffic.requests) {
            count("meridian_remote_requests_total", Some(Label::new("kind", kind)), requests);
        }
        for (direction, bytes) in [("sent", &traffic.sent_bytes), ("received", &traffic.received_bytes)] {
            count("meridian_remote_bytes_total", Some(Label::new("direction", direction)), bytes);
        }
        count("meridian_remote_failures_total", None, &traffic.failures);
    }
}
