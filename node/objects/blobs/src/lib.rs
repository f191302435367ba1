//! Blobs: byte strings that clients address by id instead of by name. Each blob is one needle, a record in a volume
//! file. Its id is called a fid, and consists of the volume id, the needle's key and a 32-bit cookie. Blobs have no row
//! in the object index.
//!
//! This crate assigns fids. It also stores, reads and deletes blobs, anywhere in the cluster. URLs and forms are
//! parsed in `node/gateways/rest`. A blob is never overwritten: a fid names the same content for ever.
//!
//! Invariants:
//! - A blob is acknowledged when its needle is durable on every copy that the replica code requires in this datacenter.
//! - Only fids that this cluster assigned can be written. The cookie of a fid is a MAC (see `capability`), so a client
//!   can't forge a fid to replace a chunk (a needle that holds data of an S3 object).
//! - Only needles that begin with a blob header (see `envelope`) are read or deleted here. An object's chunk has no
//!   such header (docs/formats/blob.md).

mod blobs;

pub use blobs::capability::{BlobAddress, BlobGrant, COUNT_MAX, TOKEN_LIFETIME_MS};
pub use blobs::envelope::{BLOB_START_SIZE, blob_expiry};
pub use blobs::error::BlobError;
pub use blobs::open::{BlobBody, BlobInfo, OpenBlob};
pub use blobs::places::{BlobNode, VolumeLocations};
pub use blobs::put::{BLOB_SIZE_MAX, BlobOutcome, PutBlob};
pub use blobs::{BLOB_WORD_LENGTH_MAX, Blobs};
