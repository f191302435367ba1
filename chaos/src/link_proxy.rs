//! A link between datacenters that a test can cut, slow down and break: a TCP proxy on loopback, controlled at run
//! time.
//!
//! A proxy sits between one node and one address of another node. The first node is configured with the proxy's address
//! in place of the real one. Each accepted connection gets its own connection to the target. Each direction has its own
//! settings. The proxy handles only TCP, so TLS passes through unchanged. It needs no privileges. It neither loses nor
//! reorders single packets, because TCP would hide such faults from the nodes. The simulation covers such faults
//! instead.
//!
//! ```text
//!   client ──▶ [ take ─▶ pieces, due ─▶ flow? ─▶ pace ─▶ deliver ] ──▶ target      forward
//!          ◀── [ deliver ◀─ pace ◀─ flow? ◀─ pieces, due ◀─ take ] ◀──             backward
//! ```
//!
//! The proxy reads bytes in pieces (`take` in the diagram). Each piece waits until it is due, which simulates the
//! delay. The `Flow` setting of the direction then decides whether the piece passes, is held or is lost. The rate limit
//! paces the pieces that pass.
//!
//! Invariants: a direction of a connection buffers at most `BUFFER_SIZE_MAX` bytes, and a proxy has at most
//! `CONNECTIONS_MAX` connections. Bytes are never reordered or changed, and once bytes of a connection are lost, no
//! later bytes are delivered in that direction. No connection is established while a direction is cut, because TCP's
//! handshake needs both directions. Dropping the proxy ends everything that it started.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};

mod control;
mod counters;
mod pacer;
mod pump;
#[cfg(test)]
mod tests;

pub use control::{Direction, Flow, LinkControl};
pub use counters::{DirectionCounters, LinkCounters};

use control::Settings;
use counters::Tally;
use pacer::Pacer;
use pump::{Broken, Pump};

/// Maximum bytes in transit in one direction of one connection. This is enough to fill a 50 Mbit/s link with a delay of
/// 150 ms.
pub const BUFFER_SIZE_MAX: usize = 1 << 20;
/// Maximum connections of one proxy. After `LinkControl::blackhole`, the proxy accepts connections but never responds;
/// these connections count too. Further connections wait without being accepted.
pub const CONNECTIONS_MAX: usize = 1024;
/// Maximum bytes that the proxy reads from a client before the connection to the target is established. Further bytes
/// wait in the socket.
const EARLY_SIZE_MAX: usize = 16 << 10;
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// A running proxy.
pub struct LinkProxy {
    address: SocketAddr,
    control: LinkControl,
    accepting: JoinHandle<()>,
}

/// State that all connections of a proxy share.
struct Link {
    target: SocketAddr,
    settings: watch::Sender<Settings>,
    tally: Tally,
    forward: Pacer,
    backward: Pacer,
}

impl LinkProxy {
    /// Listens on a free port of 127.0.0.1 and forwards every connection to `target`, which may start later.
    ///
    /// # Errors
    /// No port is available.
    pub async fn start(target: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let link = Arc::new(Link {
            target,
            settings: watch::Sender::new(Settings::default()),
            tally: Tally::default(),
            forward: Pacer::default(),
            backward: Pacer::default(),
        });
        let accepting = tokio::spawn(accept(listener, Arc::clone(&link)));
        Ok(Self { address, control: LinkControl::new(link), accepting })
    }

    /// The address to connect to instead of the target.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Controls the link. The handle can be cloned; it has no effect once the proxy is dropped.
    pub fn control(&self) -> &LinkControl {
        &self.control
    }
}

impl Drop for LinkProxy {
    fn drop(&mut self) {
        self.accepting.abort(); // the task owns the connection tasks, so they end too
    }
}

async fn accept(listener: TcpListener, link: Arc<Link>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let place = Arc::clone(&places).acquire_owned().await.expect("the semaphore is never closed");
        let Ok((client, _)) = listener.accept().await else {
            // The connection closed before it was accepted, or the process is out of descriptors. Wait for other
            // connections to end.
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let link = Arc::clone(&link);
        connections.spawn(async move {
            let _open = link.tally.opened();
            serve(client, &link).await;
            drop(place);
        });
    }
}

/// Forwards one connection until it ends.
async fn serve(mut client: TcpStream, link: &Link) {
    let _ = client.set_nodelay(true);
    let settings = link.settings.subscribe();
    let (resets, is_blackhole) = {
        let now = settings.borrow();
        (now.resets, now.is_blackhole)
    };
    let mut reset = settings.clone();
    let mut server = None;
    let is_broken = tokio::select! {
        _ = reset.wait_for(|now| now.resets != resets) => true,
        ended = async {
            if is_blackhole {
                swallow(&mut client, link).await;
                return Ok(());
            }
            let Some(early) = establish(&mut client, link, settings).await else { return Ok(()) };
            let connected = match TcpStream::connect(link.target).await {
                Ok(connected) => server.insert(connected),
                Err(_) => {
                    link.tally.unreachable();
                    return Err(Broken);
                }
            };
            let _ = connected.set_nodelay(true);
            let (client_read, client_write) = client.split();
            let (server_read, server_write) = connected.split();
            let forward = Pump::new(link, Direction::Forward).carry(early, client_read, server_write);
            let backward = Pump::new(link, Direction::Backward).carry(Vec::new(), server_read, client_write);
            tokio::try_join!(forward, backward).map(|_| ())
        } => ended.is_err(),
    };
    if is_broken {
        for stream in [Some(&client), server.as_ref()].into_iter().flatten() {
            let _ = stream.set_zero_linger(); // with zero linger, closing the socket sends RST instead of FIN
        }
    }
}

/// Reads and discards everything until the client disconnects.
async fn swallow(client: &mut TcpStream, link: &Link) {
    let mut rest = vec![0; EARLY_SIZE_MAX];
    loop {
        match read_some(client, &mut rest).await {
            Ok(0) | Err(_) => return,
            Ok(length) => {
                link.tally.of(Direction::Forward).took(length);
                link.tally.of(Direction::Forward).lost(length);
            }
        }
    }
}

/// Waits until both directions are open and the handshake's round trip is over. Returns what the client has sent by
/// then, or `None` if the client has disconnected.
async fn establish(client: &mut TcpStream, link: &Link, mut settings: watch::Receiver<Settings>) -> Option<Vec<u8>> {
    let mut early = vec![0; EARLY_SIZE_MAX];
    let mut length = 0;
    let handshake = async {
        loop {
            let now = *settings.wait_for(Settings::is_open).await.ok()?;
            tokio::time::sleep(now.forward.delay + now.backward.delay).await;
            if settings.borrow().is_open() {
                return Some(());
            }
        }
    };
    tokio::pin!(handshake);
    loop {
        tokio::select! {
            done = &mut handshake => {
                done?;
                early.truncate(length);
                return Some(early);
            }
            read = read_some(client, &mut early[length..]), if length < EARLY_SIZE_MAX => match read {
                Ok(0) | Err(_) => return None,
                Ok(more) => {
                    link.tally.of(Direction::Forward).took(more);
                    length += more;
                }
            }
        }
    }
}

/// Reads the available bytes. No bytes are lost if the future is cancelled.
async fn read_some(stream: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        stream.ready(Interest::READABLE).await?;
        match stream.try_read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            read => return read,
        }
    }
}
