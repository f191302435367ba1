//! Reads of acknowledged blocks. A read does not delay deletions: if its object is gone, it asks the newer map.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use super::bucket::{Bucket, REQUESTS_MAX};
use super::cache::Item;
use super::format::{BLOCK, BLOCK_BYTES, Entry, Name};
use super::map::Map;
use super::state::{Mode, Shared};
use super::view::{Base, Overlay};
use super::{DiskError, Extent, recovery};

/// The most entries that are looked up at once. It is also the most blocks in one part of a read.
const ENTRIES_MAX: usize = 1024;
/// Larger reads are probably scans.
const CACHED_BYTES_MAX: usize = 80 << 10;

pub async fn read(shared: &Shared, offset: u64, length: usize) -> Result<Bytes, DiskError> {
    let skipped = (offset % BLOCK) as usize;
    let mut output = vec![0; (skipped + length).next_multiple_of(BLOCK_BYTES)];
    let blocks = ENTRIES_MAX.min(shared.limits.read_bytes / BLOCK_BYTES);
    let parts = output.chunks_mut(blocks * BLOCK_BYTES).zip((offset / BLOCK..).step_by(blocks));
    let parts: Vec<_> = parts.map(|(output, start)| read_blocks(shared, start, output)).collect();
    try_join_all(parts).await?;
    Ok(Bytes::from(output).slice(skipped..skipped + length))
}

pub async fn read_blocks(shared: &Shared, start: u64, output: &mut [u8]) -> Result<(), DiskError> {
    let _permit = shared.reading.acquire_many(output.len() as u32).await;
    loop {
        let (base, entries) = resolve(shared, start..start + output.len() as u64 / BLOCK).await?;
        let (mut rest, mut requests) = (&mut *output, Vec::new());
        for group in entries.chunk_by(are_adjacent) {
            let output;
            (output, rest) = rest.split_at_mut(group.iter().map(|entry| entry.blocks as usize * BLOCK_BYTES).sum());
            requests.push(fetch(&shared.bucket, group, output));
        }
        match stream::iter(requests).buffer_unordered(REQUESTS_MAX).try_collect::<()>().await {
            Ok(()) => return Ok(()),
            Err(error) => recover(shared, base.name, error).await?,
        }
    }
}

pub async fn extents(shared: &Shared, offset: u64, length: u64) -> Result<Vec<Extent>, DiskError> {
    let (end, mut extents) = (offset + length, Vec::<Extent>::new());
    for entry in resolve(shared, offset / BLOCK..end.div_ceil(BLOCK)).await?.1 {
        let length = end.min(entry.end() * BLOCK) - offset.max(entry.start * BLOCK);
        match extents.last_mut() {
            Some(last) if last.is_data == entry.location.is_some() => last.length += length,
            _ if length > 0 => extents.push(Extent { length, is_data: entry.location.is_some() }),
            _ => {}
        }
    }
    Ok(extents)
}

/// The first `ENTRIES_MAX` entries for `blocks`, and the checkpoint that was used.
async fn resolve(shared: &Shared, blocks: Range<u64>) -> Result<(Arc<Base>, Vec<Entry>), DiskError> {
    loop {
        let (base, recent) = {
            let view = &shared.state.lock().view;
            (view.base.clone(), Overlay::new(view.recent.within(blocks.clone()).take(ENTRIES_MAX)))
        };
        let map = Map { bucket: &shared.bucket, recent: &recent, runs: &base.checkpoint.runs };
        let mut entries = Vec::new();
        let error = loop {
            let next = entries.last().map_or(blocks.start, Entry::end);
            if next == blocks.end || entries.len() == ENTRIES_MAX {
                return Ok((base, entries));
            }
            match map.locate(next..blocks.end).await {
                Ok(entry) => entries.push(entry),
                Err(error) => break error,
            }
        };
        recover(shared, base.name, error).await?;
    }
}

/// Succeeds if a checkpoint after `used` can explain `error`, so that another attempt is useful.
async fn recover(shared: &Shared, used: Option<Name>, error: DiskError) -> Result<(), DiskError> {
    let has_moved = || shared.state.lock().view.base.name != used;
    if !matches!(error, DiskError::Damaged(_)) {
        return Err(error);
    }
    let is_frozen = shared.state.lock().is_frozen;
    if !has_moved() && !is_frozen {
        let mode = shared.state.lock().mode;
        match mode {
            Mode::Following => recovery::catch_up(shared).boxed().await?,
            Mode::Writing | Mode::Closing => shared.check_successor().await?,
        }
    }
    if has_moved() { Ok(()) } else { Err(error) }
}

fn are_adjacent(left: &Entry, right: &Entry) -> bool {
    left.span().zip(right.span()).is_some_and(|(left, right)| left.0 == right.0 && left.1.end == right.1.start)
}

/// Reads one hole, or adjacent entries with one request.
async fn fetch(bucket: &Bucket, entries: &[Entry], output: &mut [u8]) -> Result<(), DiskError> {
    let Some(((name, first), (_, last))) = entries[0].span().zip(entries[entries.len() - 1].span()) else {
        output.fill(0);
        return Ok(());
    };
    let span = first.start..last.end;
    let (stored, is_new) = match bucket.cached(name, &span) {
        Some(stored) => (stored, false),
        None => (bucket.get(name, span).await?, true),
    };
    let offset = |block: u64| (block - entries[0].start) as usize * BLOCK_BYTES;
    for entry in entries {
        entry.decode(&stored, first.start, &mut output[offset(entry.start)..offset(entry.end())])?;
    }
    if is_new && stored.len() <= CACHED_BYTES_MAX {
        // The response can be a slice of a much larger buffer.
        bucket.cache.lock().insert(name, first.start, Item::Data(Bytes::copy_from_slice(&stored)));
    }
    Ok(())
}
