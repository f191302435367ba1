//! The worker that applies the transitions of lifecycle rules, in the partitions that this node leads. It is separate
//! from the one that deletes, because a round can copy for days. That one also finds out when the next transition is
//! due, so this one reads a bucket only then.
//!
//! Invariants: the rows are the only state, so a new leader continues by reading them again. No copy begins after its
//! rule was changed. A version or a class that fails does not hold up the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{StreamExt, stream};
use meridian_index::{BucketRow, DocumentKind, Having, ListedVersion, VersionListQuery, earlier_list, queries, query};
use meridian_jobs::{Turns, by_account, led_partitions};
use meridian_object::{CopyError, Objects, TransitionTarget};
use meridian_rows::{ObjectError, index_error, on_blocking_thread};
use meridian_types::{PartitionId, VolumeId};
use meridian_workers::{WorkError, Workers};
use parking_lot::Mutex;

use crate::marks::{may_move, rules_of};
use crate::rules::LifecycleRule;
use crate::targets::{Ages, due_class, mover_of};
use crate::worker::{LifecycleConfig, LifecycleCounts, PAGE_ROWS, common_prefix, pause_for};

/// The most versions that are moved at once. Most of them wait for mirrors; `ChunkStore` limits the copying.
const MOVES_IN_FLIGHT_MAX: usize = 16;
/// After this many failed reads, a pass skips the versions in a volume, because each attempt may end with a timeout.
const FAILURES_IN_VOLUME_MAX: u32 = 16;

pub struct Mover {
    turns: Turns,
    objects: Objects,
    config: LifecycleConfig,
    counts: Arc<LifecycleCounts>,
}

/// The work on one bucket in one round.
struct Pass<'m> {
    mover: &'m Mover,
    bucket: BucketRow,
    rules: Vec<LifecycleRule>,
    /// The classes that have not failed in this round.
    targets: Mutex<BTreeMap<String, TransitionTarget>>,
    /// The number of versions that could not be read, by the volume of their first chunk.
    unreadable: Mutex<BTreeMap<Option<VolumeId>, u32>>,
    last_failure: &'m Mutex<Option<String>>,
}

impl Mover {
    pub fn new(objects: Objects, config: LifecycleConfig, counts: Arc<LifecycleCounts>) -> Self {
        Self { objects, config, counts, turns: Turns::default() }
    }

    /// Starts the worker. The first round begins after one interval.
    pub fn start(self, workers: &Workers) {
        let mover = Arc::new(self);
        workers.every("transitions", mover.config.interval(), move || {
            let mover = Arc::clone(&mover);
            async move { mover.round().await }
        });
    }

    /// Returns the last failure.
    async fn round(&self) -> Result<(), WorkError> {
        let (rows, last_failure) = (self.objects.rows(), Mutex::default());
        let led = led_partitions(rows);
        if led.is_empty() || rows.check_writable().is_err() {
            return Ok(());
        }
        let (led, mut passes) = (&led, Vec::new());
        let settings = vec![Having::Document(DocumentKind::Lifecycle)];
        for bucket in rows.query(PartitionId::CATALOG, query::BucketsWith { settings }).await? {
            // As for expiries, the source of an import decides.
            let text =
                bucket.settings.document(DocumentKind::Lifecycle).filter(|_| bucket.kind().traits().expires_objects);
            let Some(rules) = text.map(|text| (self.config.parse)(text)) else { continue };
            let (targets, unreadable) = Default::default();
            let pass = Pass { mover: self, bucket, rules, targets, unreadable, last_failure: &last_failure };
            passes.push((pass.bucket.owner.clone(), Box::pin(async move { pass.run(led).await })));
        }
        by_account(passes).await;
        last_failure.into_inner().map_or(Ok(()), |failure| Err(failure.into()))
    }
}

impl Pass<'_> {
    async fn run(&self, partitions: &[PartitionId]) {
        let objects = &self.mover.objects;
        let classes: BTreeSet<_> = self.rules.iter().flat_map(|rule| &rule.transitions).map(|it| &it.class).collect();
        for class in classes {
            match objects.buckets().transition_target(&self.bucket, class).await {
                Ok(target) if !target.writers.contains(&objects.datacenter()) => {}
                Ok(target) => drop(self.targets.lock().insert(class.clone(), target)),
                Err(error) => self.fail("", &error),
            }
        }
        for partition in partitions {
            if let Err(error) = self.walk(*partition).await {
                self.fail("", &error);
            }
        }
    }

    fn fail(&self, key: &str, error: &ObjectError) {
        self.mover.counts.failed_transitions.fetch_add(1, Ordering::Relaxed);
        *self.last_failure.lock() = Some(format!("can't move {}/{}: {error}", self.bucket.name, key.escape_debug()));
    }

    async fn walk(&self, partition: PartitionId) -> Result<(), ObjectError> {
        let (rows, bucket) = (self.mover.objects.rows(), self.bucket.id);
        let (mut ages, mut after) = (Ages::default(), None);
        tokio::task::consume_budget().await; // most walks end after a look-up
        if self.targets.lock().is_empty() || !self.may_move(partition)? {
            return Ok(());
        }
        while !self.targets.lock().is_empty() && rows.meta().serving(partition) {
            let _turn = self.mover.turns.take().await;
            let (view, prefix) = (rows.local_view(partition)?, common_prefix(&self.rules));
            let query = VersionListQuery { prefix, delimiter: None, after: after.take(), limit: PAGE_ROWS };
            let page =
                on_blocking_thread(move || queries::list_versions(&view, bucket, &query).map_err(index_error)).await?;
            let (time, mut moves) = ((rows.trusted_unix_ms(), self.mover.config.day_ms()), Vec::new());
            let holds = match page.versions.is_empty() {
                true => Vec::new(),
                false => rows.query(PartitionId::CATALOG, query::Holds { bucket: Some(bucket) }).await?,
            };
            for listed in &page.versions {
                // A hold would keep the old chunks, so a move would free nothing (chunks-stay-with-their-key).
                let is_held = || {
                    holds.iter().any(|it| it.moment.includes(listed.row.stamp) || it.moment.includes_bytes(&listed.row))
                };
                if let Some((age, body)) = ages.of_next(listed).zip(listed.row.body())
                    && let Some(class) = due_class(&self.rules, listed.key.as_str(), body, age, time)
                    && !is_held()
                {
                    moves.push(self.move_version(partition, listed, class));
                }
            }
            // No move is cancelled, so that each deletes the chunks that it does not commit.
            let outcomes: Vec<_> = stream::iter(moves).buffer_unordered(MOVES_IN_FLIGHT_MAX).collect().await;
            outcomes.into_iter().collect::<Result<(), _>>()?;
            let Some(last) = page.versions.last().filter(|_| page.truncated) else { break };
            after = Some((last.key.as_str().to_owned(), Some(last.row.position())));
            pause_for(PAGE_ROWS).await;
        }
        Ok(())
    }

    fn may_move(&self, partition: PartitionId) -> Result<bool, ObjectError> {
        let (rows, rules) = (self.mover.objects.rows(), rules_of(&self.bucket, self.mover.config.day_ms()));
        let view = rows.local_view(partition)?;
        let has_rows = queries::usage_row(&view, self.bucket.id).map_err(index_error)?.is_some();
        let mark = queries::lifecycle_mark(&view, self.bucket.id, rules).map_err(index_error)?;
        Ok(has_rows && may_move(&mark, rows.trusted_unix_ms()))
    }

    async fn move_version(
        &self,
        partition: PartitionId,
        listed: &ListedVersion,
        class: &str,
    ) -> Result<(), ObjectError> {
        let (Mover { objects, counts, .. }, ListedVersion { key, row, .. }) = (self.mover, listed);
        let (rows, target) = (objects.rows(), self.targets.lock().get(class).cloned());
        let target = target.filter(|target| mover_of(row.stamp, &target.writers) == rows.datacenter());
        let Some(target) = target.filter(|_| rows.meta().serving(partition)) else { return Ok(()) };
        let volume = row.body().and_then(|body| Some(body.chunks.first()?.fid.volume));
        if self.unreadable.lock().get(&volume) >= Some(&FAILURES_IN_VOLUME_MAX) {
            return Ok(());
        }
        // A version can return only by one list, so its previous transition must be final.
        if earlier_list(&rows.local_view(partition)?, (self.bucket.id, key), row).map_err(index_error)?.is_some() {
            return Ok(());
        }
        let bucket = rows.query(PartitionId::CATALOG, query::BucketById { id: self.bucket.id }).await?;
        if bucket.is_none_or(|bucket| bucket.settings != self.bucket.settings) || rows.check_writable().is_err() {
            self.targets.lock().clear();
            return Ok(());
        }
        match objects.transition(&self.bucket, key, row, &target).await {
            Ok(true) => {
                counts.transitioned.fetch_add(1, Ordering::Relaxed);
                counts.transitioned_bytes.fetch_add(row.body().map_or(0, |body| body.size), Ordering::Relaxed);
            }
            Ok(false) => _ = counts.refused.fetch_add(1, Ordering::Relaxed),
            Err(CopyError::Source(error)) => {
                *self.unreadable.lock().entry(volume).or_default() += 1;
                self.fail(key.as_str(), &error);
            }
            Err(CopyError::Target(error)) => {
                self.targets.lock().remove(class);
                self.fail(key.as_str(), &error);
            }
        }
        Ok(())
    }
}
