//! Follows the framing of HTTP/1.1 requests on a connection, to prevent request smuggling. It detects anything that
//! lets two parsers disagree about where a request ends:
//! - a bare line feed or a folded header;
//! - two lengths, or a length together with an encoding;
//! - a length that is not a plain decimal number, or an encoding other than `chunked`.
//!
//! It also detects request heads (request line and headers) that are too long.
//!
//! hyper tolerates some of these; RFC 9112 §2.2, §5.2 and §6.3 allow refusing all of them. This crate only observes:
//! it parses nothing of a request but its framing, and leaves everything else to hyper.
//!
//! Invariants: memory use is constant; body bytes are counted, not inspected; every HTTP/1.1 request of a connection is
//! checked, and a request whose end can't be determined is refused. HTTP/2 has no such framing and is not checked. It
//! is recognized only by the first line of a connection.

/// Only this many bytes of a line are kept. Only padding can make a `Content-Length` or `Transfer-Encoding` line longer
/// than this. Such a padded line is refused.
const LINE_KEPT_MAX: usize = 128;
/// The maximum size of the request line and headers together. Signed headers take up to 8 KiB, and an object key and a
/// presigned query take a few KiB more.
pub const HEAD_SIZE_MAX: usize = 32 << 10;
/// The maximum number of digits in a `Content-Length`. `u64::MAX` has this many.
const LENGTH_DIGITS_MAX: usize = 20;
/// The request line of the HTTP/2 preface.
const PREFACE_LINE: &[u8] = b"PRI * HTTP/2.0";

/// Why a request's framing is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    BareLineFeed,
    FoldedHeader,
    DuplicateLength,
    LengthAndEncoding,
    /// A `Content-Length` that is not a plain number.
    OddLength,
    /// A `Transfer-Encoding` other than `chunked`, or a second one.
    OddEncoding,
    OddChunkSize,
    HeadTooLong,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Before the end of the request line.
    RequestLine,
    Headers,
    /// This many bytes of body are left.
    Body(u64),
    ChunkSize,
    /// This many bytes of chunk data, including its CRLF, are left.
    ChunkData(u64),
    Trailers,
    /// HTTP/2 from here on.
    Http2,
}

/// The parser state of one connection: which part of a request the next inbound byte belongs to.
#[derive(Debug)]
pub struct Framing {
    state: State,
    line: Vec<u8>,
    /// The last byte of the incomplete line so far; `None` at the start of a line.
    last_byte: Option<u8>,
    length: Option<u64>,
    encoded: bool,
    heads: u64,
    /// Bytes of the incomplete head.
    head_size: usize,
    /// Whether the connection's first line has ended. The HTTP/2 preface is valid only as the first line.
    began: bool,
}

impl Default for Framing {
    fn default() -> Self {
        Self::new()
    }
}

impl Framing {
    pub fn new() -> Self {
        Self {
            state: State::RequestLine,
            line: Vec::with_capacity(LINE_KEPT_MAX),
            last_byte: None,
            length: None,
            encoded: false,
            heads: 0,
            head_size: 0,
            began: false,
        }
    }

    /// The number of complete request heads (or HTTP/2 prefaces).
    pub fn heads(&self) -> u64 {
        self.heads
    }

    /// Bytes of a head that is not complete yet.
    pub fn unfinished_head(&self) -> usize {
        self.head_size
    }

    /// Processes the next bytes of the connection. Marks control characters in header lines by setting their high bit.
    /// If hyper saw an unmarked control character, it would close the connection without a response, whereas S3 reports
    /// what is wrong with the header. A marked byte passes hyper, but it is not ASCII, so it is never read as text.
    ///
    /// # Errors
    /// An offset in `bytes`, and the violation. The offset is that of the line feed that ends the offending line. For
    /// `HeadTooLong`, it is where the offending line begins in `bytes`.
    pub fn feed(&mut self, bytes: &mut [u8]) -> Result<(), (usize, Violation)> {
        let mut at = 0;
        while at < bytes.len() {
            let rest = &mut bytes[at..];
            match self.state {
                State::Http2 => return Ok(()),
                State::Body(left) | State::ChunkData(left) => {
                    let taken = left.min(rest.len() as u64);
                    at += taken as usize;
                    self.skip(left - taken);
                }
                State::RequestLine | State::Headers | State::ChunkSize | State::Trailers => {
                    let end = memchr::memchr(b'\n', rest);
                    let length = end.unwrap_or(rest.len());
                    let part = &mut rest[..length];
                    if matches!(self.state, State::RequestLine | State::Headers) {
                        self.head_size += length + usize::from(end.is_some());
                        if self.head_size > HEAD_SIZE_MAX {
                            return Err((at, Violation::HeadTooLong));
                        }
                    }
                    if self.state == State::Headers {
                        part.iter_mut().for_each(|byte| *byte |= u8::from(is_unreadable(*byte)) << 7);
                    }
                    let Some(end) = end else {
                        self.keep(part);
                        return Ok(());
                    };
                    let ended = match self.last_byte {
                        None => self.line_ended(part, part.last().copied()), // nearly all lines arrive in one piece
                        Some(_) => self.kept_line_ended(part),
                    };
                    ended.map_err(|violation| (at + end, violation))?;
                    at += end + 1;
                }
            }
        }
        Ok(())
    }

    fn skip(&mut self, left: u64) {
        self.state = match self.state {
            State::Body(_) if left == 0 => State::RequestLine,
            State::Body(_) => State::Body(left),
            _ if left == 0 => State::ChunkSize,
            _ => State::ChunkData(left),
        };
    }

    /// Keeps a piece of an incomplete line.
    fn keep(&mut self, part: &[u8]) {
        self.last_byte = part.last().copied().or(self.last_byte);
        let room = LINE_KEPT_MAX - self.line.len();
        self.line.extend_from_slice(&part[..part.len().min(room)]);
    }

    fn kept_line_ended(&mut self, last_part: &[u8]) -> Result<(), Violation> {
        self.keep(last_part);
        let (mut line, last_byte) = (std::mem::take(&mut self.line), self.last_byte.take());
        self.line_ended(&line, last_byte)?;
        line.clear();
        self.line = line;
        Ok(())
    }

    /// Processes a line that has ended. `line` excludes the line feed, and may be only the first `LINE_KEPT_MAX` bytes
    /// of a long line.
    fn line_ended(&mut self, line: &[u8], last_byte: Option<u8>) -> Result<(), Violation> {
        if last_byte != Some(b'\r') {
            return Err(Violation::BareLineFeed);
        }
        let line = &line[..line.len().min(LINE_KEPT_MAX)];
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let is_first = !std::mem::replace(&mut self.began, true);
        match self.state {
            State::RequestLine if line.is_empty() => self.head_size = 0, // an extra CRLF between requests is allowed
            State::RequestLine if is_first && line == PREFACE_LINE => self.head_ended(State::Http2),
            State::RequestLine => {
                (self.length, self.encoded) = (None, false);
                self.state = State::Headers;
            }
            State::Headers if line.is_empty() => self.head_ended(match (self.encoded, self.length) {
                (true, _) => State::ChunkSize,
                (false, None | Some(0)) => State::RequestLine,
                (false, Some(length)) => State::Body(length),
            }),
            State::Headers => self.header(line)?,
            State::ChunkSize => {
                self.state = match chunk_size(line).ok_or(Violation::OddChunkSize)? {
                    0 => State::Trailers,
                    size => State::ChunkData(size.saturating_add(2)),
                };
            }
            State::Trailers if line.is_empty() => self.state = State::RequestLine,
            State::Trailers | State::Body(_) | State::ChunkData(_) | State::Http2 => {}
        }
        Ok(())
    }

    fn head_ended(&mut self, next: State) {
        self.heads += 1;
        self.head_size = 0;
        self.state = next;
    }

    fn header(&mut self, line: &[u8]) -> Result<(), Violation> {
        if matches!(line.first(), Some(b' ' | b'\t')) {
            return Err(Violation::FoldedHeader);
        }
        let Some(colon) = line.iter().position(|byte| *byte == b':') else { return Ok(()) };
        let (name, value) = (line[..colon].trim_ascii(), &line[colon + 1..]);
        if name.eq_ignore_ascii_case(b"content-length") {
            let length = plain_length(value).ok_or(Violation::OddLength)?;
            if self.length.replace(length).is_some() {
                return Err(Violation::DuplicateLength);
            }
        } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
            let is_chunked = without_padding(value).eq_ignore_ascii_case(b"chunked");
            if std::mem::replace(&mut self.encoded, true) || !is_chunked {
                return Err(Violation::OddEncoding);
            }
        }
        if self.length.is_some() && self.encoded { Err(Violation::LengthAndEncoding) } else { Ok(()) }
    }
}

/// Removes at most one space from each end of a header value. No other padding is allowed.
fn without_padding(value: &[u8]) -> &[u8] {
    let value = value.strip_prefix(b" ").unwrap_or(value);
    value.strip_suffix(b" ").unwrap_or(value)
}

/// A length in decimal digits only: no sign, no list, no other base, and within `u64`.
fn plain_length(value: &[u8]) -> Option<u64> {
    let digits = without_padding(value);
    let is_plain = (1..=LENGTH_DIGITS_MAX).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    if is_plain { std::str::from_utf8(digits).ok()?.parse().ok() } else { None }
}

/// Whether `byte` is a control character that is invalid in headers. NUL, CR and tab are left to hyper. The function
/// has no branches, so that the compiler can process sixteen bytes at once.
fn is_unreadable(byte: u8) -> bool {
    let is_control = (byte < 0x20) | (byte == 0x7f);
    is_control & (byte != 0) & (byte != b'\t') & (byte != b'\n') & (byte != b'\r')
}

/// Parses the hexadecimal size at the start of a chunk line, before any extension. A truncated line is enough for this:
/// either the extension begins in the kept part, or the size has too many digits.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let end = line.iter().position(|byte| !byte.is_ascii_hexdigit()).unwrap_or(line.len());
    let is_ended = line.get(end).is_none_or(|byte| matches!(byte, b';' | b' ' | b'\t'));
    let digits = std::str::from_utf8(&line[..end]).ok().filter(|digits| is_ended && digits.len() <= 16)?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    const PUT: &str = "PUT /b/k HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nab\ncd";
    const CHUNKED: &str = "PUT /b/k HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\na\nb\r\n0\r\nx-t: 1\r\n\r\n";

    fn feed(text: &str) -> Result<u64, (usize, Violation)> {
        let mut framing = Framing::new();
        framing.feed(&mut text.as_bytes().to_vec()).map(|()| framing.heads())
    }

    #[test]
    fn pipelined_requests_are_framed() {
        assert_eq!(feed(&[GET, PUT, CHUNKED, "\r\n", PUT, GET].concat()), Ok(5));
    }

    #[test]
    fn ambiguous_framing_is_detected_at_its_position() {
        for (head, violation) in [
            ("GET / HTTP/1.1\nHost: a\r\n\r\n", Violation::BareLineFeed),
            ("GET / HTTP/1.1\r\nHost: a\n\r\n", Violation::BareLineFeed),
            ("GET / HTTP/1.1\r\nA: b\r\n c\r\n\r\n", Violation::FoldedHeader),
            ("GET / HTTP/1.1\r\nContent-Length: 5\r\ncontent-length: 5\r\n\r\n", Violation::DuplicateLength),
            ("PUT / HTTP/1.1\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n", Violation::LengthAndEncoding),
            (
                "PUT / HTTP/1.1\r\nTransfer-Encoding : chunked\r\nContent-Length: 5\r\n\r\n",
                Violation::LengthAndEncoding,
            ),
        ] {
            let (before, found) = feed(head).unwrap_err();
            assert_eq!((found, head.as_bytes()[before]), (violation, b'\n'), "{head:?}");
            let behind = [PUT, CHUNKED, head].concat();
            assert_eq!(feed(&behind).unwrap_err().1, violation, "pipelined {head:?}");
        }
    }

    #[test]
    fn control_characters_are_marked_in_headers_only() {
        let head = b"PUT /\x07 HTTP/1.1\r\nA: \x07\tb\x7f\x00\r\nContent-Length: 2\r\n\r\n\x07\x08GET";
        let mut bytes = head.to_vec();
        assert_eq!(Framing::new().feed(&mut bytes), Ok(()));
        let marked = b"PUT /\x07 HTTP/1.1\r\nA: \x87\tb\xff\x00\r\nContent-Length: 2\r\n\r\n\x07\x08GET";
        assert_eq!(bytes, marked);
    }

    #[test]
    fn http2_preface_is_recognized_only_at_the_start_of_a_connection() {
        let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\n\n\n";
        assert_eq!(feed(preface), Ok(1));
        for before in ["\r\n", GET] {
            assert_eq!(violation(&format!("{before}{preface}")), Some(Violation::BareLineFeed));
        }
    }

    fn violation(text: &str) -> Option<Violation> {
        feed(text).err().map(|(_, found)| found)
    }

    #[test]
    fn no_spelling_of_length_or_encoding_disables_the_framing_check() {
        let (padding, zeros) = (" ".repeat(2 * LINE_KEPT_MAX), "0".repeat(200));
        let lengths =
            ["+5", "-1", "0x5", "5,5", "5, 5", "", "5 5", "\t5", "  5", "\u{b}5", "5.0", "18446744073709551616"];
        let padded = [format!("{padding}5"), format!("5{padding}"), format!("{zeros}5")];
        for length in lengths.into_iter().chain(padded.iter().map(String::as_str)) {
            let request = format!("PUT / HTTP/1.1\r\nContent-Length: {length}\r\n\r\nhello");
            assert_eq!(violation(&request), Some(Violation::OddLength), "{length:?}");
        }
        for encoding in ["gzip, chunked", "chunked, identity", "identity", "xchunked", "\u{b}chunked", "", "\tchunked"]
        {
            let request = format!("PUT / HTTP/1.1\r\nTransfer-Encoding: {encoding}\r\n\r\n0\r\n\r\n");
            assert_eq!(violation(&request), Some(Violation::OddEncoding), "{encoding:?}");
        }
        let chunked = "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n";
        assert_eq!(violation(&format!("{chunked}Transfer-Encoding: chunked\r\n\r\n")), Some(Violation::OddEncoding));
        for size in ["zz", "", "+5", "0x5", " 5", "5x", "fffffffffffffffff", &format!("{zeros}5")] {
            let request = format!("{chunked}\r\n{size}\r\nhello\r\n0\r\n\r\n");
            assert_eq!(violation(&request), Some(Violation::OddChunkSize), "{size:?}");
        }
        assert_eq!(feed("PUT / HTTP/1.1\r\nContent-Length:5 \r\n\r\nhello"), Ok(1));
    }

    #[test]
    fn the_size_of_a_request_head_is_tracked_and_limited() {
        let mut framing = Framing::new();
        framing.feed(&mut b"GET / HTTP/1.1\r\nA: ".to_vec()).unwrap();
        assert_eq!(framing.unfinished_head(), 19);
        framing.feed(&mut b"b\r\n\r\n".to_vec()).unwrap();
        assert_eq!((framing.unfinished_head(), framing.heads()), (0, 1));
        let request = |size: usize| format!("GET / HTTP/1.1\r\nA: {}\r\n\r\n", "a".repeat(size));
        assert_eq!(feed(&request(HEAD_SIZE_MAX - 100).repeat(2)), Ok(2));
        assert_eq!(violation(&request(HEAD_SIZE_MAX)), Some(Violation::HeadTooLong));
        let lines = "A: b\r\n".repeat(HEAD_SIZE_MAX / 6);
        assert_eq!(violation(&format!("GET / HTTP/1.1\r\n{lines}")), Some(Violation::HeadTooLong));
    }

    proptest! {
        #[test]
        fn framing_ignores_read_boundaries(cuts in proptest::collection::vec(any::<prop::sample::Index>(), 0..6)) {
            let bad = "GET / HTTP/1.1\r\nContent-Length: 5\r\nA: b\r\nContent-Length: 5\r\n\r\n";
            let mut text = [GET, PUT, CHUNKED, bad].concat().into_bytes();
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(text.len())).collect();
            cuts.push(text.len());
            cuts.sort();
            let (mut framing, mut from, mut found) = (Framing::new(), 0, None);
            for to in cuts {
                if let Err((before, violation)) = framing.feed(&mut text[from..to]) {
                    found = Some((from + before, violation));
                    break;
                }
                from = to;
            }
            let (at, violation) = found.expect("the last request was not refused");
            prop_assert_eq!((violation, framing.heads()), (Violation::DuplicateLength, 3));
            prop_assert_eq!(at, text.len() - 3);
        }

        #[test]
        fn arbitrary_bytes_are_framed_without_a_panic(mut bytes: Vec<u8>) {
            let _ = Framing::new().feed(&mut bytes);
        }
    }
}
