//! Encrypts the bytes of objects. Each chunk is divided into blocks that are encrypted separately, so that a range can
//! be decrypted without the rest of its chunk. An object has one random data key; each of its chunks has its own key,
//! derived from the data key and the chunk's position.
//!
//! ```text
//! data key ── HMAC-SHA256(position of the chunk, its length) ── key of the chunk ── AES-256-GCM(nonce = block number)
//! ```
//!
//! This crate generates no random bytes, stores nothing and has no master key: `meridian-object` encrypts the data
//! keys. docs/formats/encrypted-chunks.md describes the layout.
//!
//! Invariants: a nonce is never used twice with the same key, because a chunk's key depends on its fid (its storage
//! address), and fids are never reused. Decryption fails if the bytes belong to another object, chunk or block, or if
//! the chunk's length differs. Decryption returns data only if all of it is authentic. Keys are wiped when they are
//! dropped and never shown by `Debug`.

mod chunk;
mod data_key;
mod framing;

pub use chunk::DATA_KEY_LENGTH;
pub use chunk::{ChunkCipher, Forged};
pub use data_key::{ChunkPosition, DataKey};
pub use framing::{BLOCK_SIZE, TAG_SIZE, Window, plain_length, stored_length, window};
