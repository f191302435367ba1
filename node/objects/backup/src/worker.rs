//! Starts and stops the followers of this node, and removes the rows of backups that this datacenter no longer runs.
//!
//! Invariant: nothing is sent while this datacenter may be missing rows, or has left the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::{Backup, backups};
use meridian_index::{BackupProgress, BucketRow, all_backup_progress, queries, query};
use meridian_object::Objects;
use meridian_replicator::CursorVector;
use meridian_types::{PartitionId, Sequence};
use meridian_workers::{Next, WorkError, Worker, Workers};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::follower::Follower;
use crate::transfer::{MEMORY_KIB_MAX, Transfers};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// After this time the buckets are read even if the catalog's logs are unchanged, because repairs write no log entry.
const BUCKETS_AGE_MAX: Duration = Duration::from_secs(60);

/// Starts the worker that runs the backups of this datacenter in the partitions that this node leads.
pub fn start(objects: &Objects, workers: &Workers) {
    workers.spawn(Backups {
        objects: objects.clone(),
        workers: workers.clone(),
        memory: Arc::new(Semaphore::new(MEMORY_KIB_MAX as usize)),
        configured: Vec::new(),
        read_at: None,
        running: BTreeMap::new(),
    });
}

struct Backups {
    objects: Objects,
    workers: Workers,
    memory: Arc<Semaphore>,
    /// The backups of all datacenters, and the position of the catalog's logs at which they were read.
    configured: Vec<(BucketRow, Backup)>,
    read_at: Option<((Sequence, CursorVector), Instant)>,
    running: BTreeMap<u64, Running>,
}

struct Running {
    transfers: Arc<Transfers>,
    followers: BTreeMap<PartitionId, AbortOnDropHandle<()>>,
}

impl Worker for Backups {
    fn name(&self) -> String {
        "backups".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let rows = self.objects.rows().clone();
        let catalog = rows.local_view(PartitionId::CATALOG).ok().map(|view| queries::state(&view)).transpose()?;
        let Some(catalog) = catalog.filter(|it| !it.is_incomplete && rows.check_writable().is_ok()) else {
            self.running.clear();
            return Ok(Next::After(ROUND_INTERVAL));
        };
        let position = (catalog.next, catalog.cursors);
        if !self.read_at.as_ref().is_some_and(|(known, at)| *known == position && at.elapsed() < BUCKETS_AGE_MAX) {
            let view = rows.local_view(PartitionId::CATALOG)?;
            self.configured = with_backups(meridian_env::spawn_blocking(move || queries::buckets(&view)).await??);
            self.read_at = Some((position, Instant::now()));
        }
        self.choose();
        let mut outcome = Ok(Next::After(ROUND_INTERVAL));
        for partition in rows.meta().partitions().filter(|it| !it.is_catalog()) {
            outcome = self.adjust(partition).await.and(outcome);
        }
        outcome
    }
}

fn with_backups(buckets: Vec<BucketRow>) -> Vec<(BucketRow, Backup)> {
    let active = buckets.iter().filter(|bucket| bucket.is_active());
    active.flat_map(|bucket| backups(bucket).into_iter().map(|backup| (bucket.clone(), backup))).collect()
}

impl Backups {
    /// Updates `running`. The followers of a changed backup end.
    fn choose(&mut self) {
        let mut before = std::mem::take(&mut self.running);
        for (bucket, backup) in &self.configured {
            if !self.objects.buckets().runs_job_of(backup.datacenter, bucket) {
                continue;
            }
            let scope = backup.scope(bucket, self.objects.datacenter());
            let is_same = |Running { transfers, .. }: &Running| {
                (&transfers.backup, &transfers.scope, transfers.bucket.created) == (backup, &scope, bucket.created)
            };
            let running = before.remove(&backup.id).filter(is_same).unwrap_or_else(|| {
                let (objects, memory) = (self.objects.clone(), Arc::clone(&self.memory));
                let transfers = Transfers::new(objects, bucket.clone(), backup.clone(), memory);
                Running { transfers: Arc::new(transfers), followers: BTreeMap::new() }
            });
            self.running.insert(backup.id, running);
        }
    }

    async fn adjust(&mut self, partition: PartitionId) -> Result<(), WorkError> {
        let meta = self.objects.rows().meta();
        if !meta.serving(partition) || queries::state(&meta.local_view(partition)?)?.is_incomplete {
            self.running.values_mut().for_each(|running| drop(running.followers.remove(&partition)));
            return Ok(());
        }
        let stored = all_backup_progress(&meta.local_view(partition)?)?;
        for (id, running) in &mut self.running {
            let progress = stored.get(id).cloned().unwrap_or_default();
            let is_followed = running.followers.get(&partition).is_some_and(|task| !task.is_finished());
            if !is_followed && progress.revision != BackupProgress::DROPPED {
                let follower = Follower::new(Arc::clone(&running.transfers), partition, progress);
                let task = self.workers.task("backup", async move {
                    if let Err(error) = follower.run().await {
                        tracing::warn!(%error, %partition, "a backup is interrupted, and will continue");
                    }
                });
                running.followers.insert(partition, AbortOnDropHandle::new(task));
            }
        }
        for (id, progress) in stored {
            let mut is_gone = progress.revision == BackupProgress::DROPPED;
            if !is_gone && !self.running.contains_key(&id) {
                // The local replica of the catalog may be older than the progress.
                let current = with_backups(meta.query(PartitionId::CATALOG, query::Buckets {}).await?);
                let buckets = self.objects.buckets();
                is_gone = !current.iter().any(|(bucket, it)| it.id == id && buckets.runs_job_of(it.datacenter, bucket));
            }
            if is_gone {
                meta.step_backup(partition, id, None).await?;
            }
        }
        Ok(())
    }
}
