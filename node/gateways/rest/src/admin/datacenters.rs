//! The datacenters of the cluster, for `meridian dc`.

use axum::Json;
use axum::http::StatusCode;
use meridian_admin_api::{
    AddedDatacenter, DatacenterEntry, DatacenterListing, DepartureProgress, DepartureRequest, FallBackPage,
    LeaveRequest, LeavingDatacenter, LostWritePage,
};

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::nodes::changed;
use super::vdisks::owned_by;

routes! {
    datacenters add_datacenter leave_datacenter give_up_datacenter lost_writes fall_back forget_datacenter
}

async fn datacenters(state: AdminState) -> Reply<Vec<DatacenterListing>> {
    changed(state.replication.datacenters.list().await)
}

async fn add_datacenter(state: AdminState, entry: Sent<DatacenterEntry>) -> Reply<AddedDatacenter> {
    changed(state.replication.datacenters.add_datacenter(entry.read()?).await)
}

async fn leave_datacenter(state: AdminState, request: Sent<LeaveRequest>) -> Reply<LeavingDatacenter> {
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

async fn give_up_datacenter(state: AdminState, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    let request = request.read()?;
    let Json(mut progress) = changed(state.replication.datacenters.give_up_datacenter(&request).await)?;
    if request.dry_run {
        progress.vdisks = owned_by(&state, &request.name).await?;
    }
    Ok(Json(progress))
}

async fn lost_writes(state: AdminState, request: Sent<DepartureRequest>) -> Reply<LostWritePage> {
    changed(state.replication.datacenters.lost_writes(&request.read()?).await)
}

async fn fall_back(state: AdminState, request: Sent<DepartureRequest>) -> Reply<FallBackPage> {
    changed(state.replication.datacenters.fall_back(&request.read()?).await)
}

async fn forget_datacenter(state: AdminState, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    let request = request.read()?;
    let Json(mut progress) = changed(state.replication.datacenters.forget_datacenter(&request).await)?;
    if progress.waits_for.is_empty() {
        progress.vdisks = owned_by(&state, &request.name).await?;
    }
    Ok(Json(progress))
}
