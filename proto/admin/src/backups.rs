//! Backups of buckets in remote stores.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Where a bucket is backed up to, as `REMOTE/BUCKET/PREFIX`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackupDestinations {
    pub backups: Vec<String>,
    /// The destinations that the bucket's replication configuration may name.
    pub allowed: Vec<String>,
}

/// One step of the restore of a backup.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRestoreRequest {
    /// `REMOTE[/BUCKET[/PREFIX]]`, as `to` of the backup.
    pub from: String,
    /// The bucket that was backed up, if `from` names only a remote. The default is the bucket that is filled.
    pub of: Option<String>,
    /// `next` of the previous step.
    pub after: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct BackupKeyPage {
    pub keys: Vec<BackupKey>,
    /// Set if more keys may follow. A key that fails again meanwhile may be listed twice.
    pub next: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackupKey {
    pub key: String,
    pub to: String,
    /// `missed`, `failed`, `skipped` or `escaped`.
    pub state: String,
    pub reason: String,
}

/// What was done with one page. Field names are part of the interface.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RestoredPage {
    pub restored: u64,
    pub restored_bytes: u64,
    /// Keys that the bucket has already. They are left alone.
    pub existing: u64,
    /// Objects that no backup has written. They are left out.
    pub foreign: u64,
    /// Each is a key and a reason.
    pub failures: Vec<String>,
    /// Set if more may follow.
    pub next: Option<String>,
}

impl RestoredPage {
    pub fn add(&mut self, other: Self) {
        self.restored += other.restored;
        self.restored_bytes += other.restored_bytes;
        self.existing += other.existing;
        self.foreign += other.foreign;
        self.failures.extend(other.failures);
    }
}

/// A new or changed backup. Field names are part of the interface.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRequest {
    /// `REMOTE[/BUCKET[/PREFIX]]`.
    pub to: String,
    /// Only keys that begin with this.
    pub prefix: String,
    /// Whether the deletes of keys are passed on. Expiries and the deletes of versions never are.
    pub deletes: bool,
    /// Whether to replace older remote objects that no backup of this bucket has written.
    pub overwrites: bool,
}

/// The state of one backup. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackupStatus {
    pub bucket: String,
    /// Only keys that begin with this are backed up.
    pub prefix: String,
    /// `REMOTE/BUCKET/PREFIX`.
    pub to: String,
    /// Whether deletes are forwarded.
    pub deletes: bool,
    /// The datacenter that runs it.
    pub datacenter: String,
    /// `following`, `comparing`, `importing`, `failing`, or `unknown`. In the last case the counts mean nothing.
    pub state: String,
    /// The remote has all changes that are older than this, except for skipped keys. Missing if no such time is known.
    pub lag_ms: Option<u64>,
    /// The keys that are waiting or have failed, and the size of their objects.
    pub backlog_keys: u64,
    pub backlog_bytes: u64,
    pub failed: u64,
    pub skipped: u64,
    /// Keys that are stored under an escaped name.
    pub escaped: u64,
    /// Keys that have expired before they were copied.
    pub missed: u64,
    pub problem: Option<String>,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct BackupQuery {
    /// `REMOTE[/BUCKET[/PREFIX]]`.
    pub to: String,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct BackupKeysQuery {
    /// `next` of the previous page.
    pub after: Option<String>,
}
