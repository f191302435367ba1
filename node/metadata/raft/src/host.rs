//! Starts and stops the raft groups of one node, and finds the group that a message from a peer is addressed to.
//!
//! Invariants: a group runs at most once on a node. A group with a log or a vote is never bootstrapped again. A
//! replica's rows are deleted only after the group has committed a membership without this node. After `shutdown`, no
//! task of a group holds a reference to the store (the node's RocksDB database).

mod hand_over;
mod heartbeats;
pub(crate) mod held_views;
pub(crate) mod service;
pub(crate) mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_boxed::boxed;
use meridian_store::{Column, GroupId, Store};
use meridian_streams::{PeerChannels, PeerStreams};
use meridian_types::NodeId;
use meridian_wire::common::Caller;
use meridian_wire::raft::raft_server::RaftServer;
use meridian_wire::{CallerError, LocalNode, Members, Peer, PeerCertificates};
use meridian_workers::{StopOnDrop, Workers};
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

use crate::error::RaftError;
use crate::forward::ForwardHandler;
use crate::group::candidacy::Candidacy;
use crate::group::leadership::{self, Leadership};
use crate::group::member_changes::{self, MemberPlan};
use crate::group::members::GroupMembers;
use crate::group::network::{Network, Peers};
use crate::group::{Group, Inner, preferred_leader, trim};
use crate::host::held_views::HeldViews;
use crate::host::service::RaftService;
use crate::lease::{Lease, Leases};
use crate::route::Route;
use crate::storage::copies::Copies;
use crate::storage::extent::{self, Machines, Owned};
use crate::storage::log_size::{LogSize, TrimLimits};
use crate::storage::log_store::LogStore;
use crate::storage::record::{LEFT_ROW, decode_left};
use crate::storage::state::{Progress, StateMachine};
use crate::storage::types::Raft;

/// The most proposals that may be queued for one group.
const PROPOSALS_QUEUED_MAX: u64 = 8192;
/// The maximum number of entries in one message to a follower. `LogStore` limits the size of the message in bytes.
const ENTRIES_IN_MESSAGE_MAX: u64 = 512;
/// How long a stopping group may take to release the store.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The delays between attempts to contact an unreachable peer.
const BACKOFF: &str = "100ms 200ms 400ms ...2s";

/// Settings that all groups of a node share.
#[derive(Debug, Clone)]
pub struct HostConfig {
    /// This node; its id is its raft id in every group.
    pub local: LocalNode,
    /// The nodes that may send raft messages to this node, identified by their certificates. With `None` every caller
    /// is accepted, as in tests within one process.
    pub members: Option<Members>,
    /// Whether this node is one of the first nodes of a new datacenter. Only then does `start_group` bootstrap a group.
    pub founds_groups: bool,
    /// How often a leader sends heartbeats to its followers, in milliseconds. This is also the deadline of a heartbeat.
    pub heartbeat_ms: u64,
    /// A follower starts an election if it receives nothing for a random time between `election_ms_min` and
    /// `election_ms_max` milliseconds.
    pub election_ms_min: u64,
    pub election_ms_max: u64,
    /// The log is trimmed when this many entries have been appended since the last trim.
    pub log_entries_max: u64,
    /// The number of applied entries that a trim keeps for slightly lagging followers.
    pub log_entries_kept: u64,
    /// The log is trimmed early when this many bytes have been appended since the last trim.
    pub log_bytes_max: u64,
}

impl HostConfig {
    pub fn new(local: LocalNode) -> Self {
        Self {
            local,
            members: None,
            founds_groups: true,
            heartbeat_ms: 1000,
            election_ms_min: 2500,
            election_ms_max: 5000,
            log_entries_max: 5000,
            log_entries_kept: 1000,
            log_bytes_max: 64 << 20,
        }
    }

    fn openraft(&self, group: GroupId) -> Result<Arc<Config>, RaftError> {
        let config = Config {
            cluster_name: format!("{}/{group}", self.local.cluster),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: self.election_ms_min,
            election_timeout_max: self.election_ms_max,
            // Automatic snapshots are disabled, because the module `trim` takes the snapshots and purges the log. It
            // keeps the entries that a member still needs.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: ENTRIES_IN_MESSAGE_MAX,
            api_channel_size: Some(PROPOSALS_QUEUED_MAX),
            enable_pre_vote: Some(true),
            // The module `heartbeats` sends them for all groups together.
            enable_heartbeat: false,
            // The applied state is not synced, so after a restart a leader's state may be missing entries that it had
            // applied. The node must therefore win a new term and apply an entry of that term before it serves
            // (stamps-only-rise).
            enable_leader_restore: Some(false),
            // rollback-detected: it is an error if a follower's log has lost entries that the follower acknowledged.
            allow_log_reversion: Some(false),
            backoff: BACKOFF.to_owned(),
            ..Config::default()
        };
        config.validate().map(Arc::new).map_err(|error| RaftError::Config { reason: error.to_string() })
    }
}

/// The raft groups of one node.
pub struct RaftHost {
    config: HostConfig,
    store: Store,
    peers: Peers,
    leases: Arc<Leases>,
    /// Wakes the task that sends heartbeats. It sleeps while no group has another member.
    changed: Arc<Notify>,
    _heartbeats: StopOnDrop,
    workers: Workers,
    groups: Mutex<Groups>,
    /// The handlers of forwarded requests, by state. The references are weak to avoid a cycle, because the handlers
    /// hold groups of this host.
    handlers: Mutex<BTreeMap<GroupId, Weak<dyn ForwardHandler>>>,
    pub(crate) views: HeldViews,
    /// Set while this node can't assign timestamps (stamps) to writes. The node then declines leadership transfers from
    /// other voters.
    declines_leads: AtomicBool,
    /// Set when the node learns that the groups of its datacenter have already been bootstrapped. The node learns this
    /// before it starts any group.
    is_bootstrapped: AtomicBool,
}

#[derive(Default)]
struct Groups {
    /// `None` while a group is being started.
    running: BTreeMap<GroupId, Option<Running>>,
    stopped: bool,
}

struct Running {
    raft: Raft,
    machines: Machines,
    owned: Arc<Owned>,
    members: Arc<MemberPlan>,
    /// The group's commit index at the time this node left the group, if it has left before.
    left: Option<u64>,
    leadership: watch::Receiver<Leadership>,
    workers: StopOnDrop,
    copies: Arc<Copies>,
    lease: Arc<Lease>,
    candidacy: Arc<Candidacy>,
    /// The number of heartbeat intervals that have begun since the last message from a leader.
    silent_beats: u8,
    /// Closed when log and state machine have released the store.
    released: mpsc::Receiver<Infallible>,
}

impl Running {
    async fn stop(mut self, group: GroupId) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%group, %error, "the group did not stop cleanly");
        }
        self.lease.stop();
        drop(self.workers);
        self.copies.clear();
        if tokio::time::timeout(RELEASE_WAIT_MAX, self.released.recv()).await.is_err() {
            tracing::error!(%group, "the group still holds the store");
        }
    }
}

/// Whether this node founds (bootstraps) a group or joins an existing one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// This node is one of the group's first members.
    Bootstrapped,
    Joined,
}

/// A group's entry in `Groups::running` while the group is being started or deleted. Dropping the reservation removes
/// the entry, unless the group is running by then.
struct Reservation<'h> {
    host: &'h RaftHost,
    group: GroupId,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut groups = self.host.groups.lock();
        if let Some(None) = groups.running.get(&self.group) {
            groups.running.remove(&self.group);
        }
    }
}

impl RaftHost {
    pub fn new(config: HostConfig, store: Store, channels: Arc<dyn PeerChannels>, workers: &Workers) -> Arc<Self> {
        let streams = PeerStreams::new(config.local, config.members.clone(), channels, workers);
        let timers = workers.group();
        let host = Arc::new(Self {
            peers: Peers { local: config.local, streams },
            config,
            store,
            leases: Leases::new(),
            changed: Arc::default(),
            _heartbeats: timers.stop_on_drop(),
            workers: workers.clone(),
            groups: Mutex::default(),
            handlers: Mutex::default(),
            views: HeldViews::new(workers),
            declines_leads: AtomicBool::new(false),
            is_bootstrapped: AtomicBool::new(false),
        });
        service::serve_streams(&host);
        let beats = heartbeats::run(Arc::downgrade(&host), host.leases.clone(), host.changed.clone(), host.heartbeat());
        timers.task("heartbeats", beats);
        host
    }

    /// The streams to the other nodes; add their service to the node's server.
    pub fn streams(&self) -> &PeerStreams {
        &self.peers.streams
    }

    /// The workers of the groups, and of the code that owns them.
    pub fn workers(&self) -> &Workers {
        &self.workers
    }

    /// This node; its id is its raft id in every group.
    pub fn node(&self) -> NodeId {
        self.config.local.node
    }

    /// Whether this node is one of the first nodes of a new datacenter, and so may bootstrap groups.
    pub fn founds_groups(&self) -> bool {
        self.config.founds_groups && !self.is_bootstrapped.load(Ordering::Relaxed)
    }

    /// Records that the datacenter has already been bootstrapped. From now on, this node joins the groups that it does
    /// not have yet, and never bootstraps them.
    pub fn set_bootstrapped(&self) {
        self.is_bootstrapped.store(true, Ordering::Relaxed);
    }

    /// Returns a route to a state from this node. `members` are those of its group, and `here` is this node's replica
    /// of that group, if there is one.
    pub fn route(&self, state: GroupId, members: GroupMembers, here: Option<Group>) -> Route {
        Route::new(self.peers.clone(), state, members, here)
    }

    /// From now on requests that other nodes forward for `state` are handled by `handler`, until the handler is
    /// dropped.
    pub fn handle_forwarded(&self, state: GroupId, handler: &Arc<dyn ForwardHandler>) {
        self.handlers.lock().insert(state, Arc::downgrade(handler));
    }

    pub(crate) fn handler(&self, state: GroupId) -> Option<Arc<dyn ForwardHandler>> {
        self.handlers.lock().get(&state)?.upgrade()
    }

    /// Starts a group. If the group has stored state on this node, it restarts from that state. Otherwise it is
    /// bootstrapped with `members`. Every member must be given the same `members`. Learners join as soon as the leader
    /// has added them. The call does not wait for a leader to be elected.
    ///
    /// A restarted replica begins no membership change until `Group::change_members` is called. If `founds_groups` is
    /// false, the call is equivalent to `join_group`.
    ///
    /// # Errors
    /// `NotAMember`, `Running`, `NotSplit`, `Config`, `Stopped`; `Store` and `Start` when the store cannot be read.
    pub async fn start_group(
        self: &Arc<Self>,
        group: GroupId,
        machines: impl Into<Machines>,
        members: impl Into<GroupMembers>,
    ) -> Result<Group, RaftError> {
        let (machines, members) = (machines.into(), members.into());
        let node = self.config.local.node;
        if !self.founds_groups() {
            return self.start(group, machines, members, Origin::Joined).await;
        }
        if !members.holds(node) {
            return Err(RaftError::NotAMember { group, node });
        }
        self.start(group, machines, members, Origin::Bootstrapped).await
    }

    /// Starts the replica of a group that other nodes have bootstrapped. The replica uses its stored state, or starts
    /// empty and waits until the leader adds this node. It never bootstraps. `members` need not include this node. Even
    /// if this node is not in `members`, the replica takes part in the group until a membership change removes it.
    ///
    /// # Errors
    /// As `start_group`.
    pub async fn join_group(
        self: &Arc<Self>,
        group: GroupId,
        machines: impl Into<Machines>,
        members: impl Into<GroupMembers>,
    ) -> Result<Group, RaftError> {
        self.start(group, machines.into(), members.into(), Origin::Joined).await
    }

    #[boxed]
    async fn start(
        self: &Arc<Self>,
        group: GroupId,
        machines: Machines,
        members: GroupMembers,
        origin: Origin,
    ) -> Result<Group, RaftError> {
        let reservation = self.reserve(group)?;
        let started = self.start_reserved(group, machines, members, origin).await;
        drop(reservation);
        let leftover = {
            let mut groups = self.groups.lock();
            // The host was shut down meanwhile, perhaps before the group was in the map.
            if groups.stopped || started.is_err() { groups.running.remove(&group).flatten() } else { None }
        };
        if let Some(running) = leftover {
            running.stop(group).await;
            started?;
            return Err(RaftError::Stopped);
        }
        started
    }

    fn reserve(&self, group: GroupId) -> Result<Reservation<'_>, RaftError> {
        let mut groups = self.groups.lock();
        if groups.stopped {
            return Err(RaftError::Stopped);
        }
        if groups.running.contains_key(&group) {
            return Err(RaftError::Running { group });
        }
        groups.running.insert(group, None);
        Ok(Reservation { host: self, group })
    }

    async fn start_reserved(
        &self,
        group: GroupId,
        machines: Machines,
        members: GroupMembers,
        origin: Origin,
    ) -> Result<Group, RaftError> {
        let failed = |error: &dyn std::fmt::Display| RaftError::Start { group, reason: error.to_string() };
        let config = self.config.openraft(group)?;
        let HostConfig { log_bytes_max: bytes, log_entries_max: entries, log_entries_kept: entries_kept, .. } =
            self.config;
        let lease = Lease::new(self.node(), self.leases.clone());
        if ![GroupId::CONTROL, GroupId::CATALOG].contains(&group) {
            lease.update(|state, _| state.holders_max = crate::lease::state::PARTITION_HOLDERS_MAX);
        }
        let extent = extent::claim(&self.store, group, members.states()).map_err(|error| failed(&error))?;
        let extent = extent.ok_or(RaftError::NotSplit { group })?;
        let owned = Owned::new(group, extent.states);
        let (progress, size) =
            (Progress::new(lease.clone(), owned.clone()), LogSize::new(TrimLimits { bytes, entries, entries_kept }));
        let copies = Arc::new(Copies::default());
        let (applied, applied_term) = (progress.index.subscribe(), progress.term.subscribe());
        let (hold, released) = mpsc::channel(1);
        let log = LogStore::new(self.store.clone(), group, size.clone(), lease.clone(), hold.clone());
        log.restore_lease().map_err(|error| failed(&error))?;
        let state = StateMachine::open(self.store.clone(), (group, extent), &machines, progress, copies.clone(), hold);
        let state = state.map_err(|error| failed(&error))?;
        let candidacy = Arc::new(Candidacy::default());
        let plan = Arc::new(MemberPlan::new(members.clone()));
        let network = Network {
            peers: self.peers.clone(),
            group,
            lease: lease.clone(),
            candidacy: candidacy.clone(),
            copies: copies.clone(),
            plan: plan.clone(),
        };
        let id = u64::from(self.config.local.node.0);
        let raft = Raft::new(id, config, network.clone(), log, state).await.map_err(|error| failed(&error))?;
        let (publish, leadership) = watch::channel(Leadership::default());
        let node = self.config.local.node;
        let restore_preferred_leader = preferred_leader::restore_preferred_leader(
            group,
            raft.clone(),
            network.clone(),
            self.heartbeat(),
            leadership.clone(),
            plan.subscribe(),
        );
        let workers = self.workers.group();
        let stop_on_drop = workers.stop_on_drop();
        // Only membership changes can fail while the group runs, so the other tasks would just lengthen the list.
        workers.task(
            "leadership",
            leadership::follow(raft.clone(), applied_term, publish, lease.clone(), self.changed.clone()),
        );
        workers
            .task("trimming of a raft log", trim::run(raft.clone(), size, copies.clone(), network, self.heartbeat()));
        workers.task("preferred leader", restore_preferred_leader);
        workers.run(format!("members of group {group}"), |health| {
            member_changes::run(
                (group, owned.clone()),
                node,
                raft.clone(),
                plan.clone(),
                self.heartbeat(),
                leadership.clone(),
                health,
            )
        });
        // Register the group (below) before it starts an election, so that messages from peers find it.
        let initialized = raft.is_initialized().await.map_err(|error| failed(&error))?;
        let (voters, is_first) = (members.voters(), members.first() == node);
        let founds = origin == Origin::Bootstrapped && !initialized;
        if founds {
            plan.confirm();
        }
        if founds && !is_first && voters.contains(&node) {
            let wait = Duration::from_millis(self.config.election_ms_max);
            workers.task("late bootstrap", bootstrap_late(group, raft.clone(), voters.clone(), wait));
        }
        let left = self.store.get(Column::Log, group, LEFT_ROW)?;
        let left = left.map(|row| decode_left(&row)).transpose().map_err(|error| failed(&error))?;
        let running = Running {
            raft: raft.clone(),
            machines,
            owned: owned.clone(),
            members: plan.clone(),
            left,
            leadership: leadership.clone(),
            workers: stop_on_drop,
            copies: copies.clone(),
            lease: lease.clone(),
            candidacy,
            silent_beats: heartbeats::SILENT_BEATS_MAX,
            released,
        };
        self.groups.lock().running.insert(group, Some(running));
        self.changed.notify_one();
        if founds && is_first {
            bootstrap(&raft, voters).await.map_err(|reason| RaftError::Start { group, reason })?;
        } else if initialized && is_only_voter(&raft, id).await.map_err(|error| failed(&error))? {
            // No other node can lead: there is no reason to wait for an election timeout.
            raft.trigger().elect(false).await.map_err(|error| failed(&error))?;
        }
        let store = self.store.clone();
        Ok(Group::new(Inner { id: group, raft, store, leadership, applied, members: plan, copies, lease, owned }))
    }

    /// The gRPC service that the other nodes call; add it to the node's server.
    pub fn service(self: &Arc<Self>) -> RaftServer<RaftService> {
        meridian_wire::raft_server(RaftService::new(self.clone()))
    }

    fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.config.heartbeat_ms)
    }

    /// Sets whether this node accepts the leadership of a group from another voter. A node that can't stamp writes
    /// declines, and must call `yield_leads`. Such a node still starts an election if no other voter does, because
    /// reads need a leader.
    pub fn set_takes_leads(&self, takes: bool) {
        self.declines_leads.store(!takes, Ordering::Relaxed);
    }

    pub fn takes_leads(&self) -> bool {
        !self.declines_leads.load(Ordering::Relaxed)
    }

    /// Whether a read has found a damaged table in the store of the groups.
    pub fn is_store_damaged(&self) -> bool {
        self.store.damage().is_some()
    }

    /// Stops this node's replica of a group, and keeps its rows. Returns whether it was running.
    #[boxed]
    pub async fn stop_group(&self, group: GroupId) -> bool {
        let Some(running) = self.groups.lock().running.get_mut(&group).and_then(Option::take) else { return false };
        let _reservation = Reservation { host: self, group };
        running.stop(group).await;
        true
    }

    /// Stops all groups, permanently. Proposals without a reply end as `Unknown`. After the call, the store is held
    /// only by the host itself, and by `Group`s and views that have not been dropped.
    #[boxed]
    pub async fn shutdown(&self) {
        self.views.clear();
        self.peers.streams.close();
        let running = {
            let mut groups = self.groups.lock();
            groups.stopped = true;
            std::mem::take(&mut groups.running)
        };
        // Stop the groups concurrently, because each one may have to wait for a disk sync.
        let stops = running.into_iter().filter_map(|(group, running)| Some(running?.stop(group)));
        futures::future::join_all(stops).await;
    }

    /// Returns the sender of a raft message, after checking that the message is for this node and that the certificate
    /// belongs to the sender (identity-by-certificate).
    pub(crate) fn check(
        &self,
        shown: &PeerCertificates,
        caller: Option<&Caller>,
        to: u32,
    ) -> Result<Peer, CallerError> {
        let peer = self.config.local.check_raft(caller, to)?;
        if let Some(members) = &self.config.members {
            members.check(shown, peer)?;
        }
        Ok(peer)
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn raft(&self, group: GroupId) -> Option<Raft> {
        self.groups.lock().running.get(&group)?.as_ref().map(|running| running.raft.clone())
    }

    pub(crate) fn lease(&self, group: GroupId) -> Option<Arc<Lease>> {
        self.groups.lock().running.get(&group)?.as_ref().map(|running| running.lease.clone())
    }

    fn candidacy(&self, group: GroupId) -> Option<Arc<Candidacy>> {
        self.groups.lock().running.get(&group)?.as_ref().map(|running| running.candidacy.clone())
    }

    pub(crate) fn copies(&self, group: GroupId) -> Option<Arc<Copies>> {
        self.groups.lock().running.get(&group)?.as_ref().map(|running| running.copies.clone())
    }
}

async fn is_only_voter(
    raft: &Raft,
    id: u64,
) -> Result<bool, openraft::errors::Fatal<crate::storage::types::TypeConfig>> {
    raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([id])).await
}

async fn bootstrap(raft: &Raft, members: &BTreeSet<NodeId>) -> Result<(), String> {
    use openraft::errors::{InitializeError, RaftError};
    let members: BTreeSet<u64> = members.iter().map(|node| u64::from(node.0)).collect();
    match raft.initialize(members).await {
        // Another member has bootstrapped already, with the same first entry.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Bootstraps the group after `wait`. The first of the voters does not call this function: it bootstraps and is elected
/// at once. The other voters wait so that the first election has only one candidate. Their bootstrap takes effect only
/// if the first voter has not contacted them by then.
async fn bootstrap_late(group: GroupId, raft: Raft, members: BTreeSet<NodeId>, wait: Duration) {
    tokio::time::sleep(wait).await;
    if let Err(reason) = bootstrap(&raft, &members).await {
        tracing::error!(%group, reason, "could not bootstrap the group");
    }
}

mod leaving;
mod splits;
#[cfg(test)]
mod tests;
