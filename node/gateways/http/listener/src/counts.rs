//! Counters of a listener and of its certificate, for metrics. `connections` is a gauge; the others only increase.

use std::sync::atomic::{AtomicU64, Ordering};

/// Events at one port.
#[derive(Debug, Default)]
pub struct ListenerCounts {
    /// Connections open now, handshakes in progress included.
    pub connections: AtomicU64,
    /// Connections that were refused because the limit was reached.
    pub connections_refused: AtomicU64,
    /// Unauthenticated connections that were closed to make room for newer ones, because the limit was reached.
    pub connections_evicted: AtomicU64,
    pub handshakes_ok: AtomicU64,
    /// The client did not use TLS, shared no version or cipher suite with us, or does not trust the certificate.
    pub handshakes_failed: AtomicU64,
    /// Handshakes that exceeded their deadline.
    pub handshakes_late: AtomicU64,
    /// Handshakes that were aborted because too many were in progress.
    pub handshakes_refused: AtomicU64,
}

/// Results of reloading certificate files.
#[derive(Debug, Default)]
pub struct TlsCounts {
    pub reloaded: AtomicU64,
    /// Reloads that failed because a file could not be used. The previous certificate then stays in use.
    pub reload_failed: AtomicU64,
}

pub(crate) fn add_one(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Counts a connection until it is dropped.
pub(crate) struct Open(pub std::sync::Arc<ListenerCounts>);

impl Open {
    pub fn new(counts: std::sync::Arc<ListenerCounts>) -> Self {
        add_one(&counts.connections);
        Self(counts)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
