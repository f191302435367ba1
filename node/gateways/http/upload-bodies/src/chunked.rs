//! `aws-chunked` bodies: extracts the data from its frames, and verifies the signatures of chunks and trailers.
//!
//! ```text
//! SIZE[;chunk-signature=HEX64] CRLF data CRLF ... 0[;chunk-signature=HEX64] CRLF trailers
//! ```
//!
//! Data is passed on as it arrives, before the signature of its chunk has been verified: the caller must not store a
//! body that ends in an error.
//!
//! Invariants: no byte of data is copied or held back; a body ends in an error if a signed chunk or trailer was
//! changed, truncated or moved, or if its terminal chunk is missing.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/sigv4-streaming.html>

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;
use meridian_sigv4::{ChunkVerifier, PayloadHasher};

/// Longest line before a chunk's data.
const SIZE_LINE_LENGTH_MAX: usize = 1024;
/// Maximum number of bytes after the terminal chunk.
const TRAILERS_SIZE_MAX: usize = 16 << 10;
const CHUNK_SIGNATURE: &str = "chunk-signature=";
const TRAILER_SIGNATURE: &str = "x-amz-trailer-signature";

/// The trailers of a body, as pairs of a lower-case name and a value.
pub type Trailers = Vec<(String, String)>;

/// Why a body is not valid `aws-chunked`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChunkedError {
    #[error("the aws-chunked body has no terminal chunk")]
    Incomplete,
    #[error("the aws-chunked body is malformed")]
    Framing,
    #[error("the signature of a chunk or of the trailers does not match")]
    Signature,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Size,
    Data(u64),
    /// How many bytes of the CRLF after the data were read.
    DataEnd(usize),
    /// After the terminal chunk.
    Trailers,
}

/// Decodes the frames of one body.
#[derive(Debug)]
pub struct ChunkFrames {
    state: State,
    /// The received part of the current size line, or of the trailers.
    text: Vec<u8>,
    signed: Option<SignedChunk>,
}

/// The current chunk of a body whose chunks are signed.
struct SignedChunk {
    verifier: ChunkVerifier,
    hasher: PayloadHasher,
    signature: String,
}

impl ChunkFrames {
    /// `verifier` is `None` for a body whose chunks are not signed.
    pub fn new(verifier: Option<ChunkVerifier>) -> Self {
        let signed = |verifier| SignedChunk { verifier, hasher: PayloadHasher::new(), signature: String::new() };
        Self { state: State::Size, text: Vec::new(), signed: verifier.map(signed) }
    }

    /// Consumes the next bytes of the body and appends the data in them to `output`.
    ///
    /// # Errors
    /// `Framing`, `Signature`.
    pub fn feed(&mut self, mut input: Bytes, output: &mut VecDeque<Bytes>) -> Result<(), ChunkedError> {
        while !input.is_empty() {
            match self.state {
                State::Size => {
                    let Some(size) = self.size(&mut input)? else { continue };
                    self.state = State::Data(size);
                    if size == 0 {
                        self.end_chunk()?;
                        self.state = State::Trailers;
                    }
                }
                State::Data(left) => {
                    let piece = input.split_to(usize::try_from(left).unwrap_or(usize::MAX).min(input.len()));
                    if let Some(signed) = &mut self.signed {
                        signed.hasher.update(&piece);
                    }
                    self.state = State::Data(left - piece.len() as u64);
                    output.push_back(piece);
                    if self.state == State::Data(0) {
                        self.end_chunk()?;
                        self.state = State::DataEnd(0);
                    }
                }
                State::DataEnd(seen) => {
                    if input.split_to(1)[0] != b"\r\n"[seen] {
                        return Err(ChunkedError::Framing);
                    }
                    self.state = if seen == 0 { State::DataEnd(1) } else { State::Size };
                }
                State::Trailers => self.take_text(&std::mem::take(&mut input), TRAILERS_SIZE_MAX)?,
            }
        }
        Ok(())
    }

    /// Returns the trailers. Call it once the body has ended.
    ///
    /// # Errors
    /// `Incomplete`, `Framing`, `Signature`.
    pub fn finish(&mut self) -> Result<Trailers, ChunkedError> {
        if self.state != State::Trailers {
            return Err(ChunkedError::Incomplete);
        }
        let text = std::str::from_utf8(&self.text).map_err(|_| ChunkedError::Framing)?;
        let mut trailers = Trailers::new();
        for line in text.lines().filter(|line| !line.is_empty()) {
            let (name, value) = line.split_once(':').ok_or(ChunkedError::Framing)?;
            trailers.push((name.to_ascii_lowercase(), value.trim_matches([' ', '\t']).to_owned()));
        }
        // In an unsigned body nothing verifies a signature, so it is returned like any other trailer.
        let signature = trailers.iter().position(|(name, _)| name == TRAILER_SIGNATURE && self.signed.is_some());
        let signature = signature.map(|position| trailers.remove(position).1);
        trailers.sort();
        // Verify the signature even if it is the only trailer. If a line break was altered, the other trailers may have
        // been parsed as part of the signature's value. Without the check, they would be dropped unnoticed.
        if let Some(signed) = self.signed.as_mut().filter(|_| signature.is_some() || !trailers.is_empty()) {
            let text: String = trailers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
            if !signature.is_some_and(|signature| signed.verifier.accepts_trailers(&text, &signature)) {
                return Err(ChunkedError::Signature);
            }
        }
        Ok(trailers)
    }

    fn end_chunk(&mut self) -> Result<(), ChunkedError> {
        let Some(signed) = &mut self.signed else { return Ok(()) };
        let hash = std::mem::take(&mut signed.hasher).finish();
        match signed.verifier.accepts_chunk(&hash, &signed.signature) {
            true => Ok(()),
            false => Err(ChunkedError::Signature),
        }
    }

    fn take_text(&mut self, part: &[u8], size_max: usize) -> Result<(), ChunkedError> {
        if self.text.len() + part.len() > size_max {
            return Err(ChunkedError::Framing);
        }
        self.text.extend_from_slice(part);
        Ok(())
    }

    /// Returns the size of the next chunk, or `None` until the whole size line has arrived.
    fn size(&mut self, input: &mut Bytes) -> Result<Option<u64>, ChunkedError> {
        let end = input.iter().position(|byte| *byte == b'\n');
        let part = input.split_to(end.map_or(input.len(), |end| end + 1));
        self.take_text(&part, SIZE_LINE_LENGTH_MAX)?;
        if end.is_none() {
            return Ok(None);
        }
        let line = String::from_utf8(std::mem::take(&mut self.text)).map_err(|_| ChunkedError::Framing)?;
        let line = line.strip_suffix("\r\n").ok_or(ChunkedError::Framing)?;
        let (digits, extension) = line.split_once(';').unwrap_or((line, ""));
        if let Some(signed) = &mut self.signed {
            let signature = extension.trim_start().strip_prefix(CHUNK_SIGNATURE);
            signed.signature = signature.ok_or(ChunkedError::Framing)?.to_owned();
        }
        if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ChunkedError::Framing);
        }
        u64::from_str_radix(digits, 16).map(Some).map_err(|_| ChunkedError::Framing)
    }
}

impl fmt::Debug for SignedChunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SignedChunk(..)")
    }
}

#[cfg(test)]
mod tests {
    use meridian_sigv4::{Claim, SecretKey, Verifier};
    use proptest::prelude::*;

    use super::*;

    fn run(verifier: Option<ChunkVerifier>, pieces: &[&[u8]]) -> Result<(Vec<u8>, Trailers), ChunkedError> {
        let (mut frames, mut output) = (ChunkFrames::new(verifier), VecDeque::new());
        for piece in pieces {
            frames.feed(Bytes::copy_from_slice(piece), &mut output)?;
        }
        let trailers = frames.finish()?;
        Ok((output.into_iter().flatten().collect(), trailers))
    }

    #[test]
    fn unsigned_frames_hold_data_and_trailers() {
        let pieces: [&[u8]; 3] = [b"b\r\nhello", b" world", b"\r\n0;a=b\r\nX-Amz-Checksum-Crc32: AA==\r\n\r\n"];
        let trailers = vec![("x-amz-checksum-crc32".to_owned(), "AA==".to_owned())];
        assert_eq!(run(None, &pieces), Ok((b"hello world".to_vec(), trailers)));
    }

    #[test]
    fn broken_frames_are_refused() {
        for body in [
            &b"x\r\n"[..],
            b"5\nhello",
            b"5\r\nhelloXX0\r\n\r\n",
            b";\r\n",
            b"+5\r\nhello\r\n",
            b"11111111111111111\r\n",
            b"0\r\nno trailer\r\n",
        ] {
            assert_eq!(run(None, &[body]), Err(ChunkedError::Framing), "{body:?}");
        }
        for body in [&b""[..], b"5", b"5\r\nhel", b"5\r\nhello\r\n"] {
            assert_eq!(run(None, &[body]), Err(ChunkedError::Incomplete), "{body:?}");
        }
        let long = [b"0\r\n".to_vec(), vec![b'a'; TRAILERS_SIZE_MAX + 1]].concat();
        assert_eq!(run(None, &[&long]), Err(ChunkedError::Framing));
    }

    /// The verifier for the example in the AWS documentation. Its body has two chunks of the letter `a`.
    fn verifier() -> ChunkVerifier {
        let authorization = "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request, \
            SignedHeaders=host, Signature=4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9";
        let request = http::Request::put("/").header("authorization", authorization);
        let request =
            request.header("x-amz-date", "20130524T000000Z").header("x-amz-content-sha256", "UNSIGNED-PAYLOAD");
        let parts = request.body(()).unwrap().into_parts().0;
        let secret = SecretKey::new("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
        Verifier::new("s3").chunks(&Claim::parse(&parts).unwrap(), &secret)
    }

    const SIGNATURES: [&str; 3] = [
        "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
        "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
        "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
    ];

    fn signed_body() -> Vec<u8> {
        let chunk = |length: usize, signature: &str| {
            let head = format!("{length:x};chunk-signature={signature}\r\n").into_bytes();
            [head, vec![b'a'; length], b"\r\n".to_vec()].concat()
        };
        [chunk(65536, SIGNATURES[0]), chunk(1024, SIGNATURES[1]), chunk(0, SIGNATURES[2])].concat()
    }

    #[test]
    fn changed_signed_chunks_are_refused() {
        let body = signed_body();
        assert_eq!(run(Some(verifier()), &[&body]), Ok((vec![b'a'; 66560], Trailers::new())));
        let mut changed = body.clone();
        changed[200] = b'b';
        assert_eq!(run(Some(verifier()), &[&changed]), Err(ChunkedError::Signature));
        let second_alone = &body[body.len() - 1024 - 2 * 90..];
        assert!(run(Some(verifier()), &[second_alone]).is_err());
        assert_eq!(run(Some(verifier()), &[b"5\r\nhello\r\n0\r\n\r\n"]), Err(ChunkedError::Framing), "no signature");
        let added = [&body[..body.len() - 2], b"x-amz-checksum-crc32:AAAAAA==\r\n\r\n"].concat();
        assert_eq!(run(Some(verifier()), &[&added]), Err(ChunkedError::Signature));
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_how_the_body_is_split(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..50), 0..5),
            cuts in proptest::collection::vec(any::<prop::sample::Index>(), 0..8),
        ) {
            let mut body = Vec::new();
            for chunk in &chunks {
                body.extend_from_slice(format!("{:X};a=b\r\n", chunk.len()).as_bytes());
                body.extend_from_slice(chunk);
                body.extend_from_slice(b"\r\n");
            }
            body.extend_from_slice(b"0\r\nt:1\r\n\r\n");
            let pieces = |body: &[u8]| {
                let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(body.len())).collect();
                cuts.extend([0, body.len()]);
                cuts.sort();
                cuts.windows(2).map(|pair| body[pair[0]..pair[1]].to_vec()).collect::<Vec<_>>()
            };
            let run_pieces = |verifier, body: &[u8]| {
                let pieces = pieces(body);
                run(verifier, &pieces.iter().map(Vec::as_slice).collect::<Vec<_>>())
            };
            prop_assert_eq!(run_pieces(None, &body), Ok((chunks.concat(), vec![("t".to_owned(), "1".to_owned())])));
            prop_assert!(run_pieces(Some(verifier()), &signed_body()).is_ok());
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes: Vec<u8>) {
            let _ = run(None, &[&bytes]);
            let _ = run(Some(verifier()), &[&bytes]);
        }
    }
}
