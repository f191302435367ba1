//! How the console and WebDAV reach the S3 gateway of their node.

use std::sync::Arc;

use axum::body::Bytes;
use axum::http::{Request, Response};
use futures::future::BoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use meridian_http_listener::{Peer, RequestBody};

/// The body of a response of the S3 gateway.
pub type S3Body = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

/// Passes an S3 request that arrived on the REST port to the S3 gateway. Returns `None` while the node starts.
pub type S3Handler =
    Arc<dyn Fn(Request<RequestBody>, Peer) -> BoxFuture<'static, Option<Response<S3Body>>> + Send + Sync>;
