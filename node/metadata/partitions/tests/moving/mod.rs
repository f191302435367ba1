//! Tests that partitions move as nodes join and leave a datacenter. Each node has its own store, clock and gRPC server.

use std::collections::HashMap;
use std::path::Path;

use meridian_env::{ClockConfig, HybridClock};
use meridian_index::query;
use meridian_index::{ObjectOutcome, Outcome};
use meridian_partitions::{GroupMembers, MetaConfig};
use meridian_raft::{HostConfig, PeerChannels, RaftHost};
use meridian_store::{GroupId, SharedMemory, Store};
use meridian_topology::{GroupNode, GroupPlan, GroupStanding, Member, plan_groups};
use meridian_types::{ClusterId, NodeId, RequestId};
use meridian_wire::LocalNode;
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Server};

use super::*;

const PARTITION_COUNT: u16 = 6;
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Default)]
struct Addresses(Mutex<HashMap<NodeId, Channel>>);

impl PeerChannels for Addresses {
    fn channel(&self, node: NodeId) -> Option<Channel> {
        self.0.lock().get(&node).cloned()
    }
}

struct Node {
    meta: Meta,
    host: Arc<RaftHost>,
    server: JoinHandle<()>,
}

impl Node {
    async fn start(path: &Path, id: u32, plan: &GroupPlan, founds_groups: bool, addresses: &Arc<Addresses>) -> Self {
        std::fs::create_dir_all(path).unwrap();
        let store = Store::open(&path.join("db"), &SharedMemory::new(4 << 20, 16 << 20)).unwrap();
        let clock = ClockConfig { skew_ms_max: SKEW_MS_MAX };
        let clock = HybridClock::open(&path.join("clock"), Arc::new(SystemClock::new()), clock).unwrap();
        let local = LocalNode { cluster: ClusterId([1; 16]), datacenter: datacenter(1), node: NodeId(id) };
        let config = HostConfig {
            founds_groups,
            heartbeat_ms: 100,
            election_ms_min: 1500,
            election_ms_max: 3000,
            ..HostConfig::new(local)
        };
        let host = RaftHost::new(config, store, addresses.clone(), &Workers::for_tests());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Server::builder().add_service(host.service()).add_service(host.streams().service());
        let server = tokio::spawn(async move {
            server.serve_with_incoming(meridian_wire::incoming(listener)).await.unwrap();
        });
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        addresses.0.lock().insert(NodeId(id), channel);
        let groups = plan.partitions.iter().map(GroupMembers::from).collect();
        let config = MetaConfig::placed(datacenter(1), groups, GroupMembers::of_catalog(plan));
        let config = MetaConfig { propose_wait_ms_max: 30_000, ..config };
        let meta = Meta::start(config, host.clone(), clock).await.unwrap();
        meta.apply_plan(plan);
        Self { meta, host, server }
    }

    async fn stop(self) {
        self.meta.shutdown().await;
        self.server.abort();
        self.host.shutdown().await;
    }
}

/// Retries as a gateway does: every attempt uses the same request id, because an earlier attempt may have been
/// committed.
async fn put_until_stored(meta: &Meta, partition: PartitionId, key: &str) {
    let request: RequestId = entropy::request_id();
    let stored = async {
        loop {
            match meta.propose(partition, request, put(key), Timestamp::ZERO).await {
                Ok(Outcome::Object(ObjectOutcome::Stored { .. })) => return,
                Ok(other) => panic!("{other:?}"),
                Err(MetaError::Stopped | MetaError::Damaged { .. }) => panic!("moving a replica failed a write"),
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(TIMEOUT, stored).await.expect("the write timed out");
}

async fn is_readable(meta: &Meta, partition: PartitionId, key: &str) -> bool {
    let read = async {
        loop {
            match meta.query(partition, query::Object { bucket: bucket(), key: key.parse().unwrap() }).await {
                Ok(object) => return object,
                Err(error) => assert_ne!(error, MetaError::Stopped),
            }
        }
    };
    timeout(TIMEOUT, read).await.expect("the read timed out").is_some()
}

/// Writes each key through one node and reads it through another node, until `is_stopped` is set.
async fn write(metas: Vec<Meta>, writer: usize, is_stopped: Arc<AtomicBool>) -> Vec<(PartitionId, String)> {
    let mut stored = Vec::new();
    while !is_stopped.load(Ordering::Relaxed) {
        let turn = stored.len();
        let partition = PartitionId((turn % usize::from(PARTITION_COUNT)) as u16);
        let key = format!("{writer}/{turn}");
        put_until_stored(&metas[turn % metas.len()], partition, &key).await;
        assert!(is_readable(&metas[(turn + 1) % metas.len()], partition, &key).await, "{key} in {partition}");
        stored.push((partition, key));
    }
    stored
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_follow_the_nodes_of_the_datacenter_while_clients_write() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = Arc::new(Addresses::default());
    let members: Vec<_> = (1..=3).map(|node| Member { node: NodeId(node), rack: format!("rack-{node}") }).collect();
    let mut plan = GroupPlan::first(&members, PARTITION_COUNT, PARTITION_COUNT);
    let path = |node: u32| directory.path().join(node.to_string());
    let starts = (1..=3).map(|node| (node, path(node)));
    let mut nodes = Vec::new();
    for (node, path) in starts {
        nodes.push(Node::start(&path, node, &plan, true, &addresses).await);
    }

    let is_stopped = Arc::new(AtomicBool::new(false));
    // Node 2 is about to leave, so the writers use only nodes 1 and 3.
    let metas = vec![nodes[0].meta.clone(), nodes[2].meta.clone()];
    let writers: Vec<_> =
        (0..16).map(|writer| tokio::spawn(write(metas.clone(), writer, is_stopped.clone()))).collect();
    drop(metas);
    nodes.push(Node::start(&path(4), 4, &plan, false, &addresses).await);

    let node = |node: u32, standing| GroupNode { node: NodeId(node), rack: format!("rack-{node}"), standing };
    let standings = [GroupStanding::Member, GroupStanding::Leaving, GroupStanding::Member, GroupStanding::Member];
    let listed: Vec<_> = (1..).zip(standings).map(|(id, standing)| node(id, standing)).collect();
    while let Some(next) = plan_groups(&plan, &listed, false) {
        plan = next;
        nodes.iter().for_each(|node| node.meta.apply_plan(&plan));
        let reached = async {
            while !nodes[0].meta.has_reached(&plan).await {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, reached).await.expect("the groups did not reach the plan");
    }
    assert!(!plan.has_vote(NodeId(2)));
    let moved = async {
        let partitions = || (0..PARTITION_COUNT).map(PartitionId);
        while !partitions().all(|partition| nodes[3].meta.is_here(partition))
            || partitions().any(|partition| nodes[1].host.has_replica(GroupId::partition(partition)).unwrap())
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, moved).await.expect("the replicas of node 2 did not move to node 4");
    assert!(nodes.iter().all(|node| node.meta.group_progress().is_empty()));

    is_stopped.store(true, Ordering::Relaxed);
    for stored in futures::future::join_all(writers).await {
        let stored = stored.unwrap();
        assert!(!stored.is_empty());
        for (partition, key) in stored {
            assert!(is_readable(&nodes[3].meta, partition, &key).await, "{key} in {partition}");
        }
    }
    for node in nodes {
        node.stop().await;
    }
}

/// One node never gets the new `GroupPlan`, which assigns the replicas to nodes. So it keeps its replica although the
/// raft group has removed the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reads_at_the_leader_when_its_replica_was_removed() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), Arc::new(Addresses::default()));
    let members: Vec<_> = (1..=3).map(|node| Member { node: NodeId(node), rack: format!("rack-{node}") }).collect();
    let (mut plan, partition) = (GroupPlan::first(&members, 1, 1), PartitionId(0));
    let mut nodes = Vec::new();
    for node in 1..=4 {
        nodes.push(Node::start(&directory.path().join(node.to_string()), node, &plan, node < 4, &addresses).await);
    }
    put_until_stored(&nodes[0].meta, partition, "first").await;
    // Remove a follower, not the leader. The removed node never gets the plan, and without the plan a leader would not
    // step down.
    let removed = (1..3).find(|index| !nodes[*index].meta.serving(partition)).unwrap();
    let standing = |index| if index == removed { GroupStanding::Leaving } else { GroupStanding::Member };
    let node = |index: usize| GroupNode {
        node: NodeId(index as u32 + 1),
        rack: format!("rack-{}", index + 1),
        standing: standing(index),
    };
    let listed: Vec<_> = (0..4).map(node).collect();
    while let Some(next) = plan_groups(&plan, &listed, false) {
        plan = next;
    }
    (0..4).filter(|index| *index != removed).for_each(|index| nodes[index].meta.apply_plan(&plan));

    let read_at_leader = async {
        for turn in 0.. {
            let key = format!("key {turn}");
            put_until_stored(&nodes[0].meta, partition, &key).await;
            let object = query::Object { bucket: bucket(), key: key.parse().unwrap() };
            let Ok(reading) = nodes[removed].meta.read(partition, object).await else { continue };
            let is_sent = reading.view().is_none();
            assert!(reading.reply().await.unwrap().is_some(), "{key}");
            if is_sent {
                return;
            }
        }
    };
    timeout(TIMEOUT, read_at_leader).await.expect("no read was served by the leader");
    assert!(nodes[removed].meta.is_here(partition));
    for node in nodes {
        node.stop().await;
    }
}

/// `replication wait` closes all partitions. It used to start again whenever one of them was in an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_all_partitions_waits_for_their_elections() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), Arc::new(Addresses::default()));
    let members: Vec<_> = (1..=3).map(|node| Member { node: NodeId(node), rack: format!("rack-{node}") }).collect();
    let plan = GroupPlan::first(&members, 1, 1);
    let start =
        async |node: u32| Node::start(&directory.path().join(node.to_string()), node, &plan, true, &addresses).await;
    // One node of three can't elect a leader.
    let first = start(1).await;
    let mut closing = Box::pin(first.meta.close_all(Timestamp::from_raw(1)));
    assert!(timeout(Duration::from_millis(200), &mut closing).await.is_err(), "it did not wait for a leader");
    let others = [start(2).await, start(3).await];
    closing.await.unwrap();
    for node in others.into_iter().chain([first]) {
        node.stop().await;
    }
}
