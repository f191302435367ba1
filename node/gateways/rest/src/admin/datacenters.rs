//! The admin interface to the datacenters of the cluster: `meridian dc`.

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use meridian_http_api::refuse;

use super::{AdminState, changed};

pub(crate) fn routes() -> Router<AdminState> {
    Router::new().route("/admin/v1/datacenters", get(list)).route("/admin/v1/datacenters/add", post(add))
}

async fn list(State(state): State<AdminState>) -> Response {
    changed(state.replication.datacenters.list().await)
}

async fn add(State(state): State<AdminState>, body: Bytes) -> Response {
    match serde_json::from_slice(&body) {
        Ok(entry) => changed(state.replication.datacenters.add_datacenter(entry).await),
        Err(error) => refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}
