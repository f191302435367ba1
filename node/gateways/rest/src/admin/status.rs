//! The state of the responding node and of its datacenter, for `meridian status`.

mod checks;
mod conditions;
mod conflicts;
mod names;
mod site;
mod watch;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query};
use futures::future::join_all;
use meridian_admin_api::{Check, HealthEvent, MuteRequest, Status, StatusQuery, WorkerListing};
use meridian_boxed::boxed;
use meridian_history::History;
use meridian_maintenance::{CheckKind, HealthLog};
use meridian_vdisks::Vdisks;

use self::checks::Facts;
use self::site::SiteHealth;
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
    let mut status = examined(&state, if is_whole { Depth::Whole } else { Depth::Brief }).await;
    if is_whole {
        status.histories = History::of(state.objects.buckets()).histories().await.ok();
    } else {
        status.volumes = None;
    }
    Ok(Json(status))
}

/// How much `examined` asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    Whole,
    /// Without the virtual disks.
    Brief,
    /// Of the other datacenters, only the checks that they have recorded.
    OwnDatacenter,
}

/// What this datacenter finds by itself, for the status of another one.
#[boxed]
pub(super) async fn of_site(state: &AdminState) -> SiteHealth {
    let surveys = &state.maintenance.surveys;
    let (status, groups, files) =
        tokio::join!(state.view.status(), surveys.groups(), state.replication.reporter.own_files());
    SiteHealth::of(&status, &surveys.survey(groups, &files).await)
}

/// What each other datacenter finds by itself, by its name.
async fn of_other_sites(state: &AdminState) -> BTreeMap<String, SiteHealth> {
    let calls = state.replication.relay.other_datacenters().into_iter().map(|name| async move {
        let found = Relayed::Health.if_understood::<SiteHealth>(state, &name).await.unwrap_or_else(|silence| {
            let text = format!("{name} has not reported what it survives: {}", silence.message);
            let unknown = CheckKind::DatacenterUnreachable.of(&name, text, "see `meridian status` in that datacenter");
            Some(SiteHealth { silence: Some(unknown), ..SiteHealth::default() })
        });
        (name, found.unwrap_or_default())
    });
    join_all(calls).await.into_iter().collect()
}

/// The status with the checks of all datacenters, but without the histories.
#[boxed]
pub(super) async fn examined(state: &AdminState, depth: Depth) -> Status {
    let vdisks = async {
        let vdisks = Some(Vdisks::new(&state.objects, true)).filter(|_| depth != Depth::Brief)?;
        let disks = tokio::time::timeout(VDISKS_WAIT, vdisks.all()).await.ok()?.ok()?;
        let vdisks = super::vdisks::with_files(state, vdisks, &disks).await;
        tokio::time::timeout(VDISKS_WAIT, vdisks.show_all(&disks)).await.ok()?.ok()
    };
    let events = tokio::time::timeout(VDISKS_WAIT, state.view.events());
    let surveys = &state.maintenance.surveys;
    let sites = async { if depth == Depth::OwnDatacenter { BTreeMap::new() } else { of_other_sites(state).await } };
    let surveyed = async {
        let (groups, (replication, files)) =
            tokio::join!(surveys.groups(), state.replication.inspection.status_with_files());
        (replication, surveys.survey(groups, &files).await)
    };
    let taken = tokio::time::timeout(VDISKS_WAIT, names::taken_names(&state.objects));
    let (mut status, (replication, survey), mut sites, vdisks, events, taken) =
        tokio::join!(state.view.status(), surveyed, sites, vdisks, events, taken);
    (status.warnings, status.vdisks) = (state.maintenance.conversions.tier_warnings().await, vdisks);
    let (log, event_rules) = (&state.maintenance.health, events.ok().and_then(Result::ok).unwrap_or_default());
    let facts = Facts { status: &status, replication: &replication, event_rules: &event_rules, survey: &survey };
    let SiteHealth { checks, mut notices, .. } = SiteHealth::of(&status, &survey);
    let mut checks = facts.checks(checks);
    checks.extend(taken.unwrap_or_default());
    if replication.datacenters.iter().any(|it| it.name == status.datacenter && it.conflicts > 0) {
        checks.extend(tokio::time::timeout(VDISKS_WAIT, conflicts::unreviewed(&state.objects)).await.ok().flatten());
    }
    checks.extend(conditions::without_standby(&state.objects));
    notices.extend(conditions::decided_locally(&state.objects));
    let mut reported = Vec::new();
    for other in replication.datacenters.iter().filter(|other| other.name != status.datacenter) {
        let mut site = sites.remove(&other.name).unwrap_or_default();
        let silence = site.silence.filter(|silence| !checks.iter().any(|check| check.is_same(silence)));
        checks.extend(silence);
        site.checks.extend(facts.replication_of(other));
        reported.extend(log.reported_by(other, site.checks));
        notices.extend(site.notices);
    }
    let mut checks = log.annotated(checks);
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
    Status { checks, notices, short_volumes: surveys.listed(&survey), ..status }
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
