//! Decides whether a fork has the name that it has claimed (`forks-never-merge`).

use crate::buckets::forks::{Fork, NameClaim};
use crate::buckets::names::stored_bucket;
use crate::buckets::row::BucketRow;
use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::read;

/// Gives a stored row the name that clients use. `deletions` belongs to the name, because the id of the next ordinary
/// bucket derives from both.
pub(crate) fn named(kv: &dyn KvRead, row: BucketRow) -> Result<BucketRow, IndexError> {
    let Some(Fork { name, turn, .. }) = Fork::of(&row) else { return Ok(row) };
    let claim: Option<NameClaim> = read(kv, &keys::name_claim(&name))?;
    let (is_taken, deletions) =
        stored_bucket(kv, &name)?.map_or((false, 0), |it| (it.row.is_active(), it.row.deletions));
    let has_name = claim.is_some_and(|claim| claim.own_name == row.name) && !is_taken && deletions <= turn.buckets;
    Ok(if has_name { BucketRow { name, deletions, ..row } } else { row })
}
