//! Tests of the ratios, places and moves of segments.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

pub(crate) fn ratio(text: &str) -> Ratio {
    text.parse().unwrap()
}

pub(crate) fn datacenter(id: u8) -> DatacenterId {
    DatacenterId::new(id).unwrap()
}

/// Nodes from their racks and numbers of disks.
pub(crate) fn nodes(shape: &[(u8, usize)]) -> SegmentNodes {
    let node = |(rack, disks): &(u8, usize)| SegmentNode {
        node: RepairNode { rack: rack.to_string(), free_bytes: 1 << 40, ..RepairNode::default() },
        disks: *disks,
        roomy_disks: *disks,
        held_bytes: 0,
    };
    (1..).map(NodeId).zip(shape.iter().map(node)).collect()
}

fn layout(counter: u32, tolerance: Tolerance, holders: &[NodeId]) -> RepairLayout {
    let place = |(index, node): (u8, &NodeId)| SegmentPlace { index, node: *node, former: None, is_complete: true };
    let (volume, places) = (VolumeId::new(counter, datacenter(1)).unwrap(), (0..).zip(holders).map(place).collect());
    RepairLayout {
        volume,
        id: LayoutId::default(),
        tolerance,
        size_bytes: 1000,
        places,
        is_converting: false,
        has_copy_elsewhere: false,
    }
}

/// Carries out moves until none is planned, and returns their number.
fn settle(nodes: &mut SegmentNodes, layouts: &mut [RepairLayout], balances: bool) -> usize {
    let mut count = 0;
    loop {
        for (id, node) in nodes.iter_mut() {
            let held = layouts.iter().flat_map(|layout| &layout.places).filter(|place| place.node == *id);
            node.held_bytes = 1000 * held.count() as u64;
        }
        let moves = plan_segment_moves(nodes, layouts, balances);
        if moves.is_empty() {
            return count;
        }
        count += moves.len();
        assert!(count < 10_000, "planning does not end");
        for SegmentMove { volume, index, to, .. } in moves {
            let layout = layouts.iter_mut().find(|layout| layout.volume == volume).unwrap();
            layout.places[usize::from(index)] = SegmentPlace { index, node: to, former: None, is_complete: true };
        }
    }
}

#[test]
fn the_default_ratio_follows_the_nodes_and_disks() {
    let of = |disks: &[usize], elsewhere| default_ratio(disks, elsewhere).map(|ratio| ratio.to_string());
    let expected = [(5, "3+2"), (6, "4+2"), (8, "4+2"), (9, "6+3"), (13, "6+3"), (14, "10+4"), (100, "10+4")];
    expected.into_iter().for_each(|(count, ratio)| assert_eq!(of(&vec![1; count], false).unwrap(), ratio));
    assert_eq!((of(&[5], true), of(&[2, 3], true), of(&[1, 1, 1], false)), (None, None, None));
    assert_eq!([of(&[6], false), of(&[2, 2, 2], false)], [Some("4+2".into()), Some("4+2".into())]);
    assert_eq!([of(&[1, 1, 1], true), of(&[9, 1, 1], true)], [Some("2+1".into()), Some("2+1".into())]);
}

#[test]
fn a_default_across_datacenters_survives_one_of_them_and_one_more_segment() {
    assert_eq!((ratio_across(3, 3), ratio_across(3, 4)), (Some(ratio("5+4")), Some(ratio("7+5"))));
    assert_eq!((ratio_across(2, 9), ratio_across(0, 1)), (None, None));
    for (count, nodes) in (3..=10).flat_map(|count| [(count, 1), (count, 9)]) {
        let (ratio, all): (_, Vec<_>) =
            (ratio_across(count.into(), nodes).unwrap(), (1..=count).map(datacenter).collect());
        let places = spread(ratio, &all).unwrap();
        assert!(all.iter().all(|one| places.iter().filter(|it| *it == one).count() + 1 == ratio.parity()));
    }
    assert_eq!(spread(ratio("7+2"), &[1, 2, 3].map(datacenter)), None);
}

#[test]
fn a_rack_code_allows_at_most_the_parity_in_a_rack() {
    let tolerance = Tolerance::new(ratio("4+2"), "010".parse().unwrap());
    let even = nodes(&[(1, 1), (1, 1), (1, 1), (1, 1), (2, 1), (2, 1), (3, 2)]);
    let (places, shares_disk) = tolerance.place(&even, 6, 10, 0).unwrap();
    assert_eq!((tolerance.weakness(&even, &places), shares_disk), (None, false));
    let two_racks = nodes(&[(1, 1), (1, 1), (1, 1), (2, 1), (2, 1), (2, 1)]);
    let (places, _) = tolerance.place(&two_racks, 6, 10, 0).unwrap();
    assert!(tolerance.weakness(&two_racks, &places).unwrap().contains("1 rack"));
    assert!(!tolerance.fits(&two_racks, 6));
}

#[test]
fn a_surviving_node_takes_a_segment_until_a_spare_node_exists() {
    let (mut nodes, tolerance) = (nodes(&[(1, 1); 6]), Tolerance::new(ratio("4+2"), "001".parse().unwrap()));
    let mut layouts = [layout(1, tolerance, &tolerance.place(&nodes, 6, 1000, 0).unwrap().0)];
    nodes.get_mut(&NodeId(3)).unwrap().node.standing = Standing::Silent;
    assert_eq!(settle(&mut nodes, &mut layouts, false), 0, "a spare segment is left, so the node may return");
    nodes.get_mut(&NodeId(3)).unwrap().node.standing = Standing::Gone;
    assert_eq!(settle(&mut nodes, &mut layouts, false), 1);
    nodes.insert(NodeId(7), nodes[&NodeId(1)].clone());
    assert_eq!(settle(&mut nodes, &mut layouts, false), 1);
    assert_eq!(layouts[0].places.iter().map(|place| place.node).collect::<BTreeSet<_>>().len(), 6);
}

#[test]
fn a_decode_uses_local_segments_and_one_other_datacenter() {
    let all: Vec<(u8, DatacenterId)> = (0..9).map(|index| (index, datacenter(1 + index / 3))).collect();
    let without = |lost: &[u8]| all.iter().copied().filter(|(index, _)| !lost.contains(index)).collect::<Vec<_>>();
    assert_eq!(decode_sources(&without(&[0]), datacenter(1), 5), Some(vec![1, 2, 3, 4, 5]));
    assert_eq!(decode_sources(&without(&[0, 4]), datacenter(1), 5), Some(vec![1, 2, 6, 7, 8]));
    assert_eq!(decode_sources(&without(&[0, 3, 4, 5, 6]), datacenter(1), 5), None);
}

proptest! {
    #[test]
    fn moves_end_and_leave_nothing_on_nodes_that_are_gone(
        shape in prop::collection::vec((1..4u8, 1..4usize), 2..12),
        holders in prop::collection::vec(prop::collection::vec(1..14u32, 6), 1..12),
        code in prop::sample::select(vec!["000", "001", "010", "002", "020"]),
        balances in any::<bool>(),
    ) {
        let (mut nodes, tolerance) = (nodes(&shape), Tolerance::new(ratio("4+2"), code.parse().unwrap()));
        nodes.get_mut(&NodeId(1)).unwrap().node.draining = true;
        let holders = holders.iter().map(|holders| holders.iter().copied().map(NodeId).collect::<Vec<_>>());
        let mut layouts: Vec<_> = (1..).zip(holders).map(|(counter, it)| layout(counter, tolerance, &it)).collect();
        settle(&mut nodes, &mut layouts, balances);
        for place in layouts.iter().flat_map(|layout| &layout.places) {
            prop_assert!(nodes.get(&place.node).is_some_and(SegmentNode::is_member));
        }
    }
}

#[test]
fn an_old_file_is_needed_until_the_segments_are_spread_again() {
    let (mut nodes, tolerance) = (nodes(&[(1, 1); 3]), Tolerance::new(ratio("2+1"), ReplicaCode::NONE));
    let mut places = layout(1, tolerance, &[1, 3, 1].map(NodeId)).places;
    let is_needed = |nodes: &_, places: &[_]| tolerance.needs_old_file(nodes, places, 2, NodeId(2));
    assert!(is_needed(&nodes, &places));
    places[0] = SegmentPlace { index: 0, node: NodeId(2), former: Some(NodeId(1)), is_complete: false };
    assert!(is_needed(&nodes, &places), "the first node still has two segments");
    (places[0].former, places[0].is_complete) = (None, true);
    assert!(!is_needed(&nodes, &places));
    nodes.entry(NodeId(1)).and_modify(|it| it.node.standing = Standing::Missed);
    assert!(is_needed(&nodes, &places));
}

#[test]
fn the_last_segments_of_a_datacenter_wait_for_a_silent_node_if_another_datacenter_has_the_volume() {
    let (mut nodes, tolerance) = (nodes(&[(1, 2); 3]), Tolerance::new(Ratio::new(4, 2).unwrap(), ReplicaCode::NONE));
    nodes.get_mut(&NodeId(3)).unwrap().node.standing = Standing::Silent;
    for (has_copy_elsewhere, moves) in [(false, 2), (true, 0)] {
        let layout = RepairLayout { has_copy_elsewhere, ..layout(1, tolerance, &[1, 1, 2, 2, 3, 3].map(NodeId)) };
        assert_eq!(plan_segment_moves(&nodes, &[layout], false).len(), moves);
    }
}
