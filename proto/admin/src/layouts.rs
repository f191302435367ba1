//! Erasure codes, and the conversions of volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::classes::TierStatus;

/// The conversions of all datacenters. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LayoutListing {
    pub datacenters: Vec<DatacenterLayouts>,
    /// The datacenters and nodes that did not respond, with the reasons.
    pub silent: BTreeMap<String, String>,
    pub tiers: Vec<TierStatus>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatacenterLayouts {
    pub datacenter: String,
    pub summary: LayoutSummary,
    pub nodes: Vec<NodeLayouts>,
}

/// The segments of one datacenter, according to its committed rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LayoutSummary {
    /// The volumes of any datacenter that have segments here.
    pub coded_volumes: u64,
    pub segments: u64,
    pub segment_bytes: u64,
    /// Segments that are damaged, are not rebuilt yet, or are on a node that is down.
    pub missing_segments: u64,
    /// Volumes with two segments on one disk, counted for each node that reports so. They survive fewer failures than
    /// their code.
    pub crowded_volumes: u64,
    /// Volumes whose new layout is not released yet.
    pub converting_volumes: u64,
    /// Segments that are missing or damaged in a remote.
    pub damaged_remote_segments: u64,
}

/// The work of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeLayouts {
    pub node: String,
    pub running: Vec<LayoutWork>,
    /// The volumes for which this node has work, including the running and the failed, and their bytes.
    pub waiting: u64,
    pub waiting_bytes: u64,
    /// The number of volumes that stay as they are although their class asks for more, by reason.
    pub held: BTreeMap<String, u64>,
    /// Work that has failed, and will be tried again.
    pub failures: Vec<String>,
    /// The volumes with two segments on one of its disks.
    pub crowded_volumes: u64,
    pub classes: BTreeMap<String, ClassBytes>,
    /// The volumes with live bytes whose primary it is, by class and remote.
    pub volumes: Vec<ClassVolumes>,
}

/// What a node has of a storage class. The sums over all nodes of all datacenters are those of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClassBytes {
    /// The live bytes of the volumes whose primary it is: one copy, after compression.
    pub data_bytes: u64,
    /// The space that its replicas, mirrors and segments occupy.
    pub stored_bytes: u64,
}

/// Volumes of one class, for an estimate of what a change of its layouts costs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClassVolumes {
    pub class: String,
    /// The remote that has their bytes now.
    pub remote: Option<String>,
    /// The number of replicas and mirrors of each.
    pub copies: u64,
    pub count: u64,
    /// One copy, after compression.
    pub bytes: u64,
}

/// A running task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LayoutWork {
    pub volume: u32,
    /// `encode`, `rebuild` or `decode`.
    pub task: String,
    pub bytes: u64,
    pub bytes_total: u64,
    pub seconds: u64,
}
