//! Starts and stops the followers of this node, and removes the rows of backups that this datacenter no longer runs.
//!
//! Invariant: nothing is sent while this datacenter may be missing rows, or has left the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::JobReport;
use meridian_boxed::boxed;
use meridian_index::{
    BackupBacklog, BackupProgress, BackupState, BucketRow, Having, all_backup_progress, queries, query,
};
use meridian_jobs::{Dispatch, JobKind, dispatch, runner_of, runs_here};
use meridian_object::Objects;
use meridian_replicator::CursorVector;
use meridian_rows::ObjectError;
use meridian_types::{PartitionId, Sequence};
use meridian_workers::{WorkError, Workers};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::follower::Follower;
use crate::transfer::{MEMORY_KIB_MAX, Transfers};
use crate::{Backup, backups};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// After this time the buckets are read even if the catalog's logs are unchanged, because repairs write no log entry.
const BUCKETS_AGE_MAX: Duration = Duration::from_secs(60);

/// Starts the worker that runs the backups of this datacenter in the partitions that this node leads.
pub fn start(objects: &Objects, workers: &Workers) {
    let (memory, (configured, read_at, running, chosen)) =
        (Arc::new(Semaphore::new(MEMORY_KIB_MAX as usize)), Default::default());
    dispatch(
        Backups { objects: objects.clone(), memory, configured, read_at, running, chosen },
        objects.rows(),
        workers,
    );
}

struct Backups {
    objects: Objects,
    memory: Arc<Semaphore>,
    /// The backups of all datacenters, and the position of the catalog's logs at which they were read.
    configured: Vec<(BucketRow, Backup)>,
    read_at: Option<((Sequence, CursorVector), Instant)>,
    /// The backups that this datacenter runs, by id.
    running: BTreeMap<u64, Arc<Transfers>>,
    /// The stored progress of the followers that the last round has chosen to start.
    chosen: BTreeMap<(u64, PartitionId), BackupProgress>,
}

impl Dispatch for Backups {
    /// The id of a backup, and the partition that its follower reads.
    type Task = (u64, PartitionId);
    const NAME: &'static str = "backups";
    const PAUSE: Duration = ROUND_INTERVAL;

    fn start(&mut self, task: &Self::Task, workers: &Workers) -> JoinHandle<()> {
        let (&(id, partition), progress) = (task, self.chosen.remove(task).expect("`adjust` has chosen it"));
        let follower = Follower::new(Arc::clone(&self.running[&id]), partition, progress);
        workers.task("backup", async move {
            if let Err(error) = follower.run().await {
                tracing::warn!(%error, %partition, "a backup is interrupted, and will continue");
            }
        })
    }

    async fn choose(&mut self, tasks: &mut BTreeSet<Self::Task>) -> Result<(), WorkError> {
        let rows = self.objects.rows().clone();
        let catalog = rows.local_view(PartitionId::CATALOG).ok().map(|view| queries::state(&view)).transpose()?;
        let Some(catalog) = catalog.filter(|it| !it.is_incomplete && rows.check_writable().is_ok()) else {
            self.running.clear();
            tasks.clear();
            return Ok(());
        };
        let position = (catalog.next, catalog.cursors);
        if !self.read_at.as_ref().is_some_and(|(known, at)| *known == position && at.elapsed() < BUCKETS_AGE_MAX) {
            let view = rows.local_view(PartitionId::CATALOG)?;
            self.configured = with_backups(
                &meridian_env::spawn_blocking(move || queries::buckets_with(&view, &Having::BACKUPS)).await??,
            );
            self.read_at = Some((position, Instant::now()));
        }
        if self.update_running(tasks) {
            // The old followers end before the next round starts new ones.
            return Ok(());
        }
        let mut outcome = Ok(());
        for partition in rows.meta().partitions().filter(|it| !it.is_catalog()) {
            outcome = self.adjust(partition, tasks).await.and(outcome);
        }
        outcome
    }
}

fn with_backups(buckets: &[BucketRow]) -> Vec<(BucketRow, Backup)> {
    let active = buckets.iter().filter(|bucket| bucket.is_active());
    active.flat_map(|bucket| backups(bucket).into_iter().map(|backup| (bucket.clone(), backup))).collect()
}

impl Backups {
    /// Updates `running`. Returns whether it has ended a follower, because its backup has changed.
    fn update_running(&mut self, tasks: &mut BTreeSet<(u64, PartitionId)>) -> bool {
        let (before, count) = (std::mem::take(&mut self.running), tasks.len());
        for (bucket, backup) in &self.configured {
            if !runs_here(self.objects.rows(), backup.datacenter, bucket) {
                continue;
            }
            let scope = backup.scope(bucket, self.objects.datacenter());
            let is_same = |transfers: &&Arc<Transfers>| {
                (&transfers.backup, &transfers.scope, transfers.bucket.created) == (backup, &scope, bucket.created)
            };
            let transfers = before.get(&backup.id).filter(is_same).cloned().unwrap_or_else(|| {
                tasks.retain(|(id, _)| *id != backup.id);
                Arc::new(Transfers::new(self.objects.clone(), bucket.clone(), backup.clone(), Arc::clone(&self.memory)))
            });
            self.running.insert(backup.id, transfers);
        }
        tasks.retain(|(id, _)| self.running.contains_key(id));
        tasks.len() < count
    }

    async fn adjust(
        &mut self,
        partition: PartitionId,
        tasks: &mut BTreeSet<(u64, PartitionId)>,
    ) -> Result<(), WorkError> {
        let meta = self.objects.rows().meta();
        if !meta.serving(partition) || queries::state(&meta.local_view(partition)?)?.is_incomplete {
            tasks.retain(|(_, followed)| *followed != partition);
            return Ok(());
        }
        let stored = all_backup_progress(&meta.local_view(partition)?)?;
        for id in self.running.keys() {
            let progress = stored.get(id).cloned().unwrap_or_default();
            if progress.revision != BackupProgress::DROPPED && tasks.insert((*id, partition)) {
                self.chosen.insert((*id, partition), progress);
            }
        }
        for (id, progress) in stored {
            let mut is_gone = progress.revision == BackupProgress::DROPPED;
            if !is_gone && !self.running.contains_key(&id) {
                // The local replica of the catalog may be older than the progress.
                let current = with_backups(
                    &meta.query(PartitionId::CATALOG, query::BucketsWith { settings: Having::BACKUPS.into() }).await?,
                );
                let rows = self.objects.rows();
                is_gone = !current.iter().any(|(bucket, it)| it.id == id && runs_here(rows, it.datacenter, bucket));
            }
            if is_gone {
                meta.step_backup(partition, id, None).await?;
            }
        }
        Ok(())
    }
}

/// Also the write-back of cloud drives.
pub struct BackupJobs;

#[boxed]
impl JobKind for BackupJobs {
    fn name(&self) -> &'static str {
        "backup"
    }

    async fn list(&self, objects: &Objects, buckets: &[BucketRow]) -> Result<Vec<JobReport>, ObjectError> {
        let (rows, mut jobs) = (objects.rows(), Vec::new());
        for (bucket, backup) in with_backups(buckets) {
            let runner = runner_of(rows, backup.datacenter, &bucket);
            let mut job = JobReport::new(&bucket.name, Some(rows.name_of(runner)), "continuous");
            if runner == rows.datacenter() {
                let asked =
                    vec![query::BacklogOfBackup { scope: backup.scope(&bucket, runner) }; rows.partitions().into()];
                let backlog = rows.query_all(asked).await?.into_iter().fold(Default::default(), BackupBacklog::join);
                job.left =
                    Some(backlog.counts[BackupState::Waiting as usize] + backlog.counts[BackupState::Failed as usize]);
                job.problem = backlog.problem;
            }
            jobs.push(job);
        }
        Ok(jobs)
    }

    async fn cancel(&self, _: &Objects, _: &BucketRow) -> Result<(), ObjectError> {
        Err(self.ended_by("end it with `meridian backup remove`"))
    }
}
