//! Forwards requests that another datacenter must handle for the client:
//!
//! - requests about an upload that was begun there (upload-has-one-datacenter);
//! - writes to a bucket that has its home there (home-takes-all-writes);
//! - conditional writes that it decides (one-winner);
//! - reads by a client that has seen writes that have not arrived here yet (session-waits-for-token);
//! - all requests, while this datacenter is still copying the metadata of the others.
//!
//! Before it forwards a request, this datacenter checks only the sender. It refuses a request with an invalid
//! signature. It also refuses an anonymous request, unless the local copy of the bucket's ACLs and policies allows the
//! request. The S3 gateway of the other datacenter decides everything else. That gateway receives the request through
//! `ForwardedRequests`, not through its S3 port.
//!
//! After forwarding a write, this datacenter delays the response for a limited time, until the write has been
//! replicated back and applied here. The client can then read its own write here (read-your-write-anywhere).
//!
//! Invariants: a forwarded request is never forwarded again; a request that can't be parsed is handled here and gets
//! its usual error.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::CONNECTION;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use meridian_http_listener::{Peer, RequestBody};
use meridian_object::{DECIDED_FOR_HEADER, ForeignError, WRITTEN_HEADER, WrittenPositions, decider_unreachable};
use meridian_types::{DatacenterId, UploadId};
use s3s::{Body, S3Result, StdError};

use crate::protocol::context::RequestContext;
use crate::protocol::errors::unavailable;
use crate::server::addressing::note_style;

const UPLOAD_ID: &str = "uploadId";
/// `Retry-After` while the other datacenter can't be reached.
const RETRY_AFTER_S: u32 = 5;

/// A body in transit between datacenters.
pub type ForwardBody = UnsyncBoxBody<Bytes, StdError>;

/// Forwards requests to other datacenters.
#[async_trait]
pub trait Forward: Send + Sync + 'static {
    /// Whether `datacenter` is another member of the cluster.
    fn is_other_member(&self, datacenter: DatacenterId) -> bool;

    /// The datacenter that handles all requests while this one is still copying the metadata of the others.
    fn stand_in(&self) -> Option<DatacenterId> {
        None
    }

    /// # Errors
    /// `ForeignError`; the request may or may not have been executed.
    async fn forward(
        &self,
        to: DatacenterId,
        request: Request<ForwardBody>,
        client: Option<Peer>,
    ) -> Result<Response<ForwardBody>, ForeignError>;

    /// Waits, for a limited time, until this datacenter has applied these log entries of `origin`. Returns whether it
    /// has.
    async fn await_written(&self, origin: DatacenterId, written: WrittenPositions) -> bool;
}

/// Why a request belongs to another datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Why {
    /// The request is about an upload that was begun there (upload-has-one-datacenter).
    Upload,
    /// The home of the bucket is there (home-takes-all-writes).
    Home,
    /// That datacenter decides the conditional writes of the bucket (one-winner).
    Decider,
    /// The client has seen writes of that datacenter that have not arrived here yet (session-waits-for-token).
    Session,
    /// This datacenter does not have all objects yet.
    Incomplete,
}

impl Why {
    fn text(self, bucket: &str, datacenter: &str, reason: &str) -> String {
        match self {
            Why::Upload => format!(
                "The upload belongs to datacenter {datacenter}, which can't be reached ({reason}): retry later, \
                 send its requests to that region, or begin a new upload here."
            ),
            Why::Home => format!(
                "Only datacenter {datacenter}, the home of this bucket, accepts its writes, and it can't be \
                 reached ({reason}). This write may have succeeded there. Reads continue here. Retry when the \
                 datacenter is back, or let another one take over (meridian bucket set --home DATACENTER --force)."
            ),
            Why::Decider => {
                format!("{} This write may have succeeded there.", decider_unreachable(bucket, datacenter, reason))
            }
            Why::Session => format!("Datacenter {datacenter} can't be reached ({reason})."),
            Why::Incomplete => format!(
                "This datacenter is copying the metadata of the others, and datacenter {datacenter}, which handles its \
                 requests until then, can't be reached ({reason}). Retry, or use another region."
            ),
        }
    }
}

/// An extension that marks a request or a response that came from another datacenter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Forwarded;

/// An extension of a request for a decider. Between the datacenters it is `DECIDED_FOR_HEADER`, as `ID;POSITIONS`.
#[derive(Debug, Clone)]
pub(crate) struct Sender {
    pub datacenter: DatacenterId,
    /// The writes of that datacenter that the request may depend on.
    pub written: WrittenPositions,
}

impl Sender {
    fn take(headers: &mut HeaderMap) -> Option<Self> {
        let text = headers.remove(DECIDED_FOR_HEADER)?;
        let (id, written) = text.to_str().ok()?.split_once(';')?;
        Some(Self { datacenter: DatacenterId::new(id.parse().ok()?).ok()?, written: written.parse().ok()? })
    }

    fn header(&self) -> HeaderValue {
        let text = format!("{};{}", self.datacenter.get(), self.written);
        HeaderValue::from_str(&text).expect("it has only digits and separators")
    }
}

/// Responds to one request of a client.
type Respond = Box<dyn Fn(Request<RequestBody>, Option<Peer>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// The entry point into the S3 gateway for requests that do not arrive at the S3 port. Such requests come from other
/// datacenters or from the console. They are handled only after `serve` has called `open`.
#[derive(Clone, Default)]
pub struct ForwardedRequests(Arc<OnceLock<Respond>>);

impl ForwardedRequests {
    pub(crate) fn open(&self, respond: Respond) {
        let _ = self.0.set(respond);
    }

    /// Responds to a request that another datacenter forwards; `None` while this node starts.
    pub async fn respond(&self, mut request: Request<Incoming>, client: Option<Peer>) -> Option<Response<ForwardBody>> {
        let respond = self.0.get()?;
        request.extensions_mut().insert(Forwarded);
        if let Some(sender) = Sender::take(request.headers_mut()) {
            request.extensions_mut().insert(sender);
        }
        let response = respond(request.map(RequestBody::unmeasured), client).await;
        Some(response.map(BodyExt::boxed_unsync))
    }

    /// Responds to an S3 request that a client sent to another port of this node; `None` while this node starts.
    pub async fn respond_to_client(&self, request: Request<RequestBody>, peer: Peer) -> Option<Response<ForwardBody>> {
        let response = self.0.get()?(request, Some(peer)).await;
        Some(response.map(BodyExt::boxed_unsync))
    }
}

/// If the request is about an upload that was begun in another datacenter, returns that datacenter.
pub(crate) fn upload_elsewhere<B>(forward: &dyn Forward, request: &Request<B>) -> Option<DatacenterId> {
    if request.extensions().get::<Forwarded>().is_some() {
        return None;
    }
    let datacenter = upload_of(request.uri())?.datacenter();
    forward.is_other_member(datacenter).then_some(datacenter)
}

/// Whether a request is about an upload.
pub(crate) fn names_upload(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| query.split('&').any(|pair| pair.split('=').next() == Some(UPLOAD_ID)))
}

fn upload_of(uri: &Uri) -> Option<UploadId> {
    let mut pairs = uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
    pairs.find(|(name, _)| *name == UPLOAD_ID)?.1.parse().ok()
}

/// Builds a request without a body, to forward a read to another datacenter.
pub(crate) fn bodiless(parts: Parts) -> Request<ForwardBody> {
    Request::from_parts(parts, Body::empty().boxed_unsync())
}

/// Builds a request that streams the client's body to another datacenter.
pub(crate) fn streaming(parts: Parts, body: RequestBody) -> Request<ForwardBody> {
    Request::from_parts(parts, body.map_err(StdError::from).boxed_unsync())
}

/// Forwards a request and returns the response.
///
/// # Errors
/// `ServiceUnavailable`, naming the datacenter.
pub(crate) async fn forwarded(
    forward: &Arc<dyn Forward>,
    to: DatacenterId,
    why: Why,
    mut request: Request<ForwardBody>,
    context: &RequestContext,
) -> S3Result<Response<Body>> {
    note_style(request.headers_mut(), &context.target);
    request.headers_mut().remove(DECIDED_FOR_HEADER); // not trusted when the client sets it
    if let Some(sender) = request.extensions_mut().remove::<Sender>() {
        request.headers_mut().insert(DECIDED_FOR_HEADER, sender.header());
    }
    let is_write = ![Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method());
    let response = forward.forward(to, request, context.client).await.map_err(|error| {
        let text = match error {
            ForeignError::Unreachable { datacenter, reason } => {
                why.text(context.target.bucket().unwrap_or_default(), &datacenter, &reason)
            }
            ForeignError::NotFound { reason } => reason,
        };
        unavailable(text, RETRY_AFTER_S)
    })?;
    let (mut head, body) = response.into_parts();
    // This node decides whether the client's connection stays open, so remove the `Connection` header. The other
    // datacenter sends that header only if it has not read the whole request body. So if the header is absent, the body
    // has been read to its end.
    if head.headers.remove(CONNECTION).is_none() {
        context.body.set_ended();
    }
    head.extensions.insert(Forwarded);
    let body = match written_there(&mut head.headers) {
        _ if !is_write => body,
        Some(written) => {
            forward.await_written(to, written).await;
            body
        }
        // `WRITTEN_HEADER` is missing if the other datacenter began its response before it knew the result. In that
        // case, start sending the response, and delay the end of its body until the write is applied here.
        None => {
            let forward = Arc::clone(forward);
            let applied = async move {
                forward.await_written(to, WrittenPositions::Many).await;
            };
            LateEnd { body, is_over: false, applied: Box::pin(applied) }.boxed_unsync()
        }
    };
    Ok(Response::from_parts(head, Body::http_body_unsync(body)))
}

/// Removes and parses `WRITTEN_HEADER`. This response header lists the partitions that the other datacenter has written
/// to.
fn written_there(headers: &mut HeaderMap) -> Option<WrittenPositions> {
    headers.remove(WRITTEN_HEADER)?.to_str().ok()?.parse().ok()
}

/// A response body whose end is delayed until this datacenter has applied the forwarded write.
struct LateEnd {
    body: ForwardBody,
    is_over: bool,
    applied: BoxFuture<'static, ()>,
}

impl http_body::Body for LateEnd {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        if !self.is_over {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => self.is_over = true,
                frame => return Poll::Ready(frame),
            }
        }
        ready!(self.applied.as_mut().poll(cx));
        self.applied = Box::pin(std::future::ready(()));
        Poll::Ready(None)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    struct Members;

    #[meridian_boxed::boxed]
    impl Forward for Members {
        fn is_other_member(&self, datacenter: DatacenterId) -> bool {
            datacenter.get() == 2
        }

        async fn forward(
            &self,
            _: DatacenterId,
            _: Request<ForwardBody>,
            _: Option<Peer>,
        ) -> Result<Response<ForwardBody>, ForeignError> {
            Err(ForeignError::NotFound { reason: "there is no other datacenter".to_owned() })
        }

        async fn await_written(&self, _: DatacenterId, _: WrittenPositions) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn a_response_without_the_written_header_ends_after_the_writes_have_arrived() {
        let (arrive, arrived) = tokio::sync::oneshot::channel::<()>();
        let applied = Box::pin(async move { arrived.await.unwrap() });
        let body = Body::from(Bytes::from_static(b"<Done/>")).boxed_unsync();
        let mut late = LateEnd { body, is_over: false, applied };
        assert_eq!(late.frame().await.unwrap().unwrap().into_data().unwrap(), "<Done/>");
        assert!(late.frame().now_or_never().is_none(), "the body ended before the writes arrived");
        arrive.send(()).unwrap();
        assert!(late.frame().await.is_none() && late.frame().await.is_none());
    }

    #[test]
    fn the_written_header_is_not_shown_to_clients() {
        let mut headers = HeaderMap::new();
        assert_eq!(written_there(&mut headers), None);
        headers.insert(WRITTEN_HEADER, "3:5".parse().unwrap());
        assert_eq!(written_there(&mut headers), "3:5".parse().ok());
        assert!(headers.is_empty());
    }

    #[test]
    fn only_requests_for_uploads_of_another_member_are_forwarded_and_only_once() {
        let upload = |id: u8| UploadId::new(DatacenterId::new(id).unwrap(), [7; 15]);
        let request = |query: String| Request::builder().uri(format!("/b/k?{query}")).body(()).unwrap();
        let elsewhere = |request: &Request<()>| upload_elsewhere(&Members, request).map(DatacenterId::get);
        let mut there = request(format!("partNumber=1&uploadId={}", upload(2)));
        assert_eq!(elsewhere(&there), Some(2));
        there.extensions_mut().insert(Forwarded);
        assert_eq!(elsewhere(&there), None);
        let here = [format!("uploadId={}", upload(1)), "uploadId=zz".into(), "uploadId".into(), "uploads".into()];
        assert!(here.into_iter().all(|query| elsewhere(&request(query)).is_none()));
        assert_eq!(elsewhere(&Request::builder().uri("/b/k").body(()).unwrap()), None);
    }
}
