//! Reads and writes the list of a node's copies, and the mark of each (docs/formats/metadata-copies.md).
//!
//! Invariants: a change counts once the copy that the node runs on has it; the other directories get it right after.
//! Only `introduce` writes to a disk that has no list, so an empty mount point stays empty.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use meridian_env::disk::{HOLE_ALIGNMENT, check_responds, read_file, replace_file};
use meridian_env::{DiskError, local_disk};
use meridian_store::{has_damaged_table, store_exists};
use meridian_types::{RecordKind, decode_front, decode_record, encode_record};
use meridian_volume::{FIRST_RELEASE_PROBE, probe_file};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::choice::{CopyList, CopyMark, Sighting};
use crate::data_files::{self, CLOCK_BOUND};
use crate::identity::{METADATA, boot_counter_in};

const LIST: &str = "metadata.copies";
pub(super) const MARK: &str = "metadata.copy";
/// An operator creates this file in the copy that the node is to start from.
pub(super) const FORCE: &str = "use-this-copy";

pub(super) struct Ledger {
    /// Names the cluster, the datacenter and the node. The files of another owner are ignored.
    pub owner: String,
    /// Directories outside the node's disks, from which it finds them when its data directory is lost.
    pub hints: Vec<PathBuf>,
    state: Mutex<State>,
}

#[derive(Clone)]
pub(super) struct State {
    pub list: CopyList,
    /// The copy that the node runs on.
    pub first: u64,
    /// The directories of the current copies.
    pub copies: BTreeMap<u64, PathBuf>,
    /// The directories that get the list, whether or not they have a copy.
    pub witnesses: BTreeSet<PathBuf>,
    /// The boot counter of this start.
    pub boot_counter: u64,
    /// False until the node begins its first second copy.
    pub is_stored: bool,
    /// The node must start again, from another copy.
    pub is_over: bool,
}

/// Reads a file from the device, not from the page cache. `None` if it is damaged, or of another owner.
fn read<T: DeserializeOwned>(path: &Path, kind: RecordKind, owner: &str) -> Result<Option<T>, DiskError> {
    let disk = local_disk();
    disk.open(path)?.drop_cached(0, HOLE_ALIGNMENT);
    let record = decode_record::<(String, T)>(kind, &read_file(&*disk, path)?).ok();
    Ok(record.filter(|(found, _)| found == owner).map(|(_, body)| body))
}

pub(super) fn read_list(directory: &Path, owner: &str) -> Option<CopyList> {
    read(&directory.join(LIST), RecordKind::MetadataCopies, owner).ok()?
}

/// Fails unless `directory` is still a copy of this node.
pub(super) fn probe(directory: &Path, owner: &str) -> Result<(), DiskError> {
    let path = directory.join(MARK);
    match read::<CopyMark>(&path, RecordKind::MetadataCopy, owner) {
        Ok(None) => Err(DiskError::Failed { act: "read", path, reason: "it is damaged, or of another node".into() }),
        Err(error) if !error.is_of_process() => Err(error),
        _ => Ok(()),
    }
}

/// What can't be read counts as missing.
pub(super) fn sight(directory: &Path, owner: &str, is_data_directory: bool) -> Sighting {
    let content = |path: &Path| read_file(&*local_disk(), path).ok();
    let mark = read(&directory.join(MARK), RecordKind::MetadataCopy, owner).ok().flatten();
    let is_forced = content(&directory.join(FORCE)).is_some();
    let is_sound = |(name, kind): (&str, RecordKind)| match data_files::read(&directory.join(name)) {
        Ok(bytes) => decode_front::<()>(kind, &bytes).is_ok(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    let has_list = |name: &str| {
        content(&directory.join(name)).is_some_and(|bytes| decode_front::<()>(RecordKind::DiskList, &bytes).is_ok())
    };
    let has_store = check_responds(&directory.join(METADATA)).is_ok() && store_exists(&directory.join(METADATA));
    let is_own = mark.is_some() || (has_store && (is_data_directory || is_forced));
    let disk = directory.parent().filter(|_| mark.is_some() && !is_data_directory);
    Sighting {
        directory: directory.to_owned(),
        list: read_list(directory, owner),
        mark,
        boot_counter: is_own.then(|| boot_counter_in(directory)).flatten(),
        is_intact: mark.is_some()
            && has_store
            && !has_damaged_table(&directory.join(METADATA))
            && content(&directory.join(CLOCK_BOUND)).is_some()
            && (has_list("disks.list-a") || has_list("disks.list-b"))
            && [("secrets", RecordKind::Secrets), ("certificate", RecordKind::Certificate)].into_iter().all(is_sound),
        is_forced,
        is_left_behind: disk.and_then(|disk| content(&probe_file(disk))).is_some_and(|it| it == [FIRST_RELEASE_PROBE]),
    }
}

impl Ledger {
    pub(super) fn new(owner: String, hints: Vec<PathBuf>, state: State) -> Self {
        Self { owner, hints, state: Mutex::new(state) }
    }

    /// Waits while the list is being written.
    pub(super) fn state(&self) -> State {
        self.state.lock().clone()
    }

    /// Durably changes the state, unless `change` returns false. After an error, the state is unchanged.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) -> Result<(), DiskError> {
        let mut state = self.state.lock();
        let mut next = state.clone();
        if !change(&mut next) {
            return Ok(());
        }
        let first = &next.copies[&next.first];
        if state.is_over {
            return Err(DiskError::Failed { act: "write", path: first.join(LIST), reason: "the node restarts".into() });
        }
        local_disk().open(&first.join(CLOCK_BOUND))?; // an empty mount point has none
        next.list.revision += 1;
        next.is_stored = true;
        self.write_copy(first, next.first, &next.list)?;
        // A directory that fails here is given up by its own probe.
        for (id, directory) in next.copies.iter().filter(|(id, _)| **id != next.first) {
            if local_disk().open(&directory.join(CLOCK_BOUND)).is_ok() {
                let _ = self.write_copy(directory, *id, &next.list);
            }
        }
        for directory in next.witnesses.iter().filter(|it| !next.copies.values().any(|copy| copy == *it)) {
            self.inform(directory, &next.list);
        }
        let has_hint = self.hints.iter().any(|directory| self.write_list(directory, &next.list).is_ok());
        if !has_hint && !next.is_over {
            tracing::warn!(
                "the directory of node.toml is not writable, so the node finds its second copy of the metadata only \
                 on the disks that node.toml names"
            );
        }
        *state = next;
        Ok(())
    }

    fn write_list(&self, directory: &Path, list: &CopyList) -> Result<(), DiskError> {
        let record = encode_record(RecordKind::MetadataCopies, &(&self.owner, list));
        replace_file(&*local_disk(), &directory.join(LIST), &record)
    }

    fn write_copy(&self, directory: &Path, id: u64, list: &CopyList) -> Result<(), DiskError> {
        self.write_list(directory, list)?;
        let mark = CopyMark { id, generation: list.generation };
        let record = encode_record(RecordKind::MetadataCopy, &(&self.owner, mark));
        replace_file(&*local_disk(), &directory.join(MARK), &record)
    }

    /// Updates the list of a directory that has one, if that is possible.
    pub(super) fn inform(&self, directory: &Path, list: &CopyList) {
        if local_disk().open(&directory.join(LIST)).is_ok() {
            let _ = self.write_list(directory, list);
        }
    }

    /// Stores the state with which the node starts.
    pub(super) fn begin(&self) -> Result<(), DiskError> {
        self.change(|state| state.is_stored)
    }

    /// Records where the disks are, and stops writing to the witnesses that do not work.
    pub(super) fn set_disks(&self, all: BTreeSet<PathBuf>, works: impl Fn(&Path) -> bool) -> Result<(), DiskError> {
        self.state.lock().witnesses.retain(|directory| works(directory));
        self.change(|state| std::mem::replace(&mut state.list.directories, all) != state.list.directories)
    }

    /// Gives the list to a directory, now and from now on. The caller has verified the identity of its disk.
    pub(super) fn introduce(&self, directory: &Path) -> Result<(), DiskError> {
        self.change(|state| !state.is_stored)?;
        self.write_list(directory, &self.state().list)?;
        self.state.lock().witnesses.insert(directory.to_owned());
        Ok(())
    }

    /// Records that a copy has all writes, and gets all further ones. `is_whole` is checked under the lock, because
    /// `end` does nothing for a copy that is not current yet.
    pub(super) fn complete(&self, id: u64, directory: &Path, is_whole: impl Fn() -> bool) -> Result<(), DiskError> {
        self.change(|state| {
            state.copies.insert(id, directory.to_owned());
            state.list.current.insert(id) && is_whole()
        })
    }

    /// Records that a second copy gets no further write.
    pub(super) fn end(&self, id: u64) -> Result<(), DiskError> {
        self.change(|state| id == state.first || state.end(id))
    }

    /// Records that the next start uses the copy `next`, and not the one that the node runs on.
    pub(super) fn replace_first(&self, next: u64) -> Result<bool, DiskError> {
        self.change(|state| {
            state.is_over = state.copies.contains_key(&next);
            let first = std::mem::replace(&mut state.first, next);
            state.is_over && first != next && state.end(first)
        })?;
        Ok(self.state.lock().is_over)
    }
}

impl State {
    /// Returns false if the copy was not current.
    fn end(&mut self, id: u64) -> bool {
        let Some(directory) = self.copies.remove(&id) else { return false };
        self.witnesses.remove(&directory); // its disk may hang
        // A renewal raises the boot counter after the start.
        let boot_counter = boot_counter_in(&self.copies[&self.first]).unwrap_or(0).max(self.boot_counter);
        self.list.end(&[id].into(), boot_counter);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_and_damaged_or_foreign_files() {
        let directory = tempfile::tempdir().unwrap();
        let mut list = CopyList { revision: 3, current: [7, 8].into(), ..CopyList::default() };
        list.directories.insert("/d".into());
        list.data_directory = "/a".into();
        list.end(&[8].into(), 5);
        let state = State {
            list: list.clone(),
            first: 7,
            copies: BTreeMap::new(),
            witnesses: BTreeSet::new(),
            boot_counter: 5,
            is_stored: true,
            is_over: false,
        };
        Ledger::new("n".to_owned(), Vec::new(), state).write_copy(directory.path(), 7, &list).unwrap();
        let bytes = |name| std::fs::read(directory.path().join(name)).unwrap();
        let unchecked = |name| hex::encode(bytes(name).split_last_chunk::<4>().unwrap().0);
        assert_eq!(unchecked(LIST), "9d01016e010301070108000501022f64022f61");
        assert_eq!(unchecked(MARK), "9e01016e0701");
        assert_eq!(read_list(directory.path(), "n"), Some(list));
        assert!(probe(directory.path(), "n").is_ok() && probe(directory.path(), "m").is_err());
        std::fs::write(directory.path().join(LIST), &bytes(LIST)[1..]).unwrap();
        assert_eq!(read_list(directory.path(), "n"), None);
    }
}
