//! Takeovers of a mandate, and the late writes of the deposed datacenter (`late-decisions-never-apply`).

use std::collections::{BTreeMap, BTreeSet};

use meridian_replicator::Batch;
use meridian_types::{Stamp, Timestamp};
use proptest::prelude::*;

use super::deciders::{NO_MANDATE, hand_over, is_stored, succession};
use crate::conflicts::kept_loser;
use crate::deciders::mandate;
use crate::record::Row;
use crate::testing::{BUCKET, Group, body, dc, key, origin_at, put, remove, seen, stamp};
use crate::{
    Command, Condition, Decided, Draft, ForeignOutcome, Mandate, ObjectOperation, Operation, Outcome, Takeover,
    TakeoverOperation, VersionMode,
};

const MODES: [VersionMode; 3] = [VersionMode::Null, VersionMode::Suspended, VersionMode::Versioned];

fn decided(operation: impl Into<Operation>) -> Draft {
    let decided = Decided { succession: succession(&[]), asker: dc(1), reign: 0 };
    Draft { decided: Some(Box::new(decided)), ..operation.into().into() }
}

fn number_of(group: &Group, name: &str) -> Option<u64> {
    Some(group.object(name)?.body()?.size - 1000)
}

fn matching(group: &Group, name: &str) -> Condition {
    number_of(group, name).map_or(Condition::Absent, |number| Condition::Etag(body(number).etag))
}

/// Replaces what the group shows, a millisecond after its last change.
fn replace(group: &mut Group, mode: VersionMode, name: &str, number: u64) -> Outcome {
    wait(group, 1);
    let condition = matching(group, name);
    group.propose(decided(ObjectOperation::Put { bucket: BUCKET, key: key(name), mode, body: body(number), condition }))
}

fn delete(group: &mut Group, mode: VersionMode, name: &str) {
    let condition = matching(group, name);
    group.propose(decided(ObjectOperation::DeleteMatched { bucket: BUCKET, key: key(name), mode, condition }));
    assert_eq!(number_of(group, name), None);
}

fn wait(group: &mut Group, ms: u64) {
    group.apply(&Command::Close(group.greatest().plus_ms(ms)));
}

fn begin(heir: &mut Group, deposed: u8, all: &[u8]) {
    let awaited = all.iter().copied().map(dc).filter(|id| *id != heir.machine.datacenter).collect();
    heir.propose(TakeoverOperation::Begin { bucket: BUCKET, reign: None, deposed: [dc(deposed)].into(), awaited });
}

fn agree(group: &mut Group) {
    group.propose(TakeoverOperation::Agree { bucket: BUCKET });
}

/// Applies what `source` has of the log of `origin`, as the metadata lane does. Returns false if it is held back.
fn receive(group: &mut Group, source: &Group, origin: u8, entries_max: usize) -> bool {
    let mut count = entries_max;
    loop {
        let cursor = group.cursor(origin);
        if cursor.position.sequence >= source.head_of(dc(origin)).position.sequence {
            return true;
        }
        let batch: Batch = source.batch(&cursor, count);
        let writes = match group.deliver(batch) {
            ForeignOutcome::Applied(_) if count == entries_max => return true,
            ForeignOutcome::Applied(_) => {
                count = entries_max;
                continue;
            }
            ForeignOutcome::Late { first: 0, writes } => writes,
            ForeignOutcome::Late { first, .. } => {
                count = first as usize;
                continue;
            }
            other => panic!("{other:?}"),
        };
        let last = writes.iter().max_by_key(|write| write.position).unwrap();
        let pass = TakeoverOperation::Pass { bucket: BUCKET, origin: dc(origin), through: last.position };
        group.apply(&Command::Close(last.logged));
        let mut steps = writes.iter().map(|write| TakeoverOperation::Void(Box::new(write.clone()))).chain([pass]);
        if !steps.all(|step| group.propose(decided(step)) == Outcome::HandedOver) {
            return false;
        }
    }
}

fn pull(group: &mut Group, source: &Group) -> bool {
    receive(group, source, source.machine.datacenter.get(), usize::MAX)
}

fn is_kept(group: &Group, name: &str, write: Stamp) -> bool {
    kept_loser(&group.kv, BUCKET, &key(name), write, Timestamp::ZERO).unwrap().is_some()
}

#[test]
fn late_writes_are_reverted_and_kept() {
    for mode in MODES {
        let (mut a, mut b) = (Group::new(1), Group::new(2));
        let names = ["replaced", "deleted", "raced", "released", "new"];
        for (name, number) in names.into_iter().zip(1..5) {
            replace(&mut a, mode, name, number);
        }
        b.pull(&a);
        begin(&mut b, 1, &[1, 2]);
        assert!(is_stored(replace(&mut b, mode, "raced", 5)));
        delete(&mut b, mode, "released");
        wait(&mut a, 100);
        delete(&mut a, mode, "deleted");
        let mut late = Vec::new();
        for (name, number) in ["replaced", "replaced", "raced", "released", "new"].into_iter().zip(10..) {
            assert!(is_stored(replace(&mut a, mode, name, number)));
            late.push((name, a.row(name).unwrap().stamp));
        }
        a.propose(put("plain", 20));
        assert!(pull(&mut b, &a) && pull(&mut a, &b));
        for group in [&a, &b] {
            assert_eq!(names.map(|name| number_of(group, name)), [Some(1), Some(2), Some(5), None, None], "{mode:?}");
            assert_eq!(number_of(group, "plain"), Some(20));
            assert!(late[1..].iter().all(|(name, write)| is_kept(group, name, *write)), "{mode:?}");
        }
        assert_eq!(replace(&mut a, mode, "new", 21), NO_MANDATE);
        // What has won against a late write can be changed as before.
        delete(&mut b, mode, "replaced");
        assert!(is_stored(replace(&mut b, mode, "raced", 22)) && pull(&mut a, &b));
        assert_eq!((number_of(&a, "replaced"), number_of(&a, "raced")), (None, Some(22)));
    }
}

#[test]
fn a_late_removal_of_a_version_is_reverted() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    replace(&mut a, VersionMode::Versioned, "k", 1);
    b.pull(&a);
    begin(&mut b, 1, &[1, 2]);
    a.propose(decided(remove("k", a.row("k").unwrap().version)));
    assert!(number_of(&a, "k").is_none() && pull(&mut b, &a) && pull(&mut a, &b));
    assert_eq!([&a, &b].map(|group| number_of(group, "k")), [Some(1); 2]);
}

#[test]
fn the_heir_waits_for_all_that_the_others_have_applied() {
    let [mut a, mut b, mut c] = [1, 2, 3].map(Group::new);
    replace(&mut a, VersionMode::Null, "seen", 1);
    c.pull(&a);
    replace(&mut a, VersionMode::Null, "late", 2);
    begin(&mut b, 1, &[1, 2, 3]);
    assert_eq!(replace(&mut b, VersionMode::Null, "seen", 3), NO_MANDATE);
    c.pull(&b);
    assert!(!pull(&mut c, &a) && !pull(&mut b, &a));
    agree(&mut c);
    b.pull(&c);
    assert_eq!(replace(&mut b, VersionMode::Null, "seen", 3), NO_MANDATE);
    assert!(pull(&mut b, &a) && !pull(&mut c, &a));
    assert!(pull(&mut c, &b) && pull(&mut c, &a));
    assert_eq!([&b, &c].map(|it| (number_of(it, "seen"), number_of(it, "late"))), [(Some(1), None); 2]);
}

#[test]
fn a_deposed_datacenter_decides_again_only_after_its_late_writes_are_reverted() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    replace(&mut a, VersionMode::Null, "k", 1);
    begin(&mut b, 1, &[1, 2]);
    assert_eq!(hand_over(&mut b, 1), NO_MANDATE);
    a.pull(&b);
    agree(&mut a);
    assert!(pull(&mut b, &a));
    let takeover = mandate(&b.kv, BUCKET).unwrap().unwrap().takeover.unwrap();
    assert_eq!(takeover.last_steps(BUCKET).count(), 1);
    assert_eq!(hand_over(&mut b, 1), Outcome::HandedOver);
    a.pull(&b);
    assert!(number_of(&a, "k").is_none() && is_stored(replace(&mut a, VersionMode::Null, "k", 2)));
    b.pull(&a);
    assert_eq!(number_of(&b, "k"), Some(2));
}

#[test]
fn golden_bytes() {
    let (deposed, awaited) = ([dc(1)].into(), [dc(1), dc(3)].into());
    let takeover =
        Takeover { reign: 4, began: stamp(300, 2), at: origin_at(9), deposed, awaited, passed: seen(&[(1, 7)]) };
    let row = Mandate { given: stamp(300, 2), to: dc(2), needs: seen(&[]), takeover: Some(Box::new(takeover)) };
    let record = row.to_record();
    assert_eq!(hex::encode(&record[..record.len() - 4]), "d501ac020202000104ac02020009010102010301010007");
    assert_eq!(Mandate::from_record(&record).unwrap(), row);
}

const KEYS: [&str; 2] = ["k", "l"];

/// Three datacenters that replace the objects of `KEYS`.
struct Sites {
    groups: [Group; 3],
    mode: VersionMode,
    /// For each acknowledged write: its datacenter, and the write that it has replaced.
    writes: BTreeMap<u64, (u8, Option<u64>)>,
    /// The writes that a datacenter has shown without having made them.
    shared: BTreeSet<u64>,
    deposed: BTreeSet<u8>,
    is_taking_over: bool,
}

impl Sites {
    fn step(&mut self, (kind, site, other, small): (u8, u8, u8, u8)) {
        let source = self.groups[usize::from(other - 1)].clone();
        let group = &mut self.groups[usize::from(site - 1)];
        match kind {
            0..5 => {
                let (name, number) = (KEYS[usize::from(small % 2)], self.writes.len() as u64);
                let replaced = number_of(group, name);
                wait(group, u64::from(small) * 7);
                if is_stored(replace(group, self.mode, name, number)) {
                    self.writes.insert(number, (site, replaced));
                }
            }
            _ if site == other => agree(group),
            5..11 => drop(receive(group, &source, other, usize::from(small))),
            11..13 => drop(receive(group, &source, 6 - site - other, usize::from(small))),
            13 => drop(hand_over(group, other)),
            14 if !self.is_taking_over => {
                begin(group, other, &[1, 2, 3]);
                self.deposed.insert(other);
                self.is_taking_over = true;
            }
            15 if small == 1 => self.settle(),
            _ => agree(group),
        }
        self.observe();
    }

    fn observe(&mut self) {
        for (group, site) in self.groups.iter().zip(1..) {
            let shown = KEYS.into_iter().filter_map(|name| number_of(group, name));
            self.shared.extend(shown.filter(|number| self.writes[number].0 != site));
        }
    }

    fn settle(&mut self) {
        for _ in 0..5 {
            for (site, other) in [(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)] {
                let source = self.groups[other].clone();
                pull(&mut self.groups[site], &source);
                agree(&mut self.groups[site]);
                self.observe();
            }
        }
        self.is_taking_over = false;
    }
}

proptest! {
    /// The acknowledged writes that stay form one chain. All others are late, and no other datacenter has shown them.
    #[test]
    fn only_late_writes_are_lost(
        mode in prop::sample::select(MODES.to_vec()),
        steps in prop::collection::vec((0..16_u8, 1..=3_u8, 1..=3_u8, 1..=4_u8), 0..80),
    ) {
        let (groups, (writes, shared, deposed)) = ([1, 2, 3].map(Group::new), Default::default());
        let mut sites = Sites { groups, mode, writes, shared, deposed, is_taking_over: false };
        steps.into_iter().for_each(|step| sites.step(step));
        sites.settle();
        let mut lost = sites.writes.clone();
        for name in KEYS {
            let mut last = number_of(&sites.groups[0], name);
            prop_assert!(sites.groups.iter().all(|group| number_of(group, name) == last));
            while let Some(number) = last {
                last = lost.remove(&number).unwrap().1;
            }
        }
        for (number, (site, _)) in lost {
            prop_assert!(sites.deposed.contains(&site) && !sites.shared.contains(&number), "{number} is lost");
        }
        let deciding = sites.groups.iter_mut().map(|group| is_stored(replace(group, mode, "last", 999)));
        prop_assert_eq!(deciding.filter(|is_deciding| *is_deciding).count(), 1);
    }
}
