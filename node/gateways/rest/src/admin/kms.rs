//! Administration of the named keys of SSE-KMS, for `meridian kms`.

use axum::Json;
use axum::extract::State;
use meridian_admin_api::{KmsKey, KmsKeyAction, KmsKeyChanged, KmsKeyRequest};

use super::AdminState;
use super::handlers::{AdminRoutes, Reply, Sent};
use super::users::rights_changed;

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    let routes = routes.get("kms-keys", list_keys, "listKmsKeys", "List the named keys of SSE-KMS");
    routes.post("kms-keys", change_key, "changeKmsKey", "Create, rotate, disable or enable a named key of SSE-KMS")
}

async fn list_keys(State(state): State<AdminState>) -> Reply<Vec<KmsKey>> {
    Ok(Json(state.objects.kms().kms_keys().await?))
}

async fn change_key(State(state): State<AdminState>, request: Sent<KmsKeyRequest>) -> Reply<KmsKeyChanged> {
    let KmsKeyRequest { id, change } = request.read_as("request")?;
    let KmsKey { id, versions, disabled } = match change {
        KmsKeyAction::Create => state.objects.kms().create_kms_key(&id).await?,
        KmsKeyAction::Rotate => state.objects.kms().rotate_kms_key(&id).await?,
        KmsKeyAction::Disable => state.objects.kms().set_kms_key_disabled(&id, true).await?,
        KmsKeyAction::Enable => state.objects.kms().set_kms_key_disabled(&id, false).await?,
    };
    Ok(Json(KmsKeyChanged { disabled, id, change: rights_changed(&state).await, versions }))
}
