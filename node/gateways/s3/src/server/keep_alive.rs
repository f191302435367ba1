//! Responses that begin before their result is known. Copying an object, or completing an upload with thousands of
//! parts, can take longer than clients and proxies wait for a response. So after `keep_alive_interval`, the gateway
//! sends the response head with status 200. It then sends one space per interval, and finally the XML document with the
//! result. If the operation fails after the head was sent, the status remains 200 and the document describes the error.
//! S3 does the same, and the SDKs check for such errors.
//!
//! Invariants: no early head is sent before the request was authorised and its body was read
//! (`RequestContext::set_working`). If the client disconnects, the work is cancelled, as for any other request. The
//! client gets one well-formed document.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_CompleteMultipartUpload.html>

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, future, stream};
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use meridian_http_listener::RequestBody;
use s3s::{Body, StdError};

use crate::bucket::cors::CrossOrigin;
use crate::protocol::context::RequestContext;
use crate::server::respond::{Responder, add_ids, may_send_body};

/// The XML declaration is sent before the spaces, because a document must begin with the declaration.
const DECLARATION: &[u8] = b"<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// A response whose result is not known yet.
type Pending = BoxFuture<'static, Response<Body>>;

impl Responder {
    /// Responds to a request. If the operation runs longer than `keep_alive_interval`, the head is sent early.
    pub(crate) async fn respond_in_time(
        self: &Arc<Self>,
        request: Request<RequestBody>,
        context: Arc<RequestContext>,
    ) -> Response<Body> {
        let cross_origin = CrossOrigin::of(request.method(), request.headers());
        let may_send_body = may_send_body(&request);
        let whole = {
            let (responder, context) = (Arc::clone(self), Arc::clone(&context));
            async move { responder.respond_whole(request, &context).await }.boxed()
        };
        let late = match in_time(whole, &context, self.keep_alive_interval).await {
            Ok(response) => return response,
            Err(late) => late,
        };
        let mut response = Response::new(late_document(late, self.keep_alive_interval));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
        add_ids(response.headers_mut(), &context);
        self.add_cross_origin(cross_origin, &context, response.headers_mut());
        if may_send_body && !context.body.has_ended() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            context.connection.unread_body.set();
        }
        let note = self.note_of(&context, &mut response);
        response.extensions_mut().insert(note);
        response
    }
}

/// Waits for the response, but only until the operation has run for `interval`.
///
/// # Errors
/// Returns the pending response if it is not ready by then.
async fn in_time(
    mut response: Pending,
    context: &RequestContext,
    interval: Duration,
) -> Result<Response<Body>, Pending> {
    let too_long = async {
        context.outcome.working().await;
        tokio::time::sleep(interval).await;
    };
    tokio::select! {
        biased;
        response = &mut response => return Ok(response),
        () = too_long => {}
    }
    Err(response)
}

/// A body that sends a space every `interval`. When the response is ready, the body sends the response's XML document.
fn late_document(response: Pending, interval: Duration) -> Body {
    let declaration = stream::once(future::ready(Ok(Bytes::from_static(DECLARATION))));
    let rest = stream::unfold(Some(response), move |response| async move {
        let mut response = response?;
        match tokio::time::timeout(interval, &mut response).await {
            Ok(response) => Some((document(response).await, None)),
            Err(_) => Some((Ok(Bytes::from_static(b" ")), Some(response))),
        }
    });
    Body::http_body_unsync(StreamBody::new(declaration.chain(rest).map_ok(Frame::data)))
}

/// Returns the XML body of a response without the XML declaration, which was already sent.
async fn document(response: Response<Body>) -> Result<Bytes, StdError> {
    let whole = BodyExt::collect(response.into_body()).await?.to_bytes();
    let start = whole.windows(2).position(|pair| pair == b"?>").map_or(0, |end| end + 2);
    Ok(whole.slice(start..))
}
