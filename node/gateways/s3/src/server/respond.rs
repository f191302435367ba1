//! Handles one request that hyper has received: assigns its id, runs the steps below, and adds the headers that are
//! common to all responses.
//!
//! A request is parsed (`target`, `admission`), verified (`authentication`), routed to an `Operation`, authorised
//! (`access`) and executed. Each step runs once. `codec` uses s3s to parse the parameters and to write the response.
//!
//! Invariants: every request gets a response that contains the request id. A panic becomes a 500 and a log entry, never
//! a lost connection. If the request body was not read to its end and the client may still send the rest, the response
//! has `Connection: close`. The access log has the operation, path and status, but not the query, which can contain a
//! presigned signature.

use crate::protocol::copy_source::{self, COPY_SOURCE};
use crate::protocol::document_xml::is_empty_tagging;
use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use http::header::{CONNECTION, CONTENT_LENGTH, EXPECT};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use meridian_http_listener::{AccessNote, ClientSlots, Connection, Peer, RequestBody, RequestIds};
use meridian_object::{AFTER_HEADER, Ack, AckTurn, Objects, RequestTrace, WRITTEN_HEADER};
use meridian_traces::{Instrument, Span, Traced, Tracer};
use meridian_types::{DatacenterId, TraceParent};
use s3s::{Body, S3Result};

use crate::auth::access::Access;
use crate::auth::authentication::Authentication;
use crate::auth::guard::Authorized;
use crate::bucket::access_log::BucketLogs;
use crate::bucket::access_log_lines::{LoggedRequest, LoggedResponse};
use crate::bucket::control_tags::{ControlTags, tagged_bucket};
use crate::bucket::cors::{CrossOrigin, preflight, rules_of};
use crate::bucket::headers::add_bucket_headers;
use crate::iam::Iam;
use crate::object::ObjectGateway;
use crate::object::form::{Forms, is_form};
use crate::object::plain_put::is_plain_put;
use crate::protocol::context::RequestContext;
use crate::protocol::error_response::{ErrorCode, Outage, error_response};
use crate::protocol::errors::{internal_error, invalid_value, slow_down};
use crate::protocol::operation::{Operation, query_value};
use crate::protocol::target::{Domains, Target};
use crate::protocol::version_ids::is_foreign;
use crate::server::addressing::check_style;
use crate::server::admission::Admission;
use crate::server::codec::Codec;
use crate::server::deciders::{
    CONDITIONS_HEADER, await_sender, decided_elsewhere, decider_elsewhere, note_conditions, unless_deposed,
};
use crate::server::forward::{
    Forward, Forwarded, Sender, Why, bodiless, forwarded, names_upload, streaming, upload_elsewhere,
};
use crate::server::home::home_elsewhere;
use crate::server::minio::{MinioApi, names_events};
use crate::server::observe::{RequestObserver, RequestReport};
use crate::server::own_names::lead_to_own_buckets;
use crate::server::remote_ack::{acknowledged, requested_ack};
use crate::server::unauthenticated::is_proven_by_head;

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-amz-request-id");
/// S3's extended request id, for support cases. Here it equals the request id.
const HOST_ID_HEADER: HeaderName = HeaderName::from_static("x-amz-id-2");
/// The causal token of the response. A client can send the token with a request to another datacenter. That datacenter
/// then waits until it has the writes that this response reflects (session-waits-for-token).
const TOKEN_HEADER: HeaderName = HeaderName::from_static("x-meridian-token");

/// The position of the request in a distributed trace (W3C).
const TRACEPARENT_HEADER: HeaderName = HeaderName::from_static("traceparent");

/// Responds to requests; shared by all connections.
pub(crate) struct Responder {
    pub domains: Domains,
    pub admission: Admission,
    pub authentication: Authentication,
    pub access: Access,
    pub codec: Codec,
    pub ids: RequestIds,
    /// Limits the number of concurrent requests whose sender is not authenticated yet. Each such request holds one
    /// slot.
    pub unauthenticated: Arc<ClientSlots>,
    /// If copying an object or completing an upload takes longer than this, the response head is sent early.
    pub keep_alive_interval: Duration,
    pub observer: Option<Arc<dyn RequestObserver>>,
    /// Whether the HTTP listener writes an access log line for each request.
    pub has_access_log: bool,
    /// Forwards requests that must be handled by another datacenter.
    pub forward: Option<Arc<dyn Forward>>,
    pub tracer: Tracer,
    /// `None` in tests that implement the operations with an in-memory map.
    pub store: Option<Store>,
}

/// The handlers that use `Objects` directly, without going through s3s.
pub(crate) struct Store {
    /// Handles most GETs and PUTs without s3s.
    pub objects: Objects,
    pub gateway: ObjectGateway,
    /// Handles IAM and STS calls, which are forms posted to `/`.
    pub iam: Iam,
    /// Handles S3 Control requests for a bucket's tags. Terraform sends such requests.
    pub control: ControlTags,
    /// Handles uploads from browser forms. s3s is not used for them, because it would hold the whole form in memory.
    pub forms: Forms,
    /// The access logs of buckets.
    pub logs: Arc<BucketLogs>,
    pub minio: Arc<MinioApi>,
}

impl Responder {
    pub async fn respond(
        self: &Arc<Self>,
        request: Request<RequestBody>,
        peer: Option<Peer>,
        connection: Connection,
    ) -> Response<Body> {
        let target = Target::of(&self.domains, request.headers(), request.uri());
        let context = RequestContext::on(connection, self.ids.next(), peer, target);
        match may_take_long(&request) {
            true => self.respond_in_time(request, context).boxed().await,
            false => self.respond_whole(request, &context).await,
        }
    }

    /// Runs the request to its end and returns the response. Unlike `respond_in_time`, it never sends the head early.
    pub(crate) async fn respond_whole(
        &self,
        request: Request<RequestBody>,
        context: &Arc<RequestContext>,
    ) -> Response<Body> {
        let started = Instant::now();
        let cross_origin = CrossOrigin::of(request.method(), request.headers());
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let version = request.version();
        let request_bytes = announced(request.headers());
        let may_send_body = may_send_body(&request);
        let requested = requested_ack(self.objects(), &request);
        let span = self.begin_span(request.headers(), &method, context);
        let trace = RequestTrace::below(requested.as_ref().map_or(Ack::Local, AckTurn::ack), span.parent());
        let trace = if request.extensions().get::<Forwarded>().is_some() { trace.with_positions() } else { trace };
        context.set_trace(trace.clone());
        // Only a limited number of writes may wait for other datacenters at a time. `_turn` holds this write's slot
        // until the response is ready.
        let (outcome, _turn) = match requested {
            Ok(turn) => (self.run_or_catch(request, context, &span).await, Some(turn)),
            Err(refusal) => (Err(refusal), None),
        };
        let outcome = match (outcome, self.objects()) {
            (Ok(response), Some(objects)) if trace.awaits_others() => {
                acknowledged(objects, &trace, response, context).boxed().instrument(span.clone()).await
            }
            (outcome, _) => outcome,
        };
        let is_forwarded = outcome.as_ref().is_ok_and(|it| it.extensions().get::<Forwarded>().is_some());
        let mut response = outcome.unwrap_or_else(|failure| error_response(&failure, &method, uri.path(), context));
        if let Some(entry) = context.outcome.take_audited() {
            entry.finish(response.status().as_u16()).boxed().await;
        }
        // If this request was forwarded to another datacenter, the response from there already has the ids, the bucket
        // headers and the causal token. These headers are kept, because they contain the request id that the other
        // datacenter has logged.
        if !is_forwarded {
            add_ids(response.headers_mut(), context);
            if let Some(objects) = self.objects() {
                add_bucket_headers(response.headers_mut(), context, objects);
            }
            // A 403 response has no causal token. The token reflects the rows that were read to check the permissions,
            // so it would reveal information about these rows.
            if let Some(token) = trace.token_text().filter(|_| response.status() != StatusCode::FORBIDDEN) {
                let token = HeaderValue::from_str(&token).expect("a token is hex digits");
                response.headers_mut().insert(TOKEN_HEADER, token);
            }
        }
        if let Some(parent) = context.trace_parent() {
            let parent = HeaderValue::from_str(&parent.to_string()).expect("a traceparent is hex digits and hyphens");
            response.headers_mut().insert(TRACEPARENT_HEADER, parent);
        }
        end_span(&span, context, response.status());
        if let Some(positions) = trace.positions() {
            let positions = HeaderValue::from_str(&positions.to_string()).expect("positions are digits and separators");
            response.headers_mut().insert(WRITTEN_HEADER, positions);
        }
        if method != Method::OPTIONS {
            self.add_cross_origin(cross_origin, context, response.headers_mut());
        }
        if may_send_body && !context.body.has_ended() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            context.connection.unread_body.set();
        }
        // A span ends when it is last left.
        span.in_scope(|| self.report(context, &method, uri.path(), &response, request_bytes, started.elapsed()));
        let mut note = self.note_of(context, &mut response);
        if let (false, Some(_), Some(store)) = (is_forwarded, context.log.head(), &self.store) {
            let objects = &store.objects;
            let logged = LoggedResponse {
                method: &method,
                version,
                status: response.status(),
                error_code: note.error_code.as_deref(),
                headers: response.headers(),
                sizes: (request_bytes, announced(response.headers()).or_else(|| response.body().size_hint().exact())),
                latency: started.elapsed(),
                now_unix_ms: objects.now_unix_ms(),
            };
            if let Some(logged) = LoggedRequest::new(&store.logs, context, &logged, objects) {
                note.held = Some(Arc::new((note.held.take(), logged)));
            }
        }
        response.extensions_mut().insert(note);
        response
    }

    /// Begins the trace span of a request, if the request is sampled. If this gateway does not sample the request, the
    /// client's trace id is still recorded for the access log.
    fn begin_span(&self, headers: &HeaderMap, method: &Method, context: &RequestContext) -> Span {
        let client = headers.get(TRACEPARENT_HEADER).and_then(|value| value.to_str().ok()?.parse::<TraceParent>().ok());
        let span = self.tracer.request("S3 request", client);
        span.set_text("http.request.method", method);
        let own = span.trace_context().map(|context| TraceParent { context, is_sampled: true });
        if let Some(parent) = own.or(client) {
            context.set_trace_parent(parent);
        }
        span
    }

    /// Calls `run`, and converts a panic into an internal error.
    async fn run_or_catch(
        &self,
        request: Request<RequestBody>,
        context: &Arc<RequestContext>,
        span: &Span,
    ) -> S3Result<Response<Body>> {
        let running = match is_proven_by_head(&request) {
            // Boxing keeps the large future off the stack, so that only a pointer is moved.
            true => self.run(request, context).boxed(),
            false => self.run_unauthenticated(request, context).boxed(),
        };
        let running = meridian_workers::contain_panics(running).instrument(span.clone());
        AssertUnwindSafe(running).catch_unwind().await.unwrap_or_else(|panic| {
            tracing::error!(parent: span, request = context.id, panic = panic_text(&*panic), "a handler panicked");
            Err(internal_error())
        })
    }

    /// For a cross-origin request, adds the response headers that the bucket's CORS rules define.
    pub(crate) fn add_cross_origin(
        &self,
        cross_origin: Option<CrossOrigin>,
        context: &RequestContext,
        headers: &mut HeaderMap,
    ) {
        if let (Some(cross_origin), Some(bucket), Some(objects)) =
            (cross_origin, context.target.bucket(), self.objects())
            && let Some(rules) = rules_of(objects, bucket)
            && let Some(allowed) = cross_origin.response_headers(&rules)
        {
            headers.extend(allowed);
        }
    }

    pub(crate) fn objects(&self) -> Option<&Objects> {
        self.store.as_ref().map(|store| &store.objects)
    }

    /// Like `run`, for a request whose sender can't be identified from its head. The request holds a slot of
    /// `unauthenticated`, and may be cancelled to free that slot for a newer request.
    async fn run_unauthenticated(
        &self,
        request: Request<RequestBody>,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>> {
        let refused = || slow_down("Please reduce your request rate: too many unsigned requests are running.");
        let (slot, eviction) = self.unauthenticated.enter().ok_or_else(refused)?;
        context.set_unauthenticated(slot);
        tokio::select! {
            biased;
            outcome = self.run(request, context) => outcome,
            () = eviction.evicted() => Err(refused()),
        }
    }

    /// Routes a request. The futures of rare requests are boxed; otherwise they would enlarge the future of every GET.
    async fn run(&self, request: Request<RequestBody>, context: &Arc<RequestContext>) -> S3Result<Response<Body>> {
        if let Some(health) = self.store.as_ref().and_then(|store| store.minio.health(&request, context)) {
            return health;
        }
        super::minio::refuse_administration(&request)?;
        if let Some(objects) = self.objects() {
            let is_forwarded = request.extensions().get::<Forwarded>().is_some();
            check_style(&request, is_forwarded, &context.target, &self.domains, objects)?;
        }
        if let (&Method::OPTIONS, Some(objects)) = (request.method(), self.objects()) {
            context.set_operation("OptionsObject");
            return preflight(&objects.traced(&context.trace()), context.target.bucket(), request.headers())
                .boxed()
                .await;
        }
        if let Some(forward) = &self.forward
            && let Some((to, why)) = self.elsewhere(&**forward, &request, context)
        {
            context.set_operation("Forwarded");
            let (parts, body) = request.into_parts();
            self.check_sender(&parts, context).boxed().await?;
            let exchange = forwarded(forward, to, why, streaming(parts, body), context).boxed();
            return match self.objects().filter(|_| why == Why::Home) {
                Some(objects) => unless_deposed(objects, to, context, exchange).boxed().await,
                None => exchange.await,
            };
        }
        if let Some((forward, objects)) = self.forward.as_ref().zip(self.objects()) {
            if let Some(decider) = decider_elsewhere(&**forward, objects, &request, context) {
                context.set_operation("Forwarded");
                let (parts, body) = request.into_parts();
                self.check_sender(&parts, context).boxed().await?;
                return decided_elsewhere(forward, objects, decider, (parts, body), context).boxed().await;
            }
            if let Some(sender) = request.extensions().get::<Sender>().cloned() {
                await_sender(&**forward, objects, sender).boxed().await?;
            }
        }
        let (parts, body) = request.into_parts();
        let is_form = || context.target.bucket().is_some() && is_form(&parts.method, &parts.uri, &parts.headers);
        if let Some((store, form)) = self.store.as_ref().zip(Iam::form_in_query(&parts)) {
            return Ok(store.iam.respond(&parts, &form, context).boxed().await);
        }
        match &self.store {
            Some(store) if Iam::is_query(&parts) || is_form() || tagged_bucket(&parts).is_some() => {
                self.run_other_protocol(store, parts, body, context).boxed().await
            }
            _ => self.run_operation(parts, body, context).await,
        }
    }

    /// Handles S3 Control, IAM and STS requests, and browser forms. Their signatures can be verified only with the
    /// body.
    async fn run_other_protocol(
        &self,
        store: &Store,
        parts: Parts,
        body: RequestBody,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>> {
        if let Some(bucket) = tagged_bucket(&parts) {
            self.admission.check_size_and_path(&parts)?;
            if body.is_end_stream() {
                return store.control.respond(&parts, &bucket, &Bytes::new(), context).await;
            }
            let (document, _held) = self.admission.form(&parts, body, context).await?;
            return store.control.respond(&parts, &bucket, &document, context).await;
        }
        if Iam::is_query(&parts) {
            if Iam::is_too_long(&parts) {
                return Ok(Iam::too_long(context));
            }
            let (form, _held) = self.admission.form(&parts, body, context).await?;
            return Ok(store.iam.respond(&parts, &form, context).await);
        }
        let body = self.admission.admit_form(&parts, body, context)?;
        store.forms.post(&parts, context.target.bucket().unwrap_or_default(), body, context).await
    }

    /// Verifies, authorises and runs an operation of S3's REST API.
    async fn run_operation(
        &self,
        mut parts: Parts,
        body: RequestBody,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>> {
        let (operation, claim) = self.admission.admit_head(&parts, context.target.resource())?;
        let session_read = self.session_read(&parts);
        let chunks = self.authentication.verify(&parts, claim, context).await?.finish(&mut parts)?;
        if parts.method == Method::PUT {
            copy_source::normalize(&mut parts, context.target.bucket().filter(|_| context.target.is_virtual_host));
        }
        if let Some(objects) = self.objects() {
            lead_to_own_buckets(objects, &mut parts, context);
        }
        let operation = operation.with_headers(&parts.headers);
        let (body, document) = self.admission.admit_body(&parts, operation, body, chunks, context)?;
        context.target.check()?;
        context.set_operation(operation.name());
        match self.access.authorize(operation, &parts, document, context).await {
            Ok((authorized, _room)) => self.dispatch(&authorized, parts, body, context).await,
            Err(failure) => match session_read {
                Some(parts) => self.read_elsewhere(*parts, context).boxed().await.ok_or(failure),
                None => Err(failure),
            },
        }
    }

    /// Runs an authorised operation.
    pub(super) async fn dispatch(
        &self,
        authorized: &Authorized,
        parts: Parts,
        body: Body,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>> {
        if let Some((text, row)) = query_value(&parts.uri, "versionId").zip(context.granted.bucket())
            && text.parse().is_ok_and(|version| is_foreign(&version, &row.settings))
        {
            return Err(invalid_value("versionId", &text, "Invalid version id specified"));
        }
        if let Some(objects) = self.objects().filter(|_| !parts.method.is_safe()) {
            objects.rows().vouch_for_date();
            note_conditions(objects, authorized.operation(), &parts, context)?;
        }
        match (authorized.operation(), &self.store) {
            (Operation::GetObject, Some(store)) => {
                if let Some(outcome) = store.gateway.for_request(context).get_plain(authorized, &parts, context).await {
                    return outcome;
                }
            }
            (Operation::PutObject, Some(store)) if is_plain_put(&parts, context) => {
                return store.gateway.for_request(context).put_plain(authorized, parts, body, context).boxed().await;
            }
            (Operation::ListObjects | Operation::ListBuckets, Some(store)) if names_events(&parts) => {
                return store.minio.listen(parts, context).boxed().await;
            }
            (Operation::RenameObject, Some(store)) => {
                return store.gateway.for_request(context).rename_object(authorized, &parts, context).boxed().await;
            }
            _ => {}
        }
        let body = match context.body.xml() {
            // The operation parses the list of parts itself, because s3s does not support every checksum algorithm that
            // the list can contain. So s3s gets only an empty document.
            _ if authorized.operation() == Operation::CompleteMultipartUpload => {
                Body::from(Bytes::from_static(b"<CompleteMultipartUpload/>"))
            }
            // S3 takes a document without a `TagSet` for no tags.
            Some(document) if is_empty_tagging(document) => {
                Body::from(Bytes::from_static(b"<Tagging><TagSet/></Tagging>"))
            }
            Some(document) => Body::from(document.clone()),
            None => body,
        };
        self.codec.call(authorized, parts, body, context).boxed().await
    }

    /// The other datacenter that must handle a request, and the reason.
    fn elsewhere(
        &self,
        forward: &dyn Forward,
        request: &Request<RequestBody>,
        context: &RequestContext,
    ) -> Option<(DatacenterId, Why)> {
        if let Some(to) = upload_elsewhere(forward, request) {
            return Some((to, Why::Upload));
        }
        let came_here = request.extensions().get::<Forwarded>().is_none();
        if let Some(to) = forward.stand_in().filter(|_| came_here) {
            return Some((to, Why::Incomplete));
        }
        let home = home_elsewhere(forward, self.objects()?, request, context.target.bucket(), context.target.key());
        home.map(|to| (to, Why::Home))
    }

    /// Refuses requests that must not be forwarded to another datacenter: those with an invalid signature, and
    /// anonymous ones that are not allowed. Such requests must not count towards the limit on concurrently forwarded
    /// requests.
    async fn check_sender(&self, parts: &Parts, context: &Arc<RequestContext>) -> S3Result<()> {
        let (operation, claim) = self.admission.admit_head(parts, context.target.resource())?;
        let mut head = parts.clone();
        self.authentication.verify(parts, claim, context).await?.finish(&mut head)?;
        context.target.check()?;
        match context.principal() {
            // A signed request is authorised by the other datacenter.
            Some(_) => Ok(()),
            None => self.access.check_anonymous(operation.with_headers(&head.headers), &head, context).await,
        }
    }

    /// Copies the head of a read that carries a causal token. The copy is needed if the read has to be forwarded later.
    fn session_read(&self, parts: &Parts) -> Option<Box<Parts>> {
        let is_read = matches!(parts.method, Method::GET | Method::HEAD);
        let came_here = parts.extensions.get::<Forwarded>().is_none();
        let is_in_session = self.forward.is_some() && parts.headers.contains_key(AFTER_HEADER);
        let may_leave = came_here && !parts.headers.contains_key(CONDITIONS_HEADER);
        (is_read && may_leave && is_in_session).then(|| Box::new(parts.clone()))
    }

    /// Forwards a read that has timed out while waiting for the writes in its causal token (session-waits-for-token).
    /// The read goes to the datacenter that made these writes. Returns `None` if the read can't be forwarded.
    async fn read_elsewhere(&self, parts: Parts, context: &RequestContext) -> Option<Response<Body>> {
        let (forward, to) = (self.forward.as_ref()?, context.outcome.behind()?);
        if !forward.is_other_member(to) || context.principal().is_none() {
            return None;
        }
        forwarded(forward, to, Why::Session, bodiless(parts), context).await.ok()
    }

    /// Builds the `AccessNote` that the HTTP listener receives with the response. The note holds the slot that counts
    /// this request against the concurrency limit of the access key. If there is an access log, the note also contains
    /// the fields of the log line.
    pub(crate) fn note_of(&self, context: &RequestContext, response: &mut Response<Body>) -> AccessNote {
        let error_code = response.extensions_mut().remove::<ErrorCode>().map(|ErrorCode(code)| code);
        let permit = context.key_permit();
        let held = permit.map(|permit| Arc::clone(permit) as Arc<dyn Any + Send + Sync>);
        if !self.has_access_log {
            return AccessNote { error_code, held, ..AccessNote::default() };
        }
        // For a forwarded request, log the id from the response, so that both datacenters log the same id.
        let id = response.headers().get(REQUEST_ID_HEADER).and_then(|id| id.to_str().ok()).unwrap_or(&context.id);
        AccessNote {
            request_id: id.to_owned(),
            operation: Some(context.operation()).filter(|operation| *operation != "-"),
            access_key: permit.map(|permit| permit.access_key().to_owned()),
            bucket: context.target.bucket().map(str::to_owned),
            key: Some(context.target.key().to_owned()).filter(|key| !key.is_empty()),
            error_code,
            trace_id: context.trace_id(),
            held,
        }
    }

    pub(super) fn report(
        &self,
        context: &RequestContext,
        method: &Method,
        path: &str,
        response: &Response<Body>,
        request_bytes: Option<u64>,
        latency: Duration,
    ) {
        let (status, operation, id) = (response.status().as_u16(), context.operation(), context.id.as_str());
        let response_bytes = announced(response.headers());
        let owner = context.principal().map(|principal| principal.identity.id.as_str());
        let latency_us = latency.as_micros() as u64;
        if response.status().is_server_error() {
            // A forwarded request counts in the datacenter that has run it.
            if let (Some(observer), Some(Outage(cause))) = (&self.observer, response.extensions().get::<Outage>()) {
                let name = if operation == "-" { method.as_str() } else { operation };
                let bucket = context.target.bucket().unwrap_or_default();
                observer.observe_outage(&format!("{name} {bucket}/{}", context.target.key()), cause);
            }
            tracing::info!(
                id, %method, path, operation, owner, status, latency_us, request_bytes, response_bytes, "access"
            );
        } else {
            tracing::debug!(
                id, %method, path, operation, owner, status, latency_us, request_bytes, response_bytes, "access"
            );
        }
        if let Some(observer) = &self.observer {
            observer.observe(&RequestReport { operation, status, latency, request_bytes, response_bytes });
        }
    }
}

/// Labels a request's span with its result. Object keys are left out, because they may be secret.
fn end_span(span: &Span, context: &RequestContext, status: StatusCode) {
    if span.is_on() {
        span.set_text("meridian.operation", context.operation());
        span.set_text("meridian.request_id", &context.id);
        span.set_text("meridian.bucket", context.target.bucket().unwrap_or_default());
        span.set_number("http.response.status_code", status.as_u16().into());
        if status.is_server_error() {
            span.fail(status);
        }
    }
}

/// Whether a request copies an object or a part, or completes an upload.
fn may_take_long<B>(request: &Request<B>) -> bool {
    let (uri, headers) = (request.uri(), request.headers());
    let in_query = || uri.query().is_some_and(|query| query.to_ascii_lowercase().contains(COPY_SOURCE));
    match *request.method() {
        Method::PUT => headers.contains_key(COPY_SOURCE) || in_query(),
        Method::POST => names_upload(uri),
        _ => false,
    }
}

/// Whether the client may still send body bytes on this connection. Also returns true for an empty body with
/// `Expect: 100-continue`. If such a client gets the final response without a `100 Continue`, it can't know whether the
/// server still waits for the body. botocore then mistakes the next response on the connection for the response to this
/// request. HTTP/2 is not affected, because each request has its own stream.
pub(crate) fn may_send_body(request: &Request<RequestBody>) -> bool {
    let expects = request.headers().contains_key(EXPECT);
    request.version() <= Version::HTTP_11 && (expects || !request.body().is_end_stream())
}

fn announced(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("a panic without a text")
}

pub(crate) fn add_ids(headers: &mut HeaderMap, context: &RequestContext) {
    let id = HeaderValue::from_str(&context.id).expect("an id is hex digits");
    headers.insert(HOST_ID_HEADER, id.clone());
    headers.insert(REQUEST_ID_HEADER, id);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_of_a_panic_is_extracted() {
        assert_eq!(panic_text(&"a"), "a");
        assert_eq!(panic_text(&"b".to_owned()), "b");
        assert_eq!(panic_text(&5), "a panic without a text");
    }
}
