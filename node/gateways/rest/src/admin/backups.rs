//! Backups of buckets, for `meridian backup`. Their state is a part of the replication status.

use axum::Json;
use axum::extract::{Path, Query};
use meridian_admin_api::{
    BackupDestinations, BackupKeyPage, BackupKeysQuery, BackupQuery, BackupRequest, BackupRestoreRequest, RestoredPage,
};
use meridian_backup::{allowed_destinations, backups, restore_page};
use meridian_types::BucketName;

use super::AdminState;
use super::buckets::bucket_named;
use super::handlers::{Reply, Sent, routes};
use crate::openapi::QueryResult;

routes! {
    list_backups add_backup remove_backup allow_backup verify_backups acknowledge_misses restore_backup backup_keys
}

async fn destinations(state: &AdminState, name: &BucketName) -> Reply<BackupDestinations> {
    let row = state.objects.buckets().head_bucket(name).await?;
    let allowed = allowed_destinations(&row).iter().map(ToString::to_string).collect();
    Ok(Json(BackupDestinations { backups: backups(&row).iter().map(|it| it.to.to_string()).collect(), allowed }))
}

async fn list_backups(state: AdminState, Path(bucket): Path<String>) -> Reply<BackupDestinations> {
    destinations(&state, &bucket_named(&bucket)?).await
}

async fn add_backup(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BackupRequest>,
) -> Reply<BackupDestinations> {
    let name = bucket_named(&bucket)?;
    meridian_backup::add_backup(&state.objects, &name, request.read_as("request")?).await?;
    destinations(&state, &name).await
}

async fn remove_backup(
    state: AdminState,
    Path(bucket): Path<String>,
    query: QueryResult<BackupQuery>,
) -> Reply<BackupDestinations> {
    let (name, Query(BackupQuery { to })) = (bucket_named(&bucket)?, query?);
    meridian_backup::remove_backup(&state.objects, &name, &to).await?;
    destinations(&state, &name).await
}

async fn allow_backup(
    state: AdminState,
    Path(bucket): Path<String>,
    query: QueryResult<BackupQuery>,
) -> Reply<BackupDestinations> {
    let (name, Query(BackupQuery { to })) = (bucket_named(&bucket)?, query?);
    meridian_backup::allow_backup(&state.objects, &name, to).await?;
    destinations(&state, &name).await
}

async fn verify_backups(state: AdminState, Path(bucket): Path<String>) -> Reply<BackupDestinations> {
    let name = bucket_named(&bucket)?;
    meridian_backup::verify_backups(&state.objects, &name).await?;
    destinations(&state, &name).await
}

async fn acknowledge_misses(state: AdminState, Path(bucket): Path<String>) -> Reply<BackupDestinations> {
    let name = bucket_named(&bucket)?;
    meridian_backup::acknowledge_misses(&state.objects, &name).await?;
    destinations(&state, &name).await
}

async fn restore_backup(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BackupRestoreRequest>,
) -> Reply<RestoredPage> {
    let (BackupRestoreRequest { from, of, after }, buckets) = (request.read_as("request")?, state.objects.buckets());
    let row = buckets.head_bucket(&bucket_named(&bucket)?).await?;
    let from =
        meridian_backup::destination(&state.objects, &from, &bucket_named(of.as_ref().unwrap_or(&bucket))?).await?;
    Ok(Json(Box::pin(restore_page(&state.objects, &row, &from, after)).await?))
}

async fn backup_keys(
    state: AdminState,
    Path(bucket): Path<String>,
    query: QueryResult<BackupKeysQuery>,
) -> Reply<BackupKeyPage> {
    let (name, Query(BackupKeysQuery { after })) = (bucket_named(&bucket)?, query?);
    Ok(Json(meridian_backup::backup_keys(&state.objects, &name, after).await?))
}
