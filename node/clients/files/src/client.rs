//! An S3 client that signs its requests with the credentials of one user.
//!
//! If an endpoint does not respond, the client repeats the request until `retry_for` has passed. If the transport has
//! several endpoints, the repeated request may go to another endpoint. All requests are repeated in this way, including
//! writes.
//!
//! Seven headers enable features of Meridian that S3 does not have. Other stores ignore them (docs/design/files.md):
//!
//! ```text
//! x-meridian-move: true       CopyObject also removes the source, without moving bytes if it can. The result then
//!                             has the element `Moved`
//! x-meridian-in-place: true   CopyObject of an object onto itself only replaces its user metadata
//! x-meridian-keep: true       A write keeps the encryption, tags, ACL and headers of the object that it replaces
//! x-meridian-edit: ...        A write sends only the changed bytes (the module `edits`)
//! x-meridian-if-file: ID      A write fails if the object is a file with another id
//! x-meridian-metadata: true   ListObjectsV2 also returns the POSIX attributes of each object
//! x-meridian-usage: true      HeadBucket also returns the used bytes and the quota of the bucket
//! ```

pub(crate) mod edits;
mod sites;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use meridian_env::{Backoff, Clock};
use meridian_s3_client::Signer;
use meridian_s3_client::xml::{self, Element, escaped};
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash};
use meridian_types::CausalToken;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::edits::{EDIT_HEADER, Edit};
use crate::attributes::FileAttributes;
use crate::error::FileError;
use crate::media::{kept_header, media_type};
use crate::text::{form_decoded, percent_decoded, percent_encoded};

/// The header with which a write is decided where it arrives, so that files can be saved while the datacenter is cut
/// off.
pub const LOCAL_CONDITIONS: (&str, &str) = ("meridian-conditions", "local");
const METADATA_PREFIX: &str = "x-amz-meta-";
const KEEP_HEADER: &str = "x-meridian-keep";
const VERSION_HEADER: &str = "x-amz-version-id";
/// The headers in which the store reports the encryption and the class of an object, and a write requests them.
const KEPT_HEADERS: [&str; 4] = [
    "x-amz-storage-class",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-bucket-key-enabled",
];
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The maximum number of keys in one page of a listing.
const PAGE_KEYS: usize = 1000;

/// The transport to an S3 gateway.
pub trait Transport: Send + Sync + 'static {
    /// Scheme and authority of the endpoint that the next request goes to, such as `http://127.0.0.1:9000`.
    fn endpoint(&self) -> String;

    /// Sends a signed request to its URI.
    ///
    /// # Errors
    /// A message if the endpoint did not respond within the transport's timeout. The next call of `endpoint` may then
    /// return a different endpoint.
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>>;
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Client {
    transport: Arc<dyn Transport>,
    signer: Signer,
    clock: Arc<dyn Clock>,
    retry_for: Duration,
    /// How far the store's clock is ahead of the local clock, according to the store's last response.
    ahead_ms: Arc<AtomicI64>,
    /// Covers the writes of all clones. `None` if conditions hold across datacenters.
    written: Option<Arc<Mutex<CausalToken>>>,
}

/// The properties of an object that a HEAD or a listing returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectHead {
    /// Without quotes.
    pub etag: String,
    /// Bytes.
    pub size: u64,
    /// When the object was stored, in nanoseconds since 1970. The precision is one second.
    pub stored_ns: i128,
    pub metadata: Vec<(String, String)>,
}

/// A page of a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Page {
    pub objects: Vec<(String, ObjectHead)>,
    /// The common prefixes, that is, the subdirectories. Each ends with the delimiter.
    pub prefixes: Vec<String>,
    /// Where the next page begins.
    pub next: Option<String>,
}

/// A part of an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UploadedPart {
    pub etag: String,
    /// Bytes.
    pub size: u64,
}

impl Client {
    pub fn new(
        transport: Arc<dyn Transport>,
        credentials: Credentials,
        clock: Arc<dyn Clock>,
        retry_for: Duration,
    ) -> Self {
        Self {
            transport,
            signer: Signer::for_s3(credentials, Arc::clone(&clock)),
            clock,
            retry_for,
            ahead_ms: Arc::default(),
            written: Some(Arc::default()),
        }
    }

    /// The time of the store's clock, in milliseconds since 1970. It is accurate to a second.
    pub(crate) fn store_unix_ms(&self) -> u64 {
        self.clock.wall().unix_ms().saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
    }

    /// Nanoseconds since 1970.
    pub fn now_ns(&self) -> i128 {
        i128::from(self.clock.wall().unix_ms()) * 1_000_000
    }

    /// # Errors
    /// `NotFound`, or the errors of any request: `Denied`, `NoSpace`, `Unavailable`, `Failed`.
    pub async fn head(&self, bucket: &str, key: &str) -> Result<ObjectHead, FileError> {
        let response = self.call(Method::HEAD, &path_of(bucket, key), &[], Bytes::new()).await?;
        Ok(head_of(response.headers()))
    }

    /// Reads `length` bytes at offset `start` from the object version that has this `etag`. Returns fewer bytes if the
    /// object ends earlier.
    ///
    /// # Errors
    /// `Changed` if the object has been replaced by another version.
    pub(crate) async fn read(
        &self,
        (bucket, key): (&str, &str),
        etag: &str,
        start: u64,
        length: u64,
    ) -> Result<Bytes, FileError> {
        let range = format!("bytes={start}-{}", start + length.max(1) - 1);
        let headers = [("range", range), ("if-match", format!("\"{etag}\""))];
        match self.call(Method::GET, &path_of(bucket, key), &headers, Bytes::new()).await {
            Ok(response) => Ok(response.into_body()),
            Err(FileError::NotFound) => Err(FileError::Changed),
            Err(error) => Err(error),
        }
    }

    /// The whole content of a small object, with its ETag.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn read_whole(&self, bucket: &str, key: &str) -> Result<(String, Bytes), FileError> {
        let response = self.call(Method::GET, &path_of(bucket, key), &[], Bytes::new()).await?;
        Ok((head_of(response.headers()).etag, response.into_body()))
    }

    /// Stores an object and returns its ETag. `condition` is an optional precondition header, such as
    /// `("if-none-match", "*")`.
    ///
    /// # Errors
    /// `Changed` when the condition does not hold.
    pub async fn put(
        &self,
        (bucket, key): (&str, &str),
        metadata: &[(String, String)],
        body: Bytes,
        condition: Option<(&'static str, String)>,
    ) -> Result<String, FileError> {
        self.put_with(bucket, key, metadata, body, None, condition.into_iter().collect()).await.0
    }

    /// Stores the version of a file that follows the version with the ETag `base`, and returns its ETag. With `None`,
    /// the file must not exist. Without `edit`, the body is the whole file.
    ///
    /// # Errors
    /// `Changed` if the object is not in that state. With a `base`, it is then certain that nothing was stored.
    pub(crate) async fn put_version(
        &self,
        (bucket, key): (&str, &str),
        metadata: &[(String, String)],
        body: Bytes,
        edit: Option<Edit<'_>>,
        base: Option<&str>,
    ) -> Result<String, FileError> {
        let headers = attribute_header(key, base.is_some()).into_iter().chain(conditions(base, metadata)).collect();
        match self.put_with(bucket, key, metadata, body, edit, headers).await {
            // An earlier attempt may have been stored, and then been extended by another client.
            (Err(FileError::Changed), true) if base.is_some() => Err(FileError::Failed(format!(
                "{key} was changed meanwhile; it is not known whether this write is in it"
            ))),
            (Err(FileError::NotFound), _) if base.is_some() => Err(FileError::Changed),
            (stored, _) => stored,
        }
    }

    /// Checks that a file is missing and may be created, with a PUT whose condition is never true. A store that ignores
    /// the condition creates an empty file, and its ETag is returned.
    ///
    /// # Errors
    /// `Exists`, and the errors of a PUT.
    pub async fn check_new(&self, target: (&str, &str), file: &FileAttributes) -> Result<Option<String>, FileError> {
        let headers = attribute_header(target.1, false).into_iter().chain([condition_header(Some("never"))]).collect();
        match self.put_with(target.0, target.1, &file.metadata()?, Bytes::new(), None, headers).await.0 {
            Err(FileError::NotFound) => Ok(None),
            Err(FileError::Changed) => Err(FileError::Exists),
            stored => stored.map(Some),
        }
    }

    /// Stores the marker object of a directory. An existing marker keeps its other attributes.
    pub(crate) async fn replace_marker(
        &self,
        (bucket, key): (&str, &str),
        metadata: &[(String, String)],
    ) -> Result<String, FileError> {
        self.put_with(bucket, key, metadata, Bytes::new(), None, vec![(KEEP_HEADER, "true".to_owned())]).await.0
    }

    /// Also returns whether the request was sent more than once.
    async fn put_with(
        &self,
        bucket: &str,
        key: &str,
        metadata: &[(String, String)],
        body: Bytes,
        edit: Option<Edit<'_>>,
        more: Vec<(&'static str, String)>,
    ) -> (Result<String, FileError>, bool) {
        let names = metadata_headers(metadata);
        let mut headers = borrowed(&names);
        headers.extend(more);
        headers.extend(edit.map(Edit::header));
        let size = edit.map_or(body.len() as u64, Edit::size);
        let (stored, is_repeated) = self.repeat(Method::PUT, &path_of(bucket, key), &headers, body).await;
        let etag = match stored.and_then(|response| outcome_of(&Method::PUT, response)) {
            Ok(response) => Ok(head_of(response.headers()).etag),
            // The condition may have failed because an earlier attempt stored the object and its response was lost. To
            // detect this, compare the stored size and metadata. The metadata of a file contains its modification time,
            // so another client's object can't be mistaken for this one.
            Err(FileError::Changed) if is_repeated && !metadata.is_empty() => {
                self.head(bucket, key).await.and_then(|head| {
                    let is_same = head.size == size && metadata.iter().all(|pair| head.metadata.contains(pair));
                    if is_same { Ok(head.etag) } else { Err(FileError::Changed) }
                })
            }
            Err(error) => Err(error),
        };
        (etag, is_repeated)
    }

    pub async fn delete(&self, bucket: &str, key: &str) -> Result<(), FileError> {
        match self.call(Method::DELETE, &path_of(bucket, key), &[], Bytes::new()).await {
            Ok(_) | Err(FileError::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Gives an object another name in its bucket.
    ///
    /// # Errors
    /// `NotFound`; `Exists` if `is_new` and there is an object under the new name.
    pub async fn rename(&self, bucket: &str, from: &str, to: &str, is_new: bool) -> Result<(), FileError> {
        let source = path_of(bucket, from);
        let mut headers = vec![("x-amz-copy-source", source), ("x-meridian-move", "true".to_owned())];
        if is_new {
            headers.push(("if-none-match", "*".to_owned()));
        }
        let response = self.call(Method::PUT, &path_of(bucket, to), &headers, Bytes::new()).await;
        let response = response.and_then(|response| checked(&response).map(|()| response));
        let response = response.map_err(|error| if error == FileError::Changed { FileError::Exists } else { error })?;
        if xml::text(&text_of(&response), "Moved").is_some() {
            return Ok(());
        }
        self.delete(bucket, from).await
    }

    /// Checks that `rename` would not be refused, and changes nothing. The request is a rename whose condition is never
    /// true. The store checks the permissions, the name and the encryption key before it checks the condition.
    ///
    /// # Errors
    /// The error that `rename` would return. A missing source is no error.
    pub(crate) async fn check_rename(&self, bucket: &str, from: &str, to: &str) -> Result<(), FileError> {
        let headers = [
            ("x-amz-copy-source", path_of(bucket, from)),
            ("x-amz-copy-source-if-match", "\"never\"".to_owned()),
            ("x-meridian-move", "true".to_owned()),
        ];
        match of_version(self.call(Method::PUT, &path_of(bucket, to), &headers, Bytes::new()).await) {
            Ok(_) | Err(FileError::Changed) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Whether the bucket of this object keeps versions.
    pub(crate) async fn has_versions(&self, bucket: &str, key: &str) -> Result<bool, FileError> {
        let response = self.call(Method::HEAD, &path_of(bucket, key), &[], Bytes::new()).await?;
        Ok(response.headers().contains_key(VERSION_HEADER))
    }

    /// Undoes a rename in a bucket with versioning, and needs no space for that: removes the delete marker of `old`,
    /// and deletes `new` if it still has this `etag`. Returns `false` if `old` has no delete marker.
    pub(crate) async fn restore_name(&self, bucket: &str, old: &str, new: &str, etag: &str) -> Result<bool, FileError> {
        let response = self.repeat(Method::HEAD, &path_of(bucket, old), &[], Bytes::new()).await.0?;
        let marker = response.headers().get(VERSION_HEADER).and_then(|value| value.to_str().ok());
        // With suspended versioning, the marker `null` has replaced the object. `new` is then the only copy.
        let is_marker = response.headers().contains_key("x-amz-delete-marker");
        let Some(marker) = marker.filter(|marker| is_marker && *marker != "null") else {
            return Ok(false);
        };
        let path = format!("{}?versionId={}", path_of(bucket, old), percent_encoded(marker, ""));
        self.call(Method::DELETE, &path, &[], Bytes::new()).await?;
        self.call(Method::DELETE, &path_of(bucket, new), &[condition_header(Some(etag))], Bytes::new()).await?;
        Ok(true)
    }

    /// Copies an object within a bucket. The copy has the encryption and the storage class of the object.
    ///
    /// # Errors
    /// `NotFound`; `Changed` if the object is replaced at the same time.
    pub async fn copy(&self, bucket: &str, from: &str, to: &str) -> Result<(), FileError> {
        let source = self.call(Method::HEAD, &path_of(bucket, from), &[], Bytes::new()).await?;
        let etag = head_of(source.headers()).etag;
        let mut headers =
            vec![("x-amz-copy-source", path_of(bucket, from)), ("x-amz-copy-source-if-match", format!("\"{etag}\""))];
        for name in KEPT_HEADERS {
            headers.extend(kept_header(source.headers(), name).map(|value| (name, value.to_owned())));
        }
        checked(&self.call(Method::PUT, &path_of(bucket, to), &headers, Bytes::new()).await?)
    }

    /// Replaces the user metadata of the version that has this `etag`. Returns the ETag that the object has afterwards.
    ///
    /// # Errors
    /// `Changed` if the object was replaced, `NotFound` if it was deleted.
    pub(crate) async fn set_metadata(
        &self,
        (bucket, key): (&str, &str),
        etag: &str,
        metadata: &[(String, String)],
    ) -> Result<String, FileError> {
        let path = path_of(bucket, key);
        let names = metadata_headers(metadata);
        let mut headers = borrowed(&names);
        headers.extend([
            ("x-amz-copy-source", path.clone()),
            ("x-amz-copy-source-if-match", format!("\"{etag}\"")),
            ("x-amz-metadata-directive", "REPLACE".to_owned()),
            ("x-meridian-in-place", "true".to_owned()),
            (KEEP_HEADER, "true".to_owned()), // applies if the store has to make a new version
        ]);
        headers.extend(file_header(metadata));
        let response = self.call(Method::PUT, &path, &headers, Bytes::new()).await?;
        checked(&response)?;
        Ok(xml::text(&text_of(&response), "ETag").unwrap_or_default().trim_matches('"').to_owned())
    }

    /// One page of the keys that begin with `prefix`. With `delimiter`, keys in subdirectories are grouped into common
    /// prefixes. The page is empty only if no key follows.
    pub(crate) async fn list(
        &self,
        bucket: &str,
        prefix: &str,
        delimiter: bool,
        next: Option<&str>,
        limit: usize,
    ) -> Result<Page, FileError> {
        let mut page = self.list_once(bucket, prefix, delimiter, next, limit).await?;
        // A store may end a page early, for example after it has skipped many delete markers.
        while page.objects.is_empty()
            && page.prefixes.is_empty()
            && let Some(next) = page.next.take()
        {
            page = self.list_once(bucket, prefix, delimiter, Some(&next), limit).await?;
        }
        Ok(page)
    }

    async fn list_once(
        &self,
        bucket: &str,
        prefix: &str,
        delimiter: bool,
        next: Option<&str>,
        limit: usize,
    ) -> Result<Page, FileError> {
        let mut query = format!(
            "list-type=2&encoding-type=url&max-keys={}&prefix={}",
            limit.min(PAGE_KEYS),
            percent_encoded(prefix, "")
        );
        if delimiter {
            query.push_str("&delimiter=%2F");
        }
        if let Some(next) = next {
            query.push_str(&format!("&continuation-token={}", percent_encoded(next, "")));
        }
        let headers = [("x-meridian-metadata", "true".to_owned())];
        let response = self.call(Method::GET, &format!("/{bucket}?{query}"), &headers, Bytes::new()).await?;
        page_of(&text_of(&response)).ok_or_else(|| FileError::Failed("a listing of the store can't be read".to_owned()))
    }

    /// The names of the buckets that the user may list.
    pub async fn buckets(&self) -> Result<Vec<String>, FileError> {
        let response = self.call(Method::GET, "/", &[], Bytes::new()).await?;
        let list = Element::parse(&text_of(&response)).ok().filter(|list| list.name == "ListAllMyBucketsResult");
        let list = list.ok_or_else(|| FileError::Failed("the store's list of buckets can't be read".to_owned()))?;
        let buckets = list.all("Buckets").flat_map(|buckets| buckets.all("Bucket"));
        Ok(buckets.filter_map(|bucket| Some(bucket.child("Name")?.text.clone())).collect())
    }

    /// Checks that the user can use a bucket.
    ///
    /// # Errors
    /// `NotFound`, `Denied`.
    pub async fn check_bucket(&self, bucket: &str) -> Result<(), FileError> {
        self.call(Method::HEAD, &format!("/{bucket}"), &[], Bytes::new()).await.map(drop)
    }

    /// Whether the name stands for a past moment of a bucket, which is read-only.
    ///
    /// # Errors
    /// `NotFound`, `Denied`.
    pub async fn is_past(&self, bucket: &str) -> Result<bool, FileError> {
        let response = self.call(Method::HEAD, &format!("/{bucket}"), &[], Bytes::new()).await?;
        Ok(response.headers().contains_key("x-meridian-moment-ms"))
    }

    /// Whether versioning is enabled or suspended in a bucket.
    ///
    /// # Errors
    /// `NotFound`, `Denied`.
    pub async fn is_versioned(&self, bucket: &str) -> Result<bool, FileError> {
        let response = self.call(Method::GET, &format!("/{bucket}?versioning"), &[], Bytes::new()).await?;
        Ok(xml::text(&text_of(&response), "Status").is_some())
    }

    /// Returns the used bytes and the quota of a bucket. Each is `None` if the store does not report it.
    ///
    /// # Errors
    /// `NotFound`, `Denied`.
    pub async fn usage(&self, bucket: &str) -> Result<(Option<u64>, Option<u64>), FileError> {
        let headers = [("x-meridian-usage", "true".to_owned())];
        let response = self.call(Method::HEAD, &format!("/{bucket}"), &headers, Bytes::new()).await?;
        let number = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok()?.parse().ok());
        Ok((number("x-meridian-used-bytes"), number("x-meridian-quota-bytes")))
    }

    /// Begins the upload of a new file, or with `is_rewrite` of its next version. It `may_edit` the current one.
    pub(crate) async fn begin_upload(
        &self,
        (bucket, key): (&str, &str),
        metadata: &[(String, String)],
        (is_rewrite, may_edit): (bool, bool),
    ) -> Result<String, FileError> {
        let names = metadata_headers(metadata);
        let path = format!("{}?uploads", path_of(bucket, key));
        let mut headers = borrowed(&names);
        headers.extend(attribute_header(key, is_rewrite));
        headers.extend(may_edit.then(|| (EDIT_HEADER, "true".to_owned())));
        let response = self.call(Method::POST, &path, &headers, Bytes::new()).await?;
        xml::text(&text_of(&response), "UploadId")
            .ok_or_else(|| FileError::Failed("the store returned no upload id".to_owned()))
    }

    /// Uploads one part. Part numbers start at 1.
    pub(crate) async fn upload_part(
        &self,
        (bucket, key): (&str, &str),
        upload: &str,
        number: u32,
        body: Bytes,
    ) -> Result<UploadedPart, FileError> {
        let (path, size) = (part_path(bucket, key, upload, number), body.len() as u64);
        let response = self.call(Method::PUT, &path, &[], body).await?;
        Ok(UploadedPart { etag: head_of(response.headers()).etag, size })
    }

    /// Creates a part by copying `range` from the existing object with the same key. That object must have this `etag`.
    pub(crate) async fn copy_part(
        &self,
        (bucket, key): (&str, &str),
        upload: &str,
        number: u32,
        etag: &str,
        range: std::ops::Range<u64>,
    ) -> Result<UploadedPart, FileError> {
        let headers = [
            ("x-amz-copy-source", path_of(bucket, key)),
            ("x-amz-copy-source-if-match", format!("\"{etag}\"")),
            ("x-amz-copy-source-range", format!("bytes={}-{}", range.start, range.end - 1)),
        ];
        let response = self.call(Method::PUT, &part_path(bucket, key, upload, number), &headers, Bytes::new()).await;
        let response = of_version(response)?;
        let etag = xml::text(&text_of(&response), "ETag").unwrap_or_default();
        Ok(UploadedPart { etag: etag.trim_matches('"').to_owned(), size: range.end - range.start })
    }

    /// Assembles the object from its parts and returns its ETag. `base` and the errors are as for `put_version`.
    pub(crate) async fn complete_upload(
        &self,
        (bucket, key): (&str, &str),
        upload: &str,
        parts: impl Iterator<Item = (u32, String)>,
        base: Option<&str>,
        metadata: &[(String, String)],
    ) -> Result<String, FileError> {
        let mut document = "<CompleteMultipartUpload>".to_owned();
        for (number, etag) in parts {
            let etag = escaped(&format!("\"{etag}\""));
            document.push_str(&format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"));
        }
        document.push_str("</CompleteMultipartUpload>");
        let path = format!("{}?uploadId={}", path_of(bucket, key), percent_encoded(upload, ""));
        let response = of_version(self.call(Method::POST, &path, &conditions(base, metadata), document.into()).await)?;
        Ok(xml::text(&text_of(&response), "ETag").unwrap_or_default().trim_matches('"').to_owned())
    }

    pub(crate) async fn abort_upload(&self, bucket: &str, key: &str, upload: &str) -> Result<(), FileError> {
        let path = format!("{}?uploadId={}", path_of(bucket, key), percent_encoded(upload, ""));
        match self.call(Method::DELETE, &path, &[], Bytes::new()).await {
            Ok(_) | Err(FileError::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<Response<Bytes>, FileError> {
        outcome_of(&method, self.repeat(method.clone(), path, headers, body).await.0?)
    }

    /// Sends a request until the response is not a temporary failure. Also returns whether the request was sent more
    /// than once, in which case an earlier attempt may have had an effect.
    async fn repeat(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> (Result<Response<Bytes>, FileError>, bool) {
        let hash = PayloadHash::of(&body);
        let deadline = Instant::now() + self.retry_for;
        let (mut backoff, mut is_repeated) = (Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX), false);
        loop {
            let reason = match self.attempt(&method, path, headers, &hash, body.clone()).await {
                Ok(response) => match self.noted(&response) {
                    None => {
                        self.note_written(&method, response.headers());
                        return (Ok(response), is_repeated);
                    }
                    Some(reason) => reason,
                },
                Err(reason) => reason,
            };
            let delay = backoff.next_pause();
            if Instant::now() + delay >= deadline {
                tracing::warn!(%method, path, reason, "an S3 request failed; giving up");
                return (Err(FileError::Unavailable(reason)), is_repeated);
            }
            is_repeated = true;
            tracing::debug!(%method, path, reason, "an S3 request failed; retrying");
            tokio::time::sleep(delay).await;
        }
    }

    /// Updates the clock offset from the response's `Date` header. Returns the failure reason if a retry may succeed.
    fn noted(&self, response: &Response<Bytes>) -> Option<String> {
        if let Some(unix_ms) = unix_ms_of(response.headers(), "date") {
            let ahead_ms = unix_ms as i64 - self.clock.wall().unix_ms() as i64;
            self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        }
        temporary_failure(response)
    }

    async fn attempt(
        &self,
        method: &Method,
        path: &str,
        headers: &[(&str, String)],
        hash: &PayloadHash,
        body: Bytes,
    ) -> Result<Response<Bytes>, String> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.transport.endpoint()));
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes()); // metadata may be non-ASCII
        }
        if !method.is_safe() && self.written.is_some() {
            request = request.header(LOCAL_CONDITIONS.0, LOCAL_CONDITIONS.1);
        }
        if matches!(*method, Method::PUT | Method::POST) {
            request = request.header(CONTENT_LENGTH, body.len()); // hyper sends none for an empty body
        }
        let request = self.signer.sign(request, &PayloadClaim::Hash(*hash), body);
        self.transport.send(request.map_err(|error| error.to_string())?).await
    }
}

/// The failure reason, if the response is a temporary failure that is worth a retry.
fn temporary_failure(response: &Response<Bytes>) -> Option<String> {
    let is_temporary = matches!(
        response.status(),
        StatusCode::INTERNAL_SERVER_ERROR
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::REQUEST_TIMEOUT
    );
    is_temporary.then(|| refusal_of(response))
}

fn refusal_of(response: &Response<Bytes>) -> String {
    let text = text_of(response);
    match (xml::text(&text, "Code"), xml::text(&text, "Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => format!("the store responded {}", response.status()),
    }
}

fn outcome_of(method: &Method, response: Response<Bytes>) -> Result<Response<Bytes>, FileError> {
    match response.status() {
        status if status.is_success() => Ok(response),
        StatusCode::NOT_FOUND if *method == Method::HEAD => Err(FileError::NotFound), // it has no body with a code
        _ => Err(error_of(&response)),
    }
}

/// A missing file is recognized by the code and not by the status, which a proxy or a lost upload causes too.
fn error_of(response: &Response<Bytes>) -> FileError {
    let code = xml::text(&text_of(response), "Code").unwrap_or_default();
    match (response.status(), code.as_str()) {
        (_, "NoSuchKey" | "NoSuchBucket") => FileError::NotFound,
        (StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT, _)
        | (_, "PreconditionFailed" | "ConditionalRequestConflict") => FileError::Changed,
        (_, code) if code.contains("Quota") => FileError::NoSpace(refusal_of(response)),
        (StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED, _) | (_, "AccessDenied") => {
            FileError::Denied(refusal_of(response))
        }
        (StatusCode::INSUFFICIENT_STORAGE, _) => FileError::NoSpace(refusal_of(response)),
        (_, "EntityTooLarge") => FileError::TooLarge,
        (_, "KeyTooLongError") => FileError::LongName,
        _ => FileError::Failed(refusal_of(response)),
    }
}

/// Checks the body for an error: a slow CopyObject or CompleteMultipartUpload may fail after sending status 200.
fn checked(response: &Response<Bytes>) -> Result<(), FileError> {
    if xml::text(&text_of(response), "Error").is_none() { Ok(()) } else { Err(error_of(response)) }
}

/// Checks the response to a request that names a version of an object. A deleted object counts as changed.
fn of_version(response: Result<Response<Bytes>, FileError>) -> Result<Response<Bytes>, FileError> {
    match response.and_then(|response| checked(&response).map(|()| response)) {
        Err(FileError::NotFound) => Err(FileError::Changed),
        response => response,
    }
}

/// Like `condition_header`. The object must also be the file that `metadata` describes, because another file may have
/// its name and its ETag.
fn conditions(base: Option<&str>, metadata: &[(String, String)]) -> Vec<(&'static str, String)> {
    [condition_header(base)].into_iter().chain(file_header(metadata).filter(|_| base.is_some())).collect()
}

fn file_header(metadata: &[(String, String)]) -> Option<(&'static str, String)> {
    crate::attributes::stored_id(metadata).map(|id| ("x-meridian-if-file", id.to_owned()))
}

/// The condition that the object has the ETag `base`, or with `None` that it does not exist.
fn condition_header(base: Option<&str>) -> (&'static str, String) {
    base.map_or_else(|| ("if-none-match", "*".to_owned()), |etag| ("if-match", format!("\"{etag}\"")))
}

/// A rewritten file keeps the attributes of its object. A new file gets the media type of its name.
fn attribute_header(key: &str, is_rewrite: bool) -> Option<(&'static str, String)> {
    match is_rewrite {
        true => Some((KEEP_HEADER, "true".to_owned())),
        false => media_type(key).map(|media_type| ("content-type", media_type.to_owned())),
    }
}

fn text_of(response: &Response<Bytes>) -> String {
    String::from_utf8_lossy(response.body()).into_owned()
}

fn path_of(bucket: &str, key: &str) -> String {
    format!("/{bucket}/{}", percent_encoded(key, "/"))
}

fn part_path(bucket: &str, key: &str, upload: &str, number: u32) -> String {
    format!("{}?partNumber={number}&uploadId={}", path_of(bucket, key), percent_encoded(upload, ""))
}

fn metadata_headers(metadata: &[(String, String)]) -> Vec<(String, String)> {
    metadata.iter().map(|(name, value)| (format!("{METADATA_PREFIX}{name}"), value.clone())).collect()
}

fn borrowed(headers: &[(String, String)]) -> Vec<(&str, String)> {
    headers.iter().map(|(name, value)| (name.as_str(), value.clone())).collect()
}

fn head_of(headers: &HeaderMap) -> ObjectHead {
    let text = |name: &str| headers.get(name).and_then(|value| std::str::from_utf8(value.as_bytes()).ok());
    let metadata = headers.iter().filter_map(|(name, value)| {
        let name = name.as_str().strip_prefix(METADATA_PREFIX)?;
        Some((name.to_owned(), std::str::from_utf8(value.as_bytes()).ok()?.to_owned()))
    });
    ObjectHead {
        etag: text("etag").unwrap_or_default().trim_matches('"').to_owned(),
        size: text("content-length").and_then(|size| size.parse().ok()).unwrap_or_default(),
        stored_ns: i128::from(unix_ms_of(headers, "last-modified").unwrap_or_default()) * 1_000_000,
        metadata: metadata.collect(),
    }
}

/// A header with a time, in milliseconds since 1970.
fn unix_ms_of(headers: &HeaderMap, name: &str) -> Option<u64> {
    let time = httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()?;
    u64::try_from(time.duration_since(std::time::UNIX_EPOCH).ok()?.as_millis()).ok()
}

fn page_of(document: &str) -> Option<Page> {
    fn text<'e>(element: &'e Element, name: &str) -> Option<&'e str> {
        Some(&element.child(name)?.text)
    }
    let listing = Element::parse(document).ok()?;
    // Every listing has this element. Without it, any document would count as an empty directory.
    let is_truncated: bool = text(&listing, "IsTruncated")?.parse().ok()?;
    let mut page = Page::default();
    for object in listing.all("Contents") {
        let metadata = object.all("Metadata");
        let metadata =
            metadata.map(|pair| Some((text(pair, "Name")?.to_owned(), percent_decoded(text(pair, "Value")?)?)));
        let head = ObjectHead {
            etag: text(object, "ETag")?.trim_matches('"').to_owned(),
            size: text(object, "Size")?.parse().ok()?,
            stored_ns: i128::from(unix_s(text(object, "LastModified")?)?) * 1_000_000_000,
            metadata: metadata.collect::<Option<_>>()?,
        };
        page.objects.push((form_decoded(text(object, "Key")?)?, head));
    }
    for prefixes in listing.all("CommonPrefixes") {
        page.prefixes.push(form_decoded(text(prefixes, "Prefix")?)?);
    }
    if is_truncated {
        page.next = Some(text(&listing, "NextContinuationToken")?.to_owned());
    }
    Some(page)
}

/// Seconds since 1970 of a time such as `2026-12-24T05:28:40.000Z`.
fn unix_s(time: &str) -> Option<i64> {
    let number = |range: std::ops::Range<usize>| time.get(range)?.parse::<i64>().ok();
    let (year, month, day) = (number(0..4)?, number(5..7)?, number(8..10)?);
    let (hour, minute, second) = (number(11..13)?, number(14..16)?, number(17..19)?);
    // Days since 1970 in the proleptic Gregorian calendar, with years that begin in March.
    let years = if month <= 2 { year - 1 } else { year };
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let day_of_era =
        years.rem_euclid(400) * 365 + years.rem_euclid(400) / 4 - years.rem_euclid(400) / 100 + day_of_year;
    let days = years.div_euclid(400) * 146_097 + day_of_era - 719_468;
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

#[cfg(test)]
mod tests;
