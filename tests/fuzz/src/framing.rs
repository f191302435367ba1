//! Fuzz check for the validation of HTTP/1.1 request framing. The input is what a client sends on one connection.

use meridian_http_framing::{Framing, Violation};

/// Checks that the result is the same whether the input arrives in one read or in several.
pub fn check(input: &[u8]) {
    let step = 1 + input.len() % 7;
    assert_eq!(follow(input, input.len()), follow(input, step), "the result differs for pieces of {step} bytes");
}

/// Feeds the input in pieces of `step` bytes. Returns the number of requests, the framing violation with its offset if
/// there is one, and the bytes that would be passed on to hyper.
fn follow(input: &[u8], step: usize) -> (u64, Option<(usize, Violation)>, Vec<u8>) {
    let (mut framing, mut bytes, mut from) = (Framing::new(), input.to_vec(), 0);
    for piece in bytes.chunks_mut(step.max(1)) {
        if let Err((before, violation)) = framing.feed(piece) {
            let end = from + before;
            bytes.truncate(end);
            return (framing.heads(), Some((end, violation)), bytes);
        }
        from += piece.len();
    }
    (framing.heads(), None, bytes)
}
