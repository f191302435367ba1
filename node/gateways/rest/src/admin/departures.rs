//! The admin interface for datacenters that leave or were lost: `meridian dc remove` and `dc forget`.

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::post;
use meridian_http_api::refuse;
use serde::de::DeserializeOwned;

use super::{AdminState, changed};

pub(crate) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/admin/v1/datacenters/leave", post(leave))
        .route("/admin/v1/datacenters/give-up", post(give_up))
        .route("/admin/v1/datacenters/lost-writes", post(lost_writes))
        .route("/admin/v1/datacenters/fall-back", post(fall_back))
        .route("/admin/v1/datacenters/forget", post(forget))
}

async fn leave(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse(&body) {
        Ok(request) => changed(state.replication.datacenters.leave_datacenter(&request).await),
        Err(refusal) => *refusal,
    }
}

async fn give_up(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse(&body) {
        Ok(request) => changed(state.replication.datacenters.give_up_datacenter(&request).await),
        Err(refusal) => *refusal,
    }
}

async fn lost_writes(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse(&body) {
        Ok(request) => changed(state.replication.datacenters.lost_writes(&request).await),
        Err(refusal) => *refusal,
    }
}

async fn fall_back(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse(&body) {
        Ok(request) => changed(state.replication.datacenters.fall_back(&request).await),
        Err(refusal) => *refusal,
    }
}

async fn forget(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse(&body) {
        Ok(request) => changed(state.replication.datacenters.forget_datacenter(&request).await),
        Err(refusal) => *refusal,
    }
}

fn parse<R: DeserializeOwned>(body: &[u8]) -> Result<R, Box<Response>> {
    serde_json::from_slice(body).map_err(|error| Box::new(refuse(StatusCode::BAD_REQUEST, &error.to_string())))
}
