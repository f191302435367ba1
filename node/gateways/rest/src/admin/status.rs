//! The state of the responding node and of its datacenter, for `meridian status`.

use axum::Json;
use axum::extract::{Query, State};
use meridian_workers::WorkerReport;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use super::AdminState;
use super::handlers::{AdminRoutes, Reply};
use crate::openapi::QueryResult;

/// The background workers of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WorkerListing {
    /// The node that runs the workers.
    pub node: String,
    /// Ordered by name.
    pub workers: Vec<WorkerReport>,
}

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    let routes = routes.get("status", status, "status", "Show nodes, partitions and volumes");
    routes.get("workers", workers, "workers", "List the background workers of this node")
}

#[derive(Deserialize, IntoParams)]
struct StatusQuery {
    /// `false` omits the list of volumes, which can be megabytes long.
    volumes: Option<bool>,
}

async fn status(State(state): State<AdminState>, query: QueryResult<StatusQuery>) -> Reply<Value> {
    let Query(StatusQuery { volumes }) = query?;
    let mut status = state.view.status().await;
    if let (Some(false), Some(fields)) = (volumes, status.as_object_mut()) {
        fields.remove("volumes");
    }
    Ok(Json(status))
}

async fn workers(State(state): State<AdminState>) -> Json<WorkerListing> {
    Json(state.view.workers())
}
