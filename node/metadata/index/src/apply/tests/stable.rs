//! Tests which data is deleted when the stable times advance, and which is kept. The stable times are the times up to
//! which every datacenter has all writes. When they pass a row, the row is released: data that is no longer needed is
//! deleted. That data is a tombstone, or the log positions (cursors) that the row keeps to detect concurrent writes.

use bytes::Bytes;
use meridian_replicator::StableTimes;

use crate::apply::{RELEASES_IN_COMMAND_MAX, stable};
use crate::kv::WriteSet;
use crate::objects::versions;
use crate::testing::{BUCKET, Group, dc, delete, key, put, put_if, time};
use crate::{Command, Condition, ObjectOutcome, Outcome, Response, VersionKind, keys, partition, reclaim};

fn stable(meta: u64, data: u64, settled: u64) -> StableTimes {
    StableTimes { meta: time(meta), data: time(data), settled: time(settled) }
}

fn release(group: &mut Group, times: StableTimes) -> bool {
    match group.apply(&Command::Stable(times)) {
        Response::Progress { more } => more,
        other => panic!("unexpected response to stable times: {other:?}"),
    }
}

fn tombstones(group: &Group) -> u64 {
    partition::state(&group.kv).unwrap().tombstones
}

#[test]
fn tombstones_are_kept_until_the_settled_time_reaches_them() {
    let mut group = Group::new(1);
    group.propose(put("a", 1));
    group.propose(delete("a"));
    assert_eq!(tombstones(&group), 1);
    release(&mut group, stable(2, 2, 1));
    assert!(group.row("a").is_some_and(|row| row.kind == VersionKind::Tombstone));
    release(&mut group, stable(2, 2, 2));
    assert_eq!((group.row("a"), tombstones(&group)), (None, 0));
    assert_eq!(
        group.propose(put_if("a", 3, Condition::Absent)),
        Outcome::Object(ObjectOutcome::Stored {
            stamp: crate::testing::stamp(3, 1),
            version: crate::VersionId::Null,
            replaced: false
        })
    );
}

/// A damaged row must not fail the command, because that would stop the partition for ever. A comparison with another
/// datacenter replaces the row later.
#[test]
fn a_damaged_row_stays_and_others_are_released() {
    let mut group = Group::new(1);
    group.propose(delete("a"));
    group.propose(delete("b"));
    let damaged = (keys::object_null(BUCKET, &key("a")), Some(Bytes::from_static(b"not a row")));
    group.kv.apply(WriteSet::from([damaged]));
    release(&mut group, stable(2, 2, 2));
    assert_eq!(group.row("b"), None);
    assert!(versions::object_row(&group.kv, BUCKET, &key("a")).is_err());
}

#[test]
fn older_stable_times_change_nothing() {
    let mut group = Group::new(1);
    group.propose(put("a", 1));
    release(&mut group, stable(9, 8, 7));
    let before = group.kv.clone();
    release(&mut group, stable(5, 8, 1));
    assert_eq!(group.kv, before);
    assert_eq!(partition::stable(&group.kv).unwrap(), stable(9, 8, 7));
}

#[test]
fn a_rewritten_row_is_kept_until_its_latest_change_is_settled() {
    let mut group = Group::new(1);
    group.propose(delete("a"));
    group.propose(put("a", 1));
    group.propose(delete("a"));
    assert_eq!(tombstones(&group), 1);
    release(&mut group, stable(2, 2, 2));
    assert_eq!(tombstones(&group), 1);
    release(&mut group, stable(3, 3, 3));
    assert_eq!(tombstones(&group), 0);
}

#[test]
fn stable_rows_drop_their_cursors_and_remote_tombstones_are_removed() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    a.propose(put("x", 1));
    a.propose(delete("y"));
    b.pull(&a);
    b.propose(put("x", 2));
    assert!(!b.row("x").unwrap().cursors.is_empty());
    let greatest = b.greatest().raw();
    assert!(stable::is_stable_due(&b.kv, dc(2), stable(greatest, 0, greatest)).unwrap());
    release(&mut b, stable(greatest, 0, greatest));
    let row = b.row("x").unwrap();
    assert!(row.cursors.is_empty() && row.body().is_some());
    assert_eq!((b.row("y"), tombstones(&b)), (None, 0));
    assert!(!stable::is_stable_due(&b.kv, dc(2), stable(greatest, 0, greatest)).unwrap());
}

#[test]
fn superseded_rows_are_reclaimed_only_past_the_stable_data_time() {
    let mut group = Group::new(1);
    group.propose(put("a", 1));
    group.propose(put("a", 2));
    release(&mut group, stable(2, 1, 2));
    assert!(reclaim::reclaimable(&group.kv, 9).unwrap().is_empty());
    assert!(stable::is_stable_due(&group.kv, dc(1), stable(2, 2, 2)).unwrap());
    release(&mut group, stable(2, 2, 2));
    assert_eq!(reclaim::reclaimable(&group.kv, 9).unwrap().len(), 1);
    assert_eq!(group.rows_of(b'q').len(), 1, "the row must stay queued until it is reclaimed");
}

#[test]
fn one_command_releases_a_bounded_number_of_rows() {
    let mut group = Group::new(1);
    for number in 0..=RELEASES_IN_COMMAND_MAX {
        group.propose(delete(&format!("k{number}")));
    }
    let all = stable(u64::MAX, 0, u64::MAX);
    assert!(release(&mut group, all));
    assert_eq!(tombstones(&group), 1);
    assert!(!release(&mut group, all));
    assert_eq!(tombstones(&group), 0);
}
