//! The nodes of this datacenter, for `meridian node`.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use meridian_admin_api::{
    AddedNode, DrainRequest, NodeEntry, NodeListing, Removal, RemoveRequest, RemovedNode, StopVerdict,
};
use meridian_replication::ReplicationError;

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::relay::Relayed;

routes! {
    nodes drain_node drain_node_in remove_node remove_node_in add_node can_stop_node
}

async fn nodes(state: AdminState) -> Json<Vec<NodeListing>> {
    Json(state.replication.nodes.list())
}

async fn drain_node_in(
    state: AdminState,
    Path(datacenter): Path<String>,
    request: Sent<DrainRequest>,
) -> Reply<NodeListing> {
    Relayed::Drain(request.read()?).in_datacenter(&state, &datacenter).await
}

pub(super) async fn drain_node(state: AdminState, request: Sent<DrainRequest>) -> Reply<NodeListing> {
    let request = request.read()?;
    state.replication.nodes.drain(&request.node, request.draining).await.map(Json).map_err(|error| match error {
        ReplicationError::NoSuchNode { .. } | ReplicationError::NodeNotStarted { .. } => Refusal::not_found(error),
        _ => Refusal::unavailable(error),
    })
}

async fn remove_node_in(
    state: AdminState,
    Path(datacenter): Path<String>,
    request: Sent<RemoveRequest>,
) -> Reply<RemovedNode> {
    Relayed::Remove(request.read()?).in_datacenter(&state, &datacenter).await
}

pub(super) async fn remove_node(state: AdminState, request: Sent<RemoveRequest>) -> Reply<RemovedNode> {
    let request = request.read()?;
    if request.successor_rack.is_some() && !request.dry_run {
        return Err(Refusal::bad_request("only a dry run takes successor_rack; add the successor first"));
    }
    changed(match request.removal {
        Removal::Down | Removal::Lost => state.replication.nodes.lose_node(&request).await,
        Removal::Leave => state.replication.nodes.leave_node(&request).await,
        Removal::Cancel if request.dry_run => return Err(Refusal::bad_request("a cancellation has no dry run")),
        Removal::Cancel => state.replication.nodes.keep_node(&request.node).await,
    })
}

async fn can_stop_node(state: AdminState, Path((datacenter, node)): Path<(String, String)>) -> Reply<StopVerdict> {
    Relayed::CanStop(node).in_datacenter(&state, &datacenter).await
}

pub(super) async fn stop_verdict(state: &AdminState, node: &str) -> Reply<StopVerdict> {
    let verdict = state.replication.nodes.stop_verdict(Some(node)).await;
    verdict.map(Json).ok_or_else(|| Refusal::not_found(format!("there is no node {node:?}; see `meridian node list`")))
}

async fn add_node(state: AdminState, node: Sent<NodeEntry>) -> Reply<AddedNode> {
    changed(state.replication.nodes.add_node(node.read()?).await)
}

/// The response to a change of nodes or datacenters.
pub(super) fn changed<T>(changed: Result<T, ReplicationError>) -> Reply<T> {
    changed.map(Json).map_err(|error| match error {
        ReplicationError::NoSuchNode { .. }
        | ReplicationError::NodeNotStarted { .. }
        | ReplicationError::NoSuchDatacenter { .. } => Refusal::not_found(error),
        _ if error.is_conflict() => Refusal::new(StatusCode::CONFLICT, error),
        ReplicationError::BadNode { .. } | ReplicationError::BadDatacenter { .. } => Refusal::bad_request(error),
        _ => Refusal::unavailable(error),
    })
}
