//! The rows of remote stores.

use crate::command::Outcome;
use crate::comparison::compared_rows::ComparedRow;
use crate::log::mutations::Mutation;
use crate::record::Row;
use crate::tables::kms_keys::KmsKeyRow;
use crate::tables::members;
use crate::tables::remotes::{RemoteChange, RemoteRow, remote_row};
use crate::tables::table::Table;
use crate::testing::{Group, stamp};
use crate::{CatalogOperation, ClassList, RemoteLocation};

fn at(url: &str) -> RemoteLocation {
    RemoteLocation { url: url.to_owned(), endpoint: None }
}

fn change(group: &mut Group, change: RemoteChange) -> bool {
    let seen = remote_row(&group.kv, "r").unwrap().map(|row| row.updated());
    group.propose(CatalogOperation::PutRemote { name: "r".to_owned(), change, seen }) == Outcome::Row(Ok(()))
}

#[test]
fn resealing_and_removal_keep_the_location_and_concurrent_credentials() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    assert!(change(&mut a, RemoteChange::Add { location: at("one"), sealed: vec![1] }));
    b.pull(&a);
    assert!(change(&mut a, RemoteChange::Set(vec![2])));
    assert!(change(&mut b, RemoteChange::Remove) && change(&mut b, RemoteChange::Reseal(vec![1, 1])));
    assert!(!change(&mut b, RemoteChange::Add { location: at("other"), sealed: vec![3] }));
    a.pull(&b);
    b.pull(&a);
    let [row, other] = [&a, &b].map(|group| remote_row(&group.kv, "r").unwrap().unwrap());
    assert_eq!(row, other);
    assert_eq!((row.location, row.sealed, row.is_removed), (at("one"), vec![2], true));
    assert!(members::groups(&a.kv).unwrap().is_empty() && KmsKeyRow::all(&a.kv).unwrap().is_empty());
    assert!(ClassList::read(&a.kv).unwrap().0.is_empty());
}

#[test]
fn remotes_have_fixed_bytes() {
    let ([added, set, resealed, decided], name) = ([1, 2, 3, 4].map(|time| stamp(time, 1)), "r".to_owned());
    let (sealed, sealed_at) = (vec![9], (set, resealed));
    let row = RemoteRow { name, location: at("u"), added, sealed, sealed_at, is_removed: true, decided };
    let (mut record, body) = (row.to_record(), "01720175000101010902010301010401");
    assert_eq!(hex::encode(&record[..record.len() - 4]), format!("9901{body}"));
    assert_eq!(hex::encode(Mutation::Table(row.clone().into()).encode()), format!("010b04{body}"));
    assert_eq!(ComparedRow::decode(b"Sr", &record).unwrap(), ComparedRow::Table(row.into()));
    record[5] ^= 1;
    assert!(ComparedRow::decode(b"Sr", &record).is_err());
}
