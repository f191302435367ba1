//! The server of the REST port: routes, limits and shutdown.

mod unread;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{MatchedPath, Query, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use meridian_admin_api::{Readiness, StopVerdict};
use meridian_boxed::boxed;
use meridian_env::net::TcpListener;
use meridian_http_api::{Caller, S3Handler, refuse};
use meridian_http_listener::{
    AccessLog, ClientSlots, ClientTls, KeyLimits, Listener, ListenerCounts, ListenerLimits, Peer, RequestBody,
    RequestIds, TrustedProxies,
};
use meridian_import::Imports;
use meridian_maintenance::Maintenance;
use meridian_object::Objects;
use meridian_replication::{Nodes, Replication};
use meridian_sigv4::Verifier;
use meridian_workers::Workers;
use serde_json::Value;
use tower::ServiceExt;
use unread::end_with_unread_body;

use crate::admin::history::History;
use crate::admin::status::HealthWatch;
use crate::admin::traffic::TrafficRecorder;
use crate::admin::{self, AdminKeys, AdminState, NodeView, SIGV4_SERVICE};
use crate::blob::{self, BlobAuth, BlobState, FrequentCall};
use crate::console::{self, ConsoleState, PublicAddresses, isolate, respond_to_s3, uri_for_s3};
use crate::failures::Outage;
use crate::files;
use crate::metrics::{NodeMetrics, RequestKind};
use crate::openapi::{BAD_REQUEST, Description, Document, JSON, NOT_FOUND, QueryResult, Routes};

/// How long a connection may take to send the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long requests in flight may continue at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// The response to a new connection when `connections_max` connections are already open.
const REFUSAL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nRetry-After: 1\r\n\
    Connection: close\r\nContent-Length: 50\r\n\r\n\
    {\"error\":\"too many connections; slow down, retry\"}";

/// Paths of the blob API that report on nodes and volumes, or manage volumes.
const BLOB_STATUS_PATHS: [&str; 6] =
    ["/dir/status", "/vol/status", "/vol/grow", "/vol/vacuum", "/col/delete", "/cluster/status"];

/// What the REST gateway needs to run.
pub struct RestConfig {
    pub view: Arc<dyn NodeView>,
    pub replication: Replication,
    pub maintenance: Maintenance,
    pub objects: Objects,
    pub keys: Arc<dyn AdminKeys>,
    pub metrics: Arc<NodeMetrics>,
    pub connections_max: usize,
    /// TLS handshakes that may be in progress at the same time.
    pub handshakes_max: usize,
    /// The certificates for clients; `None`: plain HTTP.
    pub tls: Option<Arc<ClientTls>>,
    pub counts: Arc<ListenerCounts>,
    /// The access log, if there is one.
    pub access: Option<Arc<AccessLog>>,
    /// Limits how many requests of one access key run at the same time.
    pub key_limits: Arc<KeyLimits>,
    /// Slots for requests that are not authenticated yet.
    pub unauthenticated: Arc<ClientSlots>,
    pub blob_auth: BlobAuth,
    /// Whether `/dav` is served.
    pub webdav: bool,
    /// Passes the S3 requests of the web console to the S3 gateway.
    pub s3: S3Handler,
    pub imports: Arc<Imports>,
    pub jobs: meridian_jobs::Jobs,
    pub drives: meridian_drives::Drives,
    pub blobs: Arc<meridian_blobs::Blobs>,
    /// Runs the background work of the gateway, until this group stops.
    pub workers: Workers,
    pub proxies: Option<Arc<TrustedProxies>>,
    pub audit: Option<Arc<meridian_events::Audit>>,
    /// With it, metrics and topology need this token, or the signature of an administrator.
    pub monitoring_token: Option<axum::http::HeaderValue>,
    pub addresses: PublicAddresses,
    /// The file in which the node keeps the past of its requests.
    pub traffic_file: std::path::PathBuf,
}

#[derive(Clone)]
struct OpenState {
    nodes: Arc<Nodes>,
    view: Arc<dyn NodeView>,
    metrics: Arc<NodeMetrics>,
    /// The OpenAPI document, once it was asked for.
    document: Arc<tokio::sync::OnceCell<Bytes>>,
}

/// Serves until `config.workers` stop, then waits a bounded time for requests in flight.
#[boxed]
pub async fn serve(config: RestConfig, listener: TcpListener) {
    let shutdown = config.workers.stopped();
    let limits = ListenerLimits {
        connections_max: config.connections_max,
        handshakes_max: config.handshakes_max,
        header_timeout: HEADER_TIMEOUT,
        shutdown_timeout: SHUTDOWN_GRACE,
        ..ListenerLimits::default()
    };
    let counts = Arc::clone(&config.counts);
    let port = Listener {
        name: "REST",
        limits,
        tls: config.tls.clone(),
        refusal: REFUSAL,
        counts,
        access: config.access.clone(),
        proxies: config.proxies.clone(),
    };
    let admin_state = admin_state(&config);
    let _relayed_calls = admin::relayed_calls::serve(&admin_state);
    let (gateway, keys) = (Arc::new(Gateway::new(&config, admin_state)), Arc::clone(&config.key_limits));
    let s3 = Arc::clone(&config.s3);
    let is_logged = config.access.is_some();
    let ids = Arc::new(RequestIds::new());
    let handler = move |mut request: axum::http::Request<RequestBody>, peer: Peer| {
        let for_s3 = uri_for_s3(request.uri()).map(|uri| (Arc::clone(&s3), uri));
        let (gateway, caller) = (Arc::clone(&gateway), Caller::new(&keys, ids.next()));
        async move {
            let mut response = match for_s3 {
                Some((s3, uri)) => {
                    *request.uri_mut() = uri;
                    respond_to_s3(&s3, request, peer).await
                }
                None => {
                    request.extensions_mut().insert(caller.clone());
                    request.extensions_mut().insert(peer);
                    let mut response = gateway.respond(request.map(Body::new)).await;
                    if response.status().is_server_error() {
                        gateway.note_outage(&response);
                    }
                    caller.note(is_logged, &mut response);
                    response
                }
            };
            isolate(&mut response);
            response
        }
    };
    port.serve(listener, handler, shutdown).await;
}

/// Handles the requests of all connections.
struct Gateway {
    router: Router,
    blobs: BlobState,
    metrics: Arc<NodeMetrics>,
}

impl Gateway {
    fn new(config: &RestConfig, admin_state: AdminState) -> Self {
        let (keys, view) = (Arc::clone(&config.keys), Arc::clone(&config.view));
        let blobs = BlobState::new(
            config.objects.clone(),
            Arc::clone(&config.blobs),
            keys,
            view,
            config.blob_auth,
            config.tls.is_some(),
            config.addresses.own_host().map(Arc::from),
        );
        Self { router: router(config, &blobs, admin_state), blobs, metrics: Arc::clone(&config.metrics) }
    }

    /// WebDAV and the console are counted by the S3 gateway, which runs their requests.
    fn note_outage(&self, response: &Response) {
        if let Some(Outage { request, cause }) = response.extensions().get::<Outage>() {
            self.metrics.failures.note(tokio::time::Instant::now(), request, cause);
        }
    }

    /// Handles one request. The most frequent requests bypass the router, because the router's layers account for a
    /// quarter of the CPU instructions of a blob read.
    async fn respond(&self, request: Request) -> Response {
        end_with_unread_body(request, async |request| {
            let Some(call) = FrequentCall::of(request.method(), request.uri().path()) else {
                let Ok(response) = self.router.clone().oneshot(request).await;
                return response;
            };
            let started = Instant::now();
            let response = call.respond(self.blobs.clone(), request).await;
            self.metrics.request(RequestKind::Rest, call.operation(), response.status().as_u16(), started.elapsed());
            response
        })
        .await
    }
}

/// The routers of all APIs except WebDAV, still without their states, and the document that describes them.
struct Apis {
    open: Router<OpenState>,
    admin: Router<AdminState>,
    console: Router<ConsoleState>,
    blob: Router<BlobState>,
    files: Router<BlobState>,
    document: Document,
}

impl Apis {
    fn new() -> Self {
        let mut document = Document::default();
        Self {
            open: open_routes().documented_in(&mut document),
            admin: admin::routes().documented_in(&mut document),
            console: console::routes().documented_in(&mut document),
            blob: blob::routes().documented_in(&mut document),
            files: files::routes().documented_in(&mut document),
            document,
        }
    }
}

fn open_routes() -> Routes<OpenState> {
    let text = |id, summary, body| Description::new(id, summary).response::<String>(200, "text/plain", body);
    let readiness = Description::new("readyz", "Whether the node serves")
        .response::<Readiness>(200, JSON, "It serves")
        .response::<Readiness>(503, JSON, "What is missing");
    let writes = Description::new("writez", "Whether the node serves, and has room for new objects")
        .response::<Readiness>(200, JSON, "It accepts them")
        .response::<Readiness>(503, JSON, "What is missing");
    let stops = Description::new("stopz", "Whether the node can be stopped now")
        .query::<String>("node", "The name of another node of this datacenter")
        .response::<StopVerdict>(200, JSON, "It can")
        .response::<StopVerdict>(503, JSON, "What to wait for")
        .errors(&[BAD_REQUEST, NOT_FOUND]);
    let itself = Description::new("openapi", "This document").response::<Value>(200, JSON, "OpenAPI 3");
    Routes::new("node")
        .add(Method::GET, "/healthz", || async { "ok\n" }, text("healthz", "Whether the process responds", "ok"))
        .add(Method::GET, "/readyz", ready, readiness)
        .add(Method::GET, "/writez", writable, writes)
        .add(Method::GET, "/stopz", stoppable, stops)
        .add(Method::GET, "/metrics", metrics, text("metrics", "The metrics of the node", "Prometheus text"))
        .add(Method::GET, "/openapi.json", openapi, itself)
}

/// Also starts the workers of the admin interface.
fn admin_state(config: &RestConfig) -> AdminState {
    let admin_state = AdminState {
        view: Arc::clone(&config.view),
        replication: config.replication.clone(),
        maintenance: config.maintenance.clone(),
        objects: config.objects.clone(),
        keys: Arc::clone(&config.keys),
        verifier: Arc::new(Verifier::new(SIGV4_SERVICE)),
        unauthenticated: Arc::clone(&config.unauthenticated),
        history: History::start(&config.replication, &config.workers),
        imports: Arc::clone(&config.imports),
        jobs: config.jobs.clone(),
        drives: config.drives.clone(),
        audit: config.audit.clone(),
        traffic: Arc::default(),
        run_relayed: admin::relayed_calls::run,
    };
    config.workers.spawn(HealthWatch::new(admin_state.clone(), Arc::clone(&config.metrics)));
    config.workers.spawn(TrafficRecorder::new(
        admin_state.clone(),
        Arc::clone(&config.metrics),
        config.traffic_file.clone(),
    ));
    admin_state
}

fn router(config: &RestConfig, blobs: &BlobState, admin_state: AdminState) -> Router {
    let Apis { open: open_routes, admin, console, blob, files, document: _ } = Apis::new();
    let open = OpenState {
        nodes: Arc::clone(&config.replication.nodes),
        view: Arc::clone(&config.view),
        metrics: Arc::clone(&config.metrics),
        document: Arc::default(),
    };
    let token = config.monitoring_token.clone().map(|token| (admin_state.clone(), token));
    let accounts = config.objects.accounts().clone();
    let router = open_routes
        .with_state(open)
        .merge(admin.layer(from_fn_with_state(admin_state.clone(), admin::authenticate)).with_state(admin_state))
        .merge(console.with_state(ConsoleState { accounts, addresses: config.addresses.clone() }))
        .merge(blob.with_state(blobs.clone()))
        .merge(files.with_state(blobs.clone()))
        .merge(meridian_webdav::routes(&config.s3, &config.objects, config.webdav))
        .fallback(|| async { refuse(StatusCode::NOT_FOUND, "there is no such path") })
        .method_not_allowed_fallback(|| async {
            refuse(StatusCode::METHOD_NOT_ALLOWED, "this path does not allow that method")
        });
    let router = match token {
        Some(token) => router.layer(from_fn_with_state(token, admin::require_token)),
        None => router,
    };
    router.layer(from_fn_with_state(Arc::clone(&config.metrics), count))
}

async fn ready(State(state): State<OpenState>) -> Response {
    let readiness = state.view.readiness();
    let status = if readiness.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(readiness)).into_response()
}

async fn writable(State(state): State<OpenState>) -> Response {
    let readiness = state.view.readiness();
    let accepts = readiness.ready && readiness.full.is_none();
    (if accepts { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, Json(readiness)).into_response()
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct StopQuery {
    node: Option<String>,
}

async fn stoppable(State(state): State<OpenState>, query: QueryResult<StopQuery>) -> Response {
    let node = match query {
        Ok(Query(StopQuery { node })) => node,
        Err(unread) => return refuse(StatusCode::BAD_REQUEST, &unread.body_text()),
    };
    let Some(verdict) = state.nodes.stop_verdict(node.as_deref()).await else {
        return refuse(StatusCode::NOT_FOUND, "this datacenter has no such node; see `meridian node list`");
    };
    (if verdict.can_stop { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, Json(verdict)).into_response()
}

async fn openapi(State(state): State<OpenState>) -> Response {
    let text = state.document.get_or_init(async || Apis::new().document.text().into()).await;
    ([(header::CONTENT_TYPE, JSON)], text.clone()).into_response()
}

async fn metrics(State(state): State<OpenState>) -> Response {
    state.view.refresh_metrics();
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], state.metrics.render()).into_response()
}

async fn count(State(metrics): State<Arc<NodeMetrics>>, request: Request, next: Next) -> Response {
    let started = Instant::now();
    let path = request.extensions().get::<MatchedPath>().map(|path| path.as_str().to_owned());
    let method = request.method().clone();
    let response = next.run(request).await;
    let operation = match path.as_deref() {
        Some("/healthz") => "healthz",
        Some("/readyz") => "readyz",
        Some("/writez") => "writez",
        Some("/stopz") => "stopz",
        Some("/metrics") => "metrics",
        Some("/admin/v1/status") => "status",
        Some("/admin/v1/workers") => "workers",
        Some("/admin/v1/nodes") => "nodes",
        Some("/admin/v1/nodes/drain") => "node-drain",
        Some("/admin/v1/nodes/remove") => "node-remove",
        Some("/admin/v1/nodes/add") => "node-add",
        Some(path) if path.starts_with("/admin/v1/datacenters") => "datacenters",
        Some(path) if path.starts_with("/admin/v1/disks") => "disks",
        Some("/admin/v1/classes") => "classes",
        Some("/admin/v1/repair") => "repair",
        Some("/admin/v1/secrets") => "secrets",
        Some("/admin/v1/verification") => "verification",
        Some("/admin/v1/volumes" | "/admin/v1/volumes/summary") => "volumes",
        Some("/admin/v1/replication/status") => "replication-status",
        Some("/admin/v1/replication/wait") => "replication-wait",
        Some("/admin/v1/replication/conflicts" | "/admin/v1/replication/conflicts/review") => "replication-conflicts",
        Some("/admin/v1/replication/restore") => "replication-restore",
        Some("/admin/v1/replication/parked") => "replication-parked",
        Some("/admin/v1/replication/parked/retry") => "replication-retry",
        Some("/admin/v1/replication/explain") => "replication-explain",
        Some("/admin/v1/replication/history") => "replication-history",
        Some(path) if path.starts_with("/admin/v1/users") => "users",
        Some(path) if path.starts_with("/admin/v1/providers") => "providers",
        Some(path) if path.starts_with("/admin/v1/groups") => "groups",
        Some(path) if path.starts_with("/admin/v1/buckets") => "buckets",
        Some(path) if path.starts_with("/admin/v1/drill") => "drill",
        Some("/admin/v1/events") => "events",
        Some(path) if path.starts_with("/admin/v1/imports") => "imports",
        Some(path) if path.starts_with("/ui") => "console",
        Some("/dir/assign") => "blob-assign",
        Some("/dir/lookup") => "blob-lookup",
        Some(path) if BLOB_STATUS_PATHS.contains(&path) => "blob-status",
        Some(path) if path.starts_with("/buckets") => "files",
        Some(path) if path.starts_with("/dav") => "webdav",
        Some(path) if path.starts_with("/{") => match method {
            Method::GET | Method::HEAD => "blob-read",
            Method::DELETE => "blob-delete",
            _ => "blob-write",
        },
        _ => "other",
    };
    metrics.request(RequestKind::Rest, operation, response.status().as_u16(), started.elapsed());
    response
}

#[cfg(test)]
mod tests;
