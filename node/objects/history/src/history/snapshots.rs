//! Adds and removes holds, and sets windows and schedules. docs/design/snapshots.md has the reasons for each step.
//!
//! Invariant: the watermarks that confirm a hold are read after the hold is committed (`holds-arrive-first`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{
    BucketRow, HOLDS_MAX, HoldChange, HoldId, HoldKind, HoldLoss, HoldOperation, HoldRefusal, HoldRow, Moment,
    Operation, Outcome, Refusal, Schedule, is_snapshot_name, query, snapshot_name_length_max,
};
use meridian_object::EnforcedLimits;
use meridian_rows::{ObjectError, RefusalCode, meta_error, unexpected};
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};
use tokio::time::Instant;

use super::History;
use super::forks::restored_settings;
use super::held_space::keeps_history;
use super::moments::{POLL_PAUSE, Past, check_has_history, compact_time, missing, no_longer_kept};
use super::schedules::{SCHEDULED_PREFIX, scheduled_name};

/// How long a new cluster may take until this datacenter has a watermark for each other one.
const WATERMARKS_WAIT: Duration = Duration::from_secs(25);
/// How long a snapshot waits for the bytes of the remote writes that are visible here.
const BYTES_WAIT: Duration = Duration::from_secs(5);
/// A snapshot starts again if the watermarks have leapt, as they do at the end of a cut.
const ATTEMPTS_MAX: usize = 4;
/// The longest window, lock and life of a scheduled snapshot.
const KEPT_MS_MAX: u64 = 3650 * 86_400_000;
const INTERVAL_MS_MIN: u64 = 5000;
const KEEP: RangeInclusive<u32> = 1..=500;

impl History {
    /// Takes a snapshot of the present.
    ///
    /// # Errors
    /// `InvalidArgument` for a name or a lock that is not allowed; otherwise as `add_hold`.
    #[boxed]
    pub async fn create_snapshot(
        &self,
        bucket: &BucketRow,
        name: &str,
        locked_until_unix_ms: Option<u64>,
    ) -> Result<HoldRow, ObjectError> {
        if !is_snapshot_name(&bucket.name, name) || name.starts_with(SCHEDULED_PREFIX) {
            let reason = format!(
                "use at most {} small letters, digits and single hyphens, and begin neither with a time nor with \
                 {SCHEDULED_PREFIX}",
                snapshot_name_length_max(&bucket.name)
            );
            return Err(invalid("name", &reason));
        }
        if bucket.reserves_snapshot(name) {
            return Err(invalid("name", "such names are reserved for the recovery points of disks"));
        }
        locked_until_unix_ms.map_or(Ok(()), |until| self.check_lock_end(bucket, until))?;
        self.check_snapshot_count(bucket, 1).await?;
        let kind = HoldKind::Snapshot { name: name.to_owned(), turn: None };
        self.add_locked_hold(bucket, kind, None, locked_until_unix_ms.unwrap_or(0)).await
    }

    /// Makes a snapshot of a past state. `name` must be valid.
    ///
    /// # Errors
    /// As `create_snapshot`.
    #[boxed]
    pub async fn keep_as_snapshot(&self, bucket: &BucketRow, name: &str, at: &Past) -> Result<HoldRow, ObjectError> {
        self.check_snapshot_count(bucket, 1).await?;
        self.add_hold(bucket, HoldKind::Snapshot { name: name.to_owned(), turn: None }, Some(at)).await
    }

    /// Keeps a past state, or the present. In a new cluster, this may wait for 25 s.
    ///
    /// # Errors
    /// `Refused` if the state is no longer kept, the name is taken, or the bucket has too many holds. `InvalidArgument`
    /// for a cloud drive or an import. `NoSuchBucket` for the present of a deleted bucket. After `Unavailable`, the
    /// hold may exist.
    pub async fn add_hold(
        &self,
        bucket: &BucketRow,
        kind: HoldKind,
        at: Option<&Past>,
    ) -> Result<HoldRow, ObjectError> {
        self.add_locked_hold(bucket, kind, at, 0).await
    }

    #[boxed]
    pub(super) async fn add_locked_hold(
        &self,
        bucket: &BucketRow,
        kind: HoldKind,
        at: Option<&Past>,
        locked_until_unix_ms: u64,
    ) -> Result<HoldRow, ObjectError> {
        if at.is_none() {
            self.prepare_history(bucket).await?;
        }
        for _ in 0..ATTEMPTS_MAX {
            let Past { moment, is_incomplete, .. } = match at {
                Some(past) => past.clone(),
                None => self.present_moment(bucket.id).await?,
            };
            let id = HoldId(entropy::secret());
            let add = HoldChange::Add { id, kind: kind.clone(), moment, is_incomplete };
            self.change_holds(bucket.id, add).await?.map_err(refused)?;
            let confirm = HoldChange::Confirm { id, watermark: self.reclaim_bound().await?, locked_until_unix_ms };
            match self.change_holds(bucket.id, confirm).await? {
                Ok(()) => return self.holds_of(bucket.id).await?.live(id).cloned().ok_or_else(no_longer_kept),
                Err(HoldRefusal::Unprotected) if at.is_none() => {}
                Err(refusal) => return Err(refused(refusal)),
            }
        }
        Err(ObjectError::unavailable("this datacenter is catching up with the others: retry"))
    }

    /// Checks that a bucket can have a history, and waits for the first watermarks of a new cluster. Without them, a
    /// moment would include nothing that another datacenter has written.
    #[boxed]
    pub async fn prepare_history(&self, bucket: &BucketRow) -> Result<(), ObjectError> {
        if !bucket.is_active() {
            return Err(ObjectError::NoSuchBucket(bucket.name.clone()));
        }
        check_has_history(bucket)?;
        self.rows().check_writable()?;
        let began = Instant::now();
        while began.elapsed() < WATERMARKS_WAIT {
            if self.data_watermarks().await?.values().all(|time| *time > Timestamp::ZERO) {
                return Ok(());
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
        Err(ObjectError::unavailable(
            "a datacenter has not been reached yet: retry when `meridian replication status` shows all",
        ))
    }

    #[boxed]
    async fn present_moment(&self, bucket: BucketId) -> Result<Past, ObjectError> {
        let time = self.rows().meta().cut(bucket).await.map_err(meta_error)?;
        let (began, mut past) = (Instant::now(), Past { moment: Moment::at(time), hold: None, is_incomplete: false });
        loop {
            let mut others = self.data_watermarks().await?;
            others.retain(|_, watermark| *watermark < time);
            if others != past.moment.others {
                past.moment.others = others;
                let omits = query::OmitsWrite { bucket, moment: past.moment.clone() };
                past.is_incomplete =
                    self.rows().query_all(vec![omits; self.rows().partitions().into()]).await?.contains(&true);
            }
            if !past.is_incomplete || began.elapsed() >= BYTES_WAIT {
                return Ok(past);
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }

    /// For each other member, at least the data watermark that any node of this datacenter has reported.
    #[boxed]
    pub async fn data_watermarks(&self) -> Result<BTreeMap<DatacenterId, Timestamp>, ObjectError> {
        self.node.control.catch_up().await.map_err(|error| ObjectError::unavailable(error.to_string()))?;
        let mut watermarks = self.joining().await?;
        watermarks.remove(&self.rows().datacenter());
        for (id, time) in self.rows().others().data_watermarks() {
            watermarks.entry(id).and_modify(|added| *added = time.max(*added)).or_insert(time);
        }
        Ok(watermarks)
    }

    /// No datacenter has reclaimed by a later time, unless it has heard from this one after the call.
    #[boxed]
    async fn reclaim_bound(&self) -> Result<Timestamp, ObjectError> {
        let least = self.data_watermarks().await?.into_values().min().unwrap_or(Timestamp::MAX);
        // The watermarks of a new or rebuilt datacenter begin below the stable times of the others.
        let copy = self.rows().query(PartitionId::CATALOG, query::FullCopy {}).await?;
        let filled = copy.filter(|copy| !copy.reason.is_served_meanwhile()).map_or(Timestamp::ZERO, |copy| copy.began);
        Ok(least.max(filled).max(self.rows().others().holds_arrived()))
    }

    /// Does nothing if the hold is removed already.
    ///
    /// # Errors
    /// `Refused` while it is locked; `Unavailable`.
    #[boxed]
    pub async fn remove_hold(&self, bucket: BucketId, id: HoldId) -> Result<(), ObjectError> {
        let change = HoldChange::Remove { id, trusted_unix_ms: self.rows().trusted_unix_ms() };
        match self.change_holds(bucket, change).await? {
            Ok(()) | Err(HoldRefusal::NotFound) => Ok(()),
            Err(refusal) => Err(refused(refusal)),
        }
    }

    /// # Errors
    /// `Refused` if there is none; `Unavailable`.
    #[boxed]
    pub async fn snapshot_named(&self, bucket: &BucketRow, name: &str) -> Result<HoldRow, ObjectError> {
        let unknown = || missing(format!("{} has no snapshot {name:?}: see `meridian snapshot list`", bucket.name));
        self.holds_of(bucket.id).await?.snapshot(name).cloned().ok_or_else(unknown)
    }

    /// # Errors
    /// `InvalidArgument` unless the end is within the next 3,650 days. `Refused` if the snapshot is locked for longer.
    #[boxed]
    pub async fn lock_snapshot(
        &self,
        bucket: &BucketRow,
        snapshot: HoldRow,
        until_unix_ms: u64,
    ) -> Result<HoldRow, ObjectError> {
        self.check_lock_end(bucket, until_unix_ms)?;
        let change = HoldChange::Lock { id: snapshot.id, until_unix_ms };
        self.change_holds(snapshot.bucket, change).await?.map_err(refused)?;
        Ok(HoldRow { locked_until_unix_ms: until_unix_ms, ..snapshot })
    }

    /// Like `remove_hold`, for the request of a client.
    ///
    /// # Errors
    /// Also `Refused` if an administrator has taken it, and this is not the handle of one.
    pub async fn delete_snapshot(&self, snapshot: &HoldRow) -> Result<(), ObjectError> {
        if snapshot.is_by_admin && !self.is_by_admin {
            return Err(refused(HoldRefusal::SetByAdmin));
        }
        self.remove_hold(snapshot.bucket, snapshot.id).await
    }

    fn ceilings(&self, bucket: &BucketRow) -> EnforcedLimits {
        if self.is_by_admin { EnforcedLimits::default() } else { EnforcedLimits(self.buckets.owner_limits(bucket)) }
    }

    /// Checks that the owner may have `more` snapshots than those that were taken by hand.
    async fn check_snapshot_count(&self, bucket: &BucketRow, more: u64) -> Result<(), ObjectError> {
        let holds = self.holds_of(bucket.id).await?;
        let own = holds.moments().filter(|it| !it.is_by_admin && it.name().is_some() && it.turn().is_none());
        self.ceilings(bucket).check_snapshots(own.count() as u64 + more)
    }

    /// Stores the settings that a restore gives back, if the history outlives the bucket. None grants access.
    pub(super) async fn keep_settings(&self, bucket: &BucketRow) -> Result<(), ObjectError> {
        if !keeps_history(&*self.holds_of(bucket.id).await?) {
            return Ok(());
        }
        let settings = Box::new(restored_settings(&bucket.settings));
        let change = HoldChange::KeepSettings { id: HoldId(entropy::secret()), settings };
        self.by_admin(true).change_holds(bucket.id, change).await?.map_err(refused)
    }

    fn check_lock_end(&self, bucket: &BucketRow, until_unix_ms: u64) -> Result<(), ObjectError> {
        match until_unix_ms.saturating_sub(self.rows().lifetimes_from_unix_ms()) {
            lock_ms @ 1..=KEPT_MS_MAX => self.ceilings(bucket).check_snapshot_lock(lock_ms),
            _ => Err(invalid("lock", "it must end within the next 3650 days")),
        }
    }

    /// Sets or removes the window. The earlier window stays in force for its own length.
    ///
    /// # Errors
    /// `InvalidArgument` for a window below `grace_ms` or above 3,650 days; otherwise as `add_hold`.
    #[boxed]
    pub async fn set_window(&self, bucket: &BucketRow, window_ms: Option<u64>) -> Result<(), ObjectError> {
        self.ceilings(bucket).check_window(window_ms.unwrap_or(0))?;
        match window_ms {
            Some(ms) if (self.grace_ms()..=KEPT_MS_MAX).contains(&ms) => self.prepare_history(bucket).await?,
            Some(_) => return Err(invalid("history", &format!("use {} ms to 3650 days, or off", self.grace_ms()))),
            None if self.holds_of(bucket.id).await?.window_ms().is_none() => return Ok(()),
            None => {}
        }
        let change = HoldChange::SetWindow { id: HoldId(entropy::secret()), window_ms };
        self.change_holds(bucket.id, change).await?.map_err(refused)
    }

    /// Sets or removes the schedule. No existing snapshot is deleted earlier because of it.
    ///
    /// # Errors
    /// `InvalidArgument` that names the limit; otherwise as `add_hold`.
    #[boxed]
    pub async fn set_schedule(&self, bucket: &BucketRow, schedule: Option<Schedule>) -> Result<(), ObjectError> {
        match schedule {
            Some(Schedule { every_ms, .. }) if every_ms < INTERVAL_MS_MIN || !every_ms.is_multiple_of(1000) => {
                return Err(invalid("every", "use whole seconds, and at least five"));
            }
            Some(it) if !KEEP.contains(&it.keep) || it.every_ms.saturating_mul(it.keep.into()) > KEPT_MS_MAX => {
                return Err(invalid("keep", "keep 1 to 500 snapshots, which span at most 3650 days"));
            }
            Some(_) if !is_snapshot_name(&bucket.name, &scheduled_name(0)) => {
                return Err(invalid("bucket", "a name of more than 38 characters leaves no room for the snapshots"));
            }
            Some(Schedule { every_ms, keep, locks }) => {
                self.ceilings(bucket).check_snapshot_lock(if locks { every_ms * u64::from(keep) } else { 0 })?;
                self.check_snapshot_count(bucket, keep.into()).await?;
                self.prepare_history(bucket).await?;
            }
            None if self.holds_of(bucket.id).await?.schedule().is_none() => return Ok(()),
            None => {}
        }
        let change = HoldChange::SetSchedule { id: HoldId(entropy::secret()), schedule };
        self.change_holds(bucket.id, change).await?.map_err(refused)
    }

    /// Lets a fork of `parent` be read although it has lost writes. Returns false if `fork` is no such bucket.
    #[boxed]
    pub(super) async fn accept_loss(&self, parent: &BucketRow, fork: &BucketRow) -> Result<bool, ObjectError> {
        let (holds, kind) = (self.holds_of(parent.id).await?, HoldKind::Fork { fork: fork.id });
        let found = holds.moments().find(|hold| hold.kind == kind && hold.loss.is_some()).map(|hold| hold.id);
        let Some(id) = found else { return Ok(false) };
        self.change_holds(parent.id, HoldChange::Lose { id, loss: HoldLoss::Accepted }).await?.map_err(refused)?;
        Ok(true)
    }

    /// Makes the holds name the present owner, who gets the history after the bucket is deleted.
    #[boxed]
    pub(super) async fn follow_owner(&self, bucket: &BucketRow) -> Result<(), ObjectError> {
        let holds = self.holds_of(bucket.id).await?;
        if holds.rows.iter().any(|row| row.owner != bucket.owner && row.counts(holds.closed, 0)) {
            self.change_holds(bucket.id, HoldChange::FollowOwner).await?.map_err(refused)?;
        }
        Ok(())
    }

    async fn change_holds(&self, bucket: BucketId, change: HoldChange) -> Result<Result<(), HoldRefusal>, ObjectError> {
        let (grace_ms, is_by_admin) = (self.grace_ms(), self.is_by_admin);
        let operation = Operation::Hold(Box::new(HoldOperation::Change { bucket, grace_ms, is_by_admin, change }));
        match self.rows().propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Hold(result) => Ok(result),
            Outcome::Refused(Refusal::NoSuchBucket) => Ok(Err(HoldRefusal::NotFound)),
            Outcome::Refused(Refusal::Incomplete) => {
                Err(ObjectError::unavailable("this datacenter is still copying its catalog"))
            }
            outcome => Err(unexpected("a change of a hold", &outcome)),
        }
    }
}

fn invalid(argument: &'static str, reason: &str) -> ObjectError {
    ObjectError::InvalidArgument { argument, reason: reason.to_owned() }
}

fn refused(refusal: HoldRefusal) -> ObjectError {
    let message = match refusal {
        HoldRefusal::NotFound | HoldRefusal::Unprotected => return no_longer_kept(),
        HoldRefusal::Malformed => return invalid("hold", "its kind or its name is not allowed"),
        HoldRefusal::SetByAdmin => {
            "an administrator has set or taken it, and only an administrator can end it".to_owned()
        }
        HoldRefusal::NameTaken => "the bucket has a snapshot of this name: choose another".to_owned(),
        HoldRefusal::Locked { until_unix_ms } => {
            format!("the snapshot is locked until {}, and nobody can shorten that", compact_time(until_unix_ms))
        }
        HoldRefusal::TooMany => format!(
            "the bucket has {HOLDS_MAX} holds of this kind, or too many removed ones that still count: delete some, or \
             retry later"
        ),
    };
    ObjectError::Refused { code: RefusalCode::OperationAborted, message }
}
