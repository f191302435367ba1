//! Tests that a query which is sent to another node has the same reply as one that runs here.

use std::fmt::Debug;

use super::*;
use crate::testing::{BUCKET, Group as Partition, dc, key, put};
use crate::{ListQuery, VersionListQuery};

fn sent<Q: Query<Reply: PartialEq + Debug>>(partition: &Partition, query: &Q) -> Q::Reply {
    let reply = decode_reply::<Q>(&respond(&partition.kv, &encode(query))).unwrap();
    assert_eq!(reply, query.run(&partition.kv).unwrap());
    reply
}

fn filled() -> Partition {
    let mut partition = Partition::new(1);
    for (name, number) in [("a", 1), ("b/1", 2), ("b/2", 3)] {
        partition.propose(put(name, number));
    }
    partition
}

#[test]
fn tuples_and_vectors_of_queries_get_their_replies_in_order() {
    let (partition, bucket, own) = (filled(), BUCKET, dc(1));
    let objects = ["a", "missing", "b/2"].map(|name| Object { bucket, key: key(name) }).to_vec();
    let list = List {
        bucket,
        query: ListQuery { delimiter: Some("/".into()), limit: 9, ..ListQuery::default() },
        markers_max: 9,
    };
    let ((found, page), (none, stamps)) =
        sent(&partition, &((objects, list), (Vec::<Users>::new(), LastStamps { own })));
    assert_eq!(found.iter().map(Option::is_some).collect::<Vec<_>>(), [true, false, true]);
    assert_eq!((page.0.entries.len(), page.0.common_prefixes, none), (1, vec!["b/".to_owned()], vec![]));
    assert_eq!(stamps, [found[2].as_ref().unwrap().stamp]);
    let query = VersionListQuery { limit: 9, ..VersionListQuery::default() };
    assert_eq!(sent(&partition, &(ListVersions { bucket, query }, (TotalUsage {}, Head { own }))).0.versions.len(), 3);
}

#[test]
fn a_read_has_the_last_stamps_unless_its_row_is_the_only_one() {
    let partition = filled();
    for (name, is_versioned, has_stamps) in [("a", false, false), ("a", true, true), ("missing", false, true)] {
        let read = Read { bucket: BUCKET, key: key(name), which: Which::Current, is_versioned, own: dc(1) };
        assert_eq!(sent(&partition, &read).1.is_some(), has_stamps, "{name} {is_versioned}");
    }
}

#[test]
fn a_request_has_these_bytes() {
    assert_eq!(
        encode(&(vec![StableMeta {}; 2], User { name: "ann".to_owned() }))[..],
        *b"\x01\0\x02\x65\x65\x43\x03ann"
    );
}

#[test]
fn invalid_requests_and_replies_are_errors() {
    let partition = filled();
    for request in [&[][..], &[2, 101], &[1, 255], &[1, 3], &[1, 0]] {
        decode_reply::<StableMeta>(&respond(&partition.kv, request)).unwrap_err();
    }
    decode_reply::<StableMeta>(&[]).unwrap_err();
}
