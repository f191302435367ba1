//! Tracks every request at a port that serves clients (S3 or REST). This module generates request ids, counts the bytes
//! of bodies, and collects the gateway's information about the request. After the response has been sent, the module
//! adds a line to the access log.
//!
//! Invariants:
//! - Each request has exactly one log line, even if the client disconnects before or during the response.
//! - The resource in `AccessNote::held` is released when the response's body ends, and not before.
//! - At most one large piece (data frame) of a response's body waits to be sent.

use std::any::Any;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::task::AtomicWaker;
use http::request::Parts;
use http::{Method, Response, Version, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use crate::access::{AccessLog, AccessRecord};
use crate::peer::Peer;
use crate::stall::Stall;

/// A piece of a response that has at least this size must be sent before the next piece is produced.
const UNSENT_SIZE_MIN: usize = 16 << 10;

/// Generates ids that are unique in this process and hard to predict.
#[derive(Debug, Default)]
pub struct RequestIds {
    seed: RandomState,
    next: AtomicU64,
}

impl RequestIds {
    pub fn new() -> Self {
        Self::default()
    }

    /// 16 hex digits, like S3's.
    pub fn next(&self) -> String {
        format!("{:016X}", self.seed.hash_one(self.next.fetch_add(1, Ordering::Relaxed)))
    }
}

/// A gateway's information about a request. The gateway passes it in the extensions of the response.
#[derive(Clone, Default)]
pub struct AccessNote {
    /// The id in the response.
    pub request_id: String,
    pub operation: Option<&'static str>,
    /// The access key whose signature was verified.
    pub access_key: Option<String>,
    pub bucket: Option<String>,
    pub key: Option<String>,
    pub error_code: Option<String>,
    /// 32 hex digits. Set if this node or the client traces the request.
    pub trace_id: Option<String>,
    /// A resource that is released once the response's body has ended, such as the request's `KeyPermit` (its slot
    /// among the concurrent requests of its access key).
    pub held: Option<Arc<dyn Any + Send + Sync>>,
}

type StdError = Box<dyn std::error::Error + Send + Sync>;

/// No byte of a request's body arrived for too long.
#[derive(Debug, thiserror::Error)]
#[error("the request's body stalled for too long")]
pub struct SlowBody;

/// The body of a request, with its bytes counted.
pub type RequestBody = Metered<Incoming>;

/// A body that counts its bytes as they pass, and fails after too long a pause.
pub struct Metered<B> {
    body: B,
    bytes: Arc<AtomicU64>,
    idle: Option<Stall>,
}

impl<B> Metered<B> {
    /// Wraps a body that did not arrive through a client port.
    pub fn unmeasured(body: B) -> Self {
        Self { body, bytes: Arc::default(), idle: None }
    }
}

impl<B> Body for Metered<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = &mut *self;
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            let slow = this.idle.as_mut().is_some_and(|idle| idle.is_over(cx));
            return if slow { Poll::Ready(Some(Err(Box::new(SlowBody)))) } else { Poll::Pending };
        };
        if let Some(idle) = &mut this.idle {
            idle.reset();
        }
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Tracks one request, from the arrival of its headers to the end of its response.
pub(crate) struct Entry {
    log: Option<Arc<AccessLog>>,
    record: AccessRecord,
    started: Instant,
    bytes_in: Arc<AtomicU64>,
    is_head: bool,
    held: Option<Arc<dyn Any + Send + Sync>>,
}

impl Entry {
    /// `port` is the name of the port in `log`. The body fails after a pause of `idle_timeout`.
    pub fn begin<B>(
        port: &'static str,
        log: Option<&Arc<AccessLog>>,
        parts: &Parts,
        peer: Peer,
        body: B,
        idle_timeout: Option<Duration>,
    ) -> (Self, Metered<B>) {
        let bytes_in = Arc::new(AtomicU64::new(0));
        let record = if log.is_some() { record_of(port, parts, peer) } else { AccessRecord::default() };
        let entry = Self {
            log: log.cloned(),
            record,
            started: Instant::now(),
            bytes_in: Arc::clone(&bytes_in),
            is_head: parts.method == Method::HEAD,
            held: None,
        };
        let idle = idle_timeout.map(Stall::new);
        (entry, Metered { body, bytes: bytes_in, idle })
    }

    /// Wraps the response, so that the request is logged and its resources are released when the body ends.
    pub fn follow<B: Body>(mut self, mut response: Response<B>) -> Response<ResponseBody<B>> {
        let note = response.extensions_mut().remove::<AccessNote>().unwrap_or_default();
        self.held = note.held;
        if self.log.is_some() {
            let record = &mut self.record;
            record.status = Some(response.status().as_u16());
            (record.request_id, record.trace_id) = (note.request_id, note.trace_id);
            (record.operation, record.access_key) = (note.operation, note.access_key);
            (record.bucket, record.key, record.error_code) = (note.bucket, note.key, note.error_code);
        }
        // hyper does not read the body of a response to HEAD, and stops at the announced length of a response.
        let ended = self.is_head || response.body().is_end_stream();
        let length = response.headers().get(header::CONTENT_LENGTH);
        let length = length.and_then(|value| value.to_str().ok()?.parse().ok());
        response.map(|body| ResponseBody { body, length, ended, entry: self, unsent: None })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Some(log) = &self.log {
            let mut record = std::mem::take(&mut self.record);
            record.bytes_in = self.bytes_in.load(Ordering::Relaxed);
            record.duration_us = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX);
            log.add(record);
        }
    }
}

/// The body of a response. The request is logged and its resources are released when this body is dropped.
pub(crate) struct ResponseBody<B> {
    body: B,
    length: Option<u64>,
    ended: bool,
    entry: Entry,
    /// The previous piece, which must be sent before the next one is produced.
    unsent: Option<Arc<Unsent>>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for ResponseBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        if let Some(unsent) = &this.unsent {
            std::task::ready!(unsent.poll_sent(cx));
            this.unsent = None;
        }
        match std::task::ready!(Pin::new(&mut this.body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                let size = frame.data_ref().map_or(0, Bytes::len);
                this.entry.record.bytes_out += size as u64;
                this.ended = this.length == Some(this.entry.record.bytes_out) || this.body.is_end_stream();
                if this.ended || size < UNSENT_SIZE_MIN {
                    return Poll::Ready(Some(Ok(frame)));
                }
                let unsent = this.unsent.insert(Arc::default());
                Poll::Ready(Some(Ok(frame.map_data(|bytes| Unsent::watch(unsent, bytes)))))
            }
            None => {
                this.ended = true;
                Poll::Ready(None)
            }
            failed => Poll::Ready(failed),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> Drop for ResponseBody<B> {
    fn drop(&mut self) {
        self.entry.record.whole = self.ended;
    }
}

/// Signals when a piece of a response has been sent. Without this, hyper would read ahead of a slow client, and each
/// waiting piece would hold memory.
#[derive(Default)]
struct Unsent {
    is_sent: AtomicBool,
    waker: AtomicWaker,
}

impl Unsent {
    /// Wraps `bytes` so that dropping them signals `unsent`.
    fn watch(unsent: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Watched { bytes, unsent: Arc::clone(unsent) })
    }

    fn poll_sent(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        if self.is_sent.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}

struct Watched {
    bytes: Bytes,
    unsent: Arc<Unsent>,
}

impl AsRef<[u8]> for Watched {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.unsent.is_sent.store(true, Ordering::Release);
        self.unsent.waker.wake();
    }
}

fn record_of(port: &'static str, parts: &Parts, peer: Peer) -> AccessRecord {
    let header = |name| parts.headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    AccessRecord {
        port,
        remote: Some(canonical(peer.address)),
        tls: peer.tls.map(crate::peer::TlsVersion::name),
        version: match parts.version {
            Version::HTTP_2 => "HTTP/2",
            Version::HTTP_10 => "HTTP/1.0",
            _ => "HTTP/1.1",
        },
        method: parts.method.to_string(),
        path: parts.uri.path().to_owned(),
        query: parts.uri.query().map(str::to_owned),
        user_agent: header(header::USER_AGENT),
        ..AccessRecord::default()
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ_and_have_sixteen_digits() {
        let ids = RequestIds::new();
        let mut seen: Vec<String> = (0..1000).map(|_| ids.next()).collect();
        assert!(seen.iter().all(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit())));
        seen.sort();
        seen.dedup();
        assert_eq!(seen.len(), 1000);
    }
}
