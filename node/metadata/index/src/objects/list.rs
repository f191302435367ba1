//! LIST of one partition: the visible objects of a bucket, sorted bytewise by key. With a delimiter, keys are grouped
//! into common prefixes. The S3 gateway merges the pages of all partitions.
//!
//! An item is an object entry or a common prefix. Both kinds are sorted together, and a page starts after the item
//! `after`. If `after` is a key under a common prefix, the prefix sorts earlier than that key. The page therefore skips
//! the prefix and all keys under it.
//!
//! Only the fields that a listing returns are decoded from a row (`listed`).
//!
//! Invariants: a common prefix is listed only if there is a visible object under it; after finding that object, the
//! scan skips the other keys under the prefix; tombstones, delete markers and older versions are never listed.

use meridian_types::{BucketId, ObjectKey, Planted, Stamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::listed::{ListedKind, ListedObject, ListedVersion};
use crate::record::scan;

/// The parameters of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListQuery {
    pub prefix: String,
    /// Keys that contain the delimiter after the prefix are rolled up into common prefixes. An empty delimiter is the
    /// same as `None`.
    pub delimiter: Option<String>,
    /// Only keys and common prefixes that sort strictly after this value are listed.
    pub after: Option<String>,
    /// The maximum number of items in the page, counting both entries and common prefixes. Zero gives an empty page
    /// that is not truncated.
    pub limit: usize,
}

/// One page of one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListPage {
    /// Boxed, because a page of a thousand entries is moved several times.
    pub entries: Vec<Box<ListedObject>>,
    pub common_prefixes: Vec<String>,
    /// True if more entries or common prefixes follow after this page.
    pub truncated: bool,
}

/// Lists one page.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn list(kv: &dyn KvRead, bucket: BucketId, query: &ListQuery) -> Result<ListPage, IndexError> {
    list_within(kv, bucket, query, usize::MAX).map(|(page, _)| page)
}

/// Ends `ListQuery::after` if that is a delete marker at which a page has stopped. Such a position does not skip the
/// common prefix that it is under. No key has this character.
pub const STOPPED_AT: char = '\0';

/// Like `list`, but stops at the last of `markers_max` delete markers, and then also returns its key.
pub(crate) fn list_within(
    kv: &dyn KvRead,
    bucket: BucketId,
    query: &ListQuery,
    markers_max: usize,
) -> Result<(ListPage, Option<String>), IndexError> {
    let mut listing = Listing {
        markers_left: markers_max.max(1),
        stopped_at: None,
        bucket,
        prefix: &query.prefix,
        delimiter: query.delimiter.as_deref().filter(|delimiter| !delimiter.is_empty()),
        limit: query.limit,
        page: ListPage::default(),
    };
    if query.limit == 0 {
        return Ok((listing.page, None));
    }
    let first = keys::objects_from(bucket, &query.prefix);
    let end = keys::successor(first.clone());
    let start = query.after.as_deref().map_or(first.clone(), |after| listing.start_after(after).max(first));
    if kv.get(&keys::versions_marker(bucket))?.is_some() {
        list_versioned(kv, &start, &end, &mut listing)?;
    } else {
        scan(kv, &start, &end, |row, value| {
            let (key, _) = keys::parse_object(row).ok_or_else(|| IndexError::key(row))?;
            listing.take(key, Current::of(row, value)?)
        })?;
    }
    Ok((listing.page, listing.stopped_at))
}

/// Lists a bucket with versions. The current version of a key is either the null version or the newest version that has
/// a version id. The rows of these two versions sort first among the rows of the key.
fn list_versioned(kv: &dyn KvRead, start: &[u8], end: &[u8], listing: &mut Listing<'_>) -> Result<(), IndexError> {
    let bucket = listing.bucket;
    // A null version that is not listed yet, because a newer version of its key may follow.
    let mut pending: Option<(ObjectKey, Current)> = None;
    scan(kv, start, end, |row, value| {
        let (key, is_null) = keys::parse_object(row).ok_or_else(|| IndexError::key(row))?;
        let mut rival = None; // the null version of this key
        match pending.take() {
            Some((pending_key, version)) if pending_key.as_str() == key => rival = Some(version),
            Some((pending_key, version)) => match listing.take(pending_key.as_str(), version)? {
                Step::Seek(target) if target.as_slice() <= row => {}
                Step::Next => {}
                // The page is full, or this row is under the common prefix that was just listed.
                step => return Ok(step),
            },
            None => {}
        }
        let version = Current::of(row, value)?;
        if is_null {
            pending = Some((parse(key)?, version));
            return Ok(Step::Next);
        }
        let rival = rival.filter(|rival| rival.position > version.position);
        let current = rival.unwrap_or(version);
        Ok(match listing.take(key, current)? {
            // Skip the older versions of this key.
            Step::Next => Step::Seek(keys::objects_after(bucket, key)),
            step => step,
        })
    })?;
    if let Some((key, version)) = pending
        && !listing.page.truncated
    {
        listing.take(key.as_str(), version)?;
    }
    Ok(())
}

/// The common prefix that a key is rolled up into: up to and including the first delimiter after the prefix.
pub(crate) fn common_prefix<'k>(prefix: &str, delimiter: Option<&str>, key: &'k str) -> Option<&'k str> {
    let delimiter = delimiter?;
    let rest = key.strip_prefix(prefix)?;
    let end = prefix.len() + rest.find(delimiter)? + delimiter.len();
    Some(&key[..end])
}

fn parse(key: &str) -> Result<ObjectKey, IndexError> {
    key.parse().map_err(|_| IndexError::key(key.as_bytes()))
}

/// A candidate for the current version of a key; for an object, it holds everything that a listing returns.
pub(super) struct Current {
    position: Stamp,
    pub(super) kind: CurrentKind,
}

pub(super) enum CurrentKind {
    /// The complete entry of the listing, including the object's key.
    Object(Box<ListedObject>),
    DeleteMarker,
}

impl Current {
    pub(super) fn of(row: &[u8], value: &[u8]) -> Result<Self, IndexError> {
        let version = ListedVersion::from_row(value).map_err(|error| IndexError::row(row, error))?;
        let (modified_ms, position) = (version.modified_ms(), version.position());
        let kind = match version.kind {
            ListedKind::Object(body) => {
                let (key, _) = keys::parse_object(row).ok_or_else(|| IndexError::key(row))?;
                CurrentKind::Object(Box::new(body.into_listed(parse(key)?, version.stamp, modified_ms)))
            }
            // Tombstones are stored outside the range that is scanned.
            ListedKind::DeleteMarker | ListedKind::Tombstone => CurrentKind::DeleteMarker,
        };
        Ok(Self { position, kind })
    }
}

/// A page that is being assembled.
struct Listing<'q> {
    bucket: BucketId,
    prefix: &'q str,
    delimiter: Option<&'q str>,
    limit: usize,
    page: ListPage,
    markers_left: usize,
    stopped_at: Option<String>,
}

impl Listing<'_> {
    /// The row key at which the scan starts, if the page begins after the item `after`.
    fn start_after(&self, after: &str) -> Vec<u8> {
        if let Some(marker) = after.strip_suffix(STOPPED_AT) {
            return keys::objects_after(self.bucket, marker);
        }
        match common_prefix(self.prefix, self.delimiter, after) {
            Some(common_prefix) => self.behind(common_prefix),
            None if Planted::ListLosesRange.is_enabled() => self.behind(after),
            None => keys::objects_after(self.bucket, after),
        }
    }

    /// The first row that is not under `common_prefix`.
    fn behind(&self, common_prefix: &str) -> Vec<u8> {
        keys::successor(keys::objects_from(self.bucket, common_prefix))
    }

    /// Lists a key's current version, if it is visible.
    fn take(&mut self, key: &str, version: Current) -> Result<Step, IndexError> {
        let CurrentKind::Object(object) = version.kind else {
            self.markers_left -= 1;
            self.stopped_at = (self.markers_left == 0).then(|| key.to_owned());
            return Ok(if self.stopped_at.is_some() { Step::Stop } else { Step::Next });
        };
        if self.page.entries.len() + self.page.common_prefixes.len() == self.limit {
            self.page.truncated = true;
            return Ok(Step::Stop);
        }
        if let Some(common_prefix) = common_prefix(self.prefix, self.delimiter, key) {
            self.page.common_prefixes.push(common_prefix.to_owned());
            return Ok(Step::Seek(self.behind(common_prefix)));
        }
        self.page.entries.push(object);
        Ok(Step::Next)
    }
}

#[cfg(test)]
mod tests;
