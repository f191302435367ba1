//! Secrets, scopes and signing keys, and a bounded cache of signing keys.
//!
//! A signing key is derived from the secret, day, region and service. That takes four HMACs, so the key is cached. A
//! cached key is used only if all four inputs match. So after a secret is rotated, the key of the old secret is never
//! used.
//!
//! Invariants: the cache holds at most `KEYS_CACHED_MAX` keys; only verified requests add keys, so that unauthenticated
//! clients cannot fill the cache.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::{digest, hmac};
use quick_cache::sync::Cache;
use zeroize::Zeroizing;

use crate::seal::ClusterKey;

/// The maximum number of signing keys in the cache. The cache holds one signing key for each access key.
const KEYS_CACHED_MAX: usize = 1024;
const TERMINATOR: &str = "aws4_request";
/// The length of a secret's digest, in bytes.
const DIGEST_LENGTH: usize = 16;

/// A secret access key; wiped when dropped, and never shown by `Debug`.
#[derive(Clone)]
pub struct SecretKey(Zeroizing<String>);

impl SecretKey {
    pub fn new(secret: impl Into<String>) -> Self {
        Self(Zeroizing::new(secret.into()))
    }

    /// The secret's text, for callers that pass it to another signer.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Derives an encryption key from this secret. When a response to an administrator contains other secrets, they are
    /// sealed (encrypted) with the derived key. Only a holder of this secret can then read them.
    pub fn sealer(&self) -> ClusterKey {
        let digest = digest::digest(&digest::SHA256, self.0.as_bytes());
        ClusterKey::new(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// A short hash that identifies the secret. Store the hash only in encrypted form, because a short secret could be
    /// guessed from its hash.
    pub fn digest(&self) -> String {
        hex::encode(&digest::digest(&digest::SHA256, self.0.as_bytes()).as_ref()[..DIGEST_LENGTH])
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(..)")
    }
}

/// The region and service that a signature is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scope {
    pub region: String,
    pub service: String,
}

impl Scope {
    pub fn new(region: impl Into<String>, service: impl Into<String>) -> Self {
        Self { region: region.into(), service: service.into() }
    }

    /// `20150830/us-east-1/iam/aws4_request`
    pub(crate) fn text(&self, day: &str) -> String {
        self.pieces(day).concat()
    }

    pub(crate) fn pieces<'a>(&'a self, day: &'a str) -> [&'a str; 7] {
        [day, "/", &self.region, "/", &self.service, "/", TERMINATOR]
    }
}

/// The key that signs requests. It is valid for one secret, one day, one region and one service.
pub(crate) struct SigningKey(hmac::Key);

impl SigningKey {
    pub fn derive(secret: &SecretKey, day: &str, scope: &Scope) -> Self {
        let prefixed = Zeroizing::new(format!("AWS4{}", secret.expose()));
        let mut key = chain(prefixed.as_bytes(), day);
        for part in [scope.region.as_str(), scope.service.as_str(), TERMINATOR] {
            key = chain(key.as_ref(), part);
        }
        Self(hmac::Key::new(hmac::HMAC_SHA256, key.as_ref()))
    }

    /// Returns the raw signature of the SigV4 "string to sign". The string is passed in pieces.
    pub fn sign(&self, string_to_sign: &[&str]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.0);
        string_to_sign.iter().for_each(|piece| context.update(piece.as_bytes()));
        context.sign()
    }
}

fn chain(key: &[u8], data: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data.as_bytes())
}

/// A signing key with its inputs.
struct Derived {
    secret: SecretKey,
    day: String,
    scope: Scope,
    key: Arc<SigningKey>,
}

impl Derived {
    fn is_of(&self, secret: &SecretKey, day: &str, scope: &Scope) -> bool {
        // Both secrets come from the server and not from the client, so this comparison does not need constant time.
        self.day == day && self.scope == *scope && self.secret.expose() == secret.expose()
    }
}

/// The signing keys of verified requests. Only the latest signing key is kept for each access key.
pub(crate) struct KeyCache(Cache<String, Arc<Derived>>);

impl KeyCache {
    pub fn new() -> Self {
        Self(Cache::new(KEYS_CACHED_MAX))
    }

    /// The cached key of `access_key`, if its secret, day and scope match.
    pub fn get(&self, access_key: &str, secret: &SecretKey, day: &str, scope: &Scope) -> Option<Arc<SigningKey>> {
        self.0
            .get(access_key)
            .filter(|derived| derived.is_of(secret, day, scope))
            .map(|derived| Arc::clone(&derived.key))
    }

    pub fn insert(&self, access_key: &str, secret: &SecretKey, day: &str, scope: &Scope, key: Arc<SigningKey>) {
        let derived = Derived { secret: secret.clone(), day: day.to_owned(), scope: scope.clone(), key };
        self.0.insert(access_key.to_owned(), Arc::new(derived));
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_not_shown() {
        assert_eq!(format!("{:?}", SecretKey::new("hunter2")), "SecretKey(..)");
    }

    #[test]
    fn signing_key_cache_is_bounded_and_distinguishes_secret_day_and_scope() {
        let (cache, scope, day) = (KeyCache::new(), Scope::new("dc-a", "meridian"), "20150830");
        let secret = SecretKey::new("secret");
        for n in 0..KEYS_CACHED_MAX * 2 {
            let access_key = format!("AK{n}");
            assert!(cache.get(&access_key, &secret, day, &scope).is_none());
            let key = Arc::new(SigningKey::derive(&secret, day, &scope));
            cache.insert(&access_key, &secret, day, &scope, key);
            assert!(cache.get(&access_key, &secret, day, &scope).is_some());
        }
        assert!(cache.len() <= KEYS_CACHED_MAX);
        let last = format!("AK{}", KEYS_CACHED_MAX * 2 - 1);
        assert!(cache.get(&last, &secret, day, &scope).is_some());
        assert!(cache.get(&last, &SecretKey::new("secreT"), day, &scope).is_none(), "found with another secret");
        assert!(cache.get(&last, &secret, "20150831", &scope).is_none());
        assert!(cache.get(&last, &secret, day, &Scope::new("dc-b", "meridian")).is_none());
    }
}
