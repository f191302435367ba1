//! The types in the interface of this crate: headers, statuses, acknowledgements.

use std::fmt;

use meridian_types::limits::VOLUME_SIZE_MAX;
use meridian_types::{Epoch, FileGeneration, LayoutId, NeedleKey, ReplicaCode, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// The properties of a volume. Only its epoch ever changes. The epoch is a counter that increases when the volume is
/// sealed (permanently closed for appends).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHeader {
    pub volume: VolumeId,
    pub generation: FileGeneration,
    pub epoch: Epoch,
    pub code: ReplicaCode,
}

/// Identifies a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SegmentName {
    pub volume: VolumeId,
    pub layout: LayoutId,
    pub index: u8,
}

/// The stem of its file. It has no `-`, so that it is never taken for a file of a replica.
impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.volume, self.layout, self.index)
    }
}

/// The role of a file among the copies of its volume. The state file stores the index of the variant, so never reorder
/// the variants or reuse an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaRole {
    /// The volume's only replica in its datacenter. Bytes are committed as soon as they are durable.
    Sole,
    /// The copy of another datacenter's volume.
    Mirror,
    /// Orders the appends, and commits the bytes that all replicas in the datacenter have stored.
    Primary,
    /// Appends the primary's batches.
    Secondary,
}

impl ReplicaRole {
    /// Whether committing requires other replicas in this datacenter.
    pub fn is_replicated(self) -> bool {
        matches!(self, Self::Primary | Self::Secondary)
    }
}

/// What a replica reports after it has been fenced. A fenced replica refuses further appends, so that the volume can be
/// sealed (seal-keeps-acknowledged).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceReport {
    pub epoch: Epoch,
    /// Bytes that are durable here, acknowledged or not.
    pub length: u64,
    /// The greatest length that this replica knows to have been committed.
    pub committed: u64,
}

/// An acknowledged append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The offset in the volume file at which the appended needle (blob) ends: a copy of at least this length contains
    /// the needle.
    pub end_offset: u64,
    /// The needle's stamp. It is greater than the stamps of all earlier needles in the volume.
    pub stamp: Timestamp,
}

/// Bytes of a volume file that fail their checksum. They are kept until they are repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedRange {
    pub offset: u64,
    pub length: u64,
    /// The needle in the range, if it could be identified.
    pub key: Option<NeedleKey>,
}

/// The space usage of a volume's file on this node, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VolumeSpace {
    /// Live needles, with their headers.
    pub live_bytes: u64,
    /// Deleted needles, whether or not their disk space has been freed.
    pub deleted_bytes: u64,
    /// What the file occupies on the disk.
    pub occupied_bytes: u64,
    /// The file has only the index and the deletes. The bytes are in segments.
    pub is_stub: bool,
    /// Another disk of this node has an equal file.
    pub has_twin: bool,
}

impl VolumeSpace {
    /// What the file and its twin occupy together.
    pub fn stored_bytes(&self) -> u64 {
        self.occupied_bytes * (1 + u64::from(self.has_twin))
    }
}

/// The state of a volume on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatus {
    pub header: VolumeHeader,
    /// The number of bytes of the file that are durable and acknowledged, including the header. Readers and mirrors get
    /// no bytes beyond this offset (committed-bytes-only).
    pub committed: u64,
    /// Every needle with a stamp at or below this timestamp lies before the offset `committed`, and no later needle
    /// gets such a stamp (closed-before-watermark). For a mirror, this is the stamp of its last needle.
    pub closed: Timestamp,
    /// The volume ends permanently at `committed`.
    pub sealed: bool,
    /// Accepts no more appends, and is not sealed yet.
    pub fenced: bool,
    pub mirror: bool,
    pub role: ReplicaRole,
    /// Bytes of the file that are durable here. This exceeds `committed` while other replicas do not have all of them
    /// yet.
    pub durable: u64,
    /// Bytes after `committed` may have been acknowledged: the outcome of the last appends before a stop is still
    /// unknown, or the file is known to be too short and its seal has not decided the length yet.
    pub unsettled: bool,
    /// An unfinished copy of a sealed volume: a needle that is missing here may still exist in another replica.
    pub filling: bool,
    /// Live needles.
    pub needles: u64,
    /// Bytes of data in live needles.
    pub bytes: u64,
    pub space: VolumeSpace,
    /// Damaged ranges that were found at startup, by a scan or by a read.
    pub damaged: Vec<DamagedRange>,
    /// Why the volume is read-only, if it failed.
    pub failed: Option<String>,
}

/// Settings of a set of volumes.
#[derive(Debug, Clone, Copy)]
pub struct VolumeOptions {
    /// The largest volume file, in bytes; at most `VOLUME_SIZE_MAX`. Appends that would exceed it are refused.
    pub size_max: u64,
}

impl Default for VolumeOptions {
    fn default() -> Self {
        Self { size_max: VOLUME_SIZE_MAX }
    }
}
