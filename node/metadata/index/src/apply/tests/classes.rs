//! The rows of storage classes.

use crate::command::Outcome;
use crate::comparison::compared_rows::ComparedRow;
use crate::log::mutations::Mutation;
use crate::record::Row;
use crate::tables::classes::ClassRow;
use crate::tables::kms_keys::KmsKeyRow;
use crate::tables::members;
use crate::tables::table::{RowRefusal, Table};
use crate::testing::{Group, stamp};
use crate::{CatalogOperation, ClassList, ClassSettings, Operation};

fn on(disk_type: &str) -> ClassSettings {
    ClassSettings { disk_type: Some(disk_type.to_owned()), ..ClassSettings::default() }
}

#[test]
fn concurrent_rows_of_a_class_converge() {
    let put = |disk_type| {
        Operation::Catalog(CatalogOperation::PutClass { name: "C".to_owned(), settings: on(disk_type), seen: None })
    };
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    assert_eq!([a.propose(put("ssd")), b.propose(put("hdd"))], [Outcome::Row(Ok(())), Outcome::Row(Ok(()))]);
    assert_eq!(a.propose(put("tape")), Outcome::Row(Err(RowRefusal::Changed)));
    a.pull(&b);
    b.pull(&a);
    assert_eq!(ClassList::read(&a.kv).unwrap(), ClassList::read(&b.kv).unwrap());
    assert!(members::groups(&a.kv).unwrap().is_empty() && KmsKeyRow::all(&a.kv).unwrap().is_empty());
}

#[test]
fn classes_have_fixed_bytes() {
    let updated = stamp(300, 1);
    let settings = ClassSettings { code: "100".parse().ok(), datacenters: [updated.datacenter].into(), ..on("s") };
    let row = ClassRow { name: "C".to_owned(), settings, updated };
    let (record, body) = (row.to_record(), "014301033130300101010173010000ac0201");
    assert_eq!(hex::encode(&record[..record.len() - 4]), format!("9801{body}"));
    assert_eq!(hex::encode(Mutation::Table(row.clone().into()).encode()), format!("010b03{body}"));
    assert_eq!(ComparedRow::decode(b"CC", &record).unwrap(), ComparedRow::Table(row.into()));
}
