//! Reading one blob, or a part of it.
//!
//! Invariants: a response to HEAD has the headers of a response to GET; browsers must not guess a media type
//! (`nosniff`).

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use meridian_blobs::{BlobBody, BlobError, BlobInfo, OpenBlob};
use meridian_http_api::{check_read, http_date, preconditions, range, type_of};
use meridian_object::ObjectError;

use super::BlobState;
use super::address::NamedBlob;
use super::picture::{PictureError, Wanted};
use super::responses::{argument, arguments, refuse, refuse_blob, refuse_unknown};
use super::understood::NOT_IN_READ_OF_BLOB;
use super::write::no_such_path;
use crate::openapi::{ANY, BAD_REQUEST, Content, Description};

/// The maximum number of headers in a response. This capacity is reserved in advance, so that the header map is
/// allocated only once.
const HEADERS_MAX: usize = 12;

pub(super) fn description() -> Description {
    let headers = ["ETag", "Last-Modified", "Accept-Ranges"];
    Description::new("readBlob", "Read a blob")
        .query::<String>("dl", "true: as a download")
        .query::<u32>("width", "Of a picture, in pixels")
        .query::<u32>("height", "Of a picture, in pixels")
        .query::<String>("mode", "How a picture is scaled: fit or fill")
        .response::<Content>(200, ANY, "The blob")
        .headers(200, &headers)
        .response::<Content>(206, ANY, "A range of it")
        .headers(206, &headers)
        .status(304, "Not modified")
        .errors(&[BAD_REQUEST, (412, "If-Match does not hold"), (413, "The picture has too many pixels")])
        .errors(&[(415, "The blob is not a picture"), (416, "The range lies outside of the blob")])
}

pub(crate) async fn read(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, _) = request.into_parts();
    let uri = &parts.uri;
    let Some(blob) = NamedBlob::parse(uri.path()) else { return no_such_path(uri) };
    if let Err(unknown) = check_read(&arguments(uri), NOT_IN_READ_OF_BLOB) {
        return refuse_unknown(uri, &unknown);
    }
    let opened = match state.blobs.open_blob(blob.address).await {
        Ok(opened) => opened,
        Err(error) => return refuse_blob(uri, &error),
    };
    match Wanted::of(uri) {
        Ok(None) => respond(opened, &blob, &parts.method, uri, &parts.headers).await,
        Ok(Some(wanted)) => match scaled(&state, opened, &blob, wanted, &parts.method, uri, &parts.headers).await {
            Ok(response) => response,
            Err(ScaleError::Blob(error)) => refuse_blob(uri, &error),
            Err(ScaleError::Picture(error)) => refuse(uri, status_of(&error), &error.to_string()),
        },
        Err(error) => refuse(uri, status_of(&error), &error.to_string()),
    }
}

#[derive(Debug, thiserror::Error)]
enum ScaleError {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Picture(#[from] PictureError),
}

fn status_of(error: &PictureError) -> StatusCode {
    match error {
        PictureError::Argument(_) => StatusCode::BAD_REQUEST,
        PictureError::TooLarge { .. } | PictureError::TooCostly => StatusCode::PAYLOAD_TOO_LARGE,
        PictureError::Unreadable(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        PictureError::Busy => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Responds with a scaled picture. Range headers are ignored, and the ETag differs from that of the original picture.
async fn scaled(
    state: &BlobState,
    opened: OpenBlob,
    blob: &NamedBlob,
    wanted: Wanted,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Response, ScaleError> {
    let mut info = opened.info.clone();
    info.etag.push_str(&wanted.suffix());
    match preconditions(headers).judge(&info.etag, info.modified_unix_ms) {
        Ok(()) => {}
        Err(ObjectError::NotModified { .. }) => return Ok(described(StatusCode::NOT_MODIFIED, &info, blob, uri)),
        Err(error) => return Ok(refuse(uri, StatusCode::PRECONDITION_FAILED, &error.to_string())),
    }
    let (bytes, media_type) = state.pictures.scale(wanted, whole(opened)).await?;
    let mut response = described(StatusCode::OK, &info, blob, uri);
    let headers = response.headers_mut();
    headers.remove(header::ACCEPT_RANGES);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(header::CONTENT_LENGTH, bytes.len().into());
    if method != Method::HEAD {
        *response.body_mut() = Body::from(bytes);
    }
    Ok(response)
}

/// Reads a whole blob into memory. A blob has at most `BLOB_SIZE_MAX` bytes.
async fn whole(opened: OpenBlob) -> Result<Bytes, ScaleError> {
    let size = opened.info.size;
    match opened.body(0..size).await? {
        BlobBody::Whole(bytes) => Ok(bytes),
        BlobBody::Stream(mut stream) => {
            let mut whole = BytesMut::with_capacity(size as usize);
            while let Some(piece) = stream.next().await {
                whole.extend_from_slice(&piece.map_err(|error| BlobError::Unavailable(error.to_string()))?);
            }
            Ok(whole.freeze())
        }
    }
}

async fn respond(opened: OpenBlob, blob: &NamedBlob, method: &Method, uri: &Uri, headers: &HeaderMap) -> Response {
    let info = opened.info.clone();
    let current = |value: &HeaderValue| value.as_bytes() == format!("\"{}\"", info.etag).as_bytes();
    let requested = range(headers).filter(|_| headers.get(header::IF_RANGE).is_none_or(current));
    let range = match opened.requested(&preconditions(headers), requested) {
        Ok(range) => range,
        Err(ObjectError::NotModified { .. }) => return described(StatusCode::NOT_MODIFIED, &info, blob, uri),
        Err(ObjectError::InvalidRange { size }) => {
            let mut response = refuse(uri, StatusCode::RANGE_NOT_SATISFIABLE, "the range lies outside of the blob");
            let text = format!("bytes */{size}");
            response.headers_mut().insert(header::CONTENT_RANGE, HeaderValue::try_from(text).expect("it is ASCII"));
            return response;
        }
        Err(error) => return refuse(uri, StatusCode::PRECONDITION_FAILED, &error.to_string()),
    };
    // A suffix range of an empty blob selects no bytes. Respond with 200, because `Content-Range` can't express an
    // empty range.
    let requested = requested.filter(|_| !range.is_empty());
    let status = if requested.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let mut response = described(status, &info, blob, uri);
    let length = range.end - range.start;
    response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    if requested.is_some() {
        let text = format!("bytes {}-{}/{}", range.start, range.end - 1, info.size);
        response.headers_mut().insert(header::CONTENT_RANGE, HeaderValue::try_from(text).expect("it is ASCII"));
    }
    if method == Method::HEAD {
        return response;
    }
    match opened.body(range).await {
        Ok(BlobBody::Whole(bytes)) => *response.body_mut() = Body::from(bytes),
        Ok(BlobBody::Stream(stream)) => *response.body_mut() = Body::from_stream(stream),
        Err(error) => return refuse_blob(uri, &error),
    }
    response
}

/// A response with the headers of a blob, and without a body.
fn described(status: StatusCode, info: &BlobInfo, blob: &NamedBlob, uri: &Uri) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.reserve(HEADERS_MAX);
    let mut set = |name, text: String| {
        if let Ok(value) = HeaderValue::try_from(text) {
            headers.insert(name, value);
        }
    };
    set(header::ETAG, ["\"", &info.etag, "\""].concat());
    set(header::LAST_MODIFIED, http_date(info.modified_unix_ms));
    let name = if info.name.is_empty() { blob.name.as_deref().unwrap_or_default() } else { info.name.as_str() };
    let media_type = if info.content_type.is_empty() { type_of(name) } else { info.content_type.as_str() };
    set(header::CONTENT_TYPE, media_type.to_owned());
    let file_name = if info.name.is_empty() { blob.file_name().unwrap_or_default() } else { name };
    let download = argument(uri, "dl").is_some_and(|value| value == "true" || value == "1");
    let kind = if download { "attachment" } else { "inline" };
    if !file_name.is_empty() {
        set(header::CONTENT_DISPOSITION, disposition(kind, file_name));
    } else if download {
        set(header::CONTENT_DISPOSITION, kind.to_owned());
    }
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Builds a `Content-Disposition` value (RFC 6266). A name that is not ASCII is also sent as `filename*`.
fn disposition(kind: &str, name: &str) -> String {
    let plain = |c: char| if c.is_ascii_graphic() || c == ' ' { c } else { '_' };
    let quoted: String = name.chars().map(plain).collect::<String>().replace('\\', "\\\\").replace('"', "\\\"");
    if name.is_ascii() {
        return format!("{kind}; filename=\"{quoted}\"");
    }
    let encoded: String = name
        .bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
            byte => format!("%{byte:02X}"),
        })
        .collect();
    format!("{kind}; filename=\"{quoted}\"; filename*=UTF-8''{encoded}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_are_escaped_in_content_disposition() {
        assert_eq!(disposition("inline", "a b.png"), "inline; filename=\"a b.png\"");
        assert_eq!(disposition("inline", "a\"\r\nx"), "inline; filename=\"a\\\"__x\"");
        assert_eq!(disposition("attachment", "é"), "attachment; filename=\"_\"; filename*=UTF-8''%C3%A9");
    }
}
