//! Tests of `judge`: two datacenters compare one key after applying different parts of the logs.

use super::*;
use crate::testing::{BUCKET, body, dc, key, stamp, time, version};

fn at(applied: [u64; 2], settled: u64) -> ReplicaPosition {
    let applied = [(dc(1), time(applied[0])), (dc(2), time(applied[1]))].into_iter().collect();
    ReplicaPosition { applied, settled: time(settled) }
}

fn object(raw: u64, number: u64) -> Stored {
    row(version(stamp(raw, 1), raw, &[], VersionKind::Object(body(number))))
}

fn tombstone(raw: u64) -> Stored {
    row(version(stamp(raw, 2), raw, &[], VersionKind::Tombstone))
}

fn row(version: ObjectVersion) -> Stored {
    Stored::Row(ComparedRow::Version { bucket: BUCKET, key: key("a"), version: Box::new(version) })
}

fn winner(stored: Stored) -> Verdict {
    let Stored::Row(row) = stored else { panic!("no row") };
    Verdict::Differs(Some(row))
}

fn compare(one: (Stored, &ReplicaPosition), other: (Stored, &ReplicaPosition)) -> Verdict {
    let verdict = judge(one.clone(), other.clone());
    assert_eq!(verdict, judge(other, one), "the verdict depends on which datacenter compares");
    verdict
}

#[test]
fn a_change_in_flight_is_not_reported_as_a_difference() {
    let (ahead, behind) = (at([20, 20], 5), at([10, 20], 5));
    assert_eq!(compare((object(15, 1), &ahead), (object(9, 2), &behind)), Verdict::InFlight);
    assert_eq!(compare((object(15, 1), &ahead), (Stored::Nothing, &behind)), Verdict::InFlight);
    assert_eq!(compare((object(15, 1), &ahead), (object(9, 2), &ahead)), winner(object(15, 1)));
    assert_eq!(compare((object(15, 1), &ahead), (Stored::Nothing, &ahead)), winner(object(15, 1)));
    assert_eq!(compare((object(15, 1), &ahead), (tombstone(16), &ahead)), winner(tombstone(16)));
}

#[test]
fn a_missing_row_may_be_a_settled_tombstone_that_was_removed() {
    let settled = at([20, 20], 12);
    assert_eq!(compare((tombstone(11), &settled), (Stored::Nothing, &settled)), Verdict::Equal);
    // Tombstones up to time 12 (the settled time) may have been removed. So either the object was deleted between times
    // 9 and 12 and the tombstone is gone, or the row was lost. The two cases look the same.
    assert_eq!(compare((object(9, 1), &settled), (Stored::Nothing, &settled)), Verdict::Differs(None));
    // While the tombstone exists, it shows that the object was deleted.
    assert_eq!(compare((object(9, 1), &settled), (tombstone(11), &settled)), winner(tombstone(11)));
    assert_eq!(compare((object(13, 1), &settled), (Stored::Nothing, &settled)), winner(object(13, 1)));
    // The other datacenter may have applied a delete and already removed its tombstone, while the delete has not
    // arrived here yet.
    let behind = at([20, 11], 5);
    assert_eq!(compare((object(9, 1), &behind), (Stored::Nothing, &settled)), Verdict::InFlight);
}

#[test]
fn an_intact_row_wins_over_a_damaged_row_and_different_rows_with_equal_stamps_have_no_winner() {
    let position = at([20, 20], 5);
    assert_eq!(compare((Stored::Damaged, &position), (object(9, 1), &position)), winner(object(9, 1)));
    assert_eq!(compare((object(9, 2), &position), (object(9, 1), &position)), Verdict::Differs(None));
    assert_eq!(compare((Stored::Damaged, &position), (Stored::Damaged, &position)), Verdict::Differs(None));
}
