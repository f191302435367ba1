//! The datacenters of the cluster, for `meridian dc`.

use axum::extract::State;
use meridian_replication::{
    AddedDatacenter, DatacenterEntry, DatacenterListing, DepartureProgress, DepartureRequest, FallBackPage,
    LeaveRequest, LeavingDatacenter, LostWritePage,
};

use super::AdminState;
use super::handlers::{AdminRoutes, Reply, Sent};
use super::nodes::changed;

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
    changed(state.replication.datacenters.leave_datacenter(&request.read()?).await)
}

async fn give_up(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    changed(state.replication.datacenters.give_up_datacenter(&request.read()?).await)
}

async fn lost_writes(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<LostWritePage> {
    changed(state.replication.datacenters.lost_writes(&request.read()?).await)
}

async fn fall_back(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<FallBackPage> {
    changed(state.replication.datacenters.fall_back(&request.read()?).await)
}

async fn forget(State(state): State<AdminState>, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    changed(state.replication.datacenters.forget_datacenter(&request.read()?).await)
}
