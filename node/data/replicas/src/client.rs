//! The client for the bulk port of one other node. It uses HTTP/1.1 over the cluster's mutual TLS, because bodies with
//! a Content-Length cost a quarter as much as gRPC streams. The pieces of a request body are written to the socket
//! without being concatenated first.
//!
//! Invariants: a client has at most `CONNECTIONS_MAX` pooled connections; every call has a deadline; a response that
//! exceeds the call's size limit is refused and is not buffered.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Method, Request, StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use meridian_wire::tls::Identity;
use meridian_wire::{Dialer, Pipe};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::BufReader;
use tokio::sync::Semaphore;

use crate::error::PeerError;

/// In the response to a range request, this header gives the committed length of the volume.
pub const COMMITTED_HEADER: &str = "meridian-committed";
/// The maximum number of connections in one pool. Calls that must not wait for each other use separate clients.
const CONNECTIONS_MAX: usize = 8;
/// How long a node may take to begin its response to a read or a delete. The node only has to access its disk, so a
/// longer delay indicates a broken link.
const HEAD_MAX: Duration = Duration::from_secs(3);
/// How long the body of such a response may make no progress.
const STALL_MAX: Duration = Duration::from_secs(10);
const READ_BUFFER_BYTES: usize = 64 << 10;
/// The maximum size of an error response, and the number of its bytes that an error shows.
const REFUSAL_SIZE_MAX: usize = 64 << 10;
const REASON_LENGTH_MAX: usize = 300;

/// Buffers the reads of a bulk connection below TLS, which would otherwise make a system call for every 4 KiB.
pub fn buffered<S: Pipe>(pipe: S) -> BufReader<S> {
    BufReader::with_capacity(READ_BUFFER_BYTES, pipe)
}

/// A pool of connections to one peer node.
pub struct PeerClient {
    address: String,
    server_name: ServerName<'static>,
    dialer: Dialer,
    identity: Identity,
    connect_timeout: Duration,
    idle: Mutex<Vec<SendRequest<Pieces>>>,
    permits: Semaphore,
}

/// Bytes of a volume's file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedRange {
    pub bytes: Bytes,
    /// The committed length of the volume when the bytes were read, if the node reported it.
    pub committed: Option<u64>,
}

/// One request.
struct Wanted<'a> {
    method: Method,
    path: &'a str,
    body: &'a [Bytes],
    limit: usize,
    /// How long the response may take to begin. With `None`, only the deadline of the call limits the response.
    head_max: Option<Duration>,
    /// Whether a partial body is returned when the transfer stalls.
    partial_is_useful: bool,
}

impl<'a> Wanted<'a> {
    fn get(path: &'a str, limit: usize) -> Self {
        Self { method: Method::GET, path, body: &[], limit, head_max: Some(HEAD_MAX), partial_is_useful: false }
    }
}

impl PeerClient {
    /// Connects only when the first call is made.
    ///
    /// # Errors
    /// `Name` when the server name is not valid.
    pub fn new(
        address: String,
        server_name: String,
        (dialer, identity): (&Dialer, &Identity),
        connect_timeout: Duration,
    ) -> Result<Self, PeerError> {
        let name = ServerName::try_from(server_name.clone()).map_err(|_| PeerError::Name { name: server_name })?;
        Ok(Self {
            address,
            server_name: name,
            dialer: dialer.clone(),
            identity: identity.clone(),
            connect_timeout,
            idle: Mutex::new(Vec::new()),
            permits: Semaphore::new(CONNECTIONS_MAX),
        })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// POSTs `body` and returns the whole response body, which must not be longer than `limit` bytes.
    ///
    /// # Errors
    /// `Refused` if the peer has refused the call. After any other error it is unknown whether the peer performed the
    /// call.
    pub async fn post(&self, path: &str, body: &[Bytes], limit: usize, deadline: Duration) -> Result<Bytes, PeerError> {
        let wanted = Wanted { method: Method::POST, body, head_max: None, ..Wanted::get(path, limit) };
        Ok(self.fetch(wanted, deadline).await?.bytes)
    }

    /// GETs `path` and returns the whole body, which must not be longer than `limit` bytes.
    pub async fn get(&self, path: &str, limit: usize, deadline: Duration) -> Result<Bytes, PeerError> {
        Ok(self.fetch(Wanted::get(path, limit), deadline).await?.bytes)
    }

    /// DELETEs `path`.
    pub async fn delete(&self, path: &str, deadline: Duration) -> Result<(), PeerError> {
        self.fetch(Wanted { method: Method::DELETE, ..Wanted::get(path, 0) }, deadline).await.map(drop)
    }

    /// GETs a range of a volume. `wait` is the `wait_ms` parameter in `path`: how long the node may wait for new bytes.
    /// If the body stalls after some bytes have arrived, these bytes are returned.
    pub async fn get_range(
        &self,
        path: &str,
        limit: usize,
        wait: Duration,
        deadline: Duration,
    ) -> Result<FetchedRange, PeerError> {
        let wanted = Wanted { head_max: Some(wait + HEAD_MAX), partial_is_useful: true, ..Wanted::get(path, limit) };
        self.fetch(wanted, deadline).await
    }

    async fn fetch(&self, wanted: Wanted<'_>, deadline: Duration) -> Result<FetchedRange, PeerError> {
        let exchange = async {
            let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
            let mut connection = self.connection().await?;
            let (status, range, is_whole) = self.exchange(&mut connection, &wanted).await?;
            let address = || self.address.clone();
            let outcome = if status.is_success() {
                Ok(range)
            } else if status == StatusCode::CONFLICT
                && wanted.method == Method::POST
                && let Ok(refusal) = serde_json::from_slice(&range.bytes)
            {
                Err(PeerError::Refused { address: address(), refusal })
            } else {
                let reason = String::from_utf8_lossy(&range.bytes[..range.bytes.len().min(REASON_LENGTH_MAX)]);
                return Err(PeerError::Status { address: address(), status, reason: reason.into_owned() });
            };
            if is_whole && !connection.is_closed() {
                self.idle.lock().push(connection); // the permits limit the size of this pool
            }
            outcome
        };
        let result = tokio::time::timeout(deadline, exchange).await.unwrap_or_else(|_| Err(self.late(deadline)));
        if matches!(result, Err(PeerError::Deadline { .. })) {
            self.idle.lock().clear(); // the idle connections are probably dead too
        }
        result
    }

    fn late(&self, after: Duration) -> PeerError {
        PeerError::Deadline { address: self.address.clone(), after_ms: after.as_millis() }
    }

    fn broke(&self, source: hyper::Error) -> PeerError {
        PeerError::Exchange { address: self.address.clone(), source }
    }

    async fn within<T>(&self, limit: Option<Duration>, step: impl Future<Output = T>) -> Result<T, PeerError> {
        match limit {
            Some(limit) => tokio::time::timeout(limit, step).await.map_err(|_| self.late(limit)),
            None => Ok(step.await),
        }
    }

    async fn connection(&self) -> Result<SendRequest<Pieces>, PeerError> {
        while let Some(mut connection) = { self.idle.lock().pop() } {
            if connection.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        self.dial().await
    }

    /// Opens a new connection outside the pool, for requests with bodies of type `B`.
    pub async fn dial<B>(&self) -> Result<SendRequest<B>, PeerError>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        let connect = async {
            let pipe = self.dialer.connect(&self.address).await?;
            self.identity.connect_bulk(self.server_name.clone(), buffered(pipe)).await
        };
        let stream = tokio::time::timeout(self.connect_timeout, connect)
            .await
            .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
            .map_err(|source| PeerError::Connect { address: self.address.clone(), source })?;
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| self.broke(error))?;
        meridian_env::spawn(async move {
            if let Err(error) = driver.await {
                tracing::debug!(%error, "a bulk connection ended");
            }
        });
        Ok(sender)
    }

    /// Returns the status and the body of the response, and whether the body is complete.
    async fn exchange(
        &self,
        connection: &mut SendRequest<Pieces>,
        wanted: &Wanted<'_>,
    ) -> Result<(StatusCode, FetchedRange, bool), PeerError> {
        let request = Request::builder()
            .method(wanted.method.clone())
            .uri(wanted.path)
            .header(header::HOST, self.address.as_str())
            .body(Pieces::new(wanted.body))
            .expect("paths are made of words and numbers");
        let response = self.within(wanted.head_max, connection.send_request(request)).await?;
        let response = response.map_err(|error| self.broke(error))?;
        let status = response.status();
        let committed = response.headers().get(COMMITTED_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        let mut body = response.into_body();
        let limit = if status.is_success() { wanted.limit } else { REFUSAL_SIZE_MAX };
        let announced = body.size_hint().exact().unwrap_or(0);
        let too_long = |got: u64| PeerError::TooLong { address: self.address.clone(), got, limit };
        if announced > limit as u64 {
            return Err(too_long(announced));
        }
        let mut bytes = BytesMut::with_capacity(announced as usize);
        let is_whole = loop {
            let frame = match self.within(wanted.head_max.and(Some(STALL_MAX)), body.frame()).await {
                Ok(Some(frame)) => frame.map_err(|error| self.broke(error))?,
                Ok(None) => break true,
                Err(_) if status.is_success() && wanted.partial_is_useful && !bytes.is_empty() => break false,
                Err(late) => return Err(late),
            };
            if let Ok(data) = frame.into_data() {
                if bytes.len() + data.len() > limit {
                    return Err(too_long((bytes.len() + data.len()) as u64));
                }
                bytes.extend_from_slice(&data);
            }
        };
        Ok((status, FetchedRange { bytes: bytes.freeze(), committed }, is_whole))
    }
}

/// A request body that consists of several pieces. Its total length is known in advance.
#[derive(Debug, Default)]
struct Pieces {
    pieces: VecDeque<Bytes>,
    left: u64,
}

impl Pieces {
    fn new(pieces: &[Bytes]) -> Self {
        let left = pieces.iter().map(|piece| piece.len() as u64).sum();
        Self { pieces: pieces.iter().cloned().collect(), left }
    }
}

impl Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let piece = self.pieces.pop_front();
        self.left -= piece.as_ref().map_or(0, |piece| piece.len() as u64);
        Poll::Ready(piece.map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
