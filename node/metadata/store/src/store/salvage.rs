//! Replaces a store that has damaged tables with a new store. The caller fills the new store with the rows that are
//! still readable, and with rows from other nodes.
//!
//! Deleting the damaged rows would not help. A table holds rows of several groups, and RocksDB removes a table only by
//! a compaction, which has to read it.
//!
//! The new store is built in the subdirectory `salvaging`, because the store's directory may be a mount point. Renaming
//! that subdirectory to `salvaged` commits the replacement. `adopt` then moves the files into place.
//!
//! Invariants: the old store is only read until the new one is complete and durable. After a crash, the directory opens
//! either as the whole old store or as the whole new one.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rocksdb::{ColumnFamily, DB, ReadOptions};

use crate::database::{Reader, families};
use crate::engine::batch::Column;
use crate::engine::damage::{MARK_NAME, damaged_rows, is_marked_damaged};
use crate::engine::{Slot, key, prefix_end};
use crate::options::{self, LOG_COLUMN, STATE_COLUMN};
use crate::store::check_format_row;
use crate::{GroupId, SharedMemory, Store, StoreError, wal};

const UNFINISHED: &str = "salvaging";
const FINISHED: &str = "salvaged";

/// A damaged store, open for reading, and the new store that will replace it. Dropping it without `finish` leaves the
/// damaged store as it is. All methods block on disk I/O.
pub struct Salvage {
    old: DB,
    new: Store,
    /// Declared last, so that the directory is removed after the new store is closed.
    unfinished: Unfinished,
}

/// Removes the unfinished store below this path when it is dropped.
struct Unfinished(PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Err(error) = remove_unfinished(&self.0) {
            tracing::warn!(%error, "an unfinished copy of the store could not be removed");
        }
    }
}

impl Salvage {
    /// Begins to salvage the closed store in the directory `path`. Returns `None` if it is not marked as damaged.
    ///
    /// # Errors
    /// When the damaged store can't be opened at all, or the new one can't be created.
    pub fn begin(path: &Path, memory: &SharedMemory) -> Result<Option<Self>, StoreError> {
        adopt(path)?;
        if !is_marked_damaged(path) {
            return Ok(None);
        }
        wal::check_and_cut(path)?;
        let old = DB::open_cf_descriptors_read_only(&options::database(memory), path, families(memory, true), false)
            .map_err(StoreError::rocks("open the damaged store"))?;
        check_format_row(&Reader::Rocks(&old, None))?;
        let unfinished = Unfinished(path.to_owned());
        Ok(Some(Self { old, new: Store::open(&path.join(UNFINISHED), memory)?, unfinished }))
    }

    /// The new store. It begins empty.
    pub fn store(&self) -> &Store {
        &self.new
    }

    /// Reads a row of a group's log column in the damaged store.
    ///
    /// # Errors
    /// `StoreError::Rocks` if the row is in a damaged block.
    pub fn log_row(&self, group: GroupId, row: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let found = self.old.get_cf(self.column(LOG_COLUMN), key(group.0.to_be_bytes(), row));
        Ok(found.map_err(StoreError::rocks("read a row of the raft log"))?.map(Bytes::from))
    }

    /// Copies the rows in `[start, end)` of a group's log column to the new store.
    ///
    /// # Errors
    /// `StoreError::Rocks` if one of the rows is in a damaged block; the errors of `Store::write`.
    pub fn copy_log(&self, group: GroupId, start: &[u8], end: &[u8]) -> Result<(), StoreError> {
        let prefix = group.0.to_be_bytes();
        self.scan(LOG_COLUMN, key(prefix, start), key(prefix, end), &mut |row, value| {
            let mut batch = self.new.batch();
            batch.put(Column::Log, group, row, value);
            self.new.write(batch)
        })
    }

    /// Copies a group's state to the new store. Returns false, and copies nothing, if a part of it is damaged. If it
    /// `is_only_copy`, damaged rows are left out instead, as far as they may be dropped.
    ///
    /// # Errors
    /// When the new store fails.
    pub fn copy_state(&self, group: GroupId, is_only_copy: bool) -> Result<bool, StoreError> {
        let damaged = damaged_rows(&self.unfinished.0, group);
        if damaged.iter().any(|row| !is_only_copy || !row.may_be_dropped) {
            return Ok(false);
        }
        let mut installation = self.new.install(group)?;
        let copied = Slot::read(&self.old, group).and_then(|slot| {
            let prefix = slot.prefix(group);
            self.scan(STATE_COLUMN, prefix.to_vec(), prefix_end(prefix), &mut |row, value| {
                match damaged.iter().find(|it| row.escape_ascii().eq(it.key.bytes())) {
                    Some(it) => tracing::error!(row = it.key, "a damaged row has no other copy here, and is dropped"),
                    None => installation.put(row, value)?,
                }
                Ok(())
            })
        });
        match copied {
            Ok(()) => installation.finish(|_| ()).map(|()| true),
            Err(StoreError::Rocks { source, .. }) if source.kind() == rocksdb::ErrorKind::Corruption => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes the new store durable, and replaces the damaged store with it. No clone or view of the new store may be
    /// left.
    ///
    /// # Errors
    /// When the disk fails. The directory then opens as the old store or as the new one.
    pub fn finish(self) -> Result<(), StoreError> {
        let Self { old, new, unfinished } = self;
        let (sender, receiver) = std::sync::mpsc::channel();
        new.sync(move |result| drop(sender.send(result)));
        receiver.recv().unwrap_or(Err(StoreError::Closed))?;
        drop((old, new));
        let path = &unfinished.0;
        sync_directory(&path.join(UNFINISHED))?;
        rename(path, UNFINISHED, FINISHED)?;
        adopt(path)
    }

    fn column(&self, name: &str) -> &ColumnFamily {
        self.old.cf_handle(name).expect("opened with this column")
    }

    /// Visits the rows in `[start, end)` of the damaged store, without the prefix of their group.
    fn scan(&self, column: &str, start: Vec<u8>, end: Vec<u8>, visit: &mut Visit<'_>) -> Result<(), StoreError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_upper_bound(end);
        let mut rows = self.old.raw_iterator_cf_opt(self.column(column), options);
        rows.seek(start);
        while let Some((found, value)) = rows.item() {
            visit(&found[size_of::<u32>()..], value)?;
            rows.next();
        }
        rows.status().map_err(StoreError::rocks("read the damaged store"))
    }
}

type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Result<(), StoreError> + 'v;

/// Replaces the files of the store in `path` with those of a finished salvage, if there is one. The files are linked,
/// not moved, so that the function can begin again after a crash at any step.
pub(crate) fn adopt(path: &Path) -> Result<(), StoreError> {
    let finished = path.join(FINISHED);
    if finished.exists() {
        for name in store_files(path)? {
            fs::remove_file(path.join(&name)).map_err(StoreError::file("remove", &path.join(&name)))?;
        }
        for name in store_files(&finished)? {
            let link = path.join(&name);
            fs::hard_link(finished.join(&name), &link).map_err(StoreError::file("link", &link))?;
        }
        sync_directory(path)?;
        rename(path, FINISHED, UNFINISHED)?;
    }
    remove_unfinished(path)
}

/// The names of RocksDB's files in a directory, and of the damage mark.
fn store_files(directory: &Path) -> Result<Vec<String>, StoreError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).map_err(StoreError::file("list", directory))? {
        let name = entry.map_err(StoreError::file("list", directory))?.file_name().to_string_lossy().into_owned();
        let starts = ["MANIFEST-", "OPTIONS-", "LOG"].iter().any(|start| name.starts_with(start));
        let ends = [".sst", ".log"].iter().any(|end| name.ends_with(end));
        if starts || ends || ["CURRENT", "IDENTITY", "LOCK", MARK_NAME].contains(&name.as_str()) {
            names.push(name);
        }
    }
    Ok(names)
}

fn remove_unfinished(path: &Path) -> Result<(), StoreError> {
    let unfinished = path.join(UNFINISHED);
    match fs::remove_dir_all(&unfinished) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(StoreError::file("remove", &unfinished)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn rename(directory: &Path, from: &str, to: &str) -> Result<(), StoreError> {
    let from = directory.join(from);
    fs::rename(&from, directory.join(to)).map_err(StoreError::file("rename", &from))?;
    sync_directory(directory)
}

#[allow(clippy::disallowed_methods, reason = "the store is closed, and a failure ends the salvage")]
fn sync_directory(directory: &Path) -> Result<(), StoreError> {
    File::open(directory).and_then(|file| file.sync_all()).map_err(StoreError::file("sync", directory))
}

#[cfg(test)]
mod tests {
    use meridian_index::kv::KvRead;

    use super::*;

    const DAMAGED: GroupId = GroupId(16);
    const INTACT: GroupId = GroupId(17);

    fn memory() -> SharedMemory {
        SharedMemory::new(1 << 20, 8 << 20)
    }

    /// A closed store with one table for both groups. A bit is flipped among the rows of `DAMAGED`.
    fn damaged_store() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path(), &memory()).unwrap();
        let mut batch = store.batch();
        for number in 0..20_000u32 {
            let value = number.wrapping_mul(0x9e37_79b9).to_be_bytes();
            batch.put(Column::State, DAMAGED, &number.to_be_bytes(), &value);
        }
        batch.put(Column::State, INTACT, b"row", b"value");
        batch.put(Column::Log, INTACT, b"v", b"vote");
        store.write(batch).unwrap();
        store.compact(DAMAGED, b"", &[0xff; 8]);
        drop(store);
        let tables = store_files(directory.path()).unwrap().into_iter().filter(|name| name.ends_with(".sst"));
        let table = tables.map(|name| directory.path().join(name)).max_by_key(|path| path.metadata().unwrap().len());
        let table = table.unwrap();
        let mut bytes = fs::read(&table).unwrap();
        let place = bytes.len() / 3;
        bytes[place] ^= 4;
        fs::write(&table, bytes).unwrap();
        fs::write(directory.path().join("ballast"), b"kept").unwrap();
        directory
    }

    fn find_damage(path: &Path) {
        let store = Store::open(path, &memory()).unwrap();
        assert!(store.damage().is_none() && !is_marked_damaged(path));
        assert!(store.verify(Column::State, b"", usize::MAX).is_err());
        assert!(store.damage().is_some() && is_marked_damaged(path));
    }

    fn filled(path: &Path) -> Salvage {
        let salvage = Salvage::begin(path, &memory()).unwrap().unwrap();
        assert!(!salvage.copy_state(DAMAGED, true).unwrap());
        assert!(salvage.copy_state(INTACT, true).unwrap());
        salvage.copy_log(INTACT, b"a", b"z").unwrap();
        salvage
    }

    fn check_salvaged(path: &Path) {
        let store = Store::open(path, &memory()).unwrap();
        assert_eq!(store.view(INTACT).get(b"row").unwrap().as_deref(), Some(&b"value"[..]));
        assert_eq!(store.get(Column::Log, INTACT, b"v").unwrap().as_deref(), Some(&b"vote"[..]));
        assert_eq!(store.view(DAMAGED).get(&[0; 4]).unwrap(), None, "a part of the damaged group was kept");
        assert_eq!(store.verify(Column::State, b"", usize::MAX).unwrap(), None);
        assert!(!is_marked_damaged(path) && path.join("ballast").exists());
        assert!(!path.join(FINISHED).exists() && !path.join(UNFINISHED).exists());
    }

    #[test]
    fn a_salvaged_store_has_the_readable_groups_and_no_damaged_table() {
        let directory = damaged_store();
        assert!(Salvage::begin(directory.path(), &memory()).unwrap().is_none(), "no damage is known yet");
        find_damage(directory.path());
        filled(directory.path()).finish().unwrap();
        check_salvaged(directory.path());
    }

    #[test]
    fn an_abandoned_salvage_leaves_the_damaged_store_and_its_mark() {
        let directory = damaged_store();
        find_damage(directory.path());
        drop(filled(directory.path()));
        assert!(is_marked_damaged(directory.path()) && !directory.path().join(UNFINISHED).exists());
        let store = Store::open(directory.path(), &memory()).unwrap();
        assert!(store.view(DAMAGED).get(&[0; 4]).unwrap().is_some());
    }

    #[test]
    fn a_crash_while_the_files_are_replaced_ends_with_the_new_store() {
        let directory = damaged_store();
        let path = directory.path();
        find_damage(path);
        let Salvage { old, new, unfinished } = filled(path);
        drop((old, new));
        rename(path, UNFINISHED, FINISHED).unwrap();
        drop(unfinished);
        fs::remove_file(path.join("CURRENT")).unwrap();
        check_salvaged(path);
    }
}
