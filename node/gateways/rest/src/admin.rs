//! The admin interface, below `/admin/v1/`. This module authenticates its requests. Responses are JSON.
//!
//! Invariants: every admin request is signed with SigV4 (service `meridian`), using an access key that has the admin
//! policy, or the session of an administrator from single sign-on; an error response does not reveal which access keys
//! exist, nor which check failed. Only histories and virtual disks are open to their owners (`permit`),
//! and a few calls to drivers (`drivers`).

mod audit;
pub(crate) mod backups;
pub(crate) mod buckets;
pub(crate) mod classes;
mod datacenters;
mod disks;
mod drill;
mod drivers;
pub(crate) mod drives;
mod events;
pub(crate) mod handlers;
pub(crate) mod history;
mod imports;
mod jobs;
pub(crate) mod kms;
mod layout_rules;
pub(crate) mod nodes;
mod overview;
pub(crate) mod permit;
mod protection;
mod relay;
pub(crate) mod relayed_calls;
pub(crate) mod remotes;
pub(crate) mod replication;
pub(crate) mod restores;
mod rights;
pub(crate) mod secrets;
pub(crate) mod snapshots;
pub(crate) mod sso;
pub(crate) mod status;
pub(crate) mod traffic;
pub(crate) mod usage;
pub(crate) mod users;
mod vdisks;
pub(crate) mod volumes;

use std::sync::Arc;

use async_trait::async_trait;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use drivers::{Driver, is_for_drivers};
use handlers::AdminRoutes;
use history::History;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use meridian_admin_api::{
    AccessExplanation, AccessQuestion, Readiness, RuleReport, SealedReport, SecretsListing, SecretsStep, Status,
    WorkerListing,
};
use meridian_http_api::{Caller, TooMany, refuse};
use meridian_http_listener::{ClientSlots, Stall, UNAUTHENTICATED_BODY_TIMEOUT};
use meridian_import::Imports;
use meridian_maintenance::Maintenance;
use meridian_object::{BucketRow, Identity, ObjectError, Objects, SessionError};
use meridian_replication::Replication;
use meridian_sigv4::{Claim, PayloadHash, SecretKey, Verifier, VerifyError};
use secrets::SignedWith;
use subtle::ConstantTimeEq;

use crate::admin::audit::Audited;
use crate::admin::permit::{Permit, is_for_owners};
use crate::openapi::Routes;

/// Longest admin request body, in bytes.
const BODY_SIZE_MAX: usize = 64 << 10;
/// The service name in the scope of a signature.
pub const SIGV4_SERVICE: &str = "meridian";

/// The access keys with the admin policy.
#[async_trait]
pub trait AdminKeys: Send + Sync + 'static {
    /// The secret key of an access key that has the admin policy.
    ///
    /// # Errors
    /// Why the users can't be read now.
    async fn secret_of(&self, access_key: &str) -> Result<Option<SecretKey>, String>;
    /// Like `secret_of`, from what this node knew when it lost its quorum.
    fn last_known_secret_of(&self, access_key: &str) -> Option<SecretKey>;
    /// Whether it is an access key of the administrator that was created with the cluster.
    fn is_administrators(&self, access_key: &str) -> bool;
}

/// Gives the REST gateway access to the state and the operations of the node. `meridian-server` implements it.
#[async_trait]
pub trait NodeView: Send + Sync + 'static {
    fn readiness(&self) -> Readiness;
    /// The node's wall clock, in milliseconds since the Unix epoch.
    fn now_unix_ms(&self) -> u64;
    /// The response of `/admin/v1/status`. Its checks are only those that the nodes have found for themselves.
    async fn status(&self) -> Status;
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
    async fn events(&self) -> Result<Vec<RuleReport>, String>;
    /// Whether a user may do something, and why. With `is_example`, the object need not exist.
    ///
    /// # Errors
    /// `InvalidArgument` for a query that can't be evaluated; `UserRefused`, `Unavailable`, `Storage`.
    async fn explain_access(
        &self,
        question: &AccessQuestion,
        is_example: bool,
    ) -> Result<AccessExplanation, ObjectError>;
    /// Whether the signer of a verified request belongs to the bucket's account, and may perform `action`.
    ///
    /// # Errors
    /// `Unavailable`.
    async fn allows_owner(
        &self,
        access_key: &str,
        head: &Parts,
        bucket: &BucketRow,
        action: &'static str,
    ) -> Result<bool, ObjectError>;
    /// Whether no policy denies `action` to the administrator who has signed a verified request. `target` has the key
    /// of an object, the prefix of a listing, or `None` for every object.
    ///
    /// # Errors
    /// `Unavailable`.
    async fn allows_administrator(
        &self,
        signed: (&str, &Parts),
        target: (&BucketRow, Option<&str>),
        action: &'static str,
    ) -> Result<bool, ObjectError>;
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
    /// Limits the number of requests that are not authenticated yet. Each such request occupies one slot.
    pub unauthenticated: Arc<ClientSlots>,
    /// The recent history of replication.
    pub history: Arc<History>,
    pub imports: Arc<Imports>,
    pub jobs: meridian_jobs::Jobs,
    pub drives: meridian_drives::Drives,
    pub audit: Option<Arc<meridian_events::Audit>>,
    pub traffic: Arc<traffic::OwnTraffic>,
    /// Runs a relayed call on this node.
    pub run_relayed: fn(relay::Relayed, AdminState) -> futures::future::BoxFuture<'static, String>,
}

impl AdminState {
    /// The name of this datacenter.
    fn datacenter(&self) -> &str {
        self.replication.local.config.datacenter_name.as_str()
    }
}

/// The signer of a verified request.
#[derive(Clone)]
struct SignedBy {
    access_key: String,
    /// `None` for the long-lived key of an administrator.
    identity: Option<Arc<Identity>>,
}

/// The routes of all modules. They need the layer `authenticate`.
pub(crate) fn routes() -> Routes<AdminState> {
    let modules = [
        status::routes,
        overview::routes,
        traffic::routes,
        protection::routes,
        nodes::routes,
        disks::routes,
        volumes::routes,
        replication::routes,
        history::routes,
        datacenters::routes,
        drill::routes,
        secrets::routes,
        users::routes,
        rights::routes,
        sso::routes,
        kms::routes,
        buckets::routes,
        snapshots::routes,
        restores::routes,
        classes::routes,
        remotes::routes,
        events::routes,
        imports::routes,
        jobs::routes,
        backups::routes,
        vdisks::routes,
    ];
    modules.into_iter().fold(AdminRoutes(Routes::new("admin")), |routes, add| add(routes)).0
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
    let mut driver = None;
    let (signed, is_admin) = match verified(&state, &parts, &body).await {
        Err(Unverified::Signature(_)) if is_for_owners(&parts) => (verified_user(&state, &parts, &body).await, false),
        Err(Unverified::Signature(_)) if is_for_drivers(&parts) => {
            let signed = verified_driver(&state, &parts, &body).await;
            driver = signed.as_ref().ok().map(|(_, driver)| driver.clone());
            (signed.map(|(signed, _)| signed), false)
        }
        signed => (signed, true),
    };
    match signed {
        Err(Unverified::UsersUnavailable(reason)) => refuse(StatusCode::SERVICE_UNAVAILABLE, &reason),
        Ok(Signed { access_key, secret, session }) => match Caller::take_permit_as(
            &parts,
            &access_key,
            session.as_ref().filter(|_| !is_admin).map(|it| it.account.as_str()),
        ) {
            Ok(()) => {
                let permit = match is_admin {
                    true => Permit::Administrator,
                    false if let Some(driver) = &driver => Permit::Driver(driver.clone()),
                    false => Permit::User {
                        access_key: access_key.clone(),
                        account: session.as_ref().map(|identity| identity.account.clone()).unwrap_or_default(),
                        head: Arc::new(parts.clone()),
                    },
                };
                if !parts.method.is_safe() {
                    state.objects.rows().vouch_for_date();
                }
                parts.extensions.insert(permit);
                parts.extensions.insert(SignedWith(secret));
                parts.extensions.insert(SignedBy { access_key: access_key.clone(), identity: session.clone() });
                let audited = match audit::begin(&state, &parts, &access_key, session, is_admin).await {
                    Ok(entry) => Audited::new(entry),
                    Err(failure) => return refuse(StatusCode::SERVICE_UNAVAILABLE, &failure.to_string()),
                };
                parts.extensions.insert(audited.clone());
                let response = match &driver {
                    Some(driver) if let Err(refusal) = driver.check(&state, &mut parts, &body).await => {
                        axum::response::IntoResponse::into_response(refusal)
                    }
                    _ => next.run(Request::from_parts(parts, body.into())).await,
                };
                audited.finish(response.status().as_u16()).await;
                response
            }
            Err(too_many) => too_many.response(),
        },
        Err(error) => {
            tracing::info!(%error, path = parts.uri.path(), "an admin call is refused");
            audit::refused(&state, &parts, &body).await;
            refuse(
                StatusCode::FORBIDDEN,
                "sign the request with SigV4 (service `meridian`) by a key with the admin policy, within 15 minutes",
            )
        }
    }
}

/// The reports that name nodes and volumes, and need no signature unless there is a token.
const MONITORING: [&str; 4] = ["/metrics", "/dir/status", "/vol/status", "/cluster/status"];

/// Refuses a request for `MONITORING` that has neither the token nor the signature of an administrator.
pub(crate) async fn require_token(
    State((state, token)): State<(AdminState, HeaderValue)>,
    request: Request,
    next: Next,
) -> Response {
    if !MONITORING.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let (parts, body) = request.into_parts();
    let given = parts.headers.get(header::AUTHORIZATION).and_then(|it| it.as_bytes().strip_prefix(b"Bearer "));
    let has_token = given.is_some_and(|given| given.ct_eq(token.as_bytes()).into());
    if has_token || verified(&state, &parts, &Bytes::new()).await.is_ok() {
        return next.run(Request::from_parts(parts, body)).await;
    }
    let mut refusal = refuse(StatusCode::UNAUTHORIZED, "send `Authorization: Bearer` with the token of [monitoring]");
    refusal.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    refusal
}

/// Reads the body of a request that is not authenticated yet. Its signature can be verified only when the body is
/// complete. Until then the request occupies a slot. The number of slots is small, which limits the memory that
/// anonymous clients can use.
async fn unverified(slots: &Arc<ClientSlots>, body: Body) -> Result<Bytes, Box<Response>> {
    let slow_down = || Box::new(TooMany.response());
    let (slot, eviction) = slots.enter().ok_or_else(slow_down)?;
    let length = body.size_hint().upper().map_or(BODY_SIZE_MAX, |length| length.min(BODY_SIZE_MAX as u64) as usize);
    if !slot.hold(length) {
        return Err(slow_down());
    }
    let reading = Stall::limit(UNAUTHENTICATED_BODY_TIMEOUT, Limited::new(body, BODY_SIZE_MAX).collect());
    let read = tokio::select! {
        biased;
        read = reading => read,
        () = eviction.evicted() => return Err(slow_down()),
    };
    let refused = |status, reason: &str| Err(Box::new(refuse(status, reason)));
    match read {
        Some(Ok(body)) => Ok(body.to_bytes()),
        Some(Err(error)) if error.is::<LengthLimitError>() => {
            refused(StatusCode::PAYLOAD_TOO_LARGE, "an admin request is limited to 64 KiB")
        }
        Some(Err(error)) => refused(StatusCode::BAD_REQUEST, &format!("the request body is incomplete: {error}")),
        None => refused(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"),
    }
}

/// Why the signature of a request is not accepted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unverified {
    #[error(transparent)]
    Signature(#[from] VerifyError),
    #[error("{0}")]
    UsersUnavailable(String),
}

/// The reports that explain an outage. If the users can't be read within `DIAGNOSIS_WAIT`, the administrators that this
/// node knows may still read them.
const DIAGNOSES: [&str; 11] = [
    "/metrics",
    "/admin/v1/status",
    "/admin/v1/workers",
    "/admin/v1/nodes",
    "/admin/v1/replication/status",
    "/admin/v1/replication/history",
    "/admin/v1/signer",
    "/admin/v1/overview",
    "/admin/v1/traffic",
    "/admin/v1/datacenters/{datacenter}/nodes",
    "/admin/v1/datacenters/{datacenter}/nodes/{node}",
];
const DIAGNOSIS_WAIT: std::time::Duration = std::time::Duration::from_secs(1);

/// The sender of a request whose signature is verified.
struct Signed {
    access_key: String,
    secret: SecretKey,
    /// `None` for the long-lived key of an administrator.
    session: Option<Arc<Identity>>,
}

async fn verified(state: &AdminState, parts: &Parts, body: &Bytes) -> Result<Signed, Unverified> {
    let claim = Claim::parse(parts)?;
    let (access_key, accounts) = (claim.access_key().to_owned(), state.objects.accounts());
    let token = parts.headers.get("x-amz-security-token").and_then(|token| token.to_str().ok());
    let current = state.keys.secret_of(claim.access_key());
    let route = parts.extensions.get::<MatchedPath>().map_or(parts.uri.path(), MatchedPath::as_str);
    let secret = if token.is_some() {
        accounts.session_secret(&access_key)
    } else if parts.method == "GET" && DIAGNOSES.contains(&route) {
        let current = tokio::time::timeout(DIAGNOSIS_WAIT, current).await.ok().and_then(Result::ok);
        current.unwrap_or_else(|| state.keys.last_known_secret_of(&access_key))
    } else {
        current.await.map_err(Unverified::UsersUnavailable)?
    };
    let secret = secret.ok_or(VerifyError::Mismatch)?;
    state.verifier.verify(parts, &claim, &secret, Some(&PayloadHash::of(body)), state.view.now_unix_ms())?;
    let Some(token) = token else { return Ok(Signed { access_key, secret, session: None }) };
    match accounts.session_holder(&access_key, token).await {
        // A session policy can't express the actions of this interface, so it excludes all of them.
        Ok(holder) if holder.is_from_outside && holder.identity.admin && holder.policy.is_none() => {
            Ok(Signed { access_key, secret, session: Some(holder.identity) })
        }
        Err(SessionError::Unknown(failure)) => Err(Unverified::UsersUnavailable(failure.to_string())),
        _ => Err(VerifyError::Mismatch.into()),
    }
}

/// Like `verified`, for any user or session.
async fn verified_user(state: &AdminState, parts: &Parts, body: &Bytes) -> Result<Signed, Unverified> {
    let (claim, accounts) = (Claim::parse(parts)?, state.objects.accounts());
    let access_key = claim.access_key().to_owned();
    let unavailable = |failure: ObjectError| Unverified::UsersUnavailable(failure.to_string());
    let holder = match parts.headers.get("x-amz-security-token").and_then(|token| token.to_str().ok()) {
        None => accounts.key_holder(&access_key).await.map_err(unavailable)?.map(|it| (it.identity, it.secret_key)),
        Some(token) => match accounts.session_holder(&access_key, token).await {
            Err(SessionError::Unknown(failure)) => return Err(unavailable(failure)),
            found => found.ok().map(|it| (it.identity, it.secret_key)),
        },
    };
    let (identity, secret) = holder.ok_or(VerifyError::Mismatch)?;
    state.verifier.verify(parts, &claim, &secret, Some(&PayloadHash::of(body)), state.view.now_unix_ms())?;
    Ok(Signed { access_key, secret, session: Some(identity) })
}

async fn verified_driver(state: &AdminState, parts: &Parts, body: &Bytes) -> Result<(Signed, Driver), Unverified> {
    let signed = verified_user(state, parts, body).await?;
    let signer = signed.session.as_deref().ok_or(VerifyError::Mismatch)?;
    let driver =
        Driver::of(state, signer).await.map_err(|failure| Unverified::UsersUnavailable(failure.to_string()))?;
    Ok((signed, driver.ok_or(VerifyError::Mismatch)?))
}
