//! Decides what becomes of each file that this node has inherited with a disk, and how long repair waits for such
//! files (docs/design/disks.md#takeover). It does no I/O.
//!
//! Invariant: a file is discarded only if its data was deleted, or is complete elsewhere (inherited-files-are-judged).

use std::time::Duration;

use meridian_topology::{SegmentNodes, Tolerance};
use meridian_types::{DatacenterId, NodeId, Timestamp, VolumeId};
use meridian_volume::{SegmentName, VOLUME_HEADER_SIZE, VolumeStatus};
use tokio::time::Instant;

use crate::placement::codes::Codes;
use crate::state::records::{VolumeRecord, VolumeState};
use crate::state::registry::Registry;

/// Repair goes on waiting for so long, which covers the start of a node and the delay of gossip.
const LINGER: Duration = Duration::from_secs(20);
/// How long repair waits for the disks of a node that was added, and has not started.
const JOINING_WAIT_MAX: Duration = Duration::from_secs(600);

/// What to do with an inherited file. A text says why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Take,
    Wait(&'static str),
    Keep(&'static str),
    Discard,
}

/// What other nodes say about the volume of an inherited mirror. Lengths are in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct MirroredVolume {
    /// Its length as its datacenter has listed it.
    pub length: Option<u64>,
    pub is_sealed: bool,
    pub is_dropped: bool,
    /// Its datacenter responds, or has not been asked yet.
    pub is_reachable: bool,
    pub is_forgotten: bool,
    /// The length of the file on the node that has the mirror now.
    pub held_length: Option<u64>,
}

/// Whether the record was made from mirrors or files, after the registry was lost.
pub(crate) fn is_adopted(record: &VolumeRecord) -> bool {
    record.created == Timestamp::ZERO
}

/// Whether no node but `node` can have a replica.
pub(crate) fn is_orphan(registry: &Registry, record: &VolumeRecord, node: NodeId) -> bool {
    record.replicas().all(|holder| holder == node || registry.lost_nodes.contains(&holder))
}

/// Whether nothing depends on the length at which a volume was sealed.
pub(crate) fn may_extend(registry: &Registry, record: &VolumeRecord, node: NodeId) -> bool {
    let has_copies = !record.mirrors.is_empty() || !record.filling.is_empty();
    is_orphan(registry, record, node)
        && !has_copies
        && !is_adopted(record)
        && !registry.layouts.contains_key(&record.id)
}

/// The verdict on a whole file, if segments have replaced the files of its volume.
fn judge_coded(registry: &Registry, volume: VolumeId) -> Option<Verdict> {
    let record = registry.layouts.get(&volume).filter(|record| record.wants_stubs())?;
    let mut places = record.layouts.iter().flat_map(|placed| &placed.places);
    let is_whole = places.all(|place| place.is_complete && !registry.lost_nodes.contains(&place.node));
    Some(if is_whole { Verdict::Discard } else { Verdict::Wait("segments of its volume are missing") })
}

pub(crate) fn judge_replica(registry: &Registry, node: NodeId, file: &VolumeStatus) -> Verdict {
    let Some(record) = registry.record(file.header.volume, node) else {
        let is_empty = file.durable <= VOLUME_HEADER_SIZE;
        return if is_empty { Verdict::Discard } else { Verdict::Keep("its volume is not registered") };
    };
    if record.state == VolumeState::Dropped {
        return Verdict::Discard;
    }
    if let Some(verdict) = judge_coded(registry, record.id) {
        return verdict;
    }
    if file.failed.is_some() || file.mirror || file.header.generation != record.generation {
        return Verdict::Keep("it is damaged, or is not the file that is registered");
    }
    let is_all_lost = record.replicas().all(|holder| registry.lost_nodes.contains(&holder));
    match record.sealed_length {
        None if is_all_lost && record.state != VolumeState::Creating => Verdict::Take,
        None => Verdict::Wait("another replica has yet to seal its volume"),
        // A rebuild has reverted the writes beyond the end.
        Some(length) if file.committed <= length || is_adopted(&record) => Verdict::Take,
        Some(_) if may_extend(registry, &record, node) => Verdict::Take,
        Some(_) => Verdict::Keep("it has writes that were given up when its volume was sealed without it"),
    }
}

pub(crate) fn judge_mirror(registry: &Registry, node: NodeId, file: &VolumeStatus, seen: MirroredVolume) -> Verdict {
    let volume = file.header.volume;
    if (seen.is_sealed || seen.is_dropped) && seen.length.is_some_and(|length| length < file.committed) {
        return Verdict::Keep("it is longer than its volume");
    }
    if seen.is_dropped {
        return Verdict::Discard;
    }
    if let Some(verdict) = judge_coded(registry, volume) {
        return verdict;
    }
    if file.failed.is_some() || !file.mirror {
        return Verdict::Keep("it is damaged");
    }
    if seen.length.is_none() && seen.is_reachable {
        return Verdict::Wait("its datacenter has not listed its volume");
    }
    let is_whole = seen.is_sealed && seen.length == Some(file.committed) && file.damaged.is_empty();
    let is_current = seen.held_length == Some(file.committed) && file.damaged.is_empty();
    match registry.mirrors.get(&volume) {
        // A single node records only the assignments of inherited mirrors, and a rebuilt datacenter has lost them.
        None if registry.nodes.len() == 1 || (seen.is_forgotten && registry.rebuild.is_some()) => Verdict::Take,
        None => Verdict::Wait("no node is to have its mirror"),
        Some(holder) if *holder == node || registry.lost_nodes.contains(holder) => Verdict::Take,
        Some(_) if is_whole || is_current || seen.held_length < Some(file.committed) => Verdict::Take,
        Some(_) => Verdict::Discard,
    }
}

pub(crate) fn judge_segment(
    registry: &Registry,
    codes: &Codes,
    own: DatacenterId,
    node: NodeId,
    nodes: &SegmentNodes,
    name: SegmentName,
) -> Verdict {
    let record = registry.layouts.get(&name.volume);
    if let Some((placed, coding)) = record.and_then(|it| it.coded().find(|(it, _)| it.layout.id == name.layout)) {
        let is_here = placed.place(name.index).is_some_and(|place| place.node == node);
        let wanted = registry.volume(name.volume).map(|record| codes.wanted(record).code);
        let tolerance = Tolerance::of(&placed.layout, coding, wanted);
        let takes_back = tolerance.takes_back(nodes, &placed.places, name.index, node);
        // The index of a remote segment has no place, and is fetched again.
        return if is_here || takes_back { Verdict::Take } else { Verdict::Discard };
    }
    let is_given_up = record.is_some_and(|it| it.layout(name.layout).is_some() || it.gives_up(name.layout, 0, node));
    // The layouts inside a datacenter were lost with its registry, and their volumes return as whole files.
    let returns = name.volume.datacenter() != own || registry.record(name.volume, node).is_some();
    let is_obsolete = registry.rebuild.is_some() && !name.layout.is_shared() && returns;
    if is_given_up || is_obsolete { Verdict::Discard } else { Verdict::Keep("its layout is not registered") }
}

/// When a node was last seen joining, and one taking over disks.
#[derive(Debug, Default)]
pub(crate) struct DiskWait {
    joining_since: Option<Instant>,
    joining_seen: Option<Instant>,
    takeover_seen: Option<Instant>,
}

impl DiskWait {
    pub(crate) fn listen(&mut self, is_joining: bool, takes_over: bool, now: Instant) {
        self.joining_since = is_joining.then(|| self.joining_since.unwrap_or(now));
        if self.joining_since.is_some_and(|since| now.duration_since(since) < JOINING_WAIT_MAX) {
            self.joining_seen = Some(now);
        }
        if takes_over {
            self.takeover_seen = Some(now);
        }
    }

    /// Whether a node is taking over disks.
    pub(crate) fn takes_over(&self, now: Instant) -> bool {
        self.takeover_seen.is_some_and(|seen| now.duration_since(seen) < LINGER)
    }

    /// Whether the data disks of lost nodes may be about to return.
    pub(crate) fn awaits_disks(&self, now: Instant) -> bool {
        self.takes_over(now) || self.joining_seen.is_some_and(|seen| now.duration_since(seen) < LINGER)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Epoch, FileGeneration, ReplicaCode};
    use meridian_volume::{ReplicaRole, VolumeHeader, VolumeSpace};

    use super::*;

    const LOST: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const HEIR: NodeId = NodeId(4);

    fn volume() -> VolumeId {
        VolumeId::from_raw(257).unwrap()
    }

    fn file(length: u64, mirror: bool) -> VolumeStatus {
        let generation = FileGeneration(1);
        VolumeStatus {
            header: VolumeHeader { volume: volume(), generation, epoch: Epoch(1), code: ReplicaCode::NONE },
            committed: length,
            closed: Timestamp::ZERO,
            sealed: false,
            fenced: false,
            mirror,
            role: if mirror { ReplicaRole::Mirror } else { ReplicaRole::Sole },
            durable: length,
            unsettled: false,
            filling: false,
            needles: 1,
            bytes: 1,
            space: VolumeSpace::default(),
            damaged: Vec::new(),
            failed: None,
        }
    }

    /// The verdict on a file of 500 bytes, if a volume of `LOST` that is sealed at 500 bytes is changed.
    fn replica_verdict(change: impl FnOnce(&mut VolumeRecord)) -> Verdict {
        let mut registry = Registry { lost_nodes: [LOST].into(), ..Registry::default() };
        registry.dropped_ranges.insert(volume(), volume());
        let mut record = registry.record(volume(), LOST).unwrap();
        record.state = VolumeState::Sealed;
        record.sealed_length = Some(500);
        record.created = Timestamp::from_raw(1);
        change(&mut record);
        registry.volumes.push(record);
        judge_replica(&registry, HEIR, &file(500, false))
    }

    #[test]
    fn a_replica_is_taken_unless_that_would_undo_a_seal_or_a_drop() {
        let open = |it: &mut VolumeRecord| {
            it.state = VolumeState::Open;
            it.sealed_length = None;
        };
        let cut = |it: &mut VolumeRecord| {
            it.sealed_length = Some(100);
            it.mirrors.push(DatacenterId::new(2).unwrap());
        };
        assert_eq!(replica_verdict(|_| {}), Verdict::Take);
        assert_eq!(replica_verdict(open), Verdict::Take);
        assert_eq!(replica_verdict(|it| it.sealed_length = Some(100)), Verdict::Take, "it is extended");
        assert_eq!(replica_verdict(|it| it.state = VolumeState::Dropped), Verdict::Discard);
        assert!(matches!(replica_verdict(cut), Verdict::Keep(_)));
        let rebuilt = replica_verdict(|it| {
            cut(it);
            it.created = Timestamp::ZERO;
        });
        assert_eq!(rebuilt, Verdict::Take);
        let with_survivor = replica_verdict(|it| {
            open(it);
            it.secondaries.push(OTHER);
        });
        assert!(matches!(with_survivor, Verdict::Wait(_)));
        assert!(matches!(judge_replica(&Registry::default(), HEIR, &file(500, false)), Verdict::Keep(_)));
    }

    #[test]
    fn a_mirror_is_discarded_only_if_it_is_dropped_or_another_node_has_more() {
        let verdict = |holder, seen| {
            let mirrors = [(volume(), holder)].into();
            let registry = Registry { lost_nodes: [LOST].into(), mirrors, ..Registry::default() };
            judge_mirror(&registry, HEIR, &file(500, true), seen)
        };
        let open = MirroredVolume { length: Some(900), is_reachable: true, ..MirroredVolume::default() };
        assert_eq!(verdict(LOST, open), Verdict::Take);
        assert_eq!(verdict(LOST, MirroredVolume::default()), Verdict::Take, "it may be the last copy");
        assert_eq!(verdict(OTHER, MirroredVolume { held_length: Some(100), ..open }), Verdict::Take);
        assert_eq!(verdict(OTHER, MirroredVolume { held_length: Some(500), ..open }), Verdict::Take);
        assert_eq!(verdict(OTHER, MirroredVolume { held_length: Some(900), ..open }), Verdict::Discard);
        assert_eq!(verdict(LOST, MirroredVolume { is_dropped: true, ..open }), Verdict::Discard);
        assert!(matches!(verdict(LOST, MirroredVolume { length: Some(9), is_sealed: true, ..open }), Verdict::Keep(_)));
    }

    #[test]
    fn repair_waits_for_a_joining_node_only_for_a_while_and_for_a_takeover_until_it_ends() {
        let start = Instant::now();
        let mut wait = DiskWait::default();
        let mut awaits = |seconds, is_joining, takes_over| {
            let now = start + Duration::from_secs(seconds);
            wait.listen(is_joining, takes_over, now);
            wait.awaits_disks(now)
        };
        assert!(!awaits(0, false, false));
        assert!(awaits(1, true, false) && awaits(599, true, false) && !awaits(700, true, false));
        assert!(awaits(9000, false, true) && awaits(9010, false, false) && !awaits(9030, false, false));
    }
}
