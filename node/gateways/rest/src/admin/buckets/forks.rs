//! Forks of buckets, for `meridian bucket fork`.

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{BucketInfo, ForkInfo, ForkRequest};
use meridian_history::History;
use meridian_object::{BucketRow, Fork};
use meridian_types::BucketName;

use super::bucket_info;
use crate::admin::AdminState;
use crate::admin::handlers::{Refusal, Reply, Sent};
use crate::admin::permit::Permit;

pub(super) fn fork_info(bucket: &BucketRow) -> Option<ForkInfo> {
    Fork::of(bucket).map(|fork| ForkInfo {
        parent: fork.parent_name.to_string(),
        parent_id: fork.parent.to_string(),
        moment_unix_ms: fork.moment.time.unix_ms(),
        inherits: fork.inherits_at(None),
        requested_name: fork.name.to_string(),
    })
}

pub(super) async fn fork_bucket(
    state: AdminState,
    permit: Permit,
    Path(bucket): Path<String>,
    request: Sent<ForkRequest>,
) -> Reply<BucketInfo> {
    let parent = permit.bucket(&state, &bucket, "meridian:ForkBucket").await?;
    let ForkRequest { name, at, allow_incomplete } = request.read_as("request")?;
    if at.is_some() {
        permit.bucket(&state, &bucket, "meridian:ReadHistory").await?;
    }
    let name = name.parse::<BucketName>().map_err(Refusal::bad_request)?;
    let new = BucketRow { name: name.clone(), settings: Default::default(), ..BucketRow::clone(&parent) };
    permit.check(&state, &new, "s3:CreateBucket").await?;
    if !permit.is_admin() {
        state.objects.quotas().check_bucket_count(&parent.owner).await?;
    }
    let history = History::of(state.objects.buckets()).by_admin(permit.is_admin());
    let row = history.fork_bucket(&parent, &name, at.as_deref(), allow_incomplete).await?;
    Ok(Json(bucket_info(&state.objects, &row, None)))
}
