//! The watermarks W_meta and W_data of each source: reads them, commits this node's reports of them, and waits for
//! them.
//!
//! Invariant: W_meta is read from committed cursors, and W_data from durable mirrors. A wait for W_data succeeds only
//! once that is committed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_control::{ControlError, NodeReport};
use meridian_index::DatacenterState;
use meridian_replicator::{HoldReason, StreamState, WatermarkHold};
use meridian_types::{DatacenterId, PartitionId, Timestamp, short_bytes, short_duration};
use meridian_wire::call;
use meridian_wire::fields::detail;
use meridian_wire::replication::{AwaitReply, AwaitRequest, LinkState};
use meridian_workers::Health;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

use crate::local::Local;
use crate::peers::{LaneState, Peers, Source, SourceFacts};
use crate::progress::rates::{PerSecond, Rates, Totals};

/// How far the writes of each source have arrived here.
pub(crate) struct Watermarks {
    local: Arc<Local>,
    peers: Arc<Peers>,
    /// Wakes `report_periodically` before its interval ends.
    report_now: Notify,
    /// The last watermark reports of this node, with `reported_at` cleared.
    reported: Mutex<Vec<NodeReport>>,
    rates: Mutex<BTreeMap<DatacenterId, Rates>>,
    /// For each source, the turn of the one wait that requests reports.
    requesting: Mutex<BTreeMap<DatacenterId, Arc<tokio::sync::Mutex<()>>>>,
}

impl Watermarks {
    pub(super) fn new(local: &Arc<Local>, peers: &Arc<Peers>) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            report_now: Notify::new(),
            reported: Mutex::default(),
            rates: Mutex::default(),
            requesting: Mutex::default(),
        })
    }

    /// Both watermarks of a source. A single node reads its own state. With several nodes, no node has everything, so
    /// the committed reports of all nodes are used.
    pub fn of(&self, source: &Source) -> (Timestamp, Timestamp) {
        if !self.peers.siblings().is_empty() {
            return self.committed(source.id());
        }
        let meta = self.local.meta_watermark(source.id());
        let mut facts = source.facts.lock();
        facts.watermark.set_meta(meta);
        (meta, facts.watermark.value())
    }

    /// Both watermarks of a source, as the control group has them.
    pub fn committed(&self, source: DatacenterId) -> (Timestamp, Timestamp) {
        let report = self.local.control.mirroring().watermarks().into_iter().find(|report| report.source == source);
        report.map_or((Timestamp::ZERO, Timestamp::ZERO), |report| (report.meta, report.data))
    }

    /// Returns the raw timestamp that this datacenter reports to a source. The source computes the replication lag from
    /// this timestamp. The value is W_data, or zero if replication is blocked rather than slow. For example,
    /// replication is blocked if bytes of a mirror could not be fetched (a parked range), or if a log entry can't be
    /// applied (a held stream).
    pub fn own_lag(&self, source: &Source) -> u64 {
        if self.local.state_of(self.local.own()) != DatacenterState::Member {
            return 0; // a full copy of old data must not delay writers
        }
        let (_, data) = self.of(source);
        let facts = source.facts.lock();
        let is_stopped = !facts.parked.is_empty()
            || !facts.retrying.is_empty()
            || facts
                .streams
                .values()
                .any(|state| matches!(state, StreamState::Held { .. } | StreamState::Backoff { .. }));
        if is_stopped { 0 } else { data.raw() }
    }

    /// Waits until the metadata and data watermarks of `source` have reached `wanted`. After a timeout, the reply says
    /// what delays them. The wait also ends when this node stops.
    pub async fn await_watermark(
        &self,
        source: DatacenterId,
        wanted: Timestamp,
        timeout: Duration,
        meta_only: bool,
    ) -> Result<AwaitReply, Status> {
        tokio::select! {
            biased;
            reply = self.await_for_client(source, wanted, timeout, meta_only) => reply,
            () = self.local.stopping() => self.await_for_client(source, wanted, Duration::ZERO, meta_only).await,
        }
    }

    /// Like `await_watermark`, but continues while this node stops. After a timeout, a client's request goes on with
    /// weaker guarantees, so it must not end its wait early.
    pub async fn await_for_client(
        &self,
        source: DatacenterId,
        wanted: Timestamp,
        timeout: Duration,
        meta_only: bool,
    ) -> Result<AwaitReply, Status> {
        let source = self
            .peers
            .sources()
            .get(source)
            .ok_or_else(|| Status::invalid_argument(format!("datacenter {source} is not a peer of this one")))?;
        let until = Instant::now() + timeout;
        let (mut moved, mut committed) = (source.moved(), self.local.control.changed());
        loop {
            moved.borrow_and_update();
            committed.borrow_and_update();
            let (meta, data) = self.of(&source);
            let has_arrived = meta >= wanted && (meta_only || data >= wanted);
            if has_arrived {
                self.report_now.notify_one();
            }
            // A single node that restarts without the source knows only the W_data that it has committed. A failover
            // begins there, and must include every confirmed write.
            let met = has_arrived && (meta_only || self.committed(source.id()).1 >= wanted);
            let changed = async {
                // After a failure of the disk, the control group's channel is closed. Counting that as a change would
                // make this loop spin past its timeout.
                tokio::select! {
                    Ok(()) = moved.changed() => true,
                    Ok(()) = committed.changed() => true,
                    else => false,
                }
            };
            if met || !tokio::time::timeout_at(until, changed).await.unwrap_or(false) {
                let reason = if met { String::new() } else { self.held_back_by(&source, wanted) };
                return Ok(AwaitReply { met, meta: meta.raw(), data: data.raw(), reason });
            }
        }
    }

    /// Asks all nodes to report as soon as they have reached `wanted`. Drop the future when the wait ends. One round of
    /// reports serves many waits, so they take turns of at most a report interval.
    pub async fn request_reports(&self, source: DatacenterId, wanted: Timestamp) -> Infallible {
        if !self.peers.siblings().is_empty() {
            let turn = Arc::clone(self.requesting.lock().entry(source).or_default());
            let _turn = turn.lock().await;
            let interval = self.local.config.limits.report_interval;
            let requests = self.peers.siblings().iter().map(|sibling| async move {
                let request = AwaitRequest {
                    caller: self.local.caller(),
                    source: u32::from(source.get()),
                    timestamp: wanted.raw(),
                    urgent: true,
                    ..AwaitRequest::default()
                };
                let mut client = sibling.client();
                // After a failure, the periodic report ends the wait.
                let _ = call(interval, request, |request| async move { client.await_watermark(request).await }).await;
            });
            futures::join!(join_all(requests), self.report_on_arrival(source, wanted), tokio::time::sleep(interval));
        }
        std::future::pending().await
    }

    /// Starts a report when this node's partitions and mirrors have reached `wanted`. Gives up shortly before the
    /// caller's deadline, which is a report interval.
    pub async fn report_on_arrival(&self, source: DatacenterId, wanted: Timestamp) {
        let Some(source) = self.peers.sources().get(source) else { return };
        let (mut moved, until) = (source.moved(), Instant::now() + self.local.config.limits.report_interval * 3 / 4);
        loop {
            let NodeReport { applied, data, .. } = self.report_on(&source);
            if data >= wanted && applied.into_iter().all(|(_, through)| through >= wanted) {
                return self.report_now.notify_one();
            }
            if !matches!(tokio::time::timeout_at(until, moved.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    /// Describes why the watermarks of `source` have not reached `wanted` yet.
    fn held_back_by(&self, source: &Source, wanted: Timestamp) -> String {
        let (meta, data) = self.of(source);
        let facts = source.facts.lock();
        let (state, reason) = link_state(&facts, 0);
        let what = if meta < wanted {
            let partition =
                self.local.slowest_partition(source.id()).map_or(PartitionId(0), |(partition, _)| partition);
            format!("metadata is {} behind (partition {partition})", short_duration(wanted.ms_since(meta)))
        } else if data >= wanted {
            "the bytes have arrived, but the watermark is not committed yet".to_owned()
        } else if let Some(name) = self.slowest_sibling(source) {
            // Name only the slowest node. The cause is not known here, because this node's mirrors may all be complete.
            format!("bytes are {} behind (the mirrors of node {name})", short_duration(wanted.ms_since(data)))
        } else {
            let by = match facts.watermark.held_by() {
                WatermarkHold::Meta => "its metadata".to_owned(),
                WatermarkHold::Registry => "its list of volumes".to_owned(),
                WatermarkHold::Volume(volume) => format!("volume {volume}"),
            };
            let (behind, to_go) = (short_duration(wanted.ms_since(data)), short_bytes(facts.watermark.pending_bytes()));
            format!("bytes are {behind} behind (held by {by}, {to_go} to go)")
        };
        detail(&if reason.is_empty() { what } else { format!("{what}; the link is {}: {reason}", word(state)) })
    }

    /// Finds the node in this datacenter whose mirrors of `source` are furthest behind, and returns its name. Returns
    /// `None` if the local node is the slowest.
    fn slowest_sibling(&self, source: &Source) -> Option<String> {
        let slowest = self.local.control.mirroring().slowest_mirror_node(source.id())?;
        self.peers.siblings().get(slowest).map(|sibling| sibling.name.to_string())
    }

    /// Commits this node's watermarks for each source (status-from-destination). This happens at most once per
    /// interval, or immediately when a caller waits for a report.
    pub async fn report_periodically(self: Arc<Self>, health: Health) {
        loop {
            let _ = tokio::time::timeout(self.local.config.limits.report_interval, self.report_now.notified()).await;
            if self.peers.sources().is_empty() {
                continue; // there is nothing to report on until another datacenter joins
            }
            self.read_rates();
            health.note(&self.report().await);
        }
    }

    async fn report(&self) -> Result<(), ControlError> {
        let reports: Vec<NodeReport> = self.peers.sources().all().iter().map(|source| self.report_on(source)).collect();
        let moved = {
            let mut last = self.reported.lock();
            // Compare the reports without their times, so that an unchanged report is not committed again.
            let news: Vec<NodeReport> =
                reports.iter().map(|report| NodeReport { reported_at: Timestamp::ZERO, ..report.clone() }).collect();
            std::mem::replace(&mut *last, news.clone()) != news
        };
        if moved && let Err(error) = self.local.control.mirroring().report_watermarks(reports).await {
            self.reported.lock().clear();
            tracing::warn!(%error, "can't commit a watermark report");
            return Err(error);
        }
        Ok(())
    }

    /// This node's report on one source. The report covers the partitions that this node leads and the mirrors that are
    /// assigned to this node.
    fn report_on(&self, source: &Source) -> NodeReport {
        let led = self.local.meta.partitions().filter(|partition| self.local.meta.serving(*partition));
        let applied = led.filter_map(|p| Some((p, self.local.cursor(p, source.id()).ok()?.applied_through))).collect();
        let meta = self.local.meta_watermark(source.id());
        let mut facts = source.facts.lock();
        // With several nodes, W_meta must not limit this node's W_data. That limit is applied later, when the reports
        // of all nodes are combined.
        facts.watermark.set_meta(if self.peers.siblings().is_empty() { meta } else { Timestamp::MAX });
        let held = facts.streams.iter().find_map(|(partition, state)| match state {
            StreamState::Held { reason, .. } => Some(format!("partition {partition}: {reason}")),
            _ => None,
        });
        NodeReport {
            source: source.id(),
            applied,
            data: facts.watermark.value(),
            reported_at: self.local.clock.wall(),
            parked: facts.parked.len() as u64,
            held,
            moves: facts.mirror_moves,
        }
    }

    /// Records the totals of every link, from which the link's rates are computed. Called with each watermark report.
    fn read_rates(&self) {
        let now_ms = self.local.monotonic_ms();
        for source in self.peers.sources().all() {
            let entries_here = self
                .local
                .meta
                .partitions()
                .filter_map(|partition| self.local.cursor(partition, source.id()).ok())
                .map(|cursor| cursor.position.sequence.0)
                .sum();
            let totals = {
                let facts = source.facts.lock();
                let entries_there = facts.heads.values().sum::<u64>().max(entries_here);
                let (bytes_here, bytes_pending) = (facts.watermark.durable_bytes(), facts.watermark.pending_bytes());
                Totals { entries_there, entries_here, bytes_here, bytes_pending }
            };
            self.rates.lock().entry(source.id()).or_default().read(now_ms, totals);
        }
    }

    pub fn rates_of(&self, source: DatacenterId) -> PerSecond {
        self.rates.lock().get(&source).map(Rates::per_second).unwrap_or_default()
    }
}

pub(crate) fn link_state(facts: &SourceFacts, pending_entries: u64) -> (LinkState, String) {
    for (partition, state) in &facts.streams {
        if let StreamState::Held { reason, .. } = state {
            let state = match reason {
                HoldReason::Skewed { .. } => LinkState::ClockSkewed,
                HoldReason::NeedsFullSync => LinkState::NeedsFullSync,
                _ => LinkState::Held,
            };
            return (state, format!("partition {partition}: {reason}"));
        }
    }
    match (&facts.metadata_lane, &facts.blob_lane) {
        (LaneState::Failing { reason }, _) => (LinkState::Down, format!("can't fetch metadata: {reason}")),
        (_, LaneState::Failing { reason }) => (LinkState::Down, format!("can't fetch bytes: {reason}")),
        (LaneState::Untried, _) => (LinkState::Unspecified, "not connected yet".to_owned()),
        _ => {
            let backing_off = facts.streams.iter().find_map(|(partition, state)| match state {
                StreamState::Backoff { reason, .. } => Some(format!("partition {partition} is retried: {reason}")),
                _ => None,
            });
            let parked = || facts.parked.iter().next().map(|(volume, why)| format!("volume {volume} is parked: {why}"));
            let retrying = || {
                let (volume, why) = facts.retrying.iter().next()?;
                let subject = format!("volume {volume}: ");
                Some(format!("{subject}{}", why.strip_prefix(&subject).unwrap_or(why)))
            };
            let reason = backing_off.or_else(parked).or_else(retrying).unwrap_or_default();
            (if pending_entries > 0 { LinkState::CatchingUp } else { LinkState::Ok }, reason)
        }
    }
}

fn word(state: LinkState) -> &'static str {
    match state {
        LinkState::Ok => "up",
        LinkState::Unspecified => "new",
        LinkState::CatchingUp => "catching up",
        LinkState::Down => "down",
        LinkState::Held => "held",
        LinkState::ClockSkewed => "held because a clock is wrong",
        LinkState::NeedsFullSync => "in need of full sync",
    }
}
