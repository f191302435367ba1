//! The state of the responding node and of its datacenter, for `meridian status`.

mod checks;
mod watch;

use std::cmp::Reverse;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query};
use meridian_admin_api::{Check, HealthEvent, MuteRequest, Status, StatusQuery, WorkerListing};
use meridian_boxed::boxed;
use meridian_history::History;
use meridian_maintenance::{CheckKind, HealthLog};
use meridian_vdisks::Vdisks;

use self::checks::Facts;
use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::relay::Relayed;
use crate::openapi::QueryResult;

pub use self::checks::disk_checks;
pub(crate) use self::watch::HealthWatch;

/// The status must also respond without a quorum.
const VDISKS_WAIT: Duration = Duration::from_secs(3);

routes! {
    status health_events mute_check mute_check_in workers
}

async fn status(state: AdminState, query: QueryResult<StatusQuery>) -> Reply<Status> {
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
pub(super) async fn examined(state: &AdminState, with_vdisks: bool) -> Status {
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

async fn health_events(state: AdminState) -> Json<Vec<HealthEvent>> {
    Json(state.maintenance.health.events())
}

async fn mute_check_in(
    state: AdminState,
    Path(datacenter): Path<String>,
    request: Sent<MuteRequest>,
) -> Reply<MuteRequest> {
    Relayed::Mute(request.read()?).in_datacenter(&state, &datacenter).await
}

pub(super) async fn mute_check(state: AdminState, request: Sent<MuteRequest>) -> Reply<MuteRequest> {
    let request = request.read()?;
    let kind = HealthLog::mutable(&request.id, request.for_ms).map_err(Refusal::bad_request)?;
    state.maintenance.health.mute(kind, request.for_ms).await.map_err(Refusal::unavailable)?;
    Ok(Json(request))
}

async fn workers(state: AdminState) -> Json<WorkerListing> {
    Json(state.view.workers())
}
