//! Tests of the cluster map when datacenters join or are forgotten while the node runs.

use meridian_index::ForgottenAt;
use meridian_types::{Incarnation, Stamp, Timestamp};

use super::*;

fn dc(id: u8) -> DatacenterId {
    DatacenterId::new(id).unwrap()
}

fn address(port: u16) -> Address {
    Address::new("127.0.0.1", port).unwrap()
}

fn datacenter(id: u8, name: &str) -> Datacenter {
    let port = 9000 + 100 * u16::from(id);
    let node = Member {
        id: NodeId(1),
        name: format!("{name}-1").parse().unwrap(),
        rack: "r1".to_owned(),
        s3: address(port),
        rest: address(port + 1),
        grpc: address(port + 2),
        bulk: address(port + 3),
        gossip: address(port + 4),
    };
    Datacenter { id: dc(id), name: name.parse().unwrap(), nodes: vec![node] }
}

/// The cluster map of the first node of dc-a. The node's configuration lists dc-a and dc-b.
fn map() -> ClusterMap {
    let (own, other) = (datacenter(1, "dc-a"), datacenter(2, "dc-b"));
    ClusterMap {
        own: own.id,
        node: own.nodes[0].clone(),
        configured: vec![own, other],
        partitions: 4,
        joins: false,
        maps: BTreeMap::new(),
        rows: BTreeMap::new(),
    }
}

fn row(id: u8, name: &str, state: DatacenterState, changed: u64) -> DatacenterRow {
    let text = |port: u16| format!("127.0.0.1:{port}");
    let node = DatacenterNode {
        id: NodeId(1),
        name: format!("{name}-1").parse().unwrap(),
        rack: "r1".to_owned(),
        s3: text(9900),
        rest: text(9901),
        grpc: text(9902),
        bulk: text(9903),
        gossip: text(9904),
    };
    let forgotten = (state == DatacenterState::Forgotten)
        .then(|| ForgottenAt { incarnation: Incarnation(0), ends: BTreeMap::new() });
    let (name, changed) = (name.parse().unwrap(), Stamp::new(Timestamp::from_raw(changed), dc(1)));
    DatacenterRow {
        id: dc(id),
        name,
        state,
        nodes: vec![node],
        forgotten,
        joined: meridian_index::Joined::Later,
        changed,
    }
}

fn names(map: &ClusterMap) -> Vec<String> {
    map.datacenters().into_iter().map(|datacenter| datacenter.name.to_string()).collect()
}

#[test]
fn a_datacenter_that_was_added_is_known_with_its_nodes_and_certificates() {
    let mut map = map();
    assert_eq!((names(&map), map.state_of(dc(2))), (vec!["dc-a".into(), "dc-b".into()], DatacenterState::Member));
    assert!(map.learn_datacenters([row(3, "dc-c", DatacenterState::Joining, 1)]));
    assert!(!map.learn_datacenters([row(3, "dc-c", DatacenterState::Joining, 1)]), "the same row counts as new");
    assert_eq!(
        (names(&map), map.state_of(dc(3))),
        (vec!["dc-a".into(), "dc-b".into(), "dc-c".into()], DatacenterState::Joining)
    );
    assert_eq!(map.datacenters()[2].nodes[0].grpc, address(9902));
    let certificates: Vec<String> = map.certificates().into_iter().map(|(_, name)| name).collect();
    assert_eq!(certificates.len(), 3);
    assert!(certificates[2].starts_with("dc-c-1.dc-c."), "{certificates:?}");
    assert!(map.learn_datacenters([row(3, "dc-c", DatacenterState::Member, 2)]));
    assert!(!map.learn_datacenters([row(3, "dc-c", DatacenterState::Joining, 1)]), "an older row counts as new");
    assert_eq!(map.state_of(dc(3)), DatacenterState::Member);
}

#[test]
fn a_lost_datacenter_stays_in_the_map_but_its_nodes_are_not_accepted() {
    let mut map = map();
    map.learn_datacenters([row(2, "dc-b", DatacenterState::Lost, 5)]);
    assert!(names(&map).contains(&"dc-b".to_owned()));
    assert!(map.accepted().iter().all(|datacenter| datacenter.id != dc(2)));
    assert!(map.certificates().iter().all(|(peer, _)| peer.datacenter != dc(2)));
}

#[test]
fn a_forgotten_datacenter_does_not_come_back() {
    let mut map = map();
    map.learn_datacenters([row(2, "dc-b", DatacenterState::Forgotten, 5), row(3, "dc-c", DatacenterState::Member, 5)]);
    assert_eq!(names(&map), ["dc-a", "dc-c"]);
    assert!(!map.learn_datacenters([row(2, "dc-b", DatacenterState::Member, 9)]));
    assert!(map.certificates().iter().all(|(peer, _)| peer.datacenter != dc(2)));
    assert!(map.forgotten_certificates().iter().any(|name| name.starts_with("dc-b-1.dc-b.")));
}
