//! The reads of a restore (docs/design/restores.md).

pub(crate) mod operations;
pub(crate) mod row;

use meridian_types::{BucketId, ObjectKey, Planted, Timestamp};

use crate::error::IndexError;
use crate::history::PastView;
use crate::keys;
use crate::kv::KvRead;
use crate::moment::Moment;
use crate::objects::row::{ObjectVersion, is_derived};
use crate::objects::versions;
use crate::record::{collect, decode, read};
use crate::restores::row::RestoreJob;

pub(crate) fn last_job(kv: &dyn KvRead, bucket: BucketId) -> Result<Option<RestoreJob>, IndexError> {
    match read(kv, &keys::restore_job(bucket, false))? {
        None => read(kv, &keys::restore_job(bucket, true)),
        open => Ok(open),
    }
}

/// The jobs that have not ended: at most one for each bucket.
pub(crate) fn open_jobs(kv: &dyn KvRead) -> Result<Vec<RestoreJob>, IndexError> {
    let end = keys::successor(keys::OPEN_RESTORES.to_vec());
    collect(kv, keys::OPEN_RESTORES, &end, usize::MAX, |row, value| decode(row, value).map(Some))
}

pub(crate) fn object_at(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    moment: &Moment,
) -> Result<Option<ObjectVersion>, IndexError> {
    versions::object(&PastView::new(kv, bucket, moment)?, bucket, key)
}

/// Whether the key was written, deleted or annotated after a protected moment. A transition is no such change.
pub(crate) fn is_changed_since(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    moment: &Moment,
) -> Result<bool, IndexError> {
    let now = match versions::object_row(kv, bucket, key)? {
        // Only the history has a tombstone that was released.
        None => versions::object_row(&PastView::new(kv, bucket, &Moment::at(Timestamp::MAX))?, bucket, key)?,
        now => now,
    };
    let is_changed = match (object_at(kv, bucket, key, moment)?, now) {
        (Some(then), Some(now)) => now.body().zip(then.body()).is_none_or(|(body, earlier)| {
            let mut changes = body.annotations.iter().flat_map(|annotations| annotations.stamps());
            (now.stamp, &body.etag) != (then.stamp, &earlier.etag) || changes.any(|stamp| !moment.includes(stamp))
        }),
        (None, Some(now)) => now.kind.is_visible() || !(is_derived(now.stamp) || moment.includes(now.stamp)),
        (then, None) => then.is_some(),
    };
    Ok(is_changed && !Planted::RestoreRevertsClients.is_enabled())
}
