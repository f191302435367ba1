//! Detects damaged table files. RocksDB verifies the checksum of each block that it reads, and every error of a read or
//! a write passes through `Damage::note`.
//!
//! The first checksum error leaves an empty file, the *damage mark*, in the store's directory. The mark makes the next
//! start of the node salvage the store (module `salvage`). A row can also fail its own checksum in an intact block, for
//! example after a fault of memory. The mark then lists such rows, because reading the tables does not find them.
//!
//! Invariant: only a finished salvage removes the mark.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rocksdb::{ErrorKind, ReadOptions};

use crate::database::Database;
use crate::engine::Engine;
use crate::engine::batch::Column;
use crate::{GroupId, StoreError};

pub(crate) const MARK_NAME: &str = "damaged";

/// Whether a damaged table has been found in the store in the directory `path`, now or before the last stop.
pub fn is_marked_damaged(path: &Path) -> bool {
    path.join(MARK_NAME).exists()
}

/// Like `is_marked_damaged`, but not for a row that fails its own checksum, which a copy of the store would have too.
pub fn has_damaged_table(path: &Path) -> bool {
    path.join(MARK_NAME).metadata().is_ok_and(|mark| mark.len() == 0)
}

/// A row that a state machine needs, and that fails its own checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRow {
    /// Its key, as `escape_ascii` shows it.
    pub key: String,
    /// Whether the state machine can go on without it, if there is no other copy.
    pub may_be_dropped: bool,
}

/// The damaged rows of a state that the mark in the directory `path` lists.
pub(crate) fn damaged_rows(path: &Path, state: GroupId) -> Vec<DamagedRow> {
    let (text, start) = (std::fs::read_to_string(path.join(MARK_NAME)).unwrap_or_default(), format!("{} ", state.0));
    let rows = text.lines().filter_map(|line| line.strip_prefix(&start)?.split_once(' '));
    rows.map(|(flag, key)| DamagedRow { key: key.to_owned(), may_be_dropped: flag == "true" }).collect()
}

pub(crate) struct Damage {
    mark: PathBuf,
    found: OnceLock<String>,
}

impl Damage {
    pub(crate) fn new(path: &Path) -> Self {
        Self { mark: path.join(MARK_NAME), found: OnceLock::new() }
    }

    /// Records `error` if it reports damage. Returns the error unchanged.
    pub(crate) fn note(&self, error: rocksdb::Error) -> rocksdb::Error {
        if error.kind() == ErrorKind::Corruption && self.found.set(error.to_string()).is_ok() {
            tracing::error!(%error, "a table of the metadata store is damaged");
            // The mark is not synced. If it is lost, the check after the next start finds the damage again.
            if let Err(error) = std::fs::write(&self.mark, b"") {
                tracing::error!(%error, file = %self.mark.display(), "the store can't be marked as damaged");
            }
        }
        error
    }

    pub(crate) fn note_row(&self, state: GroupId, row: &DamagedRow) {
        let (mut text, line) = (
            std::fs::read_to_string(&self.mark).unwrap_or_default(),
            format!("{} {} {}", state.0, row.may_be_dropped, row.key),
        );
        if !text.lines().any(|known| known == line) {
            text = format!("{text}{line}\n");
            if let Err(error) = std::fs::write(&self.mark, text) {
                tracing::error!(%error, file = %self.mark.display(), "the store can't be marked as damaged");
            }
        }
        self.found.get_or_init(|| format!("the row {} fails its checksum", row.key));
    }

    pub(crate) fn has_rows_of(&self, state: GroupId) -> bool {
        self.mark.parent().is_some_and(|path| !damaged_rows(path, state).is_empty())
    }

    pub(crate) fn is_marked(&self) -> bool {
        self.mark.exists()
    }

    pub(crate) fn found(&self) -> Option<&str> {
        self.found.get().map(String::as_str)
    }
}

impl Engine {
    /// See `Store::verify`.
    pub(crate) fn verify(&self, column: Column, from: &[u8], bytes_max: usize) -> Result<Option<Vec<u8>>, StoreError> {
        for copy in self.copies.all().iter().filter(|copy| copy.follower.failure().is_none()) {
            if let Err(error) = read_tables(&copy.database, column, from, bytes_max) {
                copy.give_up(&StoreError::rocks("verify the tables")(error))?;
            }
        }
        read_tables(&self.database, column, from, bytes_max).map_err(self.failed("verify the tables"))
    }
}

fn read_tables(
    database: &Database,
    column: Column,
    from: &[u8],
    bytes_max: usize,
) -> Result<Option<Vec<u8>>, rocksdb::Error> {
    let Some((rocks, family)) = database.rocks(column.into()) else { return Ok(None) };
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let mut rows = rocks.raw_iterator_cf_opt(family, options);
    rows.seek(from);
    let mut bytes = 0;
    while let Some((key, value)) = rows.item() {
        if bytes >= bytes_max {
            return Ok(Some(key.to_vec()));
        }
        bytes += key.len() + value.len();
        rows.next();
    }
    rows.status().map(|()| None)
}
