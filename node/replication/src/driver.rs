//! Creates the parts of replication, connects them, and starts their workers.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_control::{CommittedLengths, Control};
use meridian_env::HybridClock;
use meridian_partitions::Meta;
use meridian_replicas::{MirrorReader, Replicas};
use meridian_topology::Group;
use meridian_types::{DatacenterId, Timestamp};
use meridian_volume::{GrowingFiles, VolumeStates};
use meridian_wire::tls::Identity;
use meridian_workers::Workers;
use tokio_util::sync::DropGuard;

use crate::admin_relay::AdminRelay;
use crate::config::{PeerDatacenter, PeerNode, ReplicationConfig};
use crate::datacenters::Datacenters;
use crate::drill::Drill;
use crate::error::ReplicationError;
use crate::full_copy::{CopyStarter, FullCopy};
use crate::lanes::Lanes;
use crate::layouts::{LayoutExchange, SharedLayouts};
use crate::local::Local;
use crate::nodes::Nodes;
use crate::peers::{CHOICE_INTERVAL, ClockCheck, KnownFiles, Peers, ReportFetch, Sibling};
use crate::progress::{PeriodicClosing, Progress, SiblingVolumes};
use crate::renames::Renames;
use crate::report::Reporter;
use crate::requests::{Forwarding, Remote, RequestCounts};
use crate::status::Inspection;

/// The running parts of replication; clones share them. The workers stop when the last clone is dropped.
#[derive(Clone)]
pub struct Replication {
    pub local: Arc<Local>,
    pub peers: Arc<Peers>,
    pub progress: Progress,
    pub full_copy: Arc<FullCopy>,
    pub lanes: Arc<Lanes>,
    pub forwarding: Arc<Forwarding>,
    pub remote: Arc<Remote>,
    pub reporter: Arc<Reporter>,
    pub inspection: Arc<Inspection>,
    pub nodes: Arc<Nodes>,
    pub datacenters: Arc<Datacenters>,
    pub drill: Arc<Drill>,
    pub layouts: Arc<SharedLayouts>,
    pub relay: Arc<AdminRelay>,
    workers: Workers,
    _running: Arc<DropGuard>,
}

impl Replication {
    /// Starts pulling from every other datacenter. The work runs in a new group inside `workers`.
    ///
    /// # Errors
    /// Fails if a peer's address or name is not valid. An unreachable peer is not an error.
    pub fn start(
        config: ReplicationConfig,
        identity: &Identity,
        meta: Meta,
        control: Control,
        replicas: &Replicas,
        clock: Arc<HybridClock>,
        workers: &Workers,
    ) -> Result<Self, ReplicationError> {
        // With several nodes, the committed watermark covers the whole datacenter and says nothing about this node's
        // mirrors.
        let alone = config.siblings.is_empty();
        let committed = control.mirroring().watermarks().into_iter().filter(|_| alone);
        let committed: BTreeMap<DatacenterId, Timestamp> =
            committed.map(|report| (report.source, report.data)).collect();
        let local = Local::new(config, meta, control, VolumeStates::of(replicas.volumes()), clock);
        let replication = Self::new(local, identity, replicas, workers.group());
        let Self { local, peers, progress, full_copy, lanes, reporter, workers, .. } = &replication;
        let siblings = peers.set_siblings(&local.config.siblings)?;
        // Apply this datacenter's state now. If the datacenter is leaving, it must refuse writes from the moment that
        // the node starts.
        peers.follow_own_state(local.state_of(local.own()));
        full_copy.look_at_completeness();
        for peer in &local.config.peers {
            // The peer's clock has reached this time, even if the peer is cut off now (time-needs-a-witness).
            // One that has never responded says nothing about the date.
            let reached = local.meta_watermark(peer.id);
            if reached > Timestamp::ZERO {
                local.clock.confirm(reached);
            }
            replication.start_source(peer, committed.get(&peer.id).copied().unwrap_or(Timestamp::ZERO))?;
        }
        workers.spawn(PeriodicClosing::new(&progress.closing));
        workers.run("watermark reports", |health| Arc::clone(&progress.watermarks).report_periodically(health));
        workers.spawn(ClockCheck::new(peers));
        workers.run("changes of volumes", |_| Arc::clone(&progress.changes).follow(Arc::clone(local)));
        replication.follow(siblings);
        let choosing = Arc::clone(peers);
        workers.every("choice of followed nodes", CHOICE_INTERVAL, move || {
            choosing.choose_followed();
            std::future::ready(Ok(()))
        });
        lanes.start(workers);
        let reporter = Arc::clone(reporter);
        progress.stable.start(workers, move |age_ms_max| reporter.recent_report(age_ms_max));
        replication.datacenters.start(lanes, workers);
        workers.spawn(CopyStarter::new(full_copy, workers));
        workers.spawn(LayoutExchange::new(&replication.layouts));
        Ok(replication)
    }

    fn new(local: Arc<Local>, identity: &Identity, replicas: &Replicas, workers: Workers) -> Self {
        let (files, counts) = (GrowingFiles::of(replicas.volumes()), Arc::new(RequestCounts::default()));
        let peers = Peers::new(&local, identity.clone());
        let progress = Progress::new(&local, &peers, files.clone());
        let full_copy = FullCopy::new(&local, &peers, &progress);
        let reporter = Reporter::new(&local, &peers, &progress, &full_copy, &counts);
        let inspection = Inspection::new(&local, &peers, &reporter, &counts);
        let (renames, volumes) = (Renames::new(&local, &progress), Arc::clone(replicas.layouts()));
        let layouts = SharedLayouts::new(&local, &peers, Arc::clone(&volumes));
        Self {
            lanes: Lanes::new(&local, &peers, &progress, &full_copy, volumes.clone(), files),
            forwarding: Forwarding::new(&local, &peers),
            remote: Remote::new(&local, &peers, &progress, &full_copy, &counts, volumes),
            nodes: Nodes::new(&local, &peers, &reporter),
            datacenters: Datacenters::new(
                &local,
                &peers,
                &progress,
                &full_copy,
                &reporter,
                &inspection,
                renames,
                Arc::clone(&layouts),
            ),
            drill: Drill::new(&local, &peers, &progress, workers.clone()),
            relay: AdminRelay::new(&local, &peers),
            _running: Arc::new(workers.stop_on_drop()),
            local,
            peers,
            progress,
            full_copy,
            reporter,
            inspection,
            layouts,
            workers,
        }
    }

    /// Sets the other datacenters, with their nodes and the replicas of their partitions. A new datacenter is assumed
    /// to have no data until it has reported (silent-member-counts-zero). If a datacenter is no longer in `others`,
    /// this node stops pulling from it and stops waiting for it.
    ///
    /// # Errors
    /// An address or a name is not valid. The datacenters that precede the invalid entry in `others` are still set.
    pub fn set_datacenters(&self, others: &[(PeerDatacenter, Vec<Group>)]) -> Result<(), ReplicationError> {
        let (sources, Progress { stable, lags, .. }) = (self.peers.sources(), &self.progress);
        for gone in sources.ids().into_iter().filter(|id| others.iter().all(|(peer, _)| peer.id != *id)) {
            sources.remove(gone);
            stable.remove_member(gone);
            lags.forget(gone);
        }
        for (peer, groups) in others {
            if !sources.contains(peer.id) {
                // Add the member first, so that no log entry is released before the new member has it.
                stable.add_member(peer.id);
                self.start_source(peer, Timestamp::ZERO)?;
            }
            if let Some(source) = sources.get(peer.id) {
                source.set_nodes(&peer.nodes, groups.clone())?;
            }
        }
        Ok(())
    }

    /// Sets the other nodes of this datacenter.
    ///
    /// # Errors
    /// An address or a name is not valid.
    pub fn set_siblings(&self, siblings: &[PeerNode]) -> Result<(), ReplicationError> {
        self.follow(self.peers.set_siblings(siblings)?);
        Ok(())
    }

    /// Starts pulling from another datacenter, whose local mirrors are complete up to the timestamp `data`.
    fn start_source(&self, peer: &PeerDatacenter, data: Timestamp) -> Result<(), ReplicationError> {
        let (source, workers) = self.peers.add_source(peer, data, &self.workers)?;
        self.lanes.pull_from(&source, &workers);
        workers.spawn(ReportFetch::new(&self.peers, &source));
        Ok(())
    }

    fn follow(&self, siblings: Vec<Arc<Sibling>>) {
        for sibling in siblings {
            let name = format!("volumes of node {}", sibling.name);
            self.workers.run(name, |health| {
                SiblingVolumes::new(&self.local, &self.peers, &self.progress, sibling).follow(health)
            });
        }
    }

    /// The lengths that `Control` checks before it seals a volume.
    pub fn committed_lengths(&self) -> Arc<dyn CommittedLengths> {
        Arc::new(KnownFiles(Arc::downgrade(&self.peers)))
    }

    /// Returns a reader of the mirrors in other datacenters. It is used to recreate the replicas of a volume when this
    /// datacenter has no replica left.
    pub fn mirror_reader(&self) -> Arc<dyn MirrorReader> {
        Arc::new(KnownFiles(Arc::downgrade(&self.peers)))
    }

    /// Ends all long polls that this node is serving, and makes future ones return immediately, so that the port can be
    /// closed.
    pub fn end_waits(&self) {
        self.local.end_waits();
    }

    /// Ends all workers of replication.
    pub async fn shutdown(&self) {
        self.workers.shutdown().await;
        self.full_copy.release_views();
    }
}
