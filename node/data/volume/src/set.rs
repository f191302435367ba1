//! The interface of this crate: all volumes on a node's disks, both this datacenter's own volumes and mirrors.
//!
//! `VolumeSet` looks up a volume and forwards the call to it. Callers decide which volume to write to, which
//! datacenters mirror a volume, and when a volume is sealed (closed for appends). A volume stores blobs, which are
//! called needles. A volume's committed length is the offset up to which appends are durable on all replicas in the
//! datacenter. A volume with several replicas has one primary, which accepts the appends and forwards them to the other
//! replicas, the secondaries.
//!
//! Invariants: A volume has one appender thread if it accepts appends and is the only replica in its datacenter (role
//! `Sole`). A volume is in the set only when its files are durable.

pub(crate) mod check;
mod creating;
pub(crate) mod data_disks;
pub(crate) mod delete_sets;
mod indexes;
pub(crate) mod inherited;
pub(crate) mod inherited_volume;
mod lengths;
pub(crate) mod live_needles;
mod loading;
pub(crate) mod missing_file;
pub(crate) mod moving;
pub(crate) mod segments;
pub(crate) mod stubs;
pub(crate) mod twins;
pub(crate) mod unknown_needles;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use meridian_env::{DiskError, FileSystem, HybridClock};
use meridian_types::limits::{NEEDLE_SIZE_MAX, VOLUME_SIZE_MAX};
use meridian_types::{ClassId, Cookie, DiskId, Epoch, Fid, FileGeneration, NeedleKey, Timestamp, VolumeId};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use self::data_disks::{DiskSetup, DiskTable};
use crate::VolumeError;
use crate::disks::volume_disk::VolumeDisk;
use crate::disks::{DataDisk, STUBS, blocking};
use crate::format::gap;
use crate::format::needle::NEEDLE_HEADER_SIZE;
use crate::format::state::Phase;
use crate::segment_file::SegmentFile;
use crate::status::{
    Appended, FenceReport, ReplicaRole, SegmentName, VolumeHeader, VolumeOptions, VolumeSpace, VolumeStatus,
};
use crate::volume::appender::Appender;
use crate::volume::hole_punch::HolePunch;
use crate::volume::overview::Changes;
use crate::volume::replica_file::ReplicaFile;
use crate::volume::{Volume, mirror, open, reader, repair};

/// How long a delete on a secondary waits for the committed length to advance. The primary reports the committed length
/// within 100 ms.
const COMMIT_WAIT_MAX: Duration = Duration::from_secs(2);

/// All volumes and mirrors on one node's disks.
pub struct VolumeSet {
    shared: Weak<Self>,
    setup: DiskSetup,
    table: RwLock<Arc<DiskTable>>,
    /// Held while the table changes.
    storing: Mutex<()>,
    /// Held while a disk is added or removed.
    commanding: Mutex<()>,
    /// The volumes that are moving, with their new disks. There are several only if a move hangs on a failed disk.
    moving: Mutex<BTreeMap<VolumeId, DiskId>>,
    /// A volume that is about to be created, and the disk that it is for.
    wanted_disk: Mutex<Option<(VolumeId, DiskId)>>,
    replacements: AtomicU64,
    /// See `DataDisks::let_metadata_leave`.
    can_metadata_leave: AtomicBool,
    twins: twins::TwinSettings,
    /// The type of disks of each storage class that names one.
    disk_types: Mutex<BTreeMap<Option<ClassId>, String>>,
    clock: Arc<HybridClock>,
    size_max: u64,
    slots: RwLock<BTreeMap<VolumeId, Arc<Slot>>>,
    /// Held while a volume is created, reopened or removed.
    creating: creating::Creating,
    /// The disk, the stem of the files, and the reason.
    unopened: Mutex<Vec<(DiskId, String, String)>>,
    inherited: inherited::InheritedFiles,
    pub(crate) changes: Arc<Changes>,
    segments: RwLock<BTreeMap<SegmentName, Arc<SegmentFile>>>,
    /// The directory of the stubs.
    stubs: Arc<DataDisk>,
}

struct Slot {
    volume: Arc<Volume>,
    appender: Option<Appender>,
}

impl VolumeSet {
    /// Opens all volumes in `directory`, which is created if necessary. Blocks on the disk.
    ///
    /// A volume that cannot be opened does not prevent the others from opening: see `unopened`.
    ///
    /// # Errors
    /// `FileSystem` when the directory itself cannot be read.
    pub fn open(
        directory: &Path,
        disk: Arc<dyn FileSystem>,
        clock: Arc<HybridClock>,
    ) -> Result<Arc<Self>, VolumeError> {
        Self::open_with(directory, disk, clock, VolumeOptions::default())
    }

    /// Like `open`, with the given options.
    ///
    /// # Errors
    /// As `open`.
    pub fn open_with(
        directory: &Path,
        disk: Arc<dyn FileSystem>,
        clock: Arc<HybridClock>,
        options: VolumeOptions,
    ) -> Result<Arc<Self>, VolumeError> {
        let new_handle = Box::new(move || Arc::clone(&disk));
        Self::open_disks(
            DiskSetup { directory: directory.to_owned(), owner: String::new(), new_handle, metadata: None },
            clock,
            options,
        )
    }

    /// Like `open_with`, for all disks of a node. An added disk that can't be read counts as failed.
    ///
    /// # Errors
    /// `FileSystem` if the list of disks can't be read or written.
    pub fn open_disks(
        setup: DiskSetup,
        clock: Arc<HybridClock>,
        options: VolumeOptions,
    ) -> Result<Arc<Self>, VolumeError> {
        let table = RwLock::new(Arc::new(DiskTable::read(&setup)?));
        let set = Arc::new_cyclic(|shared| Self {
            shared: Weak::clone(shared),
            table,
            segments: RwLock::default(),
            stubs: DataDisk::new(STUBS, setup.metadata().join("stubs"), setup.metadata_handle()),
            setup,
            storing: Mutex::default(),
            commanding: Mutex::default(),
            moving: Mutex::default(),
            wanted_disk: Mutex::default(),
            disk_types: Mutex::default(),
            replacements: AtomicU64::default(),
            can_metadata_leave: AtomicBool::default(),
            twins: twins::TwinSettings::default(),
            clock,
            size_max: options.size_max.min(VOLUME_SIZE_MAX),
            slots: RwLock::default(),
            creating: creating::Creating::default(),
            unopened: Mutex::default(),
            inherited: inherited::InheritedFiles::default(),
            changes: Arc::new(Changes::new()),
        });
        set.data_disks().load_disks()?;
        set.stubs().load_stubs()?;
        Ok(set)
    }

    /// For work on another thread.
    fn shared(&self) -> Arc<Self> {
        self.shared.upgrade().expect("a set exists only in its `Arc`")
    }

    fn add(&self, volume: Arc<Volume>) -> Result<(), VolumeError> {
        let appends = volume.role == ReplicaRole::Sole && {
            let tail = volume.tail.lock();
            tail.phase == Phase::Open && tail.failed.is_none()
        };
        let appender = if appends {
            let started = Appender::start(volume.clone(), self.clock.clone(), self.size_max);
            let failed =
                |source| DiskError::Io { act: "start the appender of", path: volume.files.data.clone(), source };
            Some(started.map_err(failed)?)
        } else {
            None
        };
        let id = volume.id();
        self.slots.write().insert(id, Arc::new(Slot { volume, appender }));
        self.changes.report(id);
        Ok(())
    }

    /// Reopens a volume whose files were replaced.
    pub(crate) fn reopen(&self, disk: &Arc<VolumeDisk>, volume: VolumeId) -> Result<(), VolumeError> {
        let _creating = self.creating.lock(volume);
        self.close(volume);
        self.load_one(disk, true, false)
    }

    /// Removes a volume from the set. Its remaining files stay on the disk.
    pub(crate) fn close(&self, volume: VolumeId) {
        self.slots.write().remove(&volume);
        self.changes.report(volume);
    }

    fn slot(&self, volume: VolumeId) -> Result<Arc<Slot>, VolumeError> {
        self.slots.read().get(&volume).cloned().ok_or(VolumeError::NoSuchVolume(volume))
    }

    fn slots(&self) -> Vec<Arc<Slot>> {
        self.slots.read().values().cloned().collect()
    }

    pub(crate) fn opened(&self, volume: VolumeId) -> Result<Arc<Volume>, VolumeError> {
        Ok(Arc::clone(&self.slot(volume)?.volume))
    }

    pub(crate) fn all_opened(&self) -> Vec<Arc<Volume>> {
        self.slots.read().values().map(|slot| Arc::clone(&slot.volume)).collect()
    }

    /// Creates a volume of this datacenter; durable on return. The new file is the primary if the replica code requires
    /// more replicas in this datacenter. Otherwise it is the only replica. Repeating the call with the same header
    /// succeeds. Blocks on the disk.
    ///
    /// # Errors
    /// `Exists` when the volume exists with another code, generation or role; `BadFile` when the volume's files already
    /// exist but could not be opened; `FileSystem`.
    pub fn create(&self, header: VolumeHeader) -> Result<(), VolumeError> {
        let others = header.code.other_racks() + header.code.same_rack();
        let role = if others > 0 { ReplicaRole::Primary } else { ReplicaRole::Sole };
        self.create_as(header, role, Phase::Open)
    }

    /// Creates an empty secondary replica, to which the primary appends. In other respects it behaves like `create`.
    ///
    /// # Errors
    /// As `create`.
    pub fn create_secondary(&self, header: VolumeHeader) -> Result<(), VolumeError> {
        self.create_as(header, ReplicaRole::Secondary, Phase::Open)
    }

    /// Starts a local copy of a sealed volume. The copy gets its epoch (a counter that increases when a volume is
    /// sealed) from `header`. The caller then appends the bytes with `fill`, and completes the copy with `seal_at`.
    /// Returns the offset from which to fill. If an incomplete local replica exists, that offset is its durable end:
    /// the offset up to which its file is on disk. Blocks on the disk.
    ///
    /// # Errors
    /// As `create`; `StaleEpoch` when the local replica is sealed.
    pub fn begin_filling(&self, header: VolumeHeader) -> Result<u64, VolumeError> {
        if self.slot(header.volume).is_err() {
            self.create_as(header, ReplicaRole::Secondary, Phase::Filling)?;
        }
        repair::begin_filling(&self.slot(header.volume)?.volume, header.epoch)
    }

    /// Makes all bytes of a fenced replica readable, if the volume is sealed at a greater `length`. Blocks on the disk.
    ///
    /// # Errors
    /// `NoSuchVolume`; `FileSystem`.
    pub fn commit_prefix(&self, volume: VolumeId, length: u64) -> Result<(), VolumeError> {
        repair::commit_prefix(&self.slot(volume)?.volume, length)
    }

    /// Creates the empty mirror of another datacenter's volume. In other respects it behaves like `create`.
    ///
    /// # Errors
    /// As `create`.
    pub fn create_mirror(&self, header: VolumeHeader) -> Result<(), VolumeError> {
        self.create_as(header, ReplicaRole::Mirror, Phase::Open)
    }

    fn create_as(&self, header: VolumeHeader, role: ReplicaRole, phase: Phase) -> Result<(), VolumeError> {
        let _creating = self.creating.lock(header.volume);
        if let Ok(slot) = self.slot(header.volume) {
            let volume = &slot.volume;
            let same = (volume.identity.generation, volume.code, volume.role) == (header.generation, header.code, role);
            return if same { Ok(()) } else { Err(VolumeError::Exists(header.volume)) };
        }
        let first = self.data_disks().disk_for(header)?;
        // A copy from elsewhere gets its twin afterwards, when its size is known.
        let disk = match role {
            ReplicaRole::Sole => self.twins().new_files(&first, &header, 0),
            _ => VolumeDisk::new(&first, &format!("{}-{}", header.volume, header.generation)),
        };
        let volume = Arc::new(open::create(&disk, &header, role, phase, &self.changes)?);
        self.data_disks().note_written(std::slice::from_ref(&volume))?;
        self.add(volume)
    }

    /// Appends a needle to a volume of this datacenter; durable on return, together with everything appended before it.
    ///
    /// If the caller cancels while it waits, the needle may still be appended.
    ///
    /// # Errors
    /// If `VolumeError::take_another` returns true, the caller may append to another volume at once. Further errors are
    /// `DiskFull`, `Clock`, `KeyUsed`, `NeedleTooLarge`, `ShuttingDown`. After `Failed` it is unknown whether the
    /// needle is in the volume.
    pub async fn append(
        &self,
        volume: VolumeId,
        key: NeedleKey,
        cookie: Cookie,
        data: Bytes,
    ) -> Result<Appended, VolumeError> {
        if data.len() > NEEDLE_SIZE_MAX {
            return Err(VolumeError::NeedleTooLarge { size: data.len(), size_max: NEEDLE_SIZE_MAX });
        }
        let slot = self.slot(volume)?;
        match slot.volume.role {
            ReplicaRole::Sole => {}
            ReplicaRole::Mirror => return Err(VolumeError::IsMirror(volume)),
            ReplicaRole::Primary | ReplicaRole::Secondary => return Err(VolumeError::Replicated(volume)),
        }
        slot.volume.check_open()?;
        let appender = slot.appender.as_ref().ok_or_else(|| slot.volume.refusal())?;
        appender.append(&slot.volume, key, cookie, data).await
    }

    /// Reads and verifies the given `range` of a needle's data.
    ///
    /// # Errors
    /// `NoSuchNeedle` when the needle is missing or the cookie (the check value in `fid`) is wrong; `MaybeDamaged` or
    /// `CorruptNeedle` when the caller should read another copy; `RangeOutside`; `FileSystem`.
    pub async fn read(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, VolumeError> {
        reader::read(self.slot(fid.volume)?.volume.clone(), fid, range).await
    }

    /// Returns up to `size_max` verified bytes from the start of a needle's data, and the total size of the data.
    ///
    /// # Errors
    /// As `read`.
    pub async fn read_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), VolumeError> {
        reader::read_prefix(self.slot(fid.volume)?.volume.clone(), fid, size_max).await
    }

    /// Checks the cookie of a needle, and returns the size of the needle's data in bytes. May block for one small read
    /// from the disk.
    ///
    /// # Errors
    /// As `read`.
    pub fn needle_size(&self, fid: Fid) -> Result<u32, VolumeError> {
        reader::size(&self.slot(fid.volume)?.volume, fid)
    }

    /// The role of the local file of a volume.
    pub fn role(&self, volume: VolumeId) -> Option<ReplicaRole> {
        Some(self.slots.read().get(&volume)?.volume.role)
    }

    /// Returns the file of a primary or secondary replica, for the replication protocol.
    ///
    /// # Errors
    /// `NoSuchVolume`; `IsMirror` or `Sealed` when the file is not such a replica, or accepts no more appends.
    pub fn replica(&self, volume: VolumeId) -> Result<ReplicaFile, VolumeError> {
        let slot = self.slot(volume)?;
        if !slot.volume.role.is_replicated() {
            return Err(VolumeError::IsMirror(volume));
        }
        slot.volume.check_open()?;
        Ok(ReplicaFile::new(slot.volume.clone(), self.clock.clone(), self.size_max))
    }

    /// Appends `data` to an unfinished copy. `data` is the part of another replica's file that starts at `offset`. In
    /// other respects it behaves like `mirror_append`.
    ///
    /// # Errors
    /// As `mirror_append`.
    pub async fn fill(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        data: Bytes,
    ) -> Result<u64, VolumeError> {
        self.mirror_append(volume, generation, offset, data).await
    }

    /// Appends a gap to an unfinished copy, in place of whole needles that no longer exist anywhere.
    ///
    /// # Errors
    /// As `fill`.
    pub async fn fill_with_gap(&self, volume: VolumeId, range: Range<u64>) -> Result<u64, VolumeError> {
        let identity = self.slot(volume)?.volume.identity;
        if range.end < range.start + NEEDLE_HEADER_SIZE as u64 {
            return Err(VolumeError::CorruptNeedle { volume, offset: range.start });
        }
        let header = gap::encode(identity, range.start, range.end);
        self.fill(volume, identity.generation, range.start, Bytes::copy_from_slice(&header)).await
    }

    /// Overwrites a damaged range of the local file with `data` from another replica. `data` must consist of complete
    /// needles, and is written at `offset`. The needles are verified before the write, and read back afterwards.
    /// Durable on return.
    ///
    /// # Errors
    /// `CorruptNeedle` when the new bytes are invalid too; `Gap` beyond the committed length; `WrongGeneration`,
    /// `FileSystem`.
    pub async fn repair(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        data: Bytes,
    ) -> Result<(), VolumeError> {
        let volume = self.slot(volume)?.volume.clone();
        volume.check_generation(generation)?;
        blocking(move || repair::repair(&volume, offset, &data)).await
    }

    /// The status of a local volume.
    pub fn state(&self, volume: VolumeId) -> Option<VolumeStatus> {
        Some(self.slot(volume).ok()?.volume.status())
    }

    /// The status of all local volumes, by id.
    pub fn states(&self) -> Vec<VolumeStatus> {
        self.slots().iter().map(|slot| slot.volume.status()).collect()
    }

    /// The committed length of each local volume that is not sealed. Cheaper than `states`.
    pub fn growing_lengths(&self) -> BTreeMap<VolumeId, u64> {
        self.summaries().iter().filter(|it| !it.is_sealed).map(|it| (it.volume, it.committed)).collect()
    }

    /// The sum of the committed lengths of the volumes here that are not sealed, in bytes.
    pub fn growing_bytes(&self) -> u64 {
        self.summaries().iter().filter(|it| !it.is_sealed).map(|it| it.committed).sum()
    }

    /// The sealed volumes here, with the generation and the length of their files: cheaper than `states`.
    pub fn sealed_lengths(&self) -> Vec<(VolumeId, FileGeneration, u64)> {
        self.summaries().iter().filter(|it| it.is_sealed).map(|it| (it.volume, it.generation, it.committed)).collect()
    }

    /// The volume files that could not be opened, with the reasons.
    pub fn unopened(&self) -> Vec<(String, String)> {
        self.unopened.lock().iter().map(|(_, stem, reason)| (stem.clone(), reason.clone())).collect()
    }

    /// Ensures that every later append to a volume of this datacenter gets a stamp above `t` (closed-before-watermark).
    /// A volume's closed timestamp (`VolumeStatus::closed`) is the time up to which all of its needles are committed.
    /// It reaches `t` when the appends that are in progress have been committed. The closed timestamp of a failed
    /// volume reaches `t` only when the volume is sealed.
    pub fn close_through(&self, t: Timestamp) {
        // Advance the clock first, so that every later stamp is above `t`.
        self.clock.observe(t);
        let moved = self.slots.read().values().filter(|slot| slot.volume.close_through(t)).count();
        if moved > 0 {
            self.changes.wake();
        }
    }

    /// Returns a receiver that is notified whenever a volume's committed length, `closed` or state changes. The value
    /// has no meaning.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns at most `size_max` bytes of the volume file, up to its committed length. The bytes are not verified, and
    /// may start or end inside a needle. The result is empty if `offset` equals the committed length.
    ///
    /// # Errors
    /// `WrongGeneration` (mirror-by-generation), `Gap` beyond the committed length, `FileSystem`.
    pub async fn read_raw(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        size_max: usize,
    ) -> Result<Bytes, VolumeError> {
        let volume = self.slot(volume)?.volume.clone();
        volume.check_generation(generation)?;
        reader::read_raw(volume, offset, size_max).await
    }

    /// Appends `data` to a mirror, and returns the mirror's durable end. `data` is the part of the source's file that
    /// starts at `offset`.
    ///
    /// The bytes may overlap those that the mirror already has, and may end inside a needle. Only complete, verified
    /// needles after the mirror's current end are kept. If the end does not advance, the next needle was incomplete.
    /// The caller must then pass more bytes in one call, up to `NEEDLE_SPAN_MAX`.
    ///
    /// # Errors
    /// `CorruptNeedle` for the needle at `offset`; a later one only ends the append. `Gap`: continue from the committed
    /// length. `DiskFull`: nothing was kept. `NotMirror`, `WrongGeneration`, `Sealed`, `Failed`.
    pub async fn mirror_append(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        data: Bytes,
    ) -> Result<u64, VolumeError> {
        let volume = self.slot(volume)?.volume.clone();
        volume.check_generation(generation)?;
        blocking(move || mirror::append(&volume, offset, &data)).await
    }

    /// Deletes a needle; durable on return. The needle's space is returned to the file system later (`punch_holes`).
    ///
    /// # Errors
    /// As `read`; `DiskFull`; `Failed` when the journal cannot be written; `Gap` when a secondary does not learn in
    /// time whether the needle is committed.
    pub async fn delete(&self, fid: Fid) -> Result<(), VolumeError> {
        self.across_switch(fid.volume, |volume| self.delete_in(volume, fid)).await
    }

    /// Repeats `change` if it has failed because a stub and a file have replaced each other meanwhile.
    async fn across_switch<F: Future<Output = Result<(), VolumeError>>>(
        &self,
        id: VolumeId,
        change: impl Fn(Arc<Volume>) -> F,
    ) -> Result<(), VolumeError> {
        let volume = self.opened(id)?;
        let outcome = change(Arc::clone(&volume)).await;
        if matches!(outcome, Err(VolumeError::Failed { .. } | VolumeError::Disk(_))) {
            let mut changed = self.changed();
            let is_switched = || self.opened(id).ok().filter(|used| used.disk.is_stub != volume.disk.is_stub);
            let switch = async {
                while volume.disk.is_closed() && is_switched().is_none() && changed.changed().await.is_ok() {}
            };
            let _ = tokio::time::timeout(COMMIT_WAIT_MAX, switch).await;
            if let Some(used) = is_switched() {
                return change(used).await;
            }
        }
        outcome
    }

    async fn delete_in(&self, volume: Arc<Volume>, fid: Fid) -> Result<(), VolumeError> {
        let durable = volume.tail.lock().durable;
        let delete = || {
            let volume = Arc::clone(&volume);
            blocking(move || {
                let location = reader::locate(&volume, fid)?;
                volume.delete(vec![(fid.key, location.offset())])
            })
        };
        let deleted = delete().await;
        if !matches!(deleted, Err(VolumeError::NoSuchNeedle(_))) || volume.committed() >= durable {
            return deleted;
        }
        // The needle may be durable on this secondary but not yet known to be committed. Wait and retry. Otherwise the
        // delete would miss the needle, and the needle would become readable afterwards.
        self.await_committed(&volume, durable).await?;
        delete().await
    }

    async fn await_committed(&self, volume: &Volume, length: u64) -> Result<(), VolumeError> {
        let mut changed = self.changed();
        let is_committed = async { while volume.committed() < length && changed.changed().await.is_ok() {} };
        let in_time = tokio::time::timeout(COMMIT_WAIT_MAX, is_committed).await;
        let committed = volume.committed();
        in_time.map_err(|_| VolumeError::Gap { volume: volume.id(), offset: length, committed })
    }

    /// Returns the keys and offsets of a volume's deleted needles. Skips the first `skip` entries, and returns at most
    /// `count_max`. The order of the entries never changes.
    ///
    /// # Errors
    /// `WrongGeneration`, `FileSystem`.
    pub async fn deletes(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        skip: usize,
        count_max: usize,
    ) -> Result<Vec<(NeedleKey, u64)>, VolumeError> {
        let volume = self.slot(volume)?.volume.clone();
        volume.check_generation(generation)?;
        blocking(move || Ok(volume.deletes.read_from(skip, count_max)?)).await
    }

    /// Deletes needles by key and offset, in any replica or mirror; durable on return, with one sync. If a needle has
    /// not arrived here yet, it counts as deleted as soon as it arrives (`deletes-travel-first`). Repeated deletes
    /// succeed, and their order does not matter.
    ///
    /// # Errors
    /// `NoSuchVolume`; `DiskFull`; `Failed` when the journal cannot be written.
    pub async fn delete_all(&self, volume: VolumeId, deletes: &[(NeedleKey, u64)]) -> Result<(), VolumeError> {
        let delete = |volume: Arc<Volume>| {
            let deletes = deletes.to_vec();
            blocking(move || volume.delete_all(deletes))
        };
        self.across_switch(volume, delete).await
    }

    /// The space usage of a local volume's file. Does not access the disk.
    pub fn space(&self, volume: VolumeId) -> Option<VolumeSpace> {
        Some(self.slot(volume).ok()?.volume.space())
    }

    /// Finds the space of deleted needles in a sealed volume or a mirror. Each `step` of the returned `HolePunch` gives
    /// some of this space back to the file system. Reads both journals of the volume: the index journal and the delete
    /// journal.
    ///
    /// # Errors
    /// `Unsealed`, `Failed`, `FileSystem`.
    pub async fn punch_holes(&self, volume: VolumeId) -> Result<HolePunch, VolumeError> {
        let volume = self.slot(volume)?.volume.clone();
        blocking(move || HolePunch::plan(volume)).await
    }

    /// Deletes the files of a volume. Call it only after the removal of this copy has been committed in the
    /// datacenter's volume registry (`rows-delete-files`). May be repeated.
    ///
    /// # Errors
    /// `FileSystem`: some files are left.
    pub async fn remove(self: &Arc<Self>, volume: VolumeId) -> Result<(), VolumeError> {
        let set = Arc::clone(self);
        blocking(move || {
            // A creation or a seal goes on although its caller was cancelled.
            let _creating = set.creating.lock(volume);
            let mut disks: BTreeMap<_, _> =
                set.data_disks().table().working().map(|(_, it)| (it.id, Arc::clone(it))).collect();
            if let Ok(slot) = set.slot(volume) {
                set.close(volume);
                slot.volume.stop();
                if let Some(appender) = &slot.appender {
                    appender.stop();
                }
                slot.volume.disk.set_closed(true);
                // A disk that is returning is not in the table yet.
                disks.extend(slot.volume.disk.disks().into_iter().filter(|it| it.works()).map(|it| (it.id, it)));
            }
            let prefix = format!("{volume}-");
            disks.values().try_for_each(|disk| disk.remove_files(&prefix))?;
            set.stubs.remove_files(&prefix).or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })?;
            set.unopened.lock().retain(|(_, stem, _)| !stem.starts_with(&prefix));
            set.forget_length(volume)?;
            Ok(set.data_disks().note_obsolete(std::iter::once((volume, None)))?)
        })
        .await
    }

    /// Fences a volume: records `epoch`, refuses all further appends, waits for those in flight, and returns the
    /// durable length. This is the first half of a seal (seal-keeps-acknowledged). May be repeated with the same epoch.
    ///
    /// # Errors
    /// `StaleEpoch` when `epoch` is not above the volume's epoch; `FileSystem`.
    pub async fn fence(&self, volume: VolumeId, epoch: Epoch) -> Result<u64, VolumeError> {
        Ok(self.fence_report(volume, epoch).await?.length)
    }

    /// Like `fence`, but returns the replica's full report (seal-keeps-acknowledged). Also succeeds for a replica that
    /// is sealed at this epoch.
    ///
    /// # Errors
    /// As `fence`; `Incomplete` when acknowledged bytes are missing from the replica; `Filling`; `Lost`.
    pub async fn fence_report(&self, volume: VolumeId, epoch: Epoch) -> Result<FenceReport, VolumeError> {
        let slot = self.slot(volume).map_err(|error| match self.missing_length(volume) {
            _ if self.data_disks().is_lost(volume) => VolumeError::Lost(volume),
            Some(sealed) => VolumeError::Incomplete { volume, committed: 0, sealed },
            None => error,
        })?;
        blocking(move || {
            slot.volume.fence(epoch)?;
            if let Some(appender) = &slot.appender {
                appender.stop();
            }
            drop(slot.volume.journal.lock()); // waits for a mirror's append in flight
            slot.volume.fence_report()
        })
        .await
    }

    /// Seals a fenced volume at `length`, and truncates the bytes after that offset (committed-bytes-only).
    ///
    /// # Errors
    /// `Incomplete` when the replica is shorter; `StaleEpoch` when it is not fenced at `epoch`; `FileSystem`.
    pub async fn seal_at(&self, volume: VolumeId, epoch: Epoch, length: u64) -> Result<(), VolumeError> {
        let slot = self.slot(volume)?;
        blocking(move || slot.volume.seal_at(epoch, length)).await
    }

    /// Fences a volume that has no other replica, and seals the volume at its committed length. Returns that length.
    ///
    /// # Errors
    /// As `fence`. `FileSystem` when the disk has failed, so that the fence can't be recorded. The volume then accepts
    /// no appends until the process restarts, but `state` still returns its committed length. After the restart, the
    /// volume must be fenced again before it is used.
    pub async fn seal(&self, volume: VolumeId, epoch: Epoch) -> Result<u64, VolumeError> {
        let length = self.fence(volume, epoch).await?;
        self.seal_at(volume, epoch, length).await?;
        Ok(length)
    }

    /// Commits the queued appends, refuses further appends, and records each volume's committed length. Reads continue.
    pub async fn shutdown(&self) {
        for slot in self.slots() {
            let settled = blocking(move || {
                slot.volume.stop();
                if let Some(appender) = &slot.appender {
                    appender.stop();
                }
                if slot.volume.disk.failed().is_none() && slot.volume.tail.lock().failed.is_none() {
                    slot.volume.settle()?;
                }
                Ok(())
            });
            if let Err(error) = settled.await {
                tracing::warn!(%error, "could not record the committed length at shutdown; recovery will scan more");
            }
        }
        if let Err(error) = self.note_lengths() {
            tracing::warn!(%error, "could not record the lengths of the open volumes at shutdown");
        }
    }
}
