//! The worker that ends the holds of forks: of those that were never created, are deleted, or inherit nothing any more.
//! It also copies what a deep fork inherits. It runs on the leader of the catalog, in one datacenter for each fork.
//!
//! Invariants (`forks-keep-their-parents`): every decision is about a time that all datacenters have passed, with their
//! bytes and their holds. The hold is removed last, so the work continues after any failure.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_admin_api::JobReport;
use meridian_boxed::boxed;
use meridian_env::Backoff;
use meridian_index::query::{self, Query, Which};
use meridian_index::{
    BucketOperation, BucketOutcome, BucketRow, ChunkRef, DocumentKind, Fork, ForkOperation, ForkState, HoldId,
    HoldKind, HoldRow, ListQuery, Moment, Operation, Outcome, Refusal, SettingChange, SettingName, VersionKind,
    VersionListQuery,
};
use meridian_jobs::{JobKind, leads_catalog, runner_of, runs_here};
use meridian_object::Objects;
use meridian_rows::{ObjectError, RefusalCode, index_error, refusal, unexpected};
use meridian_types::{BucketId, DatacenterId, ObjectKey, PartitionId, Timestamp};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use crate::base::copy_inherited;
use crate::history::History;
use crate::history::forks::CREATION_MS_MAX;

/// A fork with more ancestors copies what it inherits.
const UNCOPIED_DEPTH_MAX: usize = 8;
/// The keys of one fork that one step handles.
const STEP_KEYS_MAX: usize = 128;
/// A fork without work is looked at once in each read grace, but not more often than this.
const PAUSE_MIN: Duration = Duration::from_secs(1);

pub(crate) struct ForkHolds {
    objects: Objects,
    history: History,
    forks: BTreeMap<HoldId, Progress>,
}

/// It is not stored: a new leader checks the keys again.
#[derive(Default)]
struct Progress {
    rests_until: Option<Instant>,
    copied_through: Option<String>,
    is_copied: bool,
    covered_through: Option<String>,
    /// The first inherited key that still shows.
    shown: Option<ObjectKey>,
    /// The partition whose markers are being dropped, and the last key.
    dropped_through: (u16, Option<String>),
}

impl ForkHolds {
    pub(crate) fn new(objects: &Objects) -> Self {
        Self { objects: objects.clone(), history: History::of(objects.buckets()), forks: BTreeMap::new() }
    }

    /// Returns whether more can be done at once.
    async fn advance(&self, hold: &HoldRow, id: BucketId, progress: &mut Progress) -> Result<bool, ObjectError> {
        let (rows, history) = (self.objects.rows(), &self.history);
        // Read before the catalog, which then has everything up to this time.
        let arrived = rows.others().holds_arrived();
        let protections = query::Protections { buckets: vec![id], at: arrived, grace_ms: history.grace_ms() };
        let (row, protections) = rows.query(PartitionId::CATALOG, (query::BucketById { id }, protections)).await?;
        let Some(protection) = protections.and_then(|mut all| all.pop()) else { return Ok(false) };
        let Some(row) = row else {
            if protection.floor > hold.created.timestamp.plus_ms(CREATION_MS_MAX) {
                history.remove_hold(hold.bucket, hold.id).await?;
            }
            return Ok(false);
        };
        if Fork::of(&row).is_some_and(|fork| fork.state == ForkState::Independent) && self.is_responsible(&row) {
            // Its delete markers are now those of clients.
            return history.remove_hold(hold.bucket, hold.id).await.map(|()| false);
        }
        let changed = row.changes.get(&SettingName::Document(DocumentKind::Fork)).filter(|_| row.is_active());
        let changed = changed.map_or(row.updated, |change| change.stamp).timestamp;
        let Some(fork) = Fork::of(&row).filter(|_| arrived > changed && self.is_responsible(&row)) else {
            return Ok(false);
        };
        if row.is_active() && fork.state == ForkState::Inheriting {
            return self.cover(&row, fork, arrived, progress).await;
        }
        if fork.state != ForkState::Released {
            let may_be_longer = protection.window_ms > 0 && rows.windows_aged_through() < arrived;
            if may_be_longer || fork.needs_parent(changed, &protection) {
                return Ok(false);
            }
            if row.is_active() {
                return self.set_state(id, fork, ForkState::Released).await.map(|()| false);
            }
        }
        if progress.dropped_through.0 < rows.partitions() {
            return self.drop_markers(id, arrived, progress).await.map(|()| true);
        }
        if row.is_active() {
            return self.set_state(id, fork, ForkState::Independent).await.map(|()| true);
        }
        history.remove_hold(hold.bucket, hold.id).await.map(|()| false)
    }

    fn is_responsible(&self, fork: &BucketRow) -> bool {
        runs_here(self.objects.rows(), given_to(fork), fork)
    }

    /// Checks the next inherited keys, after copying all of them if the fork is deep.
    async fn cover(
        &self,
        row: &BucketRow,
        fork: Fork,
        arrived: Timestamp,
        progress: &mut Progress,
    ) -> Result<bool, ObjectError> {
        if let Some(key) = &progress.shown
            && !self.is_covered(row.id, key, arrived).await?
        {
            return Ok(false);
        }
        let layers = self.history.layers(row, None).await?;
        let ancestors = &layers[1..];
        let copies = ancestors.len() > UNCOPIED_DEPTH_MAX && !progress.is_copied;
        let after = if copies { progress.copied_through.clone() } else { progress.covered_through.clone() };
        let next = ListQuery { after, limit: STEP_KEYS_MAX, ..ListQuery::default() };
        let page = self.history.list_layers(ancestors, next, arrived.unix_ms()).await?.page;
        for object in page.entries {
            if copies {
                match copy_inherited(&self.objects, row, &object.key).await {
                    // An object with SSE-C stays inherited.
                    Ok(()) | Err(ObjectError::Refused { code: RefusalCode::InvalidRequest, .. }) => {}
                    Err(error) => return Err(error),
                }
                progress.copied_through = Some(object.key.to_string());
            } else if self.is_covered(row.id, &object.key, arrived).await? {
                progress.covered_through = Some(object.key.to_string());
            } else {
                progress.shown = Some(object.key);
                return Ok(false);
            }
        }
        if copies {
            progress.is_copied = !page.truncated;
        } else if !page.truncated {
            if progress.shown.take().is_some() {
                // While the pass has waited, an earlier key may have lost its write with a datacenter.
                progress.covered_through = None;
                return Ok(true);
            }
            self.set_state(row.id, fork, ForkState::Covered { since: arrived }).await?;
        }
        Ok(page.truncated)
    }

    /// Whether the fork has had its own row since `at`. A write whose bytes are lost does not count: it is reverted,
    /// which shows the inherited object again.
    async fn is_covered(&self, bucket: BucketId, key: &ObjectKey, at: Timestamp) -> Result<bool, ObjectError> {
        let (rows, members) = (self.objects.rows(), self.objects.rows().members());
        let then = query::RowAt { bucket, key: key.clone(), which: Which::Current, moment: Moment::at(at) };
        let now = query::Row { bucket, key: key.clone(), which: Which::Current };
        let (Some(then), Some(now)) = rows.query(rows.partition(bucket, key), (then, now)).await? else {
            return Ok(false);
        };
        // The volumes of a forgotten datacenter have no known ends, but its lost writes are no longer current.
        let survives = |chunk: &ChunkRef| {
            rows.others().is_beyond_end(chunk) == Some(false)
                && (then.stamp == now.stamp || members.iter().any(|(id, _)| *id == chunk.fid.volume.datacenter()))
        };
        let has_rows = then.kind != VersionKind::Tombstone && now.kind != VersionKind::Tombstone;
        Ok(has_rows && then.body().is_none_or(|body| body.chunks.iter().all(survives)))
    }

    async fn set_state(&self, bucket: BucketId, fork: Fork, state: ForkState) -> Result<(), ObjectError> {
        let (read, text) = (Some(fork.document()), Some(Fork { state, ..fork.clone() }.document()));
        let change = SettingChange::Revision { kind: DocumentKind::Fork, read, text };
        let operation = BucketOperation::Change { bucket, change };
        match self.objects.rows().propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Bucket(BucketOutcome::Updated)
            | Outcome::Refused(Refusal::BucketGone | Refusal::PreconditionFailed) => Ok(()),
            outcome => Err(refusal(&outcome, &fork.name).unwrap_or_else(|| unexpected("a change", &outcome))),
        }
    }

    /// Drops the next delete markers, which hide nothing any more.
    async fn drop_markers(
        &self,
        bucket: BucketId,
        arrived: Timestamp,
        progress: &mut Progress,
    ) -> Result<(), ObjectError> {
        let (rows, (partition, after)) = (self.objects.rows(), progress.dropped_through.clone());
        let after = after.map(|key| (key, None));
        let next = VersionListQuery { after, limit: STEP_KEYS_MAX, ..VersionListQuery::default() };
        let page = rows.query(PartitionId(partition), query::ListVersions { bucket, query: next }).await?;
        let last = page.versions.last().filter(|_| page.truncated).map(|version| version.key.to_string());
        let mut drops = Vec::new();
        for version in page.versions {
            if version.row.kind == VersionKind::DeleteMarker && version.row.stamp.timestamp <= arrived {
                let change = ForkOperation::DropMarker { bucket, key: version.key, marker: version.row.stamp };
                let operation = Operation::Fork(Box::new(change));
                drops.push(
                    async move { rows.propose(PartitionId(partition), operation, Timestamp::ZERO).await.outcome },
                );
            }
        }
        try_join_all(drops).await?;
        progress.dropped_through = (partition + u16::from(last.is_none()), last);
        Ok(())
    }
}

impl Worker for ForkHolds {
    fn name(&self) -> String {
        "holds of forks".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let pause = self.objects.read_grace().max(PAUSE_MIN);
        if !leads_catalog(self.objects.rows()) {
            self.forks.clear();
            return Ok(Next::After(pause));
        }
        let holds = query::Holds { bucket: None }
            .run(&self.objects.rows().local_view(PartitionId::CATALOG)?)
            .map_err(index_error)?;
        let (mut known, mut next, mut failure) = (std::mem::take(&mut self.forks), Next::After(pause), None);
        for hold in holds {
            let HoldKind::Fork { fork } = hold.kind else { continue };
            let mut progress = known.remove(&hold.id).unwrap_or_default();
            if progress.rests_until.is_none_or(|until| until <= Instant::now()) {
                let outcome = self.advance(&hold, fork, &mut progress).await;
                match outcome {
                    Ok(true) => next = Next::Now,
                    Ok(false) => progress.rests_until = Some(Instant::now() + pause),
                    Err(error) => failure = Some(format!("the fork {fork} of {}: {error}", hold.bucket_name)),
                }
            }
            self.forks.insert(hold.id, progress);
        }
        failure.map_or(Ok(next), |failure| Err(failure.into()))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PAUSE_MIN, PAUSE_MIN)
    }
}

fn given_to(fork: &BucketRow) -> DatacenterId {
    fork.settings.home.unwrap_or(fork.created.datacenter)
}

/// The forks that still need their parents.
pub struct ForkJobs;

#[boxed]
impl JobKind for ForkJobs {
    fn name(&self) -> &'static str {
        "fork"
    }

    async fn list(&self, objects: &Objects, buckets: &[BucketRow]) -> Result<Vec<JobReport>, ObjectError> {
        let report = |row: &BucketRow| {
            let state = match Fork::of(row)?.state {
                ForkState::Inheriting => "inheriting",
                ForkState::Covered { .. } | ForkState::Released => "releasing",
                ForkState::Independent => return None,
            };
            let runner = runner_of(objects.rows(), given_to(row), row);
            Some(JobReport::new(&row.name, Some(objects.rows().name_of(runner)), state))
        };
        Ok(buckets.iter().filter_map(report).collect())
    }

    async fn cancel(&self, _: &Objects, _: &BucketRow) -> Result<(), ObjectError> {
        Err(self.ended_by("it ends when the fork inherits nothing any more, or is deleted"))
    }
}
