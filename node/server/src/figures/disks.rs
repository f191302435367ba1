//! The metrics of each data disk. The series of a removed disk disappear.

use meridian_admin_api::{DiskCondition, DiskInfo};
use meridian_rest::NodeMetrics;
use metrics::Label;

pub(super) fn show(metrics: &NodeMetrics, disks: &[DiskInfo]) {
    let gauge = |name, value: fn(&DiskInfo) -> Option<f64>| {
        let labels =
            |it: &DiskInfo| vec![Label::new("disk", it.path.clone()), Label::new("type", it.disk_type.clone())];
        metrics.replace_gauge(name, disks.iter().filter_map(|disk| Some((labels(disk), value(disk)?))).collect());
    };
    gauge("meridian_data_disk_failed", |disk| Some((disk.state == DiskCondition::Failed).into()));
    gauge("meridian_data_disk_occupied_bytes", |disk| Some(disk.occupied_bytes as f64));
    gauge("meridian_data_disk_free_bytes", |disk| Some(disk.free_bytes? as f64));
    gauge("meridian_data_disk_predicts_failure", |disk| Some(disk.smart.as_ref()?.predicts_failure.into()));
    gauge("meridian_data_disk_wear_ratio", |disk| Some(disk.smart.as_ref()?.wear_percent? as f64 / 100.0));
    gauge("meridian_data_disk_defects", |disk| Some(disk.smart.as_ref()?.defects? as f64));
}
