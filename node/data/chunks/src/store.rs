//! `ChunkStore`, which owns the memory and the spool that all transfers of a node share.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_control::Control;
use meridian_replicas::Replicas;
use meridian_types::limits::CHUNK_SIZE_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::body::ByteStream;
use crate::cache::{CacheFigures, ChunkCache};
use crate::error::ChunkError;
use crate::foreign::ForeignChunks;
use crate::incoming::{Gathered, Incoming};
use crate::md5_lanes::UNHASHED_SIZE_MAX;
use crate::memory::{SMALL_SIZE_MAX, TransferMemory};
use crate::spool::Spool;

/// The smallest memory budget. It covers the chunk that is being written, the next chunk that is being filled, and the
/// bytes of a body that wait to be hashed. The largest blobs of the REST interface need more than this minimum. A blob
/// is refused if the budget is too small for it.
const CHUNK_BUDGET_BYTES_MIN: usize = 2 * CHUNK_SIZE_MAX + UNHASHED_SIZE_MAX;

/// At most this many chunks are compressed at once. Meanwhile each takes up to 4 MiB beyond the budget.
const COMPRESSIONS_MAX: usize = 8;

/// At most this many chunks are copied at once, so that transitions leave the budget and the disks to clients.
const COPIES_MAX: usize = 2;

/// Stores streams as chunks in volumes (`store_body`), and reads them again (`open_stream`).
pub struct ChunkStore {
    pub(crate) replicas: Replicas,
    pub(crate) control: Control,
    pub(crate) remote: Arc<dyn ForeignChunks>,
    pub(crate) memory: TransferMemory,
    pub(crate) spool: Arc<Spool>,
    pub(crate) compressions: Semaphore,
    pub(crate) copies: Semaphore,
    /// Each `SmallWrite` has a reference.
    pub(crate) small_writes: Arc<()>,
    pub(crate) cache: Option<ChunkCache>,
}

impl ChunkStore {
    /// `budget_bytes` is the memory for chunks and other large buffers. A value below 9 MiB is raised to that minimum.
    /// `cache_bytes` comes on top of it, and 0 switches the cache off.
    pub fn new(
        budget_bytes: usize,
        cache_bytes: usize,
        spool: Arc<Spool>,
        replicas: Replicas,
        control: Control,
        remote: Arc<dyn ForeignChunks>,
    ) -> Arc<Self> {
        let memory = TransferMemory::new(budget_bytes.clamp(CHUNK_BUDGET_BYTES_MIN, Semaphore::MAX_PERMITS));
        let cache = (cache_bytes > 0).then(|| ChunkCache::new(cache_bytes));
        Arc::new(Self {
            replicas,
            control,
            remote,
            memory,
            spool,
            cache,
            compressions: Semaphore::new(COMPRESSIONS_MAX),
            copies: Semaphore::new(COPIES_MAX),
            small_writes: Arc::default(),
        })
    }

    /// `None` if the cache is switched off.
    pub fn cache_figures(&self) -> Option<CacheFigures> {
        self.cache.as_ref().map(ChunkCache::figures)
    }

    /// The free transfer memory: the sum over the budgets for small and for large buffers.
    pub fn memory_free_bytes(&self) -> usize {
        self.memory.free()
    }

    /// Reserves `SMALL_SIZE_MAX` bytes, for a caller that reads the start of a needle itself.
    ///
    /// # Errors
    /// `Busy`.
    pub async fn reserve_small(&self) -> Result<OwnedSemaphorePermit, ChunkError> {
        self.memory.small(SMALL_SIZE_MAX).await
    }

    /// Receives up to `size` bytes into one buffer, for a caller that appends the needle itself. Also returns whether
    /// the body has more bytes.
    ///
    /// # Errors
    /// `Body`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn gather_needle(&self, body: ByteStream, size: usize) -> Result<(Gathered, bool), ChunkError> {
        // Apply replication backpressure before reserving memory, so that a waiting write does not hold memory that
        // reads need.
        self.remote.before_append(size).await;
        let mut body = Incoming::new(body, None, 1);
        let gathered = body.gather(&self.memory, &self.spool, size).await?;
        Ok((gathered, !body.take(1).await?.is_empty()))
    }
}
