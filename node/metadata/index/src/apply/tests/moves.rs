//! Tests renames between two partitions. The protocol is described in `renames::moves`.
//!
//! The partition of the old key *prepares* the object's chunks, and the partition of the new key *takes* them. The old
//! partition then ends the prepared move and writes a *mark*: a row which records that the chunks now belong to another
//! key.

use meridian_replicator::StableTimes;
use meridian_types::{Incarnation, PartitionId, Stamp, Timestamp};

use crate::apply::stable;
use crate::command::{Command, Operation, Outcome, Refusal};
use crate::objects::attributes::Change;
use crate::objects::operations::{Condition, ObjectOutcome};
use crate::renames::moves::{self, MoveDecision, MoveName};
use crate::renames::old_names;
use crate::renames::operations::{MoveOutcome, RenameOperation};
use crate::testing::{BUCKET, Group, annotate, attempt, dc, delete, key, put};
use crate::{full_copy, partition, reclaim};

fn prepare(group: &mut Group, from: &str, to: &str) -> (Stamp, Outcome) {
    let version = group.row(from).unwrap().stamp;
    (version, group.propose(RenameOperation::PrepareMove { bucket: BUCKET, key: key(from), version, to: key(to) }))
}

fn reserved(outcome: Outcome) -> MoveName {
    let Outcome::Move(MoveOutcome::Prepared { at: reserved }) = outcome else { panic!("{outcome:?}") };
    MoveName { from: PartitionId(0), reserved }
}

fn take(group: &mut Group, source: &Group, from: &str, to: &str, name: MoveName) -> Outcome {
    let version = source.row(from).unwrap();
    let old_names = old_names::old_names(&source.kv, dc(1), &key(from), &version).unwrap().unwrap();
    let (body, condition) = (Box::new(version.body().unwrap().clone()), Condition::None);
    group.propose(RenameOperation::TakeChunks { bucket: BUCKET, key: key(to), body, condition, name, old_names })
}

fn end(group: &mut Group, from: &str, version: Stamp, name: MoveName, is_taken: bool) -> Outcome {
    group.propose(RenameOperation::EndMove {
        bucket: BUCKET,
        key: key(from),
        version,
        reserved: name.reserved,
        is_taken,
    })
}

/// Counts the chunks that would be deleted if the rows in the reclaim queue were reclaimed now.
fn dead_chunks(group: &mut Group) -> usize {
    let all = group.greatest();
    group.apply(&Command::Stable(StableTimes { meta: all, data: all, ..StableTimes::default() }));
    let rows = reclaim::reclaimable_after(&group.kv, None, all, usize::MAX).unwrap();
    let dead = rows.iter().map(|row| {
        let live = crate::LiveChunks::new(&group.kv).unwrap().of(row).unwrap();
        row.chunks().iter().flat_map(|chunk| chunk.fids()).filter(|fid| !live.contains(&(fid.volume, fid.key))).count()
    });
    dead.sum()
}

#[test]
fn a_renamed_object_has_its_bytes_and_one_name_in_every_datacenter() {
    let (mut old, mut new) = (Group::new(1), Group::of(1, PartitionId(1)));
    old.propose(put("a", 1));
    let etag = old.row("a").unwrap().body().unwrap().etag.clone();
    let (version, outcome) = prepare(&mut old, "a", "b");
    let name = reserved(outcome);
    assert!(
        matches!(prepare(&mut old, "a", "c").1, Outcome::Refused(Refusal::BeingRenamed)),
        "a version was prepared twice"
    );
    assert!(matches!(
        take(&mut new, &old, "a", "b", name),
        Outcome::Object(ObjectOutcome::Stored { replaced: false, .. })
    ));
    assert!(old.object("a").is_some() && new.object("b").is_some());
    assert_eq!(end(&mut old, "a", version, name, true), Outcome::Move(MoveOutcome::Ended));
    assert_eq!(
        end(&mut old, "a", version, name, true),
        Outcome::Move(MoveOutcome::Ended),
        "a retry must change nothing"
    );
    assert!(old.object("a").is_none() && moves::prepared_moves(&old.kv, 1).unwrap().is_empty());
    assert_eq!(new.object("b").unwrap().body().unwrap().etag, etag);
    assert_eq!(dead_chunks(&mut old), 0);

    let mut other = Group::new(2);
    other.propose(put("x", 9));
    other.pull(&old);
    assert!(other.object("a").is_none());
    assert_eq!(dead_chunks(&mut other), 0);
    assert!(partition::state(&other.kv).unwrap().conflicts == 0);
}

#[test]
fn an_old_name_is_written_again_only_after_its_tombstone_is_gone_and_only_once() {
    let mut old = Group::new(1);
    old.propose(put("a", 1));
    let before = old.object("a").unwrap();
    let (version, outcome) = prepare(&mut old, "a", "b");
    end(&mut old, "a", version, reserved(outcome), true);
    let name = old_names::removed_names(&old.kv, dc(1), Timestamp::ZERO, 1).unwrap().remove(0);
    let refused = Outcome::Refused(Refusal::NoSuchVersion);
    assert_eq!(old.propose(Operation::write_old_name(name.clone())), refused);

    let all = old.greatest();
    old.apply(&Command::Stable(StableTimes { meta: all, data: all, settled: all }));
    assert_eq!(old.propose(Operation::restore_old_name(name.clone())), refused);
    assert!(matches!(old.propose(Operation::write_old_name(name.clone())), Outcome::Object(_)));
    assert_eq!(old.propose(Operation::restore_old_name(name.clone())), refused);
    assert_eq!(old.propose(Operation::write_old_name(name)), refused);
    let mut other = Group::new(2);
    other.pull(&old);
    for group in [&mut old, &mut other] {
        assert_eq!(group.object("a").unwrap().body(), before.body());
        assert_eq!((dead_chunks(group), partition::state(&group.kv).unwrap().conflicts), (0, 0));
    }
}

fn open_renames(group: &Group) -> Vec<crate::OpenRename> {
    old_names::open_renames(&group.kv, dc(1), Timestamp::ZERO, Timestamp::MAX, usize::MAX).unwrap()
}

#[test]
fn a_datacenter_that_received_only_the_new_name_can_remove_the_old_name() {
    let (mut old, mut new) = (Group::new(1), Group::of(1, PartitionId(1)));
    let (mut other_old, mut other_new) = (Group::new(2), Group::of(2, PartitionId(1)));
    old.propose(put("a", 1));
    other_old.pull(&old);
    let (version, outcome) = prepare(&mut old, "a", "b");
    let name = reserved(outcome);
    new.apply(&Command::Close(old.greatest()));
    take(&mut new, &old, "a", "b", name);
    end(&mut old, "a", version, name, true);
    other_new.pull(&new);
    let [rename] = &open_renames(&other_new)[..] else { panic!("one rename is open") };
    let (name, chunks) = (rename.row.old_names[0].clone(), rename.row.chunks.clone());
    assert_eq!(old_names::removed_at(&other_old.kv, BUCKET, &name).unwrap(), None);

    let remove = Operation::Rename(RenameOperation::RemoveOldName { bucket: BUCKET, name: name.clone(), chunks });
    assert_eq!(other_old.propose(remove.clone()), Outcome::Move(MoveOutcome::Ended));
    let removed_at = old_names::removed_at(&other_old.kv, BUCKET, &name).unwrap();
    assert!(other_old.object("a").is_none() && removed_at.is_some());
    assert_eq!(other_old.propose(remove), Outcome::Move(MoveOutcome::Ended));
    assert_eq!(old_names::removed_at(&other_old.kv, BUCKET, &name).unwrap(), removed_at, "the name was removed twice");
    assert_eq!((dead_chunks(&mut other_old), partition::state(&other_old.kv).unwrap().conflicts), (0, 0));
    // The first datacenter was only cut off, and now reconnects. Both datacenters have removed the old name, and the
    // two removals must yield the same row.
    other_old.pull(&old);
    old.pull(&other_old);
    assert_eq!(old.row("a").map(|row| row.stamp), other_old.row("a").map(|row| row.stamp));

    assert!(old_names::has_renames_before(&other_new.kv, dc(1), Incarnation(1)).unwrap());
    assert!(!old_names::has_renames_before(&other_new.kv, dc(1), Incarnation(0)).unwrap());
    let (copied, _) = full_copy::copied_rows(&other_new.kv, &[], usize::MAX).unwrap();
    assert!(copied.iter().any(|row| row.key.starts_with(b"R")), "the rename row must be copied");
    other_new.apply(&Command::History(Box::new(crate::HistoryStep::EndRenames {
        stamps: vec![rename.stamp],
        ended: meridian_types::Timestamp::MAX,
    })));
    assert_eq!(open_renames(&other_new), []);
}

#[test]
fn only_the_incarnation_that_wrote_a_version_renames_it() {
    let (mut writer, mut other) = (Group::new(1), Group::new(2));
    writer.propose(put("a", 1));
    other.pull(&writer);
    assert_eq!(prepare(&mut other, "a", "b").1, Outcome::Refused(Refusal::NoSuchVersion));
    writer.apply(&Command::RaiseIncarnation { to: Incarnation(1) });
    assert_eq!(prepare(&mut writer, "a", "b").1, Outcome::Refused(Refusal::NoSuchVersion));
    writer.propose(put("a", 2));
    reserved(prepare(&mut writer, "a", "b").1);
}

#[test]
fn an_object_has_a_limited_number_of_old_names() {
    let mut group = Group::new(1);
    group.propose(put("0", 1));
    let rename = |group: &mut Group, number: usize| {
        let (from, to) = (number.to_string(), (number + 1).to_string());
        let (version, Outcome::Move(MoveOutcome::Prepared { at: reserved })) = prepare(group, &from, &to) else {
            return false;
        };
        let (row, name) = (group.row(&from).unwrap(), MoveName { from: PartitionId(0), reserved });
        let old_names = old_names::old_names(&group.kv, dc(1), &key(&from), &row).unwrap().unwrap();
        let (body, condition) = (Box::new(row.body().unwrap().clone()), Condition::None);
        group.propose(RenameOperation::TakeChunks { bucket: BUCKET, key: key(&to), body, condition, name, old_names });
        end(group, &from, version, name, true) == Outcome::Move(MoveOutcome::Ended)
    };
    assert_eq!((0..20).take_while(|number| rename(&mut group, *number)).count(), 16);
    let stamps = open_renames(&group).iter().map(|rename| rename.stamp).collect();
    group.apply(&Command::History(Box::new(crate::HistoryStep::EndRenames {
        stamps,
        ended: meridian_types::Timestamp::MAX,
    })));
    assert!(rename(&mut group, 16), "forgotten old names must not count against the limit");
}

#[test]
fn a_write_to_the_old_key_during_a_rename_is_kept() {
    let (mut old, mut new) = (Group::new(1), Group::of(1, PartitionId(1)));
    old.propose(put("a", 1));
    let (version, outcome) = prepare(&mut old, "a", "b");
    let name = reserved(outcome);
    take(&mut new, &old, "a", "b", name);
    old.propose(put("a", 2));
    end(&mut old, "a", version, name, true);
    assert_eq!(old.object("a").unwrap().body().unwrap().size, 1002);
    assert_eq!(dead_chunks(&mut old), 0, "the first version belongs to b");
}

#[test]
fn a_rename_that_was_given_up_can_not_happen_later() {
    let (mut old, mut new) = (Group::new(1), Group::of(1, PartitionId(1)));
    old.propose(put("a", 1));
    let (version, outcome) = prepare(&mut old, "a", "b");
    let name = reserved(outcome);
    let not_taken = Outcome::Move(MoveOutcome::Decided(MoveDecision::NotTaken));
    assert_eq!(new.propose(RenameOperation::DecideMove { name }), not_taken);
    assert_eq!(take(&mut new, &old, "a", "b", name), not_taken);
    old.propose(delete("a"));
    assert_eq!(dead_chunks(&mut old), 0, "prepared chunks must not be deleted");
    assert_eq!(drop_reclaimed(&mut old), 0, "the row of a prepared version must not be reclaimable");
    end(&mut old, "a", version, name, false);
    assert_eq!((dead_chunks(&mut old), new.object("b")), (1, None));
}

#[test]
fn a_late_request_for_a_move_decision_never_gets_a_wrong_outcome() {
    let (mut old, mut new) = (Group::new(1), Group::of(1, PartitionId(1)));
    let mut names = Vec::new();
    for from in ["a", "b"] {
        old.propose(put(from, 1));
        names.push(reserved(prepare(&mut old, from, "c").1));
    }
    let Outcome::Object(ObjectOutcome::Stored { stamp: taken, .. }) = take(&mut new, &old, "a", "c", names[0]) else {
        panic!("refused")
    };
    let behind = old.greatest().max(new.greatest()).next();
    new.apply(&Command::RaiseHorizon { to: behind });
    forget(&mut new);
    let decide = |new: &mut Group, name| new.propose(RenameOperation::DecideMove { name });
    assert_eq!(decide(&mut new, names[0]), Outcome::Move(MoveOutcome::Decided(MoveDecision::Taken(taken))));
    assert_eq!(take(&mut new, &old, "b", "c", names[1]), Outcome::Refused(Refusal::TookTooLong));
    assert_eq!(decide(&mut new, names[1]), Outcome::Move(MoveOutcome::Decided(MoveDecision::NotTaken)));
    // After a month the decision about the prepared move is no longer kept, so its outcome is unknown.
    new.apply(&Command::RaiseHorizon { to: behind.plus_ms(31 * 24 * 3_600_000) });
    forget(&mut new);
    assert!(new.rows_of(b'A').is_empty());
    assert_eq!(decide(&mut new, names[0]), Outcome::Move(MoveOutcome::Decided(MoveDecision::Forgotten)));
}

#[test]
fn a_move_can_end_while_its_bucket_is_frozen() {
    for is_taken in [true, false] {
        let (mut old, mut new) = (Group::new(1), Group::of(1, PartitionId(1)));
        old.propose(put("a", 1));
        let (version, outcome) = prepare(&mut old, "a", "b");
        let name = reserved(outcome);
        if is_taken {
            take(&mut new, &old, "a", "b", name);
        }
        old.propose(delete("a"));
        old.apply(&Command::WriteFreeze { bucket: BUCKET, attempt: attempt(1, 9), raised: true });
        assert_eq!(end(&mut old, "a", version, name, is_taken), Outcome::Move(MoveOutcome::Ended));
        assert!(moves::prepared_moves(&old.kv, 1).unwrap().is_empty());
        assert_eq!(dead_chunks(&mut old), usize::from(!is_taken));
    }
}

/// A retried put is applied twice if the partition no longer remembers the outcome of the first attempt. Both versions
/// then refer to the same chunks.
#[test]
fn reclaiming_a_repeated_write_keeps_the_chunks_of_a_renamed_object() {
    for is_moved_first in [true, false] {
        let (mut old, mut new) = (Group::new(1), Group::of(1, PartitionId(1)));
        old.propose(put("a", 1));
        if !is_moved_first {
            old.propose(put("a", 1));
        }
        let (version, outcome) = prepare(&mut old, "a", "b");
        let name = reserved(outcome);
        take(&mut new, &old, "a", "b", name);
        end(&mut old, "a", version, name, true);
        if is_moved_first {
            old.propose(put("a", 1));
            old.propose(delete("a"));
        }
        assert_eq!(dead_chunks(&mut old), 0);
    }
}

#[test]
fn a_mark_stays_until_the_old_version_is_reclaimed() {
    let mut old = Group::new(1);
    rename(&mut old);
    let behind = old.greatest().next();
    old.apply(&Command::RaiseHorizon { to: behind });
    forget_settled(&mut old, behind);
    assert_eq!((old.object("a"), old.rows_of(b'M').len()), (None, 1));
    assert_eq!(drop_reclaimed(&mut old), 1);
    forget_settled(&mut old, behind);
    assert!(b"ozLMN".iter().all(|letter| old.rows_of(*letter).is_empty()));
}

#[test]
fn a_mark_stays_until_every_datacenter_knows_of_the_move() {
    let (mut old, mut other) = (Group::new(1), Group::new(2));
    old.propose(put("a", 1));
    other.pull(&old);
    let version = rename(&mut old);
    let behind = old.greatest().next();
    old.apply(&Command::RaiseHorizon { to: behind });
    assert_eq!(drop_reclaimed(&mut old), 1);
    forget_settled(&mut old, version.timestamp);
    // The other datacenter changes the tags of the old version. This puts the version's row into the reclaim queue
    // again.
    other.propose(annotate("a", None, Change::Tags(vec![("k".to_owned(), "v".to_owned())])));
    old.pull(&other);
    assert_eq!((old.object("a"), dead_chunks(&mut old)), (None, 0));
    assert_eq!(drop_reclaimed(&mut old), 1);
    forget(&mut old);
    assert!(b"ozLMN".iter().all(|letter| old.rows_of(*letter).is_empty()));
}

#[test]
fn a_mark_stays_while_the_old_version_is_queued_under_a_later_write() {
    let (mut old, mut other) = (Group::new(1), Group::new(2));
    old.propose(put("a", 1));
    other.pull(&old);
    rename(&mut old);
    let moved = old.greatest();
    other.apply(&Command::Close(moved.plus_ms(1000)));
    other.propose(put("a", 2));
    other.pull(&old);
    other.apply(&Command::RaiseHorizon { to: moved });
    forget_settled(&mut other, moved);
    assert_eq!(dead_chunks(&mut other), 0, "the bytes of the first version belong to b");
    drop_reclaimed(&mut other);
    other.apply(&Command::RaiseHorizon { to: other.greatest() });
    forget(&mut other);
    assert!(b"MN".iter().all(|letter| other.rows_of(*letter).is_empty()));
}

/// Renames `a`, and writes it first if it does not exist. Returns the stamp of the renamed version.
fn rename(old: &mut Group) -> Stamp {
    if old.object("a").is_none() {
        old.propose(put("a", 1));
    }
    let mut new = Group::of(1, PartitionId(1));
    let (version, outcome) = prepare(old, "a", "b");
    let name = reserved(outcome);
    take(&mut new, old, "a", "b", name);
    end(old, "a", version, name, true);
    version
}

/// Drops all rows of the reclaim queue that are due. Returns their number.
fn drop_reclaimed(group: &mut Group) -> usize {
    let all = group.greatest();
    group.apply(&Command::Stable(StableTimes { meta: all, data: all, ..StableTimes::default() }));
    let rows = reclaim::reclaimable_after(&group.kv, None, all, usize::MAX).unwrap();
    group.apply(&Command::Reclaimed { rows: rows.iter().map(|row| row.name()).collect() });
    rows.len()
}

fn forget(group: &mut Group) {
    let all = group.greatest();
    forget_settled(group, all);
}

fn forget_settled(group: &mut Group, settled: Timestamp) {
    let times = StableTimes { meta: settled, data: settled, settled };
    assert!(stable::is_stable_due(&group.kv, group.machine.datacenter, times).is_ok());
    group.apply(&Command::Stable(times));
}
