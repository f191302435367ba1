//! The changes of one disk.
//!
//! Invariant: a generation is won in the descriptor before its fence is set. Only the request that has won it opens it
//! for a host, so nothing revives an attachment after a rebuild.

use std::time::Duration;

use futures::future::BoxFuture;
use meridian_admin_api::{AttachVdisk, Attachment, DetachVdisk, RestoreState, RestoreVdisk, Vdisk};
use meridian_boxed::boxed;
use meridian_history::Restores;
use meridian_object::{Buckets, ObjectError, RefusalCode, VdiskBucket, VdiskWriter};
use meridian_types::{CausalToken, DatacenterId, Timestamp};
use tokio::time::Instant;

use super::restore_points::{target_name, undo_name};
use super::{Reading, Vdisks, origin_of};
use crate::descriptor::{State, conflict, invalid};

/// How often a change is decided again, because another one was faster.
const ATTEMPTS_MAX: usize = 16;
/// How long one request waits for a restore, and how often it looks.
const RESTORE_WAIT: Duration = Duration::from_secs(2);
const RESTORE_PAUSE: Duration = Duration::from_millis(100);

impl Vdisks {
    /// Begins a generation, and ends all earlier ones.
    #[boxed]
    pub async fn attach(&self, disk: &VdiskBucket, request: &AttachVdisk) -> Result<Attachment, ObjectError> {
        let won = until_decided(|| self.win_generation(disk, request)).await?.descriptor;
        let mut token = CausalToken::default();
        token.note(match self.disks.fence(&disk.row, won.generation, VdiskWriter::Host).await {
            Err(ObjectError::Refused { code: RefusalCode::GenerationEnded, .. }) => {
                return Err(conflict("another request has attached or detached the disk at the same time"));
            }
            fenced => fenced?,
        });
        Ok(Attachment { disk: self.shown(disk, won).await?, token: token.to_text() })
    }

    #[boxed]
    async fn win_generation(&self, disk: &VdiskBucket, request: &AttachVdisk) -> Result<Reading, ObjectError> {
        let read = self.read_own(disk).await?;
        self.check_intact(disk).await?;
        check_generation(disk, &read, request.if_generation)?;
        let next = read.descriptor.attached(request, self.disks.next_generation(read.descriptor.generation).await?)?;
        self.write(disk, read, next, Timestamp::ZERO).await
    }

    /// When this returns, the named attachment can't write, even if an interrupted request had replaced it.
    #[boxed]
    pub async fn detach(&self, disk: &VdiskBucket, request: &DetachVdisk) -> Result<Vdisk, ObjectError> {
        until_decided(|| {
            Box::pin(async {
                let read = self.read_own(disk).await?;
                let next = read.descriptor.detached(request);
                let now = self.write(disk, read, next, Timestamp::ZERO).await?.descriptor;
                match self.disks.fence(&disk.row, now.ended_generation(), VdiskWriter::Nobody).await {
                    Ok(_) | Err(ObjectError::Refused { code: RefusalCode::GenerationEnded, .. }) => {
                        self.shown(disk, now).await
                    }
                    Err(error) => Err(error),
                }
            })
        })
        .await
    }

    /// Grows a disk to `size` bytes.
    ///
    /// # Errors
    /// `InvalidArgument` for a smaller size; `QuotaExceeded` for a thick disk.
    #[boxed]
    pub async fn resize(&self, disk: &VdiskBucket, size: u64) -> Result<Vdisk, ObjectError> {
        until_decided(|| {
            Box::pin(async {
                let read = self.read_own(disk).await?;
                let next = read.descriptor.resized(size)?;
                if origin_of(disk)?.settings.thick {
                    self.disks.reserve(&disk.row, size).await?;
                }
                self.shown(disk, self.write(disk, read, next, Timestamp::ZERO).await?.descriptor).await
            })
        })
        .await
    }

    /// Returns a detached disk to a snapshot or a time, and keeps its size. Repeat it while the state is `Restoring`.
    #[boxed]
    pub async fn restore(&self, disk: &VdiskBucket, request: &RestoreVdisk) -> Result<Vdisk, ObjectError> {
        let name = target_name(request);
        let read = until_decided(|| self.begin_restore(disk, request, &name)).await?;
        let undo = undo_name(read.descriptor.generation);
        match self.continue_restore(disk, read, &name).await {
            Ok(())
            | Err(
                ObjectError::PreconditionFailed(_) | ObjectError::Refused { code: RefusalCode::GenerationEnded, .. },
            ) => {
                let undo = self.history.holds_of(disk.row.id).await?.snapshot(&undo).and_then(|hold| hold.name());
                Ok(Vdisk { undo, ..self.show(disk).await? })
            }
            Err(error) => Err(error),
        }
    }

    /// `name` is that of the snapshot to which it goes.
    #[boxed]
    async fn begin_restore(
        &self,
        disk: &VdiskBucket,
        request: &RestoreVdisk,
        name: &str,
    ) -> Result<Reading, ObjectError> {
        let (read, mut is_stuck) = (self.read_own(disk).await?, false);
        if let State::Restoring { snapshot, hold } = &read.descriptor.state {
            let holds = self.history.holds_of(disk.row.id).await?;
            if snapshot == name && holds.snapshot(name).is_none_or(|named| named.id == *hold) {
                return Ok(read);
            }
            let job = Restores::new(&self.objects).report(disk.row.id).await?;
            is_stuck = holds.live(*hold).is_none() || job.is_some_and(|job| job.state == RestoreState::Failed);
            is_stuck |= self.disks.rescue(&disk.row).await?.is_some();
        }
        check_generation(disk, &read, request.if_generation)?;
        let generation = self.disks.next_generation(read.descriptor.generation).await?;
        // This refuses a disk that is in use, before any snapshot is taken.
        let next = read.descriptor.restoring(State::Detached, generation, is_stuck)?;
        let points = self.restore_points(disk, &read.descriptor, request, generation).await?;
        let state = State::Restoring { snapshot: name.to_owned(), hold: points.target.id };
        self.write(disk, read, next.with(state), points.undo_time).await
    }

    #[boxed]
    async fn continue_restore(&self, disk: &VdiskBucket, read: Reading, snapshot: &str) -> Result<(), ObjectError> {
        let (row, generation, began) = (&disk.row, read.descriptor.generation, Instant::now());
        let mut is_done = match self.disks.fence(row, generation, VdiskWriter::Node).await {
            // Only the end of the restore closes this generation. After a greater one, the write below fails.
            Err(ObjectError::Refused { code: RefusalCode::GenerationEnded, .. }) => true,
            fenced => fenced.map(|_| false)?,
        };
        while !is_done {
            let report = self.disks.restore(row, generation, snapshot).await?;
            match report.state {
                RestoreState::Done => is_done = true,
                RestoreState::Failed => {
                    let reason = report.failures.into_iter().next().map(|it| it.reason).or(report.problem);
                    return Err(conflict(format!(
                        "the restore has failed ({}): repeat it, or restore another snapshot",
                        reason.unwrap_or_default()
                    )));
                }
                _ if began.elapsed() >= RESTORE_WAIT => return Ok(()),
                _ => tokio::time::sleep(RESTORE_PAUSE).await,
            }
        }
        let (end, next) =
            (self.disks.fence(row, generation, VdiskWriter::Nobody).await?, read.descriptor.with(State::Detached));
        self.write(disk, read, next, end.timestamp).await.map(drop)
    }

    /// Gives a detached disk to another datacenter, which can use it once all its writes have arrived.
    ///
    /// # Errors
    /// `InvalidArgument` unless the datacenter is a member that the class of the disk allows.
    #[boxed]
    pub async fn move_to(&self, disk: &VdiskBucket, datacenter: &str) -> Result<Vdisk, ObjectError> {
        let target = self.member_named(datacenter).await?;
        self.check_stored_in(disk, target).await?;
        until_decided(|| {
            Box::pin(async {
                if self.read(disk).await?.descriptor.owner != target {
                    let read = self.read_own(disk).await?;
                    self.check_intact(disk).await?;
                    read.descriptor.check_detached()?;
                    let end = self.disks.fence(&disk.row, read.descriptor.generation, VdiskWriter::Nobody).await?;
                    let next = read.descriptor.moved(target, end.timestamp)?;
                    self.write(disk, read, next, end.timestamp).await?;
                }
                self.show(disk).await
            })
        })
        .await
    }

    /// Deletes a limited number of objects. Returns true when the disk is gone. Its snapshots and clones stay.
    #[boxed]
    pub async fn delete(&self, disk: &VdiskBucket) -> Result<bool, ObjectError> {
        if !disk.row.is_active() {
            return Ok(true);
        }
        let deleted = until_decided(|| {
            Box::pin(async {
                let mut read = self.read(disk).await?;
                self.check_membership_known(read.descriptor.owner).await?;
                if self.is_member(read.descriptor.owner) {
                    read = self.read_own(disk).await?;
                }
                let generation = self.disks.next_generation(read.descriptor.generation).await?;
                let next = read.descriptor.deleting(self.objects.datacenter(), generation)?;
                let generation = self.write(disk, read, next, Timestamp::ZERO).await?.descriptor.generation;
                self.disks.fence(&disk.row, generation, VdiskWriter::Node).await?;
                self.disks.purge(&disk.row, generation).await
            })
        });
        match deleted.await {
            Err(ObjectError::NoSuchBucket(_)) => Ok(true),
            deleted => deleted,
        }
    }

    /// Refuses a disk whose present objects may be no prefix of its writes.
    pub(super) async fn check_intact(&self, disk: &VdiskBucket) -> Result<(), ObjectError> {
        let Some(rescue) = self.disks.rescue(&disk.row).await? else { return Ok(()) };
        Err(conflict(format!(
            "the last writes of {} may have been lost with a datacenter or in a recovery: detach it, and restore or \
             clone its snapshot {}",
            disk.name,
            rescue.name().unwrap_or_default()
        )))
    }

    pub(super) async fn check_stored_in(&self, disk: &VdiskBucket, place: DatacenterId) -> Result<(), ObjectError> {
        let Some(class) = Buckets::default_class(&disk.row) else { return Ok(()) };
        if self.buckets.classes().await?.named(class).is_some_and(|row| row.settings.allows(place)) {
            return Ok(());
        }
        let name = self.objects.rows().name_of(place);
        let advice = format!("add it with `meridian class set {class} --datacenters ...`");
        Err(invalid("datacenter", format!("the class of the disk is not stored in {name}: {advice}")))
    }
}

/// Refuses a request that was sent before the present generation began. A clone shows its inherited one as zero.
fn check_generation(disk: &VdiskBucket, read: &Reading, seen: Option<u64>) -> Result<(), ObjectError> {
    let inherited = origin_of(disk)?.first.generation;
    if seen.is_some_and(|seen| seen.max(inherited) < read.descriptor.generation) {
        return Err(ObjectError::Busy("the disk has a later generation than this request names"));
    }
    Ok(())
}

pub(super) async fn until_decided<'a, T>(
    attempt: impl Fn() -> BoxFuture<'a, Result<T, ObjectError>>,
) -> Result<T, ObjectError> {
    for _ in 0..ATTEMPTS_MAX {
        match attempt().await {
            Err(
                ObjectError::PreconditionFailed(_) | ObjectError::Refused { code: RefusalCode::GenerationEnded, .. },
            ) => {}
            decided => return decided,
        }
    }
    Err(ObjectError::Busy("too many concurrent changes of this disk"))
}
