//! Tests the rows of cloud drives.

use meridian_replicator::StableTimes;
use meridian_types::Timestamp;

use crate::objects::versions;
use crate::testing::{BUCKET, Group, body, delete_in, key, origin_at, put_in, stamp, time};
use crate::{Command, DriveStep, ObjectBody, ObjectVersion, Operation, Outcome, RemoteCopy, VersionMode};

fn group() -> Group {
    let mut group = Group::new(1);
    group.apply(&Command::Close(time(1 << 60)));
    group
}

fn step(group: &mut Group, step: DriveStep) -> bool {
    let read = group.row("k").map(|row| row.stamp);
    group.propose(Operation::Drive { bucket: BUCKET, key: key("k"), read, step }) == Outcome::DriveChanged
}

/// Ten seconds pass, and everything becomes stable.
fn settle(group: &mut Group) -> Timestamp {
    let now = group.greatest().plus_ms(10_000);
    group.apply(&Command::Close(now));
    group.apply(&Command::Stable(StableTimes { meta: now, data: now, settled: now }));
    now
}

fn discover(stable: Timestamp) -> DriveStep {
    DriveStep::Discover { body: Box::new(ObjectBody { chunks: Vec::new(), ..body(9) }), modified_ms: 1, stable }
}

#[test]
fn only_a_confirmed_and_stable_write_is_evicted_and_clients_notice_nothing() {
    let mut group = group();
    group.propose(put_in(VersionMode::Suspended, "k", 1));
    let stable = settle(&mut group);
    for refused in [DriveStep::Evict, DriveStep::Forget, DriveStep::Purge, discover(stable)] {
        assert!(!step(&mut group, refused));
    }
    group.propose(put_in(VersionMode::Suspended, "k", 2));
    let written_ms = group.row("k").unwrap().modified_ms();
    assert!(!versions::bucket_is_empty(&group.kv, BUCKET).unwrap());
    assert!(step(&mut group, DriveStep::Confirm(RemoteCopy::default())));
    assert!(versions::bucket_is_empty(&group.kv, BUCKET).unwrap());
    assert!(!step(&mut group, DriveStep::Evict), "a write with the same timestamp may be in transit");
    settle(&mut group);
    assert!(step(&mut group, DriveStep::Evict));
    let row = group.row("k").unwrap();
    let evicted = row.body().unwrap();
    assert_eq!((row.modified_ms(), &evicted.etag, evicted.chunks.len()), (written_ms, &body(2).etag, 0));
    assert!(step(&mut group, DriveStep::Forget));
    assert!(
        crate::events_behind(&group.kv, crate::testing::dc(1), origin_at(2), 9, &|_| true).unwrap().events.is_empty()
    );
}

#[test]
fn a_response_from_before_a_delete_is_not_recorded_after_its_tombstone_is_gone() {
    let mut group = group();
    let before = settle(&mut group);
    group.propose(delete_in(VersionMode::Suspended, "k"));
    settle(&mut group);
    assert!(step(&mut group, DriveStep::Forget));
    let after = settle(&mut group);
    assert_eq!(group.row("k"), None);
    assert!(!step(&mut group, discover(before)));
    assert!(step(&mut group, discover(after)));
}

#[test]
fn steps_and_remote_copies_have_fixed_bytes() {
    let value = RemoteCopy { etag: "e".to_owned(), written_ms: Some(7), sums: vec![9] };
    let steps = [DriveStep::Confirm(value.clone()), DriveStep::Resend, DriveStep::Evict, DriveStep::Purge];
    assert_eq!(hex::encode(postcard::to_stdvec(&steps).unwrap()), "00016501070109010406");
    let mut body = body(1);
    body.annotations.get_or_insert_default().remote = Some(crate::Stamped { stamp: stamp(5, 1), value });
    assert!(hex::encode(postcard::to_stdvec(&body).unwrap()).ends_with("010000000000000000000105010165010701090000"));
    let row = crate::testing::version(stamp(4, 1), 1, &[], crate::VersionKind::Object(body));
    let bytes = row.encode();
    assert_eq!(ObjectVersion::decode(&bytes).unwrap(), row);
    assert!(ObjectVersion::decode(&bytes[..bytes.len() - 1]).is_err());
}
