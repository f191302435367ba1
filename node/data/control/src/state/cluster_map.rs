//! The cluster map: the nodes of a datacenter and the members of its raft groups, as one value with a version. The map
//! is stored in the control group, the raft group that holds a datacenter's topology. This module is part of that
//! group's state machine, so it performs no I/O.
//!
//! Each datacenter changes only its own map. It also keeps the newest map that it has received from each other
//! datacenter. Every node can therefore find the other datacenters after a restart, even if the remote nodes that its
//! configuration file names no longer exist.
//!
//! Invariants:
//! - The id and the name of a node are never reused. To ensure this, removed nodes stay in the map.
//! - A map is replaced only by one with a higher version.
//! - A node is removed only when no volume, no mirror and no raft group needs it, or when it is lost.

use std::collections::BTreeMap;

use meridian_index::kv::{KvRead, Overlay};
use meridian_topology::GroupPlan;
use meridian_types::{DatacenterId, NodeId};
use serde::{Deserialize, Serialize};

use super::command::{Refusal, Response};
use super::error::ControlError;
use super::machine::{Failure, put, put_state};
use super::records::{
    COPIES, ControlState, LOST_NODES, MAPS, MIRRORS, NODES, NodeInfo, PROGRESS, Row, VOLUMES, lost_node_key, map_key,
    node_key, progress_key, replaced_files_of,
};

/// The lifecycle state of a node in its datacenter. The state changes only in the order of the variants, except that
/// `Leaving` may return to `Member`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeState {
    /// Added, and not started yet.
    Joining,
    Member,
    /// Its data moves to other nodes.
    Leaving,
    /// No longer part of the datacenter. Its certificate is refused.
    Removed,
}

impl NodeState {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Member => "member",
            Self::Leaving => "leaving",
            Self::Removed => "removed",
        }
    }
}

/// Where a node is reached. Addresses are `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    /// The node's name, rack and addresses inside its datacenter. The node's certificate contains the same name.
    pub info: NodeInfo,
    pub gossip: String,
    /// The addresses at which nodes of other datacenters reach the gRPC port and the bulk port.
    pub grpc_outside: String,
    pub bulk_outside: String,
}

/// A node of the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapNode {
    pub id: NodeId,
    pub state: NodeState,
    pub addresses: NodeAddresses,
}

/// Whether the leaving nodes must go on taking new data: a successor has not started, and without them fewer than two
/// nodes would be left.
pub(crate) fn awaits_successor(nodes: &[MapNode]) -> bool {
    let count = |state| nodes.iter().filter(|node| node.state == state).count();
    count(NodeState::Joining) > 0 && count(NodeState::Member) < 2
}

/// The map of one datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterMap {
    pub datacenter: DatacenterId,
    /// Raised with each change.
    pub version: u64,
    /// All nodes that the datacenter has ever had, by id.
    pub nodes: Vec<MapNode>,
    pub groups: GroupPlan,
}

impl DatacenterMap {
    pub fn node(&self, node: NodeId) -> Option<&MapNode> {
        self.nodes.iter().find(|known| known.id == node)
    }

    /// The nodes that were not removed.
    pub fn present(&self) -> impl Iterator<Item = &MapNode> {
        self.nodes.iter().filter(|node| node.state != NodeState::Removed)
    }

    /// Encodes the map for transfer to other nodes, as a row with its checksum.
    pub fn encode(&self) -> Vec<u8> {
        Row::Map(self.clone()).encode()
    }

    /// # Errors
    /// `Damaged` when `bytes` is not a valid encoded map.
    pub fn decode(bytes: &[u8]) -> Result<Self, ControlError> {
        match Row::decode_any(bytes) {
            Ok(Row::Map(map)) => Ok(map),
            Ok(_) => Err(ControlError::Damaged { reason: "expected a cluster map, found another row".to_owned() }),
            Err(error) => Err(ControlError::Damaged { reason: error.to_string() }),
        }
    }

    fn set_state(&mut self, node: NodeId, state: NodeState) {
        if let Some(known) = self.nodes.iter_mut().find(|known| known.id == node) {
            known.state = state;
        }
    }
}

/// Reads the cluster maps from a node's control rows. Works before the control group runs.
///
/// # Errors
/// `Damaged` when a row can't be read.
pub fn cluster_maps(view: &dyn KvRead) -> Result<BTreeMap<DatacenterId, DatacenterMap>, ControlError> {
    let rows = Row::read_all(view, MAPS).map_err(|error| ControlError::Damaged { reason: error.to_string() })?;
    let maps = rows.into_iter().filter_map(|row| match row {
        Row::Map(map) => Some((map.datacenter, map)),
        _ => None,
    });
    Ok(maps.collect())
}

fn read_map(view: &Overlay<'_>, datacenter: DatacenterId) -> Result<Option<DatacenterMap>, Failure> {
    Ok(match Row::read(view, &map_key(datacenter))? {
        Some(Row::Map(map)) => Some(map),
        _ => None,
    })
}

fn put_map(view: &mut Overlay<'_>, map: DatacenterMap) {
    put(view, Row::Map(DatacenterMap { version: map.version + 1, ..map }));
}

fn committed(view: &mut Overlay<'_>, state: ControlState) -> Response {
    put_state(view, state);
    Response::RepairCommitted
}

/// Accepts the first map of this datacenter, or a newer map of another datacenter.
pub(crate) fn learn(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    mut map: DatacenterMap,
) -> Result<Response, Failure> {
    let known = read_map(view, map.datacenter)?;
    if known.is_some_and(|known| map.datacenter == own || known.version >= map.version) {
        return Ok(Response::RepairCommitted);
    }
    if map.datacenter == own {
        for node in &mut map.nodes {
            if Row::read(view, &lost_node_key(node.id))?.is_some() {
                node.state = NodeState::Removed;
            }
        }
    }
    put(view, Row::Map(map));
    Ok(committed(view, state))
}

/// Adds a node under an id that no other node has ever had. Until the node has started, a repeated command returns the
/// same id and changes nothing. After the node has started, a repeated command is refused with `NameTaken`.
pub(crate) fn add_node(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    addresses: NodeAddresses,
) -> Result<Response, Failure> {
    let Some(mut map) = read_map(view, own)? else { return Err(Refusal::NoMap.into()) };
    if let Some(known) = map.nodes.iter().find(|node| node.addresses.info.name == addresses.info.name) {
        return match known.state {
            NodeState::Joining if known.addresses == addresses => Ok(Response::NodeAdded(known.id)),
            _ => Err(Refusal::NameTaken.into()),
        };
    }
    let registered = Row::read_all(view, NODES)?.into_iter().chain(Row::read_all(view, LOST_NODES)?);
    let registered = registered.filter_map(|row| match row {
        Row::Node(node) => Some(node.id),
        Row::LostNode(node) => Some(node),
        _ => None,
    });
    let last = registered.chain(map.nodes.iter().map(|node| node.id)).max().unwrap_or(NodeId(0));
    let id = NodeId(last.0.checked_add(1).ok_or(Refusal::IdsExhausted)?);
    map.nodes.push(MapNode { id, state: NodeState::Joining, addresses });
    put_map(view, map);
    put_state(view, state);
    Ok(Response::NodeAdded(id))
}

/// Updates the map for `RegisterNode`: a joining node becomes a member, and the node's addresses are stored. An address
/// for other datacenters changes with the inner one, unless the two differed. Returns whether the map has changed.
pub(crate) fn join(
    view: &mut Overlay<'_>,
    own: DatacenterId,
    node: NodeId,
    info: &NodeInfo,
    gossip: String,
) -> Result<bool, Failure> {
    let Some(mut map) = read_map(view, own)? else { return Ok(false) };
    let Some(known) = map.nodes.iter_mut().find(|known| known.id == node) else {
        return Err(Refusal::NoSuchNode(node).into());
    };
    let state = match known.state {
        NodeState::Removed => return Err(Refusal::NodeRemoved.into()),
        NodeState::Joining => NodeState::Member,
        other => other,
    };
    let old = &known.addresses;
    let outside =
        |outside: &String, before: &String, now: &String| if outside == before { now } else { outside }.clone();
    let addresses = NodeAddresses {
        info: info.clone(),
        gossip,
        grpc_outside: outside(&old.grpc_outside, &old.info.grpc, &info.grpc),
        bulk_outside: outside(&old.bulk_outside, &old.info.bulk, &info.bulk),
    };
    if state == known.state && addresses == *old {
        return Ok(false);
    }
    (known.state, known.addresses) = (state, addresses);
    put_map(view, map);
    Ok(true)
}

/// Marks a member as leaving, makes a leaving node a member again, or removes a node that is no longer needed.
pub(crate) fn set_node_state(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    node: NodeId,
    to: NodeState,
) -> Result<Response, Failure> {
    let Some(mut map) = read_map(view, own)? else { return Err(Refusal::NoMap.into()) };
    let Some(from) = map.node(node).map(|node| node.state) else { return Err(Refusal::NoSuchNode(node).into()) };
    let record = match Row::read(view, &node_key(node))? {
        Some(Row::Node(record)) => Some(record),
        _ => None,
    };
    match (from, to) {
        (NodeState::Member, NodeState::Leaving) | (NodeState::Leaving, NodeState::Member) => {
            if let Some(mut record) = record {
                record.draining = to == NodeState::Leaving;
                put(view, Row::Node(record));
            }
        }
        (NodeState::Joining | NodeState::Leaving | NodeState::Removed, NodeState::Removed) => {
            if map.groups.has_vote(node) || is_needed(view, node)? {
                return Err(Refusal::StalePlan.into());
            }
            if from == to && record.is_none() {
                return Ok(Response::RepairCommitted);
            }
            view.delete(node_key(node));
            for row in Row::read_all(view, PROGRESS)? {
                if let Row::Progress(progress) = row
                    && progress.node == node
                {
                    view.delete(progress_key(progress.source, node)); // the node sends no more reports
                }
            }
        }
        (from, to) if from == to => return Ok(Response::RepairCommitted),
        _ => return Err(Refusal::StalePlan.into()),
    }
    map.set_state(node, to);
    put_map(view, map);
    Ok(committed(view, state))
}

/// Whether a node is still needed. It is needed while it holds a volume or a mirror, and while it has an old volume
/// file that is replaced by a file on another node but has not been deleted yet. A node is also needed while a volume
/// is being copied to it, or while its replica of a volume is being replaced by a copy on another node.
fn is_needed(view: &Overlay<'_>, node: NodeId) -> Result<bool, Failure> {
    let (first, end) = replaced_files_of(node);
    if !Row::read_between(view, &first, &end)?.is_empty() {
        return Ok(true);
    }
    for prefix in [VOLUMES, MIRRORS, COPIES] {
        let is_on_it = |row: &Row| match row {
            Row::Volume(volume) => volume.is_on(node),
            Row::Mirror(mirror) => mirror.node == node,
            Row::SealedMirror(mirror) => mirror.node == node,
            Row::Copy(copy) => copy.to == node || copy.replaces == node,
            _ => false,
        };
        if Row::read_all(view, prefix)?.iter().any(is_on_it) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Updates the map for `LoseNode`: the lost node is marked as `Removed`.
pub(crate) fn lose(view: &mut Overlay<'_>, own: DatacenterId, node: NodeId) -> Result<(), Failure> {
    let Some(mut map) = read_map(view, own)? else { return Ok(()) };
    if map.node(node).is_some_and(|known| known.state != NodeState::Removed) {
        map.set_state(node, NodeState::Removed);
        put_map(view, map);
    }
    Ok(())
}

/// Sets the voters of the raft groups. Each node then carries out the change. The command is refused if the map has
/// changed since the new voters were planned (`steps-name-their-plan`).
pub(crate) fn set_groups(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    version: u64,
    groups: GroupPlan,
) -> Result<Response, Failure> {
    let Some(map) = read_map(view, own)? else { return Err(Refusal::NoMap.into()) };
    if map.groups == groups {
        return Ok(Response::RepairCommitted);
    }
    // Groups only split.
    let starts = groups.partitions.iter().map(|group| group.partitions.start).collect();
    let ranges = |plan: &GroupPlan| plan.partitions.iter().map(|group| group.partitions.clone()).collect::<Vec<_>>();
    if map.version != version || ranges(&map.groups.divided(&starts)) != ranges(&groups) || groups.control.is_empty() {
        return Err(Refusal::StalePlan.into());
    }
    put_map(view, DatacenterMap { groups, ..map });
    Ok(committed(view, state))
}

#[cfg(test)]
mod tests;
