//! The store, with names in place of keys. A request is repeated until the store responds or the disk ends, because a
//! guest survives a delay better than an error.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_env::Backoff;
use parking_lot::Mutex;

use super::DiskError;
use super::cache::{Cache, Item};
use super::format::{Kind, Name};
use crate::store::{Store, StoreError};

/// The most concurrent requests of one read, replay or compaction.
pub const REQUESTS_MAX: usize = 16;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
const ATTEMPTS_PER_WARNING: u64 = 60;
const DELETE_KEYS_MAX: usize = 1000;
/// Says that the disk has a log. The object is empty, so it survives the loss of all volumes.
const USED_KEY: &str = "used";

pub struct Bucket {
    pub store: Mutex<Arc<dyn Store>>,
    pub cache: Mutex<Cache>,
    retries: AtomicU64,
}

impl Bucket {
    pub fn new(store: Arc<dyn Store>) -> Self {
        Self { store: Mutex::new(store), cache: Mutex::default(), retries: AtomicU64::new(0) }
    }

    pub fn store(&self) -> Arc<dyn Store> {
        self.store.lock().clone()
    }

    pub fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    pub async fn put(&self, name: Name, body: Bytes) -> Result<(), DiskError> {
        let (store, key) = (self.store(), name.key());
        self.repeat(|| store.put(&key, body.clone())).await?.ok_or_else(deleted)
    }

    pub async fn mark_used(&self) -> Result<(), DiskError> {
        let store = self.store();
        self.repeat(|| store.put(USED_KEY, Bytes::new())).await?.ok_or_else(deleted)
    }

    pub async fn is_used(&self) -> Result<bool, DiskError> {
        let store = self.store();
        Ok(!self.repeat(|| store.list(USED_KEY, "")).await?.ok_or_else(deleted)?.objects.is_empty())
    }

    /// Reads exactly `range`. A missing object is `Damaged`.
    pub async fn get(&self, name: Name, range: Range<u64>) -> Result<Bytes, DiskError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let (store, key) = (self.store(), name.key());
        match self.repeat(|| store.get(&key, Some(range.clone()))).await? {
            Some(body) if body.len() as u64 == range.end - range.start => Ok(body),
            Some(_) => Err(name.damaged("has a wrong length")),
            None => Err(name.damaged("is missing")),
        }
    }

    pub fn cached(&self, name: Name, range: &Range<u64>) -> Option<Bytes> {
        let (from, Item::Data(data)) = self.cache.lock().get(name, range.start)? else { return None };
        let range = (range.start - from) as usize..(range.end - from) as usize;
        (range.end <= data.len()).then(|| data.slice(range))
    }

    pub async fn delete(&self, names: &[Name]) -> Result<(), DiskError> {
        let store = self.store();
        for names in names.chunks(DELETE_KEYS_MAX) {
            names.iter().for_each(|name| self.cache.lock().forget(*name));
            let keys: Vec<String> = names.iter().map(|name| name.key()).collect();
            self.repeat(|| store.delete(&keys)).await?.ok_or_else(deleted)?;
        }
        Ok(())
    }

    /// The objects with `prefix` after the key `after`, in order, with their sizes.
    pub async fn list(&self, prefix: &str, mut after: String) -> Result<Vec<(Name, u64)>, DiskError> {
        let (store, mut found) = (self.store(), Vec::new());
        loop {
            let mut page = self.repeat(|| store.list(prefix, &after)).await?.ok_or_else(deleted)?;
            found.extend(page.objects.iter().filter_map(|(key, bytes)| Some((Name::parse(key)?, *bytes))));
            if !page.has_more {
                return Ok(found);
            }
            after = page.objects.pop().ok_or_else(|| DiskError::Refused("a listing makes no progress".into()))?.0;
        }
    }

    pub async fn newest(&self, kind: Kind) -> Result<Option<(Name, u64)>, DiskError> {
        Ok(self.list(kind.prefix(), String::new()).await?.pop())
    }

    async fn repeat<'s, T>(
        &self,
        request: impl Fn() -> BoxFuture<'s, Result<T, StoreError>>,
    ) -> Result<Option<T>, DiskError> {
        let (mut backoff, mut attempts) = (BACKOFF, 0);
        loop {
            let cause = match request().await {
                Ok(value) => return Ok(Some(value)),
                Err(StoreError::NotFound) => return Ok(None),
                Err(StoreError::Fenced) => return Err(DiskError::Fenced),
                Err(StoreError::Refused(cause)) => return Err(DiskError::Refused(cause)),
                Err(StoreError::Unavailable(cause)) => cause,
            };
            self.retries.fetch_add(1, Ordering::Relaxed);
            attempts += 1;
            // The first failures are usual when a node restarts.
            if attempts % ATTEMPTS_PER_WARNING == 5 {
                tracing::warn!(attempts, cause, "the disk waits for its bucket");
            }
            backoff.pause().await;
        }
    }
}

fn deleted() -> DiskError {
    DiskError::Refused("the disk or snapshot no longer exists".into())
}

/// Names the objects of one checkpoint, and remembers them, because some are replaced before it is complete.
pub struct Names {
    pub last: Name,
    pub issued: Vec<Name>,
}

impl Names {
    pub fn issue(&mut self, kind: Kind) -> Name {
        self.last = Name { kind, ..self.last.next() };
        self.issued.push(self.last);
        self.last
    }
}
