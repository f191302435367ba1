//! The volumes of this node in whatever layout they are stored (docs/design/erasure-codes.md). A file serves its own
//! bytes. A stub says whether a needle is live, and the bytes come from the segments, which may be on any node of any
//! datacenter.
//!
//! `call` defines the requests for segments, `serving` routes and performs them, `reading` reads and decodes, and
//! `building` writes segments and files. `tier` does the same for a remote. Higher layers decide what is built.
//!
//! Invariant: only a read by `read_needle` skips the stub. It is for needles that a row refers to, which are not
//! deleted while they can be read.

mod building;
mod call;
mod reading;
mod remote_segment;
mod serving;
mod tier;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use meridian_boxed::boxed;
use meridian_types::{Fid, FileGeneration, LayoutId, LayoutRecord, NeedleKey, VolumeId};
use meridian_volume::{DeleteCount, NeedleList, SegmentDraft, SegmentName, VolumeError, VolumeLayout, VolumeSet};
use meridian_wire::LocalNode;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::nodes::Nodes;

pub use self::call::{LayoutContext, SEGMENT_CALL_SIZE_MAX};
pub use self::remote_segment::REMOTE_PART_SIZE;

/// The most decodes that collect their pieces at once on one node. Each holds up to 2 MiB for each source.
const DECODES_AT_ONCE_MAX: usize = 8;

/// The draft is absent while it is written to, and after a failure.
type SharedDraft = Arc<tokio::sync::Mutex<Option<SegmentDraft>>>;

/// The needles of a layout, with the time at which they were cached.
type CachedList = ((VolumeId, LayoutId), NeedleList, Instant);

/// See the module.
pub struct Layouts {
    volumes: Arc<VolumeSet>,
    local: LocalNode,
    nodes: Box<dyn Nodes>,
    /// The deadline of a call, and the time after which a slow read gets a competitor.
    call_max: Duration,
    hedge_after: Duration,
    context: OnceLock<Arc<dyn LayoutContext>>,
    /// The segments that a conversion is sending to this node.
    drafts: Mutex<BTreeMap<SegmentName, SharedDraft>>,
    decodes: Semaphore,
    /// The first keys of the index pages of segments that had to be decoded.
    first_keys: Mutex<BTreeMap<SegmentName, Arc<Vec<NeedleKey>>>>,
    /// The needles of the layouts that were streamed last, with the time of their last use.
    lists: Mutex<VecDeque<CachedList>>,
    tier: tier::Tier,
}

impl Layouts {
    pub fn new(
        volumes: Arc<VolumeSet>,
        local: LocalNode,
        nodes: Box<dyn Nodes>,
        call_max: Duration,
        hedge_after: Duration,
    ) -> Self {
        let ((context, drafts, first_keys, lists, tier), decodes) =
            (Default::default(), Semaphore::new(DECODES_AT_ONCE_MAX));
        Self { volumes, local, nodes, call_max, hedge_after, context, drafts, decodes, first_keys, lists, tier }
    }

    /// Call this only once. Before the call, only the segments in this datacenter can be used.
    pub fn attach(&self, context: Arc<dyn LayoutContext>) {
        self.context.get_or_init(|| context);
    }

    fn record(&self, volume: VolumeId) -> Option<Arc<LayoutRecord>> {
        self.nodes.layouts(volume)
    }

    /// Whether a new replica or mirror of the volume should be a stub.
    pub fn wants_stub(&self, volume: VolumeId) -> bool {
        self.record(volume).is_some_and(|record| record.wants_stubs())
    }

    /// Whether the volume returns to whole files, and this datacenter may have none yet.
    pub fn is_returning(&self, volume: VolumeId) -> bool {
        self.record(volume).is_some_and(|record| record.is_released_to_segments() && !record.wants_stubs())
    }

    pub fn has_segments(&self, volume: VolumeId) -> bool {
        self.record(volume).is_some_and(|record| record.coded().next().is_some())
    }

    /// Whether `error` of the local file only means that the bytes are in segments. The file may have become a stub
    /// during the read.
    fn is_elsewhere(&self, volume: VolumeId, error: &VolumeError) -> bool {
        let is_of_file = matches!(error, VolumeError::Disk(_) | VolumeError::CorruptNeedle { .. });
        matches!(error, VolumeError::Stub(_)) || (is_of_file && self.volumes.stubs().is_stub(volume))
    }

    /// See `VolumeSet::needle_size`.
    ///
    /// # Errors
    /// As `VolumeSet::read`; `Undecodable`.
    pub async fn needle_size(&self, fid: Fid) -> Result<u32, VolumeError> {
        match self.volumes.needle_size(fid) {
            Err(error) if self.is_elsewhere(fid.volume, &error) => Ok(self.checked_prefix(fid, 0).await?.1),
            outcome => outcome,
        }
    }

    async fn checked_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), VolumeError> {
        let found = self.read_head(fid.volume, fid.key, size_max).await?.filter(|(head, _)| head.cookie == fid.cookie);
        found.map(|(head, bytes)| (bytes, head.length)).ok_or(VolumeError::NoSuchNeedle(fid))
    }
}

#[boxed]
impl VolumeLayout for Layouts {
    async fn read(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, VolumeError> {
        match self.volumes.read(fid, range.clone()).await {
            Err(error) if self.is_elsewhere(fid.volume, &error) => self.read_needle(fid, range).await,
            outcome => outcome,
        }
    }

    async fn read_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), VolumeError> {
        match self.volumes.read_prefix(fid, size_max).await {
            Err(error) if self.is_elsewhere(fid.volume, &error) => self.checked_prefix(fid, size_max).await,
            outcome => outcome,
        }
    }

    async fn stream(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        size_max: usize,
    ) -> Result<Bytes, VolumeError> {
        match self.volumes.read_raw(volume, generation, offset, size_max).await {
            Err(error) if self.is_elsewhere(volume, &error) => {
                let committed = self.volumes.state(volume).map_or(0, |state| state.committed);
                match committed.checked_sub(offset) {
                    None => Err(VolumeError::Gap { volume, offset, committed }),
                    Some(0) => Ok(Bytes::new()),
                    Some(rest) => self.stream_segments(volume, offset, rest.min(size_max as u64)).await,
                }
            }
            outcome => outcome,
        }
    }

    async fn delete(&self, fid: Fid) -> Result<(), VolumeError> {
        match self.volumes.delete(fid).await {
            Err(error) if self.is_elsewhere(fid.volume, &error) => {
                let delete = self.volumes.stubs().find_needle(fid).await?;
                self.checked_prefix(fid, 0).await?; // only the needle has its cookie
                self.volumes.delete_all(fid.volume, &[delete]).await
            }
            outcome => outcome,
        }
    }

    async fn delete_all(&self, volume: VolumeId, deletes: &[(NeedleKey, u64)]) -> Result<(), VolumeError> {
        self.volumes.delete_all(volume, deletes).await
    }

    async fn deletes(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        skip: usize,
        count_max: usize,
    ) -> Result<Vec<(NeedleKey, u64)>, VolumeError> {
        self.volumes.deletes(volume, generation, skip, count_max).await
    }

    fn delete_counts(&self) -> Vec<DeleteCount> {
        self.volumes.delete_counts()
    }
}
