//! The past of a bucket: window, snapshots, differences and restores.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WindowRequest {
    /// `None` removes the window. The earlier window stays in force for its own length.
    pub window_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRequest {
    pub name: String,
    pub locked_until_unix_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotLockRequest {
    /// Nobody can delete the snapshot before this time, or move the time back.
    pub locked_until_unix_ms: u64,
}

/// The history of a bucket. Times are in milliseconds since the Unix epoch. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BucketHistory {
    /// Its name. For a deleted bucket, `NAME~ID`.
    pub bucket: String,
    /// The configured window.
    pub window_ms: Option<u64>,
    /// Longer windows that were replaced, and are still in force.
    pub ending_windows: Vec<EndingWindow>,
    /// The earliest time that can be read. `None` if there is no history.
    pub since_unix_ms: Option<u64>,
    pub schedule: Option<SnapshotSchedule>,
    /// The oldest first.
    pub holds: Vec<HoldInfo>,
    /// `None` until it is measured, and if nothing is held.
    pub space: Option<HistorySpace>,
    /// Deleted buckets of the same name and owner that still have a history, as `NAME~ID`.
    pub earlier: Vec<String>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
pub struct EndingWindow {
    pub window_ms: u64,
    pub until_unix_ms: u64,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotSchedule {
    /// Whole seconds, at least five.
    pub every_ms: u64,
    /// 1 to 500.
    pub keep: u32,
    /// Locks each snapshot for `keep` intervals.
    #[serde(default)]
    pub lock: bool,
}

/// A snapshot, or the hold of a fork or of a running restore.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct HoldInfo {
    /// `snapshot`, `fork` or `restore`.
    pub kind: String,
    /// The name of the snapshot or of the fork.
    pub name: Option<String>,
    pub time_unix_ms: u64,
    /// Where it was made.
    pub datacenter: String,
    /// The datacenters whose writes it includes only up to an earlier time.
    pub behind: BTreeMap<String, u64>,
    /// It omits writes that were visible when it was made.
    pub incomplete: bool,
    /// It may include writes that were lost with its datacenter, so reads fail.
    pub lost_writes: bool,
    pub locked_until_unix_ms: Option<u64>,
    /// What deleting only this hold would free. `None` until it is measured.
    pub frees_bytes: Option<u64>,
}

/// Bytes of replaced and deleted objects, without their copies.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
pub struct HistorySpace {
    pub total_bytes: u64,
    pub window_bytes: u64,
    pub measured_unix_ms: u64,
}

/// The changes of a bucket in one step of time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
pub struct ActivityStep {
    pub from_unix_ms: u64,
    pub writes: u64,
    pub deletes: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = BucketRestoreRequest)]
pub struct RestoreRequest {
    /// The name of a snapshot, or a time.
    pub to: String,
    /// Only keys that begin with this.
    #[serde(default)]
    pub prefix: String,
    /// Accept a snapshot that omits writes.
    #[serde(default)]
    pub allow_incomplete: bool,
    /// Take no snapshot of the present.
    #[serde(default)]
    pub no_snapshot: bool,
    /// If the same request was done within a day and is not acknowledged, report it instead of restoring again.
    #[serde(default)]
    pub resume: bool,
    /// For a deleted bucket, the name of the new one. The default is its own name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub into: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DiffPage {
    pub keys: Vec<DiffEntry>,
    /// The value of `after` for the next page. A page may be empty although it has one.
    pub next: Option<String>,
    /// One of the moments is a snapshot that omits writes.
    pub is_incomplete: bool,
    /// The locks that a restore would put on the objects, in words.
    pub locks: Option<String>,
}

/// A key with its object at each moment. If the ETags are equal, other properties differ, such as the tags.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DiffEntry {
    pub key: String,
    pub from: Option<DiffObject>,
    pub to: Option<DiffObject>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DiffObject {
    pub size_bytes: u64,
    pub etag: String,
    pub modified_unix_ms: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RestoreReport {
    /// Only this datacenter knows the restore.
    pub datacenter: String,
    pub to: String,
    pub prefix: String,
    /// The snapshot of the state before the restore.
    pub undo: Option<String>,
    pub state: RestoreState,
    pub started_unix_ms: u64,
    /// Another datacenter was behind at the start. Its newest writes are not reverted.
    pub omits_writes: bool,
    /// The keys that differ. When the restore is done, the next four numbers add up to it.
    pub total: u64,
    pub restored: u64,
    pub deleted: u64,
    /// Keys that were changed after the start, and are left alone.
    pub kept: u64,
    pub failed: u64,
    pub copied_bytes: u64,
    /// The estimated time until the end, in milliseconds.
    pub left_ms: Option<u64>,
    /// At most 20.
    pub kept_keys: Vec<String>,
    /// At most 20. The node's log has all.
    pub failures: Vec<RestoreFailure>,
    /// Why the restore waits or has stopped.
    pub problem: Option<String>,
    /// It fills a new bucket with the objects of a deleted one.
    pub is_of_deleted: bool,
    /// In the response to its start: the locks that the restored objects get, in words.
    pub locks: Option<String>,
}

impl RestoreReport {
    pub fn is_running(&self) -> bool {
        matches!(self.state, RestoreState::Counting | RestoreState::Writing | RestoreState::Ending)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RestoreFailure {
    pub key: String,
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RestoreState {
    Counting,
    Writing,
    Ending,
    Done,
    /// It keeps its holds until it is started again or cancelled.
    Failed,
    Cancelled,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct ActivityQuery {
    /// The start of the first step, in milliseconds since the Unix epoch.
    pub from_unix_ms: u64,
    /// The length of a step.
    pub step_ms: u64,
    /// The number of steps, at most 1,000.
    pub steps: u32,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct DiffQuery {
    /// The name of a snapshot, or a time.
    pub from: String,
    /// Like `from`. Default: the present.
    pub to: Option<String>,
    /// Only keys that begin with this.
    pub prefix: Option<String>,
    /// `next` of the previous page.
    pub after: Option<String>,
}
