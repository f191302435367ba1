//! Locks against removals and overwrites that have not seen them (locks-outlive-unseen-removals).

use meridian_replicator::StableTimes;
use meridian_types::Timestamp;

use crate::objects::versions;
use crate::testing::{BUCKET, Group, annotate, body, delete, key, put, put_in, remove};
use crate::{
    Change, Command, Condition, ConflictRow, ImportOperation, LostWrite, MoveOutcome, ObjectOperation, ObjectOutcome,
    Operation, Outcome, Refusal, RenameOperation, Retention, RetentionMode, VersionId, VersionMode, conflicts, reclaim,
};

const HOUR_MS: u64 = 3_600_000;

/// Three datacenters that have each stored a version of another key.
fn datacenters() -> [Group; 3] {
    [1, 2, 3].map(|id| {
        let mut group = Group::new(id);
        group.propose(put_in(VersionMode::Versioned, "other", 90 + u64::from(id)));
        group
    })
}

fn retention(mode: RetentionMode) -> Option<Retention> {
    Some(Retention { mode, until_unix_ms: Timestamp::ZERO.unix_ms() + HOUR_MS })
}

fn locks() -> [Change; 3] {
    let retain = |mode| Change::Retention(retention(mode));
    [retain(RetentionMode::Compliance), retain(RetentionMode::Governance), Change::LegalHold(true)]
}

fn stored(group: &mut Group, operation: Operation) -> VersionId {
    match group.propose(operation) {
        Outcome::Object(ObjectOutcome::Stored { version, .. }) => version,
        other => panic!("{other:?}"),
    }
}

fn bypass(version: VersionId) -> Operation {
    let (bucket, key, condition) = (BUCKET, key("a"), Condition::None);
    Operation::Object(ObjectOperation::DeleteVersion { bucket, key, version, condition, bypass_governance: true })
}

fn deletes(group: &mut Group, operation: Operation) {
    let outcome = group.propose(operation);
    assert!(matches!(outcome, Outcome::Object(ObjectOutcome::Deleted { .. })), "{outcome:?}");
}

/// Makes the next stamps of a datacenter later than those of datacenters that have waited for less.
fn wait(group: &mut Group, ms: u64) {
    group.apply(&Command::Close(Timestamp::from_unix_ms(Timestamp::ZERO.unix_ms() + ms)));
}

/// The states after the logs have reached each of the datacenters, and a fourth one, in every order.
fn after_every_order(groups: &[Group; 3]) -> Vec<Group> {
    let fourth = Group::new(4);
    let mut results: Vec<Group> = Vec::new();
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for receiver in groups.iter().chain([&fourth]) {
            let mut group = receiver.clone();
            let sources = order.map(|index| &groups[index]);
            sources.iter().filter(|source| source.machine != receiver.machine).for_each(|source| group.pull(source));
            results.push(group);
        }
    }
    for group in &results {
        for letter in *b"oz" {
            assert_eq!(group.rows_of(letter), results[0].rows_of(letter), "rows {} differ", char::from(letter));
        }
        assert_eq!(crate::queries::usage(&group.kv), crate::queries::usage(&results[0].kv));
    }
    results
}

/// Checks that the first write of "a" is stored, and that its bytes are not queued for reclaim.
fn check_kept(group: &Group) {
    assert_eq!(group.object("a").and_then(|row| Some(row.body()?.chunks.clone())), Some(body(1).chunks));
    let queue = reclaim::superseded_after(&group.kv, None, Timestamp::MAX, 99).unwrap();
    assert!(queue.iter().all(|row| row.chunks() != body(1).chunks), "the bytes wait for reclaim");
}

fn check_removed(group: &Group) {
    assert_eq!(group.object("a"), None);
    let queue = reclaim::superseded_after(&group.kv, None, Timestamp::MAX, 99).unwrap();
    assert_eq!(queue.iter().filter(|row| row.chunks() == body(1).chunks).count(), 1);
}

fn lost(group: &Group) -> Vec<LostWrite> {
    let conflicts = conflicts::conflicts(&group.kv, None, 99).unwrap().into_iter();
    conflicts.filter_map(|row| if let ConflictRow::Object { lost, .. } = row { Some(lost) } else { None }).collect()
}

#[test]
fn a_version_that_was_written_with_a_lock_outlives_a_removal_that_came_before_it() {
    for (until_ms, is_kept) in [(HOUR_MS, true), (5, false)] {
        let [mut a, mut b, c] = datacenters();
        let (mut body, until_unix_ms) = (body(1), Timestamp::ZERO.unix_ms() + until_ms);
        body.attributes.retention = Some(Retention { mode: RetentionMode::Compliance, until_unix_ms });
        let (mode, condition) = (VersionMode::Versioned, Condition::None);
        let version = stored(
            &mut a,
            Operation::Object(ObjectOperation::Put { bucket: BUCKET, key: key("a"), mode, body, condition }),
        );
        assert!(!a.object("a").unwrap().body().unwrap().is_annotated());
        wait(&mut b, 10);
        deletes(&mut b, remove("a", version));
        for group in after_every_order(&[a, b, c]) {
            if is_kept {
                check_kept(&group)
            } else {
                check_removed(&group)
            }
            assert_eq!(lost(&group).len(), usize::from(is_kept));
        }
    }
}

#[test]
fn every_lock_outlives_concurrent_removals_and_keeps_concurrent_tags() {
    for mode in [VersionMode::Versioned, VersionMode::Null] {
        for (lock, lock_at_ms) in locks().into_iter().flat_map(|lock| [(lock.clone(), 1), (lock, 99)]) {
            let [mut a, mut b, mut c] = datacenters();
            let version = stored(&mut a, put_in(mode, "a", 1));
            b.pull(&a);
            c.pull(&a);
            wait(&mut a, lock_at_ms);
            a.propose(annotate("a", None, lock));
            wait(&mut b, 10);
            deletes(&mut b, bypass(version));
            wait(&mut c, 20);
            c.propose(annotate("a", None, Change::Tags(vec![("k".to_owned(), "v".to_owned())])));
            deletes(&mut c, bypass(version));
            for mut group in after_every_order(&[a, b, c]) {
                check_kept(&group);
                assert_eq!(group.object("a").unwrap().body().unwrap().attributes_now().tags.len(), 1);
                assert_eq!(lost(&group), [LostWrite::Delete, LostWrite::Delete]);
                // The release of the removals must not touch the version.
                let now = group.greatest();
                group.apply(&Command::Stable(StableTimes { meta: now, data: now, settled: now }));
                assert_eq!(group.propose(remove("a", version)), Outcome::Refused(Refusal::Locked));
            }
        }
    }
}

#[test]
fn a_removal_that_has_seen_the_lock_wins_although_a_later_one_has_not() {
    for mode in [VersionMode::Versioned, VersionMode::Null] {
        let [mut a, mut b, mut c] = datacenters();
        let version = stored(&mut a, put_in(mode, "a", 1));
        c.pull(&a);
        a.propose(annotate("a", None, Change::Retention(retention(RetentionMode::Governance))));
        b.pull(&a);
        deletes(&mut b, bypass(version));
        wait(&mut c, 10);
        deletes(&mut c, remove("a", version));
        for mut group in after_every_order(&[a, b, c]) {
            check_removed(&group);
            let now = group.greatest();
            group.apply(&Command::Stable(StableTimes { meta: now, data: now, settled: now }));
            assert!(group.rows_of(b'z').is_empty(), "the tombstone was not released");
        }
    }
}

#[test]
fn a_removal_must_have_seen_the_locks_of_all_datacenters() {
    let [mut a, mut b, c] = datacenters();
    let version = stored(&mut a, put_in(VersionMode::Versioned, "a", 1));
    b.pull(&a);
    a.propose(annotate("a", None, Change::Retention(retention(RetentionMode::Compliance))));
    wait(&mut b, 10);
    b.propose(annotate("a", None, Change::Retention(retention(RetentionMode::Governance))));
    deletes(&mut b, bypass(version));
    for mut group in after_every_order(&[a, b, c]) {
        check_kept(&group);
        assert_eq!(group.propose(bypass(version)), Outcome::Refused(Refusal::Locked));
    }
}

#[test]
fn lifting_a_lock_does_not_revive_a_removal_that_has_lost() {
    let [mut a, mut b, mut c] = datacenters();
    let version = stored(&mut a, put_in(VersionMode::Versioned, "a", 1));
    b.pull(&a);
    a.propose(annotate("a", None, Change::LegalHold(true)));
    deletes(&mut b, remove("a", version));
    c.pull(&a);
    c.propose(annotate("a", None, Change::LegalHold(false)));
    // `b` now knows of the hold and its end, but has not applied the entry that set the hold.
    b.pull(&c);
    assert_eq!(b.propose(remove("a", version)), Outcome::Refused(Refusal::Locked), "the removal would lose");
    for mut group in after_every_order(&[a, b, c]) {
        check_kept(&group);
        deletes(&mut group, remove("a", version));
        check_removed(&group);
    }
}

#[test]
fn a_locked_null_version_outlives_concurrent_overwrites() {
    let [mut a, mut b, c] = datacenters();
    a.propose(put("a", 1));
    b.pull(&a);
    a.propose(annotate("a", None, Change::LegalHold(true)));
    for number in [2, 3] {
        b.propose(put("a", number));
    }
    let last = b.row("a").unwrap().stamp;
    for group in after_every_order(&[a, b, c]) {
        check_kept(&group);
        let kept = conflicts::kept_loser(&group.kv, BUCKET, &key("a"), last, group.greatest()).unwrap();
        assert_eq!(kept.map(|row| row.stamp), Some(last), "the write that lost can be restored");
    }
}

#[test]
fn no_local_change_replaces_or_alters_a_locked_version() {
    for lock in locks() {
        let [mut group, ..] = datacenters();
        group.propose(put("a", 1));
        group.propose(annotate("a", None, lock));
        let locked = group.row("a").unwrap();
        let suspended = VersionMode::Suspended;
        for change in [
            put("a", 2),
            put_in(suspended, "a", 2),
            delete("a"),
            crate::testing::delete_in(suspended, "a"),
            remove("a", VersionId::Null),
            annotate("a", None, Change::Metadata(Vec::new())),
            Operation::Rename(RenameOperation::PrepareMove {
                bucket: BUCKET,
                key: key("a"),
                version: locked.stamp,
                to: key("b"),
            }),
        ] {
            assert_eq!(group.propose(change.clone()), Outcome::Refused(Refusal::Locked), "{change:?}");
            assert_eq!(group.row("a").as_ref(), Some(&locked));
        }
    }
}

#[test]
fn a_lock_keeps_the_metadata_that_it_has_seen() {
    let metadata = |value: &str| vec![("key".to_owned(), value.to_owned())];
    for (lock, wait_ms) in locks().into_iter().zip([0, 10, 10]) {
        let [mut a, mut b, c] = datacenters();
        a.propose(put("a", 1));
        a.propose(annotate("a", None, Change::Metadata(metadata("seen"))));
        b.pull(&a);
        wait(&mut a, 5);
        a.propose(annotate("a", None, lock));
        wait(&mut b, wait_ms);
        b.propose(annotate("a", None, Change::Metadata(metadata("unseen"))));
        for group in after_every_order(&[a, b, c]) {
            assert_eq!(group.object("a").unwrap().body().unwrap().attributes_now().user_metadata, metadata("seen"));
        }
    }
}

#[test]
fn a_version_that_outlives_its_rename_is_known_to_share_its_chunks() {
    let [mut a, mut b, c] = datacenters();
    a.propose(put("a", 1));
    b.pull(&a);
    b.propose(annotate("a", None, Change::LegalHold(true)));
    assert!(!versions::may_share_chunks(&b.kv, BUCKET).unwrap());
    let (bucket, version) = (BUCKET, a.row("a").unwrap().stamp);
    let reserved = a.propose(RenameOperation::PrepareMove { bucket, key: key("a"), version, to: key("b") });
    let Outcome::Move(MoveOutcome::Prepared { at: reserved }) = reserved else { panic!("{reserved:?}") };
    a.propose(RenameOperation::EndMove { bucket, key: key("a"), version, reserved, is_taken: true });
    for group in after_every_order(&[a, b, c]) {
        check_kept(&group);
        assert!(versions::may_share_chunks(&group.kv, BUCKET).unwrap());
    }
}

/// The proposer repeats the check at the confirmed time. It must know each way to change a locked version.
#[test]
fn the_proposer_recognises_what_a_retention_forbids() {
    let [mut group, ..] = datacenters();
    let (bucket, mode, version) = (BUCKET, VersionMode::Null, VersionId::Null);
    let import = |number| {
        let mut body = Box::new(body(number));
        body.attributes.retention = retention(RetentionMode::Compliance);
        let original = Box::new(crate::Original { modified_ms: Some(number), version_id: None, restored_at: None });
        Operation::Import(ImportOperation::Put {
            bucket,
            key: key("a"),
            mode,
            body: Some(body),
            original,
            condition: Condition::None,
            upload: None,
        })
    };
    stored(&mut group, import(1));
    let row = group.object("a").unwrap();
    for operation in [
        import(2),
        put("a", 2),
        delete("a"),
        bypass(version),
        annotate("a", None, Change::Retention(None)),
        annotate("a", None, Change::Metadata(Vec::new())),
        Operation::Import(ImportOperation::Withdraw { bucket, key: key("a"), version, stamp: row.stamp }),
        Operation::Object(ObjectOperation::DeleteRead { bucket, key: key("a"), mode, read: row.stamp }),
        Operation::Rename(RenameOperation::PrepareMove { bucket, key: key("a"), version: row.stamp, to: key("b") }),
    ] {
        let end_ms = Timestamp::ZERO.unix_ms() + HOUR_MS;
        assert!(operation.endangered_version().is_some(), "{operation:?}");
        assert!(operation.is_locked_at(&row, end_ms - 1) && !operation.is_locked_at(&row, end_ms), "{operation:?}");
        assert_eq!(group.propose(operation), Outcome::Refused(Refusal::Locked));
    }
}
