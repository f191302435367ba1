//! Cuts the references of an object at chunk boundaries, for an edit that keeps some of its chunks.
//!
//! Invariant: a part of a run keeps the stamp and the end offset of the whole run, which are upper bounds.

use std::ops::Range;

use meridian_cipher::stored_length;
use meridian_index::{ChunkRef, KeyPosition};
use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{Fid, NeedleKey};

use super::{Pieces, Source};
use crate::error::ChunkError;
use crate::store::ChunkStore;

const WHOLE: u32 = CHUNK_SIZE_MAX as u32;

/// The references of an object that has no transition.
pub struct Runs(Pieces);

impl Runs {
    /// The runs that hold the first `size` bytes.
    ///
    /// # Errors
    /// `Storage` if the chunks have fewer bytes.
    pub fn new(source: &Source<'_>, size: u64) -> Result<Self, ChunkError> {
        Pieces::new(source, 0..size).map(Self)
    }

    /// The bytes of the object that each run holds.
    pub fn ranges(&self) -> Vec<Range<u64>> {
        self.0.spans.as_slice().iter().map(|span| span.start..span.end()).collect()
    }

    /// A reference to `range`, which must be whole chunks of the run `index`, and how these were encrypted.
    ///
    /// # Errors
    /// `Unavailable` if the size of a compressed chunk can't be read.
    pub async fn cut(
        &self,
        store: &ChunkStore,
        index: usize,
        range: Range<u64>,
    ) -> Result<(ChunkRef, KeyPosition), ChunkError> {
        let span = &self.0.spans.as_slice()[index];
        let (first, last) =
            ((range.start - span.start) / u64::from(WHOLE), (range.end - 1 - span.start) / u64::from(WHOLE));
        let fid = |number: u64| Fid { key: NeedleKey(span.chunk.fid.key.0 + number), ..span.chunk.fid };
        let (length, compressed) = match span.chunk.compressed {
            compressed if range.end == span.end() => (span.chunk.length, compressed),
            Some(_) => (WHOLE, Some(store.stored_size(fid(last)).await?)),
            None => (stored_length(WHOLE).filter(|_| self.0.is_sealed).unwrap_or(WHOLE), None),
        };
        let chunk = ChunkRef { fid: fid(first), whole_before: (last - first) as u8, length, compressed, ..span.chunk };
        Ok((chunk, KeyPosition { offset: range.start, part: span.part, index: span.index + first as u32 }))
    }
}
