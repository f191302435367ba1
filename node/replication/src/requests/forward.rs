//! Forwards S3 requests that another datacenter has to serve. They are sent with mutual TLS to the bulk port, which
//! nodes use to transfer object bytes. A multipart upload stays in the datacenter where it began
//! (upload-has-one-datacenter). Writes go to a bucket's home, and conditional ones to its decider (one-winner). A read
//! may have to see the earlier writes of a session. If those writes have not arrived here, the read goes to a
//! datacenter that has them (session-waits-for-token).
//!
//! The request is sent unchanged, including signature and `Host`, to `/v1/s3/…`. The client's address and TLS version
//! are in headers that only the bulk port trusts. The datacenter that serves the request makes all decisions itself,
//! and never forwards the request again.
//!
//! Invariants: At most `FORWARDS_MAX` requests are in flight to one datacenter. Another node of that datacenter is
//! tried only if no byte of the request has been sent. A transfer has no overall deadline, and fails only if it stalls.
//! A response that does not come from the remote S3 gateway counts as a failure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, HOST, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri, Version};
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1::SendRequest;
use meridian_object::{DECIDED_FOR_HEADER, ForeignError};
use meridian_types::DatacenterId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};

use crate::local::Local;
use crate::peers::{Link, Peers};

/// The maximum number of concurrent requests that this node forwards to one datacenter. The limit is high enough for
/// many clients with slow uploads.
const FORWARDS_MAX: usize = 1024;
/// The longest time without progress on the request, or on the response's body.
const STALL_MAX: Duration = Duration::from_secs(30);
/// How long the response may take to begin after the whole request was sent. The serving datacenter may also wait for
/// replication, so `session_wait` and `remote_ack_wait` are added to this limit. `WORK_WAIT` applies to requests that
/// copy or assemble bytes, and `RESPONSE_WAIT` to all others.
const RESPONSE_WAIT: Duration = Duration::from_secs(30);
const WORK_WAIT: Duration = Duration::from_secs(600);
/// A conditional write reuses a connection that has been idle for less than this, which saves two round trips. An older
/// one may have been cut meanwhile, and only a new connection shows that quickly.
const IDLE_MAX: Duration = Duration::from_secs(5);
const IDLE_CONNECTIONS_MAX: usize = 32;
/// The header that names the source of a copy.
const COPY_HEADER: &str = "x-amz-copy-source";
/// The maximum number of bytes kept from an error response of the bulk port itself.
const REASON_SIZE_MAX: usize = 300;
/// The path prefix of forwarded requests.
pub const FORWARD_PREFIX: &str = "/v1/s3";
/// The client's address, and the TLS version of its connection.
pub const CLIENT_HEADER: &str = "meridian-client";
pub const CLIENT_TLS_HEADER: &str = "meridian-client-tls";
/// Marks a response as coming from the remote S3 gateway, not from the bulk port itself.
pub const RESPONDED_HEADER: &str = "meridian-answered";
/// Headers that apply to one connection only.
const HOP_HEADERS: [HeaderName; 4] = [CONNECTION, TE, TRANSFER_ENCODING, UPGRADE];

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// A body in transit between datacenters.
pub type ForwardBody = UnsyncBoxBody<Bytes, BoxError>;

/// The client of a forwarded request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForwardedClient {
    pub address: Option<IpAddr>,
    /// The name of the TLS version; `None` if the client uses plain HTTP.
    pub tls: Option<String>,
}

/// Limits the requests in flight to each datacenter. Each request holds one slot (a semaphore permit).
#[derive(Default)]
struct Forwards(Mutex<BTreeMap<DatacenterId, Arc<Semaphore>>>);

impl Forwards {
    fn slot(&self, to: DatacenterId) -> Option<OwnedSemaphorePermit> {
        let mut slots = self.0.lock();
        let slots = slots.entry(to).or_insert_with(|| Arc::new(Semaphore::new(FORWARDS_MAX)));
        Arc::clone(slots).try_acquire_owned().ok()
    }
}

/// The connections to each datacenter whose last request has ended, with the time of that. The newest is last.
#[derive(Default)]
struct IdleConnections(Mutex<BTreeMap<DatacenterId, Vec<IdleSince>>>);

type IdleSince = (Instant, SendRequest<ForwardBody>);

impl IdleConnections {
    fn take(&self, to: DatacenterId) -> Option<SendRequest<ForwardBody>> {
        let mut all = self.0.lock();
        let idle = all.get_mut(&to)?;
        idle.retain(|(since, sender)| since.elapsed() < IDLE_MAX && sender.is_ready());
        idle.pop().map(|(_, sender)| sender)
    }

    /// Keeps a connection once its response has been read.
    async fn keep(self: Arc<Self>, to: DatacenterId, mut sender: SendRequest<ForwardBody>) {
        if sender.ready().await.is_ok() {
            let mut all = self.0.lock();
            let idle = all.entry(to).or_default();
            if idle.len() < IDLE_CONNECTIONS_MAX {
                idle.push((Instant::now(), sender));
            }
        }
    }
}

/// Forwards S3 requests to other datacenters.
pub struct Forwarding {
    local: Arc<Local>,
    peers: Arc<Peers>,
    forwards: Forwards,
    idle: Arc<IdleConnections>,
}

impl Forwarding {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            forwards: Forwards::default(),
            idle: Arc::default(),
        })
    }

    /// Whether `datacenter` is a member of the cluster other than this datacenter.
    pub fn is_other_member(&self, datacenter: DatacenterId) -> bool {
        self.peers.sources().contains(datacenter)
    }

    /// Forwards a request to another datacenter.
    ///
    /// # Errors
    /// `NotFound` if `to` is not a member. `Unreachable` if too many requests are in flight, if no node of that
    /// datacenter can be reached, or if the exchange failed. After a failed exchange, the outcome of the request is
    /// unknown.
    pub async fn forward(
        &self,
        to: DatacenterId,
        request: Request<ForwardBody>,
        client: &ForwardedClient,
    ) -> Result<Response<ForwardBody>, ForeignError> {
        let source = self.peers.sources().get(to).ok_or_else(|| ForeignError::no_member(to))?;
        let failed = |reason: String| ForeignError::Unreachable { datacenter: source.peer.name.to_string(), reason };
        let Some(slot) = self.forwards.slot(to) else {
            return Err(failed(format!("{FORWARDS_MAX} forwarded requests are already in flight")));
        };
        let limits = &self.local.config.limits;
        let waits = limits.session_wait + limits.remote_ack_wait;
        let response_wait = if works_long(&request) { WORK_WAIT } else { RESPONSE_WAIT } + waits;
        let progress = Progress::new(response_wait, request.body().is_end_stream());
        let request = prepared(request, client).map_err(|reason| failed(reason.to_owned()))?;
        let request = request.map(|body| Watched { body, progress: Arc::clone(&progress) }.boxed_unsync());
        let is_for_decider = request.headers().contains_key(DECIDED_FOR_HEADER);
        let exchange = async {
            let mut sender = match is_for_decider.then(|| self.idle.take(to)).flatten() {
                Some(sender) => sender,
                None => connect(source.links_in_turn()).await?,
            };
            let response = checked(responded(sender.send_request(request), &progress).await?).await?;
            if is_for_decider {
                meridian_env::spawn(Arc::clone(&self.idle).keep(to, sender));
            }
            Ok(response)
        };
        let response = exchange.await.map_err(failed)?;
        Ok(response.map(|body| patient(body, slot)))
    }
}

/// Whether a request copies bytes, or assembles an object from its parts.
fn works_long<B>(request: &Request<B>) -> bool {
    let completes =
        request.method() == Method::POST && request.uri().query().is_some_and(|query| query.contains("uploadId"));
    completes || request.headers().contains_key(COPY_HEADER)
}

async fn connect(links: Vec<Arc<Link>>) -> Result<SendRequest<ForwardBody>, String> {
    let mut reason = "it has no nodes".to_owned();
    for link in links {
        match link.bulk.dial().await {
            Ok(sender) => return Ok(sender),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(reason)
}

/// Waits for the response header. Fails when the request has made no progress for too long.
async fn responded<B>(
    response: impl Future<Output = hyper::Result<Response<B>>>,
    progress: &Progress,
) -> Result<Response<B>, String> {
    let mut response = pin!(response);
    loop {
        let until = progress.patience_ends();
        tokio::select! {
            response = &mut response => return response.map_err(|error| error.to_string()),
            () = tokio::time::sleep_until(until) => {
                if progress.patience_ends() <= until {
                    return Err(progress.reason());
                }
            }
        }
    }
}

/// Returns the response if it comes from the remote S3 gateway. A response from the bulk port itself is returned as an
/// error.
async fn checked<B>(response: Response<B>) -> Result<Response<B>, String>
where
    B: Body<Data = Bytes, Error: Into<BoxError>>,
{
    let (mut head, body) = response.into_parts();
    if head.headers.remove(RESPONDED_HEADER).is_none() {
        let text = tokio::time::timeout(STALL_MAX, Limited::new(body, REASON_SIZE_MAX).collect()).await;
        let text = text.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
        return Err(format!("it returned {}: {}", head.status, String::from_utf8_lossy(&text)));
    }
    HOP_HEADERS.iter().filter(|name| **name != CONNECTION).for_each(|name| drop(head.headers.remove(name)));
    Ok(Response::from_parts(head, body))
}

/// Converts a client's request to the form that is sent to the other datacenter.
fn prepared<B>(request: Request<B>, client: &ForwardedClient) -> Result<Request<B>, &'static str> {
    let (mut parts, body) = request.into_parts();
    if let (false, Some(authority)) = (parts.headers.contains_key(HOST), parts.uri.authority()) {
        // HTTP/2 carries the host in the URI. Copy it to the `Host` header, because the signature covers it.
        let host = HeaderValue::from_str(authority.as_str()).map_err(|_| "the request's host is invalid")?;
        parts.headers.insert(HOST, host);
    }
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    parts.uri = format!("{FORWARD_PREFIX}{path}").parse().map_err(|_| "its path is too long")?;
    parts.version = Version::HTTP_11;
    HOP_HEADERS.iter().for_each(|name| drop(parts.headers.remove(name)));
    let said =
        [(CLIENT_HEADER, client.address.map(|address| address.to_string())), (CLIENT_TLS_HEADER, client.tls.clone())];
    for (name, value) in said {
        parts.headers.remove(name); // not trusted when the client sets it
        if let Some(value) = value {
            parts.headers.insert(name, HeaderValue::from_str(&value).map_err(|_| "invalid client header value")?);
        }
    }
    Ok(Request::from_parts(parts, body))
}

/// Restores a forwarded request's head in the datacenter that serves it: the original path, and the client.
///
/// # Errors
/// The path is not the path of a forwarded request.
pub fn unwrapped(uri: &Uri, headers: &mut HeaderMap) -> Result<(Uri, ForwardedClient), &'static str> {
    let path = uri.path_and_query().and_then(|path| path.as_str().strip_prefix(FORWARD_PREFIX));
    let uri = path.filter(|path| path.starts_with('/')).and_then(|path| path.parse().ok()).ok_or("no such path")?;
    let address = headers.remove(CLIENT_HEADER).and_then(|client| client.to_str().ok()?.parse().ok());
    let tls = headers.remove(CLIENT_TLS_HEADER).and_then(|tls| Some(tls.to_str().ok()?.to_owned()));
    Ok((uri, ForwardedClient { address, tls }))
}

/// Tracks the progress of a request.
struct Progress {
    state: Mutex<(Instant, bool)>,
    /// How long the response may take to begin.
    response_wait: Duration,
}

impl Progress {
    fn new(response_wait: Duration, ended: bool) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new((Instant::now(), ended)), response_wait })
    }

    fn moved(&self, ended: bool) {
        *self.state.lock() = (Instant::now(), ended);
    }

    fn wait(&self, ended: bool) -> Duration {
        if ended { self.response_wait } else { STALL_MAX }
    }

    fn patience_ends(&self) -> Instant {
        let (last, ended) = *self.state.lock();
        last + self.wait(ended)
    }

    fn reason(&self) -> String {
        let ended = self.state.lock().1;
        let what = if ended { "no response" } else { "no byte of the request was sent" };
        format!("{what} within {} s", self.wait(ended).as_secs())
    }
}

/// A request's body that reports its progress.
struct Watched {
    body: ForwardBody,
    progress: Arc<Progress>,
}

impl Body for Watched {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.progress.moved(frame.is_none() || self.body.is_end_stream());
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Wraps a response body so that a stalled transfer fails. The wrapper holds the slot of the request until the body is
/// dropped.
pub(crate) fn patient<B>(body: B, slot: OwnedSemaphorePermit) -> ForwardBody
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    StallLimited::new(body, slot).boxed_unsync()
}

/// A response's body that fails when it makes no progress. It holds the slot of its request.
struct StallLimited<B> {
    body: B,
    stall: Pin<Box<Sleep>>,
    /// Whether the reader is waiting for bytes. The stall timer runs only then, so a slow client does not trigger it.
    is_waited_for: bool,
    _slot: OwnedSemaphorePermit,
}

impl<B> StallLimited<B> {
    fn new(body: B, slot: OwnedSemaphorePermit) -> Self {
        Self { body, stall: Box::pin(tokio::time::sleep(STALL_MAX)), is_waited_for: false, _slot: slot }
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for StallLimited<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(frame) => {
                self.is_waited_for = false;
                Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
            }
            Poll::Pending => {
                if !std::mem::replace(&mut self.is_waited_for, true) {
                    self.stall.as_mut().reset(Instant::now() + STALL_MAX);
                }
                ready!(self.stall.as_mut().poll(cx));
                let text = format!("no byte came from the other datacenter within {} s", STALL_MAX.as_secs());
                Poll::Ready(Some(Err(text.into())))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::StreamBody;

    fn datacenter(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    #[test]
    fn forwarding_restores_the_request_header_of_the_client() {
        let client = ForwardedClient { address: "10.0.0.7".parse().ok(), tls: Some("TLSv1.3".to_owned()) };
        let request = Request::builder().uri("http://h/b/a%20b?uploadId=1&partNumber=2");
        let request = request.header(CLIENT_HEADER, "1.2.3.4").header(CONNECTION, "close").body(()).unwrap();
        let sent = prepared(request, &client).unwrap();
        assert_eq!((sent.uri().path(), &sent.headers()[HOST]), ("/v1/s3/b/a%20b", &HeaderValue::from_static("h")));
        let (mut parts, ()) = sent.into_parts();
        let (uri, came) = unwrapped(&parts.uri, &mut parts.headers).unwrap();
        assert_eq!((uri.to_string().as_str(), came), ("/b/a%20b?uploadId=1&partNumber=2", client));
        assert_eq!(parts.headers.len(), 1, "only the host is left");
        // Over plain HTTP a client can't claim to use TLS.
        let forged = Request::builder().uri("/b/k").header(CLIENT_TLS_HEADER, "TLSv1.3").body(()).unwrap();
        assert!(!prepared(forged, &ForwardedClient::default()).unwrap().headers().contains_key(CLIENT_TLS_HEADER));
        for path in ["/v1/s3", "/v1/s3x/b", "/v1/needle/1"] {
            assert!(unwrapped(&path.parse().unwrap(), &mut HeaderMap::new()).is_err(), "{path}");
        }
    }

    #[test]
    fn forwarding_slots_are_per_datacenter() {
        let forwards = Forwards::default();
        let taken: Vec<_> = (0..FORWARDS_MAX).map(|_| forwards.slot(datacenter(2)).unwrap()).collect();
        assert!(forwards.slot(datacenter(2)).is_none() && forwards.slot(datacenter(3)).is_some());
        drop(taken);
        assert!(forwards.slot(datacenter(2)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn forwarded_requests_time_out_only_without_progress() {
        let began = Instant::now();
        let (progress, never) =
            (Progress::new(WORK_WAIT, false), std::future::pending::<hyper::Result<Response<()>>>());
        let moving = async {
            for _ in 0..100 {
                tokio::time::sleep(STALL_MAX - Duration::from_secs(1)).await;
                progress.moved(false);
            }
            std::future::pending::<()>().await;
        };
        let stuck =
            tokio::select! { response = responded(never, &progress) => response, () = moving => unreachable!() };
        assert!(stuck.unwrap_err().contains("no byte of the request"));
        assert_eq!(began.elapsed(), 99 * Duration::from_secs(29) + Duration::from_secs(29) + STALL_MAX);
        // Once the whole request is sent, the longer limit `WORK_WAIT` applies.
        let (began, progress) = (Instant::now(), Progress::new(WORK_WAIT, false));
        progress.moved(true);
        let late = responded(std::future::pending::<hyper::Result<Response<()>>>(), &progress).await;
        assert!(late.unwrap_err().contains("no response within 600 s"));
        assert_eq!(began.elapsed(), WORK_WAIT);
    }

    #[test]
    fn only_copies_and_multipart_completions_may_take_long() {
        let request = |method, uri: &str| Request::builder().method(method).uri(uri);
        assert!(!works_long(&request(Method::PUT, "/b/k").body(()).unwrap()));
        assert!(!works_long(&request(Method::DELETE, "/b/k?uploadId=x").body(()).unwrap()));
        assert!(works_long(&request(Method::PUT, "/b/k").header(COPY_HEADER, "/b/a").body(()).unwrap()));
        assert!(works_long(&request(Method::POST, "/b/k?uploadId=x").body(()).unwrap()));
    }

    #[tokio::test]
    async fn errors_of_the_remote_port_are_not_returned_as_gateway_responses() {
        let response =
            |text: &'static str| Response::builder().status(503).body(http_body_util::Full::from(text)).unwrap();
        let refused = checked(response("this node is starting")).await.unwrap_err();
        assert!(refused.contains("503") && refused.contains("this node is starting"), "{refused}");
        let endless = checked(response(&*"x".repeat(9000).leak())).await.unwrap_err();
        assert!(endless.len() < 2 * REASON_SIZE_MAX, "{} bytes are kept", endless.len());
        let mut of_gateway = response("<Error/>");
        of_gateway.headers_mut().insert(RESPONDED_HEADER, HeaderValue::from_static("s3"));
        of_gateway.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        let response = checked(of_gateway).await.unwrap();
        assert!(response.status() == 503 && response.headers().is_empty(), "{response:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_does_not_trigger_the_stall_timeout() {
        let forwards = Forwards::default();
        let slow = futures::stream::unfold(0, |number| async move {
            tokio::time::sleep(STALL_MAX - Duration::from_secs(1)).await;
            (number < 3).then(|| (Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"piece"))), number + 1))
        });
        let slow = Box::pin(slow);
        let mut body = StallLimited::new(StreamBody::new(slow), forwards.slot(datacenter(2)).unwrap()).boxed_unsync();
        for _ in 0..3 {
            tokio::time::sleep(10 * STALL_MAX).await; // the client is busy with earlier bytes
            assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "piece");
        }
        assert!(body.frame().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_responses_are_aborted_and_release_their_slot() {
        let forwards = Forwards::default();
        let slot = forwards.slot(datacenter(2)).unwrap();
        let first = futures::stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"first")))]);
        let stream = futures::StreamExt::chain(first, futures::stream::pending());
        let mut body = StallLimited::new(StreamBody::new(stream), slot).boxed_unsync();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "first");
        let began = Instant::now();
        assert!(body.frame().await.unwrap().unwrap_err().to_string().contains("within 30 s"));
        assert_eq!(began.elapsed(), STALL_MAX);
        drop(body);
        let all: Vec<_> = (0..FORWARDS_MAX).map_while(|_| forwards.slot(datacenter(2))).collect();
        assert_eq!(all.len(), FORWARDS_MAX);
    }
}
