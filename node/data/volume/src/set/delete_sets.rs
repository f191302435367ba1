//! Deletes needles (the blobs in a volume) in batches, and reports the number of deletes in each volume. Other nodes
//! that hold a copy of the volume use that number to see whether there are new deletes to fetch.
//!
//! Invariants: a batch is durable with one sync; needles that are already deleted are skipped, so that a batch may be
//! repeated.

use meridian_types::{FileGeneration, NeedleKey, Planted, VolumeId};

use crate::disks::blocking;
use crate::volume::overview::Summary;
use crate::{ReplicaRole, VolumeError, VolumeSet};

/// The number of deletes in a volume's journal. It only grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeleteCount {
    pub volume: VolumeId,
    pub generation: FileGeneration,
    pub mirror: bool,
    pub count: u64,
}

impl VolumeSet {
    /// Deletes the needles with these keys; durable on return. `end_offset` is the greatest end offset of these
    /// needles. A replica whose committed length is still below `end_offset` would not find all of the needles, so it
    /// refuses the call.
    ///
    /// # Errors
    /// `NoSuchVolume`; `Gap` when the replica is behind; `DiskFull`, `Failed` when the journal cannot be written.
    pub async fn delete_keys(
        &self,
        volume: VolumeId,
        keys: Vec<NeedleKey>,
        end_offset: u64,
    ) -> Result<(), VolumeError> {
        let volume = self.opened(volume)?;
        blocking(move || {
            // Only committed needles are deleted. If a secondary has missed the notice of that commit, no other notice
            // comes until the next append.
            if volume.committed() < end_offset && !Planted::MissedCommitBlocksDeletes.is_enabled() {
                volume.learn_commit(end_offset)?;
            }
            let committed = volume.committed();
            if committed < end_offset {
                return Err(VolumeError::Gap { volume: volume.id(), offset: end_offset, committed });
            }
            let mut found = Vec::with_capacity(keys.len());
            for key in keys {
                found.extend(volume.locate(key)?.map(|location| (key, location.offset())));
            }
            if found.is_empty() { Ok(()) } else { volume.delete(found) }
        })
        .await
    }

    /// The number of entries in a volume's delete journal; 0 if the volume is not here. A needle may have several.
    pub fn delete_count(&self, volume: VolumeId) -> u64 {
        self.opened(volume).map_or(0, |volume| volume.deletes.written_count())
    }

    /// Returns the number of deletes for each volume on this node that has any. Deletes that are still being written
    /// are not counted.
    pub fn delete_counts(&self) -> Vec<DeleteCount> {
        let count = |it: &Summary| DeleteCount {
            volume: it.volume,
            generation: it.generation,
            mirror: it.role == ReplicaRole::Mirror,
            count: it.deletes,
        };
        self.summaries().iter().filter(|it| it.deletes > 0).map(count).collect()
    }
}
