//! Compares the files of a volume, as nodes report them, with those that it should have (`count-what-exists`). The
//! health checks and the console's page Protection both use this judgement. No I/O.
//!
//! Invariant: intact files are counted, wherever they are. So a file that is being copied, has been replaced, or has
//! become a stub beside complete segments is no shortage (`passing-states-change-nothing`).

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, LayoutId, NodeId, VolumeId};

use crate::census::{FileCensus, FileHolder, REMOTE_NODE, ReportedFile, failures_needed};

/// The files that a datacenter should have of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedFiles {
    pub volume: VolumeId,
    /// It takes writes, so it must be protected even while it is empty.
    pub is_open: bool,
    /// Segments, here or elsewhere, have replaced its whole files.
    pub is_coded: bool,
    /// The nodes to which its files are assigned, and those of them that are down or lost.
    pub assigned: Vec<NodeId>,
    pub absent: Vec<NodeId>,
    /// On how many nodes, and in how many racks, it should have whole files.
    pub nodes: usize,
    pub racks: usize,
    /// No operator has accepted that it depends on one node.
    pub must_survive_node: bool,
    pub mirrors: Vec<DatacenterId>,
}

/// A volume that has less than it should.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub volume: VolumeId,
    pub bytes: u64,
    pub missing: Missing,
    /// The nodes with an intact file or segment, and those whose file or segment is missing.
    pub holders: BTreeSet<NodeId>,
    pub without: Vec<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    Replica,
    Segment,
    /// Its files are intact, but they are too few, or too close together.
    FurtherCopy,
    /// Another datacenter has lost files of it, or has not reported.
    Mirror,
}

/// The files of one volume in one datacenter.
struct Held<'c> {
    files: Vec<&'c (FileHolder, ReportedFile)>,
}

impl Held<'_> {
    fn intact(&self, bytes: u64) -> Vec<&(FileHolder, ReportedFile)> {
        self.files.iter().copied().filter(|(_, file)| file.intact_bytes >= bytes.max(1)).collect()
    }

    fn whole(&self, bytes: u64) -> BTreeSet<NodeId> {
        self.intact(bytes).iter().filter(|(_, file)| file.segment.is_none()).map(|(holder, _)| holder.node).collect()
    }

    /// For each layout with segments here, the nodes of those segments of which no file is intact.
    fn missing_segments(&self) -> BTreeMap<LayoutId, Vec<NodeId>> {
        let mut layouts: BTreeMap<LayoutId, Vec<NodeId>> = BTreeMap::new();
        for (holder, file) in &self.files {
            let Some(segment) = file.segment else { continue };
            let is_there = self.files.iter().any(|(_, other)| other.segment == file.segment && other.intact_bytes > 0);
            layouts.entry(segment.layout).or_default().extend((!is_there).then_some(holder.node));
        }
        layouts
    }
}

impl FileCensus {
    /// What the volume is short of in `datacenter`, and in those of its mirrors. `rack_of` names the racks of the
    /// nodes of `datacenter`.
    #[must_use]
    pub fn shortages(
        &self,
        datacenter: DatacenterId,
        wanted: &WantedFiles,
        rack_of: &BTreeMap<NodeId, String>,
    ) -> Vec<Shortage> {
        let held = self.held(wanted.volume, datacenter);
        let bytes = held.files.iter().map(|(_, file)| file.length_bytes).max().unwrap_or(0);
        let shortage = |missing, without| {
            let holders = held.intact(bytes).iter().map(|(holder, _)| holder.node).collect();
            Shortage { volume: wanted.volume, bytes, missing, holders, without }
        };
        let mut found = Vec::new();
        if let Some(missing) = missing_here(&held, bytes, wanted, rack_of) {
            let whole = held.whole(bytes);
            let without = match missing {
                Missing::Replica if bytes == 0 || wanted.is_coded => wanted.absent.clone(),
                Missing::Replica => {
                    let is_without = |node: &NodeId| !whole.contains(node) || wanted.absent.contains(node);
                    wanted.assigned.iter().copied().filter(is_without).collect()
                }
                Missing::Segment => held.missing_segments().into_values().flatten().collect(),
                Missing::FurtherCopy | Missing::Mirror => Vec::new(),
            };
            found.push(shortage(missing, without));
        }
        if wanted.mirrors.iter().any(|mirror| self.is_mirror_lost(wanted, *mirror, bytes)) {
            found.push(shortage(Missing::Mirror, Vec::new()));
        }
        found
    }

    /// Bytes that are still on their way are not lost.
    fn is_mirror_lost(&self, wanted: &WantedFiles, datacenter: DatacenterId, bytes: u64) -> bool {
        if !self.has_reported(datacenter) {
            return true;
        }
        let held = self.held(wanted.volume, datacenter);
        let layouts = held.missing_segments();
        let is_stored = !held.whole(bytes).is_empty() || layouts.values().any(Vec::is_empty);
        let is_elsewhere = layouts.is_empty() && self.is_coded_across(wanted.volume);
        bytes > 0 && !is_stored && !is_elsewhere && held.files.iter().any(|(_, file)| file.has_lost_bytes)
    }

    /// Whether the volume has segments in a remote, or in a layout that several datacenters share.
    fn is_coded_across(&self, volume: VolumeId) -> bool {
        self.files(volume).any(|(holder, file)| {
            holder.node == REMOTE_NODE || file.segment.is_some_and(|segment| segment.layout.is_shared())
        })
    }

    fn held(&self, volume: VolumeId, datacenter: DatacenterId) -> Held<'_> {
        let is_here = |holder: &FileHolder| holder.datacenter == datacenter && holder.node != REMOTE_NODE;
        Held { files: self.files(volume).filter(|(holder, _)| is_here(holder)).collect() }
    }
}

fn missing_here(
    held: &Held<'_>,
    bytes: u64,
    wanted: &WantedFiles,
    rack_of: &BTreeMap<NodeId, String>,
) -> Option<Missing> {
    if !wanted.absent.is_empty() {
        return Some(Missing::Replica);
    }
    let nodes = wanted.nodes.max(if wanted.must_survive_node { 2 } else { 1 });
    let are_too_few = |holders: &BTreeSet<NodeId>| {
        let racks: BTreeSet<_> = holders.iter().map(|node| rack_of.get(node)).collect();
        (holders.len() < nodes || racks.len() < wanted.racks).then_some(Missing::FurtherCopy)
    };
    let layouts = held.missing_segments();
    if let Some((layout, _)) = layouts.iter().find(|(_, missing)| missing.is_empty()) {
        // An operator has chosen a code across datacenters in place of local copies.
        let is_enough = !wanted.must_survive_node
            || layout.is_shared()
            || failures_needed(&held.intact(bytes), |holder| holder.node) >= 2;
        return (!is_enough).then_some(Missing::FurtherCopy);
    }
    if wanted.is_coded {
        return (!layouts.is_empty()).then_some(Missing::Segment);
    }
    if bytes == 0 {
        return are_too_few(&wanted.assigned.iter().copied().collect()).filter(|_| wanted.is_open);
    }
    let whole = held.whole(bytes);
    if whole.len() < wanted.assigned.len().min(nodes) { Some(Missing::Replica) } else { are_too_few(&whole) }
}

#[cfg(test)]
mod tests {
    use meridian_types::NeedleKey;

    use super::*;
    use crate::ReportedSegment;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn wanted(assigned: &[u32]) -> WantedFiles {
        WantedFiles {
            volume: VolumeId::new(7, dc(1)).unwrap(),
            is_open: false,
            is_coded: false,
            assigned: assigned.iter().copied().map(NodeId).collect(),
            absent: Vec::new(),
            nodes: assigned.len(),
            racks: 1,
            must_survive_node: false,
            mirrors: Vec::new(),
        }
    }

    /// A file of a volume of 100 bytes.
    fn file(node: u32, intact_bytes: u64) -> ReportedFile {
        ReportedFile {
            volume: wanted(&[]).volume,
            node: NodeId(node),
            length_bytes: 100,
            intact_bytes,
            needles: 1,
            deletes: 0,
            has_lost_bytes: intact_bytes < 100,
            segment: None,
        }
    }

    /// A stub, and the segments of a code 2+1 on `nodes`. The segment of node 0 is lost.
    fn coded(nodes: [u32; 3]) -> Vec<ReportedFile> {
        let layout = LayoutId { shared: 0, local: 1, random: 5 };
        let segments = (0..).zip(nodes).map(|(index, node)| {
            let segment = ReportedSegment { layout, index, needed: 2, keys: (NeedleKey(0), NeedleKey(0)) };
            ReportedFile { segment: Some(segment), ..file(node, if node == 0 { 0 } else { 100 }) }
        });
        segments.chain([file(1, 0)]).collect()
    }

    /// The odd nodes share a rack, and so do the even ones.
    fn missing(wanted: &WantedFiles, reports: &[&[ReportedFile]]) -> Vec<Missing> {
        let mut census = FileCensus::default();
        for (id, files) in (1..).zip(reports) {
            census.add_report(dc(id), files.iter().copied());
        }
        let racks = (0..9).map(|node| (NodeId(node), (node % 2).to_string())).collect();
        census.shortages(dc(1), wanted, &racks).iter().map(|it| it.missing).collect()
    }

    #[test]
    fn a_move_is_no_shortage_and_a_lost_file_is_one() {
        let two = wanted(&[1, 2]);
        assert_eq!(missing(&two, &[&[file(1, 100), file(2, 100), file(3, 40)]]), [], "3 is being copied");
        assert_eq!(missing(&two, &[&[file(1, 100), file(2, 0), file(3, 100)]]), [], "3 has replaced 2");
        assert_eq!(missing(&two, &[&[file(1, 100), file(2, 0), file(3, 40)]]), [Missing::Replica]);
        assert_eq!(missing(&WantedFiles { is_open: true, ..two }, &[&[]]), [], "it is new");
    }

    #[test]
    fn one_copy_is_too_little_unless_an_operator_has_named_it() {
        let auto = WantedFiles { must_survive_node: true, ..wanted(&[1]) };
        assert_eq!(missing(&wanted(&[1]), &[&[file(1, 100)]]), []);
        assert_eq!(missing(&auto, &[&[file(1, 100), file(2, 99)]]), [Missing::FurtherCopy]);
        assert_eq!(missing(&auto, &[&[]]), [], "it is sealed and empty");
        assert_eq!(missing(&WantedFiles { is_open: true, ..auto }, &[&[]]), [Missing::FurtherCopy]);
        let apart = WantedFiles { racks: 2, ..wanted(&[1, 3]) };
        assert_eq!(missing(&apart, &[&[file(1, 100), file(3, 100)]]), [Missing::FurtherCopy]);
    }

    #[test]
    fn stubs_beside_complete_segments_are_no_shortage() {
        let auto = WantedFiles { is_coded: true, must_survive_node: true, mirrors: vec![dc(2)], ..wanted(&[1]) };
        assert_eq!(missing(&auto, &[&coded([1, 2, 3]), &coded([1, 1, 1])]), []);
        assert_eq!(missing(&auto, &[&coded([1, 2, 0]), &[file(1, 100)]]), [Missing::Segment]);
        assert_eq!(missing(&auto, &[&coded([1, 1, 2]), &[file(1, 100)]]), [Missing::FurtherCopy]);
        assert_eq!(missing(&auto, &[&coded([1, 2, 3]), &coded([1, 1, 0])]), [Missing::Mirror]);
    }

    #[test]
    fn a_mirror_is_missing_if_it_has_lost_bytes_or_is_not_reported() {
        let mirrored = WantedFiles { mirrors: vec![dc(2)], ..wanted(&[1]) };
        let behind = ReportedFile { has_lost_bytes: false, ..file(1, 40) };
        assert_eq!(missing(&mirrored, &[&[file(1, 100)], &[behind]]), []);
        assert_eq!(missing(&mirrored, &[&[file(1, 100)], &[file(1, 40)]]), [Missing::Mirror]);
        assert_eq!(missing(&mirrored, &[&[file(1, 100)]]), [Missing::Mirror]);
    }
}
