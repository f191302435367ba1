//! The interface to the list of named encryption keys for SSE-KMS.
//!
//! The list contains no key material. A key's versions are derived from the cluster key (see the module `encryption`),
//! so a node with an outdated list can still read objects.
//!
//! Invariants: a key that is not in the list can't be used to encrypt (seal) new data. Such a key can still decrypt
//! existing data. Decryption is refused only if the list marks the key as disabled.

use std::fmt;

/// Why a key can't be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KmsRefusal {
    #[error("Invalid keyId {0}")]
    NotFound(String),
    #[error("{0} is disabled.")]
    Disabled(String),
    /// The list is not available now.
    #[error("the list of keys can't be used: {0}")]
    Unavailable(String),
}

/// A node's list of keys.
pub trait KmsKeys: fmt::Debug + Send + Sync + 'static {
    /// The newest version of a key.
    ///
    /// # Errors
    /// `NotFound`, `Disabled`, `Unavailable`.
    fn version_to_seal(&self, name: &str) -> Result<u32, KmsRefusal>;

    /// Checks that data encrypted under this key may be decrypted.
    ///
    /// # Errors
    /// `Disabled`.
    fn check_open(&self, name: &str) -> Result<(), KmsRefusal>;
}

/// The implementation for stores without a key list. It accepts every key name, and always returns version 1.
#[derive(Debug, Clone, Copy, Default)]
pub struct EveryKey;

impl KmsKeys for EveryKey {
    fn version_to_seal(&self, _name: &str) -> Result<u32, KmsRefusal> {
        Ok(1)
    }

    fn check_open(&self, _name: &str) -> Result<(), KmsRefusal> {
        Ok(())
    }
}
