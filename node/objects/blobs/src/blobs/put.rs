//! Writes a blob. A blob is stored as one needle (a record in a volume), which consists of a head and the body. The
//! head contains the blob's name, content type and other metadata. The needle is appended to the volume that the blob's
//! id (fid) names.
//!
//! Invariants: nothing is appended before the whole body has arrived and its digest matches. A write fails if its fid
//! already stores different bytes. Repeating a write with the same bytes succeeds.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use futures::{StreamExt, stream};
use md5::{Digest as _, Md5};
use meridian_boxed::boxed;
use meridian_chunks::{ByteStream, Gathered};
use meridian_control::VolumeState;
use meridian_types::limits::NEEDLE_SIZE_MAX;
use meridian_types::{Fid, Timestamp, VolumeId};
use tokio::sync::OwnedSemaphorePermit;

use super::capability::BlobAddress;
use super::envelope::{HEAD_SIZE_MAX, Head, etag, set_checksum};
use super::error::BlobError;
use super::{BLOB_WORD_LENGTH_MAX, Blobs};

/// The maximum size of a blob in bytes: the maximum size of a needle minus the maximum size of a head.
pub const BLOB_SIZE_MAX: usize = NEEDLE_SIZE_MAX - HEAD_SIZE_MAX;
/// The timeout of the append. It also limits the wait for a stalled disk.
const APPEND_WAIT: Duration = Duration::from_secs(30);
/// Up to this size, hashing costs less than passing the data to another thread.
const DIGEST_INLINE_SIZE_MAX: usize = 64 << 10;

/// A blob to be written.
pub struct PutBlob {
    pub address: BlobAddress,
    /// `name` and `content_type` have at most `BLOB_WORD_LENGTH_MAX` bytes each. They are empty if not given.
    pub name: String,
    pub content_type: String,
    /// The modification time. The default is the current time.
    pub modified_unix_ms: Option<u64>,
    /// The blob's time to live. The default is the time to live that was requested when the fid was assigned.
    pub ttl_ms: Option<u64>,
    pub body: ByteStream,
    /// Size of the body, if it was announced.
    pub length: Option<u64>,
    /// An upper bound for the size of the body. It is used if `length` is `None`.
    pub size_max: Option<u64>,
    pub content_md5: Option<[u8; 16]>,
    /// The SHA-256 that the body must have, if its request was signed with one.
    pub sha256: Option<[u8; 32]>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobOutcome {
    /// The size of the body in bytes.
    pub size: u64,
    /// The ETag, without quotes.
    pub etag: String,
}

impl Blobs {
    /// Stores a blob; on return it is durable on every copy that the volume's replica code requires in this datacenter.
    ///
    /// # Errors
    /// See `BlobError`. After `Unavailable` the same write may be repeated.
    #[boxed]
    pub async fn put_blob(&self, put: PutBlob) -> Result<BlobOutcome, BlobError> {
        let fid = self.assigned(put.address)?;
        let datacenter = fid.volume.datacenter();
        if datacenter != self.rows.datacenter() {
            return Err(BlobError::OtherDatacenter { volume: fid.volume.get(), datacenter });
        }
        for (argument, word) in [("name", &put.name), ("Content-Type", &put.content_type)] {
            if word.len() > BLOB_WORD_LENGTH_MAX {
                let reason = format!("it has more than {BLOB_WORD_LENGTH_MAX} bytes");
                return Err(BlobError::InvalidArgument { argument, reason });
            }
        }
        let now = self.rows.now_unix_ms();
        let head = Head {
            modified_unix_ms: put.modified_unix_ms.unwrap_or(now),
            expires_unix_ms: self.expiry_of(fid.volume, put.ttl_ms, self.rows.lifetimes_from_unix_ms())?,
            checksum: 0,
            name: put.name,
            content_type: put.content_type,
        };
        let (mut bytes, permit) = self.gather(&head, put.body, put.length, put.size_max).await?;
        let head_size = head.size();
        let checksum = Digest::new(CrcAlgorithm::Crc64Nvme);
        let checksum = {
            let mut digest = checksum;
            digest.update(&bytes[head_size..]);
            digest.finalize()
        };
        set_checksum(&mut bytes, checksum);
        let bytes = bytes.freeze();
        let data = bytes.slice(head_size..);
        check_digests(data, put.content_md5, put.sha256).await?;
        let outcome = BlobOutcome { size: (bytes.len() - head_size) as u64, etag: etag(checksum) };
        let _open = self.replicas.begin_write();
        let appended = self.while_writable(self.append(fid, bytes, permit, outcome)).await;
        if head.expires_unix_ms > 0 && self.control.volume_expiry(fid.volume).is_none() {
            // The blob expires but its volume does not. Mark the volume, so that the background search for unused
            // needles examines it. That search deletes the blob once the blob has expired.
            self.replicas.write_is_unknown(fid.volume);
        }
        appended
    }

    /// The expiry time of a blob that is written now; 0 for never. A volume of expiring blobs is dropped as a whole, so
    /// no blob may expire later than its volume.
    fn expiry_of(&self, volume: VolumeId, ttl_ms: Option<u64>, now_unix_ms: u64) -> Result<u64, BlobError> {
        let control = &self.control;
        match control.volume(volume) {
            None => {
                return Err(BlobError::Unavailable(format!("volume {volume} is not known here yet; repeat the write")));
            }
            Some(record) if record.state == VolumeState::Dropped => return Err(no_more(volume)),
            Some(_) => {}
        }
        let expiry = control.volume_expiry(volume);
        let ttl_ms = ttl_ms.or(expiry.map(|expiry| expiry.ttl_ms));
        match (expiry, ttl_ms) {
            (Some(expiry), Some(ttl_ms)) if ttl_ms > expiry.ttl_ms => {
                let reason = "it exceeds the ttl that the fid was assigned with".to_owned();
                Err(BlobError::InvalidArgument { argument: "ttl", reason })
            }
            (Some(expiry), Some(ttl_ms)) if !expiry.takes(ttl_ms, Timestamp::from_unix_ms(now_unix_ms)) => {
                Err(no_more(volume))
            }
            (_, ttl_ms) => Ok(ttl_ms.map_or(0, |ttl_ms| now_unix_ms.saturating_add(ttl_ms))),
        }
    }

    async fn append(
        &self,
        fid: Fid,
        bytes: Bytes,
        _permit: OwnedSemaphorePermit,
        outcome: BlobOutcome,
    ) -> Result<BlobOutcome, BlobError> {
        let append = self.replicas.append(fid.volume, fid.key, fid.cookie, bytes);
        let error = match tokio::time::timeout(APPEND_WAIT, append).await {
            Ok(Ok(_)) => return Ok(outcome),
            Ok(Err(error)) if error.take_another() => {
                tracing::warn!(volume = %fid.volume, %error, "a blob's volume accepts no more writes");
                self.control.report_failed(fid.volume).await;
                return Err(no_more(fid.volume));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it timed out".to_owned(),
        };
        // The append may have failed because the needle exists. If the needle has the same content, this is a repeated
        // write, which succeeds. If its content differs, the fid was used twice.
        match self.open_needle(fid).await {
            Ok(known) if (known.info.size, &known.info.etag) == (outcome.size, &outcome.etag) => Ok(outcome),
            Ok(_) => Err(BlobError::Exists),
            Err(_) => {
                tracing::error!(volume = %fid.volume, error, "a blob was not appended");
                Err(BlobError::Unavailable("the bytes could not be stored; repeat the write".to_owned()))
            }
        }
    }

    /// Returns a buffer that contains the encoded head followed by the whole body.
    async fn gather(
        &self,
        head: &Head,
        body: ByteStream,
        length: Option<u64>,
        size_max: Option<u64>,
    ) -> Result<(BytesMut, OwnedSemaphorePermit), BlobError> {
        let room =
            length.or(size_max.map(|size_max| size_max.min(BLOB_SIZE_MAX as u64))).unwrap_or(BLOB_SIZE_MAX as u64);
        if room > BLOB_SIZE_MAX as u64 {
            return Err(BlobError::TooLarge { size_max: BLOB_SIZE_MAX });
        }
        let needle_size = head.size() + room as usize;
        let body = stream::once(std::future::ready(Ok(Bytes::from(head.encode())))).chain(body);
        let (Gathered { bytes, permit }, has_more) = self.chunks.gather_needle(body.boxed(), needle_size).await?;
        let received = (bytes.len() - head.size()) as u64;
        let more = u64::from(has_more);
        match length {
            Some(expected) if received + more != expected => {
                Err(BlobError::Incomplete { expected, received: received + more })
            }
            None if more > 0 => Err(BlobError::TooLarge { size_max: BLOB_SIZE_MAX }),
            _ => Ok((bytes.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..])), permit)),
        }
    }
}

fn no_more(volume: VolumeId) -> BlobError {
    BlobError::Elsewhere(format!("volume {volume} accepts no more writes: request another fid from /dir/assign"))
}

async fn check_digests(data: Bytes, md5: Option<[u8; 16]>, sha256: Option<[u8; 32]>) -> Result<(), BlobError> {
    if md5.is_none() && sha256.is_none() {
        return Ok(());
    }
    let small = data.len() <= DIGEST_INLINE_SIZE_MAX;
    let agree = move || {
        md5.is_none_or(|expected| Md5::digest(&data).as_slice() == expected)
            && sha256.is_none_or(|expected| sha2::Sha256::digest(&data).as_slice() == expected)
    };
    let agree = if small { Ok(agree()) } else { meridian_env::spawn_blocking(agree).await };
    match agree {
        Ok(true) => Ok(()),
        Ok(false) => Err(BlobError::BadDigest),
        Err(error) => Err(BlobError::Unavailable(format!("the checksum task failed: {error}"))),
    }
}
