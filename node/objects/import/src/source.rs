//! The S3 client for the source of an import: one bucket at one endpoint, with signed requests and streamed bodies.
//!
//! It handles the responses of AWS, MinIO, SeaweedFS and Garage (`docs/migrate.md` lists the differences): object keys
//! are URL-decoded only if the response declares that encoding, and a bucket without versions is listed with
//! `ListObjectsV2`.
//!
//! Invariants: every request has a deadline, and reading a body fails if no byte arrives for `IDLE_MAX`; a page of a
//! listing contains all versions of each of its keys; a key never names another object (see `addressing`).

mod addressing;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::SERVER;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use meridian_authorities::{Authorities, client_config};
use meridian_env::SystemClock;
use meridian_object::{ByteStream, StreamError};
use meridian_outside::{Dependency, DependencyKind, Watched};
use meridian_s3_client::xml::{Element, XmlError};
use meridian_s3_client::{HttpClient, RequestBody, SendError, Signer, read_body, whole_body};
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash, Scope, SecretKey};
use meridian_workers::Pacer;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::addressing::{Address, LiteralForms};
use crate::link::ImportLink;
use crate::object_head::{ObjectHead, unix_ms, unquoted};
use crate::reconcile::SourceVersion;

const PROBED_PREFIX: &str = ".meridian-probe";
/// A listing fails after so many empty pages in a row.
const EMPTY_PAGES_MAX: usize = 100_000;
/// A listing with a larger object, in bytes, is damaged: no store allows a PiB.
const LISTED_SIZE_MAX: u64 = 1 << 50;
/// The timeout for the headers of a response, and for a body that is read into memory.
const RESPONSE_WAIT: Duration = Duration::from_secs(30);
/// The lowest expected upload rate to the source, in bytes per second. It determines the timeout of `Source::put`,
/// which writes an object from Meridian back to the source.
const WRITTEN_PER_SECOND_MIN: u64 = 1 << 20;
/// How long a body may pause.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The longest response that is read into memory.
const RESPONSE_SIZE_MAX: usize = 16 << 20;
/// The maximum number of versions on one page of a listing, as in S3.
const PAGE_MAX: usize = 1000;
/// The page size for listing the versions of a single key.
const PAGE_OF_KEY: usize = 50;
/// How long the client caches whether the bucket has versions.
const TRAITS_KNOWN_FOR: Duration = Duration::from_secs(60);
/// The maximum number of versions of one key. The limit exists because the import compares all versions of a key in
/// memory.
const VERSIONS_OF_KEY_MAX: usize = 100_000;

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The source returned an error. `code` is the S3 error code, or empty.
    #[error("the source responded {status} {code}: {message}")]
    Refused { status: StatusCode, code: String, message: String },
    #[error("the source can't be reached: {0}")]
    Unreachable(String),
    #[error(transparent)]
    Malformed(#[from] XmlError),
    #[error("{0}")]
    Invalid(String),
    /// The source has no object with this key, and the key was not sent to it.
    #[error("the source may treat a key with `..`, `.`, `//`, `\\` or a leading `/` as the name of another object")]
    Unaddressable,
}

impl SourceError {
    /// Whether the object does not exist. `NoSuchBucket` does not count, because the objects may still exist: the
    /// bucket may have another name, or its disk may not be mounted.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { status: StatusCode::NOT_FOUND, code, .. } if code != "NoSuchBucket")
            || matches!(self, Self::Unaddressable)
    }

    /// The requested version is a delete marker.
    pub fn is_delete_marker(&self) -> bool {
        matches!(self, Self::Refused { status: StatusCode::METHOD_NOT_ALLOWED, .. })
    }

    /// The source does not support the request.
    pub fn is_unknown_request(&self) -> bool {
        let unknown = [StatusCode::NOT_IMPLEMENTED, StatusCode::METHOD_NOT_ALLOWED];
        matches!(self, Self::Refused { status, .. } if unknown.contains(status))
    }

    /// Whether the object is encrypted with a customer-provided key (SSE-C), and can't be read without that key.
    pub fn needs_customer_key(&self) -> bool {
        // The error codes differ, but every store mentions encryption in its message.
        let is_about_key = |message: &str| message.to_ascii_lowercase().contains("encrypt");
        matches!(self, Self::Refused { status: StatusCode::BAD_REQUEST, message, .. } if is_about_key(message))
    }
}

/// A page of keys, each with all of its versions, in the order of the source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourcePage {
    /// The keys. Each key comes with its versions, the newest version first.
    pub keys: Vec<(String, Vec<SourceVersion>)>,
    /// The last key, if more follow.
    pub next: Option<String>,
}

/// What a listing selects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection {
    pub prefix: String,
    pub delimiter: Option<String>,
    /// The listing begins after this key.
    pub after: Option<String>,
    /// The continuation token of the previous page.
    pub token: Option<String>,
    pub limit: usize,
}

/// A page of current objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CurrentPage {
    pub objects: Vec<(String, SourceVersion)>,
    pub common_prefixes: Vec<String>,
    pub truncated: bool,
    /// The continuation token for the next page, if this page is truncated.
    pub token: Option<String>,
}

/// How a source lists a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Traits {
    pub has_versions: bool,
    /// If true, keys are listed in directory order (`b/1` before `b-1`). If false, they are listed in byte order.
    pub is_tree_ordered: bool,
    pub is_minio: bool,
}

/// A client for one bucket.
pub struct Source {
    http: HttpClient,
    dependency: Dependency,
    endpoint: String,
    /// Empty for requests about the whole store.
    bucket: String,
    /// Empty, or a prefix with a final slash. Only the keys below it are seen, and without it.
    folder: String,
    signer: Signer,
    /// The cached `Traits` of the bucket, with the time when they were requested.
    traits: Mutex<Option<(Traits, Instant)>>,
    literal: Mutex<LiteralForms>,
    /// For all transfers together. 0 means no limit.
    bytes_per_second: u64,
    pacer: Mutex<Pacer>,
}

impl Source {
    /// # Errors
    /// `Invalid` for an `https` endpoint without any CA certificate.
    pub fn new(link: &ImportLink, secret_key: &str) -> Result<Self, SourceError> {
        let authorities = link.ca_pem.as_deref().map_or(Authorities::System, Authorities::Pem);
        let roots = link.endpoint.starts_with("https:").then(|| authorities.load()).transpose().map_err(|_| {
            let advice = "give the CA certificate with --source-ca-file";
            SourceError::Invalid(format!("{}: its certificate can't be verified; {advice}", link.endpoint))
        })?;
        let credentials = Credentials { access_key: link.access_key.clone(), secret_key: SecretKey::new(secret_key) };
        let place = format!("{}/", link.bucket.trim_end_matches('/'));
        let (bucket, folder) = place.split_once('/').unwrap_or_default();
        let name = format!("the source {}/{}", link.endpoint.trim_end_matches('/'), link.bucket);
        Ok(Self {
            http: HttpClient::new(client_config(roots), None),
            dependency: Dependency::new(DependencyKind::ImportSource, name),
            endpoint: link.endpoint.trim_end_matches('/').to_owned(),
            bucket: bucket.to_owned(),
            folder: folder.to_owned(),
            signer: Signer::new(credentials, Scope::new(link.region.clone(), "s3"), Arc::new(SystemClock::new())),
            traits: Mutex::new(None),
            literal: Mutex::default(),
            bytes_per_second: link.bytes_per_second,
            pacer: Mutex::default(),
        })
    }

    /// Another client for the same source, without the limit on the bandwidth.
    pub(crate) fn unlimited(&self, link: &ImportLink, secret_key: &str) -> Result<Self, SourceError> {
        Ok(Self { dependency: self.dependency.clone(), bytes_per_second: 0, ..Self::new(link, secret_key)? })
    }

    /// The probe lists a prefix without keys. That shows whether the source accepts the key, and has the bucket.
    pub(crate) fn watched(self: &Arc<Self>) -> Watched {
        self.dependency.probed_by(Arc::clone(self), |source: Arc<Self>| async move {
            let query = format!("list-type=2&max-keys=1&prefix={}", source.sent_key(PROBED_PREFIX));
            source.document(Address::BUCKET, &query).await.map(drop).map_err(|error| error.to_string())
        })
    }

    /// Sends a request without a body. `query` must already be percent-encoded.
    async fn send(
        &self,
        method: Method,
        key: Address<'_>,
        query: &str,
        headers: &[(&str, &str)],
    ) -> Result<Response<Incoming>, SourceError> {
        let claim = PayloadClaim::Hash(PayloadHash::of(&[]));
        self.send_body(method, key, query, headers, claim, whole_body(Bytes::new()), RESPONSE_WAIT).await
    }

    async fn send_body(
        &self,
        method: Method,
        key: Address<'_>,
        query: &str,
        headers: &[(&str, &str)],
        claim: PayloadClaim,
        body: RequestBody,
        wait: Duration,
    ) -> Result<Response<Incoming>, SourceError> {
        let path = key.path(&self.folder);
        let query = if query.is_empty() { String::new() } else { format!("?{query}") };
        let mut request =
            Request::builder().method(method).uri(format!("{}/{}{path}{query}", self.endpoint, self.bucket));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = self.signer.sign(request, &claim, body);
        let request = request.map_err(|error| SourceError::Invalid(format!("{}: {error}", self.endpoint)))?;
        let response = self.dependency.call(self.http.send(request, wait), fault).await.map_err(|error| {
            SourceError::Unreachable(match error {
                SendError::Timeout(_) => format!("{} did not respond within {} s", self.endpoint, wait.as_secs()),
                SendError::Failed(reason) => reason,
            })
        })?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let text = read_text(response).await.unwrap_or_default();
        let error = Element::parse(&text).unwrap_or_default();
        let (code, message) = (error.text_of("Code").to_owned(), error.text_of("Message").to_owned());
        Err(SourceError::Refused { status, code, message })
    }

    /// A key or a prefix, for the query of a listing.
    fn sent_key(&self, key: &str) -> String {
        encode(&format!("{}{key}", self.folder), true)
    }

    fn listed_key(&self, text: &str, is_encoded: bool) -> Result<String, SourceError> {
        let key = decoded(text, is_encoded)?.strip_prefix(&self.folder).map(str::to_owned);
        key.ok_or_else(|| SourceError::Invalid(format!("the source lists {text:?}, which is outside {}", self.folder)))
    }

    async fn document(&self, key: Address<'_>, query: &str) -> Result<Element, SourceError> {
        Ok(Element::parse(&read_text(self.send(Method::GET, key, query, &[]).await?).await?)?)
    }

    /// The document of one of the bucket's settings, such as `policy`.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn setting(&self, name: &str) -> Result<String, SourceError> {
        read_text(self.send(Method::GET, Address::BUCKET, name, &[]).await?).await
    }

    /// The names of all buckets. The client must have been created with an empty bucket name.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn buckets(&self) -> Result<Vec<String>, SourceError> {
        let document = self.document(Address::BUCKET, "").await?;
        let Some(buckets) = document.child("Buckets") else { return Ok(Vec::new()) };
        Ok(buckets.all("Bucket").map(|bucket| bucket.text_of("Name").to_owned()).collect())
    }

    /// How the source lists this bucket. The result is cached only for `TRAITS_KNOWN_FOR`, because versioning may be
    /// enabled at any time.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn traits(&self) -> Result<Traits, SourceError> {
        if let Some((known, at)) = *self.traits.lock()
            && at.elapsed() < TRAITS_KNOWN_FOR
        {
            return Ok(known);
        }
        let traits = match self.send(Method::GET, Address::BUCKET, "versioning", &[]).await {
            Ok(response) => {
                let server = response.headers().get(SERVER).and_then(|server| server.to_str().ok());
                let is_tree_ordered = server.is_some_and(|server| server.starts_with("SeaweedFS"));
                let is_minio = server.is_some_and(|server| server.starts_with("MinIO"));
                let has_versions = !Element::parse(&read_text(response).await?)?.text_of("Status").is_empty();
                // SeaweedFS skips keys between the pages of a version listing, but its object listings are complete.
                // Treat its buckets as unversioned, so that the object listing is used.
                Traits { has_versions: has_versions && !is_tree_ordered, is_tree_ordered, is_minio }
            }
            Err(error) if error.is_unknown_request() => {
                Traits { has_versions: false, is_tree_ordered: false, is_minio: false }
            }
            Err(error) => return Err(error),
        };
        *self.traits.lock() = Some((traits, Instant::now()));
        Ok(traits)
    }

    /// The version id that requests use for the null version; `None` for a bucket without versions.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn null_id(&self) -> Result<Option<&'static str>, SourceError> {
        Ok(self.traits().await?.has_versions.then_some("null"))
    }

    /// Whether the bucket exists.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn has_bucket(&self) -> Result<bool, SourceError> {
        match self.send(Method::HEAD, Address::BUCKET, "", &[]).await {
            Ok(_) => Ok(true),
            Err(SourceError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(false),
            // The access key may be denied access to the bucket itself and still be allowed to read its objects.
            Err(SourceError::Refused { status: StatusCode::FORBIDDEN, .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// The next page of keys, each with all of its versions.
    ///
    /// # Errors
    /// `SourceError`; `Invalid` for a key with too many versions.
    pub async fn list(&self, after: Option<&str>) -> Result<SourcePage, SourceError> {
        self.list_with_prefix("", after).await
    }

    /// Like `list`, but returns only keys with this prefix.
    ///
    /// # Errors
    /// As `list`.
    pub async fn list_with_prefix(&self, prefix: &str, after: Option<&str>) -> Result<SourcePage, SourceError> {
        if self.traits().await?.has_versions {
            return self.list_versions(prefix, after, PAGE_MAX).await;
        }
        let (prefix, after) = (prefix.to_owned(), after.map(str::to_owned));
        let page = self.list_current(&Selection { prefix, after, limit: PAGE_MAX, ..Selection::default() }).await?;
        let next = page.objects.last().map(|(key, _)| key.clone()).filter(|_| page.truncated);
        Ok(SourcePage { keys: page.objects.into_iter().map(|(key, version)| (key, vec![version])).collect(), next })
    }

    /// All versions of one key, the newest first.
    ///
    /// # Errors
    /// As `list`.
    pub async fn versions_of(&self, key: &str) -> Result<Vec<SourceVersion>, SourceError> {
        // List with the key as the prefix. The key sorts before all longer keys, so it is on the first page.
        if self.traits().await?.has_versions {
            let page = self.list_versions(key, None, PAGE_OF_KEY).await?;
            let found = page.keys.into_iter().find(|(found, _)| found == key);
            return Ok(found.map(|(_, versions)| versions).unwrap_or_default());
        }
        // Use a listing, because HEAD and GET return the modification time only in whole seconds.
        let selection = Selection { prefix: key.to_owned(), limit: PAGE_OF_KEY, ..Selection::default() };
        let page = self.list_current(&selection).await?;
        Ok(page.objects.into_iter().find(|(found, _)| found == key).map(|(_, version)| version).into_iter().collect())
    }

    /// A key of the source that would be hidden or damaged if `key` were written. MinIO and SeaweedFS map keys to files
    /// and directories, so they can't keep both `a` and `a/b`.
    ///
    /// # Errors
    /// As `list`.
    pub async fn overlapping(&self, key: &str) -> Result<Option<String>, SourceError> {
        let traits = self.traits().await?;
        if !traits.is_minio && !traits.is_tree_ordered {
            return Ok(None);
        }
        for parent in key.match_indices('/').map(|(end, _)| &key[..end]).filter(|parent| !parent.is_empty()) {
            if !self.versions_of(parent).await?.is_empty() {
                return Ok(Some(parent.to_owned()));
            }
        }
        if key.ends_with('/') {
            return Ok(None);
        }
        Ok(self.list_with_prefix(&format!("{key}/"), None).await?.keys.into_iter().next().map(|(below, _)| below))
    }

    /// A page of versions that ends at a key boundary.
    async fn list_versions(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<SourcePage, SourceError> {
        let mut keys: Vec<(String, Vec<SourceVersion>)> = Vec::new();
        if !self.takes_prefix(prefix).await? {
            return Ok(SourcePage::default());
        }
        let mut marker = self.marker(after).await?.map(|after| (after, String::new()));
        loop {
            let mut query = format!("encoding-type=url&max-keys={limit}&prefix={}&versions", self.sent_key(prefix));
            if let Some((key, version)) = &marker {
                query.push_str(&format!("&key-marker={}", self.sent_key(key)));
                if !version.is_empty() {
                    query.push_str(&format!("&version-id-marker={}", encode(version, true)));
                }
            }
            let document = self.document(Address::BUCKET, &query).await?;
            let is_encoded = document.text_of("EncodingType") == "url";
            let entries = document.children.iter().filter(|entry| ["Version", "DeleteMarker"].contains(&&*entry.name));
            for entry in entries {
                let key = self.listed_key(entry.exact_text_of("Key"), is_encoded)?;
                if key.is_empty() {
                    continue; // the folder itself
                }
                let version = version_of(entry)?;
                match keys.last_mut().filter(|(last, _)| *last == key) {
                    Some((_, versions)) if versions.len() == VERSIONS_OF_KEY_MAX => {
                        let text = format!("{key} has more than {VERSIONS_OF_KEY_MAX} versions");
                        return Err(SourceError::Invalid(text));
                    }
                    Some((_, versions)) => versions.push(version),
                    None => keys.push((key, vec![version])),
                }
            }
            self.literal.lock().learn(prefix, keys.iter().map(|(key, _)| key));
            if document.text_of("IsTruncated") != "true" {
                return Ok(SourcePage { keys, next: None });
            }
            // The last key may have further versions on the next page.
            if keys.len() > 1 {
                keys.pop();
                let next = keys.last().map(|(key, _)| key.clone());
                return Ok(SourcePage { keys, next });
            }
            let next = self.listed_key(document.exact_text_of("NextKeyMarker"), is_encoded)?;
            let next = (next, document.text_of("NextVersionIdMarker").to_owned());
            if next.0.is_empty() || marker.as_ref() == Some(&next) {
                return Err(does_not_continue());
            }
            marker = Some(next);
        }
    }

    /// A page of current objects. Among many delete markers a store sends empty pages, which callers would mistake for
    /// the end of the listing. They are skipped.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn list_current(&self, selection: &Selection) -> Result<CurrentPage, SourceError> {
        let mut selection = selection.clone();
        for _ in 0..EMPTY_PAGES_MAX {
            let mut page = self.current_page(&selection).await?;
            page.objects.retain(|(key, _)| !key.is_empty()); // the folder itself
            if !page.truncated || !page.objects.is_empty() || !page.common_prefixes.is_empty() {
                return Ok(page);
            }
            if page.token.is_none() || page.token == selection.token {
                break;
            }
            selection.token = page.token;
        }
        Err(does_not_continue())
    }

    async fn current_page(&self, selection: &Selection) -> Result<CurrentPage, SourceError> {
        let Selection { prefix, delimiter, after, token, limit } = selection;
        if !self.takes_prefix(prefix).await? {
            return Ok(CurrentPage::default());
        }
        // A page must not consist of the folder itself.
        let limit = if *limit == 1 && !self.folder.is_empty() { 2 } else { *limit };
        let mut query = format!("encoding-type=url&list-type=2&max-keys={limit}&prefix={}", self.sent_key(prefix));
        if let Some(delimiter) = delimiter {
            query.push_str(&format!("&delimiter={}", encode(delimiter, true)));
        }
        if let Some(after) = self.marker(after.as_deref()).await? {
            query.push_str(&format!("&start-after={}", self.sent_key(&after)));
        }
        if let Some(token) = token {
            query.insert_str(0, &format!("continuation-token={}&", encode(token, true)));
        }
        let document = self.document(Address::BUCKET, &query).await?;
        let is_encoded = document.text_of("EncodingType") == "url";
        let mut page = CurrentPage { truncated: document.text_of("IsTruncated") == "true", ..CurrentPage::default() };
        for entry in document.all("Contents") {
            let version = SourceVersion { id: None, ..version_of(entry)? };
            page.objects.push((self.listed_key(entry.exact_text_of("Key"), is_encoded)?, version));
        }
        for prefix in document.all("CommonPrefixes") {
            page.common_prefixes.push(self.listed_key(prefix.exact_text_of("Prefix"), is_encoded)?);
        }
        self.literal.lock().learn(prefix, page.objects.iter().map(|(key, _)| key));
        if page.truncated {
            page.token = Some(document.text_of("NextContinuationToken").to_owned()).filter(|token| !token.is_empty());
        }
        Ok(page)
    }

    /// # Errors
    /// `SourceError`. If `version` is `None` and the current version is a delete marker, the error's `is_missing` is
    /// true.
    pub async fn head(&self, key: &str, version: Option<&str>) -> Result<ObjectHead, SourceError> {
        let key = self.address(key, version).await?;
        let response = self.send(Method::HEAD, key, &version_query(version, ""), &[]).await?;
        Ok(ObjectHead::of(response.headers()))
    }

    /// Sends HEAD for one part of an object. The returned size is the size of that part.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn head_part(&self, key: &str, version: Option<&str>, part: u16) -> Result<ObjectHead, SourceError> {
        let key = self.address(key, version).await?;
        let query = version_query(version, &format!("partNumber={part}"));
        Ok(ObjectHead::of(self.send(Method::HEAD, key, &query, &[]).await?.headers()))
    }

    /// The tags of an object.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn tags(&self, key: &str, version: Option<&str>) -> Result<Vec<(String, String)>, SourceError> {
        let key = self.address(key, version).await?;
        let document = self.document(key, &version_query(version, "tagging")).await?;
        let Some(set) = document.child("TagSet") else { return Ok(Vec::new()) };
        let text = |tag: &Element, name| tag.child(name).map(|element| element.text.clone()).unwrap_or_default();
        Ok(set.all("Tag").map(|tag| (text(tag, "Key"), text(tag, "Value"))).collect())
    }

    /// Whether the access key is denied a subresource of an object, such as `retention`.
    ///
    /// # Errors
    /// `SourceError`, unless the source responds that the object has no such subresource.
    pub async fn denies(&self, key: &str, version: Option<&str>, subresource: &str) -> Result<bool, SourceError> {
        let key = self.address(key, version).await?;
        match self.send(Method::GET, key, &version_query(version, subresource), &[]).await {
            Ok(_) => Ok(false),
            Err(SourceError::Refused { status, .. }) if status.is_client_error() => Ok(status == StatusCode::FORBIDDEN),
            Err(error) if error.is_unknown_request() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Opens an object, or a range of it. If `etag` is given, the request succeeds only if the object still has that
    /// ETag.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn get(
        self: &Arc<Self>,
        key: &str,
        version: Option<&str>,
        etag: Option<&str>,
        range: Option<Range<u64>>,
    ) -> Result<(ObjectHead, ByteStream), SourceError> {
        let key = self.address(key, version).await?;
        let length = range.as_ref().map(|range| range.end - range.start);
        let range = range.map(|range| format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
        let etag = etag.map(|etag| format!("\"{etag}\""));
        let mut headers = vec![("x-amz-checksum-mode", "ENABLED")];
        headers.extend(range.as_deref().map(|range| ("range", range)));
        headers.extend(etag.as_deref().map(|etag| ("if-match", etag)));
        let response = self.send(Method::GET, key, &version_query(version, ""), &headers).await?;
        let (parts, body) = response.into_parts();
        let head = ObjectHead::of(&parts.headers);
        if length.is_some_and(|length| length != head.size) {
            return Err(SourceError::Invalid(format!("the source sent {} bytes instead of the range", head.size)));
        }
        Ok((head, paced(body, Arc::clone(self))))
    }

    /// Writes an object.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn put(
        &self,
        key: &str,
        headers: &[(&str, &str)],
        size: u64,
        body: RequestBody,
    ) -> Result<(), SourceError> {
        let key = self.address(key, None).await?;
        let length = size.to_string();
        let mut headers = headers.to_vec();
        headers.push(("content-length", &length));
        // The response comes only after the last byte is sent, so the timeout grows with the size.
        let wait = RESPONSE_WAIT + Duration::from_secs(size / WRITTEN_PER_SECOND_MIN);
        self.send_body(Method::PUT, key, "", &headers, PayloadClaim::Unsigned, body, wait).await.map(drop)
    }

    /// Deletes the current object.
    ///
    /// # Errors
    /// `SourceError`.
    pub async fn delete(&self, key: &str) -> Result<(), SourceError> {
        self.send(Method::DELETE, self.address(key, None).await?, "", &[]).await.map(drop)
    }
}

/// An import expects refusals, and 501 for what a store does not offer. The probe finds a key that no longer works.
fn fault(sent: &Result<Response<Incoming>, SendError>) -> Option<String> {
    match sent.as_ref().map(Response::status) {
        Ok(StatusCode::NOT_IMPLEMENTED) => None,
        Ok(status) => status.is_server_error().then(|| format!("it responded with {status}")),
        Err(error) => Some(format!("it can't be reached: {error}")),
    }
}

fn does_not_continue() -> SourceError {
    SourceError::Invalid("the source's listing does not continue".to_owned())
}

/// Streams the body of a response within the bandwidth limit.
fn paced(body: Incoming, source: Arc<Source>) -> ByteStream {
    let failed = |text: String| StreamError::Client(text);
    let pieces = stream::unfold(Some((body.into_data_stream(), source)), move |state| async move {
        let (mut body, source) = state?;
        match tokio::time::timeout(IDLE_MAX, body.next()).await {
            Ok(None) => None,
            Ok(Some(Ok(bytes))) => {
                if source.bytes_per_second > 0 {
                    let until =
                        source.pacer.lock().reserve_at_rate(Instant::now(), bytes.len(), source.bytes_per_second);
                    tokio::time::sleep_until(until).await;
                }
                Some((Ok(bytes), Some((body, source))))
            }
            Ok(Some(Err(error))) => Some((Err(failed(format!("the transfer from the source failed: {error}"))), None)),
            Err(_) => {
                let text = format!("the source sent nothing for {} s", IDLE_MAX.as_secs());
                Some((Err(failed(text)), None))
            }
        }
    });
    pieces.boxed()
}

async fn read_text(response: Response<Incoming>) -> Result<String, SourceError> {
    let body = read_body(response.into_body(), RESPONSE_SIZE_MAX, RESPONSE_WAIT);
    match tokio::time::timeout(RESPONSE_WAIT, body).await {
        Ok(Ok(body)) => Ok(String::from_utf8_lossy(&body).into_owned()),
        Ok(Err(error)) => Err(SourceError::Unreachable(error.to_string())),
        Err(_) => Err(SourceError::Unreachable("timed out reading a response".to_owned())),
    }
}

fn version_of(entry: &Element) -> Result<SourceVersion, SourceError> {
    let date = entry.text_of("LastModified");
    let modified_ms = unix_ms(date).ok_or_else(|| SourceError::Invalid(format!("{date:?} is not a date")))?;
    let etag = (entry.name != "DeleteMarker").then(|| unquoted(entry.text_of("ETag")));
    let id = Some(entry.text_of("VersionId").to_owned()).filter(|id| !id.is_empty() && id != "null");
    let size = entry.text_of("Size").parse().unwrap_or_default();
    if size > LISTED_SIZE_MAX {
        return Err(SourceError::Invalid(format!("{size} is not the size of an object")));
    }
    Ok(SourceVersion { id, modified_ms, etag, size })
}

fn decoded(text: &str, is_encoded: bool) -> Result<String, SourceError> {
    if !is_encoded {
        return Ok(text.to_owned());
    }
    let decoded = meridian_sigv4::form_decoded(text);
    decoded.ok_or_else(|| SourceError::Invalid(format!("{text:?} is not a URL-encoded key")))
}

/// The query string `more`, extended by the id of a version.
fn version_query(version: Option<&str>, more: &str) -> String {
    match version {
        None => more.to_owned(),
        Some(version) if more.is_empty() => format!("versionId={}", encode(version, true)),
        Some(version) => format!("{more}&versionId={}", encode(version, true)),
    }
}

/// Percent-encodes all but the unreserved characters of RFC 3986, and optionally slashes.
pub(crate) fn encode(text: &str, slashes_too: bool) -> String {
    meridian_sigv4::percent_encoded(text.as_bytes(), !slashes_too)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_minio_seaweedfs_and_garage_are_understood() {
        let minio = "<Version><Key>m+e%2Bt%C3%A4</Key><LastModified>2026-12-24T05:28:03.885Z</LastModified>\
                     <ETag>&#34;5d41402abc4b2a76b9719d911017c592&#34;</ETag><Size>5</Size><IsLatest>true</IsLatest>\
                     <VersionId>b59455c3-8c38-4ca6-8336-71f601f6cc38</VersionId></Version>";
        let entry = Element::parse(minio).unwrap();
        let version = version_of(&entry).unwrap();
        assert_eq!((version.size, version.modified_ms % 1000, version.id.unwrap().len()), (5, 885, 36));
        assert_eq!(version.etag.as_deref(), Some("5d41402abc4b2a76b9719d911017c592"));
        assert_eq!(decoded(entry.exact_text_of("Key"), true).unwrap(), "m e+tä");
        let seaweedfs = "<Version><Key>d/x</Key><VersionId>null</VersionId><ETag>&#34;5d&#34;</ETag><Size>5</Size>\
                         <LastModified>2026-12-24T05:28:03Z</LastModified></Version>";
        assert_eq!(version_of(&Element::parse(seaweedfs).unwrap()).unwrap().id, None);
        let marker = "<DeleteMarker><Key>k</Key><LastModified>2026-12-24T05:27:05.940Z</LastModified><ETag></ETag>\
                      <Size>0</Size><VersionId>9bbc02e5-4564-405d-8992-e092735c920a</VersionId></DeleteMarker>";
        assert_eq!(version_of(&Element::parse(marker).unwrap()).unwrap().etag, None);
        assert_eq!(decoded("a+b", false).unwrap(), "a+b");
    }

    #[test]
    fn queries_are_encoded() {
        assert_eq!(version_query(Some("a/b"), "tagging"), "tagging&versionId=a%2Fb");
        assert_eq!((version_query(None, ""), encode("ä/b c", false)), (String::new(), "%C3%A4/b%20c".to_owned()));
    }
}
