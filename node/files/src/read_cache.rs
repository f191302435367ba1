//! An in-memory cache of blocks of stored versions, shared by all files of a process. Also decides which blocks to read
//! ahead.
//!
//! A block belongs to one version of one object, so it never becomes stale. Blocks of versions that are no longer read
//! are evicted like all others, least recently used first.
//!
//! Invariants: the total size of the blocks is at most the limit; a block is requested once, however many readers wait.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, ready};
use parking_lot::Mutex;

use crate::client::Client;
use crate::error::FileError;

/// The unit of reads from the store, in bytes.
pub const BLOCK_SIZE: u64 = 1 << 20;
/// The most blocks that are read ahead of a sequential reader.
const AHEAD_MAX: u64 = 16;

type Loading = Shared<BoxFuture<'static, Result<Bytes, FileError>>>;

/// A version of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredVersion {
    pub etag: String,
    /// Bytes.
    pub size: u64,
}

/// Key and ETag of an object, and the number of the block.
type BlockId = (Arc<str>, Arc<str>, u64);

/// Clones share the blocks.
#[derive(Clone)]
pub struct ReadCache(Arc<Mutex<Blocks>>);

struct Blocks {
    limit_bytes: u64,
    used_bytes: u64,
    /// Each block with the time of its last use.
    ready: BTreeMap<BlockId, (Bytes, u64)>,
    by_use: BTreeMap<u64, BlockId>,
    loading: BTreeMap<BlockId, Loading>,
    uses: u64,
}

impl Blocks {
    fn get(&mut self, id: &BlockId) -> Option<Bytes> {
        self.uses += 1;
        let (bytes, used) = self.ready.get_mut(id)?;
        self.by_use.remove(used);
        *used = self.uses;
        self.by_use.insert(self.uses, id.clone());
        Some(bytes.clone())
    }

    fn insert(&mut self, id: BlockId, bytes: Bytes) {
        self.uses += 1;
        self.used_bytes += bytes.len() as u64;
        self.by_use.insert(self.uses, id.clone());
        if let Some((replaced, used)) = self.ready.insert(id, (bytes, self.uses)) {
            self.used_bytes -= replaced.len() as u64;
            self.by_use.remove(&used);
        }
        while self.used_bytes > self.limit_bytes
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            if let Some((bytes, _)) = self.ready.remove(&oldest) {
                self.used_bytes -= bytes.len() as u64;
            }
        }
    }
}

impl ReadCache {
    pub fn new(limit_bytes: u64) -> Self {
        let (ready, by_use, loading) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self(Arc::new(Mutex::new(Blocks { limit_bytes, used_bytes: 0, ready, by_use, loading, uses: 0 })))
    }

    /// A block of a version. It is loaded even if no read waits for it.
    pub(crate) fn block(
        &self,
        client: &Client,
        (bucket, key): (&str, &str),
        version: &StoredVersion,
        index: u64,
    ) -> Loading {
        let id: BlockId = (Arc::from(format!("{bucket}/{key}")), Arc::from(version.etag.as_str()), index);
        let mut blocks = self.0.lock();
        if let Some(bytes) = blocks.get(&id) {
            return ready(Ok(bytes)).boxed().shared();
        }
        if let Some(loading) = blocks.loading.get(&id) {
            return loading.clone();
        }
        let start = index * BLOCK_SIZE;
        let length = BLOCK_SIZE.min(version.size.saturating_sub(start));
        let (cache, client, etag) = (self.clone(), client.clone(), version.etag.clone());
        let (bucket, key, of) = (bucket.to_owned(), key.to_owned(), id.clone());
        let task = tokio::spawn(async move {
            let read = client.read((&bucket, &key), &etag, start, length).await;
            let read = read.and_then(|bytes| match bytes.len() as u64 == length {
                true => Ok(bytes),
                false => Err(FileError::Failed(format!("a read returned {} bytes of {length}", bytes.len()))),
            });
            let mut blocks = cache.0.lock();
            blocks.loading.remove(&of);
            if let Ok(bytes) = &read {
                blocks.insert(of, bytes.clone());
            }
            read
        });
        let loading = async move {
            task.await.unwrap_or_else(|error| Err(FileError::Failed(format!("a read ended early: {error}"))))
        };
        let loading = loading.boxed().shared();
        blocks.loading.insert(id, loading.clone());
        loading
    }

    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used_bytes
    }
}

/// Recognises sequential readers of one file. Pure.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadAhead {
    /// Where the last read ended, in bytes.
    at: u64,
    /// Blocks to read ahead: doubled with each sequential read that reaches a new block.
    window: u64,
}

impl ReadAhead {
    /// The blocks to read ahead after a read of `range` from a file of `size` bytes.
    pub fn behind(&mut self, range: Range<u64>, size: u64) -> Range<u64> {
        // The kernel may send the reads of one reader out of order.
        let is_near = range.start + BLOCK_SIZE >= self.at && range.start <= self.at + BLOCK_SIZE;
        let is_new_block = range.end / BLOCK_SIZE > self.at / BLOCK_SIZE;
        self.window = match (is_near, is_new_block) {
            (true, true) => (self.window * 2).clamp(1, AHEAD_MAX),
            (true, false) => self.window,
            (false, _) => 0,
        };
        self.at = if is_near { self.at.max(range.end) } else { range.end };
        let first = range.end.div_ceil(BLOCK_SIZE);
        first..(first + self.window).min(size.div_ceil(BLOCK_SIZE)).max(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_that_was_not_used_for_longest_is_evicted() {
        let cache = ReadCache::new(20);
        let id = |index| (Arc::from("k"), Arc::from("e"), index);
        let mut blocks = cache.0.lock();
        blocks.insert(id(1), Bytes::from(vec![1; 10]));
        blocks.insert(id(2), Bytes::from(vec![2; 10]));
        blocks.insert(id(2), Bytes::from(vec![2; 10]));
        assert!(blocks.get(&id(1)).is_some());
        blocks.insert(id(3), Bytes::from(vec![3; 10]));
        assert_eq!((blocks.get(&id(2)), blocks.used_bytes), (None, 20));
        blocks.insert(id(4), Bytes::from(vec![4; 30]));
        assert_eq!((blocks.ready.len(), blocks.by_use.len(), blocks.used_bytes), (0, 0, 0));
    }

    #[test]
    fn only_sequential_reads_are_read_ahead() {
        let size = 100 * BLOCK_SIZE;
        let mut ahead = ReadAhead::default();
        let mut windows = Vec::new();
        for block in 0..7 {
            let found = ahead.behind(block * BLOCK_SIZE..(block + 1) * BLOCK_SIZE, size);
            assert_eq!(found.start, block + 1);
            windows.push(found.end - found.start);
        }
        assert_eq!(windows, [1, 2, 4, 8, 16, 16, 16]);
        assert!(ahead.behind(50 * BLOCK_SIZE..50 * BLOCK_SIZE + 4096, size).is_empty());
        assert!(ahead.behind(9 * BLOCK_SIZE..9 * BLOCK_SIZE + 4096, size).is_empty());
        let mut ahead = ReadAhead::default();
        assert!(ahead.behind(0..BLOCK_SIZE, BLOCK_SIZE).is_empty(), "read ahead past the end of the file");
    }
}
