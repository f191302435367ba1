//! Administration of buckets, for the `meridian bucket` commands.
//!
//! ```text
//! GET POST  /admin/v1/buckets                 list; create {"name", "owner", "replication", "home"}
//! GET PUT   /admin/v1/buckets/{bucket}        {"replication": "110"} or null for the cluster's default
//! PUT       /admin/v1/buckets/{bucket}/home   {"home": "dc-b"}, or "none": every datacenter accepts writes
//! PUT       /admin/v1/buckets/{bucket}/quota  {"bytes": 1073741824, "objects": null}; null: no limit
//! PUT       /admin/v1/buckets/{bucket}/max-loss   {"max_loss_ms": 30000, "when_unreachable": "refuse"}
//! ```
//!
//! `max-loss` sets the bucket's loss budget (`LossBudgetInfo`): the longest time span of writes that may be lost with a
//! datacenter. A request with `"max_loss_ms": null` removes the budget.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, put};
use meridian_http_api::refuse;
use meridian_object::{
    ADMINISTRATOR, BucketRow, BucketSettings, DocumentKind, LossBudget, ObjectError, Objects, Quota, SettingChange,
    UsageReport,
};
use meridian_types::{BucketName, ReplicaCode};
use serde::{Deserialize, Serialize};

use super::AdminState;
use super::usage::{QuotaInfo, UsageInfo, known_usage};
use super::users::{json_outcome, parse};

/// A bucket; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BucketInfo {
    pub name: String,
    pub id: String,
    /// The canonical id of the account that owns it.
    pub owner: String,
    pub created_unix_ms: u64,
    pub versioning: String,
    /// The bucket's replica code; `None`: the cluster's default.
    pub replication: Option<String>,
    /// The only datacenter that accepts writes to the bucket; `None`: all accept them.
    pub home: Option<String>,
    /// The names of the bucket configurations that are set, such as `policy`.
    pub configurations: Vec<String>,
    /// `None` if the usage can't be read now.
    #[serde(default)]
    pub usage: Option<UsageInfo>,
    #[serde(default)]
    pub quota: QuotaInfo,
    /// The bucket's loss budget. `None` if the bucket has none; its writes are then never delayed to limit the loss.
    #[serde(default)]
    pub max_loss: Option<LossBudgetInfo>,
}

/// The loss budget of a bucket. If a datacenter is destroyed, only the writes that it accepted within the last
/// `max_loss_ms` may be lost.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LossBudgetInfo {
    /// `None` in a request removes the budget.
    pub max_loss_ms: Option<u64>,
    /// What happens to writes while no other datacenter can be reached: `refuse` (default) or `accept`.
    #[serde(default)]
    pub when_unreachable: Option<String>,
}

/// A request to create a bucket.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BucketRequest {
    pub name: String,
    /// The name of the user who will own the bucket. The default is the administrator.
    pub owner: Option<String>,
    pub replication: Option<String>,
    /// The name of a datacenter, or `none`.
    pub home: Option<String>,
}

/// A request to change a bucket.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketChangeRequest {
    pub replication: Option<String>,
}

/// A request to change the home of a bucket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketHomeRequest {
    /// The name of a datacenter, or `none`.
    pub home: String,
}

pub(crate) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/admin/v1/buckets", get(list_buckets).post(create_bucket))
        .route("/admin/v1/buckets/{bucket}", get(show_bucket).put(change_bucket))
        .route("/admin/v1/buckets/{bucket}/home", put(change_home))
        .route("/admin/v1/buckets/{bucket}/quota", put(change_quota))
        .route("/admin/v1/buckets/{bucket}/max-loss", put(change_max_loss))
}

async fn list_buckets(State(state): State<AdminState>) -> Response {
    let buckets = state.objects.buckets().list_buckets().await;
    let objects = &state.objects;
    let usage = known_usage(objects).await;
    let info = |row: BucketRow| BucketInfo::new(objects, &row, usage.as_ref());
    json_outcome(buckets.map(|rows| rows.into_iter().map(info).collect::<Vec<_>>()))
}

async fn show_bucket(State(state): State<AdminState>, Path(bucket): Path<String>) -> Response {
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    let bucket = match state.objects.buckets().head_bucket(&name).await {
        Ok(row) => Ok(BucketInfo::of(&state.objects, &row).await),
        Err(error) => Err(error),
    };
    json_outcome(bucket)
}

async fn change_quota(State(state): State<AdminState>, Path(bucket): Path<String>, body: Bytes) -> Response {
    let request: QuotaInfo = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    json_outcome(changed_quota(&state.objects, &name, request).await)
}

async fn changed_quota(objects: &Objects, name: &BucketName, quota: QuotaInfo) -> Result<BucketInfo, ObjectError> {
    let row = objects.buckets().set_bucket_quota(name, quota.into()).await?;
    Ok(BucketInfo::of(objects, &row).await)
}

async fn change_max_loss(State(state): State<AdminState>, Path(bucket): Path<String>, body: Bytes) -> Response {
    let request: LossBudgetInfo = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    json_outcome(changed_max_loss(&state.objects, &name, request).await)
}

async fn changed_max_loss(
    objects: &Objects,
    name: &BucketName,
    request: LossBudgetInfo,
) -> Result<BucketInfo, ObjectError> {
    let choice = request.when_unreachable.as_deref().map(str::parse).transpose();
    let when_unreachable = choice.map_err(|error: meridian_object::WhenUnreachableError| {
        ObjectError::InvalidArgument { argument: "when_unreachable", reason: error.to_string() }
    })?;
    let budget = request.max_loss_ms;
    let budget =
        budget.map(|max_loss_ms| LossBudget { max_loss_ms, when_unreachable: when_unreachable.unwrap_or_default() });
    let row = objects.buckets().set_loss_budget(name, budget).await?;
    Ok(BucketInfo::of(objects, &row).await)
}

async fn change_home(State(state): State<AdminState>, Path(bucket): Path<String>, body: Bytes) -> Response {
    let request: BucketHomeRequest = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    json_outcome(changed_home(&state.objects, &name, &request.home).await)
}

async fn changed_home(objects: &Objects, name: &BucketName, home: &str) -> Result<BucketInfo, ObjectError> {
    let home = objects.buckets().home_named(home)?;
    let row = objects.buckets().set_home(name, home).await?;
    Ok(BucketInfo::of(objects, &row).await)
}

pub(crate) fn no_bucket(name: &str) -> Response {
    refuse(StatusCode::NOT_FOUND, &format!("there is no bucket {name:?}"))
}

async fn create_bucket(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: BucketRequest = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let Ok(name) = request.name.parse::<BucketName>() else {
        return refuse(StatusCode::BAD_REQUEST, &format!("{:?} is not a bucket name", request.name));
    };
    json_outcome(created_bucket(&state.objects, name, request).await)
}

async fn created_bucket(
    objects: &Objects,
    name: BucketName,
    request: BucketRequest,
) -> Result<BucketInfo, ObjectError> {
    let code = checked_code(objects, request.replication.as_deref())?;
    let owner = match request.owner.as_deref() {
        None | Some(ADMINISTRATOR) => ADMINISTRATOR.to_owned(),
        Some(user) => objects.accounts().existing_user(user).await?.account().to_owned(),
    };
    let home = request.home.as_deref().map(|name| objects.buckets().home_named(name)).transpose()?.flatten();
    let settings = BucketSettings { code, home, ..BucketSettings::default() };
    let outcome = objects.buckets().create_bucket(&name, settings, &owner).await?;
    if outcome.existed {
        return Err(ObjectError::BucketAlreadyOwnedByYou(name));
    }
    Ok(BucketInfo::of(objects, &outcome.bucket).await)
}

async fn change_bucket(State(state): State<AdminState>, Path(bucket): Path<String>, body: Bytes) -> Response {
    let request: BucketChangeRequest = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    json_outcome(changed_bucket(&state.objects, &name, request).await)
}

async fn changed_bucket(
    objects: &Objects,
    name: &BucketName,
    request: BucketChangeRequest,
) -> Result<BucketInfo, ObjectError> {
    let code = checked_code(objects, request.replication.as_deref())?;
    objects.buckets().change_bucket(name, SettingChange::Code(code)).await?;
    let row = objects.buckets().head_bucket(name).await?;
    Ok(BucketInfo::of(objects, &row).await)
}

fn checked_code(objects: &Objects, text: Option<&str>) -> Result<Option<ReplicaCode>, ObjectError> {
    let Some(text) = text else { return Ok(None) };
    let code: ReplicaCode = text
        .parse()
        .map_err(|error| ObjectError::InvalidArgument { argument: "replication", reason: format!("{error}") })?;
    objects.buckets().check_code(code)?; // the cluster must have enough machines for the code (code-fits-machines)
    Ok(Some(code))
}

impl BucketInfo {
    async fn of(objects: &Objects, row: &BucketRow) -> Self {
        Self::new(objects, row, known_usage(objects).await.as_ref())
    }

    fn new(objects: &Objects, row: &BucketRow, usage: Option<&UsageReport>) -> Self {
        let of_bucket = |report: &UsageReport| report.buckets.get(&row.id).copied().unwrap_or_default();
        BucketInfo {
            usage: usage.map(|report| UsageInfo::new(of_bucket(report), report.is_complete)),
            quota: Quota::of_bucket(row).into(),
            max_loss: meridian_object::Buckets::loss_budget(row).map(|budget| LossBudgetInfo {
                max_loss_ms: Some(budget.max_loss_ms),
                when_unreachable: Some(budget.when_unreachable.name().to_owned()),
            }),
            home: objects.buckets().home_of(row),
            name: row.name.to_string(),
            id: row.id.to_string(),
            owner: row.owner.clone(),
            created_unix_ms: row.created.timestamp.unix_ms(),
            versioning: format!("{:?}", row.settings.versioning).to_lowercase(),
            replication: row.settings.code.map(|code| code.to_string()),
            configurations: row
                .settings
                .documents
                .keys()
                .filter(|kind| {
                    use DocumentKind::{ExpiringObjects, Import, ImportProgress, LossBudget, Quota};
                    !matches!(kind, Quota | ExpiringObjects | LossBudget | Import | ImportProgress)
                })
                .map(|kind| meridian_object::SettingName::Document(*kind).to_string())
                .collect(),
        }
    }
}
