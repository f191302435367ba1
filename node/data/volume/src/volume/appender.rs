//! The thread that appends to a volume. It is used for volumes that have only one replica in this datacenter.
//!
//! Each append adds one needle (a blob) to the volume. The thread takes all appends that wait in its queue as one
//! batch. `ReplicaFile` assigns timestamps (stamps) to the needles, writes the batch, syncs it once and commits it, in
//! the same way as for a replicated volume. Then the thread responds to the appends in the order of the queue
//! (seal-keeps-acknowledged). The queue limits both the number of needles and their total size. When the queue is full,
//! callers wait.
//!
//! Invariants:
//! - A batch is written only when the previous one is durable. A flag in its first needle marks the start of the batch,
//!   so that crash recovery can distinguish a torn batch from damage (`scan::cut_at`).
//! - An append succeeds only when it is durable; none succeeds after a failed write or sync (failed-sync-is-final).
//! - The stamps of needles increase with their offsets. After a call of `VolumeSet::close_through(t)`, every new needle
//!   gets a stamp greater than `t` (closed-before-watermark).

use std::sync::Arc;

use bytes::Bytes;
use meridian_env::{HybridClock, Thread};
use meridian_types::limits::NEEDLE_SIZE_MAX;
use meridian_types::{Cookie, NeedleKey};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::yield_now;

use crate::volume::Volume;
use crate::volume::replica_file::{NewNeedle, PlacedNeedles, ReplicaFile};
use crate::{Appended, VolumeError};

/// Maximum number of appends that wait for one volume.
const QUEUE_NEEDLES_MAX: usize = 1024;
/// Maximum size of the appends that wait for one volume, in KiB.
const QUEUE_KIB_MAX: u32 = 64 << 10;
/// Maximum number of needles in one group commit. Each needle needs three buffers of the vectored write, and Linux
/// allows 1024 buffers.
const BATCH_NEEDLES_MAX: usize = 256;
/// No further needle is added to a group commit once it has reached this many bytes.
const BATCH_BYTES_MAX: u64 = 16 << 20;

const _: () = assert!(NEEDLE_SIZE_MAX / 1024 < QUEUE_KIB_MAX as usize, "the largest needle must fit into the queue");

type Reply = oneshot::Sender<Result<Appended, VolumeError>>;

struct Append {
    needle: NewNeedle,
    response: Reply,
    _budget: OwnedSemaphorePermit,
}

enum Command {
    Append(Append),
    /// Ends the thread; appends that are queued later are not committed.
    Stop,
}

/// The handle of the thread. Dropping it waits until the thread has finished its batch.
pub(crate) struct Appender {
    queue: Mutex<Option<mpsc::Sender<Command>>>,
    thread: Mutex<Option<Thread>>,
    budget: Arc<Semaphore>,
}

impl Appender {
    /// Starts the thread of `volume`, whose file may grow to `size_max` bytes.
    pub(crate) fn start(volume: Arc<Volume>, clock: Arc<HybridClock>, size_max: u64) -> std::io::Result<Self> {
        let (sender, queue) = mpsc::channel(QUEUE_NEEDLES_MAX);
        let name = format!("append-{}", volume.id());
        let thread = Thread::spawn(name, async move { run(&ReplicaFile::new(volume, clock, size_max), queue).await })?;
        Ok(Self {
            queue: Mutex::new(Some(sender)),
            thread: Mutex::new(Some(thread)),
            budget: Arc::new(Semaphore::new(QUEUE_KIB_MAX as usize)),
        })
    }

    /// Appends a needle; durable on return. If the caller cancels, the needle may still be appended.
    pub(crate) async fn append(
        &self,
        volume: &Volume,
        key: NeedleKey,
        cookie: Cookie,
        data: Bytes,
    ) -> Result<Appended, VolumeError> {
        let kib = u32::try_from(data.len() / 1024 + 1).expect("a needle's size was checked");
        let budget = self.budget.clone().acquire_many_owned(kib).await.map_err(|_| volume.refusal())?;
        let queue = self.queue.lock().clone().ok_or_else(|| volume.refusal())?;
        // Compute the checksums here and not on the appender thread, so that large needles are checksummed in parallel.
        let needle = NewNeedle::new(key, cookie, data)?;
        let (response, outcome) = oneshot::channel();
        let append = Append { needle, response, _budget: budget };
        // Other tasks that are ready run first, so that their appends join the same commit.
        yield_now().await;
        queue.send(Command::Append(append)).await.map_err(|_| volume.refusal())?;
        drop(queue);
        outcome.await.unwrap_or_else(|_| Err(volume.refusal()))
    }

    /// Lets the thread commit what is queued, and waits until it has ended. Blocks, so it must not be called from an
    /// async task.
    pub(crate) fn stop(&self) {
        let queue = self.queue.lock().take();
        if let Some(queue) = queue {
            let _ = queue.blocking_send(Command::Stop); // an error means that the thread has ended
        }
        self.join();
    }

    /// Lets the thread end without waiting for it, because its disk may hang.
    pub(crate) fn abandon(&self) {
        self.queue.lock().take();
        self.thread.try_lock().and_then(|mut thread| thread.take());
    }

    fn join(&self) {
        if let Some(thread) = self.thread.lock().take() {
            thread.join();
        }
    }
}

impl Drop for Appender {
    fn drop(&mut self) {
        *self.queue.lock() = None;
        self.join();
    }
}

async fn run(file: &ReplicaFile, mut queue: mpsc::Receiver<Command>) {
    let mut stopping = false;
    while !stopping {
        let Some(first) = queue.recv().await else { return };
        let (mut batch, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(command) = next.take() {
            match command {
                Command::Append(append) => {
                    bytes += append.needle.size() as u64;
                    batch.push(append);
                }
                Command::Stop => {
                    stopping = true;
                    break;
                }
            }
            if batch.len() < BATCH_NEEDLES_MAX && bytes < BATCH_BYTES_MAX {
                next = queue.try_recv().ok();
            }
        }
        // failed-sync-is-final: a failed volume accepts nothing more.
        stopping |= !commit(file, batch);
    }
    queue.close();
    // Drain the closed queue. Otherwise a send that races with the close would leave its caller waiting. When a command
    // is dropped here, its caller gets an error.
    while queue.recv().await.is_some() {}
}

/// Performs one group commit. Returns false if the volume has failed.
fn commit(file: &ReplicaFile, batch: Vec<Append>) -> bool {
    let (needles, responses): (Vec<NewNeedle>, Vec<_>) =
        batch.into_iter().map(|Append { needle, response, _budget }| (needle, (response, _budget))).unzip();
    let PlacedNeedles { batch, outcomes } = file.place(&needles);
    let written = batch.map_or(Ok(()), |batch| file.append(&batch));
    for ((response, _budget), outcome) in responses.into_iter().zip(outcomes) {
        let outcome = outcome.and_then(|appended| match &written {
            Ok(()) => Ok(appended),
            Err(VolumeError::DiskFull(volume)) => Err(VolumeError::DiskFull(*volume)),
            Err(_) => Err(file.refusal()),
        });
        let _ = response.send(outcome); // the caller may have cancelled
    }
    matches!(written, Ok(()) | Err(VolumeError::DiskFull(_)))
}
