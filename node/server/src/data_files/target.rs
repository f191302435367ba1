//! Repeats the changes of a data directory in another directory. It runs on the thread of that copy.
//!
//! Invariants: no directory is created here, so an empty mount point stays empty. A file with unsynced writes stays
//! open, because a sync through another descriptor might not report their failure.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_env::{DiskError, DiskFile, local_disk};
use parking_lot::Mutex;

use super::{FOLDERS, disk_of, files_in};

/// The name under which a whole file is written, before it is renamed.
const DRAFT: &str = "copying";
const PART_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(super) enum Change {
    Create,
    Write {
        offset: u64,
        bytes: Vec<u8>,
    },
    Truncate {
        length: u64,
    },
    PunchHole {
        offset: u64,
        length: u64,
    },
    Rename(PathBuf),
    Remove,
    Sync,
    SyncDirectory,
    /// Durably makes the file equal to its original.
    Copy,
}

impl Change {
    pub(super) fn size_bytes(&self) -> usize {
        if let Self::Write { bytes, .. } = self { bytes.len() } else { 0 }
    }
}

pub(super) struct Target {
    pub(super) from: PathBuf,
    to: PathBuf,
    unsynced: Mutex<BTreeMap<PathBuf, Arc<dyn DiskFile>>>,
}

impl Target {
    pub(super) fn new(from: &Path, to: &Path) -> Self {
        Self { from: from.to_owned(), to: to.to_owned(), unsynced: Mutex::default() }
    }

    /// The paths of the originals of all files that either directory may have.
    pub(super) fn all_files(&self) -> Result<BTreeSet<PathBuf>, DiskError> {
        let mut paths: BTreeSet<PathBuf> = files_in(&self.from).collect();
        for folder in FOLDERS {
            // An error of the copy shows again when a file is written there.
            let copied = local_disk().list(&self.to.join(folder)).unwrap_or_default();
            let originals = match local_disk().list(&self.from.join(folder)) {
                Err(error) if error.is_not_found() => Vec::new(),
                names => names?,
            };
            paths.extend(originals.iter().chain(&copied).map(|name| self.from.join(folder).join(name)));
        }
        Ok(paths)
    }

    fn path_of(&self, original: &Path) -> PathBuf {
        self.to.join(original.strip_prefix(&self.from).expect("a mirrored handle stays in the data directory"))
    }

    pub(super) fn apply(&self, original: &Path, change: Change) -> Result<(), DiskError> {
        let path = self.path_of(original);
        let disk = disk_of(&path);
        let mut unsynced = self.unsynced.lock();
        let open = unsynced.remove(&path);
        let mut edit = |edit: &dyn Fn(&dyn DiskFile) -> Result<(), DiskError>| {
            let file = open.clone().map_or_else(|| disk.open(&path), Ok)?;
            edit(&*file).map(|()| drop(unsynced.insert(path.clone(), file)))
        };
        let sync = || open.as_ref().map_or(Ok(()), |file| file.sync_data());
        match change {
            Change::Create => disk.remove(&path).and_then(|()| disk.create(&path)).map(drop),
            Change::Write { offset, bytes } => edit(&|file| file.write_at(&[IoSlice::new(&bytes)], offset)),
            Change::Truncate { length } => edit(&|file| file.truncate(length)),
            Change::PunchHole { offset, length } => edit(&|file| file.punch_hole(offset, length).map(drop)),
            Change::Rename(to) => {
                let to = self.path_of(&to);
                unsynced.remove(&to);
                sync().and_then(|()| disk.rename(&path, &to))
            }
            Change::Remove => disk.remove(&path),
            Change::Sync => sync(),
            Change::SyncDirectory => disk.sync_directory(&path),
            Change::Copy => self.copy(original, &path),
        }
    }

    fn copy(&self, original: &Path, path: &Path) -> Result<(), DiskError> {
        let disk = disk_of(path);
        match (open_if_there(original)?, open_if_there(path)?) {
            (None, None) => return Ok(()),
            (None, Some(_)) => disk.remove(path)?,
            (Some(source), Some(copy)) if are_equal(&*source, &*copy)? => return copy.sync_data(),
            (Some(source), _) => {
                let draft = self.to.join(DRAFT);
                disk.remove(&draft)?;
                let copy = disk.create(&draft)?;
                for offset in (0..source.length()?).step_by(PART_BYTES) {
                    copy.write_at(&[IoSlice::new(&part(&*source, offset)?)], offset)?;
                }
                copy.sync_data()?;
                disk.rename(&draft, path)?;
            }
        }
        disk.sync_directory(path.parent().unwrap_or(&self.to))
    }
}

fn open_if_there(path: &Path) -> Result<Option<Arc<dyn DiskFile>>, DiskError> {
    match disk_of(path).open(path) {
        Err(error) if error.is_not_found() => Ok(None),
        opened => opened.map(Some),
    }
}

fn part(file: &dyn DiskFile, offset: u64) -> Result<Vec<u8>, DiskError> {
    let mut bytes = Vec::new();
    let size = file.length()?.saturating_sub(offset).min(PART_BYTES as u64);
    file.append_at(&mut bytes, size as usize, offset).map(|_| bytes)
}

fn are_equal(one: &dyn DiskFile, other: &dyn DiskFile) -> Result<bool, DiskError> {
    for offset in (0..one.length()?.max(other.length()?)).step_by(PART_BYTES) {
        if part(one, offset)? != part(other, offset)? {
            return Ok(false);
        }
    }
    Ok(true)
}
