//! What operators see of a restore. Field names are part of the interface.

use meridian_index::{RestoreJob, RestorePhase};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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

impl RestoreReport {
    pub(super) fn new(job: RestoreJob, datacenter: String, now_ms: u64) -> Self {
        let state = match job.phase {
            RestorePhase::Counting => RestoreState::Counting,
            RestorePhase::Writing => RestoreState::Writing,
            RestorePhase::Failed => RestoreState::Failed,
            RestorePhase::Ending => RestoreState::Ending,
            RestorePhase::Ended if job.is_cancelled => RestoreState::Cancelled,
            RestorePhase::Ended => RestoreState::Done,
        };
        let progress = job.progress;
        let done = progress.restored + progress.deleted + progress.kept + progress.failed;
        let spent_ms = now_ms.saturating_sub(progress.writing_since_ms);
        let left_ms = spent_ms.saturating_mul(progress.total.saturating_sub(done)).checked_div(done);
        let failures = progress.failures.into_iter();
        Self {
            datacenter,
            to: job.to,
            prefix: job.prefix,
            undo: job.undo,
            state,
            started_unix_ms: job.started.unix_ms(),
            omits_writes: job.omits_writes,
            total: progress.total,
            restored: progress.restored,
            deleted: progress.deleted,
            kept: progress.kept,
            failed: progress.failed,
            copied_bytes: progress.copied_bytes,
            left_ms: left_ms.filter(|_| state == RestoreState::Writing),
            kept_keys: progress.kept_keys.iter().map(|key| key.as_str().to_owned()).collect(),
            failures: failures.map(|(key, reason)| RestoreFailure { key: key.as_str().to_owned(), reason }).collect(),
            problem: progress.problem,
            is_of_deleted: job.source.is_some(),
            locks: None,
        }
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state, RestoreState::Counting | RestoreState::Writing | RestoreState::Ending)
    }
}
