//! A running node. Its subsystems start in four phases: storage, consensus, replication and client ports. They stop in
//! the reverse order.
//!
//! Invariants: the node serves nothing until it has incremented its boot counter (the number of its starts) and
//! registered the new value with its datacenter. The registration detects a disk that was restored from an old copy
//! (rollback-detected). Ports are bound before anything is started.

mod boot;
mod clients;
mod consensus;
mod damaged_store;
mod dependencies;
mod failed_requests;
mod findings;
mod forwarding;
mod founding;
mod group_plans;
mod introductions;
mod joining;
mod listeners;
mod map_changes;
mod missed_nodes;
mod named_code;
mod new_nodes;
mod old_disk;
mod preflight;
mod recovery;
mod replication;
mod salvage;
mod second_copy;
mod second_store;
mod server_disks;
mod storage;
mod traces;
mod view;
mod workers;

pub use consensus::JOIN_WAIT_MS_MAX;
pub use introductions::await_introduction;
pub use preflight::check_files;
pub use recovery::{RecoveryReport, RecoveryRequest, StopsForRecovery, cancel_recovery, recover};
pub use replication::replication_config;

pub use crate::metadata_copies::{WatchedDisks, leave_out_silent_disks};

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_admin_api::Readiness;
use meridian_boxed::boxed;
use meridian_maintenance::Maintenance;
use meridian_replication::Replication;
use meridian_rest::NodeView;
use meridian_store::SharedMemory;
use meridian_workers::Workers;
use parking_lot::Mutex;

use crate::client_ports::ClientPorts;
use crate::config::{LimitsSection, NodeConfig};
use crate::identity::{Identity, IdentityError, Layout};
use crate::metadata_copies::MetadataCopies;
use crate::node::consensus::Consensus;
use crate::node::storage::{Storage, first_copy_failed};
use crate::node::view::View;
use crate::node::workers::NodeWorkers;
use crate::{free_space, private_files};

/// How long `wait_ready` pauses between two checks.
const READY_POLL: Duration = Duration::from_millis(20);

/// Memory that all nodes of this process share.
#[derive(Clone)]
pub struct ProcessMemory {
    store: Arc<SharedMemory>,
}

impl ProcessMemory {
    pub fn new(limits: &LimitsSection) -> Self {
        let store = SharedMemory::new(limits.cache_mib << 20, limits.write_buffers_mib << 20);
        Self { store: Arc::new(store) }
    }
}

/// A running node.
pub struct RunningNode {
    /// The configuration with which it was started.
    as_configured: NodeConfig,
    view: Arc<View>,
    replication: Replication,
    maintenance: Maintenance,
    consensus: Consensus,
    storage: Storage,
    workers: NodeWorkers,
    /// Set when the node has to start again for a recovery.
    recovery: recovery::Signal,
    /// Holds the lock of the data directory.
    _identity: Arc<Mutex<Identity>>,
}

impl RunningNode {
    /// Starts a node. Leaders are elected and volumes are created in the background; `wait_ready` waits for that.
    #[boxed]
    pub async fn start(config: NodeConfig, memory: ProcessMemory) -> Result<Self> {
        let node_name = config.member.name.clone();
        let recovery = recovery::Signal::new(false);
        let mut requested = recovery.subscribe();
        let started = tokio::select! {
            biased;
            started = Self::start_subsystems(config, memory, recovery.clone()) => started,
            _ = requested.wait_for(|is_requested| *is_requested) => Err(StopsForRecovery.into()),
        };
        started.with_context(|| format!("start node {node_name}"))
    }

    async fn start_subsystems(config: NodeConfig, memory: ProcessMemory, recovery: recovery::Signal) -> Result<Self> {
        let mut config = second_store::prepare(config).await?;
        let as_configured = config.clone();
        let ports = ClientPorts::open(&config)?;
        let (datacenter, node) = (config.datacenter.id, config.member.id);
        let copies = MetadataCopies::find(&mut config)?;
        let identity = match Identity::take(&config.data, config.cluster, datacenter, node, layout(&config)) {
            Err(error @ IdentityError::Io { .. }) => return Err(first_copy_failed(&copies, error.into())),
            taken => taken?.with_mirrors(&config.mirrors),
        };
        copies.begin().map_err(|error| first_copy_failed(&copies, error.into()))?;

        private_files::tighten_data(&config.data);
        let mut recovered = None;
        if recovery::is_stopped(&config.data) {
            let storage = recovered.insert(Storage::open(&config, &copies, memory.clone()).await?);
            recovery::serve_stopped(&config, storage, identity.disk()).await?;
        }
        let (for_nodes, for_clients) = listeners::bind(&config).await?;
        let workers = NodeWorkers::new();
        let serving = &workers.serving;

        let storage = match recovered {
            Some(storage) => storage,
            None => Storage::open(&config, &copies, memory.clone()).await?,
        };
        free_space::watch(serving, &storage.room);
        serving.spawn(damaged_store::Verifier::new(storage.store.clone()));
        let (consensus, parts) =
            Consensus::start(&config, identity, &storage, for_nodes, recovery.clone(), &workers).await?;
        damaged_store::announce(serving, &consensus.gossip, &storage);
        workers::announce(serving, &consensus.gossip);
        let identity = Arc::clone(&parts.identity);
        let (replication, maintenance) = parts.start(&storage, &consensus, recovery.clone(), &workers)?;
        let store_memory = SharedMemory::clone(&memory.store);
        second_copy::start(serving, node, &storage, &consensus, store_memory, recovery.clone()).await;
        if let Some(server) = config.server.clone() {
            let disks = Arc::clone(&maintenance.disks);
            server_disks::start(serving, server, &storage.volumes, &copies, disks, recovery.clone()).await;
        }
        serving.spawn(consensus.map_changes(Arc::clone(&identity), replication.clone()));
        let introducer = consensus.introducer.clone();
        serving.spawn(introductions::SilentNodes { introducer, replication: replication.clone(), round: 0 });
        serving.spawn(group_plans::GroupPlanner::new(&config, &consensus.control, &consensus.meta));
        serving.spawn(group_plans::SplitRequests::new(&config, &consensus.control, &consensus.meta));
        joining::begin(&replication).await?;
        serving.spawn(joining::Joining::new(replication.clone(), config.datacenter.name.clone()));
        let view =
            clients::serve(config, ports, &storage, &consensus, &replication, &maintenance, for_clients, &workers)
                .await?;
        Ok(Self {
            as_configured,
            view,
            replication,
            maintenance,
            consensus,
            storage,
            workers,
            recovery,
            _identity: identity,
        })
    }

    /// Returns once the node is ready for requests: leaders are known and volumes are writable.
    pub async fn wait_ready(&self) {
        while !self.view.readiness().ready {
            tokio::time::sleep(READY_POLL).await;
        }
    }

    /// The supervisor of the node's background work.
    pub fn workers(&self) -> &Workers {
        &self.workers.all
    }

    /// Why the node is not ready for requests; `None` if it is ready.
    pub fn not_ready(&self) -> Option<String> {
        let Readiness { ready, missing, .. } = self.view.readiness();
        (!ready).then(|| format!("{} is not ready: {}", self.view.config.member.name, missing.join("; ")))
    }

    /// Describes the first index or count on this node that differs from its rows (`indexes-equal-rows`). It reads all
    /// rows on the calling thread, so it suits only small stores. Partitions that can't be read are left out.
    pub fn wrong_index(&self) -> Option<String> {
        let meta = &self.replication.local.meta;
        meta.partitions().find_map(|partition| {
            let fault = meridian_index::queries::wrong_index(&meta.local_view(partition).ok()?).ok()??;
            Some(format!("partition {partition}: {fault}"))
        })
    }

    /// If a full disk has stopped a part of the node, returns a description of the failure. That part stays stopped
    /// until the node is restarted.
    pub fn stopped_by_full_disk(&self) -> Option<String> {
        self.storage.stopped_by_full_disk()
    }

    /// Whether the node must start again, for `meridian repair recover` or because its disk is an old copy.
    pub fn stops_for_recovery(&self) -> bool {
        *self.recovery.borrow()
    }

    /// Whether the node must start again to repair its metadata store. A repair that has failed is tried again only if
    /// `is_retry_due`, and if the datacenter has other nodes.
    pub fn needs_repair(&self, is_retry_due: bool) -> bool {
        match self.storage.repair_failure {
            None => self.storage.store.damage().is_some(),
            Some(_) => is_retry_due && self.has_siblings(),
        }
    }

    /// The paths of the node's disks.
    pub fn disk_paths(&self) -> Vec<std::path::PathBuf> {
        self.storage.copies.disk_paths()
    }

    /// The node's disks, for a thread that watches for hangs.
    pub fn watched_disks(&self) -> WatchedDisks {
        WatchedDisks { copies: Arc::downgrade(&self.storage.copies), volumes: Arc::downgrade(&self.storage.volumes) }
    }

    /// Whether the datacenter has other nodes.
    pub fn has_siblings(&self) -> bool {
        self.consensus.control.nodes().len() > 1
    }

    /// Makes the node report "not ready" while it continues to serve requests. Returns how long the node should stay in
    /// this state before `stop`.
    pub fn announce_stop(&self) -> Duration {
        self.view.stopping.store(true, Ordering::Relaxed);
        Duration::from_millis(self.view.config.timing.stop_notice_ms)
    }

    /// Waits for requests in flight to finish, then stops every subsystem.
    #[boxed]
    pub async fn stop(self) {
        // Transfer leadership while this node still serves, so that writes continue elsewhere without an election
        // delay.
        self.consensus.host.hand_over().await;
        self.consensus.host.resign_leases().await;
        self.consensus.host.streams().close();
        self.storage.room.close();
        self.workers.serving.stop();
        self.replication.end_waits();
        self.workers.end_serving().await;
        self.maintenance.sweep.stop().await;
        self.view.tracer.shutdown().await;
        self.replication.shutdown().await;
        self.consensus.control.shutdown().await;
        self.consensus.meta.shutdown().await;
        self.consensus.host.shutdown().await;
        self.storage.volumes.shutdown().await;
        self.consensus.gossip.shutdown().await;
    }
}

fn layout(config: &NodeConfig) -> Layout {
    let initial_members = config.datacenter.nodes.iter().filter(|_| !config.joins);
    let nodes = initial_members.map(|node| (node.id, node.rack.clone()));
    Layout { partitions: config.partitions, nodes: nodes.collect() }
}

#[cfg(test)]
mod tests;
