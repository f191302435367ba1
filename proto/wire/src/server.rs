//! The server side of gRPC: one builder for the whole node, and the services with their message limits.
//!
//! This module binds no socket and spawns no task; the node does both. Invariant: a request that exceeds the message
//! size limit gets the status RESOURCE_EXHAUSTED. tonic reports this case as OUT_OF_RANGE, and a layer replaces that
//! status. The replacement is safe because none of our services returns OUT_OF_RANGE.

use std::pin::Pin;

use http::{HeaderValue, Request, Response};
use meridian_env::net::TcpListener;
use tonic::body::Body;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::Server;
use tonic::{Code, Status};
use tower::layer::util::{Identity as NoLayer, Stack};
use tower::util::{MapRequestLayer, MapResponseLayer};

use crate::caller::{Introduces, Members, MembersOnly};
use crate::channel::LinkTimings;
use crate::comparison::comparison_server::{Comparison, ComparisonServer};
use crate::limits::{
    CONNECTION_WINDOW_BYTES, HEADER_LIST_SIZE_MAX, RAFT_MESSAGE_SIZE_MAX, REPLICATION_MESSAGE_SIZE_MAX,
    STREAM_WINDOW_BYTES, STREAMS_PER_CONNECTION_MAX,
};
use crate::raft::raft_server::{Raft, RaftServer};
use crate::replication::replication_server::{Replication, ReplicationServer};
use crate::tls::Identity;
use crate::{gated, incoming, secured};

/// The layer that replaces OUT_OF_RANGE, tonic's status for an oversized request, with RESOURCE_EXHAUSTED.
type Renaming = MapResponseLayer<fn(Response<Body>) -> Response<Body>>;

/// The layer that marks introductions, because `MembersOnly` does not see the path of a request.
type Marking = MapRequestLayer<fn(Request<Body>) -> Request<Body>>;

/// The layers around every service: `Marking`, the check that the caller is a member of the cluster, and `Renaming`.
type Layers = Stack<Renaming, Stack<InterceptorLayer<MembersOnly>, Stack<Marking, NoLayer>>>;

const INTRODUCE_PATH: &str = "/meridian.introduction.v1.Introductions/Introduce";

/// A gRPC server that serves only callers whose certificate names a member of the cluster. It closes connections that
/// do not respond to keep-alive pings. Add the services, then run the server on `secured(incoming(listener),
/// identity)`. Without `secured`, connections have no certificate, and every request is refused.
pub fn server(members: Members, timings: &LinkTimings) -> Server<Layers> {
    Server::builder()
        .timeout(timings.call_timeout_max)
        .http2_keepalive_interval(Some(timings.keep_alive_interval))
        .http2_keepalive_timeout(Some(timings.keep_alive_timeout))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        // Over a slow link, the deadlines of many requests can expire in transit. The client resets their streams, and
        // the requests arrive together with these resets. By default, the server closes the connection if more than 20
        // streams are reset before they are accepted. The next line raises that limit.
        .http2_max_pending_accept_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
        .http2_max_header_list_size(HEADER_LIST_SIZE_MAX)
        .layer(MapRequestLayer::new(mark_introduction as fn(_) -> _))
        .layer(InterceptorLayer::new(MembersOnly(members)))
        .layer(MapResponseLayer::new(name_the_exhausted as fn(_) -> _))
}

/// Serves `routes` over TLS to the members of the cluster, until `shutdown` completes. The function is not generic, so
/// that HTTP/2 is compiled here, and not in the caller's crate.
///
/// # Errors
/// Only if tonic fails as a whole. The failure of a connection is not reported.
pub fn serve(
    routes: Routes,
    listener: TcpListener,
    (identity, members, timings): (&Identity, &Members, &LinkTimings),
    shutdown: Pin<Box<dyn Future<Output = ()> + Send>>,
) -> Pin<Box<dyn Future<Output = Result<(), tonic::transport::Error>> + Send>> {
    let incoming = gated(secured(incoming(listener), identity), members, identity);
    Box::pin(server(members.clone(), timings).add_routes(routes).serve_with_incoming_shutdown(incoming, shutdown))
}

fn mark_introduction(mut request: Request<Body>) -> Request<Body> {
    if request.uri().path() == INTRODUCE_PATH {
        request.extensions_mut().insert(Introduces);
    }
    request
}

fn name_the_exhausted(mut response: Response<Body>) -> Response<Body> {
    let is_oversize =
        response.headers().get(Status::GRPC_STATUS).is_some_and(|code| *code == code_value(Code::OutOfRange));
    if is_oversize {
        response.headers_mut().insert(Status::GRPC_STATUS, code_value(Code::ResourceExhausted));
    }
    response
}

fn code_value(code: Code) -> HeaderValue {
    HeaderValue::from(i32::from(code))
}

/// The raft service with the raised message limits.
pub fn raft_server<T: Raft>(service: T) -> RaftServer<T> {
    RaftServer::new(service)
        .max_decoding_message_size(RAFT_MESSAGE_SIZE_MAX)
        .max_encoding_message_size(RAFT_MESSAGE_SIZE_MAX)
}

/// The replication service with the raised message limits.
pub fn replication_server<T: Replication>(service: T) -> ReplicationServer<T> {
    ReplicationServer::new(service)
        .max_decoding_message_size(REPLICATION_MESSAGE_SIZE_MAX)
        .max_encoding_message_size(REPLICATION_MESSAGE_SIZE_MAX)
}

/// The comparison service with the message limits of replication.
pub fn comparison_server<T: Comparison>(service: T) -> ComparisonServer<T> {
    ComparisonServer::new(service)
        .max_decoding_message_size(REPLICATION_MESSAGE_SIZE_MAX)
        .max_encoding_message_size(REPLICATION_MESSAGE_SIZE_MAX)
}
