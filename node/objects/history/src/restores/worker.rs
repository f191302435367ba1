//! Runs the restores of this datacenter, on the node that leads the catalog.
//!
//! Invariants: a step can be dropped at any time, and two nodes may run it at once. The holds of a restore are removed
//! only after every partition refuses its writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesOrdered;
use meridian_accounts::Standings;
use meridian_admin_api::JobReport;
use meridian_boxed::boxed;
use meridian_index::{
    BucketRow, Capability, HoldId, HoldKind, Moment, Operation, Outcome, RESTORE_START_MS_MAX, RestoreJob,
    RestoreOperation, RestoreOutcome, RestorePhase, RestoreProgress, query,
};
use meridian_jobs::{Dispatch, JobKind, dispatch};
use meridian_object::Objects;
use meridian_rows::{ObjectError, meta_error, require, unexpected};
use meridian_types::{BucketId, ObjectKey, PartitionId, Timestamp};
use meridian_workers::{Next, WorkError, Worker, Workers};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Restores;
use super::diff::Span;
use super::key::{KeyOutcome, KeyWriter};
use crate::history::moments::Past;

/// Further restores wait. Those of administrators go first, and then the accounts take turns.
const RESTORES_MAX: usize = 8;
/// How many keys one restore writes at once.
const WRITES_MAX: usize = 256;
/// How many kept keys and failed keys a job names, and how many characters of each reason.
const NAMED_KEYS_MAX: usize = 20;
const REASON_LENGTH_MAX: usize = 400;
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// A change of the catalog ends this pause. It only bounds the delay after a change of the leader.
const PAUSE: Duration = Duration::from_secs(3);
const LEFT_HOLDS_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn start(restores: Restores, workers: &Workers) {
    dispatch(restores.clone(), restores.objects.rows(), workers);
    workers.every("holds of abandoned restores", LEFT_HOLDS_INTERVAL, move || {
        let restores = restores.clone();
        async move { Ok(restores.remove_left_holds().await?) }
    });
}

impl Dispatch for Restores {
    /// The start of the job, whether it is cancelled, and its bucket. So a cancellation interrupts long copies.
    type Task = (Timestamp, bool, BucketId);
    const NAME: &'static str = "restores";
    const PAUSE: Duration = PAUSE;
    const FOLLOWS_CATALOG: bool = true;

    async fn choose(&mut self, tasks: &mut BTreeSet<Self::Task>) -> Result<(), WorkError> {
        let meta = self.objects.rows().meta();
        let mut jobs = Vec::new();
        if meta.serving(PartitionId::CATALOG) {
            jobs = meta.query_applied(PartitionId::CATALOG, query::OpenRestores {}).await.map_err(meta_error)?;
        }
        jobs.retain(|job| job.phase != RestorePhase::Failed);
        jobs.sort_by_key(|job| job.started);
        let (mut ranked, mut counts) = (Vec::new(), BTreeMap::<_, usize>::new());
        for job in jobs {
            let bucket = meta.query_applied(PartitionId::CATALOG, query::BucketById { id: job.bucket }).await;
            let count = counts.entry(bucket.map_err(meta_error)?.map(|bucket| bucket.owner)).or_default();
            *count += 1;
            ranked.push(((!job.is_cancelled, !job.is_by_admin, *count), job));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        *tasks = ranked.iter().take(RESTORES_MAX).map(|(_, job)| (job.started, job.is_cancelled, job.bucket)).collect();
        Ok(())
    }

    fn start(&mut self, &(.., bucket): &Self::Task, workers: &Workers) -> JoinHandle<()> {
        workers.spawn(Runner { restores: self.clone(), bucket })
    }
}

struct Runner {
    restores: Restores,
    bucket: BucketId,
}

impl Worker for Runner {
    fn name(&self) -> String {
        format!("restore of bucket {}", hex::encode(self.bucket.0))
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let Some(mut job) = self.restores.job(self.bucket).await? else { return Ok(Next::After(PAUSE)) };
        let stepped = match job.phase {
            RestorePhase::Counting | RestorePhase::Writing => self.restores.next_page(&mut job).await,
            RestorePhase::Ending => self.restores.end(&mut job).await,
            RestorePhase::Failed | RestorePhase::Ended => return Ok(Next::After(PAUSE)),
        };
        if let Err(error) = &stepped {
            job.progress.problem = Some(error.to_string());
        }
        self.restores.save(&mut job).await?;
        stepped?;
        Ok(Next::Now)
    }
}

impl Restores {
    /// Counts or restores one page of keys.
    async fn next_page(&self, job: &mut RestoreJob) -> Result<(), ObjectError> {
        let objects = &self.objects;
        let bucket = objects.rows().query(PartitionId::CATALOG, query::BucketById { id: job.bucket }).await?;
        let Some(bucket) = bucket.filter(|bucket| bucket.id == job.bucket && bucket.is_active()) else {
            (job.phase, job.is_cancelled) = (RestorePhase::Ending, true);
            return Ok(());
        };
        if !job.is_by_admin && Standings::new(&objects.accounts().account(&bucket.owner).await?).is_disabled() {
            (job.phase, job.is_cancelled) = (RestorePhase::Ending, true);
            return Ok(());
        }
        job.progress.problem = self.check_restorable(&bucket).err().map(|refusal| refusal.to_string());
        if job.progress.problem.is_some() {
            job.phase = RestorePhase::Failed;
            return Ok(());
        }
        let (from, to) = (past_of(&job.target), past_of(&job.began));
        self.history.await_moment(&from.moment).await?;
        self.history.await_moment(&to.moment).await?;
        // The present of a deleted bucket is empty, so each of its objects differs.
        let source = match job.source {
            Some(id) => Some(self.history.bucket_with_history(&format!("{}~{id}", bucket.name)).await?),
            None => None,
        };
        let (compared, to) = source.as_deref().map_or((&bucket, Some(&to)), |source| (source, None));
        let span = Span { bucket: compared, prefix: &job.prefix, from: &from, to, now_ms: job.started.unix_ms() };
        let (mut found, next) = self.differences(span, job.progress.after.clone()).await?;
        found.retain(|it| !bucket.reserves_key(it.key.as_str()));
        if job.phase == RestorePhase::Counting {
            job.progress.total += found.len() as u64;
            job.progress.writing_since_ms = objects.now_unix_ms();
        } else {
            let writer = KeyWriter::new(objects, &bucket, job.clone());
            let (mut waiting, mut writes, mut saved) = (found.into_iter(), FuturesOrdered::new(), Instant::now());
            loop {
                for wanted in waiting.by_ref().take(WRITES_MAX - writes.len()) {
                    writes.push_back(writer.restore(wanted));
                }
                let Some((key, outcome)) = writes.next().await.transpose()? else { break };
                if let KeyOutcome::Failed(reason) = &outcome {
                    tracing::warn!(bucket = %bucket.name, ?key, %reason, "a key can't be restored");
                }
                count(&mut job.progress, key, outcome);
                if saved.elapsed() >= SAVE_INTERVAL {
                    if !self.save(job).await? {
                        return Ok(());
                    }
                    saved = Instant::now();
                }
            }
        }
        job.phase = match job.phase {
            phase if next.is_some() => phase,
            RestorePhase::Counting => RestorePhase::Writing,
            _ if job.progress.failed > 0 => RestorePhase::Failed,
            _ => RestorePhase::Ending,
        };
        job.progress.after = next;
        Ok(())
    }

    pub(super) async fn end(&self, job: &mut RestoreJob) -> Result<(), ObjectError> {
        let (rows, mut fences) = (self.objects.rows(), Vec::new());
        for partition in 0..rows.partitions() {
            let fence =
                Operation::Restore(Box::new(RestoreOperation::Fence { bucket: job.bucket, started: job.started }));
            fences.push(rows.propose(PartitionId(partition), fence, Timestamp::ZERO));
        }
        for proposed in join_all(fences).await {
            match proposed.outcome? {
                Outcome::Restore(RestoreOutcome::Ended) => {}
                outcome => return Err(unexpected("the end of a restore", &outcome)),
            }
        }
        self.history.remove_hold(job.source.unwrap_or(job.bucket), job.target.0).await?;
        self.history.remove_hold(job.bucket, job.began.0).await?;
        (job.phase, job.progress.problem) = (RestorePhase::Ended, None);
        Ok(())
    }

    /// Removes the holds whose job was never stored, or was lost with the disks of its datacenter.
    async fn remove_left_holds(&self) -> Result<(), ObjectError> {
        let rows = self.objects.rows();
        if !rows.meta().serving(PartitionId::CATALOG) {
            return Ok(());
        }
        let now_ms = rows.trusted_unix_ms();
        let asked = (query::Holds { bucket: None }, query::OpenRestores {});
        let (holds, jobs) = rows.query(PartitionId::CATALOG, asked).await?;
        let members = rows.members();
        for hold in holds {
            let maker = hold.created.datacenter;
            if matches!(hold.kind, HoldKind::Restore)
                && (maker == rows.datacenter() || members.iter().all(|(member, _)| *member != maker))
                && hold.created.timestamp.unix_ms() + 2 * RESTORE_START_MS_MAX < now_ms
                && jobs.iter().all(|job| job.target.0 != hold.id && job.began.0 != hold.id)
            {
                self.history.remove_hold(hold.bucket, hold.id).await?;
            }
        }
        Ok(())
    }
}

fn past_of((hold, moment): &(HoldId, Moment)) -> Past {
    Past { moment: moment.clone(), hold: Some(*hold), is_incomplete: false }
}

fn count(progress: &mut RestoreProgress, key: ObjectKey, outcome: KeyOutcome) {
    progress.after = Some(key.clone());
    match outcome {
        KeyOutcome::Restored { copied_bytes } => {
            progress.restored += 1;
            progress.copied_bytes += copied_bytes;
        }
        KeyOutcome::Deleted => progress.deleted += 1,
        KeyOutcome::Kept => {
            progress.kept += 1;
            progress.kept_keys.push(key);
            progress.kept_keys.truncate(NAMED_KEYS_MAX);
        }
        KeyOutcome::Failed(reason) => {
            progress.failed += 1;
            progress.failures.push((key, reason.chars().take(REASON_LENGTH_MAX).collect()));
            progress.failures.truncate(NAMED_KEYS_MAX);
        }
    }
}

/// Only the datacenter that has started a restore knows it.
pub struct RestoreJobs;

#[boxed]
impl JobKind for RestoreJobs {
    fn name(&self) -> &'static str {
        "restore"
    }

    async fn list(&self, objects: &Objects, buckets: &[BucketRow]) -> Result<Vec<JobReport>, ObjectError> {
        let (restores, open) =
            (Restores::new(objects), objects.rows().query(PartitionId::CATALOG, query::OpenRestores {}));
        let report = |job: RestoreJob| {
            let (bucket, it) = (buckets.iter().find(|bucket| bucket.id == job.bucket)?, restores.shown(job));
            let done = it.restored + it.deleted + it.kept + it.failed;
            let job = JobReport::new(&bucket.name, Some(it.datacenter), format!("{:?}", it.state));
            Some(JobReport {
                done: Some(done),
                left: Some(it.total.saturating_sub(done)),
                left_ms: it.left_ms,
                problem: it.problem,
                ..job
            })
        };
        Ok(open.await?.into_iter().filter_map(report).collect())
    }

    async fn cancel(&self, objects: &Objects, bucket: &BucketRow) -> Result<(), ObjectError> {
        // A restore of a virtual disk is one step of a command, which would start it again.
        require(bucket, Capability::Restore)?;
        Restores::new(objects).cancel(bucket.id, true).await.map(drop)
    }
}
