//! The rows of remote stores in the catalog (docs/design/remotes.md).
//!
//! Invariants: a row is never removed, and no operation changes its location. Of two additions of one name, the earlier
//! one wins. So the location is final once the stable time has passed the addition (remote-keeps-its-location).

use meridian_types::{Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::queries::class_rows::is_class_name;
use crate::queries::{collect, decode, read};
use crate::rows::row;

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

    pub(crate) fn merged(&self, other: &Self) -> Self {
        if self.added != other.added {
            return if self.added < other.added { self } else { other }.clone();
        }
        let (decided, is_removed) = (self.decided, self.is_removed).max((other.decided, other.is_removed));
        let later = if self.sealed_at < other.sealed_at { other } else { self };
        Self { decided, is_removed, ..later.clone() }
    }
}

/// Whether `name` can name a remote: up to 32 letters, digits, `-` and `_`.
pub fn is_remote_name(name: &str) -> bool {
    is_class_name(name)
}

/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn remote_row(kv: &dyn KvRead, name: &str) -> Result<Option<RemoteRow>, IndexError> {
    read(kv, &keys::remote(name))
}

/// All remotes, also the removed ones, sorted by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn remote_rows(kv: &dyn KvRead) -> Result<Vec<RemoteRow>, IndexError> {
    let end = keys::successor(keys::REMOTES.to_vec());
    collect(kv, keys::REMOTES, &end, usize::MAX, |key, value| decode(key, value).map(Some))
}

/// Whether a remote was added in this time. The catalog must then store its stable time, so that the remote can be
/// used.
pub(crate) fn is_added_in(kv: &dyn KvRead, after: Timestamp, through: Timestamp) -> bool {
    remote_rows(kv).into_iter().flatten().any(|row| after < row.added.timestamp && row.added.timestamp <= through)
}

row!(RemoteRow, RemoteRow, 1);
