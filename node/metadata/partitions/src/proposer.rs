//! The proposer task. Each partition has one. No other task stamps the partition's mutations (gives them their
//! timestamps) or proposes them to raft.
//!
//! The task stamps the waiting proposals in order and batches them into raft entries. It keeps several entries in
//! flight, and returns each proposal's outcome to its caller. It does not retry a proposal that may have been
//! committed. The caller retries such a proposal, with the same request id (retry-under-request-id).
//!
//! Invariants:
//! - Stamps are taken in the order of `Group::propose` calls, which is the order of the log.
//! - A timestamp can be passed to the clock, which then *observes* it: from then on, the clock issues only greater
//!   timestamps.
//! - Before a mutation is stamped, the clock observes the stamps of the chunks (pieces of object data) that the
//!   mutation refers to (closed-before-watermark).
//! - Before a batch from another datacenter is proposed, the clock observes the stamps in that batch
//!   (stamps-only-rise).
//! - Nothing is stamped while `Leadership::serving` is false.
//! - After an election, nothing is stamped until the clock has observed the partition's greatest stamp
//!   (stamps-only-rise).

pub(crate) mod pauses;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use meridian_env::{ClockError, HybridClock};
use meridian_index::{Command, Draft, Outcome, Proposal, Refusal, Response, queries};
use meridian_raft::{Group, Leadership, ProposeError};
use meridian_replicator::{Batch, LogEntry};
use meridian_types::{BucketId, DatacenterId, PartitionId, RequestId, Stamp, Timestamp};
use meridian_workers::Workers;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::Instant;

use self::pauses::{PAUSE_MAX, Pause, Pauses, lapse};
use crate::MetaError;

/// The maximum number of proposals in one raft entry.
pub(crate) const PROPOSALS_IN_ENTRY_MAX: usize = 256;
/// A proposal is not added to a raft entry if the entry would then exceed this many bytes.
const ENTRY_SIZE_TARGET: usize = 1 << 20;
/// The maximum number of entries in flight. At this limit, waiting proposals accumulate and make the next entry larger.
const ENTRIES_IN_FLIGHT_MAX: usize = 8;

/// An item in the proposer's queue.
pub(crate) enum Work {
    Local(Box<Waiting>),
    /// A command that gets an entry of its own.
    Entry {
        command: EntryCommand,
        reply: oneshot::Sender<Result<Response, MetaError>>,
    },
    /// Pauses the writes of a bucket. The reply is above all stamps so far, and names the pause.
    Pause {
        bucket: BucketId,
        reply: oneshot::Sender<Result<Timestamp, MetaError>>,
    },
    /// Ends the pause `began`, and closes the partition at `at`. Fails if the pause has not lasted until now.
    Resume {
        bucket: BucketId,
        began: Timestamp,
        at: Timestamp,
        reply: oneshot::Sender<Result<Response, MetaError>>,
    },
}

/// A proposal that waits for its stamp.
pub(crate) struct Waiting {
    pub(crate) request: RequestId,
    pub(crate) draft: Draft,
    /// The greatest stamp of its chunks.
    pub(crate) chunk_stamp_max: Timestamp,
    /// Encoded size, in bytes.
    pub(crate) size: usize,
    pub(crate) caller: Caller,
}

/// The caller of a proposal: the channel that receives the outcome, the deadline for getting a stamp, and a permit that
/// counts the proposal's size against the queue's byte limit.
pub(crate) struct Caller {
    pub(crate) reply: oneshot::Sender<Result<Outcome, MetaError>>,
    pub(crate) deadline: Instant,
    pub(crate) _share: OwnedSemaphorePermit,
}

/// A command that gets an entry of its own.
pub(crate) enum EntryCommand {
    Remote(Batch),
    Close(Timestamp),
    /// A command that needs no stamp, such as `Command::WriteFreeze` or `Command::Stable`.
    Plain(Command),
}

/// An entry in flight.
enum ProposedEntry {
    Local(Vec<Proposed>),
    Entry { reply: oneshot::Sender<Result<Response, MetaError>>, is_activity: bool },
}

/// A proposal in flight. It keeps what is needed to stamp and propose it again.
struct Proposed {
    proposal: Proposal,
    chunk_stamp_max: Timestamp,
    size: usize,
    caller: Caller,
}

type Completion = (ProposedEntry, Result<Bytes, ProposeError>);

pub(crate) struct Proposer {
    pub(crate) datacenter: DatacenterId,
    pub(crate) partition: PartitionId,
    pub(crate) group: Group,
    pub(crate) clock: Arc<HybridClock>,
    pub(crate) queue: mpsc::Receiver<Work>,
    /// Notified after each applied mutation, so that the closed timestamps of the partitions advance soon. A closed
    /// timestamp is a promise that no later mutation of the partition is stamped at or below it.
    pub(crate) activity: Arc<Notify>,
    pub(crate) workers: Workers,
    leadership: watch::Receiver<Leadership>,
    /// Work that is processed before the queue: items that did not fit into the previous entry, and proposals that need
    /// a new stamp.
    pushed_back: VecDeque<Work>,
    /// The raft term in which the clock has observed the partition's greatest stamp.
    term_observed: Option<u64>,
    pauses: Pauses,
}

impl Proposer {
    pub(crate) fn new(
        datacenter: DatacenterId,
        partition: PartitionId,
        group: Group,
        clock: Arc<HybridClock>,
        queue: mpsc::Receiver<Work>,
        activity: Arc<Notify>,
        workers: Workers,
    ) -> Self {
        let leadership = group.leadership();
        Self {
            datacenter,
            partition,
            group,
            clock,
            queue,
            activity,
            workers,
            leadership,
            pushed_back: VecDeque::new(),
            term_observed: None,
            pauses: Pauses::default(),
        }
    }

    /// Runs until its workers stop or every handle is dropped. Waiting proposals are then refused; the callers of
    /// entries in flight get `Unknown`.
    pub(crate) async fn run(mut self) {
        self.propose_all().await;
        self.queue.close();
        self.pauses.end(None, &mut self.pushed_back);
        while let Some(work) = self.pushed_back.pop_front().or_else(|| self.queue.try_recv().ok()) {
            match work {
                Work::Local(waiting) => waiting.caller.refuse(MetaError::Stopped),
                Work::Pause { reply, .. } => {
                    let _ = reply.send(Err(MetaError::Stopped));
                }
                Work::Entry { reply, .. } | Work::Resume { reply, .. } => {
                    let _ = reply.send(Err(MetaError::Stopped));
                }
            }
        }
    }

    async fn propose_all(&mut self) {
        let mut in_flight: FuturesOrdered<BoxFuture<'static, Completion>> = FuturesOrdered::new();
        let mut stopped = std::pin::pin!(self.workers.stopped());
        loop {
            let has_room = in_flight.len() < ENTRIES_IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                () = &mut stopped => return,
                () = lapse(self.pauses.lapse_at) => {
                    self.pauses.end(None, &mut self.pushed_back);
                }
                Some((proposed_entry, result)) = in_flight.next() => self.complete(proposed_entry, result),
                work = next_work(&mut self.pushed_back, &mut self.queue), if has_room => {
                    let Some(work) = work else { return };
                    // Other tasks that are ready run first, so that their proposals join the same entry.
                    yield_now().await;
                    if let Some(entry) = self.propose_work(work).await {
                        in_flight.push_back(entry);
                    }
                }
            }
        }
    }

    /// Proposes `work`. A local proposal is stamped and batched into one entry with other waiting proposals. Returns
    /// `None` if nothing was proposed.
    async fn propose_work(&mut self, work: Work) -> Option<BoxFuture<'static, Completion>> {
        match work {
            Work::Entry { command, reply } => self.propose_entry(command, reply),
            Work::Pause { bucket, reply } => {
                if !reply.is_closed() {
                    let _ = reply.send(self.pause(bucket).await);
                }
                None
            }
            Work::Resume { bucket, began, at, reply } => {
                let pause = Pause { bucket, began, term: Some(self.leadership.borrow().term) };
                if self.pauses.end(Some(pause), &mut self.pushed_back) {
                    return self.propose_entry(EntryCommand::Close(at), reply);
                }
                let _ = reply.send(Err(pauses::lapsed(self.partition)));
                None
            }
            Work::Local(first) => {
                let batch = self.gather(first);
                if let Err(error) = self.check_serving() {
                    batch.into_iter().for_each(|waiting| waiting.caller.refuse(error.clone()));
                    return None;
                }
                self.propose_local(batch).await
            }
        }
    }

    async fn pause(&mut self, bucket: BucketId) -> Result<Timestamp, MetaError> {
        self.check_serving()?;
        let began = self.stamp(Instant::now() + PAUSE_MAX).await?;
        let has_begun = self.pauses.begin(Pause { bucket, began, term: self.term_observed });
        if has_begun { Ok(began) } else { Err(MetaError::Busy { partition: self.partition }) }
    }

    /// Collects the proposals that go into one entry with `first`. It takes only proposals that are already queued and
    /// does not wait for more, so batching adds no delay.
    fn gather(&mut self, first: Box<Waiting>) -> Vec<Waiting> {
        let (mut batch, mut size) = (Vec::new(), 0);
        let mut next = Some(Work::Local(first));
        while let Some(work) = next {
            match work {
                // The caller cancelled before the proposal was stamped, so the proposal is dropped.
                Work::Local(waiting) if waiting.caller.reply.is_closed() => {}
                Work::Local(waiting) if self.pauses.delays(&waiting.draft.operation) => {
                    self.pauses.waiting.push(Work::Local(waiting))
                }
                Work::Local(waiting) if batch.is_empty() || size + waiting.size <= ENTRY_SIZE_TARGET => {
                    size += waiting.size;
                    batch.push(*waiting);
                }
                other => {
                    self.pushed_back.push_front(other);
                    break;
                }
            }
            if batch.len() == PROPOSALS_IN_ENTRY_MAX {
                break;
            }
            next = self.pushed_back.pop_front().or_else(|| self.queue.try_recv().ok());
        }
        batch
    }

    async fn propose_local(&mut self, batch: Vec<Waiting>) -> Option<BoxFuture<'static, Completion>> {
        if let Some(chunk_stamp_max) = batch.iter().map(|waiting| waiting.chunk_stamp_max).max() {
            // A mutation must be stamped above its chunks (closed-before-watermark).
            self.clock.observe(chunk_stamp_max);
        }
        let (mut proposals, mut rest) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        for Waiting { request, draft, chunk_stamp_max, size, caller } in batch {
            match self.stamp(caller.deadline).await {
                Ok(timestamp) => {
                    proposals.push(Proposal::new(request, Stamp::new(timestamp, self.datacenter), draft));
                    rest.push((chunk_stamp_max, size, caller));
                }
                Err(error) => caller.refuse(error),
            }
        }
        if proposals.is_empty() {
            return None;
        }
        let command = Command::Local(proposals);
        let applied = self.group.propose(command.encode());
        let Command::Local(proposals) = command else { unreachable!("built above") };
        let proposed = proposals.into_iter().zip(rest);
        let proposed = proposed.map(|(proposal, (chunk_stamp_max, size, caller))| Proposed {
            proposal,
            chunk_stamp_max,
            size,
            caller,
        });
        let proposed_entry = ProposedEntry::Local(proposed.collect());
        Some(Box::pin(async move { (proposed_entry, applied.await) }))
    }

    fn propose_entry(
        &mut self,
        command: EntryCommand,
        reply: oneshot::Sender<Result<Response, MetaError>>,
    ) -> Option<BoxFuture<'static, Completion>> {
        if reply.is_closed() {
            return None;
        }
        let checked = self.check_serving().and_then(|()| self.observe_entry(&command));
        if let Err(error) = checked {
            let _ = reply.send(Err(error));
            return None;
        }
        let is_activity = matches!(&command, EntryCommand::Remote(batch) if !batch.entries.is_empty());
        let command = match command {
            EntryCommand::Remote(batch) => Command::Foreign(batch),
            EntryCommand::Close(at) => Command::Close(at),
            EntryCommand::Plain(command) => command,
        };
        let applied = self.group.propose(command.encode());
        Some(Box::pin(async move { (ProposedEntry::Entry { reply, is_activity }, applied.await) }))
    }

    /// Lets the clock observe the entry's timestamps before the entry is proposed. Later local stamps are then greater
    /// than these timestamps. `apply` would refuse a local stamp that is not greater.
    fn observe_entry(&self, command: &EntryCommand) -> Result<(), MetaError> {
        match command {
            EntryCommand::Close(at) => self.clock.observe(*at),
            EntryCommand::Remote(batch) => {
                // The batch's closed timestamp is checked for skew, but the clock does not observe it: an idle peer
                // with a fast clock must not advance the local clock.
                self.clock.check_remote(batch.closed).map_err(|error| self.clock_error(error))?;
                // Stamps increase within a batch, so it is enough to observe the last one. If the last log entry of the
                // batch can't be decoded, nothing is observed, and `apply` will refuse that entry.
                let last = batch.entries.last().and_then(|entry| LogEntry::decode(entry).ok());
                if let Some(entry) = last {
                    self.clock.observe_remote(entry.stamp.timestamp).map_err(|error| self.clock_error(error))?;
                }
            }
            // These rows were copied from another datacenter. Their stamps are checked and observed like the stamps in
            // a remote batch.
            EntryCommand::Plain(Command::Adopt(part)) => {
                self.clock.observe_remote(part.greatest()).map_err(|error| self.clock_error(error))?;
            }
            EntryCommand::Plain(_) => {}
        }
        Ok(())
    }

    /// Checks that this node may stamp: it is the leader and has applied the first entry of its term. Once per term,
    /// this function also lets the clock observe the partition's greatest stamp (stamps-only-rise).
    fn check_serving(&mut self) -> Result<(), MetaError> {
        let Leadership { leader, term, serving } = *self.leadership.borrow();
        if !serving {
            return Err(MetaError::NotLeader { partition: self.partition, leader });
        }
        if self.term_observed != Some(term) {
            let state = queries::state(&self.group.view())
                .map_err(|error| MetaError::Damaged { partition: self.partition, reason: error.to_string() })?;
            self.clock.observe(state.greatest);
            self.term_observed = Some(term);
        }
        Ok(())
    }

    async fn stamp(&self, deadline: Instant) -> Result<Timestamp, MetaError> {
        let stamped = match self.clock.next() {
            Err(
                ClockError::WaitForBound { .. } | ClockError::RestartWait { .. } | ClockError::WallClockJumped { .. },
            ) => tokio::time::timeout_at(deadline, self.clock.next_waiting()).await.map_err(|_| MetaError::Clock {
                partition: self.partition,
                reason: "timed out waiting for the clock".to_owned(),
            })?,
            other => other,
        };
        stamped.map_err(|error| self.clock_error(error))
    }

    fn clock_error(&self, error: ClockError) -> MetaError {
        match error {
            ClockError::Skewed { ahead_ms, .. } => MetaError::Skewed { ahead_ms },
            other => MetaError::Clock { partition: self.partition, reason: other.to_string() },
        }
    }

    /// Responds to all callers that wait for an entry.
    fn complete(&mut self, proposed_entry: ProposedEntry, result: Result<Bytes, ProposeError>) {
        let response = self.open(result);
        match proposed_entry {
            ProposedEntry::Entry { reply, is_activity } => {
                if is_activity && response.is_ok() {
                    self.activity.notify_one();
                }
                let _ = reply.send(response);
            }
            ProposedEntry::Local(proposals) => match response {
                Ok(Response::Local(outcomes)) if outcomes.len() == proposals.len() => {
                    self.activity.notify_one();
                    self.complete_local(proposals, outcomes);
                }
                Ok(other) => {
                    let reason = format!("{} proposals returned {other:?}", proposals.len());
                    tracing::error!(partition = %self.partition, reason, "unexpected response of a partition");
                    let error = MetaError::Damaged { partition: self.partition, reason };
                    proposals.into_iter().for_each(|proposed| proposed.caller.refuse(error.clone()));
                }
                Err(error) => proposals.into_iter().for_each(|proposed| proposed.caller.refuse(error.clone())),
            },
        }
    }

    fn complete_local(&mut self, proposals: Vec<Proposed>, outcomes: Vec<Outcome>) {
        let mut again = Vec::new();
        for (Proposed { proposal, chunk_stamp_max, size, caller }, outcome) in proposals.into_iter().zip(outcomes) {
            match outcome {
                // stamps-only-rise: `apply` refused the stamp and changed nothing. Retry the request with a later
                // stamp.
                Outcome::Refused(Refusal::Restamp { above }) if Instant::now() < caller.deadline => {
                    self.clock.observe(above);
                    let (request, draft) = (proposal.request, proposal.into_draft());
                    again.push(Work::Local(Box::new(Waiting { request, draft, chunk_stamp_max, size, caller })));
                }
                Outcome::Refused(Refusal::Restamp { above }) => caller.refuse(MetaError::Clock {
                    partition: self.partition,
                    reason: format!("no stamp above {above} in time"),
                }),
                outcome => {
                    let _ = caller.reply.send(Ok(outcome));
                }
            }
        }
        again.into_iter().rev().for_each(|work| self.pushed_back.push_front(work));
    }

    fn open(&self, result: Result<Bytes, ProposeError>) -> Result<Response, MetaError> {
        let partition = self.partition;
        let bytes = result.map_err(|error| match error {
            ProposeError::NotLeader { leader } => MetaError::NotLeader { partition, leader },
            ProposeError::Unknown => MetaError::Unknown { partition },
            ProposeError::Busy => MetaError::Busy { partition },
            ProposeError::Stopped => MetaError::Stopped,
        })?;
        Response::decode(&bytes).map_err(|error| MetaError::Damaged { partition, reason: error.to_string() })
    }
}

impl Caller {
    fn refuse(self, error: MetaError) {
        let _ = self.reply.send(Err(error)); // the caller may have cancelled
    }
}

async fn next_work(pushed_back: &mut VecDeque<Work>, queue: &mut mpsc::Receiver<Work>) -> Option<Work> {
    match pushed_back.pop_front() {
        Some(work) => Some(work),
        None => queue.recv().await,
    }
}

#[cfg(test)]
mod tests;
