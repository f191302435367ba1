//! A store in memory, for the tests of disks and of their users.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::store::{Page, Store, StoreError};

/// Less than a real page, so that tests need several.
const PAGE_KEYS: usize = 50;

/// Clones share their objects.
#[derive(Clone, Default)]
pub struct MemoryStore {
    contents: Arc<Mutex<Contents>>,
    attachment: u64,
}

#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Bytes>,
    attachment: u64,
}

impl MemoryStore {
    /// A new handle for the same objects. Puts and deletes through all earlier ones are fenced.
    pub fn attach(&self) -> Self {
        let mut contents = self.contents.lock();
        contents.attachment += 1;
        Self { contents: self.contents.clone(), attachment: contents.attachment }
    }

    /// An independent copy.
    pub fn snapshot(&self) -> Self {
        Self { contents: Arc::new(Mutex::new(Contents { objects: self.objects(), attachment: 0 })), attachment: 0 }
    }

    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        self.contents.lock().objects.clone()
    }

    fn set(&self, key: &str, body: Option<Bytes>) -> Result<(), StoreError> {
        let mut contents = self.contents.lock();
        match body {
            _ if contents.attachment != self.attachment => return Err(StoreError::Fenced),
            Some(body) => contents.objects.insert(key.to_owned(), body),
            None => contents.objects.remove(key),
        };
        Ok(())
    }
}

impl Store for MemoryStore {
    fn put<'s>(&'s self, key: &'s str, body: Bytes) -> BoxFuture<'s, Result<(), StoreError>> {
        Box::pin(async move { self.set(key, Some(body)) })
    }

    fn get<'s>(&'s self, key: &'s str, range: Option<Range<u64>>) -> BoxFuture<'s, Result<Bytes, StoreError>> {
        Box::pin(async move {
            let body = self.contents.lock().objects.get(key).cloned().ok_or(StoreError::NotFound)?;
            let (range, length) = (range.unwrap_or(0..u64::MAX), body.len() as u64);
            Ok(body.slice(range.start.min(length) as usize..range.end.min(length) as usize))
        })
    }

    fn delete<'s>(&'s self, keys: &'s [String]) -> BoxFuture<'s, Result<(), StoreError>> {
        Box::pin(async move { keys.iter().try_for_each(|key| self.set(key, None)) })
    }

    fn list<'s>(&'s self, prefix: &'s str, after: &'s str) -> BoxFuture<'s, Result<Page, StoreError>> {
        Box::pin(async move {
            let contents = self.contents.lock();
            let mut found = contents.objects.iter().filter(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
            let objects = found.by_ref().take(PAGE_KEYS).map(|(key, body)| (key.clone(), body.len() as u64)).collect();
            Ok(Page { objects, has_more: found.next().is_some() })
        })
    }
}
