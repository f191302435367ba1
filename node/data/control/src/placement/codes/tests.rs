//! Tests of the codes that writes get and that volumes should have.

use meridian_index::{ClassSettings, STANDARD_CLASS};
use meridian_types::{DatacenterId, Epoch, FileGeneration, NodeId, Timestamp, VolumeId};

use super::*;
use crate::{NodeAddresses, NodeInfo, VolumeState};

fn code(text: &str) -> ReplicaCode {
    text.parse().unwrap()
}

/// Each letter is the rack of a member. A capital one is that of a node that is joining.
fn nodes(racks: &str) -> Vec<MapNode> {
    let node = |(id, rack): (u32, char)| {
        let [s3, rest, grpc, bulk, gossip, grpc_outside, bulk_outside] = Default::default();
        let info = NodeInfo { name: "n".parse().unwrap(), rack: rack.to_lowercase().to_string(), s3, rest, grpc, bulk };
        let state = if rack.is_uppercase() { NodeState::Joining } else { NodeState::Member };
        MapNode { id: NodeId(id), state, addresses: NodeAddresses { info, gossip, grpc_outside, bulk_outside } }
    };
    (1..).zip(racks.chars()).map(node).collect()
}

/// A cluster that began with one datacenter, and now has three.
fn grown(configured: ConfiguredCode, standard: Option<&str>, racks: &str, level: u16) -> Codes {
    let row = |choice: &str| {
        let mut settings = ClassSettings::default();
        settings.choose(choice.parse().unwrap());
        ClassRow { name: STANDARD_CLASS.to_owned(), settings, changes: Default::default() }
    };
    let classes = Some(Arc::new(ClassList(standard.map(row).into_iter().collect())));
    Codes::new(configured, classes, Shape { keepers: 2, founders: 1, nodes: &nodes(racks), level: FeatureLevel(level) })
}

fn volume(digits: &str, is_default: bool, least_code: Option<&str>) -> VolumeRecord {
    VolumeRecord {
        id: VolumeId::new(5, DatacenterId::new(1).unwrap()).unwrap(),
        code: code(digits),
        state: VolumeState::Sealed,
        epoch: Epoch(2),
        generation: FileGeneration(1),
        primary: NodeId(1),
        secondaries: (2..).map(NodeId).take(code(digits).local_copies() - 1).collect(),
        mirrors: Vec::new(),
        sealed_length: Some(100),
        created: Timestamp::ZERO,
        filling: Vec::new(),
        is_default,
        least_code: least_code.map(code),
    }
}

#[test]
fn volumes_with_the_default_code_follow_the_cluster_and_named_ones_stay() {
    for (racks, expected) in [("a", "200"), ("aA", "200"), ("aab", "201"), ("abc", "210")] {
        let codes = grown(ConfiguredCode::Auto, None, racks, 2);
        assert_eq!(codes.for_write(None, None), WriteCode { code: code(expected), is_default: true });
        assert_eq!(codes.wanted(&volume("000", true, Some("000"))).code, code(expected));
        assert_eq!(codes.mirrors(&volume("000", true, Some("000"))), (2, true));
        let named = volume("000", false, Some("000"));
        assert_eq!((codes.wanted(&named).code, codes.mirrors(&named)), (code("000"), (0, false)));
    }
    let codes = grown(ConfiguredCode::Auto, None, "aab", 2);
    assert!(codes.wanted(&volume("000", true, None)).ignores_racks);
    assert!(!codes.wanted(&volume("001", false, None)).ignores_racks);
    assert_eq!(codes.wanted(&volume("000", true, Some("002"))).code, code("202"), "a bucket has asked for more");
    assert_eq!(codes.wanted(&volume("002", true, None)).code, code("002"), "auto has never chosen that");
}

#[test]
fn a_second_replica_stays_while_its_next_node_is_awaited() {
    let wanted = |racks| grown(ConfiguredCode::Auto, None, racks, 2).wanted(&volume("201", true, None)).code;
    assert_eq!([wanted("aA"), wanted("a")], [code("201"), code("200")]);
}

#[test]
fn a_named_default_does_not_grow_and_the_standard_class_replaces_it() {
    let default = |standard| grown(ConfiguredCode::Named(code("000")), standard, "aaa", 2).for_write(None, None).code;
    assert_eq!([None, Some("002"), Some("auto")].map(default), ["000", "002", "201"].map(code));
}

#[test]
fn a_code_that_the_first_release_chose_becomes_auto_at_the_next_level() {
    let unmarked = |digits, are_chosen| ConfiguredCode::Unmarked { code: code(digits), are_chosen };
    let wanted = |are_chosen, level| {
        grown(unmarked("000", are_chosen), None, "aaa", level).wanted(&volume("000", true, None)).code
    };
    assert_eq!([wanted(true, 1), wanted(true, 2), wanted(false, 2)], ["200", "201", "200"].map(code));
    let of_a_bucket = volume("000", true, None);
    assert!(!grown(unmarked("001", true), None, "aaa", 2).follows_default(&of_a_bucket));
}

#[test]
fn nothing_changes_before_the_classes_are_known() {
    let record = volume("201", true, Some("000"));
    assert_eq!(Codes::unknown().wanted(&record).code, record.code);
    assert_eq!(Codes::unknown().mirrors(&record).0, 2);
}
