//! The I/O side (shell) of a volume's primary, the replica that orders all appends and sends them to the other replicas
//! (the secondaries). Each append adds one blob, called a needle. The state machine in `protocol::primary` (the core)
//! returns effects. The shell performs these effects on the local file and over the network.
//!
//! Appends wait in a bounded queue. One worker thread combines all waiting appends into a batch. It writes and syncs
//! the batch locally while the batch is sent to the secondaries. One sync per replica therefore serves all these
//! appends, and the next batch is sent before the previous one is acknowledged.
//!
//! Invariants: an append succeeds only when the core returns `Effect::Commit` for it; appends succeed in the order of
//! their offsets; after the first failure all waiting and later appends are refused.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_traces::{Parent, Span, Traced};
use meridian_types::{Cookie, NeedleKey, NodeId};
use meridian_volume::{Appended, Batch, NewNeedle, ReplicaFile, VolumeError};
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::yield_now;

use crate::call::Verb;
use crate::directory::Placement;
use crate::error::{PeerError, Refusal, ReplicaError};
use crate::inbox::Inbox;
use crate::peers::Peers;
use crate::protocol::Session;
use crate::protocol::primary::{Effect, Event, Primary};
use crate::protocol::secondary::Refused;

/// Maximum number of appends that wait for one volume.
const QUEUE_NEEDLES_MAX: usize = 1024;
/// Maximum size of the appends that wait for one volume, in KiB.
const QUEUE_KIB_MAX: usize = 64 << 10;
/// Maximum number of needles in one batch. Each needle needs three buffers of the vectored write, and Linux allows 1024
/// buffers.
const BATCH_NEEDLES_MAX: usize = 256;
/// Once a batch has reached this many bytes, no further needle is added. With one more chunk, a batch then stays below
/// 8 MiB. jemalloc gets fresh pages from the kernel for each larger buffer.
const BATCH_BYTES_MAX: usize = 3 << 20;
/// Longest delay until secondaries learn the committed length.
const NOTIFY_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum size of one batch that a replica accepts. It is well above `BATCH_BYTES_MAX` plus the largest needle.
pub(crate) const BATCH_SIZE_MAX: usize = (9 << 20) + meridian_volume::NEEDLE_SPAN_MAX as usize;

type Reply = oneshot::Sender<Result<Appended, ReplicaError>>;

struct Append {
    needle: NewNeedle,
    response: Reply,
    _budget: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    /// The parent span, if the request is sampled.
    parent: Parent,
}

enum Item {
    Append(Box<Append>),
    Event(Event),
}

/// The state of the worker thread that processes the inbox.
struct Work {
    core: Primary,
    waiting: VecDeque<Append>,
    /// Uncommitted batches, keyed by their end offsets, with the appends that wait for them.
    batches: BTreeMap<u64, Sent>,
    failed: Option<String>,
    notify_due: bool,
}

struct Sent {
    batch: Batch,
    waiting: Vec<(Append, Appended)>,
    /// The trace spans of sampled requests, one per request and replica. A span ends when the batch is durable on that
    /// replica's node.
    spans: Vec<(NodeId, Span)>,
    /// Links the sampled requests of the batch, and ends with its commit.
    _span: Span,
}

/// The primary of one volume: it orders the appends and replicates them to the secondaries.
pub(crate) struct PrimaryReplica {
    placement: Placement,
    session: Session,
    file: ReplicaFile,
    peers: Arc<Peers>,
    acknowledge_max: Duration,
    slow_after: Duration,
    inbox: Inbox<Item>,
    work: Mutex<Work>,
    needles: Arc<Semaphore>,
    kib: Arc<Semaphore>,
    workers: Workers,
}

impl PrimaryReplica {
    /// Starts a replication session (see `Session`) with each secondary. Appends wait until all secondaries have
    /// responded. Must be called on the Tokio runtime.
    pub(crate) fn start(
        placement: Placement,
        session: Session,
        file: ReplicaFile,
        peers: Arc<Peers>,
        (acknowledge_max, slow_after): (Duration, Duration),
        workers: Workers,
    ) -> Arc<Self> {
        let (_, durable, committed) = file.ends();
        let core = Primary::new(placement.secondaries.iter().copied(), durable, committed);
        let work = Work { core, waiting: VecDeque::new(), batches: BTreeMap::new(), failed: None, notify_due: false };
        let replica = Arc::new(Self {
            placement,
            session,
            file,
            peers,
            acknowledge_max,
            slow_after,
            inbox: Inbox::new(),
            work: Mutex::new(work),
            needles: Arc::new(Semaphore::new(QUEUE_NEEDLES_MAX)),
            kib: Arc::new(Semaphore::new(QUEUE_KIB_MAX)),
            workers,
        });
        replica.put(Item::Event(Event::Start));
        replica
    }

    /// Appends a needle. On success, it is durable on all replicas. If the caller cancels, the needle may still be
    /// appended.
    pub(crate) async fn append(
        self: &Arc<Self>,
        key: NeedleKey,
        cookie: Cookie,
        data: Bytes,
    ) -> Result<Appended, ReplicaError> {
        let kib = u32::try_from(data.len() / 1024 + 1).unwrap_or(u32::MAX).min(QUEUE_KIB_MAX as u32);
        let closed = |_| self.refusal("it is closed");
        let budget = (
            Arc::clone(&self.needles).acquire_owned().await.map_err(closed)?,
            Arc::clone(&self.kib).acquire_many_owned(kib).await.map_err(closed)?,
        );
        let needle = NewNeedle::new(key, cookie, data)?;
        let (response, outcome) = oneshot::channel();
        // Yield, so that other ready tasks can add their appends to the same batch.
        yield_now().await;
        self.put(Item::Append(Box::new(Append { needle, response, _budget: budget, parent: Parent::current() })));
        outcome.await.unwrap_or_else(|_| Err(self.refusal("the node is shutting down")))
    }

    /// Refuses all waiting appends because the volume is being sealed (closed for appends). Sealing raises a counter,
    /// the volume's epoch. This method is called once the new epoch is durable on this node, which "fences" the
    /// replica.
    pub(crate) fn fenced(self: &Arc<Self>) {
        self.put(Item::Event(Event::Fenced));
    }

    fn refusal(&self, reason: &str) -> ReplicaError {
        ReplicaError::TakeAnother { volume: self.placement.volume, reason: reason.to_owned() }
    }

    fn put(self: &Arc<Self>, item: Item) {
        if self.inbox.put(item) {
            let replica = Arc::clone(self);
            meridian_env::spawn_blocking(move || replica.work());
        }
    }

    fn work(self: Arc<Self>) {
        let mut work = self.work.lock();
        loop {
            let idle = work.waiting.is_empty() || !(work.core.has_room() || work.failed.is_some());
            let Some(items) = self.inbox.take(idle) else { return };
            for item in items {
                match item {
                    Item::Append(append) => work.waiting.push_back(*append),
                    Item::Event(event) => self.step(&mut work, event),
                }
            }
            if work.failed.is_some() {
                self.refuse_waiting(&mut work);
            } else if work.core.has_room() && !work.waiting.is_empty() {
                self.send_batch(&mut work);
            }
        }
    }

    /// Combines waiting appends into one batch, assigns their offsets, and starts to replicate the batch.
    fn send_batch(self: &Arc<Self>, work: &mut Work) {
        let (mut taken, mut bytes) = (0, 0);
        while taken < work.waiting.len() && taken < BATCH_NEEDLES_MAX && bytes < BATCH_BYTES_MAX {
            bytes += work.waiting[taken].needle.size();
            taken += 1;
        }
        let (needles, rest): (Vec<NewNeedle>, Vec<_>) = work
            .waiting
            .drain(..taken)
            .map(|Append { needle, response, _budget, parent }| (needle, (response, _budget, parent)))
            .unzip();
        let placed = self.file.place(&needles);
        let mut waiting = Vec::with_capacity(taken);
        for ((needle, (response, budget, parent)), outcome) in needles.into_iter().zip(rest).zip(placed.outcomes) {
            match outcome {
                Ok(appended) => waiting.push((Append { needle, response, _budget: budget, parent }, appended)),
                Err(refusal) => {
                    // Report a full disk as `TakeAnother`, so that the writer tries a volume on another node.
                    let refusal = match refusal {
                        VolumeError::DiskFull(_) => self.refusal("the disk is nearly full"),
                        refusal => refusal.into(),
                    };
                    let _ = response.send(Err(refusal)); // the caller may have cancelled
                }
            }
        }
        if let Some(batch) = placed.batch {
            let end = batch.end();
            let spans = waiting.iter().flat_map(|(append, _)| self.replica_spans(&append.parent)).collect();
            let span = Parent::batch("batch", waiting.iter().map(|(append, _)| &append.parent));
            span.set_number("meridian.needles", waiting.len() as u64);
            work.batches.insert(end, Sent { batch, waiting, spans, _span: span });
            self.step(work, Event::Placed { end });
        }
    }

    /// If the request is sampled for tracing, starts one span for each replica of the volume.
    fn replica_spans(&self, parent: &Parent) -> Vec<(NodeId, Span)> {
        if !parent.is_on() {
            return Vec::new();
        }
        let span = |node: NodeId| {
            let span = parent.child("replica");
            span.set_number("meridian.replica_node", node.0.into());
            span.set_text("meridian.volume", self.placement.volume);
            (node, span)
        };
        self.placement.replicas().map(span).collect()
    }

    fn step(self: &Arc<Self>, work: &mut Work, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            match &event {
                Event::NotifyDue => work.notify_due = false,
                Event::Synced { end } => end_spans(work, self.placement.primary, *end),
                Event::Acknowledged { node, end } => end_spans(work, *node, *end),
                _ => {}
            }
            let mut effects = Vec::new();
            work.core.step(event, &mut effects);
            for effect in effects {
                if let Some(outcome) = self.perform(work, effect) {
                    events.push_back(outcome);
                }
            }
        }
        if work.core.has_news() && !std::mem::replace(&mut work.notify_due, true) {
            let replica = Arc::downgrade(self);
            self.workers.task("timer of a primary", async move {
                tokio::time::sleep(NOTIFY_INTERVAL).await;
                if let Some(replica) = replica.upgrade() {
                    replica.put(Item::Event(Event::NotifyDue));
                }
            });
        }
    }

    fn perform(self: &Arc<Self>, work: &mut Work, effect: Effect) -> Option<Event> {
        match effect {
            Effect::Begin { node, attempt } => {
                self.call(node, attempt, Verb::Begin { session: self.session }, Vec::new(), move |end| Event::Begun {
                    node,
                    attempt,
                    end,
                });
            }
            Effect::Send { node, attempt, to, committed } => {
                let batch = &work.batches.get(&to).expect("a batch is kept until it is committed").batch;
                let verb = Verb::Write { session: self.session, offset: batch.offset(), committed };
                self.call(node, attempt, verb, batch.pieces().to_vec(), move |end| Event::Acknowledged { node, end });
            }
            Effect::Write { to } => {
                let batch = &work.batches.get(&to).expect("a batch is kept until it is committed").batch;
                return Some(match self.file.write(batch) {
                    Ok(end) => Event::Synced { end },
                    Err(error) => Event::LocalFailed { reason: error.to_string() },
                });
            }
            Effect::Commit { to } => {
                if let Err(error) = self.file.commit(to) {
                    return Some(Event::LocalFailed { reason: error.to_string() });
                }
                let behind = work.batches.split_off(&(to + 1));
                for (append, appended) in
                    std::mem::replace(&mut work.batches, behind).into_values().flat_map(|sent| sent.waiting)
                {
                    let _ = append.response.send(Ok(appended));
                }
            }
            Effect::Notify { node, committed } => {
                let (peers, placement) = (Arc::clone(&self.peers), self.placement.clone());
                let (session, deadline) = (self.session, self.acknowledge_max);
                self.workers.task("notice to a secondary", async move {
                    let verb = Verb::Notify { session, committed };
                    let sent: Result<u64, PeerError> = peers.request_from(node, &placement, verb, &[], deadline).await;
                    if let Err(error) = sent {
                        // Logging is enough, because the next append detects a failed secondary.
                        tracing::debug!(volume = %placement.volume, %node, %error, "a secondary was not informed");
                    }
                });
            }
            Effect::Fail { reason } => self.fail(work, reason),
        }
        None
    }

    /// Calls a secondary, and puts the response or the failure into this primary's inbox.
    fn call(
        self: &Arc<Self>,
        node: NodeId,
        attempt: u32,
        verb: Verb,
        body: Vec<Bytes>,
        done: impl FnOnce(u64) -> Event + Send + 'static,
    ) {
        let replica = Arc::clone(self);
        self.workers.task("call to a secondary", async move {
            let Self { peers, placement, acknowledge_max, slow_after, .. } = &*replica;
            let requested = peers.request_from(node, placement, verb, &body, *acknowledge_max);
            tokio::pin!(requested);
            let response: Result<u64, PeerError> = match tokio::time::timeout(*slow_after, &mut requested).await {
                Ok(response) => response,
                Err(_) if peers.directory().is_some_and(|known| known.can_do_without(placement, node)) => {
                    peers.found_slow(node);
                    Err(PeerError::Slow { node, after: *slow_after })
                }
                // Keep waiting, because no other node could replace the slow secondary.
                Err(_) => requested.await,
            };
            let event = match response {
                Ok(end) => done(end),
                Err(PeerError::Refused { refusal: Refusal::Protocol(Refused::UnknownSession), .. }) => {
                    Event::SessionLost { node, attempt }
                }
                Err(error) => {
                    if let PeerError::Refused { refusal, .. } = &error
                        && !matches!(refusal, Refusal::WrongEpoch { .. })
                    {
                        // A refusal means that the node's disk or file has failed. The exception is `WrongEpoch`, which
                        // only means that the volume is being sealed, so the replica has a newer epoch.
                        peers.suspect(node);
                    }
                    Event::LinkFailed { node, reason: error.to_string() }
                }
            };
            replica.put(Item::Event(event));
        });
    }

    fn fail(&self, work: &mut Work, reason: String) {
        let volume = self.placement.volume;
        tracing::warn!(%volume, reason, "a volume takes no more appends");
        work.failed = Some(reason.clone());
        for (append, _) in std::mem::take(&mut work.batches).into_values().flat_map(|sent| sent.waiting) {
            let _ = append.response.send(Err(self.refusal(&reason)));
        }
        self.refuse_waiting(work);
        let peers = Arc::clone(&self.peers);
        self.workers.task("report of a failed volume", async move {
            if let Some(directory) = peers.directory() {
                directory.report_failed(volume, &reason).await;
            }
        });
    }

    fn refuse_waiting(&self, work: &mut Work) {
        let reason = work.failed.clone().unwrap_or_default();
        for append in work.waiting.drain(..) {
            let _ = append.response.send(Err(self.refusal(&reason)));
        }
    }
}

/// Ends the trace spans of the batches that are now durable on `node`, up to `end`.
fn end_spans(work: &mut Work, node: NodeId, end: u64) {
    for sent in work.batches.range_mut(..=end).map(|(_, sent)| sent) {
        sent.spans.retain(|(of, _)| *of != node);
    }
}

impl From<&VolumeError> for Refused {
    fn from(error: &VolumeError) -> Self {
        Refused::Failed(error.to_string())
    }
}
