//! The fast path for an ordinary GET. This path bypasses the s3s library. If an object has attributes that are not
//! handled here, the request falls back to s3s before any bytes of the object are read.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_LENGTH,
    CONTENT_TYPE, ETAG, LAST_MODIFIED,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use meridian_object::CONTENT_TYPE_DEFAULT;
use meridian_object::{Attributes, BucketRow, ByteStream, DocumentKind, ObjectInfo};
use s3s::{Body, S3Result, dto};

use crate::auth::guard::Authorized;
use crate::object::ObjectGateway;
use crate::object::get::requested_checksums;
use crate::object::plain::is_plain;
use crate::protocol::checksums::{add_headers, type_name};
use crate::protocol::context::RequestContext;
use crate::protocol::object_errors::object_error;
use crate::protocol::version_ids::{plain_read, version_text};

const CHECKSUM_MODE: HeaderName = HeaderName::from_static("x-amz-checksum-mode");
const CHECKSUM_TYPE: HeaderName = HeaderName::from_static("x-amz-checksum-type");
const VERSION_ID: HeaderName = HeaderName::from_static("x-amz-version-id");
/// The expected number of response headers, not counting user metadata.
const RESPONSE_HEADER_COUNT: usize = 16;

impl ObjectGateway {
    /// The response to an authorised GET. Returns `None` if the request must be handled by s3s instead.
    pub async fn get_plain(
        &self,
        _: &Authorized,
        parts: &Parts,
        context: &Arc<RequestContext>,
    ) -> Option<S3Result<Response<Body>>> {
        if !is_plain(parts, "x-id=GetObject", |name| name == CHECKSUM_MODE.as_str()) {
            return None;
        }
        let row = context.granted.bucket().filter(|row| is_plain_bucket(row))?;
        let request = plain_read(row.name.clone(), context.target.key(), None).ok()?;
        let describe = |info: &ObjectInfo| headers_of(info, parts.headers.get(CHECKSUM_MODE));
        let (outcome, headers) = match self.objects.get_described(row, request, None, describe).await {
            Ok(found) => found?,
            // Return the error instead of falling back to s3s, which would repeat the read and wait for the object's
            // bytes a second time.
            Err(failure) => return Some(Err(object_error(failure, Some(context)))),
        };
        let mut response = Response::new(body_of(outcome.body, outcome.info.size));
        *response.headers_mut() = headers;
        Some(Ok(response))
    }
}

/// Whether the bucket is free of settings that add headers to a GET response: object lock, lifecycle rules, replication
/// and default encryption.
fn is_plain_bucket(row: &BucketRow) -> bool {
    let settings = &row.settings;
    let shown = [DocumentKind::Lifecycle, DocumentKind::Replication, DocumentKind::Encryption];
    settings.object_lock.is_none() && !shown.into_iter().any(|kind| settings.documents.contains_key(&kind))
}

/// All response headers for an object; `None` if the object has attributes that are not handled here.
fn headers_of(info: &ObjectInfo, checksum_mode: Option<&HeaderValue>) -> Option<HeaderMap> {
    let Attributes {
        content_type,
        cache_control,
        content_disposition,
        content_encoding,
        content_language,
        expires: None,
        user_metadata,
        tags,
        website_redirect: None,
        storage_class: None,
        owner: _,
        acl: _,
        retention: None,
        legal_hold: None,
        encryption: None,
    } = &info.attributes
    else {
        return None;
    };
    if !tags.is_empty() {
        return None;
    }
    let mut headers = HeaderMap::with_capacity(RESPONSE_HEADER_COUNT + user_metadata.len());
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(CONTENT_LENGTH, HeaderValue::from(info.size));
    headers.insert(ETAG, HeaderValue::try_from(["\"", &info.etag, "\""].concat()).ok()?);
    let last_modified = UNIX_EPOCH + Duration::from_millis(info.last_modified_unix_ms);
    headers.insert(LAST_MODIFIED, HeaderValue::try_from(httpdate::fmt_http_date(last_modified)).ok()?);
    let content_type = match content_type {
        Some(content_type) => visible(content_type)?,
        None => HeaderValue::from_static(CONTENT_TYPE_DEFAULT),
    };
    headers.insert(CONTENT_TYPE, content_type);
    for (name, value) in [
        (CACHE_CONTROL, cache_control),
        (CONTENT_DISPOSITION, content_disposition),
        (CONTENT_ENCODING, content_encoding),
        (CONTENT_LANGUAGE, content_language),
    ] {
        if let Some(value) = value {
            headers.insert(name, visible(value)?);
        }
    }
    for (name, value) in user_metadata {
        headers.insert(HeaderName::try_from(format!("x-amz-meta-{name}")).ok()?, visible(value)?);
    }
    if let Some(version) = version_text(info.shown_version.as_ref()) {
        headers.insert(VERSION_ID, HeaderValue::try_from(version).ok()?);
    }
    if let Some(mode) = checksum_mode {
        let mode = dto::ChecksumMode::from(mode.to_str().ok()?.to_owned());
        let shown = requested_checksums(info, &(0..info.size), None, Some(&mode));
        if let Some(name) = type_name(&info.checksums).filter(|_| !shown.is_empty()) {
            headers.insert(CHECKSUM_TYPE, HeaderValue::from_static(name));
        }
        add_headers(&mut headers, shown);
    }
    Some(headers)
}

/// A header value, if the text is printable ASCII without surrounding spaces. Such a text needs no encoding.
fn visible(text: &str) -> Option<HeaderValue> {
    let is_visible = text.bytes().all(|byte| matches!(byte, b' '..=b'~')) && text.trim() == text;
    if is_visible { HeaderValue::from_str(text).ok() } else { None }
}

/// Builds the response body. If the whole object is already in memory as one piece, it is sent without a stream.
fn body_of(mut bytes: ByteStream, size: u64) -> Body {
    let first = bytes.next().now_or_never();
    match first {
        Some(Some(Ok(whole))) if whole.len() as u64 == size => Body::http_body_unsync(Full::new(whole)),
        Some(None) if size == 0 => Body::http_body_unsync(Full::new(Bytes::new())),
        Some(Some(first)) => streamed(stream::once(async { first }).chain(bytes).boxed()),
        Some(None) => streamed(stream::empty().boxed()),
        None => streamed(bytes),
    }
}

fn streamed(bytes: ByteStream) -> Body {
    Body::http_body_unsync(StreamBody::new(bytes.map_ok(Frame::data)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_printable_ascii_is_used_as_a_header_value_without_encoding() {
        assert!(visible("a b~").is_some());
        for text in [" a", "a ", "é", "a\nb", "\u{7f}"] {
            assert!(visible(text).is_none(), "{text:?}");
        }
    }

    #[tokio::test]
    async fn a_body_contains_all_bytes_for_any_number_of_pieces() {
        use http_body_util::BodyExt;
        for pieces in [vec![], vec!["abc"], vec!["a", "", "bc"]] {
            let size = pieces.concat().len() as u64;
            let bytes = stream::iter(pieces.clone().into_iter().map(|piece| Ok(Bytes::from_static(piece.as_bytes()))));
            let body = body_of(bytes.boxed(), size);
            assert!(body.bytes().is_none(), "an object's body was treated as a document");
            assert_eq!(BodyExt::collect(body).await.unwrap().to_bytes(), pieces.concat().as_bytes());
        }
    }
}
