//! Runs many raft groups on one store. The crate uses openraft, and implements the log, the state machine and the
//! network layer that openraft needs.
//!
//! A node runs one [`RaftHost`]. Its groups are the control group (which manages the datacenter), the catalog (buckets
//! and users), and the groups of the partitions. Each is a [`Group`] that accepts opaque commands and applies them to
//! its states, each through a `Machine`. A group with several states can split in two. A [`Route`] reaches a state
//! from any node of the datacenter, whether that node is the leader, another replica, or has no replica.
//!
//! openraft stays inside this crate: none of its types is public, so that upgrading or
//! replacing openraft changes only this crate. Timestamping, batching and retrying proposals is left to the callers.
//! The on-disk format is in docs/formats/raft-log.md.
//!
//! Invariants: a proposal gets a reply only after its entry is durable on a quorum and applied on this node. If a
//! group's store or state machine fails, the group stops on this node and acknowledges nothing more. openraft's
//! `allow_log_reversion` stays off, so it is an error if a follower's log has lost entries that the follower
//! acknowledged (rollback-detected).

mod error;
mod forward;
mod group;
mod host;
mod lease;
mod route;
mod salvage;
mod storage;

pub use error::{ForwardError, ProposeError, RaftError, ReadError};
pub use forward::{ForwardHandler, decode_forwarded, encode_forwarded};
pub use group::leadership::Leadership;
pub use group::member_changes::{JoiningReplica, MemberChange};
pub use group::members::GroupMembers;
pub use group::{Group, ProposalReceiver};
pub use host::service::RaftService;
pub use host::voters::LedGroup;
pub use host::{HostConfig, RaftHost};
pub use meridian_streams::PeerChannels;
pub use route::{EncodedQuery, Forwarded, ReadAt, Route, SentQuery};
pub use salvage::{SalvageSources, salvage_replica};
pub use storage::extent::Machines;
pub use storage::stopped_replica::StoppedReplica;
pub use storage::types::AppliedResponse;
