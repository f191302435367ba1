//! The nodes of a datacenter.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request to start or stop draining a node. A draining node accepts no new volumes.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// The node's name or its number.
    pub node: String,
    pub draining: bool,
}

/// How a node is removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Removal {
    /// The node is down, and is given up only if that loses nothing. Otherwise the response is 409, and names the loss.
    #[default]
    Down,
    /// The node is permanently lost, together with what only it has.
    Lost,
    /// The node's data is moved to other nodes before the node is removed.
    Leave,
    /// Cancels the removal of a node that is leaving.
    Cancel,
}

/// A request to remove a node.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    /// The node's name or its number.
    pub node: String,
    #[serde(default)]
    pub removal: Removal,
    /// Only reports which data would move, and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// For a dry run: the rack of a node that will be added in its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor_rack: Option<String>,
}

/// A node of a datacenter and its addresses. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    /// 0 for a node that is to be added.
    #[serde(default)]
    pub id: u32,
    pub name: String,
    pub rack: String,
    pub s3: String,
    pub rest: String,
    pub grpc: String,
    pub bulk: String,
    pub gossip: String,
    /// The addresses at which nodes of other datacenters reach the gRPC port and the bulk port.
    pub grpc_outside: String,
    pub bulk_outside: String,
}

/// A node that was added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AddedNode {
    pub id: u32,
    pub datacenter: String,
    /// All current nodes of the datacenter, including the added node.
    pub nodes: Vec<NodeEntry>,
}

/// A node that is leaving or was declared lost, and the data that has to be moved or copied again as a result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovedNode {
    pub name: String,
    pub datacenter: String,
    /// `replicas` and `bytes` are the number and total size of the volume replicas on the node. `mirrors` and
    /// `mirror_bytes` are the same figures for the mirrors on the node.
    pub replicas: u64,
    pub bytes: u64,
    pub mirrors: u64,
    pub mirror_bytes: u64,
    /// The estimated duration of the move, at `COPY_SPEED_ASSUMED`.
    pub seconds: u64,
    /// For a lost node: an upper bound for the bytes of its volumes that no other reachable node has. `None` if that is
    /// not known, because a datacenter has not listed its files.
    pub unreadable_bytes: Option<u64>,
    /// For a lost node: the raft groups that have no majority without it and the other nodes that are down.
    #[serde(default)]
    pub stopped_groups: Vec<String>,
    /// For a lost node: everything of which it may have the last copy, as text.
    #[serde(default)]
    pub losses: Vec<String>,
    /// The failures that the cluster survives with the node, and will not survive without it, as text.
    #[serde(default)]
    pub no_longer_survives: Vec<String>,
}

/// Whether a node can be stopped now. It reserves nothing, so stop one node at a time. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StopVerdict {
    pub node: String,
    /// True if `waits_for` is empty.
    pub can_stop: bool,
    /// Why a stop would now do harm that it will not do later.
    pub waits_for: Vec<String>,
    /// What fails while the node is stopped, however long one waits, because the datacenter can't spare it.
    pub interrupts: Vec<String>,
}

/// One node of the queried datacenter. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeListing {
    pub id: u32,
    pub name: String,
    pub rack: String,
    pub s3: String,
    pub rest: String,
    pub boot_counter: u64,
    /// `live` or `silent`.
    pub gossip: String,
    /// The node gets no new volumes.
    pub draining: bool,
    /// One of `joining` (added but never started), `member`, `leaving` (its data is being moved away) and `removed`.
    pub state: String,
    /// Bytes of all volumes on the node.
    pub bytes: u64,
    /// `replicas` counts this datacenter's volumes that have a replica on the node. `primaries` counts the volumes of
    /// which the node is the primary. `mirrors` counts the mirrors that the node stores for other datacenters.
    pub replicas: u64,
    pub primaries: u64,
    pub mirrors: u64,
    /// The number of partitions that the node leads, including the catalog. The count shows the raft leaders as the
    /// queried node currently knows them.
    pub leads: u64,
}
