//! The worker that takes and deletes scheduled snapshots, and removes the holds that nothing needs. It works on the
//! leader of the catalog, and keeps no state.

use std::time::Duration;

use futures::StreamExt;
use meridian_admin_api::JobReport;
use meridian_boxed::boxed;
use meridian_env::Backoff;
use meridian_index::{BucketHolds, BucketRow, HoldKind, HoldOperation, Operation, queries, query};
use meridian_jobs::JobKind;
use meridian_object::Objects;
use meridian_rows::{ObjectError, index_error};
use meridian_types::{BucketId, PartitionId, Timestamp};
use meridian_workers::{Next, WorkError, Worker};

use super::History;
use super::moments::compact_time;

/// The names of scheduled snapshots begin with it, and no others.
pub(super) const SCHEDULED_PREFIX: &str = "auto-";
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A round reads every hold. So with very many, rounds are further apart.
const PAUSE_PER_ROW: Duration = Duration::from_micros(200);
const BUCKETS_AT_ONCE_MAX: usize = 8;
const REMOVALS_IN_ROUND_MAX: usize = 32;
/// How long a datacenter waits for the snapshot of each datacenter before it.
const TAKEOVER_MS: u64 = 10_000;

pub(crate) struct Schedules(pub(crate) History);

impl Worker for Schedules {
    fn name(&self) -> String {
        "snapshot schedules".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(ROUND_INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (history, meta) = (&self.0, self.0.rows().meta());
        if !meta.serving(PartitionId::CATALOG) || history.rows().check_writable().is_err() {
            return Ok(Next::After(ROUND_INTERVAL));
        }
        let held = meta.query_applied(PartitionId::CATALOG, query::HeldBuckets {}).await?;
        let mut rounds = Vec::new();
        for (name, bucket) in held {
            rounds.push(async move { history.tend(bucket).await.map_err(|error| format!("bucket {name}: {error}")) });
        }
        let results: Vec<_> = futures::stream::iter(rounds).buffer_unordered(BUCKETS_AT_ONCE_MAX).collect().await;
        let rows = results.into_iter().sum::<Result<usize, String>>()?;
        Ok(Next::After(ROUND_INTERVAL.max(PAUSE_PER_ROW * rows as u32)))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(ROUND_INTERVAL, 2 * ROUND_INTERVAL)
    }
}

impl History {
    /// Does what is due in one bucket. Returns the number of its rows.
    #[boxed]
    async fn tend(&self, bucket: BucketId) -> Result<usize, ObjectError> {
        let (at, grace_ms) = (self.rows().others().holds_arrived(), self.grace_ms());
        let holds = self.holds_of(bucket).await?;
        let unneeded = [holds.abandoned(at), holds.expired(self.rows().trusted_unix_ms())].concat();
        for id in unneeded.into_iter().take(REMOVALS_IN_ROUND_MAX) {
            self.remove_hold(bucket, id).await?;
        }
        let (settled, is_deleted, row) = {
            let view = self.rows().local_view(PartitionId::CATALOG)?;
            let row = queries::bucket_by_id(&view, bucket).map_err(index_error)?;
            let is_deleted = queries::is_deleted(&view, bucket).map_err(index_error)?;
            (queries::stable(&view).map_err(index_error)?.settled, is_deleted, row)
        };
        // A window that has ended, as with its bucket, still keeps the past for its length.
        let has_window = holds.rows.iter().any(|row| row.window_ms().is_some());
        let aged = if has_window { at.min(self.rows().windows_aged_through()) } else { at };
        if holds
            .rows
            .iter()
            .any(|row| !row.counts(aged.min(holds.closed), grace_ms) && row.updated.timestamp <= settled)
        {
            let purge = Operation::Hold(Box::new(HoldOperation::Purge { bucket, grace_ms, at: aged }));
            self.rows().propose(PartitionId::CATALOG, purge, Timestamp::ZERO).await.outcome?;
        }
        for setting in holds.rows.iter().filter(|row| row.is_live() && !row.kind.has_moment()) {
            let is_over = match setting.kind {
                HoldKind::Settings(_) => !(super::held_space::keeps_history(&holds) || (has_window && aged < at)),
                _ => is_deleted,
            };
            if is_over {
                self.remove_hold(bucket, setting.id).await?;
            }
        }
        if let Some(row) = row.filter(|_| !is_deleted) {
            // Two datacenters that disagree about the owner must not correct each other for ever.
            if row.updated.timestamp <= at && holds.latest().is_some_and(|hold| hold.updated.timestamp <= at) {
                self.follow_owner(&row).await?;
            }
            self.take_due_snapshot(&row, &holds).await?;
        }
        Ok(holds.rows.len())
    }

    async fn take_due_snapshot(&self, bucket: &BucketRow, holds: &BucketHolds) -> Result<(), ObjectError> {
        let order = |id| (Some(id) != bucket.settings.home, id);
        let rank = self.rows().members().iter().filter(|(id, _)| order(*id) < order(self.rows().datacenter())).count();
        // Not the trusted time, which falls back when a node restarts during a cut.
        let Some(turn) = holds.due_turn(self.rows().wall().unix_ms(), rank as u64 * TAKEOVER_MS) else { return Ok(()) };
        let locks = holds.schedule().is_some_and(|(schedule, _)| schedule.locks);
        let kind = HoldKind::Snapshot { name: scheduled_name(turn.began_unix_ms), turn: Some(turn) };
        let taker = self.by_admin(holds.schedule_row().is_some_and(|row| row.is_by_admin));
        taker.add_locked_hold(bucket, kind, None, if locks { turn.expires_unix_ms } else { 0 }).await.map(drop)
    }
}

pub(super) fn scheduled_name(began_unix_ms: u64) -> String {
    format!("{SCHEDULED_PREFIX}{}", &compact_time(began_unix_ms)[.."20261231t063700".len()])
}

pub struct ScheduleJobs;

#[boxed]
impl JobKind for ScheduleJobs {
    fn name(&self) -> &'static str {
        "schedule"
    }

    async fn list(&self, objects: &Objects, buckets: &[BucketRow]) -> Result<Vec<JobReport>, ObjectError> {
        let (history, mut jobs) = (History::of(objects.buckets()), Vec::new());
        for (_, id) in objects.rows().query(PartitionId::CATALOG, query::HeldBuckets {}).await? {
            if let Some(bucket) = buckets.iter().find(|bucket| bucket.id == id)
                && history.holds_of(id).await?.schedule().is_some()
            {
                jobs.push(JobReport::new(&bucket.name, None, "periodic"));
            }
        }
        Ok(jobs)
    }

    async fn cancel(&self, _: &Objects, _: &BucketRow) -> Result<(), ObjectError> {
        Err(self.ended_by("end it with `meridian snapshot schedule`"))
    }
}
