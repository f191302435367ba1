//! The files that a node has inherited with the disk of a former node (docs/design/disks.md#takeover).
//!
//! They wait in the folder `inherited` of their disk, where nothing reads them. Higher layers judge each of them, and
//! then install or discard it.
//!
//! Invariants: a disk gets this node's identity only after all of its files are in that folder. A file leaves the
//! folder only verified, and a crash never divides the files of a volume (inherited-files-are-judged).

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_env::{DiskError, entropy};
use meridian_types::{DiskId, NodeId, Segment, VolumeId};
use parking_lot::Mutex;

use super::data_disks::refused;
use super::loading::{stems, volume_of};
use crate::disks::list::{DiskIdentity, IDENTITY};
use crate::disks::{DISCARD, DataDisk, blocking};
use crate::segment_file::{DRAFT_ENDING, SEGMENT_ENDING, SegmentFile};
use crate::status::SegmentName;
use crate::volume::{Files, open};
use crate::{VolumeError, VolumeSet};

/// The folder, beside the volume files of a disk.
const INHERITED: &str = "inherited";
/// The ending of a state file while the files of its volume leave the folder.
pub(super) const TAKEN: &str = ".taken";
/// A running node writes the probe of each of its disks twice within this time.
const WRITER_WAIT: Duration = Duration::from_secs(7);
/// The bytes that one step of a verification reads.
pub(super) const VERIFIED_BYTES_IN_STEP: u64 = 4 << 20;

/// Which node of this datacenter has last used a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormerOwner {
    /// With another data directory.
    ThisNode,
    Sibling(NodeId),
}

/// A segment, or the files of a replica or a mirror.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InheritedFile {
    pub volume: VolumeId,
    pub disk: DiskId,
    pub segment: Option<SegmentName>,
    pub(super) stem: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InheritedState {
    /// Its volume is not copied to this node meanwhile.
    Awaited,
    /// It is still tried, but nothing waits for it.
    Overdue,
    /// It can't be used, and may have bytes that no other file has. The next start judges it again.
    Kept,
}

#[derive(Default)]
pub(super) struct InheritedFiles {
    files: Mutex<BTreeMap<InheritedFile, InheritedState>>,
    expects_disks: AtomicBool,
}

/// The disks that a node takes over, and their files.
pub struct Inheritance<'s> {
    pub(super) set: &'s VolumeSet,
}

impl VolumeSet {
    pub fn inheritance(&self) -> Inheritance<'_> {
        Inheritance { set: self }
    }
}

impl Inheritance<'_> {
    /// `None` if the directory needs no takeover before `add_disk`. Blocks, and changes nothing.
    ///
    /// # Errors
    /// `DiskRefused` if it is a disk of another datacenter or cluster; `Disk`.
    pub fn former_owner(&self, path: &Path) -> Result<Option<FormerOwner>, VolumeError> {
        let setup = &self.set.setup;
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) || path == setup.data() {
            return Ok(None);
        }
        let disk = setup.disk(DiskId(0), Some(path));
        let found = match DiskIdentity::read(&*disk.device, &disk.directory) {
            Err(error) if error.is_not_found() => return Ok(None),
            found => found?,
        };
        if found.owner == setup.owner {
            let is_listed = self.set.data_disks().table().get(found.id).is_ok();
            return Ok((!is_listed && !volume_files(&disk)?.is_empty()).then_some(FormerOwner::ThisNode));
        }
        match (node_and_site(&found.owner), node_and_site(&setup.owner)) {
            (Some((node, site)), Some((_, own_site))) if site == own_site => Ok(Some(FormerOwner::Sibling(node))),
            _ => Err(refused(format!("it belongs to {}, and this is {}", found.owner, setup.owner))),
        }
    }

    /// Sets the files of a disk aside, and makes it a disk of this node, which `add_disk` then accepts. The caller has
    /// checked that its former owner never uses it again. Durable on return.
    ///
    /// # Errors
    /// `DiskRefused` if another process still writes to it; `Disk`.
    pub async fn take_over(&self, path: PathBuf) -> Result<(), VolumeError> {
        let set = self.set.shared();
        let disk = set.setup.disk(DiskId(entropy::below(u64::MAX - 1) + 1), Some(&path));
        let probed = Arc::clone(&disk);
        blocking(move || Ok(probed.device.remove(&probed.probe())?)).await?;
        tokio::time::sleep(WRITER_WAIT).await;
        blocking(move || {
            let _command = set.commanding.lock();
            if set.inheritance().former_owner(&path)?.is_none() {
                return Ok(()); // the command was repeated
            }
            match disk.device.open(&disk.probe()) {
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error.into()),
                Ok(_) => return Err(refused("its former node still writes to it; stop that process")),
            }
            set_aside(&disk)?;
            Ok(set.setup.identity(disk.id).write(&*disk.device, &disk.directory)?)
        })
        .await
    }

    /// Lists the inherited files of a disk, before its other files are opened.
    pub(super) fn load(&self, disk: &Arc<DataDisk>) -> Result<(), DiskError> {
        let folder = folder_of(disk);
        finish_moves(disk)?;
        for name in names_in(&folder)? {
            match name.strip_suffix(DISCARD) {
                Some(stem) => folder.remove_marked(stem)?,
                None if name.ends_with(DRAFT_ENDING) => folder.remove_files(&name)?,
                None => {}
            }
        }
        let names = names_in(&folder)?;
        let mut found = Vec::new();
        for (stem, has_state) in stems(&names) {
            if has_state || open::holds_needles(&*folder.device, &Files::of_stem(&folder.directory, &stem))? {
                let volume = volume_of(&stem);
                found.extend(volume.map(|volume| InheritedFile { volume, disk: disk.id, segment: None, stem }));
            } else {
                folder.remove_files(&format!("{stem}."))?;
            }
        }
        for name in names.iter().filter_map(|name| SegmentName::parse(name.strip_suffix(SEGMENT_ENDING)?)) {
            let stem = name.to_string();
            found.push(InheritedFile { volume: name.volume, disk: disk.id, segment: Some(name), stem });
        }
        let mut files = self.set.inherited.files.lock();
        files.retain(|file, _| file.disk != disk.id);
        files.extend(found.into_iter().map(|file| (file, InheritedState::Awaited)));
        Ok(())
    }

    fn works(&self, disk: DiskId) -> bool {
        self.set.data_disks().table().get(disk).is_ok_and(|(_, disk)| disk.works())
    }

    /// The inherited files on the working disks, by volume.
    pub fn files(&self) -> Vec<(InheritedFile, InheritedState)> {
        let files = self.set.inherited.files.lock().clone();
        files.into_iter().filter(|(file, _)| self.works(file.disk)).collect()
    }

    /// Those of `files` that belong to one volume.
    pub fn files_of(&self, volume: VolumeId) -> Vec<(InheritedFile, InheritedState)> {
        let first = InheritedFile { volume, disk: DiskId(0), segment: None, stem: String::new() };
        let files = self.set.inherited.files.lock();
        let of_volume = files.range(first..).take_while(|(file, _)| file.volume == volume);
        of_volume.filter(|(file, _)| self.works(file.disk)).map(|(file, state)| (file.clone(), *state)).collect()
    }

    /// Whether a file of this volume is `Awaited`.
    pub fn awaits(&self, volume: VolumeId) -> bool {
        self.files_of(volume).iter().any(|(_, state)| *state == InheritedState::Awaited)
    }

    pub(super) fn awaits_any(&self) -> bool {
        let files = self.set.inherited.files.lock();
        files.iter().any(|(file, state)| *state == InheritedState::Awaited && self.works(file.disk))
    }

    /// Whether repair should wait for this node, which judges files or expects disks.
    pub fn is_taking_over(&self) -> bool {
        self.set.inherited.expects_disks.load(Ordering::Relaxed) || self.awaits_any()
    }

    pub fn expect_disks(&self, expects: bool) {
        self.set.inherited.expects_disks.store(expects, Ordering::Relaxed);
    }

    /// `None` says that the file was installed or discarded.
    pub fn set_state(&self, file: &InheritedFile, state: Option<InheritedState>) {
        let mut files = self.set.inherited.files.lock();
        match state {
            Some(state) => _ = files.insert(file.clone(), state),
            None => _ = files.remove(file),
        }
        self.set.changes.wake();
    }

    /// The disk of a file. Its identity has just been read (no-identity-no-writes). Blocks.
    pub(super) fn disk_of(&self, file: &InheritedFile) -> Result<Arc<DataDisk>, VolumeError> {
        self.set.data_disks().probe_disk(file.disk)?;
        let table = self.set.data_disks().table();
        let disk = Some(table.get(file.disk)?.1).filter(|disk| disk.works());
        disk.cloned().ok_or_else(|| refused("its disk has failed"))
    }

    /// Deletes a file. Durable on return.
    ///
    /// # Errors
    /// `Disk`.
    pub async fn discard(&self, file: &InheritedFile) -> Result<(), VolumeError> {
        let set = self.set.shared();
        let file = file.clone();
        blocking(move || Ok(discard(&*set.inheritance().disk_of(&file)?, &file)?)).await
    }

    /// Reads all of an inherited segment from its device, and returns whether it is `expected`.
    ///
    /// # Errors
    /// `Disk`, if the failure is not that of the file.
    pub async fn verify_segment(
        &self,
        file: &InheritedFile,
        name: SegmentName,
        expected: &Segment,
    ) -> Result<bool, VolumeError> {
        let set = self.set.shared();
        let file = file.clone();
        let open = move || Ok(SegmentFile::open(&folder_of(&*set.inheritance().disk_of(&file)?), name));
        let segment = Arc::new(blocking(open).await?);
        let is_expected = segment.header().is_some_and(|it| it.hash == expected.hash && it.length == expected.length);
        if segment.is_damaged() || !is_expected {
            return Ok(false);
        }
        for start in (0..expected.length).step_by(VERIFIED_BYTES_IN_STEP as usize) {
            let checked = Arc::clone(&segment);
            match blocking(move || checked.check(start..start + VERIFIED_BYTES_IN_STEP)).await {
                Err(VolumeError::DamagedSegment(_)) => return Ok(false),
                checked => checked?,
            }
        }
        Ok(true)
    }

    /// Uses a verified segment, unless the node has it already. Durable on return.
    ///
    /// # Errors
    /// `Disk`.
    pub async fn install_segment(&self, file: &InheritedFile, name: SegmentName) -> Result<(), VolumeError> {
        let set = self.set.shared();
        let file = file.clone();
        blocking(move || {
            let disk = set.inheritance().disk_of(&file)?;
            if set.segment_files().segment(name).is_some_and(|known| !known.is_damaged) {
                return Ok(discard(&disk, &file)?);
            }
            move_files(&folder_of(&disk), &disk, &[format!("{name}{SEGMENT_ENDING}")])?;
            Ok(set.segment_files().add_segment(SegmentFile::open(&disk, name))?)
        })
        .await
    }
}

/// The id of the node in the name of an owner, and the rest, which names its datacenter and its cluster.
fn node_and_site(owner: &str) -> Option<(NodeId, &str)> {
    let (node, site) = owner.strip_prefix("node ")?.split_once(' ')?;
    Some((NodeId(node.parse().ok()?), site))
}

pub(super) fn folder_of(disk: &DataDisk) -> Arc<DataDisk> {
    DataDisk::new(disk.id, disk.directory.join(INHERITED), Arc::clone(&disk.device))
}

/// Empty if the directory does not exist.
pub(super) fn names_in(folder: &DataDisk) -> Result<Vec<String>, DiskError> {
    folder
        .device
        .list(&folder.directory)
        .or_else(|error| if error.is_not_found() { Ok(Vec::new()) } else { Err(error) })
}

fn volume_files(disk: &DataDisk) -> Result<Vec<String>, DiskError> {
    Ok(names_in(disk)?.into_iter().filter(|name| !name.starts_with(IDENTITY)).collect())
}

fn move_files(from: &DataDisk, to: &DataDisk, names: &[String]) -> Result<(), DiskError> {
    to.change(|| {
        names.iter().try_for_each(|name| to.device.rename(&from.directory.join(name), &to.directory.join(name)))?;
        to.device.sync_directory(&to.directory)?;
        to.device.sync_directory(&from.directory)
    })
}

/// Moves all files of a disk into its folder. It may have been interrupted before.
fn set_aside(disk: &DataDisk) -> Result<(), DiskError> {
    let folder = folder_of(disk);
    disk.device.create_directory(&folder.directory)?;
    finish_moves(disk)?;
    // The state files go last. So a volume with one in both places has two sets of files, which must not be mixed.
    let (states, others): (Vec<String>, Vec<String>) =
        volume_files(disk)?.into_iter().partition(|name| name.ends_with(Files::STATE));
    for name in names_in(&folder)?.iter().filter(|name| states.binary_search(name).is_ok()) {
        let stem = name.trim_end_matches(Files::STATE);
        folder.mark(stem)?;
        folder.remove_marked(stem)?;
    }
    move_files(disk, &folder, &others)?;
    move_files(disk, &folder, &states)
}

/// Completes the moves out of the folder that a crash has interrupted.
fn finish_moves(disk: &DataDisk) -> Result<(), DiskError> {
    let names = names_in(&folder_of(disk))?;
    names.iter().filter_map(|name| name.strip_suffix(TAKEN)).try_for_each(|stem| finish_move(disk, stem))
}

/// Moves the files of a volume out of the folder. Its mark `TAKEN` goes last, and becomes the state file again.
pub(super) fn finish_move(disk: &DataDisk, stem: &str) -> Result<(), DiskError> {
    let folder = folder_of(disk);
    let prefix = format!("{stem}.");
    let mut names = names_in(&folder)?;
    names.retain(|name| name.starts_with(&prefix) && !name.ends_with(TAKEN));
    move_files(&folder, disk, &names)?;
    let state = Files::of_stem(&disk.directory, stem).state;
    disk.change(|| disk.device.rename(&folder.directory.join(format!("{stem}{TAKEN}")), &state))?;
    move_files(&folder, disk, &[])
}

pub(super) fn discard(disk: &DataDisk, file: &InheritedFile) -> Result<(), DiskError> {
    let folder = folder_of(disk);
    match folder.mark(&file.stem) {
        Err(error) if !error.is_not_found() => Err(error),
        _ => folder.remove_files(&format!("{}.", file.stem)),
    }
}
