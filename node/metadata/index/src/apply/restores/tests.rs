//! Restores of one key, against clients and restores in other datacenters.

use meridian_replicator::StableTimes;
use meridian_types::{Incarnation, Timestamp};
use proptest::prelude::{prop_assert_eq, proptest};

use crate::record::Row;
use crate::restores::{last_job, object_at, open_jobs};

use crate::restores::row::RestoreFence;
use crate::testing::{
    BUCKET, Group, annotate, body, chunk, dc, delete, delete_in, key, put, put_in, stamp, time, version,
};
use crate::{
    Change, ChunkList, Command, HoldId, Moment, MoveOutcome, ObjectOperation, ObjectOutcome, ObjectVersion, Operation,
    Original, Outcome, Refusal, RenameOperation, RestoreContent, RestoreJob, RestoreOperation, RestoreOutcome,
    RestorePhase, RestoreProgress, RestoreWrite, VersionKind, VersionMode, earlier_list, lost_versions,
};

const MODES: [VersionMode; 3] = [VersionMode::Null, VersionMode::Suspended, VersionMode::Versioned];

fn second(number: u64) -> Timestamp {
    Timestamp::from_unix_ms(1_790_000_000_000 + number * 1000)
}

/// Applies the operation just after the beginning of a second.
fn at(group: &mut Group, number: u64, operation: Operation) -> Outcome {
    group.apply(&Command::Close(second(number)));
    group.propose(operation)
}

fn settle(group: &mut Group, number: u64) {
    let at = second(number);
    group.apply(&Command::Stable(StableTimes { meta: at, data: at, settled: at }));
}

fn restore(mode: VersionMode, began: u64, content: RestoreContent) -> Operation {
    let (started, began) = (second(began), Moment::at(second(began)));
    let write = RestoreWrite {
        bucket: BUCKET,
        key: key("k"),
        mode,
        started,
        began,
        retention: None,
        content,
        drops_acl: false,
    };
    Operation::Restore(Box::new(RestoreOperation::Write(Box::new(write))))
}

fn held(number: u64) -> RestoreContent {
    RestoreContent::Held(Moment::at(second(number)))
}

fn copy(number: u64, class: Option<&str>) -> RestoreContent {
    let list = ChunkList { chunks: vec![chunk(500 + number, 1)], first_fids: vec![chunk(number, 1).fid] };
    RestoreContent::Copy { body: Box::new(body(number)), class: class.map(str::to_owned), list }
}

fn number_of(row: Option<ObjectVersion>) -> Option<u64> {
    Some(row?.body()?.size - 1000)
}

/// Object 1 is written in second 1, and object 2 in second 2. Both datacenters have them.
fn overwritten(mode: VersionMode) -> (Group, Group) {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    at(&mut a, 1, put_in(mode, "k", 1));
    at(&mut a, 2, put_in(mode, "k", 2));
    b.pull(&a);
    (a, b)
}

fn exchanged(a: &mut Group, b: &mut Group) -> Option<u64> {
    a.pull(b);
    b.pull(a);
    assert_eq!(a.object("k").map(|row| row.kind), b.object("k").map(|row| row.kind));
    number_of(a.object("k"))
}

#[test]
fn a_restore_takes_the_old_chunks_and_can_be_undone() {
    for mode in MODES {
        let (mut a, mut b) = overwritten(mode);
        for (now, content, expected) in
            [(3, held(2), Some(1)), (4, held(3), Some(2)), (5, RestoreContent::Absent, None), (6, held(4), Some(1))]
        {
            assert!(matches!(
                at(&mut a, now, restore(mode, now, content.clone())),
                Outcome::Object(ObjectOutcome::Stored { .. })
            ));
            assert_eq!(at(&mut a, now, restore(mode, now, content)), Outcome::Refused(Refusal::PreconditionFailed));
            assert_eq!(exchanged(&mut a, &mut b), expected, "{mode:?} {now}");
        }
        let row = b.object("k").unwrap();
        assert_eq!((row.chunks(), row.modified_ms()), (&body(1).chunks[..], second(6).unix_ms()));
        let past = [2, 3, 4, 5, 6].map(|at| object_at(&b.kv, BUCKET, &key("k"), &Moment::at(second(at))).unwrap());
        assert_eq!(past.map(number_of), [Some(1), Some(2), Some(1), Some(2), None]);
    }
}

#[test]
fn a_restore_and_its_expiry_lose_against_an_earlier_unseen_write() {
    let winner = |mode, expires| {
        let (mut a, mut b) = overwritten(mode);
        at(&mut b, 3, put_in(mode, "k", 3));
        at(&mut a, 4, restore(mode, 4, held(2)));
        if expires {
            let read = a.object("k").unwrap().stamp;
            at(&mut a, 5, Operation::Object(ObjectOperation::DeleteRead { bucket: BUCKET, key: key("k"), mode, read }));
            assert_eq!(a.object("k"), None);
        }
        exchanged(&mut a, &mut b)
    };
    assert_eq!(MODES.map(|mode| [winner(mode, false), winner(mode, true)]), [[Some(3); 2]; 3]);
}

#[test]
fn a_restore_wins_against_a_tombstone_that_only_it_has_released() {
    let (mut a, mut b) = overwritten(VersionMode::Null);
    at(&mut a, 3, delete("k"));
    b.pull(&a);
    settle(&mut a, 4);
    assert_eq!(a.row("k"), None);
    at(&mut a, 5, restore(VersionMode::Null, 5, held(2)));
    assert_eq!(exchanged(&mut a, &mut b), Some(1));
    at(&mut a, 6, restore(VersionMode::Null, 6, RestoreContent::Absent));
    settle(&mut a, 7);
    assert_eq!(a.row("k"), None, "the tombstone of a restore is released too");
}

#[test]
fn a_key_that_has_changed_since_the_beginning_is_left_alone() {
    let tags = annotate("k", None, Change::Tags(vec![("a".into(), "b".into())]));
    for (before, since) in
        [(put("k", 3), tags), (put("k", 3), delete("k")), (delete("k"), put("k", 4)), (delete("k"), delete("k"))]
    {
        let (mut a, _) = overwritten(VersionMode::Null);
        at(&mut a, 3, before);
        at(&mut a, 4, since);
        settle(&mut a, 5);
        assert_eq!(
            at(&mut a, 6, restore(VersionMode::Null, 4, held(2))),
            Outcome::Refused(Refusal::PreconditionFailed)
        );
    }
}

#[test]
fn tags_alone_are_restored_and_undone_with_their_chunks() {
    let (mut a, _) = overwritten(VersionMode::Null);
    at(&mut a, 3, annotate("k", None, Change::Tags(vec![("a".into(), "b".into())])));
    for (now, tags) in [(4, 0), (5, 1)] {
        at(&mut a, now, restore(VersionMode::Null, now, held(now - 1)));
        let restored = a.object("k").unwrap().body().unwrap().clone();
        assert_eq!((restored.attributes_now().tags.len(), restored.is_equivalent(&body(2))), (tags, tags == 0));
        assert_eq!(restored.chunks, body(2).chunks);
    }
}

#[test]
fn chunks_are_not_taken_elsewhere_or_after_a_rename_or_the_fence() {
    let (mut a, mut b) = overwritten(VersionMode::Null);
    let again = restore(VersionMode::Null, 5, held(2));
    assert_eq!(at(&mut b, 5, again.clone()), Outcome::Refused(Refusal::NoSuchVersion));
    let mut rebuilt = a.clone();
    rebuilt.apply(&Command::RaiseIncarnation { to: Incarnation(1) });
    assert_eq!(at(&mut rebuilt, 5, again.clone()), Outcome::Refused(Refusal::NoSuchVersion));
    let (bucket, version) = (BUCKET, a.object("k").unwrap().stamp);
    let prepare = Operation::Rename(RenameOperation::PrepareMove { bucket, key: key("k"), version, to: key("new") });
    let Outcome::Move(MoveOutcome::Prepared { at: reserved }) = at(&mut a, 3, prepare) else { panic!("not prepared") };
    at(
        &mut a,
        4,
        Operation::Rename(RenameOperation::EndMove { bucket, key: key("k"), version, reserved, is_taken: true }),
    );
    assert_eq!(at(&mut a, 5, restore(VersionMode::Null, 5, held(3))), Outcome::Refused(Refusal::NoSuchVersion));
    for started in [second(5), second(1)] {
        at(&mut a, 6, Operation::Restore(Box::new(RestoreOperation::Fence { bucket, started })));
        assert_eq!(at(&mut a, 6, again.clone()), Outcome::Restore(RestoreOutcome::Ended));
    }
    at(&mut a, 7, restore(VersionMode::Null, 7, copy(2, None)));
    assert_eq!(exchanged(&mut a, &mut b), Some(2));
}

#[test]
fn a_partition_that_is_being_copied_refuses_and_keeps_running() {
    let mut group = Group::new(1);
    group.apply(&Command::StartCopy { reason: crate::CopyReason::AwayTooLong, began: second(1), again: false });
    assert_eq!(at(&mut group, 3, restore(VersionMode::Null, 3, held(2))), Outcome::Refused(Refusal::Incomplete));
}

#[test]
fn a_lost_write_falls_back_to_a_restored_version_unless_its_shared_chunks_are_lost_too() {
    for (lost, expected) in [([3, 3], 1), ([3, 1], 2)] {
        let (mut a, mut b) = overwritten(VersionMode::Null);
        at(&mut a, 4, restore(VersionMode::Null, 3, held(2)));
        at(&mut a, 5, put("k", 3));
        b.pull(&a);
        let is_lost = |it: &crate::ChunkRef| lost.iter().any(|number| chunk(*number, 1).fid == it.fid);
        let found = crate::lost_versions(&b.kv, None, 9, &is_lost).unwrap().versions;
        at(&mut b, 6, Operation::fall_back(&found[0], dc(1)));
        assert_eq!(exchanged(&mut a, &mut b), Some(expected));
    }
}

#[test]
fn a_lost_copy_falls_back_to_the_version_that_it_replaced() {
    let (mut a, mut b) = overwritten(VersionMode::Null);
    at(&mut b, 3, restore(VersionMode::Null, 3, copy(1, Some("COLD"))));
    a.pull(&b);
    let row = a.object("k").unwrap();
    assert_eq!(row.body().unwrap().class_now(), Some("COLD"));
    assert_eq!(earlier_list(&a.kv, (BUCKET, &key("k")), &row).unwrap(), None);
    let lost = lost_versions(&a.kv, None, 10, &|chunk| row.chunks().contains(chunk)).unwrap().versions;
    at(&mut a, 4, Operation::fall_back(&lost[0], dc(1)));
    assert_eq!(exchanged(&mut a, &mut b), Some(2));
}

proptest! {
    /// Three datacenters write, delete and restore. The last client write that no restore has seen must win.
    #[test]
    fn restores_converge_and_yield(
        mode in 0..3_usize,
        steps in proptest::collection::vec((0..3_usize, 0..6_usize), 1..24),
    ) {
        let (mode, mut groups, mut last) = (MODES[mode], [1, 2, 3].map(Group::new), None);
        for (now, (here, kind)) in (1..).zip(steps) {
            if kind < 2 {
                let write = if kind == 0 { put_in(mode, "k", now) } else { delete_in(mode, "k") };
                at(&mut groups[here], now, write);
                last = groups[here].row("k");
            } else if kind < 4 {
                last = last.filter(|last| groups[here].row("k").as_ref() != Some(last));
                let content = if kind == 2 { copy(now, None) } else { RestoreContent::Absent };
                at(&mut groups[here], now, restore(mode, now, content));
                prop_assert_eq!(number_of(groups[here].object("k")), (kind == 2).then_some(now));
            } else {
                let source = groups[(here + kind - 3) % 3].clone();
                groups[here].pull(&source);
            }
        }
        let sources = groups.clone();
        for (here, group) in groups.iter_mut().enumerate() {
            group.pull(&sources[(here + 1) % 3]);
            group.pull(&sources[(here + 2) % 3]);
            last = last.or_else(|| group.row("k"));
            prop_assert_eq!(&group.row("k"), &last);
        }
    }
}

fn job(revision: u64, phase: RestorePhase) -> RestoreJob {
    RestoreJob {
        bucket: BUCKET,
        revision,
        started: time(9),
        to: "a".into(),
        prefix: "b".into(),
        target: (HoldId([1; 16]), Moment::at(time(7))),
        began: (HoldId([2; 16]), Moment::at(time(8))),
        undo: Some("c".into()),
        omits_writes: false,
        is_by_admin: true,
        phase,
        is_cancelled: false,
        is_acknowledged: false,
        progress: RestoreProgress { after: Some(key("k")), total: 3, ..RestoreProgress::default() },
        source: None,
    }
}

#[test]
fn a_job_replaces_only_the_revision_before_it() {
    let (mut catalog, save) =
        (Group::catalog(1), |job| Operation::Restore(Box::new(RestoreOperation::Job(Box::new(job)))));
    assert_eq!(
        at(&mut catalog.clone(), 1, save(job(1, RestorePhase::Counting))),
        Outcome::Refused(Refusal::PreconditionFailed)
    );
    for (job, open) in [(job(1, RestorePhase::Writing), 1), (job(2, RestorePhase::Ended), 0)] {
        assert_eq!(catalog.propose(save(job.clone())), Outcome::Restore(RestoreOutcome::JobStored));
        assert_eq!(catalog.propose(save(job.clone())), Outcome::Refused(Refusal::PreconditionFailed));
        assert_eq!((last_job(&catalog.kv, BUCKET).unwrap(), open_jobs(&catalog.kv).unwrap().len()), (Some(job), open));
    }
}

#[test]
fn the_rows_have_fixed_bytes() {
    fn bytes<R: Row + PartialEq + std::fmt::Debug>(row: R) -> String {
        let record = row.to_record();
        assert_eq!(R::from_record(&record).unwrap(), row);
        assert!(R::from_record(&record[..record.len() - 1]).is_err());
        hex::encode(&record[2..record.len() - 4])
    }
    let original = Some(Original::restored(stamp(5, 2)));
    assert_eq!(
        bytes(ObjectVersion { original, ..version(stamp(9, 1), 3, &[], VersionKind::Tombstone) }),
        "09010001000001050202000300"
    );
    assert_eq!(bytes(RestoreFence(time(9))), "09");
    let golden = "b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7010901610162010101010101010101010101010101010700\
        020202020202020202020202020202020800010163000101000001016b030000000000000000000000";
    assert_eq!(bytes(job(1, RestorePhase::Writing)), golden);
}

#[test]
fn an_acl_returns_unless_it_is_dropped() {
    for drops_acl in [false, true] {
        let (mut a, mut content) = (overwritten(VersionMode::Null).0, copy(1, None));
        let RestoreContent::Copy { body, .. } = &mut content else { unreachable!() };
        body.attributes.acl = Some("public".into());
        let Operation::Restore(mut step) = restore(VersionMode::Null, 3, content) else { unreachable!() };
        let RestoreOperation::Write(write) = &mut *step else { unreachable!() };
        write.drops_acl = drops_acl;
        assert!(matches!(at(&mut a, 4, Operation::Restore(step)), Outcome::Object(ObjectOutcome::Stored { .. })));
        assert_eq!(a.object("k").unwrap().body().unwrap().attributes_now().acl.is_none(), drops_acl);
    }
}
