//! Restores a volume's data file that was deleted from outside Meridian.
//!
//! If this process still has the deleted file open, it copies the bytes to a new file. Otherwise the process closes the
//! volume on this node. The volume then counts as a missing copy, and is recreated from other nodes.
//!
//! Invariants: only mirrors and sealed volumes (which are closed for appends) are changed; the new file is durable
//! before it is used.

use std::io::IoSlice;
use std::sync::Arc;

use meridian_env::{DiskError, DiskFile, FileSystem};
use meridian_types::VolumeId;

use crate::disks::blocking;
use crate::format::state::Phase;
use crate::volume::Volume;
use crate::{ReplicaRole, VolumeError, VolumeSet};

/// Bytes that are copied at once.
const PART_SIZE: usize = 4 << 20;

impl VolumeSet {
    /// Restores the data file of a volume for which `check` has returned `FileMissing`. Returns false if the bytes are
    /// lost. In that case this node no longer has the volume, and may copy it again from another node.
    ///
    /// # Errors
    /// `Unsealed`: the volume has to be sealed first; `DiskFull`, `FileSystem`.
    pub async fn rewrite_file(self: &Arc<Self>, volume: VolumeId) -> Result<bool, VolumeError> {
        let (set, volume) = (Arc::clone(self), self.opened(volume)?);
        blocking(move || {
            let is_sealed = matches!(volume.tail.lock().phase, Phase::Sealed { .. });
            if !is_sealed && volume.role != ReplicaRole::Mirror {
                if volume.role == ReplicaRole::Secondary && volume.tail.lock().failed.is_none() {
                    // Fail the replica, so that the primary's next append fails and the volume gets sealed.
                    volume.fail(&"its data file was deleted");
                }
                return Err(VolumeError::Unsealed(volume.id()));
            }
            volume.check_room(volume.space().occupied_bytes)?;
            volume.stop();
            drop(volume.journal.lock()); // waits until a running append to the mirror has finished
            match copy_data(&volume) {
                Ok(()) => {
                    tracing::warn!(volume = %volume.id(), "the deleted file of a volume was written again");
                    set.reopen(&volume.disk, volume.id())?;
                    Ok(true)
                }
                // The volume is packed: its remaining blobs were moved to another file to save space. Reopening the
                // volume recreates the data file.
                Err(error) if error.is_not_found() && volume.data.packed_through() > 0 => {
                    set.reopen(&volume.disk, volume.id())?;
                    Ok(true)
                }
                Err(error) if error.is_not_found() => {
                    tracing::error!(
                        volume = %volume.id(),
                        "the file of a volume was deleted: it has to be copied again"
                    );
                    set.close(volume.id());
                    Ok(false)
                }
                Err(error) => {
                    volume.tail.lock().stopping = false;
                    Err(error.into())
                }
            }
        })
        .await
    }
}

/// Writes the committed bytes to a new file with the name of the old one.
fn copy_data(volume: &Volume) -> Result<(), DiskError> {
    let (disk, path, committed) = (&volume.disk, &volume.files.data, volume.committed());
    // This call fails early if the deleted file is no longer open.
    volume.data.length()?;
    let draft = path.with_extension("data-new");
    disk.remove(&draft)?;
    let file = disk.create(&draft)?;
    let mut offset = 0;
    while offset < committed {
        let mut bytes = Vec::new();
        let size = PART_SIZE.min((committed - offset) as usize);
        if volume.data.append_at(&mut bytes, size, offset)? == 0 {
            break; // verification will report the missing bytes
        }
        if bytes.iter().any(|byte| *byte != 0) {
            // Parts with only zeros are not written, so that they stay holes.
            file.write_at(&[IoSlice::new(&bytes)], offset)?;
        }
        offset += bytes.len() as u64;
    }
    file.truncate(committed)?;
    file.sync_data()?;
    drop(file);
    disk.rename(&draft, path)?;
    disk.sync_directory(path.parent().unwrap_or(std::path::Path::new(".")))
}
