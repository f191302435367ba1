//! The status, readiness and metrics of a node, which its REST port reports.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_admin_api::{
    AccessExplanation, AccessQuestion, FullCopyProgress, LocalVolume, NodeSummary, PartitionSummary, Readiness,
    RuleReport, SealedReport, SecretsListing, SecretsStep, Status, WorkerListing,
};
use meridian_boxed::boxed;
use meridian_control::{Control, DatacenterMap, NodeState, PLACEMENT_FREE_BYTES_MIN};
use meridian_env::Room;
use meridian_events::Events;
use meridian_gossip::{ChitchatMembership, Membership};
use meridian_maintenance::Maintenance;
use meridian_object::{BucketRow, ObjectError};
use meridian_partitions::Meta;
use meridian_replication::Replication;
use meridian_rest::NodeView;
use meridian_s3::AccessCheck;
use meridian_sigv4::SecretKey;
use meridian_topology::Group;
use meridian_traces::Tracer;
use meridian_types::{NodeId, PartitionId};
use meridian_workers::Workers;

use crate::config::NodeConfig;
use crate::figures::{self, Figures, events};
use crate::free_space;
use crate::node::storage::Storage;
use crate::node::{damaged_store, findings, workers};
use crate::secrets::{self, SecretExchange};

/// What the REST port reports of this node.
pub(super) struct View {
    pub config: NodeConfig,
    pub meta: Meta,
    pub control: Control,
    pub replication: Replication,
    pub maintenance: Maintenance,
    pub storage: Storage,
    pub figures: Figures,
    pub gossip: Arc<ChitchatMembership>,
    pub secrets: SecretExchange,
    pub events: Events,
    pub tracer: Tracer,
    pub access: AccessCheck,
    pub workers: Workers,
    pub stopping: AtomicBool,
}

impl View {
    /// Returns advice for the operator if a raft group has no quorum. A group counts as having no quorum if gossip
    /// reports at least half of the group's members as not live.
    fn lost_majority(&self) -> Option<String> {
        let map = self.control.map()?;
        let live: BTreeSet<NodeId> = self.gossip.live().iter().map(|member| member.node).collect();
        let is_silent = |node: &NodeId| *node != self.config.member.id && !live.contains(node);
        let firsts = map.groups.partitions.iter().map(|group| PartitionId(group.partitions.start));
        let groups = firsts.chain([PartitionId::CATALOG]).flat_map(|first| self.voter_sets(first, Some(&map)));
        let stuck = groups.filter(|members| members.iter().filter(|node| is_silent(node)).count() * 2 >= members.len());
        let silent: BTreeSet<NodeId> = stuck.flatten().filter(is_silent).collect();
        let names = silent.iter().filter_map(|node| Some(map.node(*node)?.addresses.info.name.to_string()));
        let names = names.collect::<Vec<_>>().join(", ");
        // A node that has just started has not heard of its siblings yet.
        let advice = "If they run, wait some seconds. If they are lost for good, see `meridian repair recover --help`";
        (!names.is_empty()).then(|| format!("too few nodes respond to form a quorum: start {names}. {advice}"))
    }

    /// The voters of a partition's group, as raft has them. A node without a replica knows only the plan.
    fn voter_sets(&self, partition: PartitionId, map: Option<&DatacenterMap>) -> Vec<BTreeSet<NodeId>> {
        self.meta.voter_sets(partition).unwrap_or_else(|| {
            let planned = map.and_then(|map| match partition.is_catalog() {
                true => Some(map.groups.catalog()),
                false => Group::of(&map.groups.partitions, partition).map(|group| group.replicas.clone()),
            });
            planned.into_iter().map(BTreeSet::from_iter).collect()
        })
    }

    /// Whether a partition can be written through this node, whichever node leads it: most of its voters are in `live`,
    /// and a leader is known. Only a node with a replica knows the leader.
    fn is_writable(&self, partition: PartitionId, map: Option<&DatacenterMap>, live: &BTreeSet<NodeId>) -> bool {
        let runs = |node: &NodeId| *node == self.config.member.id || live.contains(node);
        let has_quorum = self
            .voter_sets(partition, map)
            .iter()
            .all(|all| all.iter().filter(|node| runs(node)).count() * 2 > all.len());
        has_quorum && (!self.meta.is_here(partition) || self.meta.leader(partition).is_some())
    }

    /// The free space, if it is too small for a new volume.
    fn too_little_free(&self) -> Option<u64> {
        Some(free_space::for_volumes(&self.storage.volumes)).filter(|free| *free < PLACEMENT_FREE_BYTES_MIN)
    }

    /// The value of `meridian_disk_full`: 0 if there is room, 1 if object data is refused, 2 if only deletes work, 3 if
    /// no write works.
    fn disk_full(&self) -> f64 {
        match self.storage.room.room() {
            _ if self.storage.stopped_by_full_disk().is_some() => 3.0,
            Room::Nothing => 3.0,
            Room::DeletesOnly => 2.0,
            Room::Metadata if self.too_little_free().is_some() && !self.control.ready() => 1.0,
            Room::Metadata => 0.0,
        }
    }
}

/// A node is not ready while a sync of its store takes this many seconds.
const HANGING_SYNC_S_MIN: u64 = 10;

#[boxed]
impl NodeView for View {
    fn readiness(&self) -> Readiness {
        if self.stopping.load(Ordering::Relaxed) {
            return Readiness { ready: false, missing: vec!["it is stopping".to_owned()], full: None };
        }
        let mut missing = Vec::new();
        if matches!(self.control.node_state(self.config.member.id), Some(NodeState::Leaving | NodeState::Removed)) {
            missing.push("it is leaving its datacenter; it still serves, but move clients to other nodes".to_owned());
        }
        let Replication { reporter, full_copy, .. } = &self.replication;
        if let Some(rebuild) = reporter.rebuild_progress().filter(|_| !full_copy.is_complete()) {
            missing.push(rebuild.text(self.config.datacenter.name.as_str(), self.now_unix_ms()));
        }
        if let Some(copy) = full_copy.copy_progress().filter(|_| !full_copy.is_complete()) {
            let FullCopyProgress { reason, partitions_done, partitions, waits_for, .. } = copy;
            let waits = if waits_for.is_empty() { String::new() } else { format!("; it waits for {waits_for}") };
            missing.push(format!("{reason}: it has copied {partitions_done} of {partitions} partitions{waits}"));
        }
        if let Some(reason) = self.storage.clock.refusal() {
            missing.push(format!("its clock can't be trusted: {reason}"));
        }
        let is_stopped = self.storage.stopped_by_full_disk().is_some();
        missing
            .extend(is_stopped.then(|| "its disk was full; it starts again by itself when there is room".to_owned()));
        let mut full = free_space::missing_for_metadata(self.storage.room.room()).map(str::to_owned);
        let has_full_disk = is_stopped || full.is_some();
        missing.extend(self.storage.damage());
        let sync_s = self.storage.store.sync_delay().as_secs();
        if sync_s >= HANGING_SYNC_S_MIN && !has_full_disk {
            missing.push(format!("its disk has not completed a sync for {sync_s} s"));
        }
        if !self.meta.ready() {
            missing.push("a partition or the catalog has no leader yet".to_owned());
        }
        if !self.control.ready() && !has_full_disk {
            match self.too_little_free() {
                Some(_) if self.storage.volumes.data_disks().has_failed_disk() => {
                    missing.push("a disk has failed, and no other has room".to_owned())
                }
                Some(free) if self.control.is_led() => full = Some(free_space::too_little(free)),
                None if self.control.is_led() && self.control.is_too_full_for_volumes() => {
                    full = Some("too few nodes have room for the copies of new objects".to_owned())
                }
                _ => missing.push("the control group has no leader yet, or no volume is writable".to_owned()),
            }
        }
        // The leader checks above do not detect that a group has lost its quorum, because a follower continues to
        // report the last leader.
        missing.extend(self.lost_majority());
        Readiness { ready: missing.is_empty(), missing, full }
    }

    fn now_unix_ms(&self) -> u64 {
        self.storage.clock.date().unix_ms()
    }

    async fn status(&self) -> Status {
        let datacenter = &self.config.datacenter;
        let live: BTreeSet<String> = self.gossip.live().iter().map(|member| member.name.to_string()).collect();
        let nodes = self
            .control
            .nodes()
            .into_iter()
            .map(|node| NodeSummary {
                id: node.id.0,
                name: node.info.name.to_string(),
                rack: node.info.rack,
                s3: node.info.s3,
                rest: node.info.rest,
                boot_counter: node.boot_counter,
                gossip: if live.contains(node.info.name.as_str()) { "live" } else { "silent" }.to_owned(),
                free_bytes: free_space::of(&self.gossip, node.id),
                lost: self.control.is_lost(node.id),
                metadata_damaged: damaged_store::is_announced(&self.gossip, node.id),
                certificate_expires_ms: secrets::expiry_of(&self.gossip, node.id),
                version: findings::version_of(&self.gossip, node.id).filter(|_| live.contains(node.info.name.as_str())),
            })
            .collect();
        let map = self.control.map();
        let running: BTreeSet<NodeId> = self.gossip.live().iter().map(|member| member.node).collect();
        let partitions = self
            .meta
            .partitions()
            .map(|partition| {
                let leader = self.meta.leader(partition);
                PartitionSummary {
                    partition: if partition.is_catalog() { "catalog".to_owned() } else { partition.to_string() },
                    group: map
                        .as_ref()
                        .and_then(|map| Some(Group::of(&map.groups.partitions, partition)?.partitions.start)),
                    leader: leader.map(|(node, _)| node.0),
                    term: leader.map(|(_, term)| term),
                    serving: self.meta.serving(partition),
                    writable: self.is_writable(partition, map.as_ref(), &running),
                }
            })
            .collect();
        let volumes = self
            .storage
            .volumes
            .states()
            .into_iter()
            .map(|volume| LocalVolume {
                volume: volume.header.volume.get(),
                code: volume.header.code.to_string(),
                owner: volume.header.volume.datacenter().get(),
                role: if volume.mirror { "mirror" } else { "primary" }.to_owned(),
                sealed: volume.sealed,
                committed_bytes: volume.committed,
                needles: volume.needles,
                damaged_ranges: volume.damaged.len(),
                failed: volume.failed,
            })
            .collect();
        let Maintenance { scrub, disks, conversions, .. } = &self.maintenance;
        let (verification, disks, layouts) =
            tokio::join!(scrub.verification(), disks.list(), conversions.listing_here());
        let readiness = self.readiness();
        let checks = findings::of_all_nodes(self);
        Status {
            cluster: self.config.cluster_name.clone(),
            cluster_id: self.config.cluster.to_string(),
            datacenter: datacenter.name.to_string(),
            datacenter_id: datacenter.id.get(),
            node: self.config.member.name.to_string(),
            readiness,
            checks,
            notices: Vec::from_iter(super::dependencies::notice_of_date(self)),
            control_leader: self.control.leader().map(|(node, _)| node.0),
            nodes,
            partitions,
            volumes: Some(volumes),
            short_volumes: Vec::new(),
            verification,
            disks,
            layouts,
            histories: None,
            vdisks: None,
            warnings: Vec::new(),
            rebuilds: self.replication.reporter.rebuilds(),
            unreachable_datacenters: self.replication.peers.unreachable_datacenters(),
            failing_workers: workers::failing(&self.gossip),
            stable: self.replication.progress.stable.status(),
            feature_level: self.control.feature_level().0,
            log_feature_level: self.meta.feature_level().0,
        }
    }

    fn workers(&self) -> WorkerListing {
        WorkerListing { node: self.config.member.name.to_string(), workers: self.workers.list() }
    }

    async fn secrets(&self) -> SecretsListing {
        secrets::list(&self.secrets).await
    }

    async fn change_secrets(&self, step: SecretsStep, signed_with: &SecretKey) -> Result<SealedReport, String> {
        let write_ms_max = self.config.timing.write_ms_max;
        let changed = secrets::change(&self.secrets, write_ms_max, step, signed_with).await;
        changed.map_err(|error| format!("{error:#}"))
    }

    async fn events(&self) -> Result<Vec<RuleReport>, String> {
        self.events.report(self.storage.clock.wall()).await.map_err(|error| error.to_string())
    }

    async fn explain_access(
        &self,
        question: &AccessQuestion,
        is_example: bool,
    ) -> Result<AccessExplanation, ObjectError> {
        self.access.explain(question, is_example).await
    }

    async fn allows_owner(
        &self,
        access_key: &str,
        head: &http::request::Parts,
        bucket: &BucketRow,
        action: &'static str,
    ) -> Result<bool, ObjectError> {
        self.access.allows_owner((access_key, head), bucket, action).await
    }

    async fn allows_administrator(
        &self,
        signed: (&str, &http::request::Parts),
        target: (&BucketRow, Option<&str>),
        action: &'static str,
    ) -> Result<bool, ObjectError> {
        self.access.allows_administrator(signed, target, action).await
    }

    fn refresh_metrics(&self) {
        let (metrics, wall) = (self.figures.metrics(), self.storage.clock.wall());
        if let Some(expires) = self.secrets.certificate_expires_unix_ms() {
            let seconds = (expires / 1000) as f64;
            metrics.gauge("meridian_certificate_expiry_seconds", Vec::new()).set(seconds);
        }
        self.figures.show_counters();
        events::show(&self.events, wall, metrics);
        figures::backups::show(metrics, &self.meta, self.config.datacenter.id, wall);
        let (directories, free): (Vec<_>, Vec<u64>) =
            self.storage.volumes.data_disks().active_directories().into_iter().unzip();
        let sizes = directories.iter().filter_map(|directory| meridian_env::size_bytes(directory).ok());
        metrics.gauge("meridian_disk_free_bytes", Vec::new()).set(free.iter().sum::<u64>() as f64);
        metrics.gauge("meridian_disk_size_bytes", Vec::new()).set(sizes.sum::<u64>() as f64);
        if let Some((free, size)) = findings::metadata_disk(&self.config.data) {
            metrics.gauge("meridian_metadata_disk_free_bytes", Vec::new()).set(free as f64);
            metrics.gauge("meridian_metadata_disk_size_bytes", Vec::new()).set(size as f64);
        }
        metrics.gauge("meridian_disk_full", Vec::new()).set(self.disk_full());
        self.figures.show_usage(&self.meta, self.config.rest.bucket_metrics);
        figures::show(metrics, self.storage.clock.wall(), &self.replication, &self.maintenance, &self.storage.volumes);
    }
}
