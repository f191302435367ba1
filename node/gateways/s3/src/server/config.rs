//! The configuration of the S3 gateway: its limits with their defaults, and the other components of the node that it
//! uses.

use std::sync::Arc;
use std::time::Duration;

use meridian_events::Audit;
use meridian_http_listener::{AccessLog, ClientSlots, ClientTls, KeyLimits, ListenerCounts, TrustedProxies};
use meridian_traces::Tracer;

use crate::auth::credentials::CredentialsProvider;
use crate::object::DurableEverywhere;
use crate::server::forward::{Forward, ForwardedRequests};
use crate::server::minio::IsReady;
use crate::server::observe::RequestObserver;

const BUCKET_LOGS_INTERVAL: Duration = Duration::from_secs(300);

/// Configuration of one gateway.
#[derive(Clone)]
pub struct S3Config {
    pub credentials: Arc<dyn CredentialsProvider>,
    /// Domains whose subdomains are bucket names (virtual-host style), without ports. Requests to other hosts are
    /// treated as path-style requests.
    pub domains: Vec<String>,
    pub limits: GatewayLimits,
    pub observer: Option<Arc<dyn RequestObserver>>,
    /// Returns the time up to which every datacenter has all writes. If this field is `None`, responses contain no
    /// replication status.
    pub durable_everywhere: Option<DurableEverywhere>,
    /// Accepts requests, URLs and forms with Signature Version 2.
    pub signature_v2: bool,
    /// Accepts customers' keys (SSE-C) over plain HTTP: only for networks that are safe from eavesdropping.
    pub customer_keys_over_http: bool,
    /// TLS for clients; without it the port uses plain HTTP.
    pub tls: Option<Arc<ClientTls>>,
    pub counts: Arc<ListenerCounts>,
    /// Forwards the requests that another datacenter must handle. If this field is `None`, such requests are refused.
    pub forward: Option<Arc<dyn Forward>>,
    /// Receives the requests that other datacenters forward.
    pub door: ForwardedRequests,
    /// The access log, with a line for each request.
    pub access: Option<Arc<AccessLog>>,
    /// The limit of simultaneous requests of one access key.
    pub key_limits: Arc<KeyLimits>,
    /// The limits for requests that are not authenticated yet.
    pub unauthenticated: Arc<ClientSlots>,
    /// How long the lines of a bucket's access log are buffered before they are written.
    pub bucket_logs_interval: Duration,
    /// Records the spans of sampled requests.
    pub tracer: Tracer,
    pub proxies: Option<Arc<TrustedProxies>>,
    pub audit: Option<Arc<Audit>>,
    pub is_ready: Option<IsReady>,
}

/// The port for websites. It has the TLS and the limits of the S3 port.
pub struct WebsitePort {
    pub listener: meridian_env::net::TcpListener,
    /// Domains whose subdomains are bucket names, without ports.
    pub domains: Vec<String>,
    pub counts: Arc<ListenerCounts>,
}

impl S3Config {
    pub fn new(credentials: Arc<dyn CredentialsProvider>) -> Self {
        Self {
            credentials,
            domains: Vec::new(),
            limits: GatewayLimits::default(),
            observer: None,
            durable_everywhere: None,
            signature_v2: true,
            customer_keys_over_http: false,
            tls: None,
            counts: Arc::default(),
            forward: None,
            door: ForwardedRequests::default(),
            access: None,
            key_limits: Arc::default(),
            unauthenticated: ClientSlots::of_requests(),
            bucket_logs_interval: BUCKET_LOGS_INTERVAL,
            tracer: Tracer::default(),
            proxies: None,
            audit: None,
            is_ready: None,
        }
    }
}

/// Limits of one gateway. A client that exceeds a limit gets an error such as `SlowDown`, or is disconnected. No
/// resource grows without bound.
#[derive(Debug, Clone)]
pub struct GatewayLimits {
    /// The maximum number of open connections. A further connection gets 503 and is closed.
    pub connections_max: usize,
    /// The maximum number of concurrent TLS handshakes.
    pub handshakes_max: usize,
    /// The time limit from the start of a connection to the end of its TLS handshake.
    pub handshake_timeout: Duration,
    /// The maximum number of concurrent streams on one HTTP/2 connection.
    pub streams_per_connection_max: u32,
    /// The time limit for receiving a request's headers. It starts when the server begins to wait for the request, so
    /// it also limits how long an idle connection is kept.
    pub header_timeout: Duration,
    /// The longest pause within a request's body.
    pub body_idle_timeout: Duration,
    /// The longest time for which a client may stop reading a response.
    pub write_stall_timeout: Duration,
    /// The maximum total size of the header names and values of one request, in bytes (S3: 8 KiB).
    pub headers_size_max: usize,
    /// The maximum size of one XML body, in bytes. The default is enough for 10,000 parts with checksums, or 1,000
    /// escaped keys.
    pub xml_body_size_max: usize,
    /// The maximum total size of the XML bodies that are in memory at the same time, in bytes.
    pub xml_bodies_size_max: usize,
    /// How long a copy or a CompleteMultipartUpload may run before its response begins. After that, a space character
    /// is sent at this interval to keep the connection alive until the result is known.
    pub keep_alive_interval: Duration,
    /// How long running requests may continue after a shutdown begins.
    pub shutdown_timeout: Duration,
}

impl Default for GatewayLimits {
    fn default() -> Self {
        Self {
            connections_max: 4096,
            handshakes_max: 256,
            handshake_timeout: Duration::from_secs(10),
            streams_per_connection_max: 128,
            header_timeout: Duration::from_secs(60),
            body_idle_timeout: Duration::from_secs(20),
            write_stall_timeout: Duration::from_secs(60),
            headers_size_max: 8 << 10,
            xml_body_size_max: 8 << 20,
            xml_bodies_size_max: 64 << 20,
            keep_alive_interval: Duration::from_secs(5),
            shutdown_timeout: Duration::from_secs(20),
        }
    }
}
