//! Tests of whole groups: with a single member, and with three members over gRPC on loopback.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use meridian_chaos::link_proxy::{Direction, LinkProxy};
use meridian_index::kv::{KvRead, Overlay, Step};
use meridian_index::{Machine, MachineError};
use meridian_store::{Column, SharedMemory};
use meridian_types::{ClusterId, DatacenterId};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Server};

use super::*;
use crate::storage::record::{PURGED_ROW, decode_purged};
use crate::{ProposeError, ReadError};

const GROUP: GroupId = GroupId(16);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A test state machine. It stores each command under its sequence number, and responds with that number.
struct Journal;

const COUNT_ROW: &[u8] = b"count";
const POISON: &[u8] = b"poison";

fn journal_row(count: u64) -> Vec<u8> {
    [b"entry/", &count.to_be_bytes()[..]].concat()
}

fn count_in(view: &dyn KvRead) -> u64 {
    let row = view.get(COUNT_ROW).unwrap();
    row.map_or(0, |row| u64::from_be_bytes(row[..].try_into().unwrap()))
}

impl Machine for Journal {
    fn apply(&self, view: &mut Overlay<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        if command == POISON {
            return Err(MachineError::Invariant("poison".to_owned()));
        }
        let count = count_in(view);
        view.put(journal_row(count), Bytes::copy_from_slice(command));
        view.put(COUNT_ROW.to_vec(), Bytes::copy_from_slice(&(count + 1).to_be_bytes()));
        Ok(Bytes::copy_from_slice(&count.to_be_bytes()))
    }

    /// Replies with the query, followed by all commands.
    fn query(&self, view: &dyn KvRead, query: &[u8]) -> Bytes {
        [query, &journal(view).concat()].concat().into()
    }
}

fn journal(view: &dyn KvRead) -> Vec<Bytes> {
    let mut found = Vec::new();
    view.scan(b"entry/", b"entry0", &mut |_, value| {
        found.push(Bytes::copy_from_slice(value));
        Step::Next
    })
    .unwrap();
    found
}

fn local(node: u32) -> LocalNode {
    LocalNode { cluster: ClusterId([7; 16]), datacenter: DatacenterId::new(1).unwrap(), node: NodeId(node) }
}

fn config(node: u32) -> HostConfig {
    HostConfig {
        heartbeat_ms: 100,
        // The timeouts are long, so that a one-second pause of the test machine does not cause an election.
        election_ms_min: 1500,
        election_ms_max: 3000,
        log_entries_max: 100,
        log_entries_kept: 10,
        ..HostConfig::new(local(node))
    }
}

fn open_store(path: &Path) -> Store {
    Store::open(path, &SharedMemory::new(1 << 20, 16 << 20)).unwrap()
}

/// Opens the store of a node that may have been stopped a moment ago. It retries, because an RPC of the aborted server
/// may still hold the store open.
async fn reopened_store(path: &Path) -> Store {
    let reopened = async {
        loop {
            match Store::open(path, &SharedMemory::new(1 << 20, 16 << 20)) {
                Ok(store) => return store,
                Err(error) if error.to_string().contains("lock hold by current process") => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    };
    timeout(TIMEOUT, reopened).await.expect("the stopped node did not release its store")
}

/// The channels to the members. A member without an entry is unreachable.
#[derive(Default)]
struct Addresses(Mutex<HashMap<NodeId, Channel>>);

impl PeerChannels for Addresses {
    fn channel(&self, node: NodeId) -> Option<Channel> {
        self.0.lock().get(&node).cloned()
    }
}

fn members(nodes: impl IntoIterator<Item = u32>) -> BTreeSet<NodeId> {
    nodes.into_iter().map(NodeId).collect()
}

async fn serving(group: &Group) -> Leadership {
    *timeout(TIMEOUT, group.leadership().wait_for(|leadership| leadership.serving)).await.unwrap().unwrap()
}

async fn propose(group: &Group, command: impl Into<Bytes>) -> Result<u64, ProposeError> {
    let response = timeout(TIMEOUT, group.propose(command.into())).await.unwrap()?;
    Ok(u64::from_be_bytes(response[..].try_into().unwrap()))
}

fn commands(range: std::ops::Range<u64>) -> Vec<Bytes> {
    range.map(|index| Bytes::from(format!("command {index}"))).collect()
}

/// Starts a host with one group. The host is the only member of that group.
async fn alone(path: &Path) -> (Arc<RaftHost>, Group) {
    let host = RaftHost::new(config(1), open_store(path), Arc::new(Addresses::default()), &Workers::for_tests());
    let group = host.start_group(GROUP, Arc::new(Journal), members([1])).await.unwrap();
    serving(&group).await;
    (host, group)
}

#[tokio::test]
async fn a_single_member_applies_proposals_in_order_and_keeps_them_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..3u64 {
        let (host, group) = alone(directory.path()).await;
        let (start, end) = (round * 300, (round + 1) * 300);
        assert_eq!(journal(&group.view()), commands(0..start));
        let responses: Vec<_> = commands(start..end).into_iter().map(|command| group.propose(command)).collect();
        for (index, response) in (start..end).zip(responses) {
            assert_eq!(response.await.unwrap()[..], index.to_be_bytes());
        }
        group.read_index().await.unwrap();
        assert_eq!(journal(&group.view()), commands(0..end));
        host.shutdown().await;
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let image = tempfile::tempdir().unwrap();
    let (host, group) = alone(directory.path()).await;
    for command in commands(0..50) {
        propose(&group, command).await.unwrap();
    }
    // Simulate a crash by copying the files while the store is still open.
    for entry in std::fs::read_dir(directory.path()).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), image.path().join(entry.file_name())).unwrap();
    }
    host.shutdown().await;
    let (host, group) = alone(image.path()).await;
    assert_eq!(journal(&group.view()), commands(0..50));
    assert_eq!(propose(&group, "more").await, Ok(50));
    host.shutdown().await;
}

#[tokio::test]
async fn a_sync_that_fails_acknowledges_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let hook: meridian_store::SyncHook = Arc::new({
        let broken = broken.clone();
        move || if broken.load(Ordering::SeqCst) { Err("injected".to_owned()) } else { Ok(()) }
    });
    let store = Store::open_with(directory.path(), &SharedMemory::new(1 << 20, 8 << 20), Some(hook)).unwrap();
    let host = RaftHost::new(config(1), store, Arc::new(Addresses::default()), &Workers::for_tests());
    let group = host.start_group(GROUP, Arc::new(Journal), members([1])).await.unwrap();
    serving(&group).await;
    propose(&group, "before").await.unwrap();
    broken.store(true, Ordering::SeqCst);
    let waiting: Vec<_> = (0..10).map(|_| group.propose(Bytes::from_static(b"lost"))).collect();
    for outcome in waiting {
        let outcome = timeout(TIMEOUT, outcome).await.unwrap();
        assert!(matches!(outcome, Err(ProposeError::Unknown | ProposeError::Stopped)), "{outcome:?}");
    }
    broken.store(false, Ordering::SeqCst);
    assert_eq!(propose(&group, "after").await, Err(ProposeError::Stopped));
    assert_eq!(group.read_index().await, Err(ReadError::Stopped));
    assert_eq!(journal(&group.view()), ["before"]);
    let mut leadership = group.leadership();
    timeout(TIMEOUT, leadership.wait_for(|now| now.leader.is_none() && !now.serving)).await.unwrap().unwrap();
    host.shutdown().await;
}

#[tokio::test]
async fn a_failing_state_machine_stops_only_its_own_group() {
    let directory = tempfile::tempdir().unwrap();
    let (host, group) = alone(directory.path()).await;
    let other = host.start_group(GroupId(17), Arc::new(Journal), members([1])).await.unwrap();
    serving(&other).await;
    propose(&group, "fine").await.unwrap();
    assert_eq!(propose(&group, POISON).await, Err(ProposeError::Unknown));
    assert_eq!(propose(&group, "more").await, Err(ProposeError::Stopped));
    assert_eq!(journal(&group.view()), ["fine"]);
    assert_eq!(propose(&other, "fine").await, Ok(0));
    host.shutdown().await;
}

#[tokio::test]
async fn the_log_of_a_busy_group_stays_short_in_count_and_in_bytes() {
    let directory = tempfile::tempdir().unwrap();
    let store = open_store(directory.path());
    let config = HostConfig { log_entries_max: 100_000, log_bytes_max: 1 << 20, ..config(1) };
    let host = RaftHost::new(config, store.clone(), Arc::new(Addresses::default()), &Workers::for_tests());
    let group = host.start_group(GROUP, Arc::new(Journal), members([1])).await.unwrap();
    serving(&group).await;
    let mut proposed = 0;
    while purged(&store) < 200 {
        propose(&group, vec![0; 20_000]).await.unwrap();
        proposed += 1;
        assert!(proposed < 5000, "the log was not trimmed at its size limit");
    }
    host.shutdown().await;
    drop((host, group, store));

    let (host, group) = alone(directory.path()).await;
    assert_eq!(count_in(&group.view()), proposed, "commands are missing after a restart from a trimmed log");
    let store = host.store().clone();
    for command in commands(0..1000) {
        propose(&group, command).await.unwrap();
    }
    let mut applied = group.applied();
    let last = *applied.borrow_and_update();
    while store.get(Column::Log, GROUP, &crate::storage::record::entry_row(last - 500)).unwrap().is_some() {
        propose(&group, "more").await.unwrap();
        assert!(*applied.borrow_and_update() < last + 5000, "the log was not trimmed at its entry limit");
    }
    host.shutdown().await;
}

#[tokio::test]
async fn a_group_cannot_be_started_twice_or_by_a_non_member_or_after_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let (host, group) = alone(directory.path()).await;
    let start = async |id, nodes: [u32; 1]| host.start_group(id, Arc::new(Journal), members(nodes)).await;
    assert!(matches!(start(GROUP, [1]).await, Err(RaftError::Running { .. })));
    assert!(matches!(start(GroupId(17), [2]).await, Err(RaftError::NotAMember { .. })));
    host.shutdown().await;
    assert!(matches!(start(GroupId(17), [1]).await, Err(RaftError::Stopped)));
    assert_eq!(propose(&group, "late").await, Err(ProposeError::Stopped));
}

/// Three members, each with a store and a gRPC server of its own.
struct Cluster {
    directory: TempDir,
    addresses: Arc<Addresses>,
    nodes: BTreeMap<u32, Member>,
    /// The bandwidth limit of the link to a node. It applies only to nodes that are started after it is set.
    bytes_per_s_max: Option<NonZeroU64>,
    links: BTreeMap<u32, LinkProxy>,
}

struct Member {
    host: Arc<RaftHost>,
    group: Group,
    server: JoinHandle<()>,
}

impl Cluster {
    fn empty() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            addresses: Arc::default(),
            nodes: BTreeMap::new(),
            bytes_per_s_max: None,
            links: BTreeMap::new(),
        }
    }

    async fn start() -> Self {
        let mut cluster = Self::empty();
        for node in 1..=3 {
            cluster.start_node(node).await;
        }
        cluster
    }

    fn path(&self, node: u32) -> PathBuf {
        self.directory.path().join(node.to_string())
    }

    async fn start_node(&mut self, node: u32) {
        self.start_member(node, members(1..=3).into()).await;
    }

    async fn start_member(&mut self, node: u32, members: GroupMembers) {
        self.start_replica(node, members, true).await;
    }

    async fn start_replica(&mut self, node: u32, members: GroupMembers, founds: bool) {
        let host = RaftHost::new(
            config(node),
            reopened_store(&self.path(node)).await,
            self.addresses.clone(),
            &Workers::for_tests(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut address: SocketAddr = listener.local_addr().unwrap();
        if self.bytes_per_s_max.is_some() {
            let link = LinkProxy::start(address).await.unwrap();
            link.control().set_rate(Direction::Forward, self.bytes_per_s_max);
            address = link.address();
            self.links.insert(node, link);
        }
        let server = Server::builder().add_service(host.service()).add_service(host.streams().service());
        let server = tokio::spawn(async move {
            server.serve_with_incoming(meridian_wire::incoming(listener)).await.unwrap();
        });
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        self.addresses.0.lock().insert(NodeId(node), channel);
        let group = match founds {
            true => host.start_group(GROUP, Arc::new(Journal), members).await.unwrap(),
            false => host.join_group(GROUP, Arc::new(Journal), members).await.unwrap(),
        };
        self.nodes.insert(node, Member { host, group, server });
    }

    async fn stop_node(&mut self, node: u32) {
        let member = self.nodes.remove(&node).unwrap();
        self.addresses.0.lock().remove(&NodeId(node));
        member.server.abort();
        let _ = member.server.await;
        member.host.shutdown().await;
    }

    fn group(&self, node: u32) -> Group {
        self.nodes[&node].group.clone()
    }

    /// Waits until a node is the serving leader, and returns its id.
    async fn leader(&self) -> u32 {
        let waits = self.nodes.iter().map(|(node, member)| {
            Box::pin(async {
                serving(&member.group).await;
                *node
            })
        });
        futures::future::select_all(waits).await.0
    }

    /// Proposes a command at the leader, and retries until it is applied. A retry may apply the command twice.
    async fn propose(&self, command: Bytes) -> u64 {
        loop {
            if let Ok(count) = propose(&self.group(self.leader().await), command.clone()).await {
                return count;
            }
        }
    }

    async fn applied_everywhere(&self) -> u64 {
        let leader = self.group(self.leader().await);
        leader.read_index().await.unwrap();
        let index = *leader.applied().borrow();
        for member in self.nodes.values() {
            timeout(TIMEOUT, member.group.applied().wait_for(|applied| *applied >= index)).await.unwrap().unwrap();
        }
        index
    }

    async fn stop(mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.stop_node(node).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_elect_replicate_and_survive_the_loss_of_their_leader() {
    let mut cluster = Cluster::start().await;
    let first = cluster.leader().await;
    let term = cluster.group(first).leadership().borrow().term;
    let responses: Vec<_> = commands(0..200).into_iter().map(|one| cluster.group(first).propose(one)).collect();
    for response in responses {
        timeout(TIMEOUT, response).await.unwrap().unwrap();
    }
    cluster.applied_everywhere().await;
    for (node, member) in &cluster.nodes {
        assert_eq!(journal(&member.group.view()), commands(0..200), "node {node}");
    }
    let follower = cluster.group(if first == 1 { 2 } else { 1 });
    let refused = Some(NodeId(first));
    assert_eq!(propose(&follower, "elsewhere").await, Err(ProposeError::NotLeader { leader: refused }));
    assert_eq!(follower.read_index().await, Err(ReadError::NotLeader { leader: refused }));
    drop(follower);

    cluster.stop_node(first).await;
    let second = cluster.leader().await;
    assert_ne!(second, first);
    assert!(cluster.group(second).leadership().borrow().term > term);
    for command in commands(200..260) {
        cluster.propose(command).await;
    }
    cluster.start_node(first).await;
    cluster.applied_everywhere().await;
    let journals: Vec<_> = cluster.nodes.values().map(|member| journal(&member.group.view())).collect();
    assert!(journals.iter().all(|one| *one == journals[0]));
    let mut once = journals[0].clone();
    once.dedup();
    assert_eq!(once, commands(0..260));
    cluster.stop().await;
}

/// The index of the last entry that was purged from the log.
fn purged(store: &Store) -> u64 {
    let row = store.get(Column::Log, GROUP, PURGED_ROW).unwrap();
    row.map_or(0, |row| decode_purged(&row).unwrap().index)
}

/// Waits until a log begins after `index`.
async fn purged_above(store: &Store, index: u64) {
    let purged = async {
        while purged(store) <= index {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, purged).await.expect("the log was not trimmed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_needs_trimmed_entries_gets_a_snapshot() {
    let mut cluster = Cluster::start().await;
    cluster.propose(Bytes::from_static(b"first")).await;
    cluster.applied_everywhere().await;
    let leader = cluster.leader().await;
    let lagging = if leader == 3 { 2 } else { 3 };
    let seen = *cluster.group(lagging).applied().borrow();
    cluster.stop_node(lagging).await;
    for index in 0..600u32 {
        // Some commands are large, so that the snapshot is sent in several parts.
        let length = if index % 50 == 0 { 300_000 } else { 100 };
        cluster.propose(Bytes::from(vec![index as u8; length])).await;
    }
    let leader = cluster.leader().await;
    // Wait until the leader has trimmed the entries that the stopped follower needs.
    purged_above(cluster.nodes[&leader].host.store(), seen).await;

    cluster.start_node(lagging).await;
    cluster.applied_everywhere().await;
    let late = &cluster.nodes[&lagging];
    assert!(journal(&late.group.view()) == journal(&cluster.group(leader).view()));
    // The follower's log begins after those entries, which shows that the follower got a snapshot.
    purged_above(late.host.store(), seen).await;

    // The snapshot is durable: it survives a restart, and the log continues from it.
    cluster.stop_node(lagging).await;
    cluster.start_node(lagging).await;
    cluster.propose(Bytes::from_static(b"last")).await;
    cluster.applied_everywhere().await;
    assert!(journal(&cluster.group(lagging).view()) == journal(&cluster.group(cluster.leader().await).view()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_nothing_is_acknowledged_or_read() {
    let mut cluster = Cluster::start().await;
    cluster.propose(Bytes::from_static(b"before")).await;
    let leader = cluster.leader().await;
    for node in (1..=3).filter(|node| *node != leader) {
        cluster.stop_node(node).await;
    }
    let group = cluster.group(leader);
    let pending = group.propose(Bytes::from_static(b"pending"));
    let read = timeout(TIMEOUT, group.read_index()).await.unwrap();
    assert!(matches!(read, Err(ReadError::NoQuorum | ReadError::NotLeader { .. })), "{read:?}");
    assert_eq!(journal(&group.view()), ["before"]);
    drop(group);
    cluster.stop_node(leader).await;
    let outcome = timeout(TIMEOUT, pending).await.unwrap();
    assert!(outcome.is_err(), "{outcome:?}");
}

#[tokio::test]
async fn a_message_for_another_node_or_an_unknown_group_is_refused() {
    use meridian_wire::raft::raft_server::Raft as RaftRpc;
    use meridian_wire::raft::{MessageKind, RaftMessage};
    let directory = tempfile::tempdir().unwrap();
    let (host, _group) = alone(directory.path()).await;
    let service = RaftService::new(host.clone());
    let send = async |to: u32, group: GroupId, body: &'static [u8]| {
        let message = RaftMessage {
            caller: local(2).caller(),
            group: group.0,
            kind: MessageKind::Vote.into(),
            to,
            body: Bytes::from_static(body),
        };
        service.exchange(tonic::Request::new(message)).await.unwrap_err().code()
    };
    assert_eq!(send(9, GROUP, b"").await, tonic::Code::FailedPrecondition);
    assert_eq!(send(1, GroupId(99), b"").await, tonic::Code::NotFound);
    assert_eq!(send(1, GROUP, b"").await, tonic::Code::InvalidArgument);
    assert_eq!(send(1, GROUP, b"\x01\xff\xff").await, tonic::Code::InvalidArgument);
    host.shutdown().await;
}

mod copies;
mod members;
mod preferred_leader;
mod restart;
mod routes;
mod splits;
