//! The data key of one object, and the keys derived from it. An object is stored in pieces called chunks. Each chunk is
//! stored as one blob (a needle), whose address is called a fid.
//!
//! Invariants: two chunks have different keys unless their object, needle, position and length are all the same. The
//! data key is wiped from memory on drop.

use std::fmt;

use aws_lc_rs::hmac;
use meridian_types::Fid;
use zeroize::Zeroizing;

use crate::chunk::{ChunkCipher, DATA_KEY_LENGTH};

const ETAG_LENGTH: usize = 16;
/// Labels of the derivations, so that no two purposes share a key.
const CHUNK_LABEL: &[u8] = b"meridian chunk 1";
const ETAG_LABEL: &[u8] = b"meridian etag 1";

/// The position of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkPosition {
    /// The needle that contains the chunk; fids are never reused.
    pub fid: Fid,
    /// The number of the chunk's part; 0 in an object without parts.
    pub part: u16,
    /// The chunk's number within the part, from 0.
    pub index: u32,
}

/// The key that encrypts one object. Create it from 32 random bytes that are used for nothing else.
#[derive(Clone)]
pub struct DataKey(Zeroizing<[u8; DATA_KEY_LENGTH]>);

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey(..)")
    }
}

impl DataKey {
    pub fn new(key: [u8; DATA_KEY_LENGTH]) -> Self {
        Self(Zeroizing::new(key))
    }

    /// The raw key. The caller must encrypt it before storing it.
    pub fn expose(&self) -> &[u8; DATA_KEY_LENGTH] {
        &self.0
    }

    /// The cipher of one chunk with `plain_length` plain bytes.
    pub fn chunk(&self, position: ChunkPosition, plain_length: u32) -> ChunkCipher {
        let mut context = hmac::Context::with_key(&self.mac());
        context.update(CHUNK_LABEL);
        context.update(&position.fid.volume.get().to_be_bytes());
        context.update(&position.fid.key.0.to_be_bytes());
        context.update(&position.fid.cookie.0.to_be_bytes());
        context.update(&position.part.to_be_bytes());
        context.update(&position.index.to_be_bytes());
        context.update(&plain_length.to_be_bytes());
        ChunkCipher::new(context.sign().as_ref(), plain_length)
    }

    /// Returns a keyed hash of `md5`, the MD5 of the plain bytes. The ETag contains this hash instead of the MD5, so
    /// that the ETag reveals nothing about the plain bytes.
    pub fn etag(&self, md5: [u8; ETAG_LENGTH]) -> [u8; ETAG_LENGTH] {
        let mut context = hmac::Context::with_key(&self.mac());
        context.update(ETAG_LABEL);
        context.update(&md5);
        let tag = context.sign();
        tag.as_ref()[..ETAG_LENGTH].try_into().expect("HMAC-SHA256 has 32 bytes")
    }

    fn mac(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &*self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_etags_depend_on_key_and_bytes_and_reveal_neither() {
        let (one, two) = (DataKey::new([1; 32]), DataKey::new([2; 32]));
        assert_eq!(one.etag([5; 16]), one.etag([5; 16]));
        assert_ne!(one.etag([5; 16]), one.etag([6; 16]));
        assert_ne!(one.etag([5; 16]), two.etag([5; 16]));
        assert_eq!(format!("{one:?}"), "DataKey(..)");
        assert_eq!(hex::encode(one.etag([5; 16])), GOLDEN_ETAG);
    }

    const GOLDEN_ETAG: &str = "2b43f41dd7bd4b54b6d8c9bedd8b6528";
}
