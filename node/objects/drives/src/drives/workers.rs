//! The workers of cloud drives, which run on the catalog's leader. One records what the remote has confirmed. The other
//! evicts, and removes the rows of deleted drives. Neither changes anything at the remote.
//!
//! Invariant (cursor-follows-upload): a row is confirmed only if the backup has finished with it, and a request to the
//! remote shows the result. The remote is asked once more before a write loses its bytes.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use meridian_admin_api::DriveUsage;
use meridian_backup::format::Mark;
use meridian_boxed::boxed;
use meridian_index::query::{self, Which};
use meridian_index::{BucketRow, BucketState, DriveRow, DriveStep, RemoteCopy};
use meridian_jobs::{leads_catalog, runs_here};
use meridian_object::read_row;
use meridian_rows::{ObjectError, index_error, meta_error};
use meridian_types::{BucketId, PartitionId, Planted, Stamp};
use meridian_workers::{Next, WorkError, Worker, Workers};
use tokio::time::Instant;

use super::Drives;
use super::blocks::{Check, SUMMED_BYTES_MAX};
use super::store::{DriveStore, REQUESTS_MAX};

const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// A longer round is followed by a pause of its own length, up to this.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(10);
/// How far the remote's time of an object may be behind.
const CLOCK_ERROR_MS_MAX: u64 = 5_000;
/// The most objects that one round evicts from a drive.
const EVICTIONS_MAX: usize = 16_384;
/// The most writes whose checksums are computed at once.
const CONFIRMATIONS_MAX: usize = 4;
/// A round ends at a failure after this time, so that one slow remote does not hold up the other drives.
const FAILING_ROUND_MAX: Duration = Duration::from_secs(20);

fn usage_of(row: &DriveRow) -> DriveUsage {
    match row.cached_at {
        Some(_) => DriveUsage { cached_bytes: row.local_bytes, ..DriveUsage::default() },
        None => DriveUsage { cached_bytes: 0, unconfirmed_bytes: row.local_bytes, unconfirmed_changes: 1 },
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Job {
    Confirm,
    Evict,
}

struct DriveWorker {
    all: Drives,
    job: Job,
    /// The number of applied catalog entries when `drives` was read.
    applied: Option<u64>,
    drives: BTreeMap<BucketId, Watched>,
}

struct Watched {
    bucket: BucketRow,
    /// The ends of all logs before a round that has left nothing to do.
    done_at: Option<Vec<Vec<Stamp>>>,
}

pub(crate) fn start(all: &Drives, workers: &Workers) {
    all.state.workers.get_or_init(|| workers.clone());
    for job in [Job::Confirm, Job::Evict] {
        workers.spawn(DriveWorker { all: all.clone(), job, applied: None, drives: BTreeMap::new() });
    }
}

impl Worker for DriveWorker {
    fn name(&self) -> String {
        format!("{} of cloud drives", if self.job == Job::Confirm { "confirmations" } else { "caches" })
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        if !leads_catalog(self.all.objects.rows()) {
            self.all.state.usage.lock().clear();
            self.applied = None;
            return Ok(Next::After(ROUND_PAUSE));
        }
        self.read_catalog()?;
        let (all, job, began) = (&self.all, self.job, Instant::now());
        let rounds: Vec<_> = self.drives.values_mut().map(|drive| drive.round(all, job)).collect();
        join_all(rounds).await.into_iter().collect::<Result<(), _>>()?;
        Ok(Next::After(began.elapsed().clamp(ROUND_PAUSE, ROUND_PAUSE_MAX)))
    }
}

impl DriveWorker {
    fn read_catalog(&mut self) -> Result<(), ObjectError> {
        let applied = Some(self.all.objects.rows().meta().applied(PartitionId::CATALOG).map_err(meta_error)?);
        if applied == self.applied {
            return Ok(());
        }
        let view = self.all.objects.rows().local_view(PartitionId::CATALOG)?;
        let mut names = meridian_index::drives(&view).map_err(index_error)?;
        // An ordinary bucket may have taken the name of a drive.
        for known in self.drives.values().filter(|known| known.bucket.is_active()) {
            names.extend(meridian_index::queries::bucket(&view, &known.bucket.name).map_err(index_error)?);
        }
        for row in names {
            let deleted = |count| BucketRow {
                id: BucketId::derive(&row.name, count),
                state: BucketState::Deleted,
                ..row.clone()
            };
            // The earlier drives of feature level 1 have no row.
            for bucket in (0..if row.is_set_aside() { 0 } else { row.deletions })
                .map(deleted)
                .chain((row.kind() == meridian_index::BucketKind::Drive).then(|| row.clone()))
            {
                if self.applied.is_none() || self.drives.get(&bucket.id).is_none_or(|known| known.bucket != bucket) {
                    self.drives.insert(bucket.id, Watched { bucket, done_at: None });
                }
            }
        }
        self.applied = applied;
        Ok(())
    }
}

impl Watched {
    async fn round(&mut self, all: &Drives, job: Job) -> Result<(), ObjectError> {
        let bucket = &self.bucket;
        if !bucket.is_active() {
            all.state.usage.lock().remove(&bucket.id);
            if job == Job::Evict && self.done_at.is_none() {
                self.done_at = all.purge(bucket).await?.then(Vec::new);
            }
            return Ok(());
        }
        let store = all.drive_store(bucket)?;
        if job == Job::Confirm && !runs_here(all.objects.rows(), store.drive.datacenter, bucket) {
            return Ok(());
        }
        let ends = vec![query::LastStamps { own: all.objects.datacenter() }; all.objects.partitions().into()];
        let ends = Some(all.objects.rows().query_all(ends).await?);
        if ends != self.done_at {
            let is_done = match job {
                Job::Confirm => all.confirm_all(&store, bucket).await?,
                Job::Evict => all.shrink_cache(&store, bucket).await?,
            };
            self.done_at = ends.filter(|_| is_done);
        }
        Ok(())
    }
}

impl Drives {
    /// Counts the rows of a cloud drive in this datacenter. It takes longer with each key that was ever used.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn drive_usage(&self, bucket: &BucketRow) -> Result<DriveUsage, ObjectError> {
        let add = |sum: DriveUsage, row| std::future::ready(Ok(sum.plus(usage_of(&row))));
        self.drive_rows(bucket, false).await?.try_fold(DriveUsage::default(), add).await
    }

    async fn drive_rows(
        &self,
        bucket: &BucketRow,
        with_evicted: bool,
    ) -> Result<BoxStream<'static, Result<DriveRow, ObjectError>>, ObjectError> {
        let first = query::DriveRows { bucket: bucket.id, from: None, with_evicted };
        let lanes = self.objects.rows().pages(first, |query, (rows, next)| {
            query.from = next;
            Ok((rows, query.from.is_some()))
        });
        Ok(stream::iter(lanes.await?).flatten().map_ok(|rows| stream::iter(rows).map(Ok)).try_flatten().boxed())
    }

    /// Returns whether nothing is left to do, like the next functions.
    async fn confirm_all(&self, store: &DriveStore, bucket: &BucketRow) -> Result<bool, ObjectError> {
        let rows = self.drive_rows(bucket, false).await?.try_filter(|row| std::future::ready(row.cached_at.is_none()));
        all_done(rows.map_ok(|row| self.confirm(store, bucket, row)).try_buffer_unordered(CONFIRMATIONS_MAX).boxed())
            .await
    }

    #[boxed]
    async fn confirm(&self, store: &DriveStore, bucket: &BucketRow, row: DriveRow) -> Result<bool, ObjectError> {
        let (key, own, found_at) = (row.key, self.objects.datacenter(), Instant::now());
        if Planted::UnconfirmedDeleteForgotten.is_enabled() {
            self.drive_step(bucket, &key, Some(row.stamp), DriveStep::Forget).await?;
        }
        let sent = query::BackedUp { own, backup: store.drive.backup, bucket: bucket.id, key: key.clone() };
        let Some(row) = self.objects.rows().query(self.objects.rows().partition(bucket.id, &key), sent).await? else {
            return Ok(false);
        };
        let step = match (store.find(&key, None).await?, read_row(key.clone(), row.clone())) {
            (None, None) => DriveStep::Forget,
            // A backup has written the key, so the delete was not sent.
            (Some(found), None) if Mark::of(&found.headers).is_some_and(|mark| !mark.is_of_drive) => DriveStep::Forget,
            // Another program has written the key again.
            (Some(found), None)
                if found.modified_ms + CLOCK_ERROR_MS_MAX >= row.modified_ms()
                    && Mark::of(&found.headers).is_none() =>
            {
                DriveStep::Forget
            }
            (Some(found), Some(mut local))
                if found.body.size == local.info.size && meridian_backup::format::holds(&found.headers, &row) =>
            {
                let (range, etag) = (0..local.info.size, found.body.etag);
                let mut copy = RemoteCopy { etag, written_ms: Some(found.modified_ms), sums: Vec::new() };
                if range.end <= SUMMED_BYTES_MAX {
                    local.lease = Some(self.objects.lease_of(bucket.id, &local, found_at));
                    let source = local.open(self.objects.chunks(), None, range.clone()).await?;
                    let md5 = store.md5_in(&copy.etag).filter(|_| copy.etag != local.info.etag);
                    let check = Check { remote: store.drive.remote.clone(), range, sums: Vec::new(), md5 };
                    let (mut blocks, sums) = check.apply(source, 0..0);
                    let failed = |error| ObjectError::unavailable(format!("{}/{key}: {error}", bucket.name));
                    while blocks.try_next().await.map_err(failed)?.is_some() {}
                    copy.sums.clone_from(&sums.lock());
                }
                DriveStep::Confirm(copy)
            }
            _ => {
                return match self.drive_step(bucket, &key, Some(row.stamp), DriveStep::Resend).await? {
                    true => Err(store.failure(&format!("has not kept the change of {key}, which is sent again"))),
                    false => Ok(false),
                };
            }
        };
        self.drive_step(bucket, &key, Some(row.stamp), step).await
    }

    /// Evicts the objects that were cached first. All datacenters choose the same ones.
    async fn shrink_cache(&self, store: &DriveStore, bucket: &BucketRow) -> Result<bool, ObjectError> {
        let (mut rows, mut usage) = (self.drive_rows(bucket, false).await?, DriveUsage::default());
        let mut oldest = BinaryHeap::new();
        while let Some(mut row) = rows.try_next().await? {
            if Planted::UnconfirmedWriteEvicted.is_enabled() {
                row.cached_at.get_or_insert(row.stamp);
            }
            usage = usage.plus(usage_of(&row));
            oldest.extend(row.cached_at.map(|_| row));
            if oldest.len() > EVICTIONS_MAX {
                oldest.pop();
            }
        }
        self.state.usage.lock().insert(bucket.id, usage);
        let mut excess = usage.cached_bytes.saturating_sub(store.drive.cache_size_bytes);
        let (mut oldest, began, mut outcome) = (oldest.into_sorted_vec().into_iter(), Instant::now(), Ok(excess == 0));
        while began.elapsed() < FAILING_ROUND_MAX {
            let (mut batch, mut planned) = (Vec::new(), 0);
            while planned < excess
                && batch.len() < REQUESTS_MAX
                && let Some(row) = oldest.next()
            {
                planned += row.local_bytes;
                batch.push(self.evict(store, bucket, row));
            }
            if batch.is_empty() {
                break;
            }
            for freed in join_all(batch).await {
                match freed {
                    Ok(freed) => excess = excess.saturating_sub(freed),
                    Err(error) => outcome = Err(error),
                }
            }
        }
        outcome
    }

    /// Returns the bytes that the row no longer has, also if another node has removed them.
    #[boxed]
    async fn evict(&self, store: &DriveStore, bucket: &BucketRow, row: DriveRow) -> Result<u64, ObjectError> {
        let DriveRow { key, stamp, local_bytes, .. } = row;
        let read = query::Row { bucket: bucket.id, key: key.clone(), which: Which::Current };
        let (row, stable) = self
            .objects
            .rows()
            .query(self.objects.rows().partition(bucket.id, &key), (read, query::StableMeta {}))
            .await?;
        let Some(row) = row.filter(|row| row.stamp == stamp) else { return Ok(local_bytes) };
        if let Some(copy) = row.remote_copy().filter(|copy| copy.written_ms.is_some()) {
            if stamp.timestamp > stable {
                return Ok(0); // the partition would refuse
            }
            store.find(&key, Some(copy)).await?;
        }
        if self.drive_step(bucket, &key, Some(stamp), DriveStep::Evict).await? {
            self.state.evicted_bytes.fetch_add(local_bytes, Ordering::Relaxed);
        }
        Ok(local_bytes)
    }

    async fn purge(&self, bucket: &BucketRow) -> Result<bool, ObjectError> {
        let purge =
            |row: DriveRow| async move { self.drive_step(bucket, &row.key, Some(row.stamp), DriveStep::Purge).await };
        all_done(self.drive_rows(bucket, true).await?.map_ok(purge).try_buffer_unordered(REQUESTS_MAX).boxed()).await
    }
}

/// Whether all steps are done. A failure does not keep the later steps from running.
async fn all_done(mut steps: BoxStream<'_, Result<bool, ObjectError>>) -> Result<bool, ObjectError> {
    let (mut outcome, began) = (Ok(true), Instant::now());
    while let Some(step) = steps.next().await {
        if step.is_err() && began.elapsed() > FAILING_ROUND_MAX {
            return step;
        }
        outcome = outcome.and_then(|all| Ok(step? && all));
    }
    outcome
}
