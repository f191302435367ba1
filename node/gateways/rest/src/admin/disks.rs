//! The data disks of the nodes of this datacenter.

use axum::Json;
use axum::extract::State;
use meridian_maintenance::{DiskListing, DiskRefusal, DiskRequest, NodeDisks};

use super::AdminState;
use super::handlers::{AdminRoutes, Refusal, Reply, Sent};

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    let routes = routes.get("disks", list, "disks", "List the data disks of the nodes of this datacenter");
    routes.post("disks", change, "changeDisk", "Add, drain or remove a data disk")
}

async fn list(State(state): State<AdminState>) -> Json<DiskListing> {
    Json(state.maintenance.disks.list().await)
}

async fn change(State(state): State<AdminState>, request: Sent<DiskRequest>) -> Reply<NodeDisks> {
    state.maintenance.disks.change(request.read()?).await.map(Json).map_err(|refusal| match refusal {
        DiskRefusal::NotFound(reason) => Refusal::not_found(reason),
        DiskRefusal::Invalid(reason) => Refusal::bad_request(reason),
        DiskRefusal::Unavailable(reason) => Refusal::unavailable(reason),
    })
}
