//! Tests of the rows of KMS keys.

use crate::comparison::compared_rows::ComparedRow;
use crate::record::Row;
use crate::tables::members;
use crate::tables::table::Table;
use crate::testing::{Group, stamp};
use crate::{CatalogOperation, KmsKeyChange, KmsKeyRefusal, KmsKeyRow, Mutation, Operation, Outcome, kms_key_row};

fn change(catalog: &mut Group, change: KmsKeyChange) -> Outcome {
    catalog.propose(CatalogOperation::ChangeKmsKey { id: "k".to_owned(), change })
}

fn state(catalog: &Group) -> (u32, bool) {
    let row = kms_key_row(&catalog.kv, "k").unwrap().unwrap();
    (row.versions, row.disabled)
}

#[test]
fn only_an_operator_enables_a_disabled_kms_key() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    assert_eq!(change(&mut a, KmsKeyChange::Rotate), Outcome::KmsKey(Err(KmsKeyRefusal::NotFound)));
    assert_eq!(change(&mut a, KmsKeyChange::Adopt { versions: 1, disabled: true }), Outcome::KmsKey(Ok(())));
    assert_eq!(change(&mut a, KmsKeyChange::Create), Outcome::KmsKey(Err(KmsKeyRefusal::Exists)));
    change(&mut b, KmsKeyChange::Create);
    change(&mut b, KmsKeyChange::Rotate);
    a.pull(&b);
    b.pull(&a);
    assert_eq!([state(&a), state(&b)], [(2, true); 2], "a concurrent creation has enabled the key");
    change(&mut a, KmsKeyChange::Adopt { versions: 1, disabled: false });
    assert_eq!(state(&a), (2, true));

    change(&mut b, KmsKeyChange::SetDisabled(false));
    change(&mut a, KmsKeyChange::Adopt { versions: 3, disabled: true });
    a.pull(&b);
    b.pull(&a);
    assert_eq!([state(&a), state(&b)], [(3, false); 2], "an old file has overridden the operator");
    assert_eq!(kms_key_row(&a.kv, "k").unwrap(), kms_key_row(&b.kv, "k").unwrap());
    assert!(members::groups(&a.kv).unwrap().is_empty());
    let malformed =
        Operation::Catalog(CatalogOperation::ChangeKmsKey { id: "a b".to_owned(), change: KmsKeyChange::Create });
    assert_eq!(a.propose(malformed), Outcome::KmsKey(Err(KmsKeyRefusal::Malformed)));
}

#[test]
fn kms_keys_have_fixed_bytes() {
    let at = stamp(300, 1);
    let row = KmsKeyRow { id: "k".to_owned(), versions: 2, disabled: true, decided: Some(at), updated: at };
    let record = row.to_record();
    assert_eq!(hex::encode(&record[..record.len() - 4]), "9201016b020101ac0201ac0201");
    assert_eq!(hex::encode(Mutation::Table(row.clone().into()).encode()), "010b02016b020101ac0201ac0201");
    let change = KmsKeyChange::Adopt { versions: 2, disabled: true };
    let operation = postcard::to_extend(
        &Operation::Catalog(CatalogOperation::ChangeKmsKey { id: "k".to_owned(), change }),
        Vec::new(),
    );
    assert_eq!(hex::encode(operation.unwrap()), "0b02016b030201");
    assert_eq!(row.key(), b"Pk");
    assert_eq!(ComparedRow::decode(b"Pk", &record).unwrap(), ComparedRow::Table(row.into()));
}
