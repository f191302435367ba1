//! Buckets with their usage, quotas and limits; forks and cloud drives.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A bucket; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BucketInfo {
    pub name: String,
    pub id: String,
    /// The canonical id of the account that owns it.
    pub owner: String,
    pub created_unix_ms: u64,
    /// The name of that account, unless it was deleted.
    #[serde(default)]
    pub owner_name: Option<String>,
    /// It belongs to the account of the signer.
    #[serde(default)]
    pub is_own: bool,
    pub versioning: String,
    /// The bucket's replica code; `None`: the cluster's default.
    pub replication: Option<String>,
    /// The storage class of objects that name none; `None`: STANDARD.
    #[serde(default)]
    pub class: Option<String>,
    /// The only datacenter that accepts writes to the bucket; `None`: all accept them.
    pub home: Option<String>,
    /// The datacenter that decides conditional writes; `None`: each decides those that it receives.
    #[serde(default)]
    pub decider: Option<String>,
    /// With failover: the datacenters that can take over from the decider now. `None` without failover.
    #[serde(default)]
    pub standbys: Option<Vec<String>>,
    /// `None` unless the bucket is a cloud drive.
    #[serde(default)]
    pub drive: Option<DriveInfo>,
    /// `None` unless the bucket is a fork.
    #[serde(default)]
    pub fork: Option<ForkInfo>,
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
    /// Only in tests of upgrades: the time of the last change at the artificial feature level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_only_changed_unix_ms: Option<u64>,
}

/// The loss budget of a bucket. If a datacenter is destroyed, only the writes that it accepted within the last
/// `max_loss_ms` may be lost.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LossBudgetInfo {
    /// `None` in a request removes the budget.
    pub max_loss_ms: Option<u64>,
    /// What happens to writes while no other datacenter can be reached: `refuse` (default) or `accept`.
    #[serde(default)]
    pub when_unreachable: Option<String>,
}

/// A request to create a bucket.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BucketRequest {
    #[schema(required = true)]
    pub name: String,
    /// The name of the user who will own the bucket. The default is the administrator.
    pub owner: Option<String>,
    pub replication: Option<String>,
    /// The storage class of objects that name none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// The only datacenter that accepts writes, or `none`.
    pub home: Option<String>,
    /// `REMOTE/BUCKET`: the bucket is a cloud drive that shows this bucket of a registered remote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<String>,
    /// Only with `remote`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drive: Option<DriveSettings>,
}

/// A request to change a bucket.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketChangeRequest {
    /// A replica code such as `110`; `None`: the cluster's default.
    pub replication: Option<String>,
}

/// A request to change the default storage class of a bucket.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketClassRequest {
    pub class: String,
}

/// A request to change the home of a bucket.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketHomeRequest {
    /// The name of a datacenter, or `none`: every datacenter accepts writes.
    pub home: String,
}

/// A request to change where the conditional writes of a bucket are decided.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketConditionsRequest {
    /// The name of a datacenter, or `local`: each decides those that it receives.
    pub conditions: String,
}

/// A request to switch the failover of a bucket's decider or home on or off.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketFailoverRequest {
    pub failover: bool,
}

/// The result of a takeover of a bucket's home.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TakenOver {
    #[serde(flatten)]
    pub bucket: BucketInfo,
    /// `None` if no datacenter had to be left out, so that nothing can be lost.
    pub at_risk: Option<WritesAtRisk>,
}

/// The writes that only the old home may have. Times are in milliseconds since the Unix epoch; 0 means unknown.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct WritesAtRisk {
    pub old_home: String,
    /// The new home may not know the writes after this time.
    pub missing_after_ms: u64,
    /// The new home may not have the bytes of the writes after this time.
    pub unreadable_after_ms: u64,
}

/// The new owner of a bucket.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketOwnerRequest {
    /// The name of a user. Its account becomes the owner.
    pub owner: String,
}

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

/// A cloud drive: a bucket that shows a bucket of a remote store.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DriveInfo {
    /// `REMOTE/BUCKET`.
    pub remote: String,
    pub cache_size_bytes: u64,
    pub opaque_etags: bool,
    /// As far as this datacenter knows. `None` in a list of buckets, and if it can't be read now.
    pub usage: Option<DriveUsage>,
}

/// Settings of a cloud drive. A missing field keeps its value.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DriveSettings {
    /// The limit for the cached objects. The default is 10 GiB.
    pub cache_size_bytes: Option<u64>,
    /// Set this if the ETags of the remote look like MD5 sums and are none, as with SSE-KMS.
    pub opaque_etags: Option<bool>,
}

/// The usage of a bucket, or of all buckets of a user, in the responding datacenter. Field names are part of the
/// interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsageInfo {
    /// The current objects, which a listing shows, and their bytes.
    pub objects: u64,
    pub bytes: u64,
    /// The versions that were replaced by a newer version or a delete marker, and their bytes.
    pub noncurrent_versions: u64,
    pub noncurrent_bytes: u64,
    /// Parts of uploads that are not completed, in this datacenter only.
    pub upload_parts: u64,
    pub upload_bytes: u64,
}

impl UsageInfo {
    /// All bytes that count towards a quota.
    pub fn bytes_total(&self) -> u64 {
        self.bytes + self.noncurrent_bytes + self.upload_bytes
    }
}

/// The storage limits of a bucket, or of all buckets of a user. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct QuotaInfo {
    pub bytes: Option<u64>,
    /// The maximum number of objects, including noncurrent versions.
    pub objects: Option<u64>,
}

/// What a cloud drive stores here. Field names are part of the interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DriveUsage {
    /// The size of the objects that are both here and at the remote.
    pub cached_bytes: u64,
    /// The size of the writes that the remote has not confirmed.
    pub unconfirmed_bytes: u64,
    /// The number of such writes and deletes.
    pub unconfirmed_changes: u64,
}

impl DriveUsage {
    pub fn plus(self, other: Self) -> Self {
        Self {
            cached_bytes: self.cached_bytes + other.cached_bytes,
            unconfirmed_bytes: self.unconfirmed_bytes + other.unconfirmed_bytes,
            unconfirmed_changes: self.unconfirmed_changes + other.unconfirmed_changes,
        }
    }
}

/// The unencrypted versions that have the ETag and the size of another one. The first of each kind does not count.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Duplicates {
    pub objects: u64,
    /// Before compression. They take no space where they share a segment with an equal object.
    pub bytes: u64,
    /// False if only about the first 100,000 versions were compared.
    pub is_complete: bool,
}

/// Durations are in milliseconds. An absent ceiling is that of the cluster. It is stored as JSON, and field names are
/// part of the interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct OwnerLimits {
    pub window_ms_max: Option<u64>,
    pub snapshot_lock_ms_max: Option<u64>,
    /// The most snapshots of the owner.
    pub snapshots_max: Option<u64>,
    /// With it, the owner can neither use the governance mode nor bypass it.
    pub retention_ms_min: Option<u64>,
    pub retention_ms_max: Option<u64>,
}

impl OwnerLimits {
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            window_ms_max: self.window_ms_max.or(other.window_ms_max),
            snapshot_lock_ms_max: self.snapshot_lock_ms_max.or(other.snapshot_lock_ms_max),
            snapshots_max: self.snapshots_max.or(other.snapshots_max),
            retention_ms_min: self.retention_ms_min.or(other.retention_ms_min),
            retention_ms_max: self.retention_ms_max.or(other.retention_ms_max),
        }
    }
}
