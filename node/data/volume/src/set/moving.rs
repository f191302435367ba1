//! Chooses the disk of a new file, and moves or copies volumes between the disks of a node. `meridian_topology`
//! decides, and `volume_disk` copies the files.
//!
//! Invariants: a volume has one move at a time. While it moves, no other file of it is created on the target disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_topology::{
    DiskStep, PlannedDisk, PlannedFile, append_disks, choose_disk, plan_disk_move, plan_twin_step,
};
use meridian_types::{ClassId, DiskId, ReplicaCode, VolumeId};

use super::data_disks::{DataDisks, refused};
use crate::disks::volume_disk::STEP_BYTES;
use crate::disks::{DataDisk, blocking};
use crate::format::state::Phase;
use crate::volume::{Files, Volume, has_room, open};
use crate::{DISK_RESERVE_BYTES, ReplicaRole, SegmentStatus, VolumeError, VolumeHeader, VolumeSet};

/// A mirror is never sealed. It counts as growing while it is shorter than this.
const NEW_MIRROR_BYTES: u64 = 1 << 20;
/// The free space of a disk that does not know it.
const UNKNOWN_FREE_BYTES: u64 = 1 << 50;

/// Moves a volume to another disk or gives it a twin there, step by step. If it is dropped before the last step, the
/// volume stays where it is.
pub struct DiskMove {
    set: Arc<VolumeSet>,
    volume: Arc<Volume>,
    from: Arc<DataDisk>,
    to: Arc<DataDisk>,
    keeps_source: bool,
    has_caught_up: bool,
}

impl DataDisks<'_> {
    /// Sets the type of disks of each storage class. Returns how many volumes are only on disks of another type.
    pub fn set_disk_types(&self, disk_types: BTreeMap<Option<ClassId>, String>) -> usize {
        let (table, volumes) = (self.table(), if disk_types.is_empty() { Vec::new() } else { self.set.all_opened() });
        *self.set.disk_types.lock() = disk_types;
        let is_misplaced = |volume: &&Arc<Volume>| {
            let Some(wanted) = self.disk_type(volume.code).filter(|_| !volume.disk.is_stub) else { return false };
            let has_type = |disk: &Arc<DataDisk>| table.get(disk.id).is_ok_and(|(it, _)| it.disk_type == wanted);
            !volume.disk.disks().iter().any(has_type)
        };
        volumes.iter().filter(is_misplaced).count()
    }

    pub(super) fn disk_type(&self, code: ReplicaCode) -> Option<String> {
        self.set.disk_types.lock().get(&code.class()).cloned()
    }

    pub(super) fn planned_disks(
        &self,
        may_move: impl Fn(VolumeId) -> bool,
        free_bytes: impl Fn(&DataDisk) -> Option<u64>,
    ) -> Vec<PlannedDisk> {
        let table = self.table();
        let disks = table.working().map(|(record, disk)| {
            let free_bytes = free_bytes(disk).unwrap_or(UNKNOWN_FREE_BYTES);
            PlannedDisk {
                id: record.id,
                disk_type: record.disk_type.clone(),
                is_draining: record.drain.is_some(),
                free_bytes: free_bytes.saturating_sub(DISK_RESERVE_BYTES),
                files: Vec::new(),
            }
        });
        let mut disks: Vec<PlannedDisk> = disks.collect();
        for volume in if disks.len() > 1 { self.set.all_opened() } else { Vec::new() } {
            let is_growing = match volume.role {
                ReplicaRole::Mirror => volume.committed() < NEW_MIRROR_BYTES,
                _ => !matches!(volume.tail.lock().phase, Phase::Sealed { .. }),
            };
            let copies = volume.disk.disks();
            for disk in disks.iter_mut().filter(|disk| copies.iter().any(|copy| copy.id == disk.id)) {
                let twin = copies.iter().map(|copy| copy.id).find(|id| *id != disk.id);
                disk.files.push(PlannedFile {
                    volume: volume.id(),
                    occupied_bytes: volume.space().occupied_bytes,
                    is_growing,
                    is_mirror: volume.role == ReplicaRole::Mirror,
                    may_move: may_move(volume.id()),
                    disk_type: self.disk_type(volume.code),
                    twin,
                });
            }
        }
        for SegmentStatus { name, disk, occupied_bytes, .. } in self.set.segment_files().segments() {
            let (volume, is_growing, may_move, disk_type) = (name.volume, false, false, None);
            if let Some(disk) = disks.iter_mut().find(|it| it.id == disk) {
                disk.files.push(PlannedFile {
                    volume,
                    occupied_bytes,
                    is_growing,
                    is_mirror: false,
                    may_move,
                    disk_type,
                    twin: None,
                });
            }
        }
        disks
    }

    /// The disk for a new file of `volume`. Its identity has just been read (no-identity-no-writes).
    pub(super) fn disk_for(
        &self,
        VolumeHeader { volume, code, .. }: VolumeHeader,
    ) -> Result<Arc<DataDisk>, VolumeError> {
        let mut disks = self.planned_disks(|_| false, DataDisk::free_bytes);
        disks.retain(|disk| self.set.moving.lock().get(&volume) != Some(&disk.id));
        let (table, all) = (self.table(), disks.clone());
        disks.retain(|disk| table.get(disk.id).is_ok_and(|(_, disk)| !disk.is_late()));
        if disks.iter().all(|disk| disk.is_draining) {
            disks = all;
        }
        let mut wanted = self.set.wanted_disk.lock().take_if(|(wanted, _)| *wanted == volume).map(|(_, disk)| disk);
        wanted = wanted.filter(|id| disks.iter().any(|disk| disk.id == *id));
        while let Some(id) = wanted.take().or_else(|| choose_disk(&disks, self.disk_type(code).as_deref())) {
            if self.probe_disk(id).is_ok() {
                return Ok(Arc::clone(self.table().get(id)?.1));
            }
            disks.retain(|disk| disk.id != id);
        }
        Err(refused("no disk of this node works; see `meridian disk list`"))
    }

    /// The disks that suit the appends of a code as well as the one that a new file would get.
    pub fn append_disks(&self, code: ReplicaCode) -> Vec<DiskId> {
        append_disks(&self.quick_disks(), self.disk_type(code).as_deref())
    }

    /// The working disks that do not seem to hang.
    pub(super) fn quick_disks(&self) -> Vec<PlannedDisk> {
        let mut disks = self.planned_disks(|_| false, DataDisk::free_bytes);
        let table = self.table();
        disks.retain(|disk| table.get(disk.id).is_ok_and(|(_, disk)| !disk.is_late()));
        disks
    }

    /// Puts the file of `volume` on this disk, if it is the next one that is asked for, and the disk works.
    pub fn want_disk(&self, volume: VolumeId, disk: DiskId) {
        *self.set.wanted_disk.lock() = Some((volume, disk));
    }

    /// What should change next: twins come first, and then moves. Reads the free space of the disks. While a segment is
    /// written, no volume moves for balance, because two moves that each even out the disks would together reverse
    /// them.
    pub fn next_step(&self, may_move: impl Fn(VolumeId) -> bool) -> Option<DiskStep> {
        // An earlier step that hangs on a failed disk may still hold its volume.
        let is_held =
            |volume: VolumeId| self.set.creating.is_locked(volume) || self.set.moving.lock().contains_key(&volume);
        let may_move = |volume: VolumeId| may_move(volume) && !is_held(volume);
        let writes_segment = self.table().working().any(|(_, disk)| !disk.drafts.lock().is_empty());
        let mut disks = self.planned_disks(may_move, DataDisk::free_bytes);
        let places = self.set.twins().places();
        let mut copies = self.set.twins().planned_copies();
        let is_filling = |volume| self.set.opened(volume).is_ok_and(|it| it.tail.lock().phase == Phase::Filling);
        copies.retain(|it| may_move(it.volume) && !is_filling(it.volume));
        let staying = disks.iter_mut().filter(|disk| writes_segment && !disk.is_draining);
        staying.flat_map(|disk| &mut disk.files).for_each(|file| file.may_move = false);
        plan_twin_step(&disks, &places, &copies).or_else(|| plan_disk_move(&disks, &places))
    }

    /// Begins to copy a volume to another disk. The new files replace those on `replaced`, or else become a twin. The
    /// volume stays in use, but the space of its deleted needles is not freed meanwhile.
    ///
    /// # Errors
    /// `NoSuchVolume`; `DiskRefused` if it is moving already, or the disk has needles that this one may need;
    /// `Disk`.
    pub async fn copy_to(
        &self,
        volume: VolumeId,
        to: DiskId,
        replaced: Option<DiskId>,
    ) -> Result<DiskMove, VolumeError> {
        let set = self.set.shared();
        blocking(move || {
            let _creating = set.creating.lock(volume);
            let volume = set.opened(volume)?;
            // The replaced copy is the source, so that damage in the other one does not end up in both.
            let mut sources = volume.disk.disks();
            sources.retain(|disk| replaced.is_none_or(|id| disk.id == id));
            let is_moving = set.moving.lock().contains_key(&volume.id());
            let is_free = !is_moving && !volume.disk.is_on(to) && !volume.disk.is_stub;
            let Some(from) = sources.pop().filter(|_| is_free && sources.is_empty()) else {
                return Err(refused("it is moving, or has moved"));
            };
            let to = set.data_disks().probed(to)?;
            to.remove_marked(&volume.disk.stem)?;
            let files = Files::of_stem(&to.directory, &volume.disk.stem);
            let keeps_source = replaced.is_none();
            let may_be_lost_twin = (keeps_source || volume.disk.has_twin()) && volume.is_sound();
            if !may_be_lost_twin && open::holds_needles(&*to.device, &files)? {
                return Err(refused(format!("{} is in the way", files.data.display())));
            }
            set.moving.lock().insert(volume.id(), to.id);
            let begun = DiskMove { set: Arc::clone(&set), volume, from, to, keeps_source, has_caught_up: false };
            begun.volume.disk.begin_move(&begun.from, &begun.to)?;
            Ok(begun)
        })
        .await
    }
}

impl DiskMove {
    /// Copies up to 4 MiB, and returns the number of bytes. Returns `None` when the volume is on the new disk.
    ///
    /// # Errors
    /// `DiskFull`, `Disk`: the volume is intact on one of the two disks.
    pub async fn step(mut self) -> Result<Option<(Self, u64)>, VolumeError> {
        blocking(move || {
            let files = &self.volume.disk;
            if !has_room(&*self.to.device, &self.to.directory, 0) {
                return Err(VolumeError::DiskFull(self.volume.id()));
            }
            if self.has_caught_up {
                let _creating = self.set.creating.lock(self.volume.id());
                self.set.opened(self.volume.id())?;
                if files.switch(&self.from, &self.to, self.keeps_source)? {
                    self.volume.bump();
                    if self.keeps_source {
                        self.set.twins().remove_lost_copies(&self.volume);
                    }
                    self.from.remove_marked(&files.stem)?;
                    return self.volume.measure().map(|()| None);
                }
            }
            let copied = files.step(&self.from, &self.to)?;
            self.has_caught_up = copied < STEP_BYTES;
            Ok(Some((self, copied)))
        })
        .await
    }
}

impl Drop for DiskMove {
    fn drop(&mut self) {
        self.volume.disk.end_move();
        if self.to.works() {
            let _ = self.to.remove_marked(&self.volume.disk.stem); // if this fails, the next start removes the files
        }
        self.set.moving.lock().remove(&self.volume.id());
    }
}
