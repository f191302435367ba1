//! Which node of this datacenter has which file of a volume, and how long the file is. The file of another node is
//! known from that node's last report.
//!
//! Invariant: while a mirror moves, the files of its former holders count too (`old-mirror-counts`).

use std::collections::{BTreeMap, BTreeSet};

use meridian_control::{NodeRecord, VolumeRecord, VolumeState};
use meridian_index::ChunkRef;
use meridian_types::{DatacenterId, NodeId, Planted, VolumeId};
use meridian_wire::replication::{MirrorCopy, MirrorsReply};

use crate::peers::Peers;

impl Peers {
    /// The length of the volume's file on `node`, if that node has reported the length.
    pub fn length_at(&self, node: NodeId, volume: VolumeId) -> Option<u64> {
        if node == self.local.node() {
            return self.local.volumes.state(volume).map(|state| state.committed);
        }
        self.siblings.get(node)?.volume(volume).map(|state| state.committed)
    }

    /// Returns the live bytes in the volume's file on `node`, and the disk space that the file occupies.
    pub(crate) fn space_at(&self, node: NodeId, volume: VolumeId) -> Option<(u64, u64)> {
        if node == self.local.node() {
            return self.local.volumes.space(volume).map(|space| (space.live_bytes, space.stored_bytes()));
        }
        self.siblings.get(node)?.volume(volume).map(|state| (state.live_bytes, state.occupied_bytes))
    }

    /// The live bytes of a volume of this datacenter. `None` if no node has reported a replica.
    pub(crate) fn live_bytes(&self, volume: &VolumeRecord) -> Option<u64> {
        volume.replicas().filter_map(|node| self.space_at(node, volume.id)).map(|(live, _)| live).max()
    }

    /// Like `live_bytes`, but the number of live needles.
    pub(crate) fn needles(&self, volume: &VolumeRecord) -> Option<u64> {
        let needles = |node| match node == self.local.node() {
            true => self.local.volumes.state(volume.id).map(|state| state.needles),
            false => self.siblings.get(node)?.volume(volume.id).map(|state| state.needles),
        };
        volume.replicas().filter_map(needles).max()
    }

    /// Whether a node is known to have no file of a volume.
    pub fn is_absent_at(&self, node: NodeId, volume: VolumeId) -> bool {
        if node == self.local.node() {
            return self.local.volumes.role(volume).is_none();
        }
        self.siblings.get(node).is_some_and(|sibling| sibling.is_known() && sibling.volume(volume).is_none())
    }

    /// The replica code, generation and epoch of the volume's file on `node`, in the types that network messages use.
    pub(crate) fn header_at(&self, node: NodeId, volume: VolumeId) -> Option<(String, u32, u32)> {
        if node == self.local.node() {
            let header = self.local.volumes.state(volume)?.header;
            return Some((header.code.encode(), header.generation.0, header.epoch.0));
        }
        let file = self.siblings.get(node)?.volume(volume)?;
        Some((file.code.encode(), file.generation.0, file.epoch.0))
    }

    /// The volumes of `owner` that have a mirror in this datacenter, each with the node that stores the mirror.
    pub fn mirrors_held(&self, owner: DatacenterId) -> Vec<(VolumeId, NodeId)> {
        // A single node has all mirrors, and records only the assignments of inherited ones.
        let held: Vec<(VolumeId, NodeId)> = if self.siblings.is_empty() {
            let states = self.local.volumes.states();
            let mirrors = states.iter().filter(|state| state.mirror);
            // Segments may outlive their stub.
            let records = self.local.control.all_layouts().into_values();
            let coded = records.filter(|it| it.is_released_to_segments() && it.volume.datacenter() != self.local.own());
            let coded = coded.map(|record| record.volume).filter(|volume| self.local.has_copy(*volume));
            let volumes = mirrors.map(|state| state.header.volume).chain(coded);
            let mut volumes: BTreeSet<_> = volumes.collect();
            // The file of a dropped volume is about to be deleted. A rebuild that counted on it would never end.
            for file in self.local.control.repairs().replaced_files() {
                if file.dropped && !self.has_last_bytes(file.volume) {
                    volumes.remove(&file.volume);
                }
            }
            volumes.into_iter().map(|volume| (volume, self.local.node())).collect()
        } else {
            self.local.control.mirroring().mirrors().into_iter().collect()
        };
        held.into_iter().filter(|(volume, _)| volume.datacenter() == owner).collect()
    }

    /// Returns the node of this datacenter that stores the mirror of a volume, and the mirror's verified length.
    pub(crate) fn mirror_here(&self, volume: VolumeId) -> Option<(NodeId, u64)> {
        let node = match self.siblings.is_empty() {
            true => self.local.volumes.state(volume).filter(|state| state.mirror).map(|_| self.local.node())?,
            false => self.local.control.mirroring().mirror_node(volume)?,
        };
        Some((node, self.length_at(node, volume)?))
    }

    /// Lists this datacenter's mirrors of the volumes of `owner`. `volume` is the id of one volume, or 0 for all.
    pub(crate) fn mirrors_of(&self, owner: DatacenterId, volume: u32) -> MirrorsReply {
        let nodes: BTreeMap<NodeId, NodeRecord> =
            self.local.control.nodes().into_iter().map(|node| (node.id, node)).collect();
        let is_requested = |id: VolumeId| volume == 0 || id.get() == volume;
        let given = self.mirrors_held(owner);
        let former = self.former_holders();
        let mirrors = given.into_iter().filter(|(volume, _)| is_requested(*volume)).map(|(volume, holder)| {
            // While a mirror moves, several nodes have a file of the mirror. The reply names the node with the longest
            // file. But if one of these nodes has not reported its files yet, the reply names that node instead, with
            // `live: false`.
            let files_on: Vec<NodeId> = former.get(&volume).into_iter().flatten().copied().chain([holder]).collect();
            let known = self.longest_mirror(volume, files_on.iter().copied());
            let longest = files_on.iter().copied().max_by_key(|node| self.length_at(*node, volume)).unwrap_or(holder);
            let node = known.err().unwrap_or(longest);
            let info = nodes.get(&node).map(|node| &node.info);
            let (live_bytes, occupied_bytes) = self.space_at(node, volume).unwrap_or_default();
            // The owner knows the segments of a shared layout, but not those of this datacenter alone.
            let record = self.local.control.layouts(volume);
            let own = record.iter().flat_map(|it| it.coded()).filter(|(placed, _)| !placed.layout.id.is_shared());
            let occupied_bytes = occupied_bytes + own.flat_map(|(_, it)| &it.segments).map(|it| it.length).sum::<u64>();
            let (code, generation, epoch) = self.header_at(node, volume).unwrap_or_default();
            // The owner must not give up a volume whose segments have outlived their stub.
            let is_only_coded = known.is_ok_and(|length| length < self.coded_length(volume));
            MirrorCopy {
                volume: volume.get(),
                node: info.map_or_else(String::new, |info| info.name.to_string()),
                rack: info.map_or_else(String::new, |info| info.rack.clone()),
                length_bytes: self.length_at(node, volume).unwrap_or(0),
                live: known.is_ok() && !is_only_coded && self.local.control.is_live(node),
                live_bytes,
                occupied_bytes,
                code,
                generation,
                epoch,
                absent: !is_only_coded && files_on.iter().all(|node| self.is_absent_at(*node, volume)),
            }
        });
        MirrorsReply { mirrors: mirrors.collect() }
    }

    /// The former holders of each mirror that has moved. They keep their files until the new holder has all bytes.
    pub(crate) fn former_holders(&self) -> BTreeMap<VolumeId, Vec<NodeId>> {
        let mut holders: BTreeMap<VolumeId, Vec<NodeId>> = BTreeMap::new();
        for file in self.local.control.repairs().replaced_files() {
            // A dropped file still counts while it exists, because its node keeps it if it has the last copy of bytes.
            if !file.dropped || self.length_at(file.node, file.volume).is_some() {
                holders.entry(file.volume).or_default().push(file.node);
            }
        }
        holders
    }

    /// Returns the greatest length that a mirror has on any of `nodes`, which are its current and former holders. If
    /// one of these nodes has not reported yet, returns that node as the error.
    pub(crate) fn longest_mirror(&self, volume: VolumeId, nodes: impl Iterator<Item = NodeId>) -> Result<u64, NodeId> {
        let length = |node| self.length_at(node, volume).or_else(|| self.is_absent_at(node, volume).then_some(0));
        nodes.map(|node| length(node).ok_or(node)).try_fold(0, |longest, length| Ok(length?.max(longest)))
    }

    /// The length of a volume whose segments have replaced its mirror here, or 0 (forget-reads-layouts).
    pub(crate) fn coded_length(&self, volume: VolumeId) -> u64 {
        let record = self.local.control.layouts(volume).filter(|record| record.is_released_to_segments());
        record.and_then(|record| Some(record.coded().next()?.1.length)).unwrap_or(0)
    }

    /// Whether a mirror of `length` bytes may be shorter than its volume.
    pub(crate) fn may_be_short(&self, volume: VolumeId, length: u64) -> bool {
        let source = self.sources.get(volume.datacenter());
        source.is_some_and(|source| source.known_volumes.lock().end_of(volume).is_none_or(|end| length < end))
    }

    /// Whether this node's mirror, which has moved or was dropped, may have the last copy of some bytes.
    pub(crate) fn has_last_bytes(&self, volume: VolumeId) -> bool {
        let Some(file) = self.local.volumes.state(volume).filter(|file| file.needles > 0) else { return false };
        self.is_only_in_former_file(volume, file.committed)
    }

    /// Whether a former holder's file of `length` bytes may be longer than both the volume and its current mirror.
    pub(crate) fn is_only_in_former_file(&self, volume: VolumeId, length: u64) -> bool {
        let holder = self.local.control.mirroring().mirror_node(volume);
        let at_source = match self.sources.get(volume.datacenter()) {
            Some(source) => source.known_volumes.lock().length_of(volume),
            None if holder.is_none() => return false, // it was dropped before its datacenter was forgotten
            None => None,
        };
        is_longest(length, at_source, holder.and_then(|node| self.length_at(node, volume)))
    }

    pub(crate) fn is_whole_at(&self, node: NodeId, volume: &VolumeRecord, length: u64) -> bool {
        if node == self.local.node() {
            return self.local.volumes.state(volume.id).is_some_and(|file| file.sealed && file.committed >= length);
        }
        let file = self.siblings.get(node).and_then(|sibling| sibling.volume(volume.id));
        file.is_some_and(|file| file.sealed && file.committed >= length)
    }

    /// The volumes and mirrors that `node` should have, and of which it has no file, or one that is shorter than the
    /// sealed volume. Empty if the node has not reported.
    pub fn incomplete_files(&self, node: NodeId) -> Vec<VolumeId> {
        let registry = self.local.control.registry();
        let own = registry.volumes().iter().filter(|it| it.state != VolumeState::Creating && it.is_on(node));
        let mut mirrors = self.local.control.mirroring().mirrors();
        mirrors.extend(self.sources.ids().into_iter().flat_map(|owner| self.mirrors_held(owner)));
        let end_of = |volume: VolumeId| self.sources.get(volume.datacenter())?.known_volumes.lock().end_of(volume);
        let mirrors = mirrors.into_iter().filter(|(_, holder)| *holder == node);
        let mirrors = mirrors.map(|(volume, _)| (volume, end_of(volume).filter(|end| *end < u64::MAX)));
        let is_incomplete = |(volume, end): &(VolumeId, Option<u64>)| match self.length_at(node, *volume) {
            Some(length) => end.is_some_and(|end| length < end),
            None => *end != Some(0) && self.is_absent_at(node, *volume),
        };
        own.map(|it| (it.id, it.sealed_length)).chain(mirrors).filter(is_incomplete).map(|(volume, _)| volume).collect()
    }

    /// Fails while a disk of this datacenter may return with longer mirrors than the nodes report. Call this before
    /// bytes are given up because no mirror has them (`one-adopter`).
    pub fn check_disks(&self) -> Result<(), String> {
        let has_failed = self.local.volumes.awaits_files() || self.siblings.iter().any(|it| it.has_failed_disk());
        if has_failed && !Planted::FailedDiskCountsAsEmpty.is_enabled() {
            let name = &self.local.config.datacenter_name;
            return Err(format!(
                "a failed disk in {name} may have mirrors, or one that is being taken over; see `meridian disk list`"
            ));
        }
        Ok(())
    }

    /// Whether a mirror of `length` bytes is complete, and its volume is sealed.
    pub fn is_sealed_mirror(&self, volume: VolumeId, length: u64) -> bool {
        let end = self.sources.get(volume.datacenter()).and_then(|source| source.known_volumes.lock().end_of(volume));
        end == Some(length)
    }

    /// Whether the absence of a needle here proves nothing: this node's replica of its volume is missing or unfinished,
    /// and so are the others.
    pub(crate) fn awaits_replica(&self, volume: VolumeId) -> bool {
        let is_awaited = |record: VolumeRecord| {
            let is_whole =
                |node| self.length_at(node, volume).is_some_and(|it| it >= record.sealed_length.unwrap_or(0));
            record.state != VolumeState::Creating && record.is_on(self.local.node()) && !record.replicas().any(is_whole)
        };
        self.local.control.volume(volume).is_some_and(is_awaited)
            || self.is_given_up(volume.datacenter()) && self.local.volumes.awaits_files()
    }

    /// Whether a volume has a complete replica in this datacenter. An open volume has one. While a volume is being
    /// sealed, its replicas may turn out to be lost.
    pub(crate) fn has_replica(&self, volume: &VolumeRecord) -> bool {
        match volume.sealed_length {
            Some(length) => volume.replicas().any(|node| self.is_whole_at(node, volume, length)),
            None => volume.state != VolumeState::Sealing,
        }
    }

    /// Whether a chunk lies beyond the final length of its volume, for example because the volume was sealed after its
    /// replicas were lost. `None` if this node does not know the volume. False for the volumes of forgotten
    /// datacenters, because their lost versions have been reverted.
    pub fn is_beyond_end(&self, chunk: &ChunkRef) -> Option<bool> {
        let volume = chunk.fid.volume;
        let end = match self.sources.get(volume.datacenter()) {
            Some(source) => source.known_volumes.lock().end_of(volume)?,
            None if volume.datacenter() == self.local.own() => match self.local.control.volume(volume)? {
                record if record.state == VolumeState::Dropped => 0,
                record => record.sealed_length.unwrap_or(u64::MAX),
            },
            None => u64::MAX,
        };
        Some(chunk.end_offset > end)
    }
}

/// Whether a file of `length` bytes is longer than the volume at its source and than the volume's current mirror. A
/// length that is not known counts as zero.
fn is_longest(length: u64, at_source: Option<u64>, at_holder: Option<u64>) -> bool {
    length > at_source.max(at_holder).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_file_is_kept_until_the_source_or_the_new_holder_has_all_its_bytes() {
        assert!(is_longest(900, Some(64), Some(64)), "the source went back in time");
        assert!(is_longest(900, None, None));
        assert!(!is_longest(900, Some(64), Some(900)));
        assert!(!is_longest(900, Some(900), None));
    }
}
