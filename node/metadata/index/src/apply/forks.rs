//! Creates forks, and records which of them has the best claim to a name (`forks-never-merge`).

use std::cmp::Reverse;

use meridian_types::Stamp;

use crate::apply::machine::MachineError;
use crate::apply::{Apply, buckets, imports};
use crate::buckets::forks::operations::ForkOperation;
use crate::buckets::forks::{Fork, NameClaim, NameTurn};
use crate::buckets::names;
use crate::buckets::operations::BucketOutcome;
use crate::buckets::row::{BucketRow, DocumentKind};
use crate::command::{Outcome, Refusal};
use crate::ids::VersionId;
use crate::keys;
use crate::record::{Row, read};

pub(super) fn change_fork(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    change: ForkOperation,
) -> Result<Outcome, MachineError> {
    match change {
        ForkOperation::DropMarker { bucket, key, marker } => {
            imports::withdraw_row(apply, stamp, bucket, key, VersionId::Null, marker)
        }
        ForkOperation::Create { deadline, .. } if stamp.timestamp > deadline => {
            Ok(Outcome::Refused(Refusal::TookTooLong))
        }
        ForkOperation::Create { mut fork, mut settings, owner, .. } => {
            let known = names::bucket(apply.view, &fork.name)?;
            let twin = names::stored_bucket(apply.view, &fork.own_name)?.map(|stored| stored.row);
            let buckets = known.as_ref().map_or(0, |row| row.deletions);
            if let Some(row) = known.filter(BucketRow::is_active).or(twin) {
                return Ok(Outcome::Bucket(BucketOutcome::Created { bucket: row.id, existed: true }));
            }
            fork.turn = match read(apply.view, &keys::name_claim(&fork.name))? {
                Some(NameClaim { turn, .. }) => NameTurn { buckets: buckets.max(turn.buckets), forks: turn.forks + 1 },
                None => NameTurn { buckets, forks: 0 },
            };
            settings.documents.insert(DocumentKind::Fork, fork.document());
            buckets::create_bucket(apply, stamp, (fork.own_name, None), settings.without_home(), owner)
        }
    }
}

/// Call this for each stored bucket row. The result does not depend on the order of the rows.
pub(super) fn claim_name_of(apply: &mut Apply<'_, '_>, row: &BucketRow) -> Result<(), MachineError> {
    let (place, turn) = match (crate::VdiskLabel::of(row), Fork::of(row)) {
        (Some(disk), _) => (keys::vdisk_claim(&disk.name), NameTurn { buckets: 0, forks: disk.turn }),
        (None, Some(fork)) => (keys::name_claim(&fork.name), fork.turn),
        (None, None) => return Ok(()),
    };
    let claim = NameClaim { turn, created: row.created, own_name: row.name.clone() };
    let rank = |claim: &NameClaim| (claim.turn, Reverse(claim.created));
    if read(apply.view, &place)?.is_none_or(|known| rank(&known) < rank(&claim)) {
        apply.view.put(place, claim.to_record());
    }
    Ok(())
}
