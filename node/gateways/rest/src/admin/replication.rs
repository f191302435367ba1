//! Replication between datacenters, for `meridian replication`.

use axum::Json;
use axum::extract::Query;
use meridian_admin_api::{
    BACKLOG_PAGE_MAX, BacklogPage, BacklogParameters, CONFLICTS_PAGE_MAX, CompareRequest, ComparisonListing,
    ConflictPage, ConflictsParameters, ExplainParameters, Explanation, ParkedVolume, ReinstateRequest,
    ReplicationStatus, Restored, RetryRequest, ReviewRequest, Reviewed, WaitReport, WaitRequest,
};
use meridian_replication::{BacklogQuery, ConflictQuery, ReplicationError, stamp_of_id};
use meridian_types::{BucketName, ObjectKey};

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::relay::Relayed;
use crate::openapi::QueryResult;

routes! {
    replication_status replication_wait conflicts restore_lost_write parked retry_parked explain comparison
    compare_datacenters backlog review_conflicts
}

async fn replication_status(state: AdminState) -> Json<ReplicationStatus> {
    Json(state.replication.inspection.status().await)
}

async fn replication_wait(state: AdminState, request: Sent<WaitRequest>) -> Reply<WaitReport> {
    reply(state.replication.progress.waits.wait(&request.read_as("wait request")?).await)
}

async fn conflicts(state: AdminState, query: QueryResult<ConflictsParameters>) -> Reply<ConflictPage> {
    let Query(ConflictsParameters { bucket, since_ms, after, limit }) = query?;
    let bucket = bucket.map(|name| name.parse::<BucketName>()).transpose().map_err(Refusal::bad_request)?;
    let query = ConflictQuery { bucket, since_ms, after, limit: limit.unwrap_or(CONFLICTS_PAGE_MAX) };
    reply(state.replication.inspection.conflicts(&query).await)
}

async fn review_conflicts(state: AdminState, request: Sent<ReviewRequest>) -> Reply<Reviewed> {
    let request = request.read_as("review request")?;
    // A wrong name is refused, and not reported as a failure of each datacenter.
    let Json(()) = review_here(&state, &request).await?;
    let (_, not_marked) = Relayed::ReviewConflicts(request).everywhere::<()>(&state).await;
    Ok(Json(Reviewed { not_marked }))
}

pub(super) async fn review_here(state: &AdminState, request: &ReviewRequest) -> Reply<()> {
    let bucket = request.bucket.as_deref().map(str::parse::<BucketName>).transpose().map_err(Refusal::bad_request)?;
    Ok(Json(state.objects.buckets().review_conflicts(bucket.as_ref()).await?))
}

async fn restore_lost_write(state: AdminState, request: Sent<ReinstateRequest>) -> Reply<Restored> {
    let request = request.read_as("restore request")?;
    let (Ok(bucket), Ok(key), Some(loser)) = (request.bucket.parse(), request.key.parse(), stamp_of_id(&request.id))
    else {
        return Err(Refusal::bad_request("give the bucket, the key and the restore id of a listed conflict"));
    };
    let outcome = state.objects.reinstate_loser(bucket, key, loser).await?;
    Ok(Json(Restored { etag: outcome.etag, size: outcome.size }))
}

async fn parked(state: AdminState) -> Json<Vec<ParkedVolume>> {
    Json(state.replication.inspection.parked())
}

async fn retry_parked(state: AdminState, request: Sent<RetryRequest>) -> Reply<Vec<ParkedVolume>> {
    reply(state.replication.inspection.retry_parked(&request.read_as("retry request")?))
}

async fn explain(state: AdminState, query: QueryResult<ExplainParameters>) -> Reply<Explanation> {
    let Query(query) = query?;
    let bucket = query.bucket.parse::<BucketName>().map_err(Refusal::bad_request)?;
    let key = query.key.parse::<ObjectKey>().map_err(Refusal::bad_request)?;
    let buckets = state.objects.buckets();
    let decider = buckets.last_known_bucket(&bucket).and_then(|row| buckets.decider_name(&row));
    reply(state.replication.inspection.explain(&bucket, &key, decider).await)
}

async fn comparison(state: AdminState) -> Json<ComparisonListing> {
    Json(state.maintenance.comparisons.comparison().await)
}

async fn compare_datacenters(state: AdminState, request: Sent<CompareRequest>) -> Reply<ComparisonListing> {
    reply(state.maintenance.comparisons.compare_now(&request.read()?).await)
}

async fn backlog(state: AdminState, query: QueryResult<BacklogParameters>) -> Reply<BacklogPage> {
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
