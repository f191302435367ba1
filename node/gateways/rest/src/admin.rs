//! The admin interface. This module authenticates admin requests and handles many of them. Responses are JSON.
//!
//! Invariants: every admin request is signed with SigV4 (service `meridian`), using an access key that has the admin
//! policy; an error response does not reveal which access keys exist, nor which check failed.

pub(crate) mod buckets;
pub(crate) mod comparison;
pub(crate) mod datacenters;
pub(crate) mod departures;
pub(crate) mod drill;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod imports;
pub(crate) mod kms;
pub(crate) mod secrets;
pub(crate) mod usage;
pub(crate) mod users;
pub(crate) mod volume_summary;

use std::sync::Arc;

use async_trait::async_trait;
use axum::Json;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use meridian_http_api::{Caller, TooMany, refuse};
use meridian_http_listener::{Places, UNAUTHENTICATED_BODY_TIMEOUT};
use meridian_import::Imports;
use meridian_maintenance::{Maintenance, VerifyRequest};
use meridian_object::{ObjectError, Objects};
use meridian_replication::{
    CONFLICTS_PAGE_MAX, ConflictQuery, Replication, ReplicationError, RestoreRequest, RetryRequest, WaitRequest,
};
use meridian_sigv4::{Claim, PayloadHash, SecretKey, Verifier, VerifyError};
use meridian_types::{BucketName, ObjectKey};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use history::History;
use secrets::{SealedReport, SecretsListing, SecretsStep, SignedWith};
use users::json_outcome;

/// Longest admin request body, in bytes.
const BODY_SIZE_MAX: usize = 64 << 10;
/// The service name in the scope of a signature.
pub const SIGV4_SERVICE: &str = "meridian";

/// The access keys with the admin policy.
#[async_trait]
pub trait AdminKeys: Send + Sync + 'static {
    /// The secret key of an access key that has the admin policy.
    async fn secret_of(&self, access_key: &str) -> Option<SecretKey>;
}

/// Whether a node is ready to serve, and if not, what is missing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Readiness {
    pub ready: bool,
    pub missing: Vec<String>,
}

/// The response of `/admin/v1/workers`.
#[derive(Debug, Clone, serde::Serialize, Deserialize)]
pub struct WorkerListing {
    /// The node that runs the workers.
    pub node: String,
    /// Ordered by name.
    pub workers: Vec<meridian_workers::WorkerReport>,
}

/// Gives the REST gateway access to the state and the operations of the node. `meridian-server` implements it.
#[async_trait]
pub trait NodeView: Send + Sync + 'static {
    fn readiness(&self) -> Readiness;
    /// The node's wall clock, in milliseconds since the Unix epoch.
    fn now_unix_ms(&self) -> u64;
    /// The response of `/admin/v1/status`.
    async fn status(&self) -> Value;
    /// The background workers of this node.
    fn workers(&self) -> WorkerListing;
    /// The versions of the cluster's secrets, and which nodes have them.
    async fn secrets(&self) -> SecretsListing;
    /// Performs one step of a rotation of the cluster's secrets. The report is encrypted with the secret key of the
    /// administrator who sent the request.
    ///
    /// # Errors
    /// A message that explains why the step is refused.
    async fn change_secrets(&self, step: SecretsStep, signed_with: &SecretKey) -> Result<SealedReport, String>;
    /// The event rules of all buckets, with the events that this datacenter has not delivered yet.
    ///
    /// # Errors
    /// Why the rules can't be read now.
    async fn events(&self) -> Result<Value, String>;
    /// Whether a user may do something, and why.
    ///
    /// # Errors
    /// `InvalidArgument` for a query that can't be evaluated; `UserRefused`, `Unavailable`, `Storage`.
    async fn explain_access(&self, question: Value) -> Result<Value, ObjectError>;
    /// Updates the gauges before they are rendered.
    fn refresh_metrics(&self);
}

#[derive(Clone)]
pub(crate) struct AdminState {
    pub view: Arc<dyn NodeView>,
    pub replication: Replication,
    pub maintenance: Maintenance,
    pub objects: Objects,
    pub keys: Arc<dyn AdminKeys>,
    pub verifier: Arc<Verifier>,
    /// Limits the number of requests that are not authenticated yet. Each such request occupies one slot (a place).
    pub unauthenticated: Arc<Places>,
    /// The recent history of replication.
    pub history: Arc<History>,
    pub imports: Arc<Imports>,
}

/// `?volumes=false` omits the list of volumes, which can be megabytes long.
#[derive(Deserialize)]
pub(crate) struct StatusQuery {
    volumes: Option<bool>,
}

pub(crate) async fn status(State(state): State<AdminState>, query: QueryResult<StatusQuery>) -> Response {
    let volumes = match query {
        Ok(Query(query)) => query.volumes,
        Err(unread) => return refuse(StatusCode::BAD_REQUEST, &unread.body_text()),
    };
    let mut status = state.view.status().await;
    if let (Some(false), Some(fields)) = (volumes, status.as_object_mut()) {
        fields.remove("volumes");
    }
    Json(status).into_response()
}

pub(crate) async fn workers(State(state): State<AdminState>) -> Response {
    Json(state.view.workers()).into_response()
}

pub(crate) async fn replication_status(State(state): State<AdminState>) -> Response {
    Json(state.replication.inspection.status().await).into_response()
}

pub(crate) async fn replication_wait(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: WaitRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &format!("the wait request is not valid: {error}")),
    };
    match state.replication.progress.waits.wait(&request).await {
        Ok(report) => Json(report).into_response(),
        Err(error) => refuse_replication(&error),
    }
}

/// `?bucket=B&since_ms=T&after=TOKEN&limit=N`, each of them optional.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConflictsQuery {
    bucket: Option<String>,
    since_ms: Option<u64>,
    after: Option<String>,
    limit: Option<usize>,
}

pub(crate) async fn nodes(State(state): State<AdminState>) -> Response {
    Json(state.replication.nodes.list()).into_response()
}

/// A request to start or stop draining a node. A draining node accepts no new volumes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// The node's name or its number.
    pub node: String,
    pub draining: bool,
}

pub(crate) async fn drain(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: DrainRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    match state.replication.nodes.drain(&request.node, request.draining).await {
        Ok(node) => Json(node).into_response(),
        Err(error @ ReplicationError::NoSuchNode { .. }) => refuse(StatusCode::NOT_FOUND, &error.to_string()),
        Err(error) => refuse(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}

/// How a node is removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Removal {
    /// The node is permanently lost.
    #[default]
    Lost,
    /// The node's data is moved to other nodes before the node is removed.
    Leave,
    /// Cancels the removal of a node that is leaving.
    Cancel,
}

/// A request to remove a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    /// The node's name or its number.
    pub node: String,
    #[serde(default)]
    pub removal: Removal,
    /// Only reports which data would move, and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

pub(crate) async fn remove(State(state): State<AdminState>, body: Bytes) -> Response {
    let RemoveRequest { node, removal, dry_run } = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    let removed = match removal {
        Removal::Lost => state.replication.nodes.lose_node(&node, dry_run).await,
        Removal::Leave => state.replication.nodes.leave_node(&node, dry_run).await,
        Removal::Cancel => state.replication.nodes.keep_node(&node).await,
    };
    changed(removed)
}

pub(crate) async fn add(State(state): State<AdminState>, body: Bytes) -> Response {
    match serde_json::from_slice(&body) {
        Ok(node) => changed(state.replication.nodes.add_node(node).await),
        Err(error) => refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}

/// The response to a change of nodes or datacenters.
pub(crate) fn changed<T: Serialize>(changed: Result<T, ReplicationError>) -> Response {
    match changed {
        Ok(changed) => Json(changed).into_response(),
        Err(error @ (ReplicationError::NoSuchNode { .. } | ReplicationError::NoSuchDatacenter { .. })) => {
            refuse(StatusCode::NOT_FOUND, &error.to_string())
        }
        Err(error) if error.is_conflict() => refuse(StatusCode::CONFLICT, &error.to_string()),
        Err(error @ (ReplicationError::BadNode { .. } | ReplicationError::BadDatacenter { .. })) => {
            refuse(StatusCode::BAD_REQUEST, &error.to_string())
        }
        Err(error) => refuse(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}

pub(crate) async fn repair(State(state): State<AdminState>) -> Response {
    Json(state.maintenance.repair.listing().await).into_response()
}

/// Pauses or resumes repair. While repair is paused, it does not begin to copy any further volumes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepairRequest {
    pub paused: bool,
}

pub(crate) async fn pause_repair(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: RepairRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    match state.maintenance.repair.pause_repair(request.paused).await {
        Ok(listing) => Json(listing).into_response(),
        Err(error) => refuse(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}

pub(crate) async fn verification(State(state): State<AdminState>) -> Response {
    Json(state.maintenance.scrub.verification().await).into_response()
}

pub(crate) async fn verify(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: VerifyRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    match state.maintenance.scrub.verify_now(request).await {
        Ok(listing) => Json(listing).into_response(),
        Err(error) => refuse(StatusCode::NOT_FOUND, &error.to_string()),
    }
}

pub(crate) async fn volumes(State(state): State<AdminState>) -> Response {
    Json(state.replication.nodes.volumes().await).into_response()
}

/// The parameters of a request's query string, or why they can't be parsed.
type QueryResult<T> = Result<Query<T>, QueryRejection>;

pub(crate) async fn conflicts(State(state): State<AdminState>, query: QueryResult<ConflictsQuery>) -> Response {
    let query = match query {
        Ok(Query(query)) => query,
        Err(unread) => return refuse(StatusCode::BAD_REQUEST, &unread.body_text()),
    };
    let bucket = match query.bucket.map(|name| name.parse::<BucketName>()).transpose() {
        Ok(bucket) => bucket,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    let (since_ms, after) = (query.since_ms, query.after);
    let query = ConflictQuery { bucket, since_ms, after, limit: query.limit.unwrap_or(CONFLICTS_PAGE_MAX) };
    match state.replication.inspection.conflicts(&query).await {
        Ok(page) => Json(page).into_response(),
        Err(error) => refuse_replication(&error),
    }
}

pub(crate) async fn restore(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: RestoreRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &format!("the restore request is not valid: {error}")),
    };
    let (Ok(bucket), Ok(key), Some(loser)) = (request.bucket.parse(), request.key.parse(), request.loser()) else {
        return refuse(StatusCode::BAD_REQUEST, "give the bucket, the key and the restore id of a listed conflict");
    };
    let restored = state.objects.restore_loser(bucket, key, loser).await;
    json_outcome(restored.map(|outcome| json!({ "etag": outcome.etag, "size": outcome.size })))
}

pub(crate) async fn parked(State(state): State<AdminState>) -> Response {
    Json(state.replication.inspection.parked()).into_response()
}

pub(crate) async fn retry_parked(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: RetryRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &format!("the retry request is not valid: {error}")),
    };
    match state.replication.inspection.retry_parked(&request) {
        Ok(retried) => Json(retried).into_response(),
        Err(error) => refuse_replication(&error),
    }
}

pub(crate) fn refuse_replication(error: &ReplicationError) -> Response {
    let status = match error {
        ReplicationError::NoSuchDatacenter { .. }
        | ReplicationError::BadUntil { .. }
        | ReplicationError::BadToken { .. } => StatusCode::BAD_REQUEST,
        ReplicationError::NoSuchBucket { .. } => StatusCode::NOT_FOUND,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    refuse(status, &error.to_string())
}

/// `?bucket=B&key=K`.
#[derive(Deserialize)]
pub(crate) struct ExplainQuery {
    bucket: String,
    key: String,
}

pub(crate) async fn explain(State(state): State<AdminState>, query: QueryResult<ExplainQuery>) -> Response {
    let query = match query {
        Ok(Query(query)) => query,
        Err(unread) => return refuse(StatusCode::BAD_REQUEST, &unread.body_text()),
    };
    let names = query.bucket.parse::<BucketName>().and_then(|bucket| Ok((bucket, query.key.parse::<ObjectKey>()?)));
    let (bucket, key) = match names {
        Ok(names) => names,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    match state.replication.inspection.explain(&bucket, &key).await {
        Ok(explanation) => Json(explanation).into_response(),
        Err(error) => refuse_replication(&error),
    }
}

/// Verifies the signature over the whole request, including the body, before a handler runs.
pub(crate) async fn authenticate(State(state): State<AdminState>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let body = match body.is_end_stream() {
        true => Bytes::new(),
        false => match unverified(&state.unauthenticated, body).await {
            Ok(body) => body,
            Err(refusal) => return *refusal,
        },
    };
    match verified(&state, &parts, &body).await {
        Ok((access_key, secret)) => match Caller::take_place(&parts, &access_key) {
            Ok(()) => {
                parts.extensions.insert(SignedWith(secret));
                next.run(Request::from_parts(parts, body.into())).await
            }
            Err(too_many) => too_many.response(),
        },
        Err(error) => {
            tracing::info!(%error, path = parts.uri.path(), "an admin call is refused");
            refuse(
                StatusCode::FORBIDDEN,
                "sign the request with SigV4 (service `meridian`) by a key with the admin policy, within 15 minutes",
            )
        }
    }
}

/// Reads the body of a request that is not authenticated yet. Its signature can be verified only when the body is
/// complete. Until then the request occupies a slot. The number of slots is small, which limits the memory that
/// anonymous clients can use.
async fn unverified(places: &Arc<Places>, body: Body) -> Result<Bytes, Box<Response>> {
    let slow_down = || Box::new(TooMany.response());
    let (place, eviction) = places.enter().ok_or_else(slow_down)?;
    let length = body.size_hint().upper().map_or(BODY_SIZE_MAX, |length| length.min(BODY_SIZE_MAX as u64) as usize);
    if !place.hold(length) {
        return Err(slow_down());
    }
    let reading = tokio::time::timeout(UNAUTHENTICATED_BODY_TIMEOUT, Limited::new(body, BODY_SIZE_MAX).collect());
    let read = tokio::select! {
        biased;
        read = reading => read,
        () = eviction.evicted() => return Err(slow_down()),
    };
    let refused = |status, reason: &str| Err(Box::new(refuse(status, reason)));
    match read {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            refused(StatusCode::PAYLOAD_TOO_LARGE, "an admin request is limited to 64 KiB")
        }
        Ok(Err(error)) => refused(StatusCode::BAD_REQUEST, &format!("the request body is incomplete: {error}")),
        Err(_) => refused(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"),
    }
}

/// Verifies the signature. Returns the access key that signed the request, and the matching secret key.
async fn verified(state: &AdminState, parts: &Parts, body: &Bytes) -> Result<(String, SecretKey), VerifyError> {
    let claim = Claim::parse(parts)?;
    let secret = state.keys.secret_of(claim.access_key()).await.ok_or(VerifyError::Mismatch)?;
    state.verifier.verify(parts, &claim, &secret, Some(&PayloadHash::of(body)), state.view.now_unix_ms())?;
    Ok((claim.access_key().to_owned(), secret))
}
