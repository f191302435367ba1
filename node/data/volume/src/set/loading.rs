//! Opens the volumes that are on a disk, when the node starts or when a failed disk returns.
//!
//! Two disks may have files of the same volume: a twin, after an interrupted move, and if a file was rebuilt while its
//! disk was out of use. Invariant: the more complete file is used, and gets the deletes of the other one. The other one
//! becomes its twin, or is removed if the used file is intact and has all of its bytes (returning-disk-merges).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use meridian_env::DiskError;
use meridian_topology::TwinNeed;
use meridian_types::{Planted, VolumeId};

use crate::disks::volume_disk::VolumeDisk;
use crate::disks::{DISCARD, DataDisk, STUBS};
use crate::format::state::Phase;
use crate::volume::{Files, Volume, open};
use crate::{ReplicaRole, VolumeError, VolumeSet};

impl VolumeSet {
    pub(super) fn load(&self, disk: &Arc<DataDisk>) -> Result<(), DiskError> {
        if disk.id != STUBS {
            self.inheritance().load(disk)?;
        }
        for stem in disk.device.list(&disk.directory)?.iter().filter_map(|name| name.strip_suffix(DISCARD)) {
            disk.remove_marked(stem)?;
        }
        self.unopened.lock().retain(|(other, ..)| *other != disk.id);
        for (stem, has_state) in stems(&disk.device.list(&disk.directory)?) {
            let (_creating, table) =
                (volume_of(&stem).map(|volume| self.creating.lock(volume)), self.data_disks().table());
            let listed = table.get(disk.id).ok();
            if listed.is_none() && disk.id != STUBS {
                break;
            }
            let has_returned = listed.is_some_and(|(_, listed)| !listed.works());
            if volume_of(&stem).zip(listed).is_some_and(|(volume, (record, _))| record.obsolete.contains(&volume)) {
                disk.remove_files(&format!("{stem}."))?;
            } else if let Err(error) = self.load_one(&VolumeDisk::new(disk, &stem), has_state, has_returned) {
                tracing::error!(file = stem, %error, "volume not opened");
                self.unopened.lock().push((disk.id, stem, error.to_string()));
            }
        }
        self.check_lengths(disk);
        self.segment_files().load_segments(disk)
    }

    /// `has_returned` means that this process may have had the volume open before its disk failed.
    pub(super) fn load_one(
        &self,
        disk: &Arc<VolumeDisk>,
        has_state: bool,
        has_returned: bool,
    ) -> Result<(), VolumeError> {
        let files = Files::of_stem(&disk.current().directory, &disk.stem);
        let bad =
            |reason: &str| VolumeError::BadFile { file: files.data.display().to_string(), reason: reason.to_owned() };
        if !has_state {
            // An interrupted creation leaves files without needles, which are ignored. A file that is longer than its
            // header may hold needles, and is reported.
            let holds_needles = open::holds_needles(&**disk, &files)?;
            return if holds_needles { Err(bad("it holds needles, but has no state file")) } else { Ok(()) };
        }
        // At the start, the need is not known yet. A twin that turns out to be unwanted is removed later.
        let may_pair = |known: &Volume| !has_returned || self.twins().need(known.id()) != TwinNeed::Unwanted;
        let known = volume_of(&disk.stem).and_then(|volume| self.opened(volume).ok());
        let known = known.filter(|known| known.disk.stem == disk.stem && !known.disk.is_on(disk.current().id));
        let may_pair = known.as_deref().is_some_and(may_pair);
        if let Some(known) = known.filter(|known| may_pair && known.pair_if_equal(&disk.current())) {
            return known.measure();
        }
        let volume = Arc::new(open::open(disk, &files, &self.changes)?);
        // Sort the index now, so that startup never holds the indexes of all volumes in memory.
        if volume.wants_sorting()
            && let Err(error) = volume.sort_index()
        {
            tracing::warn!(volume = %volume.id(), %error, "the index stays in memory");
        }
        if has_returned && volume.role != ReplicaRole::Mirror && volume.tail.lock().phase == Phase::Open {
            // Other replicas may have the appends that failed here, so their offsets must not be used again.
            volume.fail_for_epoch(&"its disk was out of use");
        }
        let outcome = match self.opened(volume.id()) {
            Err(_) => self.add(volume),
            Ok(known) if known.identity == volume.identity => self.merge(known, volume, may_pair),
            Ok(_) => Err(bad("another file of this volume is open")),
        };
        self.replacements.fetch_add(1, Ordering::Relaxed);
        outcome
    }

    fn merge(&self, known: Arc<Volume>, found: Arc<Volume>, may_pair: bool) -> Result<(), VolumeError> {
        let rank = |volume: &Volume| {
            let status = volume.status();
            let has_bytes = !status.space.is_stub;
            (status.sealed, status.durable, !status.filling, has_bytes, status.header.epoch, status.damaged.is_empty())
        };
        let is_better = rank(&found) > rank(&known);
        let (used, other) = if is_better { (found, known) } else { (known, found) };
        other.disk.set_closed(true);
        let take_over = || {
            if !Planted::ReturningDiskForgetsDeletes.is_enabled() {
                used.delete_all(other.deletes.read()?)?;
            }
            // A running copy may have overtaken the file before it was closed.
            if is_better && other.committed() > used.status().durable && !used.status().sealed {
                return Err(VolumeError::Filling(used.id()));
            }
            if is_better { self.add(Arc::clone(&used)) } else { Ok(()) }
        };
        take_over().inspect_err(|_| other.disk.set_closed(false))?;
        other.stop();
        if may_pair && !other.disk.has_twin() && used.pair_with(&other) {
            return used.measure();
        }
        let status = used.status();
        // What a lost twin has beyond the seal was never acknowledged.
        let has_all = status.durable >= other.committed() || (status.sealed && used.disk.has_lost_twin());
        let is_intact = status.damaged.is_empty() && has_all;
        if is_intact || other.status().needles == 0 || other.disk.is_stub {
            other.disk.discard()?;
        }
        Ok(())
    }
}

/// The volume to which a file or a stem belongs.
pub(super) fn volume_of(name: &str) -> Option<VolumeId> {
    VolumeId::from_raw(name.split_once('-')?.0.parse().ok()?).ok()
}

/// Returns the stems (`VOLUME-GENERATION`) of the volume files in `names`, newer generations first. The flag is true if
/// the stem has a state file.
pub(super) fn stems(names: &[String]) -> Vec<(String, bool)> {
    let with = |ending: &str| -> BTreeSet<&str> { names.iter().filter_map(|name| name.strip_suffix(ending)).collect() };
    let (states, data) = (with(Files::STATE), with(Files::DATA));
    let generation = |stem: &str| stem.rsplit_once('-').and_then(|(_, number)| number.parse::<u32>().ok());
    let mut stems: Vec<(String, bool)> =
        states.union(&data).map(|stem| ((*stem).to_owned(), states.contains(stem))).collect();
    stems.sort_by_key(|(stem, _)| std::cmp::Reverse(generation(stem)));
    stems
}
