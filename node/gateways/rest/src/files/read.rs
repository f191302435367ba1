//! Reading a file.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use meridian_http_api::{allows_range, http_date, preconditions, range, type_of};
use meridian_object::{EtagMatch, GetRequest, ObjectError, ObjectInfo, Objects};

use super::path::FileName;
use crate::blob::refuse;

/// Prefix of the header names of user metadata, as in S3.
const METADATA_PREFIX: &str = "x-amz-meta-";

pub(super) async fn read(objects: &Objects, file: FileName, parts: &Parts) -> Result<Response, ObjectError> {
    let name = file.name().to_owned();
    let mut request = GetRequest {
        bucket: file.bucket,
        key: file.key,
        version: None,
        range: range(&parts.headers),
        part_number: None,
        preconditions: preconditions(&parts.headers),
    };
    let fetch = |request: GetRequest| async move {
        if parts.method == Method::HEAD {
            objects.head(request).await.map(|head| (head.info, head.range, Body::empty()))
        } else {
            objects.get(request).await.map(|get| (get.info, get.range, Body::from_stream(get.body)))
        }
    };
    let mut found = None;
    if request.range.is_some() && parts.headers.contains_key(header::IF_RANGE) {
        if let Ok(head) = objects.head(GetRequest { range: None, ..request.clone() }).await
            && allows_range(&parts.headers, &head.info.etag, head.info.last_modified_unix_ms)
        {
            // The file may be replaced at this moment, so the read names the version.
            let mut pinned = request.clone();
            pinned.preconditions.if_match = Some(EtagMatch::OneOf(vec![head.info.etag]));
            found = Some(fetch(pinned).await).filter(|found| !matches!(found, Err(ObjectError::PreconditionFailed(_))));
        }
        request.range = request.range.filter(|_| found.is_some());
    }
    let requested = request.range;
    let found = match found {
        Some(found) => found,
        None => fetch(request).await,
    };
    let (info, range, body) = match found {
        Ok(found) => found,
        Err(ObjectError::InvalidRange { size }) => {
            let mut response =
                refuse(&parts.uri, StatusCode::RANGE_NOT_SATISFIABLE, "the range lies outside of the file");
            set(&mut response, header::CONTENT_RANGE, format!("bytes */{size}"));
            return Ok(response);
        }
        Err(ObjectError::NotModified { etag, last_modified_unix_ms }) => {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            set(&mut response, header::ETAG, format!("\"{etag}\""));
            set(&mut response, header::LAST_MODIFIED, http_date(last_modified_unix_ms));
            return Ok(response);
        }
        Err(error) => return Err(error),
    };
    let mut response = Response::new(body);
    describe(&mut response, &info, &name);
    set(&mut response, header::CONTENT_LENGTH, (range.end - range.start).to_string());
    if requested.is_some() && !range.is_empty() {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        let text = format!("bytes {}-{}/{}", range.start, range.end - 1, info.size);
        set(&mut response, header::CONTENT_RANGE, text);
    }
    Ok(response)
}

fn describe(response: &mut Response, info: &ObjectInfo, name: &str) {
    let attributes = &info.attributes;
    let media_type = attributes.content_type.as_deref().unwrap_or_else(|| type_of(name));
    set(response, header::CONTENT_TYPE, media_type.to_owned());
    set(response, header::ETAG, format!("\"{}\"", info.etag));
    set(response, header::LAST_MODIFIED, http_date(info.last_modified_unix_ms));
    set(response, header::ACCEPT_RANGES, "bytes".to_owned());
    set(response, header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned());
    for (name, value) in [
        (header::CACHE_CONTROL, &attributes.cache_control),
        (header::CONTENT_DISPOSITION, &attributes.content_disposition),
        (header::CONTENT_ENCODING, &attributes.content_encoding),
        (header::CONTENT_LANGUAGE, &attributes.content_language),
        (header::EXPIRES, &attributes.expires),
    ] {
        if let Some(value) = value {
            set(response, name, value.clone());
        }
    }
    for (name, value) in &attributes.user_metadata {
        if let Ok(name) = HeaderName::try_from(format!("{METADATA_PREFIX}{name}")) {
            set(response, name, value.clone());
        }
    }
}

/// Sets a header, unless the value is not valid in a header. Objects written through other gateways can have such
/// values.
fn set(response: &mut Response, name: HeaderName, text: String) {
    if let Ok(value) = HeaderValue::try_from(text) {
        response.headers_mut().insert(name, value);
    }
}
