//! The state of a node and of its datacenter, health checks, and the responses that all calls share.

use meridian_workers::WorkerReport;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::datacenters::RebuildListing;
use crate::disks::DiskListing;
use crate::history::BucketHistory;
use crate::layouts::DatacenterLayouts;
use crate::replication::StableStatus;
use crate::vdisks::Vdisk;
use crate::volumes::VerificationListing;

/// The body of every error response.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Error)]
pub struct ErrorBody {
    /// What happened, and what to do next.
    pub error: String,
}

/// Whether a node is ready to serve, and if not, what is missing.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Readiness {
    pub ready: bool,
    pub missing: Vec<String>,
    /// Why it refuses new objects for lack of room. It still serves reads and deletes (full-is-ready).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full: Option<String>,
}

/// A response that reports only success.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Done {}

/// A datacenter, as one of its nodes sees it. Field names are part of the API. A new field needs a default, because
/// the command also reads the status of older nodes during an upgrade.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Status {
    pub cluster: String,
    pub cluster_id: String,
    pub datacenter: String,
    pub datacenter_id: u8,
    /// The responding node.
    pub node: String,
    #[serde(flatten)]
    pub readiness: Readiness,
    /// What is wrong in the whole cluster, the errors first.
    #[serde(default)]
    pub checks: Vec<Check>,
    /// The losses that the hardware of the cluster can't survive. They are no faults.
    #[serde(default)]
    pub notices: Vec<Notice>,
    /// The id of the node that leads the control group.
    pub control_leader: Option<u32>,
    pub nodes: Vec<NodeSummary>,
    pub partitions: Vec<PartitionSummary>,
    /// The volumes on the responding node. Omitted on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<LocalVolume>>,
    pub short_volumes: Vec<ShortVolume>,
    pub verification: VerificationListing,
    #[serde(default)]
    pub disks: DiskListing,
    #[serde(default)]
    pub layouts: DatacenterLayouts,
    /// The buckets that have holds or a window, and the space that these keep. Omitted with the volumes, and if the
    /// catalog can't be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub histories: Option<Vec<BucketHistory>>,
    /// The virtual disks with their recovery points. Omitted with the volumes, and if they can't be read in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vdisks: Option<Vec<Vdisk>>,
    /// The texts of the checks `new-tier` and `no-failover`.
    #[serde(default)]
    pub warnings: Vec<String>,
    pub rebuilds: Vec<RebuildListing>,
    pub unreachable_datacenters: Vec<String>,
    #[serde(default)]
    pub failing_workers: Vec<FailingWorker>,
    pub stable: StableStatus,
    /// The feature level of this datacenter.
    pub feature_level: u16,
    /// The feature level that all datacenters have confirmed.
    pub log_feature_level: u16,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NodeSummary {
    pub id: u32,
    pub name: String,
    pub rack: String,
    pub s3: String,
    pub rest: String,
    pub boot_counter: u64,
    /// `live` or `silent`.
    pub gossip: String,
    pub free_bytes: Option<u64>,
    #[serde(default)]
    pub metadata_damaged: bool,
    /// It was declared lost, and is listed until its data is repaired.
    #[serde(default)]
    pub lost: bool,
    /// In milliseconds since the Unix epoch.
    pub certificate_expires_ms: Option<u64>,
    /// The version of its program, while it is live.
    #[serde(default)]
    pub version: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PartitionSummary {
    /// Its number, or `catalog`.
    pub partition: String,
    /// The first partition of its raft group. The catalog has a group of its own, and no number.
    #[serde(default)]
    pub group: Option<u16>,
    /// The id of a node. Only a node with a replica knows the leader and its term.
    pub leader: Option<u32>,
    pub term: Option<u64>,
    /// Whether the responding node serves it.
    pub serving: bool,
    /// Whether it can be written through the responding node.
    #[serde(default)]
    pub writable: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LocalVolume {
    pub volume: u32,
    pub code: String,
    /// The id of the datacenter that writes it.
    pub owner: u8,
    /// `primary` or `mirror`.
    pub role: String,
    pub sealed: bool,
    pub committed_bytes: u64,
    pub needles: u64,
    pub damaged_ranges: usize,
    /// Why it has failed.
    pub failed: Option<String>,
}

/// A volume with fewer copies than its replica code requires.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ShortVolume {
    pub volume: u32,
    pub code: String,
    pub sealed: bool,
    /// The nodes whose copies are missing.
    pub without: Vec<String>,
}

/// A worker that keeps failing.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FailingWorker {
    pub node: String,
    pub name: String,
    pub error: String,
}

/// The background workers of a node.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct WorkerListing {
    /// The node that runs the workers.
    pub node: String,
    /// Ordered by name.
    pub workers: Vec<WorkerReport>,
}

/// Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MuteRequest {
    pub id: String,
    /// At most 30 days. 0 ends the mute.
    pub for_ms: u64,
}

/// A check has appeared, has ended, or was muted. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthEvent {
    pub unix_ms: u64,
    /// `raised`, `cleared`, `muted` or `unmuted`.
    pub change: String,
    pub id: String,
    pub subject: String,
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// It needs attention within a working day.
    Warning,
    /// It needs attention now.
    Error,
}

/// Field names are part of the API. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Check {
    /// The name of a `CheckKind`. Another datacenter may run a release that has more.
    pub id: String,
    pub severity: Severity,
    /// The datacenter that has found it.
    pub datacenter: String,
    /// A node, disk, bucket, link or service. Empty if it is the whole datacenter.
    pub subject: String,
    /// What is wrong, and what is at risk.
    pub text: String,
    pub next_step: String,
    /// `None` until it has lasted for some seconds.
    pub since_unix_ms: Option<u64>,
    pub muted_until_unix_ms: Option<u64>,
    /// For a datacenter that does not respond: the age of its last report, in milliseconds.
    pub age_ms: Option<u64>,
}

/// A limit of the hardware, or a date that is in doubt. It changes no exit code. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Notice {
    /// `one-disk`, `shared-drive`, `date-skipped` or `conditions-local`.
    pub id: String,
    pub datacenter: String,
    pub text: String,
    pub next_step: String,
}

impl Check {
    /// Whether the two are about the same thing, whatever their texts.
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.id, &self.subject) == (&other.id, &other.subject)
    }

    pub fn is_muted(&self) -> bool {
        self.muted_until_unix_ms.is_some()
    }
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
pub struct StatusQuery {
    /// `false` omits the lists of volumes, histories and virtual disks, which can be megabytes long.
    pub volumes: Option<bool>,
}
