//! Access to a state of a raft group from any node of its datacenter. That node may be the leader, another replica, or
//! a node without a replica.
//!
//! This module finds the leader, forwards requests to it, and provides linearizable reads: a read sees everything that
//! was acknowledged before the read began. The module does not retry a request whose outcome is unknown. The caller
//! retries it, using a request id (retry-under-request-id).
//!
//! Invariants: every call has a deadline. A forwarded request is sent to at most one node. A read uses only a read
//! index that was requested after the read arrived. Reads that wait together share one read index. A view is
//! returned only if the group still had the state after the view was taken (`one-group-per-partition`).

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use meridian_index::query::Effort;
use meridian_store::{GroupId, GroupView, Room};
use meridian_streams::Method;
use meridian_types::NodeId;
use meridian_wire::raft::{ForwardRequest, GroupRefusal, GroupRequest, QueryReply};
use meridian_wire::{call, raft_client};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::error::{ForwardError, ReadError};
use crate::group::Group;
use crate::group::members::GroupMembers;
use crate::group::network::Peers;

/// The deadline of one request to a leader. It is long enough for a busy node to respond, and shorter than a client's
/// timeout.
const READ_INDEX_DEADLINE: Duration = Duration::from_millis(1500);
/// The pause before the next search for a leader.
const LEADER_PAUSE: Duration = Duration::from_millis(40);

/// If the local replica has not served a read within this time, the read is also sent to the leader. This is repeated
/// at the same interval.
const FOLLOWER_WAIT: Duration = Duration::from_millis(500);
/// The first such wait, if the replica has not been current since another node had to serve a read.
const LAGGING_FOLLOWER_WAIT: Duration = Duration::from_millis(20);

/// Reaches one state. Cheap to clone.
#[derive(Clone)]
pub struct Route {
    inner: Arc<Inner>,
}

struct Inner {
    peers: Peers,
    state: GroupId,
    /// The replica on this node, if there is one.
    here: Option<Group>,
    /// Used to find the leader when this node has no replica, or its replica can't serve a read.
    search: Mutex<Search>,
    /// The number of reads that have arrived. Each read takes the next number. `confirmed` records up to which number
    /// the reads have obtained a read index.
    arrived: AtomicU64,
    confirmed: tokio::sync::Mutex<Confirmed>,
    /// The number of reads that other nodes have served, and that number when the local replica was last current.
    served_elsewhere: AtomicU64,
    caught_up: AtomicU64,
}

/// Where to search for the leader of a group.
struct Search {
    /// The node to try next. After a successful request, this is the node that responded as the leader.
    next: NodeId,
    /// The voters before and after the last change of members. A former voter may still be the leader.
    voters: BTreeSet<NodeId>,
}

/// The last read index. It is valid for the reads with numbers up to `through`, because these reads arrived before the
/// index was requested.
#[derive(Default)]
struct Confirmed {
    through: u64,
    index: u64,
}

/// The reply to a forwarded request, and the last log index that the replying node had applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forwarded {
    pub body: Bytes,
    pub index: u64,
}

/// Where a read is served. The state contains everything that was acknowledged before the read began.
pub enum ReadAt {
    Here(GroupView),
    /// Another node has confirmed that its state is current, and runs the query.
    There(SentQuery),
    /// Another node has run the query, and this is the encoded reply.
    Replied(Bytes),
}

/// A query whose reply is on its way.
pub struct SentQuery {
    node: NodeId,
    /// One task, which receives the reply even while nobody waits for it. Unread bytes would fill the flow-control
    /// window of the connection, and block all other requests to that node, including those of raft.
    receiving: JoinSet<Result<Vec<u8>, Status>>,
}

/// A query for the group's `Machine` on another node.
pub struct EncodedQuery {
    pub body: Bytes,
    pub effort: Effort,
}

/// Returns the encoded query. It is called only if the query has to be sent.
type Encode<'q> = &'q (dyn Fn() -> EncodedQuery + Sync);

impl SentQuery {
    fn new(node: NodeId, mut pieces: Box<Streaming<QueryReply>>) -> Self {
        let mut receiving = JoinSet::new();
        receiving.spawn(async move {
            let mut reply = Vec::new();
            while let Some(piece) = pieces.message().await? {
                reply.extend_from_slice(&piece.body);
            }
            Ok(reply)
        });
        Self { node, receiving }
    }

    /// The encoded reply of the group's `Machine`.
    ///
    /// # Errors
    /// `Unconfirmed` if the whole reply does not arrive within `deadline`.
    pub async fn reply(mut self, deadline: Duration) -> Result<Vec<u8>, ReadError> {
        let reply = match tokio::time::timeout(deadline, self.receiving.join_next()).await {
            Ok(Some(Ok(reply))) => reply,
            Ok(_) => Err(Status::cancelled("this node is stopping")),
            Err(_) => Err(Status::deadline_exceeded("no reply in time")),
        };
        reply.map_err(|status| ReadError::Unconfirmed {
            reason: format!("read the state at node {}: {}", self.node, status.message()),
        })
    }
}

impl Route {
    pub(crate) fn new(peers: Peers, state: GroupId, members: GroupMembers, here: Option<Group>) -> Self {
        let search = Mutex::new(Search { next: members.first(), voters: members.voters().clone() });
        let (arrived, confirmed, served_elsewhere, caught_up) = Default::default();
        Self { inner: Arc::new(Inner { peers, state, here, search, arrived, confirmed, served_elsewhere, caught_up }) }
    }

    /// Records that the members of the group are changing from `before` to `after`. The leader is searched for among
    /// the voters of both.
    pub fn change_members(&self, before: &GroupMembers, after: &GroupMembers) {
        self.inner.search.lock().voters = before.voters().union(after.voters()).copied().collect();
    }

    /// The replica on this node.
    pub fn here(&self) -> Option<&Group> {
        self.inner.here.as_ref()
    }

    /// Whether the state has left the replica of this route in a split. Reads then fail at once, and need a new route.
    pub fn is_outdated(&self) -> bool {
        self.here().is_some_and(|group| !group.has(self.inner.state))
    }

    /// The replica on this node, unless its disk is full. A replica with a full disk can't follow the leader, so reads
    /// then go to the leader.
    fn follower(&self) -> Option<&Group> {
        self.here().filter(|group| group.room() > Room::Nothing || self.is_serving())
    }

    /// Whether this node leads the group and may act on its state.
    pub fn is_serving(&self) -> bool {
        self.inner.here.as_ref().is_some_and(|group| group.leadership().borrow().serving) && !self.is_outdated()
    }

    /// The leader as far as this node knows. If this node has no replica, the result may be outdated.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.inner.here {
            Some(group) => group.leadership().borrow().leader,
            None => Some(self.inner.search.lock().next),
        }
    }

    /// The channel to another node's raft port.
    fn channel(&self, node: NodeId) -> Option<Channel> {
        self.inner.peers.streams.channel(node)
    }

    /// Chooses the node to try next after `node` has refused a request or not responded. If the refusal named a leader,
    /// `named` is that leader, and it is tried next. If `named` is 0, the next voter is tried.
    fn look_elsewhere(&self, node: NodeId, named: u32) {
        let mut search = self.inner.search.lock();
        if search.next != node {
            return;
        }
        let behind = (Bound::Excluded(node), Bound::Unbounded);
        let next = search.voters.range(behind).next().or_else(|| search.voters.first()).copied();
        search.next = match NodeId(named) {
            named if named != node && named != NodeId(0) => named,
            _ => next.expect("a group has a voter"),
        };
    }

    /// Sends `body` to the group's `ForwardHandler` on the leader. Stops waiting for the reply when this node learns of
    /// another leader.
    ///
    /// # Errors
    /// `NoLeader` if nothing was sent. `Unknown` if the request may have been received.
    pub async fn forward(&self, body: Bytes, deadline: Duration) -> Result<Forwarded, ForwardError> {
        let Some(node) = self.leader().filter(|node| *node != self.inner.peers.local.node) else {
            return Err(ForwardError::NoLeader);
        };
        let channel = self.channel(node).ok_or_else(|| {
            self.look_elsewhere(node, 0);
            ForwardError::NoLeader
        })?;
        let request =
            ForwardRequest { caller: self.inner.peers.local.caller(), group: self.inner.state.0, to: node.0, body };
        let ordinary = |request| async move { raft_client(channel).forward(request).await };
        let exchange = self.inner.peers.call((node, Method::Forward), request, deadline, ordinary);
        let response = tokio::select! {
            response = exchange => response,
            () = self.deposed(node) => Err(Status::aborted("another node leads now")),
        };
        match response {
            Ok(reply) => Ok(Forwarded { body: reply.body, index: reply.index }),
            Err(status) => {
                self.look_elsewhere(node, 0);
                Err(ForwardError::Unknown { node, reason: status.message().to_owned() })
            }
        }
    }

    /// Called after the `ForwardHandler` on another node has refused a request because that node can't act as the
    /// leader. `named` is the leader that the refusal named, if any.
    pub fn refused_by_leader(&self, named: Option<NodeId>) {
        if self.inner.here.is_none() {
            let called = self.inner.search.lock().next;
            self.look_elsewhere(called, named.map_or(0, |node| node.0));
        }
    }

    /// Returns when this node learns that `node` no longer leads. Never returns if this node has no replica.
    async fn deposed(&self, node: NodeId) {
        match &self.inner.here {
            Some(group) => {
                let mut leadership = group.leadership();
                let _ = leadership.wait_for(|now| now.leader != Some(node)).await;
            }
            None => std::future::pending().await,
        }
    }

    /// Returns once the local replica has applied `index`. Returns at once if this node has no replica, or if its
    /// replica can't follow the leader because the disk is full.
    ///
    /// # Errors
    /// `Unconfirmed` if the deadline expires, `Stopped` if the group has stopped.
    pub async fn applied(&self, index: u64, deadline: Duration) -> Result<(), ReadError> {
        let Some(group) = self.follower() else { return Ok(()) };
        let mut applied = group.applied();
        match tokio::time::timeout(deadline, applied.wait_for(|applied| *applied >= index || self.is_outdated())).await
        {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Unconfirmed { reason: format!("entry {index} has not arrived here") }),
        }
    }

    /// Returns this node's state, with everything that was acknowledged before the call. Retries across elections until
    /// `deadline`.
    ///
    /// # Errors
    /// The last error, if no attempt succeeded in time. `Unconfirmed` if this node has no replica that can follow.
    pub async fn read(&self, deadline: Duration) -> Result<GroupView, ReadError> {
        match self.read_at(deadline, None).await? {
            ReadAt::Here(view) => Ok(view),
            ReadAt::There(_) | ReadAt::Replied(_) => unreachable!("no query was sent"),
        }
    }

    /// Like `read`, but sends `query` to the leader if this node has no replica that can follow.
    ///
    /// # Errors
    /// The last error, if no attempt succeeded in time.
    pub async fn read_or_send(&self, deadline: Duration, query: Encode<'_>) -> Result<ReadAt, ReadError> {
        self.read_at(deadline, Some(query)).await
    }

    async fn read_at(&self, deadline: Duration, query: Option<Encode<'_>>) -> Result<ReadAt, ReadError> {
        let until = Instant::now() + deadline;
        loop {
            // The time limit also covers the wait behind the requests of other reads.
            let attempt = tokio::time::timeout_at(until, self.try_read(until, query)).await;
            let error = match attempt.unwrap_or(Err(ReadError::NoQuorum)) {
                _ if self.is_outdated() => return Err(ReadError::NotLeader { leader: None }),
                Ok(view) => return Ok(view),
                Err(ReadError::Stopped) => return Err(ReadError::Stopped),
                Err(error) => error,
            };
            if Instant::now() + LEADER_PAUSE >= until {
                return Err(error);
            }
            tokio::time::sleep(LEADER_PAUSE).await;
        }
    }

    /// Like `read_or_send`, but also falls back to the leader if the local replica does not serve the read in time. The
    /// fallback is needed when the local replica was removed from its group. The replica then gets no more entries, and
    /// this node learns of the removal only later.
    ///
    /// # Errors
    /// As `read`.
    pub async fn read_here_or_at_leader(&self, deadline: Duration, query: Encode<'_>) -> Result<ReadAt, ReadError> {
        let at_leader = async {
            let mut lags = self.lags();
            loop {
                // The node that has served the last read is tried first. It may be a follower with a lease.
                let repeats = std::mem::take(&mut lags);
                tokio::time::sleep(if repeats { LAGGING_FOLLOWER_WAIT } else { FOLLOWER_WAIT }).await;
                let Some(group) = self.follower().filter(|_| !self.is_serving()) else { continue };
                let leader = group.leadership().borrow().leader;
                if let Some(leader) = leader.filter(|_| !repeats) {
                    self.inner.search.lock().next = leader;
                }
                // A refusal names the leader for the next try. After a failure, the next voter is tried.
                for _ in 0..3 {
                    if let Ok(sent) = self.send(query()).await {
                        return sent;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            view = self.read_or_send(deadline, query) => view,
            view = at_leader => Ok(view),
        }
    }

    /// Like `read`, but returns `None` if it would have to wait.
    pub fn read_at_once(&self) -> Option<GroupView> {
        self.if_current(|group| group.view_of(self.inner.state))
    }

    /// Whether the local replica is known to have applied everything that was acknowledged before this call.
    pub fn is_current(&self) -> bool {
        self.if_current(|_| ()).is_some()
    }

    /// Whether another node has served a read, and the local replica is not known to have caught up since.
    pub fn lags(&self) -> bool {
        self.inner.caught_up.load(Ordering::Acquire) < self.inner.served_elsewhere.load(Ordering::Acquire)
    }

    /// Call this before a local read, and call the result if that read succeeds.
    fn catching_up(&self) -> impl Fn() {
        let (served, caught_up) = (self.inner.served_elsewhere.load(Ordering::Acquire), &self.inner.caught_up);
        move || {
            if caught_up.load(Ordering::Acquire) < served {
                caught_up.fetch_max(served, Ordering::AcqRel);
            }
        }
    }

    /// The only member of a group needs no lease: no other node can become the leader, or apply an entry first.
    fn if_current<V>(&self, view: impl FnOnce(&Group) -> V) -> Option<V> {
        let (group, caught_up) = (self.inner.here.as_ref()?, self.catching_up());
        let is_alone = || group.is_alone() && self.is_serving();
        let view = match is_alone() {
            // Check again, because the group may have stopped or gained a member while the view was taken.
            true => Some(view(group)).filter(|_| is_alone()),
            false => group.lease().read_at_once(|| view(group)),
        };
        view.filter(|_| !self.is_outdated()).inspect(|_| caught_up())
    }

    async fn try_read(&self, until: Instant, query: Option<Encode<'_>>) -> Result<ReadAt, ReadError> {
        if let Some(view) = self.read_at_once() {
            return Ok(ReadAt::Here(view));
        }
        if self.is_outdated() {
            return Err(ReadError::NotLeader { leader: None });
        }
        let Some(group) = self.follower() else {
            let unusable =
                || ReadError::Unconfirmed { reason: "this node has no replica that follows the leader".to_owned() };
            let query = query.ok_or_else(unusable)?();
            let known = self.here().and_then(|_| self.leader());
            if let Some(leader) = known.filter(|leader| *leader != self.inner.peers.local.node) {
                self.inner.search.lock().next = leader;
            }
            return self.send(query).await;
        };
        let caught_up = self.catching_up();
        if let Some(view) = group.lease().read(|| group.view_of(self.inner.state)).await {
            caught_up();
            return Ok(ReadAt::Here(view));
        }
        let index = self.shared_read_index(group).await?;
        self.applied(index, until.saturating_duration_since(Instant::now())).await?;
        caught_up();
        Ok(ReadAt::Here(group.view_of(self.inner.state)))
    }

    /// Obtains a read index. Only one request to the leader runs at a time. All reads that arrive meanwhile share the
    /// next request.
    async fn shared_read_index(&self, group: &Group) -> Result<u64, ReadError> {
        let ticket = self.inner.arrived.fetch_add(1, Ordering::AcqRel) + 1;
        let mut confirmed = self.inner.confirmed.lock().await;
        if confirmed.through >= ticket {
            return Ok(confirmed.index);
        }
        let through = self.inner.arrived.load(Ordering::Acquire);
        let index = if self.is_serving() {
            let index = tokio::time::timeout(READ_INDEX_DEADLINE, group.leader_read_index()).await;
            index.unwrap_or(Err(ReadError::NoQuorum))?
        } else {
            self.remote_read_index(group).await?
        };
        *confirmed = Confirmed { through, index };
        Ok(index)
    }

    async fn remote_read_index(&self, group: &Group) -> Result<u64, ReadError> {
        let leader = group.leadership().borrow().leader.filter(|node| *node != self.inner.peers.local.node);
        let node = leader.ok_or(ReadError::NotLeader { leader: None })?;
        let mut client = self.channel(node).map(raft_client).ok_or(ReadError::NotLeader { leader: None })?;
        let ordinary = |request| async move { client.read_index(request).await };
        let request = GroupRequest { caller: self.inner.peers.local.caller(), group: group.id().0, to: node.0 };
        let exchange = self.inner.peers.call((node, Method::ReadIndex), request, READ_INDEX_DEADLINE, ordinary);
        let response = tokio::select! {
            response = exchange => response,
            () = self.deposed(node) => return Err(ReadError::NotLeader { leader: None }),
        };
        let reply = response.map_err(|status| ReadError::Unconfirmed { reason: status.message().to_owned() })?;
        check(reply.refusal(), reply.leader)?;
        Ok(reply.index)
    }

    async fn send(&self, EncodedQuery { body, effort }: EncodedQuery) -> Result<ReadAt, ReadError> {
        let node = self.inner.search.lock().next;
        let channel = self.channel(node).ok_or_else(|| {
            self.look_elsewhere(node, 0);
            ReadError::NotLeader { leader: None }
        })?;
        let request =
            ForwardRequest { caller: self.inner.peers.local.caller(), group: self.inner.state.0, to: node.0, body };
        let failed = |status: Status| {
            self.look_elsewhere(node, 0);
            ReadError::Unconfirmed { reason: status.message().to_owned() }
        };
        let accepted = |reply: &QueryReply| {
            check(reply.refusal(), reply.leader).inspect_err(|_| self.look_elsewhere(node, reply.leader))?;
            self.inner.served_elsewhere.fetch_add(1, Ordering::AcqRel);
            Ok(())
        };
        if effort <= Effort::Range {
            let method = if effort == Effort::Lookup { Method::Lookup } else { Method::Scan };
            match self.inner.peers.streams.call_with(node, method, &request, READ_INDEX_DEADLINE).await {
                Some(Ok(reply)) => return accepted(&reply).map(|()| ReadAt::Replied(reply.body)),
                Some(Err(status)) if status.code() != Code::OutOfRange => return Err(failed(status)),
                // There is no stream, or the query is too large for it.
                Some(Err(_)) | None => {}
            }
        }
        let exchange = call(READ_INDEX_DEADLINE, request, |request| async move {
            let mut pieces = Box::new(raft_client(channel).query(request).await?.into_inner());
            let first = pieces.message().await?.ok_or_else(|| Status::data_loss("the reply is empty"))?;
            Ok(tonic::Response::new((first, pieces)))
        });
        let (reply, pieces) = Box::pin(exchange).await.map_err(failed)?;
        accepted(&reply).map(|()| ReadAt::There(SentQuery::new(node, pieces)))
    }
}

fn check(refusal: GroupRefusal, leader: u32) -> Result<(), ReadError> {
    match refusal {
        GroupRefusal::None => Ok(()),
        GroupRefusal::NotLeader => Err(ReadError::NotLeader { leader: (leader > 0).then_some(NodeId(leader)) }),
        GroupRefusal::NoQuorum => Err(ReadError::NoQuorum),
        // The group has stopped on that node: another one will lead.
        GroupRefusal::Stopped => Err(ReadError::NotLeader { leader: None }),
    }
}
