//! Channels to other nodes. The address to dial can differ from the name in the peer's certificate, so that a
//! connection can go through a proxy.
//!
//! A channel is lazy: it connects at the first call. After a failure it reconnects automatically. It does not retry
//! calls. Without the HTTP/2 keep-alive below, a channel never recovers from a network partition that drops packets
//! silently.

use std::future::Future;
use std::io;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::comparison::comparison_client::ComparisonClient;
use crate::dialer::Dialer;
use crate::limits::{
    CONNECTION_WINDOW_BYTES, HEADER_LIST_SIZE_MAX, RAFT_MESSAGE_SIZE_MAX, REPLICATION_MESSAGE_SIZE_MAX,
    STREAM_WINDOW_BYTES,
};
use crate::raft::raft_client::RaftClient;
use crate::replication::replication_client::ReplicationClient;
use crate::tls::Identity;

/// The timeouts after which a link is considered failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkTimings {
    /// The time limit for name resolution, the TCP connection and the TLS handshake together.
    pub connect_timeout: Duration,
    /// A ping is sent when no frame has arrived for this long, even if no request is in progress.
    pub keep_alive_interval: Duration,
    /// The connection is closed when a ping gets no response for this long.
    pub keep_alive_timeout: Duration,
    /// The upper limit for the duration of any call, whatever its own deadline. It also applies to state transfers and
    /// long polls.
    pub call_timeout_max: Duration,
}

impl Default for LinkTimings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(3),
            // An unreachable peer is detected within 6 s. Once the peer is reachable again, requests use a new
            // connection.
            keep_alive_interval: Duration::from_secs(3),
            keep_alive_timeout: Duration::from_secs(3),
            call_timeout_max: Duration::from_secs(120),
        }
    }
}

/// Why a channel can't be set up. Channels connect lazily, so the setup succeeds even if the peer is unreachable. A
/// later call then fails.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    #[error("{address:?} is not HOST:PORT: {source}")]
    Address { address: String, source: tonic::transport::Error },
    #[error("{server_name:?} is not a valid server name")]
    Name { server_name: String },
}

/// A lazy channel to `address` (`HOST:PORT`), whose peer must present a certificate for `server_name`
/// (`tls::server_name`). Call it within a tokio runtime.
///
/// # Errors
/// `Address` or `Name` when the arguments are not usable; no connection is made here.
pub fn channel(
    address: &str,
    identity: &Identity,
    server_name: &str,
    timings: &LinkTimings,
) -> Result<Channel, ChannelError> {
    Dialer::default().channel(address, identity, server_name, timings)
}

impl Dialer {
    /// Like `channel`, but the channel connects through this dialer.
    ///
    /// # Errors
    /// As `channel`.
    pub fn channel(
        &self,
        address: &str,
        identity: &Identity,
        server_name: &str,
        timings: &LinkTimings,
    ) -> Result<Channel, ChannelError> {
        let endpoint = endpoint(address, timings)?;
        let name = ServerName::try_from(server_name.to_owned())
            .map_err(|_| ChannelError::Name { server_name: server_name.to_owned() })?;
        let (dialer, identity, address) = (self.clone(), identity.clone(), address.to_owned());
        let connect_timeout = timings.connect_timeout;
        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
            let (dialer, address, name) = (dialer.clone(), address.clone(), name.clone());
            let identity = identity.clone();
            let connect = async move {
                let pipe = dialer.connect(&address).await?;
                identity.connect_grpc(name, pipe).await
            };
            // This does not use tonic's connect timeout, which reports an unreachable peer as an unknown error.
            async move {
                let connected = tokio::time::timeout(connect_timeout, connect).await;
                connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
            }
        })))
    }
}

/// The endpoint of a channel. The channel's connector adds TLS, so that each connection uses the current certificate.
/// The TLS built into tonic would keep using the initial certificate. The scheme is `http`, because tonic accepts
/// `https` only with its own TLS.
fn endpoint(address: &str, timings: &LinkTimings) -> Result<Endpoint, ChannelError> {
    let bad_address = |source| ChannelError::Address { address: address.to_owned(), source };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(bad_address)?
        .timeout(timings.call_timeout_max)
        .http2_keep_alive_interval(timings.keep_alive_interval)
        .keep_alive_timeout(timings.keep_alive_timeout)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(HEADER_LIST_SIZE_MAX);
    Ok(endpoint)
}

/// A raft client that accepts responses of up to `RAFT_MESSAGE_SIZE_MAX`, which is above tonic's default. With tonic's
/// client-side limit on requests, an oversized request would look like a broken connection. So the size of requests is
/// checked only by the server, which returns a clear error.
pub fn raft_client(channel: Channel) -> RaftClient<Channel> {
    RaftClient::new(channel).max_decoding_message_size(RAFT_MESSAGE_SIZE_MAX)
}

/// Like `raft_client`, for the replication service. It accepts responses of up to `REPLICATION_MESSAGE_SIZE_MAX`.
pub fn replication_client(channel: Channel) -> ReplicationClient<Channel> {
    ReplicationClient::new(channel).max_decoding_message_size(REPLICATION_MESSAGE_SIZE_MAX)
}

/// A comparison client with the same message limit as the replication client.
pub fn comparison_client(channel: Channel) -> ComparisonClient<Channel> {
    ComparisonClient::new(channel).max_decoding_message_size(REPLICATION_MESSAGE_SIZE_MAX)
}

/// Makes one unary call with a deadline. The deadline is sent to the peer. It is also enforced here, because a peer may
/// send headers and then never finish its response.
///
/// ```text
/// let reply = call(deadline, message, async move |request| client.status(request).await).await?;
/// ```
///
/// # Errors
/// The call's own status, or DEADLINE_EXCEEDED.
pub async fn call<M, R, F>(deadline: Duration, message: M, make: impl FnOnce(Request<M>) -> F) -> Result<R, Status>
where
    F: Future<Output = Result<Response<R>, Status>>,
{
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    match tokio::time::timeout(deadline, make(request)).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!("no response within {} ms", deadline.as_millis()))),
    }
}
