//! Lets an operator add a node, remove it, or declare it lost, and reports how much data has to move as a result.
//!
//! The control group commits each change. The repair process then moves the data.
//!
//! Invariants: a node leaves only if the remaining nodes can satisfy all replica codes; a running node is never
//! declared lost; a last copy is given up only if the request accepts that (`commands-ask-first`).

mod inventory;
mod losses;
mod stopping;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::{AddedNode, Holder, NodeEntry, Removal, RemoveRequest, RemovedNode, ask_first};
use meridian_control::{MapNode, NodeAddresses, NodeInfo, NodeRecord, NodeState, VolumeRecord};
use meridian_types::{DatacenterId, NodeId, NodeName, VolumeId};
use meridian_wire::replication::VolumesRequest;
use tokio::time::Instant;

use crate::error::{ReplicationError, reason_of};
use crate::local::Local;
use crate::peers::{Peers, request_node_volumes};
use crate::report::Reporter;

/// The copy speed that estimates assume, in bytes per second. On common disks and networks, this speed is reached when
/// two volumes are copied at the same time.
const COPY_SPEED_ASSUMED: u64 = 100 << 20;
/// How long a node may take to respond before it is allowed to leave.
const RESPONSE_WAIT: Duration = Duration::from_secs(3);
/// How long gossip may take to miss a node that has stopped. It needs twelve mean intervals between heartbeats, which
/// are about a second. The deadlines of the calls that remove a node are longer than this.
const SILENCE_WAIT_MAX: Duration = Duration::from_secs(20);
const SILENCE_POLL: Duration = Duration::from_millis(500);

fn addresses_of(entry: NodeEntry) -> Result<NodeAddresses, ReplicationError> {
    let name: NodeName = entry
        .name
        .parse()
        .map_err(|error| ReplicationError::BadNode { name: entry.name.clone(), reason: format!("{error}") })?;
    let NodeEntry { rack, s3, rest, grpc, bulk, gossip, grpc_outside, bulk_outside, .. } = entry;
    Ok(NodeAddresses { info: NodeInfo { name, rack, s3, rest, grpc, bulk }, gossip, grpc_outside, bulk_outside })
}

pub(crate) fn node_entry(node: &MapNode) -> NodeEntry {
    let NodeAddresses { info, gossip, grpc_outside, bulk_outside } = node.addresses.clone();
    let NodeInfo { name, rack, s3, rest, grpc, bulk } = info;
    let (id, name) = (node.id.0, name.to_string());
    NodeEntry { id, name, rack, s3, rest, grpc, bulk, gossip, grpc_outside, bulk_outside }
}

/// The operator's commands for the nodes of this datacenter.
pub struct Nodes {
    local: Arc<Local>,
    peers: Arc<Peers>,
    reporter: Arc<Reporter>,
    stop_facts: tokio::sync::Mutex<stopping::Gathering>,
}

impl Nodes {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>, reporter: &Arc<Reporter>) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            reporter: Arc::clone(reporter),
            stop_facts: Default::default(),
        })
    }

    /// Adds a node to the cluster map. The node may be started after that.
    ///
    /// # Errors
    /// `BadNode`; `Nodes` when the name was used before or the datacenter has no map yet.
    pub async fn add_node(&self, node: NodeEntry) -> Result<AddedNode, ReplicationError> {
        let control = &self.local.control;
        let id = control.add_node(addresses_of(node.clone())?).await.map_err(ReplicationError::Nodes)?;
        // Add the new node to the list explicitly, because the local map may not contain it yet.
        let present = control.map().into_iter().flat_map(|map| map.present().cloned().collect::<Vec<_>>());
        let mut nodes: Vec<NodeEntry> = present.filter(|node| node.id != id).map(|node| node_entry(&node)).collect();
        nodes.push(NodeEntry { id: id.0, ..node });
        Ok(AddedNode { id: id.0, datacenter: self.local.config.datacenter_name.to_string(), nodes })
    }

    /// Lets a node leave: its data moves to other nodes, and then the node is removed.
    ///
    /// # Errors
    /// `NoSuchNode`; `NodeSilent`; `Nodes` when a replica code can't be met without the node.
    pub async fn leave_node(&self, request: &RemoveRequest) -> Result<RemovedNode, ReplicationError> {
        let control = &self.local.control;
        let name = request.node.as_str();
        // The command may be repeated after the node has left.
        if let Some(node) = self.in_state(name, NodeState::Removed) {
            if control.is_lost(node) {
                return Err(ReplicationError::Nodes(meridian_control::ControlError::NodeRemoved { node }));
            }
            return Ok(self.content(node, name.to_owned()));
        }
        if let Some(node) = self.in_state(name, NodeState::Joining) {
            return self.withdraw(node, request).await;
        }
        let node = self.node_named(name)?;
        let successor_rack = request.successor_rack.as_deref();
        control.check_without(node.id, successor_rack).map_err(ReplicationError::Nodes)?;
        let mut content = self.content(node.id, node.info.name.to_string());
        content.no_longer_survives = control.no_longer_survived_without(node.id, successor_rack);
        if control.node_state(node.id) != Some(NodeState::Leaving) {
            self.check_responds(node.id).await?;
        }
        if !request.dry_run {
            control.leave(node.id, true).await.map_err(ReplicationError::Nodes)?;
        }
        Ok(content)
    }

    /// Removes a node that was added and has never started. It has nothing, so every kind of removal does the same.
    async fn withdraw(&self, node: NodeId, request: &RemoveRequest) -> Result<RemovedNode, ReplicationError> {
        if !request.dry_run {
            self.local.control.withdraw(node).await.map_err(ReplicationError::Nodes)?;
        }
        Ok(self.content(node, request.node.clone()))
    }

    /// A dead node can't leave, and gossip may not know yet that it is dead.
    async fn check_responds(&self, node: NodeId) -> Result<(), ReplicationError> {
        let Some(sibling) = self.peers.siblings().get(node) else { return Ok(()) };
        let request = VolumesRequest { caller: self.local.caller(), ..VolumesRequest::default() };
        let client = sibling.client();
        let reply = request_node_volumes(client, RESPONSE_WAIT, request).await;
        let silent =
            |status| ReplicationError::NodeSilent { name: sibling.name.to_string(), reason: reason_of(&status) };
        reply.map(drop).map_err(silent)
    }

    /// A node is down if it does not respond and gossip misses it. Neither is enough: only this link may be broken, and
    /// gossip misses a node for a while after a start. Gossip also reports a stopped node as live for some seconds,
    /// even after it has missed it, because siblings pass on its last heartbeats. This waits for the two to agree.
    async fn confirm_down(&self, node: &NodeRecord) -> Result<(), ReplicationError> {
        let until = Instant::now() + SILENCE_WAIT_MAX;
        let is_sibling = self.peers.siblings().get(node.id).is_some();
        let runs = || ReplicationError::NodeRuns { name: node.info.name.to_string() };
        loop {
            if node.id == self.local.node() || (is_sibling && self.check_responds(node.id).await.is_ok()) {
                return Err(runs());
            }
            if !self.local.control.is_live(node.id) {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(runs());
            }
            tokio::time::sleep(SILENCE_POLL).await;
        }
    }

    /// Cancels the departure of a node. Data that has already left the node moves back when the nodes are rebalanced.
    ///
    /// # Errors
    /// `NoSuchNode`; `Nodes`.
    pub async fn keep_node(&self, name: &str) -> Result<RemovedNode, ReplicationError> {
        let node = self.node_named(name)?;
        self.local.control.leave(node.id, false).await.map_err(ReplicationError::Nodes)?;
        Ok(self.content(node.id, node.info.name.to_string()))
    }

    /// Declares a node permanently lost. Its replicas and mirrors are recreated from other copies.
    ///
    /// # Errors
    /// `NoSuchNode`; `NodeRuns`; `Loss`; or the reason why the control group did not commit the change.
    pub async fn lose_node(&self, request: &RemoveRequest) -> Result<RemovedNode, ReplicationError> {
        let control = &self.local.control;
        if let Some(node) = self.in_state(&request.node, NodeState::Joining) {
            return self.withdraw(node, request).await;
        }
        let node = self.node_named(&request.node)?;
        self.confirm_down(&node).await?;
        let mut content = self.losses_with(node.id, node.info.name.as_str()).await;
        content.no_longer_survives = control.no_longer_survived_without(node.id, request.successor_rack.as_deref());
        if !request.dry_run {
            ask_first(Holder::Node, &content.losses, request.removal == Removal::Lost)?;
            control.repairs().lose_node(node.id).await.map_err(ReplicationError::Nodes)?;
        }
        Ok(content)
    }

    /// `FileCensus::missing_in` for each datacenter that lists its files within `deadline`. The volumes of this
    /// datacenter of which it has yet to get a mirror count like lost ones, because no watermark waits for them.
    pub async fn missing_volumes(&self, deadline: Duration) -> BTreeMap<DatacenterId, BTreeMap<VolumeId, bool>> {
        // Read before the files, because a mirror may become complete in between.
        let newcomers = self.peers.newcomers();
        let owed = |record: &VolumeRecord| {
            let plan = self.local.control.mirroring().mirror_plan(record, true)?;
            Some((record.id, newcomers.owed_with(record, &plan)))
        };
        let owed: Vec<_> = self.local.control.registry().volumes().iter().filter_map(owed).collect();
        let census = self.reporter.reachable_files(deadline).await.unwrap_or_default();
        let missing_in = |id| {
            let mut missing = census.missing_in(id)?;
            missing.extend(owed.iter().filter(|(_, to)| to.contains(&id)).map(|(volume, _)| (*volume, true)));
            Some((id, missing))
        };
        self.peers.sources().ids().into_iter().chain([self.local.own()]).filter_map(missing_in).collect()
    }

    /// The id of the node with this name, if the cluster map has it in `state`.
    fn in_state(&self, name: &str, state: NodeState) -> Option<NodeId> {
        let map = self.local.control.map()?;
        let mut nodes = map.nodes.iter().filter(|node| node.state == state);
        nodes.find(|node| node.addresses.info.name.as_str() == name).map(|node| node.id)
    }

    /// The replicas and mirrors that a node holds.
    pub fn content(&self, node: NodeId, name: String) -> RemovedNode {
        self.content_among(
            &self.local.control.volumes(),
            &self.local.control.mirroring().mirrors(),
            &self.local.control.segment_nodes(),
            node,
            name,
        )
    }

    pub(crate) fn content_among(
        &self,
        volumes: &[VolumeRecord],
        mirrors: &BTreeMap<VolumeId, NodeId>,
        segment_bytes: &meridian_topology::SegmentNodes,
        node: NodeId,
        name: String,
    ) -> RemovedNode {
        let held = volumes.iter().filter(|volume| volume.is_on(node));
        let is_stub = |volume: VolumeId| self.local.control.layouts(volume).is_some_and(|it| it.wants_stubs());
        let length = |volume: &VolumeRecord| {
            if is_stub(volume.id) {
                return 0;
            }
            volume.sealed_length.or_else(|| self.peers.length_at(volume.primary, volume.id)).unwrap_or(0)
        };
        let (replicas, bytes) = held.fold((0, 0), |(count, bytes), volume| (count + 1, bytes + length(volume)));
        let held = mirrors.iter().filter(|(_, holder)| **holder == node);
        let (mirrors, mirror_bytes) = held.fold((0, 0), |(count, bytes), (volume, _)| {
            (count + 1, bytes + self.peers.length_at(node, *volume).filter(|_| !is_stub(*volume)).unwrap_or(0))
        });
        let bytes = bytes + segment_bytes.get(&node).map_or(0, |it| it.held_bytes);
        let seconds = (bytes + mirror_bytes) / COPY_SPEED_ASSUMED;
        let datacenter = self.local.config.datacenter_name.to_string();
        RemovedNode {
            name,
            datacenter,
            replicas,
            bytes,
            mirrors,
            mirror_bytes,
            seconds,
            unreadable_bytes: None,
            stopped_groups: Vec::new(),
            losses: Vec::new(),
            no_longer_survives: Vec::new(),
        }
    }
}
