//! Sends a request to the node that has a segment, and performs the requests that arrive here.
//!
//! Invariants: a request crosses between datacenters at most once. A segment is written only if the committed pending
//! layout assigns it to this node.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use meridian_types::encoding::{append_message, encode_message, take_message};
use meridian_types::{DatacenterId, LayoutRecord, NodeId, PlacedLayout, VolumeId};
use meridian_volume::{NEEDLE_SPAN_MAX, SegmentName, VolumeError, VolumeLayout};

use super::call::{PIECE_SIZE_MAX, STREAMED_SIZE_MAX, SegmentCall, SegmentRequest};
use super::{Layouts, SharedDraft};
use crate::nodes::SegmentRefusal;

fn failed(reason: impl ToString) -> SegmentRefusal {
    SegmentRefusal::Failed(reason.to_string())
}

fn decode(message: &Bytes) -> Result<(SegmentRequest, Bytes), SegmentRefusal> {
    let (request, data) = take_message(message).map_err(|error| SegmentRefusal::Call(error.to_string()))?;
    let SegmentRequest { call, .. } = request;
    let size_max = match call {
        SegmentCall::Needle { .. } | SegmentCall::Head { .. } => 2 * NEEDLE_SPAN_MAX,
        SegmentCall::Stream { .. } => STREAMED_SIZE_MAX,
        _ => PIECE_SIZE_MAX,
    };
    if call.response_size_max() as u64 > size_max {
        return Err(SegmentRefusal::Call(format!("it requests more than {size_max} bytes")));
    }
    Ok((request, message.slice_ref(data)))
}

fn encode(request: &SegmentRequest, data: Bytes) -> Vec<Bytes> {
    let head = append_message(Vec::with_capacity(64), request);
    [head.into(), data].into_iter().filter(|piece: &Bytes| !piece.is_empty()).collect()
}

impl Layouts {
    pub(super) fn own(&self) -> DatacenterId {
        self.local.datacenter
    }

    /// Whether a read of a segment will probably fail or wait.
    pub(super) fn is_doubtful(&self, placed: &PlacedLayout, index: u8) -> bool {
        let Some(place) = placed.place(index) else {
            let segment = placed.layout.coding.as_ref().and_then(|coding| coding.segments.get(usize::from(index)));
            let responding =
                segment.zip(self.context.get()).map(|(it, context)| (it.datacenter, context.datacenters()));
            return responding.is_none_or(|(datacenter, all)| !all.contains(&(datacenter, true)));
        };
        let name = SegmentName { volume: placed.layout.volume, layout: placed.layout.id, index };
        let has = match place.node == self.local.node {
            true => self.volumes.segment_files().segment(name).is_some(),
            false => place.is_complete && self.nodes.is_up(place.node),
        };
        !has && !place.former.is_some_and(|node| self.nodes.is_up(node))
    }

    /// Performs `call` where the segment is.
    pub(super) async fn call(
        &self,
        placed: &PlacedLayout,
        index: u8,
        call: SegmentCall,
        data: Bytes,
    ) -> Result<Bytes, SegmentRefusal> {
        let request = SegmentRequest { volume: placed.layout.volume, layout: placed.layout.id, index, call };
        let Some(place) = placed.place(index) else {
            let segment = placed.layout.coding.as_ref().and_then(|coding| coding.segments.get(usize::from(index)));
            let datacenter = segment.ok_or_else(|| SegmentRefusal::Call("no such segment".to_owned()))?.datacenter;
            return self.call_datacenter(datacenter, request, data).await;
        };
        let mut nodes: Vec<NodeId> = place.holders().chain((!place.is_complete).then_some(place.node)).collect();
        if nodes.len() > 1 {
            nodes.sort_by_key(|node| !self.nodes.is_up(*node));
        }
        self.call_any(nodes, request, data).await
    }

    pub(super) async fn call_datacenter(
        &self,
        datacenter: DatacenterId,
        request: SegmentRequest,
        data: Bytes,
    ) -> Result<Bytes, SegmentRefusal> {
        let context = self.context.get().ok_or_else(|| failed("this node is starting"))?;
        let (size_max, deadline) = (request.call.response_size_max(), request.call.deadline(self.call_max, true));
        context.call(datacenter, encode(&request, data), size_max, deadline).await
    }

    /// Tries the nodes in turn.
    pub(super) async fn call_any(
        &self,
        nodes: Vec<NodeId>,
        request: SegmentRequest,
        data: Bytes,
    ) -> Result<Bytes, SegmentRefusal> {
        let mut outcome = Err(failed("no node has it"));
        for node in nodes {
            outcome = if node == self.local.node {
                Box::pin(self.perform(request, data.clone())).await
            } else {
                let limits = (request.call.response_size_max(), request.call.deadline(self.call_max, false));
                let body = encode(&request, data.clone());
                self.nodes.call(node, request.volume, &body, limits).await
            };
            if matches!(outcome, Ok(_) | Err(SegmentRefusal::NoSuchNeedle)) {
                break;
            }
        }
        outcome
    }

    /// Responds to a request of another datacenter, with the help of the other nodes of this one.
    ///
    /// # Errors
    /// The refusal, for `LayoutContext::call`.
    pub async fn serve_datacenter(&self, message: Bytes) -> Result<Bytes, SegmentRefusal> {
        let (request @ SegmentRequest { volume, layout, index, call }, data) = decode(&message)?;
        if let SegmentCall::Stream { .. } | SegmentCall::HasFile | SegmentCall::Index { .. } = call {
            return self.call_any(self.file_nodes(volume), request, data).await;
        }
        let record = self.record_with(volume, |record| record.layout(layout).is_some()).await?;
        let placed = record.layout(layout).expect("it was just found");
        match call {
            SegmentCall::Combine { sources, start, end } => self.own_sum(placed, sources, index, start..end).await,
            _ if placed.place(index).is_none() => Err(SegmentRefusal::Call("that segment is elsewhere".to_owned())),
            _ => self.call(placed, index, call, data).await,
        }
    }

    /// Responds to a request of another node of this datacenter.
    ///
    /// # Errors
    /// The refusal, for `Nodes::call`.
    pub async fn serve_node(&self, message: Bytes) -> Result<Bytes, SegmentRefusal> {
        let (request, data) = decode(&message)?;
        self.perform(request, data).await
    }

    /// The nodes of this datacenter with a replica or the mirror.
    pub(super) fn file_nodes(&self, volume: VolumeId) -> Vec<NodeId> {
        let mut nodes = self.nodes.file_nodes(volume);
        nodes.sort_by_key(|node| !self.nodes.is_up(*node));
        if nodes.is_empty() { vec![self.local.node] } else { nodes }
    }

    /// The record of a volume. If it is not as `is_wanted`, this node first catches up with the control group.
    async fn record_with(
        &self,
        volume: VolumeId,
        is_wanted: impl Fn(&LayoutRecord) -> bool,
    ) -> Result<Arc<LayoutRecord>, SegmentRefusal> {
        let find = || self.record(volume).filter(|record| is_wanted(record));
        if find().is_none() {
            self.nodes.catch_up().await.map_err(failed)?;
        }
        find().ok_or_else(|| failed(format!("that layout of volume {volume} is cancelled, replaced or unknown")))
    }

    async fn perform(&self, request: SegmentRequest, data: Bytes) -> Result<Bytes, SegmentRefusal> {
        let SegmentRequest { volume, layout, index, call } = request;
        let (name, volumes) = (SegmentName { volume, layout, index }, &self.volumes);
        let done = |is_done: bool, reason: &str| if is_done { Ok(Bytes::new()) } else { Err(failed(reason)) };
        match call {
            SegmentCall::Needle { key, cookie, start, end } => {
                match volumes.segment_files().read_segment_needle(name, key, start..end).await.map_err(failed)? {
                    Some((head, bytes)) if head.cookie == cookie => Ok(bytes),
                    _ => Err(SegmentRefusal::NoSuchNeedle),
                }
            }
            SegmentCall::Head { key, size_max } => {
                let found =
                    volumes.segment_files().read_segment_needle(name, key, 0..size_max).await.map_err(failed)?;
                let (head, bytes) = found.ok_or(SegmentRefusal::NoSuchNeedle)?;
                let mut response = BytesMut::from(&encode_message(&head)[..]);
                response.extend_from_slice(&bytes);
                Ok(response.freeze())
            }
            SegmentCall::Range { start, end } | SegmentCall::Index { start, end } => {
                volumes.segment_files().read_segment(name, start..end).await.map_err(failed)
            }
            SegmentCall::Combine { .. } => Err(SegmentRefusal::Call("only a datacenter combines segments".to_owned())),
            SegmentCall::Probe
                if volumes.segment_files().segment(name).is_none() && !volumes.data_disks().has_failed_disk() =>
            {
                Err(SegmentRefusal::Lost)
            }
            SegmentCall::Probe => done(
                volumes.segment_files().segment(name).is_some_and(|it| !it.is_damaged),
                "the segment is missing or damaged",
            ),
            SegmentCall::Begin | SegmentCall::Write { .. } | SegmentCall::Finish { .. } => {
                Box::pin(self.write(name, call, data)).await.map(|()| Bytes::new())
            }
            SegmentCall::Stream { generation, offset, size_max } => {
                self.stream(volume, generation, offset, size_max as usize).await.map_err(failed)
            }
            SegmentCall::HasFile => done(self.has_file(volume), "no node has a complete and intact file"),
        }
    }

    /// Whether the local replica or mirror has its bytes, and no damage is known. A replica must be sealed.
    pub fn has_file(&self, volume: VolumeId) -> bool {
        let state = self.volumes.state(volume).filter(|it| !it.space.is_stub && (it.sealed || it.mirror));
        let length = self.record(volume).and_then(|record| record.coded().next().map(|(_, coding)| coding.length));
        let is_complete = |committed, is_sealed: bool| match length {
            Some(length) => committed >= length,
            // A mirror may have been lost and begun again since it was confirmed.
            None => is_sealed || self.context.get().is_some_and(|context| !context.may_be_short(volume, committed)),
        };
        state.is_some_and(|it| it.damaged.is_empty() && it.failed.is_none() && is_complete(it.committed, it.sealed))
    }

    /// Each step may be repeated, because a datacenter tries another of its nodes after a timeout.
    async fn write(&self, name: SegmentName, call: SegmentCall, data: Bytes) -> Result<(), SegmentRefusal> {
        let is_here = |pending: &PlacedLayout| {
            pending.layout.id == name.layout && pending.place(name.index).is_some_and(|it| it.node == self.local.node)
        };
        let record = self.record_with(name.volume, |record| record.pending.as_ref().is_some_and(is_here)).await?;
        let coding = record.pending.as_ref().and_then(|pending| pending.layout.coding.as_ref());
        let coding = coding.ok_or_else(|| failed("the layout has no segments"))?;
        if self.volumes.segment_files().segment(name).is_some() {
            return Ok(());
        }
        let shared: SharedDraft = Arc::clone(self.drafts.lock().entry(name).or_default());
        let mut slot = shared.lock().await;
        let written = match (call, slot.take()) {
            (SegmentCall::Begin, None) => {
                let disk_type = self.context.get().and_then(|context| context.disk_type(coding));
                let length = coding.segments[usize::from(name.index)].length;
                // Compaction may be what frees room, so it keeps the places of a layout that is crowded already.
                let is_crowded =
                    self.volumes.segment_files().crowded_layouts().iter().any(|(volume, _)| *volume == name.volume);
                self.volumes
                    .segment_files()
                    .begin_segment(name, length, disk_type, !name.layout.is_shared() && !is_crowded)
                    .await
            }
            (_, None) => return Err(failed(format!("the draft of segment {name} is gone"))),
            (SegmentCall::Write { position }, Some(draft)) if position == draft.length() => draft.append(data).await,
            (SegmentCall::Write { position }, Some(draft)) if position > draft.length() => {
                Err(VolumeError::Gap { volume: name.volume, offset: position, committed: draft.length() })
            }
            (SegmentCall::Finish { segment }, Some(draft)) => {
                return self
                    .volumes
                    .segment_files()
                    .finish_segment(draft, coding.generation, segment)
                    .await
                    .map_err(failed);
            }
            (_, Some(draft)) => Ok(draft),
        };
        *slot = Some(written.map_err(failed)?);
        Ok(())
    }
}
