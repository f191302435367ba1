//! The data disks of the nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct NodeDisks {
    pub node: String,
    pub disks: Vec<DiskInfo>,
    /// While a disk has failed: the volumes and mirrors that have no complete file on this node yet.
    pub missing_volumes: u64,
    /// The volumes that the only node of a datacenter should keep on two of its drives, and has on one.
    #[serde(default)]
    pub volumes_on_one_drive: u64,
    /// Why volumes do not move between the disks as they should.
    pub problem: Option<String>,
    /// The disks that still have files of a former node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<InheritedFiles>,
    /// After a removal or its dry run: everything of which the disk may have the last copy, as text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<String>,
    /// After a removal or its dry run: the failures that the cluster will not survive without the disk, as text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub no_longer_survives: Vec<String>,
}

/// The disks of a datacenter. Field names are part of the API.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct DiskListing {
    pub nodes: Vec<NodeDisks>,
    /// The nodes that did not report, with the reasons.
    pub silent: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DiskInfo {
    pub path: String,
    #[serde(rename = "type")]
    pub disk_type: String,
    pub state: DiskCondition,
    /// Why it has failed or is draining.
    pub reason: Option<String>,
    pub volumes: u64,
    pub occupied_bytes: u64,
    pub free_bytes: Option<u64>,
    /// Disks of a node with the same number share a file system, and its free space.
    pub device_number: Option<u64>,
    /// The drives below it, each as `NAME@MACHINE`. Disks that share one fail together, also those of different nodes.
    /// Empty if they are unknown.
    #[serde(default)]
    pub drives: Vec<String>,
    /// Absent without a report of `smartctl`.
    pub smart: Option<SmartReport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DiskCondition {
    Active,
    Draining,
    Drained,
    Failed,
}

/// The replicas, mirrors and segments that a former node has left on one disk.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct InheritedFiles {
    pub path: String,
    /// They are not verified and taken over yet.
    pub waiting: u64,
    /// They can't be used, and stay in the folder `volumes/inherited` of the disk.
    pub kept: u64,
}

/// A change of one disk. It may be repeated.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskRequest {
    /// The name of a node of this datacenter.
    pub node: String,
    /// The absolute path of a directory on that node.
    pub path: String,
    pub action: DiskAction,
    /// Only with `add`: `ssd`, `hdd` or another tag.
    #[serde(default, rename = "type")]
    pub disk_type: Option<String>,
    /// Only with `add`: the block device whose SMART report applies, such as `sdb`.
    #[serde(default)]
    pub device: Option<String>,
    /// Only with a removal: changes nothing, and reports what it would cost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DiskAction {
    Add,
    Drain,
    Undrain,
    /// Removes a drained disk.
    Remove,
    /// Removes a failed disk whose volumes have been rebuilt.
    RemoveLost,
    /// Removes a failed disk, although it may have the only copy of some data.
    ForceLost,
}

/// The health of a drive. A figure is absent if the drive does not report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SmartReport {
    pub device: String,
    pub serial_number: Option<String>,
    /// The drive has failed its own assessment, and not only for trouble that can pass.
    pub predicts_failure: bool,
    /// Trouble that the drive reports and that is no reason to drain it, such as heat.
    #[serde(default)]
    pub warning: Option<String>,
    /// The used share of the rated endurance. It may exceed 100.
    pub wear_percent: Option<u64>,
    /// Reallocated and pending sectors, grown defects, or media errors.
    pub defects: Option<u64>,
    pub temperature_celsius: Option<i64>,
    /// When `smartctl` ran, in seconds since the Unix epoch.
    pub checked_unix_seconds: Option<u64>,
}
