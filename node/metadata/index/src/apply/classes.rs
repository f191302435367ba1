//! Creates and changes the rows of storage classes in the catalog.

mod remote_stores;

use meridian_types::Stamp;

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::command::{Mutation, Outcome, RowRefusal};
use crate::keys;
use crate::queries::class_rows::{ClassRow, is_class_name};
use crate::queries::read;
use crate::rows::Row;

impl Apply<'_, '_> {
    /// Stores `row` if the present row has the stamp `seen`, or if there is none and `seen` is `None`.
    pub(super) fn put_class(&mut self, row: ClassRow, seen: Option<Stamp>) -> Result<Outcome, MachineError> {
        if !is_class_name(&row.name) {
            return Ok(Outcome::Class(Err(RowRefusal::Malformed)));
        }
        if read::<ClassRow>(self.view, &keys::class(&row.name))?.map(|known| known.updated) != seen {
            return Ok(Outcome::Class(Err(RowRefusal::Changed)));
        }
        self.append_log(row.updated, Mutation::Class(row.clone()).encode());
        self.place_class(&row).map(|()| Outcome::Class(Ok(())))
    }

    /// Merges a row, local or remote, with the stored row of the same class.
    pub(super) fn place_class(&mut self, incoming: &ClassRow) -> Result<(), MachineError> {
        let key = keys::class(&incoming.name);
        if read::<ClassRow>(self.view, &key)?.is_none_or(|known| known.updated <= incoming.updated) {
            self.view.put(key, incoming.to_record());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queries::compared_rows::ComparedRow;
    use crate::testing::{Group, stamp};
    use crate::{CatalogOperation, ClassList, ClassSettings, Operation, kms_key_rows, queries};

    fn on(disk_type: &str) -> ClassSettings {
        ClassSettings { disk_type: Some(disk_type.to_owned()), ..ClassSettings::default() }
    }

    #[test]
    fn concurrent_rows_of_a_class_converge() {
        let put = |disk_type| {
            Operation::Catalog(CatalogOperation::PutClass { name: "C".to_owned(), settings: on(disk_type), seen: None })
        };
        let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
        assert_eq!([a.propose(put("ssd")), b.propose(put("hdd"))], [Outcome::Class(Ok(())), Outcome::Class(Ok(()))]);
        assert_eq!(a.propose(put("tape")), Outcome::Class(Err(RowRefusal::Changed)));
        a.pull(&b);
        b.pull(&a);
        assert_eq!(ClassList::read(&a.kv).unwrap(), ClassList::read(&b.kv).unwrap());
        assert!(queries::groups(&a.kv).unwrap().is_empty() && kms_key_rows(&a.kv, 9).unwrap().is_empty());
    }

    #[test]
    fn classes_have_fixed_bytes() {
        let updated = stamp(300, 1);
        let settings = ClassSettings { code: "100".parse().ok(), datacenters: [updated.datacenter].into(), ..on("s") };
        let row = ClassRow { name: "C".to_owned(), settings, updated };
        let (record, body) = (row.to_record(), "014301033130300101010173010000ac0201");
        assert_eq!(hex::encode(&record[..record.len() - 4]), format!("9801{body}"));
        assert_eq!(hex::encode(Mutation::Class(row.clone()).encode()), format!("010e{body}"));
        assert_eq!(ComparedRow::decode(b"CC", &record).unwrap(), ComparedRow::Class(Box::new(row)));
    }
}
