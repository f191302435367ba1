//! Append-only volumes: files of blobs, which are called needles. This crate implements the index of needles, group
//! commit, mirrors, deletes, and sealing (closing a volume for appends).
//!
//! This crate handles bytes and timestamps, not objects: higher layers decide which object a needle belongs to, where
//! volumes are placed, which datacenters mirror a volume, and when a volume is sealed. The formats are in
//! docs/formats/volume.md and docs/formats/volume-index.md.
//!
//! Invariants:
//! - An append succeeds only when it and all earlier appends are durable. No append succeeds after a failed sync
//!   (seal-keeps-acknowledged, failed-sync-is-final).
//! - Readers and mirrors see only committed bytes (committed-bytes-only). Bytes are addressed by volume, generation and
//!   offset (mirror-by-generation). The generation identifies the volume's file, and increases with each compaction.
//! - Up to its committed length, a mirror has the same live needles as its source volume, with the same bytes at the
//!   same offsets (offsets-never-move). The bytes of deleted needles may be gone.
//! - Bytes are verified before they are returned. Bytes that fail their checksum are reported as damaged and stay in
//!   the file. The only exception is a torn write that a crash left at the end of the file. Such a write is cut off.

mod disks;
mod error;
mod format;
mod handles;
mod layout;
mod segment_file;
mod set;
mod status;
mod volume;

pub use error::VolumeError;
pub use format::deletes::{DELETES_IN_MESSAGE_MAX, decode_deletes, encode_deletes};
pub use format::encoder::{Division, STRIPE_SIZE, SegmentEncoder};
pub use format::erasure::{add_weighted, weights};
pub use format::file_header::VOLUME_HEADER_SIZE;
pub use format::needle::{BLOCK_SIZE, NEEDLE_HEADER_SIZE, NEEDLE_SPAN_MAX};
pub use format::segment::{IndexedNeedle, NeedleHead, SegmentIndex, StreamPart};
pub use handles::{FileChecks, GrowingFiles, NeedleLists, VolumeStates};
pub use layout::VolumeLayout;
pub use segment_file::SegmentDraft;
pub use set::VolumeSet;
pub use set::check::{CheckedPart, VolumeCheck};
pub use set::data_disks::DataDisks;
pub use set::data_disks::{
    DISKS_MAX, DiskSetup, DiskStatus, FIRST_RELEASE_PROBE, MetadataSetup, REPLACED_ENDING, probe_file,
};
pub use set::delete_sets::DeleteCount;
pub use set::inherited::{FormerOwner, Inheritance, InheritedFile, InheritedState};
pub use set::inherited_volume::{InheritedVolume, Witness};
pub use set::live_needles::NeedleSum;
pub use set::moving::DiskMove;
pub use set::segments::SegmentFiles;
pub use set::segments::SegmentStatus;
pub use set::stubs::Stubs;
pub use set::stubs::{NeedleList, Rehydration};
pub use set::twins::{DRAINED_AS_UNDECLARED, DRAINED_BY_OPERATOR, Twins};
pub use set::unknown_needles::{UnknownNeedle, UnknownNeedles};
pub use status::{
    Appended, DamagedRange, FenceReport, ReplicaRole, SegmentName, VolumeHeader, VolumeOptions, VolumeSpace,
    VolumeStatus,
};
pub use volume::DISK_RESERVE_BYTES;
pub use volume::hole_punch::HolePunch;
pub use volume::packing::Packing;
pub use volume::repair::{REPAIR_SIZE_MAX, damaged_parts};
pub use volume::replica_file::{Batch, NewNeedle, PlacedNeedles, ReplicaFile};
