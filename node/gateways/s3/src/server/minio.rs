//! What MinIO's clients need beyond S3: the checks of health, and the stream of events that `mc watch` reads.
//!
//! Invariant: a stream needs the right to list its prefix, and ends within `CHECK_INTERVAL` of the loss of that right.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use meridian_admin_api::EventRule;
use meridian_events::Watch;
use meridian_object::Objects;
use meridian_sigv4::form_decoded;
use meridian_workers::Workers;
use parking_lot::Mutex;
use s3s::{Body, S3ErrorCode, S3Result};
use serde_json::json;
use tokio::time::Instant;

use crate::auth::credentials::CredentialsProvider;
use crate::auth::guard::Guard;
use crate::auth::key_holder::KeyHolder;
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::context::RequestContext;
use crate::protocol::errors::{access_denied, error, invalid_request, not_implemented, slow_down, unavailable};
use crate::protocol::operation::{Operation, parameters, query_value};
use crate::protocol::signature_fields::session_token;

/// The most streams of one node, and of one account on a node.
const STREAMS_MAX: usize = 64;
const STREAMS_OF_ACCOUNT_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the permission is checked again. An empty line is sent as often, to notice a client that is gone.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Whether the node serves.
pub type IsReady = Arc<dyn Fn() -> bool + Send + Sync>;

pub(crate) struct MinioApi {
    pub objects: Objects,
    pub guard: Guard,
    pub credentials: Arc<dyn CredentialsProvider>,
    pub is_ready: Option<IsReady>,
    pub workers: Workers,
    /// The account of each stream.
    pub streams: Mutex<Vec<String>>,
}

/// Whether a listing is really a request for events.
pub(crate) fn names_events(parts: &Parts) -> bool {
    parameters(parts.uri.query().unwrap_or_default()).any(|(name, _)| name == "events")
}

/// Refuses a request of `mc admin`. Without this, it would be one for the bucket `minio`, and the error would mislead.
pub(crate) fn refuse_administration<B>(request: &Request<B>) -> S3Result<()> {
    let is_of_client =
        || request.headers().get(USER_AGENT).is_some_and(|it| it.to_str().is_ok_and(|it| it.contains("madmin-go")));
    if request.uri().path().starts_with("/minio/admin/") && is_of_client() {
        let text = "Meridian does not have MinIO's admin API. Use `meridian user`, `meridian bucket`, \
            `meridian status` or the console.";
        return Err(error(S3ErrorCode::NotImplemented, text));
    }
    Ok(())
}

impl MinioApi {
    /// The response, if this is a check of health. A signed request is for the bucket `minio`.
    pub fn health<B>(&self, request: &Request<B>, context: &RequestContext) -> Option<S3Result<Response<Body>>> {
        let (check, query) = (request.uri().path().strip_prefix("/minio/health/")?, request.uri().query());
        let is_signed =
            request.headers().contains_key(AUTHORIZATION) || query.is_some_and(|it| it.contains("Signature="));
        if is_signed || context.target.is_virtual_host || !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        let is_healthy = match check {
            "live" => true,
            "ready" | "cluster" | "cluster/read" => self.is_ready.as_ref()?(),
            _ => return None,
        };
        context.set_operation("Health");
        if query_value(request.uri(), "maintenance").is_some_and(|it| it == "true") {
            return Some(Err(not_implemented("The check whether a node may be stopped")));
        }
        let mut response = Response::new(Body::empty());
        *response.status_mut() = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        Some(Ok(response))
    }

    /// Begins a stream of events, one line of JSON for each. The request is authorised as a listing.
    pub async fn listen(self: &Arc<Self>, parts: Parts, context: &Arc<RequestContext>) -> S3Result<Response<Body>> {
        let bucket = context.granted.bucket().ok_or_else(|| not_implemented("Listening to all buckets"))?;
        let account = context.principal().ok_or_else(access_denied)?.identity.account.clone();
        if !bucket.kind().supports(meridian_object::Capability::Watch) {
            return Err(invalid_request("The past of a bucket does not support watches: watch the bucket itself."));
        }
        // A policy may allow a listing only with a certain delimiter or length. A watch would show more than that.
        if parameters(parts.uri.query().unwrap_or_default()).any(|(name, _)| matches!(name, "delimiter" | "max-keys")) {
            return Err(invalid_request("A watch takes no delimiter and no max-keys."));
        }
        let named = parameters(parts.uri.query().unwrap_or_default()).filter(|(name, _)| *name == "events");
        let events = named.filter_map(|(_, value)| form_decoded(value)).collect();
        let [prefix, suffix] = ["prefix", "suffix"].map(|name| query_value(&parts.uri, name).unwrap_or_default());
        let (rule, slot) = (EventRule { events, prefix, suffix, ..EventRule::default() }, self.slot(account)?);
        let watch = Watch::begin(self.objects.clone(), Arc::clone(bucket), rule).await;
        let watch = watch.map_err(|failure| unavailable(failure.to_string(), 1))?;
        let listener = Listener { slot, watch, parts, context: Arc::clone(context), checked: Instant::now() };
        let lines = stream::unfold(Some(listener), async |listener| {
            let mut listener = listener?;
            Some(match listener.next().await {
                Ok(lines) => (lines, Some(listener)),
                // This line is no JSON, so that the client reports an error.
                Err(reason) => (format!("{reason}\n"), None),
            })
        });
        let lines = stream::once(async { empty_line() }).chain(lines).take_until(self.workers.stopped());
        let frames = lines.map(|lines| Ok::<_, Infallible>(Frame::data(Bytes::from(lines))));
        let mut response = Response::new(Body::http_body_unsync(StreamBody::new(frames)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        Ok(response)
    }

    fn slot(self: &Arc<Self>, account: String) -> S3Result<Slot> {
        let mut streams = self.streams.lock();
        if streams.len() >= STREAMS_MAX || streams.iter().filter(|it| **it == account).count() >= STREAMS_OF_ACCOUNT_MAX
        {
            return Err(slow_down("Too many clients listen to events at this node."));
        }
        streams.push(account.clone());
        Ok(Slot(Arc::clone(self), account))
    }
}

fn empty_line() -> String {
    format!("{}\n", json!({ "Records": null }))
}

/// Counts a stream for an account.
struct Slot(Arc<MinioApi>, String);

impl Drop for Slot {
    fn drop(&mut self) {
        let mut streams = self.0.streams.lock();
        streams.iter().position(|it| *it == self.1).map(|at| streams.swap_remove(at));
    }
}

struct Listener {
    slot: Slot,
    watch: Watch,
    parts: Parts,
    context: Arc<RequestContext>,
    checked: Instant,
}

impl Listener {
    /// The next lines, or why the stream ends.
    async fn next(&mut self) -> Result<String, String> {
        loop {
            if self.checked.elapsed() >= CHECK_INTERVAL {
                match self.check().await {
                    Ok(()) => self.checked = Instant::now(),
                    // Nothing is sent until the check has passed, and nothing is skipped.
                    Err(failure) if *failure.code() == S3ErrorCode::ServiceUnavailable => {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Err(failure) => return Err(failure.code().as_str().to_owned()),
                }
                return Ok(empty_line());
            }
            let (records, is_longer) = self.watch.next().await.map_err(|missed| missed.to_string())?;
            let lines: String =
                records.iter().map(|record| json!({ "Records": [record] }).to_string() + "\n").collect();
            if !lines.is_empty() {
                return Ok(lines);
            }
            if !is_longer {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn check(&self) -> S3Result<()> {
        let (api, Parts { uri, headers, .. }, context) = (&self.slot.0, &self.parts, &self.context);
        let (access_key, token) =
            (context.key_permit().ok_or_else(access_denied)?.access_key(), session_token(headers, uri));
        let holder = KeyHolder::of(&*api.credentials, access_key).await?;
        let principal = holder.principal(&*api.credentials, access_key, token.as_deref()).await?;
        let request = PolicyRequest::new(Operation::ListObjects, uri, headers, context, api.guard.now_unix_ms());
        let now = RequestContext::on(Default::default(), context.id.clone(), context.client, context.target.clone());
        api.guard.check(PolicyRequest { principal: Some(&principal), ..request }, context.target.path(), &now).await?;
        let [before, now] = [context, &now].map(|it| it.granted.bucket().map(|row| row.id));
        if before == now { Ok(()) } else { Err(S3ErrorCode::NoSuchBucket.into()) }
    }
}
