//! Tests of history: its rows, reads at a moment, collects and reports.

mod random;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use meridian_replicator::StableTimes;
use meridian_types::{NeedleKey, ObjectKey, Stamp, Timestamp, VolumeId};

use super::adopt::{copy, end, merge_part, settle, start};
use crate::apply::stable;
use crate::history::garbage::{Collections, GarbageCollector, retirement};
use crate::history::row::{ChangeRow, HistoryState, Role};
use crate::history::{self, PastView, Which, row_keys};
use crate::kv::{KvError, KvRead, Visit};
use crate::objects::{list, version_list};
use crate::record::Row;
use crate::testing::{BUCKET, Group, annotate, body, chunk, dc, delete, key, put, request, stamp, time, version};
use crate::{
    Activity, Change, ChunkList, ChunkRef, Command, Condition, CopyReason, HistoryHead, HistoryStep, HoldId,
    ImportOperation, IndexError, ListChange, ListQuery, ListedVersion, LiveChunks, Moment, NewList, ObjectBody,
    ObjectOperation, ObjectOutcome, ObjectVersion, Operation, Original, Outcome, Proposal, Protection, Response,
    VersionKind, VersionListQuery, VersionMode, keys, reclaim, scans,
};

type Needles = BTreeSet<(VolumeId, NeedleKey)>;

fn ms(ms: u64) -> Timestamp {
    Timestamp::from_unix_ms(1_790_000_000_000 + ms)
}

/// Returns whether the step was applied.
fn step(group: &mut Group, step: HistoryStep) -> bool {
    group.apply(&Command::History(Box::new(step))) == Response::Progress { more: false }
}

fn commit(group: &mut Group, steps: Vec<HistoryStep>) {
    assert!(steps.into_iter().all(|it| step(group, it)));
}

fn write(group: &mut Group, at: u64, operation: Operation) -> Outcome {
    let stamp = Stamp::new(ms(at), group.machine.datacenter);
    group.submit(Proposal::new(request(1000 + at), stamp, operation))
}

/// A partition that has applied the operations at the times 1, 2 and so on.
fn after(operations: impl IntoIterator<Item = Operation>) -> Group {
    let mut group = Group::new(1);
    operations.into_iter().zip(1..).for_each(|(operation, at)| drop(write(&mut group, at, operation)));
    group
}

fn tag(name: &str, value: u8) -> Operation {
    annotate(name, None, Change::Tags(vec![("t".into(), value.to_string())]))
}

fn import(name: &str, body: ObjectBody) -> Operation {
    let (body, original) = (Some(Box::new(body)), Box::new(Original { modified_ms: Some(5), ..Original::default() }));
    let (mode, condition) = (VersionMode::Null, Condition::None);
    Operation::Import(ImportOperation::Put {
        bucket: BUCKET,
        key: key(name),
        mode,
        body,
        original,
        condition,
        upload: None,
    })
}

fn protection(floor: u64, holds: &[u8]) -> Protection {
    let holds = holds.iter().map(|at| (HoldId([*at; 16]), Moment::at(ms(u64::from(*at))))).collect();
    Protection { floor: ms(floor), window_ms: 0, holds }
}

fn collections(group: &Group, protection: &Protection, unread: Timestamp) -> Collections {
    let (protections, now) = ([(BUCKET, protection.clone())].into(), group.greatest().max(unread));
    let collector = GarbageCollector { protections: &protections, unread, now, retry_ms: 5, is_missing: &|_, _| false };
    collector.run(&group.kv, 8).unwrap()
}

/// Collects the garbage of all keys that are due. Returns the freed needles, and the number of rows that were read.
fn collection(group: &mut Group, protection: &Protection, unread: Timestamp) -> (Needles, usize) {
    let (mut freed, mut rows) = (Needles::new(), 0);
    for _ in 0..100 {
        let collections = collections(group, protection, unread);
        if collections.keys.is_empty() {
            return (freed, rows);
        }
        rows += collections.rows;
        freed.extend(collections.keys.iter().flat_map(|collection| &collection.freed).flat_map(ChunkRef::needles));
        commit(group, collections.into_steps());
    }
    panic!("the garbage collections do not end");
}

/// One round of a leader. Returns the deleted needles.
fn reclaim(group: &mut Group, protection: &Protection, unread: Timestamp) -> Needles {
    settle(group, unread);
    let (mut deleted, mut retirements) = (collection(group, protection, unread).0, Vec::new());
    let due = reclaim::reclaimable_after(&group.kv, None, unread, usize::MAX).unwrap();
    let live = LiveChunks::new(&group.kv).unwrap();
    for row in &due {
        match retirement(&group.kv, &live, row).unwrap() {
            Some(edits) => retirements.push(edits),
            None => {
                let used = live.of(row).unwrap();
                deleted.extend(row.chunks().iter().flat_map(ChunkRef::needles).filter(|it| !used.contains(it)));
            }
        }
    }
    commit(group, HistoryStep::edits(None, retirements));
    group.apply(&Command::Reclaimed { rows: due.iter().map(|row| row.name()).collect() });
    deleted.extend(collection(group, protection, unread).0);
    deleted
}

fn needles(numbers: &[u64]) -> Needles {
    numbers.iter().flat_map(|number| chunk(*number, 1).needles()).collect()
}

fn history_rows(group: &Group) -> usize {
    b"Z{|}~".iter().map(|letter| group.rows_of(*letter).len()).sum()
}

fn versions(kv: &dyn KvRead) -> Vec<ListedVersion> {
    let query = VersionListQuery { limit: usize::MAX, ..VersionListQuery::default() };
    let mut versions = version_list::list_versions(kv, BUCKET, &query).unwrap().versions;
    versions.iter_mut().for_each(|listed| listed.row.cursors = Default::default());
    versions
}

/// The number of the `body` that a time shows.
fn shown(kv: &dyn KvRead, name: &str, at: u64) -> Option<u64> {
    let row = history::row_at(kv, BUCKET, &key(name), &Which::Current, &Moment::at(ms(at))).unwrap();
    Some(row?.body()?.size - 1000)
}

#[test]
fn a_first_write_costs_no_history_row() {
    let group = after([put("a", 1)]);
    assert_eq!((history_rows(&group), shown(&group.kv, "a", 0), shown(&group.kv, "a", 1)), (0, None, Some(1)));
}

#[test]
fn a_hold_keeps_only_its_own_state_and_is_not_collected_again() {
    let mut group = after([put("a", 1), put("a", 2), put("a", 3), delete("a")]);
    assert_eq!(reclaim(&mut group, &protection(9, &[2]), ms(9)), needles(&[1, 3]));
    assert_eq!((shown(&group.kv, "a", 2), shown(&group.kv, "a", 9), group.rows_of(b'q').len()), (Some(2), None, 0));
    assert_eq!(collection(&mut group, &protection(999, &[2]), ms(999)).1, 0);
    let mut swept = Needles::new();
    scans::visit_chunks(&group.kv, &mut |chunk| swept.extend(chunk.needles())).unwrap();
    assert_eq!(swept, needles(&[2]));
    assert_eq!((reclaim(&mut group, &protection(999, &[]), ms(999)), history_rows(&group)), (needles(&[2]), 0));
}

#[test]
fn a_collection_neither_overlooks_a_concurrent_write_nor_applies_twice() {
    let mut group = after([put("a", 1), put("a", 2)]);
    let steps = collections(&group, &protection(5, &[]), ms(5)).into_steps();
    write(&mut group, 7, put("a", 3));
    commit(&mut group, steps.clone());
    assert!(!step(&mut group, steps[0].clone()));
    assert_eq!(shown(&group.kv, "a", 6), Some(2));
    assert_eq!((reclaim(&mut group, &protection(9, &[]), ms(9)), history_rows(&group)), (needles(&[1, 2]), 0));
}

#[test]
fn needles_that_could_not_be_deleted_are_freed_again() {
    let (mut group, free) = (after([put("a", 1), put("a", 2)]), protection(9, &[]));
    reclaim(&mut group, &protection(9, &[1]), ms(9));
    let steps = collections(&group, &free, ms(9)).into_steps();
    commit(&mut group, steps);
    let mut failed = collections(&group, &free, ms(9));
    assert_eq!(failed.keys[0].freed.len(), 1);
    failed.keys[0].postpone(5);
    commit(&mut group, failed.into_steps());
    assert_eq!(reclaim(&mut group, &free, ms(9)), needles(&[]));
    assert_eq!(reclaim(&mut group, &protection(20, &[]), ms(20)), needles(&[1]));
}

#[test]
fn a_row_is_within_the_bound_although_its_head_ends_at_an_earlier_floor() {
    let mut group = after([put("a", 1), put("a", 2)]);
    reclaim(&mut group, &protection(9, &[1]), ms(9));
    let cleared = collections(&group, &protection(9, &[]), ms(9)).into_steps();
    commit(&mut group, cleared);
    // A new leader does not know yet what has been read.
    assert_eq!(collection(&mut group, &protection(9, &[]), Timestamp::ZERO).0, needles(&[1]));
    assert_eq!((history_rows(&group), crate::recount::wrong_index(&group.kv).unwrap()), (0, None));
}

#[test]
fn a_kept_loser_keeps_the_needles_that_it_shares() {
    let mut body = ObjectBody { chunks: vec![chunk(1, 1), chunk(2, 1)], ..body(2) };
    body.mark_shared();
    let (mode, condition) = (VersionMode::Null, Condition::None);
    let mut group = after([
        put("a", 1),
        Operation::Object(ObjectOperation::Put { bucket: BUCKET, key: key("a"), mode, body, condition }),
    ]);
    let mut other = Group::new(2);
    write(&mut other, 3, put("a", 3));
    group.pull(&other);
    assert_eq!(reclaim(&mut group, &protection(2, &[]), ms(2)), needles(&[]));
    assert_eq!(collection(&mut group, &protection(9, &[]), ms(9)).0, needles(&[]));
    assert_eq!(reclaim(&mut group, &protection(9, &[]), ms(9)), needles(&[1, 2]));
}

#[test]
fn a_collection_reports_that_it_waits_for_the_reclaim_queue() {
    let awaits_queue = |group: &Group| collections(group, &protection(9, &[]), ms(9)).keys[0].awaits_queue;
    let (mut group, mut other) = (after([put("a", 1), put("a", 2)]), Group::new(2));
    assert!(!awaits_queue(&group));
    write(&mut other, 3, put("a", 3));
    group.pull(&other);
    assert!(awaits_queue(&group));
}

#[test]
fn an_import_after_a_released_delete_is_shown() {
    let mut group = after([put("a", 1), delete("a")]);
    settle(&mut group, ms(3));
    (4..=5).for_each(|at| drop(write(&mut group, at, import("a", body(at)))));
    reclaim(&mut group, &protection(9, &[1, 3]), ms(9));
    assert_eq!([1, 3, 9].map(|at| shown(&group.kv, "a", at)), [Some(1), None, Some(5)]);
}

fn expire(name: &str, written: u64, mode: VersionMode) -> Operation {
    Operation::Object(ObjectOperation::DeleteRead {
        bucket: BUCKET,
        key: key(name),
        mode,
        read: Stamp::new(ms(written), dc(1)),
    })
}

#[test]
fn a_lost_write_does_not_revive_an_import_that_was_removed_before() {
    let group = after([import("a", body(1)), expire("a", 1, VersionMode::Suspended), put("a", 3)]);
    let is_lost = |it: &ChunkRef| it.fid == chunk(3, 1).fid;
    let found = crate::lost_versions(&group.kv, None, 9, &is_lost).unwrap().versions;
    assert_eq!(found[0].falls_back_to.as_ref().unwrap().size(), 0);
}

fn state(group: &Group, at: u64) -> Vec<ListedVersion> {
    versions(&PastView::new(&group.kv, BUCKET, &Moment::at(ms(at))).unwrap())
}

#[test]
fn a_copy_from_an_unfinished_copy_dates_no_change_back() {
    for parts in 0..30 {
        let mut writer = after([put("a", 1), put("b", 2)]);
        let (mut second, mut third) = (Group::new(2), Group::new(3));
        second.pull(&writer);
        write(&mut writer, 5, expire("a", 1, VersionMode::Null));
        write(&mut writer, 6, tag("b", 1));
        let expected = [3, 9].map(|at| state(&writer, at));
        start(&mut second, CopyReason::AwayTooLong);
        let mut is_done = (0..parts).any(|_| merge_part(&mut second, &writer, 1).has_all_rows());
        copy(&mut writer, &second, CopyReason::AwayTooLong);
        copy(&mut third, &second, CopyReason::AwayTooLong);
        collection(&mut third, &protection(4, &[3]), ms(4));
        match PastView::new(&third.kv, BUCKET, &Moment::at(ms(3))) {
            Ok(past) => assert_eq!(versions(&past), expected[0], "before the log, after {parts} parts"),
            Err(error) => assert!(matches!(error, IndexError::NoHistory(_))),
        }
        third.pull(&writer);
        let times = StableTimes { meta: ms(6), data: ms(0), settled: ms(0) };
        if stable::is_stable_due(&third.kv, dc(3), times).unwrap() {
            third.apply(&Command::Stable(times));
        }
        while !is_done {
            is_done = merge_part(&mut second, &writer, 1).has_all_rows();
        }
        end(&mut second);
        for (number, group) in [writer, second, third].iter().enumerate() {
            assert_eq!([3, 9].map(|at| state(group, at)), expected, "group {number} after {parts} parts");
        }
    }
}

#[test]
fn a_transition_during_a_copy_is_not_dated_back() {
    for parts in 0..6 {
        let (mut writer, mut second) = (after([put("a", 1), put("b", 2), put("c", 3)]), Group::new(2));
        start(&mut second, CopyReason::AwayTooLong);
        let mut is_done = (0..parts).any(|_| merge_part(&mut second, &writer, 1).has_all_rows());
        let row = writer.object("a").unwrap();
        let list = ChunkList { chunks: body(9).chunks, first_fids: vec![row.chunks()[0].fid] };
        let change = ListChange::new(BUCKET, key("a"), &row, NewList::Copy { class: "COLD".into(), list });
        assert!(matches!(
            write(&mut writer, 5, Operation::Object(ObjectOperation::Transition(change))),
            Outcome::Object(ObjectOutcome::Stored { .. })
        ));
        write(&mut writer, 6, put("a", 6));
        while !is_done {
            is_done = merge_part(&mut second, &writer, 1).has_all_rows();
        }
        end(&mut second);
        second.pull(&writer);
        assert_eq!([3, 5].map(|at| state(&second, at)), [3, 5].map(|at| state(&writer, at)), "after {parts} parts");
    }
}

#[test]
fn a_lock_restores_the_tags_that_only_a_copy_has_brought() {
    for removal in [delete("a"), put("a", 3)] {
        let (mut writer, mut locker, mut third) = (after([put("a", 1)]), Group::new(2), Group::new(3));
        locker.pull(&writer);
        third.pull(&writer);
        write(&mut writer, 2, tag("a", 1));
        write(&mut writer, 3, removal);
        write(&mut locker, 4, annotate("a", None, Change::LegalHold(true)));
        copy(&mut third, &writer, CopyReason::AwayTooLong);
        writer.pull(&locker);
        third.pull(&locker);
        assert_eq!(versions(&third.kv), versions(&writer.kv));
    }
}

/// Counts the rows that scans visit.
struct Counting<'k>(&'k dyn KvRead, AtomicUsize);

impl KvRead for Counting<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.0.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.0.scan(start, end, &mut |key, value| {
            self.1.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.0.scan_reverse(start, end, visit)
    }
}

#[test]
fn reads_skip_other_states_and_the_keys_behind_a_delimiter() {
    let group = after((1..=3000).map(|at| put(&if at <= 1000 { format!("d/{}", at / 2) } else { "hot".into() }, at)));
    let (kv, moment) = (Counting(&group.kv, AtomicUsize::new(0)), Moment::at(ms(2000)));
    let query = ListQuery { delimiter: Some("/".into()), limit: 9, ..ListQuery::default() };
    let page = list::list(&PastView::new(&kv, BUCKET, &moment).unwrap(), BUCKET, &query).unwrap();
    assert_eq!((page.common_prefixes.len(), page.entries.len(), shown(&kv, "hot", 2000)), (1, 1, Some(2000)));
    assert!(kv.1.into_inner() < 40);
}

#[test]
fn the_collections_of_a_hot_key_read_each_change_a_few_times() {
    let (mut group, mut rows) = (Group::new(1), 0);
    for at in 1..=3000 {
        write(&mut group, at, put("hot", at));
        rows += collection(&mut group, &protection(at.saturating_sub(1000), &[]), ms(at)).1;
    }
    assert!(rows < 10 * 3000 && history_rows(&group) < 1200, "{rows} {}", history_rows(&group));
}

#[test]
fn reports_show_differences_space_and_activity() {
    let first = [put("a", 1), put("b", 2), put("c", 3), put("same", 4)];
    let group = after(first.into_iter().chain([put("a", 5), delete("b"), tag("c", 1), put("d", 8)]));
    let (mut found, mut after, from) = (Vec::new(), None, Moment::at(ms(4)));
    loop {
        let page = history::differences(&group.kv, BUCKET, ("", after.as_ref()), (&from, None), 1).unwrap();
        found.extend(page.keys.iter().map(|it| format!("{} {} {}", it.key, it.from.is_some(), it.to.is_some())));
        let Some(next) = page.next else { break };
        after = Some(next);
    }
    assert_eq!(found, ["a true true", "b true false", "c true true", "d false true"]);
    let changes = |name| history::changes_after(&group.kv, BUCKET, &key(name), &from, 9).unwrap().len();
    assert_eq!(["a", "c", "d", "same"].map(changes), [1, 1, 1, 0]);
    let space = history::held_space(&group.kv, BUCKET, &protection(0, &[1, 4])).unwrap();
    assert_eq!((space.window_bytes, space.total_bytes, space.of_hold), (0, 2003, [(HoldId([4; 16]), 1002)].into()));
    let space = history::held_space(&group.kv, BUCKET, &Protection { window_ms: 3, ..protection(5, &[4]) }).unwrap();
    assert_eq!((space.window_bytes, space.total_bytes, space.of_hold), (1002, 2003, [(HoldId([4; 16]), 1001)].into()));
    let steps = [Activity { writes: 4, deletes: 0, bytes: 4010 }, Activity { writes: 2, deletes: 1, bytes: 2013 }];
    assert_eq!(history::activity(&group.kv, BUCKET, ms(1), (4, 2)).unwrap(), steps);
}

#[test]
fn rows_have_fixed_bytes_and_damage_is_detected() {
    fn check<R: Row + PartialEq + std::fmt::Debug>(row: R, expected: &str) {
        let mut bytes = row.to_record();
        assert_eq!((hex::encode(&bytes[..bytes.len() - 4]), R::from_record(&bytes).unwrap()), (expected.into(), row));
        bytes[2] ^= 1;
        R::from_record(&bytes).unwrap_err();
    }
    let version = version(stamp(5, 1), 7, &[], VersionKind::Tombstone);
    check(ChangeRow { role: Role::NewName { ended: Some(time(6)) }, version }, "aa010301060501000002000700");
    check(HistoryState { epoch: 3, guessed: time(4) }, "ab010304");
    check(HistoryHead { additions: 2, due: Some(time(3)), pause: time(4), has_retired: true }, "ac010201030401");
    let place = row_keys::change(&keys::object_null(BUCKET, &key("a")), stamp(1, 1));
    assert_eq!(hex::encode(place), format!("7b{}610000fffffffffffffffefe", "b7".repeat(16)));
}
