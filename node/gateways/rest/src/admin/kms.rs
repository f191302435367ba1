//! Administration of the named keys of SSE-KMS, for `meridian kms`.

use axum::Json;
use meridian_admin_api::{KmsKey, KmsKeyAction, KmsKeyChanged, KmsKeyRequest};

use super::AdminState;
use super::handlers::{Reply, Sent, routes};
use super::users::rights_changed;

routes! {
    list_kms_keys change_kms_key
}

async fn list_kms_keys(state: AdminState) -> Reply<Vec<KmsKey>> {
    Ok(Json(state.objects.kms().kms_keys().await?))
}

async fn change_kms_key(state: AdminState, request: Sent<KmsKeyRequest>) -> Reply<KmsKeyChanged> {
    let KmsKeyRequest { id, change } = request.read_as("request")?;
    let KmsKey { id, versions, disabled } = match change {
        KmsKeyAction::Create => state.objects.kms().create_kms_key(&id).await?,
        KmsKeyAction::Rotate => state.objects.kms().rotate_kms_key(&id).await?,
        KmsKeyAction::Disable => state.objects.kms().set_kms_key_disabled(&id, true).await?,
        KmsKeyAction::Enable => state.objects.kms().set_kms_key_disabled(&id, false).await?,
    };
    Ok(Json(KmsKeyChanged { disabled, id, change: rights_changed(&state).await, versions }))
}
