//! The errors of a volume, and what the caller can do next.

use std::io;
use std::path::Path;

use meridian_env::{ClockError, DiskError};
use meridian_types::{Epoch, Fid, FileGeneration, NeedleKey, VolumeId};

use crate::status::SegmentName;

/// Why an operation on a volume failed.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("no volume {0} here")]
    NoSuchVolume(VolumeId),
    #[error("volume {volume} is at generation {current}, not {requested}")]
    WrongGeneration { volume: VolumeId, current: FileGeneration, requested: FileGeneration },
    #[error("volume {0} exists with another header or role")]
    Exists(VolumeId),
    #[error("volume {0} is full")]
    Full(VolumeId),
    /// The volume is sealed (closed for appends), or is being sealed. It will never accept appends again.
    #[error("volume {0} is sealed")]
    Sealed(VolumeId),
    #[error("volume {0} is a mirror: only its source appends to it")]
    IsMirror(VolumeId),
    #[error("volume {0} is not a mirror")]
    NotMirror(VolumeId),
    /// A write or sync failed, or acknowledged bytes are missing: the volume is read-only.
    #[error("volume {volume} has failed: {reason}")]
    Failed { volume: VolumeId, reason: String },
    /// Nothing of the append was kept; the volume accepts appends again when there is space.
    #[error("volume {0}: its disk is nearly full")]
    DiskFull(VolumeId),
    #[error("needle of {size} bytes is larger than {size_max}")]
    NeedleTooLarge { size: usize, size_max: usize },
    #[error("key {key} is already used in volume {volume}")]
    KeyUsed { volume: VolumeId, key: NeedleKey },
    /// The needle (a stored blob) was never written, has been deleted, or was requested with a wrong cookie (the random
    /// part of its id).
    #[error("no needle {0:?}")]
    NoSuchNeedle(Fid),
    /// The needle may be in a damaged range: read another copy.
    #[error("needle {0:?} is not known, but its volume has damaged ranges that may hold it")]
    MaybeDamaged(Fid),
    #[error("range {start}..{end} is outside of a needle of {size} bytes")]
    RangeOutside { start: u32, end: u32, size: u32 },
    /// The needle's bytes do not match its checksum. If they were read from a local file, read another copy. If they
    /// were just received for a mirror, fetch them again, if necessary from another replica.
    #[error("volume {volume}: the needle at offset {offset} fails its checksum")]
    CorruptNeedle { volume: VolumeId, offset: u64 },
    #[error("volume {volume}: offset {offset} is beyond {committed}, the end of the local data")]
    Gap { volume: VolumeId, offset: u64, committed: u64 },
    #[error("volume {volume} is at epoch {current}; the requested epoch {requested} is not higher")]
    StaleEpoch { volume: VolumeId, current: Epoch, requested: Epoch },
    #[error("volume {volume} has only {committed} bytes, but was sealed at {sealed}")]
    Incomplete { volume: VolumeId, committed: u64, sealed: u64 },
    /// seal-keeps-acknowledged: committed bytes are never truncated.
    #[error("volume {volume} has {committed} committed bytes; it can't be sealed at {sealed}")]
    BelowCommitted { volume: VolumeId, committed: u64, sealed: u64 },
    /// An unfinished copy does not count as a replica.
    #[error("volume {0} is being copied to this node")]
    Filling(VolumeId),
    /// Appends must go through the volume's primary, which waits for the other replicas.
    #[error("volume {0} has other replicas: appends must go through its primary")]
    Replicated(VolumeId),
    /// Only sealed volumes and mirrors free the disk space of deleted needles.
    #[error("volume {0} is not sealed")]
    Unsealed(VolumeId),
    #[error("the file system of volume {0} can't free a part of a file")]
    NoHoles(VolumeId),
    #[error("stamp a needle of volume {volume}: {source}")]
    Clock { volume: VolumeId, source: ClockError },
    #[error("the data file of volume {0} was deleted")]
    FileMissing(VolumeId),
    #[error("open volume file {file}: {reason}")]
    BadFile { file: String, reason: String },
    #[error("volume {0} is moving to another disk")]
    Moving(VolumeId),
    #[error("the file of volume {0} was lost with its disk")]
    Lost(VolumeId),
    /// The needle may be live, but the file here has only its index. Read the segments.
    #[error("the bytes of volume {0} are in segments")]
    Stub(VolumeId),
    #[error("no segment {0} here")]
    NoSuchSegment(SegmentName),
    #[error("segment {0} is damaged")]
    DamagedSegment(SegmentName),
    #[error("the new layout can't replace volume {volume}: {reason}")]
    NotCovered { volume: VolumeId, reason: &'static str },
    #[error("the new layout can't replace volume {0}: it omits needles that are live here")]
    OmitsNeedles(VolumeId),
    #[error("the segments of volume {volume} can't be read: {reason}")]
    Undecodable { volume: VolumeId, reason: String },
    /// A data disk can't be used or changed as requested.
    #[error("{0}")]
    DiskRefused(String),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("the volumes are shutting down")]
    ShuttingDown,
}

impl VolumeError {
    /// Whether the same append may succeed at once in another volume of this node.
    pub fn take_another(&self) -> bool {
        matches!(
            self,
            Self::NoSuchVolume(_) | Self::Full(_) | Self::Sealed(_) | Self::IsMirror(_) | Self::Failed { .. }
        )
    }
}

/// The error for a file whose contents can't be used.
pub(crate) fn invalid(path: &Path, problem: &str) -> DiskError {
    DiskError::Io { act: "read", path: path.to_owned(), source: io::Error::new(io::ErrorKind::InvalidData, problem) }
}
