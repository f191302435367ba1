//! The rotation of the cluster's secrets. `meridian secrets` requests each step, and the node that receives the request
//! performs the step on all nodes.
//!
//! Invariants: a listing contains no secrets. The response to a step may contain secrets, and the port may have no TLS.
//! That response is therefore sealed (encrypted) with the secret key of the administrator who signed the request.

use axum::http::StatusCode;
use axum::{Extension, Json};
use meridian_admin_api::{SealedReport, SecretsListing, SecretsStep};
use meridian_sigv4::SecretKey;

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};

/// The secret key that signed a request.
#[derive(Clone)]
pub(crate) struct SignedWith(pub SecretKey);

routes! {
    secrets change_secrets
}

async fn secrets(state: AdminState) -> Json<SecretsListing> {
    Json(state.view.secrets().await)
}

async fn change_secrets(
    state: AdminState,
    Extension(SignedWith(secret)): Extension<SignedWith>,
    step: Sent<SecretsStep>,
) -> Reply<SealedReport> {
    let report = state.view.change_secrets(step.read()?, &secret).await;
    report.map(Json).map_err(|reason| Refusal::new(StatusCode::CONFLICT, reason))
}
