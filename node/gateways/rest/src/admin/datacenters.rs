//! The datacenters of the cluster, for `meridian dc`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meridian_admin_api::{
    AddedDatacenter, DatacenterEntry, DatacenterListing, DepartureProgress, DepartureRequest, FallBackPage,
    LeaveRequest, LeavingDatacenter, LostWritePage,
};

use super::AdminState;
use super::handlers::{AdminRoutes, Refusal, Reply, Sent};
use super::nodes::changed;
use super::vdisks::owned_by;

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .get("datacenters", list, "datacenters", "List the datacenters of the cluster with their states")
        .post("datacenters/add", add, "addDatacenter", "Register a datacenter; `meridian dc add` also writes its files")
        .post("datacenters/leave", leave, "leaveDatacenter", "Let a datacenter leave or stay; show what only it stores")
        .post("datacenters/give-up", give_up, "giveUpDatacenter", "Declare a datacenter lost; show what is left of it")
        .post("datacenters/lost-writes", lost_writes, "lostWrites", "List the writes whose bytes were lost with it")
        .post("datacenters/fall-back", fall_back, "fallBack", "Return the keys of lost writes to complete versions")
        .post("datacenters/forget", forget, "forgetDatacenter", "Forget a lost datacenter once all others are ready")
}

async fn list(State(state): State<AdminState>) -> Reply<Vec<DatacenterListing>> {
    changed(state.replication.datacenters.list().await)
}

async fn add(State(state): State<AdminState>, entry: Sent<DatacenterEntry>) -> Reply<AddedDatacenter> {
    changed(state.replication.datacenters.add_datacenter(entry.read()?).await)
}

async fn leave(State(state): State<AdminState>, request: Sent<LeaveRequest>) -> Reply<LeavingDatacenter> {
    let request = request.read()?;
    // Waiting would not help: a leaving datacenter takes no writes, so its guests would hang and no disk could move.
    let owned = if request.cancel { Vec::new() } else { owned_by(&state, &request.name).await? };
    if !owned.is_empty() {
        let (name, owned) = (&request.name, owned.join(", "));
        let reason = format!(
            "{name} owns the virtual disks {owned}: first use `meridian vdisk move` or `delete`; if it is leaving \
             already, begin with `meridian dc remove --cancel {name}`"
        );
        return Err(Refusal::new(StatusCode::CONFLICT, reason));
    }
    changed(state.replication.datacenters.leave_datacenter(&request).await)
}

async fn give_up(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    let request = request.read()?;
    let Json(mut progress) = changed(state.replication.datacenters.give_up_datacenter(&request).await)?;
    if request.dry_run {
        progress.vdisks = owned_by(&state, &request.name).await?;
    }
    Ok(Json(progress))
}

async fn lost_writes(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<LostWritePage> {
    changed(state.replication.datacenters.lost_writes(&request.read()?).await)
}

async fn fall_back(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<FallBackPage> {
    changed(state.replication.datacenters.fall_back(&request.read()?).await)
}

async fn forget(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    let request = request.read()?;
    let Json(mut progress) = changed(state.replication.datacenters.forget_datacenter(&request).await)?;
    if progress.waits_for.is_empty() {
        progress.vdisks = owned_by(&state, &request.name).await?;
    }
    Ok(Json(progress))
}
