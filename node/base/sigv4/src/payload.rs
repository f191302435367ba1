//! The hash of a request's payload, and what the request claims about the payload in `x-amz-content-sha256`.

use std::fmt;

use aws_lc_rs::digest;
use subtle::ConstantTimeEq;

const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
const HASH_LENGTH: usize = 32;

/// SHA-256 of a payload.
#[derive(Clone, Copy)]
pub struct PayloadHash([u8; HASH_LENGTH]);

impl PayloadHash {
    pub fn of(payload: &[u8]) -> Self {
        let mut hasher = PayloadHasher::new();
        hasher.update(payload);
        hasher.finish()
    }

    /// Parses 64 lower-case hex digits.
    pub fn from_hex(text: &str) -> Option<Self> {
        // The fold scans the whole text for capitals. This is faster than `any`, even though `any` could stop at the
        // first capital.
        if text.bytes().fold(false, |found, byte| found | byte.is_ascii_uppercase()) {
            return None;
        }
        let mut hash = [0; HASH_LENGTH];
        hex::decode_to_slice(text, &mut hash).ok()?;
        Some(Self(hash))
    }

    /// Returns 64 lower-case hex digits. Faster than `hex::encode`, which creates them one by one.
    fn to_hex(self) -> String {
        let mut digits = vec![0; 2 * HASH_LENGTH];
        hex::encode_to_slice(self.0, &mut digits).expect("two digits a byte");
        String::from_utf8(digits).expect("digits are text")
    }
}

impl PartialEq for PayloadHash {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for PayloadHash {}

impl fmt::Display for PayloadHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

impl fmt::Debug for PayloadHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PayloadHash({self})")
    }
}

/// Hashes a payload that arrives in pieces. A clone continues from the same state.
#[derive(Clone)]
pub struct PayloadHasher(digest::Context);

impl PayloadHasher {
    pub fn new() -> Self {
        Self(digest::Context::new(&digest::SHA256))
    }

    pub fn update(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    pub fn finish(self) -> PayloadHash {
        let digest = self.0.finish();
        PayloadHash(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl Default for PayloadHasher {
    fn default() -> Self {
        Self::new()
    }
}

/// The kinds of `aws-chunked` bodies. They differ in whether the chunks are signed, and whether a trailer follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chunked {
    Signed,
    SignedWithTrailer,
    UnsignedWithTrailer,
}

impl Chunked {
    /// Parses a value of `x-amz-content-sha256`. `None` if the value does not announce an `aws-chunked` body.
    pub fn parse(claim: &str) -> Option<Self> {
        [Self::Signed, Self::SignedWithTrailer, Self::UnsignedWithTrailer].into_iter().find(|it| it.text() == claim)
    }

    fn text(self) -> &'static str {
        match self {
            Self::Signed => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
            Self::SignedWithTrailer => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER",
            Self::UnsignedWithTrailer => "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        }
    }
}

/// The value of `x-amz-content-sha256`. The caller must verify the body against this value before using the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PayloadClaim {
    /// The signature covers this hash; the body must match it.
    Hash(PayloadHash),
    /// The signature does not cover the body.
    Unsigned,
    /// The body is `aws-chunked`. If its chunks are signed, their signatures form a chain that begins with the
    /// signature of the request.
    Chunked(Chunked),
    /// The header is missing, as is usual for services other than S3. The signature still covers the hash of the body,
    /// so the body must be read before the signature can be verified.
    Body,
}

impl PayloadClaim {
    /// `None` for an invalid value.
    pub(crate) fn parse(header: Option<&str>) -> Option<Self> {
        match header {
            None => Some(Self::Body),
            Some(UNSIGNED) => Some(Self::Unsigned),
            Some(text) => {
                PayloadHash::from_hex(text).map(Self::Hash).or_else(|| Chunked::parse(text).map(Self::Chunked))
            }
        }
    }

    /// The text that represents the payload in the canonical request. Returns `None` if the claim is `Body` and the
    /// hash of the body is not given.
    pub(crate) fn canonical_text(&self, body: Option<&PayloadHash>) -> Option<String> {
        match self {
            Self::Hash(hash) => Some(hash.to_hex()),
            Self::Unsigned => Some(UNSIGNED.to_owned()),
            Self::Chunked(chunked) => Some(chunked.text().to_owned()),
            Self::Body => body.map(|hash| hash.to_hex()),
        }
    }

    /// Whether a body with this hash matches the signed claim.
    pub fn accepts(&self, body: &PayloadHash) -> bool {
        match self {
            Self::Hash(hash) => hash == body,
            Self::Unsigned | Self::Chunked(_) | Self::Body => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn the_hash_of_an_empty_body_is_the_published_one() {
        assert_eq!(PayloadHash::of(b"").to_string(), EMPTY);
        let mut hasher = PayloadHasher::default();
        hasher.update(b"Welcome to ");
        hasher.update(b"Amazon S3.");
        assert_eq!(hasher.finish(), PayloadHash::of(b"Welcome to Amazon S3."));
    }

    #[test]
    fn payload_hashes_are_parsed_and_match_only_their_body() {
        let claim = PayloadClaim::parse(Some(EMPTY)).unwrap();
        assert!(claim.accepts(&PayloadHash::of(b"")) && !claim.accepts(&PayloadHash::of(b"x")));
        assert_eq!(PayloadClaim::parse(Some("UNSIGNED-PAYLOAD")), Some(PayloadClaim::Unsigned));
        assert_eq!(PayloadClaim::parse(None), Some(PayloadClaim::Body));
        for chunked in [Chunked::Signed, Chunked::SignedWithTrailer, Chunked::UnsignedWithTrailer] {
            assert_eq!(PayloadClaim::parse(Some(chunked.text())), Some(PayloadClaim::Chunked(chunked)));
        }
        for text in ["", "unsigned-payload", &EMPTY[1..], &EMPTY.to_uppercase(), "STREAMING-UNSIGNED-PAYLOAD"] {
            assert_eq!(PayloadClaim::parse(Some(text)), None, "{text:?} parsed");
        }
    }
}
