//! Second phase of a node's start: the node joins the raft groups of its datacenter. The node also starts gossip and
//! volume replication, because the control group needs them.
//!
//! Invariants: before the node issues a timestamp, casts a vote or appends to a log, it queries its peers. Each peer
//! reports its current time. Each peer also reports the last boot that it has recorded for this node
//! (rollback-detected, stamps-below-durable-bound). If a node's disk was restored from an older state, the node
//! performs a *renewal* before it serves any client: it switches to new volumes, and starts its replication logs anew
//! under a higher number, the *incarnation*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use meridian_control::{Control, ControlConfig, Liveness, MissingLimits, NodeState, RecoveryRecord, Renewal};
use meridian_env::{HybridClock, Room};
use meridian_gossip::{ChitchatMembership, GossipConfig, GossipError, GossipKeys, Member as GossipMember, Membership};
use meridian_maintenance::ComparisonService;
use meridian_partitions::{GroupMembers, Meta, MetaConfig};
use meridian_raft::{HostConfig, RaftHost};
use meridian_replicas::{ReplicaTimings, Replicas, ReplicasConfig};
use meridian_replication::{LossMarks, Replication, ReplicationService, serve_bulk};
use meridian_s3::ForwardedRequests;
use meridian_types::{DatacenterId, NodeId};
use meridian_volume::VolumeSet;
use meridian_wire::tls::{Identity as TlsIdentity, server_name};
use meridian_wire::{LinkTimings, Members};
use meridian_workers::{Next, WorkError, Worker, Workers};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cluster_map::{ClusterMap, node_info};
use crate::config::NodeConfig;
use crate::identity::Identity;
use crate::links::DatacenterLinks;
use crate::node::boot::{self, ConfirmedBoot, OwnDisk};
use crate::node::forwarding;
use crate::node::founding::Founding;
use crate::node::introductions::Introducer;
use crate::node::listeners::{NodeListeners, unbindable, unusable_identity};
use crate::node::map_changes::{MapChanges, Seen};
use crate::node::missed_nodes::MissedNodes;
use crate::node::recovery::{self, Survivor};
use crate::node::replication::{ReplicationParts, local_node, maintenance_config, replication_config};
use crate::node::storage::Storage;
use crate::node::workers::NodeWorkers;
use crate::secrets::{self, NodeCertificate, SecretExchange, SecretKeeper};
use crate::{feature_level, free_space};

/// How long a node waits for all partitions to begin a new incarnation of their logs.
const RENEWAL_WAIT_MAX: Duration = Duration::from_secs(30);
/// How often a node checks whether its clock and its disk allow it to lead raft groups. If the check keeps failing for
/// `UNFIT_MIN`, the node transfers its leaderships.
const LEAD_LOOK_INTERVAL: Duration = Duration::from_millis(500);
const UNFIT_MIN: Duration = Duration::from_secs(3);
/// A sync that takes longer fails that check.
const SYNC_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long a control command waits for its outcome. In a datacenter of one node, this is also how long the starting
/// node waits to become leader.
const CONTROL_WAIT_MS_MAX: u64 = 20_000;
/// How long a starting node waits for a quorum. The wait is long because the nodes may be started one by one.
pub const JOIN_WAIT_MS_MAX: u64 = 15 * 60_000;

/// The groups that this node is a member of, and the components that these groups depend on.
pub(super) struct Consensus {
    pub host: Arc<RaftHost>,
    pub gossip: Arc<ChitchatMembership>,
    pub replicas: Replicas,
    pub meta: Meta,
    pub control: Control,
    /// Handles the requests that other datacenters forward to this node. They arrive on the bulk port.
    pub forwarded: ForwardedRequests,
    pub secrets: SecretExchange,
    pub founding: Founding,
    pub introducer: Introducer,
    map: ClusterMap,
    links: Arc<DatacenterLinks>,
    members: Members,
}

impl Consensus {
    /// Waits until the node has joined its raft groups. Also returns the parts that the replication phase needs.
    pub async fn start(
        config: &NodeConfig,
        mut identity: Identity,
        storage: &Storage,
        listeners: NodeListeners,
        signal: recovery::Signal,
        workers: &NodeWorkers,
    ) -> Result<(Self, ReplicationParts)> {
        let Storage { clock, store, volumes, .. } = storage;
        let own_name = server_name(&config.member.name, &config.datacenter.name);
        let certificate = NodeCertificate::load(&config.tls, &config.data, own_name).map_err(unusable_identity)?;
        let certificate = certificate.with_mirrors(&config.mirrors);
        let tls = certificate.identity().clone();
        let timings = LinkTimings::default();
        let as_configured = Arc::new(config.clone());
        let (mut config, mut map) = (config.clone(), ClusterMap::load(config, store)?);
        let founding = Founding::open(&config, storage, &map, identity.disk(), signal.clone())?;
        map.apply_to(&mut config);
        let members = Members::new([]);
        members.forget(map.forgotten_certificates());
        members.replace(map.certificates(), map.removed_certificates());
        let links = Arc::new(DatacenterLinks::new(config.member.id, tls.clone(), timings));
        let host = RaftHost::new(host_config(&config, members.clone()), store.clone(), links.clone(), &workers.all);
        let disk = OwnDisk::new(config.datacenter.id, store.clone(), &identity);
        let service = ReplicationService::new(
            local_node(&config),
            members.clone(),
            Arc::clone(clock),
            disk.memory(config.partitions),
        );
        let introducer = Introducer {
            config: as_configured,
            store: store.clone(),
            tls: tls.clone(),
            gate: members.gate().clone(),
            memory: disk.memory(config.partitions),
        };
        let comparison = ComparisonService::new(&service);
        let links_from = (local_node(&config), members.clone(), timings);
        let secrets = SecretExchange::new(links_from, SecretKeeper::new(&config, &tls)?, certificate);
        let survivor = Survivor {
            config: Arc::new(config.clone()),
            storage: storage.clone(),
            tls: tls.clone(),
            members: members.clone(),
            disk: identity.disk(),
            is_stopped: false,
            signal,
        };
        let routes = tonic::service::Routes::new(host.service())
            .add_service(survivor.service())
            .add_service(founding.service())
            .add_service(host.streams().service())
            .add_service(meridian_wire::replication_server(service.clone()))
            .add_service(meridian_wire::comparison_server(comparison.clone()))
            .add_service(secrets.service());
        let stopped = Box::pin(workers.serving.stopped());
        let grpc = meridian_wire::serve(routes, listeners.grpc, (&tls, &members, &timings), stopped);
        workers.serving.run_to_end("gRPC port", |_| async move {
            if let Err(error) = grpc.await {
                tracing::error!(%error, "the gRPC port failed");
            }
        });
        let links_to = (timings, &tls, &members);
        let ConfirmedBoot { renewal, has_groups } =
            boot::confirm(&mut config, &mut map, links_to, clock, &mut identity, &disk, &founding, &introducer).await?;
        let config = &config;
        links.set(&config.datacenter)?;
        storage.take_over_disks(config, map.own(), identity.bootstraps_again()).await?;
        let is_new =
            map.own().and_then(|own| own.node(config.member.id)).is_some_and(|it| it.state == NodeState::Joining);
        if let Some(Renewal::WentBack(incarnation)) = renewal {
            let survivor = Survivor { config: Arc::new(config.clone()), is_stopped: true, ..survivor };
            recovery::take_back_after_restore(survivor, incarnation).await?;
        }
        // secrets-reach-all-first: fetch new secrets before gossip starts, because the gossip key may have been rotated
        // while this node was down.
        secrets.set_nodes(map.accepted());
        secrets.catch_up().await;
        disk.confirmed();
        if has_groups {
            host.set_bootstrapped();
        }
        host.set_takes_leads(clock.refusal().is_none());
        // Read the boot counter only now, because a renewal in `boot::confirm` may have raised it.
        let boot_counter = identity.boot_counter();
        let mut replication = replication_config(config, boot_counter, timings).with_gate(members.gate());
        replication.is_assumed_new = founding.is_assumed() && !config.others.is_empty();
        replication.is_confirmed = identity.unconfirmed().is_none() && !replication.is_assumed_new;

        let replicas = replicas(config, boot_counter, tls.clone(), Arc::clone(volumes), &workers.all);
        replicas.use_streams(host.streams());
        let forwarded = ForwardedRequests::default();
        let bulk = serve_bulk(
            listeners.bulk,
            (tls.clone(), members.clone()),
            (replicas.clone(), service.clone()),
            forwarding::through(forwarded.clone()),
            workers.serving.stopped(),
        );
        workers.serving.run_to_end("bulk port", |_| bulk);
        let gossip = start_gossip(config, boot_counter, clock, secrets.keeper().gossip_keys(), &workers.all).await?;
        feature_level::announce(&gossip, config.feature_level)?;
        free_space::announce(&workers.serving, &gossip, volumes);
        secrets::announce_expiry(&workers.serving, &gossip, tls.clone());
        workers.serving.run("exchange secrets", |health| secrets.clone().follow(health));

        let plan = map.groups();
        let voters = GroupMembers::of_control(&plan);
        let partitions = plan.partitions.iter().map(GroupMembers::from).collect();
        let meta_config = MetaConfig::placed(config.datacenter.id, partitions, GroupMembers::of_catalog(&plan));
        let meta = Meta::start(meta_config, Arc::clone(&host), Arc::clone(clock)).await?;
        let liveness = liveness(config, &gossip);
        let first_map = map.first();
        let control_config =
            ControlConfig { renewal, first_map, ..control_config(config, voters, boot_counter, liveness) };
        let control =
            Control::start(control_config, Arc::clone(&host), Arc::clone(clock), replicas.clone(), &workers.all)
                .await?;
        founding.registered();
        // Check the feature level again, because the raft entries that this node has just received may have raised the
        // level.
        feature_level::check(store, config.feature_level)?;
        // The group plan, which lists the members of each raft group, comes from the cluster map. Refresh the map
        // first, so that this node does not apply a plan that predates its own registration.
        map.learn(control.newer_maps(|_| 0));
        let plan = map.groups();
        control.apply_plan(&plan);
        meta.apply_plan(&plan);
        let unchecked = control.repairs().recovery().filter(|record| !record.is_checked);
        let recovered = unchecked.as_ref().map(|record| record.incarnation);
        if let Some(incarnation) = renewal.map(Renewal::incarnation).max(recovered) {
            // With several nodes, wait longer: some partitions may be led by other nodes that are still starting.
            let wait = if map.started().len() > 1 { Duration::from_millis(JOIN_WAIT_MS_MAX) } else { RENEWAL_WAIT_MAX };
            let raised = meta.raise_incarnation(incarnation, wait).await;
            raised.context("start a new incarnation of the log")?;
            // This raises the bound above the lost stamps. Without it, the next start repeats the renewal.
            let _ = clock.next_waiting().await;
            identity.renewed()?;
        }
        if let Some(record) = unchecked {
            let marks = LossMarks { meta: &meta, own: config.datacenter.id, name: config.datacenter.name.to_string() };
            Box::pin(mark_losses(&marks, &record)).await;
        }
        workers.serving.run("follow live nodes", |_| follow_liveness(gossip.watch(), control.clone()));
        workers.serving.spawn(Fitness { host: Arc::clone(&host), storage: storage.clone(), unfit_since: None });
        let maintenance = maintenance_config(config, is_new);
        let identity = Arc::new(Mutex::new(identity));
        let parts = ReplicationParts { config: replication, service, tls, maintenance, comparison, identity };
        Ok((
            Self {
                host,
                gossip,
                replicas,
                meta,
                control,
                forwarded,
                secrets,
                founding,
                introducer,
                map,
                links,
                members,
            },
            parts,
        ))
    }

    /// The worker that applies later changes of the cluster map to all parts of this node.
    pub fn map_changes(&self, identity: Arc<Mutex<Identity>>, replication: Replication) -> MapChanges {
        MapChanges {
            map: self.map.clone(),
            node: self.host.node(),
            links: Arc::clone(&self.links),
            members: self.members.clone(),
            secrets: self.secrets.clone(),
            control: self.control.clone(),
            meta: self.meta.clone(),
            replication,
            identity,
            founding: self.founding.clone(),
            missed: MissedNodes::new(local_node(&self.introducer.config)),
            seen: Seen::nothing(&self.control),
        }
    }
}

/// While this node's clock can't be trusted, its disk is full or hangs, or its store is damaged, transfers its
/// leaderships to other nodes. A leader needs a correct clock, because it assigns the timestamps of writes. It needs
/// free disk space, because it refuses writes that do not fit on its own disk.
struct Fitness {
    host: Arc<RaftHost>,
    storage: Storage,
    unfit_since: Option<Instant>,
}

impl Worker for Fitness {
    fn name(&self) -> String {
        "lead while fit".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let Self { host, storage, unfit_since } = self;
        let syncs = storage.room.room() > Room::Nothing && storage.store.sync_delay() < SYNC_DELAY_MAX;
        let writes = syncs && storage.room.room() == Room::Metadata;
        if storage.clock.refusal().is_none() && writes && storage.damage().is_none() {
            *unfit_since = None;
            host.set_takes_leads(true);
        } else if unfit_since.get_or_insert_with(Instant::now).elapsed() >= UNFIT_MIN || !host.takes_leads() {
            // If the clock has jumped and peers confirm the new time within `UNFIT_MIN`, the leaders need not change.
            host.set_takes_leads(false);
            host.yield_leads(syncs).await;
        }
        Ok(Next::After(LEAD_LOOK_INTERVAL))
    }
}

/// If it fails for long, the node starts anyway, because an operator may have to delete objects to end that. The check
/// of the recovery then repeats it.
async fn mark_losses(marks: &LossMarks<'_>, record: &RecoveryRecord) {
    let began = Instant::now();
    while let Err(error) = marks.after_recovery(record).await {
        if began.elapsed() >= RENEWAL_WAIT_MAX {
            tracing::error!(%error, "the snapshots and disks that the recovery has shortened are not marked yet");
            return;
        }
        tokio::time::sleep(LEAD_LOOK_INTERVAL).await;
    }
}

/// Notifies `control` as soon as gossip reports a change in the set of live nodes.
async fn follow_liveness(mut members: watch::Receiver<Vec<GossipMember>>, control: Control) {
    let live = |members: &[GossipMember]| -> BTreeSet<NodeId> {
        members.iter().filter(|member| member.live).map(|member| member.node).collect()
    };
    let mut before = BTreeSet::new();
    while members.changed().await.is_ok() {
        let now = live(&members.borrow_and_update());
        if now != before {
            before = now;
            control.liveness_changed();
        }
    }
}

fn replicas(
    config: &NodeConfig,
    boot_counter: u64,
    tls: TlsIdentity,
    volumes: Arc<VolumeSet>,
    workers: &Workers,
) -> Replicas {
    let config = ReplicasConfig { local: local_node(config), boot_counter, timings: ReplicaTimings::default() };
    Replicas::new(config, Some(tls), volumes, workers)
}

fn host_config(config: &NodeConfig, members: Members) -> HostConfig {
    HostConfig {
        members: Some(members),
        heartbeat_ms: config.timing.raft_heartbeat_ms,
        election_ms_min: config.timing.raft_election_ms_min,
        election_ms_max: config.timing.raft_election_ms_max,
        log_entries_max: config.metadata.raft_log_entries,
        log_entries_kept: config.metadata.raft_log_entries / 5,
        ..HostConfig::new(local_node(config))
    }
}

async fn start_gossip(
    config: &NodeConfig,
    boot_counter: u64,
    clock: &Arc<HybridClock>,
    keys: GossipKeys,
    workers: &Workers,
) -> Result<Arc<ChitchatMembership>> {
    let seeds = config.datacenter.nodes.iter().filter(|node| node.id != config.member.id);
    let address = &config.member.gossip;
    let advertise = address.resolve().await.with_context(|| format!("resolve the own gossip address {address}"))?;
    let gossip = GossipConfig {
        advertise: Some(advertise),
        interval: Duration::from_millis(config.timing.gossip_interval_ms),
        ..GossipConfig::new(
            config.cluster,
            (config.datacenter.id, config.member.id, config.member.name.clone()),
            boot_counter,
            address.bind(),
            seeds.map(|node| node.gossip.to_string()).collect(),
            keys,
        )
    };
    let clock = Arc::clone(clock);
    let membership = ChitchatMembership::start(gossip, Arc::new(move || clock.shown()), workers).await;
    let membership = membership.map_err(|error| match error {
        GossipError::Bind { address, source } => unbindable("gossip", address, &source).into(),
        other => anyhow::Error::from(other),
    })?;
    Ok(Arc::new(membership))
}

/// A node is live while gossip receives its heartbeats. The local node always counts as live.
fn liveness(config: &NodeConfig, gossip: &Arc<ChitchatMembership>) -> Liveness {
    let (own, gossip) = (config.member.id, Arc::downgrade(gossip));
    let (members, announced, own_level) = (gossip.clone(), gossip.clone(), config.feature_level);
    Liveness::new(move |node| {
        node == own
            || gossip.upgrade().and_then(|gossip| gossip.read_member(node, |member| Some(member.live))) == Some(true)
    })
    .with_disks({
        let members = members.clone();
        move |node| free_space::disks_of(&members.upgrade()?, node)
    })
    .with_takeovers({
        let members = members.clone();
        move |node| members.upgrade().is_some_and(|gossip| free_space::takes_over(&gossip, node))
    })
    .with_free_bytes(move |node| free_space::of(&members.upgrade()?, node))
    .with_feature_levels(move |node| {
        if node == own { Some(own_level) } else { feature_level::of(&announced.upgrade()?, node) }
    })
}

fn control_config(config: &NodeConfig, members: GroupMembers, boot_counter: u64, liveness: Liveness) -> ControlConfig {
    let member = &config.member;
    ControlConfig {
        datacenter: config.datacenter.id,
        datacenter_name: config.datacenter.name.clone(),
        node: member.id,
        members,
        node_info: node_info(member),
        gossip: member.gossip.to_string(),
        boot_counter,
        renewal: None,
        first_map: None,
        partitions: config.partitions,
        liveness,
        mirrors_to: config.others.iter().map(|datacenter| datacenter.id).collect::<Vec<DatacenterId>>(),
        code: config.code,
        missing: MissingLimits {
            silent_after: Duration::from_millis(config.timing.silent_after_ms),
            repair_after: Duration::from_millis(config.timing.repair_after_ms),
        },
        join_wait_ms_max: if config.datacenter.nodes.len() > 1 { JOIN_WAIT_MS_MAX } else { CONTROL_WAIT_MS_MAX },
        wait_ms_max: CONTROL_WAIT_MS_MAX,
    }
}
