//! LIST: merges the ordered pages of the partitions into one.
//!
//! Invariants: for every page, each partition is read with all writes acknowledged before the request. If
//! any partition can't be read, the whole page fails (listing-complete-or-error). Each partition is read through a view
//! that does not change while the page is merged.

use meridian_boxed::boxed;
use meridian_index::{ListPage as PartitionPage, ListQuery, ListedObject, query};
use meridian_rows::{ObjectError, index_error};
use meridian_types::limits::LIST_PAGE_MAX;
use meridian_types::{BucketId, BucketName, ObjectKey};

use super::Objects;
use super::merge::{Fetched, Item, merge, share_of};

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
    /// The last key or common prefix of a truncated page. Pass it as `after` to get the next page.
    pub next: Option<String>,
}

impl Objects {
    /// Returns one page of a bucket's objects. Every partition is read with all writes acknowledged before the
    /// request arrived (listing-complete-or-error).
    ///
    /// # Errors
    /// `NoSuchBucket`; `Unavailable` when one partition can't be read. A partial page is never returned.
    #[boxed]
    pub async fn list(&self, request: ListRequest) -> Result<ListPage, ObjectError> {
        let bucket = self.buckets.bucket_or_past(&request.bucket).await?;
        let limit = request.limit.min(LIST_PAGE_MAX);
        if limit == 0 {
            return Ok(ListPage { entries: Vec::new(), common_prefixes: Vec::new(), truncated: false, next: None });
        }
        let request = ListRequest { limit, ..request };
        match self.base_of(&bucket) {
            Some(base) => base.list(self, &bucket, request).await,
            None => self.list_here(bucket.id, request).await,
        }
    }

    /// A page from this datacenter's index only. During an import, it omits objects that are not copied yet.
    pub async fn list_here(&self, bucket: BucketId, request: ListRequest) -> Result<ListPage, ObjectError> {
        let limit = request.limit;

        let query = ListQuery {
            prefix: request.prefix,
            delimiter: request.delimiter,
            after: request.after,
            limit: share_of(limit, self.rows.partitions().into()),
        };
        let lanes = self.rows.pages(query::List { bucket, query }, |list, page| {
            let (items, more) = items_of(page)?;
            if let Some(last) = items.last() {
                list.query.after = Some(last.at.as_str().to_owned());
            }
            Ok((items, more))
        });
        let (items, truncated) = merge(lanes.await?, limit).await?;
        let next = if truncated { items.last().map(|item| item.at.as_str().to_owned()) } else { None };
        let mut page =
            ListPage { entries: Vec::with_capacity(items.len()), common_prefixes: Vec::new(), truncated, next };
        for item in items {
            match item.value {
                Some(info) => page.entries.push(info),
                None => page.common_prefixes.push(item.at.as_str().to_owned()),
            }
        }
        Ok(page)
    }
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
