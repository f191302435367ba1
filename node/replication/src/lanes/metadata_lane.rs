//! The metadata lane replicates the logs of other datacenters (the sources) to this one. One task per source pulls the
//! logs of all partitions that this node leads, and proposes the received batches to their raft groups. All idle
//! partitions share one long poll.
//!
//! One state machine per partition, a `replicator::Stream`, decides what to do and when. This module performs the
//! stream's effects and passes the results back to the stream. The module stores nothing: after a restart, each stream
//! starts at its committed cursor.
//!
//! Pulls are pipelined: a stream requests the next entries before the received entries are committed
//! (`replicator::Stream`).
//!
//! While the source does not respond, its log is pulled from another datacenter, called the relay (see `peers::relay`).
//! The source is probed with a `Hello` call (a hello) from time to time.
//!
//! Invariants: a stream takes part in at most one pull call at a time, and its batches are proposed in the order in
//! which they arrived. Each call has a deadline. New calls start only while fewer than `PULLS_MAX` are in flight.
//! Several calls may then start together, at most one for each node of the source. Nothing is pulled from a source
//! before the source has responded to a hello (rollback-detected).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use meridian_control::{PeerRecord, RememberedBoot};
use meridian_index::{DatacenterState, ForeignOutcome};
use meridian_partitions::MetaError;
use meridian_replicator::{Batch, Cursor, Effect, Event, HoldReason, Stream, StreamState};
use meridian_types::limits::LOG_BATCH_SIZE_MAX;
use meridian_types::{NodeId, PartitionId, Planted, Timestamp};
use meridian_wire::replication::{
    BootRequest, HelloReply, HelloRequest, PartitionBatch, PullLogsReply, PullLogsRequest, Refusal,
};
use meridian_wire::{call, fields, is_forgotten};
use meridian_workers::{Health, Workers};
use tokio::time::{Instant, MissedTickBehavior};

use crate::booting::PeerReports;
use crate::lanes::{Lanes, late_writes};
use crate::peers::{
    ClockOffset, LaneState, RELAY_WAIT, STANDSTILL_MAX, Source, Way, cursor_message, open_batch, request_id_of,
};

/// How often this node checks which partitions it leads.
const LEADERSHIP_INTERVAL: Duration = Duration::from_millis(500);

/// The pause before the next hello. `HELLO_PAUSE` applies if the source did not respond. `HELLO_PAUSE_REFUSED` applies
/// if the source responded but can't be used.
const HELLO_PAUSE: Duration = Duration::from_millis(500);
const HELLO_PAUSE_REFUSED: Duration = Duration::from_secs(5);

/// On a slow link, the lane requests smaller responses. This is the smallest size that it requests.
const BATCH_BYTES_MIN: usize = 16 << 10;

/// No new pull starts while this many are in flight to one source. Partitions that become ready in the meantime share
/// the next pull.
const PULLS_MAX: usize = 4;

/// No new pull starts while this many bytes of received entries are waiting to be committed, summed over all
/// partitions. So the lane buffers at most this many bytes for one source, plus the responses of the calls in flight
/// (see `PULLS_MAX`).
const PROPOSED_BYTES_MAX: usize = 16 << 20;

/// After this many failures in a row, a stream makes its worker fail. An election causes fewer.
const ATTEMPTS_TOLERATED: u32 = 10;

/// The result of a task.
enum Completion {
    Pulled {
        /// The source itself, or its relay.
        via: Arc<Source>,
        node: NodeId,
        call: u64,
        requested: Vec<PartitionId>,
        reply: Result<PullLogsReply, tonic::Status>,
    },
    Event {
        partition: PartitionId,
        event: Event,
    },
    /// The `Event` of a proposal whose batch had this many bytes.
    Proposed {
        partition: PartitionId,
        event: Event,
        bytes: usize,
    },
    Greeted(Greeting),
}

/// The outcome of a hello.
enum Greeting {
    Responded,
    Silent {
        reason: String,
    },
    /// The datacenter responded, but can't be used as a source.
    Unusable {
        reason: String,
    },
}

/// Pulls from one source until it is stopped.
pub(crate) async fn run(lanes: Arc<Lanes>, source: Arc<Source>, workers: Workers, health: Health) {
    let mut lane = MetadataLane {
        is_introduced: false,
        greet_at: Some(Instant::now()),
        streams: BTreeMap::new(),
        wanted: BTreeMap::new(),
        calls: BTreeMap::new(),
        advanced_at: BTreeMap::new(),
        short_logs: ShortLogs::default(),
        last_call: 0,
        pulls: 0,
        proposed_bytes: 0,
        bytes_max: LOG_BATCH_SIZE_MAX,
        running: FuturesUnordered::new(),
        lanes,
        source,
        workers,
        health,
    };
    lane.pull().await;
}

struct MetadataLane {
    lanes: Arc<Lanes>,
    source: Arc<Source>,
    workers: Workers,
    health: Health,
    /// The source has responded to a hello since this lane started.
    is_introduced: bool,
    /// The earliest time for the next hello. A hello is sent only if `needs_greeting` is true. `None` while a hello is
    /// in flight.
    greet_at: Option<Instant>,
    streams: BTreeMap<PartitionId, Stream>,
    /// The streams that wait for their next pull to start, with their cursors.
    wanted: BTreeMap<PartitionId, Cursor>,
    /// The id and the start of the call that carries each stream's pull. A stream ignores responses to older calls.
    calls: BTreeMap<PartitionId, (u64, Instant)>,
    /// When each stream has last received something new, or has turned to another node because it had not.
    advanced_at: BTreeMap<PartitionId, Instant>,
    short_logs: ShortLogs,
    last_call: u64,
    /// Calls in flight.
    pulls: usize,
    /// Bytes of entries in unfinished proposals.
    proposed_bytes: usize,
    /// The response size to request. It is halved after each timeout, so that a slow link makes progress, and doubled
    /// after each response.
    bytes_max: usize,
    running: FuturesUnordered<BoxFuture<'static, Completion>>,
}

impl MetadataLane {
    async fn pull(&mut self) {
        let mut leadership = tokio::time::interval(LEADERSHIP_INTERVAL);
        leadership.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let has_room = self.pulls < PULLS_MAX && self.proposed_bytes < PROPOSED_BYTES_MAX;
            if has_room
                && !self.wanted.is_empty()
                && let Some(via) = self.via()
            {
                // One pull for all partitions that are pulled from the same node.
                let mut pulls: BTreeMap<NodeId, BTreeMap<PartitionId, Cursor>> = BTreeMap::new();
                for (partition, cursor) in std::mem::take(&mut self.wanted) {
                    pulls.entry(via.link_for(partition).node).or_default().insert(partition, cursor);
                }
                for (node, wanted) in pulls {
                    let pull = self.start_pull(&via, node, wanted);
                    self.running.push(pull);
                }
            }
            if self.greet_at.is_some_and(|at| at <= Instant::now()) && self.needs_greeting() {
                self.greet_at = None;
                let (lanes, source) = (Arc::clone(&self.lanes), Arc::clone(&self.source));
                self.running.push(Box::pin(async move { Completion::Greeted(greet(&lanes, &source).await) }));
            }
            tokio::select! {
                biased;
                Some(completion) = self.running.next(), if !self.running.is_empty() => {
                    self.complete(completion);
                    // Process all tasks that have finished by now, so that the partitions that are ready again can
                    // share one pull.
                    while let Some(Some(completion)) = self.running.next().now_or_never() {
                        self.complete(completion);
                    }
                }
                _ = leadership.tick() => self.follow_leadership(),
            }
        }
    }

    /// Returns the datacenter to pull from: the source itself, or its relay. If there is no relay, returns `None` for a
    /// source that is forgotten or has not responded to a hello yet.
    fn via(&self) -> Option<Arc<Source>> {
        match self.lanes.peers.way_to(&self.source) {
            Way::Relay(relay) => Some(relay),
            Way::Direct => self.is_introduced.then(|| Arc::clone(&self.source)),
            Way::Nowhere => None,
        }
    }

    fn needs_greeting(&self) -> bool {
        // Without a pull, only a hello can show that a failure is over.
        let is_in_doubt = self.leads_nothing()
            && self.source.facts.lock().metadata_lane != LaneState::Responding
            && !Planted::OldPullFailureReported.is_enabled();
        let choice = self.source.choice.lock();
        !choice.is_forgotten() && (!self.is_introduced || choice.is_silent() || is_in_doubt)
    }

    fn leads_nothing(&self) -> bool {
        self.streams.values().all(|stream| *stream.state() == StreamState::Stopped)
    }

    fn take_greeting(&mut self, greeting: Greeting) {
        let (reason, pause) = match greeting {
            Greeting::Responded => {
                self.is_introduced = true;
                self.health.succeeded();
                self.greet_at = Some(Instant::now());
                self.source.update(|facts| facts.metadata_lane = LaneState::Responding);
                return;
            }
            Greeting::Silent { reason } => (reason, HELLO_PAUSE),
            Greeting::Unusable { reason } => {
                tracing::error!(source = %self.source.peer.name, reason, "refusing to pull from a datacenter");
                (reason, HELLO_PAUSE_REFUSED)
            }
        };
        self.greet_at = Some(Instant::now() + pause);
        self.source.update(|facts| {
            if facts.through.is_none() {
                self.health.failed(&reason);
                facts.metadata_lane = LaneState::Failing { reason };
            }
        });
    }

    fn follow_leadership(&mut self) {
        let due = self.lanes.local.reason_to_copy();
        for partition in self.lanes.local.meta.partitions() {
            let leads = self.lanes.local.meta.serving(partition) && self.lanes.full_copy.may_pull_logs(partition, due);
            let known = self.streams.get(&partition).is_some_and(|stream| *stream.state() != StreamState::Stopped);
            if leads && !known {
                match self.lanes.local.cursor(partition, self.source.id()) {
                    Ok(cursor) => self.step(partition, Event::Started { cursor }),
                    Err(error) => tracing::error!(%partition, %error, "can't read a cursor"),
                }
            } else if !leads && known {
                self.step(partition, Event::LeadershipLost);
            }
        }
        let is_relayed = self.source.facts.lock().through.is_some();
        if is_relayed && self.leads_nothing() && self.via().is_some_and(|via| !self.is_relay(&via)) {
            self.source.update(|facts| facts.through = None);
        }
        if !self.needs_greeting() && (self.leads_nothing() || self.via().is_none()) {
            self.health.succeeded(); // no further call would end a series of failures
        }
    }

    /// Fails if a stream can't continue although the source responds.
    fn check_streams(&self) -> Result<(), String> {
        self.streams.iter().try_for_each(|(partition, stream)| match stream.state() {
            StreamState::Held { reason, .. } if *reason != HoldReason::NeedsFullSync => {
                Err(format!("partition {partition}: {reason}"))
            }
            StreamState::Backoff { attempts: ATTEMPTS_TOLERATED.., reason, .. } => {
                Err(format!("partition {partition}: {reason}"))
            }
            _ => Ok(()),
        })
    }

    fn step(&mut self, partition: PartitionId, event: Event) {
        let mut effects = Vec::new();
        let now_ms = self.lanes.local.monotonic_ms();
        self.streams.entry(partition).or_default().step(now_ms, event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Pull { cursor } => {
                    self.wanted.insert(partition, cursor);
                }
                // `FuturesUnordered` gives new futures their first poll in push order, so the proposals are queued in
                // that order.
                Effect::Propose { number, batch } => {
                    self.proposed_bytes += batch.size_bytes();
                    self.running.push(self.start_apply(partition, number, batch));
                }
                Effect::Retry { after_ms } => self.running.push(Box::pin(async move {
                    tokio::time::sleep(Duration::from_millis(after_ms)).await;
                    Completion::Event { partition, event: Event::Tick }
                })),
                Effect::Report(state) => {
                    if let StreamState::Held { reason, .. } = &state {
                        tracing::warn!(source = %self.source.peer.name, %partition, %reason, "a stream is held");
                    }
                    self.source.update(|facts| facts.streams.insert(partition, state));
                }
            }
        }
    }

    fn start_pull(
        &mut self,
        via: &Arc<Source>,
        node: NodeId,
        wanted: BTreeMap<PartitionId, Cursor>,
    ) -> BoxFuture<'static, Completion> {
        let limits = self.lanes.local.config.limits.clone();
        let wait = if self.is_relay(via) { RELAY_WAIT } else { limits.long_poll };
        let request = PullLogsRequest {
            is_recovery: false,
            caller: self.lanes.local.caller(),
            cursors: wanted.iter().map(|(partition, cursor)| cursor_message(*partition, cursor)).collect(),
            bytes_max: self.bytes_max as u32,
            wait_ms: wait.as_millis() as u32,
            accept_zstd: true,
            durable_through: self.lanes.watermarks.own_lag(via),
        };
        self.last_call += 1;
        self.pulls += 1;
        let call_id = self.last_call;
        let requested: Vec<PartitionId> = wanted.into_keys().collect();
        self.calls.extend(requested.iter().map(|partition| (*partition, (call_id, Instant::now()))));
        let via = Arc::clone(via);
        let mut client = via.link_of(node).client();
        Box::pin(async move {
            via.rate.admit().await;
            let deadline = wait + limits.call_grace;
            let reply = call(deadline, request, |request| async move { client.pull_logs(request).await }).await;
            Completion::Pulled { via, node, call: call_id, requested, reply }
        })
    }

    fn is_relay(&self, via: &Source) -> bool {
        via.id() != self.source.id()
    }

    fn start_apply(&self, partition: PartitionId, number: u64, batch: Batch) -> BoxFuture<'static, Completion> {
        let lanes = Arc::clone(&self.lanes);
        let (source, workers) = (Arc::clone(&self.source), self.workers.clone());
        let bytes = batch.size_bytes();
        let (_, pulled_at) = self.calls[&partition];
        Box::pin(async move {
            let arrivals = lanes.arrival_traces.begin(partition, &batch);
            let applied = late_writes::apply(&lanes, partition, batch, pulled_at).await;
            match &applied {
                Ok(ForeignOutcome::Applied(_)) => arrivals.applied(&lanes, &source, &workers),
                _ => arrivals.failed("the batch was not applied"),
            }
            let event = match applied {
                Ok(ForeignOutcome::Applied(cursor) | ForeignOutcome::Ignored(cursor)) => {
                    Event::Applied { number, cursor }
                }
                Ok(ForeignOutcome::Rejected { reason, .. }) => Event::Rejected { number, reason },
                Ok(ForeignOutcome::Late { .. }) => {
                    let reason = "it has late writes, which the decider after a takeover must receive first".to_owned();
                    Event::ApplyFailed { number, reason }
                }
                Err(MetaError::NotInForce(refusal)) => Event::Rejected { number, reason: refusal.to_string() },
                Err(MetaError::Skewed { ahead_ms }) => Event::Skewed { number, ahead_ms },
                Err(error) => Event::ApplyFailed { number, reason: error.to_string() },
            };
            source.update(|_| ()); // wakes callers that wait for a watermark
            Completion::Proposed { partition, event, bytes }
        })
    }

    fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Event { partition, event } => self.step(partition, event),
            Completion::Proposed { partition, event, bytes } => {
                self.proposed_bytes -= bytes;
                self.step(partition, event);
            }
            Completion::Greeted(greeting) => self.take_greeting(greeting),
            Completion::Pulled { via, node, call, mut requested, reply } => {
                self.pulls -= 1;
                requested.retain(|partition| self.calls.get(partition).is_some_and(|(id, _)| *id == call));
                match reply {
                    Ok(_) if !self.is_relay(&via) && via.choice.lock().is_forgotten() => {
                        let status = tonic::Status::unavailable("it was forgotten during the call");
                        self.take_failure(&via, node, requested, &status);
                    }
                    Ok(reply) => {
                        via.responded(&via.link_of(node));
                        self.take_reply(&via, requested, reply);
                    }
                    Err(status) => self.take_failure(&via, node, requested, &status),
                }
            }
        }
    }

    fn take_failure(&mut self, via: &Source, node: NodeId, requested: Vec<PartitionId>, status: &tonic::Status) {
        via.failed(node);
        if self.is_relay(via) {
            self.source.choice.lock().relay_failed(self.lanes.local.monotonic_ms(), via.id());
        }
        if status.code() == tonic::Code::DeadlineExceeded {
            self.bytes_max = (self.bytes_max / 2).max(BATCH_BYTES_MIN);
        }
        if is_forgotten(status) {
            self.lanes.peers.refuse_as_forgotten();
        } else if status.code() == tonic::Code::Unauthenticated {
            // This node was removed from its datacenter, and may not have learned that yet. Stop it from issuing
            // stamps.
            tracing::error!(source = %via.peer.name, "this node was removed from its datacenter: stop it");
            self.lanes.local.clock.forbid();
        }
        let reason = via.reason_of(node, status);
        self.health.failed(&reason);
        self.source.update(|facts| {
            facts.metadata_lane = LaneState::Failing { reason: reason.clone() };
            facts.through = None;
            facts.clock = ClockOffset::default(); // discard the readings: the source's clock may be reset meanwhile
        });
        for partition in requested {
            self.step(partition, Event::PullFailed { reason: reason.clone() });
        }
    }

    fn take_reply(&mut self, via: &Source, requested: Vec<PartitionId>, reply: PullLogsReply) {
        self.health.note(&self.check_streams());
        let through = self.is_relay(via).then(|| via.id());
        self.bytes_max = (self.bytes_max * 2).min(LOG_BATCH_SIZE_MAX);
        let now_ms = self.lanes.local.monotonic_ms();
        let source_wall = Timestamp::from_raw(reply.source_wall);
        let mut batches: BTreeMap<u32, PartitionBatch> =
            reply.batches.into_iter().map(|batch| (batch.partition, batch)).collect();
        via.rate.spend(batches.values().map(|batch| batch.entries.len()).sum());
        self.source.update(|facts| {
            facts.metadata_lane = LaneState::Responding;
            facts.through = through;
            if through.is_none() {
                facts.clock.read(now_ms, source_wall.unix_ms());
            }
            for (partition, batch) in batches.iter().filter(|(_, batch)| batch.refusal == Refusal::None as i32) {
                let head = facts.heads.entry(PartitionId(*partition as u16)).or_default();
                // A relay may have fewer entries than the source had reported, so a relay's response never lowers the
                // known head of the log.
                *head = if through.is_some() { batch.head_sequence.max(*head) } else { batch.head_sequence };
            }
        });
        for partition in requested {
            let batch = batches.remove(&u32::from(partition.0));
            self.leave_standstill(via, partition, batch.as_ref());
            let is_short =
                through.is_none() && batch.as_ref().is_some_and(|it| it.refusal == Refusal::AheadOfSource as i32);
            let may_lag = self.short_logs.may_lag(partition, is_short, Instant::now());
            match batch {
                Some(_) if may_lag => {
                    let reason = format!("a replica in {} has not applied all entries yet", via.peer.name);
                    self.step(partition, Event::PullFailed { reason });
                }
                Some(batch) => {
                    let event = self.batch_event(via, batch);
                    let event = if event == Event::NeedsFullSync { self.outdated(partition, via) } else { event };
                    self.step(partition, event);
                }
                // The response has nothing new for this partition, so pull it again.
                None => {
                    if let Some(cursor) = self.streams.get(&partition).and_then(Stream::pulling) {
                        self.wanted.insert(partition, *cursor);
                    }
                }
            }
        }
    }

    /// Turns to another node if the responses have not advanced the partition for `STANDSTILL_MAX`.
    fn leave_standstill(&mut self, via: &Source, partition: PartitionId, batch: Option<&PartitionBatch>) {
        let is_behind = batch.is_none_or(|batch| batch.refusal == Refusal::AheadOfSource as i32);
        let advanced_at = self.advanced_at.entry(partition).or_insert_with(Instant::now);
        if is_behind {
            if advanced_at.elapsed() < STANDSTILL_MAX {
                return;
            }
            via.not_served(partition);
        }
        *advanced_at = Instant::now();
    }

    /// Schedules a full copy of the partition, because the source's log does not reach back to the cursor. If the
    /// partition has been copied meanwhile, the stream continues from the new cursor.
    fn outdated(&self, partition: PartitionId, via: &Source) -> Event {
        let committed = self.lanes.local.cursor(partition, self.source.id()).ok();
        let pulled = self.streams.get(&partition).and_then(Stream::cursor);
        let has_moved = |cursor: &Cursor| pulled.is_some_and(|old| old.position.sequence < cursor.position.sequence);
        if let Some(cursor) = committed.filter(has_moved) {
            return Event::Started { cursor };
        }
        self.lanes.full_copy.copy_outdated(partition, via.id());
        Event::NeedsFullSync
    }

    fn batch_event(&self, via: &Source, batch: PartitionBatch) -> Event {
        let detail = || fields::detail(&batch.refusal_detail);
        match Refusal::try_from(batch.refusal) {
            Ok(Refusal::None) => {}
            Ok(Refusal::NotServing) => {
                via.not_served(PartitionId(batch.partition as u16));
                return Event::PullFailed { reason: detail() };
            }
            // A lost source never returns, so only the rows of a survivor can replace the entries that it has cut.
            Ok(Refusal::NeedsFullSync) if self.lanes.local.state_of(self.source.id()) == DatacenterState::Lost => {
                return Event::NeedsFullSync;
            }
            // A relay's refusal only fails this pull, and does not put the stream into the state `Held`. Only the
            // source itself can determine that its log does not match the entries applied here.
            Ok(refusal) if self.is_relay(via) => {
                if refusal != Refusal::AheadOfSource {
                    self.source.choice.lock().relay_failed(self.lanes.local.monotonic_ms(), via.id());
                }
                return Event::PullFailed { reason: format!("{} does not relay it: {}", via.peer.name, detail()) };
            }
            Ok(Refusal::NeedsFullSync) => return Event::NeedsFullSync,
            _ => return Event::Refused { reason: detail() },
        }
        match open_batch(via.id(), &batch) {
            Ok(batch) => Event::Pulled(batch),
            Err(reason) => Event::PullFailed { reason },
        }
    }
}

/// Sends one hello, so that the two nodes exchange boot counters before anything is pulled. If a counter has decreased,
/// the node's disk was restored from an older copy (rollback-detected).
async fn greet(lanes: &Lanes, source: &Source) -> Greeting {
    if !lanes.local.config.is_confirmed && lanes.first_report.borrow().is_none() {
        // Unlike a hello, this call needs no quorum there.
        let (link, deadline) = (source.link(), lanes.local.config.limits.call_deadline);
        let (mut client, request) = (link.client(), BootRequest { caller: lanes.local.caller(), unused_disk: false });
        let reason = match call(deadline, request, |request| async move { client.boot(request).await }).await {
            Ok(reply) if reply.unused_disk => Some("its disks are empty".to_owned()),
            Ok(reply) => {
                let mut report = PeerReports::default();
                report.add(&reply);
                lanes.first_report.send_replace(Some(report));
                None
            }
            Err(status) if is_forgotten(&status) => None, // the hello gets the same response
            Err(status) => Some(source.reason_of(link.node, &status)),
        };
        if let Some(reason) = reason {
            source.failed(link.node);
            return Greeting::Silent { reason };
        }
    }
    // The source records the boot counter. Unless the verdict is on disk by then, the next start would take that
    // counter for the one of another history (`unconfirmed-sends-nothing`).
    if lanes.first_report.borrow().is_some() && !lanes.local.is_disk_judged().await {
        return Greeting::Silent { reason: "this node has not yet recorded whether its disk is current".to_owned() };
    }
    let link = source.link();
    let mut client = link.client();
    let deadline = lanes.local.config.limits.call_deadline;
    let response = call(deadline, hello(lanes), |request| async move { client.hello(request).await }).await;
    match response {
        Ok(reply) => match check_hello(lanes, source, &reply).await {
            Ok(()) => {
                source.responded(&link);
                Greeting::Responded
            }
            Err(reason) => Greeting::Unusable { reason },
        },
        Err(status) => {
            if is_forgotten(&status) {
                lanes.peers.refuse_as_forgotten();
            }
            source.failed(link.node);
            Greeting::Silent { reason: source.reason_of(link.node, &status) }
        }
    }
}

fn hello(lanes: &Lanes) -> HelloRequest {
    let config = &lanes.local.config;
    HelloRequest {
        caller: config.local.caller(),
        boot_counter: config.boot_counter,
        incarnation: lanes.local.own_incarnation().0,
        partitions: u32::from(lanes.local.meta.partition_count()),
        datacenter_name: config.datacenter_name.to_string(),
        wall: lanes.local.clock.wall().raw(),
        session: lanes.local.session.0.to_vec().into(),
    }
}

async fn check_hello(lanes: &Lanes, source: &Source, reply: &HelloReply) -> Result<(), String> {
    let id = fields::datacenter("datacenter", reply.datacenter).map_err(|error| error.to_string())?;
    if id != source.id() {
        return Err(format!("it identifies itself as datacenter {id}, expected {}", source.id()));
    }
    if reply.partitions != u32::from(lanes.local.meta.partition_count()) {
        let ours = lanes.local.meta.partition_count();
        return Err(format!("it has {} partitions, this datacenter has {ours}", reply.partitions));
    }
    if reply.went_back {
        // This node's disk was restored from an older copy. The node did not detect the restore when it started,
        // because the source was unreachable then. From now on, the clock issues no timestamps, so the node writes no
        // log entries and no blobs. Writes resume after a restart, which begins a new log and new volumes.
        lanes.local.clock.forbid();
        let (boot_counter, incarnation) = (reply.remembered_boot_counter, reply.remembered_incarnation);
        let incarnation = meridian_types::Incarnation(incarnation);
        lanes.went_back.send_replace(Some(RememberedBoot { boot_counter, incarnation }));
        return Err(format!(
            "it has recorded boot counter {} for this node, and this node's counter is {}: this node's disk went back \
             in time; writes are refused",
            reply.remembered_boot_counter, lanes.local.config.boot_counter
        ));
    }
    let session = request_id_of("session", &reply.session).map_err(|status| status.message().to_owned())?;
    let (node, boot_counter) = (NodeId(reply.node), reply.boot_counter);
    let incarnation = meridian_types::Incarnation(reply.incarnation);
    let record = PeerRecord { datacenter: id, node, boot_counter, session, incarnation };
    lanes.local.control.register_peer(record).await.map(drop).map_err(|error| error.to_string())
}

/// Since when the source has said of each log, without a break, that it ends before the cursor.
///
/// Any replica of the source responds to pulls. So after a change of nodes, one that lags says the same as a source
/// that went back in time. Only the latter still says it when other nodes have been asked.
#[derive(Default)]
struct ShortLogs(BTreeMap<PartitionId, Instant>);

impl ShortLogs {
    /// Notes a response. Returns true if its log is too short, and a replica that lags may still be the cause.
    fn may_lag(&mut self, partition: PartitionId, is_short: bool, now: Instant) -> bool {
        if !is_short {
            self.0.remove(&partition);
            return false;
        }
        now - *self.0.entry(partition).or_insert(now) < 2 * STANDSTILL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_log_that_stays_too_short_holds_its_stream() {
        let (mut logs, start) = (ShortLogs::default(), Instant::now());
        let responses = [(0, true), (1, false), (2, true), (3, true), (4, true)];
        let excused =
            responses.map(|(at, is_short)| logs.may_lag(PartitionId(0), is_short, start + at * STANDSTILL_MAX));
        assert_eq!(excused, [true, false, true, true, false]);
    }
}
