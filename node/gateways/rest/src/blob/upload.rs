//! The body of a write: raw bytes, or the first file of a multipart form.
//!
//! Invariants: a form is streamed, and at most `FORM_BUFFERED_MAX` of it is buffered; if a form is truncated, the body
//! stream ends with an error.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::{FutureExt, StreamExt, TryStreamExt};
use http_body_util::BodyStream;
use meridian_http_api::{NotUnderstood, check_trailers};
use meridian_object::{ByteStream, StreamError};
use parking_lot::Mutex;
use utoipa::ToSchema;

use super::understood::FILE_IN_FORM;
use crate::openapi::{ANY, Content, Description};

/// Maximum size of a form, not counting its file, in bytes.
const FORM_OVERHEAD_MAX: u64 = 64 << 10;
/// Maximum number of bytes of a form that were received and not passed on as its file. It is several times the size of
/// the pieces in which a body arrives.
const FORM_BUFFERED_MAX: usize = 2 << 20;
const FORM: &str = "multipart/form-data";
/// Media types that clients send by default. They are treated as if no media type was sent.
const NO_TYPES: [&str; 2] = ["application/octet-stream", "application/x-www-form-urlencoded"];

pub(crate) struct Upload {
    pub(crate) name: String,
    pub(crate) content_type: String,
    pub(crate) body: ByteStream,
    pub(crate) length: Option<u64>,
    pub(crate) size_max: Option<u64>,
    pub(crate) content_md5: Option<[u8; 16]>,
    /// Whether the request body is a form. If so, a signed payload hash covers the whole form, not only the file.
    pub(crate) is_form: bool,
    pub(crate) refused_trailer: RefusedTrailer,
}

/// Why the body has ended with an error, if a trailer was the cause. The store reports only that the body broke off.
pub(crate) type RefusedTrailer = Arc<OnceLock<NotUnderstood>>;

/// Why a body is refused, with the status of the response.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{1}")]
pub(crate) struct Refused(pub(crate) StatusCode, pub(crate) String);

fn refused(status: StatusCode, reason: impl Into<String>) -> Refused {
    Refused(status, reason.into())
}

impl From<NotUnderstood> for Refused {
    fn from(unknown: NotUnderstood) -> Self {
        Self(unknown.status(), unknown.to_string())
    }
}

/// A form, of which the first file is stored.
#[derive(ToSchema)]
#[allow(dead_code, reason = "it only describes the form")]
struct Form {
    #[schema(format = Binary)]
    file: String,
}

/// Describes the bodies that `Upload` takes.
pub(crate) fn with_upload(description: Description) -> Description {
    description.body::<Content>(ANY).body::<Form>("multipart/form-data")
}

impl Upload {
    /// Extracts the upload from a request. `url_name` is the file name in the URL; `size_max` is in bytes.
    pub(crate) async fn take(
        parts: &Parts,
        body: Body,
        url_name: Option<&str>,
        size_max: u64,
    ) -> Result<Self, Refused> {
        let headers = &parts.headers;
        let length = length(headers)?;
        let content_md5 = content_md5(headers)?;
        let content_type = text(headers, header::CONTENT_TYPE)?.unwrap_or_default();
        let refused_trailer = RefusedTrailer::default();
        let stream = data_of(body, Arc::clone(&refused_trailer));
        let essence = essence(content_type);
        // A raw file keeps its encoding, but nothing decodes a form or the frames of S3's streams.
        let is_undecoded = |encoding: &str| {
            let encoding = encoding.to_ascii_lowercase();
            encoding.contains("aws-chunked") || (essence == FORM && encoding != "identity")
        };
        if text(headers, header::CONTENT_ENCODING)?.is_some_and(is_undecoded) {
            return Err(NotUnderstood::Header(header::CONTENT_ENCODING).into());
        }
        if essence == FORM {
            if length.is_some_and(|length| length > size_max + FORM_OVERHEAD_MAX) {
                return Err(too_large(size_max));
            }
            let boundary = multer::parse_boundary(content_type)
                .map_err(|error| refused(StatusCode::BAD_REQUEST, format!("the form has no boundary: {error}")))?;
            let upload = Self::of_form(stream, boundary, url_name, length, content_md5).await?;
            return Ok(Self { refused_trailer, ..upload });
        }
        if essence.starts_with("multipart/") {
            let reason = format!("{essence} is not supported: send multipart/form-data, or the bytes themselves");
            return Err(refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason));
        }
        if length.is_some_and(|length| length > size_max) {
            return Err(too_large(size_max));
        }
        Ok(Self {
            name: url_name.unwrap_or_default().to_owned(),
            content_type: known_type(content_type),
            body: stream,
            length,
            size_max: None,
            content_md5,
            is_form: false,
            refused_trailer,
        })
    }

    async fn of_form(
        stream: ByteStream,
        boundary: String,
        url_name: Option<&str>,
        length: Option<u64>,
        content_md5: Option<[u8; 16]>,
    ) -> Result<Self, Refused> {
        // The parser buffers without a limit while it looks for a boundary or for the end of a field's headers. It also
        // reads as long as bytes are ready, so the stream pauses before each piece.
        let buffered = Arc::new(AtomicUsize::new(0));
        let received = Arc::clone(&buffered);
        // It pauses before its end too. The parser refuses a form whose first boundary arrives together with the end.
        let pieces = stream.chain(futures::stream::iter([Ok(axum::body::Bytes::new())]));
        let paused = pieces.then(|piece| tokio::task::yield_now().map(move |()| piece));
        let limited = paused.map(move |piece| {
            let piece = piece?;
            if received.fetch_add(piece.len(), Ordering::Relaxed) + piece.len() > FORM_BUFFERED_MAX {
                return Err(StreamError::Client("the form has too many bytes outside its file".to_owned()));
            }
            Ok(piece)
        });
        let shared = Arc::new(Mutex::new(limited.fuse().boxed()));
        let reader = || {
            let shared = Arc::clone(&shared);
            futures::stream::poll_fn(move |context| shared.lock().poll_next_unpin(context))
        };
        let mut form = multer::Multipart::new(reader(), boundary);
        let broken =
            |error: multer::Error| refused(StatusCode::BAD_REQUEST, format!("the form can't be read: {error}"));
        let field = loop {
            let Some(field) = form.next_field().await.map_err(broken)? else {
                return Err(refused(StatusCode::BAD_REQUEST, "the form has no file"));
            };
            if field.file_name().is_some() {
                break field;
            }
        };
        let content_md5 = check_part(field.headers(), content_md5)?;
        let name = field.file_name().filter(|name| !name.is_empty()).or(url_name).unwrap_or_default().to_owned();
        let content_type = known_type(field.content_type().map_or("", |media_type| media_type.as_ref()));
        // If the form's boundary is missing after the file, the stream ends with an error.
        let body = field.map_err(|error| StreamError::Client(error.to_string())).inspect_ok(move |piece| {
            buffered.fetch_sub(piece.len(), Ordering::Relaxed);
        });
        // The parser stops at the end of the file. Trailers may follow a body that has no length, so that is read on.
        let rest = futures::stream::iter(length.is_none().then(reader)).flatten();
        let body = body.chain(rest.try_filter(|_| std::future::ready(false)));
        Ok(Self {
            name,
            content_type,
            body: body.boxed(),
            length: None,
            size_max: length,
            content_md5,
            is_form: true,
            refused_trailer: RefusedTrailer::default(),
        })
    }
}

pub(crate) fn is_form(headers: &HeaderMap) -> bool {
    text(headers, header::CONTENT_TYPE).ok().flatten().is_some_and(|content_type| essence(content_type) == FORM)
}

/// A media type without its parameters.
fn essence(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// The bytes of a body. The stream ends with an error at a trailer that would be ignored.
fn data_of(body: Body, refused_trailer: RefusedTrailer) -> ByteStream {
    let frames = BodyStream::new(body).map_err(|error| StreamError::Client(error.to_string()));
    let pieces = frames.try_filter_map(move |frame| {
        let checked = frame.trailers_ref().map_or(Ok(()), check_trailers);
        let checked =
            checked.map_err(|unknown| StreamError::Client(refused_trailer.get_or_init(|| unknown).to_string()));
        std::future::ready(checked.map(|()| frame.into_data().ok()))
    });
    pieces.boxed()
}

/// Checks the headers of a form's file. Returns the digest of the file, from these headers or from the request's.
fn check_part(headers: &HeaderMap, of_request: Option<[u8; 16]>) -> Result<Option<[u8; 16]>, Refused> {
    // The parser has read this one, and a file name need not be ASCII.
    let mut headers = headers.clone();
    headers.remove(header::CONTENT_DISPOSITION);
    FILE_IN_FORM.check(&[], &headers)?;
    match (content_md5(&headers)?, of_request) {
        (Some(own), Some(other)) if own != other => {
            Err(refused(StatusCode::BAD_REQUEST, "the request and its file have different Content-MD5: send one"))
        }
        (own, other) => Ok(own.or(other)),
    }
}

fn too_large(size_max: u64) -> Refused {
    let reason = format!("the body exceeds {size_max} bytes; use an S3 multipart upload");
    refused(StatusCode::PAYLOAD_TOO_LARGE, reason)
}

fn known_type(content_type: &str) -> String {
    if NO_TYPES.contains(&content_type) { String::new() } else { content_type.to_owned() }
}

fn text(headers: &HeaderMap, name: header::HeaderName) -> Result<Option<&str>, Refused> {
    let value = headers.get(&name).map(|value| value.to_str()).transpose();
    value.map_err(|_| refused(StatusCode::BAD_REQUEST, format!("the header {name} is not valid text")))
}

fn length(headers: &HeaderMap) -> Result<Option<u64>, Refused> {
    let length = text(headers, header::CONTENT_LENGTH)?.map(str::parse).transpose();
    length.map_err(|_| refused(StatusCode::BAD_REQUEST, "Content-Length is not a number"))
}

fn content_md5(headers: &HeaderMap) -> Result<Option<[u8; 16]>, Refused> {
    let Some(value) = headers.get("content-md5") else { return Ok(None) };
    let digest = STANDARD.decode(value.as_bytes()).ok().and_then(|digest| digest.try_into().ok());
    let reason = "Content-MD5 must be 16 bytes in base64";
    digest.map(Some).ok_or_else(|| refused(StatusCode::BAD_REQUEST, reason))
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use futures::stream;

    use super::*;

    const PIECE: usize = 256 << 10;
    const PIECES: usize = 4 * FORM_BUFFERED_MAX / PIECE;
    const FILE: &str = "--b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"f\"\r\n\r\n";

    /// Reads a form that has many bytes between `start` and `end`. All of them are ready at once.
    async fn take(start: &str, end: &str) -> Result<Upload, Refused> {
        let filling = std::iter::repeat_n(Bytes::from(vec![b'x'; PIECE]), PIECES);
        let pieces = [Bytes::from(start.to_owned())].into_iter().chain(filling).chain([Bytes::from(end.to_owned())]);
        Upload::of_form(stream::iter(pieces.map(Ok)).boxed(), "b".to_owned(), None, None, None).await
    }

    #[tokio::test]
    async fn a_form_may_arrive_in_one_piece() {
        let pieces = stream::iter([Ok(Bytes::from(format!("{FILE}x\r\n--b--\r\n")))]).boxed();
        let upload = Upload::of_form(pieces, "b".to_owned(), None, None, None).await.unwrap();
        let file: Vec<Bytes> = upload.body.try_collect().await.unwrap();
        assert_eq!(file.concat(), b"x");
    }

    #[tokio::test]
    async fn only_the_file_of_a_form_may_be_large() {
        let file: Vec<Bytes> = take(FILE, "\r\n--b--\r\n").await.unwrap().body.try_collect().await.unwrap();
        assert_eq!(file.iter().map(Bytes::len).sum::<usize>(), PIECES * PIECE);
        let file = format!("\r\n{FILE}x\r\n--b--\r\n");
        assert!(take("", &file).await.is_err(), "a preamble");
        assert!(take("--b\r\nLong: ", &format!("\r\n\r\n{file}")).await.is_err(), "a header");
    }
}
