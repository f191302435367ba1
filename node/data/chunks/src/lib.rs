//! The bytes of objects: "store this stream and give me references", and "read these references". A stream is split
//! into chunks, and each chunk is one needle. This crate knows nothing of keys, buckets or rows.
//!
//! Invariants: a chunk is durable before its reference is returned. Bytes are verified before they are sent. The memory
//! of all running transfers is limited.

mod body;
mod bytes_in;
mod bytes_out;
mod cache;
mod compression;
mod copying;
mod error;
mod foreign;
mod incoming;
mod md5_lanes;
mod memory;
mod small_bodies;
mod spool;
mod store;

pub use body::{ByteStream, StreamError};
pub use bytes_in::{
    BodyCipher, BodyStorage, EncodedChunk, ProposedChunks, StoredBody, UncommittedChunks, greatest_stamp,
};
pub use bytes_out::runs::Runs;
pub use bytes_out::{ReadLease, Source};
pub use cache::CacheFigures;
pub use compression::is_compressed_already;
pub use copying::CopyError;
pub use error::ChunkError;
pub use foreign::{ForeignChunks, ForeignError};
pub use incoming::Gathered;
pub use memory::{SMALL_SIZE_MAX, reserved, trim};
pub use small_bodies::{HeldBody, SMALL_BODY_SIZE_MAX, SmallWrite};
pub use spool::Spool;
pub use store::ChunkStore;
