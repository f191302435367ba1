//! Adds, drains, fails and removes the disks of a `VolumeSet`. Functions that change a disk block the calling thread.
//!
//! Invariants: only `add_disk` initialises a directory (no-identity-no-writes). The files of a failed disk are closed,
//! so that they count as missing, but are not deleted. A node without a stored list has one disk, which never fails
//! in this sense.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use meridian_env::{DiskError, Drives, FileSystem, entropy, says_no_space};
use meridian_topology::APPEND_ROOM_BYTES;
use meridian_types::{DiskId, Planted, VolumeId};

use super::inherited::{InheritedState, folder_of, names_in};
use crate::disks::DataDisk;
use crate::disks::list::{DiskIdentity, DiskList, DiskRecord, IDENTITY};
use crate::format::state::Phase;
use crate::volume::Volume;
use crate::{DISK_RESERVE_BYTES, ReplicaRole, VolumeError, VolumeSet};

/// The maximum number of disks of one node.
pub const DISKS_MAX: usize = 128;
/// The type of a disk for which the operator has named none.
const DEFAULT_TYPE: &str = "default";
/// The directory of the volume files, below the path of an added disk.
const VOLUMES: &str = "volumes";
/// Ends the path of a failed disk after an empty one has taken its place.
pub const REPLACED_ENDING: &str = " (replaced)";
/// The byte that release 0.1.0 writes into `probe_file`. Later releases write another one.
pub const FIRST_RELEASE_PROBE: u8 = 1;

/// The file that a node writes every few seconds, below the path of a disk.
pub fn probe_file(disk: &Path) -> PathBuf {
    disk.join(VOLUMES).join(format!("{IDENTITY}-probe"))
}

/// How a node finds its disks.
pub struct DiskSetup {
    /// The directory of volumes inside the node's data directory. The list of disks is stored beside it.
    pub directory: PathBuf,
    /// `node ID`, a space, and a text that names the datacenter and the cluster. It is written to each disk, and must
    /// never change.
    pub owner: String,
    /// Returns a handle of the file system with a failure state of its own.
    pub new_handle: Box<dyn Fn() -> Arc<dyn FileSystem> + Send + Sync>,
    /// `None` keeps the list of disks and the stubs in the data directory, without a copy.
    pub metadata: Option<MetadataSetup>,
}

/// Where the list of disks and the stubs are: with the copy of the metadata that the node runs on.
pub struct MetadataSetup {
    pub directory: PathBuf,
    /// Like `DiskSetup::new_handle`. Its changes also reach the other copy.
    pub new_handle: Box<dyn Fn() -> Arc<dyn FileSystem> + Send + Sync>,
}

/// The state of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskStatus {
    pub id: DiskId,
    /// The path that was added, or the node's data directory.
    pub path: PathBuf,
    pub disk_type: String,
    /// The name of the block device, if the operator has given it.
    pub device: Option<String>,
    /// The number of the file system's device (`st_dev`), if it is known.
    pub device_number: Option<u64>,
    /// Disks that share one of these fail together. Unknown for a failed disk.
    pub drives: Drives,
    /// Why it is draining, if it is.
    pub drain: Option<String>,
    /// Why it is out of use, if it is.
    pub failure: Option<String>,
    /// The node runs on the metadata on it, which moves away in a drain.
    pub has_metadata: bool,
    /// Replicas, mirrors and segments.
    pub volumes: u64,
    pub occupied_bytes: u64,
    /// `None` if it is not known.
    pub free_bytes: Option<u64>,
}

/// The list, and the disk of each of its records.
#[derive(Clone)]
pub(super) struct DiskTable {
    pub(super) list: DiskList,
    is_stored: bool,
    disks: BTreeMap<DiskId, Arc<DataDisk>>,
}

impl DiskSetup {
    pub(super) fn data(&self) -> &Path {
        self.directory.parent().unwrap_or(Path::new("."))
    }

    pub(super) fn metadata(&self) -> &Path {
        self.metadata.as_ref().map_or(self.data(), |metadata| &metadata.directory)
    }

    pub(super) fn metadata_handle(&self) -> Arc<dyn FileSystem> {
        self.metadata.as_ref().map_or(&self.new_handle, |metadata| &metadata.new_handle)()
    }

    pub(super) fn disk(&self, id: DiskId, path: Option<&Path>) -> Arc<DataDisk> {
        DataDisk::new(id, path.map_or_else(|| self.directory.clone(), |path| path.join(VOLUMES)), (self.new_handle)())
    }

    pub(super) fn identity(&self, id: DiskId) -> DiskIdentity {
        DiskIdentity { id, owner: self.owner.clone() }
    }
}

impl DiskTable {
    pub(super) fn read(setup: &DiskSetup) -> Result<Self, DiskError> {
        let handle = (setup.new_handle)();
        let stored = DiskList::read(&*handle, setup.metadata())?;
        let is_stored = stored.is_some();
        if !is_stored {
            handle.create_directory(&setup.directory)?;
        }
        let list = stored.unwrap_or_else(|| DiskList {
            disks: vec![new_record(DiskId(0), None)],
            has_lost: false,
            lengths: BTreeMap::new(),
        });
        let disks = list.disks.iter().map(|record| (record.id, setup.disk(record.id, record.path.as_deref())));
        Ok(Self { disks: disks.collect(), list, is_stored })
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&DiskRecord, &Arc<DataDisk>)> {
        self.list.disks.iter().map(|record| (record, &self.disks[&record.id]))
    }

    pub(super) fn working(&self) -> impl Iterator<Item = (&DiskRecord, &Arc<DataDisk>)> {
        self.all().filter(|(_, disk)| disk.works())
    }

    /// The disks that get new files.
    pub(super) fn active(&self) -> impl Iterator<Item = &Arc<DataDisk>> {
        self.working().filter(|(record, _)| record.drain.is_none()).map(|(_, disk)| disk)
    }

    /// The failure domain of each working disk, which is named by its first disk. Disks that share a drive are in one.
    pub(super) fn domains(&self) -> BTreeMap<DiskId, DiskId> {
        let disks: Vec<&Arc<DataDisk>> = self.working().map(|(_, disk)| disk).collect();
        let drives: Vec<&Drives> = disks.iter().map(|disk| disk.drives()).collect();
        disks.iter().zip(Drives::domains(&drives)).map(|(disk, first)| (disk.id, disks[first].id)).collect()
    }

    /// The number of failure domains with a disk that gets new files and that `counts`.
    pub(super) fn domain_count(&self, counts: impl Fn(&DataDisk) -> bool) -> usize {
        let domains = self.domains();
        let counted = self.active().filter(|disk| counts(disk));
        counted.filter_map(|disk| domains.get(&disk.id)).collect::<BTreeSet<_>>().len()
    }

    /// One of the disks that get new files for each file system.
    fn file_systems(&self) -> impl Iterator<Item = &Arc<DataDisk>> {
        let mut seen = BTreeSet::new();
        self.active().filter(move |disk| disk.device.device_number(&disk.directory).is_none_or(|it| seen.insert(it)))
    }

    pub(super) fn get(&self, id: DiskId) -> Result<(&DiskRecord, &Arc<DataDisk>), VolumeError> {
        self.all().find(|(record, _)| record.id == id).ok_or_else(|| refused("the disk was removed"))
    }
}

fn new_record(id: DiskId, path: Option<PathBuf>) -> DiskRecord {
    DiskRecord { id, path, disk_type: DEFAULT_TYPE.to_owned(), device: None, drain: None, obsolete: BTreeSet::new() }
}

pub(super) fn refused(reason: impl Into<String>) -> VolumeError {
    VolumeError::DiskRefused(reason.into())
}

/// The data disks of a node: their states, their room, and the moves of files between them.
pub struct DataDisks<'s> {
    pub(super) set: &'s VolumeSet,
}

impl VolumeSet {
    pub fn data_disks(&self) -> DataDisks<'_> {
        DataDisks { set: self }
    }
}

impl DataDisks<'_> {
    pub(super) fn table(&self) -> Arc<DiskTable> {
        Arc::clone(&self.set.table.read())
    }

    /// Changes the table. Its list is durable before the change takes effect.
    pub(super) fn change_table(&self, change: impl FnOnce(&mut DiskTable)) -> Result<(), DiskError> {
        let _storing = self.set.storing.lock();
        let before = self.table();
        let mut table = DiskTable::clone(&before);
        change(&mut table);
        if table.list != before.list {
            if !std::mem::replace(&mut table.is_stored, true) {
                for (record, disk) in before.all() {
                    self.set.setup.identity(record.id).write(&*disk.device, &disk.directory)?;
                }
            }
            table.list.write(&*self.set.setup.metadata_handle(), self.set.setup.metadata())?;
        }
        *self.set.table.write() = Arc::new(table);
        self.set.changes.wake();
        Ok(())
    }

    /// Opens the volumes of all disks when the node starts.
    pub(super) fn load_disks(&self) -> Result<(), VolumeError> {
        let table = self.table();
        for (record, disk) in table.all() {
            match self.probe_disk(record.id).and_then(|()| self.set.load(disk)) {
                Ok(()) => self.change_table(|table| table.list.change(record.id, |it| it.obsolete.clear()))?,
                Err(error) if table.is_stored => disk.fail(error.to_string()),
                Err(error) => return Err(error.into()),
            }
        }
        self.close_failed_disks()
    }

    /// The disks in the order in which they were added. Reads their free space.
    pub fn disks(&self) -> Vec<DiskStatus> {
        let mut used = BTreeMap::<DiskId, (u64, u64)>::new();
        let copies = |volume: Arc<Volume>| {
            let occupied_bytes = volume.space().occupied_bytes;
            volume.disk.disks().into_iter().map(move |disk| (disk.id, occupied_bytes))
        };
        let volumes = self.set.all_opened().into_iter().flat_map(copies);
        for (disk, occupied_bytes) in
            volumes.chain(self.set.segment_files().segments().iter().map(|it| (it.disk, it.occupied_bytes)))
        {
            let (count, bytes) = used.entry(disk).or_default();
            (*count, *bytes) = (*count + 1, *bytes + occupied_bytes);
        }
        let status = |(record, disk): (&DiskRecord, &Arc<DataDisk>)| {
            let DiskRecord { id, path, disk_type, device, drain, .. } = record.clone();
            let (volumes, occupied_bytes) = used.get(&id).copied().unwrap_or_default();
            let working = Some(disk).filter(|disk| disk.works());
            DiskStatus {
                id,
                path: path.unwrap_or_else(|| self.set.setup.data().to_owned()),
                disk_type,
                device,
                device_number: working.and_then(|disk| disk.device.device_number(&disk.directory)),
                drives: working.map(|disk| disk.drives().clone()).unwrap_or_default(),
                drain,
                failure: disk.failure(),
                has_metadata: self.has_metadata(record),
                volumes,
                occupied_bytes,
                free_bytes: working.and_then(|disk| disk.device.free_bytes(&disk.directory)),
            }
        };
        self.table().all().map(status).collect()
    }

    /// The directories that get new files, one for each file system, with its free bytes.
    pub fn active_directories(&self) -> Vec<(PathBuf, u64)> {
        self.table().file_systems().filter_map(|disk| Some((disk.directory.clone(), disk.free_bytes()?))).collect()
    }

    /// The number of disks that get new files.
    pub fn active_count(&self) -> usize {
        self.table().active().count()
    }

    /// The number of disks that get new files, where those that share a drive count as one.
    pub fn drive_count(&self) -> usize {
        self.table().domain_count(|_| true)
    }

    /// The disks with a file of a volume.
    pub fn disks_of(&self, volume: VolumeId) -> Vec<DiskId> {
        self.set.opened(volume).map(|it| it.disk.disks().iter().map(|disk| disk.id).collect()).unwrap_or_default()
    }

    /// Whether a disk that gets new files has more free space than its reserve, which needles may not use.
    pub fn has_room(&self) -> bool {
        self.table().active().any(|disk| disk.free_bytes().is_none_or(|free| free >= DISK_RESERVE_BYTES))
    }

    /// The bytes that needles may still take on the emptiest disk that gets new files.
    pub fn room_bytes(&self) -> u64 {
        let table = self.table();
        let free = table.active().map(|disk| disk.free_bytes().unwrap_or(u64::MAX));
        free.max().unwrap_or(0).saturating_sub(DISK_RESERVE_BYTES)
    }

    /// Whether the disk of a volume may refuse its next appends, while another disk has room for many.
    pub fn is_cramped(&self, volume: VolumeId) -> bool {
        let Ok(volume) = self.set.opened(volume) else { return false };
        (volume.check_room(APPEND_ROOM_BYTES).is_err() && self.room_bytes() >= 2 * APPEND_ROOM_BYTES)
            || (volume.check_room(0).is_err() && self.has_room())
    }

    /// Whether the disk of a volume seems to hang. While its files are being created, any disk may be the one.
    pub fn is_on_late_disk(&self, volume: VolumeId) -> bool {
        match self.set.opened(volume) {
            Ok(volume) => volume.disk.disks().iter().any(|disk| disk.is_late()),
            Err(_) => self.set.creating.is_locked(volume) && self.table().all().any(|(_, disk)| disk.is_late()),
        }
    }

    /// Records whether the probe of a disk is overdue. Such a disk gets no new files if there is another one.
    pub fn set_late(&self, id: DiskId, is_late: bool) {
        if let Ok((_, disk)) = self.table().get(id) {
            disk.is_late.store(is_late, Ordering::Relaxed);
        }
    }

    /// Like `probe_disk`, but also writes and syncs a byte, unless the disk is full.
    ///
    /// # Errors
    /// As `probe_disk`; the error of the write.
    pub fn probe_writes(&self, id: DiskId) -> Result<(), DiskError> {
        self.probe_disk(id)?;
        let table = self.table();
        let Ok((_, disk)) = table.get(id) else { return Ok(()) };
        if disk.device.free_bytes(&disk.directory).is_some_and(|free| free < DISK_RESERVE_BYTES) {
            return Ok(());
        }
        let path = disk.probe();
        disk.change(|| {
            let file = match disk.device.open(&path) {
                Err(error) if error.is_not_found() => disk.device.create(&path),
                opened => opened,
            }?;
            file.write_at(&[IoSlice::new(&[FIRST_RELEASE_PROBE + 1])], 0)?;
            file.sync_data()
        })
    }

    /// Whether the disk of a volume has room for more needles. True if the volume is not here.
    pub fn has_room_for(&self, volume: VolumeId) -> bool {
        self.set.opened(volume).map_or(true, |volume| volume.check_room(0).is_ok())
    }

    /// Why a disk that is still in use accepts no more writes, if there is one.
    pub fn disk_failure(&self) -> Option<String> {
        self.table().working().find_map(|(_, disk)| disk.device.failed())
    }

    /// Whether a disk is out of use, and may return with its files.
    pub fn has_failed_disk(&self) -> bool {
        self.table().all().any(|(_, disk)| !disk.works())
    }

    /// Whether files may still appear here: with a failed disk, or because they are inherited.
    pub fn awaits_files(&self) -> bool {
        self.has_failed_disk() || self.set.inheritance().awaits_any()
    }

    /// The disks that `probe_disk` should check regularly.
    pub fn probed_disks(&self) -> Vec<DiskId> {
        let table = self.table();
        table.working().filter(|_| table.is_stored).map(|(record, _)| record.id).collect()
    }

    /// Reads the identity of a disk from its device.
    ///
    /// # Errors
    /// The file can't be read, or names another disk.
    pub fn probe_disk(&self, id: DiskId) -> Result<(), DiskError> {
        let table = self.table();
        match table.get(id) {
            Ok((_, disk)) if table.is_stored && !Planted::DiskIdentityIgnored.is_enabled() => {
                self.set.setup.identity(id).check(&*disk.device, &disk.directory)
            }
            _ => Ok(()),
        }
    }

    /// A disk whose identity has just been read (no-identity-no-writes).
    pub(super) fn probed(&self, id: DiskId) -> Result<Arc<DataDisk>, VolumeError> {
        self.probe_disk(id)?;
        Ok(Arc::clone(self.table().get(id)?.1))
    }

    /// Takes a disk out of use. It does not block. `close_failed_disks` must follow.
    pub fn fail_disk(&self, id: DiskId, reason: String) {
        if let Ok((_, disk)) = self.table().get(id) {
            disk.fail(reason);
        }
    }

    /// Takes the disks out of use on which a write has failed, and closes the volumes of all failed disks. It never
    /// waits for a data disk. Call it regularly.
    ///
    /// # Errors
    /// `FileSystem` if the list can't be written.
    pub fn close_failed_disks(&self) -> Result<(), VolumeError> {
        let table = self.table();
        for (record, disk) in table.working().filter(|_| table.is_stored) {
            // A node starts again by itself after a sync has failed on a full disk.
            if let Some(reason) = disk.device_error().filter(|reason| !says_no_space(reason)) {
                disk.fail(reason.clone());
                // If the disk works at the next start, it is only emptied.
                let _ = self.drain_disk(record.id, Some(reason));
            }
        }
        if !self.has_failed_disk() {
            return Ok(());
        }
        self.set.segments.write().retain(|_, segment| segment.disk.works());
        self.set.twins().leave_failed_disks();
        let closed: Vec<_> =
            self.set.slots.write().extract_if(.., |_, slot| !slot.volume.disk.current().works()).collect();
        for (volume, slot) in closed {
            slot.volume.stop();
            slot.appender.iter().for_each(|appender| appender.abandon());
            self.set.changes.report(volume);
            self.set.replacements.fetch_add(1, Ordering::Relaxed);
        }
        Ok(self.note_written(&self.set.all_opened())?)
    }

    /// Makes sure that no failed disk returns with an older file of a volume that takes appends here. Such a file
    /// would pass for the whole replica (seal-keeps-acknowledged). A volume that has lost its twin takes no more.
    pub(super) fn note_written(&self, volumes: &[Arc<Volume>]) -> Result<(), DiskError> {
        let is_written = |it: &&Arc<Volume>| {
            !it.end_appends_without_twin() && it.role != ReplicaRole::Mirror && it.tail.lock().phase == Phase::Open
        };
        self.note_obsolete(volumes.iter().filter(is_written).map(|it| (it.id(), Some(it.disk.current().id))))
    }

    /// Records volumes as obsolete on all failed disks, except for the disk that is given with each.
    pub(super) fn note_obsolete(
        &self,
        volumes: impl Iterator<Item = (VolumeId, Option<DiskId>)>,
    ) -> Result<(), DiskError> {
        self.change_table(|DiskTable { list, disks, .. }| {
            for (volume, except) in volumes {
                let failed = list.disks.iter_mut().filter(|it| Some(it.id) != except && !disks[&it.id].works());
                failed.for_each(|record| _ = record.obsolete.insert(volume));
            }
        })
    }

    /// A counter that increases when files are closed or replaced, which may make them shorter.
    pub fn replacements(&self) -> u64 {
        self.set.replacements.load(Ordering::Relaxed)
    }

    /// Whether the file of a volume that should be here will never return.
    pub(super) fn is_lost(&self, volume: VolumeId) -> bool {
        self.table().list.has_lost
            && !self.has_failed_disk()
            && !self.is_unopened(volume)
            && self.set.role(volume).is_none()
    }

    pub(super) fn is_unopened(&self, volume: VolumeId) -> bool {
        self.set.unopened().iter().any(|(stem, _)| stem.starts_with(&format!("{volume}-")))
    }

    /// Initialises an empty directory as a disk, or takes a failed disk into use again, which may be at a new path. For
    /// a disk that is in use, only the given settings change. Durable on return.
    ///
    /// # Errors
    /// `DiskRefused` says what is wrong with the directory; `FileSystem`.
    pub fn add_disk(&self, path: &Path, disk_type: Option<String>, device: Option<String>) -> Result<(), VolumeError> {
        let _command = self.set.commanding.lock();
        let (table, path) = (self.table(), Some(path).filter(|path| *path != self.set.setup.data()));
        let at_path = table.all().find(|(record, _)| record.path.as_deref() == path);
        let (disk, is_in_use) = match at_path.filter(|(_, disk)| disk.works()) {
            Some((_, disk)) => (Arc::clone(disk), true),
            None => (self.take_directory(&table, path, at_path.map(|(record, _)| record.id))?, false),
        };
        let changed = self.change_table(|table| {
            if table.disks.insert(disk.id, Arc::clone(&disk)).is_none() {
                table.list.disks.push(new_record(disk.id, None));
            }
            if let Some((other, _)) = at_path.filter(|(record, _)| record.id != disk.id) {
                let free_path = table.get(disk.id).ok().and_then(|(record, _)| record.path.clone());
                table.list.change(other.id, |record| record.path = free_path);
            }
            table.list.change(disk.id, |record| {
                record.disk_type = disk_type.unwrap_or_else(|| record.disk_type.clone());
                record.device = device.or(record.device.take());
                if !is_in_use {
                    (record.path, record.drain, record.obsolete) = (path.map(Path::to_owned), None, BTreeSet::new());
                }
            });
        });
        changed.as_ref().err().filter(|_| !is_in_use).inspect(|error| disk.fail(error.to_string()));
        Ok(changed?)
    }

    /// Initialises the empty directory at the path of a failed disk as a new disk. The failed one stays in the list
    /// until it is given up, with `REPLACED_ENDING` behind its path. Durable on return.
    ///
    /// # Errors
    /// As `add_disk`.
    pub fn replace_disk(&self, id: DiskId) -> Result<(), VolumeError> {
        let _command = self.set.commanding.lock();
        let table = self.table();
        let (old, _) = table.get(id)?;
        let new = self.take_directory(&table, old.path.as_deref(), None)?;
        let mut aside = old.path.as_deref().unwrap_or(self.set.setup.data()).as_os_str().to_owned();
        aside.push(REPLACED_ENDING);
        Ok(self.change_table(|table| {
            table.list.change(id, |record| record.path = Some(aside.into()));
            if table.disks.insert(new.id, Arc::clone(&new)).is_none() {
                table.list.disks.push(DiskRecord { disk_type: old.disk_type.clone(), ..new_record(new.id, None) });
            }
            table.list.change(new.id, |record| record.path.clone_from(&old.path));
        })?)
    }

    /// `expected` is the failed disk that the list has at this path.
    fn take_directory(
        &self,
        table: &DiskTable,
        path: Option<&Path>,
        expected: Option<DiskId>,
    ) -> Result<Arc<DataDisk>, VolumeError> {
        if let Some(path) = path {
            if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
                return Err(refused("the path must be absolute, and must not contain `..`"));
            }
            let used = table.list.disks.iter().filter_map(|record| record.path.as_deref());
            if let Some(outer) =
                used.chain([self.set.setup.data()]).find(|used| path.starts_with(used) && path != *used)
            {
                return Err(refused(format!("it is inside {}, which this node uses already", outer.display())));
            }
        }
        let new = self.set.setup.disk(DiskId(entropy::below(u64::MAX - 1) + 1), path);
        let found = match DiskIdentity::read(&*new.device, &new.directory) {
            Err(error) if error.is_not_found() => None,
            Ok(found) if found.owner != self.set.setup.owner => {
                return Err(refused(format!("it belongs to {}", found.owner)));
            }
            found => Some(found?.id),
        };
        // Two disks may return at each other's paths.
        if expected.is_some() && found.is_none_or(|id| !table.disks.contains_key(&id)) {
            return Err(refused(
                "the failed disk of this path is not there; mount it, or use `meridian disk remove --lost` first",
            ));
        }
        match found.and_then(|id| table.disks.get(&id)) {
            Some(old) if old.works() => Err(refused(format!("this disk is in use as {}", old.directory.display()))),
            Some(old) if old.is_changing() => Err(refused("a write to it still hangs; wait, or restart the node")),
            Some(old) => {
                self.close_failed_disks()?;
                let disk = self.set.setup.disk(old.id, path);
                self.set.load(&disk).inspect_err(|error| disk.fail(error.to_string()))?;
                Ok(disk)
            }
            None if table.disks.len() >= DISKS_MAX => Err(refused(format!("a node has at most {DISKS_MAX} disks"))),
            None if found.is_none() && !names_in(&folder_of(&new))?.is_empty() => {
                Err(refused("it has files in volumes/inherited; a new disk must be empty"))
            }
            None => {
                // A disk that was taken over may have been a data directory, with other files beside the volumes.
                self.initialise(&new, path.filter(|_| found.is_none()))?;
                self.set.inheritance().load(&new)?;
                Ok(new)
            }
        }
    }

    fn initialise(&self, disk: &DataDisk, path: Option<&Path>) -> Result<(), VolumeError> {
        let mut names = match path.map(|path| disk.device.list(path)).transpose() {
            Err(error) if error.is_not_found() => {
                return Err(refused("there is no such directory; mount the disk there"));
            }
            names => names?.unwrap_or_default(),
        };
        if names.is_empty() {
            disk.device.create_directory(&disk.directory)?;
            names = disk.device.list(&disk.directory)?;
            names.retain(|name| !name.starts_with(IDENTITY)); // from an interrupted attempt
        }
        if let Some(name) = names.first() {
            return Err(refused(format!("it has files, such as {name}; a new disk must be empty")));
        }
        disk.device.sync_directory(path.unwrap_or(self.set.setup.data()))?;
        Ok(self.set.setup.identity(disk.id).write(&*disk.device, &disk.directory)?)
    }

    /// Begins to drain a disk for `reason`, or ends that with `None`. Durable on return.
    ///
    /// # Errors
    /// `DiskRefused` if no other disk could take the files; `FileSystem`.
    pub fn drain_disk(&self, id: DiskId, reason: Option<String>) -> Result<(), VolumeError> {
        let mut outcome = Err(refused("no other disk of this node can take its files; add one, or drain the node"));
        self.change_table(|table| {
            if reason.is_none() || table.active().any(|disk| disk.id != id) {
                table.list.change(id, |record| record.drain = reason);
                outcome = Ok(());
            }
        })?;
        outcome
    }

    /// Makes `remove_disk` refuse the data directory too, as long as the node runs on the metadata in it.
    pub fn let_metadata_leave(&self) {
        self.set.can_metadata_leave.store(true, Ordering::Relaxed);
    }

    fn has_metadata(&self, record: &DiskRecord) -> bool {
        match (&record.path, self.set.setup.metadata() == self.set.setup.data()) {
            (Some(path), false) => self.set.setup.metadata().parent() == Some(path),
            (None, true) => self.set.can_metadata_leave.load(Ordering::Relaxed),
            _ => false,
        }
    }

    /// Removes a drained disk from the list or, with `is_lost`, a failed one with whatever it holds. Durable on return.
    ///
    /// # Errors
    /// `DiskRefused` if the disk is in another state; `FileSystem`.
    pub fn remove_disk(&self, id: DiskId, is_lost: bool) -> Result<(), VolumeError> {
        let (_command, table) = (self.set.commanding.lock(), self.table());
        let (record, disk) = table.get(id)?;
        if self.has_metadata(record) && !(is_lost && record.path.is_none()) {
            return Err(refused("the node runs on the metadata on this disk; drain it first"));
        }
        let busy = || refused("a file is being created or removed; try again");
        let _creating = disk.works().then(|| self.set.creating.lock_all().ok_or_else(busy)).transpose()?;
        match (disk.works(), is_lost) {
            (false, true) => self.close_failed_disks()?,
            (false, false) => return Err(refused("it has failed; add it again, or give up its files with --lost")),
            (true, true) => return Err(refused("it works; remove it without --lost")),
            (true, false) => {
                if record.drain.is_none() || self.set.moving.lock().values().any(|to| *to == id) {
                    return Err(refused("it still gets files; drain it first"));
                }
                let inherited = self.set.inheritance().files();
                if inherited.iter().any(|(file, state)| file.disk == id && *state != InheritedState::Kept) {
                    return Err(refused("its inherited files are not taken over yet; see `meridian disk list`"));
                }
                let names = disk.device.list(&disk.directory)?;
                let is_elsewhere = |volume| self.set.opened(volume).is_ok_and(|it| !it.disk.is_on(id));
                let mut volumes = names.iter().filter_map(|name| super::loading::volume_of(name));
                if let Some(volume) = volumes.find(|volume| !is_elsewhere(*volume)) {
                    return Err(refused(format!("it still has files of volume {volume}")));
                }
                if let Some(name) = names.iter().find(|name| name.contains(crate::segment_file::SEGMENT_ENDING)) {
                    return Err(refused(format!("it still has the segment {name}")));
                }
                self.probe_disk(id)?; // the directory of an unmounted disk looks empty too
            }
        }
        self.change_table(|table| {
            table.list.disks.retain(|record| record.id != id);
            table.list.has_lost |= is_lost;
            table.disks.remove(&id);
        })?;
        self.set.unopened.lock().retain(|(disk, ..)| *disk != id);
        if is_lost { Ok(()) } else { Ok(disk.remove_files(IDENTITY)?) }
    }
}
