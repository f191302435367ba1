//! Reads the buckets of the catalog, under the names that clients use.
//!
//! A fork is stored under a unique name, and claims the name that was requested. Of concurrent claims, that of an
//! ordinary bucket wins, and then that of the earliest fork (`forks-never-merge`).
//!
//! Invariants: a bucket has one name at a time. A fork that has lost its claim never gets the name back.

use meridian_types::{BucketId, BucketName};

use crate::buckets::forks::NameClaim;
use crate::buckets::forks::names::named;
use crate::buckets::row::{BucketRow, StoredBucket};
use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::{collect, read};

pub(crate) fn stored_bucket(kv: &dyn KvRead, name: &BucketName) -> Result<Option<StoredBucket>, IndexError> {
    read(kv, &keys::bucket(name))
}

/// The row of the bucket with this name, even if the bucket is deleted. The caller checks the row's state.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn bucket(kv: &dyn KvRead, name: &BucketName) -> Result<Option<BucketRow>, IndexError> {
    let has_name = |row: &BucketRow| row.name == *name;
    let row = stored_as(kv, name)?.filter(has_name);
    if row.as_ref().is_some_and(BucketRow::is_active) {
        return Ok(row);
    }
    let Some(claim) = read::<NameClaim>(kv, &keys::name_claim(name))? else { return Ok(row) };
    Ok(stored_as(kv, &claim.own_name)?.filter(has_name).or(row))
}

/// The row of the bucket with this id, even if the bucket is deleted. Returns `None` if it is deleted and another
/// bucket has its name, unless this one is a fork.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn bucket_by_id(kv: &dyn KvRead, id: BucketId) -> Result<Option<BucketRow>, IndexError> {
    let found = stored_by_id(kv, id)?.flatten().filter(|row| row.is_active() || !row.is_set_aside());
    found.map(|row| named(kv, row)).transpose()
}

/// `None` if the id is unknown, and `Some(None)` if its row has been replaced.
pub(crate) fn stored_by_id(kv: &dyn KvRead, id: BucketId) -> Result<Option<Option<BucketRow>>, IndexError> {
    // A bucket that was set aside is listed under both of its names.
    let start = keys::bucket_names(id);
    let names = collect(kv, &start, &keys::successor(start.clone()), 2, |row, _| {
        keys::parse_bucket_name(row).ok_or_else(|| IndexError::key(row)).map(Some)
    })?;
    for name in &names {
        if let Some(stored) = stored_bucket(kv, name)?.filter(|stored| stored.row.id == id) {
            return Ok(Some(Some(stored.row)));
        }
    }
    Ok(names.first().map(|_| None))
}

fn stored_as(kv: &dyn KvRead, name: &BucketName) -> Result<Option<BucketRow>, IndexError> {
    stored_bucket(kv, name)?.map(|stored| named(kv, stored.row)).transpose()
}
