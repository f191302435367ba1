//! Keeps bytes of chunks that this node has no file for (docs/design/gateways.md#the-cache).
//!
//! An entry has one range of one block of a needle. Reads are not widened to whole blocks, because the stored length of
//! a compressed chunk may be unknown.
//!
//! Invariants: entries are verified bytes as they are stored, so encrypted data stays encrypted. A needle never
//! changes, and only a row leads to it, so nothing is ever invalidated.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use meridian_types::Fid;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

const BLOCK_SIZE: u32 = 64 << 10;
/// What an entry counts besides its bytes.
const ENTRY_OVERHEAD: u64 = 256;
/// A fixed number, so that evictions do not depend on the number of cores.
const SHARDS: usize = 8;
/// The share of the cache for blocks that were read again. New blocks pass through the rest.
const HOT_SHARE: f64 = 0.75;

/// The counters since the start of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheFigures {
    pub hit_bytes: u64,
    pub missed_bytes: u64,
    pub used_bytes: u64,
}

pub(crate) struct ChunkCache {
    blocks: Cache<(Fid, u32), Entry, BySize>,
    hit_bytes: AtomicU64,
    missed_bytes: AtomicU64,
}

#[derive(Clone)]
struct Entry {
    /// In the data of the needle.
    range: Range<u32>,
    bytes: Bytes,
}

#[derive(Clone)]
struct BySize;

impl Weighter<(Fid, u32), Entry> for BySize {
    fn weight(&self, _: &(Fid, u32), entry: &Entry) -> u64 {
        entry.bytes.len() as u64 + ENTRY_OVERHEAD
    }
}

impl Entry {
    fn slice(&self, Range { start, end }: Range<u32>) -> Option<Bytes> {
        let (first, is_inside) = (self.range.start, self.range.start <= start && start <= end && end <= self.range.end);
        is_inside.then(|| self.bytes.slice((start - first) as usize..(end - first) as usize))
    }
}

/// The number of each block of `range`, and the part of the range in it.
fn blocks(Range { start, end }: Range<u32>) -> impl Iterator<Item = (u32, Range<u32>)> {
    let part = move |block: u32| start.max(block * BLOCK_SIZE)..end.min((block + 1) * BLOCK_SIZE);
    (start / BLOCK_SIZE..end.div_ceil(BLOCK_SIZE)).map(move |block| (block, part(block)))
}

impl ChunkCache {
    pub(crate) fn new(size_bytes: usize) -> Self {
        let mut options = OptionsBuilder::new();
        options.shards(SHARDS).hot_allocation(HOT_SHARE).weight_capacity(size_bytes as u64);
        let options = options.estimated_items_capacity(size_bytes / BLOCK_SIZE as usize).build().expect("both are set");
        let blocks = Cache::with_options(options, BySize, DefaultHashBuilder::default(), DefaultLifecycle::default());
        Self { blocks, hit_bytes: AtomicU64::new(0), missed_bytes: AtomicU64::new(0) }
    }

    /// `None` unless all of the range is there.
    pub(crate) fn get(&self, fid: Fid, range: Range<u32>) -> Option<Bytes> {
        let parts = blocks(range.clone()).map(|(block, part)| self.blocks.get(&(fid, block))?.slice(part));
        let parts: Option<Vec<Bytes>> = parts.collect();
        let counter = if parts.is_some() { &self.hit_bytes } else { &self.missed_bytes };
        counter.fetch_add(range.len() as u64, Ordering::Relaxed);
        parts.map(|mut parts| if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    /// Copies `bytes`, because a slice would keep a larger buffer alive. In each block, they are joined with the known
    /// range if they touch it, and otherwise replace it.
    pub(crate) fn insert(&self, fid: Fid, offset: u32, bytes: &[u8]) {
        for (block, Range { start, end }) in blocks(offset..offset + bytes.len() as u32) {
            let known = self.blocks.peek(&(fid, block));
            let before = known.as_ref().and_then(|it| it.slice(it.range.start..start)).unwrap_or_default();
            let after = known.as_ref().and_then(|it| it.slice(end..it.range.end)).unwrap_or_default();
            let joined = [&before[..], &bytes[(start - offset) as usize..(end - offset) as usize], &after[..]].concat();
            let range = start - before.len() as u32..end + after.len() as u32;
            self.blocks.insert((fid, block), Entry { range, bytes: joined.into() });
        }
    }

    pub(crate) fn figures(&self) -> CacheFigures {
        let [hit_bytes, missed_bytes] = [&self.hit_bytes, &self.missed_bytes].map(|it| it.load(Ordering::Relaxed));
        CacheFigures { hit_bytes, missed_bytes, used_bytes: self.blocks.weight() }
    }
}

#[cfg(test)]
mod tests {
    use meridian_env::Random;
    use meridian_types::{Cookie, NeedleKey, VolumeId};

    use super::*;

    fn fid(cookie: u32) -> Fid {
        Fid { volume: VolumeId::from_raw(769).unwrap(), key: NeedleKey(1), cookie: Cookie(cookie) }
    }

    #[test]
    fn any_range_has_its_own_bytes_or_is_missing_and_the_size_is_limited() {
        let (cache, mut random) = (ChunkCache::new(1 << 20), Random::new(1));
        let data: Vec<u8> = (0..400_000).map(|_| random.next_u64() as u8).collect();
        for _ in 0..5000 {
            let (cookie, start) = (random.below(8) as u32, random.below(200_000) as u32);
            let wanted = &data[(start + cookie) as usize..][..1 << random.below(18)];
            match cache.get(fid(cookie), start..start + wanted.len() as u32) {
                Some(bytes) => assert!(bytes == wanted),
                None => cache.insert(fid(cookie), start, wanted),
            }
            assert!(cache.figures().used_bytes <= 1 << 20);
        }
        assert!(cache.figures().hit_bytes > 1 << 20);
    }

    #[test]
    fn neighbouring_ranges_are_joined() {
        let cache = ChunkCache::new(1 << 20);
        [(2, b"cd"), (0, b"ab"), (4, b"ef")]
            .into_iter()
            .for_each(|(offset, bytes)| cache.insert(fid(1), offset, bytes));
        assert_eq!((cache.get(fid(1), 1..6), cache.get(fid(1), 1..7)), (Some("bcdef".into()), None));
    }
}
