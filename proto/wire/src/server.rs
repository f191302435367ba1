//! The server side of gRPC: one builder for the whole node, and the services with their message limits.
//!
//! It does not bind or spawn; the node does. Invariant: a request above its limit gets RESOURCE_EXHAUSTED instead of
//! tonic's OUT_OF_RANGE, which none of our services use.

use http::{HeaderValue, Response};
use tonic::body::Body;
use tonic::service::InterceptorLayer;
use tonic::transport::Server;
use tonic::{Code, Status};
use tower::layer::util::{Identity as NoLayer, Stack};
use tower::util::MapResponseLayer;

use crate::caller::{Members, MembersOnly};
use crate::channel::LinkTimings;
use crate::comparison::comparison_server::{Comparison, ComparisonServer};
use crate::limits::{
    CONNECTION_WINDOW_BYTES, HEADER_LIST_SIZE_MAX, RAFT_MESSAGE_SIZE_MAX, REPLICATION_MESSAGE_SIZE_MAX,
    STREAM_WINDOW_BYTES, STREAMS_PER_CONNECTION_MAX,
};
use crate::raft::raft_server::{Raft, RaftServer};
use crate::replication::replication_server::{Replication, ReplicationServer};

/// Replaces tonic's status for a request above its limit.
type Renaming = MapResponseLayer<fn(Response<Body>) -> Response<Body>>;

/// The layers around every service: the members check, then the replacement of the status.
type Layers = Stack<Renaming, Stack<InterceptorLayer<MembersOnly>, NoLayer>>;

/// A gRPC server that serves only members of the cluster, by their certificates, and closes silent connections. Add
/// services, then serve it on `secured(incoming(listener), identity)`: a connection without TLS has no certificate, and
/// each of its requests is refused.
pub fn server(members: Members, timings: &LinkTimings) -> Server<Layers> {
    Server::builder()
        .timeout(timings.call_timeout_max)
        .http2_keepalive_interval(Some(timings.keep_alive_interval))
        .http2_keepalive_timeout(Some(timings.keep_alive_timeout))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        // Over a slow link, many requests arrive together with the resets that their expired deadlines caused. With the
        // default limit of 20 such streams, the server would close the connection.
        .http2_max_pending_accept_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
        .http2_max_header_list_size(HEADER_LIST_SIZE_MAX)
        .layer(InterceptorLayer::new(MembersOnly(members)))
        .layer(MapResponseLayer::new(name_the_exhausted as fn(_) -> _))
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
