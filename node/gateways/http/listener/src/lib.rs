//! The code that is shared by the S3 port and the REST port: accepting connections within limits, TLS with certificates
//! that are reloaded without a restart, checks of the HTTP framing, the access log, limits per access key, and tight
//! limits for clients that are not authenticated yet.
//!
//! The path of a connection: `listener` (accept, limits) → `tls` (handshake, if configured) → `head_guard` (framing on
//! the wire) → hyper (HTTP/1.1 and HTTP/2) → `requests` (one log line per request) → the gateway's handler.
//!
//! This crate depends on no gateway, does not interpret requests and reads no configuration file. It does not serve the
//! ports between nodes (mutual TLS).

mod access;
mod connection;
mod counts;
mod head_guard;
mod key_limits;
mod linger;
mod listener;
mod peer;
mod proxies;
mod requests;
mod shares;
mod slots;
mod stall;
mod tls;

pub use access::{AccessCounts, AccessLog, redacted};
pub use connection::Connection;
pub use counts::{ListenerCounts, TlsCounts};
pub use key_limits::{KeyLimits, KeyPermit, REQUESTS_MAX};
pub use listener::{Listener, ListenerLimits};
pub use peer::{Peer, TlsVersion};
pub use proxies::{AddressSource, TrustedProxies};
pub use requests::{AccessNote, RequestBody, RequestIds};
pub use slots::{ClientSlot, ClientSlots, Eviction, UNAUTHENTICATED_BODY_TIMEOUT};
pub use stall::Stall;
pub use tls::{ClientTls, IdentityFiles, TlsFileError};
