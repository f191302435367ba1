//! Imports from other stores, for `meridian import`.
//!
//! Invariant: no response contains a secret key.

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{ChangeRequest, Done, ImportReport, StartRequest};

use super::AdminState;
use super::handlers::{Reply, Sent, routes};

routes! {
    list_imports start_import change_import
}

async fn list_imports(state: AdminState) -> Reply<Vec<ImportReport>> {
    Ok(Json(state.imports.report().await?))
}

async fn start_import(state: AdminState, request: Sent<StartRequest>) -> Reply<Done> {
    state.imports.start(&request.read_as("request")?).await?;
    Ok(Json(Done {}))
}

async fn change_import(state: AdminState, Path(name): Path<String>, request: Sent<ChangeRequest>) -> Reply<Done> {
    state.imports.change(&name, &request.read_as("request")?).await?;
    Ok(Json(Done {}))
}
