//! Sends raft messages to the other members of a group, over the `Raft` service of `meridian_wire`.
//!
//! A message is a version byte followed by openraft's own type, encoded with postcard. Messages are never stored. All
//! members of a group run the same protocol version, which `meridian_wire` checks first.
//!
//! Invariants: every call has a deadline. A failed call is reported as an error, never as a granted vote or an
//! acknowledgement.

use std::future::Future;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_store::GroupId;
use meridian_types::NodeId;
use meridian_wire::raft::{MessageKind, RaftMessage, StatePart};
use meridian_wire::{LocalNode, call, raft_client};
use openraft::alias::SnapshotOf;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2, StorageError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::group::member_changes::Members;
use crate::storage::copies::Copies;
use crate::storage::record::io_error;
use crate::storage::snapshot::{Rows, SnapshotData, SnapshotHead, checksum, read_rows};
use crate::storage::types::{TypeConfig, Vote};

const BODY_VERSION: u8 = 1;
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

/// Channels to the other nodes of the datacenter.
pub trait PeerChannels: Send + Sync + 'static {
    /// The channel to `node`, or `None` while its address is unknown. Called for each message: keep it cheap.
    fn channel(&self, node: NodeId) -> Option<Channel>;
}

pub(crate) fn encode_body<T: Serialize>(message: &T) -> Bytes {
    postcard::to_extend(message, vec![BODY_VERSION]).expect("raft messages serialise into memory").into()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("raft message of version {0:?}")]
    Version(Option<u8>),
    #[error("raft message does not decode: {0}")]
    Postcard(#[from] postcard::Error),
}

pub(crate) fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, BodyError> {
    match body.split_first() {
        Some((&BODY_VERSION, message)) => Ok(postcard::from_bytes(message)?),
        other => Err(BodyError::Version(other.map(|(version, _)| *version))),
    }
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
    pub local: LocalNode,
    pub group: GroupId,
    pub channels: Arc<dyn PeerChannels>,
    pub copies: Arc<Copies>,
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

    /// The members of the group, if `node` leads it.
    pub async fn members(&self, node: NodeId, deadline: Duration) -> Option<CommittedMembers> {
        self.to(node).exchange::<(), _>(MessageKind::Members, &(), deadline).await.ok()
    }

    fn to(&self, node: NodeId) -> Connection {
        Connection { network: self.clone(), target: u64::from(node.0) }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _node: &()) -> Connection {
        Connection { network: self.clone(), target }
    }
}

/// Sends messages to one other member. Despite its name, it holds no connection. The channel is looked up for each
/// message, because the address of a peer may change.
pub(crate) struct Connection {
    network: Network,
    target: u64,
}

/// Why a call failed. It is converted later to the error type that openraft expects for that call.
enum CallError {
    NoAddress,
    Status(Status),
    Body(BodyError),
}

impl Connection {
    fn to(&self) -> u32 {
        u32::try_from(self.target).expect("raft ids are node ids, which have 32 bits")
    }

    fn channel(&self) -> Result<Channel, CallError> {
        self.network.channels.channel(NodeId(self.to())).ok_or(CallError::NoAddress)
    }

    async fn exchange<M: Serialize, R: DeserializeOwned>(
        &self,
        kind: MessageKind,
        message: &M,
        deadline: Duration,
    ) -> Result<R, CallError> {
        let mut client = raft_client(self.channel()?);
        let message = RaftMessage {
            caller: self.network.local.caller(),
            group: self.network.group.0,
            kind: kind.into(),
            to: self.to(),
            body: encode_body(message),
        };
        let reply = call(deadline, message, |request| async move { client.exchange(request).await });
        let reply = reply.await.map_err(CallError::Status)?;
        decode_body(&reply.body).map_err(CallError::Body)
    }

    /// Whether the member would accept the leadership. A member that runs an older release does not know this request
    /// and responds with `InvalidArgument`. That counts as acceptance.
    async fn takes_lead(&self, deadline: Duration) -> bool {
        match self.exchange::<(), ()>(MessageKind::TakesLead, &(), deadline).await {
            Ok(()) => true,
            Err(CallError::Status(status)) => status.code() == Code::InvalidArgument,
            Err(CallError::NoAddress | CallError::Body(_)) => false,
        }
    }

    /// Converts a failed call to openraft's error. After `Unreachable`, openraft backs off before it retries. After
    /// `NetworkError`, it retries at once.
    fn error(&self, action: RPCTypes, timeout: Duration, error: CallError) -> RPCError<TypeConfig> {
        match error {
            CallError::NoAddress => Unreachable::from_string(format!("no address of node {}", self.target)).into(),
            CallError::Status(status) if status.code() == Code::DeadlineExceeded => {
                Timeout { action, id: u64::from(self.network.local.node.0), target: self.target, timeout }.into()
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
        let meta = Bytes::from(SnapshotHead::new(vote, &snapshot.meta).encode());
        let failed = |error| StreamingError::from(self.error(RPCTypes::InstallSnapshot, PART_DEADLINE, error));
        // The first part has no rows. The member responds with the last key that it received in an earlier attempt, and
        // the transfer continues after that key.
        let (mut after, mut rows, mut size_target) = (Bytes::new(), Rows::default(), PART_SIZE_FIRST);
        loop {
            self.network.copies.sending(&checkpoint, self.target, &after);
            let part = StatePart {
                caller: self.network.local.caller(),
                group: self.network.group.0,
                to: self.to(),
                meta: meta.clone(),
                checkpoint: checkpoint.id,
                after,
                crc32c: checksum(&rows.encoded),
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
            let (view, behind) = (checkpoint.view.clone(), after.clone());
            let read = meridian_env::spawn_blocking(move || read_rows(&view, &behind, size_target)).await;
            // A snapshot that can't be read indicates corruption on this node.
            rows = read.map_err(|error| read_error(io_error(error)))?.map_err(|error| read_error(io_error(error)))?;
        }
    }
}

fn read_error(error: io::Error) -> StreamingError<TypeConfig> {
    StorageError::from_io_error(openraft::ErrorSubject::Snapshot(None), openraft::ErrorVerb::Read, error).into()
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let bytes = rpc.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => command.0.len() as u64,
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        });
        let on_link = Duration::from_millis(bytes.sum::<u64>() / LINK_BYTES_PER_MS_MIN);
        let deadline = if rpc.entries.is_empty() { option.soft_ttl() } else { APPEND_DEADLINE + on_link };
        let response = self.exchange(MessageKind::Append, &rpc, deadline).await;
        response.map_err(|error| self.error(RPCTypes::AppendEntries, deadline, error))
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
