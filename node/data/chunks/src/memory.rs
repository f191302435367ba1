//! Limits the memory of running transfers with two budgets: one for small pieces, and one for chunks and large pieces.
//!
//! A piece is the part of a body that a transfer holds in one buffer. A small piece has at most `SMALL_SIZE_MAX` bytes.
//! Every transfer may hold a small piece, however slowly its client reads or sends. Whole chunks and large pieces are
//! for clients that transfer quickly. So a slow client never holds memory that other clients need.
//!
//! Invariants: neither budget is exceeded. A wait for memory has a time limit, after which it fails with `Busy`. A
//! write can't proceed without memory for a whole chunk, so reads use at most half of the budget for chunks and large
//! pieces (the large budget).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ChunkError;

/// The most memory held for a client that has not proved to be fast, in bytes. A volume verifies a large needle in
/// blocks of the same size.
pub const SMALL_SIZE_MAX: usize = 64 << 10;
/// The maximum number of small pieces that are held at the same time. It equals the connection limit of a port.
const SMALL_PIECES_MAX: usize = 4096;
/// How long a request waits for memory before it is refused with `Busy`.
pub(crate) const MEMORY_WAIT: Duration = Duration::from_secs(5);

pub(crate) struct TransferMemory {
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
    /// The size of the large budget in bytes.
    large_size: usize,
}

impl TransferMemory {
    /// `large_size` is the number of bytes for chunks and large pieces.
    pub(crate) fn new(large_size: usize) -> Self {
        Self {
            small: Arc::new(Semaphore::new(SMALL_PIECES_MAX * SMALL_SIZE_MAX)),
            large: Arc::new(Semaphore::new(large_size)),
            large_size,
        }
    }

    /// Reserves memory for a small piece.
    ///
    /// # Errors
    /// `Busy` if the memory does not become free within `MEMORY_WAIT`.
    pub(crate) async fn small(&self, size: usize) -> Result<OwnedSemaphorePermit, ChunkError> {
        acquire(&self.small, size, MEMORY_WAIT).await
    }

    /// Reserves memory for a chunk.
    ///
    /// # Errors
    /// `Busy` if the memory does not become free within `wait`.
    pub(crate) async fn large(&self, size: usize, wait: Duration) -> Result<OwnedSemaphorePermit, ChunkError> {
        acquire(&self.large, size, wait).await
    }

    /// Reserves memory for a large piece of a read, if enough of the budget stays free. For a reader that proved to be
    /// fast, half must stay free. For other readers, three quarters must stay free.
    pub(crate) fn spare(&self, size: usize, is_fast: bool) -> Option<OwnedSemaphorePermit> {
        let left = self.large.available_permits().checked_sub(size)?;
        let kept = if is_fast { self.large_size / 2 } else { self.large_size / 4 * 3 };
        (left >= kept).then(|| Arc::clone(&self.large).try_acquire_many_owned(permits(size)).ok())?
    }

    /// Whether more than an eighth of the budget for small pieces is in use. With so many concurrent clients, most of
    /// them are probably slow.
    pub(crate) fn has_many_pieces(&self) -> bool {
        const ALL: usize = SMALL_PIECES_MAX * SMALL_SIZE_MAX;
        self.small.available_permits() < ALL / 8 * 7
    }

    /// Whether less than half of the large budget is free. Uploads of slow clients then move their incomplete chunks to
    /// disk, and release the memory.
    pub(crate) fn is_short(&self) -> bool {
        self.large.available_permits() < self.large_size / 2
    }

    /// Free bytes of both budgets.
    pub(crate) fn free(&self) -> usize {
        self.small.available_permits() + self.large.available_permits()
    }
}

fn permits(size: usize) -> u32 {
    u32::try_from(size).expect("a reservation is at most one needle")
}

async fn acquire(budget: &Arc<Semaphore>, size: usize, wait: Duration) -> Result<OwnedSemaphorePermit, ChunkError> {
    // Usually there is enough memory, and no timer is needed. This fast path does not overtake waiting requests,
    // because the semaphore gives released memory to them first.
    if let Ok(permit) = Arc::clone(budget).try_acquire_many_owned(permits(size)) {
        return Ok(permit);
    }
    match tokio::time::timeout(wait, Arc::clone(budget).acquire_many_owned(permits(size))).await {
        Ok(permit) => Ok(permit.expect("the budget is never closed")),
        Err(_) => Err(ChunkError::Busy("the memory for transfers is exhausted")),
    }
}

/// Shrinks a reservation to at most `size` bytes.
pub fn trim(permit: &mut OwnedSemaphorePermit, size: usize) {
    drop(permit.split(permit.num_permits().saturating_sub(size)));
}

/// Keeps a reservation until the last reference to `bytes` is dropped.
pub fn reserved(bytes: Bytes, permit: OwnedSemaphorePermit) -> Bytes {
    Bytes::from_owner(Reserved { bytes, _permit: permit })
}

struct Reserved {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_without_memory_fail_as_busy_after_a_timeout() {
        let memory = TransferMemory::new(100);
        let held = memory.large(60, MEMORY_WAIT).await.unwrap();
        assert!(matches!(memory.large(60, MEMORY_WAIT).await, Err(ChunkError::Busy(_))));
        drop(memory.small(SMALL_SIZE_MAX).await.unwrap());
        drop(held);
        drop(memory.large(60, MEMORY_WAIT).await.unwrap());
    }

    #[tokio::test]
    async fn many_small_pieces_are_noticed() {
        let (memory, mut held) = (TransferMemory::new(100), Vec::new());
        while !memory.has_many_pieces() {
            held.push(memory.small(SMALL_SIZE_MAX).await.unwrap());
        }
        assert_eq!(held.len(), SMALL_PIECES_MAX / 8 + 1);
    }

    #[tokio::test]
    async fn reads_leave_half_of_the_transfer_memory_to_writes() {
        let memory = TransferMemory::new(100);
        assert!(memory.spare(30, false).is_none() && memory.spare(25, false).is_some());
        let pieces: Vec<_> = (0..10).map_while(|_| memory.spare(20, true)).collect();
        assert_eq!((pieces.len(), memory.is_short()), (2, false));
        let _chunk = memory.large(50, MEMORY_WAIT).await.unwrap();
        assert!(memory.is_short() && memory.spare(1, true).is_none());
    }
}
