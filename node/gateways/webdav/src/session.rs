//! The S3 requests of one signed-in user.
//!
//! Invariant: "does not exist" is concluded only from a response that says so, never from a failure.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::join_all;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use meridian_files::{Client, FileAttributes, FileError, FileKind, FileTree, Found, Owner, Transport, percent_encoded};
use meridian_object::Objects;
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash, Scope};
use tokio::time::Instant;

use crate::failure::Failure;
use crate::locks::Locks;
use crate::target::Target;
use crate::transport::{GatewayClock, InMemory, whole};
use crate::xml::element;

/// Files written through WebDAV appear as owned by root when the bucket is mounted.
pub(crate) const OWNER: Owner = Owner { uid: 0, gid: 0, umask: 0o022 };
/// How long an internal S3 request is retried. The time is short because WebDAV clients have short deadlines.
const RETRY_FOR: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of concurrent S3 requests for the keys of a folder.
const KEYS_IN_FLIGHT_MAX: usize = 16;
/// An ETag that no object has. The ETag of an object consists of hexadecimal digits.
const NO_ETAG: &str = "\"no-such-version\"";

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Session {
    pub client: Client,
    pub locks: Locks,
    transport: Arc<InMemory>,
    credentials: Arc<Credentials>,
    objects: Objects,
}

/// An S3 request without its body.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    method: Method,
    path: String,
    headers: Vec<(String, String)>,
}

/// Where and why the work on the keys of a folder stopped.
pub(crate) struct Stopped {
    pub key: String,
    pub failure: Failure,
    /// Whether the work succeeded for any key.
    pub has_begun: bool,
}

impl Call {
    pub fn new(method: Method, bucket: &str, key: &str) -> Self {
        Self { method, path: object_path(bucket, key), headers: Vec::new() }
    }

    pub fn query(mut self, query: &str) -> Self {
        self.path = format!("{}?{query}", self.path);
        self
    }

    pub fn header(mut self, name: &str, value: impl ToString) -> Self {
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }

    /// Lets a write succeed only if the object is still the version `found`, or is still missing.
    pub fn replacing(self, found: Option<&Found>) -> Self {
        match found {
            Some(found) => self.header("if-match", format!("\"{}\"", found.etag)),
            None => self.header("if-none-match", "*"),
        }
    }
}

impl Session {
    pub fn new(transport: InMemory, credentials: Credentials, objects: &Objects, locks: Locks) -> Self {
        let (transport, clock) = (Arc::new(transport), Arc::new(GatewayClock(objects.clone())));
        let client = Client::new(Arc::clone(&transport) as Arc<dyn Transport>, credentials.clone(), clock, RETRY_FOR);
        Self { client, locks, transport, credentials: Arc::new(credentials), objects: objects.clone() }
    }

    pub fn access_key(&self) -> &str {
        &self.credentials.access_key
    }

    pub fn tree(&self, target: &Target) -> FileTree {
        FileTree::new(self.client.clone(), target.bucket(), "", OWNER)
    }

    /// The user's account. This verifies the keys: GetCallerIdentity needs no permission, so it succeeds exactly if
    /// they are valid.
    ///
    /// # Errors
    /// 401, 503.
    pub async fn account(&self) -> Result<String, Failure> {
        let form = Bytes::from_static(b"Action=GetCallerIdentity&Version=2011-06-15");
        let call = Call { method: Method::POST, path: "/".to_owned(), headers: Vec::new() };
        let call = call.header("content-type", "application/x-www-form-urlencoded");
        let call = call.header("content-length", form.len());
        let request = self.signed(&call, "sts", &PayloadClaim::Hash(PayloadHash::of(&form)), form.into());
        let response = self.transport.exchange(request.map_err(|_| Failure::unauthorized())?).await;
        let response = whole(response.map_err(Failure::unavailable)?).await.map_err(Failure::unavailable)?;
        match element(response.body(), "Account") {
            Some(account) if response.status() == StatusCode::OK => Ok(account),
            _ if response.status().is_client_error() => Err(Failure::unauthorized()),
            _ => Err(Failure::unavailable("the keys can't be verified now")),
        }
    }

    /// The file or folder at `target`; `None` if there is none.
    pub async fn find(&self, target: &Target) -> Result<Option<Found>, Failure> {
        let found = if target.is_root() {
            Ok(plain_folder())
        } else if target.name().is_empty() {
            self.client.check_bucket(target.bucket()).await.map(|()| plain_folder())
        } else {
            self.tree(target).find(target.name()).await
        };
        match found {
            Ok(found) => Ok(Some(found)),
            Err(FileError::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// # Errors
    /// 409 if the folder that would contain `target` does not exist.
    pub async fn check_parent(&self, target: &Target) -> Result<(), Failure> {
        match self.find(&target.parent()).await {
            Ok(Some(parent)) if is_folder(&parent) => Ok(()),
            Ok(_) => Err(Failure::new(StatusCode::CONFLICT, "the parent folder does not exist; create it first")),
            // A user may be allowed to write into a folder, but not to look at the folder itself.
            Err(failure) if failure.status == StatusCode::FORBIDDEN => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Checks that the user may write a key, without changing it.
    pub async fn check_write(&self, bucket: &str, key: &str) -> Result<(), Failure> {
        self.rehearse(Call::new(Method::PUT, bucket, key), "if-match").await
    }

    /// Checks that the user may make a call: sends it with a condition in the header `condition` that never holds. The
    /// gateway authorises a request before it evaluates the conditions.
    pub async fn rehearse(&self, call: Call, condition: &str) -> Result<(), Failure> {
        match self.call(&call.header(condition, NO_ETAG), Bytes::new()).await {
            Err(failure) if !matches!(failure.status.as_u16(), 404 | 412) => Err(failure),
            _ => Ok(()),
        }
    }

    /// Sends a request and reads the whole response. The request is repeated only after `SlowDown`, which means that
    /// it had no effect. After other errors, a repeated write could be refused because of its own first attempt.
    pub async fn call(&self, call: &Call, body: Bytes) -> Result<Response<Bytes>, Failure> {
        let deadline = Instant::now() + RETRY_FOR;
        loop {
            let sent = self.send(call, body.len() as u64, body.clone().into()).await;
            let response = match sent {
                Err(failure) if failure.is_slow_down && Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                sent => whole(sent?).await.map_err(Failure::unavailable)?,
            };
            // A slow copy, or the completion of an upload, may fail after status 200 was sent.
            let has_failed = call.method != Method::GET && element(response.body(), "Error").is_some();
            return if has_failed { Err(failure_of(&response)) } else { Ok(response) };
        }
    }

    /// Sends a request with a body of `length` bytes, once. Returns the response as a stream if it reports success.
    pub async fn send(&self, call: &Call, length: u64, body: Body) -> Result<Response<Incoming>, Failure> {
        let mut request = self.signed(call, "s3", &PayloadClaim::Unsigned, body).map_err(Failure::bad_request)?;
        if matches!(call.method, Method::PUT | Method::POST) {
            request.headers_mut().insert(http::header::CONTENT_LENGTH, length.into());
        }
        let response = self.transport.exchange(request).await.map_err(Failure::unavailable)?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(failure_of(&whole(response).await.map_err(Failure::unavailable)?))
    }

    fn signed(&self, call: &Call, service: &str, payload: &PayloadClaim, body: Body) -> Result<Request<Body>, String> {
        let uri = format!("{}{}", self.transport.endpoint(), call.path);
        let mut request = Request::builder().method(&call.method).uri(uri);
        request = request.header(meridian_files::LOCAL_CONDITIONS.0, meridian_files::LOCAL_CONDITIONS.1);
        for (name, value) in &call.headers {
            request = request.header(name.as_str(), value.as_bytes()); // metadata may be non-ASCII
        }
        let (mut parts, ()) = request.body(()).map_err(|error| error.to_string())?.into_parts();
        let (scope, now_ms) = (Scope::new("us-east-1", service), self.objects.now_unix_ms());
        meridian_sigv4::sign_claim(&mut parts, payload, &self.credentials, &scope, now_ms)
            .map_err(|error| error.to_string())?;
        Ok(Request::from_parts(parts, body))
    }
}

/// Calls `work` for each key below a folder, and stops at the first failure. One page of keys is in memory at a time.
pub(crate) async fn each_key<F>(tree: &FileTree, folder: &str, work: impl Fn(String) -> F) -> Result<(), Stopped>
where
    F: Future<Output = Result<(), Failure>>,
{
    let (mut next, mut has_begun) = (None::<String>, false);
    loop {
        let (keys, following) = match tree.keys_page(folder, next.as_deref()).await {
            Ok(page) => page,
            Err(error) => return Err(Stopped { key: format!("{folder}/"), failure: error.into(), has_begun }),
        };
        for keys in keys.chunks(KEYS_IN_FLIGHT_MAX) {
            let running: Vec<F> = keys.iter().cloned().map(&work).collect();
            let outcomes = join_all(running).await;
            has_begun |= outcomes.iter().any(Result::is_ok);
            for (key, outcome) in keys.iter().zip(outcomes) {
                outcome.map_err(|failure| Stopped { key: key.clone(), failure, has_begun })?;
            }
        }
        next = following;
        if next.is_none() {
            return Ok(());
        }
    }
}

pub(crate) async fn delete_below(tree: &FileTree, folder: &str) -> Result<(), Stopped> {
    each_key(tree, folder, |key| async move { tree.client().delete(tree.bucket(), &key).await.map_err(Failure::from) })
        .await
}

impl From<Stopped> for Failure {
    fn from(Stopped { key, failure, .. }: Stopped) -> Self {
        Self::new(failure.status, format!("{key}: {}", failure.message))
    }
}

pub(crate) fn object_path(bucket: &str, key: &str) -> String {
    format!("/{bucket}/{}", percent_encoded(key, "/"))
}

pub(crate) fn is_folder(found: &Found) -> bool {
    found.attributes.kind == FileKind::Directory
}

/// A folder that has no attributes of its own.
pub(crate) fn plain_folder() -> Found {
    Found { attributes: FileAttributes::of(&[], true, OWNER, 0), size: 0, etag: String::new() }
}

pub(crate) fn modified_unix_ms(found: &Found) -> u64 {
    u64::try_from(found.attributes.modified_ns / 1_000_000).unwrap_or_default()
}

fn failure_of(response: &Response<Bytes>) -> Failure {
    let text = |name: &str| element(response.body(), name);
    let code = text("Code").unwrap_or_else(|| response.status().to_string());
    Failure::of_s3(response.status(), &code, &text("Message").unwrap_or_default())
}
