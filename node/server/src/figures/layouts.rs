//! The metrics of storage classes and of erasure codes.

use meridian_admin_api::ClassBytes;
use meridian_maintenance::Conversions;
use meridian_rest::NodeMetrics;
use metrics::Label;

pub(super) fn show(metrics: &NodeMetrics, conversions: &Conversions) {
    let (summary, work) = (conversions.summary(), conversions.own_work());
    let by_class = |name, value: fn(&ClassBytes) -> u64| {
        let series =
            work.classes.iter().map(|(class, it)| (vec![Label::new("class", class.clone())], value(it) as f64));
        metrics.replace_gauge(name, series.collect());
    };
    by_class("meridian_class_data_bytes", |bytes| bytes.data_bytes);
    by_class("meridian_class_stored_bytes", |bytes| bytes.stored_bytes);
    for (name, value) in [
        ("meridian_coded_volumes", summary.coded_volumes),
        ("meridian_segments_missing", summary.missing_segments),
        ("meridian_coded_volumes_crowded", work.crowded_volumes),
        ("meridian_conversions_waiting", work.waiting),
        ("meridian_conversions_waiting_bytes", work.waiting_bytes),
        ("meridian_conversions_held", work.held.values().sum()),
    ] {
        metrics.replace_gauge(name, vec![(Vec::new(), value as f64)]);
    }
}
