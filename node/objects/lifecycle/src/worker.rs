//! The background task that applies lifecycle rules in this datacenter. In each partition that this node leads, it
//! visits every bucket with rules once in a round. It reads the bucket's rows, in a *pass*, only if they have changed
//! since the last pass, or if a version is due.
//!
//! Each decision to delete a version becomes a mutation (a change of the object index) that names the version that was
//! read, and is ordered directly after it (`derived-follows-read`). The mutation fails if the key was written again,
//! the version is locked or the bucket was deleted. It loses against a newer write that arrives later. So a stale
//! decision destroys no data. The task reads `PAGE_ROWS` rows at a time, runs at most `ACTIONS_IN_FLIGHT_MAX` mutations
//! at a time, and pauses for the rows that it has read. A long pass stores its position, from which the next leader
//! continues.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use meridian_admin_api::JobReport;
use meridian_backup::ExpiryCheck;
use meridian_boxed::boxed;
use meridian_control::Control;
use meridian_index::{
    BucketRow, ChunkRef, DocumentKind, Having, LifecycleMark, LifecyclePass, ListedVersion, ObjectOperation,
    ObjectOutcome, Outcome, SettingName, UploadOperation, UploadOutcome, UploadRow, VersionListPage, VersionListQuery,
    queries, query,
};
use meridian_jobs::{JobKind, Turns, by_account, led_partitions};
use meridian_object::{ListRequest, Objects};
use meridian_rows::{ObjectError, Rows, expires_unix_ms, index_error, meta_error, on_blocking_thread};
use meridian_types::{BucketId, ObjectKey, PartitionId, Planted, Timestamp};
use meridian_workers::Workers;

use crate::marks::{next_pass, rules_of};
use crate::rules::{LifecycleRule, due_unix_ms};
use crate::targets::{Ages, next_move_unix_ms};
use crate::walk::{Action, Clock, KeyWalk, Seen, is_expired};

/// The number of rows read from a partition at a time.
pub(crate) const PAGE_ROWS: usize = 1000;
/// The maximum number of mutations in flight. It is small, so that client requests have priority.
const ACTIONS_IN_FLIGHT_MAX: usize = 16;
/// The pause for each row: at most 50,000 are read in a second.
const ROW_PAUSE: Duration = Duration::from_micros(20);
/// A pass stores its position after so many pages.
const PAGES_BETWEEN_MARKS: u32 = 100;
/// The number of rounds per day. The resulting interval is clamped to `INTERVAL_MIN..=INTERVAL_MAX`.
const ROUNDS_IN_DAY: u32 = 24;
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The minimum grace period. When a version from another datacenter becomes due for removal, this datacenter waits
/// until the grace period has passed. This lets the datacenter that wrote the version remove it first. The grace period
/// is normally one day. The minimum matters only in tests, which use shorter days.
const GRACE_MIN: Duration = Duration::from_secs(60);
/// Noncurrent versions are removed only while this datacenter has the writes of all others up to the start of the
/// round, and up to this many milliseconds ago. An idle partition reports its progress every 3 s.
const LAG_MS_MAX: u64 = 6_000;
/// How often a round checks whether these writes have arrived.
const LAG_PAUSE: Duration = Duration::from_millis(100);
/// How long an expiry waits for a backup.
const BACKUP_WAIT_DAYS_MAX: u64 = 30;
/// How often the uploads of deleted buckets are looked for.
const LEFT_UPLOADS_INTERVAL: Duration = Duration::from_secs(10);

/// Parses the lifecycle document of a bucket; disabled rules are omitted.
pub type ParseRules = Arc<dyn Fn(&str) -> Vec<LifecycleRule> + Send + Sync>;

/// The configuration of the worker.
#[derive(Clone)]
pub struct LifecycleConfig {
    /// The length of a day in lifecycle rules. Tests use shorter days.
    pub day: Duration,
    pub parse: ParseRules,
}

impl LifecycleConfig {
    pub(crate) fn day_ms(&self) -> u64 {
        u64::try_from(self.day.as_millis()).unwrap_or(u64::MAX)
    }

    /// The pause between two rounds.
    pub(crate) fn interval(&self) -> Duration {
        (self.day / ROUNDS_IN_DAY).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }
}

impl fmt::Debug for LifecycleConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LifecycleConfig").field("day", &self.day).finish_non_exhaustive()
    }
}

/// What the worker of this node has done since its start.
#[derive(Debug, Default)]
pub struct LifecycleCounts {
    pub rounds: AtomicU64,
    /// Versions read.
    pub scanned: AtomicU64,
    /// Current versions deleted.
    pub expired: AtomicU64,
    /// Noncurrent versions and lone delete markers removed.
    pub removed: AtomicU64,
    /// Uploads aborted.
    pub aborted: AtomicU64,
    /// Decisions refused because of a lock or a newer write.
    pub refused: AtomicU64,
    /// Versions moved to another class, and their sizes.
    pub transitioned: AtomicU64,
    pub transitioned_bytes: AtomicU64,
    pub failed_transitions: AtomicU64,
}

/// The worker that applies the lifecycle rules.
pub struct Lifecycle {
    turns: Turns,
    objects: Objects,
    rows: Rows,
    control: Control,
    config: LifecycleConfig,
    counts: Arc<LifecycleCounts>,
}

/// The reading of one bucket in one partition.
struct Pass<'p> {
    partition: PartitionId,
    bucket: &'p BucketRow,
    backups: &'p ExpiryCheck,
    rules: &'p [LifecycleRule],
    prefix: &'p str,
    /// When the round began.
    began: Timestamp,
}

impl Lifecycle {
    pub fn new(objects: Objects, control: Control, config: LifecycleConfig, counts: Arc<LifecycleCounts>) -> Self {
        Self { rows: objects.rows().clone(), objects, control, config, counts, turns: Turns::default() }
    }

    /// Starts the worker. The first round begins after one interval.
    pub fn start(self, workers: &Workers) {
        let interval = self.config.interval();
        let lifecycle = Arc::new(self);
        let cleaner = Arc::clone(&lifecycle);
        workers.every("uploads of deleted buckets", LEFT_UPLOADS_INTERVAL, move || {
            let cleaner = Arc::clone(&cleaner);
            async move { Ok(cleaner.abort_left_uploads().await?) }
        });
        workers.every("lifecycle", interval, move || {
            let lifecycle = Arc::clone(&lifecycle);
            async move { Ok(lifecycle.round().await?) }
        });
    }

    /// Returns the last failure of the round. A failure in one bucket or partition does not hold up the others.
    async fn round(&self) -> Result<(), ObjectError> {
        let led = led_partitions(&self.rows);
        if led.is_empty() {
            return Ok(());
        }
        let buckets = self.buckets().await?;
        let (began, mut walks) = (self.rows.wall(), Vec::new());
        for (bucket, rules) in &buckets {
            walks.push((bucket.owner.clone(), Box::pin(self.walk_all(&led, bucket, rules, began))));
        }
        let results = by_account(walks).await;
        self.counts.rounds.fetch_add(1, Ordering::Relaxed);
        results.into_iter().collect()
    }

    async fn walk_all(
        &self,
        partitions: &[PartitionId],
        bucket: &BucketRow,
        rules: &[LifecycleRule],
        began: Timestamp,
    ) -> Result<(), ObjectError> {
        let (backups, mut result) = (ExpiryCheck::new(&self.objects, bucket), Ok(()));
        for &partition in partitions {
            tokio::task::consume_budget().await; // most walks end after a look-up
            if let Err(failure) = self.walk(partition, bucket, &backups, rules, began).await {
                let bucket = bucket.name.as_str();
                tracing::warn!(%failure, bucket, %partition, "lifecycle: a walk ended early, and is repeated");
                result = Err(failure);
            }
        }
        result
    }

    /// Returns the buckets that have enabled rules or contain objects with a time to live.
    async fn buckets(&self) -> Result<Vec<(BucketRow, Vec<LifecycleRule>)>, ObjectError> {
        let rows =
            self.rows.query(PartitionId::CATALOG, query::BucketsWith { settings: Having::LIFECYCLE.into() }).await?;
        let with_rules = rows.into_iter().filter_map(|row| {
            if !row.kind().traits().expires_objects {
                return None;
            }
            let rules = row.settings.document(DocumentKind::Lifecycle).map(|text| (self.config.parse)(text));
            let rules = rules.unwrap_or_default();
            (!rules.is_empty() || has_expiring(&row)).then_some((row, rules))
        });
        Ok(with_rules.collect())
    }

    async fn walk(
        &self,
        partition: PartitionId,
        bucket: &BucketRow,
        backups: &ExpiryCheck,
        rules: &[LifecycleRule],
        began: Timestamp,
    ) -> Result<(), ObjectError> {
        let prefix = if has_expiring(bucket) { String::new() } else { common_prefix(rules) };
        let (stored, mark) = {
            let (view, rules) = (self.rows.local_view(partition)?, rules_of(bucket, self.config.day_ms()));
            let Some(stored) = queries::usage_row(&view, bucket.id).map_err(index_error)? else { return Ok(()) };
            (stored, queries::lifecycle_mark(&view, bucket.id, rules).map_err(index_error)?)
        };
        if let Some(start) = next_pass(&mark, stored.revision, self.rows.trusted_unix_ms()) {
            let pass = Pass { partition, bucket, backups, rules, prefix: &prefix, began };
            self.read_rows(pass, mark, start).await?;
        }
        if stored.usage.uploads == 0 || !self.rows.meta().serving(partition) {
            return Ok(());
        }
        self.abort_uploads(partition, bucket, rules, &prefix).await
    }

    /// Removes the versions that are due, and stores when the next removal and the next transition are.
    async fn read_rows(
        &self,
        Pass { partition, bucket, backups, rules, prefix, began }: Pass<'_>,
        mut mark: LifecycleMark,
        (mut found, after): (LifecyclePass, Option<String>),
    ) -> Result<(), ObjectError> {
        // Only the bucket's home may delete objects (home-takes-all-writes).
        let may_delete = bucket.settings.home.is_none_or(|home| home == self.rows.datacenter());
        let has_transitions = rules.iter().any(|rule| !rule.transitions.is_empty());
        if !has_transitions && (!may_delete || !(has_expiring(bucket) || rules.iter().any(LifecycleRule::removes))) {
            return Ok(());
        }
        let (prefix, after) = (prefix.to_owned(), after.map(|key| (key, None)));
        let mut query = VersionListQuery { prefix, delimiter: None, after, limit: PAGE_ROWS };
        if may_delete && rules.iter().any(|rule| rule.noncurrent.is_some()) {
            self.await_others(partition, began).await?;
        }
        let (mut walk, mut ages, mut pages) = (KeyWalk::default(), Ages::default(), 0);
        // After a change of leader, the new one continues from the mark.
        while self.rows.meta().serving(partition) {
            let mut turn = self.turns.take().await;
            let (page, clock) = self.page(partition, bucket, &query, began).await?;
            let mut actions = Vec::new();
            for listed in &page.versions {
                if may_delete {
                    walk.visit(&seen(listed, &self.control), rules, &clock, &mut actions);
                }
                if has_transitions && let Some((age, body)) = ages.of_next(listed).zip(listed.row.body()) {
                    let next =
                        next_move_unix_ms(rules, listed.key.as_str(), body, age, (clock.now_unix_ms, clock.day_ms));
                    found.transition_unix_ms = found.transition_unix_ms.min(next.unwrap_or(u64::MAX));
                }
            }
            if !page.truncated {
                walk.end(&mut actions);
            }
            found.removal_unix_ms = found.removal_unix_ms.min(walk.first_due_unix_ms.unwrap_or(u64::MAX));
            self.counts.scanned.fetch_add(page.versions.len() as u64, Ordering::Relaxed);
            let due = self.without_waiting(bucket, backups, rules, &page, &clock, actions);
            let actions = if backups.has_backups() {
                drop(turn); // a remote may hang
                let actions = due.await?;
                turn = self.turns.take().await;
                actions
            } else {
                due.await?
            };
            self.act(partition, bucket, actions).await?;
            pause_for(page.versions.len()).await;
            drop(turn);
            let Some(last) = page.versions.last().filter(|_| page.truncated) else {
                let new = LifecycleMark { rules: mark.rules, finished: Some(found), unfinished: None };
                return if new == mark { Ok(()) } else { self.store(partition, bucket, new).await };
            };
            query.after = Some((last.key.as_str().to_owned(), Some(last.row.position())));
            pages += 1;
            // The last key may have further versions.
            let whole = page.versions.iter().rfind(|listed| listed.key != last.key);
            if let Some(whole) = whole.filter(|_| pages >= PAGES_BETWEEN_MARKS) {
                (mark.unfinished, pages) = (Some((found, whole.key.as_str().to_owned())), 0);
                self.store(partition, bucket, mark.clone()).await?;
            }
        }
        Ok(())
    }

    async fn store(&self, partition: PartitionId, bucket: &BucketRow, mark: LifecycleMark) -> Result<(), ObjectError> {
        self.rows.meta().mark_lifecycle(partition, bucket.id, mark).await.map_err(meta_error)
    }

    /// Removes the expiries that have to wait. `actions` were decided for `page`.
    async fn without_waiting(
        &self,
        bucket: &BucketRow,
        backups: &ExpiryCheck,
        rules: &[LifecycleRule],
        page: &VersionListPage,
        clock: &Clock,
        actions: Vec<Action>,
    ) -> Result<Vec<Action>, ObjectError> {
        // An old object that a new rule or backup finds has not waited yet.
        let settings = [DocumentKind::Lifecycle, DocumentKind::Backups];
        let changes = settings.iter().filter_map(|kind| bucket.changes.get(&SettingName::Document(*kind)));
        let changed_ms = changes
            .map(|change| change.stamp)
            .chain(bucket.filled_at())
            .map(|at| at.timestamp.unix_ms())
            .max()
            .unwrap_or(0);
        let long_ago =
            Clock { now_unix_ms: clock.now_unix_ms.saturating_sub(BACKUP_WAIT_DAYS_MAX * clock.day_ms), ..*clock };
        let may_wait =
            backups.has_backups() && !self.control.is_short_of_space() && !Planted::ExpiryIgnoresBackup.is_enabled();
        let waits = async |listed: &ListedVersion| {
            if self.is_directory_in_use(bucket, listed).await? {
                return Ok(true);
            }
            let seen = seen(listed, &self.control);
            let has_waited = changed_ms <= long_ago.now_unix_ms && is_expired(&seen, rules, &long_ago);
            // Nothing can read an object whose time to live has ended, so its backup can't either.
            let is_gone = seen.expires_unix_ms.is_some_and(|end| end <= clock.now_unix_ms);
            Ok::<_, ObjectError>(
                may_wait && !has_waited && !is_gone && backups.is_needed(&listed.key, &listed.row).await,
            )
        };
        let (mut current, mut checks) = (page.versions.iter().filter(|listed| listed.is_latest), Vec::new());
        for action in actions {
            let expiring = match &action {
                Action::Expire { key, .. } => current.find(|listed| listed.key.as_str() == key),
                Action::Remove { .. } => None,
            };
            let check = expiring.map(&waits);
            checks.push(async move {
                let waits = if let Some(check) = check { check.await? } else { false };
                Ok::<_, ObjectError>((!waits).then_some(action))
            });
        }
        let outcomes: Vec<_> = stream::iter(checks).buffered(ACTIONS_IN_FLIGHT_MAX).collect().await;
        outcomes.into_iter().filter_map(Result::transpose).collect()
    }

    /// Whether an object has the owner and the mode of a directory with files. Without it, all users could enter.
    async fn is_directory_in_use(&self, bucket: &BucketRow, listed: &ListedVersion) -> Result<bool, ObjectError> {
        let has_mode =
            || listed.row.body().is_some_and(|it| it.attributes_now().user_metadata.iter().any(|it| it.0 == "mode"));
        let key = listed.key.as_str();
        if !key.ends_with('/') || !has_mode() {
            return Ok(false);
        }
        let (name, prefix, after) = (bucket.name.clone(), key.to_owned(), Some(key.to_owned()));
        let first = ListRequest { bucket: name, prefix, delimiter: None, after, limit: 1 };
        Ok(!self.objects.list_here(bucket.id, first).await?.entries.is_empty())
    }

    /// Waits until the partition has the writes of the other datacenters up to `began`, or for `LAG_MS_MAX` since then.
    async fn await_others(&self, partition: PartitionId, began: Timestamp) -> Result<(), ObjectError> {
        while self.rows.wall().ms_since(began) < LAG_MS_MAX && self.received(partition)? < began {
            tokio::time::sleep(LAG_PAUSE).await;
        }
        Ok(())
    }

    /// The time up to which the partition has every write of the other datacenters.
    fn received(&self, partition: PartitionId) -> Result<Timestamp, ObjectError> {
        let view = self.rows.local_view(partition)?;
        self.rows.others().members().into_iter().try_fold(Timestamp::MAX, |received, (other, _)| {
            Ok(received.min(queries::cursor(&view, other).map_err(index_error)?.applied_through))
        })
    }

    async fn page(
        &self,
        partition: PartitionId,
        bucket: &BucketRow,
        query: &VersionListQuery,
        began: Timestamp,
    ) -> Result<(VersionListPage, Clock), ObjectError> {
        let received = self.received(partition)?;
        let is_up_to_date = received >= began && self.rows.wall().ms_since(received) <= LAG_MS_MAX;
        let view = self.rows.local_view(partition)?;
        let (bucket, query) = (bucket.id, query.clone());
        let (page, stable) = on_blocking_thread(move || {
            let stable = queries::stable(&view).map_err(index_error)?;
            Ok((queries::list_versions(&view, bucket, &query).map_err(index_error)?, stable))
        })
        .await?;
        // A cluster of one datacenter does not wait for others.
        let is_alone = self.rows.others().others_count() == 0;
        let (everywhere, bytes_everywhere) =
            if is_alone { (Timestamp::MAX, Timestamp::MAX) } else { (stable.meta, stable.data) };
        Ok((page, Clock { bytes_everywhere, is_up_to_date, ..self.clock(everywhere) }))
    }

    fn clock(&self, everywhere: Timestamp) -> Clock {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Clock {
            now_unix_ms: self.rows.trusted_unix_ms(),
            day_ms: self.config.day_ms(),
            grace_ms: millis(self.config.day.max(GRACE_MIN)),
            own: self.rows.datacenter(),
            everywhere,
            bytes_everywhere: Timestamp::ZERO,
            is_up_to_date: false,
        }
    }

    async fn act(&self, partition: PartitionId, bucket: &BucketRow, actions: Vec<Action>) -> Result<(), ObjectError> {
        let mutations = actions.into_iter().filter_map(|action| operation(bucket, action));
        let running = mutations.map(|(operation, counter)| async move {
            let proposed = self.rows.propose(partition, operation, Timestamp::ZERO).await;
            match proposed.outcome? {
                Outcome::Object(ObjectOutcome::Deleted { .. }) => counter(&self.counts).fetch_add(1, Ordering::Relaxed),
                // The version stays, because of a newer write, a lock or the bucket's deletion.
                _ => self.counts.refused.fetch_add(1, Ordering::Relaxed),
            };
            Ok::<(), ObjectError>(())
        });
        let mut running = stream::iter(running).buffer_unordered(ACTIONS_IN_FLIGHT_MAX);
        while let Some(done) = running.next().await {
            done?;
        }
        Ok(())
    }

    /// Only the datacenter that holds an upload aborts it (upload-has-one-datacenter).
    async fn abort_uploads(
        &self,
        partition: PartitionId,
        bucket: &BucketRow,
        rules: &[LifecycleRule],
        prefix: &str,
    ) -> Result<(), ObjectError> {
        if rules.iter().all(|rule| rule.abort_days.is_none()) {
            return Ok(());
        }
        let (now_unix_ms, day_ms) = (self.rows.trusted_unix_ms(), self.config.day_ms());
        self.abort_where(partition, bucket.id, prefix, &|row| is_upload_due(row, rules, now_unix_ms, day_ms)).await
    }

    /// As in S3, a bucket can be deleted while it has uploads. No client can abort them afterwards.
    async fn abort_left_uploads(&self) -> Result<(), ObjectError> {
        for partition in led_partitions(&self.rows) {
            let view = self.rows.local_view(partition)?;
            if queries::state(&view).map_err(index_error)?.usage.uploads == 0 {
                continue;
            }
            for bucket in on_blocking_thread(move || queries::buckets_with_uploads(&view).map_err(index_error)).await? {
                if queries::is_deleted(&self.rows.local_view(PartitionId::CATALOG)?, bucket).map_err(index_error)? {
                    self.abort_where(partition, bucket, "", &|_| true).await?;
                }
            }
        }
        Ok(())
    }

    async fn abort_where(
        &self,
        partition: PartitionId,
        id: BucketId,
        prefix: &str,
        is_due: &(dyn Fn(&UploadRow) -> bool + Sync),
    ) -> Result<(), ObjectError> {
        let mut after: Option<UploadRow> = None;
        loop {
            let _turn = self.turns.take().await;
            let view = self.rows.local_view(partition)?;
            let (prefix, behind) = (prefix.to_owned(), after.take());
            let rows = on_blocking_thread(move || {
                let marker = behind.as_ref().map(|row| (&row.key, Some(row.upload)));
                queries::uploads(&view, id, &prefix, marker, PAGE_ROWS).map_err(index_error)
            })
            .await?;
            for row in rows.iter().filter(|row| is_due(row)) {
                let operation = UploadOperation::Abort { bucket: id, key: row.key.clone(), upload: row.upload };
                let counter = match self.rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
                    Outcome::Upload(UploadOutcome::Aborted) => &self.counts.aborted,
                    _ => &self.counts.refused,
                };
                counter.fetch_add(1, Ordering::Relaxed);
            }
            if rows.len() < PAGE_ROWS {
                return Ok(());
            }
            after = rows.into_iter().next_back();
            pause_for(PAGE_ROWS).await;
        }
    }
}

/// A timer has no finer steps than a millisecond, so a few rows cause no pause.
pub(crate) async fn pause_for(rows: usize) {
    let pause = ROW_PAUSE * rows as u32;
    if pause >= Duration::from_millis(1) {
        tokio::time::sleep(pause).await;
    }
}

fn has_expiring(bucket: &BucketRow) -> bool {
    bucket.settings.document(DocumentKind::ExpiringObjects).is_some()
}

type Counter = fn(&LifecycleCounts) -> &AtomicU64;

/// Converts a decision to a mutation. The mutation applies only to the version that the worker has read.
fn operation(bucket: &BucketRow, action: Action) -> Option<(ObjectOperation, Counter)> {
    let id = bucket.id;
    Some(match action {
        Action::Expire { key, stamp } => {
            let (key, mode) = (key.parse::<ObjectKey>().ok()?, bucket.settings.version_mode());
            (ObjectOperation::DeleteRead { bucket: id, key, mode, read: stamp }, |counts| &counts.expired)
        }
        Action::Remove { key, version, stamp } => {
            let key = key.parse::<ObjectKey>().ok()?;
            (ObjectOperation::RemoveRead { bucket: id, key, version, read: stamp }, |counts| &counts.removed)
        }
    })
}

fn seen(listed: &ListedVersion, control: &Control) -> Seen {
    // A volume loses its end with the only node that had it.
    let is_lost = |chunk: &ChunkRef| {
        let length = control.volume(chunk.fid.volume).and_then(|volume| volume.sealed_length);
        length.is_some_and(|length| chunk.end_offset > length)
    };
    Seen {
        key: listed.key.as_str().to_owned(),
        stamp: listed.row.stamp,
        modified_ms: listed.row.modified_ms(),
        version: listed.row.version,
        is_latest: listed.is_latest,
        object: listed.row.body().map(|body| (body.size, body.attributes_now().tags)),
        expires_unix_ms: listed.row.body().and_then(|body| expires_unix_ms(&body.attributes)),
        is_lost: listed.row.body().is_some_and(|body| body.chunks.iter().any(is_lost)),
    }
}

fn is_upload_due(row: &UploadRow, rules: &[LifecycleRule], now_unix_ms: u64, day_ms: u64) -> bool {
    rules.iter().any(|rule| {
        let due = rule.abort_days.map(|days| due_unix_ms(row.initiated.unix_ms(), days, day_ms));
        row.key.as_str().starts_with(&rule.filter.prefix) && due.is_some_and(|due| now_unix_ms >= due)
    })
}

/// The longest prefix common to all rules.
pub(crate) fn common_prefix(rules: &[LifecycleRule]) -> String {
    let mut prefixes = rules.iter().map(|rule| rule.filter.prefix.as_str());
    let first = prefixes.next().unwrap_or_default();
    let shared = prefixes.fold(first, |shared, other| {
        let common = shared.char_indices().zip(other.chars()).find(|((_, a), b)| a != b).map(|((at, _), _)| at);
        &shared[..common.unwrap_or_else(|| shared.len().min(other.len()))]
    });
    shared.to_owned()
}

pub struct LifecycleJobs;

#[boxed]
impl JobKind for LifecycleJobs {
    fn name(&self) -> &'static str {
        "lifecycle"
    }

    async fn list(&self, _: &Objects, buckets: &[BucketRow]) -> Result<Vec<JobReport>, ObjectError> {
        let has_work = |row: &&BucketRow| row.settings.document(DocumentKind::Lifecycle).is_some() || has_expiring(row);
        let state = |row: &BucketRow| if row.kind().traits().expires_objects { "periodic" } else { "suspended" };
        Ok(buckets.iter().filter(has_work).map(|row| JobReport::new(&row.name, None, state(row))).collect())
    }

    async fn cancel(&self, _: &Objects, _: &BucketRow) -> Result<(), ObjectError> {
        Err(self.ended_by("delete the lifecycle rules of the bucket with an S3 client"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LifecycleFilter;

    #[test]
    fn a_walk_starts_at_the_common_prefix_of_its_rules() {
        let rules = |prefixes: &[&str]| {
            let filter = |prefix: &&str| LifecycleFilter { prefix: (*prefix).to_owned(), ..LifecycleFilter::default() };
            let rule = |prefix| LifecycleRule { filter: filter(prefix), ..LifecycleRule::default() };
            prefixes.iter().map(rule).collect::<Vec<_>>()
        };
        for (prefixes, expected) in [
            (&["logs/a", "logs/b"][..], "logs/"),
            (&["logs/", "logs/b"], "logs/"),
            (&["a", ""], ""),
            (&["é1", "é2"], "é"),
            (&["a", "b"], ""),
            (&["only"], "only"),
        ] {
            assert_eq!(common_prefix(&rules(prefixes)), expected, "{prefixes:?}");
        }
    }
}
