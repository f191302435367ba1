//! Admin endpoints for comparing datacenters, and for listing the writes that a datacenter has not received.

use axum::Json;
use axum::Router;
use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use meridian_http_api::refuse;
use meridian_maintenance::CompareRequest;
use meridian_replication::{BACKLOG_PAGE_MAX, BacklogQuery};
use serde::Deserialize;

use super::{AdminState, refuse_replication};

/// The routes of this module.
pub(crate) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/admin/v1/replication/comparison", get(comparison).post(compare))
        .route("/admin/v1/replication/backlog", get(backlog))
}

async fn comparison(State(state): State<AdminState>) -> Response {
    Json(state.maintenance.comparisons.comparison().await).into_response()
}

async fn compare(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: CompareRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    match state.maintenance.comparisons.compare_now(&request).await {
        Ok(listing) => Json(listing).into_response(),
        Err(error) => refuse_replication(&error),
    }
}

/// `?to=DC&after=TOKEN&limit=N`; only `to` is required.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BacklogParameters {
    to: String,
    after: Option<String>,
    limit: Option<usize>,
}

async fn backlog(State(state): State<AdminState>, query: Result<Query<BacklogParameters>, QueryRejection>) -> Response {
    let BacklogParameters { to, after, limit } = match query {
        Ok(Query(query)) => query,
        Err(unread) => return refuse(StatusCode::BAD_REQUEST, &unread.body_text()),
    };
    let query = BacklogQuery { to, after, limit: limit.unwrap_or(BACKLOG_PAGE_MAX) };
    match state.replication.inspection.backlog(&query).await {
        Ok(page) => Json(page).into_response(),
        Err(error) => refuse_replication(&error),
    }
}
