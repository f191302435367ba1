//! This crate provides all access to the clock, entropy, the disk, threads and sockets, so that tests and the
//! simulation can replace them (module `simulation`).
//!
//! This crate makes no decisions about data: `ClockGuard` decides which stamps (the timestamps of changes) may be
//! issued, and the code that owns a file defines the file's contents.
//!
//! Invariants: a disk whose sync failed accepts nothing more (failed-sync-is-final); no stamp is issued above the upper
//! bound that the clock has stored on disk (stamps-below-durable-bound).

#![allow(clippy::disallowed_methods, reason = "this crate is where the others reach the machine")]

mod backoff;
mod bound;
mod cache;
mod clock;
pub mod disk;
mod disk_room;
pub mod entropy;
mod executor;
mod follower;
mod free_space;
mod hybrid;
pub mod net;
mod random;
pub mod simulation;
mod stop_point;

pub use backoff::Backoff;
pub use bound::BoundError;
pub use cache::Cache;
pub use clock::{Clock, ManualClock, SystemClock};
pub use disk::{DiskError, DiskFile, Drives, FileSystem, OnDemandFileSystem, RealFileSystem};
pub use disk_room::{BALLAST_BYTES, DiskRoom, Room};
pub use executor::{Thread, block_in_place, side_by_side, spawn, spawn_blocking};
pub use follower::{Follower, Ticket};
pub use free_space::{free_bytes, says_no_space, size_bytes};
pub use hybrid::HybridClock;
pub use meridian_replicator::{ClockConfig, ClockError, DateDoubt};
pub use random::Random;
pub use simulation::local_disk;
pub use stop_point::stop_point;
