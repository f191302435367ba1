//! The state of the responding node and of its datacenter, for `meridian status`.

mod checks;
mod watch;

use std::cmp::Reverse;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use meridian_boxed::boxed;
use meridian_history::{BucketHistory, History};
use meridian_maintenance::{
    Check, CheckKind, DatacenterLayouts, DiskListing, HealthEvent, HealthLog, VerificationListing,
};
use meridian_replication::{RebuildListing, StableStatus};
use meridian_vdisk_api::Vdisk;
use meridian_vdisks::Vdisks;
use meridian_workers::WorkerReport;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use self::checks::Facts;
use super::handlers::{AdminRoutes, Refusal, Reply, Sent};
use super::{AdminState, Readiness};
use crate::openapi::QueryResult;

pub use self::checks::disk_checks;
pub(crate) use self::watch::HealthWatch;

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
    /// What is wrong in the whole cluster, the errors first.
    #[serde(default)]
    pub checks: Vec<Check>,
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
    let routes = routes.get("status", status, "status", "Show the health checks, nodes, partitions and volumes");
    let routes = routes.get("health/events", events, "healthEvents", "List the changes of this datacenter's checks");
    let routes = routes.post("health/mute", mute, "muteCheck", "Mute a health check in this datacenter for a time");
    routes.get("workers", workers, "workers", "List the background workers of this node")
}

#[derive(Deserialize, IntoParams)]
struct StatusQuery {
    /// `false` omits the lists of volumes, histories and virtual disks, which can be megabytes long.
    volumes: Option<bool>,
}

/// Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MuteRequest {
    pub id: String,
    /// At most 30 days. 0 ends the mute.
    pub for_ms: u64,
}

async fn status(State(state): State<AdminState>, query: QueryResult<StatusQuery>) -> Reply<Status> {
    let Query(StatusQuery { volumes }) = query?;
    let is_whole = volumes != Some(false);
    let mut status = examined(&state, is_whole).await;
    if is_whole {
        status.histories = History::of(state.objects.buckets()).histories().await.ok();
    } else {
        status.volumes = None;
    }
    Ok(Json(status))
}

/// The status with the checks of all datacenters, but without the histories.
#[boxed]
async fn examined(state: &AdminState, with_vdisks: bool) -> Status {
    let vdisks = async {
        let vdisks = Some(Vdisks::new(&state.objects, true)).filter(|_| with_vdisks)?;
        let disks = tokio::time::timeout(VDISKS_WAIT, vdisks.all()).await.ok()?.ok()?;
        let vdisks = super::vdisks::with_files(state, vdisks, &disks).await;
        tokio::time::timeout(VDISKS_WAIT, vdisks.show_all(&disks)).await.ok()?.ok()
    };
    let events = tokio::time::timeout(VDISKS_WAIT, state.view.events());
    let (mut status, replication, vdisks, events) =
        tokio::join!(state.view.status(), state.replication.inspection.status(), vdisks, events);
    (status.warnings, status.vdisks) = (state.maintenance.conversions.tier_warnings().await, vdisks);
    let (log, event_rules) = (&state.maintenance.health, events.ok().and_then(Result::ok).unwrap_or_default());
    let facts = Facts { status: &status, replication: &replication, event_rules: &event_rules };
    let others = replication.datacenters.iter().filter(|other| other.name != status.datacenter);
    let reported: Vec<Check> = others.flat_map(|other| log.reported_by(other, facts.replication_of(other))).collect();
    let mut checks = log.annotated(facts.checks());
    let is_of_vdisk = |check: &Check| check.id == CheckKind::NoFailover.id();
    if status.vdisks.is_none() {
        checks.extend(log.recorded().into_iter().filter(is_of_vdisk));
    }
    status.warnings.extend(checks.iter().filter(|check| is_of_vdisk(check)).map(|check| check.text.clone()));
    for check in reported {
        // Every datacenter finds these, and this one has just looked.
        let is_of_cluster = CheckKind::with_id(&check.id).is_some_and(CheckKind::is_of_cluster);
        checks.extend((!is_of_cluster).then_some(check));
    }
    checks.sort_by_key(|check| (check.is_muted(), Reverse(check.severity)));
    Status { checks, ..status }
}

async fn events(State(state): State<AdminState>) -> Json<Vec<HealthEvent>> {
    Json(state.maintenance.health.events())
}

async fn mute(State(state): State<AdminState>, request: Sent<MuteRequest>) -> Reply<MuteRequest> {
    let request = request.read()?;
    let kind = HealthLog::mutable(&request.id, request.for_ms).map_err(Refusal::bad_request)?;
    state.maintenance.health.mute(kind, request.for_ms).await.map_err(Refusal::unavailable)?;
    Ok(Json(request))
}

async fn workers(State(state): State<AdminState>) -> Json<WorkerListing> {
    Json(state.view.workers())
}
