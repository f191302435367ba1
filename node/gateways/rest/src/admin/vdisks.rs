//! Virtual disks, for `meridian vdisk` and the drivers. The account that owns a disk may use them too.
//!
//! Invariant: every handler checks the `Permit`.

use axum::Json;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use meridian_admin_api::{
    AttachVdisk, Attachment, CloneVdisk, DetachVdisk, Done, FailedOver, MoveVdisk, NewVdisk, NewVdiskName, ResizeVdisk,
    RestoreVdisk, Vdisk, VdiskQuery, VdiskSnapshot,
};
use meridian_object::{BucketRow, BucketState, VdiskBucket};
use meridian_types::{BucketId, BucketName, Stamp};
use meridian_vdisks::Vdisks;

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use crate::admin::permit::Permit;
use crate::openapi::{Described, Description, JSON, QueryResult};

const SHOW: &str = "s3:ListBucket";
const CHANGE: &str = "meridian:ChangeVdisk";
const FORK: &str = "meridian:ForkBucket";
const READ_HISTORY: &str = "meridian:ReadHistory";
const CREATE_SNAPSHOT: &str = "meridian:CreateSnapshot";
const LIST_SNAPSHOTS: &str = "meridian:ListSnapshots";
/// In policies, it stands for the bucket of a disk that has no id yet.
const NEW_BUCKET: &str = "d--new";
/// How long a recovery point waits for the lists of files of the other datacenters.
const FILES_WAIT: std::time::Duration = std::time::Duration::from_secs(2);

type Deletion = (StatusCode, Json<Done>);

impl Described for Deletion {
    fn describe(description: Description) -> Description {
        description.response::<Done>(200, JSON, "It is gone").response::<Done>(202, JSON, "A part is deleted; repeat")
    }
}

routes! {
    list_vdisks create_vdisk show_vdisk delete_vdisk attach_vdisk detach_vdisk resize_vdisk clone_vdisk restore_vdisk
    fail_over_vdisk move_vdisk list_vdisk_snapshots create_vdisk_snapshot delete_vdisk_snapshot list_all_vdisk_snapshots
    show_vdisk_snapshot
}

/// Lets `vdisks` check the recovery points of `disks` against the files of the datacenters.
pub(super) async fn with_files(state: &AdminState, vdisks: Vdisks, disks: &[VdiskBucket]) -> Vdisks {
    match disks.iter().any(|disk| !disk.label.sites.is_empty()) {
        true => vdisks.with_missing(state.replication.nodes.missing_volumes(FILES_WAIT).await),
        false => vdisks,
    }
}

/// The names of the disks that belong to a datacenter.
pub(super) async fn owned_by(state: &AdminState, datacenter: &str) -> Result<Vec<String>, Refusal> {
    let vdisks = Vdisks::new(&state.objects, true);
    let all = vdisks.show_all(&vdisks.all().await?).await?;
    Ok(all.into_iter().filter(|disk| disk.datacenter == datacenter).map(|disk| disk.name).collect())
}

/// Finds a disk on which the signer may perform all `actions`. Drivers must be able to tell that a disk is gone, so a
/// missing one is not hidden behind a 403.
async fn open(
    state: &AdminState,
    permit: &Permit,
    name: &str,
    actions: &[&'static str],
) -> Result<(Vdisks, VdiskBucket), Refusal> {
    let vdisks = Vdisks::new(&state.objects, permit.is_admin());
    let disk = vdisks.find(name).await?;
    for &action in actions {
        permit.check(state, &disk.row, action).await?;
    }
    Ok((vdisks, disk))
}

async fn permitted(
    state: &AdminState,
    permit: &Permit,
    disks: Vec<VdiskBucket>,
    action: &'static str,
) -> Result<Vec<VdiskBucket>, Refusal> {
    let mut kept = Vec::new();
    for disk in disks {
        match permit.check(state, &disk.row, action).await {
            Ok(()) => kept.push(disk),
            Err(refusal) if refusal.status == StatusCode::FORBIDDEN => {}
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(kept)
}

/// The account of the signer, if the signer may create disks.
async fn creator(state: &AdminState, permit: &Permit) -> Result<String, Refusal> {
    let Permit::User { account, .. } = permit else { return Ok(state.objects.accounts().administrator().id.clone()) };
    let name = NEW_BUCKET.parse::<BucketName>().map_err(Refusal::bad_request)?;
    let now = Stamp::new(state.objects.rows().wall(), state.objects.datacenter());
    let row = BucketRow {
        id: BucketId::derive(&name, 0),
        name,
        deletions: 0,
        created: now,
        updated: now,
        owner: account.clone(),
        state: BucketState::Active,
        settings: Default::default(),
        changes: Default::default(),
        creation: None,
        artificial: None,
    };
    permit.check(state, &row, "s3:CreateBucket").await?;
    state.objects.quotas().check_bucket_count(account).await?;
    Ok(row.owner)
}

async fn list_vdisks(state: AdminState, permit: Permit) -> Reply<Vec<Vdisk>> {
    let all = meridian_vdisks::VdiskBuckets::new(&state.objects, false).list().await?;
    let disks = permitted(&state, &permit, all, SHOW).await?;
    let vdisks = Vdisks::new(&state.objects, permit.is_admin());
    Ok(Json(with_files(&state, vdisks, &disks).await.show_all(&disks).await?))
}

async fn create_vdisk(state: AdminState, permit: Permit, request: Sent<NewVdisk>) -> Reply<Vdisk> {
    let (vdisks, account) = (Vdisks::new(&state.objects, permit.is_admin()), creator(&state, &permit).await?);
    Ok(Json(vdisks.create(request.read_as("request")?, &account).await?))
}

async fn show_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    query: QueryResult<VdiskQuery>,
) -> Reply<Vdisk> {
    let (mut vdisks, disk) = open(&state, &permit, &name, &[SHOW]).await?;
    let Query(VdiskQuery { quick }) = query?;
    if quick != Some(true) {
        vdisks = with_files(&state, vdisks, std::slice::from_ref(&disk)).await;
    }
    Ok(Json(vdisks.show(&disk).await?))
}

async fn delete_vdisk(state: AdminState, permit: Permit, Path(name): Path<String>) -> Result<Deletion, Refusal> {
    let (vdisks, disk) = open(&state, &permit, &name, &[CHANGE, "s3:DeleteBucket"]).await?;
    Ok((if vdisks.delete(&disk).await? { StatusCode::OK } else { StatusCode::ACCEPTED }, Json(Done {})))
}

async fn attach_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<AttachVdisk>,
) -> Reply<Attachment> {
    let (vdisks, disk) = open(&state, &permit, &name, &[CHANGE]).await?;
    Ok(Json(vdisks.attach(&disk, &request.read_as("request")?).await?))
}

async fn detach_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<DetachVdisk>,
) -> Reply<Vdisk> {
    let (vdisks, disk) = open(&state, &permit, &name, &[CHANGE]).await?;
    Ok(Json(vdisks.detach(&disk, &request.read_as("request")?).await?))
}

async fn resize_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<ResizeVdisk>,
) -> Reply<Vdisk> {
    let (vdisks, disk) = open(&state, &permit, &name, &[CHANGE]).await?;
    Ok(Json(vdisks.resize(&disk, request.read_as("request")?.size).await?))
}

async fn clone_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<CloneVdisk>,
) -> Reply<Vdisk> {
    let (vdisks, disk) = open(&state, &permit, &name, &[FORK]).await?;
    let request = request.read_as("request")?;
    if request.snapshot.is_some() {
        permit.check(&state, &disk.row, READ_HISTORY).await?;
    }
    creator(&state, &permit).await?;
    Ok(Json(vdisks.clone_disk(&disk, &request).await?))
}

async fn restore_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<RestoreVdisk>,
) -> Reply<Vdisk> {
    let (vdisks, disk) = open(&state, &permit, &name, &["meridian:RestoreBucket", READ_HISTORY]).await?;
    let request = request.read_as("request")?;
    if !request.no_snapshot || meridian_history::parse_time(&request.snapshot).is_some() {
        permit.check(&state, &disk.row, CREATE_SNAPSHOT).await?;
    }
    Ok(Json(vdisks.restore(&disk, &request).await?))
}

async fn fail_over_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<NewVdiskName>,
) -> Reply<FailedOver> {
    let (vdisks, disk) = open(&state, &permit, &name, &[FORK, READ_HISTORY]).await?;
    creator(&state, &permit).await?;
    Ok(Json(vdisks.failover(&disk, &request.read_as("request")?.name).await?))
}

async fn move_vdisk(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<MoveVdisk>,
) -> Reply<Vdisk> {
    let (vdisks, disk) = open(&state, &permit, &name, &[CHANGE]).await?;
    Ok(Json(vdisks.move_to(&disk, &request.read_as("request")?.datacenter).await?))
}

async fn list_vdisk_snapshots(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
) -> Reply<Vec<VdiskSnapshot>> {
    let (vdisks, disk) = open(&state, &permit, &name, &[LIST_SNAPSHOTS]).await?;
    Ok(Json(vdisks.snapshots(&disk).await?))
}

async fn show_vdisk_snapshot(
    state: AdminState,
    permit: Permit,
    Path((name, snapshot)): Path<(String, String)>,
) -> Reply<VdiskSnapshot> {
    let (vdisks, disk) = open(&state, &permit, &name, &[LIST_SNAPSHOTS]).await?;
    Ok(Json(vdisks.snapshot_or_time(&disk, &snapshot).await?))
}

async fn create_vdisk_snapshot(
    state: AdminState,
    permit: Permit,
    Path(name): Path<String>,
    request: Sent<NewVdiskName>,
) -> Reply<VdiskSnapshot> {
    let (vdisks, disk) = open(&state, &permit, &name, &[CREATE_SNAPSHOT]).await?;
    Ok(Json(vdisks.create_snapshot(&disk, &request.read_as("request")?.name).await?))
}

async fn delete_vdisk_snapshot(
    state: AdminState,
    permit: Permit,
    Path((name, snapshot)): Path<(String, String)>,
) -> Reply<Done> {
    let (vdisks, disk) = open(&state, &permit, &name, &["meridian:DeleteSnapshot"]).await?;
    vdisks.delete_snapshot(&disk, &snapshot).await?;
    Ok(Json(Done {}))
}

async fn list_all_vdisk_snapshots(state: AdminState, permit: Permit) -> Reply<Vec<VdiskSnapshot>> {
    let (vdisks, mut found) = (Vdisks::new(&state.objects, permit.is_admin()), Vec::new());
    for disk in permitted(&state, &permit, vdisks.with_snapshots().await?, LIST_SNAPSHOTS).await? {
        found.extend(vdisks.snapshots(&disk).await?);
    }
    Ok(Json(found))
}
