//! Fuzz check for the decoder of `aws-chunked` bodies. The input is a body as a client sends it.

use std::collections::VecDeque;

use bytes::Bytes;
use http::Request;
use meridian_sigv4::{ALGORITHM, ChunkVerifier, Claim, PayloadHash, Scope, SecretKey, Verifier, sign_policy};
use meridian_upload_bodies::{ChunkFrames, ChunkedError, Trailers};

/// This secret key is used nowhere else, so no fuzz input can contain a valid signature.
const SECRET: &str = "of the fuzz target alone";
const DAY: &str = "20150830";
const DATE: &str = "20150830T123600Z";
/// The signature of the request's head. The signature of the first chunk is chained to it.
const HEAD_SIGNATURE: &str = "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9";

/// Checks that the decoder gives the same result whether the body arrives whole or in pieces, and that the decoder
/// accepts a correctly signed body. The decoder must reject a body that was not signed, or whose data was changed after
/// signing.
pub fn check(input: &[u8]) {
    let step = 1 + input.len() % 7;
    let decoded = decode(None, input, input.len());
    assert_eq!(decoded, decode(None, input, step), "the result differs for pieces of {step} bytes");
    assert!(decode(Some(verifier()), input, step).is_err(), "a body without valid signatures was accepted");

    let Ok((data, trailers)) = decoded else { return };
    let signed = encode(&data, &trailers, 1 + data.len() / 3);
    let expected = (data, trailers);
    assert_eq!(decode(Some(verifier()), &signed, step).as_ref(), Ok(&expected), "a signed body is refused");
    let mut changed = signed;
    let place = input.iter().map(|byte| usize::from(*byte)).sum::<usize>() % changed.len();
    changed[place] ^= 1;
    let passed = decode(Some(verifier()), &changed, step);
    assert!(passed.is_err() || passed == Ok(expected), "modified data was accepted after byte {place} was changed");
}

type Decoded = Result<(Vec<u8>, Trailers), ChunkedError>;

fn decode(verifier: Option<ChunkVerifier>, body: &[u8], step: usize) -> Decoded {
    let (mut frames, mut data) = (ChunkFrames::new(verifier), VecDeque::new());
    for piece in body.chunks(step.max(1)) {
        frames.feed(Bytes::copy_from_slice(piece), &mut data)?;
    }
    let trailers = frames.finish()?;
    Ok((data.into_iter().flatten().collect(), trailers))
}

fn scope() -> Scope {
    Scope::new("dc-a", "s3")
}

fn verifier() -> ChunkVerifier {
    let authorization =
        format!("{ALGORITHM} Credential=AK/{DAY}/dc-a/s3/aws4_request, SignedHeaders=host, Signature={HEAD_SIGNATURE}");
    let request = Request::put("/").header("authorization", authorization).header("x-amz-date", DATE);
    let request = request.header("x-amz-content-sha256", "UNSIGNED-PAYLOAD").body(()).expect("the request is valid");
    let (head, ()) = request.into_parts();
    let claim = Claim::parse(&head).expect("the authorization header is valid");
    Verifier::new("s3").chunks(&claim, &SecretKey::new(SECRET))
}

/// Encodes and signs a body as a client does, in chunks of `size` bytes.
fn encode(data: &[u8], trailers: &Trailers, size: usize) -> Vec<u8> {
    let mut previous = HEAD_SIGNATURE.to_owned();
    // `sign_policy` can sign any text, because S3 signs form policies and chunks in the same way.
    let mut sign = |algorithm: &str, hashes: &str| {
        let text = format!("{algorithm}\n{DATE}\n{DAY}/dc-a/s3/aws4_request\n{previous}\n{hashes}");
        previous = sign_policy(&SecretKey::new(SECRET), DAY, &scope(), &text);
        previous.clone()
    };
    let mut body = Vec::new();
    for chunk in data.chunks(size).chain([&[][..]]) {
        let hashes = format!("{}\n{}", PayloadHash::of(b""), PayloadHash::of(chunk));
        let signature = sign("AWS4-HMAC-SHA256-PAYLOAD", &hashes);
        body.extend_from_slice(format!("{:x};chunk-signature={signature}\r\n", chunk.len()).as_bytes());
        body.extend_from_slice(chunk);
        if !chunk.is_empty() {
            body.extend_from_slice(b"\r\n");
        }
    }
    if !trailers.is_empty() {
        let text: String = trailers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
        let signature = sign("AWS4-HMAC-SHA256-TRAILER", &PayloadHash::of(text.as_bytes()).to_string());
        // Put the signature before the other trailers. The input may contain its own `x-amz-trailer-signature`, and the
        // decoder uses the first trailer with that name.
        body.extend_from_slice(format!("x-amz-trailer-signature:{signature}\r\n").as_bytes());
        body.extend_from_slice(text.replace('\n', "\r\n").as_bytes());
    }
    body.extend_from_slice(b"\r\n");
    body
}
