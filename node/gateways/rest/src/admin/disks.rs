//! The data disks of the nodes.

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{DiskListing, DiskRequest, NodeDisks};
use meridian_maintenance::DiskRefusal;

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};

routes! {
    disks change_disk disks_in change_disk_in
}

async fn disks(state: AdminState) -> Json<DiskListing> {
    Json(state.maintenance.disks.list().await)
}

async fn change_disk(state: AdminState, request: Sent<DiskRequest>) -> Reply<NodeDisks> {
    reply(state.maintenance.disks.change(request.read()?).await)
}

async fn disks_in(state: AdminState, Path(datacenter): Path<String>) -> Reply<DiskListing> {
    reply(state.maintenance.disks.list_in(&datacenter).await)
}

async fn change_disk_in(
    state: AdminState,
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
