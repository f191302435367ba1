//! The errors of this crate. They show a caller whether a proposal may still take effect, and which node is the leader.

use meridian_store::{GroupId, StoreError};
use meridian_types::NodeId;
use serde::{Deserialize, Serialize};

/// Why a raft group, or the host that runs this node's groups, does not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    #[error("this node ({node}) is not a member of group {group}")]
    NotAMember { group: GroupId, node: NodeId },
    #[error("group {group} is already running")]
    Running { group: GroupId },
    #[error("group {group} can't start here before this node has applied the split that founds it")]
    NotSplit { group: GroupId },
    #[error("raft configuration: {reason}")]
    Config { reason: String },
    #[error("start group {group}: {reason}")]
    Start { group: GroupId, reason: String },
    #[error("restore group {group}: {reason}")]
    Salvage { group: GroupId, reason: String },
    #[error("host is shut down")]
    Stopped,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Why a proposal did not return the state machine's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. The command was not proposed, and will never take effect.
    #[error("this node does not lead; leader: {leader:?}")]
    NotLeader { leader: Option<NodeId> },
    /// The command was not proposed, because the group's queue of proposals is full.
    #[error("too many proposals are waiting")]
    Busy,
    /// The command may be in the log and may still commit. Retry it only with the same request id
    /// (retry-under-request-id).
    #[error("outcome of the proposal is unknown")]
    Unknown,
    /// The command was not proposed, because the group has stopped on this node.
    #[error("group is stopped")]
    Stopped,
}

/// Why this node can't serve a linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this node does not lead; leader: {leader:?}")]
    NotLeader { leader: Option<NodeId> },
    #[error("no quorum confirms that this node leads")]
    NoQuorum,
    /// The leader did not reply, or the read timed out while it waited for this node to apply log entries.
    #[error("the read was not confirmed in time: {reason}")]
    Unconfirmed { reason: String },
    #[error("group is stopped")]
    Stopped,
}

/// Why a forwarded request got no reply from the group's leader.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The request was not sent, because no leader of the group is known.
    #[error("no leader of the group is known")]
    NoLeader,
    /// The request may have been received, and may still be executed (retry-under-request-id).
    #[error("node {node} did not reply: {reason}")]
    Unknown { node: NodeId, reason: String },
}
