//! Lists the volume files of this datacenter for its report, and collects the lists of all datacenters in a
//! `FileCensus` (`count-what-exists`).
//!
//! Invariants: a file is readable only if its node has responded for this report, or is merely slow: gossip considers
//! it alive, this node follows it, and no request to it has failed. Every replica and mirror that the control group has
//! assigned is listed, even if its node has no such file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_control::{NodeState, VolumeRecord, VolumeRegistry, VolumeState};
use meridian_topology::{FileCensus, REMOTE_NODE};
use meridian_types::{Coding, DatacenterId, Layout, NodeId, PlacedLayout, Planted, SegmentPlace, Timestamp, VolumeId};
use meridian_volume::{SegmentName, VolumeStatus};
use meridian_wire::replication::{SegmentFile, VolumeFile};
use parking_lot::MutexGuard;

use crate::peers::numbered_list::NumberedList;
use crate::peers::{FileRequest, census_of};
use crate::report::Reporter;
use crate::report::file_lists::FileLists;

/// What a node has of a volume.
#[derive(Clone, Copy)]
struct FileFacts {
    committed_bytes: u64,
    /// The bytes that are durable on the node. Of a replica, that may be more than it knows to be committed.
    stored_bytes: u64,
    first_damage: Option<u64>,
    needles: u64,
    deletes: u64,
    is_empty: bool,
    is_filling: bool,
    is_stub: bool,
}

impl FileFacts {
    fn of(state: &VolumeStatus, deletes: u64) -> Self {
        Self {
            committed_bytes: state.committed,
            stored_bytes: if state.mirror { state.committed } else { state.durable.max(state.committed) },
            first_damage: state.damaged.iter().map(|range| range.offset).min(),
            needles: state.needles,
            deletes,
            is_empty: state.needles == 0 && state.damaged.is_empty() && !state.filling,
            is_filling: state.filling,
            is_stub: state.space.is_stub,
        }
    }

    /// The entry for the file on `node`. `record` is `None` for a mirror.
    fn listed(self, volume: VolumeId, node: NodeId, record: Option<&VolumeRecord>) -> VolumeFile {
        let sealed_length = record.and_then(|record| record.sealed_length);
        let takes_appends = sealed_length.is_none() && record.is_some_and(|record| record.is_on(node));
        let length_bytes = sealed_length.unwrap_or(self.committed_bytes);
        let stored_bytes = if takes_appends && !self.is_filling { u64::MAX } else { self.stored_bytes };
        let intact_bytes = self.first_damage.unwrap_or(stored_bytes);
        let is_complete = intact_bytes >= length_bytes;
        // If a volume can't be read although a stub of it remains, a copy was lost.
        let is_stub = self.is_stub && !Planted::StubsCountAsCopies.is_enabled();
        VolumeFile {
            volume: volume.get(),
            node: node.0,
            length_bytes: if self.is_empty && is_complete { 0 } else { length_bytes },
            intact_bytes: if is_stub { 0 } else { intact_bytes },
            needles: self.needles,
            deletes: self.deletes,
            has_lost_bytes: is_stub || (record.is_some() && !is_complete),
            segment: None,
        }
    }
}

fn listed_segment(layout: &Layout, coding: &Coding, index: u8, node: NodeId, is_intact: bool) -> VolumeFile {
    let (id, needed, keys) = (layout.id, coding.ratio.data() as u32, coding.keys_of(index.into()));
    VolumeFile {
        volume: layout.volume.get(),
        node: node.0,
        length_bytes: coding.length,
        intact_bytes: if is_intact { coding.length } else { 0 },
        needles: coding.segments.iter().map(|segment| segment.needles).sum(),
        deletes: 0,
        has_lost_bytes: !is_intact,
        segment: Some(SegmentFile {
            shared: id.shared,
            local: id.local,
            random: id.random,
            index: index.into(),
            needed,
            first_key: keys.start.0,
            end_key: keys.end.0,
        }),
    }
}

impl Reporter {
    /// The files on this node.
    fn node_files(&self) -> Vec<VolumeFile> {
        let node = self.local.node();
        let committed = self.local.control.mirroring().watermarks();
        let committed: BTreeMap<DatacenterId, Timestamp> = committed.iter().map(|it| (it.source, it.data)).collect();
        // W_data never moves back. So after a mirror has moved or lost bytes, W_data covers more than the file has.
        let is_below_watermark = |volume: VolumeId| {
            let Some(source) = self.peers.sources().get(volume.datacenter()) else { return false };
            let counted = committed.get(&source.id()).copied().unwrap_or(Timestamp::ZERO);
            let facts = source.facts.lock();
            facts.watermark.value() < counted || facts.watermark.has_lost_bytes(volume)
        };
        let listed = |state: &VolumeStatus| {
            let volume = state.header.volume;
            let facts = FileFacts::of(state, self.local.volumes.delete_count(volume));
            if volume.datacenter() == self.local.own() {
                let record = self.local.control.volume(volume).filter(|record| record.state != VolumeState::Dropped)?;
                return Some(facts.listed(volume, node, Some(&record)));
            }
            let has_lost_bytes = self.local.control.mirroring().is_fetched_again(volume) || is_below_watermark(volume);
            let file = facts.listed(volume, node, None);
            Some(VolumeFile { has_lost_bytes: has_lost_bytes || file.has_lost_bytes, ..file })
        };
        let segments = self.local.volumes.segments().into_iter().filter_map(|segment| {
            let (SegmentName { volume, layout, index }, is_intact) = (segment.name, !segment.is_damaged);
            let record = self.local.control.layouts(volume)?;
            let (placed, coding) = record.coded().find(|(placed, _)| placed.layout.id == layout)?;
            // Only these nodes are asked for it.
            placed.place(index).filter(|place| place.node == node || place.former == Some(node))?;
            Some(listed_segment(&placed.layout, coding, index, node, is_intact))
        });
        self.local.volumes.states().iter().filter_map(listed).chain(segments).collect()
    }

    /// The lists of files, with that of this node as current as is `wanted`.
    pub(super) fn lists(&self, wanted: FileRequest) -> MutexGuard<'_, FileLists> {
        let mut lists = self.files.lock();
        if wanted == FileRequest::Current || !lists.is_own_recent() {
            lists.set_own(self.node_files());
        }
        lists
    }

    /// Calls `read` with the files of this datacenter, given the nodes that have `responded`.
    pub(super) fn read_files<T>(
        &self,
        wanted: FileRequest,
        responded: BTreeSet<NodeId>,
        read: impl FnOnce(&NumberedList) -> T,
    ) -> T {
        let (mut lists, registry) = (self.lists(wanted), self.local.control.registry());
        read(
            lists
                .all(&registry, &responded, &|volume, files| self.unlisted_files(&registry, volume, files, &responded)),
        )
    }

    /// The files of a volume that are assigned to nodes here, and are not among the `files` of those that `responded`.
    fn unlisted_files(
        &self,
        registry: &VolumeRegistry,
        volume: VolumeId,
        files: &[VolumeFile],
        responded: &BTreeSet<NodeId>,
    ) -> Vec<VolumeFile> {
        let record = registry.volume(volume).filter(|record| record.state != VolumeState::Dropped);
        let holders =
            record.into_iter().flat_map(VolumeRecord::replicas).chain(registry.mirrors().get(&volume).copied());
        let mut assigned: Vec<VolumeFile> = holders
            .filter(|node| !files.iter().any(|file| file.node == node.0 && file.segment.is_none()))
            .map(|node| self.unlisted_file(volume, node, record, responded.contains(&node)))
            .collect();
        let Some(record) = registry.layouts().get(&volume) else { return assigned };
        // Like `Local::has_copy`, but from the listed files, so that the row changes only with them and the registry.
        let has_copy = volume.datacenter() == self.local.own()
            || registry.mirrors().contains_key(&volume)
            || files.iter().any(|file| file.segment.is_none())
            || record.layouts.iter().any(|it| it.layout.datacenters.contains(&self.local.own()));
        for (PlacedLayout { layout, .. }, coding, _) in record.tiered().filter(|_| has_copy) {
            let is_intact = |index| {
                record.objects.damage_of(layout.id, index).is_none() || Planted::LostRemoteSegmentCounted.is_enabled()
            };
            let all = 0..coding.segments.len() as u8;
            assigned.extend(all.map(|index| listed_segment(layout, coding, index, REMOTE_NODE, is_intact(index))));
        }
        for (placed, coding) in record.coded() {
            for SegmentPlace { index, node, is_complete, .. } in placed.places.iter().copied() {
                let is_it = |it: SegmentFile| (it.random, it.index) == (placed.layout.id.random, index.into());
                if !files.iter().any(|file| file.node == node.0 && file.segment.is_some_and(is_it)) {
                    let is_slow = || self.peers.siblings().get(node).is_some_and(|sibling| !sibling.is_failing());
                    let is_intact =
                        is_complete && !responded.contains(&node) && self.local.control.is_live(node) && is_slow();
                    assigned.push(listed_segment(&placed.layout, coding, index, node, is_intact));
                }
            }
        }
        assigned
    }

    fn unlisted_file(
        &self,
        volume: VolumeId,
        node: NodeId,
        record: Option<&VolumeRecord>,
        has_responded: bool,
    ) -> VolumeFile {
        let missing = VolumeFile { volume: volume.get(), node: node.0, has_lost_bytes: true, ..VolumeFile::default() };
        let sibling = self.peers.siblings().get(node);
        let is_gone = !has_responded && sibling.is_none();
        if is_gone || self.local.control.node_state(node) == Some(NodeState::Removed) {
            return missing; // without a length: the operator has given up the bytes that only this node had
        }
        let last = sibling.filter(|_| !has_responded).and_then(|it| Some((it.volume(volume)?, it.is_reached())));
        let Some((last, is_reached)) = last else {
            return VolumeFile { length_bytes: record.and_then(|record| record.sealed_length).unwrap_or(0), ..missing };
        };
        let facts = FileFacts {
            committed_bytes: last.committed,
            stored_bytes: last.committed,
            first_damage: None,
            needles: last.needles,
            deletes: last.deletes,
            is_empty: last.live_bytes == 0 && last.needles == 0,
            is_filling: false,
            is_stub: last.occupied_bytes == 0 && self.local.control.layouts(volume).is_some(),
        };
        let file = facts.listed(volume, node, record);
        match self.local.control.is_live(node) && is_reached {
            true => VolumeFile {
                has_lost_bytes: file.has_lost_bytes || self.local.control.mirroring().is_fetched_again(volume),
                ..file
            },
            false => VolumeFile { intact_bytes: 0, has_lost_bytes: true, ..file },
        }
    }

    /// The files that can be read now in this datacenter.
    pub async fn own_files(&self) -> FileCensus {
        let (report, files) = self.report_with_files().await;
        census_of([(self.local.own(), &report, Some(&files))].into_iter()).unwrap_or_default()
    }

    /// The files that can be read now: those of this datacenter, and of the others that respond within
    /// `deadline`. `None` if one of them has not listed its files.
    pub async fn reachable_files(&self, deadline: Duration) -> Option<FileCensus> {
        let sources = self.peers.sources().all().into_iter().filter(|source| !source.is_silent());
        let requests = sources.map(|source| async move {
            let has_response = self.peers.request_report(&source, deadline, FileRequest::Current).await;
            Some((source.id(), self.peers.last_report(source.id()).filter(|_| has_response)?))
        });
        let (others, (report, files)) = tokio::join!(join_all(requests), self.report_with_files());
        let others = others.iter().flatten().map(|(id, (report, files))| (*id, report, files.as_ref()));
        census_of(others.chain([(self.local.own(), &report, Some(&files))]))
    }
}
