//! Small bodies that travel with their proposals. The leader of the partition appends them, so that the small writes of
//! all nodes share its batches and syncs (docs/design/metadata.md#small-writes).

use std::sync::Arc;
use std::time::Duration;

use meridian_index::ChunkRef;
use meridian_types::WriteCode;
use tokio::sync::OwnedSemaphorePermit;

use crate::bytes_in::{BodyStorage, EncodedChunk, NewChunk, ProposedChunks, append_encoded};
use crate::incoming::{Gathered, Incoming};
use crate::md5_lanes::BodyMd5;
use crate::{ByteStream, ChunkError, ChunkStore, compression};

/// The largest body that travels with its proposal, in bytes.
pub const SMALL_BODY_SIZE_MAX: u64 = 16 << 10;
/// After this time, the leader leaves the append to the node of the request.
const LEADER_APPEND_WAIT: Duration = Duration::from_millis(500);

/// Exists while a small write is in progress on this node.
pub struct SmallWrite(Arc<()>);

impl SmallWrite {
    /// A write that is alone would share no batch, so it keeps its bytes on this node.
    pub fn is_alone(&self) -> bool {
        Arc::strong_count(&self.0) <= 2
    }
}

/// A body that is complete and verified, and is not stored yet.
pub struct HeldBody {
    store: Arc<ChunkStore>,
    pub code: WriteCode,
    pub chunk: EncodedChunk,
    /// `None` without `BodyStorage::needs_md5`.
    pub md5: Option<[u8; 16]>,
    _permit: OwnedSemaphorePermit,
}

impl HeldBody {
    /// Stores the body as any other.
    ///
    /// # Errors
    /// `Impossible`, `Unavailable`.
    pub async fn append(&self) -> Result<(ChunkRef, ProposedChunks), ChunkError> {
        self.store.append_for_proposal(self.code, &self.chunk).await
    }
}

impl ChunkStore {
    pub fn begin_small_write(&self) -> SmallWrite {
        SmallWrite(self.small_writes.clone())
    }

    /// Receives a body of exactly `length` bytes, between 1 and `SMALL_BODY_SIZE_MAX`.
    ///
    /// # Errors
    /// `IncompleteBody`, `BodyTooLong`, `Body`, `Busy`, `Unavailable`.
    pub async fn hold_body(
        self: &Arc<Self>,
        storage: BodyStorage,
        body: ByteStream,
        length: u64,
    ) -> Result<HeldBody, ChunkError> {
        self.remote.before_append(length as usize).await;
        let mut source = Incoming::new(body, storage.needs_md5.then(BodyMd5::new), 1);
        let Gathered { bytes: data, permit } = source.gather(&self.memory, &self.spool, length as usize).await?;
        if (data.len() as u64) < length {
            return Err(ChunkError::IncompleteBody { expected: length, received: data.len() as u64 });
        }
        // The stream verifies the checksums in trailers only when it is read to its end.
        if !source.take(1).await?.is_empty() {
            return Err(ChunkError::BodyTooLong { expected: length });
        }
        let probed = storage.compresses.then(|| compression::probe(&data)).flatten();
        let chunk = NewChunk { data, compresses: probed.is_some(), probed }.encode(self).await?;
        Ok(HeldBody { store: self.clone(), code: storage.code, chunk, md5: source.finish().await?, _permit: permit })
    }

    /// Appends the body of another node's proposal. `None` if this node is no primary for the code, or can't append
    /// soon.
    pub async fn append_sent(
        self: &Arc<Self>,
        code: WriteCode,
        chunk: &EncodedChunk,
    ) -> Option<(ChunkRef, ProposedChunks)> {
        if !self.control.is_primary_for(code) {
            return None;
        }
        tokio::time::timeout(LEADER_APPEND_WAIT, self.append_for_proposal(code, chunk)).await.ok()?.ok()
    }

    async fn append_for_proposal(
        self: &Arc<Self>,
        code: WriteCode,
        chunk: &EncodedChunk,
    ) -> Result<(ChunkRef, ProposedChunks), ChunkError> {
        let mut proposed = ProposedChunks::new(self, Vec::new());
        let appended = append_encoded(self, code, None, chunk, None).await?;
        proposed.chunks.push(appended);
        Ok((appended, proposed))
    }
}
