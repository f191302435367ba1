//! Lists the volume files of this datacenter for its report, and collects the lists of all datacenters in a
//! `FileCensus` (`count-what-exists`).
//!
//! Invariants: a file is readable only if its node has responded for this report, or is merely slow: gossip considers
//! it alive, this node follows it, and no request to it has failed. Every replica and mirror that the control group has
//! assigned is listed, even if its node has no such file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_control::{NodeState, VolumeRecord, VolumeState};
use meridian_topology::FileCensus;
use meridian_types::{DatacenterId, NodeId, Timestamp, VolumeId};
use meridian_volume::VolumeStatus;
use meridian_wire::replication::VolumeFile;

use crate::peers::census_of;
use crate::report::Reporter;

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
        VolumeFile {
            volume: volume.get(),
            node: node.0,
            length_bytes: if self.is_empty && is_complete { 0 } else { length_bytes },
            intact_bytes,
            needles: self.needles,
            deletes: self.deletes,
            has_lost_bytes: record.is_some() && !is_complete,
        }
    }
}

impl Reporter {
    /// The files on this node.
    pub(crate) fn node_files(&self) -> Vec<VolumeFile> {
        let node = self.local.node();
        let committed = self.local.control.watermarks();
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
            let has_lost_bytes = self.local.control.is_fetched_again(volume) || is_below_watermark(volume);
            Some(VolumeFile { has_lost_bytes, ..facts.listed(volume, node, None) })
        };
        self.local.volumes.states().iter().filter_map(listed).collect()
    }

    /// Completes `files`, which came from the nodes in `responded`, with the assigned files that are not in it.
    pub(crate) fn add_unlisted_files(&self, files: &mut Vec<VolumeFile>, responded: &BTreeSet<NodeId>) {
        let listed: BTreeSet<(u32, u32)> = files.iter().map(|file| (file.volume, file.node)).collect();
        let (records, mirrors) = (self.local.control.volumes(), self.local.control.mirrors());
        let kept = records.iter().filter(|record| record.state != VolumeState::Dropped);
        let replicas = kept.flat_map(|record| record.replicas().map(move |node| (record.id, node, Some(record))));
        for (volume, node, record) in replicas.chain(mirrors.into_iter().map(|(volume, node)| (volume, node, None))) {
            if !listed.contains(&(volume.get(), node.0)) {
                files.push(self.unlisted_file(volume, node, record, responded.contains(&node)));
            }
        }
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
        };
        let file = facts.listed(volume, node, record);
        match self.local.control.is_live(node) && is_reached {
            true => VolumeFile {
                has_lost_bytes: file.has_lost_bytes || self.local.control.is_fetched_again(volume),
                ..file
            },
            false => VolumeFile { intact_bytes: 0, has_lost_bytes: true, ..file },
        }
    }

    /// The files that can be read now: those of this datacenter, and of the others that respond within
    /// `deadline`. `None` if one of them runs an older release, which lists no files.
    pub async fn reachable_files(&self, deadline: Duration) -> Option<FileCensus> {
        let sources = self.peers.sources().all().into_iter().filter(|source| !source.is_silent());
        let requests = sources.map(|source| async move {
            self.peers.request_report(&source, deadline, true).await.then_some(source.id())
        });
        let (responded, own) = tokio::join!(join_all(requests), self.report_of_datacenter(true));
        let cached = self.peers.reports();
        let others = responded.into_iter().flatten().filter_map(|id| Some((id, cached.get(&id)?)));
        census_of(others.chain([(self.local.own(), &own)]))
    }
}
