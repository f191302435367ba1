//! The proposer task. Each raft group has one. No other task stamps the mutations of its partitions (gives them their
//! timestamps) or proposes them to raft.
//!
//! The task stamps the waiting proposals in order. One raft entry carries them, and the other commands that wait, for
//! all partitions of the group. The task keeps several entries in flight, and returns each proposal's outcome to its
//! caller. It does not retry a proposal that may have been committed. The caller retries such a proposal, with the same
//! request id (retry-under-request-id).
//!
//! Invariants:
//! - Stamps are taken in the order of the commands in the log.
//! - A timestamp can be passed to the clock, which then *observes* it: from then on, the clock issues only greater
//!   timestamps.
//! - Before a mutation is stamped, the clock observes the stamps of the chunks (pieces of object data) that the
//!   mutation refers to (closed-before-watermark).
//! - Before a batch from another datacenter is proposed, the clock observes the stamps in that batch
//!   (stamps-only-rise).
//! - Nothing is stamped while `Leadership::serving` is false.
//! - After an election, nothing is stamped until the clock has observed the greatest stamp of each partition
//!   (stamps-only-rise).

pub(crate) mod pauses;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use meridian_env::{ClockError, HybridClock};
use meridian_index::{Command, Draft, Outcome, PartitionState, Proposal, Refusal, Response, queries};
use meridian_raft::{AppliedResponse, Group, Leadership, ProposeError};
use meridian_replicator::{Batch, LogEntry};
use meridian_store::GroupId;
use meridian_types::{BucketId, DatacenterId, FeatureLevel, PartitionId, RequestId, Stamp, Timestamp};
use meridian_workers::Workers;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::Instant;

use self::pauses::{PAUSE_MAX, Pause, Pauses, lapse};
use crate::MetaError;
use crate::bodies::{SettleNeedle, has_created_row};
use crate::level::LevelInForce;

/// The maximum number of proposals and other commands in one raft entry.
const WORK_IN_ENTRY_MAX: usize = 256;
/// Nothing is added to a raft entry that has this many bytes.
const ENTRY_SIZE_TARGET: usize = 1 << 20;
/// The maximum number of entries in flight. At this limit, waiting proposals accumulate and make the next entry larger.
const ENTRIES_IN_FLIGHT_MAX: usize = 8;

/// An item in the proposer's queue.
pub(crate) type Queued = (PartitionId, Work);

pub(crate) enum Work {
    Local(Box<Waiting>),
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
    /// Set if this node has appended the body.
    pub(crate) needle: Option<SettleNeedle>,
}

/// A command other than the proposals of clients.
pub(crate) enum EntryCommand {
    Remote(Batch),
    Close(Timestamp),
    /// A command that needs no stamp, such as `Command::WriteFreeze` or `Command::Stable`.
    Plain(Command),
}

/// One command of an entry, with those who wait for it.
enum Part {
    Local(Vec<Proposed>),
    Command { encoded: Bytes, reply: oneshot::Sender<Result<Response, MetaError>>, is_activity: bool },
}

/// An entry that is being built, or is in flight.
#[derive(Default)]
struct Entry {
    parts: Vec<(PartitionId, Part)>,
    /// The bytes of all parts, and of the proposals among them.
    size: usize,
    local_size: usize,
}

impl Entry {
    /// A proposal joins the earlier ones of its partition, unless another command of that partition lies between.
    fn add_proposal(&mut self, partition: PartitionId, proposed: Proposed) {
        (self.size, self.local_size) = (self.size + proposed.size, self.local_size + proposed.size);
        match self.parts.iter_mut().rfind(|(other, _)| *other == partition) {
            Some((_, Part::Local(earlier))) => earlier.push(proposed),
            _ => self.parts.push((partition, Part::Local(vec![proposed]))),
        }
    }

    fn commands(&self, level: FeatureLevel) -> Vec<(GroupId, Bytes)> {
        let encode = |part: &Part| match part {
            Part::Local(all) => Command::encode_local(&all.iter().map(|it| &it.proposal).collect::<Vec<_>>(), level),
            Part::Command { encoded, .. } => encoded.clone(),
        };
        self.parts.iter().map(|(partition, part)| (GroupId::partition(*partition), encode(part))).collect()
    }
}

/// A proposal in flight. It keeps what is needed to stamp and propose it again.
struct Proposed {
    proposal: Proposal,
    chunk_stamp_max: Timestamp,
    size: usize,
    caller: Caller,
}

type Completion = (Entry, Result<AppliedResponse, ProposeError>);

pub(crate) struct Proposer {
    datacenter: DatacenterId,
    group: Group,
    clock: Arc<HybridClock>,
    queue: mpsc::Receiver<Queued>,
    /// Notified after each applied mutation, so that the closed timestamps of the partitions advance soon. A closed
    /// timestamp is a promise that no later mutation of the partition is stamped at or below it.
    activity: Arc<Notify>,
    /// The microseconds that `apply` has spent on the proposals of clients.
    pub(crate) busy_us: Arc<AtomicU64>,
    workers: Workers,
    leadership: watch::Receiver<Leadership>,
    /// Work that is processed before the queue: writes whose pause has ended, and proposals that need a new stamp.
    pushed_back: VecDeque<Queued>,
    /// The raft term in which the clock has observed the greatest stamps of the partitions.
    term_observed: Option<u64>,
    /// The partitions whose state could not be read then. A command for one of them would stop the whole group.
    damaged: BTreeMap<PartitionId, MetaError>,
    pauses: Pauses,
    level: LevelInForce,
}

impl Proposer {
    pub(crate) fn new(
        datacenter: DatacenterId,
        group: Group,
        clock: Arc<HybridClock>,
        queue: mpsc::Receiver<Queued>,
        activity: Arc<Notify>,
        workers: Workers,
        level: LevelInForce,
    ) -> Self {
        let leadership = group.leadership();
        let (busy_us, pushed_back, term_observed, damaged, pauses) = Default::default();
        Self {
            datacenter,
            group,
            clock,
            queue,
            activity,
            busy_us,
            workers,
            leadership,
            pushed_back,
            term_observed,
            damaged,
            pauses,
            level,
        }
    }

    /// Runs until its workers stop or every handle is dropped. Waiting proposals are then refused; the callers of
    /// entries in flight get `Unknown`.
    pub(crate) async fn run(mut self) {
        self.propose_all().await;
        self.queue.close();
        self.pauses.end(None, &mut self.pushed_back);
        while let Some((_, work)) = self.waiting_work() {
            work.refuse(MetaError::Stopped);
        }
    }

    fn waiting_work(&mut self) -> Option<Queued> {
        self.pushed_back.pop_front().or_else(|| self.queue.try_recv().ok())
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
                Some((entry, result)) = in_flight.next() => self.complete(entry, result),
                work = next_work(&mut self.pushed_back, &mut self.queue), if has_room => {
                    let Some(work) = work else { return };
                    // Other tasks that are ready run first, so that their proposals join the same entry.
                    yield_now().await;
                    let entry = self.gather(work).await;
                    if !entry.parts.is_empty() {
                        let applied = self.group.propose_all(entry.commands(self.level.get()));
                        in_flight.push_back(Box::pin(async move { (entry, applied.await) }));
                    }
                }
            }
        }
    }

    /// Builds an entry from `first` and the work that is already queued. It does not wait for more, so batching adds no
    /// delay.
    async fn gather(&mut self, first: Queued) -> Entry {
        let (mut entry, mut next, mut count) = (Entry::default(), Some(first), 0);
        while let Some((partition, work)) = next {
            self.add(&mut entry, partition, work).await;
            count += 1;
            next = (count < WORK_IN_ENTRY_MAX && entry.size < ENTRY_SIZE_TARGET).then(|| self.waiting_work()).flatten();
        }
        entry
    }

    async fn add(&mut self, entry: &mut Entry, partition: PartitionId, work: Work) {
        // A pause must end even if its caller has gone.
        if work.is_cancelled() && !matches!(work, Work::Resume { .. }) {
            return;
        }
        if let Err(error) = self.check_serving(partition) {
            return work.refuse(error);
        }
        match work {
            Work::Local(waiting) if self.pauses.delays(partition, &waiting.draft.operation) => {
                self.pauses.waiting.push((partition, Work::Local(waiting)));
            }
            Work::Local(waiting) => {
                let Waiting { request, draft, chunk_stamp_max, size, caller } = *waiting;
                // A mutation must be stamped above its chunks (closed-before-watermark).
                match self.stamp_above(partition, chunk_stamp_max, caller.deadline).await {
                    Ok(timestamp) => {
                        let proposal = Proposal::new(request, Stamp::new(timestamp, self.datacenter), draft);
                        entry.add_proposal(partition, Proposed { proposal, chunk_stamp_max, size, caller });
                    }
                    Err(error) => caller.refuse(error),
                }
            }
            Work::Entry { command, reply } => self.add_command(entry, partition, command, reply),
            Work::Pause { bucket, reply } => drop(reply.send(self.pause(partition, bucket).await)),
            Work::Resume { bucket, began, at, reply } => {
                let pause = Pause { partition, bucket, began, term: Some(self.leadership.borrow().term) };
                match self.pauses.end(Some(pause), &mut self.pushed_back) {
                    true => self.add_command(entry, partition, EntryCommand::Close(at), reply),
                    false => drop(reply.send(Err(pauses::lapsed(partition)))),
                }
            }
        }
    }

    async fn pause(&mut self, partition: PartitionId, bucket: BucketId) -> Result<Timestamp, MetaError> {
        let began = self.stamp(partition, Instant::now() + PAUSE_MAX).await?;
        let has_begun = self.pauses.begin(Pause { partition, bucket, began, term: self.term_observed });
        if has_begun { Ok(began) } else { Err(MetaError::Busy { partition }) }
    }

    fn add_command(
        &self,
        entry: &mut Entry,
        partition: PartitionId,
        command: EntryCommand,
        reply: oneshot::Sender<Result<Response, MetaError>>,
    ) {
        if let Err(error) = self.observe_entry(&command) {
            return drop(reply.send(Err(clock_error(partition, error))));
        }
        let is_activity = matches!(&command, EntryCommand::Remote(batch) if !batch.entries.is_empty());
        let command = match command {
            EntryCommand::Remote(batch) => Command::Foreign(batch),
            EntryCommand::Close(at) => Command::Close(at),
            EntryCommand::Plain(command) => command,
        };
        let encoded = command.encode_at(self.level.get());
        entry.size += encoded.len();
        entry.parts.push((partition, Part::Command { encoded, reply, is_activity }));
    }

    /// Lets the clock observe the entry's timestamps before the entry is proposed. Later local stamps are then greater
    /// than these timestamps. `apply` would refuse a local stamp that is not greater.
    fn observe_entry(&self, command: &EntryCommand) -> Result<(), ClockError> {
        match command {
            EntryCommand::Close(at) => self.clock.observe(*at),
            EntryCommand::Remote(batch) => {
                // The batch's closed timestamp is checked for skew, but the clock does not observe it: an idle peer
                // with a fast clock must not advance the local clock.
                self.clock.check_remote(batch.closed)?;
                // Stamps increase within a batch, so it is enough to observe the last one. If the last log entry of the
                // batch can't be decoded, nothing is observed, and `apply` will refuse that entry.
                let last = batch.entries.last().and_then(|entry| LogEntry::decode(entry).ok());
                if let Some(entry) = last {
                    self.clock.observe_remote(entry.stamp.timestamp)?;
                }
            }
            // These rows were copied from another datacenter. Their stamps are checked and observed like the stamps in
            // a remote batch.
            EntryCommand::Plain(Command::Adopt(part)) => {
                self.clock.observe_remote(part.greatest())?;
            }
            EntryCommand::Plain(_) => {}
        }
        Ok(())
    }

    /// Checks that this node may stamp: it is the leader and has applied the first entry of its term. Once per term,
    /// this function also lets the clock observe the greatest stamps of the partitions (stamps-only-rise).
    fn check_serving(&mut self, partition: PartitionId) -> Result<(), MetaError> {
        let Leadership { leader, term, serving } = *self.leadership.borrow();
        if !serving || !self.group.has(GroupId::partition(partition)) {
            return Err(MetaError::NotLeader { partition, leader });
        }
        if self.term_observed != Some(term) {
            (self.damaged, self.term_observed) = (observe_greatest(&self.group, &self.clock), Some(term));
        }
        self.damaged.get(&partition).cloned().map_or(Ok(()), Err)
    }

    async fn stamp(&self, partition: PartitionId, deadline: Instant) -> Result<Timestamp, MetaError> {
        let stamped = match self.clock.next() {
            Err(
                ClockError::WaitForBound { .. } | ClockError::RestartWait { .. } | ClockError::WallClockJumped { .. },
            ) => tokio::time::timeout_at(deadline, self.clock.next_waiting())
                .await
                .map_err(|_| MetaError::Clock { partition, reason: "timed out waiting for the clock".to_owned() })?,
            other => other,
        };
        stamped.map_err(|error| clock_error(partition, error))
    }

    /// Like `stamp`, but above `seen`, which comes from another node. If the clock of that node is wrong, `seen` must
    /// not advance this one: the whole datacenter would refuse writes until that time (stamps-below-durable-bound).
    async fn stamp_above(
        &self,
        partition: PartitionId,
        seen: Timestamp,
        deadline: Instant,
    ) -> Result<Timestamp, MetaError> {
        let mut stamp = self.stamp(partition, deadline).await?;
        if stamp <= seen {
            self.clock.vouch_with(seen);
            stamp = self.stamp(partition, deadline).await?;
        }
        if stamp > seen {
            return Ok(stamp);
        }
        // That node may be ahead by the allowed skew, and accepts as much again in a causal token.
        let ahead_ms = seen.ms_since(stamp);
        if ahead_ms > 2 * self.clock.skew_ms_max() {
            let reason = format!("the request has a time that is {ahead_ms} ms ahead of the leader's clock");
            return Err(MetaError::Clock { partition, reason });
        }
        self.clock.observe(seen);
        self.stamp(partition, deadline).await
    }

    /// Responds to all callers that wait for an entry.
    fn complete(&mut self, entry: Entry, result: Result<AppliedResponse, ProposeError>) {
        if let Ok(applied) = &result {
            let busy_us = applied.took.as_micros() as u64 * entry.local_size as u64 / entry.size.max(1) as u64;
            self.busy_us.fetch_add(busy_us, Ordering::Relaxed);
        }
        for (index, (partition, part)) in entry.parts.into_iter().enumerate() {
            let response = open(partition, &result, index);
            match (part, response) {
                (Part::Command { reply, is_activity, .. }, response) => {
                    if is_activity && response.is_ok() {
                        self.activity.notify_one();
                    }
                    let _ = reply.send(response);
                }
                (Part::Local(proposals), Ok(Response::Local(outcomes))) if outcomes.len() == proposals.len() => {
                    self.activity.notify_one();
                    self.complete_local(partition, proposals, outcomes);
                }
                (Part::Local(proposals), Ok(other)) => {
                    let reason = format!("{} proposals returned {other:?}", proposals.len());
                    tracing::error!(%partition, reason, "unexpected response of a partition");
                    let error = MetaError::Damaged { partition, reason };
                    proposals.into_iter().for_each(|proposed| proposed.caller.refuse(error.clone()));
                }
                (Part::Local(proposals), Err(error)) => {
                    proposals.into_iter().for_each(|proposed| proposed.caller.refuse(error.clone()));
                }
            }
        }
    }

    fn complete_local(&mut self, partition: PartitionId, proposals: Vec<Proposed>, outcomes: Vec<Outcome>) {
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
                Outcome::Refused(Refusal::Restamp { above }) => {
                    caller.refuse(MetaError::Clock { partition, reason: format!("no stamp above {above} in time") })
                }
                outcome => {
                    if let Some((settle, is_used)) = caller.needle.zip(has_created_row(proposal.stamp, &outcome)) {
                        settle(is_used);
                    }
                    let _ = caller.reply.send(Ok(outcome));
                }
            }
        }
        again.into_iter().rev().for_each(|work| self.pushed_back.push_front((partition, work)));
    }
}

/// The response to the command at `index` of an entry.
fn open(
    partition: PartitionId,
    result: &Result<AppliedResponse, ProposeError>,
    index: usize,
) -> Result<Response, MetaError> {
    let applied = result.as_ref().map_err(|error| match *error {
        ProposeError::NotLeader { leader } => MetaError::NotLeader { partition, leader },
        ProposeError::Unknown => MetaError::Unknown { partition },
        ProposeError::Busy => MetaError::Busy { partition },
        ProposeError::Stopped => MetaError::Stopped,
    })?;
    // Without a response, a split has given the partition to another group.
    let bytes = applied.responses[index].as_ref().ok_or(MetaError::NotLeader { partition, leader: None })?;
    Response::decode(bytes).map_err(|error| MetaError::Damaged { partition, reason: error.to_string() })
}

fn clock_error(partition: PartitionId, error: ClockError) -> MetaError {
    match error {
        ClockError::Skewed { ahead_ms, .. } => MetaError::Skewed { ahead_ms },
        other => MetaError::Clock { partition, reason: other.to_string() },
    }
}

/// The state row of each partition of a group.
pub(crate) fn states(group: &Group) -> impl Iterator<Item = Result<PartitionState, MetaError>> {
    group.states().map(|state| {
        queries::state(&group.view_of(state))
            .map_err(|error| MetaError::Damaged { partition: state.to_partition(), reason: error.to_string() })
    })
}

/// Returns the partitions whose greatest stamp can't be read.
pub(crate) fn observe_greatest(group: &Group, clock: &HybridClock) -> BTreeMap<PartitionId, MetaError> {
    let observed = states(group).map(|state| state.map(|state| clock.observe(state.greatest)));
    group.states().zip(observed).filter_map(|(state, observed)| Some((state.to_partition(), observed.err()?))).collect()
}

impl Work {
    fn is_cancelled(&self) -> bool {
        match self {
            Self::Local(waiting) => waiting.caller.reply.is_closed(),
            Self::Pause { reply, .. } => reply.is_closed(),
            Self::Entry { reply, .. } | Self::Resume { reply, .. } => reply.is_closed(),
        }
    }

    fn refuse(self, error: MetaError) {
        match self {
            Self::Local(waiting) => waiting.caller.refuse(error),
            Self::Pause { reply, .. } => drop(reply.send(Err(error))),
            Self::Entry { reply, .. } | Self::Resume { reply, .. } => drop(reply.send(Err(error))),
        }
    }
}

impl Caller {
    fn refuse(self, error: MetaError) {
        if let Some(settle) = self.needle.filter(|_| error.is_certain()) {
            settle(false);
        }
        let _ = self.reply.send(Err(error)); // the caller may have cancelled
    }
}

async fn next_work(pushed_back: &mut VecDeque<Queued>, queue: &mut mpsc::Receiver<Queued>) -> Option<Queued> {
    match pushed_back.pop_front() {
        Some(work) => Some(work),
        None => queue.recv().await,
    }
}

#[cfg(test)]
mod tests;
