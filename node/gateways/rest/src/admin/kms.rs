//! Administration of the named keys of SSE-KMS, for `meridian kms`.
//!
//! ```text
//! GET   /admin/v1/kms-keys
//! POST  /admin/v1/kms-keys    {"id": "reports", "change": "create"}; or rotate, disable, enable
//! ```

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use serde::{Deserialize, Serialize};

use super::AdminState;
use super::users::{change_outcome, json_outcome, parse};

/// A request to change a KMS key.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KmsKeyRequest {
    pub id: String,
    pub change: KmsKeyAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KmsKeyAction {
    Create,
    Rotate,
    Disable,
    Enable,
}

pub(crate) fn routes() -> Router<AdminState> {
    Router::new().route("/admin/v1/kms-keys", get(list_keys).post(change_key))
}

async fn list_keys(State(state): State<AdminState>) -> Response {
    json_outcome(state.objects.kms().kms_keys().await)
}

async fn change_key(State(state): State<AdminState>, body: Bytes) -> Response {
    let KmsKeyRequest { id, change } = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let key = match change {
        KmsKeyAction::Create => state.objects.kms().create_kms_key(&id).await,
        KmsKeyAction::Rotate => state.objects.kms().rotate_kms_key(&id).await,
        KmsKeyAction::Disable => state.objects.kms().set_kms_key_disabled(&id, true).await,
        KmsKeyAction::Enable => state.objects.kms().set_kms_key_disabled(&id, false).await,
    };
    change_outcome(&state, key.map(|key| serde_json::json!(key))).await
}
