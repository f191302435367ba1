//! An S3 client that signs its requests with the credentials of one user.
//!
//! If an endpoint does not respond, the client repeats the request until `retry_for` has passed. If the transport has
//! several endpoints, the repeated request may go to another endpoint. All requests are repeated in this way, including
//! writes.
//!
//! Four headers enable features of Meridian that S3 does not have. Other stores ignore them (ADR 0208):
//!
//! ```text
//! x-meridian-move: true       CopyObject also removes the source, without moving bytes if it can. The result then
//!                             has the element `Moved`
//! x-meridian-in-place: true   CopyObject of an object onto itself only replaces its user metadata
//! x-meridian-metadata: true   ListObjectsV2 also returns the POSIX attributes of each object
//! x-meridian-usage: true      HeadBucket also returns the used bytes and the quota of the bucket
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use meridian_env::Clock;
use meridian_sigv4::{Credentials, PayloadHash, Scope};
use tokio::time::Instant;

use crate::error::FileError;
use crate::text::{element, elements, escaped, form_decoded, percent_decoded, percent_encoded};

const METADATA_PREFIX: &str = "x-amz-meta-";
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
    credentials: Arc<Credentials>,
    clock: Arc<dyn Clock>,
    retry_for: Duration,
    /// How far the store's clock is ahead of the local clock, according to the store's last response.
    ahead_ms: Arc<AtomicI64>,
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
        Self { transport, credentials: Arc::new(credentials), clock, retry_for, ahead_ms: Arc::default() }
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
    /// `NotFound`, or the errors of any request: `Denied`, `NoSpace`, `Failed`.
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
        let names = metadata_headers(metadata);
        let mut headers = borrowed(&names);
        headers.extend(condition);
        let size = body.len() as u64;
        let (stored, is_repeated) = self.repeat(Method::PUT, &path_of(bucket, key), &headers, body).await;
        match stored {
            Ok(response) => Ok(head_of(response.headers()).etag),
            // The condition may have failed because an earlier attempt stored the object and its response was lost. To
            // detect this, compare the stored size and metadata. The metadata of a file contains its modification time,
            // so another client's object can't be mistaken for this one.
            Err(FileError::Changed) if is_repeated && !metadata.is_empty() => {
                let head = self.head(bucket, key).await?;
                let is_same = head.size == size && metadata.iter().all(|pair| head.metadata.contains(pair));
                if is_same { Ok(head.etag) } else { Err(FileError::Changed) }
            }
            Err(error) => Err(error),
        }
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
        let response = response.map_err(|error| if error == FileError::Changed { FileError::Exists } else { error })?;
        checked(&response)?;
        if element(&text_of(&response), "Moved").is_some() {
            return Ok(());
        }
        self.delete(bucket, from).await
    }

    /// Copies an object within a bucket.
    pub async fn copy(&self, bucket: &str, from: &str, to: &str) -> Result<(), FileError> {
        let headers = [("x-amz-copy-source", path_of(bucket, from))];
        checked(&self.call(Method::PUT, &path_of(bucket, to), &headers, Bytes::new()).await?)
    }

    /// Replaces the user metadata of an object. Returns its ETag.
    pub async fn set_metadata(
        &self,
        bucket: &str,
        key: &str,
        metadata: &[(String, String)],
    ) -> Result<String, FileError> {
        let path = path_of(bucket, key);
        let names = metadata_headers(metadata);
        let mut headers = borrowed(&names);
        headers.extend([
            ("x-amz-copy-source", path.clone()),
            ("x-amz-metadata-directive", "REPLACE".to_owned()),
            ("x-meridian-in-place", "true".to_owned()),
        ]);
        let response = self.call(Method::PUT, &path, &headers, Bytes::new()).await?;
        checked(&response)?;
        Ok(element(&text_of(&response), "ETag").unwrap_or_default().trim_matches('"').to_owned())
    }

    /// One page of the keys that begin with `prefix`. With `delimiter`, keys in subdirectories are grouped into common
    /// prefixes.
    pub(crate) async fn list(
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
        let text = text_of(&response);
        Ok(elements(&text, "Bucket").into_iter().filter_map(|bucket| element(bucket, "Name")).collect())
    }

    /// Checks that the user can use a bucket.
    ///
    /// # Errors
    /// `NotFound`, `Denied`.
    pub async fn check_bucket(&self, bucket: &str) -> Result<(), FileError> {
        self.call(Method::HEAD, &format!("/{bucket}"), &[], Bytes::new()).await.map(drop)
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

    /// Checks that the user may write an object, without changing anything.
    ///
    /// # Errors
    /// `Denied`.
    pub async fn check_write(&self, bucket: &str, key: &str) -> Result<(), FileError> {
        let upload = self.begin_upload((bucket, key), &[]).await?;
        self.abort_upload((bucket, key), &upload).await
    }

    pub(crate) async fn begin_upload(
        &self,
        (bucket, key): (&str, &str),
        metadata: &[(String, String)],
    ) -> Result<String, FileError> {
        let names = metadata_headers(metadata);
        let path = format!("{}?uploads", path_of(bucket, key));
        let response = self.call(Method::POST, &path, &borrowed(&names), Bytes::new()).await?;
        element(&text_of(&response), "UploadId")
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
        let response = self.call(Method::PUT, &part_path(bucket, key, upload, number), &headers, Bytes::new()).await?;
        checked(&response)?;
        let etag = element(&text_of(&response), "ETag").unwrap_or_default();
        Ok(UploadedPart { etag: etag.trim_matches('"').to_owned(), size: range.end - range.start })
    }

    /// Assembles the object from its parts and returns its ETag.
    pub(crate) async fn complete_upload(
        &self,
        (bucket, key): (&str, &str),
        upload: &str,
        parts: impl Iterator<Item = (u32, String)>,
    ) -> Result<String, FileError> {
        let mut document = "<CompleteMultipartUpload>".to_owned();
        for (number, etag) in parts {
            let etag = escaped(&format!("\"{etag}\""));
            document.push_str(&format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"));
        }
        document.push_str("</CompleteMultipartUpload>");
        let path = format!("{}?uploadId={}", path_of(bucket, key), percent_encoded(upload, ""));
        let response = self.call(Method::POST, &path, &[], document.into()).await?;
        checked(&response)?;
        Ok(element(&text_of(&response), "ETag").unwrap_or_default().trim_matches('"').to_owned())
    }

    pub(crate) async fn abort_upload(&self, (bucket, key): (&str, &str), upload: &str) -> Result<(), FileError> {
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
        self.repeat(method, path, headers, body).await.0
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
        let (mut delay, mut is_repeated) = (RETRY_DELAY_MIN, false);
        loop {
            let reason = match self.attempt(&method, path, headers, &hash, body.clone()).await {
                Ok(response) => match self.noted(&response) {
                    None => return (outcome_of(response), is_repeated),
                    Some(reason) => reason,
                },
                Err(reason) => reason,
            };
            if Instant::now() + delay >= deadline {
                tracing::warn!(%method, path, reason, "an S3 request failed; giving up");
                return (Err(FileError::Failed(reason)), is_repeated);
            }
            is_repeated = true;
            tracing::debug!(%method, path, reason, "an S3 request failed; retrying");
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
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
        let (mut parts, ()) = request.body(()).map_err(|error| error.to_string())?.into_parts();
        if matches!(*method, Method::PUT | Method::POST) {
            parts.headers.insert(CONTENT_LENGTH, body.len().into()); // hyper sends none for an empty body
        }
        let (scope, now_ms) = (Scope::new("us-east-1", "s3"), self.clock.wall().unix_ms());
        meridian_sigv4::sign(&mut parts, hash, &self.credentials, &scope, now_ms).map_err(|error| error.to_string())?;
        self.transport.send(Request::from_parts(parts, body)).await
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
    match (element(&text, "Code"), element(&text, "Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => format!("the store responded {}", response.status()),
    }
}

fn outcome_of(response: Response<Bytes>) -> Result<Response<Bytes>, FileError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let code = element(&text_of(&response), "Code").unwrap_or_default();
    Err(match status {
        StatusCode::NOT_FOUND => FileError::NotFound,
        StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT => FileError::Changed,
        StatusCode::FORBIDDEN if code.contains("Quota") => FileError::NoSpace(refusal_of(&response)),
        StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => FileError::Denied(refusal_of(&response)),
        StatusCode::INSUFFICIENT_STORAGE => FileError::NoSpace(refusal_of(&response)),
        _ if code == "EntityTooLarge" => FileError::TooLarge,
        _ if code == "KeyTooLongError" => FileError::LongName,
        _ => FileError::Failed(refusal_of(&response)),
    })
}

/// Checks the body for an error: a slow CopyObject or CompleteMultipartUpload may fail after sending status 200.
fn checked(response: &Response<Bytes>) -> Result<(), FileError> {
    let text = text_of(response);
    match elements(&text, "Error").first() {
        None => Ok(()),
        Some(error) => Err(FileError::Failed(element(error, "Message").unwrap_or_default())),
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

fn page_of(xml: &str) -> Option<Page> {
    let mut page = Page::default();
    for object in elements(xml, "Contents") {
        let metadata = elements(object, "Metadata")
            .into_iter()
            .map(|pair| Some((element(pair, "Name")?, percent_decoded(&element(pair, "Value")?)?)));
        let head = ObjectHead {
            etag: element(object, "ETag")?.trim_matches('"').to_owned(),
            size: element(object, "Size")?.parse().ok()?,
            stored_ns: i128::from(unix_s(&element(object, "LastModified")?)?) * 1_000_000_000,
            metadata: metadata.collect::<Option<_>>()?,
        };
        page.objects.push((form_decoded(&element(object, "Key")?)?, head));
    }
    for prefixes in elements(xml, "CommonPrefixes") {
        page.prefixes.push(form_decoded(&element(prefixes, "Prefix")?)?);
    }
    if element(xml, "IsTruncated").as_deref() == Some("true") {
        page.next = Some(element(xml, "NextContinuationToken")?);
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
mod tests {
    use super::*;

    #[test]
    fn times_of_listings_are_read() {
        for (time, expected) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("2000-02-29T12:00:01.000Z", 951_825_601),
            ("2026-12-24T05:28:40Z", 1_798_090_120),
        ] {
            assert_eq!(unix_s(time), Some(expected), "{time}");
        }
        assert_eq!(unix_s("yesterday"), None);
    }

    #[test]
    fn a_listing_page_is_parsed_into_objects_and_common_prefixes() {
        let xml = "<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>\
            <Contents><Key>a+b</Key><LastModified>1970-01-01T00:00:02.000Z</LastModified><ETag>&quot;e&quot;</ETag>\
            <Size>5</Size><Metadata><Name>mode</Name><Value>33188</Value></Metadata></Contents>\
            <CommonPrefixes><Prefix>d%C3%A9/</Prefix></CommonPrefixes></ListBucketResult>";
        let page = page_of(xml).unwrap();
        let metadata = vec![("mode".to_owned(), "33188".to_owned())];
        let head = ObjectHead { etag: "e".to_owned(), size: 5, stored_ns: 2_000_000_000, metadata };
        assert_eq!(page.objects, [("a b".to_owned(), head)]);
        assert_eq!((page.prefixes, page.next.as_deref()), (vec!["dé/".to_owned()], Some("t")));
    }
}
