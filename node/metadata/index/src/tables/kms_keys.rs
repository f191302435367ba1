//! The rows of KMS keys in the catalog: which named keys exist, how many versions each has, and which are disabled. A
//! row contains no key material.
//!
//! Invariants: a row is never removed; its number of versions only grows; only an operator's command enables a disabled
//! key, so neither a concurrent creation nor an old `kms.toml` does.

use meridian_types::Stamp;
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::row;
use crate::tables::table::Table;

/// The maximum length of the id of a KMS key, in bytes.
const KMS_KEY_ID_LENGTH_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KmsKeyRow {
    pub id: String,
    /// At least 1. New objects are encrypted under the newest version.
    pub versions: u32,
    pub disabled: bool,
    /// When an operator last disabled or enabled the key. Until then, the key is disabled if any `kms.toml` says so.
    pub decided: Option<Stamp>,
    pub updated: Stamp,
}

/// A change of one KMS key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KmsKeyChange {
    Create,
    /// Adds a version.
    Rotate,
    SetDisabled(bool),
    /// Takes over the entry of a node's `kms.toml`. It never lowers the number of versions, and does not override an
    /// operator's decision.
    Adopt {
        versions: u32,
        disabled: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KmsKeyRefusal {
    Exists,
    NotFound,
    /// There are too many keys, or too many versions of the key.
    TooMany,
    Malformed,
}

impl KmsKeyChange {
    /// The row of the key `id` after this change.
    pub(crate) fn applied(self, stamp: Stamp, id: &str, known: Option<KmsKeyRow>) -> Result<KmsKeyRow, KmsKeyRefusal> {
        let new =
            |versions, disabled| KmsKeyRow { id: id.to_owned(), versions, disabled, decided: None, updated: stamp };
        let row = match (self, known) {
            (Self::Create, None) => new(1, false),
            (Self::Create, Some(_)) => return Err(KmsKeyRefusal::Exists),
            (Self::Adopt { versions, disabled }, None) => new(versions, disabled),
            (Self::Adopt { versions, disabled }, Some(row)) => row.merged(&new(versions, disabled)),
            (_, None) => return Err(KmsKeyRefusal::NotFound),
            (Self::Rotate, Some(row)) => match row.versions.checked_add(1) {
                Some(versions) => KmsKeyRow { versions, ..row },
                None => return Err(KmsKeyRefusal::TooMany),
            },
            (Self::SetDisabled(disabled), Some(row)) => KmsKeyRow { disabled, decided: Some(stamp), ..row },
        };
        let row = KmsKeyRow { updated: stamp, ..row };
        if row.is_valid() { Ok(row) } else { Err(KmsKeyRefusal::Malformed) }
    }
}

impl Table for KmsKeyRow {
    const PREFIX: &'static [u8] = keys::KMS_KEYS;
    const NAME: &'static str = "kms-key";
    const NOUN: &'static str = "KMS key";

    fn name(&self) -> &str {
        &self.id
    }

    fn updated(&self) -> Stamp {
        self.updated
    }

    fn stamps(&self) -> Vec<Stamp> {
        self.decided.into_iter().chain([self.updated]).collect()
    }

    fn is_valid(&self) -> bool {
        is_kms_key_id(&self.id) && self.versions > 0
    }

    /// Merges two rows of one key. The later decision wins. Without any decision, a disabled key stays disabled.
    fn merged(&self, other: &Self) -> Self {
        let (decided, disabled) = (self.decided, self.disabled).max((other.decided, other.disabled));
        let (versions, updated) = (self.versions.max(other.versions), self.updated.max(other.updated));
        Self { id: self.id.clone(), versions, disabled, decided, updated }
    }
}

/// Whether `id` can name a KMS key: up to 256 letters, digits and the characters `- _ / : .`, but no ARN.
pub fn is_kms_key_id(id: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/:.".contains(&byte);
    (1..=KMS_KEY_ID_LENGTH_MAX).contains(&id.len()) && !id.starts_with("arn:") && id.bytes().all(is_plain)
}

/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn kms_key_row(kv: &dyn KvRead, id: &str) -> Result<Option<KmsKeyRow>, IndexError> {
    KmsKeyRow::named(kv, id)
}

row!(KmsKeyRow, KmsKeyRow);
