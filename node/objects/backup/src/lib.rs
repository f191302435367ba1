//! Keeps copies of buckets in remote stores, as plain objects (docs/design/backups.md).
//!
//! ```text
//!   logs of all datacenters, comparisons ─▶ listed keys (rows of the partition) ─▶ `transfer` ─▶ remote
//! ```
//!
//! `meridian_index::BackupScope` decides which keys are listed, `decision` what happens to each, and `format`
//! what the remote gets. The leader of each partition runs one `follower` for each backup; `worker` starts and
//! stops them. `expiries` serves the lifecycle worker, and `restore` copies a backup back.
//!
//! Invariant: a key stays listed until the remote has confirmed it (cursor-follows-upload).

mod decision;
mod destination;
mod expiries;
mod follower;
pub mod format;
mod listed_keys;
mod restore;
mod settings;
mod transfer;
mod watched;
mod worker;

pub use expiries::ExpiryCheck;
pub use listed_keys::backup_keys;
pub use restore::restore_page;
pub use settings::drives::Drive;
pub use settings::{
    Backup, BackupUses, Destination, acknowledge_misses, add_backup, allow_backup, allowed_destinations, backups,
    destination, remove_backup, set_backup_rules, verify_backups,
};
pub use watched::watched_remotes;
pub use worker::{BackupJobs, start};
