//! The `Worker` trait, and the loop that drives a worker.

use std::time::Duration;

use meridian_env::Backoff;
use tokio_util::sync::CancellationToken;

use crate::report::{Health, WorkError, WorkerState};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5)).with_jitter();

/// Background work that is done in steps. The first step begins at once, unless there is a `first_pause`.
pub trait Worker: Send + 'static {
    /// The name in the operator's list, for example `proposer of partition 3`.
    fn name(&self) -> String;

    /// The pause before the first step. Like `Next::After`, it ends early if `wait_for_work` completes.
    fn first_pause(&self) -> Option<Duration> {
        None
    }

    /// Does one piece of work. After an error, the supervisor pauses as `backoff` says and calls `step` again.
    fn step(&mut self) -> impl Future<Output = Result<Next, WorkError>> + Send;

    /// Completes when there is new work. The future may be dropped at any time.
    fn wait_for_work(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// The progress of the work, in a few words. It is read after each step.
    fn status(&self) -> Option<String> {
        None
    }

    /// The pauses after consecutive failures. The default grows from 100 ms to 5 s.
    fn backoff(&self) -> Backoff {
        BACKOFF
    }

    /// Whether a running step is dropped when the worker is stopped. If not, the step completes first.
    fn is_interruptible(&self) -> bool {
        true
    }
}

/// When the next step begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// At once.
    Now,
    /// After this time, or earlier if `wait_for_work` completes.
    After(Duration),
    /// When `wait_for_work` completes.
    Idle,
    /// Never: the worker ends.
    Done,
}

/// Runs the steps of `worker` until it is done, or until `stop` is cancelled between two steps.
pub(crate) async fn drive(mut worker: impl Worker, health: Health, stop: CancellationToken) {
    let mut backoff = worker.backoff();
    if let Some(pause) = worker.first_pause() {
        health.set_state(WorkerState::Idle);
        stop.run_until_cancelled(tokio::time::timeout(pause, worker.wait_for_work())).await;
    }
    while !stop.is_cancelled() {
        health.set_state(WorkerState::Busy);
        let outcome = worker.step().await;
        if let Some(status) = worker.status() {
            health.set_status(status);
        }
        let Some(next) = health.record(outcome) else {
            stop.run_until_cancelled(backoff.pause()).await;
            continue;
        };
        backoff.reset();
        match next {
            // A step that never has to wait must not keep other tasks from running.
            Next::Now => tokio::task::coop::consume_budget().await,
            Next::After(pause) => {
                health.set_state(WorkerState::Idle);
                stop.run_until_cancelled(tokio::time::timeout(pause, worker.wait_for_work())).await;
            }
            Next::Idle => {
                health.set_state(WorkerState::Idle);
                stop.run_until_cancelled(worker.wait_for_work()).await;
            }
            Next::Done => return,
        }
    }
}

/// A job that is repeated with a fixed pause, whether or not it fails.
pub(crate) struct Periodic<Job> {
    pub name: String,
    pub interval: Duration,
    pub waits_first: bool,
    pub job: Job,
}

impl<Job, Run> Worker for Periodic<Job>
where
    Job: FnMut() -> Run + Send + 'static,
    Run: Future<Output = Result<(), WorkError>> + Send,
{
    fn name(&self) -> String {
        self.name.clone()
    }

    fn first_pause(&self) -> Option<Duration> {
        self.waits_first.then_some(self.interval)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        (self.job)().await?;
        Ok(Next::After(self.interval))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.interval, self.interval)
    }
}
