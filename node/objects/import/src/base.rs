//! Defines the interface to the "source store", the store from which a bucket is being imported. Also serves reads of
//! objects that are not imported yet.
//!
//! During an import, a read also checks the source store, unless a client has written or deleted the key here. A small
//! object is imported at once and then read locally. A large object is streamed from the source store.
//!
//! Invariants: what clients wrote or deleted here is never replaced by the source store's state (import-yields). If the
//! source store does not respond, a read of an object returns the local data, and fails only if there is none.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use meridian_boxed::boxed;
use meridian_index::query::{self, Query, Which};
use meridian_index::{
    BaseKind, BucketRow, LayerItem, LayerPage, LayeredListing, ObjectVersion, VersionId, VersionKind, VersionListQuery,
    imported_position,
};
use meridian_object::{
    Base, BaseBytes, DefaultMethod, ListPage, ListRequest, ListVersionsRequest, ObjectInfo, Objects, ReadRow,
    VersionInfo, VersionRef, VersionsPage,
};
use meridian_rows::{ObjectError, VersionName};
use meridian_types::{BucketId, ObjectKey, Stamp};

use crate::versions::{imported_encryption, is_annotated, is_withdrawn};

/// The most queries with which one page checks whether clients have emptied folders. The rest are listed.
const SEARCHES_MAX: usize = 32;

/// The local state of a key, or of the version that a request names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Here {
    Nothing,
    /// An imported version; `etag` is `None` for a delete marker.
    Imported {
        etag: Option<String>,
        modified_ms: u64,
    },
    /// A client wrote or deleted it here.
    Written,
}

/// The state of a key in the source store, relative to the local state.
pub enum There {
    /// The source store has nothing newer.
    Same,
    /// The object has just been imported. The caller must read it again.
    Arrived,
    /// The object is so large that the read does not wait for its import. It is imported in the background.
    Object(Box<OldObject>),
}

/// An object of the source store.
#[derive(Clone)]
pub struct OldObject {
    pub info: ObjectInfo,
    /// How the source store encrypts the object.
    pub encryption: Option<DefaultMethod>,
    pub bytes: Arc<dyn BaseBytes>,
}

/// The stores that buckets are imported from.
#[async_trait]
pub trait SourceStore: Send + Sync {
    /// Checks whether the source store has something newer than the local state `here`. If `whole` is set, a newer
    /// object is imported before the call returns, even if it is large.
    ///
    /// # Errors
    /// `Unavailable` when the source store does not respond.
    async fn look(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
        here: &Here,
        whole: bool,
    ) -> Result<There, ObjectError>;

    /// Lists a page of the source store's objects. Returns `None` if the source store has nothing to add to the local
    /// listing.
    ///
    /// # Errors
    /// `Unavailable` when the source store does not respond.
    async fn list(&self, bucket: &BucketRow, request: &ListRequest) -> Result<Option<ListPage>, ObjectError>;

    /// Lists a page of the source store's versions. Returns `None` if the source store has nothing to add to the local
    /// listing.
    ///
    /// # Errors
    /// `Unavailable` when the source store does not respond.
    async fn list_versions(
        &self,
        bucket: &BucketRow,
        request: &ListVersionsRequest,
    ) -> Result<Option<VersionsPage>, ObjectError>;
}

/// The base of the buckets that are being imported.
struct SourceBase(Arc<dyn SourceStore>);

#[boxed]
impl Base for SourceBase {
    async fn look_up(&self, objects: &Objects, (bucket, key, version): VersionRef<'_>) -> Result<ReadRow, ObjectError> {
        row_here_or_there(objects, &*self.0, bucket, key, version).await
    }

    async fn list(&self, objects: &Objects, bucket: &BucketRow, request: ListRequest) -> Result<ListPage, ObjectError> {
        list_with_old(objects, &*self.0, bucket, request).await
    }

    async fn list_versions(
        &self,
        objects: &Objects,
        bucket: &BucketRow,
        request: ListVersionsRequest,
    ) -> Result<VersionsPage, ObjectError> {
        list_versions_with_old(objects, &*self.0, bucket, request).await
    }

    async fn copy_up(&self, objects: &Objects, wanted: VersionRef<'_>) -> Result<(), ObjectError> {
        copy_up(objects, &*self.0, wanted).await
    }
}

/// Makes `source_store` the base of the buckets that are being imported.
pub fn set_source_store(objects: &Objects, source_store: Arc<dyn SourceStore>) {
    objects.set_base(BaseKind::Source, Arc::new(SourceBase(source_store)));
}

/// Imports the object with this key from the source store, for an operation that needs a local copy.
///
/// # Errors
/// `Unavailable` when the key has no local row and the source store does not respond.
async fn copy_up(
    objects: &Objects,
    source_store: &dyn SourceStore,
    (bucket, key, version): VersionRef<'_>,
) -> Result<(), ObjectError> {
    let here = what_is_here(objects, bucket, key, version).await?;
    if here == Here::Written {
        return Ok(());
    }
    match source_store.look(bucket, key, version, &here, true).await {
        Ok(_) => Ok(()),
        Err(error) if here == Here::Nothing => Err(error),
        Err(error) => {
            tracing::warn!(%error, "the source store does not respond; what was imported before is used");
            Ok(())
        }
    }
}

/// Like `row_here`, but returns the source store's object if that is newer than the local one.
#[boxed]
pub(crate) async fn row_here_or_there(
    objects: &Objects,
    source_store: &dyn SourceStore,
    bucket: &BucketRow,
    key: &ObjectKey,
    version: Option<&VersionName>,
) -> Result<ReadRow, ObjectError> {
    let here = what_is_here(objects, bucket, key, version).await?;
    if here == Here::Written {
        return objects.row_here(bucket, key, version).await;
    }
    match source_store.look(bucket, key, version, &here, false).await {
        Ok(There::Same | There::Arrived) => objects.row_here(bucket, key, version).await,
        Ok(There::Object(object)) => {
            let OldObject { mut info, encryption, bytes } = *object;
            // Describe the object as it will be stored, so that a reader needs its KMS key already now.
            let new = imported_encryption(objects, bucket, key, encryption).await?;
            info.attributes.encryption = new.map(|new| new.encryption);
            objects.rows().trace().check_authorized((&bucket.name, key, version), &info.attributes)?;
            let there = Some(bytes);
            Ok(ReadRow { info, chunks: Vec::new(), first_fids: Vec::new(), lease: None, there })
        }
        Err(error) if here == Here::Nothing => Err(error),
        Err(error) => {
            tracing::debug!(%error, "the source store does not respond; reading what was imported before");
            objects.row_here(bucket, key, version).await
        }
    }
}

async fn what_is_here(
    objects: &Objects,
    bucket: &BucketRow,
    key: &ObjectKey,
    version: Option<&VersionName>,
) -> Result<Here, ObjectError> {
    let row = objects.rows().row(bucket.id, key, VersionName::which(version)).await?;
    // `Written` means that the source store is not queried. It is returned in three cases. First, a client has changed
    // the key here. Second, the request names a version id that has a local row. Such a version is immutable, so
    // the row is up to date. Third, the request names an id that was generated here. Such an id can't exist in the
    // source store.
    let has_id = version.is_some_and(|version| *version != VersionName::Own(VersionId::Null));
    let is_own = matches!(version, Some(VersionName::Own(id @ VersionId::Stamp(_))) if !id.is_imported());
    Ok(match row.filter(|row| !is_withdrawn(row)) {
        None if is_own => Here::Written,
        None => Here::Nothing,
        Some(row) if !has_id && row.is_imported() && !is_annotated(&row) => {
            Here::Imported { etag: row.body().map(|body| body.etag.clone()), modified_ms: row.modified_ms() }
        }
        Some(_) => Here::Written,
    })
}

/// A page of a bucket, including the objects that exist only in its source store.
#[boxed]
pub(crate) async fn list_with_old(
    objects: &Objects,
    source_store: &dyn SourceStore,
    bucket: &BucketRow,
    request: ListRequest,
) -> Result<ListPage, ObjectError> {
    let mut listing = LayeredListing::over_remote(request.query(), SEARCHES_MAX);
    while let Some(query) = listing.next_query() {
        let request = ListRequest::of_query(bucket, query);
        let mut there = source_store.list(bucket, &request).await?.unwrap_or_default();
        let here = objects.list_here(bucket.id, request).await?;
        remove_deleted_objects(objects, source_store, bucket, &mut there).await?;
        let ([mut own, base], end) = layers(here, there);
        let is_doubtful = |(name, item): &(&String, &LayerItem)| {
            **item == LayerItem::Folder && !own.items.contains_key(*name) && end.as_ref().is_none_or(|end| *name <= end)
        };
        let folders = base.items.iter().filter(is_doubtful).map(|(name, _)| name.clone()).collect();
        own.items
            .extend(with_versions(objects, bucket.id, folders).await?.into_iter().map(|it| (it, LayerItem::Markers)));
        listing.take_through(vec![vec![own], vec![base]], end);
    }
    Ok(listing.into())
}

/// Filters a page of the source store: removes the objects that clients have deleted here.
async fn remove_deleted_objects(
    objects: &Objects,
    source_store: &dyn SourceStore,
    bucket: &BucketRow,
    there: &mut ListPage,
) -> Result<(), ObjectError> {
    let candidates = there.entries.iter().map(|entry| entry.key.clone()).collect();
    let states = listed_states(objects, bucket.id, candidates).await?;
    let mut entries = Vec::with_capacity(there.entries.len());
    for (mut entry, state) in std::mem::take(&mut there.entries).into_iter().zip(states) {
        match state {
            ListedState::Shown => entries.push(entry),
            ListedState::Deleted => {}
            // The newest version at the source store may be one that a client has removed here.
            ListedState::HasRemovals => {
                match row_here_or_there(objects, source_store, bucket, &entry.key, None).await {
                    Ok(row) => {
                        let ObjectInfo { size, etag, stamp, last_modified_unix_ms, .. } = row.info;
                        (entry.size, entry.etag, entry.stamp) = (size, etag, stamp);
                        entry.modified_ms = last_modified_unix_ms;
                        entries.push(entry);
                    }
                    Err(ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }
    there.entries = entries;
    Ok(())
}

/// Returns the prefixes that have a version or a delete marker here.
async fn with_versions(objects: &Objects, bucket: BucketId, prefixes: Vec<String>) -> Result<Vec<String>, ObjectError> {
    if prefixes.is_empty() {
        return Ok(prefixes);
    }
    let first = |prefix: &String| {
        let query = VersionListQuery { prefix: prefix.clone(), delimiter: None, after: None, limit: 1 };
        query::ListVersions { bucket, query }
    };
    let firsts: Vec<_> = prefixes.iter().map(first).collect();
    let pages = objects.rows().query_all(vec![firsts; objects.rows().partitions().into()]).await?;
    let has_version = |index: usize| pages.iter().any(|pages| !pages[index].versions.is_empty());
    Ok(prefixes.into_iter().enumerate().filter(|(index, _)| has_version(*index)).map(|(_, prefix)| prefix).collect())
}

/// Runs each query in the partition of its key. Returns the replies in the order of the queries.
async fn query_keys<Q: Query>(
    objects: &Objects,
    bucket: BucketId,
    queries: Vec<(ObjectKey, Q)>,
) -> Result<Vec<Q::Reply>, ObjectError> {
    let mut grouped: Vec<Vec<Q>> = (0..objects.rows().partitions()).map(|_| Vec::new()).collect();
    let mut partitions = Vec::with_capacity(queries.len());
    for (key, query) in queries {
        let partition = usize::from(objects.rows().partition(bucket, &key).0);
        grouped[partition].push(query);
        partitions.push(partition);
    }
    let mut replies: Vec<_> = objects.rows().query_all(grouped).await?.into_iter().map(Vec::into_iter).collect();
    Ok(partitions.into_iter().filter_map(|partition| replies[partition].next()).collect())
}

/// Decides for each of the source store's keys whether it appears in the merged listing.
async fn listed_states(
    objects: &Objects,
    bucket: BucketId,
    keys: Vec<ObjectKey>,
) -> Result<Vec<ListedState>, ObjectError> {
    let states: Vec<_> = keys.into_iter().map(|key| (key.clone(), query::RowAndRemovals { bucket, key })).collect();
    let state_of = |(row, has_removals): (Option<ObjectVersion>, bool)| match row {
        // A client may have written the key after the local page was read. The listing then shows the source store's
        // entry. That is correct, because this entry was the key's state before the write.
        Some(row) if !row.is_imported() && !row.kind.is_visible() => ListedState::Deleted,
        _ if has_removals => ListedState::HasRemovals,
        _ => ListedState::Shown,
    };
    Ok(query_keys(objects, bucket, states).await?.into_iter().map(state_of).collect())
}

/// A page of a bucket's versions, including the versions that exist only in its source store.
#[boxed]
pub(crate) async fn list_versions_with_old(
    objects: &Objects,
    source_store: &dyn SourceStore,
    bucket: &BucketRow,
    mut request: ListVersionsRequest,
) -> Result<VersionsPage, ObjectError> {
    // Convert the version marker to its position among the key's versions, so that the local listing and the source
    // store's listing continue at the same position.
    if let (Some(key), Some(version)) = (&request.after_key, &request.after_version)
        && let Some(position) = objects.position_of(bucket.id, key, version).await?
    {
        request.after_version = Some(VersionName::Own(VersionId::Stamp(position)));
    }
    let there = source_store.list_versions(bucket, &request).await?;
    let continues = request.after_version.as_ref().and(request.after_key.clone());
    let limit = request.limit;
    let here = objects.list_versions_here(bucket.id, request, None).await?;
    let Some(mut there) = there else { return Ok(here) };
    let rows: Vec<_> = there.versions.iter().map(|version| (version.key.clone(), row_of(bucket.id, version))).collect();
    let rows = query_keys(objects, bucket.id, rows).await?;
    let mut new = Vec::with_capacity(there.versions.len());
    let nulls = here.versions.iter().filter(|version| version.version == VersionId::Null);
    let nulls: HashSet<&ObjectKey> = nulls.map(|version| &version.key).collect();
    for (version, row) in std::mem::take(&mut there.versions).into_iter().zip(rows) {
        let is_listed = match row {
            None => true,
            Some(row) if row.kind == VersionKind::Tombstone => row.is_imported(),
            Some(row) if row.version == VersionId::Null => row.is_imported() && !nulls.contains(&version.key),
            // The version is on the local page too, unless it was imported after that page was read. The merge
            // detects the duplicate by its position.
            Some(row) => row.version == version.version,
        };
        if is_listed {
            new.push(version);
        }
    }
    there.versions = new;
    Ok(merge_version_pages(here, there, limit, continues.as_deref()))
}

/// The local row of a version that the source store lists.
fn row_of(bucket: BucketId, version: &VersionInfo) -> query::Row {
    let which = match &version.shown_version {
        VersionName::Original(id) => Which::ImportedAt(id.clone(), version.last_modified_unix_ms),
        VersionName::Own(_) => Which::Version(version.version),
    };
    query::Row { bucket, key: version.key.clone(), which }
}

/// Whether a key of the source store appears in the merged listing.
enum ListedState {
    Shown,
    /// A client has deleted the key here.
    Deleted,
    /// A client has removed versions here, and the source store may list one of them.
    HasRemovals,
}

/// The last position that both pages cover. `None` if neither page is truncated.
fn common_end<K: Ord>(here: Option<K>, there: Option<K>) -> Option<K> {
    match (here, there) {
        (Some(here), Some(there)) => Some(here.min(there)),
        (here, there) => here.or(there),
    }
}

/// Two pages of the same request as layers, and the last name that both cover. An object that a client wrote here
/// always takes precedence. An imported one yields to a newer object of the source store.
fn layers(here: ListPage, there: ListPage) -> ([LayerPage; 2], Option<String>) {
    let end_of = |page: &ListPage| page.next.clone().filter(|_| page.truncated);
    let end = common_end(end_of(&here), end_of(&there));
    let [mut own, base] = [here, there].map(|page| LayerPage::of(page.entries, page.common_prefixes, page.truncated));
    own.items.retain(|name, item| match (item, base.items.get(name)) {
        (LayerItem::Object(entry), Some(LayerItem::Object(rival))) => {
            !entry.is_imported() || rival.modified_ms <= entry.modified_ms
        }
        _ => true,
    });
    ([own, base], end)
}

/// The sort key in a page of versions: first the object key, then the version's position, newest first. A common prefix
/// has no position.
type VersionAt = (String, Option<Reverse<Stamp>>);

/// The end of a local page: its last version or common prefix.
fn end_here(page: &VersionsPage) -> Option<VersionAt> {
    let version = page.versions.last().map(at_of);
    let prefix = page.common_prefixes.last().map(|prefix| (prefix.clone(), None));
    version.max(prefix).filter(|_| page.truncated)
}

/// The end of a page of the source store. Such a page contains all versions of its last key, so the page ends at the
/// position of the oldest version that this key could have.
fn end_there(page: &VersionsPage) -> Option<VersionAt> {
    let oldest = imported_position(0, 0);
    Some((page.next_key.clone().filter(|_| page.truncated)?, Some(Reverse(oldest))))
}

fn at_of(version: &VersionInfo) -> VersionAt {
    (version.key.as_str().to_owned(), Some(Reverse(version.position)))
}

/// Merges two pages of versions of the same request. If the previous page ended within the versions of a key,
/// `continues` is that key.
fn merge_version_pages(here: VersionsPage, there: VersionsPage, limit: usize, continues: Option<&str>) -> VersionsPage {
    let end = common_end(end_here(&here), end_there(&there));
    let mut items: BTreeMap<VersionAt, Option<VersionInfo>> = BTreeMap::new();
    items.extend(here.common_prefixes.into_iter().chain(there.common_prefixes).map(|prefix| ((prefix, None), None)));
    items.extend(there.versions.into_iter().chain(here.versions).map(|version| (at_of(&version), Some(version))));
    let count = items.len();
    let mut latest = continues.map(str::to_owned);
    let (mut versions, mut common_prefixes) = (Vec::new(), Vec::new());
    let mut last: Option<(String, Option<VersionId>)> = None;
    let is_within = |at: &VersionAt| end.as_ref().is_none_or(|end| at <= end);
    let mut taken = 0;
    for ((key, _), item) in items.into_iter().take_while(|(at, _)| is_within(at)).take(limit) {
        taken += 1;
        match item {
            Some(mut version) => {
                version.is_latest = latest.as_ref() != Some(&key);
                last = Some((key.clone(), Some(version.version)));
                latest = Some(key);
                versions.push(version);
            }
            None => {
                last = Some((key.clone(), None));
                common_prefixes.push(key);
            }
        }
    }
    let truncated = end.is_some() || taken < count;
    let end = end.map(|(key, position)| (key, position.map(|Reverse(position)| VersionId::Stamp(position))));
    let next = if taken == limit { last } else { end }.filter(|_| truncated);
    let (next_key, next_version) = next.map_or((None, None), |(key, version)| (Some(key), version));
    VersionsPage { versions, common_prefixes, truncated, next_key, next_version }
}

/// A version that is only in the source store; `object` is `None` for a delete marker.
pub(crate) fn source_version(
    key: ObjectKey,
    version: VersionId,
    position: Stamp,
    name: VersionName,
    last_modified_unix_ms: u64,
    object: Option<ObjectInfo>,
) -> VersionInfo {
    let (shown_version, is_latest, is_imported) = (name, false, true);
    VersionInfo { key, version, position, is_imported, shown_version, is_latest, last_modified_unix_ms, object }
}

#[cfg(test)]
mod tests;
