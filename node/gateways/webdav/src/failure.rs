//! Why a WebDAV request failed, and the responses that report it.
//!
//! Invariant: a `Failure` is returned only if the request has changed nothing. The exception is status 503 for a write
//! whose last step got no response: as in S3, that step may have been committed.

use std::fmt::{Display, Write};

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use meridian_files::FileError;
use meridian_http_api::{NotUnderstood, refuse};

use crate::method::METHODS;
use crate::xml;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub status: StatusCode,
    pub message: String,
    /// The S3 gateway has responded with `SlowDown`, so the request had no effect.
    pub is_slow_down: bool,
}

impl From<NotUnderstood> for Failure {
    fn from(unknown: NotUnderstood) -> Self {
        Self::new(unknown.status(), unknown)
    }
}

impl Failure {
    pub fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: message.to_string(), is_slow_down: false }
    }

    pub fn bad_request(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub fn unauthorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "sign in with an access key and its secret key")
    }

    pub fn forbidden(message: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "there is no such file or folder")
    }

    pub fn not_allowed(message: impl Display) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, message)
    }

    pub fn precondition() -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "a condition of the request does not hold; read the file again")
    }

    pub fn unavailable(reason: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}; retry later"))
    }

    /// Translates an error response of the S3 gateway. Its status is 200 if the error arose after the headers were
    /// sent.
    pub fn of_s3(status: StatusCode, code: &str, message: &str) -> Self {
        let status = match (status.as_u16(), code) {
            (_, "EntityTooLarge") => StatusCode::PAYLOAD_TOO_LARGE,
            (_, code) if code.contains("Quota") => StatusCode::INSUFFICIENT_STORAGE,
            (_, "PreconditionFailed" | "ConditionalRequestConflict") => StatusCode::PRECONDITION_FAILED,
            (200, "AccessDenied") => StatusCode::FORBIDDEN,
            (200, "NoSuchKey") => StatusCode::NOT_FOUND,
            (400..=499 | 507, _) => status,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { is_slow_down: code == "SlowDown", ..Self::new(status, format!("{code}: {message}")) }
    }

    /// Whether an object is missing, or the user may not know whether it exists.
    pub fn is_missing_or_hidden(&self) -> bool {
        matches!(self.status, StatusCode::NOT_FOUND | StatusCode::FORBIDDEN)
    }

    pub fn response(&self) -> Response {
        let mut response = refuse(self.status, &self.message);
        let (name, value) = match self.status {
            StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, "Basic realm=\"meridian\", charset=\"UTF-8\""),
            StatusCode::METHOD_NOT_ALLOWED => (header::ALLOW, METHODS),
            StatusCode::SERVICE_UNAVAILABLE => (header::RETRY_AFTER, "1"),
            // Windows would otherwise remember a missing file for a minute.
            _ => (header::CACHE_CONTROL, "no-store"),
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }

    /// The response to a request that this failure stopped at `href`, after it had changed something (RFC 4918 §9.6.1).
    /// `state` tells the user what was done.
    pub fn partly(&self, href: &str, state: &str) -> Response {
        tracing::warn!(href, state, reason = self.message, "a WebDAV request was carried out in part");
        let mut text = xml::MULTISTATUS_START.to_owned();
        let _ = write!(
            text,
            "<D:response><D:href>{href}</D:href><D:status>HTTP/1.1 {}</D:status>\
             <D:responsedescription>{}</D:responsedescription></D:response>{}",
            self.status,
            xml::escaped(&format!("{state} ({})", self.message)),
            xml::MULTISTATUS_END
        );
        xml::response(StatusCode::MULTI_STATUS, text)
    }
}

impl From<xml::Refused> for Failure {
    fn from(xml::Refused(reason): xml::Refused) -> Self {
        Self::bad_request(format!("the XML document is refused: {reason}"))
    }
}

impl From<FileError> for Failure {
    fn from(error: FileError) -> Self {
        let status = match error {
            FileError::NotFound => StatusCode::NOT_FOUND,
            FileError::Exists | FileError::Changed => StatusCode::PRECONDITION_FAILED,
            FileError::NotEmpty | FileError::IsDirectory | FileError::NotDirectory => StatusCode::CONFLICT,
            FileError::Denied(_) | FileError::BadName => StatusCode::FORBIDDEN,
            FileError::LongName => StatusCode::URI_TOO_LONG,
            FileError::NoSpace(_) | FileError::AttributesTooLarge => StatusCode::INSUFFICIENT_STORAGE,
            FileError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            _ => return Self::unavailable(error),
        };
        Self::new(status, error)
    }
}
