//! The responses to writes, and the status codes for errors of object operations.

use axum::http::{StatusCode, Uri, header};
use axum::response::Response;
use meridian_object::{ObjectError, RefusalCode};
use serde::Serialize;
use utoipa::ToSchema;

use crate::blob::refuse;
use crate::failures::with_outage;

/// What a write has stored. A copy or a move reports only `count`, and a new directory has no `eTag`.
#[derive(Default, Serialize, ToSchema)]
pub(super) struct Written {
    /// The number of files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<usize>,
    #[serde(rename = "eTag", skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// In bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
}

pub(super) fn refuse_object(uri: &Uri, error: &ObjectError) -> Response {
    let status = status_of(error);
    let mut response = refuse(uri, status, &error.to_string());
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, 2.into());
    }
    with_outage(response, uri.path(), error.outage())
}

fn status_of(error: &ObjectError) -> StatusCode {
    match error {
        ObjectError::NoSuchBucket(_)
        | ObjectError::NoSuchKey { .. }
        | ObjectError::NoSuchVersion { .. }
        | ObjectError::DeleteMarker { .. } => StatusCode::NOT_FOUND,
        ObjectError::PreconditionFailed(_) => StatusCode::PRECONDITION_FAILED,
        ObjectError::NotModified { .. } => StatusCode::NOT_MODIFIED,
        ObjectError::InvalidRange { .. } => StatusCode::RANGE_NOT_SATISFIABLE,
        ObjectError::EntityTooLarge { .. } | ObjectError::CopySourceTooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        ObjectError::Locked | ObjectError::QuotaExceeded(_) => StatusCode::FORBIDDEN,
        ObjectError::BucketBeingDeleted(_) => StatusCode::CONFLICT,
        ObjectError::Busy(_)
        | ObjectError::Unavailable { .. }
        | ObjectError::NotAcknowledged { .. }
        | ObjectError::HomeElsewhere { .. }
        | ObjectError::BucketFrozen(_)
        | ObjectError::SessionBehind { .. } => StatusCode::SERVICE_UNAVAILABLE,
        ObjectError::Storage(_) => StatusCode::INTERNAL_SERVER_ERROR,
        ObjectError::Refused { code: RefusalCode::Incomplete, .. } => StatusCode::SERVICE_UNAVAILABLE,
        ObjectError::Refused { code: RefusalCode::AccessDenied, .. } => StatusCode::FORBIDDEN,
        ObjectError::Refused { code: RefusalCode::Conflict, .. } => StatusCode::CONFLICT,
        ObjectError::Refused { code: RefusalCode::UnsupportedMediaType, .. } => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        ObjectError::Refused { code: RefusalCode::TooLarge, .. } => StatusCode::PAYLOAD_TOO_LARGE,
        _ => StatusCode::BAD_REQUEST,
    }
}

/// Builds an error that this gateway raises itself. `status_of` maps `code` to the HTTP status.
pub(super) fn refused(code: RefusalCode, message: impl Into<String>) -> ObjectError {
    ObjectError::Refused { code, message: message.into() }
}

pub(super) fn invalid(argument: &'static str, reason: impl Into<String>) -> ObjectError {
    ObjectError::InvalidArgument { argument, reason: reason.into() }
}
