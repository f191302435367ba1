//! Tests of names that several owners create concurrently, and of their reservations.

use meridian_types::{BucketId, BucketName, FeatureLevel, Timestamp};
use proptest::prelude::{prop, prop_assert, prop_assert_eq, proptest};

use super::adopt::copy;
use crate::buckets::{names, sets, write_freezes};
use crate::comparison::compared_rows::ComparedRow;
use crate::record::Row;
use crate::reservations::Reservations;
use crate::tables::members;
use crate::testing::{Group, dc, stamp, time};
use crate::{
    AccessKey, BucketOperation, BucketOutcome, BucketRow, BucketSettings, CatalogOperation, Command, CopyReason,
    Creation, DocumentKind, Outcome, Profile, RESERVATION_MS, Secret, SettingChange, UniqueName, UserChange, keys,
    recount,
};

fn name() -> BucketName {
    "photos".parse().unwrap()
}

fn create(catalog: &mut Group, owner: &str) -> (BucketId, bool) {
    let creation = BucketOperation::Create { name: name(), settings: BucketSettings::default(), owner: owner.into() };
    let Outcome::Bucket(BucketOutcome::Created { bucket, existed }) = catalog.propose(creation) else { panic!() };
    (bucket, existed)
}

fn set_policy(catalog: &mut Group, bucket: BucketId, text: &str) {
    let change = SettingChange::Document(DocumentKind::Policy, Some(text.to_owned()));
    catalog.propose(BucketOperation::Change { bucket, change });
}

fn buckets(catalog: &Group) -> Vec<BucketRow> {
    sets::buckets_in(&catalog.kv, &Default::default(), usize::MAX).unwrap()
}

fn change_user(catalog: &mut Group, name: &str, change: UserChange) -> bool {
    catalog.propose(CatalogOperation::ChangeUser { name: name.into(), change: Box::new(change) })
        == Outcome::User(Ok(()))
}

/// The id of the user is also its access key.
fn create_user(catalog: &mut Group, id: &str) -> bool {
    let key = AccessKey { secret_key: Secret(id.into()), active: true, created_unix_ms: 1, after: Vec::new() };
    let profile = Profile { id: id.into(), ..Profile::default() };
    change_user(catalog, "bob", UserChange::Create { profile, access_key: Some((id.into(), key)) })
}

fn holder(catalog: &Group, access_key: &str) -> Option<(String, String)> {
    members::user_by_access_key(&catalog.kv, access_key).unwrap().map(|row| (row.name, row.profile.id))
}

/// What a comparison of two datacenters sees.
fn compared(catalog: &Group) -> Vec<(Vec<u8>, Vec<u8>)> {
    let rows = catalog.kv.rows().iter().filter(|(key, _)| [keys::BUCKETS, keys::USERS].contains(&&key[..1]));
    rows.map(|(key, value)| (key.clone(), ComparedRow::decode(key, value).unwrap().content())).collect()
}

fn exchange(a: &mut Group, b: &mut Group) {
    a.pull(b);
    b.pull(a);
    assert_eq!(compared(a), compared(b));
}

#[test]
fn the_later_of_two_owners_keeps_its_bucket_and_its_policy_under_another_name() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    let ((first, _), (second, _)) = (create(&mut a, "ann"), create(&mut b, "ben"));
    set_policy(&mut b, second, r#"["arn:aws:s3:::photos","arn:aws:s3:::photos/*","arn:aws:s3:::photos2"]"#);
    exchange(&mut a, &mut b);
    let [kept, aside] = buckets(&a).try_into().unwrap();
    assert_eq!((&kept.name, kept.id, kept.owner.as_str(), kept.policy()), (&name(), first, "ann", None));
    let new = format!("photos--taken-{:.12}", second.to_string());
    assert_eq!((aside.name.as_str(), aside.id, aside.owner.as_str()), (new.as_str(), second, "ben"));
    let renamed = format!(r#"["arn:aws:s3:::{new}","arn:aws:s3:::{new}/*","arn:aws:s3:::photos2"]"#);
    assert_eq!(aside.policy().as_deref(), Some(renamed.as_str()));
    assert_eq!(sets::set_aside(&b.kv, 9).unwrap(), std::slice::from_ref(&aside));
    assert!(!write_freezes::is_deleted(&b.kv, second).unwrap());

    // It does not get the name back, and can be deleted under its new one.
    a.propose(BucketOperation::Delete { name: name(), bucket: first });
    assert_eq!(buckets(&a), std::slice::from_ref(&aside));
    a.propose(BucketOperation::Delete { name: aside.name, bucket: second });
    exchange(&mut a, &mut b);
    assert!(buckets(&b).is_empty() && write_freezes::is_deleted(&b.kv, second).unwrap());
    assert_eq!(sets::set_aside(&b.kv, 9).unwrap(), []);
}

#[test]
fn a_bucket_of_the_first_level_keeps_its_name_although_it_is_the_later_one() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    b.level = FeatureLevel::FIRST;
    let ((new, _), (old, _)) = (create(&mut a, "ann"), create(&mut b, "ben"));
    exchange(&mut a, &mut b);
    assert_eq!(buckets(&a).iter().map(|row| row.id).collect::<Vec<_>>(), [old, new]);
}

#[test]
fn the_key_of_one_user_never_opens_another_user_of_that_name() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    assert!(create_user(&mut a, "first") && create_user(&mut b, "second"));
    exchange(&mut a, &mut b);
    assert_eq!(holder(&b, "first"), Some(("bob".into(), "first".into())));
    let (aside, id) = holder(&a, "second").unwrap();
    assert!(aside.starts_with("bob--taken-") && id == "second", "{aside} {id}");

    // One datacenter gives the user a key and a new profile, while the other gives its name to another person.
    let key = AccessKey { secret_key: Secret("s".into()), active: true, created_unix_ms: 1, after: Vec::new() };
    assert!(change_user(&mut a, "bob", UserChange::Delete) && create_user(&mut a, "third"));
    b.apply(&Command::Close(time(100)));
    assert!(change_user(&mut b, "bob", UserChange::PutAccessKey { access_key: "late".into(), key }));
    assert!(change_user(&mut b, "bob", UserChange::Profile(Profile::default())));
    exchange(&mut a, &mut b);
    assert_eq!([holder(&a, "late"), holder(&a, "first")], [None, None]);
    assert_eq!(holder(&b, "third"), Some(("bob".into(), "third".into())));
}

#[test]
fn a_name_is_reserved_for_one_datacenter_until_the_reservation_ends() {
    let mut catalog = Group::catalog(1);
    let reserve = |catalog: &mut Group, turn, by| {
        let digest = UniqueName::Bucket(name()).digest(turn);
        catalog.propose(CatalogOperation::ReserveName { digest, by: dc(by) })
            == Outcome::NameReserved { is_granted: true }
    };
    let granted = [(0, 2), (0, 3), (0, 2), (1, 3)].map(|(turn, by)| reserve(&mut catalog, turn, by));
    assert_eq!(granted, [true, false, true, true]);
    catalog.apply(&Command::Close(Timestamp::ZERO.plus_ms(RESERVATION_MS + 1)));
    assert_eq!([reserve(&mut catalog, 0, 3), reserve(&mut catalog, 0, 2)], [true, false]);
    assert!(catalog.rows_of(b'l').is_empty(), "a reservation is not replicated");
}

#[test]
fn golden_bytes() {
    let mut catalog = Group::catalog(1);
    create(&mut catalog, "ann");
    create_user(&mut catalog, "1");
    let aside = Creation { lost_to: Some(stamp(1, 2)), ..Creation::new("bob", 3, "ann".into(), stamp(4, 1)) };
    let found = [
        hex::encode(&catalog.kv.rows()[&keys::bucket(&name())]),
        hex::encode(members::user(&catalog.kv, "bob").unwrap().unwrap().to_record()),
        hex::encode(meridian_types::encoding::encode_message(&aside)),
        hex::encode(Reservations(vec![(UniqueName::Bucket(name()).digest(1), dc(2), time(3))]).to_record()),
    ];
    let golden = [
        "0a020670686f746f73c0c1360932cfdd59c3a58f3407c9fc13000101010103616e6e0100000000000000010670686f746f730003616e6e\
         010100000100392c51b4",
        "150203626f6201310000000000000000000000000000000201010131010131010100020100000000020102010103626f620003312f3102\
         0100588b805f",
        "03626f620303616e6e0401010102",
        "d40101e818877682f4877c7ea2b2eee2b286a0020377689f08",
    ];
    assert_eq!(found, golden);
}

proptest! {
    /// Three datacenters create, change and delete one name for three owners, and receive each other's logs in any
    /// order. A fourth one copies a catalog.
    #[test]
    fn every_creation_that_is_not_deleted_survives_with_its_own_settings(
        steps in prop::collection::vec((0..3_usize, 0..7_u8, 0..3_usize), 1..40),
    ) {
        let mut sites = vec![Group::catalog(1), Group::catalog(2), Group::catalog(3)];
        let (mut created, mut deleted, mut users) = (Vec::new(), Vec::new(), Vec::new());
        let pull = |sites: &mut Vec<Group>, to: usize, from: usize| {
            let mut site = std::mem::replace(&mut sites[to], Group::catalog(9));
            site.pull(&sites[from]);
            sites[to] = site;
        };
        for (number, (at, choice, other)) in steps.into_iter().enumerate() {
            let (owner, known) = (["ann", "ben", "cem"][other], buckets(&sites[at]));
            match (choice, known.get(other % known.len().max(1))) {
                (0 | 1, _) => created.push(create(&mut sites[at], owner).0),
                (2, Some(row)) => set_policy(&mut sites[at], row.id, &row.owner),
                (3, Some(row)) => {
                    sites[at].propose(BucketOperation::Delete { name: row.name.clone(), bucket: row.id });
                    deleted.push(row.id);
                }
                (4, _) => match members::user(&sites[at].kv, "bob").unwrap() {
                    None => users.extend(create_user(&mut sites[at], &number.to_string()).then(|| number.to_string())),
                    Some(row) => {
                        change_user(&mut sites[at], "bob", UserChange::Delete);
                        users.retain(|id| *id != row.profile.id);
                    }
                },
                _ if at != other => pull(&mut sites, at, other),
                _ => {}
            }
        }
        for (to, from) in [(0, 1), (0, 2), (1, 2), (1, 0), (2, 0), (2, 1)] {
            pull(&mut sites, to, from);
        }
        let mut new = Group::catalog(4);
        copy(&mut new, &sites[0], CopyReason::Joining);
        for site in sites.iter().chain([&new]) {
            prop_assert_eq!(compared(site), compared(&sites[0]));
            prop_assert_eq!(recount::wrong_index(&site.kv).unwrap(), None);
            for id in &created {
                let row = names::bucket_by_id(&site.kv, *id).unwrap().filter(BucketRow::is_active);
                prop_assert_eq!(row.is_none(), deleted.contains(id));
                prop_assert_eq!(write_freezes::is_deleted(&site.kv, *id).unwrap(), deleted.contains(id));
                prop_assert!(row.is_none_or(|row| row.policy().is_none_or(|text| text == row.owner)));
            }
            prop_assert_eq!(members::all_members(&site.kv).unwrap().len(), users.len());
            prop_assert!(users.iter().all(|id| holder(site, id).is_some_and(|(_, found)| found == *id)));
        }
    }
}
