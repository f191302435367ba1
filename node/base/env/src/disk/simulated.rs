//! An in-memory disk that can simulate a power cut.
//!
//! Every file has two images: the one that readers see, and the one on the device. A sync copies the first to the
//! second. When the power is cut:
//! - Synced data always survives completely.
//! - Each sector of an unsynced write may survive or not, regardless of the order of the writes. A lost sector before a
//!   surviving one reads as zeros.
//! - Unsynced creates, renames and removals survive up to a random point, and all later ones are lost. The journals of
//!   common file systems preserve the order in the same way.
//!
//! Files that were opened before the power cut return I/O errors from then on. `restore` makes the device usable again.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{DiskError, DiskFile, Drives, FileSystem, HOLE_ALIGNMENT};
use crate::Random;

/// The unit that a device writes atomically.
const SECTOR_SIZE: usize = 512;

type Inode = u64;

#[derive(Debug, Clone)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate { length: usize },
}

#[derive(Debug, Default, Clone)]
struct Content {
    seen: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<Change>,
}

#[derive(Debug, Clone)]
enum NameChange {
    Link(PathBuf, Inode),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf),
}

#[derive(Debug, Default, Clone)]
struct Device {
    life: u64,
    powered: bool,
    /// The number of writes and syncs that remain before a planned power cut; `None` if no cut is planned.
    operations_left: Option<u64>,
    inode_next: Inode,
    files: BTreeMap<Inode, Content>,
    seen: BTreeMap<PathBuf, Inode>,
    durable: BTreeMap<PathBuf, Inode>,
    unsynced: Vec<NameChange>,
    /// Directories that stand for disks of their own, and are unplugged.
    unplugged: Vec<PathBuf>,
    /// The drives of directories. Those of all others are unknown.
    drives: BTreeMap<PathBuf, String>,
}

/// A disk in memory that loses unsynced data when its power is cut. All clones of the `Arc` share one device.
#[derive(Debug)]
pub struct SimulatedFileSystem {
    device: Arc<Mutex<Device>>,
}

impl SimulatedFileSystem {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { device: Arc::new(Mutex::new(Device { powered: true, ..Device::default() })) })
    }

    /// Lets `operations` writes or syncs succeed, and cuts the power during the next operation. The interrupted
    /// operation returns an error. If it is a sync, its data stays unsynced.
    pub fn cut_power_after(&self, operations: u64) {
        self.device.lock().operations_left = Some(operations);
    }

    /// Makes every operation fail until `restore` or `reconnect`.
    pub fn cut_power(&self) {
        self.device.lock().powered = false;
    }

    /// Ends a cut without losing anything, as if only the process had been killed. Unsynced data stays unsynced.
    pub fn reconnect(&self) {
        let mut device = self.device.lock();
        device.life += 1;
        (device.powered, device.operations_left) = (true, None);
    }

    /// A second device with the same content, like a snapshot of a virtual machine's disk.
    pub fn duplicate(&self) -> Arc<Self> {
        Arc::new(Self { device: Arc::new(Mutex::new(self.device.lock().clone())) })
    }

    /// While a directory is unplugged, every operation below it returns EIO.
    pub fn set_unplugged(&self, directory: &Path, is_unplugged: bool) {
        let mut device = self.device.lock();
        device.unplugged.retain(|other| other != directory);
        device.unplugged.extend(is_unplugged.then(|| directory.to_owned()));
    }

    /// Moves a directory, as if its disk were mounted elsewhere. Open files stay usable.
    pub fn remount(&self, from: &Path, to: &Path) {
        let moved = |path: PathBuf| path.strip_prefix(from).map_or_else(|_| path.clone(), |rest| to.join(rest));
        let mut device = self.device.lock();
        device.seen = std::mem::take(&mut device.seen).into_iter().map(|(path, inode)| (moved(path), inode)).collect();
        device.durable = device.seen.clone();
        device.unsynced.clear();
    }

    /// Says that `directory` is on the drive with this id. Equal ids mean one drive, also on different machines.
    pub fn put_on_drive(&self, directory: &Path, drive: &str) {
        self.device.lock().drives.insert(directory.to_owned(), drive.to_owned());
    }

    pub fn is_powered(&self) -> bool {
        self.device.lock().powered
    }

    /// Cuts the power (if it is still on), decides by `seed` which unsynced data survives, and switches the power on
    /// again.
    pub fn restore(&self, seed: u64) {
        let mut random = Random::new(seed);
        let mut device = self.device.lock();
        let kept_of_16 = [0, 4, 8, 14, 16][random.index(5)];
        let device = &mut *device;
        for content in device.files.values_mut() {
            content.crash(&mut random, kept_of_16);
        }
        let kept = random.index(device.unsynced.len() + 1);
        for change in std::mem::take(&mut device.unsynced).into_iter().take(kept) {
            apply_name(&mut device.durable, change);
        }
        device.seen = device.durable.clone();
        device.files.retain(|inode, _| device.durable.values().any(|linked| linked == inode));
        device.life += 1;
        device.powered = true;
        device.operations_left = None;
    }

    /// Changes bytes on the device itself, to simulate corruption.
    pub fn corrupt(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut device = self.device.lock();
        let inode = *device.seen.get(path).expect("corrupt a file that exists");
        let content = device.files.get_mut(&inode).expect("a linked file has content");
        change(&mut content.seen);
        content.durable = content.seen.clone();
        content.unsynced.clear();
    }

    /// The bytes that a reader of `path` sees.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let device = self.device.lock();
        Some(device.files[device.seen.get(path)?].seen.clone())
    }

    fn file(&self, device: &Device, path: &Path, inode: Inode) -> Arc<dyn DiskFile> {
        Arc::new(SimulatedFile { device: self.device.clone(), life: device.life, inode, path: path.to_owned() })
    }
}

fn power_lost() -> io::Error {
    io::Error::other("the power was cut")
}

fn apply_name(names: &mut BTreeMap<PathBuf, Inode>, change: NameChange) {
    match change {
        NameChange::Link(path, inode) => {
            names.insert(path, inode);
        }
        NameChange::Unlink(path) => {
            names.remove(&path);
        }
        NameChange::Rename(from, to) => {
            if let Some(inode) = names.remove(&from) {
                names.insert(to, inode);
            }
        }
    }
}

fn write_into(image: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    image.resize(image.len().max(offset), 0);
    let (inside, beyond) = bytes.split_at(bytes.len().min(image.len() - offset));
    image[offset..offset + inside.len()].copy_from_slice(inside);
    image.extend_from_slice(beyond);
}

impl Content {
    fn sync(&mut self) {
        for change in std::mem::take(&mut self.unsynced) {
            match change {
                Change::Write { offset, bytes } => write_into(&mut self.durable, offset, &bytes),
                Change::Truncate { length } => self.durable.resize(length, 0),
            }
        }
    }

    fn crash(&mut self, random: &mut Random, kept_of_16: usize) {
        for change in std::mem::take(&mut self.unsynced) {
            match change {
                Change::Write { offset, bytes } => {
                    let mut start = 0;
                    while start < bytes.len() {
                        let end = bytes.len().min(start + SECTOR_SIZE - (offset + start) % SECTOR_SIZE);
                        if random.index(16) < kept_of_16 {
                            write_into(&mut self.durable, offset + start, &bytes[start..end]);
                        }
                        start = end;
                    }
                }
                Change::Truncate { length } if random.index(16) < kept_of_16 => self.durable.resize(length, 0),
                Change::Truncate { .. } => {}
            }
        }
        self.seen = self.durable.clone();
    }
}

impl Device {
    fn check_plugged(&self, act: &'static str, path: &Path) -> Result<(), DiskError> {
        let is_unplugged = self.unplugged.iter().any(|directory| path.starts_with(directory));
        if is_unplugged { Err(DiskError::io(act, path, rustix::io::Errno::IO)) } else { Ok(()) }
    }

    /// Counts a write or sync; returns false if the power fails during it or is off.
    fn operate(&mut self) -> bool {
        match &mut self.operations_left {
            Some(0) => self.powered = false,
            Some(left) => *left -= 1,
            None => {}
        }
        self.powered
    }

    fn change_names(&mut self, act: &'static str, path: &Path, change: NameChange) -> Result<(), DiskError> {
        self.check_plugged(act, path)?;
        if !self.powered {
            return Err(DiskError::io(act, path, power_lost()));
        }
        self.unsynced.push(change.clone());
        apply_name(&mut self.seen, change);
        Ok(())
    }
}

impl FileSystem for SimulatedFileSystem {
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        let mut device = self.device.lock();
        if device.seen.contains_key(path) {
            return Err(DiskError::io("create", path, io::Error::from(io::ErrorKind::AlreadyExists)));
        }
        let inode = device.inode_next;
        device.change_names("create", path, NameChange::Link(path.to_owned(), inode))?;
        device.inode_next += 1;
        device.files.insert(inode, Content::default());
        Ok(self.file(&device, path, inode))
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        let device = self.device.lock();
        device.check_plugged("open", path)?;
        match device.seen.get(path) {
            _ if !device.powered => Err(DiskError::io("open", path, power_lost())),
            None => Err(DiskError::io("open", path, io::Error::from(io::ErrorKind::NotFound))),
            Some(inode) => Ok(self.file(&device, path, *inode)),
        }
    }

    fn create_directory(&self, _path: &Path) -> Result<(), DiskError> {
        Ok(()) // directories are only prefixes of paths here
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, DiskError> {
        let device = self.device.lock();
        device.check_plugged("list", directory)?;
        let inside = device.seen.keys().filter(|path| path.parent() == Some(directory));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        let mut device = self.device.lock();
        if !device.seen.contains_key(from) {
            return Err(DiskError::io("rename", from, io::Error::from(io::ErrorKind::NotFound)));
        }
        device.change_names("rename", from, NameChange::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        self.device.lock().change_names("remove", path, NameChange::Unlink(path.to_owned()))
    }

    fn sync_directory(&self, directory: &Path) -> Result<(), DiskError> {
        let mut device = self.device.lock();
        device.check_plugged("sync directory", directory)?;
        if !device.operate() {
            return Err(DiskError::io("sync directory", directory, power_lost()));
        }
        for change in std::mem::take(&mut device.unsynced) {
            apply_name(&mut device.durable, change);
        }
        Ok(())
    }

    fn drives(&self, path: &Path) -> Drives {
        let device = self.device.lock();
        let innermost = device.drives.iter().rev().find(|(directory, _)| path.starts_with(directory));
        innermost.map(|(_, drive)| drive.clone()).into_iter().collect()
    }

    fn failed(&self) -> Option<String> {
        (!self.device.lock().powered).then(|| power_lost().to_string())
    }
}

#[derive(Debug)]
struct SimulatedFile {
    device: Arc<Mutex<Device>>,
    life: u64,
    inode: Inode,
    path: PathBuf,
}

impl SimulatedFile {
    fn with<T>(
        &self,
        act: &'static str,
        changes: bool,
        operation: impl FnOnce(&mut Content) -> T,
    ) -> Result<T, DiskError> {
        let mut device = self.device.lock();
        if device.life != self.life {
            return Err(DiskError::io(act, &self.path, power_lost()));
        }
        device.check_plugged(act, &self.path)?;
        let was_powered = device.powered;
        let powered = if changes { device.operate() } else { was_powered };
        // A write that the power cut interrupts is still recorded, so that it may partly survive. All other operations
        // fail without effect.
        let meets_cut = was_powered && act == "write";
        if !powered && !meets_cut {
            return Err(DiskError::io(act, &self.path, power_lost()));
        }
        let content = device.files.get_mut(&self.inode).expect("an open file keeps its content");
        let outcome = operation(content);
        if powered { Ok(outcome) } else { Err(DiskError::io(act, &self.path, power_lost())) }
    }
}

impl DiskFile for SimulatedFile {
    fn length(&self) -> Result<u64, DiskError> {
        self.with("measure", false, |content| content.seen.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError> {
        self.with("read", false, |content| {
            let start = content.seen.len().min(offset as usize);
            let count = buffer.len().min(content.seen.len() - start);
            buffer[..count].copy_from_slice(&content.seen[start..start + count]);
            count
        })
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        Ok(self.read_at(buffer, offset)? == buffer.len())
    }

    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        let mut bytes = Vec::with_capacity(pieces.iter().map(|piece| piece.len()).sum());
        pieces.iter().for_each(|piece| bytes.extend_from_slice(piece));
        self.with("write", true, |content| {
            write_into(&mut content.seen, offset as usize, &bytes);
            content.unsynced.push(Change::Write { offset: offset as usize, bytes });
        })
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.with("sync", true, Content::sync)
    }

    fn truncate(&self, length: u64) -> Result<(), DiskError> {
        self.with("truncate", true, |content| {
            content.seen.resize(length as usize, 0);
            content.unsynced.push(Change::Truncate { length: length as usize });
        })
    }

    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError> {
        // Like a write of zeros: a power cut may lose any sector of it.
        self.with("write", true, |content| {
            let end = content.seen.len().min((offset + length) as usize);
            let bytes = vec![0; end.saturating_sub(offset as usize)];
            if !bytes.is_empty() {
                write_into(&mut content.seen, offset as usize, &bytes);
                content.unsynced.push(Change::Write { offset: offset as usize, bytes });
            }
        })?;
        Ok(true)
    }

    fn occupied(&self) -> Result<u64, DiskError> {
        self.with("measure", false, |content| {
            let is_empty = |block: &[u8]| *block == [0; HOLE_ALIGNMENT as usize][..block.len()];
            content.seen.chunks(HOLE_ALIGNMENT as usize).filter(|block| !is_empty(block)).count() as u64
                * HOLE_ALIGNMENT
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(file: &Arc<dyn DiskFile>, offset: u64, bytes: &[u8]) {
        file.write_at(&[IoSlice::new(bytes)], offset).unwrap();
    }

    #[test]
    fn power_cuts_keep_synced_bytes_and_any_part_of_unsynced_ones() {
        let path = Path::new("/d/file");
        let (mut lost, mut kept, mut holes) = (0, 0, 0);
        for seed in 0..200 {
            let disk = SimulatedFileSystem::new();
            let file = disk.create(path).unwrap();
            write(&file, 0, &[1; 100]);
            file.sync_data().unwrap();
            disk.sync_directory(Path::new("/d")).unwrap();
            write(&file, 100, &[2; 2000]);
            disk.restore(seed);
            assert!(file.length().is_err(), "a handle outlived the cut");
            let content = disk.content(path).unwrap();
            assert_eq!(content[..100], [1; 100]);
            match content[100..].iter().filter(|byte| **byte == 2).count() {
                0 => lost += 1,
                2000 => kept += 1,
                _ => holes += 1,
            }
        }
        assert!(lost > 10 && kept > 10 && holes > 10, "{lost} {kept} {holes}");
    }

    #[test]
    fn file_names_may_be_lost_until_the_directory_is_synced() {
        let outcomes: Vec<bool> = (0..50)
            .map(|seed| {
                let disk = SimulatedFileSystem::new();
                disk.create(Path::new("/d/file")).unwrap().sync_data().unwrap();
                disk.restore(seed);
                disk.content(Path::new("/d/file")).is_some()
            })
            .collect();
        assert!(outcomes.contains(&true) && outcomes.contains(&false));
    }

    #[test]
    fn an_operation_interrupted_by_a_planned_power_cut_fails() {
        let disk = SimulatedFileSystem::new();
        let file = disk.create(Path::new("/d/file")).unwrap();
        disk.cut_power_after(1);
        write(&file, 0, b"a");
        assert!(file.sync_data().is_err() && disk.failed().is_some());
        assert!(file.write_at(&[IoSlice::new(b"b")], 1).is_err());
        disk.restore(1);
        assert!(disk.failed().is_none());
    }
}
