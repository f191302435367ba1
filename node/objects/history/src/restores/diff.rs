//! Lists the keys whose objects differ between two moments, in the order of the keys.
//!
//! An object whose time to live has ended counts as absent. A page may be empty although more pages follow.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use meridian_admin_api::{DiffEntry, DiffObject, DiffPage};
use meridian_boxed::boxed;
use meridian_index::{BucketRow, Capability, ObjectBody, ObjectVersion, query};
use meridian_rows::{ObjectError, expires_unix_ms, require};
use meridian_types::{BucketId, ObjectKey};

use super::Restores;
use crate::history::moments::Past;

/// The keys that one page reads from all partitions together, and from each one at least and at most.
const PAGE_KEYS: usize = 4096;
const PARTITION_KEYS_MIN: usize = 8;
const PARTITION_KEYS_MAX: usize = 512;
/// How many keys of a fork are read at once.
const READS_MAX: usize = 32;

/// What is compared. Without `to`, that is the present.
#[derive(Clone, Copy)]
pub(super) struct Span<'s> {
    pub(super) bucket: &'s BucketRow,
    pub(super) prefix: &'s str,
    pub(super) from: &'s Past,
    pub(super) to: Option<&'s Past>,
    /// Decides which objects have expired.
    pub(super) now_ms: u64,
}

pub(super) struct Difference {
    pub(super) key: ObjectKey,
    pub(super) from: Option<ObjectVersion>,
    /// The bucket that has the row `from`. In a fork, it may be a parent.
    pub(super) stored_in: BucketId,
    to: Option<ObjectVersion>,
}

impl Restores {
    /// One page of the differences between two moments, or between `from` and the present.
    ///
    /// # Errors
    /// Those of `resolve_moment`; `Refused` for a kind of bucket without history.
    #[boxed]
    pub async fn diff(
        &self,
        bucket: &BucketRow,
        from: &str,
        to: Option<&str>,
        prefix: &str,
        after: Option<ObjectKey>,
    ) -> Result<DiffPage, ObjectError> {
        require(bucket, Capability::History)?;
        let from = self.history.resolve_remains(bucket, from, true).await?;
        let to = match to {
            Some(to) => Some(self.history.resolve_remains(bucket, to, true).await?),
            None => None,
        };
        let span = Span { bucket, prefix, from: &from, to: to.as_ref(), now_ms: self.objects.rows().trusted_unix_ms() };
        let (found, next) = self.differences(span, after).await?;
        let shown = |row: ObjectVersion| {
            let body = row.body()?;
            Some(DiffObject { size_bytes: body.size, etag: body.etag.clone(), modified_unix_ms: row.modified_ms() })
        };
        let keys = found.into_iter().map(|it| DiffEntry {
            key: it.key.as_str().to_owned(),
            from: it.from.and_then(shown),
            to: it.to.and_then(shown),
        });
        let is_incomplete = from.is_incomplete || to.is_some_and(|to| to.is_incomplete);
        Ok(DiffPage {
            keys: keys.collect(),
            next: next.map(|key| key.as_str().to_owned()),
            is_incomplete,
            locks: super::locks_in_words(bucket),
        })
    }

    /// The differences that follow `after`, and the key up to which they are complete, unless that is the end.
    pub(super) async fn differences(
        &self,
        span: Span<'_>,
        after: Option<ObjectKey>,
    ) -> Result<(Vec<Difference>, Option<ObjectKey>), ObjectError> {
        let (rows, bucket, prefix) = (self.objects.rows(), span.bucket.id, span.prefix.to_owned());
        let (count, is_fork) = (usize::from(rows.partitions()), span.bucket.settings.may_inherit());
        let limit = (PAGE_KEYS / count).clamp(PARTITION_KEYS_MIN, PARTITION_KEYS_MAX);
        let (mut sides, mut ends) = (BTreeMap::new(), Vec::new());
        let (from, to) = (span.from.moment.clone(), span.to.map(|to| to.moment.clone()));
        let asked = query::Differences { bucket, prefix, after, from, to, limit };
        for page in rows.query_all(vec![asked; count]).await? {
            ends.extend(page.next);
            sides.extend(page.keys.into_iter().map(|it| (it.key, (it.from, it.to))));
        }
        let next: Option<ObjectKey> = ends.into_iter().min();
        sides.retain(|key, _| next.as_ref().is_none_or(|next| key <= next));
        // The rows of a fork do not show what it inherits.
        let mut found: Vec<Difference> = if is_fork {
            let reads: Vec<_> = sides.into_keys().map(|key| self.difference_in_fork(span, key)).collect();
            stream::iter(reads).buffered(READS_MAX).try_collect().await?
        } else {
            sides.into_iter().map(|(key, (from, to))| Difference { key, from, stored_in: bucket, to }).collect()
        };
        // Rows may be missing from a moment that was no longer protected.
        self.history.check_readable(bucket, span.from).await?;
        if let Some(to) = span.to {
            self.history.check_readable(bucket, to).await?;
        }
        let is_expired =
            |body: &ObjectBody| expires_unix_ms(&body.attributes_now()).is_some_and(|at| at <= span.now_ms);
        found.retain_mut(|it| {
            for side in [&mut it.from, &mut it.to] {
                *side = side.take().filter(|row| !row.body().is_none_or(is_expired));
            }
            !are_equivalent(it.from.as_ref(), it.to.as_ref())
        });
        Ok((found, next))
    }

    async fn difference_in_fork(&self, span: Span<'_>, key: ObjectKey) -> Result<Difference, ObjectError> {
        let from = self.history.shown_row(span.bucket, &key, Some(span.from)).await?;
        let to = self.history.shown_row(span.bucket, &key, span.to).await?;
        let stored_in = from.as_ref().map_or(span.bucket.id, |from| from.bucket);
        Ok(Difference { key, from: from.map(|from| from.row), stored_in, to: to.map(|to| to.row) })
    }
}

pub(super) fn are_equivalent(one: Option<&ObjectVersion>, other: Option<&ObjectVersion>) -> bool {
    match (one.and_then(ObjectVersion::body), other.and_then(ObjectVersion::body)) {
        (Some(one), Some(other)) => one.is_equivalent(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}
