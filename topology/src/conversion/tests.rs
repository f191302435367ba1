//! Tests of the choice of the next layout.

use meridian_types::{Coding, FileGeneration, LayoutId, NeedleKey, RemotePlace, Segment, Timestamp, VolumeId};

use super::*;
use crate::coding::tests::{datacenter, nodes, ratio};

fn rule(after_ms: u64, scope: Scope) -> LayoutRule {
    LayoutRule { after_ms, scope, ..LayoutRule::default() }
}

fn volume<'a>(rules: &'a [LayoutRule], layout: Option<&'a Layout>) -> ConvertedVolume<'a> {
    ConvertedVolume {
        code: "201".parse().unwrap(),
        own: datacenter(1),
        mirrors: Some(vec![(datacenter(2), 3), (datacenter(3), 3)]),
        rules: Some(rules),
        age_ms: 100,
        live_bytes: 2000,
        coded_bytes_min: 500,
        layout,
        is_settled: true,
        is_broken: false,
        is_forced: false,
        is_inherited: false,
        are_members_changing: false,
    }
}

/// A layout with 2000 bytes of needles.
fn coded(ratio: Ratio, datacenters: &[u8]) -> Layout {
    let (datacenters, bytes): (Vec<_>, _) =
        (datacenters.iter().copied().map(datacenter).collect(), 2000 / ratio.data());
    let segment = |index: usize| Segment {
        datacenter: datacenters[index * datacenters.len() / ratio.segments()],
        first_key: NeedleKey(0),
        needles: 1,
        index_position: bytes as u64,
        length: bytes as u64,
        hash: [0; 32],
    };
    let (segments, at) = ((0..ratio.segments()).map(segment).collect(), Timestamp::ZERO);
    let (generation, code) = (FileGeneration(1), ReplicaCode::NONE);
    Layout {
        volume: VolumeId::new(1, datacenter(1)).unwrap(),
        id: LayoutId { shared: 1, local: u32::from(datacenters.len() == 1), random: 7 },
        coding: Some(Coding { ratio, generation, code, length: 4000, newest: at, built: at, segments, remote: None }),
        datacenters,
    }
}

#[test]
fn a_volume_follows_the_rules_of_its_age() {
    let (six, rules) = (nodes(&[(1, 1); 6]), [rule(50, Scope::Owner), rule(500, Scope::Across)]);
    let at = |age_ms, layout| plan_conversion(&ConvertedVolume { age_ms, ..volume(&rules, layout) }, &six);
    let (inside, across) = (coded(ratio("4+2"), &[1]), coded(ratio("5+4"), &[1, 2, 3]));
    assert_eq!([at(10, None), at(50, None)], [Conversion::None, Conversion::Inside(ratio("4+2"))]);
    assert_eq!([at(499, Some(&inside)), at(500, Some(&across))], [Conversion::None, Conversion::None]);
    assert!(matches!(at(500, Some(&inside)), Conversion::Across(it, _) if it == ratio("5+4")));
    assert_eq!(at(50, Some(&across)), Conversion::Decode, "the mirrors need their bytes first");
    let small = ConvertedVolume { live_bytes: 499, ..volume(&rules, None) };
    assert_eq!(plan_conversion(&small, &six), Conversion::None);
}

#[test]
fn a_coded_volume_is_compacted_when_its_share_is_deleted() {
    let six = nodes(&[(1, 1); 6]);
    for (scope, layout, due) in
        [(Scope::Owner, coded(ratio("4+2"), &[1]), 1500), (Scope::Across, coded(ratio("5+4"), &[1, 2, 3]), 1000)]
    {
        let rules = [rule(0, scope)];
        let compacts = |live_bytes, is_forced| {
            let volume = ConvertedVolume { live_bytes, is_forced, ..volume(&rules, Some(&layout)) };
            plan_conversion(&volume, &six) != Conversion::None
        };
        assert_eq!([compacts(due + 1, false), compacts(due, false), compacts(100, false)], [false, true, true]);
        assert_eq!([compacts(2000, true), compacts(1999, true), compacts(0, true)], [false, true, false]);
    }
}

#[test]
fn only_the_owner_changes_a_code_across_datacenters_unless_it_is_broken() {
    let (three, layout) = (nodes(&[(1, 1); 3]), coded(ratio("5+4"), &[1, 2, 3]));
    let mirror = ConvertedVolume { own: datacenter(2), mirrors: None, ..volume(&[], Some(&layout)) };
    assert_eq!(plan_conversion(&mirror, &three), Conversion::None);
    assert_eq!(plan_conversion(&ConvertedVolume { is_broken: true, ..mirror }, &three), Conversion::Decode);
    assert_eq!(plan_conversion(&volume(&[], Some(&layout)), &three), Conversion::Decode);
    assert_eq!(
        plan_conversion(&ConvertedVolume { rules: None, ..volume(&[], Some(&layout)) }, &three),
        Conversion::None
    );
}

#[test]
fn a_layout_that_the_remaining_nodes_would_weaken_is_replaced() {
    let (rules, wide) = ([rule(0, Scope::Owner)], coded(ratio("10+4"), &[1]));
    let on = |count: usize| plan_conversion(&volume(&rules, Some(&wide)), &nodes(&vec![(1, 1); count]));
    assert_eq!([on(13), on(3), on(2)], [Conversion::None, Conversion::Inside(ratio("2+1")), Conversion::Decode]);
    let Conversion::Held(reason) = plan_conversion(&volume(&rules, None), &nodes(&[(1, 3); 2])) else { panic!() };
    assert!(reason.contains("loss of 1 node"), "{reason}");
}

#[test]
fn a_layout_without_a_rule_ends_unless_a_clock_may_be_behind() {
    let (three, across) = (nodes(&[(1, 1); 3]), coded(ratio("5+4"), &[1, 2, 3]));
    let with = |after_ms, scope| plan_conversion(&volume(&[rule(after_ms, scope)], Some(&across)), &three);
    assert_eq!(with(AGE_TOLERANCE_MS, Scope::Across), Conversion::None);
    assert_eq!(
        [with(2 * AGE_TOLERANCE_MS, Scope::Across), with(200, Scope::Each)],
        [Conversion::Decode, Conversion::Decode]
    );
}

#[test]
fn the_default_across_datacenters_fits_the_smallest_one() {
    let (rules, mirrors) = ([rule(0, Scope::Across)], Some(vec![(datacenter(2), 4), (datacenter(3), 4)]));
    let volume = ConvertedVolume { mirrors, ..volume(&rules, None) };
    for (count, expected) in [(3, "5+4"), (4, "7+5")] {
        let planned = plan_conversion(&volume, &nodes(&vec![(1, 1); count]));
        assert!(matches!(planned, Conversion::Across(it, _) if it == ratio(expected)), "{planned:?}");
    }
}

#[test]
fn only_the_owner_moves_a_volume_to_a_remote_and_an_heir_may_recall_it() {
    let to = |name: &str| [LayoutRule { remote: Some(name.to_owned()), ..rule(50, Scope::Owner) }];
    let (rules, others, mut tiered) = (to("r"), to("s"), coded(Ratio::without_parity(1), &[1, 2]));
    tiered.coding.as_mut().unwrap().remote = Some(RemotePlace { name: "r".to_owned(), sealed_key: Vec::new() });
    let plan = |volume: ConvertedVolume<'_>| plan_conversion(&volume, &nodes(&[(1, 1); 6]));
    let (upload, there) = (Conversion::Remote("r".to_owned()), || volume(&rules, Some(&tiered)));
    assert_eq!(plan(ConvertedVolume { live_bytes: 1, ..volume(&rules, None) }), upload);
    assert_eq!(plan(ConvertedVolume { mirrors: None, ..volume(&rules, None) }), Conversion::None);
    assert_eq!(plan(ConvertedVolume { age_ms: 0, live_bytes: 1001, ..there() }), Conversion::None);
    assert_eq!(plan(ConvertedVolume { live_bytes: 1000, ..there() }), upload);
    assert_eq!(plan(volume(&others, Some(&tiered))), Conversion::Remote("s".to_owned()));
    assert_eq!(plan(ConvertedVolume { is_settled: false, ..volume(&[], Some(&tiered)) }), Conversion::Decode);
    let mirror = |is_inherited| plan(ConvertedVolume { mirrors: None, is_inherited, ..volume(&[], Some(&tiered)) });
    assert_eq!([mirror(false), mirror(true)], [Conversion::None, Conversion::Decode]);
}
