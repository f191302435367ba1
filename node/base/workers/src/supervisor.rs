//! Starts, lists and stops workers.
//!
//! Workers form a tree of groups, so that the parts of a node can stop one after the other, and so that the workers of
//! one peer or one partition can stop together. All groups of a tree share one list and one panic handler.

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io, thread};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::panics::{contain_blocking_panics, contain_panics};
use crate::report::{Health, WorkError, WorkerReport};
use crate::worker::{Periodic, Worker, drive};

/// A group of workers. A clone refers to the same group. Dropping a group or a returned `JoinHandle` stops nothing.
/// In a group that was stopped, interruptible work does not begin.
#[derive(Clone)]
pub struct Workers {
    supervisor: Arc<Supervisor>,
    stop: CancellationToken,
    /// Cancelled when the time for a graceful end is over.
    abort: CancellationToken,
    /// The tasks of this group, followed by those of each group above it.
    trackers: Arc<[TaskTracker]>,
}

struct Supervisor {
    listed: Mutex<BTreeMap<u64, Health>>,
    next_id: AtomicU64,
    on_panic: Box<dyn Fn(&str) + Send + Sync>,
}

impl Workers {
    /// A new supervisor. If a worker panics, `on_panic` receives a message with the worker's name and the panic's text.
    /// A node passes [`end_process`](crate::end_process).
    pub fn new(on_panic: impl Fn(&str) + Send + Sync + 'static) -> Self {
        let supervisor = Supervisor { listed: Mutex::default(), next_id: 0.into(), on_panic: Box::new(on_panic) };
        let (stop, abort) = (CancellationToken::new(), CancellationToken::new());
        Self { supervisor: Arc::new(supervisor), stop, abort, trackers: Arc::new([TaskTracker::new()]) }
    }

    /// A supervisor that only prints a panic, because other tests run in the same process.
    pub fn for_tests() -> Self {
        Self::new(|message| eprintln!("{message}"))
    }

    /// A new group inside this one. It can be stopped alone, and it stops when this group does.
    #[must_use]
    pub fn group(&self) -> Self {
        Self {
            supervisor: Arc::clone(&self.supervisor),
            stop: self.stop.child_token(),
            abort: self.abort.child_token(),
            trackers: std::iter::once(TaskTracker::new()).chain(self.trackers.iter().cloned()).collect(),
        }
    }

    /// Runs the steps of `worker` until it is done or stopped.
    pub fn spawn(&self, worker: impl Worker) -> JoinHandle<()> {
        let (name, stop) = (worker.name(), self.stop.clone());
        let until = if worker.is_interruptible() { &self.stop } else { &self.abort };
        self.start_listed(name, until, |health| drive(worker, health, stop).boxed())
    }

    /// Pauses for `interval`, runs `job`, and repeats that. A failure does not change the pace.
    pub fn every<Job, Run>(&self, name: impl Into<String>, interval: Duration, job: Job) -> JoinHandle<()>
    where
        Job: FnMut() -> Run + Send + 'static,
        Run: Future<Output = Result<(), WorkError>> + Send,
    {
        self.spawn(Periodic { name: name.into(), interval, waits_first: true, job })
    }

    /// Like `every`, but the first run begins at once.
    pub fn now_and_every<Job, Run>(&self, name: impl Into<String>, interval: Duration, job: Job) -> JoinHandle<()>
    where
        Job: FnMut() -> Run + Send + 'static,
        Run: Future<Output = Result<(), WorkError>> + Send,
    {
        self.spawn(Periodic { name: name.into(), interval, waits_first: false, job })
    }

    /// Runs a worker that has its own loop, because it waits for several things at once. It is dropped when the group
    /// stops.
    pub fn run<Run>(&self, name: impl Into<String>, work: impl FnOnce(Health) -> Run) -> JoinHandle<()>
    where
        Run: Future<Output = ()> + Send + 'static,
    {
        self.start_listed(name.into(), &self.stop, |health| work(health).boxed())
    }

    /// Like `run`, but the worker is not dropped when the group stops. It must watch `stopped` and end by itself.
    pub fn run_to_end<Run>(&self, name: impl Into<String>, work: impl FnOnce(Health) -> Run) -> JoinHandle<()>
    where
        Run: Future<Output = ()> + Send + 'static,
    {
        self.start_listed(name.into(), &self.abort, |health| work(health).boxed())
    }

    /// Runs a short task that is not listed. It is dropped when the group stops.
    pub fn task(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.start(name.into(), &self.stop, None, work.boxed())
    }

    /// Runs `work` on a new thread. The thread is neither listed nor stopped: only its panic is reported.
    ///
    /// # Errors
    /// The operating system can't start a thread.
    pub fn thread(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<thread::JoinHandle<()>> {
        let (supervisor, name) = (Arc::clone(&self.supervisor), name.to_owned());
        thread::Builder::new().name(name.clone()).spawn(move || {
            if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(|| contain_blocking_panics(work))) {
                supervisor.panicked(&name, &*panic);
            }
        })
    }

    /// The workers of all groups of this supervisor, ordered by name.
    pub fn list(&self) -> Vec<WorkerReport> {
        let mut reports: Vec<WorkerReport> = self.supervisor.listed.lock().values().map(Health::report).collect();
        reports.sort_by(|left, right| left.name.cmp(&right.name));
        reports
    }

    /// Stops this group and the groups inside it, without waiting. This can't be undone.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// A guard that stops this group when it is dropped.
    #[must_use]
    pub fn stop_on_drop(&self) -> DropGuard {
        self.stop.clone().drop_guard()
    }

    pub fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Completes when this group is stopped.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stop.clone().cancelled_owned()
    }

    /// Stops this group, and waits until its workers and all that they own are dropped. A worker of this group must
    /// not call it, because it would wait for itself.
    pub async fn shutdown(&self) {
        self.stop();
        self.trackers[0].close();
        self.trackers[0].wait().await;
    }

    /// Like `shutdown`, but drops the workers that still run after `grace`. Returns whether all ended in time.
    pub async fn shutdown_within(&self, grace: Duration) -> bool {
        let is_in_time = tokio::time::timeout(grace, self.shutdown()).await.is_ok();
        self.abort.cancel();
        self.shutdown().await;
        is_in_time
    }

    fn start_listed(
        &self,
        name: String,
        until: &CancellationToken,
        work: impl FnOnce(Health) -> BoxFuture<'static, ()>,
    ) -> JoinHandle<()> {
        let health = Health::new(name.clone());
        self.start(name.into(), until, Some(health.clone()), work(health))
    }

    fn start(
        &self,
        name: Cow<'static, str>,
        until: &CancellationToken,
        health: Option<Health>,
        work: BoxFuture<'static, ()>,
    ) -> JoinHandle<()> {
        let (supervisor, until) = (Arc::clone(&self.supervisor), until.clone());
        let tokens: Vec<_> = self.trackers.iter().map(TaskTracker::token).collect();
        let listing = health.map(|health| Listing::new(Arc::clone(&supervisor), health));
        // The fields of a tuple are dropped in order, so `shutdown` returns only after the work is dropped.
        let mut task = (AssertUnwindSafe(Box::pin(contain_panics(work))).catch_unwind(), listing, tokens);
        meridian_env::spawn(async move {
            let task = &mut task;
            tokio::select! {
                biased;
                () = until.cancelled() => {}
                outcome = &mut task.0 => outcome.unwrap_or_else(|panic| supervisor.panicked(&name, &*panic)),
            }
        })
    }
}

impl fmt::Debug for Workers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Workers").field("is_stopped", &self.is_stopped()).finish_non_exhaustive()
    }
}

impl Supervisor {
    fn panicked(&self, name: &str, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        (self.on_panic)(&format!("the worker \"{name}\" panicked: {}", text.unwrap_or("no message")));
    }
}

/// Keeps a worker in the list until it is dropped.
struct Listing {
    supervisor: Arc<Supervisor>,
    id: u64,
}

impl Listing {
    fn new(supervisor: Arc<Supervisor>, health: Health) -> Self {
        let id = supervisor.next_id.fetch_add(1, Ordering::Relaxed);
        supervisor.listed.lock().insert(id, health);
        Self { supervisor, id }
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.supervisor.listed.lock().remove(&self.id);
    }
}
