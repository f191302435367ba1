//! A thread that repeats changes on a second disk, in the order in which they were sent.
//!
//! The second disk may fail or hang, and must not take the first one along. So only this thread waits for it, and a
//! caller waits only while the thread makes progress.
//!
//! Invariant (`second-copy-is-whole-or-given-up`): `wait` succeeds only if the job and all earlier ones have succeeded,
//! or if it is durably recorded that the copy was given up. No job runs after one has failed.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::{DiskError, Thread};

/// The disk hangs if no job ends during this many waits. They are counted, so that a frozen process gives up nothing.
const IDLE_WAITS_MAX: u32 = 50;
const WAIT: Duration = Duration::from_millis(200);
/// The copy is given up if its waiting jobs hold more memory than this.
const QUEUED_BYTES_MAX: usize = 256 << 20;

type JobError = Box<dyn std::error::Error>;
type Job = Box<dyn FnOnce() -> Result<(), JobError> + Send>;
type RecordLoss = Box<dyn Fn() -> Result<(), DiskError> + Send + Sync>;

pub struct Follower {
    shared: Arc<Shared>,
    thread: Option<Thread>,
    record_loss: RecordLoss,
}

/// The place of a job in the order of its follower.
#[derive(Debug, Clone, Copy)]
pub struct Ticket(u64);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    wanted: Notify,
    progressed: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Queued>,
    queued_bytes: usize,
    sent: u64,
    done: u64,
    failure: Option<String>,
    is_closing: bool,
}

struct Queued {
    job: Job,
    size_bytes: usize,
}

impl Follower {
    /// `record_loss` durably records that the copy no longer follows. It may be called more than once.
    ///
    /// # Errors
    /// The operating system can't start a thread.
    pub fn start(record_loss: impl Fn() -> Result<(), DiskError> + Send + Sync + 'static) -> io::Result<Arc<Self>> {
        let shared = Arc::new(Shared::default());
        let thread = Thread::spawn("second-copy".to_owned(), Arc::clone(&shared).run())?;
        Ok(Arc::new(Self { shared, thread: Some(thread), record_loss: Box::new(record_loss) }))
    }

    /// Queues a job that holds `size_bytes` of memory. It does not block.
    pub fn send(&self, size_bytes: usize, job: impl FnOnce() -> Result<(), JobError> + Send + 'static) -> Ticket {
        let mut state = self.shared.state.lock();
        state.sent += 1;
        if state.queued_bytes > QUEUED_BYTES_MAX {
            self.shared.fail(&mut state, "it does not keep up".to_owned());
        }
        if state.failure.is_none() {
            state.queued_bytes += size_bytes;
            state.jobs.push_back(Queued { job: Box::new(job), size_bytes });
            self.shared.wanted.notify_one();
        }
        Ticket(state.sent)
    }

    /// Blocks until the job has ended, or until the copy is given up.
    ///
    /// # Errors
    /// The copy has failed, and that can't be recorded. Nothing may be acknowledged then.
    pub fn wait(&self, ticket: Ticket) -> Result<(), DiskError> {
        let thread = self.thread.as_ref().expect("it is taken only at the end");
        let mut state = self.shared.state.lock();
        let mut idle_waits = 0;
        while state.done < ticket.0 && state.failure.is_none() {
            let before = state.done;
            thread.wait(&self.shared.progressed, &mut state, WAIT);
            idle_waits = if state.done == before { idle_waits + 1 } else { 0 };
            if idle_waits > IDLE_WAITS_MAX {
                self.shared.fail(&mut state, "its disk does not respond".to_owned());
            }
        }
        let is_done = state.done >= ticket.0;
        drop(state);
        if is_done { Ok(()) } else { (self.record_loss)() }
    }

    /// Runs no further job, and records the loss of the copy.
    ///
    /// # Errors
    /// As `wait`.
    pub fn give_up(&self, reason: String) -> Result<(), DiskError> {
        self.shared.fail(&mut self.shared.state.lock(), reason);
        (self.record_loss)()
    }

    /// Why the copy no longer follows.
    pub fn failure(&self) -> Option<String> {
        self.shared.state.lock().failure.clone()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.shared.state.lock().is_closing = true;
        self.shared.wanted.notify_one();
        // The thread of a failed copy may hang in its last job.
        if let Some(thread) = self.thread.take().filter(|_| self.failure().is_none()) {
            thread.join();
        }
    }
}

impl Shared {
    fn fail(&self, state: &mut State, reason: String) {
        state.failure.get_or_insert(reason);
        state.jobs.clear();
        self.wanted.notify_one();
        self.progressed.notify_all();
    }

    async fn run(self: Arc<Self>) {
        while self.run_queued() {
            self.wanted.notified().await;
        }
    }

    /// Returns whether further jobs may come.
    fn run_queued(&self) -> bool {
        let mut state = self.state.lock();
        while let Some(Queued { job, size_bytes }) = state.jobs.pop_front() {
            state.queued_bytes -= size_bytes;
            match parking_lot::MutexGuard::unlocked(&mut state, job) {
                Ok(()) => state.done += 1,
                Err(error) => self.fail(&mut state, error.to_string()),
            }
            self.progressed.notify_all();
        }
        !state.is_closing && state.failure.is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn after_a_failed_job_none_runs_and_a_wait_succeeds_only_once_the_loss_is_recorded() {
        let can_record = Arc::new(AtomicBool::new(false));
        let recorder = Arc::clone(&can_record);
        let record = move || match recorder.load(Ordering::SeqCst) {
            true => Ok(()),
            false => Err(DiskError::Failed { act: "record", path: "/".into(), reason: "broken".to_owned() }),
        };
        let follower = Follower::start(record).unwrap();
        let first = follower.send(0, || Ok(()));
        follower.send(0, || Err("no disk".into()));
        let last = follower.send(0, || Ok(()));
        assert!(follower.wait(first).is_ok() && follower.wait(last).is_err());
        assert_eq!(follower.failure().as_deref(), Some("no disk"));
        can_record.store(true, Ordering::SeqCst);
        assert!(follower.wait(last).is_ok());
    }
}
