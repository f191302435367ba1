//! A cache for parts of objects, which drops the least recently used.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lru::LruCache;

use super::format::{Entry, Name, PageSpan};

/// The memory of an item in both trees.
const OVERHEAD_BYTES: usize = 256;

#[derive(Default)]
pub struct Cache {
    /// By object and offset.
    items: BTreeMap<(Name, u64), Item>,
    /// The data and the map, each in the order of use. They are apart, so that a scan does not displace the map.
    shares: [Share; 2],
    capacity_bytes: usize,
}

struct Share {
    uses: LruCache<(Name, u64), ()>,
    bytes: usize,
}

impl Default for Share {
    fn default() -> Self {
        Self { uses: LruCache::unbounded(), bytes: 0 }
    }
}

#[derive(Clone)]
pub enum Item {
    Data(Bytes),
    Page(Arc<[Entry]>),
    Index(Arc<[PageSpan]>),
}

impl Item {
    fn share(&self) -> usize {
        usize::from(!matches!(self, Self::Data(_)))
    }

    fn bytes(&self) -> usize {
        let content = match self {
            Self::Data(data) => data.len(),
            Self::Page(page) => size_of_val(&**page),
            Self::Index(index) => size_of_val(&**index),
        };
        content + OVERHEAD_BYTES
    }
}

impl Cache {
    pub fn bytes(&self) -> usize {
        self.shares[0].bytes + self.shares[1].bytes
    }

    pub fn resize(&mut self, capacity_bytes: usize) {
        self.capacity_bytes = capacity_bytes;
        while self.bytes() > capacity_bytes {
            let share = &self.shares[usize::from(self.shares[0].bytes <= capacity_bytes / 4)];
            self.remove(*share.uses.peek_lru().expect("a share above its size has items").0);
        }
    }

    /// The item at `offset`, or data that covers it, with the offset at which it begins.
    pub fn get(&mut self, name: Name, offset: u64) -> Option<(u64, Item)> {
        let (key, item) = self.items.range((name, 0)..=(name, offset)).next_back()?;
        if key.1 != offset && !matches!(item, Item::Data(data) if offset < key.1 + data.len() as u64) {
            return None;
        }
        self.shares[item.share()].uses.promote(key);
        Some((key.1, item.clone()))
    }

    pub fn insert(&mut self, name: Name, offset: u64, item: Item) {
        self.remove((name, offset));
        let share = &mut self.shares[item.share()];
        share.bytes += item.bytes();
        share.uses.put((name, offset), ());
        self.items.insert((name, offset), item);
        self.resize(self.capacity_bytes);
    }

    pub fn forget(&mut self, name: Name) {
        while let Some((&key, _)) = self.items.range((name, 0)..=(name, u64::MAX)).next() {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: (Name, u64)) {
        if let Some(item) = self.items.remove(&key) {
            let share = &mut self.shares[item.share()];
            share.uses.pop(&key);
            share.bytes -= item.bytes();
        }
    }
}
