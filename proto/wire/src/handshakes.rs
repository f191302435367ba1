//! Limits the TLS handshakes in progress at a port between nodes. Until its handshake ends, a connection may belong to
//! any client. Without a limit of their own, silent connections could take all slots of the port, and lock out the
//! cluster's nodes (`client-chooses-no-size`).
//!
//! Invariants: a handshake ends within `HANDSHAKE_TIMEOUT`; at most `HANDSHAKES_MAX` are in progress. A new handshake
//! is never refused: the oldest one ends instead, because a node completes its handshake quickly.

use std::collections::VecDeque;
use std::io;

use tokio::sync::oneshot;

use crate::limits::HANDSHAKES_MAX;
use crate::tls::HANDSHAKE_TIMEOUT;

/// The handshakes in progress at one port, oldest first. Dropping a sender ends its handshake.
#[derive(Debug, Default)]
pub struct Handshakes(VecDeque<oneshot::Sender<()>>);

impl Handshakes {
    /// Counts a handshake from now on, and returns a future that performs it.
    ///
    /// # Errors
    /// The error of the handshake; `TimedOut` after `HANDSHAKE_TIMEOUT`, or when newer handshakes need the room.
    pub fn begin<T, F>(&mut self, handshake: F) -> impl Future<Output = io::Result<T>> + use<T, F>
    where
        F: Future<Output = io::Result<T>>,
    {
        self.0.retain(|running| !running.is_closed());
        if self.0.len() >= HANDSHAKES_MAX {
            self.0.pop_front();
        }
        let (running, evicted) = oneshot::channel();
        self.0.push_back(running);
        async move {
            tokio::select! {
                biased;
                ended = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => ended?,
                _ = evicted => Err(io::ErrorKind::TimedOut.into()),
            }
        }
    }
}
