//! Runs one backup in one partition: commits the planned steps, and attempts the keys that are due.
//!
//! Invariants: a key is attempted only after its entry is committed, and once at a time. A follower ends when a step
//! is not committed, so the next one treats all its requests as open.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_env::{Backoff, spawn_blocking};
use meridian_index::{BackupAttempt, BackupNews, BackupProgress, BackupState};
use meridian_types::{ObjectKey, PartitionId};
use meridian_workers::WorkError;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::transfer::Transfers;

/// The most keys that are attempted at once.
const ATTEMPTS_MAX: usize = 32;
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between steps, so that attempts share them.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// How often cursors are saved that have passed only the changes of other buckets.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
const OUTAGE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10)).with_jitter();

pub(crate) struct Follower {
    transfers: Arc<Transfers>,
    partition: PartitionId,
    progress: BackupProgress,
    attempts: JoinSet<BackupAttempt>,
    attempted: BTreeSet<ObjectKey>,
    outage: Outage,
}

struct Outage {
    reason: Option<String>,
    backoff: Backoff,
    retry_at: Instant,
}

impl Outage {
    fn new() -> Self {
        Self { reason: None, backoff: OUTAGE_BACKOFF, retry_at: Instant::now() }
    }

    fn is_due(&self) -> bool {
        self.retry_at <= Instant::now()
    }

    fn note(&mut self, reason: Option<String>) {
        match reason {
            None => *self = Self::new(),
            Some(_) if self.is_due() => self.retry_at = Instant::now() + self.backoff.next_pause(),
            Some(_) => {}
        }
        self.reason = reason;
    }
}

impl Follower {
    pub fn new(transfers: Arc<Transfers>, partition: PartitionId, progress: BackupProgress) -> Self {
        let (attempts, attempted, outage) = (JoinSet::new(), BTreeSet::new(), Outage::new());
        Self { transfers, partition, progress, attempts, attempted, outage }
    }

    /// Runs until this node no longer leads the partition.
    pub async fn run(mut self) -> Result<(), WorkError> {
        let (objects, first_revision) = (self.transfers.objects.clone(), self.progress.revision);
        let (meta, mut attempts, mut saved, mut seen) = (objects.rows().meta(), Vec::new(), Instant::now(), None);
        while meta.serving(self.partition) {
            let (applied, saves_cursors) = (Some(meta.applied(self.partition)?), saved.elapsed() >= SAVE_INTERVAL);
            let has_keys = self.progress.counts[..BackupState::Skipped as usize].iter().any(|count| *count > 0);
            if has_keys || self.progress.comparison.is_some() || applied != seen || saves_cursors {
                (seen, saved) = (applied, if saves_cursors { Instant::now() } else { saved });
                let (now_ms, problem) = (objects.rows().wall().unix_ms(), self.outage.reason.clone());
                let news = BackupNews { now_ms, first_revision, attempts, problem, saves_cursors };
                let has_stepped = self.step(news).await?;
                self.begin_attempts().await?;
                attempts = self.ended_attempts(has_stepped).await?;
            } else {
                sleep(LOOK_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn step(&mut self, news: BackupNews) -> Result<bool, WorkError> {
        let (meta, scope) = (self.transfers.objects.rows().meta(), self.transfers.scope.clone());
        let (view, id) = (meta.local_view(self.partition)?, scope.id);
        let Some(step) = spawn_blocking(move || scope.plan(&view, news)).await?? else { return Ok(false) };
        let revision = step.progress.revision;
        if revision != self.progress.revision + 1 || meta.step_backup(self.partition, id, Some(step)).await? {
            return Err("another leader has continued the backup".into());
        }
        let stored = meridian_index::backup_progress(&meta.local_view(self.partition)?, id)?;
        self.progress = stored.filter(|it| it.revision == revision).ok_or("another leader has taken over")?;
        Ok(true)
    }

    async fn begin_attempts(&mut self) -> Result<(), WorkError> {
        let limit = if self.outage.reason.is_some() { usize::from(self.outage.is_due()) } else { ATTEMPTS_MAX };
        let (rows, scope) = (self.transfers.objects.rows(), self.transfers.scope.clone());
        let (view, began_ms) = (rows.local_view(self.partition)?, rows.wall().unix_ms());
        for (key, entry) in spawn_blocking(move || scope.due(&view, began_ms, limit)).await?? {
            if self.attempted.len() < ATTEMPTS_MAX && self.attempted.insert(key.clone()) {
                let transfers = Arc::clone(&self.transfers);
                self.attempts.spawn(async move {
                    let left = transfers.attempt(&key, &entry).await;
                    BackupAttempt { key, entry, began_ms, left }
                });
            }
        }
        Ok(())
    }

    async fn ended_attempts(&mut self, is_busy: bool) -> Result<Vec<BackupAttempt>, WorkError> {
        let mut ended = Vec::new();
        if !is_busy {
            match timeout(LOOK_INTERVAL, self.attempts.join_next()).await {
                Ok(Some(first)) => ended.push(first?),
                Ok(None) => sleep(LOOK_INTERVAL).await,
                Err(_) => {}
            }
        }
        sleep(STEP_PAUSE).await;
        while let Some(attempt) = self.attempts.try_join_next() {
            ended.push(attempt?);
        }
        for attempt in &ended {
            self.attempted.remove(&attempt.key);
            let waits = attempt.left.clone().filter(|(state, _)| *state == BackupState::Waiting);
            self.outage.note(waits.map(|(_, reason)| reason));
        }
        Ok(ended)
    }
}
