//! The datacenters of the cluster and their nodes, as this node knows them. This information has two sources. The
//! catalog, a partition that holds cluster-wide data, has rows that describe the datacenters. In addition, each
//! datacenter has a cluster map, which lists its nodes and the members of its raft groups. The map is committed in the
//! datacenter's control group, the raft group that stores its topology. Until those rows and maps exist, the
//! information comes from `node.toml`.
//!
//! `node.toml` remains authoritative for two kinds of addresses: this node's own addresses, and the addresses of the
//! other nodes that the file lists. This allows the file to give the address of a proxy for another node. The committed
//! maps do not contain proxies.
//!
//! Invariants: a map is replaced only by a newer one; a datacenter that was forgotten does not come back; this node is
//! always among the nodes of its datacenter.

use std::collections::{BTreeMap, BTreeSet};

use meridian_control::{
    ControlError, DatacenterMap, MAP_VERSIONS_SKIPPED, MapNode, NodeAddresses, NodeInfo, NodeState, cluster_maps,
};
use meridian_index::{DatacenterNode, DatacenterRow, DatacenterState, Joined, merge_datacenter, queries};
use meridian_store::{GroupId, Store};
use meridian_topology::{Group, GroupPlan};
use meridian_types::{DatacenterId, NodeId};
use meridian_wire::Peer;
use meridian_wire::tls::server_name;

use crate::config::address::{Address, AddressError};
use crate::config::{Datacenter, Member, NodeConfig};
use crate::introduction::KnownCluster;

/// The committed cluster maps, combined with the configuration in `node.toml`.
#[derive(Debug, Clone)]
pub struct ClusterMap {
    own: DatacenterId,
    node: Member,
    /// All datacenters as `node.toml` names them, the local one first.
    configured: Vec<Datacenter>,
    partitions: u16,
    /// Whether this node was added to a running datacenter. The initial members are the nodes that created the
    /// datacenter's raft groups. An added node is not an initial member, although its `node.toml` lists it together
    /// with the initial members.
    joins: bool,
    maps: BTreeMap<DatacenterId, DatacenterMap>,
    /// The catalog's row for each datacenter. A datacenter without a row counts as a member.
    rows: BTreeMap<DatacenterId, DatacenterRow>,
}

impl ClusterMap {
    /// Builds the map from the configuration and from the rows of the control group and the catalog on this node's
    /// disk.
    ///
    /// # Errors
    /// When the rows can't be read.
    pub fn load(config: &NodeConfig, store: &Store) -> Result<Self, ControlError> {
        let maps = cluster_maps(&store.view(GroupId::CONTROL))?;

        // These are the catalog's rows as they were when the node last stopped. Later changes arrive through
        // `learn_datacenters`.
        let rows = queries::datacenters(&store.view(GroupId::CATALOG)).unwrap_or_else(|error| {
            tracing::error!(%error, "the rows of the datacenters can't be read; the configured ones are used");
            Vec::new()
        });
        let rows = rows.into_iter().map(|row| (row.id, row)).collect();
        let mut map = Self { maps, rows, ..Self::configured(config) };
        map.learn_cluster(KnownCluster::load(&config.data));
        Ok(map)
    }

    /// Merges what another node knows. Returns whether anything changed.
    pub fn learn_cluster(&mut self, known: KnownCluster) -> bool {
        self.learn_datacenters(known.rows) | self.learn(known.maps)
    }

    pub fn known_cluster(&self) -> KnownCluster {
        KnownCluster { rows: self.rows.values().cloned().collect(), maps: self.maps.values().cloned().collect() }
    }

    /// Whether the cluster has ever had a datacenter, or this datacenter a node, that `node.toml` does not name.
    pub fn has_grown(&self) -> bool {
        let is_named = |node: &MapNode| self.configured[0].nodes.iter().any(|named| named.id == node.id);
        self.own().is_some_and(|own| !own.nodes.iter().all(is_named))
            || self.rows.keys().any(|id| self.configured.iter().all(|named| named.id != *id))
    }

    /// The map as `node.toml` has it.
    pub fn configured(config: &NodeConfig) -> Self {
        let configured = std::iter::once(&config.datacenter).chain(&config.others).cloned().collect();
        let (own, node, partitions) = (config.datacenter.id, config.member.clone(), config.partitions);
        Self { own, node, configured, partitions, joins: config.joins, maps: BTreeMap::new(), rows: BTreeMap::new() }
    }

    /// Merges datacenter rows from the catalog into the known rows. Returns whether anything changed.
    pub fn learn_datacenters(&mut self, rows: impl IntoIterator<Item = DatacenterRow>) -> bool {
        let mut is_new = false;
        for row in rows {
            let merged = merge_datacenter(self.rows.get(&row.id), &row);
            is_new |= self.rows.insert(row.id, merged.clone()) != Some(merged);
        }
        is_new
    }

    /// The state of another datacenter.
    pub fn state_of(&self, datacenter: DatacenterId) -> DatacenterState {
        self.rows.get(&datacenter).map_or(DatacenterState::Member, |row| row.state)
    }

    /// The datacenters, also former ones, that have joined in this way.
    pub fn joined(&self, how: Joined) -> BTreeSet<DatacenterId> {
        let all = self.configured.iter().map(|it| it.id).chain(self.rows.keys().copied());
        all.filter(|id| self.rows.get(id).map_or(Joined::AtStart, |row| row.joined) == how).collect()
    }

    /// How many datacenters have left, are leaving or were lost.
    pub fn departed(&self) -> u8 {
        let is_present = |row: &&DatacenterRow| matches!(row.state, DatacenterState::Joining | DatacenterState::Member);
        u8::try_from(self.rows.values().filter(|row| !is_present(row)).count()).unwrap_or(u8::MAX)
    }

    /// Adopts each map that is newer than the known map of its datacenter. Returns whether any map was adopted.
    pub fn learn(&mut self, maps: impl IntoIterator<Item = DatacenterMap>) -> bool {
        let mut is_new = false;
        for map in maps {
            if self.maps.get(&map.datacenter).is_none_or(|known| known.version < map.version) {
                self.maps.insert(map.datacenter, map);
                is_new = true;
            }
        }
        is_new
    }

    /// The version of the known map of a datacenter; 0 if none is known.
    pub fn version(&self, datacenter: DatacenterId) -> u64 {
        self.maps.get(&datacenter).map_or(0, |map| map.version)
    }

    /// The map of this datacenter, if one is known.
    pub fn own(&self) -> Option<&DatacenterMap> {
        self.maps.get(&self.own)
    }

    /// Whether this datacenter has a committed map.
    pub fn is_committed(&self) -> bool {
        self.maps.contains_key(&self.own)
    }

    /// All datacenters with their current nodes, the local one first. Forgotten datacenters are omitted. The local
    /// datacenter is included even if it was forgotten. A forgotten datacenter learns of its removal from the other
    /// datacenters.
    pub fn datacenters(&self) -> Vec<Datacenter> {
        let (own, others) = self.configured.split_first().expect("the own datacenter is configured");
        let is_configured = |row: &&DatacenterRow| self.configured.iter().any(|known| known.id == row.id);
        let added = self.rows.values().filter(|row| !is_configured(row)).filter_map(first_nodes);
        let others = others.iter().cloned().chain(added).filter(|other| self.state_of(other.id).takes_part());
        std::iter::once(own.clone()).chain(others).map(|datacenter| self.merged(&datacenter)).collect()
    }

    fn merged(&self, configured: &Datacenter) -> Datacenter {
        let Some(map) = self.maps.get(&configured.id) else { return configured.clone() };
        let is_own = configured.id == self.own;
        let mut nodes = Vec::new();
        for node in map.present() {
            let named = |member: &&Member| member.id == node.id && member.name == node.addresses.info.name;
            match configured.nodes.iter().find(named) {
                Some(member) => nodes.push(Member { rack: node.addresses.info.rack.clone(), ..member.clone() }),
                None => match member(node, is_own) {
                    Ok(member) => nodes.push(member),
                    Err(error) => tracing::error!(node = %node.addresses.info.name, %error, "invalid node address"),
                },
            }
        }
        if is_own && !nodes.iter().any(|node| node.id == self.node.id) {
            // This node was removed from the map. Keep the node in the list. The node learns of its removal when it
            // tries to register with the control group.
            nodes.push(self.node.clone());
        }
        Datacenter { nodes, ..configured.clone() }
    }

    /// Updates `config` with the current nodes.
    pub fn apply_to(&self, config: &mut NodeConfig) {
        let mut datacenters = self.datacenters().into_iter();
        config.datacenter = datacenters.next().expect("the own datacenter is configured");
        config.others = datacenters.collect();
    }

    /// The members of the raft groups of this datacenter.
    pub fn groups(&self) -> GroupPlan {
        match self.maps.get(&self.own) {
            Some(map) => map.groups.clone(),
            None => self.first_plan(&self.initial_members()),
        }
    }

    /// All first nodes must compute the same plan. They may differ in `cluster.groups`, so only splits reach that.
    fn first_plan(&self, datacenter: &Datacenter) -> GroupPlan {
        GroupPlan::first(&datacenter.members(), self.partitions, 1)
    }

    /// The groups of the partitions of another datacenter.
    pub fn partitions_of(&self, datacenter: &Datacenter) -> Vec<Group> {
        match self.maps.get(&datacenter.id) {
            Some(map) => map.groups.partitions.clone(),
            None => self.first_plan(datacenter).partitions,
        }
    }

    /// The nodes whose disks may hold state: all nodes that have started at least once.
    pub fn started(&self) -> BTreeSet<NodeId> {
        match self.maps.get(&self.own) {
            Some(map) => map.present().filter(|node| node.state != NodeState::Joining).map(|node| node.id).collect(),
            None => self.initial_members().nodes.iter().map(|node| node.id).collect(),
        }
    }

    /// The local datacenter as configured. If this node was added later, the result omits this node.
    fn initial_members(&self) -> Datacenter {
        let mut datacenter = self.configured[0].clone();
        datacenter.nodes.retain(|node| !self.joins || node.id != self.node.id);
        datacenter
    }

    /// The map that this datacenter's control group commits if it has no map yet. Normally the map is built from the
    /// configuration. A datacenter that has lost all disks creates its raft groups again, and instead reuses its last
    /// map, which the other datacenters still have. The reused map gets a version above every version that the other
    /// datacenters may have received. Returns `None` for a node that was added later and knows no map.
    pub fn first(&self) -> Option<DatacenterMap> {
        let again = self.own().map(|map| DatacenterMap { version: map.version + MAP_VERSIONS_SKIPPED, ..map.clone() });
        again.or_else(|| self.configured_map())
    }

    fn configured_map(&self) -> Option<DatacenterMap> {
        let node = |member: &Member| MapNode {
            id: member.id,
            state: NodeState::Member,
            addresses: NodeAddresses {
                info: node_info(member),
                gossip: member.gossip.to_string(),
                grpc_outside: member.grpc.to_string(),
                bulk_outside: member.bulk.to_string(),
            },
        };
        let initial_members = self.initial_members();
        let mut nodes: Vec<MapNode> = initial_members.nodes.iter().map(node).collect();
        nodes.sort_by_key(|node| node.id);
        let groups = self.first_plan(&initial_members);
        (!self.joins).then_some(DatacenterMap { datacenter: self.own, version: 1, nodes, groups })
    }

    /// The names in the certificates of removed nodes.
    pub fn removed_certificates(&self) -> Vec<String> {
        self.certificates_of(|_, node| node.state == NodeState::Removed, |_| false)
    }

    /// The names in the certificates of all nodes of other datacenters that are lost or forgotten.
    pub fn forgotten_certificates(&self) -> Vec<String> {
        let is_forgotten = |id: DatacenterId| !self.state_of(id).is_accepted() && id != self.own;
        self.certificates_of(|id, _| is_forgotten(id), is_forgotten)
    }

    /// The certificate names of two sets of nodes. `is_node_meant` selects nodes from the cluster maps.
    /// `is_datacenter_meant` selects datacenters, and all initial nodes of those datacenters are included.
    fn certificates_of(
        &self,
        is_node_meant: impl Fn(DatacenterId, &MapNode) -> bool,
        is_datacenter_meant: impl Fn(DatacenterId) -> bool,
    ) -> Vec<String> {
        let added = self.rows.values().filter_map(first_nodes);
        let all = self.configured.iter().cloned().chain(added);
        let found = all.flat_map(|datacenter| {
            let nodes = self.maps.get(&datacenter.id).into_iter().flat_map(|map| &map.nodes);
            let nodes = nodes.filter(|node| is_node_meant(datacenter.id, node));
            let nodes = nodes.map(|node| node.addresses.info.name.clone());
            let first = datacenter.nodes.iter().filter(|_| is_datacenter_meant(datacenter.id));
            let first = first.map(|node| node.name.clone());
            nodes.chain(first).map(|node| server_name(&node, &datacenter.name)).collect::<Vec<_>>()
        });
        found.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The names in the certificates of all current nodes of the datacenters that `accepted` returns.
    pub fn certificates(&self) -> Vec<(Peer, String)> {
        let of = |datacenter: Datacenter| {
            let (id, name) = (datacenter.id, datacenter.name);
            let named = move |node: Member| (Peer { datacenter: id, node: node.id }, server_name(&node.name, &name));
            datacenter.nodes.into_iter().map(named)
        };
        self.accepted().into_iter().flat_map(of).collect()
    }

    /// The datacenters whose nodes may call this node and receive secrets, the local one first. Lost and forgotten
    /// datacenters are excluded, because third parties may have their disks.
    pub fn accepted(&self) -> Vec<Datacenter> {
        let is_accepted = |other: &Datacenter| other.id == self.own || self.state_of(other.id).is_accepted();
        self.datacenters().into_iter().filter(is_accepted).collect()
    }
}

/// Converts a datacenter's row in the catalog. The row lists only the nodes that the datacenter started with.
fn first_nodes(row: &DatacenterRow) -> Option<Datacenter> {
    let node = |node: &DatacenterNode| -> Result<Member, AddressError> {
        Ok(Member {
            id: node.id,
            name: node.name.clone(),
            rack: node.rack.clone(),
            s3: node.s3.parse()?,
            rest: node.rest.parse()?,
            grpc: node.grpc.parse()?,
            bulk: node.bulk.parse()?,
            gossip: node.gossip.parse()?,
        })
    };
    match row.nodes.iter().map(node).collect::<Result<Vec<_>, _>>() {
        Ok(nodes) if nodes.is_empty() => None,
        Ok(nodes) => Some(Datacenter { id: row.id, name: row.name.clone(), nodes }),
        Err(error) => {
            tracing::error!(datacenter = %row.name, %error, "the row of a datacenter has an invalid address");
            None
        }
    }
}

/// The information with which a node registers itself.
pub fn node_info(member: &Member) -> NodeInfo {
    NodeInfo {
        name: member.name.clone(),
        rack: member.rack.clone(),
        s3: member.s3.or_host_of(&member.grpc).to_string(),
        rest: member.rest.or_host_of(&member.grpc).to_string(),
        grpc: member.grpc.to_string(),
        bulk: member.bulk.to_string(),
    }
}

/// Converts a node of the map to a `Member`. If `is_inside` is true, the result has the addresses for calls within the
/// node's datacenter. Otherwise it has the addresses for calls from other datacenters.
fn member(node: &MapNode, is_inside: bool) -> Result<Member, AddressError> {
    let NodeAddresses { info, gossip, grpc_outside, bulk_outside } = &node.addresses;
    let (grpc, bulk) = if is_inside { (&info.grpc, &info.bulk) } else { (grpc_outside, bulk_outside) };
    let address = |text: &String| text.parse::<Address>();
    Ok(Member {
        id: node.id,
        name: info.name.clone(),
        rack: info.rack.clone(),
        s3: address(&info.s3)?,
        rest: address(&info.rest)?,
        grpc: address(grpc)?,
        bulk: address(bulk)?,
        gossip: address(gossip)?,
    })
}

#[cfg(test)]
mod tests;
