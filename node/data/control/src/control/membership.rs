//! Changes of the cluster map, which lists a datacenter's nodes and the members of its raft groups. Some changes are
//! requested by an operator. Others are made by the leader of the control group, the raft group that stores the map.
//!
//! The leader commits three kinds of change: the first map, which comes from the configuration; the planned members of
//! the raft groups; and the removal of nodes that are no longer needed. `cluster_map` defines the effect of each change
//! on the map.
//!
//! Invariants: no map is written before all nodes support the feature level `MAP_LEVEL`; only nodes that have joined
//! and are not leaving are chosen as voters.

use std::collections::BTreeSet;

use meridian_topology::{GroupNode, GroupPlan, GroupStanding, Node, Policy, Tree};
use meridian_types::{DatacenterId, FeatureLevel, NodeId, ReplicaCode};

use crate::cluster_map::{DatacenterMap, MapNode, NodeAddresses, NodeState};
use crate::proposing::unexpected_response;
use crate::registry::Registry;
use crate::shell::{Control, Inner};
use crate::{Command, ControlError, Refusal, Response, VolumeState};

/// The first feature level (version of the data formats) that includes the cluster map.
pub(crate) const MAP_LEVEL: FeatureLevel = FeatureLevel(2);

impl Control {
    /// Whether the control group has a leader, as far as this node knows.
    pub fn is_led(&self) -> bool {
        self.inner.proposing.is_led()
    }

    /// The locally applied maps that are newer than the `known` versions.
    pub fn newer_maps(&self, known: impl Fn(DatacenterId) -> u64) -> Vec<DatacenterMap> {
        let registry = self.inner.registry();
        registry.maps.values().filter(|map| map.version > known(map.datacenter)).cloned().collect()
    }

    /// The state of a node in this datacenter's cluster map; `None` without a map.
    pub fn node_state(&self, node: NodeId) -> Option<NodeState> {
        self.inner.registry().state_of(self.inner.config.datacenter, node)
    }

    /// The map of this datacenter; `None` until all its nodes support cluster maps.
    pub fn map(&self) -> Option<DatacenterMap> {
        self.inner.registry().maps.get(&self.inner.config.datacenter).cloned()
    }

    /// The version of a datacenter's map that this node has applied; 0 for none.
    pub fn map_version(&self, datacenter: DatacenterId) -> u64 {
        self.inner.registry().maps.get(&datacenter).map_or(0, |map| map.version)
    }

    /// Stores a map that another datacenter has sent, if that map is newer than the stored version.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn learn_map(&self, map: DatacenterMap) -> Result<(), ControlError> {
        let registry = self.inner.registry();
        let known = registry.maps.get(&map.datacenter).map_or(0, |known| known.version);
        if registry.feature_level < MAP_LEVEL || known >= map.version || !self.is_in_cluster(map.datacenter) {
            // Ignoring the map is safe, because its datacenter sends it again.
            return Ok(());
        }
        self.inner.commit_repair(Command::LearnMap(map)).await
    }

    /// Adds a node and returns its id. The node may be started after this call.
    ///
    /// # Errors
    /// `NameTaken`; `Unavailable` while the datacenter has no map; and the errors of any control command.
    pub async fn add_node(&self, addresses: NodeAddresses) -> Result<NodeId, ControlError> {
        let name = addresses.info.name.clone();
        self.inner.check_map()?;
        match self.inner.proposing.propose(Command::AddNode(addresses)).await? {
            Response::NodeAdded(node) => Ok(node),
            Response::Refused(Refusal::NameTaken) => Err(ControlError::NameTaken { name }),
            other => Err(unexpected_response(other)),
        }
    }

    /// Whether the replica codes of all volumes can still be met if `node` is removed.
    ///
    /// # Errors
    /// `Placement` says what is missing.
    pub fn check_without(&self, node: NodeId) -> Result<(), ControlError> {
        let registry = self.inner.registry();
        let (datacenter, name) = (self.inner.config.datacenter, self.inner.config.datacenter_name.clone());
        let mut tree = Tree::default();
        tree.add_datacenter(datacenter, name);
        let map = registry.maps.get(&datacenter);
        let staying = map
            .into_iter()
            .flat_map(|map| &map.nodes)
            .filter(|other| other.id != node && matches!(other.state, NodeState::Joining | NodeState::Member));
        for node in staying {
            let rack = &node.addresses.info.rack;
            tree.add_node(datacenter, rack, node.id, Node { live: true, free_bytes: 0 })?;
        }
        for code in registry.codes_in_use().into_iter().chain([self.inner.config.code]) {
            Policy::new(code, 0).select_local(&tree, datacenter, None)?;
        }
        Ok(())
    }

    /// Marks a node as leaving, or as a member again if `leaves` is false. The node leaves once its data has moved.
    ///
    /// # Errors
    /// `NoSuchNode`, and the errors of any control command. The call is safe to retry after any error.
    pub async fn leave(&self, node: NodeId, leaves: bool) -> Result<(), ControlError> {
        self.inner.check_map()?;
        let state = if leaves { NodeState::Leaving } else { NodeState::Member };
        match self.inner.proposing.propose(Command::SetNodeState { node, state }).await? {
            Response::RepairCommitted => Ok(()),
            Response::Refused(Refusal::NoSuchNode(node)) => Err(ControlError::NoSuchNode { node }),
            Response::Refused(Refusal::StalePlan) => Err(ControlError::NodeRemoved { node }),
            other => Err(unexpected_response(other)),
        }
    }

    /// Removes a node that was added and has never started.
    ///
    /// # Errors
    /// The same errors as `leave`.
    pub async fn withdraw(&self, node: NodeId) -> Result<(), ControlError> {
        self.inner.check_map()?;
        self.inner.commit_repair(Command::SetNodeState { node, state: NodeState::Removed }).await
    }
}

impl Inner {
    fn check_map(&self) -> Result<(), ControlError> {
        let registry = self.registry();
        if registry.feature_level >= MAP_LEVEL && registry.maps.contains_key(&self.config.datacenter) {
            return Ok(());
        }
        let reason = "all nodes of the datacenter must be running this version; remove a lost node first";
        Err(ControlError::Unavailable { reason: reason.to_owned() })
    }

    /// Commits the first cluster map, which comes from the configuration. Runs on the leader.
    pub(crate) async fn commit_first_map(&self) -> Result<(), ControlError> {
        let registry = self.registry();
        match &self.config.first_map {
            Some(first) if registry.feature_level >= MAP_LEVEL && !registry.maps.contains_key(&first.datacenter) => {
                self.commit_repair(Command::LearnMap(first.clone())).await
            }
            _ => Ok(()),
        }
    }
}

/// What the leader of the control group has to do for the raft groups.
#[derive(Debug)]
pub struct GroupWork {
    /// The version of the cluster map that `next` was planned on.
    pub version: u64,
    pub current: GroupPlan,
    /// The next plan to commit; `None` if no change is needed.
    pub next: Option<GroupPlan>,
    /// The current plan has a lost node as a voter, so the groups may never complete that plan.
    pub names_lost: bool,
    /// At least one leaving or lost node can be removed once the groups have their planned members.
    pub has_done: bool,
}

fn standing(state: NodeState) -> GroupStanding {
    match state {
        NodeState::Removed => GroupStanding::Lost,
        NodeState::Member => GroupStanding::Member,
        // A joining node follows the control group and the catalog as a raft learner, because it could not register
        // otherwise. The catalog is the raft group that stores buckets and users.
        NodeState::Joining => GroupStanding::Joining,
        NodeState::Leaving => GroupStanding::Leaving,
    }
}

impl Control {
    /// The pending work for the raft groups; `None` unless this node leads the control group. `settled` is a map
    /// version for which an earlier call planned no change. If the map still has that version, planning is skipped.
    pub fn group_work(&self, settled: u64) -> Option<GroupWork> {
        let registry = self.inner.registry();
        let map = registry.maps.get(&self.inner.config.datacenter).filter(|_| self.is_leader())?;
        let node = |node: &MapNode| GroupNode {
            node: node.id,
            rack: node.addresses.info.rack.clone(),
            standing: standing(node.state),
        };
        let nodes: Vec<GroupNode> = map.nodes.iter().map(node).collect();
        let current = GroupPlan::from(&map.groups);
        let is_lost = |node: &GroupNode| node.standing == GroupStanding::Lost && current.has_vote(node.node);
        let names_lost = nodes.iter().any(is_lost);
        let next = if map.version == settled { None } else { meridian_topology::plan_groups(&current, &nodes) };
        Some(GroupWork {
            version: map.version,
            next,
            names_lost,
            has_done: map.nodes.iter().any(|node| is_done(&registry, map, node)),
            current,
        })
    }

    /// Commits the next plan, unless the map has changed since `version`.
    ///
    /// # Errors
    /// The errors of any control command. After an error, the change is planned again.
    pub async fn set_groups(&self, version: u64, plan: GroupPlan) -> Result<(), ControlError> {
        tracing::info!(voters = ?plan.control, "changing the members of the raft groups");
        self.inner.commit_repair(Command::SetGroups { version, groups: plan.into() }).await
    }

    /// Removes the leaving nodes that are no longer needed. Call this only when the raft groups have their planned
    /// members.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn remove_done(&self) -> Result<(), ControlError> {
        let registry = self.inner.registry();
        let Some(map) = registry.maps.get(&self.inner.config.datacenter) else { return Ok(()) };
        for node in map.nodes.iter().filter(|node| is_done(&registry, map, node)) {
            tracing::info!(node = %node.addresses.info.name, "removing a node that is no longer needed");
            self.inner.commit_repair(Command::SetNodeState { node: node.id, state: NodeState::Removed }).await?;
        }
        Ok(())
    }
}

impl Registry {
    /// The replica codes of the volumes that have files. A dropped volume keeps only its record.
    pub(crate) fn codes_in_use(&self) -> BTreeSet<ReplicaCode> {
        self.volumes.iter().filter(|volume| volume.state != VolumeState::Dropped).map(|volume| volume.code).collect()
    }
}

/// Whether a node is no longer needed. This can be true only for a leaving node, or for a lost node that is still
/// registered.
fn is_done(registry: &Registry, map: &DatacenterMap, node: &MapNode) -> bool {
    let is_ending = match node.state {
        NodeState::Leaving => true,
        NodeState::Removed => registry.nodes.iter().any(|record| record.id == node.id),
        NodeState::Joining | NodeState::Member => false,
    };
    is_ending && !map.groups.has_vote(node.id) && !registry.needs(node.id)
}
