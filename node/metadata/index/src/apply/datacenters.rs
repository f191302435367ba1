//! Changes the rows of datacenters in the catalog.
//!
//! The administrative commands decide when a datacenter joins, leaves or is forgotten. This module does not check the
//! order of those commands. It refuses only changes that would be invalid in any order.
//!
//! Invariant: a change includes the stamp (the timestamp of the last change) of the row that is to be replaced. The
//! change is refused if the stored row has a different stamp.

use meridian_types::Stamp;

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::command::{Mutation, Outcome};
use crate::rows::Row;
use crate::rows::datacenter_rows::{DatacenterRefusal, DatacenterRow, DatacenterState, merge_datacenter};
use crate::{keys, queries};

impl Apply<'_, '_> {
    pub(super) fn change_datacenter(
        &mut self,
        stamp: Stamp,
        row: DatacenterRow,
        before: Option<Stamp>,
    ) -> Result<Outcome, MachineError> {
        if let Some(refusal) = self.refuses_datacenter(&row, before)? {
            return Ok(Outcome::Datacenter(Err(refusal)));
        }
        let row = DatacenterRow { changed: stamp, ..row };
        self.append_log(stamp, Mutation::Datacenter(row.clone()).encode());
        self.place_datacenter(&row)?;
        Ok(Outcome::Datacenter(Ok(())))
    }

    fn refuses_datacenter(
        &self,
        row: &DatacenterRow,
        before: Option<Stamp>,
    ) -> Result<Option<DatacenterRefusal>, MachineError> {
        let rows = queries::datacenters(self.view)?;
        let existing = rows.iter().find(|other| other.id == row.id);
        let is_final = |existing: &DatacenterRow| match existing.state {
            DatacenterState::Forgotten => true,
            DatacenterState::Lost => row.state.is_accepted(),
            _ => false,
        };
        Ok(if existing.is_some_and(is_final) {
            Some(DatacenterRefusal::Forgotten)
        } else if existing.map(|existing| existing.changed) != before {
            Some(DatacenterRefusal::Changed)
        } else if !row.is_valid() || existing.is_some_and(|existing| existing.name != row.name) {
            Some(DatacenterRefusal::Malformed)
        } else if rows.iter().any(|other| other.id != row.id && other.name == row.name) {
            // Names must be unique, because certificates identify a datacenter by name (identity-by-certificate).
            Some(DatacenterRefusal::NameTaken)
        } else {
            None
        })
    }

    /// Merges `incoming` with the stored row of the same datacenter. This is used for both local and replicated
    /// changes.
    pub(super) fn place_datacenter(&mut self, incoming: &DatacenterRow) -> Result<(), MachineError> {
        let existing = queries::datacenter(self.view, incoming.id)?;
        let merged = merge_datacenter(existing.as_ref(), incoming);
        self.view.put(keys::datacenter(merged.id), merged.to_record());
        Ok(())
    }
}
