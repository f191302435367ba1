//! The rows and operations of the buckets of virtual disks (docs/design/disk-fences.md).
//!
//! Invariant: a disk is stored under a random name, so it never merges with another one. Discriminants are on disk.

pub(crate) mod names;
pub(crate) mod operations;

use meridian_types::{BucketName, Incarnation};
use serde::{Deserialize, Serialize};

use crate::buckets::row::{BucketRow, DocumentKind};
use crate::record::{Row, row};

/// The key of a disk's descriptor. Only nodes write it.
pub const DESCRIPTOR_KEY: &str = "disk";
/// Begins the names of the snapshots that keep the recovery point of a disk whose datacenter was lost.
pub const RESCUE_PREFIX: &str = "rescue-";
/// Ends the name of such a snapshot if some of its bytes are lost.
pub const PARTIAL_RESCUE_SUFFIX: &str = "-partial";

/// A disk in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VdiskBucket {
    /// The name that was requested, or that of `row` if another disk has got it.
    pub name: BucketName,
    pub row: BucketRow,
    pub label: VdiskLabel,
}

/// The content of `DocumentKind::Vdisk`. Only `reserved_bytes` changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VdiskLabel {
    /// The name that was requested.
    pub name: BucketName,
    /// The disk counts at least this much in the quota of its account.
    pub reserved_bytes: u64,
    /// The request that has created the disk. The catalog does not read it.
    pub request: String,
    /// A remote acknowledgement waits for these datacenters, and for no other that stores the class.
    pub sites: std::collections::BTreeSet<meridian_types::DatacenterId>,
    /// The number of earlier disks of this name. `apply` sets it.
    pub turn: u32,
}

/// Who may write in a generation. A generation can only pass to a later variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VdiskWriter {
    /// The attached process.
    Host,
    /// A restore or a purge.
    Node,
    Nobody,
}

/// Admits the writes of one generation to a partition. It is neither replicated nor copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VdiskFence {
    pub(crate) generation: u64,
    pub(crate) writer: VdiskWriter,
    /// That of the partition's log when the fence was set.
    pub(crate) incarnation: Incarnation,
}

/// The right by which an operation changes a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VdiskPass {
    Generation(u64, VdiskWriter),
    /// Puts or deletes the descriptor.
    Descriptor,
    /// Copies an inherited object, which changes nothing that the disk shows.
    Inherited,
}

row!(VdiskLabel, VdiskLabel);
row!(VdiskFence, VdiskFenceRow);

impl VdiskLabel {
    /// `None` unless the bucket is a disk.
    pub fn of(bucket: &BucketRow) -> Option<Self> {
        Self::from_record(&hex::decode(bucket.settings.document(DocumentKind::Vdisk)?).ok()?).ok()
    }

    pub fn document(&self) -> String {
        hex::encode(self.to_record())
    }
}

impl BucketRow {
    /// The bytes that count in the quota of the account, even if the bucket has fewer. Only a disk has a reservation.
    pub fn reservation(&self) -> Option<u64> {
        self.id.is_vdisk().then(|| VdiskLabel::of(self).map_or(0, |label| label.reserved_bytes))
    }

    /// The only datacenters that a remote acknowledgement waits for. Only a disk names them.
    pub fn acknowledging_sites(&self) -> Option<std::collections::BTreeSet<meridian_types::DatacenterId>> {
        self.id.is_vdisk().then(|| VdiskLabel::of(self).map(|label| label.sites).unwrap_or_default())
    }

    /// Whether only nodes may give a snapshot of this bucket this name.
    pub fn reserves_snapshot(&self, name: &str) -> bool {
        self.id.is_vdisk() && name.starts_with(RESCUE_PREFIX)
    }

    /// Whether only nodes write this key, so that a restore leaves it alone.
    pub fn reserves_key(&self, key: &str) -> bool {
        self.id.is_vdisk() && key == DESCRIPTOR_KEY
    }
}
