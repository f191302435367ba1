//! What the calls and tasks of one disk share. Once the disk has ended, none of them is polled again.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

use super::bucket::Bucket;
use super::config::Limits;
use super::format::Kind;
use super::view::View;
use super::writer::Pipeline;
use super::{DiskError, Figures};
use crate::store::Store;

pub struct Shared {
    pub bucket: Bucket,
    pub limits: Limits,
    pub state: Mutex<State>,
    pub stopped: CancellationToken,
    pub wake_writer: Notify,
    pub wake_compaction: Notify,
    /// One permit for each byte that is being fetched for a read.
    pub reading: Semaphore,
    pub replaying: tokio::sync::Mutex<()>,
}

#[derive(Default)]
pub struct State {
    pub view: View,
    pub mode: Mode,
    pub pipeline: Pipeline,
    pub is_paused: bool,
    pub is_frozen: bool,
    /// The last checkpoint has left work for compaction.
    pub is_behind: bool,
    pub counters: Figures,
    end: Option<DiskError>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Following,
    Writing,
    Closing,
}

impl State {
    pub fn check(&self) -> Result<(), DiskError> {
        self.end.clone().map_or(Ok(()), Err)
    }
}

impl Shared {
    pub fn new(store: Arc<dyn Store>, limits: Limits, size: u64) -> Self {
        Self {
            bucket: Bucket::new(store),
            limits,
            state: Mutex::new(State { view: View { size, ..View::default() }, ..State::default() }),
            stopped: CancellationToken::new(),
            wake_writer: Notify::new(),
            wake_compaction: Notify::new(),
            reading: Semaphore::new(limits.read_bytes),
            replaying: tokio::sync::Mutex::new(()),
        }
    }

    pub fn end(&self, error: DiskError) {
        self.state.lock().end.get_or_insert(error);
        self.stopped.cancel();
    }

    pub async fn ended(&self) -> DiskError {
        self.stopped.cancelled().await;
        self.state.lock().end.clone().unwrap_or(DiskError::Closed)
    }

    pub async fn until_ended<T>(&self, work: impl Future<Output = Result<T, DiskError>>) -> Result<T, DiskError> {
        let result = tokio::select! {
            biased;
            error = self.ended() => Err(error),
            result = work => result,
        };
        if matches!(result, Err(DiskError::Fenced)) {
            self.end(DiskError::Fenced);
        }
        result
    }

    /// Starts a task whose failure ends the disk.
    pub fn spawn(self: &Arc<Self>, work: impl Future<Output = Result<(), DiskError>> + Send + 'static) {
        let (shared, work) = (self.clone(), work.boxed());
        meridian_env::spawn(async move {
            match AssertUnwindSafe(shared.until_ended(work)).catch_unwind().await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => shared.end(error),
                Err(_) => shared.end(DiskError::Refused("a task of the disk has panicked: attach it again".into())),
            }
        });
    }

    /// To a writer that has not noticed its fence, the deletions of its successor look like damage.
    pub async fn check_successor(&self) -> Result<(), DiskError> {
        let own = self.state.lock().view.position().generation;
        match self.bucket.newest(Kind::Checkpoint).await? {
            Some((newest, _)) if newest.generation > own => Err(DiskError::Fenced),
            _ => Ok(()),
        }
    }

    /// Gives the cache what the list of objects leaves, but at least a quarter.
    pub fn fit_cache(&self) {
        let (taken, share) = (self.state.lock().view.base.memory_bytes(), self.limits.cache_bytes);
        self.bucket.cache.lock().resize(share.saturating_sub(taken).max(share / 4));
    }

    pub fn figures(&self) -> Figures {
        let cache_bytes = self.bucket.cache.lock().bytes();
        let state = self.state.lock();
        let view = &state.view;
        Figures {
            size_bytes: view.size,
            generation: view.position().generation,
            sequence: view.position().number,
            live_bytes: view.base.live_bytes + view.totals.bytes,
            stored_bytes: view.base.stored_bytes + view.totals.bytes,
            objects: (view.base.objects + view.tail.len()) as u64,
            memory_bytes: (cache_bytes + view.memory_bytes() + state.pipeline.flight_bytes()) as u64,
            retries: self.bucket.retries(),
            ..state.counters
        }
    }
}
