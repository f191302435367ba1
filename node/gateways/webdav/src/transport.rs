//! Sends S3 requests to this node's own S3 gateway. Each request is an HTTP/1.1 exchange over an in-memory connection.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meridian_env::Clock;
use meridian_files::Transport;
use meridian_http_api::{S3Body, S3Handler};
use meridian_http_listener::{Peer, RequestBody};
use meridian_object::Objects;
use meridian_types::Timestamp;
use meridian_workers::contain_panics;
use tokio::io::AsyncWriteExt;

/// The bytes that can be in flight in each direction. A slow client keeps the pipe and the buffers full, and no memory
/// budget counts them, so they are small.
const PIPE_BYTES: usize = 16 << 10;
/// The size of the buffers at both ends. The largest head that a client port accepts must fit.
const BUFFER_BYTES: usize = 32 << 10;
/// The maximum size of a response that is read into memory, in bytes. The largest is a page of a listing.
const WHOLE_BYTES_MAX: usize = 16 << 20;

pub(crate) struct InMemory {
    pub s3: S3Handler,
    /// The client of the WebDAV request, for policies and logs.
    pub peer: Peer,
}

/// The clock of this node. Requests are signed with it, because the S3 gateway verifies signatures against the same
/// clock.
pub(crate) struct GatewayClock(pub Objects);

impl Clock for GatewayClock {
    fn wall(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.now_unix_ms())
    }

    fn monotonic_ms(&self) -> u64 {
        self.0.now_unix_ms()
    }
}

impl Transport for InMemory {
    fn endpoint(&self) -> String {
        "http://127.0.0.1".to_owned()
    }

    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>> {
        async move { whole(self.exchange(request.map(Body::from)).await?).await }.boxed()
    }
}

impl InMemory {
    /// Sends a request. The bodies of the request and of the response are streamed.
    pub async fn exchange(&self, request: Request<Body>) -> Result<Response<Incoming>, String> {
        let (near, mut far) = tokio::io::duplex(PIPE_BYTES);
        let (s3, peer) = (S3Handler::clone(&self.s3), self.peer);
        let service = service_fn(move |request: Request<Incoming>| {
            let responding = s3(request.map(RequestBody::unmeasured), peer);
            async move { Ok::<_, Infallible>(responding.await.unwrap_or_else(starting)) }
        });
        meridian_env::spawn(contain_panics(async move {
            // An error can be ignored here, because the client side of the connection reports it too.
            let _ = hyper::server::conn::http1::Builder::new()
                .max_buf_size(BUFFER_BYTES)
                .serve_connection(TokioIo::new(&mut far), service)
                .await;
            // After an early refusal, the client side may still be writing. It must not fail before it has read the
            // refusal.
            let _ = far.shutdown().await;
            let _ = tokio::io::copy(&mut far, &mut tokio::io::sink()).await;
        }));
        let mut client = hyper::client::conn::http1::Builder::new();
        let connecting = client.max_buf_size(BUFFER_BYTES).handshake(TokioIo::new(near));
        let (mut sender, connection) = connecting.await.map_err(inside)?;
        meridian_env::spawn(contain_panics(connection)); // this task ends when `sender` and the response are dropped
        let (mut parts, body) = request.into_parts();
        if let Some(path) = parts.uri.path_and_query().cloned() {
            parts.uri = path.into();
        }
        sender.send_request(Request::from_parts(parts, body)).await.map_err(inside)
    }
}

/// Reads the body of a response into memory.
pub(crate) async fn whole(response: Response<Incoming>) -> Result<Response<Bytes>, String> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, WHOLE_BYTES_MAX).collect().await.map_err(inside)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

fn inside(error: impl std::fmt::Display) -> String {
    format!("inside the node: {error}")
}

fn starting() -> Response<S3Body> {
    let mut response = Response::new(S3Body::new(Full::new(Bytes::new()).map_err(|never| match never {})));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}
