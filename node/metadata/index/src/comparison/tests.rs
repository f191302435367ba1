//! Compares datacenters that have exchanged only part of their logs. A change that is still in transit must not be
//! reported as a difference. Every row that was changed outside `apply` must be found and corrected.

use meridian_replicator::StableTimes;
use proptest::prelude::*;

use super::*;
use crate::ids::VersionId;
use crate::kv::WriteSet;
use crate::objects::row::{VersionKind, VersionMode};
use crate::objects::versions::version_row;
use crate::testing::{BUCKET, Group, annotate, delete, delete_in, key, put, put_in, remove};
use crate::{
    BucketOperation, BucketOutcome, BucketSettings, Change, Command, Operation, Outcome, VersionListQuery,
    list_versions,
};

const KEYS: [&str; 5] = ["a", "a/b", "b", "c", "d"];
const DATACENTERS: u8 = 3;

/// Compares a partition of two datacenters, and then compares again those keys for which a change was in transit.
fn compare(here: &Group, there: &Group) -> Vec<Difference> {
    let mut comparison = Comparison::new(here.machine);
    let mut found: Vec<Difference> = Vec::new();
    for _ in 0..2 {
        while let Some(request) = comparison.next(&here.kv).unwrap() {
            let request = ComparisonRequest::decode(&request.encode()).unwrap();
            let reply = respond(&there.machine, &there.kv, &request).unwrap();
            let reply = ComparisonReply::decode(&reply.encode()).unwrap();
            for difference in comparison.take(&here.kv, &reply).unwrap() {
                if found.iter().all(|known| known.row != difference.row) {
                    found.push(difference);
                }
            }
        }
        comparison.repeat();
    }
    found
}

#[derive(Debug, Clone)]
enum Act {
    Write {
        datacenter: usize,
        key: usize,
        kind: u8,
    },
    /// Pulls up to this many entries of one datacenter's log.
    Pull {
        to: usize,
        from: usize,
        entries: usize,
    },
    /// Sets the stable times to the time up to which all datacenters have applied all changes, so that older tombstones
    /// are removed.
    Settle,
}

fn act() -> impl Strategy<Value = Act> {
    let datacenter = || 0..usize::from(DATACENTERS);
    prop_oneof![
        6 => (datacenter(), 0..KEYS.len(), 0..8u8)
            .prop_map(|(datacenter, key, kind)| Act::Write { datacenter, key, kind }),
        4 => (datacenter(), datacenter(), 1..9usize).prop_map(|(to, from, entries)| Act::Pull { to, from, entries }),
        1 => Just(Act::Settle),
    ]
}

fn groups() -> Vec<Group> {
    (1..=DATACENTERS).map(Group::new).collect()
}

fn perform(groups: &mut [Group], act: &Act, number: u64) {
    match act {
        Act::Write { datacenter, key: place, kind } => {
            let text = KEYS[*place];
            let group = &mut groups[*datacenter];
            let query = VersionListQuery { limit: usize::MAX, ..VersionListQuery::default() };
            let versions = list_versions(&group.kv, BUCKET, &query).unwrap().versions;
            let of_key = versions.into_iter().find(|listed| listed.key == key(text));
            let known = of_key.map(|listed| listed.row.version);
            let tags = Change::Tags(vec![("n".to_owned(), number.to_string())]);
            let operation = match (kind, known) {
                (0 | 1, _) => put(text, number),
                (2, _) => put_in(VersionMode::Versioned, text, number),
                (3, _) => delete_in(VersionMode::Versioned, text),
                (4, Some(version)) => remove(text, version),
                (5 | 6, Some(version)) => annotate(text, Some(version), tags),
                _ => delete(text),
            };
            group.propose(operation);
        }
        Act::Pull { to, from, entries } if to != from => {
            let cursor = groups[*to].cursor(groups[*from].machine.datacenter.get());
            let batch = groups[*from].batch(&cursor, *entries);
            groups[*to].deliver(batch);
        }
        Act::Pull { .. } => {}
        Act::Settle => {
            let positions = groups.iter().map(|group| replica_position(&group.kv, group.machine.datacenter).unwrap());
            let through = positions.map(|position| match position.applied.len() == usize::from(DATACENTERS) {
                true => position.applied.into_values().min().unwrap(),
                false => Timestamp::ZERO,
            });
            let settled = through.min().unwrap();
            let times = StableTimes { meta: settled, data: settled, settled };
            groups.iter_mut().for_each(|group| drop(group.apply(&Command::Stable(times))));
        }
    }
}

fn exchange_all(groups: &mut [Group]) {
    for to in 0..groups.len() {
        for from in (0..groups.len()).filter(|from| *from != to) {
            perform(groups, &Act::Pull { to, from, entries: usize::MAX }, 0);
        }
    }
}

fn correct(group: &mut Group, corrections: Vec<Correction>) {
    let corrections = decode_corrections(&encode_corrections(&corrections)).unwrap();
    assert_eq!(group.apply(&Command::Correct { corrections }), crate::Response::Done);
}

/// Changes a row in one of several ways, bypassing the state machine.
fn spoil(group: &mut Group, row: &[u8], how: u8) {
    let value = group.kv.get(row).unwrap().unwrap();
    let changed = match how {
        0 => None,
        1 => Some(Bytes::from_static(b"no row")),
        _ => {
            let mut version = ObjectVersion::decode(&value).unwrap();
            match &mut version.kind {
                VersionKind::Object(body) => body.size += 1,
                _ => return spoil(group, row, 0),
            }
            Some(version.encode().into())
        }
    };
    group.kv.apply(WriteSet::from([(row.to_vec(), changed)]));
}

proptest! {
    #[test]
    fn changes_in_transit_are_not_reported(acts in prop::collection::vec(act(), 0..120)) {
        let mut groups = groups();
        for (number, act) in acts.iter().enumerate() {
            perform(&mut groups, act, number as u64);
            if number % 7 == 0 {
                let (here, there) = (&groups[number % 3], &groups[(number + 1) % 3]);
                let found = compare(here, there);
                prop_assert!(found.is_empty(), "after {} steps: {:?}", number, found);
            }
        }
        exchange_all(&mut groups);
        let prints = groups.iter().map(|group| {
            let everything = compared_ranges(group.machine.partition);
            fingerprints(&group.kv, &ComparisonPoint::between(
                &replica_position(&group.kv, group.machine.datacenter).unwrap(),
                &replica_position(&groups[0].kv, groups[0].machine.datacenter).unwrap(),
            ), &everything).unwrap()
        });
        let prints: Vec<_> = prints.collect();
        prop_assert!(prints.windows(2).all(|pair| pair[0] == pair[1]), "{:?}", prints);
    }

    #[test]
    fn a_changed_row_is_found_and_corrected(
        acts in prop::collection::vec(act(), 20..120),
        place: prop::sample::Index,
        how in 0..3u8,
    ) {
        let mut groups = groups();
        acts.iter().enumerate().for_each(|(number, act)| perform(&mut groups, act, number as u64));
        exchange_all(&mut groups);
        let rows: Vec<Vec<u8>> = groups[0].rows_of(b'o').iter().map(|(row, _)| row.to_vec()).collect();
        prop_assume!(!rows.is_empty());
        let row = place.get(&rows).clone();
        spoil(&mut groups[0], &row, how);
        // Either datacenter finds the changed row when it runs the comparison. The row is reported as wrong in
        // `groups[0]`.
        let found = compare(&groups[1], &groups[0]);
        prop_assert_eq!(found.len(), 1, "{:?}", found);
        prop_assert!(found[0].row == row && found[0].is_wrong_there && !found[0].is_wrong_here, "{:?}", found);
        let mirrored = compare(&groups[0], &groups[1]);
        prop_assert!(mirrored.len() == 1 && mirrored[0].row == row, "{:?}", mirrored);
        let correction = found[0].correction_there().unwrap();
        let before = groups[2].rows_of(b'o').len();
        correct(&mut groups[0], vec![correction.clone()]);
        correct(&mut groups[2], vec![correction]);
        let whole = |group: &Group| ComparedRow::decode(&row, &group.kv.get(&row).unwrap().unwrap()).unwrap().content();
        prop_assert_eq!(whole(&groups[0]), whole(&groups[1]));
        prop_assert_eq!(before, groups[2].rows_of(b'o').len(), "an intact datacenter was changed");
        prop_assert!(compare(&groups[1], &groups[0]).is_empty());
        prop_assert!(compare(&groups[1], &groups[2]).is_empty());
    }
}

#[test]
fn one_row_among_many_is_found_with_few_requests() {
    let (mut here, mut there) = (Group::new(1), Group::new(2));
    for number in 0..5000 {
        here.propose(put(&format!("key {number:04}"), number));
    }
    there.pull(&here);
    here.pull(&there);
    let row = keys::object_null(BUCKET, &key("key 3777"));
    spoil(&mut there, &row, 2);
    let mut comparison = Comparison::new(here.machine);
    let (mut requests, mut found) = (0, Vec::new());
    while let Some(request) = comparison.next(&here.kv).unwrap() {
        requests += 1;
        let reply = respond(&there.machine, &there.kv, &request).unwrap();
        found.extend(comparison.take(&here.kv, &reply).unwrap());
    }
    assert!(requests <= 8, "{requests} requests");
    assert_eq!(comparison.compared().rows, 5000);
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].name(), (Some(BUCKET), "key 3777".to_owned()));
    // If a datacenter has lost nearly everything, all missing rows are reported, in pages.
    let empty = Group::new(2);
    let mut lost = empty.clone();
    let state = there.kv.rows().iter().filter(|(row, _)| row[0] != b'o');
    lost.kv.apply(state.map(|(row, value)| (row.clone(), Some(value.clone()))).collect());
    assert_eq!(compare(&here, &lost).len(), 5000);
    assert_eq!(compare(&lost, &here).len(), 5000);
}

#[test]
fn unreplicated_writes_on_both_sides_are_not_reported_as_differences() {
    let (mut here, mut there) = (Group::new(1), Group::new(2));
    here.propose(put("a", 1));
    there.pull(&here);
    here.pull(&there);
    there.propose(delete("a"));
    there.propose(put("a", 2));
    assert_eq!(compare(&here, &there), []);
    here.propose(annotate("a", None, Change::Tags(vec![])));
    assert_eq!(compare(&here, &there), []);
}

/// The comparison reads a row and produces a correction from it. The row is then deleted. The correction arrives when
/// the tombstone has already been removed. The row must not reappear.
#[test]
fn a_settled_delete_is_not_undone_by_a_late_correction() {
    let (mut here, mut there) = (Group::new(1), Group::new(2));
    here.propose(put("a", 1));
    there.pull(&here);
    here.pull(&there);
    let row = keys::object_null(BUCKET, &key("a"));
    let intact = there.kv.clone();
    spoil(&mut there, &row, 0);
    let found = compare(&here, &there);
    let correction = found[0].correction_there().unwrap();
    there.kv = intact;
    there.propose(delete("a"));
    let settled = there.greatest();
    there.apply(&Command::Stable(StableTimes { meta: settled, data: settled, settled }));
    assert_eq!(there.row("a"), None, "the tombstone must be removed");
    correct(&mut there, vec![correction]);
    assert_eq!(version_row(&there.kv, BUCKET, &key("a"), VersionId::Null).unwrap(), None);
}

/// The row of the newest write is damaged, and the other datacenter has only an older write of the key.
#[test]
fn a_damaged_row_is_not_replaced_by_an_older_write() {
    let (mut here, mut there) = (Group::new(1), Group::new(2));
    here.propose(put("a", 1));
    there.pull(&here);
    here.propose(put("a", 2));
    let newest = here.row("a").unwrap();
    spoil(&mut here, &keys::object_null(BUCKET, &key("a")), 1);
    let found = compare(&there, &here);
    assert!(found.len() == 1 && found[0].is_wrong_there, "{found:?}");
    correct(&mut here, vec![found[0].correction_there().unwrap()]);
    let corrected = here.row("a").unwrap();
    assert_eq!((corrected.stamp, corrected.kind), (newest.stamp, newest.kind));
}

#[test]
fn a_late_correction_removes_no_tombstone_that_is_still_needed() {
    let mut group = Group::new(1);
    group.propose(put("a", 1));
    group.propose(delete("a"));
    let deleted = group.row("a").unwrap();
    group.propose(put("a", 2));
    group.propose(delete("a"));
    let (needed, settled) = (group.row("a").unwrap(), deleted.stamp.timestamp);
    group.apply(&Command::Stable(StableTimes { meta: settled, data: settled, settled }));
    let row = ComparedRow::Version { bucket: BUCKET, key: key("a"), version: Box::new(deleted) };
    correct(&mut group, vec![Correction { row, settled }]);
    assert_eq!(group.row("a"), Some(needed));
}

#[test]
fn catalog_rows_are_compared_only_by_their_replicated_content() {
    let (mut here, mut there) = (Group::catalog(1), Group::catalog(2));
    let create = |name: &str| {
        Operation::Bucket(BucketOperation::Create {
            name: name.parse().unwrap(),
            settings: BucketSettings::default(),
            owner: "owner".to_owned(),
        })
    };
    assert!(matches!(here.propose(create("photos")), Outcome::Bucket(BucketOutcome::Created { .. })));
    there.propose(create("photos"));
    there.propose(create("films"));
    assert_eq!(compare(&here, &there), []);
    there.pull(&here);
    here.pull(&there);
    assert_eq!(compare(&here, &there), []);
    let row = keys::bucket(&"films".parse().unwrap());
    here.kv.apply(WriteSet::from([(row.clone(), None)]));
    let found = compare(&here, &there);
    assert_eq!((found.len(), found[0].name()), (1, (None, "films".to_owned())));
    correct(&mut here, vec![found[0].correction_here().unwrap()]);
    assert_eq!(here.kv.get(&row).unwrap(), there.kv.get(&row).unwrap());
}

/// One datacenter sets tags on an object while another datacenter deletes the object. The tags arrive after the
/// object's tombstone was removed.
#[test]
fn late_annotations_do_not_bring_a_deleted_object_back() {
    let mut groups = groups();
    let write = |datacenter, key, kind| Act::Write { datacenter, key, kind };
    let pull = |to, from| Act::Pull { to, from, entries: 2 };
    let mut acts = vec![write(0, 0, 0), write(0, 1, 7), write(1, 0, 0), write(1, 0, 0)];
    acts.extend([write(2, 1, 0), write(2, 0, 0), write(2, 1, 5)]);
    acts.extend([pull(0, 1), pull(0, 2), pull(1, 0), pull(1, 2), pull(2, 0), pull(2, 1), Act::Settle]);
    acts.iter().enumerate().for_each(|(number, act)| perform(&mut groups, act, number as u64));
    exchange_all(&mut groups);
    for group in &groups {
        assert_eq!(group.rows_of(b'o').len(), 1, "the deleted object is back in {}", group.machine.datacenter);
    }
}
