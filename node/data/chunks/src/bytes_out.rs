//! Streams stored bytes to a reader piece by piece. Each piece is verified before it is sent. A piece is a byte range
//! of one chunk.
//!
//! The piece size depends on free memory and on the reader's speed (`Pace`). Pieces are large while memory is
//! plentiful, or if the reader has proved to be fast. Otherwise they are small. For a fast reader, the next piece is
//! read ahead.
//!
//! Invariants: a stream delivers exactly the bytes of its range or ends with an error (promise 8 in docs/rules.md). A
//! piece counts towards the transfer memory limit until the last reference to its bytes is dropped. A large piece is
//! read only if its memory can be reserved without waiting; otherwise a small piece is read.

pub(crate) mod runs;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream};
use meridian_boxed::boxed;
use meridian_cipher::{BLOCK_SIZE, ChunkPosition, DataKey, Window, plain_length, window};
use meridian_index::{ChunkRef, KeyPosition, ObjectBody, PartSize};
use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{Fid, NeedleKey, Planted};
use tokio::sync::{OnceCell, OwnedSemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::body::{ByteStream, StreamError};
use crate::compression::{self, BlockTable};
use crate::error::ChunkError;
use crate::foreign::ForeignError;
use crate::memory::{SMALL_SIZE_MAX, reserved, trim};
use crate::store::ChunkStore;

/// Largest piece of a local chunk.
const LOCAL_PIECE_SIZE_MAX: u32 = 1 << 20;
/// The piece size of a local chunk for a reader that was slow. While there are many readers, this size applies to every
/// reader that is not known to be fast. A volume reads and verifies whole blocks, which are larger than such a piece.
/// So the piece is copied out of its block, and the block is read again for the next piece.
const SLOW_PIECE_SIZE: usize = 16 << 10;
/// The initial piece size for remote chunks, where each piece costs a round trip.
const REMOTE_PIECE_SIZE_FIRST: u32 = 256 << 10;
/// How many consecutive bytes a reader must consume quickly to count as fast. Even a slow reader appears fast until its
/// network buffers are full, so this value is larger than those buffers are expected to be.
const PROVEN_SIZE: u64 = 512 << 10;
/// A reader is slow if it takes longer for a piece than this rate allows, plus a grace period of `DELAY_MAX`.
const FAST_BYTES_PER_SECOND: f64 = (4 << 20) as f64;
const DELAY_MAX: Duration = Duration::from_millis(20);
/// The timeout for fetching one piece from another datacenter.
const REMOTE_WAIT: Duration = Duration::from_secs(30);
/// The same after a tier has failed here. It has probably failed for the other datacenters too.
const WAIT_AFTER_TIER: Duration = Duration::from_secs(5);

/// An object's bytes: its chunks, and its data key if they are encrypted.
pub struct Source<'a> {
    pub chunks: &'a [ChunkRef],
    /// See `ChunkList::first_fids`.
    pub first_fids: &'a [Fid],
    /// See `Encryption::places`.
    pub positions: &'a [KeyPosition],
    /// The parts of a multipart object. Decryption needs them, because chunks are numbered from the start of their
    /// part.
    pub parts: &'a [PartSize],
    pub key: Option<Arc<DataKey>>,
}

/// The permission to read chunks. They are reclaimed some time after their object was replaced or deleted, so a long
/// read must renew it.
#[async_trait]
pub trait ReadLease: Send {
    /// Whether `renew` must be called before the next piece is read.
    fn is_due(&self) -> bool;

    /// Returns the object if a transition has given it other chunks. The lease then covers only those.
    ///
    /// # Errors
    /// The chunks may be gone, and the stream must end.
    async fn renew(&mut self) -> Result<Option<ObjectBody>, ChunkError>;
}

/// A range of one needle.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Piece {
    fid: Fid,
    /// The byte range within the needle's stored data, or within the plaintext of a compressed chunk.
    range: Range<u32>,
    sealed: Option<SealedPiece>,
    uses_cache: bool,
    compressed: Option<Arc<CompressedChunk>>,
}

/// What the pieces of a compressed chunk share.
#[derive(Debug, PartialEq, Eq)]
struct CompressedChunk {
    fid: Fid,
    position: ChunkPosition,
    plain_length: u32,
    /// The length of the needle's data. It is known for the last chunk of a run.
    stored_length: Option<u32>,
    table: OnceCell<BlockTable>,
}

/// What is needed to decrypt a piece.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SealedPiece {
    position: ChunkPosition,
    /// The plaintext size of the whole chunk.
    chunk_length: u32,
    window: Window,
}

impl Piece {
    fn size(&self) -> usize {
        self.range.len()
    }
}

/// The remaining data of a running stream.
struct Rest {
    store: Arc<ChunkStore>,
    key: Option<Arc<DataKey>>,
    pieces: Pieces,
    pace: Pace,
    ahead: Option<JoinHandle<Result<Bytes, ChunkError>>>,
    /// `None` for a blob of the REST interface, because a blob has no row in the index.
    lease: Option<Box<dyn ReadLease>>,
}

async fn next_piece(rest: Option<Rest>) -> Option<(Result<Bytes, StreamError>, Option<Rest>)> {
    let mut rest = rest?;
    if rest.pieces.is_empty() && rest.ahead.is_none() {
        return None;
    }
    match rest.next().await {
        Ok(bytes) => Some((Ok(bytes), Some(rest))),
        Err(error) => {
            tracing::warn!(%error, "a read failed during a response");
            Some((Err(StreamError::Storage(error.to_string())), None))
        }
    }
}

impl Rest {
    /// Reads the next piece. Must not be called after the last piece.
    async fn next(&mut self) -> Result<Bytes, ChunkError> {
        self.pace.piece_requested();
        if let Some(lease) = self.lease.as_mut().filter(|lease| lease.is_due())
            && let Some(moved) = lease.renew().await?
        {
            let (list, positions, key) = (moved.list(), moved.attributes.key_positions(), self.key.clone());
            let source =
                Source { chunks: &list.chunks, first_fids: &list.first_fids, positions, parts: &moved.parts, key };
            self.pieces = Pieces::new(&source, self.pieces.range.clone())?;
        }
        let bytes = match self.ahead.take() {
            Some(task) => match task.await {
                Ok(read) => read?,
                Err(error) => return Err(ChunkError::Storage(format!("a read ended early: {error}"))),
            },
            None => {
                if let Some((piece, permit)) = self.large_piece() {
                    self.store.read_piece(piece, self.key.as_deref(), permit).await?
                } else {
                    let (piece, permit) = self.small_piece().await?;
                    let is_part = piece.size() <= SLOW_PIECE_SIZE && !self.pieces.is_empty();
                    let bytes = self.store.read_bytes(piece, self.key.as_deref()).await?;
                    // Copy the piece, because a slice would keep its whole block in memory.
                    let bytes = if is_part { Bytes::copy_from_slice(&bytes) } else { bytes };
                    reserved(bytes, permit)
                }
            }
        };
        if self.pace.is_fast() {
            self.ahead = self.large_piece().map(|(piece, permit)| {
                let (store, key) = (self.store.clone(), self.key.clone());
                meridian_env::spawn(async move { store.read_piece(piece, key.as_deref(), permit).await })
            });
        }
        self.pace.give(bytes.len());
        Ok(bytes)
    }

    /// The next piece, with its memory reservation, if that piece can be large. Returns `None` if the reader is slow,
    /// if little data is left, or if too little memory is free.
    fn large_piece(&mut self) -> Option<(Piece, OwnedSemaphorePermit)> {
        let is_here = self.store.is_here(self.pieces.chunk()?);
        let size_max = self.pace.size_max(is_here);
        let size = self.pieces.size(size_max);
        if size <= SMALL_SIZE_MAX {
            return None;
        }
        let mut permit = self.store.memory.spare(size, self.pace.is_fast())?;
        let piece = self.take(size_max, is_here)?;
        trim(&mut permit, piece.size());
        Some((piece, permit))
    }

    /// A blob never uses the cache, because it has no row that would say that it was deleted.
    fn take(&mut self, size_max: u32, is_here: bool) -> Option<Piece> {
        Some(Piece { uses_cache: !is_here && self.lease.is_some(), ..self.pieces.next(size_max)? })
    }

    async fn small_piece(&mut self) -> Result<(Piece, OwnedSemaphorePermit), ChunkError> {
        let is_slow = self.pace.was_slow || self.store.memory.has_many_pieces();
        let is_here = self.pieces.chunk().is_some_and(|chunk| self.store.is_here(chunk));
        let size_max = if is_slow && is_here { SLOW_PIECE_SIZE } else { SMALL_SIZE_MAX } as u32;
        let mut permit = self.store.memory.small(self.pieces.size(size_max)).await?;
        let piece = self.take(size_max, is_here).expect("the stream has not ended");
        trim(&mut permit, piece.size());
        Ok((piece, permit))
    }
}

/// How fast a reader consumes its data, which determines how much is read for it at a time.
#[derive(Default)]
struct Pace {
    /// When the reader got its last piece, and the piece's size.
    given: Option<(Instant, usize)>,
    /// Bytes that the reader has consumed quickly since it was last slow.
    taken_quickly: u64,
    was_slow: bool,
}

impl Pace {
    /// Called when the reader requests the next piece. Records how quickly it consumed the previous one.
    fn piece_requested(&mut self) {
        let Some((since, size)) = self.given.take() else { return };
        if since.elapsed() > DELAY_MAX + Duration::from_secs_f64(size as f64 / FAST_BYTES_PER_SECOND) {
            (self.taken_quickly, self.was_slow) = (0, true);
        } else {
            self.taken_quickly += size as u64;
        }
    }

    fn give(&mut self, size: usize) {
        self.given = Some((Instant::now(), size));
    }

    fn is_fast(&self) -> bool {
        self.taken_quickly >= PROVEN_SIZE
    }

    /// The maximum size of the next piece. `is_here` is true for a local chunk and false for a remote one.
    fn size_max(&self, is_here: bool) -> u32 {
        match (self.is_fast(), is_here) {
            (false, _) if self.was_slow => SMALL_SIZE_MAX as u32,
            (_, true) => LOCAL_PIECE_SIZE_MAX,
            (true, false) => CHUNK_SIZE_MAX as u32,
            (false, false) => REMOTE_PIECE_SIZE_FIRST,
        }
    }
}

/// The consecutive chunks that one `ChunkRef` refers to, and their position in the object.
struct Span {
    chunk: ChunkRef,
    /// The fid from which the key of the first chunk derives.
    first_fid: Fid,
    /// The offset in the object.
    start: u64,
    /// The plaintext size of the span's last chunk.
    last_length: u32,
    /// The number of the part that contains the span's first chunk. `index` is the index of that chunk within the part.
    part: u16,
    index: u32,
}

impl Span {
    fn end(&self) -> u64 {
        self.start + self.whole_size() + u64::from(self.last_length)
    }

    fn whole_size(&self) -> u64 {
        u64::from(self.chunk.whole_before) * CHUNK_SIZE_MAX as u64
    }
}

/// Splits a range of an object into pieces of its chunks. A piece of an encrypted chunk ends at a block boundary, so
/// that no block is read twice. Pieces are computed one by one, because an object of 5 TiB has millions of them.
struct Pieces {
    /// The spans that the range overlaps.
    spans: std::vec::IntoIter<Span>,
    /// The range that is not yet split into pieces.
    range: Range<u64>,
    is_sealed: bool,
    /// The compressed chunk of the previous piece.
    compressed: Option<Arc<CompressedChunk>>,
}

impl Pieces {
    fn new(source: &Source<'_>, range: Range<u64>) -> Result<Self, ChunkError> {
        let mut spans = Vec::new();
        let mut positions = ChunkPositions::new(source.parts);
        let mut start = 0u64;
        for (number, chunk) in source.chunks.iter().enumerate() {
            let last_length = match source.key.as_ref().filter(|_| chunk.compressed.is_none()) {
                None => chunk.length,
                Some(_) => {
                    plain_length(chunk.length).ok_or_else(|| damaged("an encrypted chunk has an invalid length"))?
                }
            };
            if let Ok(found) = source.positions.binary_search_by_key(&start, |position| position.offset) {
                (positions.part, positions.index) = (source.positions[found].part, source.positions[found].index);
            }
            let (part, index) = positions.next(start, chunk.count());
            let first_fid = source.first_fids.get(number).copied().unwrap_or(chunk.fid);
            let span = Span { chunk: *chunk, first_fid, start, last_length, part, index };
            start = span.end();
            if range.start < start && range.end > span.start {
                spans.push(span);
            }
        }
        if range.end > start {
            // The row's size exceeds its chunks. Fail instead of returning a short body.
            return Err(ChunkError::Storage(format!("the row has chunks for {start} bytes, {} are needed", range.end)));
        }
        Ok(Self { spans: spans.into_iter(), range, is_sealed: source.key.is_some(), compressed: None })
    }

    fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    /// The `ChunkRef` that contains the next piece.
    fn chunk(&mut self) -> Option<&ChunkRef> {
        if self.is_empty() {
            return None;
        }
        while self.spans.as_slice().first()?.end() <= self.range.start {
            self.spans.next();
        }
        self.spans.as_slice().first().map(|span| &span.chunk)
    }

    /// The most memory that a piece of up to `step` bytes takes.
    fn size(&self, step: u32) -> usize {
        (self.range.end - self.range.start).min(u64::from(step)) as usize
    }

    /// The next piece, of `step` bytes at most.
    fn next(&mut self, step: u32) -> Option<Piece> {
        self.chunk()?;
        let at = self.range.start;
        let span = self.spans.as_slice().first()?;
        // The last chunk can be larger than `CHUNK_SIZE_MAX`, for example if it is the needle of a blob. The division
        // could then give too high a chunk number, so limit the result.
        let number = ((at - span.start) / CHUNK_SIZE_MAX as u64).min(u64::from(span.chunk.whole_before));
        let is_last = number == u64::from(span.chunk.whole_before);
        let length = if is_last { span.last_length } else { CHUNK_SIZE_MAX as u32 };
        let start = span.start + number * CHUNK_SIZE_MAX as u64;
        // Both offsets are within the chunk, whose length is a u32.
        let (from, to) = ((at - start) as u32, (self.range.end - start).min(u64::from(length)) as u32);
        let [fid, first_fid] =
            [span.chunk.fid, span.first_fid].map(|it| Fid { key: NeedleKey(it.key.0 + number), ..it });
        let position = ChunkPosition { fid: first_fid, part: span.part, index: span.index + number as u32 };
        let is_sealed = self.is_sealed && span.chunk.compressed.is_none();
        let next = if is_sealed { end_of_blocks(from, step) } else { end_of_step(from, step) }.min(to);
        self.range.start = start + u64::from(next);
        self.compressed = self.compressed.take().filter(|chunk| chunk.position == position).or_else(|| {
            let stored_length = Some(span.chunk.compressed?).filter(|_| is_last);
            Some(Arc::new(CompressedChunk {
                fid,
                position,
                plain_length: length,
                stored_length,
                table: OnceCell::new(),
            }))
        });
        Some(match is_sealed {
            false => {
                Piece { fid, range: from..next, sealed: None, uses_cache: false, compressed: self.compressed.clone() }
            }
            true => sealed_piece(fid, position, from..next, length),
        })
    }
}

/// Returns the end offset of a piece of at most `step` bytes. Volumes verify data in blocks, so the offset is rounded
/// down to a block boundary, unless the piece would then be empty.
fn end_of_step(from: u32, step: u32) -> u32 {
    let end = from.saturating_add(step);
    let aligned = end / SMALL_SIZE_MAX as u32 * SMALL_SIZE_MAX as u32;
    if aligned > from { aligned } else { end }
}

/// The end of an encrypted piece. The piece starts with the cipher block that contains `from`. It covers `step /
/// BLOCK_SIZE` blocks, and at least one.
fn end_of_blocks(from: u32, step: u32) -> u32 {
    let blocks = (step / BLOCK_SIZE).max(1);
    (from / BLOCK_SIZE).saturating_add(blocks).saturating_mul(BLOCK_SIZE)
}

fn sealed_piece(fid: Fid, position: ChunkPosition, range: Range<u32>, chunk_length: u32) -> Piece {
    let window = window(range, chunk_length).expect("a piece has some bytes of its chunk");
    let range = window.stored.clone();
    Piece {
        fid,
        range,
        sealed: Some(SealedPiece { position, chunk_length, window }),
        uses_cache: false,
        compressed: None,
    }
}

fn damaged(what: &str) -> ChunkError {
    ChunkError::Storage(what.to_owned())
}

/// Computes each chunk's part number and its index within that part. Decryption needs the same values that encryption
/// used.
struct ChunkPositions<'a> {
    parts: std::slice::Iter<'a, PartSize>,
    part: u16,
    part_end: u64,
    index: u32,
}

impl<'a> ChunkPositions<'a> {
    fn new(parts: &'a [PartSize]) -> Self {
        let whole = if parts.is_empty() { u64::MAX } else { 0 };
        Self { parts: parts.iter(), part: 0, part_end: whole, index: 0 }
    }

    /// Takes a run of `count` chunks that begins at the object offset `start`. Returns the part number and the index of
    /// its first chunk. Runs must be passed in the order of the object.
    fn next(&mut self, start: u64, count: usize) -> (u16, u32) {
        while start >= self.part_end
            && let Some(part) = self.parts.next()
        {
            self.part = part.number;
            self.part_end += part.size;
            self.index = 0;
        }
        let position = (self.part, self.index);
        self.index += count as u32;
        position
    }
}

impl SealedPiece {
    fn open(&self, key: &DataKey, stored: &[u8]) -> Result<Vec<u8>, ChunkError> {
        let cipher = key.chunk(self.position, self.chunk_length);
        cipher.open(&self.window, stored).map_err(|error| ChunkError::Storage(error.to_string()))
    }
}

impl ChunkStore {
    /// Opens `range` of an object. `lease` limits how long the stream may continue after the object was replaced or
    /// deleted. The first piece is read here, so that missing bytes fail the request before the response has begun.
    ///
    /// # Errors
    /// `Busy`, `Unavailable`, `Storage`. The stream reports the failures of later pieces.
    #[boxed]
    pub async fn open_stream(
        self: &Arc<Self>,
        source: &Source<'_>,
        range: Range<u64>,
        lease: Option<Box<dyn ReadLease>>,
    ) -> Result<ByteStream, ChunkError> {
        let pieces = Pieces::new(source, range)?;
        if pieces.is_empty() {
            return Ok(stream::empty().boxed());
        }
        let mut rest = Rest {
            store: Arc::clone(self),
            key: source.key.clone(),
            pieces,
            pace: Pace::default(),
            ahead: None,
            lease,
        };
        let first = rest.next().await?;
        if rest.pieces.is_empty() {
            return Ok(stream::once(async move { Ok(first) }).boxed());
        }
        Ok(stream::once(async move { Ok(first) }).chain(stream::unfold(Some(rest), next_piece)).boxed())
    }

    fn is_here(&self, chunk: &ChunkRef) -> bool {
        self.replicas.is_here(chunk.fid.volume, chunk.end_offset)
    }

    /// Like `read_bytes`, but the bytes keep their memory reservation until they are dropped.
    async fn read_piece(
        &self,
        piece: Piece,
        key: Option<&DataKey>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Bytes, ChunkError> {
        let bytes = self.read_bytes(piece, key).await?;
        Ok(reserved(bytes, permit))
    }

    /// Returns the plaintext of a piece.
    async fn read_bytes(&self, piece: Piece, key: Option<&DataKey>) -> Result<Bytes, ChunkError> {
        if let Some(chunk) = &piece.compressed {
            return Box::pin(self.read_compressed(chunk, piece.range, key, piece.uses_cache)).await.map(Bytes::from);
        }
        let bytes = self.read_cached(piece.fid, piece.range, piece.uses_cache).await?;
        let looks_compressed = || bytes.get(..5).is_some_and(|table| BlockTable::decode(table, 1, None).is_ok());
        match (&piece.sealed, key) {
            (None, _) if Planted::CompressionGuessedFromBytes.is_enabled() && looks_compressed() => {
                Ok(bytes.slice(5..))
            }
            (None, _) => Ok(bytes),
            (Some(sealed), Some(key)) => Ok(Bytes::from(sealed.open(key, &bytes)?)),
            (Some(_), None) => Err(damaged("encrypted bytes without a key")),
        }
    }

    /// The table costs a read of its own, once for each chunk, unless the whole needle is needed or is small.
    async fn read_compressed(
        &self,
        chunk: &CompressedChunk,
        plain: Range<u32>,
        key: Option<&DataKey>,
        uses_cache: bool,
    ) -> Result<Vec<u8>, ChunkError> {
        let (fid, sealing) = (chunk.fid, key.map(|key| (key, chunk.position)));
        let is_all = plain == (0..chunk.plain_length);
        let whole = match chunk.stored_length.filter(|length| is_all || *length <= SMALL_SIZE_MAX as u32) {
            Some(length) => Some(self.read_cached(fid, 0..length, uses_cache).await?),
            None => None,
        };
        let table = match chunk.table.get() {
            Some(table) => table,
            None => {
                let range = 0..BlockTable::stored_length(chunk.plain_length, key.is_some());
                let stored = self.read_unless_held(fid, range, whole.as_ref(), uses_cache).await?;
                let table = BlockTable::decode(&stored, chunk.plain_length, sealing)?;
                chunk.table.get_or_init(|| std::future::ready(table)).await
            }
        };
        table.read(
            &plain,
            &self.read_unless_held(fid, table.stored_range(&plain), whole.as_ref(), uses_cache).await?,
            sealing,
        )
    }

    async fn read_unless_held(
        &self,
        fid: Fid,
        range: Range<u32>,
        whole: Option<&Bytes>,
        uses_cache: bool,
    ) -> Result<Bytes, ChunkError> {
        match whole {
            Some(whole) if whole.len() < range.end as usize => Err(compression::damaged()),
            Some(whole) => Ok(whole.slice(range.start as usize..range.end as usize)),
            None => self.read_cached(fid, range, uses_cache).await,
        }
    }

    async fn read_cached(&self, fid: Fid, range: Range<u32>, uses_cache: bool) -> Result<Bytes, ChunkError> {
        let (cache, start) = (self.cache.as_ref().filter(|_| uses_cache), range.start);
        if let Some(bytes) = cache.and_then(|cache| cache.get(fid, range.clone())) {
            return Ok(bytes);
        }
        let bytes = self.read_stored(fid, range).await?;
        if let Some(cache) = cache {
            cache.insert(fid, start, &bytes);
        }
        Ok(bytes)
    }

    /// Reads bytes of a needle from a replica or mirror in this datacenter, or else from another datacenter.
    pub(crate) async fn read_stored(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, ChunkError> {
        let size = range.len();
        let bytes = match self.replicas.read(fid, range.clone()).await {
            Ok(bytes) => bytes,
            Err(error) if let Some(remote) = self.replicas.layouts().remote_of(fid.volume) => {
                let fetched = tokio::time::timeout(WAIT_AFTER_TIER, Box::pin(self.fetch(fid, range))).await;
                let cause =
                    if error.is_of_existing_needle() { error.to_string() } else { "no node can read them".to_owned() };
                let failed =
                    || ChunkError::unavailable(format!("the object's bytes are in the remote {remote}, and {cause}"));
                fetched.ok().and_then(Result::ok).ok_or_else(failed)?
            }
            Err(error) => {
                // The needle has not arrived here yet, or is damaged. Try another datacenter. If that fails too, the
                // client gets an error, and never wrong bytes (promise 8 in docs/rules.md).
                tracing::debug!(?fid, %error, "reading bytes from another datacenter");
                Box::pin(self.fetch(fid, range)).await?
            }
        };
        if bytes.len() != size {
            return Err(ChunkError::Storage(format!("read {} bytes of {fid:?}, expected {size}", bytes.len())));
        }
        Ok(bytes)
    }

    async fn fetch(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, ChunkError> {
        match tokio::time::timeout(REMOTE_WAIT, self.remote.fetch(fid, range)).await {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(error @ (ForeignError::Unreachable { .. } | ForeignError::NotFound { .. }))) => {
                Err(ChunkError::unavailable(format!("the object's bytes are not here: {error}")))
            }
            Err(_) => {
                let datacenter = fid.volume.datacenter();
                let reason = format!("the object's bytes are not here, and datacenter {datacenter} is too slow");
                Err(ChunkError::unavailable(reason))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_cipher::stored_length;
    use meridian_types::{Cookie, DatacenterId, NeedleKey, Timestamp, VolumeId};

    fn chunk(key: u64, length: u32) -> ChunkRef {
        let volume = VolumeId::new(1, DatacenterId::new(1).unwrap()).unwrap();
        let fid = Fid { volume, key: NeedleKey(key), cookie: Cookie(1) };
        ChunkRef { fid, whole_before: 0, compressed: None, length, end_offset: 0, stamp: Timestamp::ZERO }
    }

    fn pieces_of(source: &Source<'_>, range: &Range<u64>, step: u32) -> Result<Vec<Piece>, ChunkError> {
        let mut pieces = Pieces::new(source, range.clone())?;
        Ok(std::iter::from_fn(|| pieces.next(step)).collect())
    }

    fn plain(chunks: &[ChunkRef]) -> Source<'_> {
        Source { chunks, first_fids: &[], positions: &[], parts: &[], key: None }
    }

    fn cut(range: Range<u64>, step: u32) -> Vec<(u64, Range<u32>)> {
        let chunks = [chunk(1, 10), chunk(2, 10), chunk(3, 5)];
        let pieces = pieces_of(&plain(&chunks), &range, step).unwrap();
        pieces.into_iter().map(|piece| (piece.fid.key.0, piece.range)).collect()
    }

    #[test]
    fn ranges_are_split_at_chunks_and_pieces() {
        assert_eq!(cut(0..25, 100), vec![(1, 0..10), (2, 0..10), (3, 0..5)]);
        assert_eq!(cut(9..11, 100), vec![(1, 9..10), (2, 0..1)]);
        assert_eq!(cut(10..20, 4), vec![(2, 0..4), (2, 4..8), (2, 8..10)]);
        assert_eq!(cut(24..25, 4), vec![(3, 4..5)]);
        assert_eq!(cut(7..7, 4), vec![]);
    }

    #[test]
    fn every_range_is_covered_exactly() {
        for step in [1, 3, 10, 100] {
            for start in 0..25 {
                for end in start..=25 {
                    let total: usize = cut(start..end, step).iter().map(|(_, range)| range.len()).sum();
                    assert_eq!(total as u64, end - start);
                }
            }
        }
    }

    #[test]
    fn missing_chunks_are_reported_as_damage() {
        let short = pieces_of(&plain(&[chunk(1, 10)]), &(0..11), 100);
        assert!(matches!(short, Err(ChunkError::Storage(_))));
    }

    #[test]
    fn a_run_of_chunks_gives_the_same_pieces_as_separate_chunks() {
        let whole = CHUNK_SIZE_MAX as u32;
        for encrypted in [false, true] {
            let key = encrypted.then(|| Arc::new(DataKey::new([1; 32])));
            let stored = |plain| if encrypted { stored_length(plain).unwrap() } else { plain };
            let run = [chunk(1, stored(9)), ChunkRef { whole_before: 2, ..chunk(7, stored(5)) }, chunk(20, stored(3))];
            let single =
                [(1, 9), (7, whole), (8, whole), (9, 5), (20, 3)].map(|(key, plain)| chunk(key, stored(plain)));
            let size = 2 * u64::from(whole) + 17;
            let cut = |chunks: &[ChunkRef], range, step| {
                pieces_of(
                    &Source { chunks, first_fids: &[], positions: &[], parts: &[], key: key.clone() },
                    &range,
                    step,
                )
                .unwrap()
            };
            for start in [0, 8, 9, 10, u64::from(whole) + 8, u64::from(whole) + 9, size - 8, size - 1] {
                for (end, step) in [(size, whole), (size, u32::MAX), (size, 1 << 20), (start + 1, whole)] {
                    assert_eq!(cut(&run, start..end, step), cut(&single, start..end, step));
                }
            }
        }
    }

    fn part(number: u16, size: u64) -> PartSize {
        PartSize { number, size, checksum: None }
    }

    #[test]
    fn encrypted_pieces_consist_of_whole_blocks() {
        let stored = |plain| stored_length(plain).unwrap();
        let chunks = [chunk(1, stored(3 * BLOCK_SIZE)), chunk(2, stored(5)), chunk(3, stored(7)), chunk(4, stored(1))];
        let sizes = [part(2, 3 * u64::from(BLOCK_SIZE) + 5), part(3, 0), part(9, 7), part(11, 1)];
        let key = Some(Arc::new(DataKey::new([1; 32])));
        let source = Source { chunks: &chunks, first_fids: &[], positions: &[], parts: &sizes, key };
        let size = 3 * u64::from(BLOCK_SIZE) + 13;
        let pieces = pieces_of(&source, &(1..size), 2 * BLOCK_SIZE + 9).unwrap();
        let found: Vec<_> = pieces
            .iter()
            .map(|piece| {
                let sealed = piece.sealed.as_ref().unwrap();
                (sealed.position.part, sealed.position.index, sealed.window.first_block, sealed.window.take)
            })
            .collect();
        let expected =
            [(2, 0, 0, 2 * BLOCK_SIZE - 1), (2, 0, 2, BLOCK_SIZE), (2, 1, 0, 5), (9, 0, 0, 7), (11, 0, 0, 1)];
        assert_eq!(found, expected);
        for start in [0, 1, 70_000, size - 9, size - 1] {
            for step in [1, BLOCK_SIZE, 1 << 20] {
                let pieces = pieces_of(&source, &(start..size), step).unwrap();
                let taken: u64 = pieces.iter().map(|it| u64::from(it.sealed.as_ref().unwrap().window.take)).sum();
                assert_eq!(taken, size - start);
            }
        }
        let odd =
            Source { chunks: &[chunk(1, 16)], first_fids: &[], positions: &[], parts: &[], key: source.key.clone() };
        assert!(matches!(pieces_of(&odd, &(0..1), 100), Err(ChunkError::Storage(_))));
    }
}
