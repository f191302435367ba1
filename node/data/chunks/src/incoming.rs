//! Gathers the bytes of an incoming body into chunks. The memory reservation grows as bytes arrive.
//!
//! A chunk starts with a small memory reservation. Once the received bytes fill that reservation, memory for the whole
//! chunk is reserved. When memory is short, only fast clients get or keep the large reservation. Data of slower clients
//! is gathered on disk (`spool`), and needs memory only when the chunk is complete.
//!
//! Invariants: no memory is held before the first byte of a chunk has arrived. A body that waits for memory holds at
//! most a small reservation, so bodies can't deadlock while they wait for each other's memory. A chunk has the same
//! bytes whether it was gathered in memory or on disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::body::{ByteStream, StreamError};
use crate::error::ChunkError;
use crate::md5_lanes::{BodyMd5, UNHASHED_SIZE_MAX};
use crate::memory::{MEMORY_WAIT, SMALL_SIZE_MAX, TransferMemory, trim};
use crate::spool::Spool;

/// A body fails if the client sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// While memory is short, a client must fill the small reservation within this time to get the memory for a whole
/// chunk.
const SMALL_FILL_TIME_MAX: Duration = Duration::from_millis(100);
/// While memory is short, a chunk is moved to disk if it takes longer than `FILL_TIME_MAX` to fill, or if its client
/// pauses for `PAUSE_MAX`.
const FILL_TIME_MAX: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The size of the pieces in which a slow client's data is written to disk.
const SPOOLED_PIECE_SIZE: usize = 32 << 10;
/// How long a chunk that was gathered on disk waits for memory. A long wait is harmless, because the chunk holds no
/// memory and its client is slow anyway.
const SPOOLED_WAIT: Duration = Duration::from_secs(60);

/// Bytes of a body, and their reservation of memory.
pub struct Gathered {
    pub bytes: Bytes,
    pub permit: OwnedSemaphorePermit,
}

/// A body, read in pieces of the requested size.
pub(crate) struct Incoming {
    body: ByteStream,
    rest: Bytes,
    ended: bool,
    /// The MD5 of all bytes read so far; `None` if the caller does not need it.
    md5: Option<BodyMd5>,
    /// How many copies of each byte are held in memory before the byte is stored.
    copies: usize,
}

impl Incoming {
    pub(crate) fn new(body: ByteStream, md5: Option<BodyMd5>, copies: usize) -> Self {
        Self { body, rest: Bytes::new(), ended: false, md5, copies }
    }

    /// Whether the end of the body has been seen and all bytes before it have been read.
    pub(crate) fn is_over(&self) -> bool {
        self.ended && self.rest.is_empty()
    }

    /// Hashes all bytes read so far, which frees the hasher's buffer.
    pub(crate) async fn settle(&mut self) -> Result<(), ChunkError> {
        match &mut self.md5 {
            Some(md5) => md5.settle().await,
            None => Ok(()),
        }
    }

    /// The MD5 of all bytes that were read, if it was requested.
    pub(crate) async fn finish(self) -> Result<Option<[u8; 16]>, ChunkError> {
        match self.md5 {
            Some(md5) => md5.finish().await.map(Some),
            None => Ok(None),
        }
    }

    /// Reads `size` bytes and reserves memory for them. Returns fewer bytes only at the end of the body.
    ///
    /// # Errors
    /// `Body`, `Busy`, `Unavailable`.
    pub(crate) async fn gather(
        &mut self,
        memory: &TransferMemory,
        spool: &Arc<Spool>,
        size: usize,
    ) -> Result<Gathered, ChunkError> {
        self.receive().await?;
        let (small, started) = (size.min(SMALL_SIZE_MAX), Instant::now());
        let mut permit = memory.small(self.copies * small).await?;
        let bytes = self.take(small).await?;
        if bytes.len() < small || small == size || self.is_over() {
            trim(&mut permit, self.copies * bytes.len());
            return Ok(Gathered { bytes, permit });
        }
        if memory.is_short() && started.elapsed() > SMALL_FILL_TIME_MAX {
            return self.spool(memory, spool, bytes, permit, size).await;
        }
        let mut whole = memory.large(self.cost(size), MEMORY_WAIT).await?;
        let mut gathered = BytesMut::with_capacity(size);
        gathered.extend_from_slice(&bytes);
        drop((bytes, permit));
        let is_gathered = self.fill(&mut gathered, size, memory).await?;
        let bytes = gathered.freeze();
        if !is_gathered {
            return self.spool(memory, spool, bytes, whole, size).await;
        }
        trim(&mut whole, self.cost(bytes.len()));
        Ok(Gathered { bytes, permit: whole })
    }

    /// Reads `size` bytes into one buffer, without reserving memory. Returns fewer bytes only at the end of the body.
    pub(crate) async fn take(&mut self, size: usize) -> Result<Bytes, ChunkError> {
        self.receive().await?;
        if self.rest.len() >= size || self.ended {
            let whole = self.rest.split_to(size.min(self.rest.len()));
            self.hash(&whole).await?;
            return Ok(whole);
        }
        let mut gathered = BytesMut::with_capacity(size);
        while gathered.len() < size {
            self.receive().await?;
            if self.is_over() {
                break;
            }
            self.move_rest(&mut gathered, size).await?;
        }
        Ok(gathered.freeze())
    }

    /// The memory for `size` bytes of a chunk, including the buffer of the MD5 hasher. The authentication tags of
    /// encrypted chunks add 0.02 % and are not counted.
    fn cost(&self, size: usize) -> usize {
        self.copies * size + self.md5.as_ref().map_or(0, |_| size.min(UNHASHED_SIZE_MAX))
    }

    /// Fills `gathered` up to `size` bytes, or to the end of the body. Returns false if memory is short and the client
    /// is too slow to keep its reservation.
    async fn fill(
        &mut self,
        gathered: &mut BytesMut,
        size: usize,
        memory: &TransferMemory,
    ) -> Result<bool, ChunkError> {
        let started = Instant::now();
        let mut silence = Duration::ZERO;
        while gathered.len() < size {
            if self.receive_within(PAUSE_MAX).await? {
                silence = Duration::ZERO;
            } else {
                silence += PAUSE_MAX;
                if silence >= SILENCE_MAX {
                    return Err(silent());
                }
            }
            if self.is_over() {
                break;
            }
            if memory.is_short() && (!silence.is_zero() || started.elapsed() > FILL_TIME_MAX) {
                return Ok(false);
            }
            self.move_rest(gathered, size).await?;
        }
        Ok(true)
    }

    /// Continues to gather a chunk on disk. `bytes` is the part that was already received, and `permit` is its memory
    /// reservation.
    async fn spool(
        &mut self,
        memory: &TransferMemory,
        spool: &Arc<Spool>,
        bytes: Bytes,
        permit: OwnedSemaphorePermit,
        size: usize,
    ) -> Result<Gathered, ChunkError> {
        let mut spooled = spool.begin().await?;
        self.settle().await?;
        spooled.append(bytes).await?;
        drop(permit);
        while spooled.length() < size {
            self.receive().await?;
            let wanted = SPOOLED_PIECE_SIZE.min(size - spooled.length());
            let _held = memory.small(wanted).await?;
            let piece = self.take(wanted).await?;
            self.settle().await?;
            let is_last = piece.len() < wanted;
            if !piece.is_empty() {
                spooled.append(piece).await?;
            }
            if is_last {
                break;
            }
        }
        let permit = memory.large(self.cost(spooled.length()), SPOOLED_WAIT).await?;
        Ok(Gathered { bytes: spooled.read().await?, permit })
    }

    /// Moves received bytes to the end of `gathered`, up to `size` bytes in all.
    async fn move_rest(&mut self, gathered: &mut BytesMut, size: usize) -> Result<(), ChunkError> {
        let piece = self.rest.split_to((size - gathered.len()).min(self.rest.len()));
        gathered.extend_from_slice(&piece);
        self.hash(&piece).await
    }

    async fn hash(&mut self, bytes: &[u8]) -> Result<(), ChunkError> {
        match &mut self.md5 {
            Some(md5) => md5.update(bytes).await,
            None => Ok(()),
        }
    }

    /// Waits until `rest` is not empty, or the body has ended.
    async fn receive(&mut self) -> Result<(), ChunkError> {
        if self.receive_within(SILENCE_MAX).await? { Ok(()) } else { Err(silent()) }
    }

    /// Like `receive`, but waits at most `wait`; returns false if nothing arrived.
    async fn receive_within(&mut self, wait: Duration) -> Result<bool, ChunkError> {
        while self.rest.is_empty() && !self.ended {
            match tokio::time::timeout(wait, self.body.next()).await {
                Ok(Some(Ok(piece))) => self.rest = piece,
                Ok(Some(Err(error))) => return Err(ChunkError::Body(error)),
                Ok(None) => self.ended = true,
                Err(_) => return Ok(false),
            }
        }
        Ok(true)
    }
}

fn silent() -> ChunkError {
    ChunkError::Body(StreamError::Client(format!("no byte for {} s", SILENCE_MAX.as_secs())))
}
