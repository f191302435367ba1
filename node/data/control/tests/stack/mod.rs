//! Runs `Control` on the real components of one node: RocksDB and volume files in a test directory, and a raft group
//! with a single voter.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_boxed::boxed;
use meridian_control::{
    Command, CommittedLengths, Control, ControlConfig, ControlError, ControlMachine, NodeInfo, Response, VolumeState,
};
use meridian_env::disk::FaultFileSystem;
use meridian_env::{ClockConfig, FileSystem, HybridClock, RealFileSystem, SystemClock, entropy};
use meridian_raft::{Group, HostConfig, PeerChannels, RaftHost};
use meridian_replicas::{ReplicaTimings, Replicas, ReplicasConfig};
use meridian_store::{GroupId, SharedMemory, Store};
use meridian_types::{ClusterId, DatacenterId, Fid, NodeId, ReplicaCode, RequestId, VolumeId};
use meridian_volume::{Appended, VolumeOptions, VolumeSet};
use meridian_wire::LocalNode;
use meridian_workers::Workers;
use tonic::transport::Channel;

/// The timeout for waits in the tests. It expires only if a test has failed.
pub const TIMEOUT: Duration = Duration::from_secs(20);
pub const NODE: NodeId = NodeId(1);

pub struct Stack {
    pub control: Control,
    pub clock: Arc<HybridClock>,
    pub volumes: Arc<VolumeSet>,
    /// The disk of the volumes.
    pub disk: Arc<FaultFileSystem>,
    host: Arc<RaftHost>,
}

/// Reports that the mirrors of every volume have this many bytes.
pub struct MirrorLength(pub u64);

#[boxed]
impl CommittedLengths for MirrorLength {
    async fn committed(&self, _volume: VolumeId) -> u64 {
        self.0
    }

    async fn mirrored(&self, _volume: VolumeId) -> Result<u64, String> {
        Ok(self.0)
    }

    fn reported_mirrors(&self) -> meridian_topology::FileCensus {
        meridian_topology::FileCensus::default()
    }

    fn incomplete_files(&self, _: NodeId) -> Vec<VolumeId> {
        Vec::new()
    }

    fn has_last_bytes(&self, _volume: VolumeId) -> bool {
        false
    }
}

struct Alone;

impl PeerChannels for Alone {
    fn channel(&self, _node: NodeId) -> Option<Channel> {
        None
    }
}

pub fn datacenter(id: u8) -> DatacenterId {
    DatacenterId::new(id).unwrap()
}

pub fn code(text: &str) -> ReplicaCode {
    text.parse().unwrap()
}

fn node_info() -> NodeInfo {
    let address = "127.0.0.1:9000".to_owned();
    NodeInfo {
        name: "dc-a-1".parse().unwrap(),
        rack: "r1".to_owned(),
        s3: address.clone(),
        rest: address.clone(),
        grpc: address.clone(),
        bulk: address,
    }
}

/// The code of a write that names none.
pub fn default_code() -> meridian_types::WriteCode {
    meridian_types::WriteCode { code: code("200"), is_default: true }
}

/// The configuration of a node in datacenter 1. The cluster has datacenters 1, 2 and 3, and the replica code 200.
fn config(boot_counter: u64) -> ControlConfig {
    ControlConfig {
        datacenter: datacenter(1),
        datacenter_name: "dc-a".parse().unwrap(),
        node: NODE,
        members: BTreeSet::from([NODE]).into(),
        node_info: node_info(),
        gossip: String::new(),
        boot_counter,
        renewal: None,
        first_map: None,
        mirrors_to: vec![datacenter(3), datacenter(2)],
        code: meridian_control::ConfiguredCode::Named(code("200")),
        partitions: 4,
        liveness: Default::default(),
        missing: meridian_control::MissingLimits::default(),
        join_wait_ms_max: 10_000,
        wait_ms_max: 10_000,
    }
}

fn open(
    directory: &Path,
    options: VolumeOptions,
    disk: Arc<dyn FileSystem>,
) -> (Arc<RaftHost>, Arc<HybridClock>, Arc<VolumeSet>) {
    let memory = SharedMemory::new(8 << 20, 8 << 20);
    let store = Store::open(&directory.join("db"), &memory).unwrap();
    let skew = ClockConfig { skew_ms_max: 500 };
    let clock = HybridClock::open(&directory.join("clock.bound"), Arc::new(SystemClock::default()), skew).unwrap();
    let local = LocalNode { cluster: ClusterId([1; 16]), datacenter: datacenter(1), node: NODE };
    let timings = HostConfig { heartbeat_ms: 50, election_ms_min: 100, election_ms_max: 200, ..HostConfig::new(local) };
    let host = RaftHost::new(timings, store, Arc::new(Alone), &Workers::for_tests());
    let files = directory.join("volumes");
    std::fs::create_dir_all(&files).unwrap();
    let volumes = VolumeSet::open_with(&files, disk, clock.clone(), options).unwrap();
    (host, clock, volumes)
}

fn replicas(boot_counter: u64, volumes: &Arc<VolumeSet>) -> Replicas {
    let local = LocalNode { cluster: ClusterId([1; 16]), datacenter: datacenter(1), node: NODE };
    let config = ReplicasConfig { local, boot_counter, timings: ReplicaTimings::default() };
    Replicas::new(config, None, volumes.clone(), &Workers::for_tests())
}

impl Stack {
    pub async fn start(directory: &Path, boot_counter: u64) -> Self {
        Self::try_start(directory, boot_counter).await.unwrap()
    }

    pub async fn try_start(directory: &Path, boot_counter: u64) -> Result<Self, ControlError> {
        Self::try_start_with(directory, boot_counter, VolumeOptions::default()).await
    }

    /// Starts a node whose volumes accept no more than `size_max` bytes.
    pub async fn start_with_small_volumes(directory: &Path, size_max: u64) -> Self {
        Self::try_start_with(directory, 1, VolumeOptions { size_max }).await.unwrap()
    }

    async fn try_start_with(directory: &Path, boot_counter: u64, options: VolumeOptions) -> Result<Self, ControlError> {
        let stack = Self::before_replication(directory, boot_counter, options).await?;
        stack.control.attach_known_lengths(Arc::new(MirrorLength(0)));
        Ok(stack)
    }

    /// Starts a node that can't query its mirrors yet.
    pub async fn before_replication(
        directory: &Path,
        boot_counter: u64,
        options: VolumeOptions,
    ) -> Result<Self, ControlError> {
        let disk = FaultFileSystem::new(RealFileSystem::new());
        let (host, clock, volumes) = open(directory, options, disk.clone());
        let (replicas, workers) = (replicas(boot_counter, &volumes), Workers::for_tests());
        match Control::start(config(boot_counter), host.clone(), clock.clone(), replicas, &workers).await {
            Ok(control) => Ok(Self { control, clock, volumes, disk, host }),
            Err(error) => {
                volumes.shutdown().await;
                host.shutdown().await;
                Err(error)
            }
        }
    }

    pub async fn stop(self) {
        self.control.shutdown().await;
        self.volumes.shutdown().await;
        self.host.shutdown().await;
    }

    pub async fn append(&self, volume: VolumeId) -> (Fid, Appended) {
        let fid = self.control.next_fid(volume).await.unwrap();
        let data = Bytes::from_static(b"twelve bytes");
        (fid, self.volumes.append(volume, fid.key, fid.cookie, data).await.unwrap())
    }

    /// Waits until `holds` returns true.
    pub async fn until(&self, holds: impl Fn(&Control) -> bool) {
        let mut changed = self.control.registry_changed();
        let waited = tokio::time::timeout(TIMEOUT, async {
            while !holds(&self.control) {
                changed.changed().await.unwrap();
            }
        });
        waited.await.unwrap_or_else(|_| panic!("timed out waiting for a condition: {:?}", self.control.volumes()));
    }

    pub async fn until_state(&self, volume: VolumeId, state: VolumeState) {
        self.until(|control| control.volume(volume).is_some_and(|record| record.state == state)).await;
    }
}

/// Proposes commands directly to the raft group, without a `Control`, to simulate a node that stopped in the middle of
/// an operation.
pub async fn propose_raw(directory: &Path, boot_counter: u64, commands: impl IntoIterator<Item = Command>) {
    let (host, _clock, volumes) = open(directory, VolumeOptions::default(), RealFileSystem::new());
    let machine = Arc::new(ControlMachine::new(datacenter(1)));
    let group: Group = host.start_group(GroupId::CONTROL, machine, BTreeSet::from([NODE])).await.unwrap();
    let mut leadership = group.leadership();
    tokio::time::timeout(TIMEOUT, leadership.wait_for(|leadership| leadership.serving)).await.unwrap().unwrap();
    let session: RequestId = entropy::request_id();
    let register =
        Command::RegisterNode { node: NODE, info: node_info(), gossip: String::new(), boot_counter, session };
    for command in [register].into_iter().chain(commands) {
        let response = Response::decode(&group.propose(command.encode()).await.unwrap()).unwrap();
        assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    }
    drop((leadership, group));
    volumes.shutdown().await;
    host.shutdown().await;
}
