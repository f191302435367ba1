//! The group commit: one thread syncs the writes of all raft groups.
//!
//! Requests that arrive during a sync are queued, and the next sync serves all of them. The thread does not sync while
//! the queue is empty.
//!
//! Invariants: a callback gets `Ok` only from a sync that began after the callback was passed to `sync`. If that sync
//! fails, the callback gets the error of the store. Every callback runs exactly once. After a failed sync no callback
//! ever gets `Ok` (failed-sync-is-final). If a detached thread still owned the database at exit, the process would
//! abort. So dropping the `Flusher` joins its thread.

use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_env::Thread;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::StoreError;
use crate::engine::Engine;

/// Called once with the result of the sync that covers all earlier writes. The callback runs on the flusher's thread,
/// so it must return quickly.
pub(crate) type Done = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

#[derive(Default)]
struct Waiting {
    callbacks: Vec<Done>,
    /// Since when requests have waited without any sync ending.
    since: Option<Instant>,
    stopping: bool,
}

#[derive(Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    changed: Notify,
}

pub(crate) struct Flusher {
    queue: Arc<Queue>,
    thread: Option<Thread>,
}

impl Flusher {
    pub(crate) fn start(engine: Arc<Engine>) -> Result<Self, std::io::Error> {
        let queue = Arc::new(Queue::default());
        let thread = Thread::spawn("store-sync".to_owned(), run(engine, Arc::clone(&queue)))?;
        Ok(Self { queue, thread: Some(thread) })
    }

    pub(crate) fn delay(&self) -> Duration {
        self.queue.waiting.lock().since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(crate) fn sync(&self, done: Done) {
        let mut waiting = self.queue.waiting.lock();
        if waiting.stopping {
            drop(waiting);
            return done(Err(StoreError::Closed));
        }
        waiting.callbacks.push(done);
        waiting.since.get_or_insert_with(Instant::now);
        drop(waiting);
        // Wake the sync thread if it sleeps. If it is busy, it checks the queue again after its current sync.
        self.queue.changed.notify_one();
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.queue.waiting.lock().stopping = true;
        self.queue.changed.notify_one();
        // A callback may drop the last handle of the store, and then this code runs on the sync thread itself.
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}

async fn run(engine: Arc<Engine>, queue: Arc<Queue>) {
    loop {
        let (callbacks, stopping) = {
            let mut waiting = queue.waiting.lock();
            waiting.since = (!waiting.callbacks.is_empty()).then(Instant::now);
            (mem::take(&mut waiting.callbacks), waiting.stopping)
        };
        if callbacks.is_empty() {
            if stopping {
                break;
            }
            queue.changed.notified().await;
            continue;
        }
        let synced = engine.sync();
        for done in callbacks {
            done(synced.clone());
        }
    }
    // A clean close syncs, so that recovery finds no unsynced tail. If the store has failed, its error was reported
    // earlier, so a warning is enough here.
    if let Err(error) = engine.sync() {
        tracing::warn!(%error, "closed without a last sync");
    }
}
