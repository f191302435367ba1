//! The errors of this crate. They show a caller whether a proposal may still take effect, and which node is the leader.

use meridian_store::{GroupId, StoreError};
use meridian_types::NodeId;
use serde::{Deserialize, Serialize};

/// Why a host or a group does not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    #[error("members of group {group} do not name this node {node}")]
    NotAMember { group: GroupId, node: NodeId },
    #[error("group {group} runs already")]
    Running { group: GroupId },
    #[error("raft configuration: {reason}")]
    Config { reason: String },
    #[error("start group {group}: {reason}")]
    Start { group: GroupId, reason: String },
    #[error("host is shut down")]
    Stopped,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Why a proposal has no reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposeError {
    /// Not proposed, and never will be.
    #[error("this node does not lead; leader: {leader:?}")]
    NotLeader { leader: Option<NodeId> },
    /// Not proposed: too many proposals of the group wait.
    #[error("too many proposals wait")]
    Busy,
    /// The entry may be in the log and may still commit: retry only under its request id (retry-under-request-id).
    #[error("outcome of the proposal is unknown")]
    Unknown,
    /// Not proposed: the group is stopped here.
    #[error("group is stopped")]
    Stopped,
}

/// Why a read can't be linearizable here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this node does not lead; leader: {leader:?}")]
    NotLeader { leader: Option<NodeId> },
    #[error("no quorum confirms that this node leads")]
    NoQuorum,
    /// The leader did not reply, or the command was not applied here in time.
    #[error("the read is not confirmed in time: {reason}")]
    Unconfirmed { reason: String },
    #[error("group is stopped")]
    Stopped,
}

/// Why a forwarded request got no reply from the group's leader.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// Not sent: no leader of the group is known.
    #[error("no leader of the group is known")]
    NoLeader,
    /// It may have been received, and may still be executed (retry-under-request-id).
    #[error("node {node} did not reply: {reason}")]
    Unknown { node: NodeId, reason: String },
}
