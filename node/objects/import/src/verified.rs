//! Verifies the bytes of an object while they are streamed. The bytes must match the source's ETag and checksum.
//!
//! The ETag of a single-part object is its MD5, which is checked by the code that stores the object. The ETag of a
//! multipart object is the MD5 of the parts' MD5s, and this module verifies it. This module also verifies the checksum
//! that the client selected when it uploaded the object.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use meridian_object::{BodyFinish, ByteStream, Checksum, ChecksumAlgorithm, Hasher, ObjectError, StreamError};
use parking_lot::Mutex;

/// Computes the ETag of a multipart object while its bytes are streamed.
struct PartHasher {
    /// The sizes of the parts after the current one, in reverse order.
    sizes: Vec<u64>,
    /// Bytes of the current part that are still to come.
    left: u64,
    part: Hasher,
    parts: Hasher,
}

impl PartHasher {
    fn new(sizes: &[u64]) -> Self {
        let mut sizes: Vec<u64> = sizes.iter().rev().copied().collect();
        let left = sizes.pop().unwrap_or_default();
        let md5 = || Hasher::new(ChecksumAlgorithm::Md5);
        Self { sizes, left, part: md5(), parts: md5() }
    }

    fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.left == 0 {
                self.end_part();
                match self.sizes.pop() {
                    Some(size) => self.left = size,
                    // The body is longer than its parts. The size check elsewhere reports that.
                    None => return,
                }
                continue;
            }
            let length = usize::try_from(self.left).unwrap_or(usize::MAX).min(bytes.len());
            self.part.update(&bytes[..length]);
            self.left -= length as u64;
            bytes = &bytes[length..];
        }
    }

    fn end_part(&mut self) {
        let part = std::mem::replace(&mut self.part, Hasher::new(ChecksumAlgorithm::Md5));
        self.parts.update(&part.finish());
    }

    fn finish(mut self) -> Vec<u8> {
        self.end_part();
        self.parts.finish()
    }
}

/// What the bytes must match.
#[derive(Debug, Clone, Default)]
pub struct Expected {
    /// The sizes of the parts, and the MD5 of their MD5s; empty for an object without parts.
    pub part_sizes: Vec<u64>,
    pub parts_md5: Vec<u8>,
    /// The source's checksum. It is verified if it was computed over the whole object. A composite checksum, which is
    /// computed from the checksums of the parts, is stored without verification.
    pub checksum: Option<Checksum>,
}

struct Hashers {
    parts: Option<PartHasher>,
    whole: Option<Hasher>,
}

/// Hashes the bytes while they stream through. The returned `BodyFinish` fails with `BadDigest` or `ChecksumMismatch`
/// if the bytes do not match `expected`.
pub fn verified(body: ByteStream, expected: Expected) -> (ByteStream, BodyFinish) {
    let parts = (!expected.part_sizes.is_empty()).then(|| PartHasher::new(&expected.part_sizes));
    let whole = expected.checksum.as_ref().filter(|checksum| !checksum.composite);
    let whole = whole.map(|checksum| Hasher::new(checksum.algorithm));
    let hashers = Arc::new(Mutex::new(Hashers { parts, whole }));
    let feeding = Arc::clone(&hashers);
    let body: ByteStream = Box::pin(body.inspect_ok(move |bytes| {
        let mut hashers = feeding.lock();
        if let Some(parts) = &mut hashers.parts {
            parts.update(bytes);
        }
        if let Some(whole) = &mut hashers.whole {
            whole.update(bytes);
        }
    }));
    let finish: BodyFinish = Box::new(move || {
        let (parts, whole) = {
            let mut hashers = hashers.lock();
            (hashers.parts.take(), hashers.whole.take())
        };
        if parts.is_some_and(|parts| parts.finish() != expected.parts_md5) {
            return Err(ObjectError::BadDigest);
        }
        if let (Some(whole), Some(checksum)) = (whole, &expected.checksum)
            && whole.finish() != checksum.value
        {
            return Err(ObjectError::ChecksumMismatch { algorithm: format!("{:?}", checksum.algorithm) });
        }
        Ok(expected.checksum.into_iter().collect())
    });
    (body, finish)
}

/// Like `verified`, for bytes that go to a client. The last piece is held back until all bytes are verified, and an
/// error takes its place if they do not match. So the client never receives a complete body with wrong bytes.
pub fn verified_to_the_end(body: ByteStream, expected: Expected) -> ByteStream {
    let (body, finish) = verified(body, expected);
    let body = body.try_filter(|piece| std::future::ready(!piece.is_empty())).boxed();
    let pieces = stream::try_unfold(Some((body, None::<Bytes>, finish)), |state| async move {
        let Some((mut body, mut held, finish)) = state else { return Ok(None) };
        while let Some(piece) = body.try_next().await? {
            if let Some(earlier) = held.replace(piece) {
                return Ok(Some((earlier, Some((body, held, finish)))));
            }
        }
        match finish() {
            Ok(_) => Ok(held.map(|last| (last, None))),
            Err(_) => Err(StreamError::Storage("the source's bytes differ from their checksum".to_owned())),
        }
    });
    pieces.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(algorithm: ChecksumAlgorithm, bytes: &[u8]) -> Vec<u8> {
        let mut hasher = Hasher::new(algorithm);
        hasher.update(bytes);
        hasher.finish()
    }

    async fn verify(data: &[u8], expected: Expected) -> Result<Vec<Checksum>, ObjectError> {
        let pieces: Vec<_> = data.chunks(7).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        let (body, finish) = verified(stream::iter(pieces).boxed(), expected);
        let passed: Vec<_> = body.collect().await;
        assert_eq!(passed.into_iter().flat_map(|piece| piece.unwrap()).collect::<Vec<u8>>(), data);
        finish()
    }

    #[tokio::test]
    async fn bytes_are_verified_against_the_multipart_etag_and_the_checksum() {
        let data: Vec<u8> = (0..100).collect();
        let md5 = |bytes: &[u8]| digest(ChecksumAlgorithm::Md5, bytes);
        let parts_md5 = md5(&[md5(&data[..40]), md5(&data[40..80]), md5(&data[80..])].concat());
        let (algorithm, composite) = (ChecksumAlgorithm::Crc32, false);
        let checksum = Checksum { algorithm, value: digest(algorithm, &data), composite };
        let expected = Expected { part_sizes: vec![40, 40, 20], parts_md5, checksum: Some(checksum.clone()) };
        assert_eq!(verify(&data, expected.clone()).await.unwrap(), std::slice::from_ref(&checksum));
        let other_parts = Expected { part_sizes: vec![50, 50], ..expected.clone() };
        assert!(matches!(verify(&data, other_parts).await, Err(ObjectError::BadDigest)));
        let wrong = Expected { checksum: Some(Checksum { value: vec![0; 4], ..checksum }), ..Expected::default() };
        assert!(matches!(verify(&data, wrong).await, Err(ObjectError::ChecksumMismatch { .. })));
        assert_eq!(verify(b"", Expected::default()).await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_reader_gets_the_last_bytes_only_if_all_bytes_match() {
        let read = async |md5: Vec<u8>| {
            let pieces = [&b"ab"[..], b"cd", b""].map(|piece| Ok(Bytes::from_static(piece)));
            let checksum = Some(Checksum { algorithm: ChecksumAlgorithm::Md5, value: md5, composite: false });
            let body = verified_to_the_end(stream::iter(pieces).boxed(), Expected { checksum, ..Expected::default() });
            body.map(|piece| piece.ok().map(|piece| piece.len())).collect::<Vec<_>>().await
        };
        assert_eq!(read(digest(ChecksumAlgorithm::Md5, b"abcd")).await, [Some(2), Some(2)]);
        assert_eq!(read(vec![0; 16]).await, [Some(2), None]);
    }
}
