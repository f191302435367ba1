//! The content of objects: bytes derived from the object's number, so that wrong, swapped or truncated bodies are
//! detected.
//!
//! A client must use little CPU compared with the server that it measures. So bodies of one size differ only in their
//! last `OWN_SIZE_MAX` bytes. The shared prefix is generated and hashed once, and is sent without being copied.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use meridian_sigv4::{PayloadHash, PayloadHasher};

/// The size of the unique part at the end of each object.
const OWN_SIZE_MAX: u64 = 64 << 10;

/// A multiplicative hash of `turn`, the sequence number of an operation. It makes consecutive operations access
/// unrelated objects.
pub fn scatter(turn: u64) -> u64 {
    turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}

/// The bodies of all objects of one size.
pub struct Contents {
    /// The prefix that all bodies share.
    front: Bytes,
    /// The hasher state after `front`.
    hasher: PayloadHasher,
    own_size: u64,
}

impl Contents {
    /// Bodies of `size` bytes each.
    pub fn new(size: u64) -> Self {
        let own_size = size.min(OWN_SIZE_MAX);
        let front = own(u64::MAX, size - own_size);
        let mut hasher = PayloadHasher::new();
        hasher.update(&front);
        Self { front, hasher, own_size }
    }

    /// The body of object `number`.
    pub fn of(&self, number: u64) -> Content {
        Content { front: self.front.clone(), own: own(number, self.own_size) }
    }

    /// The SHA-256 of a body that `of` has generated.
    pub fn hash_of(&self, content: &Content) -> PayloadHash {
        let mut hasher = self.hasher.clone();
        hasher.update(&content.own);
        hasher.finish()
    }

    /// Whether `body` is that of object `number`.
    pub fn is_of(&self, body: &[u8], number: u64) -> bool {
        body.strip_prefix(&self.front[..]).is_some_and(|rest| is_own(rest, number, self.own_size))
    }
}

/// A body in two pieces, the first of which is shared.
#[derive(Default)]
pub struct Content {
    front: Bytes,
    own: Bytes,
}

impl Body for Content {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let front = std::mem::take(&mut self.front);
        let next = if front.is_empty() { std::mem::take(&mut self.own) } else { front };
        Poll::Ready(Some(next).filter(|next| !next.is_empty()).map(|next| Ok(Frame::data(next))))
    }

    fn is_end_stream(&self) -> bool {
        self.front.is_empty() && self.own.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact((self.front.len() + self.own.len()) as u64)
    }
}

/// `size` bytes that are specific to object `number`.
fn own(number: u64, size: u64) -> Bytes {
    let mut bytes = Vec::with_capacity(size as usize + 8);
    words(number, size, |word| bytes.extend_from_slice(&word));
    bytes.truncate(size as usize);
    bytes.into()
}

/// Whether `bytes` equals `own(number, size)`. The comparison does not allocate a buffer for the expected bytes.
fn is_own(bytes: &[u8], number: u64, size: u64) -> bool {
    let (mut rest, mut same) = (bytes, bytes.len() as u64 == size);
    words(number, size, |word| {
        let (piece, behind) = rest.split_at(rest.len().min(word.len()));
        same &= *piece == word[..piece.len()];
        rest = behind;
    });
    same
}

fn words(number: u64, size: u64, mut take: impl FnMut([u8; 8])) {
    let mut word = scatter(number.wrapping_add(1)) | 1;
    for _ in 0..size.div_ceil(8) {
        take(word.to_le_bytes());
        word = word.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(number | 1);
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn wrong_truncated_and_corrupt_bodies_are_detected() {
        for size in [0, 1, 8, 1024, 1029, OWN_SIZE_MAX, OWN_SIZE_MAX + 1, 3 * OWN_SIZE_MAX + 5] {
            let (contents, longer) = (Contents::new(size), Contents::new(size + 1));
            let body = async |contents: &Contents, number| contents.of(number).collect().await.unwrap().to_bytes();
            let right = body(&contents, 7).await;
            assert!(contents.is_of(&right, 7));
            assert_eq!((right.len() as u64, contents.of(7).size_hint().exact()), (size, Some(size)));
            assert_eq!(contents.hash_of(&contents.of(7)), PayloadHash::of(&right));
            assert!(!contents.is_of(&body(&longer, 7).await, 7));
            if size > 0 {
                assert!(!contents.is_of(&body(&contents, 8).await, 7) && !contents.is_of(&right[1..], 7));
                for at in [0, right.len() - 1] {
                    let mut flipped = right.to_vec();
                    flipped[at] ^= 1;
                    assert!(!contents.is_of(&flipped, 7));
                }
            }
        }
    }
}
