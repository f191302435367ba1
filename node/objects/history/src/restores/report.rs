//! What operators see of a restore. Field names are part of the interface.

use meridian_admin_api::{RestoreFailure, RestoreReport, RestoreState};
use meridian_index::{RestoreJob, RestorePhase};

pub(super) fn report_of(job: RestoreJob, datacenter: String, now_ms: u64) -> RestoreReport {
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
    RestoreReport {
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
