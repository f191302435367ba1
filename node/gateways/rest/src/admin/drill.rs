//! The requests that `meridian drill` sends to each datacenter.

use axum::Json;
use axum::extract::{Query, State};
use meridian_admin_api::{DrillPosition, LinksReport, LinksRequest, PositionQuery, WritesReport, WritesRequest};
use meridian_replication::ReplicationError;

use super::AdminState;
use super::handlers::{AdminRoutes, Refusal, Reply, Sent};

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .post("drill/links", set_links, "setDrillLinks", "Close or open the links of this datacenter to the others")
        .get("drill/position", position, "getDrillPosition", "Show what this datacenter has of another one's writes")
        .post("drill/writes", writes, "listDrillWrites", "List the writes of this datacenter after some positions")
}

async fn set_links(State(state): State<AdminState>, request: Sent<LinksRequest>) -> Reply<LinksReport> {
    reply(state.replication.drill.set_links(&request.read()?).await)
}

async fn position(State(state): State<AdminState>, Query(query): Query<PositionQuery>) -> Reply<DrillPosition> {
    reply(state.replication.drill.drill_position(&query.of).await)
}

async fn writes(State(state): State<AdminState>, request: Sent<WritesRequest>) -> Reply<WritesReport> {
    reply(state.replication.drill.drill_writes(&request.read()?).await)
}

fn reply<T>(result: Result<T, ReplicationError>) -> Reply<T> {
    result.map(Json).map_err(|error| match error {
        ReplicationError::NoSuchDatacenter { .. } => Refusal::bad_request(error),
        _ => Refusal::unavailable(error),
    })
}
