//! An inherited replica or mirror while it is examined, and how it becomes a file of the node.
//!
//! Invariants: an installed replica is an unfinished copy until it is sealed like any other. Of two files of a volume
//! the longer one is used, and gets the deletes of the other (inherited-files-are-judged).

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_env::DiskFile;
use meridian_types::{Epoch, NeedleKey};

use super::check::VolumeCheck;
use super::inherited::{self, Inheritance, InheritedFile, TAKEN, VERIFIED_BYTES_IN_STEP, finish_move, folder_of};
use crate::disks::blocking;
use crate::disks::volume_disk::VolumeDisk;
use crate::format::journal::as_gap;
use crate::format::needle::NEEDLE_HEADER_SIZE;
use crate::format::state::{Phase, VolumeState};
use crate::volume::overview::Changes;
use crate::volume::{Files, Volume, open};
use crate::{DamagedRange, ReplicaRole, VolumeError, VolumeSet, VolumeStatus};

/// Where the key is in the header of a needle.
const KEY_IN_HEADER: std::ops::Range<usize> = 8..16;

/// An inherited file that is open, and that no client can reach.
pub struct InheritedVolume {
    set: Arc<VolumeSet>,
    file: InheritedFile,
    volume: Arc<Volume>,
}

/// A needle by which two files show that they have the same history.
pub struct Witness {
    pub offset: u64,
    key: NeedleKey,
    /// `None` if the needle is deleted here, so that its bytes may be gone.
    header: Option<Vec<u8>>,
}

impl Witness {
    /// Whether another file has this needle. `bytes` are its bytes from `offset` on.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        bytes.get(KEY_IN_HEADER) == Some(&self.key.0.to_le_bytes()[..])
            && self.header.as_ref().is_none_or(|header| bytes.starts_with(header))
    }
}

impl Inheritance<'_> {
    /// Opens a replica or a mirror, and recovers it as after a crash.
    ///
    /// # Errors
    /// `BadFile`, `Disk`.
    pub async fn open(&self, file: &InheritedFile) -> Result<InheritedVolume, VolumeError> {
        let set = self.set.shared();
        let file = file.clone();
        blocking(move || {
            let volume = set.inheritance().open_blocking(&file)?;
            Ok(InheritedVolume { set, file, volume: Arc::new(volume) })
        })
        .await
    }

    fn open_blocking(&self, file: &InheritedFile) -> Result<Volume, VolumeError> {
        let folder = folder_of(&*self.disk_of(file)?);
        let files = Files::of_stem(&folder.directory, &file.stem);
        open::open(&VolumeDisk::new(&folder, &file.stem), &files, &Arc::new(Changes::new()))
    }

    /// The inherited replicas with live needles whose replica code asks for no mirror. Unreadable ones are left out.
    ///
    /// # Errors
    /// `ShuttingDown`.
    pub async fn unmirrored_replicas(&self) -> Result<Vec<VolumeStatus>, VolumeError> {
        let set = self.set.shared();
        blocking(move || {
            let inheritance = set.inheritance();
            let status = |file: &InheritedFile| {
                let folder = folder_of(&*inheritance.disk_of(file).ok()?);
                let path = Files::of_stem(&folder.directory, &file.stem).state;
                let state = VolumeState::read(&*folder.device, &path).ok()?.ok()?;
                let is_wanted = state.role != ReplicaRole::Mirror && state.code.other_datacenters() == 0;
                let volume = is_wanted.then(|| inheritance.open_blocking(file))?.ok()?;
                Some(volume.status()).filter(|it| it.failed.is_none() && it.needles > 0)
            };
            Ok(inheritance.files().iter().filter_map(|(file, _)| status(file)).collect())
        })
        .await
    }
}

impl InheritedVolume {
    pub fn status(&self) -> VolumeStatus {
        self.volume.status()
    }

    /// Adds the deletes of another copy. Durable on return.
    ///
    /// # Errors
    /// As `VolumeSet::delete_all`.
    pub async fn delete_all(&self, deletes: Vec<(NeedleKey, u64)>) -> Result<(), VolumeError> {
        let volume = Arc::clone(&self.volume);
        blocking(move || volume.delete_all(deletes)).await
    }

    /// The last needle that begins before `end`, and is not among the `deletes` of another copy. Two histories of a
    /// volume differ in every needle after their last common one.
    ///
    /// # Errors
    /// `Disk`.
    pub async fn witness(&self, deletes: &[(NeedleKey, u64)], end: u64) -> Result<Option<Witness>, VolumeError> {
        let volume = Arc::clone(&self.volume);
        let deletes: BTreeSet<(NeedleKey, u64)> = deletes.iter().copied().collect();
        blocking(move || {
            let mut last = None;
            volume.visit_entries(&mut |entry| {
                let needle = (entry.0, entry.1.offset());
                if as_gap(&entry).is_none() && needle.1 < end && !deletes.contains(&needle) {
                    last = Some(needle);
                }
            })?;
            let Some((key, offset)) = last else { return Ok(None) };
            let mut header = vec![0; NEEDLE_HEADER_SIZE];
            volume.data.read_at(&mut header, offset)?;
            Ok(Some(Witness { offset, key, header: volume.is_live(key, offset).then_some(header) }))
        })
        .await
    }

    /// Reads all live needles from the device. `status` then lists the damaged ones.
    ///
    /// # Errors
    /// As `VolumeCheck::step`.
    pub async fn verify(&self) -> Result<(), VolumeError> {
        let volume = Arc::clone(&self.volume);
        let mut check = blocking(move || VolumeCheck::begin(volume, 0)).await?;
        loop {
            match check.step(VERIFIED_BYTES_IN_STEP).await? {
                (next, Some(_)) => check = next,
                (_, None) => return Ok(()),
            }
        }
    }

    /// Makes it this node's copy of a volume that is sealed in `epoch` at `length`, and cuts off what lies beyond that.
    /// Durable on return.
    ///
    /// # Errors
    /// As `install_mirror`.
    pub async fn install_replica(self, epoch: Epoch, length: u64) -> Result<(), VolumeError> {
        blocking(move || {
            let Self { set, file, volume } = self;
            let status = volume.status();
            record_damage(&volume, length)?;
            // The index journal of an unfinished copy must not reach beyond its bytes. That of a sealed file may.
            let phase = if status.committed > length { Phase::Sealed { length } } else { Phase::Filling };
            if phase == Phase::Filling && status.durable > length {
                volume.data.truncate(length)?;
                volume.data.sync_data()?;
            }
            let state = VolumeState {
                volume: file.volume,
                generation: status.header.generation,
                epoch,
                code: status.header.code,
                role: ReplicaRole::Secondary,
                phase,
                committed: status.durable.min(length),
            };
            state.write(&*volume.disk, &volume.files.state)?;
            drop(volume);
            let volume = Arc::new(set.inheritance().open_blocking(&file)?);
            Self { set, file, volume }.install()
        })
        .await
    }

    /// Makes it this node's mirror, unless the node has a longer one. Durable on return.
    ///
    /// # Errors
    /// `Failed`; `Exists` if the node has another generation; `Moving`; `Disk`. The file then stays inherited.
    pub async fn install_mirror(self) -> Result<(), VolumeError> {
        blocking(move || record_damage(&self.volume, u64::MAX).and_then(|()| self.install())).await
    }

    fn install(self) -> Result<(), VolumeError> {
        let Self { set, file, volume } = self;
        if volume.status().failed.is_some() {
            return Err(volume.refusal());
        }
        let _creating = set.creating.lock(file.volume);
        let disk = set.inheritance().disk_of(&file)?;
        if let Ok(known) = set.opened(file.volume) {
            let rank = |it: &Volume| (it.committed(), it.status().damaged.is_empty());
            if known.identity != volume.identity {
                return Err(VolumeError::Exists(file.volume));
            }
            if rank(&known) >= rank(&volume) {
                known.delete_all(volume.deletes.read()?)?;
                return Ok(inherited::discard(&disk, &file)?);
            }
            if known.disk.is_moving() {
                return Err(VolumeError::Moving(file.volume));
            }
            known.disk.set_closed(true);
            let passed = known.deletes.read().map_err(VolumeError::from).and_then(|it| volume.delete_all(it));
            passed.inspect_err(|_| known.disk.set_closed(false))?;
            set.close(file.volume);
            super::stubs::discard(&known)?;
        }
        drop(volume);
        disk.remove_files(&format!("{}.", file.stem))?;
        set.unopened.lock().retain(|(other, stem, _)| *other != disk.id || *stem != file.stem);
        let folder = folder_of(&disk);
        let mark = folder.directory.join(format!("{}{TAKEN}", file.stem));
        disk.change(|| {
            disk.device.rename(&Files::of_stem(&folder.directory, &file.stem).state, &mark)?;
            disk.device.sync_directory(&folder.directory)
        })?;
        finish_move(&disk, &file.stem)?;
        set.load_one(&VolumeDisk::new(&disk, &file.stem), true, false)
    }
}

/// Makes the damage before `end` known to whatever opens the file next, so that it is repaired.
fn record_damage(volume: &Volume, end: u64) -> Result<(), VolumeError> {
    let status = volume.status();
    let end = end.min(status.committed);
    let damaged: Vec<DamagedRange> = status.damaged.into_iter().filter(|range| range.offset < end).collect();
    let mut journal = volume.journal.lock();
    journal.blocks.append_damaged(&damaged)?;
    Ok(journal.blocks.sync()?)
}
