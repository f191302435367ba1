//! The endpoints that report the status of nodes, volumes and the cluster. This module also refuses the operations that
//! are not implemented.
//!
//! The responses use the same field names as other stores that address blobs by an id (a fid), because the clients of
//! those stores expect these names.

use std::collections::BTreeMap;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use meridian_blobs::{BlobNode, VolumeLocations};
use serde_json::{Map, Value, json};

use super::BlobState;
use super::responses::{json_response, refuse};

/// The value of the field `Max`, from which `Free` is computed. A node has no fixed maximum number of volumes, but
/// clients read these fields, so a large constant is reported.
const VOLUMES_MAX: usize = 1 << 24;

fn version() -> String {
    format!("meridian {}", env!("CARGO_PKG_VERSION"))
}

fn by_rack(nodes: Vec<BlobNode>) -> BTreeMap<String, Vec<BlobNode>> {
    let mut racks: BTreeMap<String, Vec<BlobNode>> = BTreeMap::new();
    for node in nodes {
        racks.entry(node.rack.clone()).or_default().push(node);
    }
    racks
}

pub(crate) async fn directory(State(state): State<BlobState>, request: Request) -> Response {
    let (_, region) = state.blobs.placement_defaults();
    let volumes = state.blobs.volume_locations();
    let held = |node: &BlobNode| volumes.iter().filter(|volume| volume.nodes.contains(&node.id)).count();
    let racks: Vec<Value> = by_rack(state.blobs.blob_nodes())
        .into_iter()
        .map(|(rack, nodes)| {
            let nodes: Vec<Value> = nodes
                .iter()
                .map(|node| {
                    let volumes = held(node);
                    let free = VOLUMES_MAX - volumes;
                    json!({
                        "Id": node.name, "Url": node.rest, "PublicUrl": state.public_address(node),
                        "Volumes": volumes, "Free": free, "Max": VOLUMES_MAX, "Live": node.live,
                        "Draining": node.draining,
                    })
                })
                .collect();
            json!({ "Id": rack, "DataNodes": nodes })
        })
        .collect();
    let mut writables: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for volume in volumes.iter().filter(|volume| volume.writable) {
        let code = volume.code.map_or_else(String::new, |code| code.to_string());
        writables.entry(code).or_default().push(volume.volume.get());
    }
    let layouts: Vec<Value> = writables
        .into_iter()
        .map(|(code, writables)| json!({ "collection": "", "replication": code, "writables": writables }))
        .collect();
    let response = json!({
        "Topology": { "DataCenters": [{ "Id": region.to_string(), "Racks": racks }], "Layouts": layouts },
        "Version": version(),
    });
    json_response(request.uri(), StatusCode::OK, &response)
}

pub(crate) async fn volumes(State(state): State<BlobState>, request: Request) -> Response {
    let (_, region) = state.blobs.placement_defaults();
    let volumes = state.blobs.volume_locations();
    let listing = |volume: &VolumeLocations| {
        json!({
            "Id": volume.volume.get(),
            "Size": volume.file_bytes,
            "ReplicaPlacement": volume.code.map(|code| code.to_string()),
            "Collection": "",
            "FileCount": volume.needles,
            "FileBytes": volume.bytes,
            "ReadOnly": !volume.writable,
            "Mirror": volume.mirror,
        })
    };
    let mut racks = Map::new();
    for (rack, nodes) in by_rack(state.blobs.blob_nodes()) {
        let held = nodes.iter().map(|node| {
            let of_node = volumes.iter().filter(|volume| volume.nodes.contains(&node.id)).map(listing).collect();
            (node.rest.clone(), Value::Array(of_node))
        });
        racks.insert(rack, Value::Object(held.collect()));
    }
    let response = json!({ "Version": version(), "Volumes": { "DataCenters": { region.to_string(): racks } } });
    json_response(request.uri(), StatusCode::OK, &response)
}

pub(crate) async fn cluster(State(state): State<BlobState>, request: Request) -> Response {
    // Clients of other fid-based blob stores look for a leader that assigns fids. In Meridian every node assigns fids,
    // so each node reports itself as the leader.
    let (own, nodes) = (state.blobs.node_id(), state.blobs.blob_nodes());
    let leader = nodes.iter().find(|node| node.id == own).map(|node| node.rest.clone());
    let peers: Vec<&String> = nodes.iter().filter(|node| node.id != own).map(|node| &node.rest).collect();
    json_response(request.uri(), StatusCode::OK, &json!({ "IsLeader": true, "Leader": leader, "Peers": peers }))
}

pub(crate) async fn vacuum(request: Request) -> Response {
    let text = "no vacuum is needed: the space of deleted data is returned automatically";
    refuse(request.uri(), StatusCode::NOT_IMPLEMENTED, text)
}

pub(crate) async fn delete_collection(request: Request) -> Response {
    let text = "volumes are not kept apart by collection yet: delete blobs one by one";
    refuse(request.uri(), StatusCode::NOT_IMPLEMENTED, text)
}
