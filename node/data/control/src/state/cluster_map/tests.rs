//! Tests how the cluster map (a datacenter's nodes and the members of its raft groups) changes when nodes join and
//! leave. The state machine runs on an in-memory store.

use std::collections::BTreeSet;

use meridian_index::Machine;
use meridian_index::kv::MemoryKv;
use meridian_raft::GroupMembers;
use meridian_types::{RequestId, Timestamp};

use super::*;
use crate::state::registry::Registry;
use crate::{Command, ControlMachine, VolumeRecord};

struct Group(MemoryKv);

fn datacenter(id: u8) -> DatacenterId {
    DatacenterId::new(id).unwrap()
}

fn addresses(name: &str) -> NodeAddresses {
    let address = || "h:9000".to_owned();
    let name = name.parse().unwrap();
    let info =
        NodeInfo { name, rack: "r1".to_owned(), s3: address(), rest: address(), grpc: address(), bulk: address() };
    NodeAddresses { info, gossip: address(), grpc_outside: address(), bulk_outside: address() }
}

fn first(nodes: u32) -> DatacenterMap {
    let node = |id: u32| MapNode { id: NodeId(id), state: NodeState::Member, addresses: addresses(&format!("a-{id}")) };
    let control: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
    let partition = meridian_topology::Group {
        partitions: 0..16,
        replicas: control.clone(),
        leader: NodeId(1),
        is_splitting: false,
    };
    let groups = GroupPlan { control, learners: Vec::new(), partitions: vec![partition] };
    DatacenterMap { datacenter: datacenter(3), version: 1, nodes: (1..=nodes).map(node).collect(), groups }
}

impl Group {
    /// Datacenter 3 with nodes 1, 2 and 3 and their map.
    fn new() -> Self {
        let mut group = Self(MemoryKv::new());
        (1..=3).for_each(|node| assert!(matches!(group.register(node), Response::NodeRegistered { .. })));
        assert_eq!(group.apply(Command::AddNode(addresses("a-4"))), Response::Refused(Refusal::NoMap));
        assert_eq!(group.apply(Command::LearnMap(first(3))), Response::RepairCommitted);
        group
    }

    fn register(&mut self, node: u32) -> Response {
        let info = addresses(&format!("a-{node}")).info;
        self.apply(Command::RegisterNode {
            node: NodeId(node),
            info,
            gossip: "h:9000".to_owned(),
            boot_counter: 1,
            session: RequestId([1; 16]),
        })
    }

    fn apply(&mut self, command: Command) -> Response {
        let mut view = Overlay::new(&self.0);
        let response = ControlMachine::new(datacenter(3)).apply(&mut view, &command.encode()).unwrap();
        let (writes, response) = (view.into_writes(), Response::decode(&response).unwrap());
        assert!(writes.is_empty() || !matches!(response, Response::Refused(_)), "a refused command wrote rows");
        self.0.apply(writes);
        response
    }

    fn set(&mut self, node: u32, state: NodeState) -> Response {
        self.apply(Command::SetNodeState { node: NodeId(node), state })
    }

    fn set_groups(&mut self, nodes: &[u32]) -> Response {
        let map = self.map();
        let control: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
        let partition = meridian_topology::Group {
            partitions: 0..16,
            replicas: control.clone(),
            leader: control[0],
            is_splitting: false,
        };
        let groups = GroupPlan { control, learners: Vec::new(), partitions: vec![partition] };
        self.apply(Command::SetGroups { version: map.version, groups })
    }

    fn registry(&self) -> Registry {
        Registry::load(&self.0).unwrap()
    }

    fn map(&self) -> DatacenterMap {
        self.registry().maps[&datacenter(3)].clone()
    }

    fn state(&self, node: u32) -> NodeState {
        self.map().node(NodeId(node)).unwrap().state
    }

    /// Registers a volume on node 1.
    fn volume(&mut self) -> VolumeRecord {
        let (code, created) = ("000".parse().unwrap(), Timestamp::from_raw(5));
        let (primary, secondaries, mirrors) = (NodeId(1), vec![], vec![]);
        match self.apply(Command::CreateVolume {
            code,
            primary,
            secondaries,
            mirrors,
            created,
            ttl_ms: None,
            is_default: false,
        }) {
            Response::Volume(record) => record,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_node_joins_when_it_registers_and_its_id_and_name_are_never_used_again() {
    let mut group = Group::new();
    assert_eq!(group.register(4), Response::Refused(Refusal::NoSuchNode(NodeId(4))), "node 4 was never added");
    for _ in 0..2 {
        assert_eq!(group.apply(Command::AddNode(addresses("a-4"))), Response::NodeAdded(NodeId(4)));
    }
    assert_eq!(group.state(4), NodeState::Joining);
    assert!(matches!(group.register(4), Response::NodeRegistered { .. }));
    assert_eq!(group.state(4), NodeState::Member);
    assert_eq!(group.apply(Command::AddNode(addresses("a-4"))), Response::Refused(Refusal::NameTaken));
    assert_eq!(group.apply(Command::LoseNode { node: NodeId(4) }), Response::RepairCommitted);
    assert_eq!(group.state(4), NodeState::Removed);
    assert_eq!(group.register(4), Response::Refused(Refusal::NodeRemoved));
    assert_eq!(group.apply(Command::AddNode(addresses("a-4"))), Response::Refused(Refusal::NameTaken));
    assert_eq!(group.apply(Command::AddNode(addresses("a-5"))), Response::NodeAdded(NodeId(5)));
}

#[test]
fn a_node_is_removed_only_when_nothing_needs_it() {
    let mut group = Group::new();
    group.volume();
    assert_eq!(group.set(1, NodeState::Removed), Response::Refused(Refusal::StalePlan), "node 1 is not leaving");
    assert_eq!(group.set(1, NodeState::Leaving), Response::RepairCommitted);
    assert!(group.registry().nodes[0].draining);
    assert_eq!(group.set(1, NodeState::Removed), Response::Refused(Refusal::StalePlan), "node 1 is still a voter");
    assert_eq!(group.set_groups(&[2, 3]), Response::RepairCommitted);
    assert_eq!(group.set(1, NodeState::Removed), Response::Refused(Refusal::StalePlan), "node 1 still has a volume");
    assert_eq!(group.set(1, NodeState::Member), Response::RepairCommitted);
    assert!(!group.registry().nodes[0].draining);

    assert_eq!(group.set(2, NodeState::Leaving), Response::RepairCommitted);
    assert_eq!(group.set_groups(&[1, 3]), Response::RepairCommitted);
    assert_eq!(group.set(2, NodeState::Removed), Response::RepairCommitted);
    assert_eq!(group.state(2), NodeState::Removed);
    assert!(group.registry().nodes.iter().all(|node| node.id != NodeId(2)));
    assert_eq!(group.register(2), Response::Refused(Refusal::NodeRemoved));
}

#[test]
fn a_group_change_based_on_an_outdated_map_is_refused() {
    let mut group = Group::new();
    let before = group.map();
    group.apply(Command::AddNode(addresses("a-4")));
    let groups = GroupPlan { control: vec![NodeId(1)], ..before.groups.clone() };
    let stale = Command::SetGroups { version: before.version, groups };
    assert_eq!(group.apply(stale), Response::Refused(Refusal::StalePlan));
    assert_eq!(group.map().groups, before.groups);
}

#[test]
fn the_map_of_another_datacenter_is_replaced_only_by_a_newer_version() {
    let mut group = Group::new();
    let of = |version| DatacenterMap { datacenter: datacenter(1), version, ..first(2) };
    for (version, known) in [(4, 4), (3, 4), (5, 5)] {
        assert_eq!(group.apply(Command::LearnMap(of(version))), Response::RepairCommitted);
        assert_eq!(group.registry().maps[&datacenter(1)].version, known);
    }
    let own = group.map();
    group.apply(Command::LearnMap(DatacenterMap { version: 99, ..first(1) }));
    assert_eq!(group.map(), own, "a received map must not replace the map of this datacenter");
}

#[test]
fn configured_nodes_are_expected_before_they_register() {
    let mut group = Group(MemoryKv::new());
    group.register(1);
    group.register(2);
    let configured = GroupMembers::from(BTreeSet::from([NodeId(1)])).with_learners([NodeId(2), NodeId(3)]);
    let expected = |group: &Group| group.registry().expected_nodes(datacenter(3), &configured).len();
    assert_eq!(expected(&group), 3, "the unregistered third node may have a lower feature level");
    group.apply(Command::LearnMap(first(2)));
    assert_eq!(expected(&group), 2, "the map must take precedence over the configuration");
}

#[test]
fn an_encoded_map_round_trips_and_corruption_is_detected() {
    let mut bytes = first(3).encode();
    assert_eq!(DatacenterMap::decode(&bytes).unwrap(), first(3));
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    assert!(DatacenterMap::decode(&bytes).is_err());
}

#[test]
fn all_addresses_follow_a_node_that_has_moved_except_those_of_a_proxy() {
    let mut group = Group::new();
    group.apply(Command::AddNode(NodeAddresses { bulk_outside: "proxy:1".to_owned(), ..addresses("a-4") }));
    let [grpc, bulk, gossip] = [2, 3, 4].map(|port| format!("new:{port}"));
    let info = NodeInfo { grpc: grpc.clone(), bulk, ..addresses("a-4").info };
    let moved = NodeAddresses {
        info: info.clone(),
        gossip: gossip.clone(),
        grpc_outside: grpc,
        bulk_outside: "proxy:1".to_owned(),
    };
    group.apply(Command::RegisterNode { node: NodeId(4), info, gossip, boot_counter: 1, session: RequestId([1; 16]) });
    assert_eq!(group.map().node(NodeId(4)).unwrap().addresses, moved);
}
