//! Stubs: replicas and mirrors whose bytes are in segments. A stub has the index and the deletes of its volume, so
//! deletes, comparisons and watermarks treat it like any other file. Stubs are in the node's data directory, so no
//! data disk takes them along when it fails.
//!
//! Invariants: a file is replaced by a stub only if the segments have all of its live needles
//! (holder-checks-replacement). The new file of a volume gets all deletes of the old one before it is used
//! (deletes-cross-the-switch). If a crash leaves both, the one with the bytes is used.

use std::sync::Arc;

use bytes::Bytes;
use meridian_env::DiskError;
use meridian_types::{Fid, NeedleKey, Planted, Timestamp, VolumeId};

use crate::disks::blocking;
use crate::disks::volume_disk::VolumeDisk;
use crate::format::deletes::{DeleteJournal, DeletesPoint};
use crate::format::file_header::FileHeader;
use crate::format::index::NeedleLocation;
use crate::format::journal::{as_gap, gap_entry};
use crate::format::needle::FileIdentity;
use crate::format::segment::IndexedNeedle;
use crate::format::state::Phase;
use crate::volume::{Files, Volume, mirror, open};
use crate::{ReplicaRole, VolumeError, VolumeHeader, VolumeSet};

/// The needles of a layout by offset, the length of their volume, and the stamp of its last needle.
#[derive(Debug, Clone)]
pub struct NeedleList {
    pub needles: Arc<Vec<IndexedNeedle>>,
    pub length: u64,
    pub newest: Timestamp,
}

/// The file that is being written to replace a stub. If it is dropped, the stub stays.
pub struct Rehydration {
    stub: Arc<Volume>,
    file: Option<Arc<Volume>>,
}

/// The files of the volumes whose bytes are in segments.
pub struct Stubs<'s> {
    set: &'s VolumeSet,
}

impl VolumeSet {
    pub fn stubs(&self) -> Stubs<'_> {
        Stubs { set: self }
    }
}

impl Stubs<'_> {
    pub(super) fn load_stubs(&self) -> Result<(), DiskError> {
        match self.set.load(&self.set.stubs) {
            Err(error) if error.is_not_found() => Ok(()),
            loaded => loaded,
        }
    }

    fn stub_disk(&self, header: &VolumeHeader) -> Result<Arc<VolumeDisk>, VolumeError> {
        let (stubs, stem) = (&self.set.stubs, format!("{}-{}", header.volume, header.generation));
        stubs.device.create_directory(&stubs.directory)?;
        stubs.device.sync_directory(self.set.setup.metadata())?;
        Ok(VolumeDisk::new(stubs, &stem))
    }

    /// Creates an empty stub for a volume that has no file here. The caller adds the deletes, calls `fill_stub`, and
    /// seals it unless it is a mirror. Does nothing if the volume has a file. Blocks on the disk.
    ///
    /// # Errors
    /// `Disk`.
    pub fn create_stub(&self, header: VolumeHeader, is_mirror: bool) -> Result<(), VolumeError> {
        let _creating = self.set.creating.lock(header.volume);
        if self.set.role(header.volume).is_some() {
            return Ok(());
        }
        let (disk, role) =
            (self.stub_disk(&header)?, if is_mirror { ReplicaRole::Mirror } else { ReplicaRole::Secondary });
        self.set.add(Arc::new(self.create_empty(&disk, &header, role)?))
    }

    /// Replaces the remains of an earlier attempt.
    fn create_empty(
        &self,
        disk: &Arc<VolumeDisk>,
        header: &VolumeHeader,
        role: ReplicaRole,
    ) -> Result<Volume, VolumeError> {
        let phase = if role == ReplicaRole::Mirror { Phase::Open } else { Phase::Filling };
        let mut deletes = Vec::new();
        if disk.is_stub {
            // A stub that could not be opened may have the only record of some deletes.
            let identity = FileIdentity { volume: header.volume, generation: header.generation };
            let (path, file) = (
                Files::of_stem(&self.set.stubs.directory, &disk.stem).deletes,
                FileHeader { identity, code: header.code },
            );
            deletes = DeleteJournal::load(disk.clone(), path, file, DeletesPoint::default())?.deletes;
            self.set.stubs.remove_files(&format!("{}.", disk.stem))?;
            self.set.unopened.lock().retain(|(other, stem, _)| *other != self.set.stubs.id || *stem != disk.stem);
        }
        let volume = open::create(disk, header, role, phase, &self.set.changes)?;
        volume.delete_all(deletes).map(|()| volume)
    }

    /// Adds the needles that a stub does not have yet. Durable on return.
    ///
    /// # Errors
    /// `NoSuchVolume`; `Exists` if the file is no stub; `DiskFull`, `Failed`.
    pub async fn fill_stub(&self, volume: VolumeId, list: NeedleList) -> Result<(), VolumeError> {
        let volume = Some(self.set.opened(volume)?).filter(|it| it.disk.is_stub).ok_or(VolumeError::Exists(volume))?;
        blocking(move || fill(&volume, &list)).await
    }

    /// The live needles of a replica or mirror, and the stamp of its last needle.
    ///
    /// # Errors
    /// `NoSuchVolume`; `CorruptNeedle` if a damaged range may hide needles; `Disk`.
    pub async fn list_needles(&self, volume: VolumeId) -> Result<NeedleList, VolumeError> {
        let volume = self.set.opened(volume)?;
        blocking(move || {
            let (length, newest) = (volume.committed(), volume.journal.lock().blocks.stamp());
            Ok(NeedleList { needles: Arc::new(live(&volume)?), length, newest })
        })
        .await
    }

    /// The stamp of the last needle of a volume.
    pub fn newest_stamp(&self, volume: VolumeId) -> Option<Timestamp> {
        Some(self.set.opened(volume).ok()?.journal.try_lock()?.blocks.stamp())
    }

    /// Fails unless the local file is complete, and `list` has each of its live needles.
    ///
    /// # Errors
    /// `NotCovered`, `OmitsNeedles`; those of `list_needles`.
    pub async fn check_covered(&self, volume: VolumeId, list: NeedleList) -> Result<(), VolumeError> {
        let volume = self.set.opened(volume)?;
        blocking(move || check_covered(&volume, &list)).await
    }

    /// Replaces a replica or mirror by a stub, and deletes its bytes. Durable on return.
    ///
    /// # Errors
    /// As `check_covered`; `Moving`. The file then stays.
    pub async fn release_bytes(&self, volume: VolumeId, list: NeedleList) -> Result<(), VolumeError> {
        let (set, file) = (self.set.shared(), self.set.opened(volume)?);
        blocking(move || {
            if file.disk.is_stub {
                return Ok(());
            }
            check_covered(&file, &list)?;
            let header = file.status().header;
            let stub =
                Arc::new(set.stubs().create_empty(&set.stubs().stub_disk(&header)?, &header, copy_role(&file))?);
            let replaced = pass_deletes(&file, &stub).and_then(|()| fill(&stub, &list));
            let replaced = replaced.and_then(|()| set.stubs().replace(&file, &stub));
            if replaced.is_err() && !set.opened(volume).is_ok_and(|used| used.disk.is_stub) {
                let _ = discard(&stub); // if this fails, the next start removes it
            }
            replaced
        })
        .await
    }

    /// Begins the file that will replace a stub.
    ///
    /// # Errors
    /// `NoSuchVolume`; `Exists` if the file is no stub; `DiskFull`, `Disk`.
    pub async fn begin_rehydration(&self, volume: VolumeId) -> Result<Rehydration, VolumeError> {
        let stub = Some(self.set.opened(volume)?).filter(|it| it.disk.is_stub).ok_or(VolumeError::Exists(volume))?;
        let set = self.set.shared();
        blocking(move || {
            let (header, creating) = (stub.status().header, set.creating.lock(volume));
            let disk = set.twins().new_files(&set.data_disks().disk_for(header)?, &header, stub.space().live_bytes);
            let file = Arc::new(set.stubs().create_empty(&disk, &header, copy_role(&stub))?);
            drop(creating);
            let begun = Rehydration { file: Some(Arc::clone(&file)), stub };
            file.check_room(begun.stub.space().live_bytes)?;
            pass_deletes(&begun.stub, &file).map(|()| begun)
        })
        .await
    }

    /// Replaces the stub by the restored file, which must be as long. Durable on return.
    ///
    /// # Errors
    /// `OmitsNeedles` if the file misses a live needle; `Disk`. The stub then stays.
    pub async fn finish_rehydration(&self, mut rehydration: Rehydration) -> Result<(), VolumeError> {
        let set = self.set.shared();
        blocking(move || {
            let (stub, file) = (Arc::clone(&rehydration.stub), rehydration.file());
            let list =
                NeedleList { needles: Arc::new(live(&file)?), length: file.committed(), newest: Timestamp::ZERO };
            check_covered(&stub, &list)?;
            let replaced = set.stubs().replace(&stub, &file);
            rehydration.file.take_if(|file| set.opened(file.id()).is_ok_and(|used| Arc::ptr_eq(&used, file)));
            replaced
        })
        .await
    }

    fn replace(&self, old: &Arc<Volume>, new: &Arc<Volume>) -> Result<(), VolumeError> {
        let status = old.status();
        if !status.mirror {
            new.seal_at(status.header.epoch, status.committed)?;
        }
        let _creating = self.set.creating.lock(old.id());
        if !self.set.opened(old.id()).is_ok_and(|used| Arc::ptr_eq(&used, old)) || old.disk.is_moving() {
            return Err(VolumeError::Moving(old.id()));
        }
        old.disk.set_closed(true);
        let switched = pass_deletes(old, new).and_then(|()| self.set.add(Arc::clone(new)));
        switched.inspect_err(|_| old.disk.set_closed(false))?;
        Ok(discard(old)?)
    }

    /// Whether a needle of the local file is live, without reading it. Returns its offset.
    ///
    /// # Errors
    /// `NoSuchVolume`, `NoSuchNeedle`, `Disk`.
    pub async fn find_needle(&self, fid: Fid) -> Result<(NeedleKey, u64), VolumeError> {
        let volume = self.set.opened(fid.volume)?;
        let location = match volume.find_cached(fid) {
            Some(found) => found?,
            None => blocking(move || volume.find(fid)).await?,
        };
        Ok((fid.key, location.offset()))
    }

    /// Whether the local file of a volume is a stub.
    pub fn is_stub(&self, volume: VolumeId) -> bool {
        self.set.slots.read().get(&volume).is_some_and(|slot| slot.volume.disk.is_stub)
    }
}

impl Rehydration {
    fn file(&self) -> Arc<Volume> {
        Arc::clone(self.file.as_ref().expect("it is taken only at the end"))
    }

    /// Appends the bytes of the volume from `offset` on, like `VolumeSet::mirror_append`.
    ///
    /// # Errors
    /// As `VolumeSet::mirror_append`.
    pub async fn append(&self, offset: u64, bytes: Bytes) -> Result<u64, VolumeError> {
        let file = self.file();
        blocking(move || mirror::append(&file, offset, &bytes)).await
    }

    /// The offset of the first missing byte.
    pub fn length(&self) -> u64 {
        self.file().committed()
    }
}

impl Drop for Rehydration {
    fn drop(&mut self) {
        let _ = self.file.as_deref().map(discard); // if this fails, the next start removes it
    }
}

fn copy_role(volume: &Volume) -> ReplicaRole {
    if volume.role == ReplicaRole::Mirror { ReplicaRole::Mirror } else { ReplicaRole::Secondary }
}

fn pass_deletes(from: &Volume, to: &Volume) -> Result<(), VolumeError> {
    if Planted::StubForgetsDeletes.is_enabled() && from.disk.is_stub {
        return Ok(());
    }
    to.delete_all(from.deletes.read()?)
}

pub(super) fn discard(volume: &Volume) -> Result<(), DiskError> {
    volume.stop();
    volume.disk.set_closed(true);
    volume.disk.discard()
}

/// By offset. Blocks.
fn live(volume: &Volume) -> Result<Vec<IndexedNeedle>, VolumeError> {
    let (mut needles, status) = (Vec::new(), volume.status());
    let hiding = status.damaged.iter().find(|it| it.key.is_none() && it.offset >= crate::VOLUME_HEADER_SIZE);
    if let Some(range) = hiding {
        return Err(VolumeError::CorruptNeedle { volume: volume.id(), offset: range.offset });
    }
    let mut is_live = volume.live_test();
    volume.visit_entries(&mut |entry| {
        let (offset, length) = (entry.1.offset(), entry.1.length);
        if as_gap(&entry).is_none() && offset < status.committed && is_live(entry.0, offset) {
            needles.push(IndexedNeedle::new(entry.0, offset, offset, length));
        }
    })?;
    // The index in memory is a second witness, in case the journal has lost entries.
    if (needles.len() as u64) < volume.status().needles {
        return Err(VolumeError::NotCovered { volume: volume.id(), reason: "its index journal misses needles" });
    }
    Ok(needles)
}

fn check_covered(volume: &Volume, list: &NeedleList) -> Result<(), VolumeError> {
    let status = volume.status();
    if !(status.sealed || status.mirror) || status.committed != list.length {
        return Err(VolumeError::NotCovered { volume: volume.id(), reason: "the file here has another length" });
    }
    let has = |needle: &IndexedNeedle| {
        let found = list.needles.binary_search_by_key(&needle.in_volume().start, |it| it.in_volume().start);
        found.is_ok_and(|at| (list.needles[at].key, list.needles[at].length) == (needle.key, needle.length))
    };
    if live(volume)?.iter().all(has) { Ok(()) } else { Err(VolumeError::OmitsNeedles(volume.id())) }
}

/// Blocks.
fn fill(stub: &Volume, list: &NeedleList) -> Result<(), VolumeError> {
    let mut journal = stub.journal.lock();
    let (mut entries, mut end) = (Vec::new(), stub.committed());
    if end >= list.length {
        return Ok(());
    }
    stub.check_takes_copies()?;
    for needle in list.needles.iter().filter(|needle| needle.in_volume().start >= stub.committed()) {
        let range = needle.in_volume();
        entries.extend((end < range.start).then(|| gap_entry(&(end..range.start))));
        entries.push((needle.key, NeedleLocation::new(range.start, needle.length)));
        end = range.end;
    }
    entries.extend((end < list.length).then(|| gap_entry(&(end..list.length))));
    if !journal.blocks.append(&entries, list.length, list.newest).map_err(|error| stub.fail(&error))? {
        journal.blocks.forget();
        return Err(VolumeError::DiskFull(stub.id()));
    }
    journal.blocks.sync().map_err(|error| stub.fail(&error))?;
    journal.synced_through = list.length;
    stub.publish(&entries, list.length, list.newest);
    Ok(stub.index.write().end_at(list.length)?)
}
