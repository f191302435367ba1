//! Tests of holds, windows and schedules.

use meridian_replicator::StableTimes;
use meridian_types::{BucketId, BucketName, Timestamp};
use proptest::prelude::{prop, prop_assert_eq, proptest};

use crate::history::arrival::omits_write;
use crate::holds::protections;
use crate::record::Row;
use crate::tables::members;
use crate::testing::{BUCKET, Group, dc, put, stamp, time};
use crate::{
    BucketHolds, BucketOperation, Command, ComparedRow, CopiedPart, CopyReason, HoldChange, HoldId, HoldKind, HoldLoss,
    HoldOperation, HoldRefusal, HoldRow, Moment, Mutation, Operation, Outcome, Schedule, full_copy, is_snapshot_name,
    keys,
};

const GRACE_MS: u64 = 60_000;
const DONE: Outcome = Outcome::Hold(Ok(()));

fn second(count: u64) -> Timestamp {
    Timestamp::ZERO.plus_ms(count * 1000)
}

fn name() -> BucketName {
    "photos".parse().unwrap()
}

fn bucket() -> BucketId {
    BucketId::of_creation(name().as_str(), 0, "ann")
}

fn id(number: u8) -> HoldId {
    HoldId([number; 16])
}

fn create(group: &mut Group, owner: &str) {
    group.propose(BucketOperation::Create { name: name(), settings: Default::default(), owner: owner.to_owned() });
}

/// A catalog with the bucket, at second 1,000.
fn catalog(datacenter: u8) -> Group {
    let mut group = Group::catalog(datacenter);
    create(&mut group, "ann");
    advance(&mut group, 1000);
    group
}

fn advance(group: &mut Group, to: u64) {
    group.apply(&Command::Close(second(to)));
}

fn change(group: &mut Group, change: HoldChange) -> Outcome {
    change_as(group, false, change)
}

fn change_as(group: &mut Group, is_by_admin: bool, change: HoldChange) -> Outcome {
    group.propose(Operation::Hold(Box::new(HoldOperation::Change {
        bucket: bucket(),
        grace_ms: GRACE_MS,
        is_by_admin,
        change,
    })))
}

fn hold(group: &mut Group, number: u8, kind: HoldKind, at: u64, watermark: Timestamp) -> Outcome {
    match change(group, HoldChange::Add { id: id(number), kind, moment: Moment::at(second(at)), is_incomplete: false })
    {
        DONE => change(group, HoldChange::Confirm { id: id(number), watermark, locked_until_unix_ms: 0 }),
        refused => refused,
    }
}

fn snapshot(group: &mut Group, number: u8, name: &str) -> Outcome {
    hold(group, number, HoldKind::Snapshot { name: name.to_owned(), turn: None }, 1000, Timestamp::MAX)
}

fn remove(group: &mut Group, number: u8) -> Outcome {
    change(group, HoldChange::Remove { id: id(number), trusted_unix_ms: u64::MAX })
}

fn lock(group: &mut Group, number: u8, until: u64) -> Outcome {
    change(group, HoldChange::Lock { id: id(number), until_unix_ms: second(until).unix_ms() })
}

fn window(group: &mut Group, number: u8, seconds: Option<u64>) -> Outcome {
    change(group, HoldChange::SetWindow { id: id(number), window_ms: seconds.map(|seconds| seconds * 1000) })
}

fn holds(group: &Group) -> BucketHolds {
    BucketHolds::read(&group.kv, bucket()).unwrap()
}

#[test]
fn users_cannot_use_up_the_rows_of_administrators() {
    let (mut group, mut number) = (catalog(1), 0_u64);
    for is_by_admin in [false, true] {
        for count in 0..=256 {
            number += 1;
            let id = HoldId(u128::from(number).to_be_bytes());
            let set = HoldChange::SetWindow { id, window_ms: Some(GRACE_MS + number) };
            let expected = if count < 256 { DONE } else { Outcome::Hold(Err(HoldRefusal::TooMany)) };
            assert_eq!(change_as(&mut group, is_by_admin, set), expected);
        }
    }
}

#[test]
fn a_window_does_not_reach_back_and_outlasts_its_shortening() {
    let (mut a, mut b) = (catalog(1), catalog(2));
    window(&mut a, 1, Some(500));
    advance(&mut b, 1100);
    window(&mut b, 2, Some(100));
    a.pull(&b);
    assert_eq!(holds(&a).window_ms(), Some(500_000), "a concurrent setting has shortened the window");
    advance(&mut a, 2000);
    window(&mut a, 3, None);
    assert_eq!(holds(&a).window_ms(), None);
    let floors = [1100, 2000, 2500, 2501].map(|at| holds(&a).floor(second(at), GRACE_MS));
    assert_eq!(floors, [940, 1500, 2000, 2441].map(second));
    window(&mut a, 4, Some(9000));
    assert_eq!(holds(&a).floor(second(5000), GRACE_MS), second(1500));
}

#[test]
fn a_hold_is_confirmed_only_while_its_moment_is_protected() {
    let mut a = catalog(1);
    let unprotected = Outcome::Hold(Err(HoldRefusal::Unprotected));
    assert_eq!(hold(&mut a, 1, HoldKind::Restore, 500, Timestamp::MAX), unprotected);
    assert_eq!(hold(&mut a, 3, HoldKind::Restore, 500, second(500)), DONE, "a cut has stopped reclaim");
    assert_eq!(hold(&mut a, 4, HoldKind::Restore, 500, Timestamp::MAX), DONE, "another hold keeps the moment");
    assert_eq!([remove(&mut a, 3), remove(&mut a, 4)], [DONE, DONE]);
    assert_eq!(hold(&mut a, 5, HoldKind::Restore, 500, Timestamp::MAX), unprotected);

    let moment = Moment::at(second(1000));
    change(&mut a, HoldChange::Add { id: id(6), kind: HoldKind::Restore, moment, is_incomplete: false });
    assert_eq!((holds(&a).moments().count(), holds(&a).abandoned(second(1100))), (0, vec![]));
    advance(&mut a, 1100);
    assert_eq!(holds(&a).abandoned(second(1100)), [id(6)]);
    let late = HoldChange::Confirm { id: id(6), watermark: Timestamp::MAX, locked_until_unix_ms: 0 };
    assert_eq!(change(&mut a, late), unprotected);
}

#[test]
fn a_lock_wins_against_a_delete_that_has_not_seen_it() {
    let (mut a, mut b) = (catalog(1), catalog(2));
    snapshot(&mut a, 1, "one");
    b.pull(&a);
    assert_eq!([remove(&mut b, 1), lock(&mut a, 1, 3000)], [DONE, DONE]);
    b.pull(&a);
    let locked = Outcome::Hold(Err(HoldRefusal::Locked { until_unix_ms: second(3000).unix_ms() }));
    assert_eq!([remove(&mut b, 1), lock(&mut b, 1, 2000)], [locked.clone(), locked.clone()]);
    advance(&mut b, 3000);
    a.pull(&b);
    assert!(holds(&a).snapshot("one").is_some());
    assert_eq!(change(&mut b, HoldChange::Remove { id: id(1), trusted_unix_ms: 0 }), locked);
    assert_eq!(remove(&mut b, 1), DONE);
}

#[test]
fn the_later_snapshot_of_a_name_keeps_its_suffix() {
    let (mut a, mut b) = (catalog(1), catalog(2));
    assert_eq!([snapshot(&mut a, 1, "one"), snapshot(&mut b, 2, "one")], [DONE, DONE]);
    assert_eq!(snapshot(&mut a, 3, "one"), Outcome::Hold(Err(HoldRefusal::NameTaken)));
    a.pull(&b);
    let names = |group: &Group| holds(group).moments().filter_map(HoldRow::name).collect::<Vec<_>>();
    assert_eq!(names(&a), ["one", "one-02020202"]);
    remove(&mut a, 1);
    b.pull(&a);
    assert_eq!(names(&b), ["one-02020202"]);
    assert!(["a", "2026-12-31-test", &"a".repeat(52)].iter().all(|text| is_snapshot_name(&name(), text)));
    for text in ["", "A", "a-", "a--at-b", "a.b", "20261231t063700z", "2026-12-31t06z", &"a".repeat(53)] {
        assert!(!is_snapshot_name(&name(), text), "{text}");
    }
}

#[test]
fn a_removed_hold_counts_for_a_while_and_does_not_return_after_its_purge() {
    let (mut a, mut b) = (catalog(1), catalog(2));
    snapshot(&mut a, 1, "one");
    b.pull(&a);
    remove(&mut a, 1);
    assert_eq!(holds(&a).protection(second(2000), GRACE_MS).floor, second(940), "the catalog is not closed");
    advance(&mut a, 2000);
    a.apply(&Command::Stable(StableTimes { meta: second(1500), data: second(1500), settled: second(1500) }));
    for (at, left) in [(second(1060), 1), (second(1061), 0)] {
        assert_eq!(holds(&a).protection(at, GRACE_MS).holds.len(), left);
        a.propose(Operation::Hold(Box::new(HoldOperation::Purge { bucket: bucket(), grace_ms: GRACE_MS, at })));
        assert_eq!(holds(&a).rows.len(), left);
    }
    // Only a datacenter with restored disks can be so far behind.
    lock(&mut b, 1, 9000);
    a.pull(&b);
    assert_eq!(holds(&a).rows, []);
}

#[test]
fn holds_survive_the_reuse_of_the_name_and_a_full_copy() {
    let (mut a, mut new) = (catalog(1), Group::catalog(2));
    snapshot(&mut a, 1, "one");
    a.propose(BucketOperation::Delete { name: name(), bucket: bucket() });
    create(&mut a, "bob");
    assert_eq!(hold(&mut a, 2, HoldKind::Fork { fork: BUCKET }, 1000, Timestamp::MAX), DONE);
    assert_eq!(holds(&a).latest().unwrap().owner, "ann");

    let (began, (rows, through)) = (second(1001), full_copy::copied_rows(&a.kv, b"", usize::MAX).unwrap());
    new.apply(&Command::StartCopy { reason: CopyReason::Joining, began, again: false });
    new.apply(&Command::Adopt(Box::new(CopiedPart { began, after: Default::default(), through, rows, logs: vec![] })));
    assert_eq!(holds(&new).rows, holds(&a).rows);
    assert_eq!(protections(&new.kv, &[bucket()], began, GRACE_MS).unwrap(), None);
    assert_eq!(crate::holds::live_moments(&a.kv, None).unwrap().len(), 2);
    assert!(members::groups(&a.kv).unwrap().is_empty() && crate::remote_rows(&a.kv).unwrap().is_empty());
}

#[test]
fn a_new_schedule_deletes_no_snapshot_early() {
    let mut a = catalog(1);
    let schedule = |number, every_ms, keep| HoldChange::SetSchedule {
        id: id(number),
        schedule: Some(Schedule { every_ms, keep, locks: false }),
    };
    change(&mut a, schedule(100, 100_000, 3));
    for (number, at) in [(1, 1000), (2, 1100), (3, 1200), (4, 1300)] {
        advance(&mut a, at);
        assert_eq!(holds(&a).due_turn(second(at).unix_ms(), 10_000), None, "another datacenter comes first");
        let turn = Some(holds(&a).due_turn(second(at + 10).unix_ms(), 10_000).unwrap());
        hold(&mut a, number, HoldKind::Snapshot { name: format!("s{at}"), turn }, at, Timestamp::MAX);
        assert_eq!(holds(&a).due_turn(second(at + 99).unix_ms(), 0), None);
    }
    assert_eq!(holds(&a).expired(second(9000).unix_ms()), [id(1)], "the last three stay at any age");
    change(&mut a, schedule(101, 1000, 1));
    assert_eq!(holds(&a).expired(second(1399).unix_ms()), [id(1)]);
    assert_eq!(holds(&a).expired(second(1400).unix_ms()), [id(1), id(2)]);
}

#[test]
fn a_moment_is_incomplete_only_for_the_bucket_of_an_omitted_write() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    (1..=3).for_each(|number| drop(b.propose(put("key", number))));
    a.pull(&b);
    let omits = |bucket, included, at| {
        omits_write(&a.kv, bucket, &Moment { time: time(at), others: [(dc(2), time(included))].into() }).unwrap()
    };
    assert!(omits(BUCKET, 2, 9) && omits(BUCKET, 0, 1));
    assert!(!omits(BUCKET, 3, 9) && !omits(BUCKET, 2, 2) && !omits(bucket(), 0, 9));
}

proptest! {
    #[test]
    fn holds_converge_in_any_order(steps in prop::collection::vec((0usize..3, 0u8..7, 0u8..6), 0..40)) {
        let mut groups = [1, 2, 3].map(catalog);
        for ((at, step, other), number) in steps.into_iter().zip(0u8..) {
            let (source, group) = (groups[(at + 1 + usize::from(other % 2)) % 3].clone(), &mut groups[at]);
            match step {
                0 | 1 => drop(snapshot(group, number, ["one", "two"][usize::from(other % 2)])),
                2 => drop(remove(group, other)),
                3 => drop(lock(group, other, 998 + u64::from(number % 5))),
                4 => drop(window(group, number, (other > 0).then_some(other.into()))),
                _ => group.pull(&source),
            }
        }
        for (at, from) in [(0, 1), (0, 2), (1, 2), (1, 0), (2, 0), (2, 1)] {
            let source = groups[from].clone();
            groups[at].pull(&source);
        }
        prop_assert_eq!(groups[0].rows_of(b'h'), groups[1].rows_of(b'h'));
        prop_assert_eq!(groups[0].rows_of(b'h'), groups[2].rows_of(b'h'));
    }
}

#[test]
fn a_loss_outlives_a_concurrent_change_and_stays_accepted() {
    let (mut a, mut b) = (catalog(1), catalog(2));
    let loss_in = |group: &Group| BucketHolds::read(&group.kv, bucket()).unwrap().rows[0].loss;
    snapshot(&mut a, 1, "s");
    b.pull(&a);
    change(&mut a, HoldChange::Lose { id: id(1), loss: HoldLoss::Found });
    advance(&mut b, 2000);
    assert_eq!(lock(&mut b, 1, 3000), DONE);
    a.pull(&b);
    assert_eq!(loss_in(&a), Some(HoldLoss::Found));
    for loss in [HoldLoss::Accepted, HoldLoss::Found] {
        change(&mut a, HoldChange::Lose { id: id(1), loss });
    }
    b.pull(&a);
    assert_eq!([loss_in(&a), loss_in(&b)], [Some(HoldLoss::Accepted); 2]);
}

#[test]
fn holds_have_fixed_bytes() {
    let row = HoldRow {
        id: id(1),
        bucket: BucketId([2; 16]),
        bucket_name: "abc".parse().unwrap(),
        owner: "o".to_owned(),
        kind: HoldKind::Snapshot { name: "s".to_owned(), turn: None },
        moment: Moment { time: time(5), others: [(dc(2), time(4))].into() },
        is_incomplete: false,
        created: stamp(6, 1),
        updated: stamp(7, 1),
        is_confirmed: true,
        has_suffix: false,
        locked_until_unix_ms: 9,
        removed: None,
        changes: [(dc(1), time(7))].into(),
        loss: Some(HoldLoss::Found),
        is_by_admin: false,
    };
    let (mut record, place, ids) =
        (row.to_record(), keys::hold(row.bucket, row.id), ["01".repeat(16), "02".repeat(16)]);
    let body = format!("{}03616263016f0001730005010204000601070101000900010107010000", ids.concat());
    assert_eq!(hex::encode(&record[..record.len() - 4]), format!("af01{body}"));
    assert_eq!(hex::encode(Mutation::Holds(vec![row.clone()]).encode()), format!("010a01{body}"));
    assert_eq!(hex::encode(&place), format!("68{}{}", ids[1], ids[0]));
    assert_eq!(ComparedRow::decode(&place, &record).unwrap(), ComparedRow::Hold(Box::new(row)));
    record[5] ^= 1;
    assert!(HoldRow::from_record(&record).is_err());
}
