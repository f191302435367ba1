//! The outcome of an attempt to delete a bucket or to move its home (freeze-bucket-everywhere). One datacenter
//! coordinates the attempt, and the outcome is read from that datacenter's catalog (the partition that stores buckets
//! and users).
//!
//! A write freeze blocks a bucket's mutations during such an attempt. If the coordinator dies, its freezes remain. A
//! datacenter checks the outcome of the attempt before it lifts such a freeze. Invariants: an attempt freezes the
//! bucket in the catalog first, and only then in the other partitions. It never freezes the bucket in the catalog a
//! second time. The attempt commits its change only while it holds the freeze in the catalog. So if a view of the
//! catalog no longer shows the freeze, the view contains everything that the attempt will ever commit.

use meridian_types::{BucketId, DatacenterId, RequestId};
use serde::{Deserialize, Serialize};

use crate::buckets::names::{bucket_by_id, stored_by_id};
use crate::buckets::row::BucketHome;
use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::{collect, count, read, row};

/// The outcome of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteFreezeOutcome {
    /// The attempt may still commit, so its write freezes must be kept.
    Undecided,
    /// The bucket is deleted. The write freezes are permanent, and refuse late mutations that use the bucket's id.
    Deleted,
    /// The attempt will commit nothing more, so its write freezes can be lifted. If the bucket ever had a home, the
    /// entry that lifts the freezes also records `home` (home-takes-all-writes).
    Over { home: Option<BucketHome> },
}

/// The outcome of an attempt. `catalog` must belong to the datacenter that coordinated the attempt.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn write_freeze_outcome(
    catalog: &dyn KvRead,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
) -> Result<WriteFreezeOutcome, IndexError> {
    let held = read::<WriteFreezeRow>(catalog, &keys::write_freeze(bucket))?;
    if held.is_some_and(|row| row.attempts.contains(&attempt)) {
        return Ok(WriteFreezeOutcome::Undecided);
    }
    if is_deleted(catalog, bucket)? {
        return Ok(WriteFreezeOutcome::Deleted);
    }
    Ok(WriteFreezeOutcome::Over { home: bucket_by_id(catalog, bucket)?.and_then(|row| row.home()) })
}

/// Whether the bucket with that id is deleted, as far as this catalog knows. A new bucket may have reused its name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn is_deleted(catalog: &dyn KvRead, id: BucketId) -> Result<bool, IndexError> {
    Ok(stored_by_id(catalog, id)?.is_some_and(|row| row.is_none_or(|row| !row.is_active())))
}

/// A page of buckets with open write freezes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteFreezePage {
    pub write_freezes: Vec<(BucketId, Vec<WriteFreezeAttempt>)>,
    /// The value to pass as `after` for the next page, or `None` if this is the last page.
    pub next: Option<BucketId>,
}

/// Returns at most `limit` open write freezes after `after`, ordered by bucket id. A write freeze is open if an attempt
/// holds it and its bucket is not known to be deleted. If no write freeze is open, the call costs one read. The number
/// of past write freezes does not affect that cost.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn open_write_freezes(
    kv: &dyn KvRead,
    after: Option<BucketId>,
    limit: usize,
) -> Result<WriteFreezePage, IndexError> {
    if count(kv, keys::OPEN_WRITE_FREEZE_COUNT)?.unwrap_or(0) == 0 {
        return Ok(WriteFreezePage::default());
    }
    let start = after
        .map_or_else(|| keys::OPEN_WRITE_FREEZES.to_vec(), |after| keys::successor(keys::open_write_freeze(after)));
    let buckets = collect(kv, &start, &keys::successor(keys::OPEN_WRITE_FREEZES.to_vec()), limit, |key, _| {
        keys::parse_bucket_row(key).ok_or_else(|| IndexError::key(key)).map(Some)
    })?;
    let next = buckets.last().copied().filter(|_| buckets.len() == limit);
    let mut write_freezes = Vec::with_capacity(buckets.len());
    for bucket in buckets {
        let row: WriteFreezeRow = read(kv, &keys::write_freeze(bucket))?.unwrap_or_default();
        write_freezes.push((bucket, row.attempts));
    }
    Ok(WriteFreezePage { write_freezes, next })
}

/// Identifies one attempt to delete a bucket or to move its home. `datacenter` coordinates the attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WriteFreezeAttempt {
    pub datacenter: DatacenterId,
    pub attempt: RequestId,
}

/// Why a partition refuses a bucket's mutations and uploads. `apply` refuses them while any attempt to delete or move
/// the bucket holds a write freeze (freeze-bucket-everywhere). If the bucket has a home, `apply` also refuses them in
/// every datacenter except the home (home-takes-all-writes). The catalog has a `WriteFreezeRow` too. That row lists the
/// undecided attempts that this datacenter coordinates. An attempt can commit its change only while it is in that list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteFreezeRow {
    /// In ascending order.
    pub attempts: Vec<WriteFreezeAttempt>,
    /// `None`: the bucket never had a home.
    pub home: Option<BucketHome>,
}

row!(WriteFreezeRow, WriteFreezeRow);

/// Whether a bucket's mutations are refused here (freeze-bucket-everywhere).
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn is_frozen(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    Ok(read::<WriteFreezeRow>(kv, &keys::write_freeze(bucket))?
        .is_some_and(|write_freeze| !write_freeze.attempts.is_empty()))
}
