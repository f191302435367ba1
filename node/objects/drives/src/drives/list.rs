//! Lists a cloud drive: the keys of the remote, with the unconfirmed changes laid over them.
//!
//! Invariant: the listing fails if the remote fails, or if it lists nothing and still has a known object
//! (listing-complete-or-error).

use futures::{StreamExt, TryStreamExt, stream};
use meridian_backup::format::LOST;
use meridian_boxed::boxed;
use meridian_index::{
    BucketRow, Capability, DriveStep, LayerItem, LayerPage, LayeredListing, ListedChecksum, ListedObject,
    ObjectVersion, VersionListQuery, query,
};
use meridian_object::merge::{Item, merge, share_of};
use meridian_object::{ListPage, ListRequest, ObjectInfo, read_row};
use meridian_rows::{ObjectError, require};
use meridian_types::ObjectKey;
use meridian_types::limits::LIST_PAGE_MAX;

use super::Drives;
use super::store::{DriveStore, Page, REQUESTS_MAX};

/// The most queries with which one page searches for an object in folders that have only rows here.
const SEARCHES_MAX: usize = 2 * LIST_PAGE_MAX;

impl Drives {
    #[boxed]
    pub(crate) async fn list_drive(&self, bucket: &BucketRow, request: ListRequest) -> Result<ListPage, ObjectError> {
        if request.delimiter.as_deref().is_some_and(|it| !["", "/"].contains(&it)) {
            require(bucket, Capability::AnyDelimiter)?;
        }
        let (store, mut listing) =
            (self.drive_store(bucket)?, LayeredListing::over_remote(request.query(), SEARCHES_MAX));
        while let Some(query) = listing.next_query() {
            let request = ListRequest::of_query(bucket, query);
            let Page { items: mut rows, end } = self.rows_page(bucket, &request).await?;
            let occupied = match rows.values().any(Option::is_none) {
                true => self.objects.list_here(bucket.id, request.clone()).await?.common_prefixes,
                false => Vec::new(),
            };
            let (has_folders, after) = (request.delimiter.as_deref() == Some("/"), request.after.unwrap_or_default());
            let mut there = store.list(&request.prefix, has_folders, &after, request.limit).await?;
            let end = end.into_iter().chain(there.end).min();
            there.items.retain(|name, _| !name.starts_with(LOST));
            rows.retain(|name, _| !name.starts_with(LOST) && end.as_ref().is_none_or(|end| name <= end));
            let (mut own, mut checks) = (LayerPage::default(), Vec::new());
            for (name, row) in rows {
                match row {
                    Some(row) => {
                        checks.push(self.checked(&store, bucket, there.items.remove(&name).flatten(), name, row))
                    }
                    None if there.items.contains_key(&name) && occupied.binary_search(&name).is_ok() => {}
                    // The rows in this folder may be deletes, or stand for objects that the remote no longer has.
                    None => drop(own.items.insert(name, LayerItem::Markers)),
                }
            }
            let checked: Vec<_> = stream::iter(checks).buffered(REQUESTS_MAX).try_collect().await?;
            own.items.extend(checked.into_iter().map(|(name, row)| item(name, row, LayerItem::Marker)));
            let items = there.items.into_iter().map(|(name, row)| item(name, row, LayerItem::Folder)).collect();
            listing.take_through(vec![vec![own], vec![LayerPage { items, truncated: false }]], end);
        }
        Ok(listing.into())
    }

    /// The object that a key with a row shows. `there` is what the remote lists for it.
    #[boxed]
    async fn checked(
        &self,
        store: &DriveStore,
        bucket: &BucketRow,
        there: Option<ObjectVersion>,
        name: String,
        row: ObjectVersion,
    ) -> Result<(String, Option<ObjectVersion>), ObjectError> {
        let Some(copy) = row.remote_copy() else { return Ok((name, row.kind.is_visible().then_some(row))) };

        if there.as_ref().and_then(|it| it.body()).is_some_and(|body| body.etag == copy.etag) {
            return Ok((name, Some(row)));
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
                self.state.trusted.remove(&(bucket.id, key.clone()));
                if found.is_none() {
                    // After a failure, the next listing tries again.
                    self.drive_step(bucket, &key, Some(row.stamp), DriveStep::Forget).await.ok();
                }
                found.map(|found| found.into_row())
            }
        };
        Ok((name, row))
    }

    /// A page of the local rows, including delete markers.
    async fn rows_page(&self, bucket: &BucketRow, request: &ListRequest) -> Result<Page, ObjectError> {
        let ListRequest { prefix, delimiter, after, limit, .. } = request.clone();
        let after = after.filter(|key| !key.is_empty()).map(|key| (key, None));
        let query =
            VersionListQuery { prefix, delimiter, after, limit: share_of(limit, self.objects.partitions().into()) };
        let lanes = self.objects.rows().pages(query::ListVersions { bucket: bucket.id, query }, |list, page| {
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

/// A name that is too long for a key is left out.
fn item(name: String, row: Option<ObjectVersion>, without_row: LayerItem) -> (String, LayerItem) {
    let object = |row| name.parse().ok().and_then(|key| read_row(key, row)).map(|row| Box::new(listed(row.info)));
    let item = row.map_or(without_row, |row| object(row).map_or(LayerItem::Marker, LayerItem::Object));
    (name, item)
}

fn listed(info: ObjectInfo) -> ListedObject {
    let ObjectInfo { key, stamp, size, etag, attributes, checksums, last_modified_unix_ms: modified_ms, .. } = info;
    let meridian_index::Attributes { content_type, storage_class, owner, user_metadata, .. } = attributes;
    let checksums = checksums.iter().map(|it| ListedChecksum { algorithm: it.algorithm, composite: it.composite });
    let checksums = checksums.collect();
    ListedObject { key, stamp, modified_ms, size, etag, content_type, storage_class, owner, checksums, user_metadata }
}
