//! Gives the volumes of a `VolumeSet` their twins: second copies on another drive (docs/design/disks.md). A higher
//! layer says which volumes need one, `meridian_topology` chooses the disks, and `volume_disk` keeps the files equal.
//!
//! Invariant: a new file gets its twin before its first needle, if any other drive has room.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_topology::{
    APPEND_ROOM_BYTES, DiskPlace, DiskPlaces, PlannedCopies, TwinNeed, choose_disk, choose_twin_disk,
    count_on_one_drive,
};
use meridian_types::{DiskId, VolumeId};
use parking_lot::RwLock;

use super::data_disks::refused;
use crate::disks::volume_disk::VolumeDisk;
use crate::disks::{DataDisk, blocking};
use crate::format::state::Phase;
use crate::volume::{Files, Volume, open};
use crate::{ReplicaRole, VolumeError, VolumeHeader, VolumeSet};

/// Why a disk drains if the operator has asked for that.
pub const DRAINED_BY_OPERATOR: &str = "an operator has requested it";
/// Why the data directory drains if it is not among the declared disks.
pub const DRAINED_AS_UNDECLARED: &str = "node.toml declares other disks";

/// Says for each of some volumes whether it needs a twin.
type TwinRule = Arc<dyn Fn(&[VolumeId]) -> Vec<TwinNeed> + Send + Sync>;

#[derive(Default)]
pub(super) struct TwinSettings {
    rule: RwLock<Option<TwinRule>>,
    may_share_drives: AtomicBool,
}

/// The second copies of the volumes of a node.
pub struct Twins<'s> {
    set: &'s VolumeSet,
}

impl VolumeSet {
    pub fn twins(&self) -> Twins<'_> {
        Twins { set: self }
    }
}

impl Twins<'_> {
    /// Sets the function that returns the need of each given volume. Without one, no volume needs a twin.
    pub fn set_rule(&self, rule: impl Fn(&[VolumeId]) -> Vec<TwinNeed> + Send + Sync + 'static) {
        *self.set.twins.rule.write() = Some(Arc::new(rule));
    }

    /// Lets two directories of one drive hold the copies of a volume, if no other drive can.
    pub fn allow_shared_drives(&self) {
        self.set.twins.may_share_drives.store(true, Ordering::Relaxed);
    }

    fn needs(&self, volumes: &[VolumeId]) -> Vec<TwinNeed> {
        let rule = self.set.twins.rule.read().clone();
        rule.map_or_else(|| vec![TwinNeed::Unwanted; volumes.len()], |rule| rule(volumes))
    }

    pub(super) fn need(&self, volume: VolumeId) -> TwinNeed {
        if self.has_disks() { self.needs(&[volume])[0] } else { TwinNeed::Unwanted }
    }

    /// False if the data directory has always been the only disk.
    fn has_disks(&self) -> bool {
        !self.set.data_disks().probed_disks().is_empty()
    }

    pub(super) fn places(&self) -> DiskPlaces {
        let table = self.set.data_disks().table();
        let domains = table.domains();
        let mut places = BTreeMap::new();
        for (record, disk) in table.working() {
            let is_for_objects = !matches!(record.drain.as_deref(), Some(DRAINED_BY_OPERATOR | DRAINED_AS_UNDECLARED));
            let domain = domains.get(&record.id).copied().unwrap_or(record.id);
            places.insert(record.id, DiskPlace { domain, path: disk.directory.clone(), is_for_objects });
        }
        DiskPlaces { places, may_share_drives: self.set.twins.may_share_drives.load(Ordering::Relaxed) }
    }

    /// Stubs are left out, because they are protected together with the metadata.
    pub(super) fn planned_copies(&self) -> Vec<PlannedCopies> {
        let mut volumes = self.set.all_opened();
        volumes.retain(|volume| !volume.disk.is_stub);
        let ids: Vec<VolumeId> = volumes.iter().map(|volume| volume.id()).collect();
        let planned = |(volume, need): (&Arc<Volume>, TwinNeed)| {
            let disks = volume.disk.disks();
            let is_open = volume.tail.lock().phase == Phase::Open;
            PlannedCopies {
                volume: volume.id(),
                need,
                first: disks[0].id,
                second: disks.get(1).map(|disk| disk.id),
                occupied_bytes: volume.space().occupied_bytes,
                is_growing: is_open && volume.role != ReplicaRole::Mirror,
                disk_type: self.set.data_disks().disk_type(volume.code),
            }
        };
        volumes.iter().zip(self.needs(&ids)).map(planned).collect()
    }

    /// The number of volumes that should be on two drives of this node, and are not.
    pub fn count_on_one_drive(&self) -> usize {
        if !self.has_disks() {
            return 0;
        }
        count_on_one_drive(&self.places(), &self.planned_copies(), self.set.data_disks().has_failed_disk())
    }

    /// Whether a volume has no twin, while a new one in its place would have one.
    pub fn would_pair_successor(&self, volume: VolumeId) -> bool {
        let Ok(volume) = self.set.opened(volume) else { return false };
        let is_single = volume.role == ReplicaRole::Sole && !volume.disk.has_twin();
        if !is_single || self.set.data_disks().active_count() < 2 || self.need(volume.id()) != TwinNeed::Wanted {
            return false;
        }
        let disks = self.set.data_disks().quick_disks();
        let disk_type = self.set.data_disks().disk_type(volume.code);
        let first = choose_disk(&disks, disk_type.as_deref());
        first.and_then(|first| choose_twin_disk(&disks, &self.places(), first, APPEND_ROOM_BYTES, None)).is_some()
    }

    /// The files for a new volume on `first`, which will get at least `size_bytes`. They have a twin if it needs one,
    /// and a disk can take it.
    pub(super) fn new_files(&self, first: &Arc<DataDisk>, header: &VolumeHeader, size_bytes: u64) -> Arc<VolumeDisk> {
        let stem = format!("{}-{}", header.volume, header.generation);
        if self.need(header.volume) != TwinNeed::Wanted {
            return VolumeDisk::new(first, &stem);
        }
        let places = self.places();
        let disk_type = self.set.data_disks().disk_type(header.code);
        let mut disks = self.set.data_disks().quick_disks();
        disks.retain(|disk| self.set.moving.lock().get(&header.volume) != Some(&disk.id));
        while let Some(id) = choose_twin_disk(&disks, &places, first.id, size_bytes, disk_type.as_deref()) {
            let twin = self.set.data_disks().probed(id);
            if let Some(twin) = twin.ok().filter(|twin| twin.remove_marked(&stem).is_ok()) {
                return VolumeDisk::pair(first, &twin, &stem);
            }
            disks.retain(|disk| disk.id != id);
        }
        VolumeDisk::new(first, &stem)
    }

    /// Removes one of the two copies of a volume. Durable on return.
    ///
    /// # Errors
    /// `NoSuchVolume`; `DiskRefused` if the volume is too busy now; `Disk`, also if the other copy does not work.
    pub async fn drop_copy(&self, volume: VolumeId, from: DiskId) -> Result<(), VolumeError> {
        let set = self.set.shared();
        blocking(move || {
            let _creating = set.creating.lock(volume);
            let volume = set.opened(volume)?;
            volume.repair_from_copies();
            let is_dropped = volume.disk.drop_copy(from)?;
            volume.bump();
            if is_dropped { Ok(()) } else { Err(refused("it is being written; this is tried again")) }
        })
        .await
    }

    /// Removes what is left of the copies that a volume has lost. Call it when the volume has a new twin.
    pub(super) fn remove_lost_copies(&self, volume: &Volume) {
        if !volume.is_sound() {
            return;
        }
        let stem = &volume.disk.stem;
        let table = self.set.data_disks().table();
        for (_, disk) in table.working().filter(|(_, disk)| !disk.is_late()) {
            let has = |ending: &str| disk.device.open(&disk.directory.join(format!("{stem}{ending}"))).is_ok();
            if !volume.disk.is_on(disk.id) && (has(Files::STATE) || has(Files::DATA)) {
                let _ = disk.remove_files(&format!("{stem}.")); // if this fails, the next start merges them
            }
        }
        self.set.unopened.lock().retain(|(_, other, _)| other != stem);
    }

    /// Goes on without the copies on failed disks, where a volume has another one. Never blocks.
    pub(super) fn leave_failed_disks(&self) {
        for volume in self.set.all_opened().iter().filter(|volume| volume.disk.has_twin()) {
            for disk in volume.disk.disks() {
                if disk.failure().is_some_and(|reason| volume.disk.lose(disk.id, &reason)) {
                    volume.end_appends_without_twin();
                    volume.bump();
                }
            }
        }
    }

    /// Opens a volume again from its remaining copy if an operation hangs on the lost one, because that operation may
    /// hold its locks for ever. It waits only for disks that respond. Call it regularly.
    ///
    /// # Errors
    /// Those of opening a volume. The volume then counts as missing.
    pub fn reopen_stuck(&self) -> Result<(), VolumeError> {
        if !self.set.data_disks().has_failed_disk() {
            return Ok(());
        }
        for slot in self.set.slots() {
            let stuck = &slot.volume;
            if !stuck.disk.is_stuck() || self.set.creating.is_locked(stuck.id()) {
                continue;
            }
            let _creating = self.set.creating.lock(stuck.id());
            if !self.set.opened(stuck.id()).is_ok_and(|used| Arc::ptr_eq(&used, stuck)) {
                continue;
            }
            slot.appender.iter().for_each(|appender| appender.abandon());
            let disk = stuck.disk.pass_on();
            stuck.stop();
            let files = Files::of_stem(&disk.current().directory, &disk.stem);
            let volume = open::open(&disk, &files, &self.set.changes).inspect_err(|error| {
                self.set.unopened.lock().push((disk.current().id, disk.stem.clone(), error.to_string()));
                self.set.close(stuck.id());
            })?;
            volume.end_appends_without_twin();
            self.set.add(Arc::new(volume))?;
            self.set.replacements.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
