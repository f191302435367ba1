//! `Control` is this node's handle to the control group, which stores the datacenter's nodes and its volume registry.
//!
//! This module contains the public API, the startup, and the task that prepares volumes and needle keys (the ids of the
//! records in volumes) in advance. `machine` defines what a command changes; `writable` decides which volumes to use.
//!
//! Invariants: `start` registers this node before any volume is created or any key is issued. The registered boot
//! counter (the number of starts) must exceed all earlier ones. This check reveals a disk that was restored from an
//! older copy (rollback-detected). The background tasks end at `shutdown`, or when the last handle is dropped.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use meridian_env::{HybridClock, entropy};
use meridian_raft::{ForwardHandler, GroupMembers, Leadership, MemberChange, RaftHost};
use meridian_replicas::Replicas;
use meridian_store::GroupId;
use meridian_topology::GroupPlan;
use meridian_types::{
    DatacenterId, DatacenterName, FeatureLevel, Fid, NeedleKey, NodeId, ReplicaCode, Timestamp, VolumeId,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::changes::{Changes, NotingMachine};
use crate::directory::Directory;
use crate::keys::KeyLeases;
use crate::mirrors::share_out;
use crate::placement_view::PlacementView;
use crate::proposing::{CommandsOfOthers, Proposing, unexpected_response};
use crate::registry::{Registry, RegistryCache, VolumeRegistry};
use crate::repair::REPAIR_LEVEL;
use crate::space::{self, SpaceWork};
use crate::writable::Writable;
use crate::{
    Command, CommittedLengths, ControlError, ControlMachine, CopyRecord, DatacenterMap, HELD_REASON_LENGTH_MAX,
    KEYS_IN_LEASE_MAX, Liveness, MIRRORS_IN_COMMAND_MAX, MissingLimits, NodeInfo, NodeRecord, NodeReport, PeerRecord,
    Refusal, Renewal, RepairSettings, Response, VolumeRecord, VolumeState, WatermarkReport, local_repair,
};

/// The default for `ControlConfig::wait_ms_max`. It is longer than an election takes.
pub const WAIT_MS_MAX_DEFAULT: u64 = 10_000;
/// The maximum `count` of `next_keys`. The rest of a leased range of keys is discarded if it has fewer than `count`
/// keys, so this limit is small compared with a range.
pub const KEYS_IN_ROW_MAX: u64 = KEYS_IN_LEASE_MAX / 16;
/// How often the maintenance task prepares volumes and needle keys if nothing wakes it earlier.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(3);
/// How long a quorum may take to confirm the leader. After a timeout, the next maintenance round checks again.
const LEAD_CHECK_WAIT: Duration = Duration::from_secs(1);
/// The pause before a registration is retried because its outcome is unknown.
const REGISTER_PAUSE: Duration = Duration::from_millis(100);

/// The committed state of repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairView {
    pub paused: bool,
    pub copies: Vec<CopyRecord>,
    /// Files that are kept until their replacement is complete, or that wait to be deleted.
    pub replaced_files: usize,
    /// The number of mirrors of sealed volumes that are complete on their node.
    pub mirrors_whole: usize,
    pub mirrors_fetched_again: usize,
}

/// This node's progress in freeing the space of deleted data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceView {
    /// Bytes freed since the node started.
    pub freed_bytes: u64,
    /// The file system can't free a part of a file.
    pub has_no_holes: bool,
}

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
    /// The boot counter from the node's identity file. It is incremented each time the node starts.
    pub boot_counter: u64,
    /// The cluster's number of partitions, without the catalog (the partition that stores buckets and users).
    pub partitions: u16,
    /// The liveness of the nodes according to gossip.
    pub liveness: Liveness,
    /// The other datacenters of the cluster at startup, in any order. `Control::set_datacenters` changes the list.
    pub mirrors_to: Vec<DatacenterId>,
    /// The cluster's default replica code. Volumes with this code are created when the node starts.
    pub code: ReplicaCode,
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

/// The control group of this node; clones share it.
#[derive(Clone)]
pub struct Control {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) config: ControlConfig,
    host: Arc<RaftHost>,
    pub(crate) proposing: Arc<Proposing>,
    pub(crate) writable: Writable,
    pub(crate) space: SpaceWork,
    keys: Mutex<KeyLeases>,
    /// Serializes key leases, so that only one range is leased even if many writers wait for keys.
    leasing: tokio::sync::Mutex<()>,
    /// Wakes the maintenance task.
    wake: Arc<Notify>,
    /// Wakes `local_repair`.
    local_wake: Arc<Notify>,
    registry_changed: watch::Sender<u64>,
    stop: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// Handles commands that other nodes forward. `RaftHost` does not own the handler, so this field keeps it alive.
    _commands: Arc<dyn ForwardHandler>,
}

impl Control {
    /// Starts the group, registers the node with its boot counter (rollback-detected), leases a key range and creates
    /// the volumes of the default code. Also connects `replicas` to the registry. The call succeeds even if the replica
    /// code can't be met or the disk is full; `lease_volume` then returns the error.
    ///
    /// # Errors
    /// `BootCounterWentBack` or `RegistryWentBack` if a disk was restored from an older copy. `Unavailable` if no
    /// leader is elected in time.
    pub async fn start(
        config: ControlConfig,
        host: Arc<RaftHost>,
        clock: Arc<HybridClock>,
        replicas: Replicas,
    ) -> Result<Control, ControlError> {
        let changes = Arc::new(Changes::default());
        let machine = ControlMachine { datacenter: config.datacenter };
        let machine = Arc::new(NotingMachine::new(machine, Arc::clone(&changes)));
        let started = host.start_group(GroupId::CONTROL, machine, config.members.clone()).await;
        let group = started.map_err(|error| ControlError::Unavailable { reason: format!("start: {error}") })?;
        let damaged = |error: crate::records::RowError| ControlError::Damaged { reason: error.to_string() };
        let cache = RegistryCache::new(group.clone(), changes).map_err(damaged)?;
        let wait = Duration::from_millis(config.wait_ms_max);
        let leadership = group.leadership();
        let commands: Arc<dyn ForwardHandler> = Arc::new(CommandsOfOthers { group: group.clone(), wait });
        host.handle_forwarded(GroupId::CONTROL, &commands);
        let route = host.route(GroupId::CONTROL, config.members.clone(), Some(group.clone()));
        let node = config.node;
        let proposing = Arc::new(Proposing { group, route, clock, cache, leadership, node, wait });
        let members = config.mirrors_to.iter().copied().chain([config.datacenter]).collect();
        let datacenter = (config.datacenter, config.datacenter_name.clone());
        let place = PlacementView::new(datacenter, config.node, members, config.liveness.clone(), replicas.clone());
        let writable = Writable::new(place, config.code, proposing.clone(), replicas.clone());
        let (stop, stopping) = watch::channel(false);
        let inner = Arc::new(Inner {
            config,
            host,
            proposing,
            writable,
            space: SpaceWork::default(),
            keys: Mutex::default(),
            leasing: tokio::sync::Mutex::default(),
            wake: Arc::new(Notify::new()),
            local_wake: Arc::new(Notify::new()),
            registry_changed: watch::Sender::new(0),
            stop,
            tasks: Mutex::default(),
            _commands: commands,
        });
        let control = Arc::downgrade(&inner);
        replicas.attach(Arc::new(Directory { control, datacenter: inner.config.datacenter_name.clone() }));
        inner.join().await?;
        let maintenance = maintain(Arc::downgrade(&inner), inner.wake.clone(), stopping.clone());
        let following = follow(Arc::downgrade(&inner), inner.proposing.group.applied(), stopping.clone());
        let space = space::run(Arc::downgrade(&inner), Arc::clone(replicas.volumes()), stopping.clone());
        let repair = local_repair::run(Arc::downgrade(&inner), replicas, Arc::clone(&inner.local_wake), stopping);
        let tasks = [tokio::spawn(maintenance), tokio::spawn(following), tokio::spawn(space), tokio::spawn(repair)];
        inner.tasks.lock().extend(tasks);
        Ok(Control { inner })
    }

    /// Changes the control group's members to match the committed plan. Call it after `start` and after each change of
    /// the plan. The call is idempotent. `Meta::apply_plan` does this for the other groups.
    pub fn apply_plan(&self, plan: &GroupPlan) {
        self.inner.proposing.group.change_members(GroupMembers::from(plan));
    }

    /// The membership change that is in progress, if this node leads the control group.
    pub fn group_progress(&self) -> Option<MemberChange> {
        self.inner.proposing.group.member_change()
    }

    /// Whether the control group has the members of the plan, as its leader reports.
    pub async fn has_reached(&self, plan: &GroupPlan) -> bool {
        self.inner.host.has_members(GroupId::CONTROL, &GroupMembers::from(plan)).await
    }

    /// Checks that a replica code can be met with this datacenter's registered nodes and the other datacenters. All of
    /// them are assumed to be live (code-fits-machines).
    ///
    /// # Errors
    /// `Placement` says what is missing.
    pub fn check_code(&self, code: ReplicaCode) -> Result<(), ControlError> {
        Ok(self.inner.writable.place.check(&self.inner.proposing.cache.get(), code)?)
    }

    /// Returns an open volume with this replica code that this node can write to. Normally needs no round trip.
    ///
    /// # Errors
    /// `Placement` says what is missing for the code; `Volume` means that no file can be created.
    pub async fn lease_volume(&self, code: ReplicaCode) -> Result<VolumeId, ControlError> {
        if let Some(volume) = self.inner.writable.first(code) {
            return Ok(volume);
        }
        let volume = self.inner.writable.make_first(code).boxed().await?;
        self.inner.wake.notify_one(); // the next volumes are created ahead of need
        Ok(volume)
    }

    /// Returns a fid (the full id of a needle) that was never issued before, with a new random cookie. Waits only if
    /// the current range of keys is used up before the next range has been leased.
    ///
    /// # Errors
    /// The error that prevented leasing keys.
    pub async fn next_fid(&self, volume: VolumeId) -> Result<Fid, ControlError> {
        Ok(Fid { volume, key: self.inner.next_key().await?, cookie: entropy::cookie() })
    }

    /// Reserves `count` consecutive needle keys that were never issued before, and returns the first. Used by callers
    /// that need several keys for one volume at once. `count` is at most `KEYS_IN_ROW_MAX`.
    ///
    /// # Errors
    /// As `next_fid`.
    pub async fn next_keys(&self, count: u64) -> Result<NeedleKey, ControlError> {
        assert!(count <= KEYS_IN_ROW_MAX, "too many consecutive needle keys were requested");
        self.inner.next_keys(count).await
    }

    /// Reports that an append failed or that the volume is full. `lease_volume` no longer returns the volume, and it is
    /// sealed (closed for appends) in the background. A volume that is not in use here is left as it is.
    pub async fn report_failed(&self, volume: VolumeId) {
        self.inner.report_failed(volume);
    }

    /// Registers `known` as an additional source of committed lengths, which is queried whenever a volume is sealed
    /// (seal-keeps-acknowledged). Only the first call has an effect.
    pub fn attach_known_lengths(&self, known: Arc<dyn CommittedLengths>) {
        self.inner.writable.attach(known);
    }

    /// Every volume of this datacenter that was not dropped, by id.
    pub fn volumes(&self) -> Vec<VolumeRecord> {
        let registry = self.inner.proposing.cache.get();
        registry.volumes.iter().filter(|record| record.state != VolumeState::Dropped).cloned().collect()
    }

    /// A volume of this datacenter, even a dropped one.
    pub fn volume(&self, volume: VolumeId) -> Option<VolumeRecord> {
        self.inner.proposing.cache.get().volume(volume).cloned()
    }

    /// Closes the registry at `t`: every later volume gets a creation time above `t` (closed-before-watermark). Returns
    /// the time up to which the registry is now closed (its closed timestamp), which is at least `t`. Needs no round
    /// trip if the registry is already closed that far. The replication driver decides when to close.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn close_registry(&self, t: Timestamp) -> Result<Timestamp, ControlError> {
        let closed = self.registry_closed();
        if closed >= t {
            return Ok(closed);
        }
        self.inner.proposing.clock.observe(t);
        match self.inner.proposing.propose(Command::CloseRegistry { at: t }).await? {
            Response::Closed(closed) => Ok(closed),
            other => Err(unexpected_response(other)),
        }
    }

    /// The registry's closed timestamp. A later call of `volumes()` includes every volume that can ever hold data
    /// stamped at or below this timestamp. `registry` returns the timestamp and the volumes as one snapshot.
    pub fn registry_closed(&self) -> Timestamp {
        self.inner.proposing.cache.get().state.registry_closed
    }

    /// A snapshot of the volumes, including dropped ones, and of the registry's closed timestamp, as sent to peers
    /// (closed-before-watermark).
    pub fn registry(&self) -> VolumeRegistry {
        VolumeRegistry(self.inner.proposing.cache.get())
    }

    /// Commits this node's replication progress for all source datacenters in one command. Committed progress never
    /// decreases. Also closes the registry.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn report_watermarks(&self, mut reports: Vec<NodeReport>) -> Result<(), ControlError> {
        for held in reports.iter_mut().filter_map(|report| report.held.as_mut()) {
            held.truncate(held.floor_char_boundary(HELD_REASON_LENGTH_MAX));
        }
        // The command also closes the registry, to save a round trip. If `stamp` fails, only the reports are sent.
        let close = self.inner.proposing.stamp().await.ok();
        let (node, partitions) = (self.inner.config.node, self.inner.config.partitions);
        match self.inner.proposing.propose(Command::Report { node, partitions, reports, close }).await? {
            Response::Reported => Ok(()),
            other => Err(unexpected_response(other)),
        }
    }

    /// The node that was given the mirror of another datacenter's volume.
    pub fn mirror_node(&self, volume: VolumeId) -> Option<NodeId> {
        self.inner.proposing.cache.get().mirrors.get(&volume).copied()
    }

    /// Every mirror here, by volume, with the node that holds it.
    pub fn mirrors(&self) -> BTreeMap<VolumeId, NodeId> {
        self.inner.proposing.cache.get().mirrors.clone()
    }

    /// How many times mirrors of `source` were moved to this node. A progress report includes this count, so that a
    /// watermark (the time up to which all data has arrived) from before the last move is ignored. Read the count
    /// before you call `mirrors` to compute the watermark of the report (closed-before-watermark).
    pub fn mirror_moves(&self, source: DatacenterId) -> u64 {
        let registry = self.inner.proposing.cache.get();
        registry.progress.get(&(source, self.inner.config.node)).map_or(0, |progress| progress.moves)
    }

    /// The node of this datacenter whose mirrors of `source` lag most, according to the committed reports. That node
    /// limits the data watermark (W_data). Returns `None` if no node holds such a mirror.
    pub fn slowest_mirror_node(&self, source: DatacenterId) -> Option<NodeId> {
        let registry = self.inner.proposing.cache.get();
        let of_source = registry.progress.values().filter(|progress| progress.source == source);
        of_source.min_by_key(|progress| (progress.data, progress.node)).map(|progress| progress.node)
    }

    /// Assigns the mirrors of `volumes` to nodes. Each unassigned mirror goes to the live node with the fewest mirrors.
    /// Existing assignments stay. Returns once the new assignments are visible on this node.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn assign_mirrors(&self, volumes: &[VolumeId]) -> Result<(), ControlError> {
        let registry = self.inner.proposing.cache.get();
        let missing = volumes.iter().copied().filter(|volume| !registry.mirrors.contains_key(volume));
        let given = share_out(&registry, &self.inner.config.liveness, missing)?;
        for (node, volumes) in given {
            for volumes in volumes.chunks(MIRRORS_IN_COMMAND_MAX) {
                let command = Command::AssignMirrors { volumes: volumes.to_vec(), node };
                match self.inner.proposing.propose(command).await? {
                    Response::MirrorsAssigned => {}
                    other => return Err(unexpected_response(other)),
                }
            }
        }
        Ok(())
    }

    /// How many mirrors of a source's volumes a node holds.
    pub fn mirrors_on(&self, node: NodeId, source: DatacenterId) -> usize {
        let registry = self.inner.proposing.cache.get();
        registry.mirrors.iter().filter(|(volume, holder)| **holder == node && volume.datacenter() == source).count()
    }

    /// Whether the mirror of a sealed volume is complete on the node that holds it.
    pub fn is_whole_mirror(&self, volume: VolumeId) -> bool {
        self.inner.proposing.cache.get().sealed_mirrors.get(&volume) == Some(&true)
    }

    /// Whether the mirror of a sealed volume is being fetched again, after it was once complete in this datacenter.
    pub fn is_fetched_again(&self, volume: VolumeId) -> bool {
        self.inner.proposing.cache.get().sealed_mirrors.get(&volume) == Some(&false)
    }

    /// Commits that these mirrors of sealed volumes are complete on this node.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn complete_mirrors(&self, volumes: &[VolumeId]) -> Result<(), ControlError> {
        let node = self.inner.config.node;
        if self.feature_level() < REPAIR_LEVEL && !volumes.is_empty() {
            return Err(ControlError::Unavailable { reason: "not all nodes support repair yet".to_owned() });
        }
        for volumes in volumes.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.inner.commit_repair(Command::CompleteMirrors { node, volumes: volumes.to_vec() }).await?;
        }
        Ok(())
    }

    /// The committed state of repair: running copies, replaced files and mirrors of sealed volumes.
    pub fn repair(&self) -> RepairView {
        let registry = self.inner.proposing.cache.get();
        RepairView {
            paused: registry.repair.paused,
            copies: registry.copies.values().cloned().collect(),
            replaced_files: registry.replaced_files.len(),
            mirrors_whole: registry.sealed_mirrors.values().filter(|whole| **whole).count(),
            mirrors_fetched_again: registry.sealed_mirrors.values().filter(|whole| !**whole).count(),
        }
    }

    /// Commits that this node has deleted these mirrors, because the source datacenters have dropped the volumes.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn drop_mirrors(&self, volumes: &[VolumeId]) -> Result<(), ControlError> {
        let node = self.inner.config.node;
        for volumes in volumes.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.inner.commit_repair(Command::DropMirrors { node, volumes: volumes.to_vec() }).await?;
        }
        Ok(())
    }

    /// Sets the feature level that the nodes of all datacenters understand. Holes are punched into volumes only if this
    /// level shows that all nodes can read volumes with holes.
    pub fn set_cluster_level(&self, level: FeatureLevel) {
        self.inner.space.set_cluster_level(level);
    }

    pub fn space(&self) -> SpaceView {
        let space = &self.inner.space;
        SpaceView { freed_bytes: space.freed_bytes(), has_no_holes: space.has_no_holes() }
    }

    /// While repair is paused, no copy begins and no space is freed. Mirrors of growing volumes are still reassigned.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn pause_repair(&self, paused: bool) -> Result<(), ControlError> {
        self.inner.check_level(None)?;
        self.inner.commit_repair(Command::SetRepair(RepairSettings { paused })).await
    }

    /// Declares a node lost. The caller has checked that it is not running. Its data is repaired from other copies.
    ///
    /// # Errors
    /// `NoSuchNode`, and the errors that any command can return. A retry is always safe.
    pub async fn lose_node(&self, node: NodeId) -> Result<(), ControlError> {
        self.inner.check_level(Some(node))?;
        match self.inner.proposing.propose(Command::LoseNode { node }).await? {
            Response::RepairCommitted => Ok(()),
            Response::Refused(Refusal::NoSuchNode(node)) => Err(ControlError::NoSuchNode { node }),
            other => Err(unexpected_response(other)),
        }
    }

    /// Sets whether a node is draining. A draining node gets no new volumes or mirrors, and its data is moved.
    ///
    /// # Errors
    /// `NoSuchNode`, and the errors that any command can return. A retry is always safe.
    pub async fn drain(&self, node: NodeId, draining: bool) -> Result<NodeRecord, ControlError> {
        match self.inner.proposing.propose(Command::DrainNode { node, draining }).await? {
            Response::Node(record) => Ok(record),
            Response::Refused(Refusal::NoSuchNode(node)) => Err(ControlError::NoSuchNode { node }),
            other => Err(unexpected_response(other)),
        }
    }

    /// Call when a node appears in gossip or goes missing. Wakes the maintenance task at once.
    pub fn liveness_changed(&self) {
        self.inner.wake.notify_one();
    }

    /// The volumes that have too few copies, because a replica is on a node that is lost or missing from gossip. Each
    /// volume is returned with the list of these nodes.
    pub fn short_volumes(&self) -> Vec<(VolumeRecord, Vec<NodeId>)> {
        let registry = self.inner.proposing.cache.get();
        let is_missing = |node: &NodeId| !self.is_live(*node) || registry.lost_nodes.contains(node);
        let missed = |record: &VolumeRecord| record.replicas().filter(is_missing).collect::<Vec<_>>();
        let kept = registry.volumes.iter().filter(|record| record.state != VolumeState::Dropped);
        let with_missed = kept.map(|record| (record.clone(), missed(record)));
        with_missed.filter(|(_, missed)| !missed.is_empty()).collect()
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.inner.config.node
    }

    /// Whether gossip receives heartbeats of a node.
    pub fn is_live(&self, node: NodeId) -> bool {
        self.inner.config.liveness.is_live(node)
    }

    /// Whether this node leads the group.
    pub fn is_leader(&self) -> bool {
        self.inner.proposing.leadership.borrow().serving
    }

    /// The committed reports of replication progress, by source datacenter (status-from-destination).
    pub fn watermarks(&self) -> Vec<WatermarkReport> {
        self.inner.proposing.cache.get().watermarks.clone()
    }

    /// Records a peer datacenter's boot counter. Refuses a lower counter, unless the peer has begun a new incarnation
    /// (rollback-detected). The same counter may be registered again, because a peer sends it on every connection.
    ///
    /// # Errors
    /// `PeerWentBack`: the peer must not be served.
    pub async fn register_peer(&self, peer: PeerRecord) -> Result<PeerRecord, ControlError> {
        let (datacenter, boot_counter) = (peer.datacenter, peer.boot_counter);
        if self.inner.proposing.cache.get().peers.contains(&peer) {
            return Ok(peer);
        }
        match self.inner.proposing.propose(Command::RegisterPeer(peer)).await? {
            Response::PeerRegistered(peer) => Ok(peer),
            Response::Refused(Refusal::PeerWentBack { registered }) => {
                Err(ControlError::PeerWentBack { datacenter, registered, given: boot_counter })
            }
            other => Err(unexpected_response(other)),
        }
    }

    /// The peer datacenters as they last described themselves.
    pub fn peers(&self) -> Vec<PeerRecord> {
        self.inner.proposing.cache.get().peers.clone()
    }

    /// The committed feature level. All nodes of this datacenter understand the commands and rows of this level.
    pub fn feature_level(&self) -> FeatureLevel {
        self.inner.proposing.cache.get().feature_level
    }

    /// The boot counter that this datacenter reports to its peers. Each registration of a node increments it.
    pub fn boot_counter(&self) -> u64 {
        self.inner.proposing.cache.get().state.boot_counter
    }

    pub fn nodes(&self) -> Vec<NodeRecord> {
        self.inner.proposing.cache.get().nodes.clone()
    }

    /// The leader that this node knows of, and the term.
    pub fn leader(&self) -> Option<(NodeId, u64)> {
        let Leadership { leader, term, .. } = *self.inner.proposing.leadership.borrow();
        Some((leader?, term))
    }

    /// A counter that increases with every applied command, including watermark reports.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.proposing.group.applied()
    }

    /// A counter that increases only when a volume's record or the registry's closed timestamp changes.
    pub fn registry_changed(&self) -> watch::Receiver<u64> {
        self.inner.registry_changed.subscribe()
    }

    /// Whether the node is ready: the group has a leader, and a volume of the default code accepts appends.
    pub fn ready(&self) -> bool {
        let first = self.inner.writable.first(self.inner.config.code);
        self.inner.proposing.is_led() && first.is_some_and(|volume| self.inner.writable.has_room(volume))
    }

    /// Ends the background tasks.
    pub async fn shutdown(&self) {
        self.inner.stop.send_replace(true);
        let tasks = std::mem::take(&mut *self.inner.tasks.lock());
        for task in tasks {
            if let Err(error) = task.await {
                tracing::error!(%error, "a background task of the control group has panicked");
            }
        }
    }
}

impl Inner {
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.proposing.cache.get()
    }

    pub(crate) fn report_failed(&self, volume: VolumeId) {
        self.writable.retire(volume);
        self.wake.notify_one();
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        node == self.config.node || self.config.liveness.is_live(node)
    }

    pub(crate) fn can_do_without(&self, code: ReplicaCode, node: NodeId) -> bool {
        self.writable.place.can_do_without(&self.registry(), code, node)
    }

    /// Waits for a leader, registers this node, checks its volume files, and only then leases keys and creates volumes.
    async fn join(&self) -> Result<(), ControlError> {
        let files = self.writable.own_files();
        self.proposing.led(Duration::from_millis(self.config.join_wait_ms_max)).await?;
        // This returns after the registration is applied here, so the local registry includes all earlier commands.
        self.register_node().await?;
        self.renew().await?;
        let registry = self.proposing.cache.get();
        self.proposing.clock.observe(registry.state.registry_closed);
        self.writable.check_files(&files)?;
        self.lease_keys().await?;
        if let Err(error) = self.writable.grow_all().await {
            tracing::warn!(%error, "no volumes are ready yet");
        }
        Ok(())
    }

    /// Registers this node's boot counter (rollback-detected). If the outcome is unknown, the registration is retried
    /// with the same session id, so that the retry is not mistaken for a second boot.
    async fn register_node(&self) -> Result<(), ControlError> {
        let ControlConfig { node, node_info: info, boot_counter, .. } = &self.config;
        let (node, boot_counter, session) = (*node, *boot_counter, entropy::request_id());
        let deadline = Instant::now() + Duration::from_millis(self.config.join_wait_ms_max);
        loop {
            let command = Command::RegisterNode { node, info: info.clone(), boot_counter, session };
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
        match self.proposing.propose(renewal.command(self.config.node, self.proposing.clock.wall())).await? {
            Response::Renewed => Ok(()),
            other => Err(unexpected_response(other)),
        }
    }

    async fn next_key(&self) -> Result<NeedleKey, ControlError> {
        self.next_keys(1).await
    }

    async fn next_keys(&self, count: u64) -> Result<NeedleKey, ControlError> {
        if let Some(key) = self.take_keys(count) {
            return Ok(key);
        }
        let _leasing = self.leasing.lock().await;
        loop {
            if let Some(key) = self.take_keys(count) {
                return Ok(key);
            }
            self.lease_keys().boxed().await?;
        }
    }

    fn take_keys(&self, count: u64) -> Option<NeedleKey> {
        let mut keys = self.keys.lock();
        let key = if count == 1 { keys.next() } else { keys.take(count) }?;
        if keys.wants_more() {
            self.wake.notify_one();
        }
        Some(key)
    }

    async fn lease_keys(&self) -> Result<(), ControlError> {
        let command = Command::LeaseKeys { node: self.config.node, count: KEYS_IN_LEASE_MAX };
        match self.proposing.propose(command).await? {
            Response::Keys { first, count } => {
                self.keys.lock().add(first, count);
                Ok(())
            }
            other => Err(unexpected_response(other)),
        }
    }

    /// Asks a quorum whether this node is still the leader. A leader that was paused may not know that it was replaced.
    async fn leads_still(&self) -> bool {
        matches!(tokio::time::timeout(LEAD_CHECK_WAIT, self.proposing.group.read_index()).await, Ok(Ok(_)))
    }

    /// Fails unless all nodes except `lost` understand the repair commands.
    fn check_level(&self, lost: Option<NodeId>) -> Result<(), ControlError> {
        let registry = self.proposing.cache.get();
        if registry.feature_level.max(self.understood_level(&registry, lost)) >= REPAIR_LEVEL {
            return Ok(());
        }
        let reason = "all other nodes must be running this version; try again when they are".to_owned();
        Err(ControlError::Unavailable { reason })
    }

    /// The feature level that all nodes of this datacenter currently understand. The node `lost` is ignored.
    fn understood_level(&self, registry: &Registry, lost: Option<NodeId>) -> FeatureLevel {
        let nodes = registry.expected_nodes(self.config.datacenter, &self.config.members);
        let others = nodes.into_iter().filter(|node| lost != Some(*node));
        FeatureLevel::in_force(others.map(|node| self.config.liveness.feature_level(node)))
    }

    /// Once every node is live and understands a newer feature level, enables that level.
    async fn raise_feature_level(&self) {
        let registry = self.proposing.cache.get();
        let to = self.understood_level(&registry, None);
        if to > registry.feature_level {
            match self.proposing.propose(Command::RaiseFeatureLevel { to }).await {
                Ok(_) => {
                    tracing::info!(feature_level = %to, "feature level raised; older releases can no longer start")
                }
                Err(error) => tracing::warn!(%error, "the feature level is not raised yet"),
            }
        }
    }

    /// One round of the background work. Failed work is retried in the next round.
    async fn maintain(&self) {
        self.writable.listen();
        if !self.proposing.is_led() {
            return;
        }
        if self.proposing.leadership.borrow().serving && self.leads_still().await {
            if let Err(error) = self.repair().await {
                tracing::warn!(%error, "a round of repair failed; will retry");
            }
            self.raise_feature_level().await;
            if let Err(error) = self.commit_first_map().await {
                tracing::warn!(%error, "could not commit the cluster map; will retry");
            }
        }
        self.writable.leave_full_disk();
        if self.space.is_level_in_force() && !self.registry().repair.paused {
            self.writable.leave_garbage();
        }
        // Creating and sealing volumes can each wait seconds for an unresponsive replica. They run concurrently,
        // because both are urgent: writers wait for new volumes, and the data watermark (W_data) waits for seals.
        let (grown, ()) = futures::join!(self.writable.grow_all(), self.writable.seal_retired());
        if let Err(error) = grown {
            tracing::warn!(%error, "could not create a spare volume");
        }
        self.writable.retire_missing();
        self.local_wake.notify_one();
        let wants_keys = self.keys.lock().wants_more();
        if wants_keys && let Err(error) = self.lease_keys().await {
            tracing::warn!(%error, "could not lease spare needle keys");
        }
    }
}

/// Maintains volumes and keys until `stop` is set or the last handle is gone.
async fn maintain(inner: Weak<Inner>, wake: Arc<Notify>, mut stop: watch::Receiver<bool>) {
    loop {
        let Some(strong) = inner.upgrade() else { return };
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = strong.maintain() => {}
        }
        drop(strong);
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = wake.notified() => {}
            () = tokio::time::sleep(MAINTENANCE_INTERVAL) => {}
        }
    }
}

/// Notifies the watchers of the registry when its version changes. Also wakes the background tasks when the committed
/// state of repair or a cluster map changes.
async fn follow(inner: Weak<Inner>, mut applied: watch::Receiver<u64>, mut stop: watch::Receiver<bool>) {
    let mut steps_before = (0, 0);
    loop {
        match inner.upgrade() {
            None => return,
            Some(inner) => {
                let registry = inner.proposing.cache.get();
                let version = registry.state.registry_version;
                inner.registry_changed.send_if_modified(|known| std::mem::replace(known, version) != version);
                let steps = registry.copies.len() + registry.replaced_files.len() + registry.lost_nodes.len();
                let maps = registry.maps.values().map(|map| map.version).sum::<u64>();
                let steps = (steps, maps);
                if std::mem::replace(&mut steps_before, steps) != steps {
                    inner.wake.notify_one();
                    inner.local_wake.notify_one();
                }
            }
        }
        tokio::select! {
            () = stopped(&mut stop) => return,
            changed = applied.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns once `stop` is set or its sender is gone.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stopped| *stopped).await;
}
