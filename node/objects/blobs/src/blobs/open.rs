//! Reads a blob. A blob is stored as one record of a volume (a needle), and is addressed by the needle's id (its fid).
//! The first read returns the blob's header (the "head") and the start of the data. That read uses the copy on this
//! node if possible. The rest of the data is streamed.
//!
//! Invariants: all data is verified. If a fid belongs to another datacenter, that datacenter is queried before the blob
//! is reported as not found. An expired blob is reported as not found. The bytes of the first read count towards the
//! transfer memory limit until their reader drops them.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use meridian_boxed::boxed;
use meridian_chunks::{ByteStream, ChunkStore, ForeignError, SMALL_SIZE_MAX, Source, reserved, trim};
use meridian_index::ChunkRef;
use meridian_rows::ObjectError;
use meridian_types::{Fid, Timestamp};
use tokio::sync::OwnedSemaphorePermit;

use super::Blobs;
use super::capability::BlobAddress;
use super::envelope::{HEAD_SIZE_MAX, Head, etag};
use super::error::BlobError;
use meridian_object::{Preconditions, RangeSpec};

/// The size of the first read. It covers most blobs completely, and does not exceed the memory allowed for a slow
/// client.
const FIRST_READ_SIZE: u32 = SMALL_SIZE_MAX as u32;

/// The metadata of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobInfo {
    /// Bytes.
    pub size: u64,
    /// Without quotes.
    pub etag: String,
    pub modified_unix_ms: u64,
    /// Empty when none was given.
    pub name: String,
    /// Empty when none was given.
    pub content_type: String,
}

/// A blob whose head was read.
pub struct OpenBlob {
    chunks: Arc<ChunkStore>,
    fid: Fid,
    pub info: BlobInfo,
    /// The size of the head that precedes the blob's data in the needle.
    head_size: u64,
    needle_size: u32,
    /// The first bytes of the data.
    first: Bytes,
    permit: OwnedSemaphorePermit,
}

impl Blobs {
    /// Finds a blob on this node, in this datacenter, or in another one.
    ///
    /// # Errors
    /// `NotFound`; `Unavailable` when a node that may have the blob can't be reached; `Busy`.
    pub async fn open_blob(&self, address: BlobAddress) -> Result<OpenBlob, BlobError> {
        self.open_needle(address.fid().ok_or(BlobError::NotFound)?).await
    }

    #[boxed]
    pub(crate) async fn open_needle(&self, fid: Fid) -> Result<OpenBlob, BlobError> {
        let mut permit = self.chunks.reserve_small().await?;
        let (bytes, needle_size) = self.read_first(fid).await?;
        trim(&mut permit, bytes.len());
        // A needle without a blob head is an object's chunk, and must not be served as a blob.
        let head = Head::decode(&bytes).ok_or(BlobError::NotFound)?;
        if head.expires_unix_ms != 0 && head.expires_unix_ms <= self.rows.now_unix_ms() {
            return Err(BlobError::NotFound);
        }
        let head_size = head.size();
        let info = BlobInfo {
            size: u64::from(needle_size) - head_size as u64,
            etag: etag(head.checksum),
            modified_unix_ms: head.modified_unix_ms,
            name: head.name,
            content_type: head.content_type,
        };
        let first = bytes.slice(head_size..);
        Ok(OpenBlob {
            chunks: Arc::clone(&self.chunks),
            fid,
            info,
            head_size: head_size as u64,
            needle_size,
            first,
            permit,
        })
    }

    /// Returns the first bytes and the size of a needle. The needle does not have to be a blob.
    pub(crate) async fn read_first(&self, fid: Fid) -> Result<(Bytes, u32), BlobError> {
        // A frozen registry misses the new volumes. The other nodes are then asked for the needle.
        if !self.control.is_registry_frozen() {
            self.check_volume(fid.volume).await?;
        }
        let error = match self.replicas.read_prefix(fid, FIRST_READ_SIZE).await {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        // Only the datacenter that owns the volume can report a blob as missing. A mirror may just be lagging.
        let is_own = fid.volume.datacenter() == self.rows.datacenter();
        if is_own && error.is_no_such_needle() {
            return Err(BlobError::NotFound);
        }
        let may_exist = error.is_of_existing_needle() || (is_own && self.replicas.layouts().wants_stub(fid.volume));
        match self.remote.fetch_prefix(fid, FIRST_READ_SIZE).await {
            Ok(found) => Ok(found),
            Err(failure)
                if (may_exist || matches!(failure, ForeignError::Unreachable { .. }))
                    && let Some(remote) = self.replicas.layouts().remote_of(fid.volume) =>
            {
                tracing::warn!(?fid, %error, "a blob can't be read");
                Err(BlobError::Unavailable(format!("the blob can't be read from the remote {remote}")))
            }
            Err(ForeignError::NotFound { .. }) if may_exist => {
                tracing::warn!(?fid, %error, "a blob can't be read");
                Err(BlobError::Unavailable("the blob's bytes are missing or damaged; see `meridian status`".to_owned()))
            }
            Err(ForeignError::NotFound { .. }) => Err(BlobError::NotFound),
            Err(ForeignError::Unreachable { datacenter, reason }) => {
                tracing::debug!(?fid, %error, reason, "a blob can't be read");
                Err(BlobError::Unavailable(format!("the blob is not here, and datacenter {datacenter} is unreachable")))
            }
        }
    }
}

impl OpenBlob {
    pub(crate) fn fid(&self) -> Fid {
        self.fid
    }

    /// Checks the preconditions, and returns the byte range that the request selects. Without `range`, this is the
    /// whole blob.
    ///
    /// # Errors
    /// `NotModified`, `PreconditionFailed`, `InvalidRange`.
    pub fn requested(
        &self,
        preconditions: &Preconditions,
        range: Option<RangeSpec>,
    ) -> Result<Range<u64>, ObjectError> {
        preconditions.check(&self.info.etag, self.info.modified_unix_ms)?;
        range.map_or(Ok(0..self.info.size), |range| range.resolve(self.info.size))
    }

    /// Reads `range`, which must be within the blob's data.
    ///
    /// # Errors
    /// The errors of `open_blob`, if the first piece can't be read. Failures of later pieces are reported by the
    /// stream.
    #[boxed]
    pub async fn body(self, range: Range<u64>) -> Result<BlobBody, BlobError> {
        let Self { chunks, fid, head_size, needle_size, permit, first, .. } = self;
        if range.end <= first.len() as u64 {
            let bytes = first.slice(range.start as usize..range.end as usize);
            return Ok(BlobBody::Whole(reserved(bytes, permit)));
        }
        drop(permit);
        let needle = ChunkRef {
            fid,
            whole_before: 0,
            compressed: None,
            length: needle_size,
            end_offset: 0,
            stamp: Timestamp::ZERO,
        };
        let range = range.start + head_size..range.end + head_size;
        let source = Source { chunks: &[needle], first_fids: &[], positions: &[], parts: &[], key: None };
        Ok(BlobBody::Stream(chunks.open_stream(&source, range, None).await?))
    }
}

/// Bytes of a blob being sent.
pub enum BlobBody {
    /// The bytes were read together with the head.
    Whole(Bytes),
    Stream(ByteStream),
}

const _: () = assert!(HEAD_SIZE_MAX < FIRST_READ_SIZE as usize);
