//! Replicates a volume inside one datacenter. All replicas append in the same order and are byte-identical. An append
//! is committed when all replicas have its bytes. Replicas are sealed (closed for appends) at an agreed length
//! (seal-keeps-acknowledged), and repaired by copying ranges.
//!
//! The module `protocol` makes the decisions and performs no I/O. The other modules are a thin shell around it: they
//! access the files through `meridian-volume`, and call other nodes at their bulk port (the port for volume data). A
//! `ReplicaDirectory` provides the locations of the replicas; it is implemented by the control group, the raft group
//! that manages the datacenter. Mirrors in other datacenters are maintained by the replication driver, not by this
//! crate. See docs/architecture.md and docs/formats/replica-calls.md.
//!
//! The numbered promises below are listed in docs/rules.md.
//!
//! Invariants:
//! - Appends are acknowledged in order, each when it is durable on every replica (promise 1, seal-keeps-acknowledged).
//! - Sealing increases the volume's *epoch*, a counter, and *fences* the replicas: they refuse appends of older epochs.
//!   A primary acknowledges no append after it has been fenced. Within an epoch, no offset is written with two
//!   different contents.
//! - A needle (one record of a volume) that fails its checksum is read from another replica and repaired, never served
//!   (promise 8).

mod call;
mod client;
mod copy_pace;
mod copying;
mod deleting;
mod directory;
mod ending;
mod error;
mod inbox;
mod inheriting;
mod known_writes;
mod peers;
mod primary_replica;
pub mod protocol;
mod reading;
mod repairing;
mod replicas;
mod routes;
mod secondary_replica;
mod segment_calls;

pub use call::PATH_PREFIX;
pub use client::{COMMITTED_HEADER, FetchedRange, PeerClient, buffered};
pub use deleting::KEYS_IN_CALL_MAX;
pub use directory::MirrorReader;
pub use directory::{FileHolders, NodeAddress, Placement, ReplicaDirectory, ReplicaTimings, Stage};
pub use error::{PeerError, Refusal, ReplicaError};
pub use inheriting::Agreement;
pub use known_writes::{OpenWrite, WriteFence};
pub use protocol::sealing::{Decision, Undecided};
pub use replicas::{Replicas, ReplicasConfig};
pub use routes::PeerHandler;
