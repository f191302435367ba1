//! Prunes history, and deletes the needles that only history has kept (docs/design/history.md). The decisions are made
//! by `queries::GarbageCollector`.
//!
//! Invariants: protections are read after the time against which they are measured (`holds-arrive-first`). A needle
//! stays retired until it is deleted on every replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_index::queries::{Collections, GarbageCollector, waiting_buckets};
use meridian_index::{ChunkRef, HistoryStep, Protection, query};
use meridian_replication::in_words;
use meridian_store::GroupView;
use meridian_types::{BucketId, PartitionId, Stamp, Timestamp};
use tokio::time::Instant;

use super::pace::Speed;
use super::{QUEUE_TIME_MAX, Queue, Reclaim};

/// A key that was overwritten once has two changes, which count as one row for the rate limit.
const CHANGES_IN_ROW: usize = 2;

/// What protects the past in one round.
#[derive(Default)]
pub(super) struct Protections {
    /// The time up to which all holds had arrived when the round began.
    at: Timestamp,
    /// Windows are measured against this time, if it is earlier (`time-needs-a-witness`).
    aged: Timestamp,
    /// Shared by the partitions, so that each bucket is read once in a round.
    known: tokio::sync::Mutex<BTreeMap<BucketId, Protection>>,
}

impl Protections {
    pub(super) fn new(reclaim: &Reclaim) -> Self {
        Self { at: reclaim.stable.holds_arrived(), aged: reclaim.local.clock.windows_aged_through(), ..Self::default() }
    }

    /// The floor of a bucket without a window.
    pub(super) fn default_floor(&self, reclaim: &Reclaim) -> Timestamp {
        Timestamp::from_unix_ms(self.at.unix_ms().saturating_sub(reclaim.grace_ms()))
    }

    /// Leaves out the buckets whose protection is unknown, because the catalog is being copied.
    async fn of(&self, reclaim: &Reclaim, buckets: Vec<BucketId>) -> Result<BTreeMap<BucketId, Protection>, String> {
        let mut known = self.known.lock().await;
        let missing: Vec<BucketId> = buckets.iter().copied().filter(|bucket| !known.contains_key(bucket)).collect();
        if !missing.is_empty() && self.at > Timestamp::ZERO {
            let mut found = protections_at(reclaim, &missing, self.at).await?;
            if self.aged < self.at {
                let earlier = protections_at(reclaim, &missing, self.aged).await?;
                let choose = |(present, earlier): (Protection, Protection)| match earlier.window_ms {
                    0 => present,
                    _ => earlier,
                };
                found = found.into_iter().zip(earlier).map(choose).collect();
            }
            known.extend(missing.into_iter().zip(found));
        }
        Ok(buckets.into_iter().filter_map(|bucket| Some((bucket, known.get(&bucket)?.clone()))).collect())
    }
}

/// Empty while the catalog is being copied.
async fn protections_at(reclaim: &Reclaim, buckets: &[BucketId], at: Timestamp) -> Result<Vec<Protection>, String> {
    let query = query::Protections { buckets: buckets.to_vec(), at, grace_ms: reclaim.grace_ms() };
    Ok(reclaim.local.meta.query(PartitionId::CATALOG, query).await.map_err(in_words)?.unwrap_or_default())
}

impl Reclaim {
    /// Collects the garbage of the keys that are due, for at most `QUEUE_TIME_MAX`.
    pub(super) async fn collection(
        self: &Arc<Self>,
        partition: PartitionId,
        queue: &mut Queue,
        protections: &Protections,
    ) -> Result<(), String> {
        let buckets = self.read(partition, |view| waiting_buckets(view)).await?;
        let protections = Arc::new(protections.of(self, buckets).await?);
        let until = Instant::now() + QUEUE_TIME_MAX;
        while Instant::now() < until {
            let mut collections = self.next_collections(partition, queue, Arc::clone(&protections)).await?;
            if collections.keys.is_empty() {
                queue.collected_at = Instant::now();
                break;
            }
            if let Some(error) = &collections.damage {
                tracing::error!(%partition, %error, "the history of a key can't be pruned, because a row is damaged");
            }
            if collections.keys.iter().any(|collection| collection.awaits_queue) {
                self.restart_soon(queue);
            }
            let (mut needles, mut buckets) = (BTreeMap::new(), BTreeSet::new());
            for collection in collections.keys.iter().filter(|collection| !collection.freed.is_empty()) {
                self.add_needles(&mut needles, &collection.freed, &BTreeSet::new());
                buckets.insert(collection.bucket);
            }
            self.delete_unshared(partition, queue, buckets, needles).await?;
            for collection in &mut collections.keys {
                if collection.freed.iter().any(|chunk| queue.failed.contains(&chunk.fid.volume)) {
                    collection.postpone(self.retry_ms());
                }
            }
            self.commit_history(partition, collections.into_steps()).await?;
        }
        Ok(())
    }

    async fn next_collections(
        self: &Arc<Self>,
        partition: PartitionId,
        queue: &Queue,
        protections: Arc<BTreeMap<BucketId, Protection>>,
    ) -> Result<Collections, String> {
        if protections.is_empty() {
            return Ok(Collections::default());
        }
        let mut pace = self.pace.lock().await;
        tokio::time::sleep_until(pace.free_at()).await;
        let (began, reclaim, unread) = (Instant::now(), Arc::clone(self), self.unread(partition));
        let is_idle = pace.is_idle(began, self.local.meta.request_count());
        let speed = Speed::of(is_idle, self.local.volumes.has_room(), began - queue.collected_at);
        let read = move |view: &GroupView| {
            let is_missing = |stamp: Stamp, chunk: &ChunkRef| reclaim.is_missing(stamp, chunk, unread);
            let (now, retry_ms) = (reclaim.local.clock.confirmed().max(unread), reclaim.retry_ms());
            let collector =
                GarbageCollector { protections: &protections, unread, now, retry_ms, is_missing: &is_missing };
            collector.run(view, speed.batch_size() * CHANGES_IN_ROW)
        };
        let collections = self.read(partition, read).await?;
        // One key can exceed the batch by far. It has its own pause, and must not stop the other partitions.
        pace.note_batch(speed, began, (collections.rows / CHANGES_IN_ROW).min(speed.batch_size()));
        Ok(collections)
    }

    pub(super) async fn commit_history(&self, partition: PartitionId, steps: Vec<HistoryStep>) -> Result<(), String> {
        for step in steps {
            if self.local.meta.step_history(partition, step).await.map_err(in_words)? {
                return Err("history has changed since it was read".to_owned());
            }
        }
        Ok(())
    }

    fn retry_ms(&self) -> u64 {
        self.local.config.limits.reclaim_retry.as_millis() as u64
    }
}
