//! The nodes and datacenters of the cluster, and changes of the cluster map. Some changes are requested by an operator.
//! Others are made by the leader of the control group.
//!
//! The leader commits three kinds of change: the first map, which comes from the configuration; the planned members of
//! the raft groups; and the removal of nodes that are no longer needed. `cluster_map` defines the effect of each change
//! on the map.
//!
//! Invariant: only nodes that have joined and are not leaving are chosen as voters.

use meridian_boxed::boxed;
use meridian_raft::{GroupMembers, MemberChange};
use meridian_store::GroupId;
use meridian_topology::{
    GroupNode, GroupPlan, GroupStanding, PARTITION_REPLICAS_MAX, check_fit, partition_replicas_count, plan_groups,
    plan_splits,
};
use meridian_types::{DatacenterId, LayoutRecord, LayoutRule, NodeId, Planted, ReplicaCode, Scope};

use super::Control;
use crate::placement::datacenters::KnownDatacenters;
use crate::state::cluster_map::{DatacenterMap, MapNode, NodeAddresses, NodeState};
use crate::state::command::{Command, Refusal, Response};
use crate::state::error::{ControlError, unexpected_response};
use crate::state::records::{NodeRecord, PeerRecord, VolumeState};
use crate::state::registry::Registry;

impl Control {
    /// Whether the control group has a leader, as far as this node knows.
    pub fn is_led(&self) -> bool {
        self.inner.proposing.is_led()
    }

    /// The locally applied maps that are newer than the `known` versions.
    pub fn newer_maps(&self, known: impl Fn(DatacenterId) -> u64) -> Vec<DatacenterMap> {
        let registry = self.inner.proposing.registry();
        registry.maps.values().filter(|map| map.version > known(map.datacenter)).cloned().collect()
    }

    /// The state of a node in this datacenter's cluster map; `None` without a map.
    pub fn node_state(&self, node: NodeId) -> Option<NodeState> {
        self.inner.proposing.registry().state_of(self.inner.config.datacenter, node)
    }

    /// The map of this datacenter; `None` until all its nodes have registered.
    pub fn map(&self) -> Option<DatacenterMap> {
        self.inner.proposing.registry().maps.get(&self.inner.config.datacenter).cloned()
    }

    /// The version of a datacenter's map that this node has applied; 0 for none.
    pub fn map_version(&self, datacenter: DatacenterId) -> u64 {
        self.inner.proposing.registry().maps.get(&datacenter).map_or(0, |map| map.version)
    }

    /// Stores a map that another datacenter has sent, if that map is newer than the stored version.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn learn_map(&self, map: DatacenterMap) -> Result<(), ControlError> {
        let registry = self.inner.proposing.registry();
        let known = registry.maps.get(&map.datacenter).map_or(0, |known| known.version);
        if known >= map.version || !self.is_in_cluster(map.datacenter) {
            // Ignoring the map is safe, because its datacenter sends it again.
            return Ok(());
        }
        self.inner.proposing.commit_repair(Command::LearnMap(map)).await
    }

    /// Adds a node and returns its id. The node may be started after this call.
    ///
    /// # Errors
    /// `NameTaken`; `Unavailable` while the datacenter has no map; and the errors of any control command.
    pub async fn add_node(&self, addresses: NodeAddresses) -> Result<NodeId, ControlError> {
        let name = addresses.info.name.clone();
        self.check_map()?;
        self.mirroring().claim_mirrors().await?;
        match self.inner.proposing.propose(Command::AddNode(addresses)).await? {
            Response::NodeAdded(node) => Ok(node),
            Response::Refused(Refusal::NameTaken) => Err(ControlError::NameTaken { name }),
            other => Err(unexpected_response(other)),
        }
    }

    /// Whether all codes that an operator has named can still be met if `node` is removed, and another one is perhaps
    /// added in `successor_rack`.
    ///
    /// # Errors
    /// `Placement` says what is missing.
    pub fn check_without(&self, node: NodeId, successor_rack: Option<&str>) -> Result<(), ControlError> {
        let registry = self.inner.proposing.registry();
        let (datacenter, name) = (self.inner.config.datacenter, &self.inner.config.datacenter_name);
        let map = registry.maps.get(&datacenter);
        let staying = map
            .into_iter()
            .flat_map(|map| &map.nodes)
            .filter(|other| other.id != node && matches!(other.state, NodeState::Joining | NodeState::Member));
        let racks: Vec<&str> = staying.map(|node| node.addresses.info.rack.as_str()).chain(successor_rack).collect();
        let codes = self.codes();
        let standard = codes.standard().named().unwrap_or_default();
        for code in registry.codes_in_use(|record| codes.named_part(record)).into_iter().chain([standard]) {
            check_fit(code, (datacenter, name), racks.iter().copied())?;
        }
        Ok(())
    }

    /// Marks a node as leaving, or as a member again if `leaves` is false. The node leaves once its data has moved.
    ///
    /// # Errors
    /// `NoSuchNode`, and the errors of any control command. The call is safe to retry after any error.
    pub async fn leave(&self, node: NodeId, leaves: bool) -> Result<(), ControlError> {
        self.check_map()?;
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
        self.check_map()?;
        self.inner.proposing.commit_repair(Command::SetNodeState { node, state: NodeState::Removed }).await
    }

    /// Changes the control group's members to match the committed plan. Call it after `start` and after each change of
    /// the plan. The call is idempotent. `Meta::apply_plan` does this for the other groups.
    pub fn apply_plan(&self, plan: &GroupPlan) {
        self.inner.proposing.group().change_members(GroupMembers::of_control(plan));
    }

    /// The membership change that is in progress, if this node leads the control group.
    pub fn group_progress(&self) -> Option<MemberChange> {
        self.inner.proposing.group().member_change()
    }

    /// Whether the control group has the members of the plan, as its leader reports.
    #[boxed]
    pub async fn has_reached(&self, plan: &GroupPlan) -> bool {
        self.inner.host.has_members(GroupId::CONTROL, &GroupMembers::of_control(plan)).await
    }

    /// Sets whether a node is draining. A draining node gets no new volumes or mirrors, and its data is moved.
    ///
    /// # Errors
    /// `NoSuchNode`, and the errors that any command can return. A retry is always safe.
    pub async fn drain(&self, node: NodeId, draining: bool) -> Result<NodeRecord, ControlError> {
        match self.inner.proposing.propose(Command::DrainNode { node, draining }).await? {
            Response::Node(record) => Ok(record),
            Response::Refused(Refusal::NoSuchNode(node)) => Err(ControlError::NoSuchNode { node }),
            other => Err(unexpected_response(other)),
        }
    }

    pub fn nodes(&self) -> Vec<NodeRecord> {
        self.inner.proposing.registry().nodes.clone()
    }

    /// Records a peer datacenter's boot counter. Refuses a lower counter, unless the peer has begun a new incarnation
    /// (rollback-detected). The same counter may be registered again, because a peer sends it on every connection.
    ///
    /// # Errors
    /// `PeerWentBack`: the peer must not be served.
    pub async fn register_peer(&self, peer: PeerRecord) -> Result<PeerRecord, ControlError> {
        let (datacenter, boot_counter) = (peer.datacenter, peer.boot_counter);
        if self.inner.proposing.registry().peers.contains(&peer) {
            return Ok(peer);
        }
        match self.inner.proposing.propose(Command::RegisterPeer(peer)).await? {
            Response::PeerRegistered(peer) => Ok(peer),
            Response::Refused(Refusal::PeerWentBack { registered }) => {
                Err(ControlError::PeerWentBack { datacenter, registered, given: boot_counter })
            }
            other => Err(unexpected_response(other)),
        }
    }

    /// The peer datacenters as they last described themselves.
    pub fn peers(&self) -> Vec<PeerRecord> {
        self.inner.proposing.registry().peers.clone()
    }

    /// Replaces the datacenters of the cluster.
    pub fn set_datacenters(&self, known: KnownDatacenters) {
        self.inner.placement.set_datacenters(known);
        self.inner.wake.notify_one(); // open volumes may have the wrong mirrors now
    }

    /// Whether `datacenter` is part of the cluster. The local datacenter counts, and so does a datacenter that is
    /// joining or leaving.
    pub fn is_in_cluster(&self, datacenter: DatacenterId) -> bool {
        self.inner.placement.datacenters().all.contains(&datacenter)
    }

    pub fn has_other_datacenters(&self) -> bool {
        self.inner.placement.datacenters().all.iter().any(|id| *id != self.inner.config.datacenter)
    }

    fn check_map(&self) -> Result<(), ControlError> {
        let registry = self.inner.proposing.registry();
        if registry.maps.contains_key(&self.inner.config.datacenter) {
            return Ok(());
        }
        let reason = "the datacenter has no cluster map yet; start each of its nodes once";
        Err(ControlError::Unavailable { reason: reason.to_owned() })
    }

    /// The pending work for the raft groups; `None` unless this node leads the control group. `settled` is what an
    /// earlier call has planned no change for. If that is still the input, planning is skipped.
    pub fn group_work(&self, settled: Option<&GroupInput>, groups_min: u16) -> Option<GroupWork> {
        let registry = self.inner.proposing.registry();
        let map = registry.maps.get(&self.inner.config.datacenter).filter(|_| self.is_leader())?;
        let node = |node: &MapNode| GroupNode {
            node: node.id,
            rack: node.addresses.info.rack.clone(),
            standing: match standing(node.state) {
                GroupStanding::Member | GroupStanding::Leaving if self.inner.placement.is_away(node.id) => {
                    GroupStanding::Away
                }
                other => other,
            },
        };
        let nodes: Vec<GroupNode> = map.nodes.iter().map(node).collect();
        let input = GroupInput { version: map.version, nodes, survives_two: self.survives_two(&registry) };
        let current = map.groups.clone();
        let is_lost = |node: &GroupNode| node.standing >= GroupStanding::Away && current.has_vote(node.node);
        let next = || {
            plan_groups(&current, &input.nodes, input.survives_two)
                .or_else(|| plan_splits(&current, &input.nodes, groups_min))
        };
        Some(GroupWork {
            next: if settled == Some(&input) { None } else { next() },
            names_lost: input.nodes.iter().any(is_lost),
            has_done: map.nodes.iter().any(|node| is_done(&registry, map, node)),
            input,
            current,
        })
    }

    /// Whether a volume here must survive the loss of two nodes, now or after its conversion.
    fn survives_two(&self, registry: &Registry) -> bool {
        let is_strong_code = |code: ReplicaCode| code.other_racks() + code.same_rack() >= 2;
        // With five nodes or more, the default ratio has two parity segments or more.
        let is_strong_rule = |rule: &LayoutRule| {
            rule.remote.is_none() && rule.scope != Scope::Across && rule.ratio.is_none_or(|it| it.parity() >= 2)
        };
        let is_strong_layout = |record: &LayoutRecord| {
            record.coded().any(|(it, coding)| !it.layout.id.is_shared() && coding.ratio.parity() >= 2)
        };
        let classes = self.inner.placement.classes().unwrap_or_default();
        registry.nodes.len() >= PARTITION_REPLICAS_MAX
            && !Planted::MetadataStaysAsItIs.is_enabled()
            && (is_strong_code(self.default_code())
                || classes.0.iter().filter_map(|class| class.settings.code).any(is_strong_code)
                || classes.0.iter().flat_map(|class| &class.settings.layouts).any(is_strong_rule)
                || registry.layouts.values().any(|record| is_strong_layout(record))
                || registry.volumes.iter().any(|it| {
                    it.state != VolumeState::Dropped
                        && is_strong_code(it.code.at_least(it.least_code.unwrap_or_default()))
                }))
    }

    /// How many replicas each partition needs, so that it survives what the data survives.
    pub fn partition_replicas_wanted(&self) -> usize {
        let registry = self.inner.proposing.registry();
        let nodes = registry.maps.get(&self.inner.config.datacenter).into_iter().flat_map(|map| &map.nodes);
        let members = nodes.filter(|node| node.state == NodeState::Member).count();
        partition_replicas_count(members, self.survives_two(&registry))
    }

    /// Whether a node is being added or replaced.
    pub fn are_members_changing(&self) -> bool {
        let registry = self.inner.proposing.registry();
        let mut mapped = registry.maps.get(&self.inner.config.datacenter).into_iter().flat_map(|map| &map.nodes);
        mapped.any(|node| node.state == NodeState::Joining)
            || registry.nodes.iter().any(|node| registry.lost_nodes.contains(&node.id))
    }

    /// Commits the next plan, unless the map has changed since `version`.
    ///
    /// # Errors
    /// The errors of any control command. After an error, the change is planned again.
    pub async fn set_groups(&self, version: u64, plan: GroupPlan) -> Result<(), ControlError> {
        tracing::info!(voters = ?plan.control, groups = plan.partitions.len(), "changing the plan of the raft groups");
        self.inner.proposing.commit_repair(Command::SetGroups { version, groups: plan }).await
    }

    /// Removes the leaving nodes that are no longer needed. Call this only when the raft groups have their planned
    /// members.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn remove_done(&self) -> Result<(), ControlError> {
        let registry = self.inner.proposing.registry();
        let Some(map) = registry.maps.get(&self.inner.config.datacenter) else { return Ok(()) };
        for node in map.nodes.iter().filter(|node| is_done(&registry, map, node)) {
            tracing::info!(node = %node.addresses.info.name, "removing a node that is no longer needed");
            self.inner
                .proposing
                .commit_repair(Command::SetNodeState { node: node.id, state: NodeState::Removed })
                .await?;
        }
        Ok(())
    }
}

/// What a plan of the raft groups depends on.
#[derive(Debug, PartialEq, Eq)]
pub struct GroupInput {
    /// The version of the cluster map.
    pub version: u64,
    nodes: Vec<GroupNode>,
    survives_two: bool,
}

/// What the leader of the control group has to do for the raft groups.
#[derive(Debug)]
pub struct GroupWork {
    pub input: GroupInput,
    pub current: GroupPlan,
    /// The next plan to commit; `None` if no change is needed.
    pub next: Option<GroupPlan>,
    /// The current plan has a voter that is lost or away, so the groups may never complete that plan.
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
