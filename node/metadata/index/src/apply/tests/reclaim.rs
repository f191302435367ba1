//! Tests that log entries and rows of the reclaim queue are removed once every datacenter has the corresponding
//! changes. The reclaim queue holds overwritten and deleted versions until their bytes may be deleted. This module also
//! tests where tombstones are stored.

use meridian_replicator::StableTimes;
use meridian_types::{Incarnation, Sequence};

use crate::objects::list;
use crate::reclaim::{self, ENTRIES_TRIMMED_MAX, Reclaimable};
use crate::testing::{
    BUCKET, Group, body, create_upload, dc, delete, key, origin_at, put, put_in, remove, time, upload_id,
};
use crate::{
    Command, Condition, ListQuery, ObjectOperation, ObjectOutcome, Operation, Outcome, PartChoice, Refusal, Response,
    UploadOperation, UploadOutcome, VersionId, VersionKind, VersionMode, partition, scans,
};

fn stable(group: &mut Group, through: u64) {
    let times = StableTimes { meta: time(through), data: time(through), settled: time(through) };
    while group.apply(&Command::Stable(times)) == (Response::Progress { more: true }) {}
}

fn trim(group: &mut Group, origin: u8, through: u64) -> bool {
    match group.apply(&Command::TrimLog { origin: dc(origin), through: origin_at(through) }) {
        Response::Progress { more } => more,
        other => panic!("unexpected response to TrimLog: {other:?}"),
    }
}

#[test]
fn reclaimed_rows_are_dropped_only_after_the_stable_data_time_has_passed_them() {
    let mut group = Group::new(1);
    for number in 1..=3 {
        group.propose(put("a", number));
    }
    let rows: Vec<_> = reclaim::superseded_after(&group.kv, None, time(9), 9).unwrap();
    assert_eq!(rows.iter().map(Reclaimable::size).collect::<Vec<_>>(), [1001, 1002]);
    let rows: Vec<_> = rows.iter().map(Reclaimable::name).collect();
    stable(&mut group, 2);
    assert_eq!(reclaim::reclaimable_after(&group.kv, None, time(9), 9).unwrap().len(), 1);
    assert!(reclaim::reclaimable_after(&group.kv, None, time(1), 9).unwrap().is_empty());
    assert!(reclaim::reclaimable_after(&group.kv, Some(&rows[0]), time(9), 9).unwrap().is_empty());
    assert_eq!(group.apply(&Command::Reclaimed { rows: rows.clone() }), Response::Done);
    assert_eq!(group.rows_of(b'q').len(), 1, "the row that is not stable yet must stay");
    stable(&mut group, 3);
    group.apply(&Command::Reclaimed { rows });
    assert!(group.rows_of(b'q').is_empty());
}

/// A request is retried so late that the partition no longer remembers the outcome of the first attempt. The retry is
/// therefore applied as a second write that refers to the same chunks.
#[test]
fn chunks_that_a_second_attempt_refers_to_are_live() {
    for mode in [VersionMode::Null, VersionMode::Versioned] {
        let mut group = Group::new(1);
        for number in [1, 2, 1] {
            group.propose(put_in(mode, "a", number));
        }
        if mode == VersionMode::Versioned {
            group.propose(remove("a", VersionId::Stamp(crate::testing::stamp(1, 1))));
        }
        let rows = reclaim::superseded_after(&group.kv, None, time(9), 9).unwrap();
        let chunk = body(1).chunks[0].fid;
        let live = crate::LiveChunks::new(&group.kv).unwrap().of(&rows[0]).unwrap();
        assert!(live.contains(&(chunk.volume, chunk.key)), "{mode:?}");
    }
}

/// A put is applied twice and then overwritten. Both attempts create a version, and the two versions share their
/// chunks. The chunks must enter the reclaim queue with the second version. If they entered it with the first version,
/// they could be deleted as soon as every datacenter has the second version. But a datacenter that has not received the
/// overwrite yet would still need the chunks.
#[test]
fn chunks_of_a_repeated_put_are_queued_only_when_the_second_attempt_is_overwritten() {
    let mut group = Group::new(1);
    for number in [1, 1, 2] {
        group.propose(put("a", number));
    }
    let rows = reclaim::superseded_after(&group.kv, None, time(9), 9).unwrap();
    assert_eq!(rows.iter().map(Reclaimable::chunks).collect::<Vec<_>>(), [&[][..], &body(1).chunks]);
}

/// A request that stores a part is applied twice. Another request may upload the same part number in between.
#[test]
fn chunks_of_a_repeated_part_are_live_after_its_upload_is_completed() {
    for (mode, numbers) in [
        (VersionMode::Null, &[1, 1][..]),
        (VersionMode::Null, &[1, 2, 1][..]),
        (VersionMode::Versioned, &[1, 2, 1][..]),
    ] {
        let (mut group, upload, etag) = (Group::new(1), upload_id(1, 1), "e".repeat(32));
        group.propose(create_upload("a", upload));
        for number in numbers {
            let (etag, chunks) = (etag.clone(), body(*number).chunks);
            let part = crate::Part { size: 9, etag, chunks, stored: time(1), checksums: Vec::new() };
            group.propose(UploadOperation::PutPart { bucket: BUCKET, key: key("a"), upload, number: 1, part });
        }
        let (parts, condition, checksums) = (vec![PartChoice { number: 1, etag }], Condition::None, Vec::new());
        let complete =
            UploadOperation::Complete { bucket: BUCKET, key: key("a"), upload, parts, mode, condition, checksums };
        assert!(matches!(group.propose(complete), Outcome::Upload(UploadOutcome::Completed { .. })));
        let rows = reclaim::superseded_after(&group.kv, None, time(9), 9).unwrap();
        assert_eq!(rows.len(), 2 * (numbers.len() - 2));
        let chunk = body(1).chunks[0].fid;
        for row in rows.iter().filter(|row| row.chunks()[0].fid == chunk) {
            let live = crate::LiveChunks::new(&group.kv).unwrap().of(row).unwrap();
            assert!(live.contains(&(chunk.volume, chunk.key)), "{mode:?}");
        }
    }
}

#[test]
fn trimming_removes_only_released_log_entries_and_keeps_the_last_entry() {
    let mut group = Group::new(1);
    for number in 1..=5 {
        group.propose(put("a", number));
    }
    let hash = |group: &Group, at| partition::entry_hash_at(&group.kv, dc(1), Incarnation(0), Sequence(at)).unwrap();
    let (second, third) = (hash(&group, 2), hash(&group, 3));
    assert!(!trim(&mut group, 1, 9));
    assert_eq!(partition::oldest_kept(&group.kv, dc(1)).unwrap(), Sequence(1), "unreleased entries were trimmed");
    stable(&mut group, 3);
    trim(&mut group, 1, 2);
    assert_eq!(partition::oldest_kept(&group.kv, dc(1)).unwrap(), Sequence(3));
    assert_eq!((hash(&group, 1), hash(&group, 2), hash(&group, 3)), (None, second, third));
    trim(&mut group, 1, 9);
    assert_eq!(partition::oldest_kept(&group.kv, dc(1)).unwrap(), Sequence(4));
    stable(&mut group, 9);
    trim(&mut group, 1, 9);
    assert_eq!((partition::oldest_kept(&group.kv, dc(1)).unwrap(), group.rows_of(b'l').len()), (Sequence(5), 1));

    // Another datacenter that had already applied the removed entries can still pull from the trimmed log.
    let mut other = Group::new(2);
    let mut whole = Group::new(1);
    (1..=5).for_each(|number| drop(whole.propose(put("a", number))));
    other.pull(&whole);
    group.propose(put("b", 6));
    other.pull(&group);
    stable(&mut other, 9);
    trim(&mut other, 1, 9);
    assert_eq!(other.rows_of(b'l').len(), 1);
    assert_eq!(other.object("b").map(|row| row.stamp), group.object("b").map(|row| row.stamp));
}

#[test]
fn one_command_trims_a_bounded_number_of_entries() {
    let mut group = Group::new(1);
    for number in 0..=ENTRIES_TRIMMED_MAX as u64 + 1 {
        group.propose(put("a", number));
    }
    stable(&mut group, u64::MAX >> 1);
    assert_eq!(reclaim::trimmable(&group.kv, dc(1), 10).unwrap(), [(dc(1), origin_at(ENTRIES_TRIMMED_MAX as u64 - 8))]);
    assert!(trim(&mut group, 1, u64::MAX));
    assert!(!trim(&mut group, 1, u64::MAX));
    assert_eq!(group.rows_of(b'l').len(), 1);
    assert!(reclaim::trimmable(&group.kv, dc(1), 10).unwrap().is_empty());
}

#[test]
fn tombstones_are_stored_separately_from_objects() {
    let mut group = Group::new(1);
    let versioned = VersionMode::Versioned;
    for name in ["early", "late", "again"] {
        group.propose(put(name, 1));
    }
    group.propose(delete("early"));
    for name in ["late", "again", "late"] {
        group.propose(delete(name));
    }
    assert_eq!((group.rows_of(b'o').len(), group.rows_of(b'z').len()), (0, 3));
    for name in ["early", "late", "again"] {
        assert!(group.row(name).is_some_and(|row| row.kind == VersionKind::Tombstone), "{name}");
    }
    // A tombstone replaces a tombstone, and so does an object.
    group.propose(delete("early"));
    group.propose(put("again", 2));
    assert_eq!((group.rows_of(b'o').len(), group.rows_of(b'z').len()), (1, 2));
    let query = ListQuery { limit: 9, ..ListQuery::default() };
    let listed = list::list(&group.kv, BUCKET, &query).unwrap().entries;
    assert_eq!(listed.iter().map(|object| object.key.as_str()).collect::<Vec<_>>(), ["again"]);

    // The tombstone of a removed version is also stored separately.
    group.propose(put_in(versioned, "v", 5));
    let stamp = group.object("v").unwrap().stamp;
    group.propose(remove("v", VersionId::Stamp(stamp)));
    assert_eq!((group.row("v"), group.rows_of(b'z').len()), (None, 3));
    let tombstones = partition::state(&group.kv).unwrap().tombstones;
    assert_eq!(tombstones, 3);
    stable(&mut group, 99);
    assert_eq!((partition::state(&group.kv).unwrap().tombstones, group.rows_of(b'z').len()), (0, 0));
    assert_eq!(group.rows_of(b'o').len(), 1);
}

/// The horizon is a timestamp that a partition commits. Unreferenced needles (stored chunks) that are older than the
/// horizon are deleted, so a new row must not refer to a needle of that age (horizon-before-sweep).
#[test]
fn new_rows_cannot_refer_to_needles_older_than_the_horizon() {
    let mut group = Group::new(1);
    let (upload, needles) = (upload_id(1, 1), body(1).chunks[0].stamp);
    let part = |number: u16| {
        let (etag, chunks) = ("0".repeat(32), body(u64::from(number)).chunks);
        let part = crate::Part { size: 9, etag, chunks, stored: time(1), checksums: Vec::new() };
        Operation::Upload(UploadOperation::PutPart { bucket: BUCKET, key: key("b"), upload, number, part })
    };
    group.propose(put("a", 1));
    group.propose(create_upload("b", upload));
    assert_eq!(group.propose(part(2)), Outcome::Upload(UploadOutcome::PartStored));
    for to in [needles, time(5)] {
        assert_eq!(group.apply(&Command::RaiseHorizon { to }), Response::Done);
        assert_eq!(partition::horizon(&group.kv).unwrap(), needles, "the horizon must never move back");
    }
    assert_eq!(group.propose(put("a", 3)), Outcome::Refused(Refusal::TookTooLong));
    assert_eq!(group.propose(part(4)), Outcome::Refused(Refusal::TookTooLong));
    assert!(matches!(group.propose(delete("a")), Outcome::Object(ObjectOutcome::Deleted { existed: true, .. })));

    // Parts that are already stored may be completed into an object even if they are older than the horizon.
    let parts = vec![PartChoice { number: 2, etag: "0".repeat(32) }];
    let (mode, condition, checksums) = (VersionMode::Null, Condition::None, Vec::new());
    let complete =
        UploadOperation::Complete { bucket: BUCKET, key: key("b"), upload, parts, mode, condition, checksums };
    assert!(matches!(group.propose(complete), Outcome::Upload(UploadOutcome::Completed { .. })));

    // The deleted object is still in the history and in the reclaim queue, so its needles also count as used.
    let mut used = Vec::new();
    scans::visit_chunks(&group.kv, &mut |chunk| used.push(chunk.fid.key)).unwrap();
    assert_eq!(used, [1, 2, 1].map(|number| body(number).chunks[0].fid.key));

    let mut chunk = body(5).chunks[0];
    chunk.stamp = needles.next();
    let young = ObjectOperation::Put {
        bucket: BUCKET,
        key: key("a"),
        mode: VersionMode::Null,
        body: crate::ObjectBody { chunks: vec![chunk], ..body(5) },
        condition: Condition::None,
    };
    assert!(matches!(group.propose(young), Outcome::Object(ObjectOutcome::Stored { .. })));
}
