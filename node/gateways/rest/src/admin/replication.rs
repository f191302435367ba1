//! Replication between datacenters, for `meridian replication`.

use axum::Json;
use axum::extract::{Query, State};
use meridian_admin_api::{
    BACKLOG_PAGE_MAX, BacklogPage, BacklogParameters, CONFLICTS_PAGE_MAX, CompareRequest, ComparisonListing,
    ConflictPage, ConflictsParameters, ExplainParameters, Explanation, ParkedVolume, ReinstateRequest,
    ReplicationStatus, Restored, RetryRequest, WaitReport, WaitRequest,
};
use meridian_replication::{BacklogQuery, ConflictQuery, ReplicationError, stamp_of_id};
use meridian_types::{BucketName, ObjectKey};

use super::AdminState;
use super::handlers::{AdminRoutes, Refusal, Reply, Sent};
use crate::openapi::QueryResult;

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .get("replication/status", status, "replicationStatus", "Show how far each datacenter is behind")
        .post("replication/wait", wait, "replicationWait", "Wait until other datacenters have caught up")
        .get("replication/conflicts", conflicts, "conflicts", "List a page of the concurrent writes that lost")
        .post("replication/restore", restore, "restoreLostWrite", "Make a write that lost a conflict the current one")
        .get("replication/parked", parked, "parked", "List the mirrors that are stalled")
        .post("replication/parked/retry", retry_parked, "retryParked", "Let parked mirrors try again at once")
        .get("replication/explain", explain, "explain", "Show each datacenter's version of one object")
        .get("replication/comparison", comparison, "comparison", "Show how far data was compared, and what differed")
        .post("replication/comparison", compare, "compareDatacenters", "Compare all data with another datacenter now")
        .get("replication/backlog", backlog, "backlog", "List the writes that a datacenter misses, the oldest first")
}

async fn status(State(state): State<AdminState>) -> Json<ReplicationStatus> {
    Json(state.replication.inspection.status().await)
}

async fn wait(State(state): State<AdminState>, request: Sent<WaitRequest>) -> Reply<WaitReport> {
    reply(state.replication.progress.waits.wait(&request.read_as("wait request")?).await)
}

async fn conflicts(State(state): State<AdminState>, query: QueryResult<ConflictsParameters>) -> Reply<ConflictPage> {
    let Query(ConflictsParameters { bucket, since_ms, after, limit }) = query?;
    let bucket = bucket.map(|name| name.parse::<BucketName>()).transpose().map_err(Refusal::bad_request)?;
    let query = ConflictQuery { bucket, since_ms, after, limit: limit.unwrap_or(CONFLICTS_PAGE_MAX) };
    reply(state.replication.inspection.conflicts(&query).await)
}

async fn restore(State(state): State<AdminState>, request: Sent<ReinstateRequest>) -> Reply<Restored> {
    let request = request.read_as("restore request")?;
    let (Ok(bucket), Ok(key), Some(loser)) = (request.bucket.parse(), request.key.parse(), stamp_of_id(&request.id))
    else {
        return Err(Refusal::bad_request("give the bucket, the key and the restore id of a listed conflict"));
    };
    let outcome = state.objects.reinstate_loser(bucket, key, loser).await?;
    Ok(Json(Restored { etag: outcome.etag, size: outcome.size }))
}

async fn parked(State(state): State<AdminState>) -> Json<Vec<ParkedVolume>> {
    Json(state.replication.inspection.parked())
}

async fn retry_parked(State(state): State<AdminState>, request: Sent<RetryRequest>) -> Reply<Vec<ParkedVolume>> {
    reply(state.replication.inspection.retry_parked(&request.read_as("retry request")?))
}

async fn explain(State(state): State<AdminState>, query: QueryResult<ExplainParameters>) -> Reply<Explanation> {
    let Query(query) = query?;
    let bucket = query.bucket.parse::<BucketName>().map_err(Refusal::bad_request)?;
    let key = query.key.parse::<ObjectKey>().map_err(Refusal::bad_request)?;
    reply(state.replication.inspection.explain(&bucket, &key).await)
}

async fn comparison(State(state): State<AdminState>) -> Json<ComparisonListing> {
    Json(state.maintenance.comparisons.comparison().await)
}

async fn compare(State(state): State<AdminState>, request: Sent<CompareRequest>) -> Reply<ComparisonListing> {
    reply(state.maintenance.comparisons.compare_now(&request.read()?).await)
}

async fn backlog(State(state): State<AdminState>, query: QueryResult<BacklogParameters>) -> Reply<BacklogPage> {
    let Query(BacklogParameters { to, after, limit }) = query?;
    let query = BacklogQuery { to, after, limit: limit.unwrap_or(BACKLOG_PAGE_MAX) };
    reply(state.replication.inspection.backlog(&query).await)
}

fn reply<T>(result: Result<T, ReplicationError>) -> Reply<T> {
    result.map(Json).map_err(|error| match error {
        ReplicationError::NoSuchDatacenter { .. }
        | ReplicationError::BadUntil { .. }
        | ReplicationError::BadToken { .. } => Refusal::bad_request(error),
        ReplicationError::NoSuchBucket { .. } => Refusal::not_found(error),
        _ => Refusal::unavailable(error),
    })
}
