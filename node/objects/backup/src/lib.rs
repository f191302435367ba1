//! Keeps copies of buckets in remote stores, as plain objects (docs/design/backups.md).
//!
//! ```text
//!   logs of all datacenters, comparisons ─▶ listed keys (rows of the partition) ─▶ `transfer` ─▶ remote
//! ```
//!
//! `meridian_index::BackupScope` decides which keys are listed, `decision` what happens to each, and `backup_format`
//! what the remote gets. The leader of each partition runs one `follower` for each backup; `worker` starts and
//! stops them. `expiries` serves the lifecycle worker, and `restore` copies a backup back.
//!
//! Invariant: a key stays listed until the remote has confirmed it (cursor-follows-upload).

mod decision;
mod destination;
mod expiries;
mod follower;
mod restore;
mod transfer;
mod worker;

pub use expiries::ExpiryCheck;
pub use restore::{RestoredPage, restore_page};
pub use worker::start;
