//! Lists a cloud drive: the keys of the remote, with the unconfirmed changes laid over them.
//!
//! Invariant: the listing fails if the remote fails, or if it lists nothing and still has a known object
//! (listing-complete-or-error).

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use meridian_boxed::boxed;
use meridian_index::Capability;
use meridian_index::{
    BucketRow, DriveStep, ListedChecksum, ListedObject, ObjectVersion, VersionId, VersionListQuery, query,
};
use meridian_rows::require;
use meridian_rows::{ObjectError, VersionName};
use meridian_types::ObjectKey;
use meridian_types::limits::LIST_PAGE_MAX;

use super::drive::store::{DriveStore, Page, REQUESTS_MAX};
use crate::backup_format::LOST;

use crate::objects::Objects;
use crate::objects::head::ObjectInfo;
use crate::objects::list::{ListPage, ListRequest};
use crate::objects::merge::{Item, merge, share_of};
use crate::objects::read_row::read_row;
use crate::objects::version::{ListVersionsRequest, VersionInfo, VersionsPage};

/// Pages of the remote may be short, or have deleted keys. After this many, the client gets a short, truncated page.
const PAGES_MAX: usize = 16;

/// A name as one side lists it: not at all, as a folder, or as a row.
type Side = Option<Option<ObjectVersion>>;

impl Objects {
    pub(super) async fn list_drive(&self, bucket: &BucketRow, request: ListRequest) -> Result<ListPage, ObjectError> {
        let Page { items, end } = self.drive_page(bucket, request).await?;
        let (objects, common_prefixes) = split(items);
        Ok(ListPage {
            entries: objects.into_iter().map(listed).map(Box::new).collect(),
            common_prefixes,
            truncated: end.is_some(),
            next: end,
        })
    }

    /// Each object is its key's only version.
    pub(super) async fn list_drive_versions(
        &self,
        bucket: &BucketRow,
        request: ListVersionsRequest,
    ) -> Result<VersionsPage, ObjectError> {
        let ListVersionsRequest { bucket: name, prefix, delimiter, after_key: after, limit, .. } = request;
        let Page { items, end } =
            self.drive_page(bucket, ListRequest { bucket: name, prefix, delimiter, after, limit }).await?;
        let (objects, common_prefixes) = split(items);
        Ok(sole_versions(objects, common_prefixes, end))
    }

    #[boxed]
    async fn drive_page(&self, bucket: &BucketRow, mut request: ListRequest) -> Result<Page, ObjectError> {
        let has_folders = request.delimiter.as_deref() == Some("/");
        if !has_folders && request.delimiter.as_deref().is_some_and(|it| !it.is_empty()) {
            require(bucket, Capability::AnyDelimiter)?;
        }
        let (store, limit, mut page) = (self.drive_store(bucket)?, request.limit, Page::default());
        for _ in 0..PAGES_MAX {
            let mut here = self.rows_page(bucket, &request).await?;
            let occupied = match here.items.values().any(Option::is_none) {
                true => self.list_here(bucket.id, request.clone()).await?.common_prefixes,
                false => Vec::new(),
            };
            let after = request.after.as_deref().unwrap_or_default();
            let mut there = store.list(&request.prefix, has_folders, after, request.limit).await?;
            page.end = here.end.into_iter().chain(there.end).min();
            let mut names: BTreeSet<String> = here.items.keys().chain(there.items.keys()).cloned().collect();
            names.retain(|name| !name.starts_with(LOST) && page.end.as_ref().is_none_or(|end| name <= end));
            let mut merges = Vec::new();
            for name in names {
                let (mut here, there) = (here.items.remove(&name), there.items.remove(&name));
                if there.is_some() && occupied.binary_search(&name).is_ok() {
                    here = None; // both sides have objects in this folder
                }
                merges.push(self.merged(&store, bucket, name, here, there));
            }
            let mut merges = stream::iter(merges).buffered(REQUESTS_MAX);
            while let Some((name, item)) = merges.try_next().await? {
                if item.is_some() && page.items.len() == limit {
                    page.end = page.items.keys().next_back().cloned();
                    break;
                }
                page.items.extend(item.map(|item| (name, item)));
            }
            if page.items.len() == limit || page.end.is_none() {
                break;
            }
            (request.after, request.limit) = (page.end.clone(), LIST_PAGE_MAX);
        }
        Ok(page)
    }

    #[boxed]
    async fn merged(
        &self,
        store: &DriveStore,
        bucket: &BucketRow,
        name: String,
        here: Side,
        there: Side,
    ) -> Result<(String, Side), ObjectError> {
        let row = match here {
            None => return Ok((name, there)),
            Some(Some(row)) => row,
            // The rows in this folder may be deletes, or stand for objects that the remote no longer has.
            Some(None) => {
                let prefix = name.clone();
                let first = ListRequest { bucket: bucket.name.clone(), prefix, delimiter: None, after: None, limit: 1 };
                let Page { items, end } = self.drive_page(bucket, first).await?;
                return Ok((name, (!items.is_empty() || end.is_some()).then_some(None)));
            }
        };
        let Some(copy) = row.remote_copy() else { return Ok((name, row.kind.is_visible().then_some(Some(row)))) };
        let there = there.flatten();
        if there.as_ref().and_then(|it| it.body()).is_some_and(|body| body.etag == copy.etag) {
            return Ok((name, Some(Some(row))));
        }
        let key: ObjectKey = name.parse().map_err(meridian_rows::index_error)?;
        let row = match store.find(&key, Some(copy)).await? {
            Some(found) if found.body.etag == copy.etag && there.is_none() => {
                // Some stores omit single keys, such as `a/b` next to `a`.
                if store.list("", true, "", 1).await?.items.is_empty() {
                    return Err(store.failure("lists nothing, although it has objects"));
                }
                Some(row)
            }
            Some(found) if found.body.etag == copy.etag => Some(row),
            found => {
                self.drives().trusted.lock().remove(&(bucket.id, key.clone()));
                if found.is_none() {
                    // After a failure, the next listing tries again.
                    self.drive_step(bucket, &key, Some(row.stamp), DriveStep::Forget).await.ok();
                }
                found.map(|found| found.into_row())
            }
        };
        Ok((name, row.map(Some)))
    }

    /// A page of the local rows, including delete markers.
    async fn rows_page(&self, bucket: &BucketRow, request: &ListRequest) -> Result<Page, ObjectError> {
        let ListRequest { prefix, delimiter, after, limit, .. } = request.clone();
        let after = after.filter(|key| !key.is_empty()).map(|key| (key, None));
        let query = VersionListQuery { prefix, delimiter, after, limit: share_of(limit, self.partitions().into()) };
        let lanes = self.rows.pages(query::ListVersions { bucket: bucket.id, query }, |list, page| {
            let rows = page.versions.into_iter().filter(|it| it.is_latest);
            let mut items: Vec<_> =
                rows.map(|it| Item { at: it.key.as_str().to_owned(), value: Some(it.row) }).collect();
            items.extend(page.common_prefixes.into_iter().map(|at| Item { at, value: None }));
            items.sort_by(|a, b| a.at.cmp(&b.at));
            if let Some(last) = items.last() {
                list.query.after = Some((last.at.clone(), None));
            }
            Ok((items, page.truncated))
        });
        let (items, truncated) = merge(lanes.await?, limit).await?;
        let end = items.last().filter(|_| truncated).map(|item| item.at.clone());
        Ok(Page { items: items.into_iter().map(|item| (item.at, item.value)).collect(), end })
    }
}

/// The objects and the folders. A name that is too long for a key is left out.
fn split(items: impl IntoIterator<Item = (String, Option<ObjectVersion>)>) -> (Vec<ObjectInfo>, Vec<String>) {
    let (mut objects, mut folders) = (Vec::new(), Vec::new());
    for (name, item) in items {
        match item {
            Some(row) => objects.extend(name.parse().ok().and_then(|key| read_row(key, row)).map(|row| row.info)),
            None => folders.push(name),
        }
    }
    (objects, folders)
}

/// A page on which each object is the only version of its key. `end` is set if the page is truncated.
pub(super) fn sole_versions(
    objects: Vec<ObjectInfo>,
    common_prefixes: Vec<String>,
    end: Option<String>,
) -> VersionsPage {
    let next_version = objects.last().filter(|it| Some(it.key.as_str()) == end.as_deref()).map(|it| it.version);
    let version = |info: ObjectInfo| VersionInfo {
        key: info.key.clone(),
        version: VersionId::Null,
        place: info.stamp,
        is_imported: false,
        shown_version: VersionName::Own(VersionId::Null),
        is_latest: true,
        last_modified_unix_ms: info.last_modified_unix_ms,
        object: Some(info),
    };
    let versions = objects.into_iter().map(version).collect();
    VersionsPage { versions, common_prefixes, truncated: end.is_some(), next_key: end, next_version }
}

fn listed(info: ObjectInfo) -> ListedObject {
    let ObjectInfo { key, stamp, size, etag, attributes, checksums, last_modified_unix_ms: modified_ms, .. } = info;
    let meridian_index::Attributes { content_type, storage_class, owner, user_metadata, .. } = attributes;
    let checksums = checksums.iter().map(|it| ListedChecksum { algorithm: it.algorithm, composite: it.composite });
    let checksums = checksums.collect();
    ListedObject { key, stamp, modified_ms, size, etag, content_type, storage_class, owner, checksums, user_metadata }
}
