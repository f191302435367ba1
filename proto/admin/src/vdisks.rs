//! Virtual disks (docs/design/virtual-disks.md). Sizes are in bytes, and times in milliseconds since 1970.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The size of a disk is a multiple of this.
pub const BLOCK_SIZE: u64 = 4096;
pub const DISK_SIZE_MAX: u64 = 64 << 40;
/// Each put and delete in the bucket of a disk names its generation in this header, as a decimal number.
pub const GENERATION_HEADER: &str = "x-meridian-generation";
/// Each S3 response about the bucket of a disk names the datacenter of its node in this header.
pub const DATACENTER_HEADER: &str = "x-meridian-datacenter";
/// The S3 error code, with status 409, for a generation that has ended. It is final.
pub const FENCED_CODE: &str = "GenerationEnded";
/// A disk stays attached to this host until its import is complete. Until then it can't be copied or taken over.
pub const IMPORTER: &str = "unfinished-import";

/// The request that creates a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewVdisk {
    pub name: String,
    pub size: u64,
    /// Reserves quota for the whole size.
    pub thick: bool,
    pub compressed: bool,
    pub encrypted: bool,
    pub kms_key: Option<String>,
    pub class: Option<String>,
    pub replica_code: Option<String>,
    /// The datacenters that must have all bytes of the disk.
    pub failover: Vec<String>,
    /// Whether a write waits for the other datacenters.
    pub remote_ack: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VdiskState {
    Creating,
    Detached,
    Attached,
    Restoring,
    Moving,
    Deleting,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Vdisk {
    pub name: String,
    /// Addresses this disk and no later one of its name. It addresses its snapshots even after it is deleted.
    pub id: String,
    /// The name for S3 requests. It never reaches another disk.
    pub bucket: String,
    pub size: u64,
    /// The bytes of its own objects.
    pub used: u64,
    pub thick: bool,
    pub compressed: bool,
    pub encrypted: bool,
    pub kms_key: Option<String>,
    pub class: Option<String>,
    pub replica_code: Option<String>,
    /// It ends when all failover datacenters have left the cluster.
    pub remote_ack: bool,
    pub state: VdiskState,
    /// The only datacenter that can attach or change the disk.
    pub datacenter: String,
    /// Zero before the first attachment.
    pub generation: u64,
    pub host: Option<String>,
    /// What it was cloned from: the `id` of a disk, or `ID@SNAPSHOT`.
    pub source: Option<String>,
    pub failover: Vec<RecoveryPoint>,
    /// Why it could not fail over now, although it was created for that.
    #[serde(default)]
    pub unprotected: Option<String>,
    /// Only in the response to a restore: the snapshot that has the contents from before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
    pub created_unix_ms: u64,
}

/// A failover to `datacenter` keeps every write that was acknowledged before `unix_ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPoint {
    pub datacenter: String,
    /// `None` if it is unknown, or if no failover is possible yet.
    pub unix_ms: Option<u64>,
}

/// The request that begins a generation. It is refused while the disk is attached, unless the host is the same, `force`
/// is set, or `replaces` is the present generation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AttachVdisk {
    pub host: String,
    pub force: bool,
    pub replaces: Option<u64>,
    /// The request gets 503 if a later generation has begun. So it does nothing if it arrives after its repetition.
    pub if_generation: Option<u64>,
}

/// When this is returned, no earlier generation can change the disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Attachment {
    pub disk: Vdisk,
    /// A causal token that covers all objects of the disk.
    pub token: String,
}

/// The request that ends a generation. It does nothing if a given field differs from the attachment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DetachVdisk {
    pub generation: Option<u64>,
    pub host: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VdiskSnapshot {
    pub name: String,
    /// The `id` of its disk.
    pub disk: String,
    /// The size of the disk in this snapshot. Zero if it is unusable.
    pub size: u64,
    pub created_unix_ms: u64,
    /// Why it can't be read, cloned or restored here. It still takes space, and can be deleted.
    pub unusable: Option<String>,
}

/// The request that clones a disk, as it is now or in a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CloneVdisk {
    pub name: String,
    /// The name of a snapshot, or a time in the disk's window.
    pub snapshot: Option<String>,
    /// At least the size of the source, which is the default.
    pub size: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailedOver {
    /// The new disk. The old one does not change.
    pub disk: Vdisk,
    /// The new disk has every write that was acknowledged before this time.
    pub recovery_point_unix_ms: u64,
    /// Set if bytes of the new disk are missing, so that the recovery point does not hold. It names the first object.
    #[serde(default)]
    pub unreadable: Option<String>,
}

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResizeVdisk {
    /// In bytes; at least the present size.
    pub size: u64,
}

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreVdisk {
    /// The name of a snapshot, or a time in the disk's window, which is then kept as the snapshot `at-TIME`.
    pub snapshot: String,
    /// Takes no snapshot of the present, so the restore can't be undone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_snapshot: bool,
    /// The request gets 503 if a later generation has begun. So it does nothing if it arrives after its repetition.
    pub if_generation: Option<u64>,
}

#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveVdisk {
    pub datacenter: String,
}

/// The name of a new disk or snapshot.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVdiskName {
    pub name: String,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
pub struct VdiskQuery {
    /// `true` takes the recovery points from the watermarks alone, and does not ask the datacenters for their files.
    pub quick: Option<bool>,
}
