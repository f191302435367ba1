//! Forks of buckets, for `meridian bucket fork`.

use axum::extract::{Path, State};
use axum::{Extension, Json};
use meridian_history::History;
use meridian_object::{BucketRow, Fork};
use meridian_types::BucketName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::BucketInfo;
use crate::admin::AdminState;
use crate::admin::handlers::{Refusal, Reply, Sent};
use crate::admin::permit::Permit;

/// A request to fork a bucket.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ForkRequest {
    /// The name of the new bucket.
    pub name: String,
    /// The name of a snapshot, or a time. The default is now.
    #[serde(default)]
    pub at: Option<String>,
    /// Accept a moment that omits writes which were visible.
    #[serde(default)]
    pub allow_incomplete: bool,
}

/// The origin of a fork.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ForkInfo {
    /// The name that the parent had when it was forked.
    pub parent: String,
    pub parent_id: String,
    pub moment_unix_ms: u64,
    /// False once all inherited objects are known to be replaced or deleted. Usage and quota do not count them.
    pub inherits: bool,
    /// It differs from the bucket's name if another datacenter has given it to another bucket at the same time.
    pub requested_name: String,
}

impl ForkInfo {
    pub(super) fn of(bucket: &BucketRow) -> Option<Self> {
        Fork::of(bucket).map(|fork| Self {
            parent: fork.parent_name.to_string(),
            parent_id: fork.parent.to_string(),
            moment_unix_ms: fork.moment.time.unix_ms(),
            inherits: fork.inherits_at(None),
            requested_name: fork.name.to_string(),
        })
    }
}

pub(super) async fn fork(
    State(state): State<AdminState>,
    Extension(permit): Extension<Permit>,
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
    Ok(Json(BucketInfo::new(&state.objects, &row, None)))
}
