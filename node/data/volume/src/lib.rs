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

mod ahead;
mod appender;
mod batch_layout;
mod check;
mod delete_sets;
mod deletes;
mod error;
mod file_header;
mod finding;
mod gap;
mod handles;
mod hole_punch;
mod index;
mod index_rebuild;
mod journal;
mod layout;
mod live_needles;
mod mirror;
mod missing_file;
mod needle;
mod open;
mod overview;
mod packed_file;
mod packing;
mod reader;
mod repair;
mod replica_file;
mod scan;
mod set;
mod sorted_index;
mod sorting;
mod state;
mod status;
mod unknown_needles;
mod volume;
mod window;

pub use check::{CheckedPart, VolumeCheck};
pub use delete_sets::DeleteCount;
pub use deletes::{DELETES_IN_MESSAGE_MAX, decode_deletes, encode_deletes};
pub use error::VolumeError;
pub use file_header::VOLUME_HEADER_SIZE;
pub use handles::{FileChecks, GrowingFiles, NeedleLists, VolumeStates};
pub use hole_punch::HolePunch;
pub use layout::VolumeLayout;
pub use live_needles::NeedleSum;
pub use needle::{BLOCK_SIZE, NEEDLE_HEADER_SIZE, NEEDLE_SPAN_MAX};
pub use packing::Packing;
pub use repair::{REPAIR_SIZE_MAX, damaged_parts};
pub use replica_file::{Batch, NewNeedle, PlacedNeedles, ReplicaFile};
pub use set::VolumeSet;
pub use status::{
    Appended, DamagedRange, FenceReport, ReplicaRole, VolumeHeader, VolumeOptions, VolumeSpace, VolumeStatus,
};
pub use unknown_needles::{UnknownNeedle, UnknownNeedles};
pub use volume::DISK_RESERVE_BYTES;
