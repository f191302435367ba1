//! Completes half-replicated renames. A rename adds the new name and removes the old name, and these two changes are in
//! the logs of different partitions. If the renaming datacenter loses the end of one log, only one change may arrive
//! here (see `old_names` in `meridian_index`). If only the new name has arrived, this module removes the old name. If
//! only the removal has arrived, this module restores the old name when the renaming datacenter is forgotten.
//!
//! Every datacenter checks every rename. The check runs on the leader of the partition that has the new name. Usually
//! the old name is removed already, and the check only drops the row that records the rename. The check waits until the
//! rename's timestamp is at or below the *settled time*. A change at or below this time has arrived everywhere, and so
//! have all changes that are concurrent with it.
//!
//! Invariants (`one-owner-after-a-move`): the row of a rename is dropped only when every datacenter has the removal of
//! each old name; the renames of a lost datacenter are complete before it is forgotten; a datacenter that has lost some
//! of its own log entries deletes no bytes before its earlier renames are complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_index::kv::KvRead;
use meridian_index::{
    HistoryStep, MoveOutcome, ObjectOutcome, OpenRename, Operation, Outcome, Refusal, RemovedName, RenameOperation,
    VersionMode, is_derived, queries, query,
};
use meridian_types::{BucketId, DatacenterId, FeatureLevel, ObjectKey, PartitionId, Stamp, Timestamp, partition_of};
use meridian_workers::{WorkError, Workers};

use crate::error::in_words;
use crate::local::Local;
use crate::progress::{AllVoters, Progress, Stable};

/// The time between two checks of the renames.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// How long the renaming datacenter gets to remove the old name itself. It is long enough to cover a failure of the
/// node that coordinates the rename.
const LEFT_AFTER_MS: u64 = 40_000;
/// Renames that are checked together.
const RENAMES_IN_BATCH: usize = 128;

/// Completes renames.
pub(crate) struct Renames {
    local: Arc<Local>,
    stable: Arc<Stable>,
    all_voters: Arc<AllVoters>,
}

impl Renames {
    pub fn new(local: &Arc<Local>, progress: &Progress) -> Arc<Self> {
        let Progress { stable, all_voters, .. } = progress.clone();
        Arc::new(Self { local: Arc::clone(local), stable, all_voters })
    }

    pub fn start(self: &Arc<Self>, workers: &Workers) {
        let renames = Arc::clone(self);
        workers.every("renames", ROUND_INTERVAL, move || Arc::clone(&renames).round());
    }

    /// Completes the renames that have reached every datacenter, and drops their rows.
    async fn round(self: Arc<Self>) -> Result<(), WorkError> {
        if self.local.control.repairs().is_recovery_unchecked() {
            return Ok(());
        }
        let mut outcome = Ok(());
        for partition in self.local.meta.partitions().filter(|one| !one.is_catalog() && self.local.meta.serving(*one)) {
            if let Err(reason) = self.complete_settled_renames(partition).await {
                outcome = Err(format!("can't complete the renames in partition {partition}: {reason}").into());
            }
        }
        outcome
    }

    async fn complete_settled_renames(&self, partition: PartitionId) -> Result<(), String> {
        let settled = self.stable.times().settled;
        let left = Timestamp::from_unix_ms(settled.unix_ms().saturating_sub(LEFT_AFTER_MS));
        let view = || self.local.meta.local_view(partition).map_err(in_words);
        let origins = self.origins(&view()?)?;
        for origin in origins {
            let first = queries::open_renames(&view()?, origin, Timestamp::ZERO, settled, 1).map_err(in_words)?;
            if first.is_empty() {
                continue;
            }
            // After a recovery, these rows tell the complete renames from the lost ones.
            let settled =
                if origin == self.local.own() { self.all_voters.have_through(settled).await } else { settled };
            let mut after = Timestamp::ZERO;
            loop {
                let renames = queries::open_renames(&view()?, origin, after, settled, RENAMES_IN_BATCH);
                let renames = renames.map_err(in_words)?;
                let Some(last) = renames.last() else { break };
                after = last.stamp.timestamp;
                let stamps = self.remove_old_names(&renames, left, settled).await?;
                if stamps.is_empty() {
                    continue;
                }
                let step = HistoryStep::EndRenames { stamps, ended: settled };
                self.local.meta.step_history(partition, step).await.map_err(in_words)?;
            }
        }
        Ok(())
    }

    /// Leaves exactly one name for each object that a lost datacenter has renamed. Call it after this datacenter has
    /// fetched all remaining log entries of the lost datacenter from the survivors, and before the lost datacenter is
    /// forgotten.
    ///
    /// A datacenter that is being rebuilt passes its own id, and two times in `between`. Up to the first time, its logs
    /// have survived completely. All its writes up to the second time are committed. Only the names that were removed
    /// between these times are restored.
    pub(crate) async fn complete_renames_of(
        &self,
        lost: DatacenterId,
        between: Option<(Timestamp, Timestamp)>,
    ) -> Result<(), String> {
        let partitions = || self.local.meta.partitions().filter(|partition| !partition.is_catalog());
        let (mut renamed, mut known_through) = (BTreeSet::new(), Timestamp::MAX);
        for partition in partitions() {
            let logs = (query::Applied { origin: lost }, query::AllApplied {});
            let (cursor, cursors) = self.local.meta.query(partition, logs).await.map_err(in_words)?;
            known_through = known_through.min(cursor.applied_through);
            let origins: Vec<_> = cursors.iter().map(|(origin, _)| *origin).chain([self.local.own()]).collect();
            // Process the renames of all datacenters, because other datacenters may be lost too. If the bytes of a
            // key's newest version were lost, the key later falls back to an older version. The key must not fall back
            // to a version that has been renamed.
            for origin in origins {
                let mut after = Timestamp::ZERO;
                loop {
                    let renames = query::OpenRenames { origin, after, limit: RENAMES_IN_BATCH };
                    let renames = self.local.meta.query(partition, renames).await.map_err(in_words)?;
                    let Some(last) = renames.last() else { break };
                    after = last.stamp.timestamp;
                    self.remove_old_names(&renames, Timestamp::MAX, Timestamp::ZERO).await?;
                    for OpenRename { row, .. } in &renames {
                        let names = row.old_names.iter();
                        renamed.extend(names.map(|name| (row.bucket, name.key.clone(), name.version)));
                    }
                }
            }
        }
        // Restore each old name whose new name never arrived. Every partition has the lost datacenter's log up to
        // `known_through`, so only later removals can be affected. These removals are newer than the settled time, so
        // the rows of their renames have not been dropped yet. The loop above has therefore seen every such rename
        // whose new name has arrived, and has added the old names to `renamed`.
        let (known_through, until) = between.unwrap_or((known_through, Timestamp::MAX));
        for partition in partitions() {
            let mut after = known_through;
            loop {
                let names = query::RemovedNames { origin: lost, after, limit: RENAMES_IN_BATCH };
                let names = self.local.meta.query(partition, names).await.map_err(in_words)?;
                let Some(last) = names.last() else { break };
                after = last.removed.timestamp;
                let left = names.into_iter().filter(|name| name.removed.timestamp <= until);
                let left = left.filter(|name| !renamed.contains(&(name.bucket, name.key.clone(), name.version)));
                try_join_all(left.map(|name| self.restore_old_name(partition, name))).await?;
            }
        }
        Ok(())
    }

    /// The datacenters that have a log in this partition, including this datacenter.
    fn origins(&self, view: &dyn KvRead) -> Result<Vec<DatacenterId>, String> {
        let cursors = queries::state(view).map_err(in_words)?.cursors;
        Ok(cursors.iter().map(|(origin, _)| origin).chain([self.local.own()]).collect())
    }

    fn partition_of(&self, bucket: BucketId, key: &ObjectKey) -> PartitionId {
        partition_of(bucket, key, self.local.meta.partition_count())
    }

    async fn version_mode_of(&self, bucket: BucketId) -> Result<VersionMode, String> {
        let row =
            self.local.meta.query(PartitionId::CATALOG, query::BucketById { id: bucket }).await.map_err(in_words)?;
        Ok(row.map_or(VersionMode::Null, |row| row.settings.version_mode()))
    }

    async fn restore_old_name(&self, partition: PartitionId, name: RemovedName) -> Result<(), String> {
        let key = name.key.clone();
        let is_own = name.removed.datacenter == self.local.own();
        let propose = async |operation: Operation| {
            let request = meridian_env::entropy::request_id();
            self.local.meta.propose(partition, request, operation, Timestamp::ZERO).await.map_err(in_words)
        };
        let mut restored = propose(Operation::restore_old_name(name.clone())).await?;
        if restored == Outcome::Refused(Refusal::NoSuchVersion)
            && is_own
            && self.local.meta.feature_level() > FeatureLevel::FIRST
        {
            restored = propose(Operation::write_old_name(name)).await?;
        }
        match restored {
            Outcome::Object(ObjectOutcome::Stored { replaced: false, .. }) => {
                tracing::warn!(%key, "a rename was lost; `meridian replication conflicts` lists the object");
            }
            Outcome::Object(ObjectOutcome::Stored { .. }) => {
                tracing::info!(%key, "restored an old name, because the rename was lost")
            }
            // The name is already restored, or was deleted since.
            Outcome::Refused(Refusal::NoSuchVersion | Refusal::BucketGone) => {}
            other => return Err(format!("the old name {key} can't be restored now: {other:?}")),
        }
        Ok(())
    }

    /// Removes the remaining old names of the renames stamped at or below `left`. Returns the renames whose old names
    /// were all removed at or below `settled`.
    async fn remove_old_names(
        &self,
        renames: &[OpenRename],
        left: Timestamp,
        settled: Timestamp,
    ) -> Result<Vec<Stamp>, String> {
        let mut lookups = BTreeMap::<PartitionId, Vec<_>>::new();
        for OpenRename { row, .. } in renames {
            for name in &row.old_names {
                let lookup = query::RemovedAt { bucket: row.bucket, name: name.clone() };
                lookups.entry(self.partition_of(row.bucket, &name.key)).or_default().push(lookup);
            }
        }
        let mut replies = BTreeMap::new();
        for (partition, lookups) in lookups {
            replies.insert(partition, self.local.meta.query(partition, lookups).await.map_err(in_words)?.into_iter());
        }
        let (mut complete, mut removals) = (Vec::new(), Vec::new());
        for OpenRename { stamp, row } in renames {
            let mut is_complete = true;
            for name in &row.old_names {
                let partition = self.partition_of(row.bucket, &name.key);
                let removed_at = replies.get_mut(&partition).and_then(Iterator::next).ok_or("a reply is incomplete")?;
                is_complete &= removed_at.is_some_and(|at| at.timestamp <= settled);
                if removed_at.is_some() || stamp.timestamp > left {
                    continue;
                }
                let (bucket, chunks) = (row.bucket, row.chunks.clone());
                let operation = if is_derived(name.version) {
                    let (key, mode) = (name.key.clone(), self.version_mode_of(bucket).await?);
                    Operation::Rename(RenameOperation::RemoveCopiedName {
                        bucket,
                        key,
                        mode,
                        after: name.version,
                        chunks,
                    })
                } else {
                    Operation::Rename(RenameOperation::RemoveOldName { bucket, name: name.clone(), chunks })
                };
                removals.push(async move {
                    let request = meridian_env::entropy::request_id();
                    match self
                        .local
                        .meta
                        .propose(partition, request, operation, stamp.timestamp)
                        .await
                        .map_err(in_words)?
                    {
                        Outcome::Move(MoveOutcome::Ended) => {
                            tracing::info!(key = %name.key, "removed the old name of a renamed object")
                        }
                        other => return Err(format!("the old name {} can't be removed now: {other:?}", name.key)),
                    }
                    Ok(())
                });
            }
            complete.extend(is_complete.then_some(*stamp));
        }
        try_join_all(removals).await?;
        Ok(complete)
    }
}
