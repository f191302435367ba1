//! The requests that `meridian drill` sends to each datacenter.
//!
//! ```text
//! POST /admin/v1/drill/links       {"for_ms": 15000}: closes the links to other datacenters; 0 opens them
//! GET  /admin/v1/drill/position?of=dc-a    how far this datacenter has received the writes of dc-a (or its own)
//! POST /admin/v1/drill/writes      {"after": [[0, 0, 17]], "through": T}: lists this datacenter's writes
//! ```
//!
//! `after` holds log positions, each as `[partition, incarnation, sequence]`. A write is listed if two conditions hold:
//! it comes after the position given for its partition, and its timestamp is at or below `through`.

use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use meridian_http_api::refuse;
use meridian_replication::ReplicationError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::AdminState;

pub(crate) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/admin/v1/drill/links", post(set_links))
        .route("/admin/v1/drill/position", get(position))
        .route("/admin/v1/drill/writes", post(writes))
}

async fn set_links(State(state): State<AdminState>, body: Bytes) -> Response {
    match read(&body) {
        Ok(request) => respond(state.replication.drill.set_links(&request).await),
        Err(refusal) => *refusal,
    }
}

/// `?of=NAME`.
#[derive(Deserialize)]
struct PositionQuery {
    of: String,
}

async fn position(State(state): State<AdminState>, Query(query): Query<PositionQuery>) -> Response {
    respond(state.replication.drill.drill_position(&query.of).await)
}

async fn writes(State(state): State<AdminState>, body: Bytes) -> Response {
    match read(&body) {
        Ok(request) => respond(state.replication.drill.drill_writes(&request).await),
        Err(refusal) => *refusal,
    }
}

fn read<T: DeserializeOwned>(body: &Bytes) -> Result<T, Box<Response>> {
    serde_json::from_slice(body).map_err(|error| Box::new(refuse(StatusCode::BAD_REQUEST, &error.to_string())))
}

fn respond<T: Serialize>(result: Result<T, ReplicationError>) -> Response {
    match result {
        Ok(report) => Json(report).into_response(),
        Err(error @ ReplicationError::NoSuchDatacenter { .. }) => refuse(StatusCode::BAD_REQUEST, &error.to_string()),
        Err(error) => refuse(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}
