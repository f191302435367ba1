//! The configuration of the control group on one node.

use meridian_raft::GroupMembers;
use meridian_types::{DatacenterId, DatacenterName, FeatureLevel, NodeId};

use crate::placement::codes::ConfiguredCode;
use crate::placement::liveness::Liveness;
use crate::repair::MissingLimits;
use crate::state::cluster_map::DatacenterMap;
use crate::state::rebuild::Renewal;
use crate::state::records::NodeInfo;
use crate::state::registry::Registry;

/// How this node takes part in its control group.
#[derive(Debug, Clone)]
pub struct ControlConfig {
    pub datacenter: DatacenterId,
    /// Used in error messages, such as "110 needs a second rack in dc-a" for the replica code 110.
    pub datacenter_name: DatacenterName,
    pub node: NodeId,
    /// The voters of the control group, and the other nodes of the datacenter as learners.
    pub members: GroupMembers,
    pub node_info: NodeInfo,
    /// The address of this node's gossip port.
    pub gossip: String,
    /// The boot counter from the node's identity file. It is incremented each time the node starts.
    pub boot_counter: u64,
    /// The cluster's number of partitions, without the catalog (the partition that stores buckets and users).
    pub partitions: u16,
    /// The liveness of the nodes according to gossip.
    pub liveness: Liveness,
    /// The other datacenters of the cluster at startup, in any order. `Control::set_datacenters` changes the list.
    pub mirrors_to: Vec<DatacenterId>,
    /// The cluster's default replica code. Volumes with this code are created when the node starts.
    pub code: ConfiguredCode,
    /// Set if this datacenter's disks were lost or restored from an older copy (rollback-detected).
    pub renewal: Option<Renewal>,
    pub missing: MissingLimits,
    /// This datacenter's nodes and raft groups according to the configuration. Used until a cluster map is committed.
    pub first_map: Option<DatacenterMap>,
    /// The longest that `start` waits for a leader.
    pub join_wait_ms_max: u64,
    /// The longest that a command waits for its outcome.
    pub wait_ms_max: u64,
}

impl ControlConfig {
    /// The feature level that all nodes of this datacenter currently understand.
    pub(crate) fn understood_level(&self, registry: &Registry) -> FeatureLevel {
        let nodes = registry.expected_nodes(self.datacenter, &self.members);
        FeatureLevel::in_force(nodes.into_iter().map(|node| self.liveness.feature_level(node)))
    }
}
