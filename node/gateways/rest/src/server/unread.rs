//! Marks a connection for closing if the response was sent before the request body was read to its end. The listener
//! waits a limited time for the rest of the body, and then closes the connection.
//!
//! Invariants: if the body was read to its end, the response is unchanged.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, Version, header};
use axum::response::Response;
use http_body::{Frame, SizeHint};
use meridian_http_listener::Connection;

/// Runs `respond`, and marks the connection for closing if the request body was not read to its end. A client that sent
/// `Expect: 100-continue` may or may not send its body after an early response, so the connection can't be reused.
pub(crate) async fn end_with_unread_body<F>(request: Request, respond: impl FnOnce(Request) -> F) -> Response
where
    F: Future<Output = Response>,
{
    let expects = request.headers().contains_key(header::EXPECT);
    let may_send = request.version() <= Version::HTTP_11 && (expects || !request.body().is_end_stream());
    let Some(connection) = request.extensions().get::<Connection>().cloned().filter(|_| may_send) else {
        return respond(request).await;
    };
    let ended = Arc::new(AtomicBool::new(false));
    let watched = |body| Body::new(Watched { body, ended: Arc::clone(&ended) });
    let mut response = respond(request.map(watched)).await;
    if !ended.load(Ordering::Acquire) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        connection.unread_body.set();
    }
    response
}

/// A body that records when it has ended.
struct Watched {
    body: Body,
    ended: Arc<AtomicBool>,
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        if matches!(polled, Poll::Ready(None)) || this.body.is_end_stream() {
            this.ended.store(true, Ordering::Release);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
