//! Constructors for errors of S3, with their codes, statuses, messages and headers.
//!
//! Invariants: a message says what the client can do next, and reveals nothing about other people's buckets.

use http::header::RETRY_AFTER;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use meridian_types::NameError;
use meridian_types::limits::OBJECT_KEY_LENGTH_MAX;
use s3s::{S3Error, S3ErrorCode};

use crate::protocol::error_details::with_details;

/// `Retry-After` of `SlowDown` responses, in seconds.
pub(crate) const SLOW_DOWN_S: u32 = 1;

/// An S3 error with a message.
pub(crate) fn error(code: S3ErrorCode, message: impl Into<String>) -> S3Error {
    S3Error::with_message(code, message.into())
}

/// An error with an explicit HTTP status. Use this function if the `s3s` crate does not know the code, or would send
/// another status for it.
pub(crate) fn error_with_status(code: &'static str, status: StatusCode, message: impl Into<String>) -> S3Error {
    let mut error = error(S3ErrorCode::Custom(code.into()), message);
    error.set_status_code(status);
    error
}

/// `InvalidArgument` for the header or parameter `name`. A `reason` that begins with a capital letter is used as the
/// whole message; any other `reason` is prefixed with `name`.
pub(crate) fn invalid_argument(name: &str, reason: &str) -> S3Error {
    let is_sentence = reason.starts_with(|first: char| first.is_ascii_uppercase());
    let message = if is_sentence { reason.to_owned() } else { format!("{name}: {reason}") };
    with_details(error(S3ErrorCode::InvalidArgument, message), [("ArgumentName", name)])
}

/// Like `invalid_argument`, with the value of the argument.
pub(crate) fn invalid_value(name: &str, value: &str, reason: &str) -> S3Error {
    with_details(invalid_argument(name, reason), [("ArgumentValue", value)])
}

pub(crate) fn invalid_request(message: impl Into<String>) -> S3Error {
    error(S3ErrorCode::InvalidRequest, message)
}

/// The error for a signature scheme that this gateway does not accept.
pub(crate) fn mechanism_not_offered() -> S3Error {
    invalid_request("The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256.")
}

pub(crate) fn internal_error() -> S3Error {
    error(S3ErrorCode::InternalError, "We encountered an internal error. Please try again.")
}

pub(crate) fn malformed_xml() -> S3Error {
    let text = "The XML you provided was not well-formed or did not validate against our published schema";
    error(S3ErrorCode::MalformedXML, text)
}

/// The error for an S3 feature that this gateway does not implement. `what` is the feature's name in S3.
pub(crate) fn not_implemented(what: &str) -> S3Error {
    error(S3ErrorCode::NotImplemented, format!("{what} is not implemented here"))
}

/// The error for a header or header value that this operation does not support.
pub(crate) fn header_not_implemented(name: &str) -> S3Error {
    let text = "A header you provided implies functionality that is not implemented";
    with_details(error(S3ErrorCode::NotImplemented, text), [("Header", name)])
}

pub(crate) fn method_not_allowed() -> S3Error {
    error(S3ErrorCode::MethodNotAllowed, "The specified method is not allowed against this resource.")
}

pub(crate) fn access_denied() -> S3Error {
    error(S3ErrorCode::AccessDenied, "Access Denied")
}

pub(crate) fn slow_down(message: impl Into<String>) -> S3Error {
    with_headers(error(S3ErrorCode::SlowDown, message), [(RETRY_AFTER, HeaderValue::from(SLOW_DOWN_S))])
}

/// The error for an access key that has reached its limit of simultaneous requests.
pub(crate) fn key_is_busy() -> S3Error {
    slow_down("Please reduce your request rate: too many requests of this access key are running.")
}

pub(crate) fn unavailable(message: String, retry_after_s: u32) -> S3Error {
    with_headers(error(S3ErrorCode::ServiceUnavailable, message), [(RETRY_AFTER, HeaderValue::from(retry_after_s))])
}

pub(crate) fn with_headers<const N: usize>(mut error: S3Error, headers: [(HeaderName, HeaderValue); N]) -> S3Error {
    error.set_headers(HeaderMap::from_iter(headers));
    error
}

/// The error for an invalid bucket name or object key.
pub(crate) fn name_error(name: &NameError) -> S3Error {
    match name {
        NameError::Bucket(_) => error(S3ErrorCode::InvalidBucketName, "The specified bucket is not valid."),
        NameError::KeyTooLong(length) => {
            let error = error(S3ErrorCode::KeyTooLongError, "Your key is too long");
            let size_max = OBJECT_KEY_LENGTH_MAX.to_string();
            with_details(error, [("Size", &length.to_string()), ("MaxSizeAllowed", &size_max)])
        }
        NameError::KeyEmpty | NameError::KeyWithNul | NameError::Label { .. } => {
            error(S3ErrorCode::InvalidURI, name.to_string())
        }
    }
}

/// The error for creating a bucket that the sender already owns. The status is 409, as in all S3 regions except
/// us-east-1.
pub(crate) fn already_owned() -> S3Error {
    error(S3ErrorCode::BucketAlreadyOwnedByYou, "Your previous request to create the named bucket succeeded.")
}

pub(crate) fn no_such_key() -> S3Error {
    error(S3ErrorCode::NoSuchKey, "The specified key does not exist.")
}

pub(crate) fn no_such_upload(id: &str) -> S3Error {
    let refused = error(
        S3ErrorCode::NoSuchUpload,
        "The specified multipart upload does not exist. The upload ID may be invalid, or the upload may have been \
         aborted or completed.",
    );
    with_details(refused, [("UploadId", id)])
}
