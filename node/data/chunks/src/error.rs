//! Why bytes could not be stored or read.
//!
//! Invariant: messages are shown to clients. They contain no needle cookie and no file path of this node.

use crate::body::StreamError;

#[derive(Debug, thiserror::Error)]
pub enum ChunkError {
    #[error("{size} bytes exceed the limit of {size_max} for one request")]
    EntityTooLarge { size: u64, size_max: u64 },
    #[error("the body has {received} bytes, but {expected} were announced")]
    IncompleteBody { expected: u64, received: u64 },
    #[error("the body has more than the announced {expected} bytes")]
    BodyTooLong { expected: u64 },
    #[error("the request body was interrupted")]
    Body(#[source] StreamError),
    /// The existing machines can't satisfy the replica code. The text names what is missing (code-fits-machines).
    #[error("replication: {0}")]
    Impossible(String),
    /// A limit of this node is exceeded.
    #[error("over a limit: {0}")]
    Busy(&'static str),
    /// The operation is not possible now, and may be repeated.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// Damage or a bug.
    #[error("storage: {0}")]
    Storage(String),
}

impl ChunkError {
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable(reason.into())
    }
}
