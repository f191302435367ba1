//! The requests to the remote bucket of a cloud drive.
//!
//! Invariants: every failure is `Unavailable`, and names the remote. A key is missing only if a listing agrees, because
//! a store also responds with 404 if the bucket is gone.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use meridian_backup::Drive;
use meridian_backup::format::{LOST, attributes_of, request_path};
use meridian_chunks::{ByteStream, StreamError};
use meridian_index::{
    ObjectBody, ObjectVersion, Original, RemoteCopy, Stamped, VersionId, VersionKind, imported_position,
};
use meridian_remote::object_store::list::{PaginatedListOptions, PaginatedListResult};
use meridian_remote::object_store::path::Path;
use meridian_remote::object_store::{self, GetOptions, GetResult, ObjectMeta};
use meridian_remote::{ErrorResponse, RemoteError, Remotes};
use meridian_rows::ObjectError;
use meridian_types::ObjectKey;
use meridian_types::limits::{LIST_PAGE_MAX, OBJECT_SIZE_MAX};

use super::blocks::KnownMd5;

/// How long the remote may take to begin a response.
const RESPONSE_WAIT: Duration = Duration::from_secs(8);
/// A store may refuse a key with more bytes, and then has no such object.
const SAFE_KEY_LENGTH: usize = 255;
/// The most pages without a new key that one listing reads.
const PAGES_MAX: usize = 100;
/// The most concurrent requests of one listing or worker.
pub(crate) const REQUESTS_MAX: usize = 16;

#[derive(Clone)]
pub(crate) struct DriveStore {
    remotes: Arc<dyn Remotes>,
    pub(crate) drive: Drive,
}

/// An object of the remote.
pub(crate) struct Found {
    /// It has no chunks, and in a listing no attributes.
    pub(crate) body: ObjectBody,
    pub(crate) modified_ms: u64,
    pub(crate) headers: object_store::Attributes,
}

/// A page of a listing.
#[derive(Default)]
pub(crate) struct Page {
    /// `None` is a folder.
    pub(crate) items: BTreeMap<String, Option<ObjectVersion>>,
    /// If more may follow, the last name that the page covers.
    pub(crate) end: Option<String>,
}

impl Found {
    /// Whether `row` stands for this object. A change of the metadata keeps the ETag.
    pub(crate) fn is_in(&self, row: &ObjectVersion) -> bool {
        let Some((copy, body)) = row.remote_copy().zip(row.body()) else { return false };
        let has_same_headers = match copy.written_ms {
            Some(written_ms) => self.modified_ms <= written_ms,
            None => self.body.attributes == body.attributes,
        };
        self.body.etag == copy.etag && has_same_headers
    }

    /// A row that describes the object, and is not stored.
    pub(crate) fn into_row(self) -> ObjectVersion {
        let (mut body, stamp) = (self.body, imported_position(self.modified_ms, 0));
        let value = RemoteCopy { etag: body.etag.clone(), ..RemoteCopy::default() };
        body.annotations.get_or_insert_default().remote = Some(Stamped { stamp, value });
        ObjectVersion {
            stamp,
            version: VersionId::Null,
            original: Some(Box::new(Original {
                modified_ms: Some(self.modified_ms),
                version_id: None,
                restored_at: None,
            })),
            kind: VersionKind::Object(body),
            origin: meridian_replicator::OriginCursor::ZERO,
            cursors: Default::default(),
            decided_in: None,
        }
    }
}

/// Backups keep lost writes of any key in the folder `LOST`, so clients must not reach it.
pub(crate) fn path_of(key: &str) -> Option<Path> {
    meridian_backup::format::plain_path("", key).filter(|_| !key.starts_with(LOST))
}

impl DriveStore {
    pub(crate) fn new(remotes: Arc<dyn Remotes>, drive: Drive) -> Self {
        Self { remotes, drive }
    }

    pub(crate) fn failure(&self, cause: &str) -> ObjectError {
        unavailable(RemoteError { remote: self.drive.remote.clone(), cause: cause.to_owned() })
    }

    /// For a request with a key or a prefix that the client has chosen, and that the remote may not accept.
    fn refusal(&self, error: &object_store::Error) -> ObjectError {
        let failure = RemoteError::new(&self.drive.remote, error);
        match ErrorResponse::of(error).status {
            Some(400 | 414) => ObjectError::unavailable_for_request(failure.to_string()),
            _ => unavailable(failure),
        }
    }

    async fn in_time<T>(&self, request: impl Future<Output = T>) -> Result<T, ObjectError> {
        tokio::time::timeout(RESPONSE_WAIT, request).await.map_err(|_| self.failure("does not respond in time"))
    }

    async fn open(&self) -> Result<Arc<dyn object_store::ObjectStore>, ObjectError> {
        self.remotes.open(&self.drive.remote, Some(&self.drive.bucket)).await.map_err(unavailable)
    }

    async fn get(&self, key: &str, options: GetOptions) -> Result<Option<GetResult>, ObjectError> {
        let Some(path) = path_of(key) else { return Ok(None) };
        let store = self.open().await?;
        match self.in_time(store.get_opts(&request_path(&*store, path), options)).await? {
            Ok(result) => Ok(Some(result)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) if key.len() > SAFE_KEY_LENGTH && ErrorResponse::of(&error).status == Some(400) => Ok(None),
            Err(error) => Err(self.refusal(&error)),
        }
    }

    async fn head(&self, key: &str) -> Result<Option<Found>, ObjectError> {
        let result = self.get(key, GetOptions { head: true, ..GetOptions::default() }).await?;
        result.map(|result| self.found(&result.meta, result.attributes)).transpose()
    }

    fn found(&self, meta: &ObjectMeta, headers: object_store::Attributes) -> Result<Found, ObjectError> {
        let etag = meta.e_tag.as_deref().unwrap_or_default().trim_matches('"').to_owned();
        if !(1..=256).contains(&etag.len())
            || !etag.bytes().all(|c| c.is_ascii_graphic())
            || meta.size > OBJECT_SIZE_MAX
        {
            return Err(self.failure("reports an invalid ETag or size"));
        }
        let attributes = attributes_of(&headers);
        // A listing may have milliseconds, which a HEAD has not.
        let modified_ms = u64::try_from(meta.last_modified.timestamp()).unwrap_or(0) * 1000;
        Ok(Found {
            body: ObjectBody { size: meta.size, etag, attributes, ..ObjectBody::default() },
            modified_ms,
            headers,
        })
    }

    /// The object with this key. `known` is what the remote had before.
    pub(crate) async fn find(&self, key: &ObjectKey, known: Option<&RemoteCopy>) -> Result<Option<Found>, ObjectError> {
        let key = key.as_str();
        let mut found = self.head(key).await?;
        if found.is_none() && path_of(key).is_some() {
            let options = PaginatedListOptions { delimiter: Some("/".into()), max_keys: Some(1), ..Default::default() };
            let listed = self.page(&key[..key.floor_char_boundary(SAFE_KEY_LENGTH)], options).await?.result.objects;
            if listed.iter().any(|meta| meta.location.as_ref() == key.trim_end_matches('/')) {
                // It may have been written between the two requests.
                found = Some(self.head(key).await?.ok_or_else(|| self.failure("lists an object that it can't find"))?);
            }
        }
        match (&found, known) {
            (Some(found), Some(known))
                if found.body.etag != known.etag && Some(found.modified_ms) < known.written_ms =>
            {
                Err(self.failure("returns an older object than it has confirmed; if that is intended, write it again"))
            }
            _ => Ok(found),
        }
    }

    /// A range of the object with this ETag, and the object's headers. The bytes are not verified.
    pub(crate) async fn read(
        &self,
        key: &ObjectKey,
        etag: &str,
        range: Range<u64>,
    ) -> Result<(ByteStream, object_store::Attributes), ObjectError> {
        let options = GetOptions { range: Some(range.clone().into()), ..GetOptions::default() };
        let result = self.get(key.as_str(), options).await?;
        let is_same =
            |it: &GetResult| it.range == range && it.meta.e_tag.as_deref().map(|it| it.trim_matches('"')) == Some(etag);
        let result = result.filter(is_same).ok_or_else(|| self.failure("no longer has this version of the object"))?;
        let remote = self.drive.remote.clone();
        let failed = move |error| StreamError::Storage(RemoteError::new(&remote, &error).to_string());
        let headers = result.attributes.clone();
        Ok((Box::pin(result.into_stream().map_err(failed)), headers))
    }

    /// The MD5 that an ETag of the remote stands for.
    pub(crate) fn md5_in(&self, etag: &str) -> Option<KnownMd5> {
        hex::decode(etag).ok().filter(|_| !self.drive.opaque_etags)?.try_into().ok().map(KnownMd5::InEtag)
    }

    async fn page(&self, prefix: &str, options: PaginatedListOptions) -> Result<PaginatedListResult, ObjectError> {
        let store = self.remotes.open_pages(&self.drive.remote, &self.drive.bucket).await.map_err(unavailable)?;
        let page = self.in_time(store.list_paginated(Some(prefix).filter(|it| !it.is_empty()), options)).await?;
        page.map_err(|error| self.refusal(&error))
    }

    /// About `limit` names after `after`. The page is empty only if there are none.
    pub(crate) async fn list(
        &self,
        prefix: &str,
        has_folders: bool,
        after: &str,
        limit: usize,
    ) -> Result<Page, ObjectError> {
        if after > prefix && !after.starts_with(prefix) {
            return Ok(Page::default());
        }
        let mut options = PaginatedListOptions {
            offset: Some(after.to_owned()).filter(|after| !after.is_empty() && after.starts_with(prefix)),
            delimiter: has_folders.then(|| "/".into()),
            max_keys: Some((limit + 1).min(LIST_PAGE_MAX)),
            ..PaginatedListOptions::default()
        };
        // Some stores ignore the offset, and some return the folder that it names.
        let is_wanted = |name: &String| name.starts_with(prefix) && name.as_str() > after;
        for _ in 0..PAGES_MAX {
            let PaginatedListResult { result, page_token } = self.page(prefix, options.clone()).await?;
            let folders = result.common_prefixes.iter().map(|path| format!("{path}/"));
            let mut items: BTreeMap<_, _> = folders.filter(is_wanted).map(|name| (name, None)).collect();
            // The library removes the slash from the end of a key. So an empty object has two possible names.
            let mut doubtful: BTreeMap<String, usize> = BTreeMap::new();
            for meta in &result.objects {
                let name = meta.location.to_string();
                if meta.size == 0 && !has_folders {
                    *doubtful.entry(name).or_default() += 1;
                    continue;
                }
                let name = if name.starts_with(prefix) { name } else { name + "/" };
                if is_wanted(&name) {
                    items.insert(name, Some(self.found(meta, Default::default())?.into_row()));
                }
            }
            let mut requests = Vec::new();
            for (name, count) in doubtful {
                requests.push(self.existing([name.clone(), name + "/"].into_iter().filter(is_wanted).collect(), count));
            }
            // For Azure, the library omits the object whose key is the prefix.
            if prefix > after && self.open().await?.to_string().contains("MicrosoftAzure") {
                requests.push(self.existing(vec![prefix.to_owned()], 1));
            }
            let found: Vec<_> = stream::iter(requests).buffered(REQUESTS_MAX).try_collect().await?;
            items.extend(found.into_iter().flat_map(|page| page.items));
            if page_token.is_none() || !items.is_empty() {
                return Ok(Page { end: page_token.and(items.keys().next_back().cloned()), items });
            }
            (options.page_token, options.max_keys) = (page_token, Some(LIST_PAGE_MAX));
        }
        Err(self.failure("returns too many pages without new keys"))
    }

    /// The first `count` of these keys that exist.
    async fn existing(&self, keys: Vec<String>, count: usize) -> Result<Page, ObjectError> {
        let (mut page, is_listed) = (Page::default(), keys.len() == 2 && !keys[1].starts_with(LOST));
        for key in keys {
            if page.items.len() < count
                && let Some(found) = self.head(&key).await?
            {
                page.items.insert(key, Some(found.into_row()));
            }
        }
        if is_listed && page.items.is_empty() {
            Err(self.failure("lists an object that it can't find"))
        } else {
            Ok(page)
        }
    }
}

fn unavailable(error: RemoteError) -> ObjectError {
    ObjectError::unavailable(error.to_string())
}
