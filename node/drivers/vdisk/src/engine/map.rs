//! The stored map from blocks to places: sorted runs of tables, which are read in pages.
//!
//! Invariant: the first run that has an entry for a block is right. Older entries may name deleted objects.

use std::ops::Range;
use std::sync::Arc;

use futures::future::try_join_all;
use parking_lot::Mutex;

use super::DiskError;
use super::bucket::{Bucket, Names, REQUESTS_MAX};
use super::cache::Item;
use super::config::Tuning;
use super::format::{Checkpoint, Entry, Kind, PageSpan, Table, part, seal, unseal};
use super::view::Overlay;

/// With more entries for each live block, most of the map is obsolete.
const ENTRIES_PER_BLOCK_MAX: u64 = 4;

pub struct Map<'m> {
    pub bucket: &'m Bucket,
    pub recent: &'m Overlay,
    pub runs: &'m [Vec<Table>],
}

impl Map<'_> {
    /// The entry for a prefix of `blocks`, which must not be empty.
    pub async fn locate(&self, mut blocks: Range<u64>) -> Result<Entry, DiskError> {
        let mut found = self.recent.within(blocks.clone()).next();
        let mut runs = self.runs.iter();
        loop {
            match found {
                Some(entry) if entry.start == blocks.start => return Ok(entry),
                Some(entry) => blocks.end = entry.start,
                None => {}
            }
            let Some(run) = runs.next() else { return Ok(Entry::hole(blocks)) };
            found = match run.get(run.partition_point(|table| table.blocks.end <= blocks.start)) {
                Some(table) if table.blocks.start < blocks.end => {
                    self.seek(table, blocks.start).await?.clip(blocks.clone())
                }
                _ => None,
            };
        }
    }

    /// Calls `visitor` with each of `wanted` and each entry that the map has in its range, in any order.
    pub async fn visit(&self, wanted: &[Entry], visitor: impl FnMut(Entry, Entry)) -> Result<(), DiskError> {
        let (visitor, mut lanes) = (&Mutex::new(visitor), Vec::new());
        for lane in wanted.chunks(wanted.len().div_ceil(REQUESTS_MAX).max(1)) {
            lanes.push(async move {
                for entry in lane {
                    let mut rest = entry.range();
                    while !rest.is_empty() {
                        let found = self.locate(rest.clone()).await?;
                        rest.start = found.end();
                        visitor.lock()(*entry, found);
                        tokio::task::coop::consume_budget().await;
                    }
                }
                Ok(())
            });
        }
        try_join_all(lanes).await.map(drop)
    }

    /// The first entry that ends after `block`. The table must end after it.
    async fn seek(&self, table: &Table, block: u64) -> Result<Entry, DiskError> {
        let (name, cache) = (table.name, &self.bucket.cache);
        let invalid = || name.damaged("does not match its index");
        let cached = cache.lock().get(name, table.index.start);
        let index = if let Some((_, Item::Index(index))) = cached {
            index
        } else {
            let sealed = self.bucket.get(name, table.index.clone()).await?;
            let index: Arc<[PageSpan]> = unseal(name, table.index.start, &sealed)?;
            cache.lock().insert(name, table.index.start, Item::Index(index.clone()));
            index
        };
        let span = &index.get(index.partition_point(|page| page.end <= block)).ok_or_else(invalid)?.bytes;
        let cached = cache.lock().get(name, span.start);
        let page = if let Some((_, Item::Page(page))) = cached {
            page
        } else {
            let page: Arc<[Entry]> = unseal(name, span.start, &self.bucket.get(name, span.clone()).await?)?;
            cache.lock().insert(name, span.start, Item::Page(page.clone()));
            page
        };
        page.get(page.partition_point(|entry| entry.end() <= block)).copied().ok_or_else(invalid)
    }
}

pub struct MapWriter<'m> {
    pub bucket: &'m Bucket,
    pub tuning: &'m Tuning,
    pub names: &'m mut Names,
}

impl MapWriter<'_> {
    /// Merges `changes` into the first run, and moves single tables from each run that is too long into the next.
    pub async fn update(&mut self, checkpoint: &mut Checkpoint, changes: Overlay) -> Result<(), DiskError> {
        let live_blocks: u64 = checkpoint.objects.values().map(|usage| usage.live_share(usage.blocks)).sum();
        let runs = &mut checkpoint.runs;
        self.merge(runs, 0, changes).await?;
        let entries: u64 = runs.iter().flatten().map(|table| table.entries).sum();
        let is_obsolete = entries > ENTRIES_PER_BLOCK_MAX * live_blocks;
        let mut depth = 0;
        while depth < runs.len() {
            let is_drained = is_obsolete && depth + 1 < runs.len();
            let tables_max = if is_drained { 0 } else { self.tuning.fanout.pow(depth as u32 + 1) };
            while runs[depth].len() > tables_max {
                // The densest table tends to overlap the least of the next run.
                let spread = |table: &Table| (table.blocks.end - table.blocks.start) / table.entries.max(1);
                let densest =
                    (0..runs[depth].len()).min_by_key(|position| spread(&runs[depth][*position])).unwrap_or(0);
                let moved = self.load(&runs[depth].remove(densest)).await?;
                self.merge(runs, depth + 1, moved).await?;
            }
            depth += 1;
        }
        Ok(())
    }

    async fn merge(&mut self, runs: &mut Vec<Vec<Table>>, depth: usize, changes: Overlay) -> Result<(), DiskError> {
        runs.resize(runs.len().max(depth + 1), Vec::new());
        let keeps_holes = runs[depth + 1..].iter().any(|run| !run.is_empty());
        let (old, mut start) = (std::mem::take(&mut runs[depth]), 0);
        for position in 0..old.len().max(1) {
            let end = old.get(position + 1).map_or(u64::MAX, |next| next.blocks.start);
            let blocks = std::mem::replace(&mut start, end)..end;
            if changes.within(blocks.clone()).next().is_none() {
                runs[depth].extend(old.get(position).cloned());
                continue;
            }
            let mut entries = {
                let mut merged = match old.get(position) {
                    Some(table) => self.load(table).await?,
                    None => Overlay::default(),
                };
                changes.within(blocks).for_each(|entry| merged.insert(entry));
                merged.entries()
            };
            entries.retain(|entry| keeps_holes || entry.location.is_some());
            let tables = entries.len().div_ceil(self.tuning.table_entries).max(1);
            for entries in entries.chunks(entries.len().div_ceil(tables).max(1)) {
                runs[depth].push(self.store(entries).await?);
            }
        }
        Ok(())
    }

    async fn load(&self, table: &Table) -> Result<Overlay, DiskError> {
        let (name, mut entries) = (table.name, Vec::new());
        let body = self.bucket.get(name, 0..table.index.end).await?;
        for page in unseal::<Vec<PageSpan>>(name, table.index.start, part(name, &body, table.index.clone())?)? {
            entries.extend(unseal::<Vec<Entry>>(name, page.bytes.start, part(name, &body, page.bytes.clone())?)?);
        }
        if self.names.issued.contains(&name) {
            self.bucket.cache.lock().forget(name);
        }
        Ok(Overlay::new(entries))
    }

    async fn store(&mut self, entries: &[Entry]) -> Result<Table, DiskError> {
        let (name, mut body, mut pages) = (self.names.issue(Kind::Table), Vec::new(), Vec::new());
        for page in entries.chunks(self.tuning.page_entries) {
            let bytes = seal(name, page, &mut body);
            self.bucket.cache.lock().insert(name, bytes.start, Item::Page(page.into()));
            pages.push(PageSpan { end: page[page.len() - 1].end(), bytes });
        }
        let index = seal(name, &pages, &mut body);
        self.bucket.cache.lock().insert(name, index.start, Item::Index(pages.into()));
        self.bucket.put(name, body.into()).await?;
        let blocks = entries[0].start..entries[entries.len() - 1].end();
        Ok(Table { name, blocks, entries: entries.len() as u64, index })
    }
}
