//! The new bytes of an edit, and the streams that join them with the old bytes.
//!
//! Invariant: every byte of an edited object is an old byte at its old offset, or was sent. So a small request can't
//! make an object large.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use meridian_chunks::{ByteStream, ChunkStore, Source, StreamError};
use meridian_cipher::DataKey;
use meridian_index::{Part, PartSize};
use meridian_rows::ObjectError;

use crate::encryption::invalid_request;
use crate::objects::read_row::ReadRow;

/// The most series of parts in one edit. The node may have to store a chunk again at both ends of each.
const SERIES_MAX: usize = 64;

/// Either the body of the request, or parts of an upload.
#[derive(Default)]
pub(super) struct Patches {
    /// Where the new bytes go. No range is empty.
    pub ranges: Vec<Range<u64>>,
    /// The part for each range, with its number. Empty if the only range is the body.
    pub parts: Vec<(u16, Part)>,
    /// The data key of the parts.
    pub key: Option<Arc<DataKey>>,
    /// Whether the parts have the data key and the class of the old chunks.
    pub is_adoptable: bool,
}

impl Patches {
    pub fn of_body(offset: u64, length: u64) -> Self {
        let range = offset..offset.saturating_add(length);
        Self { ranges: Vec::from_iter((!range.is_empty()).then_some(range)), ..Self::default() }
    }

    /// Places each series of parts at its offset.
    pub fn of_parts(stored: Vec<(u16, Part)>, series: &[(RangeInclusive<u16>, u64)]) -> Result<Self, ObjectError> {
        if series.len() > SERIES_MAX {
            return Err(invalid_request("An edit names at most 64 series of parts."));
        }
        let (mut stored, mut patches) = (BTreeMap::from_iter(stored), Self::default());
        for (numbers, mut offset) in series.iter().cloned() {
            for number in numbers {
                let part =
                    stored.remove(&number).filter(|part| part.size > 0).ok_or(ObjectError::InvalidPart(number))?;
                let end = offset.saturating_add(part.size);
                patches.ranges.push(offset..end);
                patches.parts.push((number, part));
                offset = end;
            }
        }
        if patches.parts.is_sorted_by_key(|(number, _)| *number) {
            Ok(patches)
        } else {
            Err(ObjectError::InvalidPartOrder)
        }
    }

    /// Checks that the patches turn an object of `old_size` bytes into one of `size` bytes.
    pub fn check(&self, old_size: u64, size: u64) -> Result<(), ObjectError> {
        let (mut at, end) = (0, size..size);
        for range in self.ranges.iter().chain([&end]) {
            if !(at..=at.max(old_size)).contains(&range.start) {
                return Err(invalid_request("The new bytes overlap, exceed the new size, or leave a hole."));
            }
            at = range.end;
        }
        Ok(())
    }

    /// The bytes of `range` in the new object. Takes `body` if it belongs there. `old` is the version that is edited.
    pub fn stream(
        &self,
        store: &Arc<ChunkStore>,
        old: &Arc<(ReadRow, Option<Arc<DataKey>>)>,
        body: &mut Option<ByteStream>,
        range: Range<u64>,
    ) -> ByteStream {
        let old_bytes = |range: Range<u64>| {
            let (store, old) = (Arc::clone(store), Arc::clone(old));
            (!range.is_empty()).then(|| opened_later(async move { old.0.open(&store, old.1.clone(), range).await }))
        };
        let (mut streams, mut at) = (Vec::<ByteStream>::new(), range.start);
        for (index, patch) in self.ranges.iter().enumerate().filter(|(_, patch)| range.contains(&patch.start)) {
            streams.extend(old_bytes(at..patch.start));
            at = patch.end;
            let Some((number, Part { size, chunks, .. })) = self.parts.get(index).cloned() else {
                streams.extend(body.take());
                continue;
            };
            let (store, key) = (Arc::clone(store), self.key.clone());
            streams.push(opened_later(async move {
                let parts = [PartSize { number, size, checksum: None }];
                let source = Source { chunks: &chunks, first_fids: &[], positions: &[], parts: &parts, key };
                store.open_stream(&source, 0..size, None).await.map_err(ObjectError::from)
            }));
        }
        streams.extend(old_bytes(at..range.end));
        stream::iter(streams).flatten().boxed()
    }
}

/// An open stream holds memory, so each is opened only when its turn has come.
fn opened_later(open: impl Future<Output = Result<ByteStream, ObjectError>> + Send + 'static) -> ByteStream {
    stream::once(open).map_err(|error| StreamError::Storage(error.to_string())).try_flatten().boxed()
}
