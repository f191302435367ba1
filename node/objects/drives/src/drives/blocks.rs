//! Verifies the bytes of a cloud drive in blocks.
//!
//! Invariant: a block is passed on only if it matches its known checksum. The last block is passed on only if the
//! length and the known MD5 of all bytes match too, so a reader never receives all of a wrong object.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use crc_fast::CrcAlgorithm;
use futures::{TryStreamExt, stream};
use md5::{Digest, Md5};
use meridian_chunks::{ByteStream, StreamError};
use parking_lot::Mutex;

/// This size is part of the format of `RemoteCopy`.
pub(crate) const BLOCK_BYTES: u64 = 1 << 20;
/// A larger object has no checksums of blocks, because its row would be too large.
pub(crate) const SUMMED_BYTES_MAX: u64 = 16 << 30;

/// What is known about the bytes of a stream.
pub(crate) struct Check {
    pub(crate) remote: String,
    /// The part of the object that the stream has. If there are `sums`, it consists of whole blocks.
    pub(crate) range: Range<u64>,
    /// The checksums of all blocks of the object, or none.
    pub(crate) sums: Vec<u32>,
    pub(crate) md5: Option<KnownMd5>,
}

/// The MD5 of a whole object, and where the remote has it.
#[derive(Clone, Copy)]
pub(crate) enum KnownMd5 {
    InEtag([u8; 16]),
    InMetadata([u8; 16]),
}

impl KnownMd5 {
    /// What is wrong with the remote, if its bytes have the MD5 `found`.
    fn fault(self, found: [u8; 16]) -> Option<&'static str> {
        match self {
            Self::InEtag(md5) if md5 != found => Some(
                "has an ETag that does not match the bytes; if it encrypts with a KMS, run `meridian bucket set BUCKET \
                 --opaque-etags true`",
            ),
            Self::InMetadata(md5) if md5 != found => Some(
                "returns other bytes than were written; if another program has changed the object, remove its metadata \
                 `meridianheaders` there",
            ),
            _ => None,
        }
    }
}

/// The checksums of the blocks that have passed. Empty beyond `SUMMED_BYTES_MAX`.
pub(crate) type Sums = Arc<Mutex<Vec<u32>>>;

struct Reader {
    check: Check,
    source: ByteStream,
    held: Bytes,
    md5: Md5,
    sums: Sums,
}

impl Check {
    /// The part `wanted` of the object, from the verified `source`.
    pub(crate) fn apply(self, source: ByteStream, wanted: Range<u64>) -> (ByteStream, Sums) {
        let (sums, Range { start, end }) = (Sums::default(), wanted);
        let reader = Reader { check: self, source, held: Bytes::new(), md5: Md5::new(), sums: Arc::clone(&sums) };
        let blocks = stream::try_unfold(reader, move |mut reader| async move {
            if reader.check.range.is_empty() {
                return Ok(None);
            }
            let offset = reader.check.range.start;
            let block = reader.next_block().await?;
            let within = |position: u64| position.saturating_sub(offset).min(block.len() as u64) as usize;
            Ok(Some((block.slice(within(start)..within(end)), reader)))
        });
        (Box::pin(blocks), sums)
    }
}

impl Reader {
    async fn next_block(&mut self) -> Result<Bytes, StreamError> {
        let Check { remote, range, sums, md5 } = &mut self.check;
        let wrong = |what: &str| StreamError::Storage(format!("the remote {remote} {what}"));
        let length = (range.end - range.start).min(BLOCK_BYTES) as usize;
        let mut block = BytesMut::with_capacity(length);
        while block.len() < length {
            if self.held.is_empty() {
                self.held = self.source.try_next().await?.ok_or_else(|| wrong("returns too few bytes"))?;
            }
            block.extend_from_slice(&self.held.split_to(self.held.len().min(length - block.len())));
        }
        let sum = crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, &block) as u32;
        if sums.get((range.start / BLOCK_BYTES) as usize).is_some_and(|known| *known != sum) {
            return Err(wrong("returns wrong bytes"));
        }
        if range.end <= SUMMED_BYTES_MAX {
            self.sums.lock().push(sum);
        }
        range.start += length as u64;
        if range.is_empty() && (!self.held.is_empty() || self.source.try_next().await?.is_some_and(|it| !it.is_empty()))
        {
            return Err(wrong("returns too many bytes"));
        }
        if let Some(md5) = md5 {
            self.md5.update(&block);
            if range.is_empty()
                && let Some(fault) = md5.fault(self.md5.finalize_reset().into())
            {
                return Err(wrong(fault));
            }
        }
        Ok(block.freeze())
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    /// The bytes that pass, whether the stream ends without an error, and the checksums.
    async fn pass(check: Check, sent: &[u8], wanted: Range<u64>) -> (Vec<u8>, bool, Vec<u32>) {
        let pieces: Vec<_> = sent.chunks(70_001).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        let (blocks, sums) = check.apply(Box::pin(stream::iter(pieces)), wanted);
        let blocks: Vec<_> = blocks.collect().await;
        let sums = sums.lock().clone();
        (blocks.iter().flatten().flatten().copied().collect(), blocks.iter().all(Result::is_ok), sums)
    }

    #[tokio::test]
    async fn wrong_blocks_and_the_end_of_a_wrong_object_are_held_back() {
        let (block, size) = (BLOCK_BYTES as usize, 2 * BLOCK_BYTES + 9);
        let mut bytes = [vec![1; block], vec![2; block], b"123456789".to_vec()].concat();
        let md5 = Some(KnownMd5::InEtag(Md5::digest(&bytes).into()));
        let check = |range, sums: &[u32], md5| Check { remote: "r".to_owned(), range, sums: sums.to_vec(), md5 };
        let (passed, is_ok, sums) = pass(check(0..size, &[], md5), &bytes, 0..size).await;
        assert!(is_ok && passed == bytes && sums[2] == 0xe306_9283);
        let (passed, is_ok, _) =
            pass(check(BLOCK_BYTES..size, &sums, None), &bytes[block..], size - 10..size - 7).await;
        assert_eq!((&passed[..], is_ok), (&b"\x0212"[..], true));
        for length in [8, 10] {
            assert!(!pass(check(0..9, &[], None), &bytes[..length], 0..9).await.1);
        }
        bytes[block] = 0;
        for (check, length) in [(check(0..size, &sums, None), block), (check(0..size, &[], md5), 2 * block)] {
            let (passed, is_ok, _) = pass(check, &bytes, 0..size).await;
            assert_eq!((passed.len(), is_ok), (length, false));
        }
    }
}
