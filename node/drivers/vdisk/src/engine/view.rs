//! The contents of a disk at one position: a checkpoint, and the records after it. This module does no I/O.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::format::{BLOCK, Checkpoint, Entry, Head, Name, Table, Usage};

#[derive(Clone, Default)]
pub struct View {
    pub base: Arc<Base>,
    pub tail: Vec<Arc<Record>>,
    /// The entries of `tail`.
    pub recent: Overlay,
    pub totals: TailTotals,
    pub size: u64,
}

#[derive(Clone, Copy, Default)]
pub struct TailTotals {
    pub bytes: u64,
    pub entries: usize,
    /// The bytes of the disk that were written or zeroed.
    pub changed_bytes: u64,
}

pub struct Record {
    pub name: Name,
    pub bytes: u64,
    pub head: Head,
}

/// A stored checkpoint, or the empty disk.
#[derive(Default)]
pub struct Base {
    pub name: Option<Name>,
    pub checkpoint: Checkpoint,
    pub live_bytes: u64,
    pub stored_bytes: u64,
    pub objects: usize,
}

impl Base {
    pub fn new(name: Name, checkpoint: Checkpoint) -> Self {
        Self {
            name: Some(name),
            live_bytes: checkpoint.objects.values().map(|usage| usage.live_share(usage.bytes)).sum(),
            stored_bytes: checkpoint.needed().map(|(_, bytes)| bytes).sum(),
            objects: checkpoint.needed().count(),
            checkpoint,
        }
    }

    /// Includes the copy from which the next checkpoint is made. The nodes of a tree can be half empty.
    pub fn memory_bytes(&self) -> usize {
        2 * self.objects * size_of::<Table>().max(2 * size_of::<(Name, Usage)>())
    }
}

impl View {
    pub fn position(&self) -> Name {
        self.tail.last().map_or(self.base.checkpoint.position, |record| record.name)
    }

    pub fn append(&mut self, record: Arc<Record>) {
        for entry in &record.head.entries {
            self.recent.insert(*entry);
            self.totals.changed_bytes = self.totals.changed_bytes.saturating_add(entry.blocks.saturating_mul(BLOCK));
        }
        self.totals.bytes += record.bytes;
        self.totals.entries += record.head.entries.len();
        self.size = self.size.max(record.head.link.size);
        self.tail.push(record);
    }

    /// Changes to another checkpoint, and keeps the records that continue it.
    pub fn adopt(&mut self, base: Arc<Base>) {
        let (position, size) = (base.checkpoint.position, self.size.max(base.checkpoint.size));
        let old = std::mem::replace(self, Self { base, size, ..Self::default() });
        for record in old.tail.into_iter().skip_while(|record| record.head.link.previous != position) {
            self.append(record);
        }
    }

    pub fn memory_bytes(&self) -> usize {
        let entries = self.totals.entries * size_of::<Entry>() + self.recent.0.len() * 2 * size_of::<(u64, Entry)>();
        self.base.memory_bytes() + self.tail.len() * size_of::<Record>() + entries
    }
}

/// Entries that do not overlap, by their ends.
#[derive(Clone, Default)]
pub struct Overlay(BTreeMap<u64, Entry>);

impl Overlay {
    /// The entries must not overlap.
    pub fn new(entries: impl IntoIterator<Item = Entry>) -> Self {
        Self(entries.into_iter().map(|entry| (entry.end(), entry)).collect())
    }

    pub fn insert(&mut self, entry: Entry) {
        while let Some((_, &old)) = self.0.range(entry.start + 1..).next().filter(|(_, old)| old.start < entry.end()) {
            self.0.remove(&old.end());
            let rests = [old.clip(0..entry.start), old.clip(entry.end()..u64::MAX)];
            self.0.extend(rests.into_iter().flatten().map(|rest| (rest.end(), rest)));
        }
        self.0.insert(entry.end(), entry);
    }

    pub fn within(&self, blocks: Range<u64>) -> impl Iterator<Item = Entry> {
        self.0.range(blocks.start + 1..).map_while(move |(_, entry)| entry.clip(blocks.clone()))
    }

    pub fn entries(&self) -> Vec<Entry> {
        self.0.values().copied().collect()
    }
}
