//! The datacenters of the cluster, for `meridian dc`.

use axum::Json;
use axum::http::StatusCode;
use meridian_admin_api::{
    AddedDatacenter, BucketTakeover, DatacenterEntry, DatacenterListing, DatacenterTakeover, DepartureProgress,
    DepartureRequest, FallBackPage, LeaveRequest, LeavingDatacenter, LostWritePage, TakeoverRequest,
};

use super::AdminState;
use super::buckets::bucket_named;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::nodes::changed;
use super::vdisks::owned_by;

routes! {
    datacenters add_datacenter leave_datacenter give_up_datacenter lost_writes fall_back forget_datacenter
    take_over_datacenter
}

async fn datacenters(state: AdminState) -> Reply<Vec<DatacenterListing>> {
    changed(state.replication.datacenters.list().await)
}

async fn add_datacenter(state: AdminState, entry: Sent<DatacenterEntry>) -> Reply<AddedDatacenter> {
    changed(state.replication.datacenters.add_datacenter(entry.read()?).await)
}

async fn leave_datacenter(state: AdminState, request: Sent<LeaveRequest>) -> Reply<LeavingDatacenter> {
    let request = request.read()?;
    // Waiting would not help: a leaving datacenter takes no writes, so its guests would hang and no disk could move.
    let owned = if request.cancel { Vec::new() } else { owned_by(&state, &request.name).await? };
    if !owned.is_empty() {
        let (name, owned) = (&request.name, owned.join(", "));
        let reason = format!(
            "{name} owns the virtual disks {owned}: first use `meridian vdisk move` or `delete`; if it is leaving \
             already, begin with `meridian dc remove --cancel {name}`"
        );
        return Err(Refusal::new(StatusCode::CONFLICT, reason));
    }
    changed(state.replication.datacenters.leave_datacenter(&request).await)
}

async fn take_over_datacenter(state: AdminState, request: Sent<TakeoverRequest>) -> Reply<DatacenterTakeover> {
    let (request, by) = (request.read()?, state.objects.rows().region().to_string());
    if let Some(other) = request.by.filter(|named| *named != by) {
        return Err(Refusal::bad_request(format!("send the takeover to a node of {other}")));
    }
    let only = request.bucket.as_deref().map(bucket_named).transpose()?;
    let done = state.objects.buckets().succeed(&request.name, only.as_ref(), request.dry_run).await?;
    let buckets = done.buckets.into_iter().map(|bucket| BucketTakeover {
        name: bucket.name.to_string(),
        is_home: bucket.is_home,
        error: bucket.error.map(|error| error.to_string()),
    });
    Ok(Json(DatacenterTakeover { by, is_forced: done.is_forced, buckets: buckets.collect() }))
}

async fn give_up_datacenter(state: AdminState, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    let request = request.read()?;
    let Json(mut progress) = changed(state.replication.datacenters.give_up_datacenter(&request).await)?;
    if request.dry_run {
        progress.vdisks = owned_by(&state, &request.name).await?;
    }
    Ok(Json(progress))
}

async fn lost_writes(state: AdminState, request: Sent<DepartureRequest>) -> Reply<LostWritePage> {
    changed(state.replication.datacenters.lost_writes(&request.read()?).await)
}

async fn fall_back(state: AdminState, request: Sent<DepartureRequest>) -> Reply<FallBackPage> {
    changed(state.replication.datacenters.fall_back(&request.read()?).await)
}

async fn forget_datacenter(state: AdminState, request: Sent<DepartureRequest>) -> Reply<DepartureProgress> {
    let request = request.read()?;
    let Json(mut progress) = changed(state.replication.datacenters.forget_datacenter(&request).await)?;
    if progress.waits_for.is_empty() {
        progress.vdisks = owned_by(&state, &request.name).await?;
    }
    Ok(Json(progress))
}
