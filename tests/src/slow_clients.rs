//! Many clients with slow connections in one process: each receives a response, or sends a body, at a few KB a second.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::cluster::wait_until;

/// Interval between two transfers of a slow client.
const STEP: Duration = Duration::from_secs(1);
/// Pause between two connection attempts, so that the port's accept queue of 1024 does not overflow.
const CONNECT_PAUSE: Duration = Duration::from_micros(500);
/// How long to wait until all clients have started their transfers.
const BEGIN_DEADLINE: Duration = Duration::from_secs(120);

/// A request with a slow transfer.
pub struct SlowRequest {
    pub address: String,
    pub head: Vec<u8>,
    /// Number of zero bytes to send slowly after the head. If it is 0, the response is read slowly instead.
    pub body_size: usize,
    pub bytes_per_second: usize,
}

/// A set of running clients. Dropping it stops them.
pub struct SlowClients {
    _tasks: JoinSet<()>,
    seen: Arc<Seen>,
}

#[derive(Default)]
struct Seen {
    begun: AtomicUsize,
    failures: Mutex<Vec<String>>,
}

impl SlowClients {
    /// Returns once each client has received the first bytes of its response, or sent the first bytes of its body.
    ///
    /// # Errors
    /// The clients did not all begin within `BEGIN_DEADLINE`.
    pub async fn start(requests: Vec<SlowRequest>) -> Result<Self> {
        let (count, seen, mut tasks) = (requests.len(), Arc::new(Seen::default()), JoinSet::new());
        for request in requests {
            let seen = Arc::clone(&seen);
            tasks.spawn(async move {
                if let Err(error) = request.run(&seen).await {
                    seen.failures.lock().expect("no client panics").push(format!("{error:#}"));
                }
            });
            tokio::time::sleep(CONNECT_PAUSE).await;
        }
        let clients = Self { _tasks: tasks, seen };
        let have_begun = async || clients.seen.begun.load(Ordering::Relaxed) == count || !clients.failures().is_empty();
        wait_until("all slow clients having begun", BEGIN_DEADLINE, have_begun).await?;
        Ok(clients)
    }

    /// Errors of the clients: refused requests, and connections that ended early.
    pub fn failures(&self) -> Vec<String> {
        self.seen.failures.lock().expect("no client panics").clone()
    }
}

impl SlowRequest {
    async fn run(self, seen: &Seen) -> Result<()> {
        let mut stream = TcpStream::connect(&self.address).await.context("connect")?;
        stream.write_all(&self.head).await.context("send the head")?;
        if self.body_size > 0 { self.send(&mut stream, seen).await } else { self.receive(&mut stream, seen).await }
    }

    async fn receive(&self, stream: &mut TcpStream, seen: &Seen) -> Result<()> {
        let mut piece = vec![0; self.bytes_per_second];
        let mut size = stream.read(&mut piece).await.context("read the head")?;
        ensure!(piece[..size].starts_with(b"HTTP/1.1 20"), "{}", String::from_utf8_lossy(&piece[..size.min(500)]));
        seen.begun.fetch_add(1, Ordering::Relaxed);
        while size > 0 {
            tokio::time::sleep(STEP).await;
            size = stream.read(&mut piece).await.context("read the body")?;
        }
        anyhow::bail!("the response ended early")
    }

    async fn send(&self, stream: &mut TcpStream, seen: &Seen) -> Result<()> {
        let (zeros, mut left) = (vec![0; self.bytes_per_second], self.body_size);
        let mut response = vec![0; 500];
        while left > 0 {
            let size = left.min(zeros.len());
            stream.write_all(&zeros[..size]).await.context("send the body")?;
            if left == self.body_size {
                seen.begun.fetch_add(1, Ordering::Relaxed);
            }
            left -= size;
            tokio::time::sleep(STEP).await;
            if let Ok(size) = stream.try_read(&mut response) {
                anyhow::bail!("responded before the body's end: {}", String::from_utf8_lossy(&response[..size]));
            }
        }
        let size = stream.read(&mut response).await.context("read the response")?;
        ensure!(response[..size].starts_with(b"HTTP/1.1 20"), "{}", String::from_utf8_lossy(&response[..size]));
        Ok(())
    }
}
