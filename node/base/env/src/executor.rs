//! Starts tasks, and runs work that blocks, usually on the disk: on threads of the operating system, or as jobs of a
//! simulated machine.
//!
//! Invariant: such work waits for other work only with `await` or through a `Thread`. A simulator has one thread, so
//! any other wait would never end.

use std::time::Duration;
use std::{io, thread};

use futures::FutureExt;
use parking_lot::{Condvar, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::simulation::{self, JobId};

/// Like `tokio::spawn`. The task is boxed, so that tokio's code for a task is compiled once for each type of result,
/// not for each caller.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Runs `work` on a pooled thread. It runs to its end even if the handle is dropped. Call this within a tokio runtime.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(Box::new(work))
}

/// Takes a box, so that tokio's code for a task is compiled once for each type of result, not for each caller.
fn spawn_boxed<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    let Some(machine) = simulation::current() else { return tokio::task::spawn_blocking(work) };
    let (sender, result) = oneshot::channel();
    machine.spawn(Box::pin(async move { drop(sender.send(work())) }));
    spawn(async move { result.await.expect("a job ends unfinished only together with its runtime") })
}

/// Runs `work` in the calling task, while another thread takes over the other tasks of this one. Without a runtime of
/// several threads, it only runs `work`.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    let has_threads = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_threads && !simulation::is_simulated() { tokio::task::block_in_place(work) } else { work() }
}

/// Does blocking `work` for two parts at the same time, such as a sync on each of two devices.
pub fn side_by_side<P: Sync, T: Send>([one, other]: [&P; 2], work: &(impl Fn(&P) -> T + Sync)) -> [T; 2] {
    if simulation::is_simulated() {
        return [work(one), work(other)];
    }
    thread::scope(|scope| {
        let started = thread::Builder::new().spawn_scoped(scope, || work(other));
        let first = work(one);
        match started {
            Ok(running) => [first, running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))],
            Err(_) => [first, work(other)],
        }
    })
}

/// A thread that runs one future. The future may block, and may await channels, but no timers or sockets.
pub struct Thread(Running);

enum Running {
    Real(thread::JoinHandle<()>),
    Simulated(JobId),
}

impl Thread {
    /// # Errors
    /// The operating system can't start a thread.
    pub fn spawn(name: String, work: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        Ok(Self(match simulation::current() {
            // A task that joins the thread must not lend it its own budget of polls, which may be used up.
            Some(machine) => Running::Simulated(machine.spawn(Box::pin(tokio::task::unconstrained(work)))),
            None => Running::Real(thread::Builder::new().name(name).spawn(|| futures::executor::block_on(work))?),
        }))
    }

    /// Blocks until this thread notifies `changed`, for at most `timeout`. It may return earlier.
    pub fn wait<T>(&self, changed: &Condvar, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        match (&self.0, simulation::current()) {
            (Running::Simulated(job), Some(machine)) => MutexGuard::unlocked(guard, || {
                if !machine.run_now(*job) {
                    machine.block_for(timeout);
                }
            }),
            _ => _ = changed.wait_for(guard, timeout),
        }
    }

    /// Blocks until the thread has ended. The caller must have asked it to end. Returns at once if the thread itself
    /// is the caller.
    pub fn join(self) {
        match self.0 {
            Running::Real(handle) if handle.thread().id() == thread::current().id() => {}
            // If the thread has panicked, the panic hook has reported that.
            Running::Real(handle) => drop(handle.join()),
            Running::Simulated(job) => while simulation::current().is_some_and(|machine| machine.run_now(job)) {},
        }
    }
}
