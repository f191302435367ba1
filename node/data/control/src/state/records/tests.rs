//! Tests the encoding of rows and commands: the exact bytes, round trips, and the rejection of damaged bytes.

use meridian_index::kv::MemoryKv;
use proptest::prelude::*;

use super::*;
use crate::{Command, MapNode, NodeAddresses, NodeState, RebuildStage, VolumeExpiry};

fn datacenter(id: u8) -> DatacenterId {
    DatacenterId::new(id).unwrap()
}

fn rows() -> Vec<Row> {
    let info = NodeInfo {
        name: "a-1".parse().unwrap(),
        rack: "r1".to_owned(),
        s3: "h:9000".to_owned(),
        rest: "h:9001".to_owned(),
        grpc: "h:9002".to_owned(),
        bulk: "h:9003".to_owned(),
    };
    vec![
        Row::State(ControlState {
            next_volume: 3,
            next_key: 1 << 20,
            registry_closed: Timestamp::from_raw(300),
            boot_counter: 4,
            registry_version: 5,
            renewed: Incarnation(1),
        }),
        Row::Node(NodeRecord { id: NodeId(1), info, boot_counter: 9, session: RequestId([7; 16]), draining: true }),
        Row::Volume(VolumeRecord {
            id: VolumeId::new(2, datacenter(3)).unwrap(),
            code: "200".parse().unwrap(),
            state: VolumeState::Sealed,
            epoch: Epoch(2),
            generation: FileGeneration(1),
            primary: NodeId(1),
            secondaries: vec![NodeId(4)],
            mirrors: vec![datacenter(1), datacenter(2)],
            sealed_length: Some(4096),
            created: Timestamp::from_raw(200),
            filling: vec![datacenter(4)],
            is_default: true,
            least_code: None,
        }),
        Row::Watermark(WatermarkReport {
            source: datacenter(1),
            meta: Timestamp::from_raw(12),
            data: Timestamp::from_raw(11),
            reported_at: Timestamp::from_raw(13),
            parked: 2,
            held: Some("gap".to_owned()),
        }),
        Row::Peer(PeerRecord {
            datacenter: datacenter(2),
            node: NodeId(1),
            boot_counter: 6,
            session: RequestId([7; 16]),
            incarnation: Incarnation(1),
        }),
        Row::Applied(Applied {
            source: datacenter(1),
            partitions: [(PartitionId(0), Timestamp::from_raw(12)), (PartitionId::CATALOG, Timestamp::from_raw(15))]
                .into(),
        }),
        Row::Progress(NodeProgress {
            source: datacenter(1),
            node: NodeId(2),
            data: Timestamp::from_raw(11),
            parked: 2,
            held: Some("gap".to_owned()),
            moves: 3,
        }),
        Row::Mirror(MirrorRecord { volume: VolumeId::new(2, datacenter(1)).unwrap(), node: NodeId(2) }),
        Row::FeatureLevel(FeatureLevel(1)),
        Row::Copy(CopyRecord {
            volume: VolumeId::new(2, datacenter(3)).unwrap(),
            epoch: Epoch(2),
            replicas: vec![NodeId(1), NodeId(4)],
            replaces: NodeId(1),
            to: NodeId(5),
            primary: NodeId(4),
            began: Timestamp::from_raw(201),
        }),
        Row::ReplacedFile(ReplacedFile {
            node: NodeId(1),
            volume: VolumeId::new(2, datacenter(3)).unwrap(),
            whole: true,
            dropped: false,
        }),
        Row::SealedMirror(SealedMirror {
            volume: VolumeId::new(3, datacenter(1)).unwrap(),
            node: NodeId(2),
            whole: true,
        }),
        Row::LostNode(NodeId(1)),
        Row::Repair(RepairSettings { paused: true }),
        Row::EmptyVolume(EmptyVolume {
            volume: VolumeId::new(2, datacenter(3)).unwrap(),
            nodes: vec![NodeId(1), NodeId(4)],
        }),
        Row::Map(map()),
        Row::Expiry(VolumeExpiry {
            volume: VolumeId::new(2, datacenter(3)).unwrap(),
            ttl_ms: 60_000,
            assigned_until: Timestamp::from_raw(300),
            expires: Timestamp::from_raw(400),
        }),
        Row::Rebuild(RebuildRecord {
            incarnation: Incarnation(3),
            began: Timestamp::from_raw(201),
            stage: RebuildStage::Copying,
        }),
        Row::Recovery(crate::state::group_restart::RecoveryRecord {
            incarnation: Incarnation(3),
            between: (Timestamp::from_raw(12), Timestamp::from_raw(13)),
            is_checked: true,
            shared_volumes: [VolumeId::new(2, datacenter(3)).unwrap()].into(),
            complete_until: None,
        }),
        Row::DroppedRange(DroppedRange {
            first: VolumeId::new(2, datacenter(3)).unwrap(),
            last: VolumeId::new(3, datacenter(3)).unwrap(),
        }),
    ]
}

fn map() -> DatacenterMap {
    let [s3, rest, grpc, bulk, gossip] = [0, 1, 2, 3, 4].map(|port| format!("h:900{port}"));
    let info = NodeInfo { name: "a-1".parse().unwrap(), rack: "r1".to_owned(), s3, rest, grpc, bulk };
    let (grpc_outside, bulk_outside) = ("w:9002".to_owned(), "w:9003".to_owned());
    let addresses = NodeAddresses { info, gossip, grpc_outside, bulk_outside };
    let groups = meridian_topology::GroupPlan {
        control: vec![NodeId(1)],
        learners: vec![NodeId(2)],
        partitions: vec![meridian_topology::Group {
            partitions: 0..16,
            replicas: vec![NodeId(1), NodeId(2)],
            leader: NodeId(2),
            is_splitting: false,
        }],
    };
    let node = MapNode { id: NodeId(1), state: NodeState::Leaving, addresses };
    DatacenterMap { datacenter: datacenter(3), version: 7, nodes: vec![node], groups }
}

fn commands() -> Vec<Command> {
    let rows = rows();
    let (Row::Node(node), Row::Volume(volume)) = (rows[1].clone(), rows[2].clone()) else { unreachable!() };
    let (Row::Mirror(mirror), Row::Peer(peer)) = (rows[7].clone(), rows[4].clone()) else { unreachable!() };
    let Row::Copy(copy) = rows[9].clone() else { unreachable!() };
    let NodeRecord { id, info, boot_counter, session, .. } = node;
    let sealed = volume.clone();
    let (close, epoch, volume_id) = (Some(Timestamp::from_raw(14)), Epoch(1), volume.id);
    vec![
        Command::RegisterNode { node: id, info, gossip: "h:9004".to_owned(), boot_counter, session },
        Command::RegisterPeer(peer),
        Command::LeaseKeys { node: id, count: 1 << 20 },
        Command::CreateVolume {
            code: volume.code,
            primary: id,
            secondaries: volume.secondaries,
            mirrors: volume.mirrors,
            created: volume.created,
            ttl_ms: Some(60_000),
            is_default: false,
        },
        Command::OpenVolume { volume: volume_id },
        Command::BeginSeal { volume: volume_id, epoch },
        Command::FinishSeal { volume: volume_id, epoch, length: 4096 },
        Command::CloseRegistry { at: volume.created },
        Command::Report {
            node: id,
            partitions: 16,
            reports: vec![NodeReport {
                source: datacenter(1),
                applied: vec![(PartitionId(3), Timestamp::from_raw(12))],
                data: Timestamp::from_raw(11),
                reported_at: Timestamp::from_raw(13),
                parked: 2,
                held: Some("gap".to_owned()),
                moves: 3,
            }],
            close,
        },
        Command::AssignMirrors { volumes: vec![mirror.volume], node: mirror.node },
        Command::DrainNode { node: id, draining: true },
        Command::Renew { node: id, incarnation: Incarnation(1) },
        Command::MoveMirrors { volumes: vec![mirror.volume], from: mirror.node, to: NodeId(3) },
        Command::AbandonVolume { volume: volume_id },
        Command::RaiseFeatureLevel { to: FeatureLevel(1) },
        Command::BeginCopy(copy),
        Command::FinishCopy { volume: volume_id, to: NodeId(5) },
        Command::CancelCopy { volume: volume_id, to: NodeId(5) },
        Command::DropFiles { node: id, volumes: vec![volume_id] },
        Command::FilesDropped { node: id, volumes: vec![volume_id] },
        Command::CompleteMirrors { node: id, volumes: vec![mirror.volume] },
        Command::LoseNode { node: id },
        Command::SetRepair(RepairSettings { paused: true }),
        Command::ReportEmpty { node: id, volumes: vec![volume_id] },
        Command::DropMirrors { node: mirror.node, volumes: vec![mirror.volume] },
        Command::LearnMap(map()),
        Command::AddNode(map().nodes.remove(0).addresses),
        Command::SetNodeState { node: id, state: NodeState::Leaving },
        Command::SetGroups { version: 7, groups: map().groups },
        Command::DropExpired { volumes: vec![volume_id], at: Timestamp::from_raw(300) },
        Command::BootstrapAgain { incarnation: Incarnation(3), began: Timestamp::from_raw(201) },
        Command::AdoptVolumes { volumes: vec![sealed] },
        Command::AdvanceRebuild { incarnation: Incarnation(3), to: RebuildStage::Copying },
        Command::SetMirrors {
            volumes: vec![crate::MirrorSet {
                volume: volume_id,
                asked: 2,
                mirrors: vec![datacenter(1)],
                filling: vec![datacenter(2)],
            }],
        },
        Command::EndRecovery { incarnation: Incarnation(3), shared_volumes: [volume_id].into() },
        Command::MergeDropped { volumes: vec![volume_id] },
        Command::ShortenVolume { volume: volume_id, length: 300 },
    ]
}

#[test]
fn golden_bytes() {
    let hexed: Vec<_> = rows().iter().map(|row| hex(&row.encode())).collect();
    assert_eq!(hexed, GOLDEN_ROWS);
    let hexed: Vec<_> = commands().iter().map(|command| hex(&command.encode())).collect();
    assert_eq!(hexed, GOLDEN_COMMANDS);
    let keys: Vec<_> = rows().iter().map(|row| row.key().escape_ascii().to_string()).collect();
    assert_eq!(
        keys,
        [
            "s",
            "n\\x00\\x00\\x00\\x01",
            "v\\x00\\x00\\x02\\x03",
            "w\\x01",
            "p\\x02\\x00\\x00\\x00\\x01",
            "a\\x01",
            "r\\x01\\x00\\x00\\x00\\x02",
            "m\\x00\\x00\\x02\\x01",
            "f",
            "c\\x00\\x00\\x02\\x03",
            "d\\x00\\x00\\x00\\x01\\x00\\x00\\x02\\x03",
            "m\\x00\\x00\\x03\\x01",
            "l\\x00\\x00\\x00\\x01",
            "q",
            "e\\x00\\x00\\x02\\x03",
            "g\\x03",
            "x\\x00\\x00\\x02\\x03",
            "u",
            "o",
            "j\\x00\\x00\\x02\\x03"
        ]
    );
}

const GOLDEN_ROWS: [&str; 20] = [
    "0e010003808040ac02040501068a419d",
    "0e01010103612d3102723106683a3930303006683a3930303106683a3930303206683a39303033090707070707070707\
     0707070707070707015999522b",
    "0e0102830403323030030201010104020102018020c8010104010676205f",
    "0e0103010c0b0d02010367617097575696",
    "0e010402010607070707070707070707070707070707016cfc2ce9",
    "0e01050102000cffff030fbed1b2f5",
    "0e010601020b02010367617003aa63fc53",
    "0e010781040251d093fe",
    "0e01080196e858b0",
    "0e0109830402020104010504c901a150470a",
    "0e010a0183040100a049102b",
    "0e010b810602017efdeb69",
    "0e010c014a89d2fe",
    "0e010d013d1170ed",
    "0e010e83040201042e64eeda",
    "0e010f030701010203612d3102723106683a3930303006683a3930303106683a3930303206683a3930303306683a3930\
     303406773a3930303206773a39303033010101020100100201020200ecbc1a41",
    "0e01108304e0d403ac0290036dc4a68c",
    "0e011103c9010175a74f8a",
    "0e0116030c0d01018304823578d1",
    "0e011783048306655e480f",
];
const GOLDEN_COMMANDS: [&str; 37] = [
    "0d01000103612d3102723106683a3930303006683a3930303106683a3930303206683a3930303306683a393030340907\
     070707070707070707070707070707e78b67c0",
    "0d010102010607070707070707070707070707070707017d667b4e",
    "0d010201808040d8f0384b",
    "0d010303323030010104020102c80101e0d40300da282e2d",
    "0d0104830465676413",
    "0d0105830401f3997729",
    "0d010683040180206440c484",
    "0d0107c8012f1e5f9a",
    "0d01080110010101030c0b0d02010367617003010ef9188a30",
    "0d010901810402ad2f2476",
    "0d010a0101bc71f313",
    "0d010b0101c2e3b2b6",
    "0d010c01810402039121fd01",
    "0d010d8304decb748e",
    "0d010e019d30b5bb",
    "0d010f830402020104010504c901cb576a51",
    "0d01108304059a24eea1",
    "0d0111830405228eab7c",
    "0d0112010183040c567a58",
    "0d011301018304a0396b60",
    "0d0114010181040a0758ef",
    "0d0115013daa832d",
    "0d011601a4026419",
    "0d01170101830410872e80",
    "0d011802018104123b58a8",
    "0d0119030701010203612d3102723106683a3930303006683a3930303106683a3930303206683a3930303306683a3930\
     303406773a3930303206773a39303033010101020100100201020200bbbb9922",
    "0d011a03612d3102723106683a3930303006683a3930303106683a3930303206683a3930303306683a3930303406773a\
     3930303206773a39303033fcfe8d52",
    "0d011b0102bc6d40d5",
    "0d011c07010101020100100201020200a305ac6a",
    "0d011d018304ac0245515e13",
    "0d011e03c901bcb3ba1b",
    "0d011f01830403323030030201010104020102018020c801010401769b9fab",
    "0d012003018ed6cca2",
    "0d01210183040201010102a2a2e35e",
    "0d012603018304b91fd293",
    "0d012701830417ac2231",
    "0d01288304ac028c84be11",
];

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn rows_and_commands_round_trip() {
    for row in rows() {
        assert_eq!(Row::decode(&row.key(), &row.encode()).unwrap(), row);
    }
    for command in commands() {
        assert_eq!(Command::decode(&command.encode(), FeatureLevel::FIRST).unwrap(), command);
    }
}

#[test]
fn a_node_decodes_no_command_of_a_higher_feature_level() {
    let (lower, higher) = (FeatureLevel::NEWEST, FeatureLevel::ARTIFICIAL);
    for command in commands() {
        assert_eq!(Command::decode(&command.encode_at(lower), higher).as_ref(), Ok(&command));
        assert_eq!(Command::decode(&command.encode_at(higher), higher).as_ref(), Ok(&command));
        assert!(matches!(Command::decode(&command.encode_at(higher), lower), Err(RecordError::Version { .. })));
    }
}

#[test]
fn an_extension_needs_level_two() {
    let command = Command::ExtendVolume { volume: VolumeId::from_raw(0x203).unwrap(), node: NodeId(4), length: 300 };
    assert_eq!(hex(&command.encode()), "0d022a830404ac02f285ca3d");
    assert_eq!(Command::decode(&command.encode(), FeatureLevel::NEWEST).as_ref(), Ok(&command));
    assert!(Command::decode(&command.encode(), FeatureLevel::FIRST).is_err());
}

#[test]
fn a_row_stored_under_the_wrong_key_is_refused() {
    let mut kv = MemoryKv::new();
    let (peer, watermark) = (rows()[4].clone(), rows()[3].clone());
    kv.apply([(watermark.key(), Some(peer.encode().into()))].into());
    assert!(matches!(Row::read(&kv, &watermark.key()), Err(RowError::Misplaced { .. })));
    assert!(matches!(Row::read_all(&kv, WATERMARKS), Err(RowError::Misplaced { .. })));
}

proptest! {
    #[test]
    fn damaged_rows_and_commands_are_refused(which: prop::sample::Index, flip: prop::sample::Index) {
        let rows = rows();
        let row = which.get(&rows);
        let commands = commands();
        let command = which.get(&commands).encode();
        for bytes in [row.encode(), command.to_vec()] {
            let bit = flip.index(bytes.len() * 8);
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for damaged in [&flipped[..], &bytes[..bit / 8]] {
                prop_assert!(Row::decode(&row.key(), damaged).is_err());
                prop_assert!(Command::decode(damaged, FeatureLevel::NEWEST).is_err());
            }
        }
    }
}
