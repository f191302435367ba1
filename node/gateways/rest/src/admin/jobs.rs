//! The jobs on buckets, for `meridian jobs`.

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{Done, JobReport};

use super::AdminState;
use super::handlers::{Refusal, Reply, routes};

routes! {
    list_jobs cancel_job
}

async fn list_jobs(state: AdminState) -> Reply<Vec<JobReport>> {
    Ok(Json(state.jobs.list(&state.objects).await?))
}

async fn cancel_job(state: AdminState, Path((kind, bucket)): Path<(String, String)>) -> Reply<Done> {
    let bucket = state.objects.buckets().head_bucket(&bucket.parse().map_err(Refusal::bad_request)?).await?;
    state.jobs.cancel(&state.objects, &kind, &bucket).await?;
    Ok(Json(Done {}))
}
