//! Tests of the catalog, the partition that stores buckets and users.

use meridian_types::{BucketId, BucketName, FeatureLevel};

use crate::buckets::names;
use crate::testing::{Group, stamp};
use crate::{
    BucketOperation, BucketOutcome, BucketSettings, BucketState, ConflictRow, DocumentKind, ObjectLock, Operation,
    Outcome, Refusal, SettingChange, SettingName, VersionMode, Versioning, conflicts,
};

fn name() -> BucketName {
    "photos".parse().unwrap()
}

fn create_as(owner: &str, versioning: Versioning) -> Operation {
    let settings = BucketSettings { versioning, ..BucketSettings::default() };
    Operation::Bucket(BucketOperation::Create { name: name(), settings, owner: owner.to_owned() })
}

fn create() -> Operation {
    create_as("alice", Versioning::Off)
}

fn id(deletions: u32) -> BucketId {
    BucketId::of_creation(name().as_str(), deletions, "alice")
}

#[test]
fn bucket_creation_is_idempotent_and_the_bucket_is_found_by_name_and_id() {
    let mut catalog = Group::catalog(1);
    assert_eq!(catalog.propose(create()), Outcome::Bucket(BucketOutcome::Created { bucket: id(0), existed: false }));
    assert_eq!(catalog.propose(create()), Outcome::Bucket(BucketOutcome::Created { bucket: id(0), existed: true }));
    assert_eq!(catalog.rows_of(b'l').len(), 1);
    let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
    assert_eq!((row.id, row.owner.as_str(), row.created, row.deletions), (id(0), "alice", stamp(1, 1), 0));
    assert_eq!(names::bucket_by_id(&catalog.kv, id(0)).unwrap(), Some(row.clone()));
    assert_eq!(crate::queries::buckets_in(&catalog.kv, &Default::default(), usize::MAX).unwrap(), [row]);
    assert_eq!(names::bucket_by_id(&catalog.kv, id(1)).unwrap(), None);
}

#[test]
fn a_deleted_bucket_keeps_its_row_and_a_recreated_bucket_gets_a_new_id() {
    let mut catalog = Group::catalog(1);
    let delete = |bucket| Operation::Bucket(BucketOperation::Delete { name: name(), bucket });
    assert_eq!(catalog.propose(delete(id(0))), Outcome::Refused(Refusal::NoSuchBucket));
    catalog.propose(create());
    assert_eq!(catalog.propose(delete(id(1))), Outcome::Refused(Refusal::BucketGone));
    assert_eq!(catalog.propose(delete(id(0))), Outcome::Bucket(BucketOutcome::Deleted));
    assert_eq!(catalog.propose(delete(id(0))), Outcome::Refused(Refusal::BucketGone));
    let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
    assert_eq!((row.state, row.deletions, row.id), (BucketState::Deleted, 1, id(0)));
    assert!(crate::queries::buckets_in(&catalog.kv, &Default::default(), usize::MAX).unwrap().is_empty());
    assert_eq!(catalog.propose(document(DocumentKind::Policy, "policy")), Outcome::Refused(Refusal::BucketGone));

    assert_eq!(catalog.propose(create()), Outcome::Bucket(BucketOutcome::Created { bucket: id(1), existed: false }));
    assert_eq!(catalog.propose(delete(id(0))), Outcome::Refused(Refusal::BucketGone));
    assert_eq!(names::bucket_by_id(&catalog.kv, id(0)).unwrap(), None, "the name has a later bucket");
    assert!(names::bucket_by_id(&catalog.kv, id(1)).unwrap().is_some_and(|row| row.is_active()));

    let mut peer = Group::catalog(2);
    peer.pull(&catalog);
    assert_eq!(names::bucket(&peer.kv, &name()).unwrap(), names::bucket(&catalog.kv, &name()).unwrap());
}

#[test]
fn concurrent_creates_of_the_first_level_merge_into_one_bucket_and_record_lost_settings() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    (a.level, b.level) = (FeatureLevel::FIRST, FeatureLevel::FIRST);
    let id = |deletions| BucketId::derive(&name(), deletions);
    a.propose(create_as("alice", Versioning::Enabled));
    b.propose(create_as("bob", Versioning::Suspended));
    a.pull(&b);
    b.pull(&a);
    for catalog in [&a, &b] {
        let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
        assert_eq!((row.id, row.owner.as_str()), (id(0), "alice"), "the first creator must own the bucket");
        assert_eq!((row.settings.versioning, row.updated), (Versioning::Suspended, stamp(1, 2)));
        let conflicts = conflicts::conflicts(&catalog.kv, None, 9).unwrap();
        let lost: Vec<_> = conflicts
            .iter()
            .map(|conflict| match conflict {
                ConflictRow::Bucket { winner, lost, .. } => (conflict.loser(), *winner, lost.owner.clone()),
                ConflictRow::Setting { winner, setting, .. } => (conflict.loser(), *winner, setting.to_string()),
                ConflictRow::Object { .. } | ConflictRow::Late { .. } => panic!("{conflict:?}"),
            })
            .collect();
        let expected = [(stamp(1, 1), stamp(1, 2), "versioning"), (stamp(1, 2), stamp(1, 1), "bob")];
        assert_eq!(lost, expected.map(|(loser, winner, what)| (loser, winner, what.to_owned())));
    }
    assert_eq!(names::bucket(&a.kv, &name()).unwrap(), names::bucket(&b.kv, &name()).unwrap());
}

#[test]
fn equal_concurrent_creates_are_no_conflict() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    a.propose(create());
    b.propose(create());
    a.pull(&b);
    assert!(conflicts::conflicts(&a.kv, None, 9).unwrap().is_empty());
}

#[test]
fn settings_change_and_replicate() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    a.propose(create());
    b.pull(&a);
    let settings = BucketSettings { versioning: Versioning::Enabled, ..BucketSettings::default() };
    let update = |bucket| BucketOperation::Change { bucket, change: SettingChange::Versioning(Versioning::Enabled) };
    assert_eq!(b.propose(update(id(7))), Outcome::Refused(Refusal::NoSuchBucket));
    assert_eq!(b.propose(update(id(0))), Outcome::Bucket(BucketOutcome::Updated));
    a.pull(&b);
    let row = names::bucket(&a.kv, &name()).unwrap().unwrap();
    assert_eq!((row.settings, row.created, row.updated), (settings.clone(), stamp(1, 1), stamp(2, 2)));
    assert!(conflicts::conflicts(&a.kv, None, 9).unwrap().is_empty(), "sequential changes must not conflict");
}

fn document(kind: DocumentKind, text: &str) -> Operation {
    let text = (!text.is_empty()).then(|| text.to_owned());
    Operation::Bucket(BucketOperation::Change { bucket: id(0), change: SettingChange::Document(kind, text) })
}

#[test]
fn concurrent_setting_changes_merge_per_setting_and_record_losses() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    a.propose(create());
    b.pull(&a);
    assert_eq!(a.propose(document(DocumentKind::Policy, "policy of a")), Outcome::Bucket(BucketOutcome::Updated));
    a.propose(document(DocumentKind::Cors, "cors of a"));
    b.propose(document(DocumentKind::Policy, "policy of b"));
    b.propose(document(DocumentKind::Tagging, "tags of b"));
    a.pull(&b);
    b.pull(&a);
    for catalog in [&a, &b] {
        let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
        let documents: Vec<&str> = row.settings.documents.values().map(String::as_str).collect();
        assert_eq!(documents, ["policy of b", "cors of a", "tags of b"]);
        let conflicts = conflicts::conflicts(&catalog.kv, None, 9).unwrap();
        let [ConflictRow::Setting { name, setting, winner, loser }] = &conflicts[..] else { panic!("{conflicts:?}") };
        assert_eq!((name.as_str(), setting), ("photos", &SettingName::Document(DocumentKind::Policy)));
        assert_eq!((*winner, *loser), (stamp(2, 2), stamp(2, 1)));
    }
    assert_eq!(names::bucket(&a.kv, &name()).unwrap(), names::bucket(&b.kv, &name()).unwrap());
    // Both concurrent changes have been applied, so a further change is not a conflict. Removing a document counts as a
    // change.
    a.propose(document(DocumentKind::Policy, ""));
    b.pull(&a);
    let row = names::bucket(&b.kv, &name()).unwrap().unwrap();
    assert_eq!(row.settings.document(DocumentKind::Policy), None);
    assert_eq!(conflicts::conflicts(&b.kv, None, 9).unwrap().len(), 1);
}

#[test]
fn a_revision_applies_only_to_the_document_it_was_based_on() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create());
    let mut revise = |read: Option<&str>, text: &str| {
        let (kind, read, text) = (DocumentKind::Tagging, read.map(str::to_owned), Some(text.to_owned()));
        catalog.propose(BucketOperation::Change { bucket: id(0), change: SettingChange::Revision { kind, read, text } })
    };
    assert_eq!(revise(None, "a"), Outcome::Bucket(BucketOutcome::Updated));
    assert_eq!(revise(None, "b"), Outcome::Refused(Refusal::PreconditionFailed));
    assert_eq!(revise(Some("a"), "a b"), Outcome::Bucket(BucketOutcome::Updated));
    let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
    assert_eq!(row.settings.document(DocumentKind::Tagging), Some("a b"));
}

#[test]
fn setting_an_object_lock_keeps_the_other_settings() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create());
    catalog.propose(document(DocumentKind::Policy, "p"));
    for change in [SettingChange::Versioning(Versioning::Enabled), SettingChange::ObjectLock(ObjectLock::default())] {
        assert_eq!(
            catalog.propose(BucketOperation::Change { bucket: id(0), change }),
            Outcome::Bucket(BucketOutcome::Updated)
        );
    }
    let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
    assert_eq!((row.settings.versioning, row.settings.object_lock), (Versioning::Enabled, Some(ObjectLock::default())));
    assert_eq!(row.settings.document(DocumentKind::Policy), Some("p"));
}

#[test]
fn object_lock_keeps_versions_despite_a_concurrent_versioning_suspension() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create());
    for change in [
        SettingChange::Versioning(Versioning::Enabled),
        SettingChange::ObjectLock(ObjectLock::default()),
        SettingChange::Versioning(Versioning::Suspended),
    ] {
        assert_eq!(
            catalog.propose(BucketOperation::Change { bucket: id(0), change }),
            Outcome::Bucket(BucketOutcome::Updated)
        );
    }
    let settings = names::bucket(&catalog.kv, &name()).unwrap().unwrap().settings;
    assert_eq!(settings.version_mode(), VersionMode::Versioned);
}

#[test]
fn a_recreated_bucket_does_not_inherit_settings() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create());
    catalog.propose(document(DocumentKind::Policy, "p"));
    catalog.propose(BucketOperation::Delete { name: name(), bucket: id(0) });
    assert_eq!(catalog.propose(document(DocumentKind::Policy, "q")), Outcome::Refused(Refusal::BucketGone));
    catalog.propose(create());
    let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
    assert!(row.settings.documents.is_empty() && row.changes.is_empty());
}
