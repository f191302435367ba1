//! Tests of applying batches from the replication logs of other datacenters. A cursor is the position up to which such
//! a log has been applied. A closed timestamp is a datacenter's promise that its later writes get greater timestamps.
//! The incarnation of a log increases when its datacenter starts a new log after losing entries.

use bytes::Bytes;
use meridian_replicator::{Batch, Cursor, CursorVector, LogEntry};
use meridian_types::{Incarnation, LogPosition, Sequence, Stamp};

use crate::testing::{
    BUCKET, Group, attempt, body, chunk, create_upload, dc, delete, key, put, put_if, seen, stamp, time, upload_id,
};
use crate::{
    BucketOperation, Command, Condition, ConflictRow, ForeignOutcome, LostWrite, Mutation, ObjectOutcome, Operation,
    Outcome, Part, PartChoice, ReclaimRow, Refusal, UploadOperation, UploadOutcome, VersionKind, VersionMode,
    conflicts, partition, reclaim,
};

#[test]
fn applied_batches_advance_the_cursor_and_keep_their_entries() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    a.propose(put("x", 1));
    a.propose(put("y", 2));
    a.apply(&Command::Close(time(70)));
    let outcome = b.deliver(a.batch(&b.cursor(1), 99));
    let position = partition::log_head(&a.kv, dc(1)).unwrap().position;
    assert_eq!(outcome, ForeignOutcome::Applied(Cursor { position, applied_through: time(70) }));
    assert_eq!((b.cursor(1).position, partition::cursors(&b.kv).unwrap().len()), (position, 1));
    assert_eq!((b.row("x"), b.row("y")), (a.row("x"), a.row("y")));
    assert_eq!(b.rows_of(b'l'), a.rows_of(b'l'), "entries must be stored unchanged, for relays");
    let state = partition::state(&b.kv).unwrap();
    assert_eq!((state.greatest, state.closed, state.cursors), (time(2), time(0), seen(&[(1, 2)])));
}

#[test]
fn an_empty_batch_advances_only_the_closed_timestamp() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    a.apply(&Command::Close(time(70)));
    b.pull(&a);
    assert_eq!(b.cursor(1), Cursor { position: LogPosition::start(dc(1)), applied_through: time(70) });
    assert!(matches!(b.propose(put("x", 1)), Outcome::Object(ObjectOutcome::Stored { .. })));
    assert_eq!(b.greatest(), time(1), "a remote closed timestamp must not raise local stamps");
}

#[test]
fn batches_that_do_not_follow_the_cursor_are_ignored() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    let start = b.cursor(1);
    a.propose(put("x", 1));
    let first = a.batch(&start, 99);
    b.deliver(first.clone());
    let (after_first, before) = (b.cursor(1), b.kv.clone());
    assert_eq!(b.deliver(first), ForeignOutcome::Ignored(after_first), "a duplicate");
    a.propose(delete("x"));
    let second = a.batch(&after_first, 99);
    assert_eq!(b.deliver(a.batch(&start, 99)), ForeignOutcome::Ignored(after_first), "an overlap");
    assert_eq!(b.kv, before);
    let mut late = Group::new(3);
    late.level = meridian_types::FeatureLevel::FIRST; // a higher one would be stored
    assert_eq!(late.deliver(second), ForeignOutcome::Ignored(start), "a gap");
    assert!(late.kv.rows().is_empty());
}

#[test]
fn writes_after_a_merge_get_greater_stamps() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    a.apply(&Command::Close(time(100)));
    a.propose(put("x", 1));
    b.pull(&a);
    let mut proposal = b.proposal(put("x", 2));
    proposal.stamp = stamp(50, 2); // a slow clock
    assert_eq!(b.submit(proposal.clone()), Outcome::Refused(Refusal::Restamp { above: time(101) }));
    proposal.stamp = stamp(102, 2);
    b.submit(proposal);
    a.pull(&b);
    assert_eq!(a.object("x").unwrap().body().unwrap(), &body(2));
    for group in [&a, &b] {
        assert!(conflicts::conflicts(&group.kv, None, 9).unwrap().is_empty(), "sequential writes must not conflict");
    }
}

#[test]
fn concurrent_writes_converge_and_the_loser_is_recorded() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    a.propose(put("x", 1));
    b.propose(put("x", 2)); // the same timestamp: the datacenter with the greater id wins
    let (lost, won) = (a.row("x").unwrap(), b.row("x").unwrap());
    a.pull(&b);
    b.pull(&a);
    for group in [&a, &b] {
        assert_eq!(group.row("x").as_ref(), Some(&won));
        let conflict = ConflictRow::Object {
            bucket: BUCKET,
            key: key("x"),
            winner: won.stamp,
            loser: lost.stamp,
            lost: LostWrite::Object { size: 1001, etag: body(1).etag },
        };
        assert_eq!(conflicts::conflicts(&group.kv, None, 9).unwrap(), [conflict]);
        assert!(conflicts::conflicts(&group.kv, Some(lost.stamp), 9).unwrap().is_empty());
        let queue = reclaim::superseded_after(&group.kv, None, won.stamp.timestamp, 9).unwrap();
        assert_eq!((queue.len(), queue[0].superseding), (1, won.stamp));
        assert_eq!(queue[0].row, ReclaimRow::Version(lost.clone()));
    }
}

#[test]
fn late_entries_do_not_undo_a_delete() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    a.propose(put("x", 1));
    b.pull(&a);
    b.propose(delete("x"));
    c.pull(&b);
    assert_eq!(c.row("x").unwrap().kind, VersionKind::Tombstone);
    c.pull(&a);
    assert_eq!(c.object("x"), None);
    assert!(conflicts::conflicts(&c.kv, None, 9).unwrap().is_empty(), "a delete after a write must not conflict");
    assert_eq!(c.rows_of(b'q').len(), 1, "a write that loses on arrival must be queued");
}

#[test]
fn deletes_that_lose_a_conflict_are_recorded() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    a.propose(delete("x"));
    b.propose(put("x", 2));
    a.pull(&b);
    let conflicts = conflicts::conflicts(&a.kv, None, 9).unwrap();
    assert!(matches!(conflicts[..], [ConflictRow::Object { lost: LostWrite::Delete, .. }]));
    assert!(a.object("x").is_some());
}

#[test]
fn conditions_and_write_freezes_do_not_apply_to_remote_entries() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    b.propose(put("x", 1));
    a.apply(&Command::Close(time(9)));
    a.propose(put_if("x", 2, Condition::Absent));
    b.apply(&Command::WriteFreeze { bucket: BUCKET, attempt: attempt(1, 1), raised: true });
    b.pull(&a);
    assert_eq!(b.object("x").unwrap().body().unwrap(), &body(2));
}

#[test]
fn logs_can_be_pulled_through_a_relay() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    a.propose(put("x", 1));
    a.propose(put("x", 2));
    b.pull(&a);
    let outcome = c.deliver(b.batch(&c.cursor(1), 1));
    assert!(matches!(outcome, ForeignOutcome::Applied(cursor) if cursor.applied_through == time(1)));
    c.deliver(b.batch(&c.cursor(1), 99));
    assert_eq!((c.row("x"), c.cursor(1)), (a.row("x"), b.cursor(1)));
    c.pull(&a);
}

fn entry(stamp: Stamp, mutation: Bytes) -> Bytes {
    let (incarnation, sequence, cursors) = (Incarnation(0), Sequence(1), CursorVector::new());
    LogEntry { stamp, incarnation, sequence, cursors, mutation, trace: None, requester: None, is_decided: false }
        .encode()
        .into()
}

#[test]
fn a_batch_with_an_invalid_entry_is_rejected_entirely() {
    let object = |mode, kind| Mutation::Object { bucket: BUCKET, key: key("x"), mode, kind }.encode();
    let good = object(VersionMode::Null, VersionKind::Tombstone);
    let mut newer = good.to_vec();
    newer[0] = 9;
    let bucket = |group: &mut Group| {
        let (name, owner) = ("photos".parse().unwrap(), String::new());
        let settings = crate::BucketSettings::default();
        group.propose(BucketOperation::Create { name, settings, owner });
        let found = partition::log_entries(&group.kv, dc(1), Incarnation(0), Sequence(1), 1, usize::MAX).unwrap();
        LogEntry::decode(&found[0]).unwrap().mutation
    };
    let cases = [
        (entry(stamp(5, 1), newer.into()), "upgrade this program"),
        (entry(stamp(5, 1), Bytes::new()), "empty"),
        (entry(stamp(5, 1), object(VersionMode::Versioned, VersionKind::Tombstone)), "tombstone as a new"),
        (entry(stamp(5, 1), bucket(&mut Group::catalog(1))), "does not belong"),
        (entry(stamp(5, 3), good.clone()), "stamp of origin 3"),
        (Bytes::from_static(b"no record"), "entry 1"),
    ];
    for (bad, reason) in cases {
        let mut group = Group::new(2);
        group.level = meridian_types::FeatureLevel::FIRST; // a higher one would be stored
        let after = LogPosition::start(dc(1));
        let batch = Batch { source: dc(1), after, entries: vec![bad], closed: time(5) };
        match group.deliver(batch) {
            ForeignOutcome::Rejected { cursor, reason: found } => {
                assert_eq!(cursor, Cursor::start(dc(1)));
                assert!(found.contains(reason), "{found:?} does not say {reason:?}");
            }
            other => panic!("got {other:?}, expected a rejection with {reason:?}"),
        }
        assert!(group.kv.rows().is_empty());
    }
}

#[test]
fn lost_entries_of_the_local_log_are_recovered_from_another_datacenter() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    a.propose(put("x", 1));
    let mut last = a.clone(); // the only replica that survives; it does not receive the following commands
    a.propose(put("x", 2));
    a.propose(create_upload("big", upload_id(1, 1)));
    a.apply(&Command::Close(time(90)));
    a.propose(delete("y"));
    b.pull(&a);

    let own = last.head_of(dc(1));
    let batch = b.batch(&Cursor { position: own.position, applied_through: own.closed }, 99);
    assert!(matches!(last.deliver(batch.clone()), ForeignOutcome::Applied(_)));
    assert!(matches!(last.deliver(batch), ForeignOutcome::Ignored(_)), "the batch was applied twice");
    assert_eq!(last.head_of(dc(1)), a.head_of(dc(1)));
    assert_eq!((last.row("x"), last.row("y"), last.rows_of(b'l')), (a.row("x"), a.row("y"), a.rows_of(b'l')));
    assert!(conflicts::conflicts(&last.kv, None, 9).unwrap().is_empty());

    // The log of the surviving replica continues under a new incarnation. `b` has the last entries of the old
    // incarnation, and `c` does not. Both `b` and `c` must be able to pull the new incarnation.
    last.apply(&Command::RaiseIncarnation { to: Incarnation(1) });
    last.propose(put("z", 3));
    for group in [&mut b, &mut c] {
        group.pull(&last);
        assert_eq!(group.row("z"), last.row("z"));
    }
}

#[test]
fn a_batch_from_a_diverged_copy_of_the_local_log_is_rejected() {
    let (mut a, mut last) = (Group::new(1), Group::new(1));
    a.propose(put("x", 1));
    last.propose(put("x", 2));
    let (other, own) = (a.head_of(dc(1)), last.head_of(dc(1)));
    a.propose(put("y", 3));
    let batch = a.batch(&Cursor { position: other.position, applied_through: other.closed }, 99);
    assert!(matches!(last.deliver(batch), ForeignOutcome::Rejected { .. }));
    assert_eq!(last.head_of(dc(1)), own);
}

#[test]
fn recovering_the_completion_of_an_upload_moves_its_parts_to_the_object() {
    let (mut a, mut b, upload) = (Group::new(1), Group::new(2), upload_id(1, 1));
    a.propose(create_upload("x", upload));
    for number in 1..=2 {
        let part = Part {
            size: 9,
            etag: format!("{number:032x}"),
            chunks: vec![chunk(u64::from(number), 9)],
            stored: time(3),
            checksums: Vec::new(),
        };
        a.propose(UploadOperation::PutPart { bucket: BUCKET, key: key("x"), upload, number, part });
    }
    let mut last = a.clone();
    let parts = vec![PartChoice { number: 1, etag: format!("{:032x}", 1) }];
    let (mode, condition, checksums) = (VersionMode::Null, Condition::None, Vec::new());
    let key = key("x");
    let complete =
        Operation::Upload(UploadOperation::Complete { bucket: BUCKET, key, upload, parts, mode, condition, checksums });
    assert!(matches!(a.propose(complete), Outcome::Upload(UploadOutcome::Completed { .. })));
    b.pull(&a);
    let own = last.head_of(dc(1));
    last.deliver(b.batch(&Cursor { position: own.position, applied_through: own.closed }, 99));
    for rows in [b'o', b'z', b'u', b'p', b'q'] {
        assert_eq!(last.rows_of(rows), a.rows_of(rows), "{}", char::from(rows));
    }
}
