//! The public interface of one raft group on this node.
//!
//! Invariants: proposals enter the log in the order of the `propose` calls. A successful reply means that the entry is
//! committed and applied here. An outcome that is not known is reported as `Unknown`, never as a refusal
//! (retry-under-request-id).

pub(crate) mod candidacy;
pub(crate) mod leadership;
pub(crate) mod member_changes;
pub(crate) mod members;
pub(crate) mod network;
pub(crate) mod preferred_leader;
pub(crate) mod trim;

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use meridian_store::{GroupId, GroupView, Room, Store};
use meridian_types::NodeId;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError as OpenraftError};
use openraft::raft::ClientWriteResult;
use tokio::sync::{oneshot, watch};

use crate::error::{ProposeError, ReadError};
use crate::group::leadership::Leadership;
use crate::group::member_changes::{MemberChange, MemberPlan};
use crate::group::members::GroupMembers;
use crate::lease::Lease;
use crate::storage::copies::Copies;
use crate::storage::extent::Owned;
use crate::storage::types::{AppliedResponse, Command, Raft, Reply, TypeConfig};

/// One raft group on this node. Cheap to clone. A `Group` keeps the store open, so drop the `Group` when the host,
/// which runs all groups of this node, shuts down.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub id: GroupId,
    pub raft: Raft,
    pub store: Store,
    pub leadership: watch::Receiver<Leadership>,
    pub applied: watch::Receiver<u64>,
    pub members: Arc<MemberPlan>,
    pub copies: Arc<Copies>,
    pub lease: Arc<Lease>,
    pub owned: Arc<Owned>,
}

impl Group {
    pub(crate) fn new(inner: Inner) -> Self {
        Self { inner: Arc::new(inner) }
    }

    /// The states that the group has now, as far as this replica knows.
    pub fn states(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.inner.id.states(self.inner.owned.states())
    }

    /// Once this is false, it stays false.
    pub fn has(&self, state: GroupId) -> bool {
        self.inner.owned.has(state)
    }

    /// The index of the last applied entry that may have changed a state. It also grows across a split.
    pub fn changed(&self, state: GroupId) -> u64 {
        self.inner.owned.changed(state)
    }

    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// Like `propose_all`, for one command to the first state, which never leaves the group.
    pub fn propose(&self, command: Bytes) -> impl Future<Output = Result<Bytes, ProposeError>> + use<> {
        let applied = self.propose_all(vec![(self.inner.id, command)]);
        applied.map(|applied| applied?.responses.pop().flatten().ok_or(ProposeError::Unknown))
    }

    /// Proposes one entry with commands for the group's states, without blocking. The order of calls is the order in
    /// the log.
    pub fn propose_all(&self, commands: Vec<(GroupId, Bytes)>) -> ProposalReceiver {
        let (reply, receiver) = Reply::channel();
        let commands = commands.into_iter().map(|(state, command)| (state.0, command)).collect();
        let send = self.inner.raft.client_write_ff(Command::Apply(commands), Some(reply));
        // The queue accepts the proposal at once or is full, so the future never waits. Without `unconstrained`, a task
        // that has used up its tokio scheduling budget would get `Pending`, which would look like a full queue.
        let state = match tokio::task::coop::unconstrained(send).now_or_never() {
            Some(Ok(())) => State::Waiting(receiver),
            Some(Err(_)) => State::Refused(ProposeError::Stopped),
            None if self.is_running() => State::Refused(ProposeError::Busy),
            None => State::Refused(ProposeError::Stopped),
        };
        ProposalReceiver { state }
    }

    fn is_running(&self) -> bool {
        self.inner.raft.metrics().borrow_watched().running_state.is_ok()
    }

    /// Returns once everything that was committed before this call is visible in `view()`.
    ///
    /// # Errors
    /// `NotLeader`, which names the leader if it is known. `NoQuorum` if no quorum confirms the leadership within the
    /// maximum election timeout.
    pub async fn read_index(&self) -> Result<(), ReadError> {
        linearizable(&self.inner.raft).await
    }

    /// Confirms that this node leads, and returns a read index. Every entry that was committed before this call is at
    /// or below that index. A replica may serve the read once it has applied the log up to that index.
    ///
    /// # Errors
    /// As `read_index`.
    pub async fn leader_read_index(&self) -> Result<u64, ReadError> {
        confirm(&self.inner.raft).await
    }

    /// Returns the error message if this node's disk has failed (failed-sync-is-final). The node then accepts no
    /// proposal, and its state must not be read.
    pub fn disk_failure(&self) -> Option<String> {
        self.inner.store.check().err().map(|error| error.to_string())
    }

    /// Which kinds of writes still fit on this node's disk.
    pub fn room(&self) -> Room {
        self.inner.store.room()
    }

    /// The first state, as it is applied now. Reading it is linearizable only after `read_index`.
    pub fn view(&self) -> GroupView {
        self.view_of(self.inner.id)
    }

    /// Like `view`. If the state has left the group, the view has the rows of the new group on this node.
    pub fn view_of(&self, state: GroupId) -> GroupView {
        self.inner.store.view(state)
    }

    /// Sets the target members. Whenever this node is the leader, it changes the group to these members: new nodes join
    /// as learners, and vote once they have caught up. Returns at once. Repeating the call with the same members has no
    /// effect. Every replica must be given the same target members, so that the next leader can continue an unfinished
    /// change.
    pub fn change_members(&self, members: GroupMembers) {
        self.inner.members.set(members);
    }

    /// The voters in this replica's log: one set, two during a change, and none before it has joined.
    pub fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        member_changes::voter_sets(&self.inner.raft)
    }

    /// The change of members that is in progress, if this node leads the group.
    pub fn member_change(&self) -> Option<MemberChange> {
        let Inner { id, raft, members, copies, store, owned, .. } = &*self.inner;
        member_changes::progress((*id, owned.states()), raft, members, copies, store)
    }

    /// Whether this is the only node that has data of the group. The result is valid only while this node leads the
    /// group.
    pub(crate) fn is_alone(&self) -> bool {
        self.inner.members.is_alone()
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.inner.lease
    }

    /// Compacts this key range of a state, which frees the disk space of removed rows. Blocks on the disk.
    pub fn compact(&self, state: GroupId, start: &[u8], end: &[u8]) {
        self.inner.store.compact(state, start, end);
    }

    /// Watches the leadership. A value is available at once. After the group has stopped there is no leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// The index of the last applied log entry; 0 before the first.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.clone()
    }
}

/// Waits until everything that was committed before the call is applied here.
pub(crate) async fn linearizable(raft: &Raft) -> Result<(), ReadError> {
    raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map(drop).map_err(read_error)
}

/// Confirms leadership with a quorum, and returns a log index. A read that arrives now may be served once the log is
/// applied up to that index.
pub(crate) async fn confirm(raft: &Raft) -> Result<u64, ReadError> {
    let linearizer = raft.get_read_linearizer(ReadPolicy::ReadIndex).await.map_err(read_error)?;
    Ok(linearizer.read_log_id().log_id().index)
}

fn read_error(error: OpenraftError<TypeConfig, LinearizableReadError<TypeConfig>>) -> ReadError {
    match error {
        OpenraftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
            ReadError::NotLeader { leader: leader(&forward) }
        }
        OpenraftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => ReadError::NoQuorum,
        OpenraftError::Fatal(_) => ReadError::Stopped,
    }
}

fn leader(forward: &ForwardToLeader<TypeConfig>) -> Option<NodeId> {
    forward.leader_id.and_then(|id| u32::try_from(id).ok()).map(NodeId)
}

enum State {
    Waiting(oneshot::Receiver<ClientWriteResult<TypeConfig>>),
    Refused(ProposeError),
}

/// A future for the outcome of a proposal. It yields the state machines' responses once the entry is committed and
/// applied on this node. Dropping the future does not cancel the proposal.
pub struct ProposalReceiver {
    state: State,
}

impl Future for ProposalReceiver {
    type Output = Result<AppliedResponse, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let receiver = match &mut self.state {
            State::Waiting(receiver) => receiver,
            State::Refused(error) => return Poll::Ready(Err(error.clone())),
        };
        Poll::Ready(match ready!(Pin::new(receiver).poll(context)) {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader { leader: leader(&forward) })
            }
            // The outcome is unknown in two cases. A new leader may have overwritten the entry in this node's log, but
            // the entry can still commit if another node has it. Or the group stopped before it replied.
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        })
    }
}
