//! What the background work on the volumes of a node needs: their summaries, the sorting of indexes, and packing.

use meridian_types::VolumeId;
use parking_lot::MutexGuard;

use crate::disks::blocking;
use crate::volume::overview::Summary;
use crate::{Packing, VolumeError, VolumeSet};

impl VolumeSet {
    /// The summaries of all volumes, by id. Other callers block until the returned guard is dropped.
    pub(crate) fn summaries(&self) -> MutexGuard<'_, Vec<Summary>> {
        self.changes.summaries(|id| self.opened(id).ok())
    }

    /// Returns the volumes whose indexes take more memory than they should. Call this function periodically, and pass
    /// each returned volume to `sort_index`, which moves the volume's index to the disk.
    pub fn unsorted_indexes(&self) -> Vec<VolumeId> {
        self.all_opened().iter().filter(|volume| volume.wants_sorting()).map(|volume| volume.id()).collect()
    }

    /// Moves the index of a sealed volume or a mirror to the disk. Reads and deletes continue meanwhile.
    ///
    /// # Errors
    /// `NoSuchVolume`, `Unsealed`; `DiskFull`, `Disk`: the index stays as it is.
    pub async fn sort_index(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let volume = self.opened(volume)?;
        blocking(move || volume.sort_index()).await
    }

    /// Bytes of memory that the indexes of all volumes take.
    pub fn index_memory(&self) -> u64 {
        self.all_opened().iter().map(|volume| volume.index.read().memory() + volume.data.memory()).sum()
    }

    /// Whether the volume should be packed: packing would free much more space than punching holes did.
    pub fn wants_packing(&self, volume: VolumeId) -> bool {
        self.opened(volume).is_ok_and(|volume| volume.wants_packing())
    }

    /// Begins to pack a sealed volume or a mirror. The caller must not start a second packing before the first has
    /// ended.
    ///
    /// # Errors
    /// `NoSuchVolume`, `Unsealed`, `DiskFull`, `Disk`.
    pub async fn pack(&self, volume: VolumeId) -> Result<Packing, VolumeError> {
        let volume = self.opened(volume)?;
        blocking(move || Packing::begin(volume)).await
    }
}
