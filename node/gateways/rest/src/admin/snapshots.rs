//! The window, the snapshots and the schedule of a bucket. Its owner may use them too.

use axum::Json;
use axum::extract::{Path, Query};
use meridian_admin_api::{
    ActivityQuery, ActivityStep, BucketHistory, Done, HoldInfo, PageQuery, SnapshotLockRequest, SnapshotRequest,
    SnapshotSchedule, WindowRequest,
};
use meridian_history::History;
use meridian_object::Schedule;

use crate::admin::AdminState;
use crate::admin::handlers::{Reply, Sent, routes};
use crate::admin::permit::Permit;
use crate::openapi::QueryResult;

const LIST: &str = "meridian:ListSnapshots";
const CREATE: &str = "meridian:CreateSnapshot";
const DELETE: &str = "meridian:DeleteSnapshot";
const LOCK: &str = "meridian:LockSnapshot";
const CONFIGURE: &str = "meridian:ConfigureHistory";

routes! {
    list_bucket_histories show_bucket_history set_bucket_history show_bucket_activity create_snapshot delete_snapshot
    lock_snapshot set_snapshot_schedule delete_snapshot_schedule
}

/// Only for administrators.
async fn list_bucket_histories(state: AdminState, page: QueryResult<PageQuery>) -> Reply<Vec<BucketHistory>> {
    Ok(Json(page?.select(History::of(state.objects.buckets()).histories().await?, |history| &history.bucket)))
}

async fn show_bucket_history(state: AdminState, permit: Permit, Path(bucket): Path<String>) -> Reply<BucketHistory> {
    let row = permit.bucket(&state, &bucket, LIST).await?;
    Ok(Json(History::of(state.objects.buckets()).history_of(&row).await?))
}

async fn set_bucket_history(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
    request: Sent<WindowRequest>,
) -> Reply<BucketHistory> {
    let (row, history) = (permit.bucket(&state, &bucket, CONFIGURE).await?, History::of(state.objects.buckets()));
    history.by_admin(permit.is_admin()).set_window(&row, request.read_as("request")?.window_ms).await?;
    Ok(Json(history.history_of(&row).await?))
}

async fn show_bucket_activity(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
    query: QueryResult<ActivityQuery>,
) -> Reply<Vec<ActivityStep>> {
    let row = permit.bucket(&state, &bucket, LIST).await?;
    let Query(ActivityQuery { from_unix_ms, step_ms, steps }) = query?;
    Ok(Json(History::of(state.objects.buckets()).activity(&row, from_unix_ms, step_ms, steps).await?))
}

async fn create_snapshot(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
    request: Sent<SnapshotRequest>,
) -> Reply<HoldInfo> {
    let (row, history) = (
        permit.bucket(&state, &bucket, CREATE).await?,
        History::of(state.objects.buckets()).by_admin(permit.is_admin()),
    );
    let SnapshotRequest { name, locked_until_unix_ms } = request.read_as("request")?;
    if locked_until_unix_ms.is_some() {
        permit.bucket(&state, &bucket, LOCK).await?;
    }
    Ok(Json(history.hold_info(&history.create_snapshot(&row, &name, locked_until_unix_ms).await?)))
}

async fn delete_snapshot(
    state: AdminState,
    permit: Permit,
    Path((bucket, name)): Path<(String, String)>,
) -> Reply<Done> {
    let (row, history) = (permit.bucket(&state, &bucket, DELETE).await?, History::of(state.objects.buckets()));
    history.by_admin(permit.is_admin()).delete_snapshot(&history.snapshot_named(&row, &name).await?).await?;
    Ok(Json(Done {}))
}

async fn lock_snapshot(
    state: AdminState,
    permit: Permit,
    Path((bucket, name)): Path<(String, String)>,
    request: Sent<SnapshotLockRequest>,
) -> Reply<HoldInfo> {
    let (row, history) = (permit.bucket(&state, &bucket, LOCK).await?, History::of(state.objects.buckets()));
    let (request, snapshot) = (request.read_as("request")?, history.snapshot_named(&row, &name).await?);
    Ok(Json(history.hold_info(
        &history.by_admin(permit.is_admin()).lock_snapshot(&row, snapshot, request.locked_until_unix_ms).await?,
    )))
}

async fn set_snapshot_schedule(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
    request: Sent<SnapshotSchedule>,
) -> Reply<BucketHistory> {
    let (row, history) = (permit.bucket(&state, &bucket, CONFIGURE).await?, History::of(state.objects.buckets()));
    let SnapshotSchedule { every_ms, keep, lock: locks } = request.read_as("schedule")?;
    if locks {
        permit.bucket(&state, &bucket, LOCK).await?;
    }
    history.by_admin(permit.is_admin()).set_schedule(&row, Some(Schedule { every_ms, keep, locks })).await?;
    Ok(Json(history.history_of(&row).await?))
}

async fn delete_snapshot_schedule(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
) -> Reply<BucketHistory> {
    let (row, history) = (permit.bucket(&state, &bucket, CONFIGURE).await?, History::of(state.objects.buckets()));
    history.by_admin(permit.is_admin()).set_schedule(&row, None).await?;
    Ok(Json(history.history_of(&row).await?))
}
