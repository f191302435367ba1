//! Transitions, and their merge with everything else that can happen to a version.

use meridian_types::Timestamp;
use proptest::prelude::{ProptestConfig, TestCaseError, prop, prop_assert, prop_assert_eq, proptest};

use super::adopt::{copy, settle};
use crate::testing::{BUCKET, Group, annotate, body, delete, key, put};
use crate::{
    Change, ChunkList, ChunkRef, Command, CopyReason, ListChange, NewList, ObjectOperation, ObjectOutcome,
    ObjectVersion, Operation, Outcome, Refusal, RenameOperation, VersionMode, reclaim,
};

/// Gives `row` the chunks of `body(number)`.
fn transition(row: &ObjectVersion, number: u64) -> Operation {
    let list = ChunkList { chunks: body(number).chunks, first_fids: Vec::from_iter(row.body().unwrap().first_fid()) };
    Operation::Object(ObjectOperation::Transition(ListChange::new(
        BUCKET,
        key("a"),
        row,
        NewList::Copy { class: "C".to_owned(), list },
    )))
}

fn queued(group: &Group) -> Vec<ChunkRef> {
    let rows = reclaim::superseded_after(&group.kv, None, Timestamp::MAX, usize::MAX).unwrap();
    rows.iter().flat_map(|row| row.chunks().to_vec()).collect()
}

fn written() -> (Group, ObjectVersion) {
    let mut group = Group::new(1);
    group.propose(put("a", 1));
    let row = group.object("a").unwrap();
    (group, row)
}

#[test]
fn a_transition_is_refused_after_another_one_during_a_rename_and_behind_the_horizon() {
    let (mut moved, row) = written();
    let (mut reserved, mut late) = (moved.clone(), moved.clone());
    moved.propose(transition(&row, 2));
    assert_eq!(moved.propose(transition(&row, 3)), Outcome::Refused(Refusal::NoSuchVersion));
    reserved.propose(RenameOperation::PrepareMove { bucket: BUCKET, key: key("a"), version: row.stamp, to: key("b") });
    assert_eq!(reserved.propose(transition(&row, 2)), Outcome::Refused(Refusal::BeingRenamed));
    late.apply(&Command::RaiseHorizon { to: Timestamp::MAX });
    assert_eq!(late.propose(transition(&row, 2)), Outcome::Refused(Refusal::TookTooLong));
}

#[test]
fn a_restored_list_leaves_the_queue_of_every_datacenter() {
    let ((mut a, row), mut b) = (written(), Group::new(2));
    a.propose(transition(&row, 2));
    copy(&mut b, &a, CopyReason::DisksLost);
    let undo = Operation::Object(ObjectOperation::Transition(ListChange::new(
        BUCKET,
        key("a"),
        &b.object("a").unwrap(),
        NewList::Earlier,
    )));
    b.propose(undo.clone());
    assert_eq!(b.propose(undo), Outcome::Refused(Refusal::NoSuchVersion));
    a.pull(&b);
    for group in [a, b] {
        assert_eq!((group.object("a").unwrap().chunks(), queued(&group)), (row.chunks(), body(2).chunks));
    }
}

#[test]
fn a_transition_has_fixed_bytes() {
    let (mut group, row) = written();
    group.propose(transition(&row, 2));
    let moved = group.object("a").unwrap();
    let bytes = moved.encode();
    // No annotations before the transition; the stamp; the class; one fid.
    let golden = ["01000000000000000001", "0201", "010143", "01", "81068180c0c4e78a8d09a18695bb08"].concat();
    assert!(hex::encode(&bytes).contains(&golden), "{}", hex::encode(&bytes));
    assert_eq!(ObjectVersion::decode(&bytes).unwrap(), moved);
    assert!((0..bytes.len()).all(|length| ObjectVersion::decode(&bytes[..length]).is_err()));
}

/// Each step is a datacenter, and the number of what it does.
fn check_lists(steps: Vec<(usize, usize)>) -> Result<(), TestCaseError> {
    let (first, mut made) = (written().0, vec![(0, 1)]);
    let mut groups = [first.clone(), Group::new(2), Group::new(3)];
    groups[1].pull(&first);
    for ((at, choice), number) in steps.into_iter().zip(2..) {
        let operation = match (choice, groups[at].object("a")) {
            (0, _) => put("a", number),
            (1, _) => delete("a"),
            (2, _) => annotate("a", None, Change::Tags(Vec::new())),
            (3, _) => annotate("a", None, Change::LegalHold(true)),
            (4, Some(ObjectVersion { stamp: read, .. })) => {
                ObjectOperation::DeleteRead { bucket: BUCKET, key: key("a"), mode: VersionMode::Null, read }.into()
            }
            (5..9, Some(row)) => transition(&row, number),
            _ => {
                let source = groups[(at + 1 + choice % 2) % 3].clone();
                groups[at].pull(&source);
                continue;
            }
        };
        if matches!(groups[at].propose(operation), Outcome::Object(ObjectOutcome::Stored { .. })) {
            made.push((at, number));
        }
    }
    for (to, from) in [(0, 1), (0, 2), (1, 2), (1, 0), (2, 1), (2, 0)] {
        let source = groups[from].clone();
        groups[to].pull(&source);
    }
    let live = |group: &Group| group.object("a").map(|row| row.chunks().to_vec()).unwrap_or_default();
    prop_assert_eq!([live(&groups[1]), live(&groups[2])], [live(&groups[0]), live(&groups[0])]);
    for (at, number) in made {
        let known = [live(&groups[at]), queued(&groups[at])].concat();
        prop_assert!(known.contains(&body(number).chunks[0]), "list {} has leaked", number);
    }
    settle(&mut groups[0], Timestamp::from_raw(1000));
    prop_assert!(groups[0].rows_of(b'W').is_empty());
    Ok(())
}

/// The transition arrives after a lock has brought back an older version, so nothing leads to the earlier list.
#[test]
fn a_late_transition_keeps_the_earlier_list_in_the_queue() {
    check_lists(vec![(2, 6), (1, 0), (2, 3), (0, 12), (0, 5), (1, 0), (0, 10), (0, 2), (1, 4)]).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn datacenters_agree_on_the_list_and_queue_every_other_one(
        steps in prop::collection::vec((0..3_usize, 0..14_usize), 1..24),
    ) {
        check_lists(steps)?;
    }
}
