//! Frees the space of removed rows, on leaders and followers alike.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::ROUND_INTERVAL;
use meridian_index::queries;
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

pub(super) struct Compactions {
    reclaim: Arc<Reclaim>,
    last: BTreeMap<PartitionId, Compaction>,
}

/// The last compaction of a partition on this node: its time, and the number of log entries trimmed until then.
struct Compaction {
    at: Instant,
    trimmed: u64,
}

impl Compactions {
    pub fn new(reclaim: &Arc<Reclaim>) -> Self {
        Self { reclaim: Arc::clone(reclaim), last: BTreeMap::new() }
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
        let reclaim = &self.reclaim;
        let is_idle = reclaim.pace.lock().await.is_idle(Instant::now(), reclaim.local.meta.request_count());
        let interval =
            if is_idle || !reclaim.local.volumes.has_room() { COMPACT_INTERVAL } else { COMPACT_INTERVAL_BUSY };
        compact_due(reclaim, &mut self.last, interval).await;
        Ok(Next::After(ROUND_INTERVAL))
    }
}

async fn compact_due(reclaim: &Arc<Reclaim>, compactions: &mut BTreeMap<PartitionId, Compaction>, interval: Duration) {
    for partition in reclaim.local.meta.partitions() {
        let Ok(view) = reclaim.local.meta.local_view(partition) else { continue };
        let Ok(trimmed) = queries::trimmed_count(&view, reclaim.local.own()) else { continue };
        drop(view);
        let last = compactions.entry(partition).or_insert(Compaction { at: Instant::now(), trimmed });
        let removed = trimmed.saturating_sub(last.trimmed);
        if removed < COMPACT_AFTER_ENTRIES && (removed == 0 || last.at.elapsed() < interval) {
            continue;
        }
        *last = Compaction { at: Instant::now(), trimmed };
        let meta = reclaim.local.meta.clone();
        let compacted = meridian_env::spawn_blocking(move || meta.compact_removed(partition)).await;
        if !matches!(compacted, Ok(Ok(()))) {
            tracing::debug!(%partition, ?compacted, "the space of removed rows is not returned yet");
        }
    }
}
