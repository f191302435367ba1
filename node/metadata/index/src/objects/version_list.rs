//! Lists all versions in one partition, ordered by key bytes and then newest first. The null version (the one with the
//! version id `null`) is sorted among the others by its sort position, `ObjectVersion::position`. Delete markers are
//! listed; removed versions are not.
//!
//! Invariants: at most one version of a key is marked as the latest, and a read without a version id finds that
//! version; a common prefix is listed if any version is under it, and the scan then skips the remaining keys with that
//! prefix.

use meridian_types::{BucketId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::list::common_prefix;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions;
use crate::record::{Row, scan};

/// The parameters of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionListQuery {
    pub prefix: String,
    /// Keys that contain the delimiter after the prefix are rolled up into common prefixes. An empty delimiter is the
    /// same as `None`.
    pub delimiter: Option<String>,
    /// The pagination marker, after which the page starts: a key, and optionally the sort position
    /// (`ObjectVersion::position`) of one of its versions. The page lists the keys and common prefixes that sort after
    /// the marker's key. If a position is given, the page begins with the versions of the marker's key that are older
    /// than that position.
    pub after: Option<(String, Option<Stamp>)>,
    /// The maximum number of items in the page, counting both versions and common prefixes. Zero gives an empty page
    /// that is not truncated.
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVersion {
    pub key: ObjectKey,
    /// An object or a delete marker.
    pub row: ObjectVersion,
    /// The version that a read of the key returns.
    pub is_latest: bool,
}

/// One page of one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionListPage {
    pub versions: Vec<ListedVersion>,
    pub common_prefixes: Vec<String>,
    /// True if more versions or common prefixes follow after this page.
    pub truncated: bool,
}

/// Lists one page.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn list_versions(
    kv: &dyn KvRead,
    bucket: BucketId,
    query: &VersionListQuery,
) -> Result<VersionListPage, IndexError> {
    let mut listing = Listing {
        bucket,
        query,
        delimiter: query.delimiter.as_deref().filter(|delimiter| !delimiter.is_empty()),
        latest: None,
        null: None,
        page: VersionListPage::default(),
    };
    if query.limit == 0 {
        return Ok(listing.page);
    }
    let first = keys::objects_from(bucket, &query.prefix);
    let end = keys::successor(first.clone());
    let start = listing.start(kv)?.unwrap_or_default().max(first);
    scan(kv, &start, &end, |row, value| {
        let (key, is_null) = keys::parse_object(row).ok_or_else(|| IndexError::key(row))?;
        let version = ObjectVersion::from_record(value).map_err(|error| IndexError::row(row, error))?;
        listing.visit(row, key, is_null, version)
    })?;
    listing.finish()?;
    Ok(listing.page)
}

/// A page that is being assembled.
struct Listing<'q> {
    bucket: BucketId,
    query: &'q VersionListQuery,
    delimiter: Option<&'q str>,
    /// The key of the last version that was listed with `is_latest`, on this page or an earlier page.
    latest: Option<String>,
    /// A null version that was read but is not listed yet, because newer versions of its key may follow.
    null: Option<(String, ObjectVersion)>,
    page: VersionListPage,
}

impl Listing<'_> {
    /// The row at which the scan starts. If the page starts within a key, the scan starts after the marker's version.
    /// The null version is always stored before the key's other versions, even if it is older than they are, so such a
    /// scan misses it. Therefore this function reads the null version separately and saves it in `self.null`, unless an
    /// earlier page has listed it.
    fn start(&mut self, kv: &dyn KvRead) -> Result<Option<Vec<u8>>, IndexError> {
        let Some((after, stamp)) = &self.query.after else { return Ok(None) };
        if let Some(prefix) = common_prefix(&self.query.prefix, self.delimiter, after) {
            return Ok(Some(self.behind(prefix)));
        }
        let parsed = stamp.and_then(|stamp| Some((stamp, after.parse::<ObjectKey>().ok()?)));
        let Some((stamp, key)) = parsed else { return Ok(Some(keys::objects_after(self.bucket, after))) };
        if !after.starts_with(&self.query.prefix) {
            return Ok(Some(keys::objects_after(self.bucket, after)));
        }
        let current = versions::object_row(kv, self.bucket, &key)?;
        if current.is_some_and(|current| current.position() >= stamp) {
            self.latest = Some(after.clone());
        }
        let null = versions::null_version(kv, self.bucket, &key)?;
        self.null = null
            .filter(|null| null.position() < stamp && null.kind != VersionKind::Tombstone)
            .map(|null| (after.clone(), null));
        let mut start = keys::object_version(self.bucket, &key, stamp);
        start.push(0); // the marker's own version is not listed again
        Ok(Some(start))
    }

    /// The first row that is not under `common_prefix`.
    fn behind(&self, common_prefix: &str) -> Vec<u8> {
        keys::successor(keys::objects_from(self.bucket, common_prefix))
    }

    fn visit(&mut self, row: &[u8], key: &str, is_null: bool, version: ObjectVersion) -> Result<Step, IndexError> {
        let is_behind =
            |(null_key, null): &(String, ObjectVersion)| null_key != key || null.position() > version.position();
        if self.null.as_ref().is_some_and(|null| is_null || is_behind(null))
            && let Some((null_key, null)) = self.null.take()
        {
            match self.list(&null_key, null)? {
                Step::Seek(target) if target.as_slice() <= row => {}
                Step::Next => {}
                // The page is full, or this row is under the common prefix that was just listed.
                step => return Ok(step),
            }
        }
        if is_null {
            self.null = Some((key.to_owned(), version));
            return Ok(Step::Next);
        }
        self.list(key, version)
    }

    fn finish(&mut self) -> Result<(), IndexError> {
        match self.null.take() {
            Some((key, null)) if !self.page.truncated => self.list(&key, null).map(|_| ()),
            _ => Ok(()),
        }
    }

    fn list(&mut self, key: &str, row: ObjectVersion) -> Result<Step, IndexError> {
        if self.page.versions.len() + self.page.common_prefixes.len() == self.query.limit {
            self.page.truncated = true;
            return Ok(Step::Stop);
        }
        if let Some(prefix) = common_prefix(&self.query.prefix, self.delimiter, key) {
            self.page.common_prefixes.push(prefix.to_owned());
            // A pending null version has the same key, so the prefix covers it too.
            self.null = None;
            return Ok(Step::Seek(self.behind(prefix)));
        }
        let is_latest = self.latest.as_deref() != Some(key);
        if is_latest {
            self.latest = Some(key.to_owned());
        }
        let key = key.parse().map_err(|_| IndexError::key(key.as_bytes()))?;
        self.page.versions.push(ListedVersion { key, row, is_latest });
        Ok(Step::Next)
    }
}

#[cfg(test)]
mod tests;
