//! Tests that a field which a feature level adds to a row reaches every place that carries the row, and none before.

use meridian_types::{BucketName, FeatureLevel};

use crate::apply::machine::Machine;
use crate::buckets::names;
use crate::comparison::compared_rows::ComparedRow;
use crate::query::{self, Bucket, BucketCount};
use crate::testing::Group;
use crate::{
    BucketOperation, BucketRow, BucketSettings, Command, Correction, Mutation, SettingChange, Versioning,
    decode_corrections, encode_corrections, keys, partition,
};

fn name() -> BucketName {
    "grown".parse().unwrap()
}

fn with_bucket(level: FeatureLevel) -> Group {
    let mut catalog = Group::catalog(1);
    catalog.level = level;
    catalog.propose(BucketOperation::Create { name: name(), settings: BucketSettings::default(), owner: "o".into() });
    catalog
}

fn change(catalog: &mut Group) {
    let change = SettingChange::Versioning(Versioning::Enabled);
    catalog.propose(BucketOperation::Change { bucket: row(catalog).id, change });
}

fn row(catalog: &Group) -> BucketRow {
    names::bucket(&catalog.kv, &name()).unwrap().unwrap()
}

/// The levels of the stored row and of its mutation.
fn levels(catalog: &Group) -> [u8; 2] {
    [catalog.kv.rows()[&keys::bucket(&name())][1], Mutation::Bucket(row(catalog)).encode()[0]]
}

#[test]
fn a_row_keeps_its_released_format_until_the_level_of_its_new_field_is_in_force() {
    let mut catalog = with_bucket(FeatureLevel::FIRST);
    catalog.level = FeatureLevel::NEWEST;
    change(&mut catalog);
    assert_eq!((row(&catalog).artificial, levels(&catalog)), (None, [1, 1]));
    catalog.level = FeatureLevel::ARTIFICIAL;
    change(&mut catalog);
    assert_eq!(row(&catalog).artificial, Some(row(&catalog).updated.timestamp));
    assert_eq!(levels(&catalog), [FeatureLevel::ARTIFICIAL.as_byte(); 2]);
}

#[test]
fn the_level_of_a_partition_never_falls() {
    let mut catalog = with_bucket(FeatureLevel::ARTIFICIAL);
    catalog.level = FeatureLevel::FIRST; // a new leader that has not learned the level yet
    change(&mut catalog);
    assert_eq!(partition::state(&catalog.kv).unwrap().level.0, FeatureLevel::ARTIFICIAL);
    assert_eq!(row(&catalog).artificial, Some(row(&catalog).updated.timestamp));
}

#[test]
fn a_datacenter_that_has_not_learned_the_level_yet_keeps_the_new_field() {
    let (mut here, mut there) = (with_bucket(FeatureLevel::ARTIFICIAL), Group::catalog(2));
    let created = row(&here).artificial;
    there.pull(&here);
    change(&mut there);
    here.pull(&there);
    assert!(created.is_some());
    assert_eq!((row(&here).artificial, row(&here)), (created, row(&there)));
}

#[test]
fn replies_and_corrections_carry_the_new_field() {
    let catalog = with_bucket(FeatureLevel::ARTIFICIAL);
    type Mixed = (Vec<Bucket>, BucketCount);
    let buckets = vec![Bucket { name: "missing".parse().unwrap() }, Bucket { name: name() }];
    let reply = catalog.machine.query(&catalog.kv, &query::encode(&(buckets, BucketCount { owner: None })));
    assert_eq!(query::decode_reply::<Mixed>(&reply), Ok((vec![None, Some(row(&catalog))], 1)));

    let stored = names::stored_bucket(&catalog.kv, &name()).unwrap().unwrap();
    let mut without = stored.clone();
    without.row.artificial = None;
    let [with, without] = [stored, without].map(|stored| ComparedRow::Bucket(Box::new(stored)));
    assert_ne!(with.content(), without.content());
    let corrections = vec![Correction { row: with, settled: meridian_types::Timestamp::ZERO }];
    assert_eq!(decode_corrections(&encode_corrections(&corrections)).unwrap(), corrections);
    let mut other = Group::catalog(2);
    other.apply(&Command::Correct { corrections });
    assert_eq!(row(&other), row(&catalog));
}
