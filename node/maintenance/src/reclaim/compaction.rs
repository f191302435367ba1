//! Frees the space of removed rows, on leaders and followers alike.
//!
//! RocksDB's newest tables span all keys, so even the compaction of a short range rewrites hundreds of megabytes of a
//! large store. Invariant: while the disk has room, that work is proportional to the removed rows. RocksDB's own
//! compactions free the rest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::ROUND_INTERVAL;
use meridian_index::queries;
use meridian_store::Store;
use meridian_types::PartitionId;
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use crate::reclaim::Reclaim;

/// When this many log entries have been trimmed, a partition is compacted to free the space of removed rows. If fewer
/// were trimmed, it is compacted after `COMPACT_INTERVAL`.
const COMPACT_AFTER_ENTRIES: u64 = 100_000;
const COMPACT_INTERVAL: Duration = Duration::from_secs(60);
/// Replaces `COMPACT_INTERVAL` while clients send requests and the disk has room.
const COMPACT_INTERVAL_BUSY: Duration = Duration::from_secs(900);
/// The bytes that may be rewritten for each trimmed entry. With its row, an entry frees about a quarter of that.
const REWRITTEN_PER_ENTRY_MAX: u64 = 400;
/// So many bytes may be rewritten for any number of entries.
const SMALL_STORE_BYTES: u64 = 16 << 20;

pub(super) struct Compactions {
    reclaim: Arc<Reclaim>,
    store: Store,
    last: BTreeMap<PartitionId, Compaction>,
}

/// The last compaction of a partition on this node: its time, and the number of log entries trimmed until then.
struct Compaction {
    at: Instant,
    trimmed: u64,
}

impl Compactions {
    pub fn new(reclaim: &Arc<Reclaim>, store: Store) -> Self {
        Self { reclaim: Arc::clone(reclaim), store, last: BTreeMap::new() }
    }
}

impl Worker for Compactions {
    fn name(&self) -> String {
        "compaction of partitions".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(ROUND_INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let Reclaim { local, pace, .. } = &*self.reclaim;
        let is_idle = pace.lock().await.is_idle(Instant::now(), local.meta.request_count());
        let has_room = local.volumes.has_room();
        let interval = if is_idle || !has_room { COMPACT_INTERVAL } else { COMPACT_INTERVAL_BUSY };
        let removed = self.removed();
        let in_all = removed.values().sum();
        if in_all > 0 && (!has_room || is_worth_it(in_all, self.store.stats().state_bytes_on_disk)) {
            for (partition, entries) in removed {
                self.compact_if_due(partition, entries, interval).await;
            }
        }
        Ok(Next::After(ROUND_INTERVAL))
    }
}

impl Compactions {
    /// For each partition on this node, the log entries that were trimmed since its last compaction.
    fn removed(&mut self) -> BTreeMap<PartitionId, u64> {
        let (local, mut removed) = (&self.reclaim.local, BTreeMap::new());
        for partition in local.meta.partitions() {
            let Ok(view) = local.meta.local_view(partition) else { continue };
            let Ok(trimmed) = queries::trimmed_count(&view, local.own()) else { continue };
            let last = self.last.entry(partition).or_insert(Compaction { at: Instant::now(), trimmed });
            removed.insert(partition, trimmed.saturating_sub(last.trimmed));
        }
        removed
    }

    async fn compact_if_due(&mut self, partition: PartitionId, removed: u64, interval: Duration) {
        let Some(last) = self.last.get_mut(&partition) else { return };
        if removed < COMPACT_AFTER_ENTRIES && (removed == 0 || last.at.elapsed() < interval) {
            return;
        }
        *last = Compaction { at: Instant::now(), trimmed: last.trimmed + removed };
        let meta = self.reclaim.local.meta.clone();
        let compacted = meridian_env::spawn_blocking(move || meta.compact_removed(partition)).await;
        if !matches!(compacted, Ok(Ok(()))) {
            tracing::debug!(%partition, ?compacted, "the space of removed rows is not returned yet");
        }
    }
}

/// Whether so many trimmed entries, in all partitions together, justify rewriting a store of this size.
fn is_worth_it(entries: u64, store_bytes: u64) -> bool {
    entries.saturating_mul(REWRITTEN_PER_ENTRY_MAX) >= store_bytes.saturating_sub(SMALL_STORE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT_BYTES: u64 = 100;

    #[test]
    fn a_growing_store_is_rewritten_a_bounded_number_of_times() {
        let (mut objects, mut entries, mut rewritten) = (0, 0, 0);
        while objects < 1_000_000_000 {
            (objects, entries) = (objects + COMPACT_AFTER_ENTRIES, entries + COMPACT_AFTER_ENTRIES);
            if is_worth_it(entries, objects * OBJECT_BYTES) {
                (entries, rewritten) = (0, rewritten + objects);
            }
        }
        assert!(rewritten < 5 * objects, "{rewritten} rows were rewritten");
    }

    #[test]
    fn a_large_store_is_compacted_after_many_deletes_and_a_small_one_after_any() {
        let objects = 3_000_000;
        assert!(!is_worth_it(1000, objects * OBJECT_BYTES));
        assert!(is_worth_it(objects / 2, objects * OBJECT_BYTES));
        assert!(is_worth_it(1, 100_000 * OBJECT_BYTES));
    }
}
