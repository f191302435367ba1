//! Tests of users, their access keys and policies, and groups.

use crate::tables::members;
use crate::testing::{Group, stamp};
use crate::{
    AccessKey, CatalogOperation, GroupChange, MemberKind, Operation, Outcome, Profile, REGISTERS_MAX, Register, Secret,
    UserChange, UserRefusal, merge_user, present,
};

fn key(text: &str) -> AccessKey {
    AccessKey { secret_key: Secret(format!("secret of {text}")), active: true, created_unix_ms: 1, after: Vec::new() }
}

fn change(name: &str, change: UserChange) -> Operation {
    Operation::Catalog(CatalogOperation::ChangeUser { name: name.to_owned(), change: Box::new(change) })
}

fn create(name: &str, access_key: &str) -> Operation {
    let profile = Profile { id: format!("id-{name}"), display_name: name.to_owned(), ..Profile::default() };
    change(name, UserChange::Create { profile, access_key: Some((access_key.to_owned(), key(access_key))) })
}

fn add_key(name: &str, access_key: &str) -> Operation {
    change(name, UserChange::PutAccessKey { access_key: access_key.to_owned(), key: key(access_key) })
}

fn delete_key(name: &str, access_key: &str) -> Operation {
    change(name, UserChange::DeleteAccessKey { access_key: access_key.to_owned() })
}

fn holder(catalog: &Group, key: &str) -> Option<String> {
    members::user_by_access_key(&catalog.kv, key).unwrap().map(|user| user.name)
}

fn refused(refusal: UserRefusal) -> Outcome {
    Outcome::User(Err(refusal))
}

#[test]
fn a_user_is_found_by_access_key_until_the_key_or_the_user_is_deleted() {
    let mut catalog = Group::catalog(1);
    assert_eq!(catalog.propose(create("bob", "K1")), Outcome::User(Ok(())));
    assert_eq!(catalog.propose(add_key("bob", "K2")), Outcome::User(Ok(())));
    assert_eq!(members::user(&catalog.kv, "bob").unwrap().unwrap().updated, stamp(2, 1));
    assert_eq!((holder(&catalog, "K1"), holder(&catalog, "K")), (Some("bob".to_owned()), None));
    assert_eq!((holder(&catalog, ""), holder(&catalog, "K1\0b")), (None, None));
    let before = members::user_changes(&catalog.kv).unwrap();
    catalog.propose(delete_key("bob", "K1"));
    assert_eq!(members::user_changes(&catalog.kv).unwrap(), before + 1);
    assert_eq!((holder(&catalog, "K1"), holder(&catalog, "K2")), (None, Some("bob".to_owned())));
    assert_eq!(crate::queries::users_in(&catalog.kv, "", None, usize::MAX).unwrap().len(), 1);
    catalog.propose(change("bob", UserChange::Delete));
    assert_eq!(
        (holder(&catalog, "K2"), crate::queries::users_in(&catalog.kv, "", None, usize::MAX).unwrap().len()),
        (None, 0)
    );
    assert_eq!(members::user(&catalog.kv, "bob").unwrap(), None);
    assert_eq!(catalog.propose(add_key("bob", "K3")), refused(UserRefusal::NotFound));
}

#[test]
fn a_resealed_access_key_does_not_undo_a_concurrent_delete() {
    let reseal = |from: &str, to: &str| {
        let (from, to) = (Secret(from.to_owned()), Secret(to.to_owned()));
        change("bob", UserChange::ResealAccessKey { access_key: "K1".to_owned(), from, to })
    };
    let mut one = Group::catalog(1);
    one.propose(create("bob", "K1"));
    let row = |catalog: &Group| members::user(&catalog.kv, "bob").unwrap().unwrap();
    let shared = row(&one);
    assert_eq!(one.propose(reseal("secret of K1", "new")), Outcome::User(Ok(())));
    let resealed = row(&one);
    assert_eq!(resealed.access_keys["K1"].value.as_ref().unwrap().secret_key, Secret("new".to_owned()));
    assert_eq!(one.propose(reseal("secret of K1", "newer")), refused(UserRefusal::NoSuchAccessKey), "it has changed");
    // Another datacenter deletes the access key before the re-encrypted secret arrives there.
    let mut deleted = shared.clone();
    deleted.access_keys.insert("K1".to_owned(), Register { value: None, changed: stamp(9, 2) });
    assert_eq!(merge_user(Some(&deleted), &resealed).access_keys["K1"].value, None);
    assert_eq!(merge_user(Some(&resealed), &deleted).access_keys["K1"].value, None);
    assert_eq!(merge_user(Some(&shared), &resealed).access_keys, resealed.access_keys);
}

#[test]
fn names_ids_addresses_and_access_keys_are_unique() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create("bob", "K1"));
    assert_eq!(catalog.propose(create("bob", "K9")), refused(UserRefusal::Exists));
    assert_eq!(catalog.propose(create("al", "K1")), refused(UserRefusal::AccessKeyTaken));
    let profile =
        |id: &str, email: &str| Profile { id: id.to_owned(), email: Some(email.to_owned()), ..Profile::default() };
    let make = |name: &str, profile| change(name, UserChange::Create { profile, access_key: None });
    assert_eq!(catalog.propose(make("al", profile("id-bob", "a@x"))), refused(UserRefusal::IdTaken));
    assert_eq!(catalog.propose(make("al", profile("id-al", "a@x"))), Outcome::User(Ok(())));
    assert_eq!(catalog.propose(make("cy", profile("id-cy", "a@x"))), refused(UserRefusal::EmailTaken));
    let renamed = Profile { display_name: "Al".to_owned(), ..profile("other", "al@x") };
    assert_eq!(catalog.propose(change("al", UserChange::Profile(renamed))), Outcome::User(Ok(())));
    let al = members::user(&catalog.kv, "al").unwrap().unwrap();
    assert_eq!((al.profile.id.as_str(), al.profile.display_name.as_str()), ("id-al", "Al"), "the id changed");
    for bad in [create("", "K8"), create("a\0", "K8"), create("a", "")] {
        assert_eq!(catalog.propose(bad), refused(UserRefusal::Malformed));
    }
    assert_eq!(catalog.propose(delete_key("bob", "K7")), refused(UserRefusal::NoSuchAccessKey));
}

#[test]
fn a_new_user_inherits_nothing_from_a_deleted_user_of_the_same_name() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create("bob", "K1"));
    let policy = UserChange::Policy { name: "p".to_owned(), document: Some("{}".to_owned()) };
    catalog.propose(change("bob", policy));
    catalog.propose(change("bob", UserChange::Delete));
    assert_eq!(catalog.propose(create("bob", "K2")), Outcome::User(Ok(())));
    let bob = members::user(&catalog.kv, "bob").unwrap().unwrap();
    assert_eq!(present(&bob.access_keys).map(|(key, _)| key).collect::<Vec<_>>(), ["K2"]);
    assert_eq!(present(&bob.policies).count(), 0);
    assert_eq!(holder(&catalog, "K1"), None);
}

#[test]
fn concurrently_created_access_keys_are_both_kept() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    a.propose(create("bob", "K0"));
    b.pull(&a);
    a.propose(add_key("bob", "KA"));
    b.propose(add_key("bob", "KB"));
    b.propose(delete_key("bob", "K0"));
    a.pull(&b);
    b.pull(&a);
    for catalog in [&a, &b] {
        let found = ["K0", "KA", "KB"].map(|key| holder(catalog, key).is_some());
        assert_eq!(found, [false, true, true]);
    }
    assert_eq!((a.rows_of(b'w'), a.rows_of(b'y')), (b.rows_of(b'w'), b.rows_of(b'y')));
}

#[test]
fn an_access_key_given_to_two_users_concurrently_resolves_to_the_same_user_everywhere() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    a.propose(create("bob", "K"));
    b.propose(create("al", "K"));
    a.pull(&b);
    b.pull(&a);
    assert_eq!((holder(&a, "K"), holder(&b, "K")), (Some("al".to_owned()), Some("al".to_owned())));
}

#[test]
fn groups_grant_policies_and_must_exist_to_be_joined() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    a.propose(create("bob", "K"));
    let join = |group: &str| change("bob", UserChange::Group { name: group.to_owned(), member: true });
    assert_eq!(a.propose(join("ops")), refused(UserRefusal::NoSuchGroup));
    let group = |change| Operation::Catalog(CatalogOperation::ChangeGroup { name: "ops".to_owned(), change });
    assert_eq!(a.propose(group(GroupChange::Create)), Outcome::User(Ok(())));
    assert_eq!(a.propose(group(GroupChange::Create)), refused(UserRefusal::Exists));
    let policy =
        |document: Option<&str>| GroupChange::Policy { name: "p".to_owned(), document: document.map(str::to_owned) };
    assert_eq!(a.propose(group(policy(None))), refused(UserRefusal::NoSuchPolicy));
    assert_eq!(a.propose(group(policy(Some("{}")))), Outcome::User(Ok(())));
    assert_eq!(a.propose(join("ops")), Outcome::User(Ok(())));
    b.pull(&a);
    let bob = members::user(&b.kv, "bob").unwrap().unwrap();
    assert_eq!(present(&bob.groups).map(|(group, _)| group).collect::<Vec<_>>(), ["ops"]);
    let ops = members::group(&b.kv, "ops").unwrap().unwrap();
    assert_eq!(present(&ops.policies).collect::<Vec<_>>(), [("p", &"{}".to_owned())]);
    assert_eq!(b.propose(group(GroupChange::Delete)), Outcome::User(Ok(())));
    a.pull(&b);
    assert!(members::groups(&a.kv).unwrap().is_empty());
}

#[test]
fn users_have_a_bounded_number_of_registers() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create("bob", "K0"));
    for number in 1..REGISTERS_MAX {
        assert_eq!(catalog.propose(add_key("bob", &format!("K{number}"))), Outcome::User(Ok(())));
    }
    assert_eq!(catalog.propose(add_key("bob", "one more")), refused(UserRefusal::TooMany));
}

fn member(row: &str, account: &str, name: &str, kind: MemberKind) -> Operation {
    let profile = Profile {
        id: row.to_owned(),
        display_name: name.to_owned(),
        account: Some(account.to_owned()),
        path: "/".to_owned(),
        kind,
        ..Profile::default()
    };
    change(row, UserChange::Create { profile, access_key: None })
}

#[test]
fn member_names_are_unique_within_an_account_only() {
    let mut catalog = Group::catalog(1);
    let user = MemberKind::User;
    assert_eq!(catalog.propose(member("A1", "acme", "Ann", user)), Outcome::User(Ok(())));
    assert_eq!(catalog.propose(member("A2", "acme", "ann", user)), refused(UserRefusal::Exists));
    assert_eq!(catalog.propose(member("A2", "acme", "ann", MemberKind::Role)), Outcome::User(Ok(())));
    assert_eq!(catalog.propose(member("A3", "other", "ann", user)), Outcome::User(Ok(())));
    assert_eq!(catalog.propose(member("A4", "acme", "bob", user)), Outcome::User(Ok(())));
    let renamed = Profile { display_name: "ANN".to_owned(), path: "/".to_owned(), ..Profile::default() };
    assert_eq!(catalog.propose(change("A4", UserChange::Profile(renamed.clone()))), refused(UserRefusal::Exists));
    assert_eq!(catalog.propose(change("A1", UserChange::Profile(renamed))), Outcome::User(Ok(())));
    let ann = members::user(&catalog.kv, "A1").unwrap().unwrap();
    assert_eq!((ann.profile.display_name.as_str(), ann.account()), ("ANN", "acme"), "the account changed");
    assert_eq!(
        crate::queries::users_in(&catalog.kv, "", None, usize::MAX).unwrap().len(),
        3,
        "a role must not be listed as a user"
    );
    assert_eq!(members::all_members(&catalog.kv).unwrap().len(), 4);
}

#[test]
fn an_account_member_can_join_groups_and_have_policies_attached_and_detached() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    a.propose(member("A1", "acme", "ann", MemberKind::User));
    a.propose(member("G1", "acme", "ops", MemberKind::Group));
    let attach = |attached| change("A1", UserChange::Attach { arn: "arn:p".to_owned(), attached });
    assert_eq!(a.propose(attach(false)), refused(UserRefusal::NoSuchPolicy));
    assert_eq!(a.propose(attach(true)), Outcome::User(Ok(())));
    let join = |group: &str| change("A1", UserChange::Group { name: group.to_owned(), member: true });
    assert_eq!(a.propose(join("A1")), refused(UserRefusal::NoSuchGroup));
    assert_eq!(a.propose(join("G1")), Outcome::User(Ok(())));
    b.pull(&a);
    let ann = members::user(&b.kv, "A1").unwrap().unwrap();
    assert_eq!(present(&ann.attached).map(|(arn, ())| arn).collect::<Vec<_>>(), ["arn:p"]);
    assert_eq!(present(&ann.groups).map(|(group, ())| group).collect::<Vec<_>>(), ["G1"]);
    assert_eq!(b.propose(attach(false)), Outcome::User(Ok(())));
    a.pull(&b);
    assert_eq!(present(&members::user(&a.kv, "A1").unwrap().unwrap().attached).count(), 0);
}

#[test]
fn an_account_has_limits_of_its_own() {
    let (mut catalog, done, full) = (Group::catalog(1), Outcome::User(Ok(())), refused(UserRefusal::AccountFull));
    let kind = MemberKind::Provider;
    for number in 0..kind.in_account_max() {
        assert_eq!(catalog.propose(member(&format!("P{number}"), "acme", &number.to_string(), kind)), done);
    }
    assert_eq!(catalog.propose(member("Q", "acme", "more", kind)), full);
    assert_eq!(catalog.propose(member("R", "other", "more", kind)), done);
    assert_eq!(catalog.propose(change("P0", UserChange::Delete)), done);
    assert_eq!(catalog.propose(member("Q", "acme", "more", kind)), done);
    assert_eq!(members::members_of(&catalog.kv, "acme", kind).unwrap().len(), kind.in_account_max());
    let large = |number: usize, document| {
        change(&format!("P{number}"), UserChange::Policy { name: "large".to_owned(), document })
    };
    let text = "x".repeat(crate::ACCOUNT_SIZE_MAX as usize / 64);
    let first_refused = (1..=64).find(|number| catalog.propose(large(*number, Some(text.clone()))) == full);
    assert_eq!(first_refused, Some(64));
    assert_eq!(catalog.propose(large(1, None)), done);
    assert_eq!(catalog.propose(large(64, Some(text))), done);
}

#[test]
fn a_disabling_outlasts_concurrent_changes_and_keys() {
    let (mut here, mut there) = (Group::catalog(1), Group::catalog(2));
    here.propose(member("A1", "acme", "ann", MemberKind::User));
    there.pull(&here);
    here.propose(change("A1", UserChange::Disable));
    for number in 0..3 {
        there.propose(add_key("A1", &format!("K{number}")));
    }
    there.propose(change("A1", UserChange::Profile(Profile { path: "/".to_owned(), ..Profile::default() })));
    here.pull(&there);
    there.pull(&here);
    let standing = |catalog: &Group| members::user(&catalog.kv, "A1").unwrap().unwrap().standing.value.unwrap();
    assert!(standing(&here).is_disabled && standing(&there).is_disabled);
    here.propose(change("A1", UserChange::Enable { revived: vec!["K1".to_owned()] }));
    let enabled = standing(&here);
    assert_eq!(["K0", "K1"].map(|key| enabled.admits(key, &[])), [false, true]);
    assert!(enabled.admits("new", &[enabled.disabled]));
    here.propose(change("A1", UserChange::Disable));
    here.propose(change("A1", UserChange::Enable { revived: Vec::new() }));
    assert!(!standing(&here).admits("K1", &[]) && !standing(&here).admits("new", &[enabled.disabled]));
}
