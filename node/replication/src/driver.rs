//! The driver runs replication on this node. A source is another datacenter from which this datacenter pulls changes.
//! For each source, the driver starts two lanes: one pulls the logs, and the other pulls the bytes of volumes. The
//! driver commits reports of two watermarks for each source. The metadata watermark (W_meta) is the time up to which
//! this datacenter has the source's metadata, and the data watermark (W_data) also covers the bytes. Every write has a
//! timestamp, called its stamp. A closed timestamp is a promise that no later write gets a stamp at or below it. The
//! driver advances the closed timestamps of this datacenter's volumes and volume registry (see `closing`). On behalf of
//! the gateways, the driver reports the status, waits for replication, reads bytes from other datacenters, and requests
//! write freezes, which block the writes to a bucket.
//!
//! Invariants: W_meta is read from committed cursors (positions in the source's logs), and W_data from durable mirrors,
//! so both survive a restart. Every wait for a peer has a time limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use meridian_control::{Control, NodeReport, RememberedBoot};
use meridian_env::HybridClock;
use meridian_index::{DatacenterState, queries};
use meridian_partitions::Meta;
use meridian_replicator::{Cursor, LAG_MS_FREE, StableView, StreamState, WriteDelay, WritePressure, meta_watermark};
use meridian_topology::Group;
use meridian_types::{DatacenterId, FeatureLevel, Incarnation, PartitionId, RequestId, Timestamp};
use meridian_volume::VolumeSet;
use meridian_wire::tls::Identity;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::comparison::ComparisonState;
use crate::datacenters::departures::Departures;
use crate::datacenters::rebuild::RebuildState;
use crate::drill::ClosedLinks;
use crate::full_copy::CopyState;
use crate::full_copy::copy_source::CopyViews;
use crate::lanes::arrival_traces::ArrivalTraces;
use crate::log_cuts::LogCuts;
use crate::peers::reported_members::ReportedMembers;
use crate::peers::siblings::Siblings;
use crate::peers::source_map::SourceMap;
use crate::peers::sources::Source;
use crate::reclaim::ReclaimState;
use crate::requests::forward::Forwards;
use crate::status::copies::{BudgetCounts, KnownCopies};
use crate::status::follow_reports;
use crate::status::report::{Observed, read_rates};
use crate::verification::VerificationState;
use crate::{
    PeerDatacenter, PeerNode, ReplicationConfig, ReplicationError, datacenters::departures, full_copy,
    lanes::blob_lane, lanes::delete_sets, lanes::handed_over_mirrors, lanes::metadata_lane, peers::siblings,
    progress::closing, progress::stable,
};

/// How often this node's clock is compared with those of its peers.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum age of a lag report that is passed on to the other nodes of this datacenter. An older report is not
/// passed on, because the destination that sent it may have stopped responding since then.
const TOLD_AGE_MS_MAX: u64 = 500;

/// The running driver; clones share it.
#[derive(Clone)]
pub struct Replication {
    pub(crate) inner: Arc<Inner>,
    tasks: Arc<Mutex<JoinSet<()>>>,
}

pub(crate) struct Inner {
    pub config: ReplicationConfig,
    pub meta: Meta,
    /// The TLS identity, kept to connect to nodes that are added later.
    identity: Identity,
    pub control: Control,
    pub volumes: Arc<VolumeSet>,
    pub clock: Arc<HybridClock>,
    pub sources: SourceMap,
    pub siblings: Siblings,
    /// Wakes `report_periodically` before its interval ends.
    pub report_now: Notify,
    /// Incremented when this datacenter's volumes or registry change in a way that other datacenters must learn.
    pub volumes_moved: watch::Sender<u64>,
    /// For each other datacenter, when this node last responded to a log pull from that datacenter.
    pub responded: Mutex<BTreeMap<DatacenterId, tokio::time::Instant>>,
    /// Incremented when a volume of this node changes in a way that the other nodes of this datacenter must learn.
    pub node_volumes_moved: watch::Sender<u64>,
    pub observed: Observed,
    /// The last watermark reports of this node, with `reported_at` cleared.
    reported: Mutex<Vec<NodeReport>>,
    /// Set when the node stops: long polls that this node is serving then return immediately.
    pub stopping: watch::Sender<bool>,
    /// The replication lags that other datacenters report for this datacenter's writes.
    pub pressure: Mutex<WritePressure>,
    /// The lag reports that this node received directly, each with its time of arrival. They are passed on to the other
    /// nodes of this datacenter.
    lags: Mutex<BTreeMap<DatacenterId, (u64, u64)>>,
    /// A raw timestamp at or after the last write to this datacenter's volumes, as far as this node knows.
    pub bytes_moved_at: AtomicU64,
    /// Set when another node's volumes have grown since this node last advanced the closed timestamps of its own
    /// volumes.
    pub siblings_moved: AtomicBool,
    /// How far replication has progressed in every member datacenter, as far as this node knows.
    pub stable: Mutex<StableView>,
    /// The feature level that each other datacenter has reported.
    pub feature_levels: Mutex<BTreeMap<DatacenterId, FeatureLevel>>,
    /// Identifies this start of the node (rollback-detected).
    pub session: RequestId,
    /// Set when a peer remembers a boot of this node that is later than the last boot recorded on this node's disk.
    pub went_back: watch::Sender<Option<RememberedBoot>>,
    /// A write that waits for remote acknowledgement advances this datacenter's closed timestamp. This field holds the
    /// last timestamp that such a write has set. The lock is held while the timestamp is advanced.
    pub closed_for_acks: tokio::sync::Mutex<Timestamp>,
    pub forwards: Forwards,
    /// Which of this datacenter's writes the other datacenters have, according to their reports.
    pub known_copies: KnownCopies,
    pub budget_counts: BudgetCounts,
    /// Until when this node's links to other datacenters are closed.
    pub links_closed: ClosedLinks,
    /// The state of the full copies, in which this datacenter copies all rows of a partition from another datacenter.
    /// For the opposite direction, `copy_views` holds the views of local data that other datacenters are copying.
    pub copies: CopyState,
    pub reported_members: ReportedMembers,
    pub rebuilding: RebuildState,
    pub copy_views: CopyViews,
    /// When each other datacenter last responded. If a datacenter does not respond, logs that grow too large are
    /// truncated even though that datacenter still needs them.
    pub log_cuts: LogCuts,
    /// The rows of overwritten and deleted objects whose space has not been reclaimed yet.
    pub reclaim: ReclaimState,
    /// The progress of the verification of this node's volumes.
    pub verification: VerificationState,
    /// What was compared with other datacenters.
    pub comparison: ComparisonState,
    /// Datacenters that are lost, forgotten or leaving.
    pub departures: Departures,
    /// Spans of sampled writes that arrive here.
    pub arrival_traces: ArrivalTraces,
}

impl Replication {
    /// Starts pulling from every other datacenter.
    ///
    /// # Errors
    /// Fails if a peer's address or name is not valid. An unreachable peer is not an error.
    pub fn start(
        config: ReplicationConfig,
        identity: &Identity,
        meta: Meta,
        control: Control,
        volumes: Arc<VolumeSet>,
        clock: Arc<HybridClock>,
    ) -> Result<Self, ReplicationError> {
        // With several nodes, the committed watermark covers the whole datacenter and says nothing about this node's
        // mirrors.
        let alone = config.siblings.is_empty();
        let committed = control.watermarks().into_iter().filter(|_| alone);
        let committed: BTreeMap<DatacenterId, Timestamp> =
            committed.map(|report| (report.source, report.data)).collect();
        let siblings = Siblings::default();
        let followed = siblings.set(&config.siblings, &config, identity)?;
        let stable = Mutex::new(stable::view(&config, &meta));
        let inner = Arc::new(Inner {
            siblings,
            config,
            identity: identity.clone(),
            meta,
            control,
            volumes,
            clock,
            sources: SourceMap::default(),
            report_now: Notify::new(),
            volumes_moved: watch::Sender::new(1),
            responded: Mutex::default(),
            node_volumes_moved: watch::Sender::new(1),
            observed: Observed::default(),
            feature_levels: Mutex::default(),
            reported: Mutex::default(),
            stopping: watch::Sender::new(false),
            pressure: Mutex::default(),
            lags: Mutex::default(),
            bytes_moved_at: AtomicU64::new(0),
            siblings_moved: AtomicBool::new(false),
            stable,
            session: meridian_env::entropy::request_id(),
            went_back: watch::Sender::new(None),
            closed_for_acks: tokio::sync::Mutex::new(Timestamp::ZERO),
            forwards: Forwards::default(),
            known_copies: KnownCopies::default(),
            budget_counts: BudgetCounts::default(),
            links_closed: ClosedLinks::default(),
            copies: CopyState::default(),
            reported_members: ReportedMembers::default(),
            rebuilding: RebuildState::default(),
            copy_views: CopyViews::default(),
            log_cuts: LogCuts::default(),
            reclaim: ReclaimState::default(),
            verification: VerificationState::default(),
            comparison: ComparisonState::default(),
            departures: Departures::default(),
            arrival_traces: ArrivalTraces::default(),
        });
        // Apply this datacenter's state now. If the datacenter is leaving, it must refuse writes from the moment that
        // the node starts.
        inner.follow_own_state(inner.state_of(inner.own()));
        let mut tasks = JoinSet::new();
        for peer in &inner.config.peers {
            let data = committed.get(&peer.id).copied().unwrap_or(Timestamp::ZERO);
            start_source(&inner, &mut tasks, peer, data)?;
        }
        tasks.spawn(closing::close_periodically(Arc::clone(&inner)));
        tasks.spawn(report_periodically(Arc::clone(&inner)));
        tasks.spawn(check_clock_periodically(Arc::clone(&inner)));
        tasks.spawn(follow_own_volumes(Arc::clone(&inner)));
        for sibling in followed {
            tasks.spawn(siblings::follow(Arc::clone(&inner), sibling));
        }
        tasks.spawn(delete_sets::follow_siblings(Arc::clone(&inner)));
        tasks.spawn(stable::run(Arc::clone(&inner)));
        tasks.spawn(departures::follow(Arc::clone(&inner)));
        inner.look_at_completeness();
        tasks.spawn(full_copy::run(Arc::clone(&inner)));
        tasks.spawn(handed_over_mirrors::run(Arc::clone(&inner)));
        Ok(Self { inner, tasks: Arc::new(Mutex::new(tasks)) })
    }

    /// Sets the other datacenters, with their nodes and the replicas of their partitions. A new datacenter is assumed
    /// to have no data until it has reported (silent-member-counts-zero). If a datacenter is no longer in `others`,
    /// this node stops pulling from it and stops waiting for it.
    ///
    /// # Errors
    /// An address or a name is not valid. The datacenters that precede the invalid entry in `others` are still set.
    pub fn set_datacenters(&self, others: &[(PeerDatacenter, Vec<Group>)]) -> Result<(), ReplicationError> {
        let inner = &self.inner;
        for gone in inner.sources.ids().into_iter().filter(|id| others.iter().all(|(peer, _)| peer.id != *id)) {
            inner.sources.remove(gone);
            inner.stable.lock().remove_member(gone);
            inner.feature_levels.lock().remove(&gone);
            inner.lags.lock().remove(&gone);
            inner.known_copies.forget(gone);
            inner.apply_lag(gone, 0);
        }
        for (peer, groups) in others {
            if !inner.sources.contains(peer.id) {
                // Add the member first, so that no log entry is released before the new member has it.
                inner.stable.lock().add_member(peer.id);
                start_source(inner, &mut self.tasks.lock(), peer, Timestamp::ZERO)?;
            }
            if let Some(source) = inner.sources.get(peer.id) {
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
        let inner = &self.inner;
        for sibling in inner.siblings.set(siblings, &inner.config, &inner.identity)? {
            self.tasks.lock().spawn(siblings::follow(Arc::clone(inner), sibling));
        }
        Ok(())
    }

    /// How long writes in this datacenter are delayed because a reachable destination does not keep up.
    pub fn write_delay(&self) -> Option<WriteDelay> {
        self.inner.write_delay()
    }

    /// Waits until a peer reports a boot of this node that is later than the last boot recorded on this node's disk.
    /// Such a report means that the disk was restored from an older copy. Returns the boot that the peer remembers.
    /// Never returns if no peer reports such a boot. After such a report no stamp is issued. When the node next starts,
    /// it has to close its volumes for appends and begin new logs (rollback-detected).
    pub async fn disk_went_back(&self) -> RememberedBoot {
        let mut change = self.inner.went_back.subscribe();
        match change.wait_for(Option::is_some).await.map(|change| *change) {
            Ok(Some(remembered)) => remembered,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// Ends all long polls that this node is serving, and makes future ones return immediately, so that the port can be
    /// closed.
    pub fn end_waits(&self) {
        self.inner.stopping.send_replace(true);
    }

    /// Ends all tasks of the driver.
    pub async fn shutdown(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.inner.copy_views.clear();
    }
}

impl Inner {
    /// Monotonic time in milliseconds. This time keeps advancing while the machine is suspended, because the clocks of
    /// the peers advance too.
    pub fn monotonic_ms(&self) -> u64 {
        self.clock.monotonic_ms()
    }

    pub fn own(&self) -> DatacenterId {
        self.config.local.datacenter
    }

    /// Creates the `Source` for another datacenter. The local mirrors of that datacenter's volumes are complete up to
    /// the timestamp `data`.
    pub fn new_source(&self, peer: &PeerDatacenter, data: Timestamp) -> Result<Source, ReplicationError> {
        let (config, clock) = (&self.config, Arc::clone(&self.clock));
        let dialer = (&config.dialer.gated(&config.gate), &config.timings);
        Source::new(peer.clone(), &self.identity, dialer, &config.limits, clock, data, self.meta.partition_count())
    }

    /// The current incarnation of this datacenter's logs. This number increases when the datacenter begins new logs,
    /// for example after its disks were restored from an older copy (rollback-detected).
    pub fn own_incarnation(&self) -> Incarnation {
        self.meta
            .partitions()
            .filter_map(|partition| self.meta.local_view(partition).ok())
            .filter_map(|view| queries::state(&view).ok())
            .map(|state| state.incarnation)
            .max()
            .unwrap_or(Incarnation(0))
    }

    /// The committed position up to which a partition has applied the log of the datacenter `origin`.
    pub fn cursor(&self, partition: PartitionId, origin: DatacenterId) -> Result<Cursor, ReplicationError> {
        let what = "read a cursor";
        let view = self.meta.local_view(partition).map_err(|source| ReplicationError::Meta {
            what,
            datacenter: self.own(),
            source,
        })?;
        Ok(queries::cursor(&view, origin)?)
    }

    /// W_meta of a source as far as this node knows: the minimum over the catalog and the partitions on this node.
    pub fn meta_watermark(&self, origin: DatacenterId) -> Timestamp {
        let through =
            self.meta.partitions().filter(|partition| self.meta.is_here(*partition)).map(|partition| {
                self.cursor(partition, origin).map_or(Timestamp::ZERO, |cursor| cursor.applied_through)
            });
        meta_watermark(through)
    }

    /// The partition that holds W_meta back, and its cursor.
    pub fn slowest_partition(&self, origin: DatacenterId) -> Option<(PartitionId, Cursor)> {
        self.meta
            .partitions()
            .filter_map(|partition| Some((partition, self.cursor(partition, origin).ok()?)))
            .min_by_key(|(_, cursor)| cursor.applied_through)
    }

    /// Returns when the node stops.
    pub async fn stopping(&self) {
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// `replication_backpressure`: how long a chunk that arrives now waits before it is appended.
    pub fn write_delay(&self) -> Option<WriteDelay> {
        self.pressure.lock().delay(self.monotonic_ms())
    }

    /// Records a destination's W_data: the time up to which the destination has this datacenter's writes. Zero means
    /// that replication to the destination is blocked rather than slow. This node passes the report on to the other
    /// nodes here. It does so immediately if the lag may delay writers.
    pub fn receive_lag(&self, destination: DatacenterId, durable_through: u64) {
        self.apply_lag(destination, durable_through);
        self.lags.lock().insert(destination, (self.monotonic_ms(), durable_through));
        let behind_ms = self.clock.wall().ms_since(Timestamp::from_raw(durable_through));
        let bytes_wait = self.bytes_moved_at.load(Ordering::Relaxed) > durable_through;
        if durable_through > 0 && bytes_wait && behind_ms > LAG_MS_FREE {
            self.node_volumes_moved.send_modify(|version| *version += 1);
        }
    }

    /// The recent reports that this node received directly.
    pub fn recent_lags(&self) -> Vec<(DatacenterId, u64)> {
        let now_ms = self.monotonic_ms();
        let lags = self.lags.lock();
        let fresh = lags.iter().filter(|(_, (reported_ms, _))| now_ms.saturating_sub(*reported_ms) <= TOLD_AGE_MS_MAX);
        fresh.map(|(destination, (_, durable_through))| (*destination, *durable_through)).collect()
    }

    /// Updates the write delay. `durable_through` is the time up to which `destination` has this datacenter's writes
    /// (W_data). The destination may have reported this value to any node of this datacenter. Zero means that
    /// replication is blocked rather than slow, and delays no write.
    pub fn apply_lag(&self, destination: DatacenterId, durable_through: u64) {
        self.known_copies.report(destination, Timestamp::from_raw(durable_through), self.clock.wall());
        let age_ms = (durable_through > 0).then(|| self.clock.wall().ms_since(Timestamp::from_raw(durable_through)));
        self.pressure.lock().report(self.monotonic_ms(), destination, age_ms);
    }

    /// Returns the raw timestamp that this datacenter reports to a source. The source computes the replication lag from
    /// this timestamp. The value is W_data, or zero if replication is blocked rather than slow. For example,
    /// replication is blocked if bytes of a mirror could not be fetched (a parked range), or if a log entry can't be
    /// applied (a held stream).
    pub fn own_lag(&self, source: &Source) -> u64 {
        if self.state_of(self.own()) != DatacenterState::Member {
            return 0; // a full copy of old data must not delay writers
        }
        let (_, data) = self.watermarks(source);
        let facts = source.facts.lock();
        let is_stopped = !facts.parked.is_empty()
            || !facts.retrying.is_empty()
            || facts
                .streams
                .values()
                .any(|state| matches!(state, StreamState::Held { .. } | StreamState::Backoff { .. }));
        if is_stopped { 0 } else { data.raw() }
    }

    /// Both watermarks of a source. A single node reads its own state. With several nodes, no node has everything, so
    /// the committed reports of all nodes are used.
    pub fn watermarks(&self, source: &Source) -> (Timestamp, Timestamp) {
        if !self.siblings.is_empty() {
            let committed = self.control.watermarks().into_iter().find(|report| report.source == source.id());
            return committed.map_or((Timestamp::ZERO, Timestamp::ZERO), |report| (report.meta, report.data));
        }
        let meta = self.meta_watermark(source.id());
        let mut facts = source.facts.lock();
        facts.watermark.set_meta(meta);
        (meta, facts.watermark.value())
    }

    async fn report(&self) {
        let reports: Vec<NodeReport> = self.sources.all().iter().map(|source| self.report_on(source)).collect();
        let moved = {
            let mut last = self.reported.lock();
            // Compare the reports without their times, so that an unchanged report is not committed again.
            let news: Vec<NodeReport> =
                reports.iter().map(|report| NodeReport { reported_at: Timestamp::ZERO, ..report.clone() }).collect();
            std::mem::replace(&mut *last, news.clone()) != news
        };
        if moved && let Err(error) = self.control.report_watermarks(reports).await {
            self.reported.lock().clear();
            tracing::warn!(%error, "can't commit a watermark report");
        }
    }

    /// This node's report on one source. The report covers the partitions that this node leads and the mirrors that are
    /// assigned to this node.
    fn report_on(&self, source: &Source) -> NodeReport {
        let led = self.meta.partitions().filter(|partition| self.meta.serving(*partition));
        let applied = led.filter_map(|p| Some((p, self.cursor(p, source.id()).ok()?.applied_through))).collect();
        let meta = self.meta_watermark(source.id());
        let mut facts = source.facts.lock();
        // With several nodes, W_meta must not limit this node's W_data. That limit is applied later, when the reports
        // of all nodes are combined.
        facts.watermark.set_meta(if self.siblings.is_empty() { meta } else { Timestamp::MAX });
        let held = facts.streams.iter().find_map(|(partition, state)| match state {
            StreamState::Held { reason, .. } => Some(format!("partition {partition}: {reason}")),
            _ => None,
        });
        NodeReport {
            source: source.id(),
            applied,
            data: facts.watermark.value(),
            reported_at: self.clock.wall(),
            parked: facts.parked.len() as u64,
            held,
            moves: facts.mirror_moves,
        }
    }
}

impl Inner {
    /// A source's wall clock minus ours, in milliseconds, if it was read recently.
    pub fn clock_offset_ms(&self, source: &Source) -> Option<i64> {
        source.facts.lock().clock.offset_ms(self.monotonic_ms(), self.clock.wall().unix_ms())
    }

    /// Compares this node's clock with the clocks of its peers. If most peers disagree, this node issues no stamps
    /// (stamps-below-durable-bound). In a single-node cluster, the node has no peer and accepts its clock unchecked
    /// (`clocks-need-a-witness`).
    fn check_clock(&self) {
        if self.sources.is_empty() && self.siblings.is_empty() {
            return self.clock.accept_wall();
        }
        let (now_ms, wall_unix_ms) = (self.monotonic_ms(), self.clock.wall().unix_ms());
        let siblings = self.siblings.iter().filter_map(|sibling| sibling.clock_offset_ms(now_ms, wall_unix_ms));
        let others = self.sources.all().into_iter().filter_map(|source| self.clock_offset_ms(&source));
        let (siblings, others): (Vec<i64>, Vec<i64>) = (siblings.collect(), others.collect());
        let _ = self.clock.check_peers(&siblings, &others); // `HybridClock::refusal` keeps the result
    }
}

/// Starts pulling from another datacenter. The local mirrors of that datacenter's volumes are complete up to the
/// timestamp `data`.
fn start_source(
    inner: &Arc<Inner>,
    tasks: &mut JoinSet<()>,
    peer: &PeerDatacenter,
    data: Timestamp,
) -> Result<(), ReplicationError> {
    let source = inner.new_source(peer, data)?;
    if inner.state_of(peer.id) == DatacenterState::Lost {
        source.choice.lock().origin_forgotten(); // never pull from a lost datacenter again (`one-adopter`)
    }
    inner.sources.add(Arc::new(source), |source| {
        vec![
            tasks.spawn(metadata_lane::run(Arc::clone(inner), Arc::clone(source))),
            tasks.spawn(blob_lane::run(Arc::clone(inner), Arc::clone(source))),
            tasks.spawn(follow_reports(Arc::clone(inner), Arc::clone(source))),
            tasks.spawn(delete_sets::follow_source(Arc::clone(inner), Arc::clone(source))),
        ]
    });
    Ok(())
}

/// Compares this node's clock with those of its peers, and logs a message when the node starts or stops refusing to
/// issue stamps.
async fn check_clock_periodically(inner: Arc<Inner>) {
    let mut refused = false;
    loop {
        inner.check_clock();
        match inner.clock.refusal() {
            Some(error) if !refused => {
                tracing::error!(%error, "this node's clock can't be trusted; it takes no writes until that changes");
                refused = true;
            }
            None if refused => {
                tracing::info!("this node's clock is trusted again");
                refused = false;
            }
            _ => {}
        }
        tokio::time::sleep(CLOCK_CHECK_INTERVAL).await;
    }
}

/// Commits this node's watermarks for each source (status-from-destination). This happens at most once per interval, or
/// immediately when a caller waits for a report.
async fn report_periodically(inner: Arc<Inner>) {
    loop {
        let _ = tokio::time::timeout(inner.config.limits.report_interval, inner.report_now.notified()).await;
        if inner.sources.is_empty() {
            continue; // there is nothing to report on until another datacenter joins
        }
        read_rates(&inner);
        inner.report().await;
    }
}

/// Notifies waiting peers as soon as the volume registry or the committed length of a volume changes.
async fn follow_own_volumes(inner: Arc<Inner>) {
    let mut volumes = inner.volumes.changed();
    let mut registry = inner.control.registry_changed();
    loop {
        let changed = tokio::select! {
            changed = volumes.changed() => {
                inner.node_volumes_moved.send_modify(|version| *version += 1);
                changed
            }
            changed = registry.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
        inner.volumes_moved.send_modify(|version| *version += 1);
    }
}
