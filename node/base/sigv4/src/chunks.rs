//! The signatures in an `aws-chunked` body: they form a chain in which each signature covers the previous one. The
//! chain begins with the request's signature, continues through the chunks, and ends with the trailers.
//!
//! Invariants: signatures are compared in constant time. The caller must refuse the body at the first mismatch.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/sigv4-streaming.html>

use std::fmt;
use std::sync::Arc;

use subtle::ConstantTimeEq;

use crate::date::AmzDate;
use crate::key::{Scope, SigningKey};
use crate::payload::PayloadHash;

/// Verifies the chunks of one body, in their order.
pub struct ChunkVerifier {
    key: Arc<SigningKey>,
    date: AmzDate,
    scope: String,
    /// Signature of the previous chunk, in hex.
    previous: String,
}

impl ChunkVerifier {
    pub(crate) fn new(key: Arc<SigningKey>, date: &AmzDate, scope: &Scope, seed: &[u8]) -> Self {
        Self { key, date: date.clone(), scope: scope.text(date.day()), previous: hex::encode(seed) }
    }

    /// Verifies the signature of the next chunk, given its hash.
    pub fn accepts_chunk(&mut self, chunk: &PayloadHash, signature: &str) -> bool {
        let (nothing, chunk) = (PayloadHash::of(b"").to_string(), chunk.to_string());
        self.accepts("AWS4-HMAC-SHA256-PAYLOAD", &[&nothing, "\n", &chunk], signature)
    }

    /// Verifies the signature of the trailers. `trailers` has one `name:value` line for each trailer, sorted by name.
    /// Each line ends with a line feed.
    pub fn accepts_trailers(&mut self, trailers: &str, signature: &str) -> bool {
        let hash = PayloadHash::of(trailers.as_bytes()).to_string();
        self.accepts("AWS4-HMAC-SHA256-TRAILER", &[&hash], signature)
    }

    fn accepts(&mut self, algorithm: &str, rest: &[&str], signature: &str) -> bool {
        let head = [algorithm, "\n", self.date.as_str(), "\n", &self.scope, "\n", &self.previous, "\n"];
        let expected = hex::encode(self.key.sign(&[&head, rest].concat()));
        let holds = expected.as_bytes().ct_eq(signature.as_bytes()).into();
        self.previous = expected;
        holds
    }
}

impl fmt::Debug for ChunkVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChunkVerifier(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::SecretKey;

    /// The example in AWS's documentation: 65 KiB of `a` in two chunks.
    #[test]
    fn the_published_chunked_example_verifies() {
        let (date, scope) = (AmzDate::parse("20130524T000000Z").unwrap(), Scope::new("us-east-1", "s3"));
        let secret = SecretKey::new("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
        let seed = hex::decode("4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9").unwrap();
        let verifier = || {
            let key = Arc::new(SigningKey::derive(&secret, date.day(), &scope));
            ChunkVerifier::new(key, &date, &scope, &seed)
        };
        let chunks = [
            (65536, "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648"),
            (1024, "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497"),
            (0, "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9"),
        ];
        let hash = |length: usize| PayloadHash::of(&vec![b'a'; length]);
        let mut whole = verifier();
        assert!(chunks.iter().all(|(length, signature)| whole.accepts_chunk(&hash(*length), signature)));
        assert!(!whole.accepts_trailers("x-amz-checksum-crc32:AAAAAA==\n", chunks[2].1));
        assert!(!verifier().accepts_chunk(&hash(1), chunks[0].1), "a chunk with other data was accepted");
        assert!(!verifier().accepts_chunk(&hash(1024), chunks[1].1), "a chunk out of order was accepted");
    }
}
