//! The jobs on buckets, for `meridian jobs`.

use axum::Json;
use axum::extract::{Path, State};
use meridian_admin_api::{Done, JobReport};

use super::AdminState;
use super::handlers::{AdminRoutes, Refusal, Reply};

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes.get("jobs", list, "listJobs", "List the jobs on buckets that have not ended").delete(
        "jobs/{job}/{bucket}",
        cancel,
        "cancelJob",
        "Cancel a job; what it has done stays",
    )
}

async fn list(State(state): State<AdminState>) -> Reply<Vec<JobReport>> {
    Ok(Json(state.jobs.list(&state.objects).await?))
}

async fn cancel(State(state): State<AdminState>, Path((kind, bucket)): Path<(String, String)>) -> Reply<Done> {
    let bucket = state.objects.buckets().head_bucket(&bucket.parse().map_err(Refusal::bad_request)?).await?;
    state.jobs.cancel(&state.objects, &kind, &bucket).await?;
    Ok(Json(Done {}))
}
