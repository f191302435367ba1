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
use crate::queries::{collect, decode, read};
use crate::rows::row;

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

impl KmsKeyRow {
    pub(crate) fn is_valid(&self) -> bool {
        is_kms_key_id(&self.id) && self.versions > 0
    }

    /// Merges two rows of one key. The later decision wins. Without any decision, a disabled key stays disabled.
    pub(crate) fn merged(&self, other: &Self) -> Self {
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
    read(kv, &keys::kms_key(id))
}

/// The first `limit` KMS keys, sorted by id.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn kms_key_rows(kv: &dyn KvRead, limit: usize) -> Result<Vec<KmsKeyRow>, IndexError> {
    collect(kv, keys::KMS_KEYS, &keys::successor(keys::KMS_KEYS.to_vec()), limit, |key, value| {
        decode(key, value).map(Some)
    })
}

row!(KmsKeyRow, KmsKeyRow, 1);
