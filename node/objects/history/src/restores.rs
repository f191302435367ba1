//! Starts, shows and cancels the restore of a bucket. `worker` does the work.
//!
//! Invariant: a job is stored only after its two holds, and replaces only the revision that was read.

pub(crate) mod diff;
mod key;
pub(crate) mod report;
pub(crate) mod worker;

use meridian_admin_api::{RestoreReport, RestoreRequest};
use meridian_boxed::boxed;
use meridian_index::{
    BucketRow, Capability, HoldId, HoldKind, HoldRow, Operation, Outcome, Refusal, RestoreJob, RestoreOperation,
    RestoreOutcome, RestorePhase, RestoreProgress, query,
};
use meridian_object::Objects;
use meridian_rows::{ObjectError, RefusalCode, require, unexpected};
use meridian_types::{BucketId, ObjectKey, PartitionId, Timestamp};

use crate::history::History;
use crate::history::moments::{Past, compact_time};

/// For this long, a repeated request gets the result that its interrupted predecessor has missed.
const UNACKNOWLEDGED_MS_MAX: u64 = 24 * 3_600_000;
/// How often a change of the job is tried while the worker changes it too.
const CHANGES_MAX: usize = 32;

/// The restores that this datacenter runs. Cheap to clone.
#[derive(Clone)]
pub struct Restores {
    objects: Objects,
    history: History,
}

impl Restores {
    /// The handle for the request of `objects`.
    pub fn new(objects: &Objects) -> Self {
        Self { objects: objects.clone(), history: History::of(objects.buckets()) }
    }

    /// Starts a restore. If the same restore is running, it is only reported. If it has failed, it is tried again.
    /// The request of an administrator cancels the restore of a user instead.
    ///
    /// # Errors
    /// `Refused` if another restore is open; `InvalidArgument`; those of `resolve_moment` and `create_snapshot`. After
    /// `Unavailable`, the restore may have started.
    #[boxed]
    pub async fn start(
        &self,
        bucket: &BucketRow,
        request: RestoreRequest,
        is_admin: bool,
    ) -> Result<RestoreReport, ObjectError> {
        require(bucket, Capability::Restore)?;
        let (target, source) = match bucket.is_active() {
            true if request.into.is_some() => {
                let reason = "the bucket is not deleted; `meridian bucket fork` copies its past".to_owned();
                return Err(ObjectError::InvalidArgument { argument: "into", reason });
            }
            true => (bucket.clone(), None),
            false => (self.successor(bucket, &request, is_admin).await?, Some(bucket.clone())),
        };
        let locks = locks_in_words(&target);
        Ok(RestoreReport { locks, ..self.spawn(target, source, request, is_admin).await? })
    }

    /// The bucket that gets the objects of the deleted bucket `old`. It is created if it is missing.
    async fn successor(
        &self,
        old: &BucketRow,
        request: &RestoreRequest,
        is_admin: bool,
    ) -> Result<BucketRow, ObjectError> {
        let invalid = |error: _| ObjectError::InvalidArgument { argument: "into", reason: format!("{error}") };
        let name = request.into.as_deref().map_or(Ok(old.name.clone()), str::parse).map_err(invalid)?;
        if let Ok(known) = self.objects.buckets().bucket_row_linearizable(&name).await
            && known.owner == old.owner
            && self.job(known.id).await?.is_some_and(|job| job.source == Some(old.id))
        {
            return Ok(BucketRow::clone(&known));
        }
        self.target_of(old, request).await?; // a mistyped request creates nothing
        Ok(BucketRow::clone(&*self.history.create_again(old, &name, is_admin).await?))
    }

    /// See `VdiskBuckets::restore`.
    #[boxed]
    pub async fn restore_vdisk(
        &self,
        disk: &BucketRow,
        generation: u64,
        snapshot: &str,
    ) -> Result<RestoreReport, ObjectError> {
        let mut request = RestoreRequest {
            to: format!("{snapshot}@{generation}"),
            no_snapshot: true,
            resume: true,
            ..RestoreRequest::default()
        };
        let mut failed = None;
        match self.job(disk.id).await? {
            Some(job) if job.generation() > Some(generation) => return Err(ObjectError::generation_ended(&disk.name)),
            Some(job) if job.to != request.to => self.end_job(disk.id, |open| open.started == job.started).await?,
            Some(job) if job.phase == RestorePhase::Failed => failed = Some(self.shown(job)),
            Some(job) if job.phase != RestorePhase::Ended => return Ok(self.shown(job)),
            // The copy-up of a fork can change a key meanwhile, but a disk needs all of them.
            Some(job) if job.is_cancelled || job.progress.kept > 0 => request.resume = false,
            Some(job) => return Ok(self.shown(job)),
            None => {}
        }
        let report = self.spawn(disk.clone(), None, request, true).await?;
        Ok(failed.unwrap_or(report))
    }

    /// `source` is the deleted bucket whose past is restored, if there is one.
    async fn spawn(
        &self,
        bucket: BucketRow,
        source: Option<BucketRow>,
        request: RestoreRequest,
        is_admin: bool,
    ) -> Result<RestoreReport, ObjectError> {
        let restores = Self { history: self.history.by_admin(is_admin), ..self.clone() };
        // Run in a separate task, so that a client disconnect can't leave holds without a job.
        meridian_env::spawn(async move { restores.begin((&bucket, source.as_ref()), request, is_admin).await })
            .await
            .unwrap_or_else(|error| Err(ObjectError::Storage(format!("the start of a restore ended early: {error}"))))
    }

    #[boxed]
    async fn begin(
        &self,
        (bucket, source): (&BucketRow, Option<&BucketRow>),
        request: RestoreRequest,
        is_admin: bool,
    ) -> Result<RestoreReport, ObjectError> {
        let (rows, history) = (self.objects.rows(), &self.history);
        self.check_restorable(bucket)?;
        let old = source.unwrap_or(bucket);
        if !request.prefix.is_empty() && request.prefix.parse::<ObjectKey>().is_err() {
            return Err(ObjectError::InvalidArgument { argument: "prefix", reason: "no key begins with it".into() });
        }
        if is_admin && self.job(bucket.id).await?.is_some_and(|job| is_open_by_user(&job)) {
            self.target_of(old, &request).await?; // a mistyped request cancels nothing
            self.end_job(bucket.id, is_open_by_user).await?;
        }
        let mut revision = 0;
        if let Some(mut last) = self.job(bucket.id).await? {
            let is_same = last.to == request.to && last.prefix == request.prefix && !last.is_cancelled;
            let age_ms = rows.now_unix_ms().saturating_sub(last.progress.updated_ms);
            let is_missed = request.resume && !last.is_acknowledged && age_ms < UNACKNOWLEDGED_MS_MAX;
            match last.phase {
                RestorePhase::Ended if !(is_same && is_missed && last.is_by_admin == is_admin) => {
                    revision = last.revision
                }
                _ if is_admin && !last.is_by_admin => return Err(raced()),
                RestorePhase::Failed if is_same => {
                    (last.phase, last.progress) = (RestorePhase::Counting, RestoreProgress::default());
                    return if self.save(&mut last).await? { Ok(self.shown(last)) } else { Err(raced()) };
                }
                _ if is_same => return Ok(self.shown(last)),
                _ => {
                    let (name, to) = (&bucket.name, last.to);
                    let message = format!(
                        "the restore of {name} to {to} has not ended: use `meridian bucket restore {name}` with \
                         --resume or --cancel"
                    );
                    return Err(ObjectError::Refused { code: RefusalCode::OperationAborted, message });
                }
            }
        }
        let past = self.target_of(old, &request).await?;
        let target = history.add_hold(old, HoldKind::Restore, Some(&past)).await?;
        let (mut made, no_snapshot) = (Vec::new(), request.no_snapshot || source.is_some());
        let error = match self.hold_present(bucket, &target, no_snapshot, &mut made).await {
            Ok((began, undo)) => {
                let mut job = RestoreJob {
                    bucket: bucket.id,
                    revision,
                    started: target.created.timestamp,
                    to: request.to,
                    prefix: request.prefix,
                    target: (target.id, target.moment),
                    began: (began.id, began.moment),
                    undo,
                    omits_writes: began.is_incomplete,
                    is_by_admin: is_admin,
                    phase: RestorePhase::Counting,
                    is_cancelled: false,
                    is_acknowledged: !request.resume,
                    progress: RestoreProgress::default(),
                    source: source.map(|source| source.id),
                };
                // After an error, the job may exist and need its holds. If it does not, the worker removes them.
                if self.save(&mut job).await? {
                    return Ok(self.shown(job));
                }
                raced()
            }
            Err(error) => error,
        };
        history.remove_hold(old.id, target.id).await?;
        for id in made {
            history.remove_hold(bucket.id, id).await?;
        }
        Err(error)
    }

    async fn target_of(&self, bucket: &BucketRow, request: &RestoreRequest) -> Result<Past, ObjectError> {
        if let Some((snapshot, _)) =
            request.to.split_once('@').filter(|_| bucket.kind().supports(Capability::FencedWrite))
        {
            // An incomplete snapshot of a disk is still a prefix, unless it has lost writes.
            return self.history.resolve_moment(bucket, snapshot).await;
        }
        let past = self.history.resolve_remains(bucket, &request.to, true).await?;
        if past.is_incomplete && !request.allow_incomplete {
            let reason =
                "this snapshot omits writes of a datacenter that was behind or lost; add --allow-incomplete".into();
            return Err(ObjectError::InvalidArgument { argument: "to", reason });
        }
        Ok(past)
    }

    /// Does not wait for the worker, which other jobs may occupy.
    async fn end_job(&self, bucket: BucketId, is_meant: impl Fn(&RestoreJob) -> bool) -> Result<(), ObjectError> {
        for _ in 0..CHANGES_MAX {
            let Some(mut job) = self.job(bucket).await?.filter(|job| job.phase != RestorePhase::Ended && is_meant(job))
            else {
                return Ok(());
            };
            if job.phase == RestorePhase::Ending {
                self.end(&mut job).await?;
            } else {
                (job.phase, job.is_cancelled) = (RestorePhase::Ending, true);
            }
            self.save(&mut job).await?;
        }
        Err(raced())
    }

    /// The newest restore of the bucket in this datacenter.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn report(&self, bucket: BucketId) -> Result<Option<RestoreReport>, ObjectError> {
        Ok(self.job(bucket).await?.map(|job| self.shown(job)))
    }

    /// Stops a restore. The keys that it has restored stay. No key changes once its state is `Cancelled`.
    ///
    /// # Errors
    /// `Refused` if an administrator has started it and the caller is none; `Unavailable`.
    #[boxed]
    pub async fn cancel(&self, bucket: BucketId, is_admin: bool) -> Result<Option<RestoreReport>, ObjectError> {
        let cancel = |job: &mut RestoreJob| {
            if !matches!(job.phase, RestorePhase::Ending | RestorePhase::Ended) {
                (job.phase, job.is_cancelled) = (RestorePhase::Ending, true);
            }
        };
        self.change(bucket, is_admin, cancel).await
    }

    /// Records that the result of an ended restore was shown (see `RestoreRequest::resume`).
    ///
    /// # Errors
    /// Those of `cancel`.
    #[boxed]
    pub async fn acknowledge(&self, bucket: BucketId, is_admin: bool) -> Result<Option<RestoreReport>, ObjectError> {
        self.change(bucket, is_admin, |job| job.is_acknowledged |= job.phase == RestorePhase::Ended).await
    }

    async fn change(
        &self,
        bucket: BucketId,
        is_admin: bool,
        change: fn(&mut RestoreJob),
    ) -> Result<Option<RestoreReport>, ObjectError> {
        for _ in 0..CHANGES_MAX {
            let Some(mut job) = self.job(bucket).await? else { return Ok(None) };
            if job.is_by_admin && !is_admin {
                let message = "an administrator has started this restore, so only an administrator can end it".into();
                return Err(ObjectError::Refused { code: RefusalCode::OperationAborted, message });
            }
            let before = job.clone();
            change(&mut job);
            if job == before || self.save(&mut job).await? {
                return Ok(Some(self.shown(job)));
            }
        }
        Err(raced())
    }

    /// Returns a hold on the present, and the name of its snapshot, which users can delete at any time.
    async fn hold_present(
        &self,
        bucket: &BucketRow,
        target: &HoldRow,
        no_snapshot: bool,
        made: &mut Vec<HoldId>,
    ) -> Result<(HoldRow, Option<String>), ObjectError> {
        let (mut present, mut undo) = (None, None);
        if !no_snapshot {
            let room = meridian_index::snapshot_name_length_max(&bucket.name);
            // Another datacenter may begin a restore in the same millisecond, and one snapshot would then be renamed.
            let (time, datacenter) = (target.created.timestamp.unix_ms(), self.objects.rows().datacenter().get());
            let mut name = format!("undo-{}-{datacenter}", compact_time(time));
            if name.len() > room {
                name = format!("u{}", hex::encode(target.id.0));
                name.truncate(room);
            }
            let snapshot = self.history.create_snapshot(bucket, &name, None).await.map_err(|error| match error {
                ObjectError::Refused { .. } | ObjectError::InvalidArgument { .. } => ObjectError::Refused {
                    code: RefusalCode::OperationAborted,
                    message: format!("the present can't be saved ({error}); --no-snapshot restores without that"),
                },
                error => error,
            })?;
            made.push(snapshot.id);
            (present, undo) = (Some(Past::of(&snapshot)), snapshot.name());
        }
        let began = self.history.add_hold(bucket, HoldKind::Restore, present.as_ref()).await?;
        made.push(began.id);
        Ok((began, undo))
    }

    /// # Errors
    /// `InvalidArgument` unless this datacenter can restore the bucket now.
    fn check_restorable(&self, bucket: &BucketRow) -> Result<(), ObjectError> {
        require(bucket, Capability::History)?;
        let rows = self.objects.rows();
        let reason = match bucket.settings.home.filter(|home| *home != rows.datacenter()) {
            _ if !bucket.is_active() => "it was deleted meanwhile".to_owned(),
            Some(home) => format!("only its home {} can restore it; use an endpoint there", rows.name_of(home)),
            None => return Ok(()),
        };
        Err(ObjectError::InvalidArgument { argument: "bucket", reason })
    }

    async fn job(&self, bucket: BucketId) -> Result<Option<RestoreJob>, ObjectError> {
        self.objects.rows().query(PartitionId::CATALOG, query::LastRestore { bucket }).await
    }

    /// Stores the next revision of the job. Returns false if the job has changed since it was read.
    async fn save(&self, job: &mut RestoreJob) -> Result<bool, ObjectError> {
        job.progress.updated_ms = self.objects.now_unix_ms();
        let next = RestoreJob { revision: job.revision + 1, ..job.clone() };
        let step = Operation::Restore(Box::new(RestoreOperation::Job(Box::new(next))));
        match self.objects.rows().propose(PartitionId::CATALOG, step, Timestamp::ZERO).await.outcome? {
            Outcome::Restore(RestoreOutcome::JobStored) => {
                job.revision += 1;
                Ok(true)
            }
            Outcome::Refused(Refusal::PreconditionFailed) => Ok(false),
            outcome => Err(unexpected("the progress of a restore", &outcome)),
        }
    }

    fn shown(&self, job: RestoreJob) -> RestoreReport {
        report::report_of(job, self.objects.region().to_string(), self.objects.now_unix_ms())
    }
}

/// The locks that a restore puts on the objects that it writes. Those that they had do not come back.
fn locks_in_words(bucket: &BucketRow) -> Option<String> {
    let meridian_index::DefaultRetention { mode, days, years } =
        bucket.settings.object_lock.filter(|_| bucket.is_active())?.default?;
    let (mode, length) =
        (format!("{mode:?}").to_uppercase(), if years > 0 { format!("{years} years") } else { format!("{days} days") });
    Some(format!("Each restored object gets the bucket's default retention: {mode} for {length}."))
}

fn is_open_by_user(job: &RestoreJob) -> bool {
    !job.is_by_admin && job.phase != RestorePhase::Ended
}

fn raced() -> ObjectError {
    ObjectError::unavailable("the bucket's restore has changed meanwhile; retry")
}
