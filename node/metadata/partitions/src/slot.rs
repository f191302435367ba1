//! `Slot`: this node's handle for one partition. If this node is the leader, proposals go into the queue of the local
//! proposer. Otherwise they are forwarded to the leader.
//!
//! Invariants: only the leader gives proposals their timestamps (stamps) and proposes them to raft, and a forwarded
//! proposal keeps the caller's request id. The queue limits both the number of proposals and their total size. When it
//! is full, new proposals are refused immediately. A call that times out has an unknown outcome
//! (retry-under-request-id).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use meridian_boxed::boxed;
use meridian_env::Room;
use meridian_index::{BucketHome, Command, CopyReason, CopyRow, Draft, Outcome, Response, WriteFreezeAttempt};
use meridian_raft::{
    EncodedQuery, ForwardError, ForwardHandler, Group, ReadAt, ReadError, Route, decode_forwarded, encode_forwarded,
};
use meridian_store::{GroupId, GroupView};
use meridian_types::encoding::{Measured, measure};
use meridian_types::limits::MUTATION_SIZE_MAX;
use meridian_types::{BucketId, Incarnation, PartitionId, RequestId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use crate::MetaError;
use crate::bodies::{BodyStore, SentBody, SettleNeedle};
use crate::level::LevelInForce;
use crate::proposer::pauses::{PAUSE_MAX, lapsed};
use crate::proposer::{Caller, EntryCommand, Queued, Waiting, Work};

/// The maximum number of proposals in the queue of one group.
pub(crate) const PROPOSALS_WAITING_MAX: usize = 16_384;
/// The maximum total size in bytes of one partition's queued and in-flight proposals.
const PROPOSALS_SIZE_MAX: usize = 32 << 20;

/// A proposal must get its stamp before this fraction of the call's time limit has passed.
const STAMP_WAIT_SHARE: f32 = 0.75;

/// Time limit of one request to the leader, short enough that a new leader can be tried within the call's time limit.
const FORWARD_DEADLINE: Duration = Duration::from_millis(1500);

/// The pause before a partition that had no leader is tried again.
const ELECTION_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Slot {
    pub(crate) partition: PartitionId,
    pub(crate) route: Route,
    /// The queue of the local proposer, if this node has a replica.
    queue: Option<mpsc::Sender<Queued>>,
    shares: Arc<Semaphore>,
    wait: Duration,
    bodies: Bodies,
    level: LevelInForce,
}

/// Set once the node has its volumes.
pub(crate) type Bodies = Arc<OnceLock<Box<dyn BodyStore>>>;

/// A request that is forwarded to the leader of a partition. The encoding identifies variants by their position, so add
/// new ones at the end.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Request {
    Local { request: RequestId, draft: Box<Draft>, chunk_stamp_max: Timestamp },
    Close(Timestamp),
    WriteFreeze { bucket: BucketId, attempt: WriteFreezeAttempt, raised: bool },
    Settle { bucket: BucketId, attempt: WriteFreezeAttempt, home: BucketHome },
    StartCopy { reason: CopyReason, began: Timestamp, again: bool },
    RaiseIncarnation { to: Incarnation },
    Pause { bucket: BucketId },
    Resume { bucket: BucketId, began: Timestamp, at: Timestamp },
    WithBody { request: RequestId, draft: Box<Draft>, seen: Timestamp, body: SentBody },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Reply {
    Outcome(Outcome),
    Closed(Timestamp),
    Frozen,
    Copy(Box<CopyRow>),
    Paused(Timestamp),
    /// With the volume of the body. `None` if nothing was proposed.
    WithBody(Option<(Outcome, VolumeId)>),
}

impl Slot {
    /// `wait` is the time limit of every call.
    pub(crate) fn new(
        partition: PartitionId,
        route: Route,
        queue: Option<mpsc::Sender<Queued>>,
        wait: Duration,
        bodies: Bodies,
        level: LevelInForce,
    ) -> Self {
        Self { partition, route, queue, shares: Arc::new(Semaphore::new(PROPOSALS_SIZE_MAX)), wait, bodies, level }
    }

    pub(crate) fn state(&self) -> GroupId {
        GroupId::partition(self.partition)
    }

    /// The local replica of the partition's group.
    pub(crate) fn group(&self) -> Result<&Group, MetaError> {
        self.route.here().ok_or(MetaError::NotHere { partition: self.partition })
    }

    /// Returns an error at once if the disk has failed, so that the caller does not wait for it (failed-sync-is-final).
    fn check_disk(&self) -> Result<(), MetaError> {
        let failure = self.route.here().and_then(Group::disk_failure);
        failure.map_or(Ok(()), |reason| Err(MetaError::DiskFailed { partition: self.partition, reason }))
    }

    /// Refuses a proposal at once if this node, the leader, has no room for it on its disk (full-disk-keeps-metadata).
    /// Another node may become the leader soon, so the caller may try again.
    fn check_room(&self, adds_data: bool) -> Result<(), MetaError> {
        let reason = match self.route.here().map_or(Room::Metadata, Group::room) {
            Room::Metadata => return Ok(()),
            Room::DeletesOnly if !adds_data => return Ok(()),
            // A node without a replica sends its proposals here until it learns of the next leader.
            _ if self.is_led_elsewhere() => {
                return Err(MetaError::NotLeader { partition: self.partition, leader: self.route.leader() });
            }
            Room::DeletesOnly => "the disk of its leader is full, and accepts only deletes",
            Room::Nothing => "the disk of its leader is full; make room there",
        };
        Err(MetaError::Unavailable { partition: self.partition, reason: reason.to_owned() })
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.route.is_serving()
    }

    /// Whether calls must be forwarded. This is the case if this node has no replica. It is also the case if a leader
    /// is known and this node is not serving as the leader.
    pub(crate) fn is_led_elsewhere(&self) -> bool {
        match self.route.here() {
            None => true,
            Some(group) => {
                let leadership = *group.leadership().borrow();
                !leadership.serving && leadership.leader.is_some()
            }
        }
    }

    pub(crate) async fn propose(
        &self,
        request: RequestId,
        draft: Draft,
        chunk_stamp_max: Timestamp,
    ) -> Result<Outcome, MetaError> {
        let size = self.admit(&draft)?;
        self.check_disk()?;
        if self.is_led_elsewhere() {
            let draft = Box::new(draft);
            return match self.forward(&Request::Local { request, draft, chunk_stamp_max }).await? {
                Reply::Outcome(outcome) => Ok(outcome),
                other => Err(self.unexpected_response("a proposal", &other)),
            };
        }
        self.propose_here(request, draft, chunk_stamp_max, size, None).await
    }

    /// See `Meta::propose_with_body`.
    pub(crate) async fn send_body(
        &self,
        request: RequestId,
        draft: Draft,
        seen: Timestamp,
        body: SentBody,
    ) -> Result<Option<(Outcome, VolumeId)>, MetaError> {
        self.admit(&draft)?;
        self.check_disk()?;
        match self.forward(&Request::WithBody { request, draft: Box::new(draft), seen, body }).await? {
            Reply::WithBody(proposed) => Ok(proposed),
            other => Err(self.unexpected_response("a proposal with its body", &other)),
        }
    }

    async fn append_and_propose(
        &self,
        request: RequestId,
        mut draft: Draft,
        seen: Timestamp,
        body: SentBody,
    ) -> Result<Option<(Outcome, VolumeId)>, MetaError> {
        if !self.is_serving() {
            return Err(MetaError::NotLeader { partition: self.partition, leader: self.route.leader() });
        }
        self.check_room(true)?;
        let Some((store, chunks)) = self.bodies.get().zip(draft.chunks_of_put()) else { return Ok(None) };
        let Some((chunk, settle)) = store.append(body).await else { return Ok(None) };
        *chunks = vec![chunk];
        let size = self.admit(&draft)?;
        let outcome = self.propose_here(request, draft, seen.max(chunk.stamp), size, Some(settle)).await?;
        Ok(Some((outcome, chunk.fid.volume)))
    }

    /// Refuses a draft that is too large or too new, and otherwise returns its size.
    fn admit(&self, draft: &Draft) -> Result<usize, MetaError> {
        let Measured { size_bytes: size, level } = measure(draft);
        self.level.admit(level)?;
        let too_large = MetaError::TooLarge { partition: self.partition, size, size_max: MUTATION_SIZE_MAX };
        if size > MUTATION_SIZE_MAX { Err(too_large) } else { Ok(size) }
    }

    async fn propose_here(
        &self,
        request: RequestId,
        draft: Draft,
        chunk_stamp_max: Timestamp,
        size: usize,
        needle: Option<SettleNeedle>,
    ) -> Result<Outcome, MetaError> {
        let partition = self.partition;
        self.check_disk()?;
        self.check_room(draft.operation.adds_data())?;
        let permits = u32::try_from(size).expect("at most MUTATION_SIZE_MAX");
        let share = self.shares.clone().try_acquire_many_owned(permits).map_err(|_| MetaError::Busy { partition })?;
        let (reply, result) = oneshot::channel();
        // The deadline for the stamp is earlier than the caller's deadline. So if the clock can't issue a stamp, the
        // caller gets the clock's error instead of a timeout.
        let caller =
            Caller { reply, deadline: Instant::now() + self.wait.mul_f32(STAMP_WAIT_SHARE), _share: share, needle };
        self.enqueue(Work::Local(Box::new(Waiting { request, draft, chunk_stamp_max, size, caller })))?;
        self.await_reply(result).await
    }

    #[boxed]
    pub(crate) async fn propose_entry(&self, command: EntryCommand) -> Result<Response, MetaError> {
        if let EntryCommand::Plain(command) = &command {
            self.level.admit(measure(command).level)?;
        }
        self.check_disk()?;
        self.check_room(false)?;
        let (reply, result) = oneshot::channel();
        self.enqueue(Work::Entry { command, reply })?;
        self.await_reply(result).await
    }

    #[boxed]
    pub(crate) async fn close(&self, at: Timestamp) -> Result<Timestamp, MetaError> {
        if self.is_led_elsewhere() {
            return match self.forward(&Request::Close(at)).await? {
                Reply::Closed(closed) => Ok(closed),
                other => Err(self.unexpected_response("a close", &other)),
            };
        }
        self.close_here(at).await
    }

    /// Like `close`, but waits through elections, up to the time limit of a call.
    pub(crate) async fn close_when_led(&self, at: Timestamp) -> Result<Timestamp, MetaError> {
        let until = Instant::now() + self.wait;
        loop {
            match self.close(at).await {
                Err(MetaError::NotLeader { .. } | MetaError::Unknown { .. }) if Instant::now() < until => {}
                closed => return closed,
            }
            tokio::time::sleep(ELECTION_PAUSE).await;
        }
    }

    pub(crate) async fn close_here(&self, at: Timestamp) -> Result<Timestamp, MetaError> {
        match self.propose_entry(EntryCommand::Close(at)).await? {
            Response::Closed(closed) => Ok(closed),
            other => Err(self.unexpected_response("a close", &other)),
        }
    }

    /// See `Work::Pause`. It gives up when the pauses of the other partitions have lapsed.
    #[boxed]
    pub(crate) async fn pause(&self, bucket: BucketId) -> Result<Timestamp, MetaError> {
        let paused = async {
            if !self.is_led_elsewhere() {
                return self.pause_here(bucket).await;
            }
            match self.forward(&Request::Pause { bucket }).await? {
                Reply::Paused(began) => Ok(began),
                other => Err(self.unexpected_response("a pause", &other)),
            }
        };
        tokio::time::timeout(PAUSE_MAX, paused).await.map_err(|_| lapsed(self.partition))?
    }

    async fn pause_here(&self, bucket: BucketId) -> Result<Timestamp, MetaError> {
        self.check_disk()?;
        self.check_room(false)?;
        let (reply, result) = oneshot::channel();
        self.enqueue(Work::Pause { bucket, reply })?;
        self.await_reply(result).await
    }

    /// See `Work::Resume`.
    #[boxed]
    pub(crate) async fn resume(&self, bucket: BucketId, began: Timestamp, at: Timestamp) -> Result<(), MetaError> {
        if !self.is_led_elsewhere() {
            return self.resume_here(bucket, began, at).await;
        }
        self.forward(&Request::Resume { bucket, began, at }).await.map(drop)
    }

    /// A commit in the term of the pause proves that no other leader has stamped a write meanwhile.
    async fn resume_here(&self, bucket: BucketId, began: Timestamp, at: Timestamp) -> Result<(), MetaError> {
        let leadership = self.group()?.leadership();
        let term = leadership.borrow().term;
        let (reply, result) = oneshot::channel();
        self.enqueue(Work::Resume { bucket, began, at, reply })?;
        let is_closed = matches!(self.await_reply(result).await?, Response::Closed(closed) if closed >= at);
        if is_closed && leadership.borrow().term == term { Ok(()) } else { Err(lapsed(self.partition)) }
    }

    #[boxed]
    pub(crate) async fn write_freeze(
        &self,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        raised: bool,
    ) -> Result<(), MetaError> {
        if self.is_led_elsewhere() {
            return match self.forward(&Request::WriteFreeze { bucket, attempt, raised }).await? {
                Reply::Frozen => Ok(()),
                other => Err(self.unexpected_response("a write freeze", &other)),
            };
        }
        self.freeze_here(bucket, attempt, raised).await
    }

    #[boxed]
    pub(crate) async fn settle(
        &self,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        home: BucketHome,
    ) -> Result<(), MetaError> {
        if self.is_led_elsewhere() {
            return match self.forward(&Request::Settle { bucket, attempt, home }).await? {
                Reply::Frozen => Ok(()),
                other => Err(self.unexpected_response("a home", &other)),
            };
        }
        self.settle_here(bucket, attempt, home).await
    }

    async fn settle_here(
        &self,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        home: BucketHome,
    ) -> Result<(), MetaError> {
        match self.propose_entry(EntryCommand::Plain(Command::Settle { bucket, attempt, home })).await? {
            Response::Done => Ok(()),
            other => Err(self.unexpected_response("a home", &other)),
        }
    }

    /// Starts a new incarnation of the replication log, as is needed after disks were lost or restored. The request is
    /// forwarded if the leader is on another node.
    #[boxed]
    pub(crate) async fn raise_incarnation(&self, to: Incarnation) -> Result<(), MetaError> {
        if self.is_led_elsewhere() {
            return match self.forward(&Request::RaiseIncarnation { to }).await? {
                Reply::Frozen => Ok(()),
                other => Err(self.unexpected_response("a new incarnation", &other)),
            };
        }
        self.raise_incarnation_here(to).await
    }

    async fn raise_incarnation_here(&self, to: Incarnation) -> Result<(), MetaError> {
        match self.propose_entry(EntryCommand::Plain(Command::RaiseIncarnation { to })).await? {
            Response::Done => Ok(()),
            other => Err(self.unexpected_response("a new incarnation", &other)),
        }
    }

    #[boxed]
    pub(crate) async fn start_copy(
        &self,
        reason: CopyReason,
        began: Timestamp,
        again: bool,
    ) -> Result<CopyRow, MetaError> {
        if self.is_led_elsewhere() {
            return match self.forward(&Request::StartCopy { reason, began, again }).await? {
                Reply::Copy(row) => Ok(*row),
                other => Err(self.unexpected_response("the start of a copy", &other)),
            };
        }
        self.start_copy_here(reason, began, again).await
    }

    async fn start_copy_here(&self, reason: CopyReason, began: Timestamp, again: bool) -> Result<CopyRow, MetaError> {
        match self.propose_entry(EntryCommand::Plain(Command::StartCopy { reason, began, again })).await? {
            Response::Copy { row: Some(row), .. } => Ok(*row),
            other => Err(self.unexpected_response("the start of a copy", &other)),
        }
    }

    async fn freeze_here(&self, bucket: BucketId, attempt: WriteFreezeAttempt, raised: bool) -> Result<(), MetaError> {
        match self.propose_entry(EntryCommand::Plain(Command::WriteFreeze { bucket, attempt, raised })).await? {
            Response::Done => Ok(()),
            Response::TooManyWriteFreezes => Err(MetaError::Busy { partition: self.partition }),
            other => Err(self.unexpected_response("a write freeze", &other)),
        }
    }

    /// Sends one request to the leader. If the request is refused, it was not proposed. If no response arrives, the
    /// request may have been proposed (retry-under-request-id).
    async fn forward(&self, request: &Request) -> Result<Reply, MetaError> {
        let partition = self.partition;
        let result = self.route.forward(encode_forwarded(request), FORWARD_DEADLINE.min(self.wait)).boxed().await;
        let result = result.map_err(|error| match error {
            ForwardError::NoLeader => MetaError::NotLeader { partition, leader: None },
            ForwardError::Unknown { node, reason } => {
                tracing::debug!(%partition, %node, reason, "no response to a forwarded request");
                MetaError::Unknown { partition }
            }
        })?;
        let reply = decode_forwarded::<Result<Reply, MetaError>>(&result.body)
            .map_err(|reason| MetaError::Damaged { partition, reason })?;
        match &reply {
            Err(MetaError::NotLeader { leader, .. }) => self.route.refused_by_leader(*leader),
            // A leader with a failed disk is about to be replaced, so let the caller retry as after a leader change.
            Err(MetaError::DiskFailed { .. }) => {
                self.route.refused_by_leader(None);
                return Err(MetaError::NotLeader { partition, leader: None });
            }
            Ok(Reply::Paused(_) | Reply::WithBody(None)) => {}
            // Waits until this node has applied the change as well, so that the caller's next local read includes it.
            Ok(_) => {
                let _ = self.route.applied(result.index, FORWARD_DEADLINE.min(self.wait)).await;
            }
            Err(_) => {}
        }
        reply
    }

    /// Like `read`, but returns `None` if the read would need a request to another node.
    pub(crate) fn read_at_once(&self) -> Result<Option<GroupView>, MetaError> {
        self.check_disk()?;
        Ok(self.route.read_at_once())
    }

    /// Chooses a linearizable state: the local replica, or else the leader, to which `query` is then sent. With
    /// `prefers_here`, it waits for a local replica that can follow, however slow that is.
    pub(crate) async fn read(
        &self,
        query: &(dyn Fn() -> EncodedQuery + Sync),
        prefers_here: bool,
    ) -> Result<ReadAt, MetaError> {
        let partition = self.partition;
        let unavailable = |reason: &str| MetaError::Unavailable { partition, reason: reason.to_owned() };
        // Fail at once: after a disk failure the group has stopped, and the read would wait in vain.
        self.check_disk()?;
        let view = match prefers_here {
            true => self.route.read_or_send(self.wait, query).await,
            false => self.route.read_here_or_at_leader(self.wait, query).await,
        };
        match view {
            Ok(view) => Ok(view),
            Err(ReadError::NotLeader { leader }) => Err(MetaError::NotLeader { partition, leader }),
            Err(ReadError::NoQuorum) => Err(unavailable("no quorum confirms its leader")),
            Err(ReadError::Unconfirmed { reason }) => Err(unavailable(&reason)),
            Err(ReadError::Stopped) => Err(MetaError::Stopped),
        }
    }

    pub(crate) fn unexpected_response(&self, operation: &str, response: &impl std::fmt::Debug) -> MetaError {
        MetaError::Damaged { partition: self.partition, reason: format!("{operation} returned {response:?}") }
    }

    fn enqueue(&self, work: Work) -> Result<(), MetaError> {
        let queue = self.queue.as_ref().ok_or(MetaError::NotHere { partition: self.partition })?;
        queue.try_send((self.partition, work)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => MetaError::Busy { partition: self.partition },
            mpsc::error::TrySendError::Closed(_) => MetaError::Stopped,
        })
    }

    async fn await_reply<T>(&self, result: oneshot::Receiver<Result<T, MetaError>>) -> Result<T, MetaError> {
        match tokio::time::timeout(self.wait, result).await {
            Ok(Ok(result)) => result,
            // The proposer has stopped with the entry in flight, or did not respond in time: the entry may still
            // commit.
            Ok(Err(_)) | Err(_) => Err(MetaError::Unknown { partition: self.partition }),
        }
    }
}

/// Handles requests that other nodes forward because they consider this node the leader. These requests are never
/// forwarded a second time: a node that is no longer the leader responds with `NotLeader`, which names the current
/// leader if it is known.
#[boxed]
impl ForwardHandler for Slot {
    async fn handle(&self, body: Bytes) -> Result<Bytes, String> {
        let reply = match decode_forwarded(&body)? {
            Request::Local { request, draft, chunk_stamp_max } => {
                let size = body.len();
                self.propose_here(request, *draft, chunk_stamp_max, size, None).await.map(Reply::Outcome)
            }
            Request::WithBody { request, draft, seen, body } => {
                self.append_and_propose(request, *draft, seen, body).await.map(Reply::WithBody)
            }
            Request::Close(at) => self.close_here(at).await.map(Reply::Closed),
            Request::Pause { bucket } => self.pause_here(bucket).await.map(Reply::Paused),
            Request::Resume { bucket, began, at } => {
                self.resume_here(bucket, began, at).await.map(|()| Reply::Closed(at))
            }
            Request::Settle { bucket, attempt, home } => {
                self.settle_here(bucket, attempt, home).await.map(|()| Reply::Frozen)
            }
            Request::WriteFreeze { bucket, attempt, raised } => {
                self.freeze_here(bucket, attempt, raised).await.map(|()| Reply::Frozen)
            }
            Request::StartCopy { reason, began, again } => {
                self.start_copy_here(reason, began, again).await.map(|row| Reply::Copy(Box::new(row)))
            }
            Request::RaiseIncarnation { to } => self.raise_incarnation_here(to).await.map(|()| Reply::Frozen),
        };
        Ok(encode_forwarded(&reply))
    }
}
