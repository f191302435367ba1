//! Third phase of a node's start: replication and maintenance. The node pulls the writes of other datacenters, and
//! serves the writes of its own datacenter to them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use meridian_gossip::Membership;
use meridian_maintenance::{CompareConfig, ComparisonService, Maintenance, MaintenanceConfig, VerifyConfig};
use meridian_replication::{
    PeerDatacenter, PeerNode, Replication, ReplicationConfig, ReplicationLimits, ReplicationService,
};
use meridian_wire::tls::Identity as TlsIdentity;
use meridian_wire::{Dialer, LinkGate, LinkTimings, LocalNode};
use parking_lot::Mutex;

use crate::config::{Datacenter, Member, NodeConfig};
use crate::identity::Identity;
use crate::node::consensus::Consensus;
use crate::node::old_disk;
use crate::node::recovery::Signal;
use crate::node::storage::Storage;
use crate::node::workers::NodeWorkers;

/// Within this time, all rows and needles are compared with their copies in another datacenter.
const COMPARISON_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// The parts of replication that are created earlier, in the consensus phase of the node's start. That phase needs some
/// of these parts, so that peers can verify that the node's disk was not restored from an older copy.
pub(super) struct ReplicationParts {
    pub config: ReplicationConfig,
    pub service: ReplicationService,
    pub tls: TlsIdentity,
    pub maintenance: MaintenanceConfig,
    pub comparison: ComparisonService,
    pub identity: Arc<Mutex<Identity>>,
}

impl ReplicationParts {
    pub fn start(
        self,
        storage: &Storage,
        consensus: &Consensus,
        restart: Signal,
        workers: &NodeWorkers,
    ) -> Result<(Replication, Maintenance)> {
        let Consensus { meta, control, gossip, replicas, .. } = consensus;
        let replication = Replication::start(
            self.config,
            &self.tls,
            meta.clone(),
            control.clone(),
            replicas,
            Arc::clone(&storage.clock),
            &workers.all,
        )?;
        control.attach_known_lengths(replication.committed_lengths());
        replicas.attach_mirrors(replication.mirror_reader());
        let gossip = Arc::clone(gossip);
        replication.reporter.count_live_nodes(Arc::new(move || gossip.live().len() as u32));
        let (stored, services) = ((&storage.volumes, &storage.store), (&self.service, &self.comparison));
        let maintenance =
            Maintenance::start(self.maintenance, &replication, replicas, stored, services, &workers.serving);
        self.service.set(replication.clone());
        let watch = old_disk::watch(replication.clone(), self.identity, consensus.founding.clone(), restart);
        workers.serving.task("detect an old disk", watch);
        Ok((replication, maintenance))
    }
}

pub(super) fn local_node(config: &NodeConfig) -> LocalNode {
    LocalNode { cluster: config.cluster, datacenter: config.datacenter.id, node: config.member.id }
}

/// Converts a configured node to the name and addresses that replication uses.
pub(super) fn peer_node(node: &Member) -> PeerNode {
    PeerNode {
        node: node.id,
        name: node.name.clone(),
        rack: node.rack.clone(),
        grpc: node.grpc.to_string(),
        bulk: node.bulk.to_string(),
    }
}

/// Converts a configured datacenter to the name and addresses that replication uses.
pub(super) fn peer_datacenter(datacenter: &Datacenter) -> PeerDatacenter {
    let nodes = datacenter.nodes.iter().map(peer_node).collect();
    PeerDatacenter { id: datacenter.id, name: datacenter.name.clone(), nodes }
}

/// How this node verifies its volumes, and compares its data with other datacenters. `is_new` says that it joins its
/// datacenter with this start.
pub(super) fn maintenance_config(config: &NodeConfig, is_new: bool) -> MaintenanceConfig {
    let period = Duration::from_secs(config.timing.verify_days * 24 * 3600);
    MaintenanceConfig {
        verification: VerifyConfig { file: config.data.join("verification"), period },
        comparison: CompareConfig { file: config.data.join("comparison"), period: COMPARISON_PERIOD },
        sweep_marks: config.data.join("sweep"),
        smart_reports: config.smart_reports.clone(),
        expects_disks: is_new && config.disks.is_empty(),
        coded_bytes_min: config.limits.coded_kib_min.saturating_mul(1024),
        remote_delete_ms: config.timing.remote_delete_ms,
        protected_move_ms: config.timing.protected_move_ms,
    }
}

pub fn replication_config(config: &NodeConfig, boot_counter: u64, timings: LinkTimings) -> ReplicationConfig {
    let siblings = config.datacenter.nodes.iter().filter(|other| other.id != config.member.id);
    ReplicationConfig {
        local: local_node(config),
        cluster_name: config.cluster_name.clone(),
        datacenter_name: config.datacenter.name.clone(),
        boot_counter,
        is_confirmed: true,
        is_assumed_new: false,
        joins: config.datacenter_joins,
        peers: config.others.iter().map(peer_datacenter).collect(),
        siblings: siblings.map(peer_node).collect(),
        timings,
        dialer: Dialer::default(),
        gate: LinkGate::default(),
        limits: ReplicationLimits {
            link_bytes_per_second_max: config.replication.rate_bytes_per_second_max,
            log_retain_bytes: config.log.retain_bytes,
            write_max: Duration::from_millis(config.timing.write_ms_max),
            read_grace: Duration::from_millis(config.timing.read_grace_ms),
            reclaim_retry: Duration::from_millis(config.timing.reclaim_retry_ms),
            lag_warn: Duration::from_millis(config.timing.lag_warn_ms),
            lag_critical: Duration::from_millis(config.timing.lag_critical_ms),
            session_wait: Duration::from_millis(config.timing.session_wait_ms),
            remote_ack_wait: Duration::from_millis(config.timing.remote_ack_wait_ms),
            batch_delay: Duration::from_millis(config.timing.batch_delay_ms),
            ..ReplicationLimits::default()
        },
    }
}
