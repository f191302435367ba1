//! The steps of layouts, and their golden bytes.

use meridian_types::{Coding, FileGeneration, NeedleKey, Ratio, RemotePlace, ReplicaCode, Segment};

use super::super::command::Command;
use super::*;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn volume() -> VolumeId {
    VolumeId::from_raw(769).unwrap()
}

fn layout(local: u32) -> Layout {
    let (datacenter, first_key) = (volume().datacenter(), NeedleKey(5));
    let segment = Segment { datacenter, first_key, needles: 1, index_position: 64, length: 99, hash: [7; 32] };
    let coding = Coding {
        ratio: Ratio::new(2, 1).unwrap(),
        generation: FileGeneration(1),
        code: ReplicaCode::NONE,
        length: 4096,
        newest: Timestamp::ZERO,
        built: Timestamp::ZERO,
        segments: vec![segment; 3],
        remote: None,
    };
    let id = LayoutId { shared: 0, local, random: 9 };
    Layout { volume: volume(), id, datacenters: vec![datacenter], coding: Some(coding) }
}

fn begin(local: u32) -> LayoutChange {
    LayoutChange::Begin { layout: layout(local), nodes: NODES.into(), converter: Some(NODES[0]) }
}

/// The record after the first layout was released, and then `changes` were applied.
fn after(changes: Vec<LayoutChange>) -> LayoutRecord {
    let (mut record, own) = (LayoutRecord::new(volume()), volume().datacenter());
    apply(&mut record, own, begin(1));
    apply(&mut record, own, LayoutChange::Finish { layout: layout(1) });
    release(&mut record, layout(1).id);
    changes.into_iter().for_each(|change| apply(&mut record, own, change));
    record
}

#[test]
fn a_repair_and_a_conversion_exclude_each_other() {
    let repair = || LayoutChange::Move { id: layout(1).id, index: 0, from: NODES[0], to: NodeId(4) };
    assert!(after(vec![begin(2)]).pending.is_some());
    assert!(after(vec![repair(), begin(2)]).pending.is_none());
    let record = after(vec![begin(2), repair(), LayoutChange::Finish { layout: layout(2) }]);
    assert_eq!((record.newest_id(), &record.cancelled[..]), (layout(1).id, &[layout(2).id][..]));
    assert!(!record.gives_up(layout(1).id, 0, NODES[0]), "the new place is not complete yet");
}

#[test]
fn a_written_layout_is_never_cancelled_and_waits_for_every_holder() {
    let id = layout(2).id;
    let (finish, checked) = (LayoutChange::Finish { layout: layout(2) }, LayoutChange::Checked { id, node: NODES[0] });
    let record = after(vec![begin(2), finish, LayoutChange::Cancel { id }, checked]);
    assert_eq!(record.newest_id(), id);
    assert!(may_confirm(&record, &NODES[..1]) && !may_confirm(&record, &NODES[..2]));
    assert!(!record.gives_up(layout(1).id, 0, NODES[0]));
}

#[test]
fn a_former_holder_keeps_its_file_until_it_withdraws() {
    let (id, old) = (layout(1).id, NodeId(4));
    let former = |seen, former| LayoutChange::Former { id, index: 0, seen, former };
    let gives_up = |changes| after(changes).gives_up(id, 0, old);
    assert!(gives_up(Vec::new()) && !gives_up(vec![former(None, Some(old))]));
    assert!(!gives_up(vec![former(None, Some(old)), former(None, Some(NodeId(5)))]));
    assert!(gives_up(vec![former(None, Some(old)), former(Some(old), None)]));
    let command = Command::Layouts(vec![(volume(), former(None, Some(old)))]).encode();
    assert_eq!(command[..command.len() - 4], [0x0d, 1, 0x22, 1, 0x81, 6, 0x0b, 0, 1, 9, 0, 0, 1, 4]);
}

#[test]
fn golden_bytes() {
    let (id, node, disks) = (layout(1).id, NODES[0], NodeDisks { node: NODES[1], count: 4, roomy: 3 });
    let files = || Layout { coding: None, ..layout(2) };
    let changes = [
        LayoutChange::Begin { layout: files(), nodes: vec![node], converter: Some(node) },
        LayoutChange::Cancel { id },
        LayoutChange::Finish { layout: files() },
        LayoutChange::Adopt { layout: files(), nodes: vec![node] },
        LayoutChange::Report { id, index: 2, node, is_complete: true },
        LayoutChange::Checked { id, node },
        LayoutChange::Confirm,
        LayoutChange::Release { id },
        LayoutChange::Move { id, index: 2, from: node, to: NODES[1] },
        LayoutChange::RemoveReplica { replicas: NODES.into(), node, primary: NODES[1] },
        LayoutChange::Drop,
    ];
    let at = Timestamp::ZERO;
    let commands = [Command::Layouts(changes.map(|it| (volume(), it)).into()), Command::ReportDisks(disks)];
    let health = crate::HealthRecord { revision: 2, present: "p".to_owned(), events: "e".to_owned() };
    let commands = commands
        .into_iter()
        .chain([Command::Compact { at }, Command::SetHealth(health.clone())])
        .map(|command| command.encode().to_vec());
    let rows = [Row::Layouts(after(Vec::new())), Row::Disks(disks), Row::Compaction(at), Row::Health(health)]
        .map(|row| row.encode());
    let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let found: Vec<String> = commands.chain(rows).map(|it| hex(it).replace(&"07".repeat(32), "HASH")).collect();
    let expected = [
        "0d01220b810600810600020901010001010101810601000109810602810600020901010081060381060002090101000101810604\
         0001090201018106050001090181060681060700010981060800010902010281060903010203010281060afed1b6d3",
        "0d0123020403c00a4af5",
        "0d012400caa3048c",
        "0d012502017001659f4371aa",
        "0e011281060181060001090101010201010330303080200000030105014063HASH0105014063HASH0105014063HASH0003000100\
         010102000102030001000000010900000000000000db10054e",
        "0e0113020403ac64b7ff",
        "0e011400703868ae",
        "0e0115020170016545e2cd34",
    ];
    assert_eq!(found, expected);
}

fn tiered(shared: u32) -> Layout {
    let (coded, remote) = (layout(0), Some(RemotePlace { name: "r".to_owned(), sealed_key: vec![8] }));
    let single =
        |it: Coding| Coding { ratio: Ratio::without_parity(1), segments: it.segments[..1].into(), remote, ..it };
    Layout { id: LayoutId { shared, ..coded.id }, coding: coded.coding.map(single), ..coded }
}

#[test]
fn a_key_that_is_resealed_during_an_upload_stays() {
    let begin = LayoutChange::Begin { layout: tiered(1), nodes: Vec::new(), converter: Some(NODES[0]) };
    let reseal = LayoutChange::Reseal { id: tiered(1).id, sealed_key: vec![9] };
    let record = after(vec![begin, reseal, LayoutChange::Finish { layout: tiered(1) }]);
    assert_eq!(record.tiered().next().unwrap().2.sealed_key, [9]);
}

#[test]
fn a_replaced_remote_layout_is_retired_and_has_golden_bytes() {
    let (adopt, id) = (|shared| LayoutChange::Adopt { layout: tiered(shared), nodes: Vec::new() }, tiered(2).id);
    let damaged = LayoutChange::Damaged { id, index: 0, position: Some(6) };
    let record = after(vec![adopt(1), adopt(2), LayoutChange::Release { id }, damaged.clone()]);
    let row = row(&after(vec![adopt(1), adopt(2)]), record);
    assert_eq!(Row::decode_any(&row.encode()), Ok(row.clone()));
    let hex = |bytes: &[u8]| bytes[..bytes.len() - 4].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let expected = "0e011281060181060200090101010100010330303080200000010105014063HASH0101720108\
                    000000020009000000000101000901720163000001020009000600";
    assert_eq!(hex(&row.encode()).replace(&"07".repeat(32), "HASH"), expected);
    let changes = [
        LayoutChange::Recalled { seen: id },
        LayoutChange::Reseal { id, sealed_key: vec![8] },
        damaged,
        LayoutChange::Unused { id, since: Some(Timestamp::ZERO) },
        LayoutChange::Deleted { id },
        LayoutChange::ConfirmDeletes { through: Timestamp::ZERO },
    ];
    let expected = "0d01220681060c02000981060d020009010881060e02000900010681060f020009010081061002000981061100";
    assert_eq!(hex(&Command::Layouts(changes.map(|it| (volume(), it)).into()).encode()), expected);
}
