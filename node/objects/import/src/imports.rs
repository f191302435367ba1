//! Tracks the imports of the cluster on one node, and serves reads of objects that are not imported yet.
//!
//! Every node of every datacenter has one `Imports`. It learns from the bucket rows which buckets are being imported,
//! and from which S3 store (the source).
//!
//! Invariants: after a request to a source has timed out, reads do not contact that source for `DOWN_FOR`; objects that
//! clients wrote here are never looked up at the source (import-yields).

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use meridian_boxed::boxed;
use meridian_index::Having;
use meridian_object::{
    BaseBytes, BucketRow, ByteStream, Checksum, ChecksumAlgorithm, DocumentKind, ListPage, ListRequest,
    ListVersionsRequest, ListedObject, ObjectError, ObjectInfo, Objects, PartSize, VersionId, VersionInfo, VersionName,
    Versioning, VersionsPage, imported_position,
};
use meridian_outside::Watched;
use meridian_types::{BucketName, ObjectKey, Stamp};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::base::{self, Here, OldObject, SourceStore, There, source_version};
use crate::copier::{Copier, no_bytes, part_sizes};
use crate::link::{ImportLink, ImportProgress};
use crate::object_head::ObjectHead;
use crate::parts::{Certainty, parts_of};
use crate::reconcile::{SourceVersion, slots};
use crate::source::{Source, SourceError};
use crate::verified::{Expected, verified_to_the_end};
use crate::versions::{self, ImportedSlot, ImportedVersion};
use crate::{document, listing};

/// A read of an object up to this size waits until the object is imported. Larger objects are streamed from the source.
const WAIT_SIZE_MAX: u64 = 8 << 20;
/// How long a read waits for the source if an older version exists here.
const LOOK_WAIT: Duration = Duration::from_secs(3);
/// How long a read waits for an object to be imported. After that, its bytes are streamed from the source.
const COPY_UP_WAIT: Duration = Duration::from_secs(5);
/// How long a source is not contacted after it failed to respond.
const DOWN_FOR: Duration = Duration::from_secs(5);
/// A client's read can import an object on demand. This is the maximum number of such concurrent imports on this node.
const READS_IMPORTING_MAX: usize = 64;
const SOURCE: &str = "the store that this bucket is imported from";
const OTHER_ORDER: &str =
    "it does not list in byte order, and has too many keys to sort; wait for the first pass of the import";

/// A bucket with its source.
pub(crate) struct Linked {
    /// The bucket's import configuration (`DocumentKind::Import`), from which this value was built.
    document: String,
    pub(crate) link: ImportLink,
    pub(crate) source: Arc<Source>,
    /// A client for the same source without the import's bandwidth limit, used for reads by clients.
    unlimited: Arc<Source>,
    down_until: Mutex<Option<Instant>>,
}

/// The imports of a cluster. Cheap to share.
pub struct Imports {
    pub(crate) objects: Objects,
    linked: Mutex<HashMap<BucketName, Arc<Linked>>>,
    reads_importing: Semaphore,
}

impl Imports {
    /// Creates the node's `Imports` and registers it with `objects`, so that reads through `objects` query the import
    /// sources.
    pub fn new(objects: &Objects) -> Arc<Self> {
        let imports = Arc::new(Self {
            objects: objects.here_only(),
            linked: Mutex::default(),
            reads_importing: Semaphore::new(READS_IMPORTING_MAX),
        });
        base::set_source_store(objects, Arc::clone(&imports) as Arc<dyn SourceStore>);
        imports
    }

    /// The source of a bucket; `None` if it is not being imported.
    ///
    /// # Errors
    /// `Storage` if the bucket's `ImportLink` can't be read; `Unavailable` if no client for the source can be created
    /// from the link.
    pub(crate) fn linked(&self, bucket: &BucketRow) -> Result<Option<Arc<Linked>>, ObjectError> {
        let Some(document) = bucket.settings.document(DocumentKind::Import) else {
            self.linked.lock().remove(&bucket.name);
            return Ok(None);
        };
        if let Some(known) = self.linked.lock().get(&bucket.name).filter(|known| known.document == document) {
            return Ok(Some(Arc::clone(known)));
        }
        let Some((secret, text)) = document::import_of(&self.objects, bucket)? else { return Ok(None) };
        let link: ImportLink = serde_json::from_str(text)
            .map_err(|error| ObjectError::Storage(format!("the import of bucket {}: {error}", bucket.name)))?;
        let source = Arc::new(Source::new(&link, &secret).map_err(unavailable)?);
        let unlimited = Arc::new(source.unlimited(&link, &secret).map_err(unavailable)?);
        let (document, down_until) = (document.to_owned(), Mutex::new(None));
        let linked = Arc::new(Linked { document, link, source, unlimited, down_until });
        self.linked.lock().insert(bucket.name.clone(), Arc::clone(&linked));
        Ok(Some(linked))
    }

    /// The sources of all imports that have not ended. The worker reports a link that can't be read.
    ///
    /// # Errors
    /// The catalog can't be read.
    #[boxed]
    pub async fn watched_sources(&self) -> Result<Vec<Watched>, ObjectError> {
        let buckets = self.objects.buckets().buckets_with(&Having::IMPORTS).await?;
        Ok(buckets.iter().filter_map(|bucket| Some(self.linked(bucket).ok()??.source.watched())).collect())
    }

    pub(crate) fn copier(&self, bucket: &BucketRow, linked: &Linked) -> Copier {
        Copier {
            objects: self.objects.clone(),
            source: Arc::clone(&linked.source),
            bucket: Arc::new(bucket.clone()),
            import: format!("{} {}", linked.link.name, linked.link.started_ms),
        }
    }
}

/// The progress of a bucket's import.
pub(crate) fn progress_of(bucket: &BucketRow) -> Option<ImportProgress> {
    serde_json::from_str(bucket.settings.document(DocumentKind::ImportProgress)?).ok()
}

pub(crate) fn unavailable(error: impl std::fmt::Display) -> ObjectError {
    ObjectError::unavailable(format!("{SOURCE}: {error}"))
}

/// For a request with a key, a version or a prefix that the client has chosen, and that the source may not accept.
fn failed(error: SourceError) -> ObjectError {
    match error {
        SourceError::Refused { status: StatusCode::BAD_REQUEST | StatusCode::URI_TOO_LONG, .. } => {
            ObjectError::unavailable_for_request(format!("{SOURCE}: {error}"))
        }
        _ => unavailable(error),
    }
}

impl Linked {
    /// Runs a request to the source. Fails at once if the source failed to respond within the last `DOWN_FOR`.
    async fn call_source<T>(
        &self,
        wait: Duration,
        request: impl Future<Output = Result<T, SourceError>>,
    ) -> Result<T, SourceError> {
        if self.down_until.lock().is_some_and(|until| Instant::now() < until) {
            return Err(SourceError::Unreachable("a recent request to it got no response".to_owned()));
        }
        let outcome = tokio::time::timeout(wait, request)
            .await
            .unwrap_or_else(|_| Err(SourceError::Unreachable(format!("no response within {} s", wait.as_secs()))));
        if matches!(outcome, Err(SourceError::Unreachable(_))) {
            *self.down_until.lock() = Some(Instant::now() + DOWN_FOR);
        }
        outcome
    }
}

/// Whether the source's object differs from the imported version and is not older than that version. Times are compared
/// in whole seconds, because that is the resolution of the `Last-Modified` header.
fn differs(here: &Here, head: &ObjectHead) -> bool {
    match here {
        Here::Written => false,
        Here::Nothing => true,
        Here::Imported { etag, modified_ms } => {
            let is_same = etag.as_ref() == Some(&head.etag) && modified_ms / 1000 == head.modified_ms / 1000;
            !is_same && head.modified_ms / 1000 >= modified_ms / 1000
        }
    }
}

/// Reads an object of the source.
struct OldBody {
    source: Arc<Source>,
    key: String,
    version: Option<String>,
    etag: String,
    size: u64,
}

#[boxed]
impl BaseBytes for OldBody {
    async fn parts(&self) -> Result<Vec<PartSize>, ObjectError> {
        let Some((_, count)) = self.etag.split_once('-').filter(|(_, count)| *count != "0") else {
            return Ok(Vec::new());
        };
        let count = count.parse::<u16>().map_err(|_| unavailable("it does not say how many parts an object has"))?;
        let version = (self.key.as_str(), self.version.as_deref());
        let parts = parts_of(&self.source, version, count, self.size, true).await.map_err(unavailable)?;
        match parts.filter(|parts| parts.certainty == Certainty::Said) {
            Some(parts) => Ok(part_sizes(&parts.sizes)),
            None => Err(ObjectError::unavailable_for_request(format!(
                "{SOURCE}: it does not report part sizes; read the object without a part number"
            ))),
        }
    }

    async fn open(self: Arc<Self>, range: Range<u64>) -> Result<ByteStream, ObjectError> {
        if range.is_empty() {
            return Ok(no_bytes());
        }
        // The source sends its checksum only with the whole object. A range can't be verified.
        let range = Some(range).filter(|range| *range != (0..self.size));
        let is_whole = range.is_none();
        let opened = self.source.get(&self.key, self.version.as_deref(), Some(&self.etag), range).await;
        let (head, body) = opened.map_err(unavailable)?;
        if head.etag != self.etag || (is_whole && head.size != self.size) {
            return Err(unavailable("an object was replaced while it was read"));
        }
        if !is_whole {
            return Ok(body);
        }
        let md5 = |md5: [u8; 16]| Checksum { algorithm: ChecksumAlgorithm::Md5, value: md5.to_vec(), composite: false };
        let checksum = head.checksum.clone().filter(|checksum| !checksum.composite).or(head.md5().map(md5));
        Ok(verified_to_the_end(body, Expected { checksum, ..Expected::default() }))
    }
}

/// An object that exists at the source and is not imported yet.
struct Found {
    /// The version id for requests to the source; `None`: the current version.
    id: Option<String>,
    head: ObjectHead,
}

impl Imports {
    /// Looks for a version at the source that is newer than `here`, the local state of the key.
    async fn find(
        &self,
        linked: &Linked,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
        here: &Here,
    ) -> Result<Option<Found>, ObjectError> {
        let wait = if *here == Here::Nothing { 4 * LOOK_WAIT } else { LOOK_WAIT };
        let source = &linked.unlimited;
        let named = async {
            Ok::<_, SourceError>(match version {
                None => Some(None),
                Some(VersionName::Original(id)) => Some(Some(id.clone())),
                Some(VersionName::Own(VersionId::Null)) => Some(source.null_id().await?.map(str::to_owned)),
                // The request names a local version id. A version gets a local id if Meridian can't use the id from the
                // source. The local id is derived from the version's slot (its position among the versions of the key).
                // Find the version at the source whose slot yields the requested id.
                Some(VersionName::Own(id)) => {
                    let versions = source.versions_of(key.as_str()).await?;
                    let mut slots = versions.iter().zip(slots(&versions, &[]));
                    slots.find(|(it, slot)| slot.version_id(it.modified_ms) == *id).map(|(it, _)| it.id.clone())
                }
            })
        };
        let Some(id) = linked.call_source(wait, named).await.map_err(failed)? else { return Ok(None) };
        let Some(head) = self.head(linked, wait, key, id.as_deref(), here).await? else { return Ok(None) };
        if version.is_some() || bucket.settings.versioning == Versioning::Off {
            return Ok(Some(Found { id, head }));
        }
        // A client may have removed the newest version here. The previous version is then current.
        let removed = versions::removed_versions(&self.objects, bucket, key).await?;
        let is_removed = |id: Option<&str>| removed.iter().any(|removed| removed == id.unwrap_or("null"));
        if !is_removed(head.version_id.as_deref()) {
            return Ok(Some(Found { id, head }));
        }
        let versions = linked.call_source(wait, source.versions_of(key.as_str())).await.map_err(failed)?;
        let current = versions.into_iter().find(|version| !is_removed(version.id.as_deref()));
        let Some(current) = current.filter(|current| current.etag.is_some()) else { return Ok(None) };
        let id = Some(current.id.unwrap_or_else(|| "null".to_owned()));
        let head = self.head(linked, wait, key, id.as_deref(), here).await?;
        Ok(head.map(|head| Found { id, head }))
    }

    /// Sends HEAD to the source. Returns the response if the object exists there and differs from the local one.
    async fn head(
        &self,
        linked: &Linked,
        wait: Duration,
        key: &ObjectKey,
        id: Option<&str>,
        here: &Here,
    ) -> Result<Option<ObjectHead>, ObjectError> {
        match linked.call_source(wait, linked.source.head(key.as_str(), id)).await {
            Ok(head) => Ok(Some(head).filter(|head| differs(here, head))),
            // A read does not import deletions or delete markers from the source. The background import does that. The
            // response to HEAD is the same for a missing object and for a missing bucket. So if there is no local
            // object, check that the bucket still exists at the source.
            Err(error) if error.is_missing() || error.is_delete_marker() => {
                if *here == Here::Nothing
                    && !linked.call_source(wait, linked.source.has_bucket()).await.map_err(unavailable)?
                {
                    return Err(unavailable("it has no such bucket any more"));
                }
                Ok(None)
            }
            Err(error) => Err(failed(error)),
        }
    }
}

#[boxed]
impl SourceStore for Imports {
    async fn look(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
        here: &Here,
        whole: bool,
    ) -> Result<There, ObjectError> {
        let Some(linked) = self.linked(bucket)? else { return Ok(There::Same) };
        let Some(Found { id, head }) = self.find(&linked, bucket, key, version, here).await? else {
            return Ok(There::Same);
        };
        if whole || head.size <= WAIT_SIZE_MAX {
            let copier = Copier { source: Arc::clone(&linked.unlimited), ..self.copier(bucket, &linked) };
            let brought = async {
                let _place = self.reads_importing.acquire().await.map_err(unavailable)?;
                copier.copy_up(key, id.as_deref()).await
            };
            let is_damaged = |error| match error {
                ObjectError::BadDigest => unavailable("the bytes that it returns differ from their checksum"),
                error => error,
            };
            if whole {
                return brought.await.map(|()| There::Arrived).map_err(is_damaged);
            }
            // The import may time out on a slow source, or fail because the bucket's home is another datacenter. In
            // both cases the object is streamed from the source below.
            match tokio::time::timeout(COPY_UP_WAIT, brought).await {
                Ok(Ok(())) => return Ok(There::Arrived),
                Ok(Err(error @ ObjectError::BadDigest)) => return Err(is_damaged(error)),
                Ok(Err(error)) => tracing::debug!(%error, key = key.as_str(), "import failed; reading from the source"),
                Err(_) => tracing::debug!(key = key.as_str(), "the source sends an object slowly"),
            }
        }
        let tags = match head.tag_count {
            0 => Vec::new(),
            _ => linked.unlimited.tags(key.as_str(), id.as_deref()).await.map_err(unavailable)?,
        };
        let body = OldBody {
            source: Arc::clone(&linked.unlimited),
            key: key.as_str().to_owned(),
            version: id.or_else(|| head.version_id.clone()),
            etag: head.etag.clone(),
            size: head.size,
        };
        let encryption = head.encryption.clone();
        let info = info_of(bucket, key, head, tags);
        Ok(There::Object(Box::new(OldObject { info, encryption, bytes: Arc::new(body) })))
    }

    async fn list(&self, bucket: &BucketRow, request: &ListRequest) -> Result<Option<ListPage>, ObjectError> {
        let Some(linked) = self.linked(bucket)? else { return Ok(None) };
        let listed = match linked.call_source(4 * LOOK_WAIT, listing::list(&linked.source, request)).await {
            Ok(Some(listed)) => listed,
            Ok(None) => return without_source(bucket, SourceError::Invalid(OTHER_ORDER.to_owned())),
            Err(error) => return without_source(bucket, error),
        };
        let objects = listed.objects.into_iter();
        let entries = objects.filter_map(|(key, version)| Some(Box::new(listed_object(key.parse().ok()?, version))));
        Ok(Some(ListPage {
            entries: entries.collect(),
            common_prefixes: listed.common_prefixes,
            truncated: listed.next.is_some(),
            next: listed.next,
        }))
    }

    async fn list_versions(
        &self,
        bucket: &BucketRow,
        request: &ListVersionsRequest,
    ) -> Result<Option<VersionsPage>, ObjectError> {
        let Some(linked) = self.linked(bucket)? else { return Ok(None) };
        let fetch = async {
            let (source, mut page) = (&linked.source, VersionsThere::default());
            // The previous page may have ended in the middle of a key's versions. Fetch the versions of that key again.
            if let (Some(after), Some(_)) = (&request.after_key, &request.after_version) {
                page.keys.push((after.clone(), source.versions_of(after).await?));
            }
            if source.traits().await?.has_versions {
                let after = request.after_key.as_deref();
                let after = listing::start_after(&request.prefix, request.delimiter.as_deref(), after);
                let more = source.list_with_prefix(&request.prefix, after.as_deref()).await?;
                page.keys.extend(more.keys);
                page.next = more.next;
                return Ok(Some(page));
            }
            let objects = ListRequest {
                bucket: request.bucket.clone(),
                prefix: request.prefix.clone(),
                delimiter: request.delimiter.clone(),
                after: request.after_key.clone(),
                limit: request.limit,
            };
            let Some(listed) = listing::list(source, &objects).await? else { return Ok(None) };
            page.keys.extend(listed.objects.into_iter().map(|(key, version)| (key, vec![version])));
            (page.common_prefixes, page.next) = (listed.common_prefixes, listed.next);
            Ok::<_, SourceError>(Some(page))
        };
        match linked.call_source(4 * LOOK_WAIT, fetch).await {
            Ok(Some(there)) => Ok(Some(versions_page(request, there))),
            Ok(None) => without_source(bucket, SourceError::Invalid(OTHER_ORDER.to_owned())),
            Err(error) => without_source(bucket, error),
        }
    }
}

/// A page of the source's versions.
#[derive(Default)]
struct VersionsThere {
    keys: Vec<(String, Vec<SourceVersion>)>,
    common_prefixes: Vec<String>,
    next: Option<String>,
}

/// Handles a failed listing of the source. Once the import has made one complete pass over the source's bucket, the
/// listing is served from the local data alone. Before that, a local listing would miss keys, so the request fails.
fn without_source<T>(bucket: &BucketRow, error: SourceError) -> Result<Option<T>, ObjectError> {
    match progress_of(bucket).is_some_and(|progress| progress.complete_ms > 0) {
        true => {
            tracing::debug!(%error, bucket = bucket.name.as_str(), "listing without the source store");
            Ok(None)
        }
        false => Err(failed(error)),
    }
}

fn versions_page(request: &ListVersionsRequest, there: VersionsThere) -> VersionsPage {
    let VersionsThere { keys, mut common_prefixes, next } = there;
    let mut versions: Vec<VersionInfo> = Vec::new();
    for (text, found) in keys {
        let Ok(key) = text.parse::<ObjectKey>() else { continue };
        if let Some(prefix) = listing::common_prefix(&request.prefix, request.delimiter.as_deref(), &text) {
            let is_listed = request.after_key.as_ref().is_some_and(|after| after.starts_with(prefix));
            if !is_listed && common_prefixes.last().is_none_or(|last| last != prefix) {
                common_prefixes.push(prefix.to_owned());
            }
            continue;
        }
        let positions: Vec<Stamp> = found.iter().zip(slots(&found, &[])).map(position_of).collect();
        let is_continued = request.after_version.is_some() && request.after_key.as_ref() == Some(&text);
        let after = match &request.after_version {
            Some(VersionName::Own(VersionId::Stamp(position))) => Some(*position),
            // The version exists only at the source.
            Some(name) => found.iter().position(|version| is_called(version, name)).map(|at| positions[at]),
            None => None,
        };
        for (version, position) in found.iter().zip(positions) {
            if is_continued && after.is_none_or(|after| position >= after) {
                continue;
            }
            let id = if version.id.is_some() { VersionId::Stamp(position) } else { VersionId::Null };
            let name = version.id.as_deref().and_then(ImportedVersion::kept_id);
            let name = name.map_or(VersionName::Own(id), VersionName::Original);
            let object = version.etag.is_some().then(|| listed_info(&key, version, id, position));
            versions.push(source_version(key.clone(), id, position, name, version.modified_ms, object));
        }
    }
    VersionsPage { versions, common_prefixes, truncated: next.is_some(), next_key: next, next_version: None }
}

/// The position of a version among the versions of its key, in the order that Meridian uses.
fn position_of((version, slot): (&SourceVersion, ImportedSlot)) -> Stamp {
    match slot.version_id(version.modified_ms) {
        VersionId::Stamp(position) => position,
        VersionId::Null => imported_position(version.modified_ms, 0),
    }
}

fn is_called(version: &SourceVersion, name: &VersionName) -> bool {
    match name {
        VersionName::Original(id) => version.id.as_ref() == Some(id),
        VersionName::Own(_) => version.id.is_none(),
    }
}

fn listed_object(key: ObjectKey, version: SourceVersion) -> ListedObject {
    ListedObject {
        key,
        stamp: imported_position(version.modified_ms, 0),
        modified_ms: version.modified_ms,
        size: version.size,
        etag: version.etag.unwrap_or_default(),
        content_type: None,
        storage_class: None,
        owner: None,
        checksums: Vec::new(),
        user_metadata: Vec::new(),
    }
}

fn listed_info(key: &ObjectKey, version: &SourceVersion, id: VersionId, position: Stamp) -> ObjectInfo {
    ObjectInfo {
        written_class: None,
        key: key.clone(),
        size: version.size,
        etag: version.etag.clone().unwrap_or_default(),
        attributes: Default::default(),
        stamp: position,
        version: id,
        shown_version: None,
        last_modified_unix_ms: version.modified_ms,
        parts: Vec::new(),
        checksums: Vec::new(),
    }
}

fn info_of(bucket: &BucketRow, key: &ObjectKey, head: ObjectHead, tags: Vec<(String, String)>) -> ObjectInfo {
    let id = match head.version_id {
        Some(_) => VersionId::Stamp(imported_position(head.modified_ms, 1)),
        None => VersionId::Null,
    };
    let name = match &head.version_id {
        None => Some(VersionName::Own(id)),
        // If Meridian can't use the id from the source, the version gets a new id when it is imported.
        Some(id) => ImportedVersion::kept_id(id).map(VersionName::Original),
    };
    ObjectInfo {
        written_class: head.attributes.storage_class.clone(),
        key: key.clone(),
        size: head.size,
        etag: head.etag,
        attributes: meridian_object::Attributes { tags, ..head.attributes },
        stamp: imported_position(head.modified_ms, 0),
        version: id,
        shown_version: name.filter(|_| bucket.settings.versioning != Versioning::Off),
        last_modified_unix_ms: head.modified_ms,
        parts: Vec::new(),
        checksums: head.checksum.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(id: &str, modified_ms: u64) -> SourceVersion {
        SourceVersion { id: Some(id.to_owned()), modified_ms, etag: Some("e".to_owned()), size: 1 }
    }

    #[test]
    fn source_and_imported_versions_are_compared_by_etag_and_time_in_whole_seconds() {
        let head = |etag: &str, modified_ms| ObjectHead { etag: etag.to_owned(), modified_ms, ..ObjectHead::default() };
        let here = Here::Imported { etag: Some("a".to_owned()), modified_ms: 5_123 };
        assert!(!differs(&here, &head("a", 5_000)) && differs(&here, &head("b", 5_000)));
        assert!(differs(&here, &head("a", 6_000)) && !differs(&here, &head("b", 4_000)), "must ignore an older head");
        assert!(differs(&Here::Nothing, &head("a", 0)) && !differs(&Here::Written, &head("b", 9_000)));
    }

    #[test]
    fn pages_of_versions_continue_within_a_key() {
        let request = ListVersionsRequest {
            bucket: "bucket".parse().unwrap(),
            prefix: String::new(),
            delimiter: Some("/".to_owned()),
            after_key: Some("a".to_owned()),
            after_version: Some(VersionName::Own(VersionId::Stamp(imported_position(7, 1)))),
            limit: 10,
        };
        let keys = vec![
            ("a".to_owned(), vec![version("3", 8), version("2", 7), version("1", 6)]),
            ("b/1".to_owned(), vec![version("1", 1)]),
            ("b/2".to_owned(), vec![version("1", 1)]),
            ("c".to_owned(), vec![version("1", 1)]),
        ];
        let there = || VersionsThere { keys: keys.clone(), next: Some("c".to_owned()), ..VersionsThere::default() };
        let page = versions_page(&request, there());
        let seen: Vec<_> = page.versions.iter().map(|it| (it.key.as_str(), it.last_modified_unix_ms)).collect();
        assert_eq!((seen, page.common_prefixes), (vec![("a", 6), ("c", 1)], vec!["b/".to_owned()]));
        assert!(page.truncated && page.next_key.as_deref() == Some("c"));
        let after_version = Some(VersionName::Original("3".to_owned()));
        let page = versions_page(&ListVersionsRequest { after_version, ..request }, there());
        assert_eq!(page.versions.len(), 3, "a page must continue after a version that only the source has");
    }
}
