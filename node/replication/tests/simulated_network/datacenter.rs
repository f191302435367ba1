//! A test datacenter with one node. It runs the production code of the object operations and of all layers below them,
//! on a real disk. Its two ports, one for gRPC and one for the bytes of volumes (bulk), are on the simulated network.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use meridian_control::{Control, ControlConfig, NodeInfo};
use meridian_env::{ClockConfig, HybridClock, ManualClock, RealFileSystem};
use meridian_object::{Objects, ObjectsConfig};
use meridian_partitions::{Meta, MetaConfig};
use meridian_raft::{HostConfig, PeerChannels, RaftHost};
use meridian_replicas::{ReplicaTimings, Replicas, ReplicasConfig};
use meridian_replication::{Replication, ReplicationService, serve_bulk};
use meridian_store::{GroupId, SharedMemory, Store};
use meridian_topology::DiskState;
use meridian_types::{DatacenterId, NodeId, ReplicaCode};
use meridian_volume::{VolumeOptions, VolumeSet};
use meridian_wire::tls::Identity;
use meridian_wire::{replication_server, secured, server};
use meridian_workers::Workers;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::network::{BULK_PORT, GRPC_PORT, NAMES, Port, config, datacenter, incoming, local, members, timings};

const PARTITIONS: u16 = 2;

/// The number of connections that the two ports have accepted.
#[derive(Clone, Default)]
pub struct Taken {
    pub grpc: Arc<AtomicU64>,
    pub bulk: Arc<AtomicU64>,
}

/// A running datacenter.
pub struct Datacenter {
    pub objects: Objects,
    pub replication: Replication,
    meta: Meta,
    control: Control,
    volumes: Arc<VolumeSet>,
    host: Arc<RaftHost>,
    servers: JoinSet<()>,
    workers: Workers,
}

struct NoPeers;

impl PeerChannels for NoPeers {
    fn channel(&self, _node: NodeId) -> Option<Channel> {
        None
    }
}

impl Datacenter {
    /// Starts a datacenter and waits until it serves. Call this function on the datacenter's simulated host.
    pub async fn start(
        index: usize,
        directory: &Path,
        identity: Identity,
        wall: Arc<ManualClock>,
        taken: &Taken,
    ) -> Self {
        let (node, one) = (NodeId(1), BTreeSet::from([NodeId(1)]));
        let local = local(index);
        let clock = HybridClock::open(&directory.join("clock.bound"), wall, ClockConfig { skew_ms_max: 500 }).unwrap();
        let store = Store::open(&directory.join("meta"), &SharedMemory::new(8 << 20, 16 << 20)).unwrap();
        std::fs::create_dir_all(directory.join("volumes")).unwrap();
        let options = VolumeOptions::default();
        let volumes =
            VolumeSet::open_with(&directory.join("volumes"), RealFileSystem::new(), clock.clone(), options).unwrap();
        let memory = {
            let (store, own) = (store.clone(), local.datacenter);
            Arc::new(move |peer: meridian_wire::Peer| {
                let view = store.view(GroupId::CONTROL);
                let peer = (peer.datacenter, peer.node);
                meridian_replication::BootKnowledge {
                    remembered: meridian_control::remembered_boot(&view, own, peer).unwrap(),
                    incarnation: meridian_types::Incarnation(0),
                    disk: DiskState::Intact,
                    map: None,
                    is_map_committed: false,
                    bootstrapped_again: None,
                    applied_through: meridian_types::Timestamp::ZERO,
                }
            })
        };
        let host_config =
            HostConfig { election_ms_min: 200, election_ms_max: 400, heartbeat_ms: 100, ..HostConfig::new(local) };
        let host = RaftHost::new(host_config, store, Arc::new(NoPeers), &Workers::for_tests());
        let service = ReplicationService::new(local, members(), clock.clone(), memory);
        let mut servers = JoinSet::new();
        let grpc = Port::counted(GRPC_PORT, taken.grpc.clone()).await.unwrap();
        let router = server(members(), &timings()).add_service(replication_server(service.clone()));
        let secured = secured(incoming(grpc), &identity);
        servers.spawn(async move { router.serve_with_incoming(secured).await.unwrap() });
        let replicas = ReplicasConfig { local, boot_counter: 5, timings: ReplicaTimings::default() };
        let replicas = Replicas::new(replicas, None, volumes.clone(), &Workers::for_tests());
        let bulk = Port::counted(BULK_PORT, taken.bulk.clone()).await.unwrap();
        {
            let identity = identity.clone();
            let volumes = (replicas.clone(), service.clone());
            let forwarded: meridian_replication::ForwardHandler =
                std::sync::Arc::new(|_, _| Box::pin(async { panic!("unexpected forwarded request") }));
            servers.spawn(async move {
                serve_bulk(bulk, (identity, members()), volumes, forwarded, std::future::pending()).await;
            });
        }
        let meta = Meta::start(MetaConfig::new(local.datacenter, PARTITIONS, one.clone()), host.clone(), clock.clone());
        let meta = meta.await.unwrap();
        let control = control_config(index, node, one);
        let workers = Workers::for_tests();
        let control = Control::start(control, host.clone(), clock.clone(), replicas.clone(), &workers).await.unwrap();
        let (meta_too, control_too) = (meta.clone(), control.clone());
        let replication =
            Replication::start(config(index), &identity, meta_too, control_too, &replicas, clock.clone(), &workers)
                .unwrap();
        control.attach_known_lengths(replication.committed_lengths());
        service.set(replication.clone());
        let objects = ObjectsConfig {
            cluster: "test".to_owned(),
            owner_limits: Default::default(),
            transit: None,
            sign_on: Default::default(),
            cluster_keys: meridian_sigv4::ClusterKey::new([7; 32]).into(),
            datacenter: local.datacenter,
            partitions: PARTITIONS,
            region: NAMES[index].parse().unwrap(),

            chunk_budget_bytes: 64 << 20,
            cache_bytes: 0,
            spool: meridian_object::Spool::open(RealFileSystem::new(), directory.join("spool")).unwrap(),
            read_grace: std::time::Duration::from_secs(60),
            kms: Arc::new(meridian_object::EveryKey),
            webhooks: Default::default(),
            account: "admin".to_owned(),
        };
        let (bytes, buckets) = (replication.remote.clone(), replication.remote.clone());
        let objects = Objects::new(objects, meta.clone(), replicas, control.clone(), clock, bytes, buckets);
        while !(meta.ready() && control.ready()) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Self { objects, replication, meta, control, volumes, host, servers, workers }
    }

    pub async fn stop(mut self) {
        self.servers.shutdown().await;
        let lanes = || self.workers.list().iter().filter(|worker| worker.name.contains(" lane from ")).count();
        assert_eq!(lanes(), 2 * (NAMES.len() - 1), "both lanes of each source run until the end");
        self.replication.shutdown().await;
        assert_eq!(lanes(), 0);
        self.control.shutdown().await;
        self.meta.shutdown().await;
        self.host.shutdown().await;
        self.volumes.shutdown().await;
    }
}

/// The replica code with which every datacenter stores all bytes.
fn everywhere() -> ReplicaCode {
    "200".parse().unwrap()
}

fn control_config(index: usize, node: NodeId, members: BTreeSet<NodeId>) -> ControlConfig {
    let others = (0..NAMES.len()).filter(|other| *other != index);
    ControlConfig {
        datacenter: datacenter(index),
        datacenter_name: NAMES[index].parse().unwrap(),
        node,
        members: members.into(),
        node_info: NodeInfo {
            name: "n1".parse().unwrap(),
            rack: "r1".to_owned(),
            s3: String::new(),
            rest: String::new(),
            grpc: String::new(),
            bulk: String::new(),
        },
        gossip: String::new(),
        boot_counter: 5,
        renewal: None,
        first_map: None,
        mirrors_to: others.map(datacenter).collect::<Vec<DatacenterId>>(),
        code: meridian_control::ConfiguredCode::Named(everywhere()),
        partitions: PARTITIONS,
        liveness: Default::default(),
        missing: meridian_control::MissingLimits::default(),
        join_wait_ms_max: 10_000,
        wait_ms_max: 10_000,
    }
}
