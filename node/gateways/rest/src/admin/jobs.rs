//! The jobs on buckets, for `meridian jobs`.

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{AllJobs, Done, JobReport, NodeLayouts};

use super::AdminState;
use super::handlers::{Refusal, Reply, routes};
use super::relay::Relayed;

/// The most jobs of one kind in the list of all datacenters, and the most nodes of a datacenter with conversions.
const LISTED_MAX: usize = 30;

routes! {
    list_jobs list_all_jobs cancel_job cancel_job_in
}

async fn list_jobs(state: AdminState) -> Reply<Vec<JobReport>> {
    Ok(Json(state.jobs.list(&state.objects).await?))
}

async fn list_all_jobs(state: AdminState) -> Json<AllJobs> {
    let (reports, silent) = Relayed::Jobs.everywhere::<AllJobs>(&state).await;
    let mut all = AllJobs { silent, ..AllJobs::default() };
    for (datacenter, AllJobs { jobs, omitted, conversions, .. }) in reports {
        // A job that runs in all datacenters is in every report.
        let is_own = datacenter == state.datacenter();
        let is_known_best = |job: &JobReport| match &job.datacenter {
            Some(place) => *place == datacenter || (is_own && all.silent.contains_key(place)),
            None => is_own,
        };
        all.jobs.extend(jobs.into_iter().filter(is_known_best).collect::<Vec<_>>());
        all.omitted.extend(omitted.into_iter().filter(|_| is_own));
        all.conversions.extend(conversions);
    }
    Json(all)
}

pub(super) async fn of_datacenter(state: &AdminState) -> Reply<AllJobs> {
    let (mut jobs, mut own) = (state.jobs.list(&state.objects).await?, AllJobs::default());
    jobs.sort_by_key(|job| (job.problem.is_none(), job.datacenter.as_deref() != Some(state.datacenter())));
    for job in jobs {
        match own.jobs.iter().filter(|it| it.kind == job.kind).count() {
            ..LISTED_MAX => own.jobs.push(job),
            _ => *own.omitted.entry(job.kind).or_default() += 1,
        }
    }
    let nodes = state.maintenance.conversions.listing_here().await.nodes.into_iter();
    let busy = nodes.filter(|node| node.waiting > 0 || !node.held.is_empty()).take(LISTED_MAX);
    let brief = |node| NodeLayouts { classes: Default::default(), volumes: Vec::new(), ..node };
    own.conversions.insert(state.datacenter().to_owned(), busy.map(brief).collect());
    Ok(Json(own))
}

async fn cancel_job_in(
    state: AdminState,
    Path((datacenter, kind, bucket)): Path<(String, String, String)>,
) -> Reply<Done> {
    Relayed::CancelJob(kind, bucket).in_datacenter(&state, &datacenter).await
}

pub(super) async fn cancel_job(state: AdminState, Path((kind, bucket)): Path<(String, String)>) -> Reply<Done> {
    let bucket = state.objects.buckets().head_bucket(&bucket.parse().map_err(Refusal::bad_request)?).await?;
    state.jobs.cancel(&state.objects, &kind, &bucket).await?;
    Ok(Json(Done {}))
}
