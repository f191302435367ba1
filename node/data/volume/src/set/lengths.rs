//! Notices a data disk that has returned to an earlier state. The data directory keeps the lengths of the open volumes.
//!
//! Invariant: a file that is shorter than its recorded length takes no append, and never passes for the whole replica
//! (files-are-checked).

use std::sync::Arc;

use meridian_env::DiskError;
use meridian_types::{Timestamp, VolumeId};

use crate::disks::DataDisk;
use crate::format::state::Phase;
use crate::{ReplicaRole, VolumeSet};

impl VolumeSet {
    /// Records how long the open volumes are. Call it regularly. It blocks, but never waits for a data disk.
    ///
    /// # Errors
    /// The list of disks can't be written.
    pub fn note_lengths(&self) -> Result<(), DiskError> {
        if self.data_disks().probed_disks().is_empty() {
            return Ok(());
        }
        self.data_disks().change_table(|table| {
            for volume in self.all_opened().iter().filter(|volume| volume.role != ReplicaRole::Mirror) {
                let (tail, lengths) = (volume.tail.lock(), &mut table.list.lengths);
                match tail.phase {
                    Phase::Open => _ = lengths.insert(volume.id(), tail.committed.max(tail.acknowledged)),
                    Phase::Fenced => {}
                    _ => _ = lengths.remove(&volume.id()),
                }
            }
        })
    }

    pub(super) fn forget_length(&self, volume: VolumeId) -> Result<(), DiskError> {
        self.data_disks().change_table(|table| _ = table.list.lengths.remove(&volume))
    }

    /// The recorded length of a volume whose file is on none of the disks, although all of them work.
    pub(super) fn missing_length(&self, volume: VolumeId) -> Option<u64> {
        let is_missing = !self.data_disks().has_failed_disk()
            && !self.data_disks().is_unopened(volume)
            && self.role(volume).is_none();
        self.data_disks().table().list.lengths.get(&volume).copied().filter(|_| is_missing)
    }

    /// Stops the volumes of a disk that has just been loaded, if they are too short.
    pub(super) fn check_lengths(&self, disk: &Arc<DataDisk>) {
        for (id, &length) in &self.data_disks().table().list.lengths {
            let Some(volume) = self.opened(*id).ok().filter(|it| it.disk.current().id == disk.id) else { continue };
            let mut tail = volume.tail.lock();
            if tail.durable < length && matches!(tail.phase, Phase::Open | Phase::Fenced) {
                let reason =
                    format!("its disk went back in time: the file has {} bytes, and had {length}", tail.durable);
                tracing::error!(volume = %id, reason, "a volume takes no more appends");
                (tail.acknowledged, tail.closed, tail.close_wanted) = (length, Timestamp::ZERO, Timestamp::ZERO);
                if tail.phase == Phase::Open && tail.failed.is_none() {
                    (tail.failed, tail.failure_ends_with_epoch) = (Some(reason), true);
                }
            }
        }
    }
}
