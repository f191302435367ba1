//! The admin endpoints for `meridian import`.
//!
//! ```text
//! GET  /admin/v1/imports           all imports with their buckets
//! POST /admin/v1/imports           starts an import into existing buckets; the body has the source's secret key
//! POST /admin/v1/imports/{import}  changes an import; the body is a ChangeRequest, such as {"paused": true},
//!                                  {"cut_over": true} or {"verify": true}
//! ```
//!
//! Invariant: no response contains a secret key.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::{get, post};
use meridian_import::{ChangeRequest, StartRequest};

use super::AdminState;
use super::users::{json_outcome, parse};

pub(crate) fn routes() -> Router<AdminState> {
    Router::new().route("/admin/v1/imports", get(list).post(start)).route("/admin/v1/imports/{import}", post(change))
}

async fn list(State(state): State<AdminState>) -> Response {
    json_outcome(state.imports.report().await)
}

async fn start(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse::<StartRequest>(&body) {
        Ok(request) => json_outcome(state.imports.start(&request).await.map(|()| serde_json::json!({}))),
        Err(refusal) => *refusal,
    }
}

async fn change(State(state): State<AdminState>, Path(name): Path<String>, body: Bytes) -> Response {
    match parse::<ChangeRequest>(&body) {
        Ok(request) => json_outcome(state.imports.change(&name, &request).await.map(|()| serde_json::json!({}))),
        Err(refusal) => *refusal,
    }
}
