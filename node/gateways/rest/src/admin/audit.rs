//! Records the requests of the admin interface in the audit trail.
//!
//! Invariants: the details come from the request as its handler has parsed it, so the sender can't make the two differ.
//! Only the listed fields are recorded, so that a new field with a secret is not.

use std::sync::Arc;

use axum::http::Method;
use axum::http::request::Parts;
use meridian_events::{AuditEntry, AuditError, AuditRecord};
use meridian_http_api::Caller;
use meridian_http_listener::Peer;
use meridian_object::Identity;
use meridian_sigv4::{Claim, PayloadHash};
use parking_lot::Mutex;
use serde_json::Value;

use super::AdminState;

const FIELDS: &[&str] = &[
    "access_key",
    "account",
    "action",
    "active",
    "admin",
    "admin_group",
    "allow_incomplete",
    "also_lost",
    "at",
    "bucket",
    "buckets",
    "bytes",
    "cancel",
    "change",
    "class",
    "client_ids",
    "compressed",
    "compression",
    "conditions",
    "datacenter",
    "datacenters",
    "disk_type",
    "draining",
    "dry_run",
    "encrypted",
    "every_ms",
    "failover",
    "force",
    "generation",
    "groups_claim",
    "home",
    "host",
    "id",
    "is_closed",
    "keep",
    "key",
    "keys",
    "kind",
    "kms_key",
    "layouts",
    "location",
    "lock",
    "locked_until_unix_ms",
    "lost",
    "max_loss_ms",
    "name",
    "no_snapshot",
    "node",
    "objects",
    "owner",
    "path",
    "paused",
    "policy_claim",
    "prefix",
    "providers",
    "remote_ack",
    "removal",
    "replaces",
    "replica_code",
    "replication",
    "roles",
    "size",
    "snapshot",
    "step",
    "thick",
    "to",
    "url",
    "version",
    "volume",
    "webhook",
    "when_unreachable",
    "window_ms",
];
/// These are posted, but change nothing.
const QUESTIONS: [&str; 4] = ["access", "replication/wait", "datacenters/lost-writes", "drill/writes"];

/// The settings of a provider are nested.
fn field<'b>(body: &'b Value, name: &str) -> &'b Value {
    let places = [body, &body["settings"], &body["settings"]["mapping"]];
    places.into_iter().find_map(|place| place.get(name)).unwrap_or(&Value::Null)
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        // A URL may have a user and a password.
        Value::String(text) => Some(match (text.split_once("://"), text.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://{rest}"),
            _ => text.clone(),
        }),
        Value::Array(list) if !list.iter().any(Value::is_object) => Some(value.to_string()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    }
}

/// The record of a running request. Each request has it as an extension; it is empty if the request is not recorded.
#[derive(Clone)]
pub(super) struct Audited(Arc<Mutex<Option<AuditEntry>>>);

impl Audited {
    pub fn new(entry: Option<AuditEntry>) -> Self {
        Self(Arc::new(Mutex::new(entry)))
    }

    pub fn is_recorded(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Adds the details of the parsed request durably.
    ///
    /// # Errors
    /// The request must then be refused.
    pub async fn describe(&self, request: Value) -> Result<(), AuditError> {
        let Some(mut entry) = self.0.lock().take() else { return Ok(()) };
        for name in FIELDS {
            if let Some(text) = text_of(field(&request, name)) {
                entry.note(name, &text);
            }
        }
        let entry = entry.store().await?;
        *self.0.lock() = Some(entry);
        Ok(())
    }

    /// Adds a detail of the result.
    pub fn note(&self, name: &str, value: &str) {
        if let Some(entry) = self.0.lock().as_mut() {
            entry.note(name, value);
        }
    }

    pub async fn finish(&self, status: u16) {
        let Some(entry) = self.0.lock().take() else { return };
        entry.finish(status).await;
    }
}

/// `None` if there is no audit trail, or if the request only reads.
///
/// # Errors
/// The request must then be refused.
pub(super) async fn begin(
    state: &AdminState,
    parts: &Parts,
    access_key: &str,
    session: Option<Arc<Identity>>,
    is_admin: bool,
) -> Result<Option<AuditEntry>, AuditError> {
    let path = parts.uri.path().trim_start_matches("/admin/v1/");
    let reads = matches!(parts.method, Method::GET | Method::HEAD) || QUESTIONS.contains(&path);
    let Some(audit) = state.audit.as_ref().filter(|_| !reads) else { return Ok(None) };
    let accounts = state.objects.accounts();
    // The keys of the built-in administrator have no row.
    let identity = match accounts.last_known_key_holder(access_key) {
        _ if session.is_some() => session,
        Ok(holder) => Some(holder.map_or_else(|| accounts.administrator().clone(), |holder| holder.identity)),
        Err(_) => None,
    };
    let record = AuditRecord {
        unix_ms: state.view.now_unix_ms(),
        account: identity.as_ref().map(|identity| identity.account.clone()).unwrap_or_default(),
        request_id: parts.extensions.get::<Caller>().map(|caller| caller.request_id().to_owned()).unwrap_or_default(),
        principal: identity.as_ref().map(|identity| identity.arn()),
        user: identity.map(|identity| identity.audited_name().to_owned()),
        access_key: Some(access_key.to_owned()),
        address: parts.extensions.get::<Peer>().map(|peer| peer.address.ip().to_canonical()),
        service: "admin",
        action: parts.method.to_string(),
        resource: parts.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}")),
        details: Default::default(),
    };
    audit.begin(record, is_admin).await.map(Some)
}

/// Records a refused request, if a user has signed it who is no administrator.
pub(super) async fn refused(state: &AdminState, parts: &Parts, body: &[u8]) -> Option<()> {
    state.audit.as_ref()?;
    let (claim, accounts) = (Claim::parse(parts).ok()?, state.objects.accounts());
    let (identity, secret) = match parts.headers.get("x-amz-security-token") {
        None => accounts.last_known_key_holder(claim.access_key()).ok()?.map(|it| (it.identity, it.secret_key))?,
        Some(token) => {
            let holder = accounts.session_holder(claim.access_key(), token.to_str().ok()?).await.ok()?;
            (holder.identity, holder.secret_key)
        }
    };
    state.verifier.verify(parts, &claim, &secret, Some(&PayloadHash::of(body)), state.view.now_unix_ms()).ok()?;
    begin(state, parts, claim.access_key(), Some(identity), false).await.ok()??.finish(403).await;
    Some(())
}
