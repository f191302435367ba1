//! The rows of storage classes.

use meridian_types::{LayoutRule, Scope};

use crate::command::Outcome;
use crate::comparison::compared_rows::ComparedRow;
use crate::log::mutations::Mutation;
use crate::record::Row;
use crate::tables::classes::ClassRow;
use crate::tables::kms_keys::KmsKeyRow;
use crate::tables::members;
use crate::tables::table::{RowRefusal, Table};
use crate::testing::{Group, dc, stamp};
use crate::{CatalogOperation, ClassList, ClassSettings, Compression, Operation, STANDARD_CLASS};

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

fn change(group: &mut Group, name: &str, change: impl Fn(&mut ClassSettings)) {
    let seen = ClassRow::named(&group.kv, name).unwrap().map(|row| Box::new(row.settings));
    let mut settings = seen.as_deref().cloned().unwrap_or_default();
    change(&mut settings);
    let put = CatalogOperation::PutClass { name: name.to_owned(), settings, seen };
    assert_eq!(group.propose(Operation::Catalog(put)), Outcome::Row(Ok(())));
}

#[test]
fn concurrent_changes_of_a_class_do_not_undo_each_other() {
    let changes: [fn(&mut ClassSettings); 8] = [
        |it| it.code = it.code.or("100".parse().ok()),
        |it| it.code = "200".parse().ok(),
        |it| it.datacenters.extend([dc(3)]),
        |it| it.datacenters.extend([dc(4)]),
        |it| it.datacenters.retain(|id| *id != dc(2)),
        |it| it.disk_type = Some("ssd".to_owned()),
        |it| it.compression = Compression::Off,
        |it| {
            let rule = LayoutRule { after_ms: 1, ratio: None, scope: Scope::Each, disk_type: None, remote: None };
            it.layouts = vec![rule];
        },
    ];
    for name in ["C", STANDARD_CLASS] {
        for (one, other) in changes.iter().flat_map(|one| changes.iter().map(move |other| (one, other))) {
            let (mut a, mut b, mut expected) = (Group::catalog(1), Group::catalog(2), ClassSettings::default());
            if name != STANDARD_CLASS {
                expected.datacenters = [dc(1), dc(2)].into();
                change(&mut a, name, |it| it.clone_from(&expected));
                b.pull(&a);
            }
            change(&mut a, name, one);
            change(&mut b, name, other);
            a.pull(&b);
            b.pull(&a);
            one(&mut expected);
            other(&mut expected);
            assert_eq!(ClassRow::named(&a.kv, name).unwrap().unwrap().settings, expected);
            assert_eq!(ClassList::read(&a.kv).unwrap(), ClassList::read(&b.kv).unwrap());
        }
    }
}

#[test]
fn the_later_change_decides_the_local_copies_and_no_mirror_is_taken_away() {
    let choices = ["auto", "100", "201", "110"].map(|text| text.parse::<meridian_types::CodeChoice>().unwrap());
    let row = |number: usize| {
        let mut settings = ClassSettings::default();
        settings.choose(choices[number % 4]);
        let (at, level) = (stamp(100 + number as u64, 1 + number as u8 / 4), meridian_types::FeatureLevel::NEWEST);
        ClassRow::changed((STANDARD_CLASS.to_owned(), None), None, settings, at, level).unwrap()
    };
    for case in 0..64 {
        let [first, second, third] = [case % 4, 4 + case / 4 % 4, 8 + case / 16].map(row);
        let merged = first.merged(&second).merged(&third);
        assert_eq!(merged, third.merged(&first).merged(&second));
        assert_eq!(merged, second.merged(&third).merged(&first));
        let mirrors = [&first, &second, &third].map(|it| it.settings.code.unwrap_or_default().other_datacenters());
        let expected = third.settings.code.map(|it| it.with_other_datacenters(mirrors.into_iter().max().unwrap()));
        assert_eq!(merged.settings.choice().unwrap().named(), expected);
    }
}

#[test]
fn classes_have_fixed_bytes() {
    let settings = ClassSettings { code: "100".parse().ok(), datacenters: [dc(1)].into(), ..on("s") };
    let row =
        ClassRow::changed(("C".to_owned(), None), None, settings, stamp(300, 1), meridian_types::FeatureLevel::NEWEST)
            .unwrap();
    let (record, body) =
        (row.to_record(), "01430103313030010101017301000001ac02010101ac020101ac020101ac020101ac02010101ac02");
    assert_eq!(hex::encode(&record[..record.len() - 4]), format!("9801{body}"));
    assert_eq!(hex::encode(Mutation::Table(row.clone().into()).encode()), format!("010b03{body}"));
    assert_eq!(ComparedRow::decode(b"CC", &record).unwrap(), ComparedRow::Table(row.into()));
}
