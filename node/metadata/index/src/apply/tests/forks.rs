//! Tests of forks: their names, conditions on inherited objects, and when they need their parents.

use meridian_types::{BucketId, BucketName, Timestamp};
use proptest::prelude::{prop, proptest};

use crate::buckets::forks::NameClaim;
use crate::buckets::{names, write_freezes};
use crate::record::Row;
use crate::testing::{BUCKET, Group, annotate, attempt, body, key, put, put_if, stamp, time, version};
use crate::{
    BucketOperation, BucketOutcome, BucketRow, BucketSettings, Change, Command, Condition, DocumentKind, Fork,
    ForkOperation, ForkState, HoldId, Moment, NameTurn, ObjectOperation, ObjectOutcome, Operation, Outcome, Protection,
    Refusal, SettingChange, VersionKind, VersionMode,
};

fn name() -> BucketName {
    "new".parse().unwrap()
}

fn fork(number: u8) -> Fork {
    Fork {
        own_name: name().of_fork([number; 6]),
        name: name(),
        turn: NameTurn::default(),
        parent: BUCKET,
        parent_name: "old".parse().unwrap(),
        hold: HoldId([number; 16]),
        moment: Moment::at(time(5)),
        depth: 1,
        state: ForkState::Inheriting,
    }
}

fn create_fork(number: u8, deadline: Timestamp) -> Operation {
    let (fork, settings) = (Box::new(fork(number)), BucketSettings::default());
    Operation::Fork(Box::new(ForkOperation::Create { fork, settings, owner: "ann".into(), deadline }))
}

fn create_bucket() -> Operation {
    Operation::Bucket(BucketOperation::Create {
        name: name(),
        settings: BucketSettings::default(),
        owner: "ann".into(),
    })
}

fn holder(catalog: &Group) -> Option<BucketId> {
    names::bucket(&catalog.kv, &name()).unwrap().filter(BucketRow::is_active).map(|row| row.id)
}

#[test]
fn the_later_of_two_forks_keeps_its_own_name_for_ever() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    assert_eq!(a.propose(create_fork(1, Timestamp::ZERO)), Outcome::Refused(Refusal::TookTooLong));
    a.propose(create_fork(1, Timestamp::MAX));
    b.propose(create_fork(2, Timestamp::MAX));
    let (first, second) = (holder(&a).unwrap(), holder(&b).unwrap());
    assert_eq!(a.propose(create_bucket()), Outcome::Bucket(BucketOutcome::Created { bucket: first, existed: true }));
    assert_eq!(names::bucket(&a.kv, &fork(1).own_name).unwrap(), None, "a bucket has one name");
    let change = SettingChange::Document(DocumentKind::Cors, Some("rules".into()));
    b.propose(BucketOperation::Change { bucket: second, change });
    a.pull(&b);
    assert_eq!(
        a.propose(BucketOperation::Delete { name: name(), bucket: first }),
        Outcome::Bucket(BucketOutcome::Deleted)
    );
    b.pull(&a);
    for catalog in [&a, &b] {
        assert_eq!(holder(catalog), None);
        assert!(write_freezes::is_deleted(&catalog.kv, first).unwrap());
        let row = names::bucket(&catalog.kv, &"new--fork-020202020202".parse().unwrap()).unwrap().unwrap();
        assert_eq!((row.id, row.settings.document(DocumentKind::Cors)), (second, Some("rules")));
    }
    a.propose(create_bucket());
    assert_eq!(holder(&a), Some(BucketId::of_creation(name().as_str(), 0, "ann")));
    assert!(names::bucket_by_id(&a.kv, first).unwrap().is_some(), "its forks still read it");
}

proptest! {
    #[test]
    fn names_converge_and_no_fork_is_lost(steps in prop::collection::vec((0..3_usize, 0..5_usize), 0..30)) {
        let (mut all, mut forks) = ([1, 2, 3].map(Group::catalog), Vec::new());
        for (number, (at, step)) in (0..).zip(steps) {
            let other = all[(at + 1 + step % 2) % 3].clone();
            let catalog = &mut all[at];
            match (step, holder(catalog)) {
                (0 | 1, None) => {
                    let create = if step == 0 { create_fork(number, Timestamp::MAX) } else { create_bucket() };
                    let outcome = catalog.propose(create);
                    let bucket = holder(catalog).unwrap();
                    assert_eq!(outcome, Outcome::Bucket(BucketOutcome::Created { bucket, existed: false }));
                    forks.extend((step == 0).then_some(bucket));
                }
                (2, Some(bucket)) => {
                    catalog.propose(BucketOperation::Delete { name: name(), bucket });
                    forks.retain(|id| *id != bucket);
                }
                _ => catalog.pull(&other),
            }
        }
        let before = all.clone();
        for (at, catalog) in all.iter_mut().enumerate() {
            (1..3).for_each(|next| catalog.pull(&before[(at + next) % 3]));
        }
        let rows = crate::queries::buckets_in(&all[0].kv, &Default::default(), usize::MAX).unwrap();
        assert!(forks.iter().all(|id| rows.iter().any(|row| row.id == *id)));
        for catalog in &all {
            assert_eq!(crate::queries::buckets_in(&catalog.kv, &Default::default(), usize::MAX).unwrap(), rows);
            assert!(rows.iter().all(|row| names::bucket(&catalog.kv, &row.name).unwrap().as_ref() == Some(row)));
        }
    }
}

#[test]
fn conditions_see_the_inherited_object_until_the_fork_has_a_row() {
    let (mut group, object) = (Group::new(1), version(stamp(1, 2), 1, &[], VersionKind::Object(body(1))));
    let (absent, etag) = (Condition::Absent.inheriting(&object), Condition::Etag(body(1).etag).inheriting(&object));
    assert_eq!(group.propose(put_if("a", 2, absent.clone())), Outcome::Refused(Refusal::PreconditionFailed));
    assert!(matches!(group.propose(put_if("a", 2, etag.clone())), Outcome::Object(ObjectOutcome::Stored { .. })));
    assert_eq!(group.propose(put_if("a", 3, etag.clone())), Outcome::Refused(Refusal::PreconditionFailed));

    let delete = |condition| {
        Operation::Object(ObjectOperation::Delete {
            bucket: BUCKET,
            key: key("b"),
            mode: VersionMode::Suspended,
            condition,
        })
    };
    assert_eq!(
        group.propose(delete(Condition::Etag("x".into()).inheriting(&object))),
        Outcome::Refused(Refusal::PreconditionFailed)
    );
    assert!(matches!(
        group.propose(delete(etag.clone())),
        Outcome::Object(ObjectOutcome::Deleted { existed: true, marker: true, .. })
    ));
    let again = group.propose(delete(Condition::None.inheriting(&object)));
    assert!(matches!(again, Outcome::Object(ObjectOutcome::Deleted { existed: false, marker: true, .. })));
    assert_eq!(group.propose(put_if("b", 4, etag)), Outcome::Refused(Refusal::PreconditionFailed));
    assert!(matches!(group.propose(put_if("b", 4, absent)), Outcome::Object(ObjectOutcome::Stored { .. })));
}

#[test]
fn markers_are_dropped_in_a_frozen_bucket_and_objects_are_not() {
    let (mut group, mut peer) = (Group::new(1), Group::new(2));
    group.propose(crate::testing::delete_in(VersionMode::Suspended, "a"));
    group.propose(put("b", 1));
    group.apply(&Command::WriteFreeze { bucket: BUCKET, attempt: attempt(1, 1), raised: true });
    for text in ["a", "b"] {
        let marker = group.row(text).unwrap().stamp;
        group.propose(Operation::Fork(Box::new(ForkOperation::DropMarker { bucket: BUCKET, key: key(text), marker })));
    }
    peer.pull(&group);
    assert_eq!(peer.row("a").unwrap().kind, VersionKind::Tombstone);
    assert!(peer.object("b").is_some());
}

#[test]
fn an_inherited_object_keeps_its_tags_and_loses_its_acl_and_locks() {
    let (mut group, tags) = (Group::new(1), vec![("a".to_owned(), "b".to_owned())]);
    group.propose(put("a", 1));
    for change in [Change::Tags(tags.clone()), Change::Acl(Some("public".into())), Change::LegalHold(true)] {
        group.propose(annotate("a", None, change));
    }
    let shown = group.object("a").unwrap().inherited().body().unwrap().attributes_now();
    assert_eq!((shown.tags, shown.acl, shown.legal_hold), (tags, None, None));
}

#[test]
fn the_parent_is_needed_while_a_protected_moment_inherits() {
    let protection = |floor, held: Option<u64>| Protection {
        floor: time(floor),
        window_ms: 0,
        holds: held.map(|at| (HoldId([0; 16]), Moment::at(time(at)))).into_iter().collect(),
    };
    let (deleted, covered) = (fork(1), Fork { state: ForkState::Covered { since: time(10) }, ..fork(1) });
    let cases =
        [(20, None, [true; 2]), (21, None, [false; 2]), (21, Some(9), [true; 2]), (21, Some(10), [true, false])];
    for (floor, held, needed) in cases {
        assert_eq!([&deleted, &covered].map(|it| it.needs_parent(time(20), &protection(floor, held))), needed);
    }
}

#[test]
fn the_records_of_a_fork_have_fixed_bytes() {
    let claim = NameClaim { turn: NameTurn { buckets: 1, forks: 2 }, created: stamp(3, 1), own_name: name() };
    let golden = "b601166e65772d2d666f726b2d303130313031303130313031036e65770000b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7\
                  036f6c640101010101010101010101010101010105000100b175b2b3";
    assert_eq!([fork(1).document(), hex::encode(claim.to_record())], [golden, "b70101020301036e6577e79827c5"]);
    let mut bytes = hex::decode(golden).unwrap();
    assert_eq!(Fork::from_record(&bytes), Ok(fork(1)));
    bytes[9] ^= 1;
    assert!(Fork::from_record(&bytes).is_err());
}
