//! Runs the partitions of the object index on this node, in raft groups that they share. It also runs the catalog, the
//! partition that holds buckets and users.
//!
//! This crate gives each mutation (change) a stamp, which consists of a timestamp and the datacenter's id, and proposes
//! the mutation to raft. It serves reads at a raft read index, and applies batches of log entries from other
//! datacenters. It also closes timestamps: it commits the promise that every later mutation gets a greater timestamp.
//! Other crates interpret the mutations (`meridian-index`), store object data (`meridian-volume`), and connect to other
//! datacenters (`meridian-replication`).
//!
//! Invariants: each group has a single task that stamps and proposes mutations, so the log is in stamp order.
//! Nothing is stamped before this node serves as leader (stamps-only-rise). A proposal whose outcome is unknown is
//! retried only with the same request id (retry-under-request-id).

mod bodies;
mod closing;
mod copying;
mod error;
mod level;
mod meta;
mod proposer;
mod reading;
mod replicas;
mod slot;

pub use bodies::{BodyStore, SentBody, SettleNeedle};
pub use error::MetaError;
pub use meridian_raft::{GroupMembers, JoiningReplica, MemberChange};
pub use meta::{Meta, MetaConfig};
pub use reading::Reading;
pub use replicas::GroupLoad;
