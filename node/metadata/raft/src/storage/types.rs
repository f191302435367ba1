//! openraft's types as this crate uses them.
//!
//! By default, openraft allows several leaders in one term. This crate configures standard raft, with at most one
//! leader per term. The term of an applied entry therefore identifies the leader that wrote the entry
//! (stamps-only-rise). Members carry no address: `PeerChannels` knows the addresses.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use openraft::alias::{LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use openraft::raft::responder::Responder;
use openraft::vote::leader_id_std::CommittedLeaderId;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::storage::state::StateMachine;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Command;
    type R = AppliedResponse;
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Payload = EntryPayload<Command, u64, ()>;
    type Entry = openraft::Entry<CommittedLeaderId<u64>, Self::Payload>;
    #[allow(deprecated)] // the replacement would need a direct dependency on another crate
    type AsyncRuntime = openraft::impls::TokioRuntime;
    type Responder<T>
        = Reply<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
pub(crate) type Entry = <TypeConfig as RaftTypeConfig>::Entry;
pub(crate) type LogId = LogIdOf<TypeConfig>;
pub(crate) type Vote = VoteOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, ()>;
pub(crate) type StoredMembership = StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<TypeConfig>;

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(term), index }
}

/// The content of a log entry. The variants are never reordered: postcard writes their position.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Commands for state machines, each with the id of its state.
    Apply(Vec<(u32, Bytes)>),
    /// The states from this id on become a new group.
    Split(u32),
}

impl Command {
    /// The size of its commands, in bytes.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Apply(commands) => commands.iter().map(|(_, command)| command.len()).sum(),
            Self::Split(_) => 0,
        }
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Apply(_) => write!(f, "Apply({} bytes)", self.size()),
            Self::Split(at) => write!(f, "Split({at})"),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AppliedResponse {
    /// The response to each command. `None` if its state has left the group in a split, so that it had no effect.
    pub responses: Vec<Option<Bytes>>,
    /// The entry's share of the time for applying its batch.
    pub took: Duration,
}

impl fmt::Debug for AppliedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AppliedResponse({} responses)", self.responses.len())
    }
}

/// Passes the outcome of a proposal to the caller, if the caller is still waiting.
pub(crate) struct Reply<T>(oneshot::Sender<T>);

impl<T> Reply<T> {
    pub(crate) fn channel() -> (Self, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for Reply<T> {
    fn on_complete(self, result: T) {
        let _ = self.0.send(result); // the caller may have stopped waiting
    }
}
