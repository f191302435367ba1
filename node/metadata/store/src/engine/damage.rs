//! Detects damaged table files. RocksDB verifies the checksum of each block that it reads, and every error of a read or
//! a write passes through `Damage::note`.
//!
//! The first checksum error leaves an empty file, the *damage mark*, in the store's directory. The mark makes the next
//! start of the node salvage the store (module `salvage`).
//!
//! Invariant: only a finished salvage removes the mark.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rocksdb::{ErrorKind, ReadOptions};

use crate::StoreError;
use crate::engine::Engine;
use crate::engine::batch::Column;

pub(crate) const MARK_NAME: &str = "damaged";

/// Whether a damaged table has been found in the store in the directory `path`, now or before the last stop.
pub fn is_marked_damaged(path: &Path) -> bool {
    path.join(MARK_NAME).exists()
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
        let Some((rocks, family)) = self.database.rocks(column.into()) else { return Ok(None) };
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
        rows.status().map_err(self.failed("verify the tables"))?;
        Ok(None)
    }
}
