//! Receives raft messages from the other members.
//!
//! Invariants: A message for another cluster, datacenter or node id is refused before it is decoded. So a node whose
//! disk was wiped, and which comes back under a new id, does not accept messages for its old id. A message for a group
//! that does not run here gets the reply NOT_FOUND, so that the sender backs off before it retries. Only the leader
//! executes proposals, and reads without a lease; a follower refuses them and names the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use meridian_boxed::boxed;
use meridian_index::Machine;
use meridian_index::kv::Step;
use meridian_store::{GroupId, GroupView};
use meridian_streams::{Handler, Method};
use meridian_types::NodeId;
use meridian_wire::PeerCertificates;
use meridian_wire::raft::raft_server::Raft as RaftRpc;
use meridian_wire::raft::{
    ForwardReply, ForwardRequest, GroupRefusal, GroupRequest, MessageKind, OpenReplicaReply, QueryReply, RaftMessage,
    RaftReply, ReadIndexReply, ReadViewReply, ReadViewRequest, Row, RowRange, StatePart, StateReply,
};
use openraft::Snapshot;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use prost::Message;
use serde::Serialize;
use tonic::{Request, Response, Status};

use crate::error::ReadError;
use crate::group::confirm;
use crate::group::member_changes::committed_members;
use crate::group::network::{decode_body, encode_body};
use crate::host::RaftHost;
use crate::host::splits::Owner;
use crate::lease::HeardLeader;
use crate::lease::state::Renewal;
use crate::storage::copies::Taken;
use crate::storage::record::{APPLIED_ROW, EXTENT_ROW, VOTE_ROW, decode_extent};
use crate::storage::snapshot::{SnapshotData, SnapshotError, SnapshotHead};
use crate::storage::states::StatesView;
use crate::storage::types::{Raft, TypeConfig};

/// A scan that takes longer is refused on the stream, where the caller can't tell it from a failure of this node.
const SCAN_MAX: Duration = Duration::from_millis(500);
/// The maximum number of rows in one reply.
const ROWS_MAX: u32 = 512;
/// The size of the pieces in which the reply to a query is sent, in bytes.
const PIECE_SIZE: usize = 1 << 20;
/// The target size of the rows in one reply, in bytes. The row that crosses the limit is sent whole.
const ROWS_SIZE_TARGET: usize = 1 << 20;

/// Serves a host's groups to the other nodes.
pub struct RaftService {
    host: Arc<RaftHost>,
}

impl RaftService {
    pub(crate) fn new(host: Arc<RaftHost>) -> Self {
        Self { host }
    }

    #[allow(clippy::result_large_err)] // tonic's own error type
    fn group(&self, group: u32) -> Result<Raft, Status> {
        self.host.raft(GroupId(group)).ok_or_else(|| Status::not_found(format!("group {group} does not run here")))
    }

    /// A replica that has left the group and rejoined must catch up before it votes. When the replica left, it deleted
    /// entries that it had acknowledged. If it voted before catching up, it could elect a leader that does not have
    /// these entries.
    #[allow(clippy::result_large_err)] // tonic's own error type
    fn check_votes(&self, group: u32) -> Result<(), Status> {
        self.group(group)?;
        let votes = self.host.may_vote(GroupId(group));
        votes.then_some(()).ok_or_else(|| Status::failed_precondition("this replica has not caught up with the group"))
    }

    #[allow(clippy::result_large_err)] // tonic's own error type
    fn check_takes_leads(&self) -> Result<(), Status> {
        let takes = self.host.takes_leads();
        takes.then_some(()).ok_or_else(|| Status::failed_precondition("this node can't stamp writes, so it can't lead"))
    }

    async fn serve_message(&self, from: NodeId, message: RaftMessage) -> Result<RaftReply, Status> {
        let raft = || self.group(message.group);
        let body = &message.body;
        match MessageKind::try_from(message.kind).unwrap_or(MessageKind::Unspecified) {
            MessageKind::Append => {
                let (group, raft) = (GroupId(message.group), raft()?);
                let append: AppendEntriesRequest<TypeConfig> = decode_body(body).map_err(malformed)?;
                if let Some(lease) = self.host.lease(group) {
                    lease.hear(HeardLeader { node: from, term: append.vote.leader_id.term });
                    if let Some(committed) = append.leader_commit {
                        lease.update(|state, _| state.released_elsewhere(committed.index));
                    }
                }
                let response = raft.append_entries(append).await.map_err(stopped)?;
                if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                    self.host.heard(group);
                }
                Ok(reply(&response))
            }
            MessageKind::RenewLeases => {
                let renewals: Vec<(u32, Renewal)> = decode_body(body).map_err(malformed)?;
                let promise = |(group, renewal)| {
                    self.host.lease(GroupId(group))?.update(|state, now| state.promise(renewal, now))
                };
                Ok(reply(&renewals.into_iter().map(promise).collect::<Vec<_>>()))
            }
            MessageKind::ResignLeases => {
                for (group, session) in decode_body::<Vec<(u32, u64)>>(body).map_err(malformed)? {
                    if let Some(lease) = self.host.lease(GroupId(group)) {
                        lease.update(|state, _| state.resigned(from, session));
                    }
                }
                Ok(reply(&()))
            }
            MessageKind::Vote => {
                self.check_votes(message.group)?;
                let response = raft()?.vote(decode_body(body).map_err(malformed)?).await;
                Ok(reply(&response.map_err(stopped)?))
            }
            MessageKind::PreVote => {
                self.check_votes(message.group)?;
                let request: VoteRequest<TypeConfig> = decode_body(body).map_err(malformed)?;
                let mut response = raft()?.pre_vote(request.clone()).await.map_err(stopped)?;
                let own = self.host.candidacy(GroupId(message.group));
                response.vote_granted &= !own.is_some_and(|own| own.outranks(&request));
                Ok(reply(&response))
            }
            MessageKind::TransferLeader => {
                self.check_takes_leads()?;
                let response = raft()?.handle_transfer_leader(decode_body(body).map_err(malformed)?).await;
                Ok(reply(&response.map_err(stopped)?))
            }
            MessageKind::TakesLead => raft().and_then(|_| self.check_takes_leads()).map(|()| reply(&())),
            MessageKind::HoldLog => {
                if let Some(copies) = self.host.copies(GroupId(message.group)) {
                    copies.hold(decode_body(body).map_err(malformed)?);
                }
                Ok(reply(&()))
            }
            MessageKind::Members => match committed_members(&raft()?).await {
                Some(members) => Ok(reply(&members)),
                None => Err(Status::failed_precondition("this node does not lead the group, or members are changing")),
            },
            MessageKind::Voters => {
                let down: BTreeSet<NodeId> = decode_body(body).map_err(malformed)?;
                Ok(reply(&Box::pin(self.host.report_voters(GroupId(message.group), &down)).await))
            }
            MessageKind::Unspecified => Err(malformed(format!("raft message of kind {}", message.kind))),
        }
    }

    async fn serve_read_index(&self, request: GroupRequest) -> Result<ReadIndexReply, Status> {
        if let Some(index) = self.host.lease(GroupId(request.group)).and_then(|lease| lease.read_index()) {
            return Ok(ReadIndexReply { index, ..ReadIndexReply::default() });
        }
        Ok(match confirm(&self.group(request.group)?).await {
            Ok(index) => ReadIndexReply { index, ..ReadIndexReply::default() },
            Err(error) => {
                let (refusal, leader) = refusal_of(&error);
                ReadIndexReply { refusal, leader, index: 0 }
            }
        })
    }

    async fn serve_forwarded(&self, request: ForwardRequest) -> Result<ForwardReply, Status> {
        let state = GroupId(request.group);
        let handler = self.host.handler(state).ok_or_else(|| not_here(state))?;
        let body = handler.handle(request.body).await.map_err(malformed)?;
        // The index is published before the reply to a proposal, so it covers all effects of the request. openraft's
        // metrics can't be used, because they are updated later.
        let index = self.host.owner(state).map_or(0, |owner| owner.owned.changed(state));
        Ok(ForwardReply { body, index })
    }

    /// The machine of a state and a linearizable view for it, or else the refusal.
    async fn current(&self, state: GroupId) -> Result<Result<(Arc<dyn Machine>, GroupView), QueryReply>, Status> {
        let Owner { raft, lease, machines, owned } = self.host.owner(state).ok_or_else(|| not_here(state))?;
        let view = || self.host.store().view(state);
        self.host.store().check().map_err(stopped)?;
        let view = match lease.read(view).await {
            Some(view) => Ok(view),
            None => crate::group::linearizable(&raft).await.map(|()| view()),
        };
        // one-group-per-partition: a split may have been applied meanwhile.
        let view = view.and_then(|view| owned.has(state).then_some(view).ok_or(ReadError::NotLeader { leader: None }));
        Ok(view.map(|view| (machines.of(state), view)).map_err(|error| {
            let (refusal, leader) = refusal_of(&error);
            QueryReply { refusal, leader, body: Bytes::new() }
        }))
    }

    async fn serve_query(&self, request: ForwardRequest, scans: bool) -> Result<QueryReply, Status> {
        let (machine, view) = match self.current(GroupId(request.group)).await? {
            Ok(current) => current,
            Err(refusal) => return Ok(refusal),
        };
        let query = move || machine.query(&view, &request.body);
        let body = if scans {
            let scanned = tokio::time::timeout(SCAN_MAX, meridian_env::spawn_blocking(query)).await;
            scanned.map_err(|_| Status::out_of_range("the scan takes too long for the stream"))?.map_err(stopped)?
        } else {
            query()
        };
        Ok(QueryReply { body, ..QueryReply::default() })
    }
}

/// Serves the calls that arrive over the host's streams, which have checked the caller already.
pub(super) fn serve_streams(host: &Arc<RaftHost>) {
    handle(host, Method::Exchange, |service, from, message| async move { service.serve_message(from, message).await });
    handle(host, Method::ReadIndex, |service, _, request| async move { service.serve_read_index(request).await });
    handle(host, Method::Forward, |service, _, request| async move { service.serve_forwarded(request).await });
    handle(host, Method::Lookup, |service, _, request| async move { service.serve_query(request, false).await });
    handle(host, Method::Scan, |service, _, request| async move { service.serve_query(request, true).await });
}

fn handle<M, R, F>(host: &Arc<RaftHost>, method: Method, serve: fn(RaftService, NodeId, M) -> F)
where
    M: Message + Default + 'static,
    R: Message,
    F: Future<Output = Result<R, Status>> + Send + 'static,
{
    let weak = Arc::downgrade(host);
    let handler: Handler = Arc::new(move |from, body| {
        let host = weak.upgrade();
        Box::pin(async move {
            let service = RaftService::new(host.ok_or_else(|| stopped("the node has stopped"))?);
            Ok(serve(service, from, M::decode(body).map_err(malformed)?).await?.encode_to_vec().into())
        })
    });
    host.streams().handle(method, handler);
}

fn reply<T: Serialize>(message: &T) -> RaftReply {
    RaftReply { body: encode_body(message) }
}

fn not_here(state: GroupId) -> Status {
    Status::not_found(format!("no group with state {state} runs here"))
}

fn malformed(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

fn refused(error: SnapshotError) -> Status {
    match error {
        SnapshotError::Store(error) => stopped(error),
        SnapshotError::Deposed => Status::failed_precondition(error.to_string()),
        other => Status::data_loss(other.to_string()),
    }
}

#[boxed]
impl RaftRpc for RaftService {
    async fn exchange(&self, request: Request<RaftMessage>) -> Result<Response<RaftReply>, Status> {
        let (shown, message) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.host.check(&shown, message.caller.as_ref(), message.to)?;
        self.serve_message(peer.node, message).await.map(Response::new)
    }

    async fn copy_state(&self, request: Request<StatePart>) -> Result<Response<StateReply>, Status> {
        let (shown, part) = (PeerCertificates::of(&request), request.into_inner());
        self.host.check(&shown, part.caller.as_ref(), part.to)?;
        let (group, raft) = (GroupId(part.group), self.group(part.group)?);
        let copies = self.host.copies(group).ok_or_else(|| Status::not_found("the group has stopped"))?;
        let (vote, meta, sent) = SnapshotHead::decode(&part.meta).map_err(malformed)?.into_parts();
        let owner = self.host.owner(group).ok_or_else(|| not_here(group))?;
        let states = owner.owned.states();
        if let Some(split) = sent.split.filter(|_| sent.states < states)
            && self.host.applies_split_first(group, &owner, vote, split).await
        {
            return Err(Status::unavailable("this replica applies a split first"));
        }
        let (store, term) = (self.host.store().clone(), vote.leader_id.term);
        let taken =
            meridian_env::spawn_blocking(move || copies.take(&store, (group, states.min(sent.states)), (&part, term)))
                .await;
        let installation = match taken.map_err(stopped)?.map_err(refused)? {
            Taken::Part { after, digests } => {
                return Ok(Response::new(StateReply { after, digests, body: Bytes::new() }));
            }
            Taken::Whole(installation) => installation,
        };
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(installation, sent) };
        let response = raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(Response::new(StateReply { body: encode_body(&response), ..StateReply::default() }))
    }

    async fn read_index(&self, request: Request<GroupRequest>) -> Result<Response<ReadIndexReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.host.check(&shown, request.caller.as_ref(), request.to)?;
        self.serve_read_index(request).await.map(Response::new)
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.host.check(&shown, request.caller.as_ref(), request.to)?;
        self.serve_forwarded(request).await.map(Response::new)
    }

    type QueryStream = BoxStream<'static, Result<QueryReply, Status>>;

    async fn query(&self, request: Request<ForwardRequest>) -> Result<Response<Self::QueryStream>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.host.check(&shown, request.caller.as_ref(), request.to)?;
        let (machine, view) = match self.current(GroupId(request.group)).await? {
            Ok(current) => current,
            Err(refusal) => return Ok(Response::new(stream::iter([Ok(refusal)]).boxed())),
        };
        // Use a blocking thread, because a scan takes milliseconds, or longer if it waits for the disk.
        let reply = meridian_env::spawn_blocking(move || machine.query(&view, &request.body));
        let pieces = stream::once(reply).flat_map(|reply| {
            stream::iter(match reply {
                Ok(body) => {
                    let piece = |piece| QueryReply { body: body.slice_ref(piece), ..QueryReply::default() };
                    body.chunks(PIECE_SIZE).map(piece).map(Ok).collect()
                }
                Err(error) => vec![Err(stopped(error))],
            })
        });
        Ok(Response::new(stream::iter([Ok(QueryReply::default())]).chain(pieces).boxed()))
    }

    async fn open_replica(&self, request: Request<GroupRequest>) -> Result<Response<OpenReplicaReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.host.check(&shown, request.caller.as_ref(), request.to)?;
        let group = GroupId(request.group);
        self.group(group.0)?;
        let states = self.host.owner(group).ok_or_else(|| not_here(group))?.owned.states();
        // Otherwise two nodes could copy a damaged row from each other for ever.
        if group.states(states).any(|state| self.host.store().has_damaged_row(state)) {
            return Err(Status::unavailable("its replica has a damaged row too"));
        }
        let view = StatesView::new(self.host.store(), group, states);
        let [applied, vote, extent] = [APPLIED_ROW, VOTE_ROW, EXTENT_ROW]
            .map(|row| view.first().log_row(row).map(Option::unwrap_or_default).map_err(stopped));
        let (applied, vote, extent) = (applied?, vote?, extent?);
        // The number is lowered before the batch of a split is written.
        if decode_extent(&extent).map_err(stopped)?.states > states {
            return Err(Status::unavailable("the group is splitting"));
        }
        Ok(Response::new(OpenReplicaReply { view: self.host.views.hold(peer.node, view), applied, vote, extent }))
    }

    async fn read_view(&self, request: Request<ReadViewRequest>) -> Result<Response<ReadViewReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.host.check(&shown, request.caller.as_ref(), request.to)?;
        let (reader, id) = (peer.node, request.view);
        let mut reply = ReadViewReply::default();
        if let Some(range) = request.range {
            let view =
                self.host.views.get(reader, id).ok_or_else(|| Status::not_found("the view has been released"))?;
            // Use a blocking thread, because a scan takes milliseconds, or longer if it waits for the disk.
            let rows = meridian_env::spawn_blocking(move || read_rows(&view, range)).await;
            reply = rows.map_err(stopped)?.map_err(stopped)?;
        }
        if request.close {
            self.host.views.close(reader, id);
        }
        Ok(Response::new(reply))
    }
}

fn refusal_of(error: &ReadError) -> (i32, u32) {
    match error {
        ReadError::NotLeader { leader } => (GroupRefusal::NotLeader.into(), leader.map_or(0, |NodeId(node)| node)),
        ReadError::NoQuorum | ReadError::Unconfirmed { .. } => (GroupRefusal::NoQuorum.into(), 0),
        ReadError::Stopped => (GroupRefusal::Stopped.into(), 0),
    }
}

fn read_rows(view: &StatesView, range: RowRange) -> Result<ReadViewReply, meridian_index::kv::KvError> {
    let RowRange { start, end, rows_max } = range;
    let rows_max = rows_max.clamp(1, ROWS_MAX) as usize;
    let (mut rows, mut size, mut more) = (Vec::new(), 0, false);
    let mut visit = |key: &[u8], value: &[u8]| {
        if key >= &end[..] {
            return Step::Stop;
        }
        if rows.len() == rows_max || size >= ROWS_SIZE_TARGET {
            more = true;
            return Step::Stop;
        }
        size += key.len() + value.len();
        rows.push(Row { key: key.to_vec().into(), value: value.to_vec().into() });
        Step::Next
    };
    view.scan_from(&start, &mut visit)?;
    Ok(ReadViewReply { rows, more })
}
