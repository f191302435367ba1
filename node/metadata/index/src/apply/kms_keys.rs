//! Creates and changes the rows of KMS keys in the catalog.

use meridian_types::Stamp;

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::command::{KmsKeyRefusal, Mutation, Outcome};
use crate::keys;
use crate::queries::kms_rows::{KmsKeyChange, KmsKeyRow, kms_key_row};
use crate::rows::Row;

impl Apply<'_, '_> {
    pub(super) fn change_kms_key(
        &mut self,
        stamp: Stamp,
        id: &str,
        change: KmsKeyChange,
    ) -> Result<Outcome, MachineError> {
        let new =
            |versions, disabled| KmsKeyRow { id: id.to_owned(), versions, disabled, decided: None, updated: stamp };
        let row = match (change, kms_key_row(self.view, id)?) {
            (KmsKeyChange::Create, None) => new(1, false),
            (KmsKeyChange::Create, Some(_)) => return Ok(Outcome::KmsKey(Err(KmsKeyRefusal::Exists))),
            (KmsKeyChange::Adopt { versions, disabled }, None) => new(versions, disabled),
            (KmsKeyChange::Adopt { versions, disabled }, Some(row)) => row.merged(&new(versions, disabled)),
            (_, None) => return Ok(Outcome::KmsKey(Err(KmsKeyRefusal::NotFound))),
            (KmsKeyChange::Rotate, Some(row)) => match row.versions.checked_add(1) {
                Some(versions) => KmsKeyRow { versions, ..row },
                None => return Ok(Outcome::KmsKey(Err(KmsKeyRefusal::TooMany))),
            },
            (KmsKeyChange::SetDisabled(disabled), Some(row)) => KmsKeyRow { disabled, decided: Some(stamp), ..row },
        };
        let row = KmsKeyRow { updated: stamp, ..row };
        if !row.is_valid() {
            return Ok(Outcome::KmsKey(Err(KmsKeyRefusal::Malformed)));
        }
        self.append_log(stamp, Mutation::KmsKey(row.clone()).encode());
        self.place_kms_key(row)?;
        Ok(Outcome::KmsKey(Ok(())))
    }

    /// Merges a row, local or remote, with the stored row of the same key.
    pub(super) fn place_kms_key(&mut self, incoming: KmsKeyRow) -> Result<(), MachineError> {
        let merged = match kms_key_row(self.view, &incoming.id)? {
            Some(existing) => existing.merged(&incoming),
            None => incoming,
        };
        self.view.put(keys::kms_key(&merged.id), merged.to_record());
        Ok(())
    }
}
