//! Tests of copying a partition's rows from another datacenter, and of truncating a log whose entries have not yet
//! reached every datacenter.

use bytes::Bytes;
use meridian_replicator::{OriginCursor, StableTimes};
use meridian_types::{DatacenterId, Incarnation, LogPosition, Sequence, Stamp, Timestamp};
use proptest::prelude::{Just, Strategy, prop, prop_assert_eq, prop_oneof, proptest};

use crate::buckets::write_freezes;
use crate::partition::{self, copy};
use crate::tables::members;
use crate::testing::{
    BUCKET, Group, attempt, dc, delete, delete_in, home, key, origin_at, put, put_in, remove, time, upload_id,
};
use crate::{
    BucketOperation, BucketOutcome, BucketSettings, COPY_END, CatalogOperation, Command, CopiedPart, CopiedRow,
    CopyPhase, CopyReason, CopyRow, ObjectOutcome, ObjectVersion, Operation, Outcome, Profile, Refusal, Response,
    Stored, UserChange, VersionKind, VersionMode, full_copy, usage,
};

const BEGAN: Timestamp = Timestamp::from_raw(7_000);

fn copied(response: Response) -> (Option<CopyRow>, Option<String>) {
    match response {
        Response::Copy { row, refusal } => (row.map(|row| *row), refusal),
        other => panic!("unexpected response to a copy command: {other:?}"),
    }
}

pub(super) fn start(group: &mut Group, reason: CopyReason) -> CopyRow {
    copied(group.apply(&Command::StartCopy { reason, began: BEGAN, again: false })).0.unwrap()
}

/// The batch of rows that `source` returns for a copy that continues after the row key `after`.
fn part(source: &Group, after: &Bytes, size_max: usize) -> CopiedPart {
    let (rows, through) = full_copy::copied_rows(&source.kv, after, size_max).unwrap();
    let logs = copy::copied_logs(&source.kv, source.machine.datacenter).unwrap();
    CopiedPart { began: BEGAN, after: after.clone(), through, rows, logs }
}

/// Merges one part and returns the progress of the copy.
pub(super) fn merge_part(group: &mut Group, source: &Group, size_max: usize) -> CopyRow {
    let after = copy::copy_row(&group.kv).unwrap().unwrap().after;
    let (row, refusal) = copied(group.apply(&Command::Adopt(Box::new(part(source, &after, size_max)))));
    assert_eq!(refusal, None);
    row.unwrap()
}

pub(super) fn end(group: &mut Group) {
    for phase in [CopyPhase::Rows, CopyPhase::Logs] {
        while copy::copy_row(&group.kv).unwrap().unwrap().phase == phase {
            group.apply(&Command::EndCopyPhase { began: BEGAN, phase });
        }
    }
}

pub(super) fn copy(group: &mut Group, source: &Group, reason: CopyReason) {
    start(group, reason);
    while !merge_part(group, source, 300).has_all_rows() {}
    end(group);
}

fn cut(group: &mut Group, origin: u8, through: u64) {
    let command = Command::CutLog { origin: dc(origin), through: origin_at(through) };
    while group.apply(&command) == (Response::Progress { more: true }) {}
}

pub(super) fn settle(group: &mut Group, through: Timestamp) {
    let times = StableTimes { meta: through, data: through, settled: through };
    while group.apply(&Command::Stable(times)) == (Response::Progress { more: true }) {}
}

fn visible(group: &Group) -> Vec<String> {
    let keys = ["a", "b", "c", "d"].into_iter();
    keys.filter_map(|key| group.object(key).map(|row| format!("{key} {}", row.stamp))).collect()
}

#[test]
fn a_new_datacenter_gets_all_rows_and_then_the_logs() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    a.propose(put("a", 1));
    b.pull(&a);
    b.propose(put("b", 2));
    b.propose(put_in(VersionMode::Versioned, "c", 3));
    b.propose(put_in(VersionMode::Versioned, "c", 4));
    b.propose(delete("a"));
    b.apply(&Command::WriteFreeze { bucket: BUCKET, attempt: attempt(1, 4), raised: true });
    b.apply(&Command::Settle { bucket: BUCKET, attempt: attempt(1, 4), home: home(9, 1, Some(2)) });
    a.pull(&b);

    start(&mut c, CopyReason::Joining);
    assert_eq!(c.propose(put("d", 9)), Outcome::Refused(Refusal::Incomplete));
    assert_eq!(c.apply(&Command::Close(time(500))), Response::Closed(Timestamp::ZERO));
    while !merge_part(&mut c, &b, 200).has_all_rows() {
        assert_eq!(c.cursor(1).position.sequence, Sequence::ZERO, "a cursor moved before the last row");
    }
    end(&mut c);
    assert_eq!(visible(&c), visible(&b));
    assert_eq!((c.cursor(1), c.cursor(2).position), (b.cursor(1), b.head_of(dc(2)).position));
    assert_eq!(partition::oldest_kept(&c.kv, dc(2)).unwrap(), b.head_of(dc(2)).position.sequence.next());
    let last = OriginCursor::from(c.cursor(2).position);
    assert_eq!(partition::entry_stamp_at(&c.kv, dc(2), last), partition::entry_stamp_at(&b.kv, dc(2), last));

    // The copy is complete, so both datacenters can accept writes. The new datacenter has also copied the setting that
    // makes `b` the bucket's home. So it refuses writes to this bucket until the setting is removed.
    b.apply(&Command::Settle { bucket: BUCKET, attempt: attempt(1, 5), home: home(10, 1, None) });
    assert_eq!(c.propose(put("d", 9)), Outcome::Refused(Refusal::HomeElsewhere { home: dc(2) }));
    c.apply(&Command::Settle { bucket: BUCKET, attempt: attempt(1, 5), home: home(10, 1, None) });
    assert!(matches!(c.propose(put("d", 9)), Outcome::Object(ObjectOutcome::Stored { .. })));
    b.propose(delete("b"));
    c.pull(&b);
    b.pull(&c);
    assert_eq!(visible(&c), visible(&b));
    // The usage counts agree with the rows.
    assert_eq!(crate::queries::wrong_index(&c.kv).unwrap(), None);
    assert!(usage::bucket_usage(&c.kv, BUCKET).unwrap().objects != Stored::default());
}

#[test]
fn after_a_long_disconnection_rows_are_merged_and_deleted_objects_do_not_reappear() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    for (number, name) in ["a", "b", "c"].into_iter().enumerate() {
        a.propose(put(name, number as u64));
    }
    b.pull(&a);
    // b is unreachable. Both datacenters accept writes, and both truncate their logs.
    a.propose(delete("a"));
    a.propose(put("b", 5));
    b.propose(delete("c"));
    b.propose(put("d", 6));
    let heads = (a.head_of(dc(1)).position.sequence.0, b.head_of(dc(2)).position.sequence.0);
    cut(&mut a, 1, heads.0);
    cut(&mut b, 2, heads.1);
    assert_eq!(a.rows_of(b'l').len(), 1, "the last entry must stay");
    // A tombstone is removed only when every datacenter has the delete. `b` does not have it yet, so `a` keeps the
    // tombstone.
    let through = a.cursor(2).applied_through;
    settle(&mut a, through);
    assert_eq!((a.rows_of(b'T').len(), partition::state(&a.kv).unwrap().tombstones), (1, 1));

    start(&mut b, CopyReason::AwayTooLong);
    merge_part(&mut b, &a, 1);
    assert!(
        matches!(b.propose(put("x", 7)), Outcome::Object(ObjectOutcome::Stored { .. })),
        "b must serve during the copy"
    );
    while !merge_part(&mut b, &a, 1).has_all_rows() {}
    end(&mut b);
    copy(&mut a, &b, CopyReason::AwayTooLong);
    b.pull(&a);
    a.pull(&b);
    assert_eq!(visible(&a), visible(&b));
    assert!(a.object("a").is_none() && a.object("c").is_none() && a.object("d").is_some() && a.object("x").is_some());
    // Once all members have the tombstones, they are removed on both sides.
    for group in [&mut a, &mut b] {
        settle(group, Timestamp::MAX);
        let left = (group.rows_of(b'T').len(), partition::state(&group.kv).unwrap().tombstones);
        assert_eq!(left, (0, 0));
    }
    assert_eq!(visible(&a), visible(&b));
}

#[test]
fn a_copy_from_two_snapshots_adopts_the_cursors_of_the_older_snapshot() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    for number in 0..6 {
        a.propose(put(["a", "b", "c", "d"][number % 4], number as u64));
    }
    b.pull(&a);
    let early = b.clone();
    start(&mut c, CopyReason::Joining);
    merge_part(&mut c, &early, 1);
    // The remaining parts come from a newer snapshot, as they would after a restart of the source.
    a.propose(delete("a"));
    a.propose(put("b", 9));
    b.pull(&a);
    while !merge_part(&mut c, &b, 400).has_all_rows() {}
    end(&mut c);
    assert_eq!(c.cursor(1).position, early.cursor(1).position);
    c.pull(&a);
    assert_eq!(visible(&c), visible(&a));
}

#[test]
fn a_tombstone_stays_while_an_older_view_is_merged() {
    let (mut a, mut c) = (Group::new(1), Group::new(3));
    for (number, name) in ["a", "b", "c"].into_iter().enumerate() {
        a.propose(put(name, number as u64));
    }
    let view = a.clone();
    start(&mut c, CopyReason::AwayTooLong);
    merge_part(&mut c, &view, 1);
    // During the copy, an object is deleted, and the delete reaches all datacenters through the log.
    a.propose(delete("c"));
    c.pull(&a);
    settle(&mut c, Timestamp::MAX);
    while !merge_part(&mut c, &view, 1).has_all_rows() {}
    assert!(c.object("c").is_none(), "the older view restored a deleted object");
    end(&mut c);
    settle(&mut c, Timestamp::MAX);
    assert_eq!((c.object("c").is_none(), partition::state(&c.kv).unwrap().tombstones), (true, 0));
}

#[test]
fn repeated_parts_and_parts_of_another_copy_are_ignored() {
    let (mut a, mut c) = (Group::new(1), Group::new(3));
    a.propose(put("a", 1));
    a.propose(put("b", 2));
    start(&mut c, CopyReason::Joining);
    let first = part(&a, &Bytes::new(), 1);
    c.apply(&Command::Adopt(Box::new(first.clone())));
    let before = c.kv.clone();
    c.apply(&Command::Adopt(Box::new(first.clone())));
    c.apply(&Command::Adopt(Box::new(CopiedPart { began: time(1), ..first })));
    c.apply(&Command::EndCopyPhase { began: BEGAN, phase: CopyPhase::Rows });
    assert_eq!(c.kv, before);
    let again = start(&mut c, CopyReason::AwayTooLong);
    assert_eq!((again.reason, again.rows), (CopyReason::Joining, 1), "a copy in progress must continue");
    // A group that has not started a copy ignores the part.
    let mut idle = Group::new(2);
    assert_eq!(copied(idle.apply(&Command::Adopt(Box::new(part(&a, &Bytes::new(), 1))))), (None, None));
}

#[test]
fn a_lost_datacenter_gets_the_end_of_its_own_log_back() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    for number in 0..4 {
        a.propose(put("a", number));
    }
    b.pull(&a);
    a.propose(put("b", 5));
    c.pull(&a);
    let mut new = Group::new(1);
    new.apply(&Command::Close(time(1 << 40)));
    new.apply(&Command::RaiseIncarnation { to: Incarnation(3) });
    start(&mut new, CopyReason::DisksLost);
    while !merge_part(&mut new, &b, 300).has_all_rows() {}
    new.apply(&Command::EndCopyPhase { began: BEGAN, phase: CopyPhase::Rows });
    assert_eq!(new.head_of(dc(1)).position, b.cursor(1).position);
    // `c` has more entries of the lost log than `b`, the source of the copy.
    new.pull_own(&c);
    new.apply(&Command::EndCopyPhase { began: BEGAN, phase: CopyPhase::Logs });
    assert_eq!(new.head_of(dc(1)).position, c.cursor(1).position);
    assert_eq!(visible(&new), visible(&c));
    assert!(matches!(new.propose(put("c", 6)), Outcome::Object(ObjectOutcome::Stored { .. })));
    let LogPosition { incarnation, sequence, .. } = new.head_of(dc(1)).position;
    assert_eq!((incarnation, sequence), (Incarnation(3), Sequence(6)));
    c.pull(&new);
    assert_eq!(visible(&c), visible(&new));
}

#[test]
fn a_part_with_an_invalid_row_is_refused_as_a_whole() {
    let (mut a, mut c) = (Group::new(1), Group::new(3));
    a.propose(put("a", 1));
    start(&mut c, CopyReason::Joining);
    let good = part(&a, &Bytes::new(), usize::MAX);
    let row = good.rows[0].clone();
    let with = |key: &[u8], value: Bytes| {
        let rows = vec![row.clone(), CopiedRow { key: Bytes::copy_from_slice(key), value }];
        CopiedPart { rows, ..good.clone() }
    };
    let other_key = crate::keys::object_null(BUCKET, &key("other"));
    for bad in [
        with(b"", Bytes::new()),
        with(b"o", row.value.clone()),
        with(&other_key[..other_key.len() - 1], row.value.clone()),
        with(b"s", row.value.clone()),
        with(b"bname", row.value.clone()),
        with(&row.key, row.value.slice(1..)),
        CopiedPart { through: Bytes::new(), ..good.clone() },
    ] {
        let before = c.kv.clone();
        let (_, refusal) = copied(c.apply(&Command::Adopt(Box::new(bad.clone()))));
        assert!(refusal.is_some() && c.kv == before, "{bad:?}");
    }
    assert_eq!(copied(c.apply(&Command::Adopt(Box::new(good)))).1, None);
}

/// The source may itself be copying rows from another datacenter. The source's rows may then be newer than all entries
/// in its logs.
#[test]
fn later_writes_are_stamped_above_all_copied_rows() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    a.propose(put("a", 1));
    start(&mut b, CopyReason::AwayTooLong);
    merge_part(&mut b, &a, usize::MAX);
    copy(&mut c, &b, CopyReason::Joining);
    assert!(c.greatest() >= c.object("a").unwrap().stamp.timestamp);
}

#[test]
fn the_partition_state_records_whether_the_partition_is_incomplete() {
    let (mut a, mut c) = (Group::new(1), Group::new(3));
    a.propose(put("a", 1));
    let is_incomplete = |group: &Group| partition::state(&group.kv).unwrap().is_incomplete;
    start(&mut c, CopyReason::Joining);
    assert!(is_incomplete(&c) && !merge_part(&mut c, &a, usize::MAX).is_done() && is_incomplete(&c));
    c.apply(&Command::EndCopyPhase { began: BEGAN, phase: CopyPhase::Rows });
    assert!(is_incomplete(&c), "the partition must stay incomplete until its own log is restored");
    end(&mut c);
    assert!(!is_incomplete(&c));
    start(&mut a, CopyReason::AwayTooLong);
    assert!(!is_incomplete(&a));
}

#[test]
fn multipart_uploads_are_not_copied() {
    let (mut a, mut c) = (Group::new(1), Group::new(3));
    a.propose(crate::testing::create_upload("a", upload_id(1, 1)));
    copy(&mut c, &a, CopyReason::Joining);
    assert!(c.rows_of(b'u').is_empty() && !a.rows_of(b'u').is_empty());
}

#[test]
fn the_catalog_is_copied_with_users_and_deleted_buckets() {
    let (mut a, mut c) = (Group::catalog(1), Group::catalog(3));
    let create = |name: &str| {
        Operation::Bucket(BucketOperation::Create {
            name: name.parse().unwrap(),
            settings: BucketSettings::default(),
            owner: "root".to_owned(),
        })
    };
    let Outcome::Bucket(BucketOutcome::Created { bucket, .. }) = a.propose(create("photos")) else {
        panic!("no bucket")
    };
    a.propose(BucketOperation::Delete { name: "photos".parse().unwrap(), bucket });
    a.propose(create("photos"));
    let profile = Profile { id: "AIDA1".to_owned(), ..Profile::default() };
    let change = UserChange::Create { profile, access_key: None };
    assert_eq!(
        a.propose(CatalogOperation::ChangeUser { name: "ann".to_owned(), change: Box::new(change) }),
        Outcome::User(Ok(()))
    );
    copy(&mut c, &a, CopyReason::Joining);
    assert_eq!(
        crate::queries::buckets_in(&c.kv, &Default::default(), usize::MAX).unwrap(),
        crate::queries::buckets_in(&a.kv, &Default::default(), usize::MAX).unwrap()
    );
    assert_eq!(members::all_members(&c.kv).unwrap(), members::all_members(&a.kv).unwrap());
    assert_eq!(crate::queries::wrong_index(&c.kv), Ok(None));
    assert!(write_freezes::is_deleted(&c.kv, bucket).unwrap());
    assert!(matches!(c.propose(create("more")), Outcome::Bucket(BucketOutcome::Created { existed: false, .. })));
    let refused = c.apply(&Command::Adopt(Box::new(part(&Group::new(1), &Bytes::new(), 1))));
    assert_eq!(copied(refused).0.unwrap().phase, CopyPhase::Done);
}

/// One step of a test with two datacenters. It names an action and the datacenter that performs the action.
#[derive(Debug, Clone, Copy)]
enum Step {
    Put(usize, &'static str),
    Delete(usize, &'static str),
    PutVersion(usize, &'static str),
    /// Removes the newest version of the key, which may be the null version.
    Remove(usize, &'static str),
    Pull(usize),
    Cut(usize),
}

fn any_step() -> impl Strategy<Value = Step> {
    let name = || prop_oneof![Just("a"), Just("b"), Just("c"), Just("d")];
    prop_oneof![
        (0..2usize, name()).prop_map(|(by, name)| Step::Put(by, name)),
        (0..2usize, name()).prop_map(|(by, name)| Step::Delete(by, name)),
        (0..2usize, name()).prop_map(|(by, name)| Step::PutVersion(by, name)),
        (0..2usize, name()).prop_map(|(by, name)| Step::Remove(by, name)),
        (0..2usize).prop_map(Step::Pull),
        (0..2usize).prop_map(Step::Cut),
    ]
}

fn act(groups: &mut [Group; 2], number: u64, step: Step) {
    let own = |by: usize| by as u8 + 1;
    match step {
        Step::Put(by, name) => drop(groups[by].propose(put(name, number))),
        Step::Delete(by, name) => drop(groups[by].propose(delete_in(VersionMode::Null, name))),
        Step::PutVersion(by, name) => {
            drop(groups[by].propose(put_in(VersionMode::Versioned, name, number)));
        }
        Step::Remove(by, name) => {
            if let Some(row) = groups[by].row(name) {
                groups[by].propose(remove(name, row.version));
            }
        }
        Step::Pull(by) => pull_or_copy(groups, by),
        Step::Cut(by) => {
            let head = groups[by].head_of(dc(own(by))).position.sequence.0;
            cut(&mut groups[by], own(by), head);
        }
    }
}

/// Fetches all changes from the log of the other datacenter. If entries that are needed have been truncated, copies the
/// rows first.
fn pull_or_copy(groups: &mut [Group; 2], by: usize) {
    let (first, second) = groups.split_at_mut(1);
    let (to, from) = if by == 0 { (&mut first[0], &second[0]) } else { (&mut second[0], &first[0]) };
    let origin: DatacenterId = from.machine.datacenter;
    let cursor = to.cursor(origin.get());
    if cursor.position.sequence.next() < partition::oldest_kept(&from.kv, origin).unwrap() {
        // Each copy in a run needs a later start time than the previous one.
        let began = copy::copy_row(&to.kv).unwrap().map_or(BEGAN, |row| row.began.next());
        copy_at(to, from, began);
    }
    to.pull(from);
}

fn copy_at(to: &mut Group, from: &Group, began: Timestamp) {
    to.apply(&Command::StartCopy { reason: CopyReason::AwayTooLong, began, again: false });
    let mut after = Bytes::new();
    while after != COPY_END {
        let piece = CopiedPart { began, ..part(from, &after, 500) };
        after = piece.through.clone();
        assert_eq!(copied(to.apply(&Command::Adopt(Box::new(piece)))).1, None);
    }
    for phase in [CopyPhase::Rows, CopyPhase::Logs] {
        while copy::copy_row(&to.kv).unwrap().unwrap().phase == phase {
            to.apply(&Command::EndCopyPhase { began, phase });
        }
    }
}

/// All versions and tombstones of a partition, each with its row key. The first byte of the key is omitted, because it
/// depends on whether a tombstone is stored with the versions or separately.
fn versions(group: &Group) -> Vec<(Vec<u8>, Stamp, VersionKind)> {
    let rows = group.kv.rows().iter().filter(|(row, _)| matches!(row[0], b'o' | b'z'));
    let version = |(row, value): (&Vec<u8>, &Bytes)| {
        let version = ObjectVersion::decode(value).unwrap();
        (row[1..].to_vec(), version.stamp, version.kind)
    };
    rows.map(version).collect()
}

proptest! {
    /// Whichever logs are truncated and whichever rows are copied, both datacenters end with the same rows.
    #[test]
    fn copies_and_logs_give_the_same_state(steps in prop::collection::vec(any_step(), 1..40)) {
        let mut groups = [Group::new(1), Group::new(2)];
        for (number, step) in steps.into_iter().enumerate() {
            act(&mut groups, number as u64, step);
        }
        for by in [0, 1, 0, 1] {
            pull_or_copy(&mut groups, by);
        }
        let [a, b] = &groups;
        prop_assert_eq!(versions(a), versions(b));
    }
}
