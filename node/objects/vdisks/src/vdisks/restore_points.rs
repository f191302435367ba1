//! The two snapshots between which a restore goes: its target, and the present, which it keeps for an undo.
//!
//! Invariant: both exist before the descriptor announces the restore. That write fails if the disk was attached since
//! it was read, so the undo has every write that the restore replaces (`commands-ask-first`).

use meridian_admin_api::RestoreVdisk;
use meridian_boxed::boxed;
use meridian_history::{compact_time, parse_time};
use meridian_object::{HoldRow, ObjectError, RefusalCode, VdiskBucket, VdiskWriter};
use meridian_types::Timestamp;

use super::Vdisks;
use crate::descriptor::{Descriptor, State, conflict};

pub(super) struct RestorePoints {
    pub target: HoldRow,
    /// The restore must be stamped above this time, or the undo would show it.
    pub undo_time: Timestamp,
}

/// The name of the snapshot to which a restore goes. A time gets one, because it may leave the window meanwhile.
pub(super) fn target_name(request: &RestoreVdisk) -> String {
    parse_time(&request.snapshot).map_or_else(|| request.snapshot.clone(), |ms| format!("at-{}", compact_time(ms)))
}

/// A generation is a stamp, so the name has the time of the restore, and any node can derive it from the descriptor.
pub(super) fn undo_name(generation: u64) -> String {
    format!("undo-{}-{}", compact_time(Timestamp::from_raw(generation).unix_ms()), generation as u16)
}

impl Vdisks {
    /// For the restore that will have `generation`. After a refusal, no new snapshot remains.
    #[boxed]
    pub(super) async fn restore_points(
        &self,
        disk: &VdiskBucket,
        now: &Descriptor,
        request: &RestoreVdisk,
        generation: u64,
    ) -> Result<RestorePoints, ObjectError> {
        let name = target_name(request);
        let time = parse_time(&request.snapshot);
        let is_new = time.is_some() && self.history.holds_of(disk.row.id).await?.snapshot(&name).is_none();
        let target = match is_new {
            true => {
                let (_, past) = self.read_time(disk, &request.snapshot).await?;
                self.history.keep_as_snapshot(&disk.row, &name, &past).await?
            }
            false => self.snapshot_named(disk, &name).await?,
        };
        if time.is_some_and(|unix_ms| unix_ms != target.moment.time.unix_ms()) {
            return Err(conflict(format!("the snapshot {name} shows another time: delete it, or name it itself")));
        }
        self.read_whole(disk, &target).await?;
        if request.no_snapshot {
            return Ok(RestorePoints { target, undo_time: Timestamp::ZERO });
        }
        match self.keep_present(disk, now, generation).await {
            Err(refusal @ (ObjectError::Refused { .. } | ObjectError::InvalidArgument { .. })) => {
                if self.read(disk).await?.descriptor != *now {
                    // Another request was faster, and may need the target.
                    return Err(ObjectError::generation_ended(&disk.name));
                }
                if is_new {
                    self.history.remove_hold(target.bucket, target.id).await?;
                }
                Err(conflict(format!("the present can't be saved ({refusal}); --no-snapshot restores without that")))
            }
            kept => Ok(RestorePoints { target, undo_time: kept? }),
        }
    }

    /// Returns the time of the snapshot. After a failed restore or lost writes, the present is no disk, and gets none.
    async fn keep_present(
        &self,
        disk: &VdiskBucket,
        now: &Descriptor,
        generation: u64,
    ) -> Result<Timestamp, ObjectError> {
        if now.state != State::Detached || self.disks.rescue(&disk.row).await?.is_some() {
            return Ok(Timestamp::ZERO);
        }
        // After an interrupted detach, the host can still write.
        match self.disks.fence(&disk.row, now.generation, VdiskWriter::Nobody).await {
            Ok(_) | Err(ObjectError::Refused { code: RefusalCode::GenerationEnded, .. }) => {}
            Err(error) => return Err(error),
        }
        let name = undo_name(generation);
        // Another attempt has chosen the same generation only if nothing was written since.
        if self.history.holds_of(disk.row.id).await?.snapshot(&name).is_none() {
            self.create_snapshot(disk, &name).await?;
        }
        Ok(self.snapshot_named(disk, &name).await?.moment.time)
    }
}
