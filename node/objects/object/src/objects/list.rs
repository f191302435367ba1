//! LIST: merges the ordered pages of the partitions into one.
//!
//! Invariants: for every page, each partition is read with all writes acknowledged before the request. If
//! any partition can't be read, the whole page fails (listing-complete-or-error). Each partition is read through a view
//! that does not change while the page is merged.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_index::{ListPage as PartitionPage, ListQuery, ListedObject, STOPPED_AT, query};
use meridian_rows::{ObjectError, Rows, index_error};
use meridian_types::limits::LIST_PAGE_MAX;
use meridian_types::{BucketId, BucketName, ObjectKey};
use parking_lot::Mutex;

use super::Objects;
use super::merge::{Fetched, Item, merge, share_of};

/// A bounded page passes about so many delete markers, in all partitions together.
const MARKERS_IN_PAGE_MAX: usize = 10_000;
/// Smaller pages are never bounded.
const BOUNDED_LIMIT_MIN: usize = 100;

#[derive(Debug, Clone)]
pub struct ListRequest {
    pub bucket: BucketName,
    pub prefix: String,
    /// An empty delimiter counts as none.
    pub delimiter: Option<String>,
    /// Only keys and common prefixes that sort after this value are listed.
    pub after: Option<String>,
    /// The maximum number of entries and common prefixes together. It is capped at `LIST_PAGE_MAX`. A limit of 0 gives
    /// an empty page that is not truncated.
    pub limit: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListPage {
    /// In byte order of the keys.
    pub entries: Vec<Box<ListedObject>>,
    pub common_prefixes: Vec<String>,
    pub truncated: bool,
    /// Where a truncated page ends. Pass it as `after` to get the next page.
    pub next: Option<String>,
}

impl Objects {
    /// Returns one page of a bucket's objects. Every partition is read with all writes acknowledged before the
    /// request arrived (listing-complete-or-error).
    ///
    /// # Errors
    /// `NoSuchBucket`; `Unavailable` when one partition can't be read. A partial page is never returned.
    pub async fn list(&self, request: ListRequest) -> Result<ListPage, ObjectError> {
        self.list_page(request, false).await
    }

    /// Like `list`. With `may_end_early`, the page ends among many delete markers, and may be empty. Only its `next`
    /// continues it. A request for few keys gets a whole page, because clients use it to see whether a folder exists.
    ///
    /// # Errors
    /// As `list`.
    #[boxed]
    pub async fn list_page(&self, request: ListRequest, may_end_early: bool) -> Result<ListPage, ObjectError> {
        let share = (MARKERS_IN_PAGE_MAX / usize::from(self.rows.partitions())).max(1);
        let markers_max = if may_end_early && request.limit >= BOUNDED_LIMIT_MIN { share } else { usize::MAX };
        let bucket = self.buckets.bucket_or_past(&request.bucket).await?;
        let limit = request.limit.min(LIST_PAGE_MAX);
        if limit == 0 {
            return Ok(ListPage { entries: Vec::new(), common_prefixes: Vec::new(), truncated: false, next: None });
        }
        let request = ListRequest { limit, ..request };
        match self.base_of(&bucket) {
            Some(base) => base.list(self, &bucket, request).await,
            None => merged_page(&self.rows, bucket.id, request, markers_max).await,
        }
    }

    /// A page from this datacenter's index only. During an import, it omits objects that are not copied yet.
    pub async fn list_here(&self, bucket: BucketId, request: ListRequest) -> Result<ListPage, ObjectError> {
        merged_page(&self.rows, bucket, request, usize::MAX).await
    }
}

/// Each query of a partition passes at most `markers_max` delete markers.
async fn merged_page(
    rows: &Rows,
    bucket: BucketId,
    request: ListRequest,
    markers_max: usize,
) -> Result<ListPage, ObjectError> {
    let limit = request.limit;
    let query = ListQuery {
        prefix: request.prefix,
        delimiter: request.delimiter,
        after: request.after,
        limit: share_of(limit, rows.partitions().into()),
    };
    // The least key at which a partition has stopped. Nothing is known about the keys after it.
    let least_stop = Arc::new(Mutex::new(None::<String>));
    let stop = Arc::clone(&least_stop);
    let lanes = rows.pages(query::List { bucket, query, markers_max }, move |list, (page, stopped_at)| {
        let mut stop = stop.lock();
        *stop = stop.take().into_iter().chain(stopped_at).min();
        let (items, more) = items_of(page)?;
        if let Some(last) = items.last() {
            list.query.after = Some(last.at.as_str().to_owned());
        }
        Ok((items, more))
    });
    let (mut items, is_full) = merge(lanes.await?, limit).await?;
    let mut next = items.last().filter(|_| is_full).map(|item| item.at.as_str().to_owned());
    if let Some(stop) = least_stop.lock().take().filter(|stop| next.as_ref().is_none_or(|next| stop < next)) {
        items.retain(|item| item.at.as_str() <= stop.as_str());
        // Another partition may have found an object in the folder that the marker is in.
        let folder = items.last().filter(|item| item.value.is_none() && stop.starts_with(item.at.as_str()));
        next = Some(folder.map_or_else(|| format!("{stop}{STOPPED_AT}"), |item| item.at.as_str().to_owned()));
    }
    let truncated = next.is_some();
    let mut page = ListPage { entries: Vec::with_capacity(items.len()), common_prefixes: Vec::new(), truncated, next };
    for item in items {
        match item.value {
            Some(info) => page.entries.push(info),
            None => page.common_prefixes.push(item.at.as_str().to_owned()),
        }
    }
    Ok(page)
}

/// A partition's entries and common prefixes in one ordered list.
fn items_of(page: PartitionPage) -> Result<Fetched<ObjectKey, Box<ListedObject>>, ObjectError> {
    let objects = page.entries.into_iter().map(|object| Item { at: object.key.clone(), value: Some(object) });
    let mut items: Vec<_> = objects.collect();
    if !page.common_prefixes.is_empty() {
        for prefix in page.common_prefixes {
            // A prefix of a key is a valid key as well.
            items.push(Item { at: prefix.parse().map_err(index_error)?, value: None });
        }
        items.sort_by(|a, b| a.at.cmp(&b.at));
    }
    Ok((items, page.truncated))
}
