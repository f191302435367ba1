//! The data disks of the nodes.

use axum::Json;
use axum::extract::{Path, State};
use meridian_admin_api::{DiskListing, DiskRequest, NodeDisks};
use meridian_maintenance::DiskRefusal;

use super::AdminState;
use super::handlers::{AdminRoutes, Refusal, Reply, Sent};

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .get("disks", list, "disks", "List the data disks of the nodes of this datacenter")
        .post("disks", change, "changeDisk", "Add, drain or remove a data disk")
        .get("disks/{datacenter}", list_in, "disksIn", "List the data disks of any datacenter")
        .post("disks/{datacenter}", change_in, "changeDiskIn", "Change a data disk in any datacenter")
}

async fn list(State(state): State<AdminState>) -> Json<DiskListing> {
    Json(state.maintenance.disks.list().await)
}

async fn change(State(state): State<AdminState>, request: Sent<DiskRequest>) -> Reply<NodeDisks> {
    reply(state.maintenance.disks.change(request.read()?).await)
}

async fn list_in(State(state): State<AdminState>, Path(datacenter): Path<String>) -> Reply<DiskListing> {
    reply(state.maintenance.disks.list_in(&datacenter).await)
}

async fn change_in(
    State(state): State<AdminState>,
    Path(datacenter): Path<String>,
    request: Sent<DiskRequest>,
) -> Reply<NodeDisks> {
    reply(state.maintenance.disks.change_in(&datacenter, request.read()?).await)
}

fn reply<T>(outcome: Result<T, DiskRefusal>) -> Reply<T> {
    outcome.map(Json).map_err(|refusal| match refusal {
        DiskRefusal::NotFound(reason) => Refusal::not_found(reason),
        DiskRefusal::Invalid(reason) => Refusal::bad_request(reason),
        DiskRefusal::Unavailable(reason) => Refusal::unavailable(reason),
    })
}
