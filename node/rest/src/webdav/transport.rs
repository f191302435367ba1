//! Sends S3 requests to this node's own S3 gateway. Each request is an HTTP/1.1 exchange over an in-memory connection.

use std::convert::Infallible;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meridian_env::Clock;
use meridian_files::Transport;
use meridian_http_listener::{Peer, RequestBody};
use meridian_object::Objects;
use meridian_types::Timestamp;

use crate::console::{S3Body, S3Handler};

/// The bytes that can be in flight in each direction.
const CONNECTION_BYTES: usize = 256 << 10;

pub(super) struct InMemory {
    pub s3: S3Handler,
    /// The client of the WebDAV request, for policies and logs.
    pub peer: Peer,
}

/// The clock of this node. Requests are signed with it, because the S3 gateway verifies signatures against the same
/// clock.
pub(super) struct GatewayClock(pub Objects);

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
        async move { self.exchange(request).await.map_err(|error| format!("inside the node: {error}")) }.boxed()
    }
}

impl InMemory {
    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, hyper::Error> {
        let (near, far) = tokio::io::duplex(CONNECTION_BYTES);
        let (s3, peer) = (S3Handler::clone(&self.s3), self.peer);
        let service = service_fn(move |request: Request<Incoming>| {
            let responding = s3(request.map(RequestBody::unmeasured), peer);
            async move { Ok::<_, Infallible>(responding.await.unwrap_or_else(starting)) }
        });
        tokio::spawn(async move {
            // An error can be ignored here, because the client side of the connection reports it too.
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(far), service).await;
        });
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await?;
        tokio::spawn(connection); // this task ends when `sender` is dropped
        let (mut parts, body) = request.into_parts();
        if let Some(path) = parts.uri.path_and_query().cloned() {
            parts.uri = path.into();
        }
        let (head, body) = sender.send_request(Request::from_parts(parts, Full::new(body))).await?.into_parts();
        Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
    }
}

fn starting() -> Response<S3Body> {
    let mut response = Response::new(S3Body::new(Full::new(Bytes::new()).map_err(|never| match never {})));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}
