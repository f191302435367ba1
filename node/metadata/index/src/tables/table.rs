//! A *table* of the catalog: rows that every datacenter has, that are never removed, and that merge without a conflict.
//! Logs, full copies, comparisons and corrections reach these rows only through [`Table`].

use meridian_types::Stamp;
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Overlay};
use crate::record::{Row, collect, decode, read};

/// Why a row was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowRefusal {
    /// The row has changed since it was read.
    Changed,
    /// The name is invalid, or the change does not suit the row.
    Malformed,
}

/// List each implementation in `tables!`.
pub(crate) trait Table: Row + Clone {
    const PREFIX: &'static [u8];
    /// The table's name in JSON, and that of one row in a sentence.
    const NAME: &'static str;
    const NOUN: &'static str = Self::NAME;

    fn name(&self) -> &str;

    fn key(&self) -> Vec<u8> {
        [Self::PREFIX, self.name().as_bytes()].concat()
    }

    /// How a message names the row that has a key, without its prefix. The row itself may be damaged.
    fn name_in_key(rest: &[u8]) -> String {
        String::from_utf8_lossy(rest).into_owned()
    }

    /// The stamp of the last change.
    fn updated(&self) -> Stamp;

    /// The stamps of all changes that the row contains.
    fn stamps(&self) -> Vec<Stamp> {
        vec![self.updated()]
    }

    /// Rows of other datacenters are refused unless they are valid.
    fn is_valid(&self) -> bool;

    /// Merges two rows of one key. It must be commutative, associative and idempotent. By default the later row wins.
    fn merged(&self, incoming: &Self) -> Self {
        if self.updated() <= incoming.updated() { incoming } else { self }.clone()
    }

    /// Updates the indexes of the table, when this row replaces `before`.
    fn index(&self, _before: Option<&Self>, _view: &mut Overlay<'_>) -> Result<(), IndexError> {
        Ok(())
    }

    fn named(kv: &dyn KvRead, name: &str) -> Result<Option<Self>, IndexError> {
        read(kv, &[Self::PREFIX, name.as_bytes()].concat())
    }

    /// All rows, in the order of their keys.
    fn all(kv: &dyn KvRead) -> Result<Vec<Self>, IndexError> {
        let end = keys::successor(Self::PREFIX.to_vec());
        collect(kv, Self::PREFIX, &end, usize::MAX, |key, value| decode(key, value).map(Some))
    }

    /// Merges a row of any datacenter with the stored one.
    fn place(&self, view: &mut Overlay<'_>) -> Result<(), IndexError> {
        let before: Option<Self> = read(view, &self.key())?;
        let merged = before.as_ref().map_or_else(|| self.clone(), |before| before.merged(self));
        view.put(self.key(), merged.to_record());
        merged.index(before.as_ref(), view)
    }
}
