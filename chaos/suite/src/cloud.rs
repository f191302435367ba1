//! A cloud store with faults: as much of S3 as remotes use. It runs beside the clients, on both testbeds. Every bucket
//! exists. Of a signature, only the access key is checked.
//!
//! Invariant: no `Mode` changes what is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use md5::{Digest, Md5};
use meridian_env::net::TcpListener;
use meridian_env::{Clock, SystemClock};
use meridian_s3_client::xml::{escaped, texts};
use meridian_sigv4::{form_decoded, percent_decoded};

const ADDRESS: &str = "127.0.0.1:8100";
/// The options of `meridian remote add` for this store.
pub const OPTIONS: &str = "--url http://127.0.0.1:8100 --access-key first --secret-key secret";
/// Pages are short, so that small listings have several.
const PAGE_KEYS: usize = 20;
/// The smallest part of an upload, except for the last one, in bytes.
const PART_SIZE_MIN: usize = 5 << 20;
/// The delay of `Mode::Slow`. It is longer than a node waits for a read.
const DELAY: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Up,
    /// Connections are closed without a response.
    Down,
    /// A request takes effect at once, but its response is late.
    Slow,
    /// In each object or range that is read, one bit is inverted.
    WrongBytes,
}

/// Clones share their state.
#[derive(Clone, Default)]
pub struct Cloud(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    is_started: bool,
    mode: Mode,
    next_put_delay: Option<Duration>,
    /// A bit of the next object with this many bytes or more is stored wrongly.
    spoiled_size: Option<usize>,
    revoked: BTreeSet<String>,
    is_strict: bool,
    buckets: BTreeMap<String, BTreeMap<String, Object>>,
    /// The headers and the parts of each open upload.
    uploads: BTreeMap<String, (HeaderMap, BTreeMap<String, Bytes>)>,
    requests: BTreeMap<String, usize>,
}

struct Object {
    bytes: Bytes,
    etag: String,
    modified: Timestamp,
    /// Those of the request that wrote it.
    headers: HeaderMap,
}

impl Cloud {
    /// Does nothing if the store runs already.
    pub async fn start(&self) -> Result<()> {
        if std::mem::replace(&mut self.state().is_started, true) {
            return Ok(());
        }
        let (listener, cloud) = (TcpListener::bind(ADDRESS.parse()?).await?, self.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let cloud = cloud.clone();
                let service = service_fn(move |request| cloud.clone().respond(request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(())
    }

    pub fn is_started(&self) -> bool {
        self.state().is_started
    }

    pub fn set(&self, mode: Mode) {
        self.state().mode = mode;
    }

    /// The next PUT takes effect only after this time, even if its sender has given up.
    pub fn delay_next_put(&self, seconds: u64) {
        self.state().next_put_delay = Some(Duration::from_secs(seconds));
    }

    /// Inverts a bit in the middle of the next object or part of at least `size` bytes, before it is stored.
    pub fn spoil_next_write(&self, size: usize) {
        self.state().spoiled_size = Some(size);
    }

    /// From now on, keys of more than 255 bytes are refused, and so is metadata with the name `refused`.
    pub fn become_strict(&self) {
        self.state().is_strict = true;
    }

    pub fn revoke(&self, access_key: &str) {
        self.state().revoked.insert(format!("Credential={access_key}/"));
    }

    pub fn objects(&self, bucket: &str) -> BTreeMap<String, Bytes> {
        self.state().bucket(bucket).iter().map(|(key, object)| (key.clone(), object.bytes.clone())).collect()
    }

    pub fn put(&self, bucket: &str, key: &str, bytes: Bytes) {
        self.state().bucket(bucket).insert(key.to_owned(), Object::new(bytes, HeaderMap::new()));
    }

    pub fn remove(&self, bucket: &str, key: &str) {
        self.state().bucket(bucket).remove(key);
    }

    /// The number of requests with this method so far, also of failed ones, but without the periodic probes.
    pub fn requests(&self, method: &str) -> usize {
        self.state().requests.get(method).copied().unwrap_or(0)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a panic ends the run")
    }

    /// An error closes the connection.
    async fn respond(self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let delay = self.state().next_put_delay.take_if(|_| head.method == "PUT");
        if let Some(delay) = delay {
            let late = tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                self.state().perform(&head, body)
            });
            return Ok(late.await??.map(Full::new));
        }
        let response = self.state().perform(&head, body)?;
        if self.state().mode == Mode::Slow {
            tokio::time::sleep(DELAY).await;
        }
        Ok(response.map(Full::new))
    }
}

impl State {
    fn bucket(&mut self, name: &str) -> &mut BTreeMap<String, Object> {
        self.buckets.entry(name.to_owned()).or_default()
    }

    fn perform(&mut self, head: &Parts, mut body: Bytes) -> Result<Response<Bytes>> {
        if self.spoiled_size.take_if(|size| body.len() >= *size).is_some() {
            body = body.iter().enumerate().map(|(at, byte)| byte ^ u8::from(at == body.len() / 2)).collect();
        }
        let is_periodic = head.uri.path().ends_with("/.meridian-probe/missing");
        *self.requests.entry(head.method.to_string()).or_default() += usize::from(!is_periodic);
        ensure!(self.mode != Mode::Down);
        if header(head, "authorization").is_none_or(|text| self.revoked.iter().any(|key| text.contains(key))) {
            return error(403, "InvalidAccessKeyId");
        }
        let path = percent_decoded(&head.uri.path()[1..]).context("a path")?;
        let (bucket, key) = path.split_once('/').unwrap_or((&path, ""));
        if self.is_strict && key.len() > 255 {
            return error(400, "KeyTooLongError");
        }
        if self.is_strict && header(head, "x-amz-meta-refused").is_some() {
            return error(400, "MetadataTooLarge");
        }
        let (objects, method) = (self.buckets.entry(bucket.to_owned()).or_default(), head.method.as_str());
        let etag = objects.get(key).map(|object| object.etag.as_str());
        let matches = |name| header(head, name).map(|it| etag.is_some_and(|etag| it == "*" || etag.contains(it)));
        match (matches("if-match"), matches("if-none-match")) {
            (Some(_), _) if etag.is_none() => return error(404, "NoSuchKey"),
            (None | Some(true), Some(true)) if head.method.is_safe() => return error(304, "NotModified"),
            (Some(false), _) | (_, Some(true)) => return error(412, "PreconditionFailed"),
            _ => {}
        }
        let mut reply = (String::new(), String::new());
        match (method, parameter(head, "uploadId")) {
            (_, Some(id)) if !self.uploads.contains_key(&id) => return error(404, "NoSuchUpload"),
            ("GET", None) if key.is_empty() => reply.1 = list(objects, head),
            ("GET" | "HEAD", None) => {
                return objects.get(key).map_or_else(|| error(404, "NoSuchKey"), |it| it.read(head, self.mode));
            }
            ("PUT", None) if header(head, "x-amz-copy-source").is_none() => {
                objects.insert(key.to_owned(), Object::new(body, head.headers.clone()));
                reply.0.clone_from(&objects[key].etag);
            }
            ("PUT", None) => {
                let source = header(head, "x-amz-copy-source").and_then(percent_decoded).context("a source")?;
                let found = source.split_once('/').and_then(|(_, key)| objects.get(key));
                let Some(Object { bytes, headers, .. }) = found else { return error(404, "NoSuchKey") };
                objects.insert(key.to_owned(), Object::new(bytes.clone(), headers.clone()));
            }
            ("DELETE", None) => drop(objects.remove(key)),
            ("POST", None) if parameter(head, "uploads").is_some() => {
                let id = self.requests["POST"].to_string();
                reply.1 = format!("<Result><UploadId>{id}</UploadId></Result>");
                self.uploads.insert(id, (head.headers.clone(), BTreeMap::new()));
            }
            ("PUT", Some(id)) => {
                reply.0 = format!("\"{}\"", md5_of(&body));
                self.uploads.entry(id).or_default().1.insert(parameter(head, "partNumber").context("a part")?, body);
            }
            ("POST", Some(id)) => {
                let (headers, mut parts) = self.uploads.remove(&id).context("an upload")?;
                let numbers = texts(str::from_utf8(&body)?, "PartNumber");
                let parts: Vec<Bytes> = numbers.iter().filter_map(|number| parts.remove(number)).collect();
                if parts.len() < numbers.len() || parts.iter().rev().skip(1).any(|part| part.len() < PART_SIZE_MIN) {
                    return error(400, "InvalidPart");
                }
                let digests: Vec<u8> = parts.iter().flat_map(Md5::digest).collect();
                let etag = format!("\"{}-{}\"", md5_of(&digests), parts.len());
                reply.1 = format!("<Result><ETag>{etag}</ETag></Result>");
                objects.insert(key.to_owned(), Object { etag, ..Object::new(parts.concat().into(), headers) });
            }
            ("DELETE", Some(id)) => drop(self.uploads.remove(&id)),
            _ => return error(501, "NotImplemented"),
        }
        let (etag, document) = reply;
        Ok(Response::builder().header("etag", etag).body(document.into())?)
    }
}

impl Object {
    fn new(bytes: Bytes, headers: HeaderMap) -> Self {
        let modified = Timestamp::from_second((SystemClock::new().wall().unix_ms() / 1000) as i64).unwrap_or_default();
        Self { etag: format!("\"{}\"", md5_of(&bytes)), bytes, modified, headers }
    }

    fn read(&self, head: &Parts, mode: Mode) -> Result<Response<Bytes>> {
        let modified = self.modified.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let mut response = Response::builder().header("etag", &self.etag).header("last-modified", modified);
        for (name, value) in self.headers.iter().filter(|(name, _)| *name != "content-length") {
            if ["x-amz-meta-", "content-", "cache-control"].iter().any(|kept| name.as_str().starts_with(kept)) {
                response = response.header(name, value);
            }
        }
        let (size, mut bytes) = (self.bytes.len(), self.bytes.clone());
        if let Some(bounds) = header(head, "range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) {
            let (start, end) = match bounds {
                ("", length) => (size.saturating_sub(length.parse()?), size),
                (first, "") => (first.parse()?, size),
                (first, last) => (first.parse()?, size.min(last.parse::<usize>()? + 1)),
            };
            if start >= end {
                return error(416, "InvalidRange");
            }
            response = response.status(206).header("content-range", format!("bytes {start}-{}/{size}", end - 1));
            bytes = bytes.slice(start..end);
        }
        if mode == Mode::WrongBytes && !bytes.is_empty() {
            let mut wrong = bytes.to_vec();
            wrong[bytes.len() / 2] ^= 1;
            bytes = wrong.into();
        }
        Ok(response.header("content-length", bytes.len()).body(bytes)?)
    }
}

fn list(objects: &BTreeMap<String, Object>, head: &Parts) -> String {
    let (prefix, delimiter) = (parameter(head, "prefix").unwrap_or_default(), parameter(head, "delimiter"));
    let after = parameter(head, "continuation-token").or(parameter(head, "start-after")).unwrap_or_default();
    let count_max = parameter(head, "max-keys").and_then(|it| it.parse().ok()).unwrap_or(PAGE_KEYS).clamp(1, PAGE_KEYS);
    let (mut page, mut next) = (BTreeMap::<&str, String>::new(), String::new());
    for (key, Object { bytes, etag, modified, .. }) in objects.iter().filter(|(key, _)| key.starts_with(&prefix)) {
        let folder =
            delimiter.as_ref().and_then(|it| key[prefix.len()..].find(it)).map(|at| &key[..=prefix.len() + at]);
        let name = folder.unwrap_or(key);
        if name <= after.as_str() {
            continue;
        }
        if let Some(last) = page.keys().nth(count_max - 1) {
            next = format!("<NextContinuationToken>{}</NextContinuationToken>", escaped(last));
            break;
        }
        let facts = format!("<Size>{}</Size><ETag>{etag}</ETag><LastModified>{modified}</LastModified>", bytes.len());
        let entry = match folder {
            Some(_) => format!("<CommonPrefixes><Prefix>{}</Prefix></CommonPrefixes>", escaped(name)),
            None => format!("<Contents><Key>{}</Key>{facts}</Contents>", escaped(name)),
        };
        page.insert(name, entry);
    }
    format!("<ListBucketResult>{}{next}</ListBucketResult>", page.into_values().collect::<String>())
}

fn header<'h>(head: &'h Parts, name: &str) -> Option<&'h str> {
    head.headers.get(name)?.to_str().ok()
}

fn parameter(head: &Parts, name: &str) -> Option<String> {
    let mut pairs = head.uri.query()?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    form_decoded(pairs.find(|pair| pair.0 == name)?.1)
}

fn md5_of(bytes: &[u8]) -> String {
    format!("{:032x}", u128::from_be_bytes(Md5::digest(bytes).into()))
}

fn error(status: u16, code: &str) -> Result<Response<Bytes>> {
    Ok(Response::builder().status(status).body(format!("<Error><Code>{code}</Code></Error>").into())?)
}
