//! Builds one layout from another: segments from a file or from other segments, one segment from the others, and a
//! stub or a file from segments. Errors are texts, because they are only shown, and the work is tried again.
//!
//! Invariants: bytes are given up only while all segments of their replacement respond (verify-before-release). Long
//! work pauses while it delays clients.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use meridian_types::{
    Cookie, Fid, Layout, LayoutId, NeedleKey, NodeId, PlacedLayout, Planted, Ratio, Segment, VolumeId,
};
use meridian_volume::{Division, IndexedNeedle, NeedleList, SegmentEncoder, SegmentName, VolumeError};
use tokio::time::Instant;

use super::Layouts;
use super::call::{PIECE_SIZE_MAX, STREAMED_SIZE_MAX, SegmentCall, SegmentRequest};
use super::reading::{coding_of, read_ranges};
use crate::nodes::SegmentRefusal;

/// The bytes at each end of a data segment that are decoded through a new parity segment.
const SAMPLE_SIZE: u64 = 64 << 10;
/// The most bytes that are read without a pause. Duplicates hardly fill a stripe.
const UNPAUSED_SIZE_MAX: u64 = 64 << 20;

/// Is called with the bytes that are done.
pub(super) type Progress<'a> = &'a (dyn Fn(u64) + Sync);

pub(super) fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Feeds the encoder of a pending layout.
pub(super) struct Stripes<'a> {
    layouts: &'a Layouts,
    volume: VolumeId,
    /// Absent while it computes, and after a failure.
    encoder: Option<SegmentEncoder>,
    began: Instant,
    /// The bytes of needles that were read.
    pub(super) done: u64,
}

impl<'a> Stripes<'a> {
    pub(super) fn new(layouts: &'a Layouts, pending: &PlacedLayout, division: Division) -> Self {
        let Layout { volume, id, .. } = pending.layout;
        let encoder = Some(SegmentEncoder::new(volume, id, coding_of(pending), division));
        Self { layouts, volume, encoder, began: Instant::now(), done: 0 }
    }

    /// See `SegmentEncoder::stripe`. The list is empty if the stripe is not full after `UNPAUSED_SIZE_MAX` bytes.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Bytes>>, String> {
        let (layouts, volume, mut encoder) = (self.layouts, self.volume, self.encoder.take().ok_or("it has failed")?);
        layouts.nodes.pause(self.began).await;
        self.began = Instant::now();
        let limit = self.done + UNPAUSED_SIZE_MAX;
        while let Some((index, needles)) = encoder.wanted() {
            for (needle, bytes) in needles.iter().zip(layouts.source_bytes(volume, &needles).await?) {
                self.done += bytes.len() as u64;
                if !encoder.push(index, needle, &bytes) {
                    layouts.check_deleted(volume, needle).await?;
                    encoder.skip(index);
                }
            }
            if self.done > limit {
                self.encoder = Some(encoder);
                return Ok(Some(Vec::new()));
            }
        }
        let stripe;
        (stripe, self.encoder) =
            meridian_env::spawn_blocking(move || (encoder.stripe(), Some(encoder))).await.map_err(text)?;
        Ok(stripe)
    }

    pub(super) fn finish(self) -> Vec<Segment> {
        self.encoder.expect("no stripe has failed").finish()
    }
}

impl Layouts {
    /// Divides the live needles of the local replica or mirror. Also returns their list.
    ///
    /// # Errors
    /// Why they can't be listed.
    pub async fn divide(&self, volume: VolumeId, ratio: Ratio) -> Result<(Division, NeedleList), String> {
        let list = self.volumes.stubs().list_needles(volume).await.map_err(text)?;
        let needles = Arc::clone(&list.needles);
        Ok((meridian_env::spawn_blocking(move || Division::new(ratio, needles.to_vec())).await.map_err(text)?, list))
    }

    /// Writes and verifies the segments of the pending layout. Returns the layout with their lengths and hashes.
    ///
    /// # Errors
    /// The first failure, also if the layout is no longer pending.
    pub async fn encode(
        &self,
        pending: &PlacedLayout,
        division: Division,
        progress: Progress<'_>,
    ) -> Result<Layout, String> {
        let coding = coding_of(pending);
        if coding.remote.is_some() {
            return self.upload(pending, division, progress).boxed().await;
        }
        let call = |index: u8, call, data| async move {
            self.call(pending, index, call, data).await.map_err(|refusal| format!("segment {index}: {refusal}"))
        };
        let all = || 0..coding.segments.len() as u8;
        try_join_all(all().map(|index| call(index, SegmentCall::Begin, Bytes::new()))).await?;
        let (mut stripes, mut position) = (Stripes::new(self, pending, division), 0);
        while let Some(pieces) = stripes.next().await? {
            let size = if pieces.is_empty() { 0 } else { PIECE_SIZE_MAX };
            let pieces = all().zip(pieces).filter(|(_, piece)| !piece.is_empty());
            try_join_all(pieces.map(|(index, piece)| call(index, SegmentCall::Write { position }, piece))).await?;
            position += size;
            progress(stripes.done);
        }
        let (mut written, segments) = (pending.clone(), stripes.finish());
        let finish = |(index, segment): (u8, &_)| call(index, SegmentCall::Finish { segment: *segment }, Bytes::new());
        try_join_all(all().zip(&segments).map(finish)).await?;
        written.layout.coding = Some(meridian_types::Coding { segments, ..coding.clone() });
        if !Planted::ReleasedUnverified.is_enabled() {
            self.check_parity(&written).await?;
        }
        Ok(written.layout)
    }

    /// The bytes of needles, from the local file or else from the released layout. They are empty for a needle that
    /// this layout does not have.
    async fn source_bytes(&self, volume: VolumeId, needles: &[IndexedNeedle]) -> Result<Vec<Bytes>, String> {
        let state = self.volumes.state(volume).ok_or("its file is gone")?;
        if !state.space.is_stub {
            let read = |_, range: Range<u64>| {
                let size = (range.end - range.start) as usize;
                self.volumes
                    .read_raw(volume, state.header.generation, range.start, size)
                    .map(|it| it.map_err(text))
                    .boxed()
            };
            return read_ranges(&needles.iter().map(|it| (0, it.in_volume())).collect::<Vec<_>>(), &read).await;
        }
        let record = self.record(volume).ok_or("it has no segments")?;
        let (source, _) = record.coded().next().ok_or("it has no segments")?;
        let all = self.needles_of(source).await?.needles;
        let find =
            |needle: &IndexedNeedle| all.binary_search_by_key(&needle.in_volume().start, |it| it.in_volume().start);
        let present: Vec<IndexedNeedle> = needles.iter().filter_map(|needle| Some(all[find(needle).ok()?])).collect();
        let mut bytes = self.needle_bytes(source, &present).await?.into_iter();
        Ok(needles.iter().map(|needle| find(needle).ok().and_then(|_| bytes.next()).unwrap_or_default()).collect())
    }

    /// Fails unless a needle whose bytes are gone was deleted meanwhile.
    async fn check_deleted(&self, volume: VolumeId, needle: &IndexedNeedle) -> Result<(), String> {
        let fid = Fid { volume, key: needle.key, cookie: Cookie(0) };
        if let Err(VolumeError::NoSuchNeedle(_)) = self.volumes.stubs().find_needle(fid).await {
            return Ok(());
        }
        let _ = self.volumes.read(fid, 0..needle.length).await; // lists the damage, so that it is repaired
        Err(format!("the needle at offset {} is damaged", needle.in_volume().start))
    }

    /// Decodes both ends of a data segment through each parity segment, from the stored files.
    async fn check_parity(&self, placed: &PlacedLayout) -> Result<(), String> {
        let coding = coding_of(placed);
        let longest = (0..).zip(coding.data_segments()).max_by_key(|(_, segment)| segment.length);
        let (target, length) = longest.map_or((0, 0), |(index, segment)| (index, segment.length));
        for range in [0..length.min(SAMPLE_SIZE), length.saturating_sub(SAMPLE_SIZE)..length] {
            let stored = self.range(placed, target, range.clone()).await.map_err(text)?;
            for parity in coding.ratio.data()..coding.ratio.segments() {
                let sources = ((1 << coding.ratio.data()) - 1) & !(1 << target) | 1 << parity;
                if self.sum(placed, sources, target, range.clone(), |_| true).await.map_err(text)? != stored {
                    return Err(format!("a decode through segment {parity} differs from segment {target}"));
                }
            }
        }
        Ok(())
    }

    /// Writes a segment on this node, from its former file or else from the other segments. Of a remote segment,
    /// it writes the index. Durable on return.
    ///
    /// # Errors
    /// Why it is not complete, also if it is no longer assigned to this node.
    pub async fn rebuild(
        &self,
        volume: VolumeId,
        id: LayoutId,
        index: u8,
        progress: Progress<'_>,
    ) -> Result<(), String> {
        let record = self.record(volume);
        if let Some(placed) = record.as_ref().and_then(|it| it.layout(id)).filter(|it| it.layout.remote().is_some()) {
            return self.copy_index(placed, index).boxed().await;
        }
        let current = || {
            let placed = self.record(volume).and_then(|record| record.layout(id).cloned());
            let is_here = |it: &PlacedLayout| it.place(index).is_some_and(|place| place.node == self.local.node);
            placed.filter(is_here).ok_or("the segment is no longer assigned to this node")
        };
        let coding = coding_of(&current()?).clone();
        let (name, segment) = (SegmentName { volume, layout: id, index }, coding.segments[usize::from(index)]);
        let disk_type = self.disk_type(&coding);
        let mut draft =
            self.volumes.segment_files().begin_segment(name, segment.length, disk_type, false).await.map_err(text)?;
        while draft.length() < segment.length {
            let (began, range) =
                (Instant::now(), draft.length()..segment.length.min(draft.length() + 2 * PIECE_SIZE_MAX));
            draft = draft.append(self.content(&current()?, index, range, false).await?).await.map_err(text)?;
            progress(draft.length());
            self.nodes.pause(began).await;
        }
        self.volumes.segment_files().finish_segment(draft, coding.generation, segment).await.map_err(text)
    }

    /// The type of the disks on which these segments should be.
    pub fn disk_type(&self, coding: &meridian_types::Coding) -> Option<String> {
        self.context.get()?.disk_type(coding)
    }

    /// Fails unless the layout has all of its bytes now: all its segments, or a whole file in this datacenter.
    ///
    /// # Errors
    /// What is missing.
    pub async fn probe(&self, placed: &PlacedLayout) -> Result<(), String> {
        let Layout { volume, id, coding, .. } = &placed.layout;
        let Some(coding) = coding else {
            let request = SegmentRequest { volume: *volume, layout: *id, index: 0, call: SegmentCall::HasFile };
            return self.call_any(self.file_nodes(*volume), request, Bytes::new()).await.map(drop).map_err(text);
        };
        if coding.remote.is_some() {
            return self.probe_remote(placed).boxed().await;
        }
        let all = (0..coding.segments.len() as u8).map(|index| self.probe_segment(placed, index));
        join_all(all).await.into_iter().collect()
    }

    /// Fails unless a segment is intact on its node now.
    ///
    /// # Errors
    /// The refusal, or why the node does not respond.
    pub async fn probe_segment(&self, placed: &PlacedLayout, index: u8) -> Result<(), String> {
        let probed = self.call(placed, index, SegmentCall::Probe, Bytes::new()).await;
        probed.map(drop).map_err(|refusal| format!("segment {index}: {refusal}"))
    }

    /// The live needles of a layout in this datacenter that can never be read again: those in its lost segments, if
    /// these are more than its parity. A segment is lost if `is_lost` says so of its node, or if its node says that it
    /// has no such file and no failed disk.
    ///
    /// # Errors
    /// Why the index of this node's stub can't be read.
    pub async fn lost_needles(
        &self,
        placed: &PlacedLayout,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Result<Vec<NeedleKey>, String> {
        let (coding, mut lost) = (coding_of(placed), Vec::new());
        for place in placed.places.iter().filter(|it| it.former.is_none_or(&is_lost)) {
            let request = SegmentRequest {
                volume: placed.layout.volume,
                layout: placed.layout.id,
                index: place.index,
                call: SegmentCall::Probe,
            };
            if is_lost(place.node)
                || self.call_any(vec![place.node], request, Bytes::new()).await == Err(SegmentRefusal::Lost)
            {
                lost.push(coding.keys_of(place.index.into()));
            }
        }
        if lost.len() <= coding.ratio.parity() {
            return Ok(Vec::new());
        }
        let list = self.volumes.stubs().list_needles(placed.layout.volume).await.map_err(text)?;
        Ok(list
            .needles
            .iter()
            .map(|needle| needle.key)
            .filter(|key| lost.iter().any(|keys| keys.contains(key)))
            .collect())
    }

    /// Whether the layout has every live needle of the local replica or mirror (holder-checks-replacement).
    ///
    /// # Errors
    /// What else differs, or why the indexes can't be read.
    pub async fn covers(&self, placed: &PlacedLayout) -> Result<bool, String> {
        let list = self.needles_of(placed).await?;
        if placed.layout.remote().is_some() {
            self.probe(placed).await?;
        }
        match self.volumes.stubs().check_covered(placed.layout.volume, list).await {
            Err(meridian_volume::VolumeError::OmitsNeedles(_)) => Ok(false),
            checked => checked.map(|()| true).map_err(text),
        }
    }

    /// Replaces the local replica or mirror by a stub. `placed` must be released.
    ///
    /// # Errors
    /// As `probe` and `Stubs::release_bytes`. The file then stays.
    pub async fn release_bytes(&self, placed: &PlacedLayout) -> Result<(), String> {
        let list = self.needles_of(placed).await?;
        if !Planted::ReleasedAlone.is_enabled() {
            self.probe(placed).await?;
        }
        self.volumes.stubs().release_bytes(placed.layout.volume, list).await.map_err(text)
    }

    /// Gives the local stub the index of the oldest layout, against which it will check later ones. If that layout is
    /// lost, the next one serves: its confirmation waits for this stub. The caller has fetched the deletes. Durable on
    /// return.
    ///
    /// # Errors
    /// Why the index can't be read or stored.
    pub async fn fill_stub(&self, volume: VolumeId) -> Result<(), String> {
        let record = self.record(volume).ok_or("it has no segments")?;
        let mut needles = Err("it has no segments".to_owned());
        for (placed, coding) in record.coded() {
            needles = self.needles_of(placed).await;
            let is_lost = placed.places.iter().filter(|place| !place.is_complete).count() > coding.ratio.parity()
                || record.objects.damage.iter().any(|damage| damage.id == placed.layout.id);
            if needles.is_ok() || !is_lost {
                break;
            }
        }
        self.volumes.stubs().fill_stub(volume, needles?).await.map_err(text)
    }

    /// Replaces the local stub by a file with the bytes. They come from the segments, or else from any other copy.
    /// Durable on return.
    ///
    /// # Errors
    /// Why no source has the next bytes, or why they can't be stored. The stub then stays.
    pub async fn restore(&self, volume: VolumeId, progress: Progress<'_>) -> Result<(), String> {
        let stub = self.volumes.state(volume).ok_or("its stub is gone")?;
        let (generation, size_max) = (stub.header.generation, STREAMED_SIZE_MAX);
        let rehydration = self.volumes.stubs().begin_rehydration(volume).await.map_err(text)?;
        let has_bytes = |node: &_| *node != self.local.node;
        let nodes: Vec<_> = self.file_nodes(volume).into_iter().filter(has_bytes).collect();
        let others = self.context.get().map(|context| context.datacenters()).unwrap_or_default();
        let (mut source, mut reasons) = (0, Vec::new());
        // Downloads cost money, so a recall reads each live needle once, and no other.
        let record = self.record(volume).filter(|record| record.released_remote().is_some());
        let recalled = match record.as_ref().and_then(|record| record.layouts.first()) {
            Some(placed) => self.live_entries(placed).await.map(|needles| (placed, needles)),
            None => None,
        };
        while rehydration.length() < stub.committed {
            let (began, offset) = (Instant::now(), rehydration.length());
            let call = SegmentCall::Stream { generation, offset, size_max };
            let request = SegmentRequest { volume, layout: LayoutId::default(), index: 0, call };
            let bytes = match (source, others.get(usize::saturating_sub(source, 2))) {
                (0, _) if let Some((placed, needles)) = &recalled => {
                    let end = stub.committed.min(offset + size_max);
                    let cut = needles.get(needles.partition_point(|needle| needle.in_volume().end <= end));
                    self.stream_part(placed, needles, offset..cut.map_or(end, |it| end.min(it.in_volume().start))).await
                }
                (0, _) => self.stream_segments(volume, offset, size_max).await.map_err(text),
                (1, _) => self.call_any(nodes.clone(), request, Bytes::new()).await.map_err(text),
                (_, Some((other, _))) => self.call_datacenter(*other, request, Bytes::new()).await.map_err(text),
                (_, None) => return Err(reasons.join("; ")),
            };
            let reached = match bytes {
                Ok(bytes) => rehydration.append(offset, bytes).await.map_err(text),
                Err(reason) => Err(reason),
            };
            if let Err(reason) =
                reached.and_then(|end| if end > offset { Ok(()) } else { Err(text("a copy is short")) })
            {
                reasons.push(reason);
                source += 1;
            }
            progress(rehydration.length());
            self.nodes.pause(began).await;
        }
        self.volumes.stubs().finish_rehydration(rehydration).await.map_err(text)
    }
}
