//! `Control` is this node's handle to the control group. It starts and connects the parts of this crate. Its methods,
//! in one file per subject, read the registry, propose a command, or call one of the parts.
//!
//! Invariants: `start` registers this node before any volume is created or any key is issued. The registered boot
//! counter (the number of starts) must exceed all earlier ones. This check reveals a disk that was restored from an
//! older copy (rollback-detected). The background tasks end at `shutdown`, or when the last handle is dropped.

mod codes;
mod health;
mod layouts;
pub(crate) mod membership;
pub(crate) mod mirrors;
pub(crate) mod recovery;
mod removals;
pub(crate) mod takeovers;
mod twins;
pub(crate) mod volumes;

use std::sync::Arc;
use std::time::Duration;

use meridian_boxed::boxed;
use meridian_env::{HybridClock, entropy};
use meridian_raft::{Leadership, RaftHost};
use meridian_replicas::Replicas;
use meridian_types::{FeatureLevel, NodeId};
use meridian_workers::Workers;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use crate::config::ControlConfig;
use crate::keys::NeedleKeys;
use crate::maintenance::{Maintenance, follow_registry};
use crate::placement::PlacementView;
use crate::proposing::Proposing;
use crate::repair::RepairPlanner;
use crate::repair::local::LocalRepair;
use crate::space::Space;
use crate::state::command::{Command, Refusal, Response};
use crate::state::error::{ControlError, unexpected_response};
use crate::state::machine::ControlMachine;
use crate::writable::Writable;
use crate::writable::directory::Directory;

/// The pause before a registration is retried because its outcome is unknown.
const REGISTER_PAUSE: Duration = Duration::from_millis(100);

/// The control group of this node; clones share it.
#[derive(Clone)]
pub struct Control {
    inner: Arc<Inner>,
}

/// The parts. None of them knows this struct.
struct Inner {
    config: Arc<ControlConfig>,
    host: Arc<RaftHost>,
    proposing: Arc<Proposing>,
    placement: Arc<PlacementView>,
    writable: Arc<Writable>,
    keys: Arc<NeedleKeys>,
    space: Arc<Space>,
    /// Wakes `Maintenance`.
    wake: Arc<Notify>,
    registry_changed: watch::Sender<u64>,
    workers: Workers,
    _stop: DropGuard,
}

impl Control {
    /// Starts the group, registers the node with its boot counter (rollback-detected), leases a key range and creates
    /// the volumes of the default code. Also connects `replicas` to the registry. The call succeeds even if the replica
    /// code can't be met or the disk is full; `lease_volume` then returns the error.
    ///
    /// # Errors
    /// `BootCounterWentBack` or `RegistryWentBack` if a disk was restored from an older copy. `Unavailable` if no
    /// leader is elected in time.
    #[boxed]
    pub async fn start(
        config: ControlConfig,
        host: Arc<RaftHost>,
        clock: Arc<HybridClock>,
        replicas: Replicas,
        workers: &Workers,
    ) -> Result<Control, ControlError> {
        let (datacenter, node, name) = (config.datacenter, config.node, config.datacenter_name.clone());
        let wait = Duration::from_millis(config.wait_ms_max);
        let machine =
            ControlMachine { datacenter, understood: config.liveness.feature_level(node).unwrap_or_default() };
        let proposing = Arc::new(Proposing::start(machine, node, &config.members, &host, clock, wait).await?);
        let members = config.mirrors_to.iter().copied().chain([datacenter]).collect();
        let placement = PlacementView::new(
            (datacenter, name.clone()),
            node,
            config.code,
            config.first_map.iter().flat_map(|map| map.nodes.clone()).collect(),
            members,
            config.liveness.clone(),
            replicas.clone(),
        );
        let (placement, wake, workers) = (Arc::new(placement), Arc::new(Notify::new()), workers.group());
        let writable = Writable::new(placement.clone(), proposing.clone(), replicas.clone(), wake.clone());
        let inner = Inner {
            writable: Arc::new(writable),
            keys: Arc::new(NeedleKeys::new(proposing.clone(), wake.clone())),
            space: Arc::new(Space::new(proposing.clone(), Arc::clone(replicas.volumes()))),
            registry_changed: watch::Sender::new(0),
            _stop: workers.stop_on_drop(),
            config: Arc::new(config),
            host,
            proposing,
            placement,
            wake,
            workers,
        };
        replicas.attach(Arc::new(Directory { writable: Arc::downgrade(&inner.writable), datacenter: name }));
        let inner = Arc::new(inner);
        inner.decide_twins_of(replicas.volumes());
        inner.join().await?;
        inner.start_workers(replicas);
        Ok(Control { inner })
    }

    /// Call when a node appears in gossip or goes missing. Wakes the maintenance task at once.
    pub fn liveness_changed(&self) {
        self.inner.wake.notify_one();
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.inner.config.node
    }

    /// Whether a node was removed as lost, and so has not moved its data away.
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.inner.proposing.registry().lost_nodes.contains(&node)
    }

    /// Whether gossip receives heartbeats of a node.
    pub fn is_live(&self, node: NodeId) -> bool {
        self.inner.config.liveness.is_live(node)
    }

    /// Whether the metadata disk is so full that this node learns of no new or moved volume.
    pub fn is_registry_frozen(&self) -> bool {
        self.inner.proposing.group().room() == meridian_env::Room::Nothing
    }

    /// Whether this node leads the group.
    pub fn is_leader(&self) -> bool {
        self.inner.proposing.leadership().serving
    }

    /// The committed feature level. All nodes of this datacenter understand the commands and rows of this level.
    pub fn feature_level(&self) -> FeatureLevel {
        self.inner.proposing.registry().feature_level
    }

    /// The boot counter that this datacenter reports to its peers. Each registration of a node increments it.
    pub fn boot_counter(&self) -> u64 {
        self.inner.proposing.registry().state.boot_counter
    }

    /// The leader that this node knows of, and the term.
    pub fn leader(&self) -> Option<(NodeId, u64)> {
        let Leadership { leader, term, .. } = self.inner.proposing.leadership();
        Some((leader?, term))
    }

    /// A counter that increases with every applied command, including watermark reports.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.proposing.group().applied()
    }

    /// Whether the node is ready: the group has a leader, and a volume of the default code accepts appends.
    pub fn ready(&self) -> bool {
        let first = self.inner.writable.first(self.codes().for_write(None, None));
        self.inner.proposing.is_led() && first.is_some_and(|volume| self.inner.writable.has_room(volume))
    }

    /// Ends the background tasks.
    pub async fn shutdown(&self) {
        self.inner.workers.shutdown().await;
    }
}

impl Inner {
    fn start_workers(&self, replicas: Replicas) {
        let Self { config, proposing, placement, writable, space, wake, workers, .. } = self;
        let local_wake = Arc::new(Notify::new());
        let planner = RepairPlanner::new(config.missing, proposing.clone(), placement.clone(), writable.clone());
        let maintenance = Maintenance::new(
            config.clone(),
            proposing.clone(),
            planner,
            writable.clone(),
            self.keys.clone(),
            local_wake.clone(),
        );
        workers.run("volumes and repair plans", |health| maintenance.run(wake.clone(), health));
        let (changed, wakes) = (self.registry_changed.clone(), [wake.clone(), local_wake.clone()]);
        workers.run("registry changes", |_| follow_registry(proposing.clone(), changed, wakes));
        workers.run("space of deleted data", |health| space.clone().run(health));
        let repair = LocalRepair::new(proposing.clone(), writable.clone(), replicas);
        workers.run("replica copies", |health| repair.run(local_wake, health));
    }

    /// Waits for a leader, registers this node, checks its volume files, and only then leases keys and creates volumes.
    async fn join(&self) -> Result<(), ControlError> {
        let files = self.writable.own_files();
        self.proposing.led(Duration::from_millis(self.config.join_wait_ms_max)).await?;
        // This returns after the registration is applied here, so the local registry includes all earlier commands.
        self.register_node().await?;
        self.renew().await?;
        let registry = self.proposing.registry();
        self.proposing.clock().observe(registry.state.registry_closed);
        self.writable.check_files(&files)?;
        self.keys.lease_keys().await?;
        if let Err(error) = self.writable.grow_all().await {
            tracing::warn!(%error, "no volumes are ready yet");
        }
        Ok(())
    }

    /// Registers this node's boot counter (rollback-detected). If the outcome is unknown, the registration is retried
    /// with the same session id, so that the retry is not mistaken for a second boot.
    async fn register_node(&self) -> Result<(), ControlError> {
        let ControlConfig { node, node_info: info, gossip, boot_counter, .. } = &*self.config;
        let (node, boot_counter, session) = (*node, *boot_counter, entropy::request_id());
        let deadline = Instant::now() + Duration::from_millis(self.config.join_wait_ms_max);
        loop {
            let command =
                Command::RegisterNode { node, info: info.clone(), gossip: gossip.clone(), boot_counter, session };
            match self.proposing.propose(command).await {
                Ok(Response::NodeRegistered { .. }) => return Ok(()),
                Ok(Response::Refused(Refusal::NodeRemoved)) => return Err(ControlError::NodeRemoved { node }),
                Ok(Response::Refused(Refusal::BootCounterWentBack { registered })) => {
                    return Err(ControlError::BootCounterWentBack { node, registered, given: boot_counter });
                }
                Ok(other) => return Err(unexpected_response(other)),
                Err(ControlError::Unknown | ControlError::NotLeader { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(REGISTER_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Skips the ids that may have been issued before the disks were lost or restored (ids-issued-once,
    /// rollback-detected).
    async fn renew(&self) -> Result<(), ControlError> {
        let Some(renewal) = self.config.renewal else { return Ok(()) };
        match self.proposing.propose(renewal.command(self.config.node, self.proposing.clock().wall())).await? {
            Response::Renewed => Ok(()),
            other => Err(unexpected_response(other)),
        }
    }
}
