//! Finds virtual disks in the catalog. Like a fork, a disk is stored under a unique name, and claims another.

use meridian_types::BucketName;

use crate::buckets::forks::NameClaim;
use crate::buckets::kinds::Having;
use crate::buckets::names::stored_bucket;
use crate::buckets::row::BucketRow;
use crate::buckets::sets::buckets_with;
use crate::buckets::vdisks::{VdiskBucket, VdiskLabel};
use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::read;

/// The disk with this name, or whose bucket has it. It may be deleted.
pub(crate) fn disk(kv: &dyn KvRead, name: &BucketName) -> Result<Option<VdiskBucket>, IndexError> {
    let claim: Option<NameClaim> = read(kv, &keys::vdisk_claim(name))?;
    let stored = stored_bucket(kv, claim.as_ref().map_or(name, |claim| &claim.own_name))?;
    stored.map_or(Ok(None), |stored| as_disk(kv, stored.row))
}

/// All active disks, sorted by name.
pub(crate) fn disks(kv: &dyn KvRead) -> Result<Vec<VdiskBucket>, IndexError> {
    let found = buckets_with(kv, &[Having::VDISK])?.into_iter().filter_map(|row| as_disk(kv, row).transpose());
    let mut disks = found.collect::<Result<Vec<_>, _>>()?;
    disks.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(disks)
}

fn as_disk(kv: &dyn KvRead, row: BucketRow) -> Result<Option<VdiskBucket>, IndexError> {
    let Some(label) = VdiskLabel::of(&row) else { return Ok(None) };
    let has_name = read::<NameClaim>(kv, &keys::vdisk_claim(&label.name))?.is_some_and(|it| it.own_name == row.name);
    Ok(Some(VdiskBucket { name: if has_name { label.name.clone() } else { row.name.clone() }, row, label }))
}
