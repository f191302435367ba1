//! The versions of the cluster's key. New data is sealed (encrypted and authenticated) under the version in use. Every
//! sealed text names its key version, so that older texts stay readable.
//!
//! Version 0 is the key that the cluster was created with. Later versions have random numbers, so that two datacenters
//! do not assign the same number to different keys.
//!
//! An old version can be retired. Nothing is sealed under a retired version, and its key is deleted. Only one key that
//! was derived from the deleted key is kept. This derived key verifies the cookies of fids. A fid is the id of a blob,
//! and its cookie proves that this cluster assigned the id.
//!
//! Invariants: the key of a version never changes; a version is in use only after every node has it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use zeroize::Zeroizing;

use crate::seal::{BlobIdKey, ClusterKey, NONCE_LENGTH, Purpose, SealError, key_version};

/// One version of the cluster's key.
#[derive(Debug, Clone)]
pub struct KeyVersion {
    pub version: u32,
    pub key: ClusterKey,
    /// When this version was replaced by a later one, in milliseconds since the Unix epoch. `None` if this version is
    /// in use, or has not been used yet. Session tokens and blob tokens (permissions to write a blob) are created with
    /// a key version and have a maximum lifetime. When that lifetime has passed since the replacement, all tokens of
    /// this version are refused.
    pub replaced_unix_ms: Option<u64>,
}

impl KeyVersion {
    /// Whether a token that was made under this version can still be valid. `lifetime_ms` is the token's lifetime.
    pub fn is_recent(&self, lifetime_ms: u64, now_unix_ms: u64) -> bool {
        self.replaced_unix_ms.is_none_or(|replaced| now_unix_ms <= replaced.saturating_add(lifetime_ms))
    }
}

/// A version under which nothing is sealed any more.
#[derive(Debug, Clone)]
pub struct RetiredKey {
    pub version: u32,
    pub blob_ids: BlobIdKey,
}

/// All versions of the cluster's key. Clones of this value share the same state.
#[derive(Clone)]
pub struct ClusterKeys(Arc<Shared>);

struct Shared {
    versions: RwLock<Arc<Versions>>,
    /// Set while this node can't exchange key versions with any other node.
    may_be_outdated: AtomicBool,
}

struct Versions {
    /// Increases with each `replace`.
    changes: u64,
    in_use: KeyVersion,
    all: BTreeMap<u32, KeyVersion>,
    retired: Vec<RetiredKey>,
}

impl fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKeys(..)")
    }
}

impl From<ClusterKey> for ClusterKeys {
    fn from(key: ClusterKey) -> Self {
        let first = KeyVersion { version: 0, key, replaced_unix_ms: None };
        let all = BTreeMap::from([(0, first.clone())]);
        let versions = Versions { changes: 0, in_use: first, all, retired: Vec::new() };
        let versions = RwLock::new(Arc::new(versions));
        Self(Arc::new(Shared { versions, may_be_outdated: AtomicBool::new(false) }))
    }
}

impl ClusterKeys {
    /// Replaces all versions. From now on, new texts are sealed under `in_use`.
    pub fn replace(
        &self,
        in_use: KeyVersion,
        others: impl IntoIterator<Item = KeyVersion>,
        retired: impl IntoIterator<Item = RetiredKey>,
    ) {
        let all = others.into_iter().chain([in_use.clone()]).map(|key| (key.version, key)).collect();
        let retired = retired.into_iter().collect();
        let mut known = self.0.versions.write().unwrap_or_else(PoisonError::into_inner);
        *known = Arc::new(Versions { changes: known.changes + 1, in_use, all, retired });
    }

    /// Whether this node's list of versions may be outdated, because the node has not reached any other node recently.
    /// Other nodes may then use a version that this node does not know. This node can't distinguish a fid of such a
    /// version from a fid that was never assigned.
    pub fn may_be_outdated(&self) -> bool {
        self.0.may_be_outdated.load(Ordering::Relaxed)
    }

    pub fn set_may_be_outdated(&self, may_be_outdated: bool) {
        self.0.may_be_outdated.store(may_be_outdated, Ordering::Relaxed);
    }

    /// Increases with each `replace`.
    pub fn changes(&self) -> u64 {
        self.versions().changes
    }

    /// The version that seals new texts.
    pub fn in_use(&self) -> KeyVersion {
        self.versions().in_use.clone()
    }

    /// # Errors
    /// `UnknownKey` if this node does not have the version yet. The version then arrives within seconds. `RetiredKey`
    /// if the version was retired.
    pub fn get(&self, version: u32) -> Result<KeyVersion, SealError> {
        let versions = self.versions();
        let is_retired = versions.retired.iter().any(|retired| retired.version == version);
        let missing = if is_retired { SealError::RetiredKey(version) } else { SealError::UnknownKey(version) };
        versions.all.get(&version).cloned().ok_or(missing)
    }

    pub fn retired(&self) -> Vec<RetiredKey> {
        self.versions().retired.clone()
    }

    /// All versions, the one in use first, together with the value of `changes` at that moment.
    pub fn all(&self) -> (u64, Vec<KeyVersion>) {
        let versions = self.versions();
        let others = versions.all.values().filter(|key| key.version != versions.in_use.version);
        (versions.changes, std::iter::once(&versions.in_use).chain(others).cloned().collect())
    }

    /// Seals `plain` under the version in use; `nonce` must be random.
    pub fn seal(&self, purpose: Purpose, context: &str, plain: &[u8], nonce: [u8; NONCE_LENGTH]) -> Vec<u8> {
        let KeyVersion { version, key, .. } = self.in_use();
        key.seal_as(version, purpose, context, plain, nonce)
    }

    /// # Errors
    /// `UnknownKey`, `RetiredKey`; `Forged` unless the text was sealed by this cluster for this purpose and context.
    pub fn open(&self, purpose: Purpose, context: &str, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        self.get(key_version(sealed)?)?.key.open(purpose, context, sealed)
    }

    fn versions(&self) -> Arc<Versions> {
        Arc::clone(&self.0.versions.read().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_all_versions_are_readable_and_new_texts_use_the_current_version() {
        let version = |version: u32, replaced_unix_ms| {
            let key = ClusterKey::new([version as u8; 32]);
            KeyVersion { version, key, replaced_unix_ms }
        };
        let keys = ClusterKeys::from(ClusterKey::new([0; 32]));
        let seal = || keys.seal(Purpose::SecretKey, "AK", b"hush", [3; NONCE_LENGTH]);
        let seal_first = || version(0, None).key.seal(Purpose::SecretKey, "AK", b"hush", [3; NONCE_LENGTH]);
        let old = seal();
        assert_eq!(key_version(&old), Ok(0));
        let new = version(9, None).key.seal_as(9, Purpose::SecretKey, "AK", b"hush", [3; NONCE_LENGTH]);
        assert_eq!(keys.open(Purpose::SecretKey, "AK", &new).unwrap_err(), SealError::UnknownKey(9));
        keys.replace(version(9, None), [version(0, Some(100)), version(12, None)], []);
        assert_eq!(seal(), new);
        for text in [old, new] {
            assert_eq!(&**keys.open(Purpose::SecretKey, "AK", &text).unwrap(), b"hush");
        }
        let (changes, all) = keys.all();
        assert_eq!((changes, all.iter().map(|key| key.version).collect::<Vec<_>>()), (1, vec![9, 0, 12]));
        let retired = RetiredKey { version: 0, blob_ids: version(0, None).key.blob_id_key() };
        keys.replace(version(9, None), [], [retired]);
        assert_eq!(keys.open(Purpose::SecretKey, "AK", &seal_first()).unwrap_err(), SealError::RetiredKey(0));
        assert!(all[1].is_recent(50, 150) && !all[1].is_recent(50, 151) && all[0].is_recent(0, u64::MAX));
    }
}
