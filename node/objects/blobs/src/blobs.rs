//! `Blobs`, the handle of all operations on blobs. Each module below adds one of them.

pub(crate) mod capability;
mod delete;
pub(crate) mod envelope;
pub(crate) mod error;
pub(crate) mod open;
pub(crate) mod places;
pub(crate) mod put;

use std::sync::Arc;

use meridian_chunks::ChunkStore;
use meridian_control::Control;
use meridian_replicas::Replicas;
use meridian_rows::{ForeignBytes, Rows};
use meridian_sigv4::ClusterKeys;
use meridian_types::{Planted, ReplicaCode};

use self::capability::Capabilities;
use self::error::BlobError;

/// Longest name and longest media type of a blob, in bytes.
pub const BLOB_WORD_LENGTH_MAX: usize = 255;

/// Assigns fids, and stores, reads and deletes blobs.
pub struct Blobs {
    /// Blobs have no rows. This gives the time and the state of this datacenter.
    rows: Rows,
    chunks: Arc<ChunkStore>,
    replicas: Replicas,
    control: Control,
    remote: Arc<dyn ForeignBytes>,
    capabilities: Capabilities,
}

impl Blobs {
    /// `rows` and `chunks` are those of `Objects`.
    pub fn new(
        rows: Rows,
        chunks: Arc<ChunkStore>,
        replicas: Replicas,
        control: Control,
        remote: Arc<dyn ForeignBytes>,
        cluster_keys: ClusterKeys,
    ) -> Self {
        Self { rows, chunks, replicas, control, remote, capabilities: Capabilities::new(cluster_keys) }
    }

    /// Runs a write or a delete, and reports its outcome only if this datacenter accepts writes both before and after
    /// it. A removal counts what is left when all nodes refuse writes, so a change that ends later could be lost.
    async fn while_writable<T>(&self, change: impl Future<Output = Result<T, BlobError>>) -> Result<T, BlobError> {
        let check = || if Planted::LeavingChangesBlobs.is_enabled() { Ok(()) } else { self.rows.check_writable() };
        check()?;
        self.rows.vouch_for_date();
        let outcome = change.await;
        check()?;
        outcome
    }

    /// Checks that new volumes can have this replica code (code-fits-machines).
    fn check_code(&self, code: ReplicaCode) -> Result<(), BlobError> {
        self.rows.check_writable()?;
        self.control.check_code(code).map_err(|error| BlobError::Impossible(error.to_string()))
    }
}
