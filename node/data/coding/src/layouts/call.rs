//! The requests for segments (docs/formats/replica-calls.md). A request is encoded with postcard, and data may follow
//! it. Variants are identified by their position, so add new ones at the end.
//!
//! Invariant: every request names its layout (segments-name-their-layout).

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use meridian_types::{Coding, Cookie, DatacenterId, FileGeneration, LayoutId, NeedleKey, Segment, VolumeId};
use meridian_volume::{NEEDLE_SPAN_MAX, STRIPE_SIZE};
use serde::{Deserialize, Serialize};

use crate::nodes::SegmentRefusal;

/// The most bytes of content that one request reads or writes.
pub(super) const PIECE_SIZE_MAX: u64 = STRIPE_SIZE as u64;
/// The most bytes of a volume that one request streams. The largest needle fits into them.
pub(super) const STREAMED_SIZE_MAX: u64 = 2 * NEEDLE_SPAN_MAX;
/// The largest request, with its data.
pub const SEGMENT_CALL_SIZE_MAX: usize = STRIPE_SIZE + 1024;
/// The longest encoding of a `NeedleHead`.
const HEAD_SIZE_MAX: usize = 32;
/// A request may take a second longer for each of these many bytes that it sends or reads back.
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
const READ_BACK_PER_SECOND_MIN: u64 = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SegmentRequest {
    pub(super) volume: VolumeId,
    pub(super) layout: LayoutId,
    pub(super) index: u8,
    pub(super) call: SegmentCall,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SegmentCall {
    /// The response is this range of a needle's data.
    Needle { key: NeedleKey, cookie: Cookie, start: u32, end: u32 },
    /// The response is a `NeedleHead`, followed by the first bytes of the data.
    Head { key: NeedleKey, size_max: u32 },
    /// The response is this range of the content, up to the end of the segment.
    Range { start: u64, end: u64 },
    /// The response is the datacenter's part of the sum that is this range of the segment. Bit N of `sources` stands
    /// for segment N.
    Combine { sources: u32, start: u64, end: u64 },
    /// Succeeds if the segment is stored, and no damage is known.
    Probe,
    /// Reserves the space of a segment of the pending layout.
    Begin,
    /// The data is the content from `position` on.
    Write { position: u64 },
    /// Reads the segment back, and stores it if it has the hash.
    Finish { segment: Segment },
    /// The response is a part of the volume, from its replica or mirror. Layout and index are not used.
    Stream { generation: FileGeneration, offset: u64, size_max: u64 },
    /// Succeeds if a replica or mirror has its bytes, and is complete and intact. Layout and index are not used.
    HasFile,
    /// The response is this range of the copy of a remote segment's index.
    Index { start: u64, end: u64 },
}

impl SegmentCall {
    pub(super) fn response_size_max(self) -> usize {
        match self {
            Self::Needle { start, end, .. } => end.saturating_sub(start) as usize,
            Self::Head { size_max, .. } => HEAD_SIZE_MAX + size_max as usize,
            Self::Range { start, end } | Self::Index { start, end } | Self::Combine { start, end, .. } => {
                end.saturating_sub(start) as usize
            }
            Self::Stream { size_max, .. } => size_max as usize,
            Self::Probe | Self::Begin | Self::Write { .. } | Self::Finish { .. } | Self::HasFile => 0,
        }
    }

    /// `usual` is the deadline of a small call. A call that makes further ones gets their time too.
    pub(super) fn deadline(self, usual: Duration, is_remote: bool) -> Duration {
        let seconds = match self {
            Self::Finish { segment } => segment.length / READ_BACK_PER_SECOND_MIN,
            Self::Write { .. } if is_remote => PIECE_SIZE_MAX / BYTES_PER_SECOND_MIN,
            _ if is_remote => self.response_size_max() as u64 / BYTES_PER_SECOND_MIN,
            _ => 0,
        };
        let hops = 1 + u32::from(is_remote) + u32::from(matches!(self, Self::Stream { .. }));
        usual * hops + Duration::from_secs(seconds)
    }
}

/// What layouts need from replication and from the catalog.
#[async_trait]
pub trait LayoutContext: Send + Sync + 'static {
    /// Passes a request to `Layouts::serve_datacenter` at some node of another datacenter.
    ///
    /// # Errors
    /// Its refusal, or `Failed` if no node responds.
    async fn call(
        &self,
        datacenter: DatacenterId,
        request: Vec<Bytes>,
        size_max: usize,
        deadline: Duration,
    ) -> Result<Bytes, SegmentRefusal>;

    /// The other datacenters, and whether each has responded lately.
    fn datacenters(&self) -> Vec<(DatacenterId, bool)>;

    /// Whether a mirror of `length` bytes may be shorter than its volume.
    fn may_be_short(&self, volume: VolumeId, length: u64) -> bool;

    /// The type of the disks on which these segments should be.
    fn disk_type(&self, coding: &Coding) -> Option<String>;
}
