//! Versions as clients see them: their visible ids, the default retention of new versions, and listings of all
//! versions.
//!
//! Invariants: a bucket that never had versioning shows no version ids. For every page, each partition is read with all
//! writes acknowledged before the request arrived (listing-complete-or-error).

use std::cmp::Reverse;

use meridian_boxed::boxed;
use meridian_index::{
    Attributes, BucketRow, Moment, Retention, VersionId, VersionKind, VersionListPage, VersionListQuery, Versioning,
    query,
};
use meridian_rows::{ObjectError, VersionName};
use meridian_types::limits::LIST_PAGE_MAX;
use meridian_types::{BucketId, BucketName, ObjectKey, Stamp};

use super::Objects;
use super::head::ObjectInfo;
use super::merge::{Fetched, Item, merge, share_of};
use super::read_row::read_row;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// S3 counts this many days for a year of default retention.
const YEAR_DAYS: u64 = 365;

#[derive(Debug, Clone)]
pub struct ListVersionsRequest {
    pub bucket: BucketName,
    pub prefix: String,
    /// An empty delimiter counts as none.
    pub delimiter: Option<String>,
    /// The listing begins after this key. If `after_version` is given, it also includes the versions of this key that
    /// are older than `after_version`.
    pub after_key: Option<String>,
    pub after_version: Option<VersionName>,
    /// The maximum number of versions and common prefixes together. It is capped at `LIST_PAGE_MAX`. 0 gives an empty
    /// page.
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionInfo {
    pub key: ObjectKey,
    pub version: VersionId,
    /// The position among the versions of its key. The newest version has the greatest position.
    pub position: Stamp,
    /// The version was imported from another S3 store, and no client has written or deleted it here.
    pub is_imported: bool,
    /// The id that clients see.
    pub shown_version: VersionName,
    pub is_latest: bool,
    pub last_modified_unix_ms: u64,
    /// `None` for a delete marker.
    pub object: Option<ObjectInfo>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionsPage {
    /// By key, and within a key the newest first.
    pub versions: Vec<VersionInfo>,
    pub common_prefixes: Vec<String>,
    pub truncated: bool,
    /// For a truncated page: the last key or common prefix.
    pub next_key: Option<String>,
    /// The id of the last version, if the page is truncated and ends with a version.
    pub next_version: Option<VersionId>,
}

/// The version id that clients see. Returns `None` for a bucket that never had versioning.
pub(super) fn shown_version<V>(bucket: &BucketRow, version: V) -> Option<V> {
    (bucket.settings.versioning != Versioning::Off).then_some(version)
}

impl Objects {
    /// `with_default_lock` for the write of a client.
    pub(super) fn with_lock(
        &self,
        bucket: &BucketRow,
        attributes: Attributes,
        now_unix_ms: u64,
    ) -> Result<Attributes, ObjectError> {
        if attributes.retention.is_some() && bucket.settings.object_lock.is_some() {
            self.buckets.check_retention(bucket, attributes.retention)?;
        }
        with_default_lock(bucket, attributes, now_unix_ms)
    }
}

/// Applies the bucket's default retention to a new version, unless the version has its own retention.
///
/// # Errors
/// `NoObjectLock` for a lock in a bucket that was created without object lock.
pub fn with_default_lock(
    bucket: &BucketRow,
    mut attributes: Attributes,
    now_unix_ms: u64,
) -> Result<Attributes, ObjectError> {
    let Some(lock) = bucket.settings.object_lock else {
        let has_lock = attributes.retention.is_some() || attributes.legal_hold.is_some();
        return if has_lock { Err(ObjectError::NoObjectLock) } else { Ok(attributes) };
    };
    if attributes.retention.is_none()
        && let Some(default) = lock.default
    {
        let days = u64::from(default.days) + u64::from(default.years) * YEAR_DAYS;
        attributes.retention =
            Some(Retention { mode: default.mode, until_unix_ms: now_unix_ms.saturating_add(days * DAY_MS) });
    }
    Ok(attributes)
}

/// The sort key in a page of versions: first the object key, then the version's position, newest first. A common prefix
/// has no position.
type SortKey = (String, Option<Reverse<Stamp>>);

impl Objects {
    /// Returns one page of a bucket's versions, merged from all partitions.
    ///
    /// # Errors
    /// `NoSuchBucket`; `Unavailable` when one partition can't be read. A partial page is never returned.
    #[boxed]
    pub async fn list_versions(&self, request: ListVersionsRequest) -> Result<VersionsPage, ObjectError> {
        let bucket = self.buckets.bucket_or_past(&request.bucket).await?;
        let limit = request.limit.min(LIST_PAGE_MAX);
        if limit == 0 {
            let (versions, common_prefixes) = (Vec::new(), Vec::new());
            return Ok(VersionsPage {
                versions,
                common_prefixes,
                truncated: false,
                next_key: None,
                next_version: None,
            });
        }
        let request = ListVersionsRequest { limit, ..request };
        match self.base_of(&bucket) {
            Some(base) => base.list_versions(self, &bucket, request).await,
            None => self.list_versions_here(bucket.id, request, None).await,
        }
    }

    /// Lists one page of the versions that Meridian itself stores. While the bucket is being imported from another
    /// store, the page omits the versions that have not been imported yet.
    pub async fn list_versions_here(
        &self,
        bucket: BucketId,
        request: ListVersionsRequest,
        at: Option<&Moment>,
    ) -> Result<VersionsPage, ObjectError> {
        let limit = request.limit;
        let after = match (request.after_key.filter(|key| !key.is_empty()), request.after_version) {
            (None, _) => None,
            (Some(key), None) => Some((key, None)),
            (Some(key), Some(VersionName::Own(VersionId::Stamp(stamp)))) => Some((key, Some(stamp))),
            (Some(key), Some(version)) => {
                let position = match at.cloned().zip(key.parse::<ObjectKey>().ok()) {
                    Some((moment, key)) => {
                        let (partition, which) =
                            (self.rows.partition(bucket, &key), VersionName::which(Some(&version)));
                        let row = self.rows.query(partition, query::RowAt { bucket, key, which, moment }).await?;
                        row.map(|row| row.position())
                    }
                    None => self.position_of(bucket, &key, &version).await?,
                };
                Some((key, position))
            }
        };

        let query = VersionListQuery {
            prefix: request.prefix,
            delimiter: request.delimiter,
            after,
            limit: share_of(limit, self.rows.partitions().into()),
        };
        let lanes = match at.cloned() {
            None => {
                let first = query::ListVersions { bucket, query };
                self.rows.pages(first, |list, page| Ok(advanced(&mut list.query, page))).await?
            }
            Some(moment) => {
                let first = query::ListVersionsAt { bucket, query, moment };
                self.rows.pages(first, |list, page| Ok(advanced(&mut list.query, page))).await?
            }
        };
        let (items, truncated) = merge(lanes, limit).await?;
        Ok(page_of(items, truncated))
    }

    /// The position of a version among the versions of its key.
    pub async fn position_of(
        &self,
        bucket: BucketId,
        key: &str,
        version: &VersionName,
    ) -> Result<Option<Stamp>, ObjectError> {
        let Ok(key) = key.parse::<ObjectKey>() else { return Ok(None) };
        Ok(self.rows.version(bucket, &key, version).await?.map(|row| row.position()))
    }
}

/// The items of a page. Moves `query` behind them.
fn advanced(query: &mut VersionListQuery, page: VersionListPage) -> Fetched<SortKey, VersionInfo> {
    let (items, more) = items_of(page);
    if let Some(last) = items.last() {
        query.after = Some((last.at.0.clone(), last.at.1.map(|Reverse(stamp)| stamp)));
    }
    (items, more)
}

fn page_of(items: Vec<Item<SortKey, VersionInfo>>, truncated: bool) -> VersionsPage {
    let (next_key, next_version) = match items.last().filter(|_| truncated) {
        Some(last) => (Some(last.at.0.clone()), last.value.as_ref().map(|info| info.version)),
        None => (None, None),
    };
    let (mut versions, mut common_prefixes) = (Vec::new(), Vec::new());
    for item in items {
        match item.value {
            Some(info) => versions.push(info),
            None => common_prefixes.push(item.at.0),
        }
    }
    VersionsPage { versions, common_prefixes, truncated, next_key, next_version }
}

/// A partition's versions and common prefixes in one ordered list.
fn items_of(page: VersionListPage) -> Fetched<SortKey, VersionInfo> {
    let mut items: Vec<Item<SortKey, VersionInfo>> =
        Vec::with_capacity(page.versions.len() + page.common_prefixes.len());
    for listed in page.versions {
        let (position, version, is_latest) = (listed.row.position(), listed.row.version, listed.is_latest);
        let at = (listed.key.as_str().to_owned(), Some(Reverse(position)));
        let is_marker = listed.row.kind == VersionKind::DeleteMarker;
        let is_imported = listed.row.is_imported();
        let (shown_version, last_modified_unix_ms) = (VersionName::of(&listed.row), listed.row.modified_ms());
        let object = read_row(listed.key.clone(), listed.row).map(|row| row.info);
        debug_assert_eq!(object.is_none(), is_marker, "tombstones are not listed");
        let key = listed.key;
        let info = VersionInfo {
            key,
            version,
            position,
            is_imported,
            shown_version,
            is_latest,
            last_modified_unix_ms,
            object,
        };
        items.push(Item { at, value: Some(info) });
    }
    items.extend(page.common_prefixes.into_iter().map(|prefix| Item { at: (prefix, None), value: None }));
    items.sort_by(|a, b| a.at.cmp(&b.at));
    (items, page.truncated)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_index::{BucketSettings, BucketState, DefaultRetention, ObjectLock, RetentionMode};
    use meridian_types::{DatacenterId, Timestamp};

    fn bucket(object_lock: Option<ObjectLock>) -> BucketRow {
        let name: BucketName = "bucket".parse().unwrap();
        let stamp = Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap());
        BucketRow {
            id: BucketId::derive(&name, 0),
            name,
            deletions: 0,
            created: stamp,
            updated: stamp,
            owner: "ann".to_owned(),
            state: BucketState::Active,
            settings: BucketSettings { object_lock, ..BucketSettings::default() },
            changes: Default::default(),
            creation: None,
            artificial: None,
        }
    }

    #[test]
    fn default_retention_starts_at_the_write_and_explicit_retention_overrides_it() {
        let mode = RetentionMode::Governance;
        let locking = |days, years| bucket(Some(ObjectLock { default: Some(DefaultRetention { mode, days, years }) }));
        let given = |bucket: &BucketRow, attributes| with_default_lock(bucket, attributes, 1000).map(|it| it.retention);
        let until = |until_unix_ms| Some(Retention { mode, until_unix_ms });
        assert_eq!(given(&locking(2, 0), Attributes::default()).unwrap(), until(1000 + 2 * DAY_MS));
        assert_eq!(given(&locking(0, 1), Attributes::default()).unwrap(), until(1000 + 365 * DAY_MS));
        let own = Attributes { retention: until(5), ..Attributes::default() };
        assert_eq!(given(&locking(2, 0), own.clone()).unwrap(), until(5));
        assert_eq!(given(&bucket(Some(ObjectLock::default())), Attributes::default()).unwrap(), None);
        assert!(matches!(given(&bucket(None), own), Err(ObjectError::NoObjectLock)));
        assert_eq!(given(&bucket(None), Attributes::default()).unwrap(), None);
    }
}
