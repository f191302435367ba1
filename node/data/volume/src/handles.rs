//! Narrow handles of a [`VolumeSet`], for work that depends on volumes being local files. A part of the node receives
//! only the handles that it needs, so its constructor shows what it can do to a file. Needles are read and deleted
//! through [`crate::VolumeLayout`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{Fid, FileGeneration, NeedleKey, Timestamp, VolumeId};
use tokio::sync::watch;

use crate::{
    CheckedPart, NeedleSum, ReplicaRole, SegmentName, SegmentStatus, UnknownNeedles, VolumeCheck, VolumeError,
    VolumeHeader, VolumeSet, VolumeSpace, VolumeStatus,
};

/// Defines a handle whose methods call those of `VolumeSet` with the same names, or those of its part after `as`.
macro_rules! handle {
    ($(#[$doc:meta])* $handle:ident {
        $(fn $plain:ident($($name:ident: $type:ty),*) $(-> $result:ty)? $(as $part:ident)?;)*
        $(async fn $slow:ident($($slow_name:ident: $slow_type:ty),*) -> $value:ty $(as $slow_part:ident)?;)*
    }) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub struct $handle(Arc<VolumeSet>);

        impl $handle {
            pub fn of(set: &Arc<VolumeSet>) -> Self {
                Self(Arc::clone(set))
            }

            $(#[doc = concat!("See `", stringify!($plain), "` of [`VolumeSet`] or its parts.")]
            pub fn $plain(&self, $($name: $type),*) $(-> $result)? {
                self.0$(.$part())?.$plain($($name),*)
            })*

            $(#[doc = concat!("See `", stringify!($slow), "` of [`VolumeSet`] or its parts.")]
            pub async fn $slow(&self, $($slow_name: $slow_type),*) -> Result<$value, VolumeError> {
                self.0$(.$slow_part())?.$slow($($slow_name),*).await
            })*
        }
    };
}

handle! {
    /// Which volumes this node has, and how long they are. It changes nothing and reads no needle.
    VolumeStates {
        fn state(volume: VolumeId) -> Option<VolumeStatus>;
        fn states() -> Vec<VolumeStatus>;
        fn role(volume: VolumeId) -> Option<ReplicaRole>;
        fn space(volume: VolumeId) -> Option<VolumeSpace>;
        fn delete_count(volume: VolumeId) -> u64;
        fn growing_lengths() -> BTreeMap<VolumeId, u64>;
        fn growing_bytes() -> u64;
        fn sealed_lengths() -> Vec<(VolumeId, FileGeneration, u64)>;
        fn replacements() -> u64 as data_disks;
        fn awaits_files() -> bool as data_disks;
        fn has_room() -> bool as data_disks;
        fn room_bytes() -> u64 as data_disks;
        fn segments() -> Vec<SegmentStatus> as segment_files;
        fn segment(name: SegmentName) -> Option<SegmentStatus> as segment_files;
        fn changed() -> watch::Receiver<u64>;
        async fn unmirrored_replicas() -> Vec<VolumeStatus> as inheritance;
    }
}

handle! {
    /// What replication does to files that still grow: it fills mirrors, and advances the closed timestamps of volumes.
    GrowingFiles {
        fn close_through(t: Timestamp);
        fn create_mirror(header: VolumeHeader) -> Result<(), VolumeError>;
        fn create_stub(header: VolumeHeader, is_mirror: bool) -> Result<(), VolumeError> as stubs;
        async fn mirror_append(volume: VolumeId, generation: FileGeneration, offset: u64, data: Bytes) -> u64;
    }
}

handle! {
    /// Finds and repairs damage in files.
    FileChecks {
        fn committed_lengths() -> Vec<(VolumeId, u64)>;
        fn damaged_volumes() -> Vec<VolumeId>;
        fn unopened() -> Vec<(String, String)>;
        async fn check(volume: VolumeId, offset: u64) -> VolumeCheck;
        async fn check_segments(volume: VolumeId, offset: u64, size_max: u64) -> Option<CheckedPart> as segment_files;
        async fn recheck_damage(volume: VolumeId) -> ();
        async fn record_damage(volume: VolumeId) -> ();
        async fn repair(volume: VolumeId, generation: FileGeneration, offset: u64, data: Bytes) -> ();
        async fn rewrite_file(volume: VolumeId) -> bool;
        async fn rebuild_index(volume: VolumeId) -> ();
    }
}

handle! {
    /// Lists the needles in the indexes of files. It changes nothing.
    NeedleLists {
        fn needle_size(fid: Fid) -> Result<u32, VolumeError>;
        async fn needle_sums(volume: VolumeId, generation: FileGeneration, bounds: Vec<u64>, through: u64)
            -> Vec<NeedleSum>;
        async fn live_needles(
            volume: VolumeId, generation: FileGeneration, part: Range<u64>, through: u64, count_max: usize
        ) -> Vec<(NeedleKey, u64)>;
        async fn unknown_needles(volume: VolumeId, from: u64, known: Vec<NeedleKey>, first_size: usize)
            -> UnknownNeedles;
    }
}
