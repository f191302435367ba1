//! The stream type for request and response bodies.
//!
//! Invariants: a stream ends with `None` only when all bytes were delivered; in all other cases it ends with an error.

use std::pin::Pin;

use bytes::Bytes;
use futures::Stream;

/// Pieces of a body, of any size, in order.
pub type ByteStream = Pin<Box<dyn Stream<Item = Result<Bytes, StreamError>> + Send>>;

/// Why a stream ended early.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The sender of an upload disconnected, sent an invalid frame, or was too slow.
    #[error("the client's upload was interrupted: {0}")]
    Client(String),
    /// Stored bytes could not be read, or failed their checksum.
    #[error("the stored bytes can't be delivered: {0}")]
    Storage(String),
}
