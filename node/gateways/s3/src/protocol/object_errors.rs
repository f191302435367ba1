//! Converts failures of the object layer and of request bodies to S3's errors, with code, status and headers.
//!
//! Invariants: 503 always has `Retry-After`; damaged storage is reported as `InternalError`, and the details are
//! written only to the log.

use http::header::{ALLOW, CONTENT_RANGE, ETAG, LAST_MODIFIED, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use meridian_object::{ObjectError, RefusalCode, StreamError, VersionName};
use meridian_types::limits::PART_SIZE_MIN;
use s3s::{S3Error, S3ErrorCode};

use crate::protocol::context::{BodyFault, RequestContext};
use crate::protocol::error_details::{with_details, with_outage};
use crate::protocol::errors::{
    SLOW_DOWN_S, already_owned, error, error_with_status, internal_error, invalid_argument, invalid_request,
    no_such_key, no_such_upload, slow_down, unavailable, with_headers,
};
use crate::protocol::wire_values::http_date;

/// `Retry-After` of a write that other datacenters have not acknowledged. The write is stored, so there is no hurry to
/// repeat it.
const NOT_ACKNOWLEDGED_S: u32 = 5;

/// `Retry-After` of a write to a bucket whose home is another datacenter.
const HOME_ELSEWHERE_S: u32 = 2;

/// `Retry-After` while a bucket is being deleted or its home is being moved, which usually takes a second.
const BUCKET_FENCED_S: u32 = 2;

/// `Retry-After` of a read when this datacenter is behind the client's session: the client has already seen writes that
/// have not arrived here yet.
const SESSION_BEHIND_S: u32 = 2;

/// Converts the failure of an operation to an S3 error. If the request's body could not be read, the cause is taken
/// from `context`.
pub(crate) fn object_error(failure: ObjectError, context: Option<&RequestContext>) -> S3Error {
    let outage = failure.outage();
    with_outage(for_client(failure, context), outage)
}

fn for_client(failure: ObjectError, context: Option<&RequestContext>) -> S3Error {
    use S3ErrorCode as Code;
    match failure {
        // The missing bucket or key may be the source of a copy, which does not appear in the request's path. So the
        // error names the bucket or key explicitly.
        ObjectError::NoSuchBucket(name) => {
            let error = error(Code::NoSuchBucket, "The specified bucket does not exist");
            with_details(error, [("BucketName", name.as_str())])
        }
        ObjectError::BucketBeingDeleted(_) => {
            error(Code::OperationAborted, "The bucket is being deleted, or its home is moving.")
        }
        ObjectError::HomeElsewhere { .. } => unavailable(failure.to_string(), HOME_ELSEWHERE_S),
        ObjectError::BucketFrozen(_) => unavailable(failure.to_string(), BUCKET_FENCED_S),
        ObjectError::SessionBehind { .. } => unavailable(failure.to_string(), SESSION_BEHIND_S),
        ObjectError::BucketAlreadyExists(_) => {
            error(Code::BucketAlreadyExists, "The requested bucket name is not available.")
        }
        ObjectError::BucketAlreadyOwnedByYou(_) => already_owned(),
        ObjectError::BucketNotEmpty(_) => error(Code::BucketNotEmpty, "The bucket you tried to delete is not empty."),
        ObjectError::NoSuchKey { key, .. } => with_details(no_such_key(), [("Key", key.as_str())]),
        ObjectError::NoSuchVersion { key, version } => {
            let error = error(Code::NoSuchVersion, "The specified version does not exist.");
            with_details(error, [("Key", key.as_str()), ("VersionId", &version.to_string())])
        }
        ObjectError::DeleteMarker { version, named, last_modified_unix_ms, .. } => {
            delete_marker(&version, named, last_modified_unix_ms)
        }
        ObjectError::Locked => error(Code::AccessDenied, "Access Denied because object protected by object lock."),
        ObjectError::NoObjectLock => invalid_request("Bucket is missing ObjectLockConfiguration"),
        ObjectError::NoSuchUpload { upload, .. } => no_such_upload(&upload.to_string()),
        ObjectError::UploadElsewhere { datacenter, .. } => {
            let text = format!("The upload lives in datacenter {datacenter}: send its requests to that region.");
            error(Code::NotImplemented, text)
        }
        ObjectError::InvalidPart(number) => {
            let text = "One or more of the specified parts could not be found.  The part may not have been \
                        uploaded, or the specified entity tag may not match the part's entity tag.";
            with_details(error(Code::InvalidPart, text), [("PartNumber", &number.to_string())])
        }
        ObjectError::InvalidPartOrder => {
            let text = "The list of parts was not in ascending order. Parts must be ordered by part number.";
            error(Code::InvalidPartOrder, text)
        }
        ObjectError::EntityTooSmall(number) => {
            let refused = error(Code::EntityTooSmall, "Your proposed upload is smaller than the minimum allowed size");
            let (size_min, number) = (PART_SIZE_MIN.to_string(), number.to_string());
            with_details(refused, [("MinSizeAllowed", &size_min), ("PartNumber", &number)])
        }
        ObjectError::EntityTooLarge { .. } => error(Code::EntityTooLarge, failure.to_string()),
        ObjectError::QuotaExceeded(reason) => error_with_status("QuotaExceeded", StatusCode::FORBIDDEN, reason),
        ObjectError::MetadataTooLarge => {
            error(Code::MetadataTooLarge, "Your metadata headers exceed the maximum allowed metadata size.")
        }
        ObjectError::InvalidArgument { argument, ref reason } => invalid_argument(argument, reason),
        ObjectError::CopySourceTooLarge { size_max, .. } => invalid_request(format!(
            "The specified copy source is larger than the maximum allowable size for a copy source: {size_max}"
        )),
        ObjectError::CopyOntoItself => invalid_request(
            "This copy request is illegal because it is trying to copy an object to itself without changing the \
             object's metadata, storage class, website redirect location or encryption attributes.",
        ),
        ObjectError::BadDigest => {
            error(Code::BadDigest, "The Content-MD5 you specified did not match what we received.")
        }
        ObjectError::ChecksumMismatch { ref algorithm } => {
            error(Code::BadDigest, format!("The {algorithm} you specified did not match the calculated checksum."))
        }
        ObjectError::Refused { code: code @ RefusalCode::GenerationEnded, message } => {
            error_with_status(code.as_str(), StatusCode::CONFLICT, message)
        }
        ObjectError::Refused { code, message } => error(Code::Custom(code.as_str().into()), message).with_known_code(),
        ObjectError::IncompleteBody { .. } | ObjectError::BodyTooLong { .. } => {
            body_fault(context, BodyFault::Incomplete)
        }
        ObjectError::Body(StreamError::Client(reason)) => body_fault(context, BodyFault::Disconnected(reason)),
        ObjectError::Body(StreamError::Storage(reason)) => unavailable(reason, SLOW_DOWN_S),
        ObjectError::InvalidRange { size } => {
            let refused = error(Code::InvalidRange, "The requested range is not satisfiable");
            let refused = with_headers(refused, [(CONTENT_RANGE, header_value(format!("bytes */{size}")))]);
            with_details(refused, [("ActualObjectSize", &size.to_string())])
        }
        ObjectError::InvalidPartNumber { number, parts } => {
            let text = "The requested partnumber is not satisfiable";
            let refused = error_with_status("InvalidPartNumber", StatusCode::RANGE_NOT_SATISFIABLE, text);
            let (number, parts) = (number.to_string(), parts.to_string());
            with_details(refused, [("PartNumberRequested", &number), ("ActualPartCount", &parts)])
        }
        ObjectError::PreconditionFailed(condition) => {
            if let (Some(context), Some(header)) = (context, condition.header()) {
                context.outcome.set_condition(header);
            }
            error(Code::PreconditionFailed, "At least one of the pre-conditions you specified did not hold")
        }
        ObjectError::ConditionConflict(condition) => {
            let text = "The conditional request cannot succeed due to a conflicting operation against this resource.";
            let refused = error_with_status("ConditionalRequestConflict", StatusCode::CONFLICT, text);
            with_details(refused, [("Condition", condition)])
        }
        ObjectError::NotModified { etag, last_modified_unix_ms } => not_modified(&etag, last_modified_unix_ms),
        ObjectError::UserRefused { .. } => invalid_request(failure.to_string()),
        ObjectError::Busy(what) => slow_down(format!("Please reduce your request rate: {what}.")),
        ObjectError::Unavailable { reason, retry_after_s, .. } => unavailable(reason, retry_after_s),
        ObjectError::NotAcknowledged { .. } => with_headers(
            error_with_status("RemoteAckTimeout", StatusCode::SERVICE_UNAVAILABLE, failure.to_string()),
            [(RETRY_AFTER, HeaderValue::from(NOT_ACKNOWLEDGED_S))],
        ),
        ObjectError::Storage(reason) => {
            tracing::error!(reason, "an object operation failed with a storage error");
            internal_error()
        }
    }
}

/// The error for a read of a delete marker: 404 if the request names no version, and 405 if it names the marker's
/// version. S3 does the same.
fn delete_marker(version: &VersionName, named: bool, last_modified_unix_ms: u64) -> S3Error {
    let marker = (HeaderName::from_static("x-amz-delete-marker"), HeaderValue::from_static("true"));
    let version = (HeaderName::from_static("x-amz-version-id"), header_value(version.to_string()));
    if !named {
        return with_headers(no_such_key(), [marker, version]);
    }
    let text = "The specified method is not allowed against this resource.";
    let allow = (ALLOW, HeaderValue::from_static("DELETE"));
    let time = (LAST_MODIFIED, header_value(http_date(last_modified_unix_ms)));
    let refused = with_headers(error(S3ErrorCode::MethodNotAllowed, text), [marker, version, allow, time]);
    with_details(refused, [("ResourceType", "DeleteMarker")])
}

/// A 304 response. It has no body, but it has the headers that a cache needs to update its entry.
fn not_modified(etag: &str, last_modified_unix_ms: u64) -> S3Error {
    let mut headers = HeaderMap::new();
    headers.insert(ETAG, header_value(format!("\"{etag}\"")));
    headers.insert(LAST_MODIFIED, header_value(http_date(last_modified_unix_ms)));
    let mut error = S3Error::new(S3ErrorCode::NotModified);
    error.set_headers(headers);
    error
}

fn header_value(text: String) -> HeaderValue {
    // The fallback is not expected to be used, because all callers pass ASCII text.
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static(""))
}

/// The error for a body that was not read to its end. It uses the fault recorded in the context, or else `seen`.
fn body_fault(context: Option<&RequestContext>, seen: BodyFault) -> S3Error {
    let fault = context.and_then(|context| context.body.fault()).cloned().unwrap_or(seen);
    fault_error(&fault)
}

pub(crate) fn fault_error(fault: &BodyFault) -> S3Error {
    use S3ErrorCode as Code;
    match fault {
        BodyFault::Idle => error(
            Code::RequestTimeout,
            "Your socket connection to the server was not read from or written to within the timeout period.",
        ),
        BodyFault::Incomplete | BodyFault::TooLong | BodyFault::Disconnected(_) => error(
            Code::IncompleteBody,
            "You did not provide the number of bytes specified by the Content-Length HTTP header.",
        ),
        BodyFault::Framing => invalid_request("The aws-chunked body is malformed."),
        BodyFault::Trailer(fault) => {
            error_with_status("MalformedTrailerError", StatusCode::BAD_REQUEST, fault.to_string())
        }
        BodyFault::PayloadHash => error_with_status(
            "XAmzContentSHA256Mismatch",
            StatusCode::BAD_REQUEST,
            "The provided 'x-amz-content-sha256' header does not match what was computed.",
        ),
        BodyFault::ChunkSignature => {
            error(Code::SignatureDoesNotMatch, "The signature of a chunk does not match the signature you provided.")
        }
    }
}

trait KnownCode {
    /// Sets the HTTP status of an error whose code was given as a string. A known S3 code gets its usual status, and an
    /// unknown code gets 400.
    fn with_known_code(self) -> Self;
}

impl KnownCode for S3Error {
    fn with_known_code(mut self) -> Self {
        let known = S3ErrorCode::from_bytes(self.code().as_str().as_bytes());
        match known {
            Some(known) if known.status_code().is_some() => self.set_code(known),
            _ => self.set_status_code(StatusCode::BAD_REQUEST),
        }
        self
    }
}

#[cfg(test)]
mod tests;
