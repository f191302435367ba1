//! Copies chunks into other volumes, for a transition. They are neither decrypted nor decompressed, so no key is
//! needed.
//!
//! Invariant: a new reference covers chunks of only one old reference. So it lies within one part, and its chunks had
//! consecutive fids when they were encrypted.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_index::{ChunkList, ChunkRef, ObjectBody};
use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{Fid, NeedleKey, WriteCode};

use crate::bytes_in::{Names, NewChunk, UncommittedChunks, append_chunk};
use crate::error::ChunkError;
use crate::memory::MEMORY_WAIT;
use crate::store::ChunkStore;

/// The side of a copy that has failed.
#[derive(Debug)]
pub enum CopyError<E> {
    /// Only this object is affected.
    Source(E),
    /// Other objects would fail too.
    Target(E),
}

impl<E> CopyError<E> {
    pub fn convert<F: From<E>>(self) -> CopyError<F> {
        match self {
            Self::Source(error) => CopyError::Source(error.into()),
            Self::Target(error) => CopyError::Target(error.into()),
        }
    }
}

impl ChunkStore {
    /// Stores the chunks of `body` a second time, in volumes with `code`. The caller must commit or discard the result
    /// (`ProposedChunks`).
    ///
    /// # Errors
    /// `Impossible`, `Busy`, `Unavailable`, `Storage`. The stored chunks are then discarded.
    #[boxed]
    pub async fn copy_chunks(
        self: &Arc<Self>,
        body: &ObjectBody,
        code: WriteCode,
    ) -> Result<ChunkList, CopyError<ChunkError>> {
        let (source, mut first_fids) = (body.list(), Vec::new());
        let mut copy = UncommittedChunks::new(self, body.attributes.encryption.is_some());
        for (number, run) in source.chunks.iter().enumerate() {
            let (first, mut names) = (source.first_fids.get(number).copied().unwrap_or(run.fid), Names::default());
            for (position, fid) in run.fids().enumerate() {
                let more = run.count() - 1 - position;
                let size = match (more, run.compressed) {
                    (0, stored) => stored.unwrap_or(run.length),
                    (_, None) => copy.whole_length,
                    (_, Some(_)) => self.stored_size(fid).await.map_err(CopyError::Source)?,
                };
                let _turn = self.copies.acquire().await;
                self.remote.before_append(size as usize).await;
                let permit = self.memory.large(size as usize, MEMORY_WAIT).await.map_err(CopyError::Source)?;
                let data = self.read_stored(fid, 0..size).await.map_err(CopyError::Source)?;
                let (name, chunk) =
                    (names.take(self, code, more).await, NewChunk { data, compresses: false, probed: None });
                let appended = append_chunk(Arc::clone(self), code, name, chunk, None, permit).await;
                let mut chunk = appended.map_err(CopyError::Target)?;
                if run.compressed.is_some() {
                    let length = if more == 0 { run.length } else { CHUNK_SIZE_MAX as u32 };
                    chunk = ChunkRef { length, compressed: Some(size), ..chunk };
                }
                match position {
                    0 => copy.chunks.push(chunk),
                    _ => chunk.append_to(&mut copy.chunks, copy.whole_length),
                }
                first_fids.resize(copy.chunks.len(), Fid { key: NeedleKey(first.key.0 + position as u64), ..first });
            }
        }
        Ok(ChunkList { chunks: copy.release(), first_fids })
    }

    /// Checks that the last needle of each reference exists, without reading the data. A volume can only lose its end.
    ///
    /// # Errors
    /// `Unavailable` if no reachable copy has such a needle.
    #[boxed]
    pub async fn check_present(&self, chunks: &[ChunkRef]) -> Result<(), ChunkError> {
        for run in chunks {
            let key = NeedleKey(run.fid.key.0 + u64::from(run.whole_before));
            self.stored_size(Fid { key, ..run.fid }).await?;
        }
        Ok(())
    }

    /// The size of a needle's data, in bytes.
    pub(crate) async fn stored_size(&self, fid: Fid) -> Result<u32, ChunkError> {
        if let Ok(size) = self.replicas.needle_size(fid).await {
            return Ok(size);
        }
        let found = self.remote.fetch_prefix(fid, 1).await;
        Ok(found.map_err(|error| ChunkError::unavailable(format!("the object's bytes are not here: {error}")))?.1)
    }
}
