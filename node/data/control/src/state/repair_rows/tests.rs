//! Tests the repair commands on an in-memory key-value store. These commands copy volumes to other nodes, track the
//! files that the copies replace, declare nodes lost, and move mirrors.

use meridian_index::kv::MemoryKv;
use meridian_types::{DatacenterId, RequestId};

use super::*;
use crate::state::registry::Registry;
use crate::state::registry::tests::Follower;
use crate::{Command, ControlMachine, NodeInfo, NodeReport};

struct Group(MemoryKv, Follower);

fn datacenter(id: u8) -> DatacenterId {
    DatacenterId::new(id).unwrap()
}

fn mirror(counter: u32) -> VolumeId {
    VolumeId::new(counter, datacenter(1)).unwrap()
}

impl Group {
    /// Datacenter 3 with nodes 1, 2 and 3.
    fn new() -> Self {
        let machine = ControlMachine::new(datacenter(3));
        let mut group = Self(MemoryKv::new(), Follower::new(machine));
        for node in 1..=3 {
            assert!(matches!(group.register(node, 5), Response::NodeRegistered { .. }));
        }
        group
    }

    fn register(&mut self, node: u32, boot_counter: u64) -> Response {
        let address = "127.0.0.1:9000".to_owned();
        let info = NodeInfo {
            name: format!("a-{node}").parse().unwrap(),
            rack: "r1".to_owned(),
            s3: address.clone(),
            rest: address.clone(),
            grpc: address.clone(),
            bulk: address,
        };
        let session = RequestId([boot_counter as u8; 16]);
        self.apply(Command::RegisterNode { node: NodeId(node), info, gossip: String::new(), boot_counter, session })
    }

    fn apply(&mut self, command: Command) -> Response {
        self.1.apply(&mut self.0, &command).unwrap()
    }

    /// A sealed volume on nodes 1 and 2.
    fn sealed(&mut self) -> VolumeRecord {
        let created = Timestamp::from_raw(5);
        let (code, primary, secondaries) = ("001".parse().unwrap(), NodeId(1), vec![NodeId(2)]);
        let created = Command::CreateVolume {
            code,
            primary,
            secondaries,
            mirrors: vec![],
            created,
            ttl_ms: None,
            is_default: false,
        };
        let Response::Volume(VolumeRecord { id: volume, .. }) = self.apply(created) else { panic!("no volume") };
        self.apply(Command::BeginSeal { volume, epoch: Epoch(1) });
        self.apply(Command::FinishSeal { volume, epoch: Epoch(2), length: 4096 });
        self.registry().volume(volume).unwrap().clone()
    }

    fn registry(&self) -> Registry {
        Registry::load(&self.0).unwrap()
    }

    fn file(&self, node: u32) -> Option<(bool, bool)> {
        let registry = self.registry();
        let file = registry.replaced_files.iter().find(|file| file.node == NodeId(node))?;
        Some((file.whole, file.dropped))
    }
}

fn copy(volume: &VolumeRecord, replaces: u32, to: u32) -> CopyRecord {
    CopyRecord {
        volume: volume.id,
        epoch: volume.epoch,
        replicas: volume.replicas().collect(),
        replaces: NodeId(replaces),
        to: NodeId(to),
        primary: NodeId(2),
        began: Timestamp::from_raw(9),
    }
}

#[test]
fn a_finished_copy_replaces_a_replica_and_the_old_file_is_tracked_until_deleted() {
    let mut group = Group::new();
    let volume = group.sealed();
    let id = volume.id;
    for _ in 0..2 {
        assert_eq!(group.apply(Command::BeginCopy(copy(&volume, 1, 3))), Response::RepairCommitted);
    }
    let other = group.apply(Command::BeginCopy(copy(&volume, 2, 3)));
    assert_eq!(other, Response::Refused(Refusal::StalePlan), "one copy of a volume at a time");
    assert_eq!(group.registry().volume(id), Some(&volume), "nothing has changed yet");
    for _ in 0..2 {
        assert_eq!(group.apply(Command::FinishCopy { volume: id, to: NodeId(3) }), Response::RepairCommitted);
    }
    let record = group.registry().volume(id).unwrap().clone();
    assert!(record.replicas().eq([NodeId(2), NodeId(3)]), "{record:?}");
    assert_eq!(group.file(1), Some((true, false)));

    let stale = group.apply(Command::BeginCopy(copy(&volume, 2, 1)));
    assert_eq!(stale, Response::Refused(Refusal::StalePlan), "planned on the previous replicas");
    group.apply(Command::DropFiles { node: NodeId(2), volumes: vec![id] });
    assert_eq!(group.file(2), None, "a current replica must keep its file");
    group.apply(Command::FilesDropped { node: NodeId(1), volumes: vec![id] });
    assert_eq!(group.file(1), Some((true, false)), "the file is not marked for deletion yet");
    group.apply(Command::DropFiles { node: NodeId(1), volumes: vec![id] });
    assert_eq!(group.file(1), Some((true, true)));
    let back = group.apply(Command::BeginCopy(CopyRecord { primary: NodeId(3), ..copy(&record, 2, 1) }));
    assert_eq!(back, Response::Refused(Refusal::StalePlan), "the old file on node 1 is being deleted");
    group.apply(Command::FilesDropped { node: NodeId(1), volumes: vec![id] });
    assert_eq!(group.file(1), None);
}

#[test]
fn cancelling_a_copy_marks_its_file_for_deletion_and_keeps_the_replicas() {
    let mut group = Group::new();
    let volume = group.sealed();
    group.apply(Command::BeginCopy(copy(&volume, 1, 3)));
    for _ in 0..2 {
        assert_eq!(group.apply(Command::CancelCopy { volume: volume.id, to: NodeId(3) }), Response::RepairCommitted);
    }
    assert_eq!((group.file(3), group.registry().copies.len()), (Some((false, true)), 0));
    group.apply(Command::FinishCopy { volume: volume.id, to: NodeId(3) });
    assert_eq!(group.registry().volume(volume.id), Some(&volume), "a cancelled copy must not become a replica");
}

#[test]
fn a_lost_node_cannot_register_again_and_has_no_files_to_delete() {
    let mut group = Group::new();
    let volume = group.sealed();
    group.apply(Command::BeginCopy(copy(&volume, 1, 3)));
    for _ in 0..2 {
        assert_eq!(group.apply(Command::LoseNode { node: NodeId(1) }), Response::RepairCommitted);
    }
    assert_eq!(group.register(1, 9), Response::Refused(Refusal::NodeRemoved));
    group.apply(Command::FinishCopy { volume: volume.id, to: NodeId(3) });
    assert!(group.registry().volume(volume.id).unwrap().replicas().eq([NodeId(2), NodeId(3)]));
    assert_eq!(group.file(1), None);
}

/// Node 1 holds one growing mirror and one complete mirror. The data watermark (W_data) of datacenter 1 is 50: its
/// writes up to that time have arrived here with their bytes.
fn with_mirrors() -> Group {
    let mut group = Group::new();
    group.apply(Command::AssignMirrors { volumes: vec![mirror(1), mirror(2)], node: NodeId(1) });
    group.report(1, 50, 0);
    group.apply(Command::CompleteMirrors { node: NodeId(1), volumes: vec![mirror(2)] });
    // Node 2 does not hold this mirror, so the command has no effect.
    group.apply(Command::CompleteMirrors { node: NodeId(2), volumes: vec![mirror(1)] });
    group
}

impl Group {
    fn report(&mut self, node: u32, data: u64, moves: u64) -> u64 {
        let at = Timestamp::from_raw;
        let applied = vec![(meridian_types::PartitionId(0), at(100)), (meridian_types::PartitionId::CATALOG, at(100))];
        let report = NodeReport {
            source: datacenter(1),
            applied,
            data: at(data),
            reported_at: at(1),
            parked: 0,
            held: None,
            moves,
        };
        self.apply(Command::Report { node: NodeId(node), partitions: 1, reports: vec![report], close: None });
        self.registry().watermarks[0].data.raw()
    }
}

#[test]
fn moving_a_complete_mirror_keeps_the_old_file_and_does_not_delay_the_data_watermark() {
    let mut group = with_mirrors();
    let moved = |volumes: &[u32], from, to| Command::MoveMirrors {
        volumes: volumes.iter().copied().map(mirror).collect(),
        from: NodeId(from),
        to: NodeId(to),
    };
    group.apply(moved(&[1], 1, 2));
    assert_eq!(group.report(2, 60, 1), 60, "node 1 has only complete mirrors and does not bound W_data");
    group.apply(moved(&[2], 1, 3));
    assert_eq!(group.report(2, 70, 1), 70, "fetching a sealed mirror again does not bound W_data");
    let registry = group.registry();
    assert_eq!((registry.mirrors[&mirror(2)], registry.sealed_mirrors[&mirror(2)]), (NodeId(3), false));
    let files: Vec<_> = registry.replaced_files.iter().map(|file| (file.volume, file.whole)).collect();
    assert_eq!(files, [(mirror(1), false), (mirror(2), true)]);
    // The mirror moves back to node 1, which still has its file. The file on node 3 is now obsolete.
    group.apply(moved(&[2], 3, 1));
    group.apply(Command::CompleteMirrors { node: NodeId(1), volumes: vec![mirror(2)] });
    let registry = group.registry();
    assert!(registry.sealed_mirrors[&mirror(2)]);
    assert_eq!(registry.replaced_files.iter().map(|file| file.node).collect::<Vec<_>>(), [NodeId(1), NodeId(3)]);
}

#[test]
fn a_volume_is_extended_only_when_all_of_its_replicas_are_lost() {
    let mut group = Group::new();
    let volume = group.sealed().id;
    let extend = |length| Command::ExtendVolume { volume, node: NodeId(3), length };
    for node in [1, 2] {
        assert_eq!(group.apply(extend(5000)), Response::Refused(Refusal::StalePlan));
        group.apply(Command::LoseNode { node: NodeId(node) });
    }
    assert_eq!(group.apply(extend(5000)), Response::RepairCommitted);
    assert_eq!(group.apply(extend(4500)), Response::Refused(Refusal::StalePlan));
    assert_eq!(group.registry().volume(volume).unwrap().sealed_length, Some(5000));
}
