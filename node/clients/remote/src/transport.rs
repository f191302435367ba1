//! Carries the requests of `object_store` over Meridian's own HTTP client, which also runs in the simulation.
//!
//! Invariant: the store is not trusted. A transfer that stalls or trickles fails, and a body that the library reads
//! into memory has a size limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE};
use http::{HeaderValue, Method, Response, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use meridian_boxed::boxed;
use meridian_outside::Dependency;
use meridian_s3_client::{HttpClient, SendError, whole_body};
use object_store::ClientOptions;
use object_store::client::{
    self, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::listing::without_odd_keys;

/// Has the id of the cluster that sends a request to a remote. That cluster's own gateways respond with 421.
/// It is not signed, so its name is not `x-meridian-*`.
pub const SENDER_HEADER: &str = "meridian-sender";
/// A request or a body fails after this time without progress.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How long a store may take to join the parts of an upload.
const COMPLETION_MAX: Duration = Duration::from_secs(120);
/// No request takes longer, whatever its progress.
const REQUEST_MAX: Duration = Duration::from_secs(3600);
/// A download fails when it is `IDLE_MAX` behind this rate, in bytes per second.
const RATE_MIN: f64 = 32_768.0;
/// The buffers of a connection hide the progress of an upload. It gets up to this much time to empty them.
const DRAIN_MAX: Duration = Duration::from_secs(20);
/// The progress of an upload is noted in steps of this many bytes.
const PIECE_SIZE: usize = 64 << 10;
/// The largest listing or error, in bytes.
const DOCUMENT_SIZE_MAX: usize = 16 << 20;

/// What this node has exchanged with a remote since it started. Retries count.
#[derive(Debug, Default)]
pub struct Traffic {
    /// In the order of `KINDS`.
    pub requests: [AtomicU64; 4],
    /// Requests without a complete response, or with the status 401, 403, 429 or 5xx.
    pub failures: AtomicU64,
    pub sent_bytes: AtomicU64,
    pub received_bytes: AtomicU64,
}

/// The kinds of requests that stores price differently.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Read,
    List,
    Write,
    Delete,
}

impl Traffic {
    pub const KINDS: [&str; 4] = ["read", "list", "write", "delete"];

    fn failed(&self, error: SendError) -> HttpError {
        self.failures.fetch_add(1, Ordering::Relaxed);
        let is_timeout = matches!(error, SendError::Timeout(_));
        HttpError::new(if is_timeout { HttpErrorKind::Timeout } else { HttpErrorKind::Request }, error)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Transport {
    pub client: HttpClient,
    pub traffic: Arc<Traffic>,
    pub dependency: Dependency,
    pub sender: HeaderValue,
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<client::HttpClient> {
        Ok(client::HttpClient::new(self.clone()))
    }
}

#[boxed]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        request.headers_mut().insert(SENDER_HEADER, self.sender.clone());
        let has = |pair: &str| request.uri().query().is_some_and(|query| query.split('&').any(|it| it == pair));
        let kind = match *request.method() {
            Method::GET if has("list-type=2") || has("comp=list") => Kind::List,
            Method::GET | Method::HEAD => Kind::Read,
            Method::DELETE => Kind::Delete,
            _ if has("comp=batch") => Kind::Delete,
            _ => Kind::Write,
        };
        let is_completion = has("comp=blocklist")
            || (kind == Kind::Write && request.method() == Method::POST && request.body().content_length() > 0);
        let idle_max = if is_completion { COMPLETION_MAX } else { IDLE_MAX };
        self.traffic.requests[kind as usize].fetch_add(1, Ordering::Relaxed);
        let sent = self.dependency.call(self.send(request, idle_max), fault).await;
        let mut response = sent.map_err(|error| self.traffic.failed(error))?;
        // The library refuses an object with a header that is not ASCII. So encode it as in RFC 2047.
        for value in response.headers_mut().values_mut().filter(|value| !value.as_bytes().is_ascii()) {
            let bytes: Vec<String> = value.as_bytes().iter().map(|byte| format!("={byte:02X}")).collect();
            *value = format!("=?UTF-8?Q?{}?=", bytes.concat()).parse().expect("it is ASCII");
        }
        if is_failure(response.status()) {
            self.traffic.failures.fetch_add(1, Ordering::Relaxed);
        }
        let size_max = match (kind, response.status()) {
            (Kind::Read, StatusCode::OK) => usize::MAX,
            (Kind::Read, StatusCode::PARTIAL_CONTENT) => range_length(&response).unwrap_or(0),
            _ => DOCUMENT_SIZE_MAX,
        };
        let response = response.map(|body| self.watched(Limited::new(body, size_max), idle_max));
        if kind != Kind::List || response.status() != StatusCode::OK {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let page = without_odd_keys(&String::from_utf8_lossy(&body.bytes().await?));
        Ok(Response::from_parts(head, page.into()))
    }
}

impl Transport {
    async fn send(&self, mut request: HttpRequest, idle_max: Duration) -> Result<Response<Incoming>, SendError> {
        let length = request.body().content_length();
        if length == 0 {
            return self.client.send(request.map(|_| whole_body(Bytes::new())), idle_max).await;
        }
        request.headers_mut().insert(CONTENT_LENGTH, length.into());
        let progress = Arc::new(Notify::new());
        let (noted, traffic) = (Arc::clone(&progress), Arc::clone(&self.traffic));
        let request = request.map(|body| {
            let pieces = body.into_data_stream().map_ok(|mut bytes| {
                let next = move || (!bytes.is_empty()).then(|| bytes.split_to(PIECE_SIZE.min(bytes.len())));
                stream::iter(std::iter::from_fn(next)).map(Ok::<Bytes, HttpError>)
            });
            let frames = pieces.try_flatten().map_ok(move |piece| {
                traffic.sent_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
                noted.notify_one();
                Frame::data(piece)
            });
            StreamBody::new(frames.err_into()).boxed_unsync()
        });
        let idle_max = idle_max + time_for(length).min(DRAIN_MAX);
        let stalled = async { while timeout(idle_max, progress.notified()).await.is_ok() {} };
        tokio::select! {
            biased;
            response = self.client.send(request, REQUEST_MAX) => response,
            () = stalled => Err(SendError::Timeout(idle_max)),
        }
    }

    /// Only the time spent waiting for the store counts, so a slow reader causes no timeout.
    fn watched(&self, body: Limited<Incoming>, idle_max: Duration) -> HttpResponseBody {
        let state = (body, idle_max, Arc::clone(&self.traffic));
        let frames = stream::try_unfold(state, move |(mut body, left, traffic)| async move {
            let began = Instant::now();
            let frame = match timeout(left, body.frame()).await {
                Ok(None) => return Ok(None),
                Ok(Some(Ok(frame))) => frame,
                Ok(Some(Err(error))) => return Err(traffic.failed(SendError::Failed(error.to_string()))),
                Err(_) => return Err(traffic.failed(SendError::Timeout(idle_max))),
            };
            let length = frame.data_ref().map_or(0, Bytes::len);
            traffic.received_bytes.fetch_add(length as u64, Ordering::Relaxed);
            let left = (left.saturating_sub(began.elapsed()) + time_for(length)).min(idle_max);
            Ok(Some((frame, (body, left, traffic))))
        });
        HttpResponseBody::new(StreamBody::new(frames))
    }
}

fn is_failure(status: StatusCode) -> bool {
    matches!(status.as_u16(), 401 | 403 | 429 | 500..)
}

fn fault(sent: &Result<Response<Incoming>, SendError>) -> Option<String> {
    match sent {
        Ok(response) => is_failure(response.status()).then(|| format!("it responded with {}", response.status())),
        Err(error) => Some(format!("it is unavailable: {error}")),
    }
}

fn time_for(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / RATE_MIN)
}

/// The library compares this range with the requested one, but not with the body.
fn range_length(response: &Response<Incoming>) -> Option<usize> {
    let text = response.headers().get(CONTENT_RANGE)?.to_str().ok()?.trim().strip_prefix("bytes ")?;
    let (first, last) = text.split_once('/')?.0.split_once('-')?;
    last.parse::<usize>().ok()?.checked_sub(first.parse().ok()?)?.checked_add(1)
}
