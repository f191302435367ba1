//! Several datacenters write and delete objects, remove versions, and set tags and locks. Versioning is enabled,
//! suspended or was never enabled. The datacenters exchange their logs late and in pieces. At the end, all datacenters
//! must have the same rows, and the rows must match a model.
//!
//! A failure prints its seed; `run(seed)` repeats it.

use std::collections::{BTreeMap, BTreeSet};

use meridian_env::Random;
use meridian_types::Stamp;

use crate::objects::versions;
use crate::testing::{BUCKET, Group, annotate, delete, delete_in, key, put, put_in, remove};
use crate::{
    Change, ObjectOutcome, Outcome, Refusal, Retention, RetentionMode, VersionId, VersionKind, VersionListQuery,
    VersionMode, list_versions,
};

const KEYS: [&str; 2] = ["a", "a/b"];
const SEEDS: u64 = 150;
const STEPS: usize = 120;

#[derive(Default)]
struct Model {
    /// All versions that got an id of their own. The others are null versions.
    written: BTreeSet<(&'static str, Stamp)>,
    removed: BTreeSet<(&'static str, Stamp)>,
    /// The last write or delete of each null version.
    null: BTreeMap<&'static str, Stamp>,
    /// For each written version, the stamp and the value of the last tag that was set on it.
    tags: BTreeMap<(&'static str, Stamp), (Stamp, u64)>,
    /// For each written version, the latest retention date that was set in compliance mode, in Unix milliseconds.
    compliance: BTreeMap<(&'static str, Stamp), u64>,
}

impl Model {
    /// The oldest null version that was locked. No lock ends during a run, so it outlives all later writes
    /// (locks-outlive-unseen-removals).
    fn locked_null(&self, text: &'static str) -> Option<Stamp> {
        let mut locked = self.compliance.keys().filter(|version| !self.written.contains(*version));
        locked.find(|(of, _)| *of == text).map(|(_, stamp)| *stamp)
    }
}

fn live_versions(group: &Group, text: &str) -> Vec<(VersionId, bool)> {
    let query = VersionListQuery { limit: usize::MAX, ..VersionListQuery::default() };
    let page = list_versions(&group.kv, BUCKET, &query).unwrap();
    let of_key = page.versions.into_iter().filter(|listed| listed.key.as_str() == text);
    of_key.map(|listed| (listed.row.version, listed.row.kind.is_visible())).collect()
}

fn step(group: &mut Group, model: &mut Model, random: &mut Random, number: u64) {
    let text = KEYS[random.index(KEYS.len())];
    let live = live_versions(group, text);
    let chosen = (!live.is_empty()).then(|| live[random.index(live.len().max(1))]);
    let objects: Vec<VersionId> = live.iter().filter(|(_, visible)| *visible).map(|(version, _)| *version).collect();
    let subject = (!objects.is_empty()).then(|| objects[random.index(objects.len().max(1))]);
    let written_at = |group: &Group, version| {
        versions::object_version(&group.kv, BUCKET, &key(text), version).unwrap().unwrap().stamp
    };
    match (random.index(12), chosen, subject) {
        (0..=2, ..) => {
            let Outcome::Object(ObjectOutcome::Stored { stamp, .. }) =
                group.propose(put_in(VersionMode::Versioned, text, number))
            else {
                panic!()
            };
            model.written.insert((text, stamp));
        }
        (3, ..) => {
            let Outcome::Object(ObjectOutcome::Deleted { stamp, .. }) =
                group.propose(delete_in(VersionMode::Versioned, text))
            else {
                panic!()
            };
            model.written.insert((text, stamp));
        }
        (choice @ 4..=6, ..) => {
            let operation = match choice {
                6 => delete_in(VersionMode::Suspended, text),
                _ if random.index(2) == 0 => put(text, number),
                _ => delete(text),
            };
            match group.propose(operation) {
                Outcome::Object(ObjectOutcome::Stored { stamp, .. } | ObjectOutcome::Deleted { stamp, .. }) => {
                    let last = model.null.entry(text).or_insert(stamp);
                    *last = stamp.max(*last);
                }
                Outcome::Refused(Refusal::Locked) => assert!(model.locked_null(text).is_some()),
                other => panic!("{other:?}"),
            }
        }
        (7 | 8, Some((version, _)), _) => match (group.propose(remove(text, version)), version) {
            (Outcome::Object(ObjectOutcome::Deleted { .. }), VersionId::Stamp(stamp)) => {
                model.removed.insert((text, stamp));
            }
            (Outcome::Object(ObjectOutcome::Deleted { stamp, .. }), VersionId::Null) => {
                let last = model.null.entry(text).or_insert(stamp);
                *last = stamp.max(*last);
            }
            (Outcome::Refused(Refusal::Locked), _) => {}
            (other, _) => panic!("{other:?}"),
        },
        (9 | 10, _, Some(version)) => {
            let at = written_at(group, version);
            let tags = Change::Tags(vec![("n".to_owned(), number.to_string())]);
            assert_eq!(
                group.propose(annotate(text, Some(version), tags)),
                Outcome::Object(ObjectOutcome::Annotated { version })
            );
            let changed = Stamp::new(group.greatest(), group.machine.datacenter);
            let last = model.tags.entry((text, at)).or_insert((changed, number));
            *last = (changed, number).max(*last);
        }
        (_, _, Some(version)) if number.is_multiple_of(7) => {
            let at = written_at(group, version);
            let until_unix_ms = at.timestamp.unix_ms() + number * 1000;
            let lock = Retention { mode: RetentionMode::Compliance, until_unix_ms };
            if group.propose(annotate(text, Some(version), Change::Retention(Some(lock))))
                != Outcome::Refused(Refusal::Locked)
            {
                let last = model.compliance.entry((text, at)).or_default();
                *last = until_unix_ms.max(*last);
            }
        }
        _ => {}
    }
}

fn run(seed: u64) -> usize {
    let (mut random, mut model) = (Random::new(seed), Model::default());
    let count = 2 + random.index(2);
    let mut groups: Vec<Group> = (1..=count as u8).map(Group::new).collect();
    for number in 1..=STEPS as u64 {
        let (index, source) = (random.index(count), random.index(count));
        step(&mut groups[index], &mut model, &mut random, number);
        if index != source && random.index(3) == 0 {
            let cursor = groups[index].cursor(source as u8 + 1);
            let batch = groups[source].batch(&cursor, 1 + random.index(5));
            groups[index].deliver(batch);
        }
    }
    for _ in 0..2 {
        for to in 0..count {
            for from in (0..count).filter(|from| *from != to) {
                let source = groups[from].clone();
                groups[to].pull(&source);
            }
        }
    }
    for group in &groups {
        assert_eq!(group.object_rows(), groups[0].object_rows(), "seed {seed}: rows differ");
        check(group, &model, seed);
    }
    groups[0].object_rows().len()
}

fn check(group: &Group, model: &Model, seed: u64) {
    for text in KEYS {
        for (_, stamp) in model.written.iter().filter(|(at, _)| *at == text) {
            let row = versions::object_version(&group.kv, BUCKET, &key(text), VersionId::Stamp(*stamp)).unwrap();
            let is_removed = model.removed.contains(&(text, *stamp)) && !model.compliance.contains_key(&(text, *stamp));
            assert_eq!(row.is_none(), is_removed, "seed {seed}: {text:?} {stamp}");
            let Some(row) = row else { continue };
            check_annotations(&row, model, text, seed);
        }
        let null = versions::version_row(&group.kv, BUCKET, &key(text), VersionId::Null).unwrap();
        let wanted = model.locked_null(text).or(model.null.get(text).copied());
        assert_eq!(null.as_ref().map(|row| row.stamp), wanted, "seed {seed}: {text:?}");
        if let Some(null) = null {
            check_annotations(&null, model, text, seed);
        }
    }
}

fn check_annotations(row: &crate::ObjectVersion, model: &Model, text: &'static str, seed: u64) {
    let VersionKind::Object(body) = &row.kind else { return };
    let attributes = body.attributes_now();
    let tags = model.tags.get(&(text, row.stamp)).map(|(_, number)| number.to_string());
    assert_eq!(attributes.tags.first().map(|(_, value)| value.clone()), tags, "seed {seed}: {text:?}");
    let until = attributes.retention.map(|retention| retention.until_unix_ms);
    assert_eq!(until, model.compliance.get(&(text, row.stamp)).copied(), "seed {seed}: {text:?}");
}

#[test]
fn versions_deletions_tags_and_locks_converge_in_any_order() {
    let rows: usize = (0..SEEDS).map(run).sum();
    assert!(rows > 1000, "too few rows for a meaningful test: {rows}");
}
