//! Moves the home of a bucket here while the old home is unreachable (docs/design/consistency.md).
//!
//! A takeover is an ordinary move that leaves the old home out. That datacenter may go on accepting writes until it
//! learns of the change. Its partitions then adopt the new home (old-home-steps-down), and the new home records these
//! writes as conflicts (late-writes-are-listed). It is also deposed like any decider, so its conditional ones are
//! reverted.
//!
//! Invariants: all other members take part, so two of them can't take over from each other unnoticed. A bucket that the
//! old home may have deleted or moved is not taken over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_boxed::boxed;
use meridian_env::Backoff;
use meridian_index::query::{self, Query};
use meridian_index::{
    BucketHome, BucketOperation, BucketRow, Having, RecoveryOperation, SettingChange, WriteFreezeAttempt, queries,
};
use meridian_replicator::{CursorVector, OriginCursor};
use meridian_rows::{ObjectError, index_error, meta_error};
use meridian_types::{BucketId, BucketName, DatacenterId, FeatureLevel, PartitionId, Planted, RequestId, Timestamp};
use meridian_workers::{Next, WorkError, Worker};

use super::Buckets;
use super::write_freezing::WriteFreezeCoordinator;

/// If all members respond within this time, a home or a decider moves in the ordinary way.
pub(super) const PROBE_WAIT: Duration = Duration::from_secs(3);
/// How often a node compares the homes in its partitions with those in the catalog.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// An old home that takes no part in a move.
pub(super) struct LeftOut {
    home: DatacenterId,
    /// The bucket, if the home may still hold its mandates.
    to_depose: Option<Arc<BucketRow>>,
}

impl Buckets {
    /// Makes this datacenter the home of a bucket, even if the old home is unreachable. Returns the old home if it was
    /// left out. A repeated call changes nothing, and succeeds only if all datacenters respond.
    ///
    /// # Errors
    /// Those of `set_home`. `Unavailable` also if the old home was changing the bucket when it was lost.
    #[boxed]
    pub async fn take_over_home(&self, name: &BucketName) -> Result<Option<DatacenterId>, ObjectError> {
        let (row, own) = (self.bucket_row_linearizable(name).await?, self.rows.datacenter());
        let old = match row.settings.home {
            None => return self.set_home(name, Some(own)).await.map(|_| None),
            Some(home) => home,
        };
        self.check_home(Self::default_class(&row), Some(own)).await?;
        let busy = || ObjectError::BucketBeingDeleted(name.clone());
        let mut attempt = WriteFreezeCoordinator::start(self, row.id).ok_or_else(busy)?;
        let is_left_out = attempt.leave_out_if_silent(old, PROBE_WAIT).await;
        if old == own {
            let doubt = "this datacenter considers itself the home already, but can't reach all others: if one of them \
                         has taken over since, that one stays the home";
            return if is_left_out { Err(ObjectError::unavailable(doubt)) } else { Ok(None) };
        }
        let change = BucketOperation::Change { bucket: row.id, change: SettingChange::Home(Some(own)) };
        let has_mandates = is_left_out && self.rows.meta().feature_level() > FeatureLevel::FIRST;
        let left_out = is_left_out.then(|| LeftOut { home: old, to_depose: has_mandates.then(|| Arc::clone(&row)) });
        self.run_move(attempt, (name, row.id), Some(own), change, left_out).await?;
        if has_mandates {
            self.await_agreement(&row).await?;
        }
        Ok(is_left_out.then_some(old))
    }

    /// Moves the home here from one of the `silent` datacenters, which a failover has deposed.
    pub(super) async fn inherit_home(
        &self,
        row: &BucketRow,
        home: DatacenterId,
        silent: BTreeSet<DatacenterId>,
    ) -> Result<(), ObjectError> {
        let (own, busy) = (Some(self.rows.datacenter()), || ObjectError::BucketBeingDeleted(row.name.clone()));
        let mut attempt = WriteFreezeCoordinator::start(self, row.id).ok_or_else(busy)?;
        attempt.leave_out(silent);
        let change = BucketOperation::Change { bucket: row.id, change: SettingChange::Home(own) };
        let left_out = LeftOut { home, to_depose: None };
        self.run_move(attempt, (&row.name, row.id), own, change, Some(left_out)).await.map(drop)
    }

    /// Call this while the bucket is frozen. Returns the time of the newest home that a partition knows. It may be
    /// newer than that of the catalog, and the takeover must win against it.
    pub(super) async fn prepare_takeover(
        &self,
        bucket: BucketId,
        LeftOut { home: from, to_depose }: LeftOut,
    ) -> Result<Timestamp, ObjectError> {
        let partitions = || self.rows.meta().partitions().filter(|partition| !partition.is_catalog());
        let rows = try_join_all(partitions().map(|it| self.rows.query(it, query::WriteFreeze { bucket }))).await?;
        if rows.iter().flat_map(|row| &row.attempts).any(|attempt| attempt.datacenter == from) {
            let old = self.rows.name_of(from);
            return Err(ObjectError::unavailable(format!(
                "{old} was deleting the bucket or moving its home, and may have finished: wait until it returns, or \
                 give it up with `meridian dc forget {old}`"
            )));
        }
        if let Some(row) = to_depose {
            self.depose(&row, from, partitions().collect()).await?;
        }
        let mark = |partition| async move {
            self.rows
                .propose(partition, RecoveryOperation::ExpectLateWrites { bucket, from }, Timestamp::ZERO)
                .await
                .outcome
        };
        try_join_all(partitions().map(mark)).await?;
        Ok(rows.iter().filter_map(|row| Some(row.home?.changed.timestamp)).max().unwrap_or(Timestamp::ZERO))
    }
}

/// The worker that makes the partitions of a former home refuse writes, after the catalog has learned of a takeover.
pub(crate) struct FormerHomes {
    buckets: Buckets,
    /// The state of the catalog that `open` is based on: its own log, and the logs of the others.
    seen: Option<(OriginCursor, CursorVector)>,
    /// The homes in other datacenters that a partition is not known to have yet.
    open: Vec<(PartitionId, BucketId, BucketHome)>,
}

impl FormerHomes {
    pub(crate) fn new(buckets: Buckets) -> Self {
        Self { buckets, seen: None, open: Vec::new() }
    }

    fn follow_catalog(&mut self) -> Result<(), ObjectError> {
        let (rows, own) = (&self.buckets.rows, self.buckets.rows.datacenter());
        let catalog = rows.local_view(PartitionId::CATALOG)?;
        let state = queries::state(&catalog).map_err(index_error)?;
        let now = Some((OriginCursor { incarnation: state.head_incarnation, sequence: state.next }, state.cursors));
        if now == self.seen {
            return Ok(());
        }
        self.open.clear();
        for row in queries::buckets_with(&catalog, &[Having::Home]).map_err(index_error)? {
            let Some(home) = row.home().filter(|home| home.datacenter.is_some_and(|it| it != own)) else { continue };
            let partitions = rows.meta().partitions().filter(|partition| !partition.is_catalog());
            self.open.extend(partitions.map(|partition| (partition, row.id, home)));
        }
        self.seen = now;
        Ok(())
    }

    /// Returns whether the partition has this home, or a newer one.
    async fn step_down(
        &self,
        (partition, bucket, home): (PartitionId, BucketId, BucketHome),
    ) -> Result<bool, ObjectError> {
        let (rows, own) = (&self.buckets.rows, self.buckets.rows.datacenter());
        if !rows.meta().serving(partition) || Planted::OldHomeStays.is_enabled() {
            return Ok(false);
        }
        let row = query::WriteFreeze { bucket }.run(&rows.local_view(partition)?).map_err(index_error)?;
        let Some(known) = row.home else { return Ok(false) };
        if known.changed < home.changed && known.datacenter == Some(own) {
            let no_attempt = WriteFreezeAttempt { datacenter: own, attempt: RequestId([0; 16]) };
            rows.meta().settle(partition, bucket, no_attempt, home).await.map_err(meta_error)?;
        }
        Ok(known.changed >= home.changed)
    }
}

impl Worker for FormerHomes {
    fn name(&self) -> String {
        "homes that were taken over".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.follow_catalog()?;
        for position in (0..self.open.len()).rev() {
            if self.step_down(self.open[position]).await? {
                self.open.swap_remove(position);
            }
        }
        Ok(Next::After(ROUND_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(ROUND_INTERVAL, ROUND_INTERVAL)
    }
}
