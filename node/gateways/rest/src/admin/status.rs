//! The state of the responding node and of its datacenter, for `meridian status`.

use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use meridian_maintenance::{DatacenterLayouts, DiskListing, VerificationListing};
use meridian_object::BucketHistory;
use meridian_replication::{RebuildListing, StableStatus};
use meridian_vdisk_api::Vdisk;
use meridian_vdisks::Vdisks;
use meridian_workers::WorkerReport;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::handlers::{AdminRoutes, Reply};
use super::{AdminState, Readiness};
use crate::openapi::QueryResult;

/// The status must also respond without a quorum.
const VDISKS_WAIT: Duration = Duration::from_secs(3);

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
    /// A line for each further thing that an operator should look at.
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
    /// In milliseconds since the Unix epoch.
    pub certificate_expires_ms: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PartitionSummary {
    /// Its number, or `catalog`.
    pub partition: String,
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

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    let routes = routes.get("status", status, "status", "Show nodes, partitions and volumes");
    routes.get("workers", workers, "workers", "List the background workers of this node")
}

#[derive(Deserialize, IntoParams)]
struct StatusQuery {
    /// `false` omits the lists of volumes, histories and virtual disks, which can be megabytes long.
    volumes: Option<bool>,
}

async fn status(State(state): State<AdminState>, query: QueryResult<StatusQuery>) -> Reply<Status> {
    let Query(StatusQuery { volumes }) = query?;
    let mut status = state.view.status().await;
    status.warnings = state.maintenance.conversions.tier_warnings().await;
    if volumes == Some(false) {
        status.volumes = None;
    } else {
        status.histories = state.objects.buckets().histories().await.ok();
        let vdisks = Vdisks::new(&state.objects, true);
        let known = tokio::time::timeout(VDISKS_WAIT, vdisks.all()).await.ok().and_then(Result::ok);
        if let Some(disks) = known {
            let vdisks = super::vdisks::with_files(&state, vdisks, &disks).await;
            status.vdisks = tokio::time::timeout(VDISKS_WAIT, vdisks.show_all(&disks)).await.ok().and_then(Result::ok);
        }
        for disk in status.vdisks.iter().flatten() {
            status
                .warnings
                .extend(disk.unprotected.iter().map(|why| format!("NO FAILOVER: disk {}: {why}", disk.name)));
        }
    }
    Ok(Json(status))
}

async fn workers(State(state): State<AdminState>) -> Json<WorkerListing> {
    Json(state.view.workers())
}
