//! Serves RPC over TCP. The requests of a connection run concurrently.
//!
//! Invariants: nothing is read from a client outside the allowed networks. Memory holds at most one message for each
//! connection, and `REQUESTS_MAX` further ones with their replies.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use ipnet::IpNet;
use meridian_env::net::{TcpListener, TcpStream};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::export::Export;
use crate::service::{Reply, Service};
use crate::wire::TRANSFER_SIZE_MAX;

const CONNECTIONS_MAX: usize = 512;
const REQUESTS_MAX: u32 = 256;
const CONNECTION_REQUESTS_MAX: usize = 16;
const MESSAGE_SIZE_MAX: usize = TRANSFER_SIZE_MAX as usize + 4096;
/// The time for receiving or sending one message.
const MESSAGE_DEADLINE: Duration = Duration::from_secs(30);
/// A connection without requests is closed after this time. Its client connects again when it needs to.
const IDLE_MAX: Duration = Duration::from_secs(360);
/// How long running requests may take after the signal to stop.
const STOP_DEADLINE: Duration = Duration::from_secs(30);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const LAST_FRAGMENT: u32 = 1 << 31;

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("another process has taken this export over; run only one, or give the others --read-only")]
    Replaced,
    #[error("writes to {} were not stored; start the export again, so that its clients repeat them", .0.join(", "))]
    NotStored(Vec<String>),
}

/// Serves the clients in `networks` until `stop` completes, and then stores all buffered writes.
///
/// # Errors
/// See `ServeError`.
pub async fn serve(
    export: Arc<Export>,
    listener: TcpListener,
    networks: &[IpNet],
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let service = Arc::new(Service::new(Arc::clone(&export)));
    let requests = Arc::new(Semaphore::new(REQUESTS_MAX as usize));
    let (mut connections, mut stop) = (JoinSet::new(), std::pin::pin!(stop));
    loop {
        let accepted = tokio::select! {
            biased;
            () = export.replaced.cancelled() => return Err(ServeError::Replaced),
            () = &mut stop => break,
            Some(ended) = connections.join_next() => {
                tracing::debug!(?ended, "an NFS connection has ended");
                continue;
            }
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
        };
        match accepted.map(|(stream, from)| (stream, from.ip().to_canonical())) {
            Ok((stream, client)) if networks.iter().any(|network| network.contains(&client)) => {
                connections.spawn(converse(Arc::clone(&service), Arc::clone(&requests), stream, client));
            }
            Ok((_, client)) => {
                tracing::warn!(%client, "an NFS client was refused, because --allow does not include it")
            }
            Err(error) => {
                tracing::warn!(%error, "an NFS connection was not accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    connections.shutdown().await;
    drop(timeout(STOP_DEADLINE, requests.acquire_many(REQUESTS_MAX)).await);
    let failed = export.close_all("").await;
    if failed.is_empty() { Ok(()) } else { Err(ServeError::NotStored(failed)) }
}

async fn converse(
    service: Arc<Service>,
    requests: Arc<Semaphore>,
    stream: TcpStream,
    client: IpAddr,
) -> io::Result<()> {
    let (input, mut output) = tokio::io::split(stream);
    let (replies, mut ready) = mpsc::channel(CONNECTION_REQUESTS_MAX);
    let receiving = async move {
        let mut input = BufReader::new(input);
        while !timeout(IDLE_MAX, input.fill_buf()).await??.is_empty() {
            let message = timeout(MESSAGE_DEADLINE, receive(&mut input)).await??;
            let slot = replies.clone().reserve_owned().await.map_err(io::Error::other)?;
            let permit = Arc::clone(&requests).acquire_owned().await.map_err(io::Error::other)?;
            let service = Arc::clone(&service);
            meridian_env::spawn(async move { drop(slot.send((service.respond(client, &message).await, permit))) });
        }
        io::Result::Ok(())
    };
    let sending = async {
        while let Some((reply, _permit)) = ready.recv().await {
            let (head, rest): Reply = Option::ok_or(reply, ErrorKind::InvalidData)?;
            let mark = (LAST_FRAGMENT | (head.0.len() + rest.len()) as u32).to_be_bytes();
            let mut message = Buf::chain(&mark[..], &head.0[..]).chain(rest);
            timeout(MESSAGE_DEADLINE, output.write_all_buf(&mut message)).await??;
        }
        io::Result::Ok(())
    };
    futures::future::try_join(receiving, sending).await.map(drop)
}

/// Reads the fragments of one message.
async fn receive(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = Vec::new();
    loop {
        let (mark, start) = (input.read_u32().await?, message.len());
        let end = start + (mark & !LAST_FRAGMENT) as usize;
        if end > MESSAGE_SIZE_MAX {
            return Err(ErrorKind::InvalidData.into());
        }
        message.reserve(end - start);
        while message.len() < end {
            if (&mut *input).take((end - message.len()) as u64).read_buf(&mut message).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        if mark & LAST_FRAGMENT != 0 {
            return Ok(message);
        }
    }
}
