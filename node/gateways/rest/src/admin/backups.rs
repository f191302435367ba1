//! Backups of buckets, for `meridian backup`. Their state is a part of the replication status.

use axum::Json;
use axum::extract::{Path, Query, State};
use meridian_admin_api::{
    BackupDestinations, BackupKeyPage, BackupKeysQuery, BackupQuery, BackupRequest, BackupRestoreRequest, RestoredPage,
};
use meridian_backup::{allowed_destinations, backups, restore_page};
use meridian_types::BucketName;

use super::AdminState;
use super::buckets::bucket_named;
use super::handlers::{AdminRoutes, Reply, Sent};
use crate::openapi::QueryResult;

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .get("buckets/{bucket}/backups", list, "listBackups", "List the destinations of a bucket's backups")
        .post("buckets/{bucket}/backups", add, "addBackup", "Add or change a backup")
        .delete("buckets/{bucket}/backups", remove, "removeBackup", "End a backup; the remote keeps its objects")
        .post("buckets/{bucket}/backups/allow", allow, "allowBackup", "Let the owner replicate to a destination")
        .post("buckets/{bucket}/backups/verify", verify, "verifyBackups", "Compare every key with the remote")
        .post("buckets/{bucket}/backups/seen", acknowledge, "acknowledgeMisses", "Clear the list of missed keys")
        .post("buckets/{bucket}/backups/restore", restore, "restoreBackup", "Copy the next objects of a backup back")
        .get("buckets/{bucket}/backups/keys", keys, "backupKeys", "List failed and skipped keys of backups run here")
}

async fn destinations(state: &AdminState, name: &BucketName) -> Reply<BackupDestinations> {
    let row = state.objects.buckets().head_bucket(name).await?;
    let allowed = allowed_destinations(&row).iter().map(ToString::to_string).collect();
    Ok(Json(BackupDestinations { backups: backups(&row).iter().map(|it| it.to.to_string()).collect(), allowed }))
}

async fn list(State(state): State<AdminState>, Path(bucket): Path<String>) -> Reply<BackupDestinations> {
    destinations(&state, &bucket_named(&bucket)?).await
}

async fn add(
    State(state): State<AdminState>,
    Path(bucket): Path<String>,
    request: Sent<BackupRequest>,
) -> Reply<BackupDestinations> {
    let name = bucket_named(&bucket)?;
    meridian_backup::add_backup(&state.objects, &name, request.read_as("request")?).await?;
    destinations(&state, &name).await
}

async fn remove(
    State(state): State<AdminState>,
    Path(bucket): Path<String>,
    query: QueryResult<BackupQuery>,
) -> Reply<BackupDestinations> {
    let (name, Query(BackupQuery { to })) = (bucket_named(&bucket)?, query?);
    meridian_backup::remove_backup(&state.objects, &name, &to).await?;
    destinations(&state, &name).await
}

async fn allow(
    State(state): State<AdminState>,
    Path(bucket): Path<String>,
    query: QueryResult<BackupQuery>,
) -> Reply<BackupDestinations> {
    let (name, Query(BackupQuery { to })) = (bucket_named(&bucket)?, query?);
    meridian_backup::allow_backup(&state.objects, &name, to).await?;
    destinations(&state, &name).await
}

async fn verify(State(state): State<AdminState>, Path(bucket): Path<String>) -> Reply<BackupDestinations> {
    let name = bucket_named(&bucket)?;
    meridian_backup::verify_backups(&state.objects, &name).await?;
    destinations(&state, &name).await
}

async fn acknowledge(State(state): State<AdminState>, Path(bucket): Path<String>) -> Reply<BackupDestinations> {
    let name = bucket_named(&bucket)?;
    meridian_backup::acknowledge_misses(&state.objects, &name).await?;
    destinations(&state, &name).await
}

async fn restore(
    State(state): State<AdminState>,
    Path(bucket): Path<String>,
    request: Sent<BackupRestoreRequest>,
) -> Reply<RestoredPage> {
    let (BackupRestoreRequest { from, of, after }, buckets) = (request.read_as("request")?, state.objects.buckets());
    let row = buckets.head_bucket(&bucket_named(&bucket)?).await?;
    let from =
        meridian_backup::destination(&state.objects, &from, &bucket_named(of.as_ref().unwrap_or(&bucket))?).await?;
    Ok(Json(Box::pin(restore_page(&state.objects, &row, &from, after)).await?))
}

async fn keys(
    State(state): State<AdminState>,
    Path(bucket): Path<String>,
    query: QueryResult<BackupKeysQuery>,
) -> Reply<BackupKeyPage> {
    let (name, Query(BackupKeysQuery { after })) = (bucket_named(&bucket)?, query?);
    Ok(Json(meridian_backup::backup_keys(&state.objects, &name, after).await?))
}
