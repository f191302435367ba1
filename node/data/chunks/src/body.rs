//! The stream type for request and response bodies, and the hook that runs after a body was received and before the
//! write is committed.
//!
//! Invariants: a stream ends with `None` only when all bytes were delivered; in all other cases it ends with an error.

use std::pin::Pin;

use bytes::Bytes;
use futures::Stream;
use meridian_index::Checksum;

use crate::ObjectError;

/// Pieces of a body, of any size, in order.
pub type ByteStream = Pin<Box<dyn Stream<Item = Result<Bytes, StreamError>> + Send>>;

/// Called once after the last byte of a body was received and before the object's metadata is proposed. Returns the
/// checksums that the gateway verified during the transfer. They are not known earlier, because a checksum may arrive
/// in a trailer. If the hook returns an error, nothing is committed.
pub type BodyFinish = Box<dyn FnOnce() -> Result<Vec<Checksum>, ObjectError> + Send>;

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
