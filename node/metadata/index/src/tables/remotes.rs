//! The rows of remote stores in the catalog (docs/design/remotes.md).
//!
//! Invariants: a row is never removed, and no operation changes its location. Of two additions of one name, the earlier
//! one wins. So the location is final once the stable time has passed the addition (remote-keeps-its-location).

use meridian_types::{Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::row;
use crate::tables::classes::is_class_name;
use crate::tables::table::{RowRefusal, Table};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteRow {
    pub name: String,
    pub location: RemoteLocation,
    pub added: Stamp,
    /// The settings with the credentials, sealed under the cluster key.
    pub sealed: Vec<u8>,
    /// When an operator gave the settings, and when they were last sealed. The greater pair wins, so resealing does not
    /// undo a concurrent change.
    pub sealed_at: (Stamp, Stamp),
    /// A removed remote gets no new uses.
    pub is_removed: bool,
    /// When it was last added or removed.
    pub decided: Stamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteLocation {
    /// `SCHEME://BUCKET` or `SCHEME://BUCKET/PREFIX`.
    pub url: String,
    /// `None`: the address of the provider.
    pub endpoint: Option<String>,
}

/// A change of one remote. Discriminants are on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoteChange {
    /// Also brings a removed remote back, at its old location.
    Add {
        location: RemoteLocation,
        sealed: Vec<u8>,
    },
    Set(Vec<u8>),
    Reseal(Vec<u8>),
    Remove,
}

impl RemoteLocation {
    pub fn bucket(&self) -> &str {
        self.url.split('/').nth(2).unwrap_or_default()
    }

    /// It has no slash at either end, and may be empty.
    pub fn prefix(&self) -> &str {
        self.url.splitn(4, '/').nth(3).unwrap_or_default()
    }
}

impl RemoteRow {
    /// The stamp of the last change.
    pub fn updated(&self) -> Stamp {
        self.sealed_at.1.max(self.decided)
    }
}

impl Table for RemoteRow {
    const PREFIX: &'static [u8] = keys::REMOTES;
    const NAME: &'static str = "remote";

    fn name(&self) -> &str {
        &self.name
    }

    fn updated(&self) -> Stamp {
        Self::updated(self)
    }

    fn stamps(&self) -> Vec<Stamp> {
        vec![self.added, self.sealed_at.0, self.sealed_at.1, self.decided]
    }

    fn is_valid(&self) -> bool {
        is_remote_name(&self.name)
    }

    fn merged(&self, other: &Self) -> Self {
        if self.added != other.added {
            return if self.added < other.added { self } else { other }.clone();
        }
        let (decided, is_removed) = (self.decided, self.is_removed).max((other.decided, other.is_removed));
        let later = if self.sealed_at < other.sealed_at { other } else { self };
        Self { decided, is_removed, ..later.clone() }
    }
}

impl RemoteChange {
    /// The row after this change. The caller has seen `known` with the stamp `seen`.
    pub(crate) fn applied(
        self,
        stamp: Stamp,
        name: String,
        known: Option<RemoteRow>,
        seen: Option<Stamp>,
    ) -> Result<RemoteRow, RowRefusal> {
        if known.as_ref().map(RemoteRow::updated) != seen {
            return Err(RowRefusal::Changed);
        }
        let sealed_at = (stamp, stamp);
        let row = match (self, known) {
            (Self::Add { location, sealed }, None) if is_remote_name(&name) => {
                RemoteRow { name, location, added: stamp, sealed, sealed_at, is_removed: false, decided: stamp }
            }
            (Self::Add { location, sealed }, Some(row)) if row.location == location => {
                RemoteRow { sealed, sealed_at, is_removed: false, decided: stamp, ..row }
            }
            (Self::Set(sealed), Some(row)) => RemoteRow { sealed, sealed_at, ..row },
            (Self::Reseal(sealed), Some(row)) => RemoteRow { sealed, sealed_at: (row.sealed_at.0, stamp), ..row },
            (Self::Remove, Some(row)) => RemoteRow { is_removed: true, decided: stamp, ..row },
            _ => return Err(RowRefusal::Malformed),
        };
        Ok(row)
    }
}

/// Whether `name` can name a remote: up to 32 letters, digits, `-` and `_`.
pub fn is_remote_name(name: &str) -> bool {
    is_class_name(name)
}

/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn remote_row(kv: &dyn KvRead, name: &str) -> Result<Option<RemoteRow>, IndexError> {
    RemoteRow::named(kv, name)
}

/// All remotes, also the removed ones, sorted by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn remote_rows(kv: &dyn KvRead) -> Result<Vec<RemoteRow>, IndexError> {
    RemoteRow::all(kv)
}

/// Whether a remote was added in this time. The catalog must then store its stable time, so that the remote can be
/// used.
pub(crate) fn is_added_in(kv: &dyn KvRead, after: Timestamp, through: Timestamp) -> bool {
    remote_rows(kv).into_iter().flatten().any(|row| after < row.added.timestamp && row.added.timestamp <= through)
}

row!(RemoteRow, RemoteRow);
