//! Creates and changes the rows of remote stores in the catalog.

use meridian_types::Stamp;

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::command::{Mutation, Outcome, RowRefusal};
use crate::keys;
use crate::queries::remote_rows::{RemoteChange, RemoteRow, is_remote_name, remote_row};
use crate::rows::Row;

impl Apply<'_, '_> {
    /// Changes the row if it has the stamp `seen`, or if there is none and `seen` is `None`.
    pub(in crate::apply) fn put_remote(
        &mut self,
        stamp: Stamp,
        name: String,
        change: RemoteChange,
        seen: Option<Stamp>,
    ) -> Result<Outcome, MachineError> {
        let (known, sealed_at) = (remote_row(self.view, &name)?, (stamp, stamp));
        if known.as_ref().map(RemoteRow::updated) != seen {
            return Ok(Outcome::RemoteStore(Err(RowRefusal::Changed)));
        }
        let row = match (change, known) {
            (RemoteChange::Add { location, sealed }, None) if is_remote_name(&name) => {
                RemoteRow { name, location, added: stamp, sealed, sealed_at, is_removed: false, decided: stamp }
            }
            (RemoteChange::Add { location, sealed }, Some(row)) if row.location == location => {
                RemoteRow { sealed, sealed_at, is_removed: false, decided: stamp, ..row }
            }
            (RemoteChange::Set(sealed), Some(row)) => RemoteRow { sealed, sealed_at, ..row },
            (RemoteChange::Reseal(sealed), Some(row)) => {
                RemoteRow { sealed, sealed_at: (row.sealed_at.0, stamp), ..row }
            }
            (RemoteChange::Remove, Some(row)) => RemoteRow { is_removed: true, decided: stamp, ..row },
            _ => return Ok(Outcome::RemoteStore(Err(RowRefusal::Malformed))),
        };
        self.append_log(stamp, Mutation::Remote(row.clone()).encode());
        self.place_remote(row).map(|()| Outcome::RemoteStore(Ok(())))
    }

    /// Merges a row of any datacenter with the stored row of the same name.
    pub(in crate::apply) fn place_remote(&mut self, incoming: RemoteRow) -> Result<(), MachineError> {
        let merged = remote_row(self.view, &incoming.name)?.map(|known| known.merged(&incoming)).unwrap_or(incoming);
        self.view.put(keys::remote(&merged.name), merged.to_record());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queries::compared_rows::ComparedRow;
    use crate::testing::{Group, stamp};
    use crate::{CatalogOperation, ClassList, RemoteLocation, kms_key_rows, queries};

    fn at(url: &str) -> RemoteLocation {
        RemoteLocation { url: url.to_owned(), endpoint: None }
    }

    fn change(group: &mut Group, change: RemoteChange) -> bool {
        let seen = remote_row(&group.kv, "r").unwrap().map(|row| row.updated());
        group.propose(CatalogOperation::PutRemote { name: "r".to_owned(), change, seen })
            == Outcome::RemoteStore(Ok(()))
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
        assert!(queries::groups(&a.kv).unwrap().is_empty() && kms_key_rows(&a.kv, 9).unwrap().is_empty());
        assert!(ClassList::read(&a.kv).unwrap().0.is_empty());
    }

    #[test]
    fn remotes_have_fixed_bytes() {
        let ([added, set, resealed, decided], name) = ([1, 2, 3, 4].map(|time| stamp(time, 1)), "r".to_owned());
        let (sealed, sealed_at) = (vec![9], (set, resealed));
        let row = RemoteRow { name, location: at("u"), added, sealed, sealed_at, is_removed: true, decided };
        let (mut record, body) = (row.to_record(), "01720175000101010902010301010401");
        assert_eq!(hex::encode(&record[..record.len() - 4]), format!("9901{body}"));
        assert_eq!(hex::encode(Mutation::Remote(row.clone()).encode()), format!("010f{body}"));
        assert_eq!(ComparedRow::decode(b"Sr", &record).unwrap(), ComparedRow::Remote(Box::new(row)));
        record[5] ^= 1;
        assert!(ComparedRow::decode(b"Sr", &record).is_err());
    }
}
