//! Receives a body: splits it into chunks, appends each durably to a volume, and hashes it in parallel.
//!
//! The chunks belong to no object until their row is committed.
//! They are discarded if it is certain that the row was not committed (retry-under-request-id).
//!
//! Invariants: chunks are in the order of the body. At most `CHUNKS_IN_FLIGHT_MAX` chunks of one body wait for their
//! append. Each chunk keeps its memory reservation until it is stored. A body fails if it is shorter or longer than
//! announced.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, StreamExt, stream};
use meridian_boxed::boxed;
use meridian_cipher::{ChunkPosition, DataKey, stored_length};
use meridian_control::ControlError;
use meridian_env::entropy;
use meridian_index::{CHUNKS_IN_RUN_MAX, ChunkRef};
use meridian_replicas::OpenWrite;
use meridian_traces::{Instrument, Parent, Span, Traced};
use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{Fid, NeedleKey, Timestamp, WriteCode};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;

use crate::body::ByteStream;
use crate::compression;
use crate::error::ChunkError;
use crate::incoming::{Gathered, Incoming};
use crate::md5_lanes::BodyMd5;
use crate::store::ChunkStore;

/// At most this many chunks of a body are being appended while the next chunk is read.
const CHUNKS_IN_FLIGHT_MAX: usize = 2;
/// The maximum number of volumes that are tried for one chunk before the write fails.
const APPEND_ATTEMPTS_MAX: u32 = 4;
/// The maximum number of chunks that get a trace span in a sampled request.
const CHUNKS_TRACED_MAX: u32 = 4;
/// The timeout of one append. It also limits the wait for a stalled disk.
const APPEND_WAIT: Duration = Duration::from_secs(30);
/// At most this many orphan chunks of a body are deleted concurrently. An orphan chunk is a chunk without a row.
/// Concurrent deletes share disk syncs.
const DELETES_IN_FLIGHT_MAX: usize = 16;
/// A body up to this size is appended by the request's own task, because spawning another task costs more than it
/// saves.
const APPEND_INLINE_SIZE_MAX: usize = 16 << 10;

/// A body that is durable and has no row yet.
pub struct StoredBody {
    pub size: u64,
    /// `None` without `BodyStorage::needs_md5`.
    pub md5: Option<[u8; 16]>,
    pub chunks: UncommittedChunks,
}

/// Chunks without a row. When dropped, they are deleted in the background.
pub struct UncommittedChunks {
    store: Arc<ChunkStore>,
    pub(crate) chunks: Vec<ChunkRef>,
    appends: VecDeque<Append>,
    /// The stored size of a full chunk.
    pub(crate) whole_length: u32,
    open: OpenWrite,
}

/// An append that is not completed.
enum Append {
    /// Runs in parallel with the reading of the body.
    Beside(JoinHandle<Result<ChunkRef, ChunkError>>),
    /// Begins when it is awaited, and continues in the background if its caller is dropped. If the body fails before
    /// the append has begun, the append is dropped and writes nothing.
    Here { append: BoxFuture<'static, Result<ChunkRef, ChunkError>>, begun: bool },
}

impl Append {
    async fn end(&mut self) -> Result<ChunkRef, ChunkError> {
        match self {
            Append::Here { append, begun } => {
                *begun = true;
                append.await
            }
            Append::Beside(task) => match task.await {
                Ok(appended) => appended,
                Err(error) => Err(ChunkError::Storage(format!("an append ended early: {error}"))),
            },
        }
    }

    fn has_begun(&self) -> bool {
        matches!(self, Append::Beside(_) | Append::Here { begun: true, .. })
    }
}

impl UncommittedChunks {
    pub(crate) fn new(store: &Arc<ChunkStore>, is_sealed: bool) -> Self {
        let sealed = stored_length(CHUNK_SIZE_MAX as u32).filter(|_| is_sealed);
        let whole_length = sealed.unwrap_or(CHUNK_SIZE_MAX as u32);
        Self {
            store: store.clone(),
            chunks: Vec::new(),
            appends: VecDeque::new(),
            whole_length,
            open: store.replicas.begin_write(),
        }
    }

    /// The chunks, in the order of their bytes.
    pub fn references(&self) -> &[ChunkRef] {
        &self.chunks
    }

    /// Passes the chunks to the caller, which proposes their row to the partition. The chunks are then no longer
    /// deleted on drop. From here on they may be deleted only if the proposal is definitely refused
    /// (retry-under-request-id).
    pub fn release(mut self) -> Vec<ChunkRef> {
        assert!(self.appends.is_empty(), "a body is complete before its chunks are proposed");
        std::mem::take(&mut self.chunks)
    }

    async fn settle(&mut self, in_flight_max: usize) -> Result<(), ChunkError> {
        while self.appends.len() > in_flight_max {
            let append = self.appends.front_mut().expect("there are more than in_flight_max");
            let ended = append.end().await; // pop later: after a cancellation, `drop` must still find the append
            self.appends.pop_front();
            ended?.append_to(&mut self.chunks, self.whole_length);
        }
        Ok(())
    }
}

impl ChunkStore {
    /// Takes back chunks that were released, and that no proposal refers to yet.
    pub fn uncommitted(self: &Arc<Self>, chunks: Vec<ChunkRef>) -> UncommittedChunks {
        let mut uncommitted = UncommittedChunks::new(self, false);
        uncommitted.chunks = chunks;
        uncommitted
    }
}

impl Drop for UncommittedChunks {
    fn drop(&mut self) {
        self.appends.retain(Append::has_begun);
        if self.chunks.is_empty() && self.appends.is_empty() {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (store, mut chunks) = (self.store.clone(), std::mem::take(&mut self.chunks));
        let (appends, open) = (std::mem::take(&mut self.appends), self.open.clone());
        runtime.spawn(async move {
            for mut append in appends {
                if let Ok(chunk) = append.end().await {
                    chunks.push(chunk);
                }
            }
            store.delete_chunks(chunks).await;
            drop(open);
        });
    }
}

/// The chunks that a proposal refers to. This value may be dropped before the outcome of the proposal is known, for
/// example when the client disconnects. The drop does not delete the chunks. If no row references them, the background
/// search for unused needles (the records of a volume) deletes them later.
pub struct ProposedChunks {
    store: Arc<ChunkStore>,
    pub(crate) chunks: Vec<ChunkRef>,
    open: OpenWrite,
}

impl ProposedChunks {
    pub fn new(store: &Arc<ChunkStore>, chunks: Vec<ChunkRef>) -> Self {
        Self { store: store.clone(), chunks, open: store.replicas.begin_write() }
    }

    /// Records that a committed row references the chunks.
    pub fn committed(mut self) {
        self.chunks.clear();
    }

    /// Deletes the chunks in the background, because no row references them or ever will.
    pub fn discard(mut self) {
        let (store, chunks) = (self.store.clone(), std::mem::take(&mut self.chunks));
        let open = self.open.clone();
        meridian_env::spawn(async move {
            store.delete_chunks(chunks).await;
            drop(open);
        });
    }
}

impl Drop for ProposedChunks {
    fn drop(&mut self) {
        self.chunks.iter().for_each(|chunk| self.store.replicas.write_is_unknown(chunk.fid.volume));
    }
}

/// The greatest stamp among the chunks. The leader of the partition must advance its clock past this stamp before it
/// stamps the row that refers to these chunks (closed-before-watermark).
pub fn greatest_stamp(chunks: &[ChunkRef]) -> Timestamp {
    chunks.iter().map(|chunk| chunk.stamp).max().unwrap_or(Timestamp::ZERO)
}

/// Where and how the chunks of a body are stored.
#[derive(Debug, Clone, Copy)]
pub struct BodyStorage {
    pub code: WriteCode,
    /// Whether the body is compressed if its first block shrinks.
    pub compresses: bool,
    pub needs_md5: bool,
}

/// The plaintext of a chunk.
pub(crate) struct NewChunk {
    pub(crate) data: Bytes,
    /// The same for all chunks of a body, so that they form runs.
    pub(crate) compresses: bool,
    /// The result of `compression::probe`, for the first chunk.
    pub(crate) probed: Option<Vec<u8>>,
}

/// The bytes of a chunk that are encrypted or stored.
#[derive(Debug, Clone)]
pub struct EncodedChunk {
    pub data: Bytes,
    /// The length before compression.
    pub plain_length: u32,
    pub is_compressed: bool,
}

impl NewChunk {
    pub(crate) async fn encode(self, store: &ChunkStore) -> Result<EncodedChunk, ChunkError> {
        let (plain_length, is_compressed) = (self.data.len() as u32, self.compresses);
        Ok(EncodedChunk { data: self.compress(store).await?, plain_length, is_compressed })
    }

    async fn compress(self, store: &ChunkStore) -> Result<Bytes, ChunkError> {
        let Self { data, compresses, probed } = self;
        if !compresses {
            return Ok(data);
        }
        if data.len() <= compression::BLOCK_SIZE {
            return Ok(compression::compress(&data, probed).into());
        }
        let _turn = store.compressions.acquire().await;
        let compressed = meridian_env::spawn_blocking(move || compression::compress(&data, probed).into()).await;
        compressed.map_err(|error| ChunkError::Storage(format!("a compression ended early: {error}")))
    }
}

/// How a body's chunks are encrypted.
#[derive(Clone)]
pub struct BodyCipher {
    pub key: Arc<DataKey>,
    /// The part number in a multipart upload; 0 for other objects.
    pub part: u16,
    /// The number of chunks of the part that precede this body.
    pub chunks_before: u32,
}

impl BodyCipher {
    /// For a body that is a whole part.
    pub fn new(key: &Arc<DataKey>, part: u16) -> Self {
        Self { key: Arc::clone(key), part, chunks_before: 0 }
    }

    /// `length` is that of the plaintext.
    fn seal(&self, fid: Fid, index: u32, data: &[u8], length: u32, is_compressed: bool) -> Bytes {
        let position = ChunkPosition { fid, part: self.part, index: self.chunks_before + index };
        Bytes::from(match is_compressed {
            true => compression::seal(data, length, &self.key, position),
            false => self.key.chunk(position, length).seal(data),
        })
    }
}

/// The needle ids (fids) that are reserved for a body's next chunks. They have consecutive needle keys in one volume,
/// so that a single `ChunkRef` can refer to all these chunks.
#[derive(Default)]
pub(crate) struct Names {
    next: Option<Fid>,
    /// The number of unused fids, including `next`.
    left: usize,
}

impl Names {
    /// Returns the fid for the next chunk. `more` is the number of further chunks that are expected after that chunk. A
    /// result of `None` means that the append chooses the fid itself. This happens if no fid is reserved and no further
    /// chunk is expected. It also happens if allocating fids fails, in which case the append retries the allocation and
    /// reports any error.
    pub(crate) async fn take(&mut self, store: &Arc<ChunkStore>, code: WriteCode, more: usize) -> Option<Fid> {
        if self.left == 0 && more == 0 {
            return None;
        }
        let last = self.next.filter(|_| self.left > 0).map(|next| next.volume);
        let volume = store.control.lease_again(code, last).await.ok()?;
        if self.left == 0 || self.next.is_none_or(|next| next.volume != volume) {
            let count = (more + 1).min(CHUNKS_IN_RUN_MAX);
            let key = store.control.next_keys(count as u64).await.ok()?;
            *self = Self { next: Some(Fid { volume, key, cookie: entropy::cookie() }), left: count };
        }
        let name = self.next?;
        self.next = Some(Fid { key: NeedleKey(name.key.0 + 1), ..name });
        self.left -= 1;
        Some(name)
    }
}

/// Appends one chunk. If the append fails, another volume is tried, up to `APPEND_ATTEMPTS_MAX` attempts in total. The
/// chunk is encrypted again for each attempt, because its encryption key depends on the needle's fid. `name` is the fid
/// for the first attempt.
pub(crate) async fn append_chunk(
    store: Arc<ChunkStore>,
    code: WriteCode,
    name: Option<Fid>,
    chunk: NewChunk,
    cipher: Option<(BodyCipher, u32)>,
    _permit: OwnedSemaphorePermit,
) -> Result<ChunkRef, ChunkError> {
    append_encoded(&store, code, name, &chunk.encode(&store).await?, cipher).await
}

pub(crate) async fn append_encoded(
    store: &ChunkStore,
    code: WriteCode,
    mut name: Option<Fid>,
    chunk: &EncodedChunk,
    cipher: Option<(BodyCipher, u32)>,
) -> Result<ChunkRef, ChunkError> {
    let EncodedChunk { ref data, plain_length, is_compressed } = *chunk;
    for _ in 0..APPEND_ATTEMPTS_MAX {
        let fid = match name.take() {
            Some(name) => name,
            None => {
                let volume = store.control.lease_volume(code).await.map_err(control_error)?;
                store.control.next_fid(volume).await.map_err(control_error)?
            }
        };
        let volume = fid.volume;
        let stored = match &cipher {
            Some((cipher, index)) => cipher.seal(fid, *index, data, plain_length, is_compressed),
            None => data.clone(),
        };
        let length = u32::try_from(stored.len()).expect("a chunk is at most CHUNK_SIZE_MAX and its tags");
        let append = store.replicas.append(volume, fid.key, fid.cookie, stored);
        match tokio::time::timeout(APPEND_WAIT, append).await {
            Ok(Ok(appended)) => {
                let (end_offset, stamp) = (appended.end_offset, appended.stamp);
                let (length, compressed) = if is_compressed { (plain_length, Some(length)) } else { (length, None) };
                return Ok(ChunkRef { fid, whole_before: 0, length, compressed, end_offset, stamp });
            }
            Ok(Err(error))
                if error.take_another() || (error.is_disk_full() && store.control.report_full(volume, code)) =>
            {
                tracing::warn!(%volume, %error, "an append failed; taking another volume");
            }
            // Log the full error. The client gets only its cause, without file and disk names.
            Ok(Err(error)) => {
                tracing::error!(%volume, %error, "an append failed");
                let reason = error.for_clients().map(|error| format!("the bytes could not be stored: {error}"));
                return Err(ChunkError::unavailable(
                    reason.unwrap_or_else(|| "the bytes could not be stored".to_owned()),
                ));
            }
            Err(_) => {
                tracing::warn!(%volume, "an append takes too long; taking another volume");
            }
        }
        store.control.report_failed(volume).await;
    }
    Err(ChunkError::unavailable("the bytes could not be stored"))
}

fn control_error(error: ControlError) -> ChunkError {
    match error {
        // The error states what is missing. Retrying does not help until the bucket's replica code or the datacenter's
        // machines change (code-fits-machines).
        ControlError::Placement(error) => ChunkError::Impossible(error.to_string()),
        ControlError::NoWritableVolume { code, reason } => {
            ChunkError::unavailable(format!("no volume of code {code} accepts writes now: {reason}"))
        }
        error => {
            tracing::error!(%error, "no volume for the bytes");
            ChunkError::unavailable(format!("no volume accepts writes now: {error}"))
        }
    }
}

impl ChunkStore {
    /// Stores a body of at most `size_max` bytes. If `length` is given, the body must have exactly that length. The
    /// chunks are encrypted if `cipher` is given. The spans of the first appends are children of `parent`.
    ///
    /// # Errors
    /// `EntityTooLarge`, `IncompleteBody`, `BodyTooLong`, `Body`, `Impossible`, `Busy`, `Unavailable`. The stored
    /// chunks are then discarded.
    #[boxed]
    pub async fn store_body(
        self: &Arc<Self>,
        storage: BodyStorage,
        body: ByteStream,
        length: Option<u64>,
        size_max: u64,
        cipher: Option<BodyCipher>,
        parent: Parent,
    ) -> Result<StoredBody, ChunkError> {
        if let Some(size) = length.filter(|length| *length > size_max) {
            return Err(ChunkError::EntityTooLarge { size, size_max });
        }
        // With encryption, each chunk is in memory twice: as plaintext and as ciphertext.
        let copies = if cipher.is_some() { 2 } else { 1 };
        let mut source = Incoming::new(body, storage.needs_md5.then(BodyMd5::new), copies);
        let mut chunks = UncommittedChunks::new(self, cipher.is_some());
        let mut names = Names::default();
        let mut size = 0u64;
        let (mut index, BodyStorage { code, mut compresses, .. }) = (0, storage);
        loop {
            let left = length.map_or(CHUNK_SIZE_MAX as u64, |length| length - size);
            let wanted = usize::try_from(left).unwrap_or(CHUNK_SIZE_MAX).min(CHUNK_SIZE_MAX);
            if wanted == 0 {
                break;
            }
            // Wait here if replication to another datacenter is too slow (backpressure). Reads use the same memory
            // budget and must not be delayed by this wait, so the chunk's memory is reserved only afterwards.
            self.remote.before_append(wanted).await;
            let Gathered { bytes: data, permit } = source.gather(&self.memory, &self.spool, wanted).await?;
            size += data.len() as u64;
            if size > size_max {
                return Err(ChunkError::EntityTooLarge { size, size_max });
            }
            if data.is_empty() {
                break;
            }
            chunks.settle(CHUNKS_IN_FLIGHT_MAX - 1).await?;
            let sealed = cipher.clone().map(|cipher| (cipher, index));
            let more = match length {
                Some(length) => (length - size).div_ceil(CHUNK_SIZE_MAX as u64) as usize,
                // The length is unknown, so guess that about as many chunks will follow as have been read.
                None => index as usize,
            };
            let name = names.take(self, code, more).await;
            let probed = (compresses && index == 0).then(|| compression::probe(&data)).flatten();
            compresses &= index > 0 || probed.is_some();
            let append =
                append_chunk(Arc::clone(self), code, name, NewChunk { data, compresses, probed }, sealed, permit);
            let span = if index < CHUNKS_TRACED_MAX { parent.child("append") } else { Span::none() };
            let append = match span.is_on() {
                true => Either::Left(append.instrument(span).boxed()),
                false => Either::Right(append),
            };
            let is_all = length == Some(size) && index == 0 && size <= APPEND_INLINE_SIZE_MAX as u64;
            chunks.appends.push_back(match is_all {
                true => Append::Here { append: append.boxed(), begun: false },
                false => Append::Beside(meridian_env::spawn(append)),
            });
            index += 1;
            // Hash the buffered bytes now, because their memory reservation ends with the chunk's append.
            source.settle().await?;
            if source.is_over() {
                break;
            }
        }
        if let Some(expected) = length {
            if size < expected {
                return Err(ChunkError::IncompleteBody { expected, received: size });
            }
            // The stream verifies the checksums in trailers only when it is read to its end.
            if !source.take(1).await?.is_empty() {
                return Err(ChunkError::BodyTooLong { expected });
            }
        }
        let md5 = source.finish().await?;
        chunks.settle(0).await?;
        Ok(StoredBody { size, md5, chunks })
    }

    /// Deletes orphan chunks. Needles that can't be deleted now are left to the search for unused needles
    /// (horizon-before-sweep).
    async fn delete_chunks(&self, chunks: Vec<ChunkRef>) {
        let deletes = chunks.iter().flat_map(ChunkRef::fids).map(|fid| async move {
            match self.replicas.delete(fid).await {
                Ok(()) => {}
                Err(error) if error.is_no_such_needle() => {}
                Err(error) => {
                    self.replicas.write_is_unknown(fid.volume);
                    tracing::debug!(?fid, %error, "could not delete an orphan chunk");
                }
            }
        });
        stream::iter(deletes).buffer_unordered(DELETES_IN_FLIGHT_MAX).collect::<()>().await;
    }
}
