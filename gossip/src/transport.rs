//! Implements the transport for the gossip library chitchat, over one UDP socket. Every datagram is sealed (encrypted
//! and authenticated).
//!
//! Invariants: neither `send` nor `recv` ever returns an error. An error from `recv` would end the gossip task
//! permanently, and an error from `send` would add a log line each second while a peer is down. Both functions count
//! errors instead of returning them. The future of `recv` may be dropped without losing a datagram that was taken from
//! the socket.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use meridian_boxed::boxed;
use meridian_env::net::UdpSocket;
use meridian_types::Timestamp;
use parking_lot::Mutex;
use tracing::debug;

use crate::counters::{DropReason, GossipCounters};
use crate::key::GossipKeys;
use crate::seal::{DATAGRAM_SIZE_MAX, Opener, Sealer};

/// Returns the current time. A node passes in the clock of `node/base/env`.
pub type WallClock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// The pause after a failed receive, so that a broken socket does not use a whole core.
const RECEIVE_BACKOFF: Duration = Duration::from_millis(100);

/// Passes one bound socket to chitchat. The caller binds the socket beforehand, so that its port is known when chitchat
/// starts.
pub(crate) struct SealedTransport(Mutex<Option<SealedSocket>>);

impl SealedTransport {
    pub(crate) fn new(
        socket: UdpSocket,
        sealer: Sealer,
        opener: Opener,
        keys: GossipKeys,
        clock: WallClock,
        counters: Arc<GossipCounters>,
    ) -> Self {
        // One byte more than the largest datagram, so that an oversized datagram can be detected. The socket silently
        // truncates a datagram to the size of the buffer.
        let buffer = vec![0; DATAGRAM_SIZE_MAX + 1];
        let (keys, plain) = ((keys, None), Vec::new());
        Self(Mutex::new(Some(SealedSocket { socket, sealer, opener, keys, clock, counters, buffer, plain })))
    }
}

#[boxed]
impl Transport for SealedTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().take().context("the gossip socket was already opened")?;
        Ok(Box::new(socket))
    }
}

struct SealedSocket {
    socket: UdpSocket,
    sealer: Sealer,
    opener: Opener,
    /// The shared key list, and the version of that list that `sealer` and `opener` currently use.
    keys: (GossipKeys, Option<u64>),
    clock: WallClock,
    counters: Arc<GossipCounters>,
    buffer: Vec<u8>,
    plain: Vec<u8>,
}

impl SealedSocket {
    fn follow_keys(&mut self) {
        let (version, keys) = self.keys.0.get();
        if self.keys.1 != Some(version) {
            self.sealer.use_key(&keys[0]);
            self.opener.use_keys(&keys);
            self.keys.1 = Some(version);
        }
    }

    fn take(&mut self, length: usize) -> Result<Option<ChitchatMessage>, DropReason> {
        let Some(message) = self.opener.open((self.clock)(), &mut self.buffer[..length])? else {
            return Ok(None);
        };
        let mut rest = &message[..];
        let message = ChitchatMessage::deserialize(&mut rest).map_err(|_| DropReason::Malformed)?;
        if rest.is_empty() { Ok(Some(message)) } else { Err(DropReason::Malformed) }
    }
}

#[boxed]
impl Socket for SealedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.follow_keys();
        self.plain.clear();
        message.serialize(&mut self.plain);
        let datagrams = match self.sealer.seal((self.clock)(), &self.plain) {
            Ok(datagrams) => datagrams,
            Err(error) => {
                self.counters.count_send_failed();
                debug!(%to, %error, "gossip message not sealed");
                return Ok(());
            }
        };
        for datagram in datagrams {
            match self.socket.send_to(&datagram, to).await {
                Ok(_) => self.counters.count_sent(),
                Err(error) => {
                    self.counters.count_send_failed();
                    debug!(%to, %error, "gossip datagram not sent");
                }
            }
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (length, from) = match self.socket.recv_from(&mut self.buffer).await {
                Ok(received) => received,
                Err(error) => {
                    // An ICMP "port unreachable" error from a peer that is down is reported here too.
                    self.counters.count_receive_failed();
                    debug!(%error, "gossip socket failed to receive");
                    tokio::time::sleep(RECEIVE_BACKOFF).await;
                    continue;
                }
            };
            self.counters.count_received();
            self.follow_keys();
            match self.take(length) {
                Ok(Some(message)) => return Ok((from, message)),
                Ok(None) => {}
                Err(reason) => {
                    self.counters.count_dropped(reason);
                    debug!(%from, reason = reason.name(), length, "gossip datagram dropped");
                }
            }
        }
    }
}
