//! What the operator sees of a worker.

use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

/// Why a step failed. The operator sees its text.
pub type WorkError = Box<dyn std::error::Error + Send + Sync>;

/// After this many consecutive failures, a worker needs the operator's attention.
const FAILURES_TOLERATED: u64 = 3;

/// One line of the list of workers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WorkerReport {
    pub name: String,
    pub state: WorkerState,
    /// The progress, in the worker's own words.
    pub status: Option<String>,
    /// The failures since the worker started.
    pub failures: u64,
    /// The failures since the last success.
    pub consecutive_failures: u64,
    /// The last error. It stays after a success.
    pub last_error: Option<String>,
    pub last_error_age_ms: Option<u64>,
}

impl WorkerReport {
    /// Whether the last three or more attempts have all failed.
    pub fn keeps_failing(&self) -> bool {
        self.consecutive_failures >= FAILURES_TOLERATED
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WorkerState {
    /// In a step. A worker that has its own loop is busy unless it is retrying.
    #[default]
    Busy,
    /// Waiting for work, or for its next turn.
    Idle,
    /// The last attempt failed.
    Retrying,
}

/// Through this handle, a worker that has its own loop reports how it fares. It logs nothing. The default handle
/// belongs to no list.
#[derive(Debug, Clone, Default)]
pub struct Health(Arc<Mutex<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    report: WorkerReport,
    failed_at: Option<Instant>,
}

impl Health {
    pub(crate) fn new(name: String) -> Self {
        Self(Arc::new(Mutex::new(Recorded { report: WorkerReport { name, ..Default::default() }, failed_at: None })))
    }

    /// Ends a series of failures.
    pub fn succeeded(&self) {
        let report = &mut self.0.lock().report;
        (report.state, report.consecutive_failures) = (WorkerState::Busy, 0);
    }

    /// Counts a failure, and keeps its text as the last error.
    pub fn failed(&self, error: impl Display) {
        let error = error.to_string();
        let Recorded { report, failed_at } = &mut *self.0.lock();
        report.failures += 1;
        report.consecutive_failures += 1;
        (report.state, report.last_error, *failed_at) = (WorkerState::Retrying, Some(error), Some(Instant::now()));
    }

    /// Calls `succeeded` or `failed`.
    pub fn note<T>(&self, outcome: &Result<T, impl Display>) {
        match outcome {
            Ok(_) => self.succeeded(),
            Err(error) => self.failed(error),
        }
    }

    /// Describes the progress in a few words.
    pub fn set_status(&self, status: impl Into<String>) {
        self.0.lock().report.status = Some(status.into());
    }

    pub(crate) fn set_state(&self, state: WorkerState) {
        self.0.lock().report.state = state;
    }

    /// Records the outcome of a step. Only the first failure of a series is a warning, because a worker retries often.
    pub(crate) fn record<T>(&self, outcome: Result<T, WorkError>) -> Option<T> {
        match &outcome {
            Ok(_) => self.succeeded(),
            Err(error) => {
                self.failed(error);
                let WorkerReport { name: worker, consecutive_failures, .. } = self.report();
                match consecutive_failures {
                    1 => tracing::warn!(worker, %error, "a worker failed and will try again"),
                    _ => tracing::debug!(worker, %error, consecutive_failures, "a worker failed again"),
                }
            }
        }
        outcome.ok()
    }

    pub(crate) fn report(&self) -> WorkerReport {
        let recorded = self.0.lock();
        let last_error_age_ms = recorded.failed_at.map(|at| at.elapsed().as_millis() as u64);
        WorkerReport { last_error_age_ms, ..recorded.report.clone() }
    }
}
