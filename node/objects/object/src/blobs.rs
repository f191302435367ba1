//! Blobs: byte strings that clients address by id instead of by name. Each blob is one needle, a record in a volume
//! file. Its id is called a fid, and consists of the volume id, the needle's key and a 32-bit cookie. Blobs have no row
//! in the object index.
//!
//! This module assigns fids. It also stores, reads and deletes blobs, anywhere in the cluster. URLs and forms are
//! parsed in `node/gateways/rest`. A blob is never overwritten: a fid names the same content for ever.
//!
//! Invariants:
//! - A blob is acknowledged when its needle is durable on every copy that the replica code requires in this datacenter.
//! - Only fids that this cluster assigned can be written. The cookie of a fid is a MAC (see `capability`), so a client
//!   can't forge a fid to replace a chunk (a needle that holds data of an S3 object).
//! - Only needles that begin with a blob header (see `envelope`) are read or deleted here. An object's chunk has no
//!   such header (docs/formats/blob.md).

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
use meridian_rows::{RemoteBytes, Rows};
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
    remote: Arc<dyn RemoteBytes>,
    capabilities: Capabilities,
}

impl Blobs {
    pub(crate) fn new(
        rows: Rows,
        chunks: Arc<ChunkStore>,
        replicas: Replicas,
        control: Control,
        remote: Arc<dyn RemoteBytes>,
        cluster_keys: ClusterKeys,
    ) -> Self {
        Self { rows, chunks, replicas, control, remote, capabilities: Capabilities::new(cluster_keys) }
    }

    /// Runs a write or a delete, and reports its outcome only if this datacenter accepts writes both before and after
    /// it. A removal counts what is left when all nodes refuse writes, so a change that ends later could be lost.
    async fn while_writable<T>(&self, change: impl Future<Output = Result<T, BlobError>>) -> Result<T, BlobError> {
        let check = || if Planted::LeavingChangesBlobs.is_enabled() { Ok(()) } else { self.rows.check_writable() };
        check()?;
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
