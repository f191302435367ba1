//! Administration of buckets, for the `meridian bucket` commands.

pub(crate) mod forks;

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{
    BucketChangeRequest, BucketClassRequest, BucketConditionsRequest, BucketFailoverRequest, BucketHomeRequest,
    BucketInfo, BucketOwnerRequest, BucketRequest, Done, DriveSettings, Duplicates, LossBudgetInfo, OwnerLimits,
    PageQuery, QuotaInfo, TakenOver, WritesAtRisk,
};
use meridian_object::{
    ADMINISTRATOR, BucketRange, BucketRow, BucketSettings, DocumentKind, LossBudget, ObjectError, Objects, Quota,
    STANDARD_CLASS, SettingChange, UsageReport, own_limits,
};
use meridian_types::{BucketName, ReplicaCode};

use self::forks::fork_bucket;
use super::AdminState;
use super::drives::{CACHE_SIZE_BYTES_DEFAULT, drive_info};
use super::handlers::{Refusal, Reply, Sent, routes};
use super::usage::{known_usage, quota_info, quota_of, usage_info};
use crate::admin::permit::Permit;
use crate::openapi::QueryResult;

routes! {
    list_buckets create_bucket show_bucket count_duplicates change_bucket delete_bucket fork_bucket set_bucket_owner
    set_bucket_class set_bucket_drive move_bucket_home take_over_bucket set_bucket_quota show_owner_limits
    set_owner_limits set_bucket_loss_budget set_bucket_conditions set_bucket_failover
}

/// Parses the bucket in a path.
pub(super) fn bucket_named(name: &str) -> Result<BucketName, Refusal> {
    name.parse().map_err(|_| Refusal::not_found(format!("there is no bucket {name:?}")))
}

/// With a limit, the page omits the buckets of virtual disks.
pub(super) async fn page_of(state: &AdminState, permit: &Permit, page: &PageQuery) -> Result<Vec<BucketRow>, Refusal> {
    let owner = permit.driver().map(|driver| driver.account.clone());
    let range = BucketRange { owner, prefix: String::new(), after: page.after.clone() };
    let is_wanted =
        |row: &BucketRow| page.matches(row.name.as_str()) && (page.limit.is_none() || !row.name.is_of_vdisk());
    Ok(state.objects.buckets().list_buckets(range, page.limit.unwrap_or(usize::MAX), &is_wanted).await?)
}

async fn list_buckets(state: AdminState, permit: Permit, page: QueryResult<PageQuery>) -> Reply<Vec<BucketInfo>> {
    let rows = page_of(&state, &permit, &page?.0).await?;
    let usage = known_usage(&state.objects, &rows).await;
    Ok(Json(rows.iter().map(|row| seen_by(bucket_info(&state.objects, row, usage.as_ref()), &permit)).collect()))
}

async fn create_bucket(state: AdminState, permit: Permit, request: Sent<BucketRequest>) -> Reply<BucketInfo> {
    let (request, objects) = (request.read_as("request")?, &state.objects);
    let Ok(name) = request.name.parse::<BucketName>() else {
        return Err(Refusal::bad_request(format!("{:?} is not a bucket name", request.name)));
    };
    let code = checked_code(objects, request.replication.as_deref())?;
    let signer = permit.driver().map_or(ADMINISTRATOR, |driver| &driver.name);
    let owner = account_named(objects, request.owner.as_deref().unwrap_or(signer)).await?;
    let home = request.home.as_deref().map(|name| objects.buckets().home_named(name)).transpose()?.flatten();
    let class = objects.buckets().class_document(request.class.as_deref().unwrap_or(STANDARD_CLASS)).await?;
    let drive = match (request.remote, request.drive) {
        (None, None) => None,
        (None, Some(_)) => return Err(Refusal::bad_request("the settings of a drive need a remote")),
        (Some(remote), settings) => {
            let DriveSettings { cache_size_bytes, opaque_etags } = settings.unwrap_or_default();
            let size = cache_size_bytes.unwrap_or(CACHE_SIZE_BYTES_DEFAULT);
            Some(state.drives.drive_document(&remote, size, opaque_etags.unwrap_or(false)).await?)
        }
    };
    let documents = class.map(|name| (DocumentKind::StorageClass, name)).into_iter().chain(drive).collect();
    let settings = BucketSettings { code, home, documents, ..BucketSettings::default() };
    let outcome = objects.buckets().create_bucket(&name, settings, &owner).await?;
    if outcome.existed {
        return Err(ObjectError::BucketAlreadyOwnedByYou(name).into());
    }
    Ok(Json(seen_by(reply(&state, &outcome.bucket).await?.0, &permit)))
}

async fn show_bucket(state: AdminState, permit: Permit, Path(bucket): Path<String>) -> Reply<BucketInfo> {
    let mut row = state.objects.buckets().head_bucket(&bucket_named(&bucket)?).await?;
    if let Some(driver) = permit.driver()
        && !driver.has_buckets_of(&state, &row.owner).await?
    {
        // It learns only that the name is taken.
        let hidden = std::sync::Arc::make_mut(&mut row);
        (hidden.owner, hidden.settings) = Default::default();
        return Ok(Json(bucket_info(&state.objects, &row, None)));
    }
    Ok(Json(seen_by(reply(&state, &row).await?.0, &permit)))
}

async fn count_duplicates(state: AdminState, Path(bucket): Path<String>) -> Reply<Duplicates> {
    Ok(Json(state.objects.buckets().duplicates(&bucket_named(&bucket)?).await?))
}

async fn change_bucket(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BucketChangeRequest>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let code = checked_code(&state.objects, request.replication.as_deref())?;
    state.objects.buckets().change_bucket(&name, SettingChange::Code(code)).await?;
    let row = state.objects.buckets().head_bucket(&name).await?;
    reply(&state, &row).await
}

async fn set_bucket_class(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BucketClassRequest>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let row = state.objects.buckets().set_default_class(&name, &request.class).await?;
    reply(&state, &row).await
}

async fn set_bucket_drive(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<DriveSettings>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let row = state.drives.change_drive(&name, request.cache_size_bytes, request.opaque_etags).await?;
    reply(&state, &row).await
}

pub(super) async fn account_named(objects: &Objects, user: &str) -> Result<String, ObjectError> {
    Ok(match user {
        ADMINISTRATOR => objects.accounts().administrator().id.clone(),
        user => objects.accounts().existing_user(user).await?.account().to_owned(),
    })
}

async fn delete_bucket(state: AdminState, Path(bucket): Path<String>) -> Reply<Done> {
    state.objects.buckets().delete_bucket(&bucket_named(&bucket)?).await?;
    Ok(Json(Done {}))
}

async fn set_bucket_owner(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BucketOwnerRequest>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let row = state.objects.buckets().set_owner(&name, account_named(&state.objects, &request.owner).await?).await?;
    reply(&state, &row).await
}

async fn move_bucket_home(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BucketHomeRequest>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let home = state.objects.buckets().home_named(&request.home)?;
    let row = state.objects.buckets().set_home(&name, home).await.map_err(|error| match error {
        ObjectError::Unavailable { .. } => {
            Refusal::unavailable(format!("{error}; if the old home stays away, take over with --force"))
        }
        error => error.into(),
    })?;
    reply(&state, &row).await
}

async fn take_over_bucket(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BucketHomeRequest>,
) -> Reply<TakenOver> {
    let (request, name, buckets) = (request.read_as("request")?, bucket_named(&bucket)?, state.objects.buckets());
    let rows = state.objects.rows();
    match buckets.home_named(&request.home)? {
        Some(home) if home == rows.datacenter() => {}
        Some(_) => return Err(Refusal::bad_request(format!("send the takeover to a node of {}", request.home))),
        None => return Err(Refusal::bad_request("a takeover needs a datacenter as the new home")),
    }
    // Read first: what arrives during the takeover only makes the report more cautious.
    let status = state.replication.inspection.status().await;
    let at_risk = buckets.take_over_home(&name).await?.map(|old| {
        let old_home = rows.name_of(old);
        let link = status.links.iter().find(|link| link.from == old_home && link.to == request.home);
        let unreadable_after_ms = link.and_then(|link| Some(status.now_ms.saturating_sub(link.durable_ms?)));
        WritesAtRisk {
            missing_after_ms: link.map_or(0, |link| link.applied_through_ms),
            unreadable_after_ms: unreadable_after_ms.unwrap_or(0),
            old_home,
        }
    });
    let Json(bucket) = reply(&state, &*buckets.head_bucket(&name).await?).await?;
    Ok(Json(TakenOver { bucket, at_risk }))
}

async fn set_bucket_conditions(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BucketConditionsRequest>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let row = state.objects.buckets().set_decider(&name, &request.conditions).await?;
    reply(&state, &row).await
}

async fn set_bucket_failover(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<BucketFailoverRequest>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let row = state.objects.buckets().set_failover(&name, request.failover).await?;
    reply(&state, &row).await
}

async fn set_bucket_quota(state: AdminState, Path(bucket): Path<String>, quota: Sent<QuotaInfo>) -> Reply<BucketInfo> {
    let (quota, name) = (quota.read_as("request")?, bucket_named(&bucket)?);
    let row = state.objects.buckets().set_bucket_quota(&name, quota_of(quota)).await?;
    reply(&state, &row).await
}

async fn show_owner_limits(state: AdminState, Path(bucket): Path<String>) -> Reply<OwnerLimits> {
    let buckets = state.objects.buckets();
    Ok(Json(buckets.owner_limits(&*buckets.head_bucket(&bucket_named(&bucket)?).await?)))
}

async fn set_owner_limits(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<OwnerLimits>,
) -> Reply<OwnerLimits> {
    let (mut limits, name, buckets) = (request.read_as("request")?, bucket_named(&bucket)?, state.objects.buckets());
    if limits != OwnerLimits::default() {
        limits = limits.or(own_limits(&*buckets.head_bucket(&name).await?));
    }
    Ok(Json(buckets.owner_limits(&*buckets.set_owner_limits(&name, limits).await?)))
}

async fn set_bucket_loss_budget(
    state: AdminState,
    Path(bucket): Path<String>,
    request: Sent<LossBudgetInfo>,
) -> Reply<BucketInfo> {
    let (request, name) = (request.read_as("request")?, bucket_named(&bucket)?);
    let choice = request.when_unreachable.as_deref().map(str::parse).transpose();
    let when_unreachable = choice.map_err(|error: meridian_object::WhenUnreachableError| {
        ObjectError::InvalidArgument { argument: "when_unreachable", reason: error.to_string() }
    })?;
    let budget = request.max_loss_ms;
    let budget =
        budget.map(|max_loss_ms| LossBudget { max_loss_ms, when_unreachable: when_unreachable.unwrap_or_default() });
    let row = state.objects.buckets().set_loss_budget(&name, budget).await?;
    reply(&state, &row).await
}

async fn reply(AdminState { objects, drives, .. }: &AdminState, row: &BucketRow) -> Reply<BucketInfo> {
    let mut info = bucket_info(objects, row, known_usage(objects, std::slice::from_ref(row)).await.as_ref());
    if let Some(drive) = &mut info.drive {
        drive.usage = drives.drive_usage(row).await.ok();
    }
    Ok(Json(info))
}

fn checked_code(objects: &Objects, text: Option<&str>) -> Result<Option<ReplicaCode>, ObjectError> {
    let Some(text) = text else { return Ok(None) };
    let invalid = |reason: String| ObjectError::InvalidArgument { argument: "replication", reason };
    let choice: meridian_types::CodeChoice = text.parse().map_err(|error| invalid(format!("{error}")))?;
    let Some(code) = choice.named() else {
        let Some(standard) = objects.buckets().standard_code().named() else { return Ok(None) };
        return Err(invalid(format!(
            "a bucket gets `auto` from its class, and STANDARD has the code {standard}; see `meridian class set`"
        )));
    };
    objects.buckets().check_code(code)?; // the cluster must have enough machines for the code (code-fits-machines)
    Ok(Some(code))
}

fn seen_by(bucket: BucketInfo, permit: &Permit) -> BucketInfo {
    BucketInfo { is_own: permit.driver().map_or(bucket.is_own, |driver| driver.account == bucket.owner), ..bucket }
}

fn bucket_info(objects: &Objects, row: &BucketRow, usage: Option<&UsageReport>) -> BucketInfo {
    let of_bucket = |report: &UsageReport| report.buckets.get(&row.id).copied().unwrap_or_default();
    BucketInfo {
        owner_name: objects.accounts().identity_by_id(&row.owner).ok().flatten().map(|it| it.name.clone()),
        is_own: row.owner == objects.accounts().administrator().id,
        usage: usage.map(|report| usage_info(of_bucket(report))),
        quota: quota_info(Quota::of_bucket(row)),
        max_loss: meridian_object::Buckets::loss_budget(row).map(|budget| LossBudgetInfo {
            max_loss_ms: Some(budget.max_loss_ms),
            when_unreachable: Some(budget.when_unreachable.name().to_owned()),
        }),
        class: meridian_object::Buckets::default_class(row).map(str::to_owned),
        home: objects.buckets().home_of(row),
        decider: objects.buckets().decider_name(row),
        standbys: objects.buckets().standby_names(row),
        test_only_changed_unix_ms: row.artificial.map(|changed| changed.unix_ms()),
        drive: drive_info(row),
        fork: forks::fork_info(row),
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
                use DocumentKind::{ExpiringObjects, Import, ImportProgress, LossBudget, Owner, Quota, StorageClass};
                !matches!(kind, Quota | ExpiringObjects | LossBudget | Import | ImportProgress | StorageClass | Owner)
                    && !matches!(kind, DocumentKind::Decider | DocumentKind::LocalConditions | DocumentKind::Failover)
            })
            .map(|kind| meridian_object::SettingName::Document(*kind).to_string())
            .collect(),
    }
}
