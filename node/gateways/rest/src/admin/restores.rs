//! Restores of buckets and differences between moments, for `meridian bucket restore` and `meridian bucket diff`.

use axum::Json;
use axum::extract::{Path, Query};
use meridian_admin_api::{DiffPage, DiffQuery, RestoreReport, RestoreRequest};
use meridian_history::Restores;
use meridian_types::ObjectKey;

use crate::admin::AdminState;
use crate::admin::handlers::{Refusal, Reply, Sent, routes};
use crate::admin::permit::Permit;
use crate::openapi::QueryResult;

const RESTORE: &str = "meridian:RestoreBucket";
const READ_HISTORY: &str = "meridian:ReadHistory";

routes! {
    start_restore show_restore cancel_restore acknowledge_restore diff_bucket
}

async fn start_restore(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
    request: Sent<RestoreRequest>,
) -> Reply<RestoreReport> {
    // A restore makes deleted objects readable.
    permit.bucket(&state, &bucket, READ_HISTORY).await?;
    let row = permit.bucket(&state, &bucket, RESTORE).await?;
    let request = request.read_as("request")?;
    if !row.is_active() && !permit.is_admin() {
        let name = request.into.as_deref().map_or(Ok(row.name.clone()), str::parse).map_err(Refusal::bad_request)?;
        let new = meridian_object::BucketRow { name, settings: Default::default(), ..(*row).clone() };
        for action in ["s3:CreateBucket", RESTORE] {
            permit.check(&state, &new, action).await?;
        }
        state.objects.quotas().check_bucket_count(&row.owner).await?;
    }
    if !request.no_snapshot {
        permit.check(&state, &row, "meridian:CreateSnapshot").await?;
    }
    Ok(Json(Restores::new(&state.objects).start(&row, request, permit.is_admin()).await?))
}

async fn show_restore(state: AdminState, permit: Permit, Path(bucket): Path<String>) -> Reply<RestoreReport> {
    let row = permit.bucket(&state, &bucket, RESTORE).await?;
    found(&state, Restores::new(&state.objects).report(row.id).await?)
}

async fn cancel_restore(state: AdminState, permit: Permit, Path(bucket): Path<String>) -> Reply<RestoreReport> {
    let row = permit.bucket(&state, &bucket, RESTORE).await?;
    found(&state, Restores::new(&state.objects).cancel(row.id, permit.is_admin()).await?)
}

async fn acknowledge_restore(state: AdminState, permit: Permit, Path(bucket): Path<String>) -> Reply<RestoreReport> {
    let row = permit.bucket(&state, &bucket, RESTORE).await?;
    found(&state, Restores::new(&state.objects).acknowledge(row.id, permit.is_admin()).await?)
}

async fn diff_bucket(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
    query: QueryResult<DiffQuery>,
) -> Reply<DiffPage> {
    let row = permit.bucket(&state, &bucket, READ_HISTORY).await?;
    let Query(DiffQuery { from, to, prefix, after }) = query?;
    let after = after.map(|after| after.parse::<ObjectKey>()).transpose().map_err(Refusal::bad_request)?;
    Ok(Json(Restores::new(&state.objects).diff(&row, &from, to.as_deref(), &prefix.unwrap_or_default(), after).await?))
}

fn found(state: &AdminState, report: Option<RestoreReport>) -> Reply<RestoreReport> {
    let here = state.objects.region();
    let missing = || format!("{here} has not restored this bucket; ask the datacenter that started the restore");
    report.map(Json).ok_or_else(|| Refusal::not_found(missing()))
}
