//! Imports from other stores, for `meridian import`.
//!
//! Invariant: no response contains a secret key.

use axum::Json;
use axum::extract::{Path, State};
use meridian_admin_api::{ChangeRequest, Done, ImportReport, StartRequest};

use super::AdminState;
use super::handlers::{AdminRoutes, Reply, Sent};

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .get("imports", list, "listImports", "List the imports from other stores, with their buckets")
        .post("imports", start, "startImport", "Start an import from another store into existing buckets")
        .post("imports/{import}", change, "changeImport", "Pause, continue, verify or end an import")
}

async fn list(State(state): State<AdminState>) -> Reply<Vec<ImportReport>> {
    Ok(Json(state.imports.report().await?))
}

async fn start(State(state): State<AdminState>, request: Sent<StartRequest>) -> Reply<Done> {
    state.imports.start(&request.read_as("request")?).await?;
    Ok(Json(Done {}))
}

async fn change(
    State(state): State<AdminState>,
    Path(name): Path<String>,
    request: Sent<ChangeRequest>,
) -> Reply<Done> {
    state.imports.change(&name, &request.read_as("request")?).await?;
    Ok(Json(Done {}))
}
