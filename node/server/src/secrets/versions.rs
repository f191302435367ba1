//! The set of versions of each secret, and which version is in use. Every node merges its set with the sets of other
//! nodes.
//!
//! A version has three stages. While it is `new`, it is distributed to the nodes. While it is `used`, new ciphertexts
//! refer to it. It is `ended` when a later rotation has expired it. Version 0 is the secret that `meridian init` made;
//! the set has an entry for version 0 only once an end time has been set for it. Two datacenters may rotate a secret at
//! the same time, so the numbers of the other versions are chosen at random.
//!
//! The cluster key, which protects stored secret keys and encrypted objects, is an exception: a rotation does not
//! expire its versions. Such a version ends when it is retired. It can be retired once no data is encrypted under it
//! any more. Its secret is then discarded. Only one key that was derived from that secret is kept: the key that
//! verifies blob ids.
//!
//! This module does no I/O. Invariants: merging is commutative and idempotent, so that the order of messages does not
//! matter. The secret of a version is never replaced with a different secret. The version in use never ends, even if
//! two rotations run at the same time.

use std::collections::BTreeMap;
use std::fmt;

use meridian_admin_api::SecretKind;
use meridian_sigv4::ClusterKey;
use meridian_types::{RecordError, RecordKind, decode_record, encode_record};
use meridian_wire::Revocation;
use serde::{Deserialize, Serialize};

/// Maximum number of versions of all secrets together. Versions are kept for ever, because old ciphertexts refer to
/// them.
pub const VERSIONS_MAX: usize = 1000;
/// The value of a retired cluster key consists of this prefix and the key that verifies blob ids.
pub const BLOB_IDS: &str = "blob-ids:";

/// One version of a secret. Times are in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotatedSecret {
    pub kind: SecretKind,
    pub version: u32,
    /// The value is empty for version 0, whose secret is in `secrets.toml`. For the administrator's credentials, the
    /// value is `ACCESS_KEY:SECRET_KEY`. For a retired cluster key, the value is `BLOB_IDS` followed by the key that
    /// verifies blob ids. For a revocation, the value lists the certificate names that it spares, separated by spaces.
    pub value: String,
    /// A revocation covers the certificates that were issued before this time.
    pub created_unix_ms: u64,
    pub used_since_unix_ms: Option<u64>,
    pub ends_unix_ms: Option<u64>,
}

impl RotatedSecret {
    /// If this is a retired cluster key, replaces its value with the derived key that only verifies blob ids.
    fn reduce(&mut self) {
        let is_retired = self.kind == SecretKind::ClusterKey && self.ends_unix_ms.is_some();
        if is_retired && let Ok(key) = ClusterKey::from_hex(&self.value) {
            self.value = format!("{BLOB_IDS}{}", key.blob_id_key().to_hex());
        }
    }
}

impl fmt::Debug for RotatedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{:08x}", self.kind, self.version)
    }
}

/// All versions that a node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Versions(BTreeMap<(SecretKind, u32), RotatedSecret>);

impl IntoIterator for Versions {
    type Item = RotatedSecret;
    type IntoIter = std::collections::btree_map::IntoValues<(SecretKind, u32), RotatedSecret>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_values()
    }
}

impl FromIterator<RotatedSecret> for Versions {
    fn from_iter<I: IntoIterator<Item = RotatedSecret>>(secrets: I) -> Self {
        let mut versions = Self::default();
        versions.merge(secrets);
        versions
    }
}

impl Versions {
    /// Encodes the versions in the format that nodes store and exchange (docs/formats/node-directory.md).
    pub fn encode(&self) -> Vec<u8> {
        encode_record(RecordKind::Secrets, &self.0.values().collect::<Vec<_>>())
    }

    /// # Errors
    /// If the bytes are damaged, or were written by a newer release.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Ok(decode_record::<Vec<RotatedSecret>>(RecordKind::Secrets, bytes)?.into_iter().collect())
    }

    /// Merges versions from other nodes. Returns whether anything was new.
    pub fn merge(&mut self, secrets: impl IntoIterator<Item = RotatedSecret>) -> bool {
        let mut is_new = false;
        for mut secret in secrets {
            secret.reduce();
            let first = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
            let Some(known) = self.0.get_mut(&(secret.kind, secret.version)) else {
                self.0.insert((secret.kind, secret.version), secret);
                is_new = true;
                continue;
            };
            let used = first(known.used_since_unix_ms, secret.used_since_unix_ms);
            let ends = first(known.ends_unix_ms, secret.ends_unix_ms);
            is_new |= (used, ends) != (known.used_since_unix_ms, known.ends_unix_ms);
            (known.used_since_unix_ms, known.ends_unix_ms) = (used, ends);
            known.reduce();
        }
        is_new
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn get(&self, kind: SecretKind, version: u32) -> Option<&RotatedSecret> {
        self.0.get(&(kind, version))
    }

    /// All versions of a secret except version 0.
    pub fn later(&self, kind: SecretKind) -> impl Iterator<Item = &RotatedSecret> {
        self.0.values().filter(move |secret| secret.kind == kind && secret.version != 0)
    }

    /// The version that was most recently put into use. Returns 0 if the secret was never rotated.
    pub fn in_use(&self, kind: SecretKind) -> u32 {
        let used = self.later(kind).filter_map(|secret| Some((secret.used_since_unix_ms?, secret.version)));
        used.max().map_or(0, |(_, version)| version)
    }

    /// The newest version that has never been in use and has not ended. A version that is older than a revocation does
    /// not count, because a revoked certificate may have fetched it.
    pub fn pending(&self, kind: SecretKind) -> Option<u32> {
        let new =
            self.later(kind).filter(|secret| secret.used_since_unix_ms.is_none() && secret.ends_unix_ms.is_none());
        let revoked_before = self.later(SecretKind::Revocation).map(|entry| entry.created_unix_ms).max().unwrap_or(0);
        let new = new.filter(|secret| secret.created_unix_ms >= revoked_before);
        new.max_by_key(|secret| (secret.created_unix_ms, secret.version)).map(|secret| secret.version)
    }

    /// The certificates that rotations have revoked.
    pub fn revocations(&self) -> Vec<Revocation> {
        let revocation = |entry: &RotatedSecret| Revocation {
            issued_before_unix_ms: entry.created_unix_ms,
            except: entry.value.split_whitespace().map(str::to_owned).collect(),
        };
        self.later(SecretKind::Revocation).map(revocation).collect()
    }

    /// Adds a revocation under the number `version`, unless the same revocation is already known.
    pub fn revoke(&mut self, version: u32, revocation: &Revocation) {
        if !self.revocations().contains(revocation) {
            self.merge([RotatedSecret {
                kind: SecretKind::Revocation,
                version,
                value: revocation.except.join(" "),
                created_unix_ms: revocation.issued_before_unix_ms,
                used_since_unix_ms: None,
                ends_unix_ms: None,
            }]);
        }
    }

    /// When a version was replaced by the next one.
    pub fn replaced_unix_ms(&self, kind: SecretKind, version: u32) -> Option<u64> {
        let since = self.get(kind, version).filter(|_| version != 0).map(|secret| secret.used_since_unix_ms);
        let since = (since.unwrap_or(Some(0))?, version);
        let used = self.later(kind).filter_map(|secret| Some((secret.used_since_unix_ms?, secret.version)));
        used.filter(|other| *other > since).min().map(|(at, _)| at)
    }

    /// When a version ends, if it does.
    pub fn ends_unix_ms(&self, kind: SecretKind, version: u32) -> Option<u64> {
        self.get(kind, version).filter(|_| version != self.in_use(kind))?.ends_unix_ms
    }

    /// The oldest version of the cluster key that was replaced and not retired, and when it was replaced.
    pub fn oldest_cluster_key(&self) -> Option<(u32, u64)> {
        const KIND: SecretKind = SecretKind::ClusterKey;
        let all = std::iter::once(0).chain(self.later(KIND).map(|secret| secret.version));
        let kept = all.filter(|version| self.get(KIND, *version).is_none_or(|secret| secret.ends_unix_ms.is_none()));
        kept.filter_map(|version| Some((version, self.replaced_unix_ms(KIND, version)?))).min_by_key(|(_, at)| *at)
    }

    /// Retires a version of the cluster key. The caller must ensure that no stored data is still encrypted under this
    /// version. Does nothing if the version is in use.
    pub fn retire_cluster_key(&mut self, version: u32, now_unix_ms: u64) {
        const KIND: SecretKind = SecretKind::ClusterKey;
        if version == self.in_use(KIND) {
            return;
        }
        let end = match self.get(KIND, version) {
            Some(known) => RotatedSecret { ends_unix_ms: Some(now_unix_ms), ..known.clone() },
            None if version == 0 => end_of_first(KIND, now_unix_ms),
            None => return,
        };
        self.merge([end]);
    }

    /// Uses a version from now on. If `others_end` is given, all other versions of this secret end no later than that
    /// time.
    pub fn use_version(&mut self, kind: SecretKind, version: u32, now_unix_ms: u64, others_end: Option<u64>) {
        // The new version must get a later time than the previous one, even if this node's clock is behind.
        let last = self.later(kind).filter_map(|secret| secret.used_since_unix_ms).max().unwrap_or(0);
        if let Some(secret) = self.0.get_mut(&(kind, version)) {
            secret.used_since_unix_ms.get_or_insert(now_unix_ms.max(last + 1));
        }
        let Some(ends) = others_end else { return };
        self.merge([end_of_first(kind, ends)]);
        let others = self.0.values_mut().filter(|secret| secret.kind == kind && secret.version != version);
        others.for_each(|secret| secret.ends_unix_ms = Some(secret.ends_unix_ms.map_or(ends, |known| known.min(ends))));
    }
}

/// The entry that ends version 0.
fn end_of_first(kind: SecretKind, ends_unix_ms: u64) -> RotatedSecret {
    let (value, ends_unix_ms) = (String::new(), Some(ends_unix_ms));
    RotatedSecret { kind, version: 0, value, created_unix_ms: 0, used_since_unix_ms: None, ends_unix_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: SecretKind = SecretKind::Gossip;

    fn new(version: u32, created_unix_ms: u64) -> RotatedSecret {
        let (value, used_since_unix_ms, ends_unix_ms) = (version.to_string(), None, None);
        RotatedSecret { kind: KIND, version, value, created_unix_ms, used_since_unix_ms, ends_unix_ms }
    }

    #[test]
    fn a_version_is_new_then_used_then_replaced() {
        let mut versions = Versions::from_iter([new(7, 10)]);
        assert_eq!((versions.in_use(KIND), versions.pending(KIND)), (0, Some(7)));
        versions.use_version(KIND, 7, 20, None);
        assert_eq!((versions.in_use(KIND), versions.pending(KIND)), (7, None));
        assert_eq!((versions.replaced_unix_ms(KIND, 0), versions.replaced_unix_ms(KIND, 7)), (Some(20), None));
        versions.merge([new(3, 30)]);
        assert_eq!(versions.replaced_unix_ms(KIND, 3), None, "an unused version can't have been replaced");
        versions.use_version(KIND, 3, 15, Some(99));
        assert_eq!(versions.in_use(KIND), 3, "the last switch must win even if the clock went back");
        assert_eq!(versions.replaced_unix_ms(KIND, 7), Some(21));
        assert_eq!([0, 7, 3].map(|version| versions.ends_unix_ms(KIND, version)), [Some(99), Some(99), None]);
        assert_eq!(versions.in_use(SecretKind::ClusterKey), 0);
    }

    #[test]
    fn a_retired_cluster_key_is_discarded_and_no_merge_restores_it() {
        const KEY: SecretKind = SecretKind::ClusterKey;
        let key =
            |version: u32| RotatedSecret { kind: KEY, value: hex::encode([version as u8; 32]), ..new(version, 1) };
        let mut versions = Versions::from_iter([key(1), key(2)]);
        assert_eq!(versions.oldest_cluster_key(), None, "the key in use was offered for retirement");
        versions.use_version(KEY, 1, 20, None);
        versions.use_version(KEY, 2, 30, None);
        let other = versions.clone();
        assert_eq!(versions.oldest_cluster_key(), Some((0, 20)));
        versions.retire_cluster_key(0, 90);
        assert_eq!(versions.oldest_cluster_key(), Some((1, 30)));
        versions.retire_cluster_key(1, 91);
        versions.retire_cluster_key(2, 92);
        assert_eq!((versions.oldest_cluster_key(), versions.in_use(KEY)), (None, 2));
        let expected = format!("{BLOB_IDS}{}", ClusterKey::new([1; 32]).blob_id_key().to_hex());
        assert_eq!(versions.get(KEY, 1).unwrap().value, expected);
        assert_eq!(versions.get(KEY, 2).unwrap().value, key(2).value, "the key in use was retired");
        // A merge with a node that missed the retirement must not restore the retired key.
        let (mut left, mut right) = (versions.clone(), other.clone());
        assert!(!left.merge(other) && right.merge(versions.clone()));
        assert_eq!((&left, &right), (&versions, &versions));
        assert_eq!(Versions::decode(&versions.encode()).unwrap(), versions);
    }

    #[test]
    fn golden_bytes() {
        let mut versions = Versions::from_iter([new(7, 10)]);
        versions.use_version(KIND, 7, 20, None);
        let bytes = versions.encode();
        assert_eq!(hex::encode(&bytes), "3e0101010701370a011400c42c1eb8");
        assert_eq!(Versions::decode(&bytes).unwrap(), versions);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Versions::decode(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_revocation_is_stored_once_and_travels_with_the_secrets() {
        let revocation = Revocation { issued_before_unix_ms: 10, except: vec!["a".to_owned(), "b".to_owned()] };
        let mut versions = Versions::default();
        versions.revoke(7, &revocation);
        versions.revoke(8, &revocation);
        let bytes = versions.encode();
        assert_eq!(hex::encode(&bytes[..bytes.len() - 4]), "3e01010307036120620a0000");
        let mut other = Versions::from_iter([new(1, 1)]);
        other.merge(Versions::decode(&bytes).unwrap());
        assert_eq!(other.revocations(), [revocation]);
        assert_eq!(other.pending(KIND), None, "a rotation would resume with a secret that an old key has fetched");
    }

    #[test]
    fn the_result_of_merging_does_not_depend_on_the_order() {
        let mut one = Versions::from_iter([new(1, 10), new(2, 20)]);
        let mut other = one.clone();
        one.use_version(KIND, 1, 30, Some(40));
        other.use_version(KIND, 2, 31, Some(50));
        let (mut left, mut right) = (one.clone(), other.clone());
        assert!(left.merge(other) && right.merge(one));
        assert_eq!(left, right);
        assert!(!left.merge(right), "a repeated merge must report no change");
        assert_eq!((left.in_use(KIND), left.ends_unix_ms(KIND, 2)), (2, None));
        assert_eq!((left.ends_unix_ms(KIND, 0), left.ends_unix_ms(KIND, 1)), (Some(40), Some(50)));
    }
}
