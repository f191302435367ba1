//! Tests that the largest rows of the catalog reach the other datacenters (`accepted-fits-everywhere`).

use meridian_types::encoding::{decode_message, measure};
use meridian_types::limits::{LOG_ENTRY_SIZE_MAX, MUTATION_SIZE_MAX};
use meridian_types::{BucketId, BucketName, FeatureLevel};

use crate::buckets::names;
use crate::tables::members;
use crate::testing::Group;
use crate::{
    BucketOperation, BucketOutcome, BucketSettings, CatalogOperation, DocumentKind, DocumentTooLarge, ForeignOutcome,
    GroupChange, Operation, Outcome, Profile, SettingChange, USER_ROW_SIZE_MAX, UserChange, UserRefusal,
};

/// The most datacenters that a cluster has at one time.
const DATACENTERS: usize = 26;
const DONE: Outcome = Outcome::User(Ok(()));
const TOO_LARGE: Outcome = Outcome::User(Err(UserRefusal::TooLarge));

fn name() -> BucketName {
    "site".parse().unwrap()
}

/// Every kind, also one that is added later.
fn kinds() -> Vec<DocumentKind> {
    (0..128).map_while(|number: u8| decode_message(&[number]).ok()).collect()
}

fn with_bucket(datacenter: u8) -> Group {
    let mut catalog = Group::catalog(datacenter);
    catalog.propose(BucketOperation::Create { name: name(), settings: BucketSettings::default(), owner: "o".into() });
    catalog
}

fn change(change: SettingChange) -> Operation {
    BucketOperation::Change { bucket: BucketId::of_creation(name().as_str(), 0, "o"), change }.into()
}

/// Its first line is short, because that of `Owner` is copied.
fn text(size_bytes: usize) -> Option<String> {
    Some(format!("o\n{}", "x".repeat(size_bytes - 2)))
}

/// Delivers the log entry by entry, and returns the highest level that a batch needs.
fn deliver(from: &Group, to: &mut Group) -> FeatureLevel {
    let mut level = FeatureLevel::FIRST;
    loop {
        let batch = from.batch(&to.cursor(from.machine.datacenter.get()), 1);
        if batch.entries.is_empty() {
            return level;
        }
        level = level.max(batch.feature_level());
        let outcome = to.deliver(batch);
        assert!(matches!(outcome, ForeignOutcome::Applied(_)), "{outcome:?}");
    }
}

#[test]
fn every_document_has_a_limit_in_every_operation_that_sets_it() {
    for kind in kinds() {
        let size_bytes = kind.size_max() + 1;
        let created = |text: Option<String>| {
            let settings = BucketSettings { documents: [(kind, text.unwrap())].into(), ..BucketSettings::default() };
            Operation::from(BucketOperation::Create { name: name(), settings, owner: "o".into() })
        };
        let set = |text| change(SettingChange::Document(kind, text));
        let revised = |text| change(SettingChange::Revision { kind, read: Some("old".into()), text });
        for operation in [&created as &dyn Fn(_) -> _, &set, &revised] {
            assert_eq!(operation(text(size_bytes - 1)).check_documents(), Ok(()));
            assert_eq!(operation(text(size_bytes)).check_documents(), Err(DocumentTooLarge { kind, size_bytes }));
        }
        let shortened = SettingChange::Revision { kind, read: text(size_bytes + 1), text: text(size_bytes) };
        assert_eq!(change(shortened).check_documents(), Ok(()));
    }
}

#[test]
fn the_largest_documents_of_two_datacenters_merge_into_a_row_that_the_first_release_receives() {
    let mut catalogs = [with_bucket(1), with_bucket(2)];
    for (number, kind) in kinds().into_iter().enumerate() {
        // These two would change the id of the bucket.
        if !matches!(kind, DocumentKind::Fork | DocumentKind::Vdisk) {
            catalogs[number % 2].propose(change(SettingChange::Document(kind, text(kind.size_max()))));
        }
    }
    let [mut here, mut there] = catalogs;
    deliver(&there, &mut here);
    assert_eq!(here.propose(change(SettingChange::Code(None))), Outcome::Bucket(BucketOutcome::Updated));
    assert_eq!(deliver(&here, &mut there), FeatureLevel::FIRST);
    let row = names::bucket(&there.kv, &name()).unwrap().unwrap();
    assert_eq!(row.settings.documents.len(), kinds().len() - 2);
    assert_eq!(Some(row), names::bucket(&here.kv, &name()).unwrap());
}

#[test]
fn a_row_that_the_first_release_has_logged_without_a_limit_arrives() {
    assert!((kinds().len() + 1) * MUTATION_SIZE_MAX < LOG_ENTRY_SIZE_MAX);
    let (mut here, mut there) = (with_bucket(1), Group::catalog(2));
    for kind in [DocumentKind::Cors, DocumentKind::Lifecycle, DocumentKind::Website] {
        here.propose(change(SettingChange::Document(kind, text(MUTATION_SIZE_MAX - 100))));
    }
    assert_eq!(deliver(&here, &mut there), FeatureLevel(2));
    assert_eq!(names::bucket(&there.kv, &name()).unwrap(), names::bucket(&here.kv, &name()).unwrap());
}

fn user(change: UserChange) -> Operation {
    CatalogOperation::ChangeUser { name: "ann".into(), change: Box::new(change) }.into()
}

fn group(change: GroupChange) -> Operation {
    CatalogOperation::ChangeGroup { name: "all".into(), change }.into()
}

fn with_user_and_group(level: FeatureLevel) -> Group {
    let mut catalog = Group::catalog(1);
    catalog.level = level;
    let profile = Profile { id: "id".into(), ..Profile::default() };
    assert_eq!(catalog.propose(user(UserChange::Create { profile, access_key: None })), DONE);
    assert_eq!(catalog.propose(group(GroupChange::Create)), DONE);
    catalog
}

/// The outcomes for the user and for the group.
fn set_policy(catalog: &mut Group, name: &str, document: Option<String>) -> [Outcome; 2] {
    let of_user = user(UserChange::Policy { name: name.into(), document: document.clone() });
    [of_user, group(GroupChange::Policy { name: name.into(), document })].map(|operation| catalog.propose(operation))
}

#[test]
fn users_and_groups_stop_growing_but_can_lose_rights_after_a_merge() {
    const { assert!((DATACENTERS + 1) * USER_ROW_SIZE_MAX < LOG_ENTRY_SIZE_MAX) };
    let (mut here, mut there) = (with_user_and_group(FeatureLevel::NEWEST), Group::catalog(2));
    deliver(&here, &mut there);
    for (catalog, name) in [(&mut here, "here"), (&mut there, "there")] {
        assert_eq!(set_policy(catalog, name, text(USER_ROW_SIZE_MAX - 1000)), [DONE; 2]);
        assert_eq!(set_policy(catalog, "small", text(100)), [DONE; 2]);
        let before = catalog.head_of(catalog.machine.datacenter).position;
        assert_eq!(set_policy(catalog, "more", text(1000)), [TOO_LARGE; 2]);
        assert_eq!(catalog.head_of(catalog.machine.datacenter).position, before);
    }
    deliver(&there, &mut here);
    assert!(measure(&members::user(&here.kv, "ann").unwrap()).size_bytes > USER_ROW_SIZE_MAX * 3 / 2);

    assert_eq!(set_policy(&mut here, "small", text(101)), [TOO_LARGE; 2]);
    assert_eq!(here.propose(user(UserChange::Disable)), DONE);
    assert_eq!(here.propose(user(UserChange::Enable { revived: vec!["k".repeat(1000)] })), TOO_LARGE);
    assert_eq!(here.propose(user(UserChange::Group { name: "g".repeat(1000), member: false })), TOO_LARGE);
    assert_eq!(set_policy(&mut here, "small", None), [DONE; 2]);
    deliver(&here, &mut there);
    assert_eq!(members::user(&there.kv, "ann").unwrap(), members::user(&here.kv, "ann").unwrap());
    assert_eq!(members::group(&there.kv, "all").unwrap(), members::group(&here.kv, "all").unwrap());
}

#[test]
fn at_the_first_level_a_user_grows_as_in_the_replicas_of_the_first_release() {
    let mut catalog = with_user_and_group(FeatureLevel::FIRST);
    assert_eq!(set_policy(&mut catalog, "large", text(USER_ROW_SIZE_MAX + 1)), [DONE; 2]);
}
