//! What chunks need from the other datacenters. `meridian-replication` implements it.
//!
//! Invariants: a datacenter never forwards a fetch request to another datacenter. Fetched bytes are verified.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use meridian_types::Fid;

#[async_trait]
pub trait ForeignChunks: Send + Sync {
    /// Reads a needle from a datacenter that has it.
    /// `range` is relative to the needle's data. The result is exactly as long as the range.
    ///
    /// # Errors
    /// `ForeignError` if no datacenter that stores the volume can be reached, or if none of them has the needle.
    async fn fetch(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, ForeignError>;

    /// Returns up to `size_max` bytes from the start of a needle's data, and the total size of that data.
    ///
    /// # Errors
    /// As `fetch`; `NotFound` only when all datacenters that may have the needle have responded.
    async fn fetch_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), ForeignError> {
        Err(ForeignError::NotFound { reason: format!("no other datacenter has the first {size_max} bytes of {fid:?}") })
    }

    /// Called before a chunk of `size` bytes is appended. Delays the append if a reachable datacenter is falling behind
    /// in replication (`replication_backpressure`). The delay is limited.
    async fn before_append(&self, _size: usize) {}
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForeignError {
    /// `datacenter` names the datacenter that does not respond, or all datacenters that were tried.
    #[error("datacenter {datacenter} is unreachable: {reason}")]
    Unreachable { datacenter: String, reason: String },
    /// Every datacenter that could have the data has responded, and none has it yet.
    #[error("no datacenter has it: {reason}")]
    NotFound { reason: String },
}

impl ForeignError {
    pub fn no_member(datacenter: meridian_types::DatacenterId) -> Self {
        Self::NotFound { reason: format!("datacenter {datacenter} is not a member of this cluster") }
    }
}
