//! Responses of the blob API: JSON, indented on request, and errors with their status.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use meridian_admin_api::ErrorBody;
use meridian_blobs::BlobError;
use meridian_http_api::NotUnderstood;
use serde::Serialize;

use crate::failures::with_outage;
use crate::openapi::Description;

/// `Retry-After` of responses with status 503, in seconds.
const RETRY_AFTER_S: u16 = 2;

/// The value of a query parameter; the last one if there are several.
pub(crate) fn argument(uri: &Uri, name: &str) -> Option<String> {
    let pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.filter(|(found, _)| found == name).last().map(|(_, value)| value.into_owned())
}

/// The names and values of all query parameters.
pub(crate) fn arguments(uri: &Uri) -> Vec<(String, String)> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect()
}

/// Describes the parameter that `json_response` reads.
pub(crate) fn indentable(description: Description) -> Description {
    description.query::<String>("pretty", "y: indented JSON")
}

pub(crate) fn json_response(uri: &Uri, status: StatusCode, value: &impl Serialize) -> Response {
    let pretty = argument(uri, "pretty").is_some_and(|value| value == "y");
    let encoded = if pretty { serde_json::to_vec_pretty(value) } else { serde_json::to_vec(value) };
    let mut response = match encoded {
        Ok(bytes) => Response::new(Body::from(bytes)),
        Err(error) => {
            tracing::error!(%error, "can't encode a response");
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            return response;
        }
    };
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn refuse(uri: &Uri, status: StatusCode, message: &str) -> Response {
    json_response(uri, status, &ErrorBody { error: message.to_owned() })
}

pub(crate) fn refuse_unknown(uri: &Uri, unknown: &NotUnderstood) -> Response {
    refuse(uri, unknown.status(), &unknown.to_string())
}

pub(super) fn refuse_blob(uri: &Uri, error: &BlobError) -> Response {
    let status = match error {
        BlobError::NotFound | BlobError::NotAssigned => StatusCode::NOT_FOUND,
        BlobError::OtherDatacenter { .. } | BlobError::Exists => StatusCode::CONFLICT,
        BlobError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        BlobError::Incomplete { .. }
        | BlobError::Body(_)
        | BlobError::BadDigest
        | BlobError::InvalidArgument { .. } => StatusCode::BAD_REQUEST,
        BlobError::Impossible(_) => StatusCode::NOT_ACCEPTABLE,
        BlobError::Busy(_) | BlobError::Unavailable(_) | BlobError::Elsewhere(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    let mut response = refuse(uri, status, &error.to_string());
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_S.into());
    }
    match error {
        // The path is left out, because the id of a blob grants access to it.
        BlobError::Unavailable(cause) => with_outage(response, "a request for a blob", Some(cause.clone())),
        _ => response,
    }
}
