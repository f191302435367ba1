//! The accept loop of a client port: limits, the TLS handshake, hyper (HTTP/1.1, and HTTP/2 by ALPN or with prior
//! knowledge), and shutdown.
//!
//! Invariants: at most `connections_max` connections are open, and at most `handshakes_max` handshakes are in progress.
//! A handshake counts as in progress once the client's hello has arrived. At either limit, the oldest unauthenticated
//! connection or handshake is closed to make room for a new one. A failure of one connection does not affect others.
//! After the shutdown future resolves, no connection is accepted. No task is left when `serve` returns.

use std::convert::Infallible;
use std::error::Error;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::linger::{Linger, UnreadBody};
use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderValue, Request, Response, Version, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use meridian_env::net::{TcpListener, TcpStream};
use meridian_http_framing::HEAD_SIZE_MAX;
use meridian_workers::contain_panics;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::LazyConfigAcceptor;

use crate::access::AccessLog;
use crate::connection::Connection;
use crate::counts::{ListenerCounts, Open, add_one};
use crate::head_guard::HeadGuard;
use crate::peer::{Peer, TlsVersion};
use crate::proxies::TrustedProxies;
use crate::requests::{Entry, RequestBody};
use crate::slots::{ClientSlot, ClientSlots, SlotLimits};
use crate::tls::ClientTls;

/// The pause after a failed accept (out of descriptors), to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Once a connection or an HTTP/2 stream has buffered this many bytes, hyper takes no further piece of the response
/// body. Otherwise a slow client would keep several pieces in memory.
const BUFFER_SIZE_MAX: usize = 2 * HEAD_SIZE_MAX;
/// HTTP/2: flow-control windows that keep a high-latency link busy, and pings that detect dead peers.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// `connections_max / RESERVED_PART` connections are reserved for administrators.
const RESERVED_PART: usize = 64;
/// The maximum size of incomplete request heads in bytes, summed over all connections without an authenticated request.
const HEADS_SIZE_MAX: usize = 16 << 20;
/// The limit on unsent response bytes that the kernel buffers for a connection. Without a limit, the kernel uses
/// megabytes for each slow client.
const UNSENT_BYTES: u32 = 128 << 10;
/// The limit on encrypted response bytes that rustls buffers, in addition to `UNSENT_BYTES`. It is the size of two TLS
/// records.
const TLS_UNSENT_BYTES: usize = 32 << 10;

/// Limits of one port. Anything above them is refused or closed.
#[derive(Debug, Clone)]
pub struct ListenerLimits {
    /// The maximum number of open connections. When another one arrives, the oldest connection without an authenticated
    /// request is closed.
    pub connections_max: usize,
    /// The maximum number of TLS handshakes in progress. A handshake begins when the client's hello has arrived. When
    /// another one begins, the oldest handshake is aborted.
    pub handshakes_max: usize,
    /// The time limit from the start of a connection to the end of its handshake.
    pub handshake_timeout: Duration,
    /// The time limit for receiving a request's headers, counted from when the server starts to wait for the request.
    /// An idle connection is therefore also closed after this time.
    pub header_timeout: Duration,
    /// A connection is closed if its client reads no byte of a response for this long.
    pub write_stall_timeout: Duration,
    /// The longest allowed pause within a request's body. `None` if the gateway enforces such a timeout itself.
    pub body_idle_timeout: Option<Duration>,
    /// The maximum number of concurrent streams of one HTTP/2 connection.
    pub streams_per_connection_max: u32,
    /// The maximum total size of the header names and values of one request, in bytes.
    pub headers_size_max: usize,
    /// How long running requests may continue after shutdown was requested.
    pub shutdown_timeout: Duration,
}

impl Default for ListenerLimits {
    fn default() -> Self {
        Self {
            connections_max: 4096,
            handshakes_max: 256,
            handshake_timeout: Duration::from_secs(10),
            header_timeout: Duration::from_secs(60),
            write_stall_timeout: Duration::from_secs(60),
            body_idle_timeout: Some(Duration::from_secs(20)),
            streams_per_connection_max: 128,
            headers_size_max: 8 << 10,
            shutdown_timeout: Duration::from_secs(20),
        }
    }
}

/// One client port.
#[derive(Debug, Clone)]
pub struct Listener {
    /// The name of the port in logs.
    pub name: &'static str,
    pub limits: ListenerLimits,
    /// None: plain HTTP.
    pub tls: Option<Arc<ClientTls>>,
    /// The complete HTTP response that a new connection gets if `connections_max` is reached and all open connections
    /// are authenticated. It is sent only on ports without TLS.
    pub refusal: &'static [u8],
    pub counts: Arc<ListenerCounts>,
    /// The access log, which gets one line per request.
    pub access: Option<Arc<AccessLog>>,
    pub proxies: Option<Arc<TrustedProxies>>,
}

/// The state that all connections of a port share.
struct Shared<H> {
    listener: Listener,
    handler: H,
    handshakes: Arc<ClientSlots>,
    stopping: watch::Receiver<bool>,
}

impl Listener {
    /// Serves `socket` with `handler` until `shutdown` resolves. Running requests then have `shutdown_timeout` to
    /// finish. Each request carries its `Connection` in its extensions.
    pub async fn serve<H, F, B>(self, socket: TcpListener, handler: H, shutdown: impl Future<Output = ()>)
    where
        H: Fn(Request<RequestBody>, Peer) -> F + Send + Sync + 'static,
        F: Future<Output = Response<B>> + Send + 'static,
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let (name, shutdown_timeout, counts) = (self.name, self.limits.shutdown_timeout, Arc::clone(&self.counts));
        let max = self.limits.connections_max;
        let connections =
            ClientSlots::new(SlotLimits { max, bytes_max: HEADS_SIZE_MAX, reserved: max / RESERVED_PART });
        // With a limit of zero, no TLS client could connect.
        let handshakes_max = self.limits.handshakes_max.max(1);
        let handshakes = ClientSlots::new(SlotLimits { max: handshakes_max, bytes_max: 0, reserved: 0 });
        let (stop, stopping) = watch::channel(false);
        let (tls, refusal) = (self.tls.is_some(), self.refusal);
        let shared = Arc::new(Shared { listener: self, handler, handshakes, stopping });
        let (graceful, mut tasks) = (GracefulShutdown::new(), JoinSet::new());
        tokio::pin!(shutdown);
        loop {
            let accepted = tokio::select! {
                accepted = socket.accept() => accepted,
                Some(ended) = tasks.join_next(), if !tasks.is_empty() => {
                    connection_ended(name, ended);
                    continue;
                }
                () = &mut shutdown => break,
            };
            match accepted {
                Ok((mut stream, address)) => match connections.enter() {
                    Some((slot, eviction)) => {
                        let (shared, watcher) = (Arc::clone(&shared), graceful.watcher());
                        let open = Open::new(Arc::clone(&counts));
                        tasks.spawn(contain_panics(async move {
                            let counts = Arc::clone(&shared.listener.counts);
                            tokio::select! {
                                biased;
                                () = shared.connection(stream, address, Arc::new(slot), watcher) => {}
                                () = eviction.evicted() => add_one(&counts.connections_evicted),
                            }
                            drop(open);
                        }));
                    }
                    None => {
                        add_one(&counts.connections_refused);
                        tracing::warn!(port = name, "a connection past the limit was refused");
                        if !tls {
                            // One write without waiting is enough, because the refusal fits into the empty socket
                            // buffer. Waiting would need a queue of refused connections.
                            let _ = stream.try_write(refusal);
                        }
                    }
                },
                Err(failure) => {
                    tracing::warn!(port = name, %failure, "can't accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
        drop(socket);
        stop.send_replace(true); // abort handshakes: their watchers would delay the graceful shutdown
        if tokio::time::timeout(shutdown_timeout, graceful.shutdown()).await.is_err() {
            tracing::warn!(port = name, connections = tasks.len(), "requests still running at shutdown were cut off");
        }
        tasks.shutdown().await;
    }
}

impl<H, F, B> Shared<H>
where
    H: Fn(Request<RequestBody>, Peer) -> F + Send + Sync + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    async fn connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        mut address: SocketAddr,
        slot: Arc<ClientSlot>,
        watcher: Watcher,
    ) {
        if let Err(failure) = stream.limit_unsent(UNSENT_BYTES) {
            tracing::debug!(%failure, "set TCP_NOTSENT_LOWAT");
        }
        if let Some(proxies) = &self.listener.proxies {
            let (header, mut stopping) = (proxies.of_connection(&mut stream, address), self.stopping.clone());
            let client = tokio::select! {
                client = tokio::time::timeout(self.listener.limits.handshake_timeout, header) => client,
                _ = stopping.wait_for(|stopping| *stopping) => return,
            };
            match client.unwrap_or_else(|late| Err(late.into())) {
                Ok(client) => address = client,
                // A check of health often only connects.
                Err(failure) if failure.kind() != std::io::ErrorKind::Other => return,
                Err(failure) => return tracing::warn!(%address, %failure, "the connection of a proxy is closed"),
            }
        }
        let Some(tls) = self.listener.tls.clone() else {
            return self.serve_http(stream, Peer { address, tls: None }, slot, watcher).await;
        };
        if let Some((stream, version)) = self.handshake(stream, &tls).await {
            self.serve_http(stream, Peer { address, tls: Some(version) }, slot, watcher).await;
        }
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        tls: &ClientTls,
    ) -> Option<(tokio_rustls::server::TlsStream<TcpStream>, TlsVersion)> {
        let (counts, name) = (&self.listener.counts, self.listener.name);
        let exchange = async {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let Some((_place, eviction)) = self.handshakes.enter() else { return Ok(None) };
            tokio::select! {
                accepted = hello.into_stream_with(
                    tls.config(),
                    |session| session.set_buffer_limit(Some(TLS_UNSENT_BYTES)),
                ) => accepted.map(Some),
                () = eviction.evicted() => Ok(None),
            }
        };
        let mut stopping = self.stopping.clone();
        let accepted = tokio::select! {
            accepted = tokio::time::timeout(self.listener.limits.handshake_timeout, exchange) => accepted,
            _ = stopping.wait_for(|stopping| *stopping) => return None,
        };
        match accepted {
            Ok(Ok(Some(stream))) => {
                add_one(&counts.handshakes_ok);
                let version = TlsVersion::of(stream.get_ref().1.protocol_version());
                Some((stream, version))
            }
            Ok(Ok(None)) => {
                add_one(&counts.handshakes_refused);
                tracing::warn!(port = name, "too many TLS handshakes in progress; closed the oldest one");
                None
            }
            Ok(Err(failure)) => {
                add_one(&counts.handshakes_failed);
                // Log at debug level only, because port scanners cause this all the time.
                tracing::debug!(port = name, %failure, "a TLS handshake failed");
                None
            }
            Err(_) => {
                add_one(&counts.handshakes_late);
                tracing::debug!(port = name, "a TLS handshake took too long");
                None
            }
        }
    }

    async fn serve_http(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        peer: Peer,
        slot: Arc<ClientSlot>,
        watcher: Watcher,
    ) {
        let limits = &self.listener.limits;
        let connection = Connection::new(UnreadBody::default(), Arc::clone(&slot));
        let stream = Linger::new(stream, connection.unread_body.clone());
        let stream = HeadGuard::new(stream, slot, limits.header_timeout, limits.write_stall_timeout);
        let shared = Arc::clone(self);
        let service = service_fn(move |mut request: Request<Incoming>| {
            name_host(&mut request);
            request.extensions_mut().insert(connection.clone());
            let (parts, body) = request.into_parts();
            let Listener { name, access, limits, proxies, .. } = &shared.listener;
            let address = proxies.as_ref().map_or(peer.address, |it| it.of_request(&parts.headers, peer.address));
            let peer = Peer { address, ..peer };
            let (entry, body) = Entry::begin(name, access.as_ref(), &parts, peer, body, limits.body_idle_timeout);
            let response = (shared.handler)(Request::from_parts(parts, body), peer);
            response.map(|response| Ok::<_, Infallible>(entry.follow(response)))
        });
        let mut builder = auto::Builder::new(StreamTasks);
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.header_timeout)
            .max_buf_size(BUFFER_SIZE_MAX);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits.streams_per_connection_max)
            .max_header_list_size(u32::try_from(limits.headers_size_max).unwrap_or(u32::MAX).saturating_mul(2))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(BUFFER_SIZE_MAX)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL);
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        if let Err(failure) = watcher.watch(connection).await {
            // Log at debug level only, because clients often just disconnect.
            tracing::debug!(port = self.listener.name, %failure, "a connection ended");
        }
    }
}

/// Runs the streams of HTTP/2 connections. A panic ends only its stream.
#[derive(Clone)]
struct StreamTasks;

impl<Stream: Future<Output = ()> + Send + 'static> hyper::rt::Executor<Stream> for StreamTasks {
    fn execute(&self, stream: Stream) {
        meridian_env::spawn(contain_panics(stream));
    }
}

/// Copies the `:authority` of an HTTP/2 request to the `host` header, because request signatures include that header.
fn name_host<B>(request: &mut Request<B>) {
    if request.version() != Version::HTTP_2 || request.headers().contains_key(header::HOST) {
        return;
    }
    let authority = request.uri().authority().and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
    if let Some(host) = authority {
        request.headers_mut().insert(header::HOST, host);
    }
}

fn connection_ended(name: &'static str, ended: Result<(), tokio::task::JoinError>) {
    if let Err(failure) = ended
        && failure.is_panic()
    {
        tracing::error!(port = name, %failure, "a connection panicked");
    }
}

#[cfg(test)]
mod tests;
