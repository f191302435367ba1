//! The requests that `meridian drill` sends to each datacenter.

use axum::Json;
use axum::extract::Query;
use meridian_admin_api::{DrillPosition, LinksReport, LinksRequest, PositionQuery, WritesReport, WritesRequest};
use meridian_replication::ReplicationError;

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};

routes! {
    set_drill_links get_drill_position list_drill_writes
}

async fn set_drill_links(state: AdminState, request: Sent<LinksRequest>) -> Reply<LinksReport> {
    reply(state.replication.drill.set_links(&request.read()?).await)
}

async fn get_drill_position(state: AdminState, Query(query): Query<PositionQuery>) -> Reply<DrillPosition> {
    reply(state.replication.drill.drill_position(&query.of).await)
}

async fn list_drill_writes(state: AdminState, request: Sent<WritesRequest>) -> Reply<WritesReport> {
    reply(state.replication.drill.drill_writes(&request.read()?).await)
}

fn reply<T>(result: Result<T, ReplicationError>) -> Reply<T> {
    result.map(Json).map_err(|error| match error {
        ReplicationError::NoSuchDatacenter { .. } => Refusal::bad_request(error),
        _ => Refusal::unavailable(error),
    })
}
