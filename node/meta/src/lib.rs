//! Runs the partitions of the object index, and the catalog, as raft groups on this node.
//!
//! This crate stamps mutations in order, proposes them, serves reads at a raft read index, applies the batches of other
//! datacenters, and closes timestamps. Other crates interpret the mutations (`meridian-index`), store object data
//! (`meridian-volume`), and connect to other datacenters (`meridian-replication`).
//!
//! Invariants: each partition has a single task that stamps and proposes mutations, so the log is in stamp order.
//! Nothing is stamped before this node serves as leader (stamps-only-rise). A proposal whose outcome is unknown is
//! retried only with the same request id (retry-under-request-id).

mod closing;
mod copying;
mod error;
mod meta;
mod proposer;
mod replicas;
mod slot;

pub use error::MetaError;
pub use meridian_raft::{GroupMembers, JoiningReplica, MemberChange, ReadView};
pub use meta::{Meta, MetaConfig};
