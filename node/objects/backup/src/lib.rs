//! Keeps copies of buckets in remote stores, as plain objects (docs/design/backups.md).
//!
//! ```text
//!   logs of all datacenters, comparisons ─▶ listed keys (rows of the partition) ─▶ `transfer` ─▶ remote
//! ```
//!
//! `meridian_index::BackupScope` decides which keys are listed, and `backup_format` what the remote gets. The leader
//! of each partition runs one `follower` for each backup; `worker` starts and stops them.
//!
//! Invariant: a key stays listed until the remote has confirmed it (cursor-follows-upload).

mod follower;
mod transfer;
mod worker;

pub use worker::start;
