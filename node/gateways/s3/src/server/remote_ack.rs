//! Implements the header `x-meridian-ack: remote` for S3. With it, the response to a write waits for other datacenters
//! (remote-ack-needs-bytes).
//!
//! Invariants: only successful writes wait. If the wait times out, the response is an error. The write remains stored,
//! and the error response contains the ETag and the version id of the write.

use http::header::ETAG;
use http::{HeaderName, Method, Response, StatusCode};
use meridian_object::{ACK_HEADER, AckTurn, Objects, RequestTrace};
use s3s::{Body, S3Result};

use crate::protocol::context::RequestContext;
use crate::protocol::object_errors::object_error;
use crate::server::unauthenticated::is_proven_by_head;

/// Headers that are copied from the successful response to the timeout error.
const KEPT_HEADERS: [HeaderName; 2] = [ETAG, HeaderName::from_static("x-amz-version-id")];

/// Determines whether a write must wait for other datacenters. If so, the result holds one of the limited slots for
/// waiting writes. Reads never wait.
///
/// # Errors
/// `InvalidArgument`, `SlowDown`.
pub(crate) fn requested_ack<B>(objects: Option<&Objects>, request: &http::Request<B>) -> S3Result<AckTurn> {
    match (objects, request.headers().get(ACK_HEADER).map(|value| value.as_bytes())) {
        (Some(objects), value @ Some(_))
            if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method()) =>
        {
            let acks = objects.acks();
            let turn = if is_proven_by_head(request) { acks.ack(value) } else { acks.ack_for_stranger(value) };
            turn.map_err(|failure| object_error(failure, None))
        }
        _ => Ok(AckTurn::default()),
    }
}

/// Waits until other datacenters have the write, and then returns `response`.
///
/// # Errors
/// `RemoteAckTimeout` (503).
pub(crate) async fn acknowledged(
    objects: &Objects,
    trace: &RequestTrace,
    response: Response<Body>,
    context: &RequestContext,
) -> S3Result<Response<Body>> {
    // A successful upload from a browser form may respond with a redirect, so 303 counts as a success too.
    if !response.status().is_success() && response.status() != StatusCode::SEE_OTHER {
        return Ok(response);
    }
    objects.acks().await_ack(trace).await.map_err(|failure| {
        let mut failure = object_error(failure, Some(context));
        let mut headers = failure.headers().cloned().unwrap_or_default();
        for name in KEPT_HEADERS {
            if let Some(value) = response.headers().get(&name) {
                headers.insert(name, value.clone());
            }
        }
        failure.set_headers(headers);
        failure
    })?;
    Ok(response)
}
