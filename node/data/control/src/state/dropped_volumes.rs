//! Drops volumes that no longer contain a live needle. This module is part of the control group's state machine, so it
//! performs no I/O.
//!
//! A volume is empty when all its needles (blobs) have been deleted. Each node reports the sealed volumes that are
//! empty on its disk. When the last replica has reported, the volume is dropped, and all of its nodes may delete their
//! files. Other datacenters see in the volume's record that the volume is dropped. They then drop their mirrors of the
//! volume, and delete those files too.
//!
//! Invariants:
//! - A volume is dropped only when every replica has reported that it is empty. A delete is never undone, so an empty
//!   replica stays empty.
//! - The id of a dropped volume stays known: first by its record, and then by a range of ids. Reads and deletes that
//!   arrive after the drop find no needle.
//! - A node deletes a file only after a row that orders the deletion has been committed (`rows-delete-files`).

use meridian_index::kv::{KvRead, Overlay, Step};
use meridian_types::{DatacenterId, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::command::{Refusal, Response};
use super::layout_rows::drop_layouts;
use super::machine::{Failure, put, read_volume};
use super::records::{
    ControlState, DROPPED_RANGES, REPLACED_FILES, Row, RowError, VolumeRecord, VolumeState, copy_key,
    dropped_range_key, empty_volume_key, expiry_key, layouts_key, mirror_key, volume_key,
};
use super::repair_rows::{ReplacedFile, check_count, committed, replace_file};

/// A sealed volume that has no live needle on some of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyVolume {
    pub volume: VolumeId,
    /// The nodes that have reported the volume as empty, in the order of their reports.
    pub nodes: Vec<NodeId>,
}

/// Consecutive volumes that are all dropped, and have no records. Ranges neither overlap nor touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedRange {
    pub first: VolumeId,
    pub last: VolumeId,
}

/// Records that `node` has no live needle in these volumes. Drops each volume that is now empty on all replicas.
pub(crate) fn report_empty(
    view: &mut Overlay<'_>,
    state: ControlState,
    node: NodeId,
    volumes: Vec<VolumeId>,
) -> Result<Response, Failure> {
    check_count(&volumes)?;
    for id in volumes {
        let Ok(volume) = read_volume(view, id) else { continue };
        let is_replica = volume.replicas().any(|replica| replica == node);
        if volume.state != VolumeState::Sealed || !is_replica || Row::read(view, &copy_key(id))?.is_some() {
            continue; // a volume is not dropped while it is being copied
        }
        let mut nodes = match Row::read(view, &empty_volume_key(id))? {
            Some(Row::EmptyVolume(known)) => known.nodes,
            _ => Vec::new(),
        };
        if !nodes.contains(&node) {
            nodes.push(node);
        }
        if !volume.replicas().all(|replica| nodes.contains(&replica)) {
            put(view, Row::EmptyVolume(EmptyVolume { volume: id, nodes }));
            continue;
        }
        drop_volume(view, volume)?;
    }
    Ok(committed(view, state))
}

/// Drops a sealed volume, and lets its nodes delete their files.
pub(crate) fn drop_volume(view: &mut Overlay<'_>, mut volume: VolumeRecord) -> Result<(), Failure> {
    let id = volume.id;
    view.delete(empty_volume_key(id));
    view.delete(expiry_key(id));
    drop_layouts(view, id)?;
    // Former replicas may still have a file of the volume, so they must delete it too.
    let former = Row::read_all(view, REPLACED_FILES)?.into_iter().filter_map(|row| match row {
        Row::ReplacedFile(file) if file.volume == id => Some(file.node),
        _ => None,
    });
    let holders: Vec<NodeId> = volume.replicas().chain(former).collect();
    for node in holders {
        replace_file(view, ReplacedFile { node, volume: id, whole: true, dropped: true })?;
    }
    volume.state = VolumeState::Dropped;
    put(view, Row::Volume(volume));
    Ok(())
}

/// Replaces the records of dropped volumes by ranges. A volume is skipped while a node has yet to delete its file. One
/// that has had segments is skipped for ever, because other datacenters learn of its end from its layouts.
pub(crate) fn merge_dropped(
    view: &mut Overlay<'_>,
    state: ControlState,
    volumes: Vec<VolumeId>,
) -> Result<Response, Failure> {
    check_count(&volumes)?;
    let replaced = Row::read_all(view, REPLACED_FILES)?;
    for id in volumes {
        let is_dropped = matches!(read_volume(view, id), Ok(VolumeRecord { state: VolumeState::Dropped, .. }));
        let has_file = replaced.iter().any(|row| matches!(row, Row::ReplacedFile(file) if file.volume == id));
        if !is_dropped || has_file || Row::read(view, &layouts_key(id))?.is_some() {
            continue;
        }
        let mut range = DroppedRange { first: id, last: id };
        if let Some(before) = range_up_to(view, id)?.filter(|it| it.last.counter() + 1 == id.counter()) {
            range.first = before.first;
        }
        if let Ok(next) = VolumeId::new(id.counter() + 1, id.datacenter())
            && let Some(Row::DroppedRange(after)) = Row::read(view, &dropped_range_key(next))?
        {
            view.delete(dropped_range_key(next));
            range.last = after.last;
        }
        view.delete(volume_key(id));
        put(view, Row::DroppedRange(range));
    }
    Ok(committed(view, state))
}

/// Whether a volume is part of a `DroppedRange`.
pub(crate) fn is_merged(kv: &dyn KvRead, volume: VolumeId) -> Result<bool, RowError> {
    let covers = |range: DroppedRange| range.last.datacenter() == volume.datacenter() && volume <= range.last;
    Ok(range_up_to(kv, volume)?.is_some_and(covers))
}

/// The last range that begins at or before `volume`.
fn range_up_to(kv: &dyn KvRead, volume: VolumeId) -> Result<Option<DroppedRange>, RowError> {
    let (end, mut found) = ([dropped_range_key(volume), vec![0]].concat(), None);
    kv.scan_reverse(&[DROPPED_RANGES], &end, &mut |key, value| {
        found = Some(Row::decode(key, value));
        Step::Stop
    })?;
    Ok(match found.transpose()? {
        Some(Row::DroppedRange(range)) => Some(range),
        _ => None,
    })
}

/// Drops the mirrors of `volumes` on `node`. Each of these volumes was already dropped by the datacenter that owns it.
pub(crate) fn drop_mirrors(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    node: NodeId,
    volumes: Vec<VolumeId>,
) -> Result<Response, Failure> {
    check_count(&volumes)?;
    if volumes.iter().any(|volume| volume.datacenter() == own) {
        return Err(Refusal::OwnWatermark.into());
    }
    for volume in volumes {
        view.delete(mirror_key(volume));
        drop_layouts(view, volume)?;
        replace_file(view, ReplacedFile { node, volume, whole: true, dropped: true })?;
    }
    Ok(committed(view, state))
}

#[cfg(test)]
mod tests {
    use meridian_index::kv::MemoryKv;
    use meridian_types::{Epoch, RequestId, Timestamp};

    use super::*;
    use crate::state::registry::Registry;
    use crate::state::registry::tests::Follower;
    use crate::{Command, ControlMachine, NodeInfo};

    struct Group(MemoryKv, Follower);

    impl Group {
        fn apply(&mut self, command: Command) -> Response {
            self.1.apply(&mut self.0, &command).unwrap()
        }

        /// Registers nodes 1 to 3, and creates a volume on nodes 1 and 2. The volume is not sealed yet.
        fn new() -> (Self, VolumeId) {
            let mut group = Self(MemoryKv::new(), Follower::new(ControlMachine::new(DatacenterId::new(3).unwrap())));
            for node in 1..=3 {
                let address = "127.0.0.1:9000".to_owned();
                let info = NodeInfo {
                    name: format!("a-{node}").parse().unwrap(),
                    rack: "r1".to_owned(),
                    s3: address.clone(),
                    rest: address.clone(),
                    grpc: address.clone(),
                    bulk: address,
                };
                let session = RequestId([node as u8; 16]);
                group.apply(Command::RegisterNode {
                    node: NodeId(node),
                    info,
                    gossip: String::new(),
                    boot_counter: 1,
                    session,
                });
            }
            let volume = group.create();
            (group, volume)
        }

        fn create(&mut self) -> VolumeId {
            let created = Timestamp::from_raw(5);
            let (code, primary, secondaries) = ("001".parse().unwrap(), NodeId(1), vec![NodeId(2)]);
            let command = Command::CreateVolume {
                code,
                primary,
                secondaries,
                mirrors: vec![],
                created,
                ttl_ms: None,
                is_default: false,
            };
            let Response::Volume(record) = self.apply(command) else { panic!("no volume") };
            record.id
        }

        fn seal(&mut self, volume: VolumeId) {
            self.apply(Command::BeginSeal { volume, epoch: Epoch(1) });
            self.apply(Command::FinishSeal { volume, epoch: Epoch(2), length: 4096 });
        }

        fn state(&self, volume: VolumeId) -> VolumeState {
            self.registry().volume(volume).unwrap().state
        }

        fn registry(&self) -> Registry {
            Registry::load(&self.0).unwrap()
        }

        /// The nodes that are to delete their file of a volume.
        fn deleting(&self, volume: VolumeId) -> Vec<NodeId> {
            let files = self.registry().replaced_files;
            files.into_iter().filter(|file| file.volume == volume && file.dropped).map(|file| file.node).collect()
        }
    }

    #[test]
    fn the_replica_code_of_a_dropped_volume_needs_no_nodes() {
        let (mut group, volume) = Group::new();
        group.seal(volume);
        assert_eq!(group.registry().codes_in_use(|it| it.code).len(), 1);
        for node in [1, 2] {
            group.apply(Command::ReportEmpty { node: NodeId(node), volumes: vec![volume] });
        }
        assert!(group.registry().codes_in_use(|it| it.code).is_empty());
    }

    #[test]
    fn a_volume_is_dropped_once_every_replica_is_empty() {
        let (mut group, volume) = Group::new();
        let report = |node| Command::ReportEmpty { node: NodeId(node), volumes: vec![volume] };
        group.apply(report(1));
        group.seal(volume);
        group.apply(report(2)); // node 1's report on the open volume does not count
        group.apply(report(3)); // node 3 has no replica
        assert_eq!((group.state(volume), group.deleting(volume)), (VolumeState::Sealed, vec![]));
        group.apply(report(2));
        assert_eq!(group.registry().empty_volumes[&volume], [NodeId(2)]);
        group.apply(report(1));
        assert_eq!(group.state(volume), VolumeState::Dropped);
        assert_eq!(group.deleting(volume), [NodeId(1), NodeId(2)]);
        assert!(group.registry().empty_volumes.is_empty());
        group.apply(Command::FilesDropped { node: NodeId(1), volumes: vec![volume] });
        group.apply(report(1)); // a repeated report does not schedule the deletion again
        assert_eq!(group.deleting(volume), [NodeId(2)]);
    }

    #[test]
    fn dropped_volumes_become_ranges_in_any_order_and_stay_known() {
        for order in [[0, 1, 2, 4], [2, 0, 4, 1], [4, 2, 1, 0]] {
            let (mut group, first) = Group::new();
            let volumes: Vec<VolumeId> = [first].into_iter().chain((0..5).map(|_| group.create())).collect();
            volumes.iter().for_each(|volume| group.seal(*volume));
            // Volume 3 stays, and a file of volume 5 is never deleted.
            let emptied = [0, 1, 2, 4, 5].map(|at| volumes[at]).to_vec();
            for node in [1, 2].map(NodeId) {
                group.apply(Command::ReportEmpty { node, volumes: emptied.clone() });
            }
            group.apply(Command::FilesDropped { node: NodeId(1), volumes: emptied.clone() });
            group.apply(Command::FilesDropped { node: NodeId(2), volumes: emptied[..4].to_vec() });
            for at in order.into_iter().chain([3, 5, 0]) {
                group.apply(Command::MergeDropped { volumes: vec![volumes[at]] });
            }
            let registry = group.registry();
            assert_eq!(registry.dropped_ranges, [(volumes[0], volumes[2]), (volumes[4], volumes[4])].into());
            assert_eq!(registry.volumes.iter().map(|it| it.id).collect::<Vec<_>>(), [volumes[3], volumes[5]]);
            for (at, volume) in volumes.iter().enumerate() {
                assert_eq!(is_merged(&group.0, *volume), Ok(order.contains(&at)));
                assert_eq!(registry.record(*volume, NodeId(1)).unwrap().state == VolumeState::Dropped, at != 3);
            }
            let foreign = VolumeId::new(volumes[1].counter(), DatacenterId::new(1).unwrap()).unwrap();
            assert_eq!((is_merged(&group.0, foreign), registry.record(foreign, NodeId(1))), (Ok(false), None));
        }
    }

    #[test]
    fn dropping_a_mirror_leaves_other_mirrors_in_place() {
        let (mut group, own) = Group::new();
        let [gone, kept] = [7, 8].map(|counter| VolumeId::new(counter, DatacenterId::new(1).unwrap()).unwrap());
        group.apply(Command::AssignMirrors { volumes: vec![gone, kept], node: NodeId(2) });
        let drop = |volume| Command::DropMirrors { node: NodeId(2), volumes: vec![volume] };
        assert_eq!(group.apply(drop(own)), Response::Refused(Refusal::OwnWatermark));
        for _ in 0..2 {
            assert_eq!(group.apply(drop(gone)), Response::RepairCommitted);
        }
        assert_eq!(group.registry().mirrors.into_keys().collect::<Vec<_>>(), [kept]);
        assert_eq!((group.deleting(gone), group.deleting(kept)), (vec![NodeId(2)], vec![]));
    }
}
