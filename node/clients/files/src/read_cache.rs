//! An in-memory cache of blocks of object data, shared by all files of a process. This module also decides which blocks
//! to read ahead.
//!
//! A block belongs to one version of one object, so it never becomes stale. Blocks of old versions need no special
//! handling: all blocks are evicted in least-recently-used order.
//!
//! Random reads load small blocks, so that few unneeded bytes are transferred. Long sequential reads load large blocks,
//! because each request costs CPU time on the server.
//!
//! Invariants: the total size of the cached blocks is at most the limit (blocks that are still loading do not count);
//! readers that need the same block at the same time share one request.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, ready};
use lru::LruCache;
use parking_lot::Mutex;

use crate::client::Client;
use crate::error::FileError;

/// The size of a small block, in bytes.
const SMALL_SIZE: u64 = 1 << 20;
/// The size of a large block, in bytes. The store keeps objects in chunks of this size.
const LARGE_SIZE: u64 = 4 << 20;
/// The most bytes that are read ahead of a sequential reader.
const AHEAD_MAX: u64 = 16 << 20;
/// The kernel sends several reads of one reader at once, and they may arrive out of order. So a read that starts near
/// the end of the previous reads still counts as sequential. The tolerated distance grows with the read-ahead window,
/// from `SMALL_SIZE` up to this many bytes.
const REORDERING_MAX: u64 = 4 << 20;

type Loading = Shared<BoxFuture<'static, Result<Bytes, FileError>>>;

/// A version of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredVersion {
    pub etag: String,
    /// Bytes.
    pub size: u64,
}

/// A range of an object that is loaded with one request. The last block of an object may be shorter than `size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Block {
    /// A multiple of `size`.
    start: u64,
    /// `SMALL_SIZE` or `LARGE_SIZE`.
    size: u64,
}

impl Block {
    fn containing(offset: u64, size: u64) -> Self {
        Self { start: offset - offset % size, size }
    }
}

/// The block, and the path and ETag of its object.
type BlockId = (Block, Arc<str>, Arc<str>);

/// Clones share the blocks.
#[derive(Clone)]
pub struct ReadCache(Arc<Mutex<Blocks>>);

struct Blocks {
    limit_bytes: u64,
    used_bytes: u64,
    ready: LruCache<BlockId, Bytes>,
    loading: BTreeMap<BlockId, Loading>,
}

impl Blocks {
    fn contains(&self, id: &BlockId) -> bool {
        self.ready.contains(id) || self.loading.contains_key(id)
    }

    fn insert(&mut self, id: BlockId, bytes: Bytes) {
        self.remove(&id);
        self.used_bytes += bytes.len() as u64;
        self.ready.put(id, bytes);
        while self.used_bytes > self.limit_bytes
            && let Some((_, oldest)) = self.ready.pop_lru()
        {
            self.used_bytes -= oldest.len() as u64;
        }
    }

    fn remove(&mut self, id: &BlockId) {
        self.used_bytes -= self.ready.pop(id).map_or(0, |bytes| bytes.len() as u64);
    }
}

impl ReadCache {
    pub fn new(limit_bytes: u64) -> Self {
        let (ready, loading) = (LruCache::unbounded(), BTreeMap::new());
        Self(Arc::new(Mutex::new(Blocks { limit_bytes, used_bytes: 0, ready, loading })))
    }

    /// Returns a reader that reads one version of an object through this cache.
    pub(crate) fn reader(&self, client: &Client, bucket: &str, key: &str, version: &StoredVersion) -> CachedReader {
        CachedReader {
            cache: self.clone(),
            client: client.clone(),
            path: format!("{bucket}/{key}").into(),
            bucket_length: bucket.len(),
            etag: version.etag.as_str().into(),
            size: version.size,
        }
    }

    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used_bytes
    }
}

/// Reads one version of an object through the cache.
#[derive(Clone)]
pub(crate) struct CachedReader {
    cache: ReadCache,
    client: Client,
    /// `BUCKET/KEY`.
    path: Arc<str>,
    bucket_length: usize,
    etag: Arc<str>,
    /// The size of the object in bytes.
    size: u64,
}

impl CachedReader {
    /// Reads a range, which must be within the object.
    ///
    /// # Errors
    /// `Changed` if the object has been replaced, or the errors of any request.
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, FileError> {
        let mut pieces = Vec::new();
        // `load` requests all blocks before this loop waits for the first.
        for (block, loading) in self.load(range.clone(), SMALL_SIZE) {
            let bytes = loading.await?;
            let from = range.start.saturating_sub(block.start) as usize;
            let to = (range.end - block.start).min(block.size) as usize;
            pieces.push(bytes.slice(from.min(bytes.len())..to.min(bytes.len())));
        }
        Ok(if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() })
    }

    /// Records a read of `range`. If the reader is sequential, starts to load the bytes that it will need next, and
    /// does not wait for them.
    pub fn read_ahead(&self, ahead: &mut ReadAhead, range: Range<u64>) {
        let limit_bytes = self.cache.0.lock().limit_bytes;
        let previous = Block::containing(ahead.at, LARGE_SIZE);
        // Use at most half of the cache, because otherwise the blocks that are read ahead would evict the blocks that
        // the reader needs next.
        let next = ahead.after(range, AHEAD_MAX.min(limit_bytes / 2));
        let is_long_read = ahead.window >= 2 * LARGE_SIZE;
        self.load(next.start..next.end.min(self.size), if is_long_read { LARGE_SIZE } else { SMALL_SIZE });
        // Reading a file that is larger than the cache would evict all other files, and then the file's own beginning.
        // To prevent this, drop the blocks that the reader has passed. Drop each block only once: if it is in the cache
        // again later, another reader has loaded it and still needs it.
        if is_long_read
            && self.size > limit_bytes
            && Block::containing(ahead.at, LARGE_SIZE) != previous
            && let Some(passed) = previous.start.checked_sub(REORDERING_MAX)
        {
            self.cache.0.lock().remove(&self.id(Block::containing(passed, LARGE_SIZE)));
        }
    }

    fn id(&self, block: Block) -> BlockId {
        (block, Arc::clone(&self.path), Arc::clone(&self.etag))
    }

    /// Returns the blocks that cover `range`. Missing bytes are requested in blocks of `size`.
    fn load(&self, range: Range<u64>, size: u64) -> Vec<(Block, Loading)> {
        let mut blocks = self.cache.0.lock();
        let (mut offset, mut found) = (range.start, Vec::new());
        while offset < range.end {
            let block = [LARGE_SIZE, SMALL_SIZE]
                .map(|size| Block::containing(offset, size))
                .into_iter()
                .find(|block| blocks.contains(&self.id(*block)))
                .unwrap_or(Block::containing(offset, size));
            let id = self.id(block);
            let loading = match blocks.ready.get(&id).cloned() {
                Some(bytes) => ready(Ok(bytes)).boxed().shared(),
                None => blocks.loading.entry(id).or_insert_with(|| self.request(block)).clone(),
            };
            found.push((block, loading));
            offset = block.start + block.size;
        }
        found
    }

    /// Requests a block in a task of its own, so that it is loaded even if no read waits for it.
    fn request(&self, block: Block) -> Loading {
        let reader = self.clone();
        let task = meridian_env::spawn(async move {
            let name = (&reader.path[..reader.bucket_length], &reader.path[reader.bucket_length + 1..]);
            let length = block.size.min(reader.size.saturating_sub(block.start));
            let read = reader.client.read(name, &reader.etag, block.start, length).await;
            let read = read.and_then(|bytes| match bytes.len() as u64 == length {
                true => Ok(bytes),
                false => Err(FileError::Failed(format!("a read returned {} bytes of {length}", bytes.len()))),
            });
            let mut blocks = reader.cache.0.lock();
            blocks.loading.remove(&reader.id(block));
            if let Ok(bytes) = &read {
                blocks.insert(reader.id(block), bytes.clone());
            }
            read
        });
        let loading = async move {
            task.await.unwrap_or_else(|error| Err(FileError::Failed(format!("a read ended early: {error}"))))
        };
        loading.boxed().shared()
    }
}

/// Detects whether a file is read sequentially. It does no I/O.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadAhead {
    /// The highest end offset of the current series of sequential reads.
    at: u64,
    /// The number of bytes to read ahead. It doubles with each sequential read that reaches a new small block.
    window: u64,
    /// The offset up to which bytes have been read ahead for this series of reads.
    requested_to: u64,
}

impl ReadAhead {
    /// Records a read of `range`, and returns the range to read ahead. That range ends at most `window_max` bytes after
    /// the reader's position, and may extend past the end of the file.
    ///
    /// The returned ranges of one series never overlap, so an evicted block is not read ahead again. This matters if
    /// many readers share a small cache and evict each other's blocks. Requesting the evicted blocks again with every
    /// read would multiply the traffic.
    fn after(&mut self, range: Range<u64>, window_max: u64) -> Range<u64> {
        if range.start.abs_diff(self.at) > self.window.clamp(SMALL_SIZE, REORDERING_MAX) {
            *self = Self { at: range.end, window: 0, requested_to: range.end };
        } else if range.end / SMALL_SIZE > self.at / SMALL_SIZE {
            self.window = (self.window * 2).max(SMALL_SIZE).min(window_max);
        }
        self.at = self.at.max(range.end);
        let start = self.requested_to.max(self.at);
        self.requested_to = start.max(self.at + self.window);
        start..self.requested_to
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Store;

    /// Stores an object of a little more than `mib` MiB, and returns its content and a reader.
    async fn stored(store: &Arc<Store>, cache: &ReadCache, key: &str, mib: u32) -> (Bytes, CachedReader) {
        let content: Bytes = (0..(mib << 18) + 7).flat_map(u32::to_le_bytes).collect();
        let etag = store.client().put(("b", key), &[], content.clone(), None).await.unwrap();
        let reader = cache.reader(&store.client(), "b", key, &StoredVersion { etag, size: content.len() as u64 });
        (content, reader)
    }

    /// Reads a whole object in pieces that cross the boundaries of blocks, and compares them with `content`.
    async fn read_sequentially(reader: &CachedReader, content: &Bytes) {
        const PIECE_SIZE: usize = 700_000;
        let mut ahead = ReadAhead::default();
        for start in (0..content.len()).step_by(PIECE_SIZE) {
            let end = content.len().min(start + PIECE_SIZE);
            reader.read_ahead(&mut ahead, start as u64..end as u64);
            assert!(reader.read(start as u64..end as u64).await.unwrap() == content[start..end], "at {start}");
        }
    }

    #[tokio::test]
    async fn random_reads_load_small_blocks_and_sequential_reads_large_ones() {
        let (store, cache) = (Arc::new(Store::default()), ReadCache::new(64 << 20));
        let (content, reader) = stored(&store, &cache, "dir/file", 40).await;
        assert_eq!(reader.read(30 << 20..(30 << 20) + 9).await.unwrap(), content[30 << 20..][..9]);
        assert_eq!(store.reads.lock().drain(..).map(|range| range.len()).collect::<Vec<_>>(), [1 << 20]);

        read_sequentially(&reader, &content).await;
        let reads = std::mem::take(&mut *store.reads.lock());
        assert!(reads.len() <= 20, "too many requests: {reads:?}");
        read_sequentially(&reader, &content).await;
        assert_eq!(store.reads.lock().len(), 0, "a file that fits into the cache was requested again");
    }

    #[tokio::test]
    async fn a_file_that_is_larger_than_the_cache_does_not_evict_others() {
        let (store, cache) = (Arc::new(Store::default()), ReadCache::new(48 << 20));
        let (small, small_reader) = stored(&store, &cache, "small", 2).await;
        let (large, large_reader) = stored(&store, &cache, "large", 80).await;
        read_sequentially(&small_reader, &small).await;
        read_sequentially(&large_reader, &large).await;
        store.reads.lock().clear();
        read_sequentially(&small_reader, &small).await;
        assert_eq!(store.reads.lock().len(), 0, "the small file was evicted");
    }

    #[tokio::test]
    async fn the_smallest_cache_does_not_evict_blocks_before_they_are_read() {
        let (store, cache) = (Arc::new(Store::default()), ReadCache::new(16 << 20));
        let (content, reader) = stored(&store, &cache, "file", 80).await;
        read_sequentially(&reader, &content).await;
        let requested: usize = store.reads.lock().iter().map(Range::len).sum();
        assert!(requested <= content.len() + LARGE_SIZE as usize, "{requested} bytes were requested");
    }

    /// Lets the readers take turns at reading 128 KiB. Each reader stays `distance` bytes behind the previous reader.
    /// Returns how many bytes were requested from the store for each byte that was read.
    async fn traffic_of(store: &Store, readers: &[CachedReader], distance: u64) -> f64 {
        const PIECE_SIZE: u64 = 128 << 10;
        let (mut aheads, mut read) = (vec![ReadAhead::default(); readers.len()], 0);
        for position in (0..readers[0].size + distance * readers.len() as u64).step_by(PIECE_SIZE as usize) {
            for ((reader, ahead), index) in readers.iter().zip(&mut aheads).zip(0..) {
                let start = position.checked_sub(index * distance).filter(|start| *start < reader.size);
                let Some(range) = start.map(|start| start..reader.size.min(start + PIECE_SIZE)) else { continue };
                reader.read_ahead(ahead, range.clone());
                read += reader.read(range).await.unwrap().len();
                tokio::task::yield_now().await; // lets the requests of the read-ahead finish
            }
        }
        store.reads.lock().drain(..).map(|range| range.len()).sum::<usize>() as f64 / read as f64
    }

    #[tokio::test]
    async fn concurrent_readers_do_not_multiply_the_traffic() {
        let (store, cache) = (Arc::new(Store::default()), ReadCache::new(32 << 20));
        let mut readers = Vec::new();
        for key in ["a", "b", "c", "d"] {
            readers.push(stored(&store, &cache, key, 40).await.1);
        }
        let traffic = traffic_of(&store, &readers, 0).await;
        assert!(traffic <= 3.0, "readers of different files requested each byte {traffic} times");
        let traffic = traffic_of(&store, &[readers[0].clone(), readers[0].clone()], 16 << 20).await;
        assert!(traffic <= 1.5, "two readers of one file requested each byte {traffic} times");
    }

    #[test]
    fn the_least_recently_used_block_is_evicted() {
        let cache = ReadCache::new(20);
        let id = |index| (Block::containing(index * SMALL_SIZE, SMALL_SIZE), Arc::from("k"), Arc::from("e"));
        let mut blocks = cache.0.lock();
        blocks.insert(id(1), Bytes::from(vec![1; 10]));
        blocks.insert(id(2), Bytes::from(vec![2; 10]));
        blocks.insert(id(2), Bytes::from(vec![2; 10]));
        assert!(blocks.ready.get(&id(1)).is_some());
        blocks.insert(id(3), Bytes::from(vec![3; 10]));
        assert_eq!((blocks.ready.get(&id(2)).cloned(), blocks.used_bytes), (None, 20));
        blocks.insert(id(4), Bytes::from(vec![4; 30]));
        assert_eq!((blocks.ready.len(), blocks.used_bytes), (0, 0));
    }

    #[test]
    fn only_sequential_reads_are_read_ahead() {
        let mut ahead = ReadAhead::default();
        let mut requested = Vec::new();
        let mut window_after = |mib: u64| {
            let next = ahead.after(mib << 20..(mib + 1) << 20, AHEAD_MAX);
            requested.extend(next.start >> 20..next.end >> 20);
            ahead.window >> 20
        };
        assert_eq!([0, 1, 2, 3, 4, 5].map(&mut window_after), [1, 2, 4, 8, 16, 16]);
        assert_eq!([9, 6, 8, 7, 10].map(&mut window_after), [16; 5], "reordered reads ended the read-ahead");
        assert_eq!([50, 9, 13].map(&mut window_after), [0; 3]);
        assert_eq!(requested, (1..27).collect::<Vec<_>>());
    }
}
