//! One segment in a remote: its name, its encryption, and the requests for it (docs/formats/segments.md).
//!
//! Each stripe of the content is encrypted like a chunk of an object, so any range can be read with one request.
//!
//! Invariants: every returned byte is authentic for this layout, segment and position. A key encrypts each position
//! once, because a repeated upload is a new layout (segments-name-their-layout).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use meridian_cipher::{BLOCK_SIZE, ChunkCipher, ChunkPosition, DataKey, TAG_SIZE, window};
use meridian_remote::object_store::path::Path;
use meridian_remote::object_store::{self, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload};
use meridian_remote::{ErrorResponse, RemoteError};
use meridian_types::{ClusterId, Cookie, Fid, NeedleKey};
use meridian_volume::{STRIPE_SIZE, SegmentName};

const VERSION: u32 = 1;
const STRIPE: u64 = STRIPE_SIZE as u64;
/// The bytes of content in one part of an upload, and in one request that reads it back.
pub const REMOTE_PART_SIZE: u64 = 4 * STRIPE;

/// Why bytes of a remote segment can't be read. The text names the remote.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum ReadFailure {
    /// The remote has responded, and does not have the bytes at this position of the content.
    #[error("{1}")]
    Damaged(u64, String),
    #[error("{0}")]
    Unavailable(String),
}

pub(super) fn folder(cluster: ClusterId) -> String {
    format!("tier/{cluster}")
}

pub(super) fn path(cluster: ClusterId, name: SegmentName) -> Path {
    Path::from(format!("{}/{name}.v{VERSION}", folder(cluster)))
}

/// The encryption of one segment. It does no I/O.
pub(super) struct SegmentCipher {
    pub(super) name: SegmentName,
    pub(super) key: DataKey,
}

/// The part of the object with the blocks of `range`, if the content has `length` bytes.
fn stored_range(range: &Range<u64>, length: u64) -> Range<u64> {
    let block = u64::from(BLOCK_SIZE);
    let stored = |plain: u64| plain + plain.div_ceil(block) * u64::from(TAG_SIZE);
    stored(range.start / block * block)..stored(range.end.next_multiple_of(block).min(length))
}

impl SegmentCipher {
    fn of_stripe(&self, stripe: u64, length: u32) -> ChunkCipher {
        let SegmentName { volume, layout, index } = self.name;
        let fid = Fid { volume, key: NeedleKey(layout.random), cookie: Cookie(VERSION) };
        self.key.chunk(ChunkPosition { fid, part: index.into(), index: stripe as u32 }, length)
    }

    fn seal(&self, stripe: u64, plain: &[u8]) -> Bytes {
        self.of_stripe(stripe, plain.len() as u32).seal(plain).into()
    }

    /// Decrypts the bytes of `stored_range`. The error is the position of the first block that is not authentic.
    fn open(&self, range: Range<u64>, length: u64, mut stored: &[u8]) -> Result<Bytes, u64> {
        let (mut plain, mut at) = (Vec::with_capacity((range.end - range.start) as usize), range.start);
        while at < range.end {
            let (start, end) = (at / STRIPE * STRIPE, (at + 1).next_multiple_of(BLOCK_SIZE.into()).min(range.end));
            let size = length.saturating_sub(start).min(STRIPE) as u32;
            let window = window((at - start) as u32..(end - start) as u32, size).ok_or(at)?;
            let block = stored.split_off(..window.stored.len()).ok_or(at)?;
            plain.extend_from_slice(&self.of_stripe(at / STRIPE, size).open(&window, block).map_err(|_| at)?);
            at = end;
        }
        Ok(plain.into())
    }
}

pub(super) struct RemoteSegment {
    pub(super) remote: String,
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) path: Path,
    pub(super) cipher: SegmentCipher,
}

impl RemoteSegment {
    fn failed(&self, error: &object_store::Error) -> String {
        RemoteError::new(&self.remote, error).to_string()
    }

    /// Reads a range, which must not be empty, of a content of `length` bytes.
    pub(super) async fn read(&self, range: Range<u64>, length: u64) -> Result<Bytes, ReadFailure> {
        let damaged =
            |at, what: &str| ReadFailure::Damaged(at, format!("the remote {} {what} {}", self.remote, self.path));
        let failed = |error| match error {
            object_store::Error::NotFound { .. } => damaged(range.start, "does not have"),
            error if ErrorResponse::of(&error).status == Some(416) => damaged(range.start, "has only a part of"),
            error => ReadFailure::Unavailable(self.failed(&error)),
        };
        let wanted = stored_range(&range, length);
        let size = (wanted.end - wanted.start) as usize;
        let options = GetOptions { range: Some(wanted.into()), ..GetOptions::default() };
        let response = self.store.get_opts(&self.path, options).await.map_err(failed)?;
        if response.meta.size != stored_range(&(0..length), length).end {
            return Err(damaged(range.start, "has the wrong length of"));
        }
        let (mut body, mut stored) = (response.into_stream(), Vec::with_capacity(size));
        while stored.len() <= size
            && let Some(bytes) = body.try_next().await.map_err(failed)?
        {
            stored.extend_from_slice(&bytes);
        }
        self.cipher.open(range, length, &stored).map_err(|at| damaged(at, "has returned wrong bytes of"))
    }
}

/// The upload of a segment. It holds at most one part in memory.
pub(super) struct Upload {
    segment: RemoteSegment,
    stripes: u64,
    part: Vec<Bytes>,
    /// A segment of one part is sent with one request.
    parts: Option<Box<dyn MultipartUpload>>,
}

impl Upload {
    pub(super) fn new(segment: RemoteSegment) -> Self {
        Self { segment, stripes: 0, part: Vec::new(), parts: None }
    }

    /// Adds the next stripe. Only the last one may be short.
    pub(super) async fn push(&mut self, stripe: &[u8]) -> Result<(), String> {
        if self.part.len() as u64 == REMOTE_PART_SIZE / STRIPE {
            let (segment, part) = (&self.segment, PutPayload::from_iter(self.part.drain(..)));
            let parts = match self.parts.take() {
                Some(parts) => parts,
                None => segment.store.put_multipart(&segment.path).await.map_err(|it| segment.failed(&it))?,
            };
            self.parts.insert(parts).put_part(part).await.map_err(|it| segment.failed(&it))?;
        }
        self.part.push(self.segment.cipher.seal(self.stripes, stripe));
        self.stripes += 1;
        Ok(())
    }

    /// A segment without content gets no object.
    pub(super) async fn finish(&mut self) -> Result<(), String> {
        let (segment, part) = (&self.segment, PutPayload::from_iter(self.part.drain(..)));
        let stored = match &mut self.parts {
            None if self.stripes == 0 => return Ok(()),
            None => segment.store.put(&segment.path, part).await,
            Some(parts) => {
                parts.put_part(part).await.map_err(|it| segment.failed(&it))?;
                parts.complete().await
            }
        };
        stored.map(|_| self.parts = None).map_err(|it| segment.failed(&it))
    }

    /// Removes the parts of an unfinished upload.
    pub(super) async fn abort(self) {
        if let Some(mut parts) = self.parts
            && let Err(error) = parts.abort().await
        {
            tracing::warn!(path = %self.segment.path, reason = self.segment.failed(&error), "can't abort an upload");
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{LayoutId, VolumeId};

    use super::*;

    fn cipher(random: u64, index: u8) -> SegmentCipher {
        let (volume, layout) = (VolumeId::from_raw(769).unwrap(), LayoutId { shared: 1, local: 0, random });
        SegmentCipher { name: SegmentName { volume, layout, index }, key: DataKey::new([7; 32]) }
    }

    #[test]
    fn golden_bytes() {
        let hex: String = cipher(9, 2).seal(3, b"hush").iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((hex.as_str(), STRIPE), ("8c741d2b7f16a594b38e68f55cd9012bb2dd3c1b", 2 << 20));
        let path = path(ClusterId([1; 16]), cipher(9, 2).name);
        assert_eq!(path.as_ref(), format!("tier/{}/769.1.0.0000000000000009.2.v1", "01".repeat(16)));
    }

    #[test]
    fn a_range_opens_only_with_its_own_bytes() {
        let length = 2 * STRIPE + 70_000;
        let plain: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let stripes = (0..).zip(plain.chunks(STRIPE_SIZE)).map(|(at, it)| cipher(9, 0).seal(at, it));
        let object = stripes.collect::<Vec<_>>().concat();
        let part = |bytes: &[u8], range: Range<u64>| bytes[range.start as usize..range.end as usize].to_vec();
        for range in [0..1, 65_535..65_537, STRIPE - 1..2 * STRIPE + 1, 0..length, length - 1..length] {
            let mut stored = part(&object, stored_range(&range, length));
            let open = |cipher: SegmentCipher, stored: &[u8]| cipher.open(range.clone(), length, stored);
            assert!(open(cipher(9, 0), &stored).unwrap() == part(&plain, range.clone()));
            assert!(open(cipher(8, 0), &stored).is_err() && open(cipher(9, 1), &stored).is_err());
            assert!(open(cipher(9, 0), &stored[..stored.len() - 1]).is_err());
            *stored.last_mut().unwrap() ^= 1;
            assert_eq!(open(cipher(9, 0), &stored), Err(range.start.max((range.end - 1) >> 16 << 16)));
        }
        assert_eq!(cipher(9, 0).open(STRIPE..STRIPE + 1, length, &object), Err(STRIPE), "another stripe");
    }
}
