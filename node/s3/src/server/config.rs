//! The configuration of a gateway: its limits with their defaults, and its connections to other parts.

use std::sync::Arc;
use std::time::Duration;

use meridian_http_listener::{AccessLog, ClientTls, KeyLimits, ListenerCounts, Places};
use meridian_traces::Tracer;

use crate::auth::credentials::CredentialsProvider;
use crate::auth::gateway::DurableEverywhere;
use crate::server::forward::{Forward, ForwardedRequests};
use crate::server::observe::RequestObserver;

const BUCKET_LOGS_INTERVAL: Duration = Duration::from_secs(300);

/// Configuration of one gateway.
#[derive(Clone)]
pub struct S3Config {
    pub credentials: Arc<dyn CredentialsProvider>,
    /// Domains whose subdomains are bucket names (virtual-host style), without ports. Other hosts mean path style.
    pub domains: Vec<String>,
    pub limits: GatewayLimits,
    pub observer: Option<Arc<dyn RequestObserver>>,
    /// Returns the time up to which every datacenter has all writes; without it no replication status is returned.
    pub durable_everywhere: Option<DurableEverywhere>,
    /// Accepts requests, URLs and forms with Signature Version 2.
    pub signature_v2: bool,
    /// Accepts customers' keys (SSE-C) over plain HTTP: only for networks that are safe from eavesdropping.
    pub customer_keys_over_http: bool,
    /// TLS for clients; without it the port uses plain HTTP.
    pub tls: Option<Arc<ClientTls>>,
    pub counts: Arc<ListenerCounts>,
    /// Responds to requests that belong to other datacenters; without it they are refused.
    pub forward: Option<Arc<dyn Forward>>,
    /// Receives the requests that other datacenters forward.
    pub door: ForwardedRequests,
    /// The access log, with a line for each request.
    pub access: Option<Arc<AccessLog>>,
    /// The limit of simultaneous requests of one access key.
    pub key_limits: Arc<KeyLimits>,
    /// The limits for requests whose sender is not known yet.
    pub unauthenticated: Arc<Places>,
    /// How long lines of buckets' access logs wait until they are written.
    pub bucket_logs_interval: Duration,
    /// Records the spans of sampled requests.
    pub tracer: Tracer,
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
            unauthenticated: Places::of_requests(),
            bucket_logs_interval: BUCKET_LOGS_INTERVAL,
            tracer: Tracer::default(),
        }
    }
}

/// Limits of one gateway. Beyond each of them a client gets `SlowDown` or is disconnected; no resource grows without
/// bound.
#[derive(Debug, Clone)]
pub struct GatewayLimits {
    /// Connections open at once; the next one gets 503 and is closed.
    pub connections_max: usize,
    /// TLS handshakes in progress at once.
    pub handshakes_max: usize,
    /// From a connection's start to the end of its handshake.
    pub handshake_timeout: Duration,
    /// Streams of one HTTP/2 connection.
    pub streams_per_connection_max: u32,
    /// Time limit for receiving a request's headers, from when the server begins to wait for the request; also how long
    /// an idle connection is kept.
    pub header_timeout: Duration,
    /// The longest pause within a request's body.
    pub body_idle_timeout: Duration,
    /// The longest time that a client may accept no byte of a response.
    pub write_stall_timeout: Duration,
    /// Names and values of one request's headers, in bytes (S3: 8 KiB).
    pub headers_size_max: usize,
    /// Bytes of one XML body. The default is enough for 10,000 parts with checksums, or 1,000 escaped keys.
    pub xml_body_size_max: usize,
    /// Bytes of all XML bodies that are held at once.
    pub xml_bodies_size_max: usize,
    /// How long a copy or a Complete may run before its response begins, and the interval between the keep-alive spaces
    /// that are sent after that.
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
