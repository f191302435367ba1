//! The cluster's key. To seal bytes means to encrypt and authenticate them with this key. Sealed bytes can be opened in
//! every datacenter of the cluster and nowhere else. Stored secret keys and session tokens are sealed.
//!
//! ```text
//! version u8 = 1 | key version u32 LE | nonce 12 | ciphertext | tag 16         AES-256-GCM
//! ```
//!
//! The key version is 0 for the cluster's original key. Other numbers identify the later versions of the key
//! (`ClusterKeys`). A sealed byte string is called a text. Each text is sealed for a purpose (`Purpose`) and a context.
//! The context is a string, such as the access key that the text belongs to. The encryption key for a purpose is
//! HMAC-SHA256(cluster key, "meridian seal 1 " + purpose). The header consists of the bytes before the nonce. The
//! additional authenticated data is the header followed by the context. So a text can be opened only with the purpose
//! and context that it was sealed for. The caller provides random nonces.
//!
//! Invariants: no plaintext is returned unless the whole sealed text is authentic; keys are never shown by `Debug`.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use zeroize::Zeroizing;

/// Length of the caller's nonce, in bytes. It must be random.
pub const NONCE_LENGTH: usize = 12;
const VERSION: u8 = 1;
/// The format version and the key version.
const HEADER_LENGTH: usize = 5;
const KEY_LENGTH: usize = 32;
const TAG_LENGTH: usize = 16;

/// The purpose of a sealed text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A secret key in the catalog; its context is the access key.
    SecretKey,
    /// A session token; its context is the temporary access key.
    SessionToken,
    /// The secret key of a session. It is derived from the cluster key, and never stored.
    SessionSecret,
    /// The cookie of a fid (a blob id) that was given to a client. The cookie is the part of the fid that can't be
    /// guessed. It is derived from the cluster key.
    BlobCookie,
    /// A token that allows its holder to write certain fids for a limited time. It is derived from the cluster key.
    BlobToken,
    /// A key for the encryption of objects. It is derived from the cluster key, and never stored. Its context is
    /// `id/version`.
    ObjectKey,
    /// The key that encrypts the bytes of one object; its context identifies the object and its encryption method.
    DataKey,
    /// Secrets in a response to an administrator. They are sealed under a key that is derived from the administrator's
    /// secret key.
    Response,
    /// The key of the segments in a remote; its context identifies the layout.
    LayoutKey,
}

impl Purpose {
    fn label(self) -> &'static str {
        match self {
            Purpose::SecretKey => "secret key",
            Purpose::SessionToken => "session token",
            Purpose::SessionSecret => "session secret",
            Purpose::BlobCookie => "blob cookie",
            Purpose::BlobToken => "blob token",
            Purpose::ObjectKey => "object key",
            Purpose::DataKey => "data key",
            Purpose::Response => "response",
            Purpose::LayoutKey => "layout key",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    #[error("a cluster key is 64 hex digits")]
    Key,
    #[error("a sealed text is too short")]
    Short,
    #[error("a sealed text has version {0}, newest known {VERSION}")]
    Version(u8),
    #[error("version {0:08x} of the cluster key is not known here yet")]
    UnknownKey(u32),
    #[error("version {0:08x} of the cluster key was retired")]
    RetiredKey(u32),
    #[error("a sealed text was modified, was sealed for another purpose or context, or belongs to another cluster")]
    Forged,
}

/// The key of one cluster, the same in every datacenter.
#[derive(Clone)]
pub struct ClusterKey(Zeroizing<[u8; KEY_LENGTH]>);

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(..)")
    }
}

impl ClusterKey {
    pub fn new(key: [u8; KEY_LENGTH]) -> Self {
        Self(Zeroizing::new(key))
    }

    /// # Errors
    /// `Key` for anything but 64 hex digits.
    pub fn from_hex(text: &str) -> Result<Self, SealError> {
        let mut key = Zeroizing::new([0; KEY_LENGTH]);
        hex::decode_to_slice(text, &mut *key).map_err(|_| SealError::Key)?;
        Ok(Self(key))
    }

    /// A key that only this cluster can derive, for one purpose and context.
    pub fn derive(&self, purpose: Purpose, context: &str) -> [u8; KEY_LENGTH] {
        self.deriver(purpose).derive(context)
    }

    /// The derived key that computes the cookies of fids. It can't be used for any other purpose.
    pub fn blob_id_key(&self) -> BlobIdKey {
        BlobIdKey(self.purpose_key(Purpose::BlobCookie))
    }

    /// Returns a `Deriver`, which is faster than `derive` when keys for many contexts are needed.
    pub fn deriver(&self, purpose: Purpose) -> Deriver {
        Deriver(hmac::Key::new(hmac::HMAC_SHA256, &*self.purpose_key(purpose)))
    }

    /// Seals `plain`; `nonce` must be random.
    pub fn seal(&self, purpose: Purpose, context: &str, plain: &[u8], nonce: [u8; NONCE_LENGTH]) -> Vec<u8> {
        self.seal_as(0, purpose, context, plain, nonce)
    }

    /// Like `seal`, but the sealed text names `version` as the version of the key.
    pub fn seal_as(
        &self,
        version: u32,
        purpose: Purpose,
        context: &str,
        plain: &[u8],
        nonce: [u8; NONCE_LENGTH],
    ) -> Vec<u8> {
        let mut sealed = Vec::with_capacity(HEADER_LENGTH + NONCE_LENGTH + plain.len() + TAG_LENGTH);
        sealed.extend_from_slice(&sealed_prefix(version));
        let (key, additional) = (self.cipher(purpose), additional(&sealed, context));
        sealed.extend_from_slice(&nonce);
        let begin = sealed.len();
        sealed.extend_from_slice(plain);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(additional), &mut sealed[begin..]);
        sealed.extend_from_slice(tag.expect("the text is far below the cipher's limit").as_ref());
        sealed
    }

    /// # Errors
    /// `Forged` unless the text was sealed with this key for this purpose and context.
    pub fn open(&self, purpose: Purpose, context: &str, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        key_version(sealed)?;
        let (header, rest) = sealed.split_at(HEADER_LENGTH);
        let (nonce, text) = rest.split_first_chunk::<NONCE_LENGTH>().ok_or(SealError::Short)?;
        let mut plain = Zeroizing::new(text.to_vec());
        let key = self.cipher(purpose);
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = key.open_in_place(nonce, Aad::from(additional(header, context)), &mut plain);
        let length = opened.map_err(|_| SealError::Forged)?.len();
        plain.truncate(length);
        Ok(plain)
    }

    fn purpose_key(&self, purpose: Purpose) -> Zeroizing<[u8; KEY_LENGTH]> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &*self.0);
        let tag = hmac::sign(&key, format!("meridian seal 1 {}", purpose.label()).as_bytes());
        Zeroizing::new(tag.as_ref().try_into().expect("HMAC-SHA256 has 32 bytes"))
    }

    fn cipher(&self, purpose: Purpose) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &*self.purpose_key(purpose)).expect("the key has the cipher's length");
        LessSafeKey::new(key)
    }
}

/// The key that verifies the cookies of fids (blob ids). It is derived from a cluster key, but is kept even after the
/// cluster key is retired, because clients store fids forever.
#[derive(Clone)]
pub struct BlobIdKey(Zeroizing<[u8; KEY_LENGTH]>);

impl fmt::Debug for BlobIdKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BlobIdKey(..)")
    }
}

impl BlobIdKey {
    /// # Errors
    /// `Key` for anything but 64 hex digits.
    pub fn from_hex(text: &str) -> Result<Self, SealError> {
        ClusterKey::from_hex(text).map(|key| Self(key.0))
    }

    /// The key in hex. The result is secret and must never be logged.
    pub fn to_hex(&self) -> String {
        hex::encode(*self.0)
    }

    /// The same deriver that `ClusterKey::deriver` returns for `Purpose::BlobCookie`.
    pub fn deriver(&self) -> Deriver {
        Deriver(hmac::Key::new(hmac::HMAC_SHA256, &*self.0))
    }
}

/// Derives keys for one purpose.
pub struct Deriver(hmac::Key);

impl Deriver {
    /// A key that only this cluster can derive.
    pub fn derive(&self, context: &str) -> [u8; KEY_LENGTH] {
        hmac::sign(&self.0, context.as_bytes()).as_ref().try_into().expect("HMAC-SHA256 has 32 bytes")
    }
}

/// Returns the key version that a sealed text names. It is 0 for the key that the cluster was created with.
///
/// # Errors
/// `Short`, `Version`.
pub fn key_version(sealed: &[u8]) -> Result<u32, SealError> {
    match sealed.split_first().ok_or(SealError::Short)? {
        (&VERSION, rest) => Ok(u32::from_le_bytes(*rest.first_chunk().ok_or(SealError::Short)?)),
        (other, _) => Err(SealError::Version(*other)),
    }
}

/// Splits bytes into a sealed text whose plaintext has `plain_length` bytes, and whatever follows that text.
pub fn split_sealed(bytes: &[u8], plain_length: usize) -> (&[u8], &[u8]) {
    let length = HEADER_LENGTH + NONCE_LENGTH + plain_length + TAG_LENGTH;
    bytes.split_at(length.min(bytes.len()))
}

/// The bytes with which a text begins that is sealed under this version of the cluster key.
pub fn sealed_prefix(key_version: u32) -> [u8; HEADER_LENGTH] {
    let [a, b, c, d] = key_version.to_le_bytes();
    [VERSION, a, b, c, d]
}

fn additional(header: &[u8], context: &str) -> Vec<u8> {
    [header, context.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::new([byte; KEY_LENGTH])
    }

    #[test]
    fn golden_bytes() {
        let sealed = key(7).seal(Purpose::SecretKey, "AK", b"hush", [9; NONCE_LENGTH]);
        assert_eq!(hex::encode(&sealed), GOLDEN);
        assert_eq!(&**key(7).open(Purpose::SecretKey, "AK", &sealed).unwrap(), b"hush");
    }

    const GOLDEN: &str = "01000000000909090909090909090909093826ffb4bbf133236e4f22a87ad3f3444b752fce";

    #[test]
    fn texts_sealed_with_a_later_key_have_the_key_version_in_their_header() {
        let sealed = key(7).seal_as(0x0102_0304, Purpose::SecretKey, "AK", b"hush", [9; NONCE_LENGTH]);
        // The ciphertext is the same as in `GOLDEN`. The tag differs, because it also covers the key's version.
        assert_eq!(hex::encode(&sealed[..21]), "01040302010909090909090909090909093826ffb4");
        assert_eq!((key_version(&sealed), sealed.len()), (Ok(0x0102_0304), 37));
        assert_eq!(&**key(7).open(Purpose::SecretKey, "AK", &sealed).unwrap(), b"hush");
        assert_eq!(key_version(&hex::decode(GOLDEN).unwrap()), Ok(0));
    }

    #[test]
    fn sealed_values_reject_corruption_and_another_purpose() {
        let open = |sealed: &[u8]| key(1).open(Purpose::SecretKey, "AK", sealed);
        for version in [0, 5] {
            let sealed = key(1).seal_as(version, Purpose::SecretKey, "AK", b"a secret key", [3; NONCE_LENGTH]);
            for bit in 0..sealed.len() * 8 {
                let mut flipped = sealed.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(open(&flipped).is_err(), "a flip of bit {bit} was not detected");
            }
            for length in 0..sealed.len() {
                assert!(open(&sealed[..length]).is_err(), "truncation at {length} was not detected");
            }
        }
        let sealed = key(1).seal(Purpose::SecretKey, "AK", b"a secret key", [3; NONCE_LENGTH]);
        assert_eq!(key(2).open(Purpose::SecretKey, "AK", &sealed).unwrap_err(), SealError::Forged);
        assert_eq!(key(1).open(Purpose::SecretKey, "AL", &sealed).unwrap_err(), SealError::Forged);
        assert_eq!(key(1).open(Purpose::SessionToken, "AK", &sealed).unwrap_err(), SealError::Forged);
        assert_eq!(open(&[]).unwrap_err(), SealError::Short);
        assert_eq!(open(&[9]).unwrap_err(), SealError::Version(9));
    }

    #[test]
    fn derived_keys_differ_by_purpose_and_context() {
        let derive = |purpose, context| key(1).derive(purpose, context);
        assert_eq!(derive(Purpose::SessionSecret, "A"), derive(Purpose::SessionSecret, "A"));
        assert_ne!(derive(Purpose::SessionSecret, "A"), derive(Purpose::SessionSecret, "B"));
        assert_ne!(derive(Purpose::SessionSecret, "A"), derive(Purpose::SessionToken, "A"));
        assert_eq!(format!("{:?}", key(1)), "ClusterKey(..)");
        assert!(ClusterKey::from_hex("00").is_err() && ClusterKey::from_hex(&"0a".repeat(32)).is_ok());
    }
}
