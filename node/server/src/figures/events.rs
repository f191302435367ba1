//! Metrics about the bucket events that this node sends to webhooks.

use meridian_events::Events;
use meridian_rest::NodeMetrics;
use meridian_types::Timestamp;
use metrics::Label;

/// Updates the metrics of all webhooks.
pub fn show(events: &Events, now: Timestamp, metrics: &NodeMetrics) {
    for (webhook, figures) in events.figures(now) {
        let labels = || vec![Label::new("webhook", webhook.clone())];
        for (name, count) in [
            ("meridian_events_accepted_total", figures.accepted),
            ("meridian_events_refused_total", figures.refused),
            ("meridian_events_missed_total", figures.missed),
            ("meridian_events_failed_requests_total", figures.failed_requests),
        ] {
            metrics.counter(name, labels()).absolute(count);
        }
        metrics.gauge("meridian_events_lag_seconds", labels()).set(figures.lag_ms as f64 / 1000.0);
    }
}
