//! Seals (encrypts) and opens (decrypts) one chunk, which is a piece of an object. The chunk is divided into blocks,
//! and each block is encrypted separately.
//!
//! Each chunk has its own key, so the block number can serve as the nonce: no nonce is used twice with the same key.
//! The key is derived from the chunk's position and length, so no additional authenticated data (AAD) is needed.
//!
//! Invariant: every byte that is returned was authenticated.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::framing::{BLOCK_SIZE, TAG_SIZE, Window, stored_length};

/// Length of a data key, in bytes.
pub const DATA_KEY_LENGTH: usize = 32;

/// The stored bytes were changed, or belong to another chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("encrypted bytes were changed, or belong to another object")]
pub struct Forged;

/// The cipher of one chunk.
pub struct ChunkCipher {
    key: LessSafeKey,
    plain_length: u32,
}

impl fmt::Debug for ChunkCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChunkCipher(..)")
    }
}

impl ChunkCipher {
    /// Creates a cipher for temporary bytes that only this process reads back. `key` must be random and used only once.
    pub fn once(key: &[u8; DATA_KEY_LENGTH], plain_length: u32) -> Self {
        Self::new(key, plain_length)
    }

    /// `key` has 32 bytes and must be used for this chunk only.
    pub(crate) fn new(key: &[u8], plain_length: u32) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, key).expect("the key has the cipher's length");
        Self { key: LessSafeKey::new(key), plain_length }
    }

    /// Encrypts the whole chunk, and returns the bytes to store.
    ///
    /// # Panics
    /// If the length of `plain` differs from the length that the cipher was created for.
    pub fn seal(&self, plain: &[u8]) -> Vec<u8> {
        assert_eq!(plain.len(), self.plain_length as usize, "the cipher was created for another chunk length");
        let stored = stored_length(self.plain_length).expect("a chunk is far below the limit");
        let mut sealed = Vec::with_capacity(stored as usize);
        for (number, block) in plain.chunks(BLOCK_SIZE as usize).enumerate() {
            let start = sealed.len();
            sealed.extend_from_slice(block);
            let tag = self.key.seal_in_place_separate_tag(nonce(number as u32), Aad::empty(), &mut sealed[start..]);
            sealed.extend_from_slice(tag.expect("a block is far below the cipher's limit").as_ref());
        }
        sealed
    }

    /// Decrypts a range of the chunk. `stored` must hold the encrypted blocks at `window.stored`.
    ///
    /// # Errors
    /// `Forged` if any byte was changed, is missing, or was moved from another position.
    pub fn open(&self, window: &Window, stored: &[u8]) -> Result<Vec<u8>, Forged> {
        if stored.len() != window.stored.len() {
            return Err(Forged);
        }
        let frame = (BLOCK_SIZE + TAG_SIZE) as usize;
        let mut plain = vec![0; stored.len()];
        let mut length = 0;
        for (number, frame) in (window.first_block..).zip(stored.chunks(frame)) {
            let Some(size) = frame.len().checked_sub(TAG_SIZE as usize) else { return Err(Forged) };
            let (block, tag) = frame.split_at(size);
            let opened = &mut plain[length..length + size];
            self.key.open_separate_gather(nonce(number), Aad::empty(), block, tag, opened).map_err(|_| Forged)?;
            length += size;
        }
        let end = (window.skip + window.take) as usize;
        if end > length {
            return Err(Forged);
        }
        plain.truncate(end);
        plain.drain(..window.skip as usize);
        Ok(plain)
    }
}

/// The nonce consists of eight zero bytes followed by the block number.
fn nonce(block: u32) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 4..].copy_from_slice(&block.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use meridian_types::{Cookie, DatacenterId, Fid, NeedleKey, VolumeId};
    use proptest::prelude::{ProptestConfig, prop_assert_eq, proptest};

    use super::*;
    use crate::framing::window;
    use crate::{ChunkPosition, DataKey};

    fn place(needle: u64, part: u16, index: u32) -> ChunkPosition {
        let volume = VolumeId::new(1, DatacenterId::new(1).unwrap()).unwrap();
        ChunkPosition { fid: Fid { volume, key: NeedleKey(needle), cookie: Cookie(5) }, part, index }
    }

    fn pattern(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at * 31 + at / 256) as u8).collect()
    }

    fn open_all(cipher: &ChunkCipher, stored: &[u8], plain: u32) -> Result<Vec<u8>, Forged> {
        cipher.open(&window(0..plain, plain).unwrap(), stored)
    }

    /// This encoding is stored on disk and must never change. A different encoding needs a new format version.
    #[test]
    fn golden_bytes() {
        let sealed = DataKey::new([7; 32]).chunk(place(9, 0, 0), 4).seal(b"hush");
        assert_eq!(hex::encode(sealed), "52a3c76015ae5781d68a80e357fe6583c942dc35");
    }

    #[test]
    fn corrupt_and_truncated_chunks_are_rejected() {
        let plain = pattern(40);
        let cipher = DataKey::new([1; 32]).chunk(place(1, 2, 3), 40);
        let stored = cipher.seal(&plain);
        assert_eq!(open_all(&cipher, &stored, 40).unwrap(), plain);
        for bit in 0..stored.len() * 8 {
            let mut flipped = stored.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(open_all(&cipher, &flipped, 40), Err(Forged), "flipped bit {bit} was not detected");
        }
        for length in 0..stored.len() {
            assert_eq!(open_all(&cipher, &stored[..length], 40), Err(Forged), "truncation to {length} went undetected");
        }
    }

    #[test]
    fn chunks_decrypt_only_at_their_own_position() {
        let plain = pattern(100);
        let key = DataKey::new([1; 32]);
        let stored = key.chunk(place(1, 2, 3), 100).seal(&plain);
        let others = [place(2, 2, 3), place(1, 3, 3), place(1, 2, 4)];
        for cipher in others.map(|place| key.chunk(place, 100)) {
            assert_eq!(open_all(&cipher, &stored, 100), Err(Forged));
        }
        assert_eq!(open_all(&DataKey::new([2; 32]).chunk(place(1, 2, 3), 100), &stored, 100), Err(Forged));
        let shorter = key.chunk(place(1, 2, 3), 84);
        assert_eq!(open_all(&shorter, &stored[..100], 84), Err(Forged), "the key must depend on the length");
    }

    #[test]
    fn swapped_blocks_are_rejected() {
        let plain = vec![3; 2 * BLOCK_SIZE as usize];
        let length = plain.len() as u32;
        let cipher = DataKey::new([1; 32]).chunk(place(1, 0, 0), length);
        let mut stored = cipher.seal(&plain);
        let frame = (BLOCK_SIZE + TAG_SIZE) as usize;
        let (first, second) = stored.split_at_mut(frame);
        assert_ne!(first, second, "equal blocks must encrypt differently");
        first.swap_with_slice(second);
        assert_eq!(open_all(&cipher, &stored, length), Err(Forged));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn every_range_decrypts_to_its_bytes(length in 1usize..300_000, a: u32, b: u32) {
            let plain = pattern(length);
            let cipher = DataKey::new([4; 32]).chunk(place(1, 0, 0), length as u32);
            let stored = cipher.seal(&plain);
            let (a, b) = (a % (length as u32 + 1), b % (length as u32 + 1));
            let range = a.min(b)..a.max(b);
            if let Some(window) = window(range.clone(), length as u32) {
                let read = &stored[window.stored.start as usize..window.stored.end as usize];
                let opened = cipher.open(&window, read).unwrap();
                prop_assert_eq!(&opened[..], &plain[range.start as usize..range.end as usize]);
            }
        }
    }
}
