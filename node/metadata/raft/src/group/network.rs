//! Sends raft messages to the other members of a group, over the `Raft` service of `meridian_wire`.
//!
//! A message is openraft's own type after its feature level (`meridian_types::encoding`). Messages are never stored.
//! All members of a group run the same protocol version, which `meridian_wire` checks first.
//!
//! Invariants: every call has a deadline. A failed call is reported as an error, never as a granted vote or an
//! acknowledgement.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use meridian_store::GroupId;
use meridian_streams::{Method, PeerStreams};
use meridian_types::NodeId;
use meridian_types::encoding::{DecodeError, append_versioned, decode_versioned};
use meridian_wire::raft::{MessageKind, RaftMessage, StatePart};
use meridian_wire::{LocalNode, call, raft_client};
use openraft::alias::SnapshotOf;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2, StorageError};
use parking_lot::Mutex;
use prost::Message;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::group::candidacy::Candidacy;
use crate::group::member_changes::{MemberPlan, Members};
use crate::lease::Lease;
use crate::storage::copies::Copies;
use crate::storage::record::io_error;
use crate::storage::snapshot::{Rows, SnapshotData, SnapshotHead, checksum, decode_rows, read_rows};
use crate::storage::types::{LogId, TypeConfig, Vote, log_id};

/// The base deadline of a message with entries. A follower may need this long to write the entries to its disk. A
/// shorter deadline would only make the leader send them again. Heartbeats keep openraft's own, shorter deadline.
const APPEND_DEADLINE: Duration = Duration::from_secs(5);
/// The slowest link over which a message with entries still arrives in time: 50 KB/s.
const LINK_BYTES_PER_MS_MIN: u64 = 50;
/// A snapshot is transferred in parts that consist of whole rows, so a part can exceed its target size. This is the
/// target size of the first part, in bytes. If a part is sent in less than `PART_TIME_MIN`, the next part is larger. If
/// it takes more than `PART_TIME_MAX`, the next part is smaller, because large parts delay heartbeats on a slow link.
const PART_SIZE_FIRST: usize = 256 << 10;
const PART_SIZES: RangeInclusive<usize> = 64 << 10..=4 << 20;
const PART_TIME_MIN: Duration = Duration::from_millis(200);
const PART_TIME_MAX: Duration = Duration::from_secs(1);
/// The deadline of one part. It is shorter than the channel's own timeout for calls.
const PART_DEADLINE: Duration = Duration::from_secs(100);

/// The deadline of a message that only announces a commit.
const NOTICE_DEADLINE: Duration = Duration::from_millis(500);

/// A learner that has all entries gets only one of this many heartbeats. It starts no election, and no quorum needs its
/// response.
const BEATS_PER_LEARNER_BEAT: u8 = 10;

/// Calls the other nodes of the datacenter.
#[derive(Clone)]
pub(crate) struct Peers {
    pub local: LocalNode,
    pub streams: PeerStreams,
}

impl Peers {
    /// Makes a call over the stream to `node`, or else with `ordinary`.
    pub async fn call<M: Message, R: Message + Default, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        (node, method): (NodeId, Method),
        request: M,
        deadline: Duration,
        ordinary: impl FnOnce(Request<M>) -> F,
    ) -> Result<R, Status> {
        match self.streams.call_with(node, method, &request, deadline).await {
            Some(reply) => reply,
            None => Box::pin(call(deadline, request, ordinary)).await,
        }
    }

    /// The members of the group, if the node leads it.
    pub async fn members(&self, to: (NodeId, GroupId), deadline: Duration) -> Option<CommittedMembers> {
        self.exchange::<(), _>(to, MessageKind::Members, &(), deadline).await.ok()
    }

    fn message(&self, (node, group): (NodeId, GroupId), kind: MessageKind, body: Bytes) -> RaftMessage {
        RaftMessage { caller: self.local.caller(), group: group.0, kind: kind.into(), to: node.0, body }
    }

    pub async fn exchange<M: Serialize, R: DeserializeOwned>(
        &self,
        to: (NodeId, GroupId),
        kind: MessageKind,
        message: &M,
        deadline: Duration,
    ) -> Result<R, CallError> {
        let channel = self.streams.channel(to.0).ok_or(CallError::NoAddress)?;
        let ordinary = |request| async move { raft_client(channel).exchange(request).await };
        let reply =
            self.call((to.0, Method::Exchange), self.message(to, kind, encode_body(message)), deadline, ordinary);
        decode_body(&reply.await.map_err(CallError::Status)?.body).map_err(CallError::Body)
    }
}

pub(crate) fn encode_body<T: Serialize>(message: &T) -> Bytes {
    append_versioned(Vec::new(), message).into()
}

pub(crate) fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    decode_versioned(body)
}

/// The members of a group, as its leader reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommittedMembers {
    pub members: Members,
    /// The commit index, at which the group had these members.
    pub committed: u64,
}

/// Sends messages from this node to the other members of one group.
#[derive(Clone)]
pub(crate) struct Network {
    pub peers: Peers,
    pub group: GroupId,
    pub lease: Arc<Lease>,
    pub candidacy: Arc<Candidacy>,
    pub copies: Arc<Copies>,
    pub plan: Arc<MemberPlan>,
}

impl Network {
    /// Whether `node` responds within `deadline` that it would accept the leadership of the group.
    pub async fn takes_lead(&self, node: NodeId, deadline: Duration) -> bool {
        self.to(node).takes_lead(deadline).await
    }

    /// Asks `node` to keep the log entries after `index`, which a lagging member still needs. If `node` becomes the
    /// next leader, it must be able to send them to that member. A failure is only logged; the caller repeats the
    /// request.
    pub async fn hold_log(&self, node: NodeId, index: u64, deadline: Duration) {
        let sent = self.to(node).exchange::<u64, ()>(MessageKind::HoldLog, &index, deadline).await;
        if sent.is_err() {
            tracing::debug!(group = %self.group, %node, "a voter was not informed that it must keep its log");
        }
    }

    fn to(&self, node: NodeId) -> Connection {
        Connection { network: self.clone(), target: u64::from(node.0), delivered: Mutex::default(), spared: None }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _node: &()) -> Connection {
        Connection { network: self.clone(), target, delivered: Mutex::default(), spared: None }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &()) -> Connection {
        Connection { spared: Some(AtomicU8::new(0)), ..self.new_client(target, node).await }
    }
}

/// Sends messages to one other member. Despite its name, it holds no connection. The channel is looked up for each
/// message, because the address of a peer may change.
pub(crate) struct Connection {
    network: Network,
    target: u64,
    delivered: Mutex<Delivered>,
    /// If it sends heartbeats: how many were left out since the last one.
    spared: Option<AtomicU8>,
}

/// What a member has got over one `Connection`.
#[derive(Default)]
struct Delivered {
    /// The last entry that it has acknowledged, and the vote with which the entry was sent.
    stored: Option<(Vote, LogId)>,
    committed: Option<LogId>,
}

type Append = AppendEntriesRequest<TypeConfig>;
type Appended = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Why a call failed. It is converted later to the error type that openraft expects for that call.
pub(crate) enum CallError {
    NoAddress,
    Status(Status),
    Body(DecodeError),
}

impl Connection {
    fn to(&self) -> u32 {
        u32::try_from(self.target).expect("raft ids are node ids, which have 32 bits")
    }

    fn channel(&self) -> Result<Channel, CallError> {
        self.network.peers.streams.channel(NodeId(self.to())).ok_or(CallError::NoAddress)
    }

    async fn exchange<M: Serialize, R: DeserializeOwned>(
        &self,
        kind: MessageKind,
        message: &M,
        deadline: Duration,
    ) -> Result<R, CallError> {
        self.network.peers.exchange((NodeId(self.to()), self.network.group), kind, message, deadline).await
    }

    /// The commit position that members may learn of. They apply entries only after the leader has
    /// (apply-after-holders-know).
    fn applied(&self) -> Option<LogId> {
        self.network.lease.applied().borrow().map(|(term, index)| log_id(term, index))
    }

    async fn append(
        &self,
        mut rpc: Append,
        option: &RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let bytes = rpc.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => command.size() as u64,
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        });
        let on_link = Duration::from_millis(bytes.sum::<u64>() / LINK_BYTES_PER_MS_MIN);
        let deadline = if rpc.entries.is_empty() { option.soft_ttl() } else { APPEND_DEADLINE + on_link };
        rpc.leader_commit = rpc.leader_commit.min(self.applied());
        self.delivered.lock().committed = rpc.leader_commit.min(last_of(&rpc));
        let response = self.exchange(MessageKind::Append, &rpc, deadline).await;
        let stored = last_of(&rpc).filter(|_| response.as_ref().is_ok_and(AppendEntriesResponse::is_success));
        self.delivered.lock().stored = stored.map(|last| (rpc.vote, last));
        if let Some(last) = stored {
            self.network.lease.update(|state, _| state.stored(NodeId(self.to()), rpc.vote.leader_id.term, last.index));
        }
        response.map_err(|error| self.error(RPCTypes::AppendEntries, deadline, error))
    }

    /// Whether `rpc` is a heartbeat that would tell a learner nothing new, and is left out.
    fn spares(&self, rpc: &Append) -> bool {
        let Some(spared) = &self.spared else { return false };
        let node = NodeId(self.to());
        let Delivered { stored, committed } = *self.delivered.lock();
        let is_spared = stored.is_some_and(|(vote, _)| vote == rpc.vote)
            && committed >= rpc.leader_commit
            && self.network.plan.has_learner(node)
            && self.network.lease.update(|state, _| state.is_learner(node))
            && spared.fetch_add(1, Ordering::Relaxed) + 1 < BEATS_PER_LEARNER_BEAT;
        if !is_spared {
            spared.store(0, Ordering::Relaxed);
        }
        is_spared
    }

    /// Sends the next of `requests`. After the first, a request without entries would only announce a commit, too
    /// early, and is skipped. Also returns whether more may be sent.
    async fn append_next(
        &self,
        requests: &mut (impl Stream<Item = Append> + Unpin),
        is_first: bool,
        option: &RPCOption,
    ) -> Option<(Appended, bool)> {
        let mut rpc = requests.next().await?;
        while !is_first && rpc.entries.is_empty() {
            rpc = requests.next().await?;
        }
        if self.spares(&rpc) {
            return None; // openraft counts a heartbeat without a response as failed
        }
        let (previous, last) = (rpc.prev_log_id, last_of(&rpc));
        let response = self.append(rpc, option).await;
        let goes_on = response.as_ref().is_ok_and(AppendEntriesResponse::is_success);
        Some((response.map(|response| response.into_stream_result(previous, last)), goes_on))
    }

    /// Announces each commit that no other message has carried. If a notice is lost, a heartbeat makes up for it.
    async fn announce_commits(&self) -> Infallible {
        let Network { peers, group, lease, .. } = &self.network;
        let (node, mut applied) = (NodeId(self.to()), lease.applied());
        loop {
            let Delivered { stored, committed } = *self.delivered.lock();
            if let Some((vote, last)) = stored
                // A deposed leader may have applied the entries of its successor.
                && let own = self.applied().filter(|id| id.leader_id.term == vote.leader_id.term)
                && let leader_commit = own.min(Some(last))
                && leader_commit > committed
            {
                let notice = Append { vote, prev_log_id: Some(last), entries: Vec::new(), leader_commit };
                let message = peers.message((node, *group), MessageKind::Append, encode_body(&notice));
                if !peers.streams.notify(node, Method::Exchange, &message, NOTICE_DEADLINE) {
                    let _: Result<AppendEntriesResponse<TypeConfig>, _> =
                        Box::pin(self.exchange(MessageKind::Append, &notice, NOTICE_DEADLINE)).await;
                }
                self.delivered.lock().committed = leader_commit;
            }
            applied.changed().await.expect("the lease has the sender");
        }
    }

    /// Whether the member would accept the leadership.
    async fn takes_lead(&self, deadline: Duration) -> bool {
        self.exchange::<(), ()>(MessageKind::TakesLead, &(), deadline).await.is_ok()
    }

    /// Converts a failed call to openraft's error. After `Unreachable`, openraft backs off before it retries. After
    /// `NetworkError`, it retries at once.
    fn error(&self, action: RPCTypes, timeout: Duration, error: CallError) -> RPCError<TypeConfig> {
        match error {
            CallError::NoAddress => Unreachable::from_string(format!("no address of node {}", self.target)).into(),
            CallError::Status(status) if status.code() == Code::DeadlineExceeded => {
                Timeout { action, id: u64::from(self.network.peers.local.node.0), target: self.target, timeout }.into()
            }
            CallError::Status(status) => Unreachable::from_string(status).into(),
            CallError::Body(error) => NetworkError::new(&error).into(),
        }
    }

    /// Sends a snapshot in parts. Resumes where an earlier attempt ended.
    async fn send_snapshot(
        &self,
        vote: &Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Held(checkpoint) = snapshot.snapshot else {
            return Err(read_error(io::Error::other("a snapshot that is being received can't be sent")));
        };
        let meta = Bytes::from(SnapshotHead::new(vote, &snapshot.meta, &checkpoint.extent).encode());
        let failed = |error| StreamingError::from(self.error(RPCTypes::InstallSnapshot, PART_DEADLINE, error));
        // The first part has no rows. The member responds with the last key that it received in an earlier attempt, and
        // the transfer continues after that key.
        let (mut after, mut rows, mut size_target) = (Bytes::new(), Rows::default(), PART_SIZE_FIRST);
        loop {
            self.network.copies.sending(&checkpoint, self.target, &after);
            let part = StatePart {
                caller: self.network.peers.local.caller(),
                group: self.network.group.0,
                to: self.to(),
                meta: meta.clone(),
                checkpoint: checkpoint.id,
                after,
                crc32c: checksum(&rows.encoded, &rows.kept),
                kept: rows.kept,
                rows: rows.encoded,
                last: rows.last,
            };
            let (mut client, begun) = (raft_client(self.channel().map_err(failed)?), Instant::now());
            let reply = call(PART_DEADLINE, part, |request| async move { client.copy_state(request).await }).await;
            let reply = reply.map_err(|status| failed(CallError::Status(status)))?;
            if !reply.body.is_empty() {
                self.network.copies.sent(self.target);
                return decode_body(&reply.body).map_err(|error| failed(CallError::Body(error)));
            }
            size_target = match begun.elapsed() {
                took if took < PART_TIME_MIN => (size_target * 2).min(*PART_SIZES.end()),
                took if took > PART_TIME_MAX => (size_target / 2).max(*PART_SIZES.start()),
                _ => size_target,
            };
            after = reply.after;
            let digests =
                decode_rows(reply.digests).map_err(|error| StreamingError::from(NetworkError::new(&error)))?;
            let (view, id, behind) = (checkpoint.view.clone(), checkpoint.id, after.clone());
            let read =
                meridian_env::spawn_blocking(move || read_rows((&view, id), &behind, &digests, size_target)).await;
            // A snapshot that can't be read indicates corruption on this node.
            rows = read.map_err(|error| read_error(io_error(error)))?.map_err(|error| read_error(io_error(error)))?;
        }
    }
}

fn last_of(rpc: &Append) -> Option<LogId> {
    rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id)
}

fn read_error(error: io::Error) -> StreamingError<TypeConfig> {
    StorageError::from_io_error(openraft::ErrorSubject::Snapshot(None), openraft::ErrorVerb::Read, error).into()
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: Append,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.append(rpc, &option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let this = &*self;
        let responses = futures::stream::unfold(Some((requests, true, option)), move |state| async move {
            let (mut requests, is_first, option) = state?;
            let (response, goes_on) = tokio::select! {
                biased;
                next = this.append_next(&mut requests, is_first, &option) => next?,
                never = this.announce_commits() => match never {},
            };
            Some((response, goes_on.then_some((requests, false, option))))
        });
        Box::pin(std::future::ready(Ok(responses.boxed())))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let deadline = option.soft_ttl();
        let response = self.exchange(MessageKind::Vote, &rpc, deadline).await;
        response.map_err(|error| self.error(RPCTypes::Vote, deadline, error))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let deadline = option.soft_ttl();
        self.network.candidacy.begin(&rpc);
        let response = self.exchange(MessageKind::PreVote, &rpc, deadline).await;
        response.map_err(|error| self.error(RPCTypes::Vote, deadline, error))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(&vote, snapshot) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let deadline = option.soft_ttl();
        let response = self.exchange(MessageKind::TransferLeader, &request, deadline).await;
        response.map_err(|error| self.error(RPCTypes::TransferLeader, deadline, error))
    }
}
