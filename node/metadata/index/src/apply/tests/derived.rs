//! Tests the rule `derived-follows-read`: expiries, renames with a copy, and restores. Also tests refused retries.

use meridian_replicator::StableTimes;
use meridian_types::{PartitionId, Stamp, Timestamp};

use crate::objects::versions;
use crate::renames::old_names;
use crate::testing::{BUCKET, Group, annotate, body, dc, delete, delete_in, key, put, put_in, remove, request, time};
use crate::{
    Change, ChunkRef, Command, Condition, Draft, EventKind, ImportOperation, MoveName, MoveOutcome, ObjectOperation,
    ObjectOutcome, OldName, Operation, Original, Outcome, Proposal, REQUESTS_REMEMBERED_MAX, Refusal, RenameOperation,
    UploadOperation, VersionId, VersionKind, VersionMode, conflicts, directly_after, lost_versions, partition, reclaim,
};

const MODES: [VersionMode; 3] = [VersionMode::Null, VersionMode::Suspended, VersionMode::Versioned];

/// A partition whose clock has a realistic time, which is later than the positions of imported versions.
fn group(datacenter: u8, partition: u16) -> Group {
    let mut group = Group::of(datacenter, PartitionId(partition));
    group.apply(&Command::Close(time(1 << 60)));
    group
}

fn wait(group: &mut Group) {
    group.apply(&Command::Close(group.greatest().plus_ms(1000)));
}

/// Two datacenters that both have object 1 under the key `k`.
fn pair(mode: VersionMode) -> (Group, Group) {
    let (mut a, mut b) = (group(1, 0), group(2, 0));
    a.propose(put_in(mode, "k", 1));
    b.pull(&a);
    (a, b)
}

fn heal(a: &mut Group, b: &mut Group) {
    a.pull(b);
    b.pull(a);
}

/// The number of the object under a key.
fn shown(group: &Group, name: &str) -> Option<u64> {
    group.object(name).and_then(|row| Some(row.body()?.size - 1000))
}

fn expiry(group: &Group, mode: VersionMode) -> Operation {
    Operation::Object(ObjectOperation::DeleteRead {
        bucket: BUCKET,
        key: key("k"),
        mode,
        read: group.row("k").unwrap().stamp,
    })
}

fn expire(group: &mut Group, mode: VersionMode) {
    wait(group);
    let outcome = group.propose(expiry(group, mode));
    assert!(matches!(outcome, Outcome::Object(ObjectOutcome::Deleted { existed: true, .. })), "{outcome:?}");
}

fn removal(version: VersionId, read: Stamp) -> Operation {
    Operation::Object(ObjectOperation::RemoveRead { bucket: BUCKET, key: key("k"), version, read })
}

fn reclaimable(group: &mut Group, through: Timestamp) -> usize {
    group.apply(&Command::Stable(StableTimes { meta: through, data: through, settled: through }));
    let rows = reclaim::reclaimable_after(&group.kv, None, through, usize::MAX).unwrap();
    rows.iter().filter(|row| !row.chunks().is_empty()).count()
}

#[test]
fn an_expiry_loses_against_a_write_that_it_has_not_seen() {
    for (written, expired) in MODES.into_iter().flat_map(|one| MODES.map(|other| (one, other))) {
        let (mut a, mut b) = pair(written);
        b.propose(put_in(expired, "k", 2));
        expire(&mut a, expired);
        assert_eq!(shown(&a, "k"), None, "{written:?} {expired:?}");
        heal(&mut a, &mut b);
        for group in [&a, &b] {
            assert_eq!(shown(group, "k"), Some(2), "{written:?} {expired:?}");
            assert_eq!(partition::state(&group.kv).unwrap().conflicts, 0);
        }
    }
}

#[test]
fn an_expiry_changes_nothing_after_a_newer_write() {
    for mode in MODES {
        let (mut a, _) = pair(mode);
        let stale = expiry(&a, mode);
        a.propose(put_in(mode, "k", 2));
        assert_eq!((a.propose(stale), shown(&a, "k")), (Outcome::Refused(Refusal::PreconditionFailed), Some(2)));
    }
}

#[test]
fn two_datacenters_that_expire_one_version_get_the_same_row() {
    for (one, other) in MODES.into_iter().flat_map(|one| MODES.map(|other| (one, other))) {
        let (mut a, mut b) = pair(VersionMode::Null);
        expire(&mut a, one);
        expire(&mut b, other);
        heal(&mut a, &mut b);
        let [in_a, in_b] = [&a, &b].map(|group| group.row("k").map(|row| (row.stamp, row.version, row.kind)));
        assert_eq!((shown(&a, "k"), in_a), (None, in_b), "{one:?} {other:?}");
    }
}

#[test]
fn the_marker_of_an_expiry_has_the_time_of_the_expiry_and_can_be_removed() {
    let (mut a, _) = pair(VersionMode::Versioned);
    for _ in 0..2 {
        expire(&mut a, VersionMode::Versioned);
        let marker = a.row("k").unwrap();
        assert_eq!(marker.modified_ms(), a.greatest().unix_ms());
        a.propose(remove("k", marker.version));
        assert_eq!(shown(&a, "k"), Some(1));
    }
    let events = crate::events_behind(&a.kv, dc(1), crate::testing::origin_at(1), 1, &|_| true).unwrap().events;
    assert_eq!(events[0].kind, EventKind::Marked);
}

#[test]
fn the_bytes_of_an_expired_version_stay_until_every_datacenter_has_the_expiry() {
    let (mut a, mut b) = pair(VersionMode::Null);
    expire(&mut a, VersionMode::Null);
    b.pull(&a);
    let expired = a.greatest();
    for group in [&mut a, &mut b] {
        assert_eq!(reclaimable(group, time(expired.raw() - 1)), 0);
        assert!(group.row("k").is_some(), "the tombstone was released too early");
        assert_eq!((reclaimable(group, expired), group.row("k")), (1, None));
    }
}

#[test]
fn a_tag_that_arrives_after_an_expiry_does_not_free_the_bytes_earlier() {
    let original = Box::new(Original { modified_ms: Some(1_500_000_000_000), version_id: None, restored_at: None });
    let (mode, body, condition) = (VersionMode::Null, Some(Box::new(body(1))), Condition::None);
    let import = Operation::Import(ImportOperation::Put {
        bucket: BUCKET,
        key: key("k"),
        mode,
        body,
        original,
        condition,
        upload: None,
    });
    for write in [put("k", 1), import] {
        for mode in [VersionMode::Null, VersionMode::Suspended] {
            let (mut a, mut b) = (group(1, 0), group(2, 0));
            a.propose(write.clone());
            b.pull(&a);
            b.propose(annotate("k", None, Change::Tags(Vec::new())));
            expire(&mut a, mode);
            a.pull(&b);
            let expired = a.greatest();
            assert_eq!(reclaimable(&mut a, time(expired.raw() - 1)), 0, "{mode:?}");
            assert_eq!(reclaimable(&mut a, expired), 2, "both copies must leave the queue");
        }
    }
}

#[test]
fn the_bytes_of_a_version_that_outlived_its_expiry_stay_until_every_datacenter_has_its_delete() {
    let (mut a, mut b) = pair(VersionMode::Null);
    b.propose(annotate("k", None, Change::LegalHold(true)));
    expire(&mut a, VersionMode::Null);
    a.pull(&b);
    assert_eq!(shown(&a, "k"), Some(1));
    a.propose(annotate("k", None, Change::LegalHold(false)));
    a.propose(delete("k"));
    let deleted = a.greatest();
    assert_eq!((shown(&a, "k"), reclaimable(&mut a, time(deleted.raw() - 1))), (None, 0));
    assert_eq!(reclaimable(&mut a, deleted), 2, "both copies must leave the queue");
}

#[test]
fn the_expiry_of_an_imported_version_loses_against_an_older_write() {
    for mode in MODES {
        let (mut a, mut b) = (group(1, 0), group(2, 0));
        b.propose(put_in(mode, "k", 2));
        wait(&mut a);
        let original = Box::new(Original { modified_ms: Some(1_500_000_000_000), version_id: None, restored_at: None });
        let (body, condition) = (Some(Box::new(body(1))), Condition::None);
        let null = VersionMode::Null;
        a.propose(ImportOperation::Put {
            bucket: BUCKET,
            key: key("k"),
            mode: null,
            body,
            original,
            condition,
            upload: None,
        });
        expire(&mut a, mode);
        assert_eq!(shown(&a, "k"), None);
        let marker = a.row("k").filter(|row| row.kind == VersionKind::DeleteMarker);
        assert!(marker.is_none_or(|marker| marker.modified_ms() == a.greatest().unix_ms() && !marker.is_imported()));
        heal(&mut a, &mut b);
        assert_eq!((shown(&a, "k"), shown(&b, "k")), (Some(2), Some(2)));
    }
}

#[test]
fn the_removal_of_a_null_version_loses_against_a_write_that_it_has_not_seen() {
    for is_marker in [false, true] {
        let (mut a, mut b) = pair(VersionMode::Suspended);
        a.propose(if is_marker {
            delete_in(VersionMode::Suspended, "k")
        } else {
            put_in(VersionMode::Versioned, "k", 3)
        });
        b.pull(&a);
        b.propose(put_in(VersionMode::Suspended, "k", 2));
        wait(&mut a);
        let read = versions::version_row(&a.kv, BUCKET, &key("k"), VersionId::Null).unwrap().unwrap().stamp;
        assert!(matches!(a.propose(removal(VersionId::Null, read)), Outcome::Object(ObjectOutcome::Deleted { .. })));
        heal(&mut a, &mut b);
        assert_eq!((shown(&a, "k"), shown(&b, "k")), (Some(2), Some(2)));
    }
}

#[test]
fn a_version_that_has_become_current_again_is_not_removed() {
    let (mut a, _) = pair(VersionMode::Versioned);
    let old = a.row("k").unwrap();
    a.propose(delete_in(VersionMode::Versioned, "k"));
    let marker = a.row("k").unwrap();
    assert_eq!(
        a.propose(removal(marker.version, marker.stamp)),
        Outcome::Refused(Refusal::PreconditionFailed),
        "it hides a version"
    );
    a.propose(remove("k", marker.version));
    assert_eq!(
        (a.propose(removal(old.version, old.stamp)), shown(&a, "k")),
        (Outcome::Refused(Refusal::PreconditionFailed), Some(1))
    );
}

fn restore(group: &mut Group, number: u64) {
    wait(group);
    let (read, body) = (group.row("k").unwrap().stamp, Box::new(body(number)));
    let operation = ObjectOperation::ReplaceRead { bucket: BUCKET, key: key("k"), mode: VersionMode::Null, body, read };
    assert!(matches!(group.propose(operation), Outcome::Object(ObjectOutcome::Stored { .. })));
}

#[test]
fn a_restore_loses_against_a_write_that_it_has_not_seen_and_converges_with_other_derived_changes() {
    for (step, expected) in [(0, 2), (1, 7), (2, 8)] {
        let (mut a, mut b) = pair(VersionMode::Null);
        match step {
            0 => drop(b.propose(put("k", 2))),
            1 => expire(&mut b, VersionMode::Null),
            _ => restore(&mut b, 8),
        }
        restore(&mut a, 7);
        heal(&mut a, &mut b);
        assert_eq!((shown(&a, "k"), shown(&b, "k")), (Some(expected), Some(expected)));
    }
}

#[test]
fn a_key_falls_back_if_the_bytes_of_a_restore_are_lost() {
    let (mut a, mut b) = pair(VersionMode::Null);
    restore(&mut a, 7);
    b.pull(&a);
    assert_eq!(reclaimable(&mut b, time(a.greatest().raw() - 1)), 0);
    lose(&mut b, &[7]);
    assert_eq!(shown(&b, "k"), Some(1));
}

fn claim(group: &mut Group, mode: VersionMode) -> Outcome {
    let (read, to, chunks) = (group.row("k").unwrap().stamp, (BUCKET, key("new")), body(5).chunks);
    group.propose(RenameOperation::ClaimName { bucket: BUCKET, key: key("k"), mode, read, to, chunks })
}

/// Renames `k` to `new`, whose partition it returns. The copy is object 5.
fn rename(old: &mut Group, mode: VersionMode) -> Group {
    wait(old);
    let (mut new, row) = (group(old.machine.datacenter.get(), 1), old.row("k").unwrap());
    let Outcome::Move(MoveOutcome::Prepared { at: reserved }) = claim(old, mode) else {
        panic!("the claim was refused")
    };
    assert_eq!(claim(old, mode), Outcome::Refused(Refusal::BeingRenamed), "a version was claimed twice");
    new.apply(&Command::Close(reserved.timestamp));
    let from = Box::new((BUCKET, OldName { key: key("k"), version: directly_after(&row), origin: row.origin }));
    let (body, condition, name) = (Box::new(body(5)), Condition::None, MoveName { from: PartitionId(0), reserved });
    new.propose(RenameOperation::TakeCopy { bucket: BUCKET, key: key("new"), mode, body, condition, name, from });
    old.propose(RenameOperation::EndMove {
        bucket: BUCKET,
        key: key("k"),
        version: row.stamp,
        reserved,
        is_taken: true,
    });
    assert_eq!((shown(old, "k"), shown(&new, "new")), (None, Some(5)));
    new
}

/// Applies the fall-backs after the loss of the objects with these numbers. The search reads one row at a time.
fn lose(group: &mut Group, numbers: &[u64]) {
    let is_lost = |chunk: &ChunkRef| numbers.iter().any(|number| body(*number).chunks[0] == *chunk);
    let mut after = None;
    loop {
        let page = lost_versions(&group.kv, after.as_deref(), 1, &is_lost).unwrap();
        for lost in &page.versions {
            assert!(matches!(
                group.propose(Operation::fall_back(lost, dc(1))),
                Outcome::Object(ObjectOutcome::Stored { .. })
            ));
        }
        after = page.next;
        if after.is_none() {
            return;
        }
    }
}

#[test]
fn a_rename_with_a_copy_loses_against_a_write_to_the_old_name() {
    for mode in MODES {
        let (mut a, mut b) = pair(mode);
        a.propose(put_in(mode, "k", 2));
        rename(&mut b, mode);
        heal(&mut a, &mut b);
        assert_eq!((shown(&a, "k"), shown(&b, "k")), (Some(2), Some(2)), "{mode:?}");
    }
}

#[test]
fn the_old_bytes_stay_until_the_copy_is_everywhere() {
    let (mut a, mut b) = pair(VersionMode::Null);
    rename(&mut b, VersionMode::Null);
    a.pull(&b);
    assert_eq!(reclaimable(&mut a, time(b.greatest().raw() - 1)), 0);
    assert_eq!(reclaimable(&mut a, b.greatest()), 1);
    let row = &reclaim::reclaimable_after(&a.kv, None, b.greatest(), 1).unwrap()[0];
    let live = crate::LiveChunks::new(&a.kv).unwrap().of(row).unwrap();
    assert!(!live.contains(&(row.chunks()[0].fid.volume, row.chunks()[0].fid.key)), "the old bytes are never deleted");
    let (name, all) = (row.name(), b.greatest());
    a.apply(&Command::Reclaimed { rows: vec![name] });
    a.apply(&Command::RaiseHorizon { to: all });
    reclaimable(&mut a, all);
    assert_eq!((a.row("k"), a.rows_of(b'M').len()), (None, 0), "the tombstone and the mark must be released");
}

#[test]
fn the_old_name_returns_if_the_copy_is_lost() {
    for (mode, is_written_again) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let (mut a, mut b) = pair(mode);
        rename(&mut b, mode);
        if is_written_again {
            b.propose(put_in(mode, "k", 6));
        }
        let mut c = group(3, 0);
        c.pull(&a);
        for survivor in [&mut a, &mut c] {
            survivor.pull(&b);
        }
        // The log entries have reached every datacenter. Only the bytes have not.
        let meta = a.greatest();
        a.apply(&Command::Stable(StableTimes { meta, settled: meta, ..StableTimes::default() }));
        lose(&mut a, &[5, 6]);
        c.pull(&a);
        assert_eq!((shown(&a, "k"), shown(&c, "k")), (Some(1), Some(1)), "{mode:?} {is_written_again}");
        let all = a.greatest();
        assert_eq!(reclaimable(&mut a, all), usize::from(is_written_again), "only the lost write is reclaimed");
    }
}

#[test]
fn a_renamed_version_is_kept_if_its_copy_is_lost_and_its_old_name_has_another_object() {
    for has_new_name in [true, false] {
        let (mut a, mut b) = pair(VersionMode::Null);
        let old = a.row("k").unwrap();
        rename(&mut b, VersionMode::Null);
        b.propose(put_in(VersionMode::Null, "k", 6));
        let mut c = group(3, 0);
        c.pull(&a);
        for survivor in [&mut a, &mut c] {
            survivor.pull(&b);
        }
        if has_new_name {
            lose(&mut a, &[5]);
            lose(&mut a, &[5]);
        } else {
            let names = old_names::removed_names(&a.kv, dc(2), Timestamp::ZERO, 9).unwrap();
            names.into_iter().for_each(|name| drop(a.propose(Operation::restore_old_name(name))));
        }
        c.pull(&a);
        for group in [&a, &c] {
            let kept = conflicts::kept_loser(&group.kv, BUCKET, &key("k"), old.stamp, group.greatest()).unwrap();
            assert_eq!((shown(group, "k"), kept.as_ref()), (Some(6), Some(&old)));
        }
    }
}

#[test]
fn half_of_a_rename_with_a_copy_is_completed_or_undone() {
    for mode in MODES {
        let (mut a, mut b) = pair(mode);
        let (new, mut only_removal, mut only_new) = (rename(&mut b, mode), a.clone(), group(1, 1));
        only_removal.pull(&b);
        for name in old_names::removed_names(&only_removal.kv, dc(2), Timestamp::ZERO, 9).unwrap() {
            only_removal.propose(Operation::restore_old_name(name));
        }
        assert_eq!(shown(&only_removal, "k"), Some(1));

        only_new.pull(&new);
        let open = old_names::open_renames(&only_new.kv, dc(2), Timestamp::ZERO, Timestamp::MAX, 9).unwrap();
        let (name, chunks) = (&open[0].row.old_names[0], open[0].row.chunks.clone());
        a.propose(RenameOperation::RemoveCopiedName {
            bucket: BUCKET,
            key: key("k"),
            mode,
            after: name.version,
            chunks,
        });
        assert!(shown(&a, "k").is_none() && old_names::removed_at(&a.kv, BUCKET, name).unwrap().is_some());
    }
}

#[test]
fn a_copy_does_not_disturb_a_concurrent_rename_without_a_copy() {
    let (mut a, mut b) = pair(VersionMode::Null);
    let version = a.row("k").unwrap().stamp;
    let prepare =
        Operation::Rename(RenameOperation::PrepareMove { bucket: BUCKET, key: key("k"), version, to: key("other") });
    let Outcome::Move(MoveOutcome::Prepared { at: reserved }) = a.propose(prepare) else {
        panic!("the prepared move was refused")
    };
    rename(&mut b, VersionMode::Null);
    a.pull(&b);
    a.propose(RenameOperation::EndMove { bucket: BUCKET, key: key("k"), version, reserved, is_taken: true });
    lose(&mut a, &[5]);
    assert_eq!(shown(&a, "k"), None, "two names have the same bytes");
    let row = &reclaim::superseded_after(&a.kv, None, Timestamp::MAX, 1).unwrap()[0];
    let live = crate::LiveChunks::new(&a.kv).unwrap().of(row).unwrap();
    assert!(live.contains(&(row.chunks()[0].fid.volume, row.chunks()[0].fid.key)));
}

/// Applies `first`, and then so many other requests that the partition forgets it. Returns its retry.
fn forgotten(group: &mut Group, first: Operation) -> Proposal {
    let (above, proposal) = (group.greatest(), group.proposal(first));
    let outcome = group.submit(proposal.clone());
    let retry = Proposal { retry_above: Some(above), ..proposal };
    assert_eq!(group.submit(retry.clone()), outcome, "a remembered request must get its first outcome");
    let base = group.greatest().raw();
    let absent = Operation::Object(ObjectOperation::Delete {
        bucket: BUCKET,
        key: key("x"),
        mode: VersionMode::Null,
        condition: Condition::Absent,
    });
    let others = (1..=REQUESTS_REMEMBERED_MAX)
        .map(|number| Proposal::new(request(1000 + number), Stamp::new(time(base + number), dc(1)), absent.clone()));
    group.apply(&Command::Local(others.collect()));
    wait(group);
    Proposal { stamp: Stamp::new(group.greatest().next(), dc(1)), ..retry }
}

#[test]
fn the_retry_of_a_forgotten_put_is_refused() {
    let mut group = group(1, 0);
    let retry = forgotten(&mut group, put("k", 1));
    group.propose(delete("k"));
    assert_eq!((group.submit(retry), shown(&group, "k")), (Outcome::Refused(Refusal::TookTooLong), None));
    let recent = Draft { retry_above: Some(group.greatest()), ..put("k", 2).into() };
    assert!(matches!(group.propose(recent), Outcome::Object(ObjectOutcome::Stored { .. })));
}

#[test]
fn the_retry_of_a_forgotten_part_is_refused() {
    let (mut group, upload) = (group(1, 0), crate::testing::upload_id(1, 1));
    group.propose(crate::testing::create_upload("k", upload));
    let part = |number| {
        let crate::ObjectBody { size, etag, chunks, checksums, .. } = body(number);
        let part = crate::Part { size, etag, chunks, stored: time(5), checksums };
        Operation::Upload(UploadOperation::PutPart { bucket: BUCKET, key: key("k"), upload, number: 1, part })
    };
    let retry = forgotten(&mut group, part(1));
    group.propose(part(2));
    assert_eq!(group.submit(retry), Outcome::Refused(Refusal::TookTooLong));
}

#[test]
fn a_checked_change_applies_only_to_the_version_that_was_read() {
    let (mut a, _) = pair(VersionMode::Null);
    let annotate = |read| {
        let change = Change::Acl(Some("public".to_owned()));
        Operation::Object(ObjectOperation::Annotate {
            bucket: BUCKET,
            key: key("k"),
            version: None,
            change,
            bypass_governance: false,
            read: Some(read),
        })
    };
    let read = a.row("k").unwrap().stamp;
    assert_eq!(a.propose(annotate(read)), Outcome::Object(ObjectOutcome::Annotated { version: VersionId::Null }));
    a.propose(put_in(VersionMode::Null, "k", 2));
    assert_eq!(a.propose(annotate(read)), Outcome::Refused(Refusal::PreconditionFailed));
}
