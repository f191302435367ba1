//! WebDAV: buckets as folders for Windows, macOS, Nextcloud and rclone.
//!
//! ```text
//! /dav/                 the buckets of the user
//! /dav/BUCKET/PATH      files and folders                       Basic: access key and secret key, as user and password
//! ```
//!
//! `dav-server` implements the protocol. Each request becomes S3 requests that are signed with the user's keys and
//! handled by the S3 gateway of this node (see `transport`). Users and policies therefore apply exactly as in S3
//! (ADR 0212).
//!
//! Invariants: a secret key is only accepted over a connection that is safe from eavesdropping; a PUT replaces a file
//! only after the whole request body has arrived; a lock is valid only on the node that granted it.

mod file_system;
mod locks;
mod properties;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use axum::routing::any;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use dav_server::DavHandler;
use dav_server::davpath::DavPath;
use dav_server::fs::FsError;
use meridian_files::{Client, FileError, ReadCache, WriteBuffer};
use meridian_http_listener::Peer;
use meridian_object::Objects;
use meridian_sigv4::{Credentials, SecretKey};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::admin::refuse;
use crate::caller::Caller;
use crate::console::S3Handler;
use file_system::DavFiles;
use locks::{DavLocks, SharedLocks};
use transport::{GatewayClock, InMemory};

const PREFIX: &str = "/dav";
/// The size of the buffer that all PUT requests share for their bodies, and the size of the read cache.
const WRITE_BUFFER_BYTES: u64 = 256 << 20;
const CACHE_BYTES: u64 = 64 << 20;
/// The number of bytes that are read from a file at once for a response.
const READ_SIZE: usize = 256 << 10;
/// How long an internal S3 request is retried. The time is short because WebDAV clients have short deadlines.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// How long a successful check of a key pair is cached.
const KNOWN_FOR: Duration = Duration::from_secs(60);
const KNOWN_MAX: usize = 4096;

#[derive(Clone)]
pub(crate) struct DavState {
    s3: S3Handler,
    objects: Objects,
    locks: SharedLocks,
    buffer: WriteBuffer,
    cache: ReadCache,
    /// The verified key pairs (access key, digest of the secret key), each with the time when its cache entry expires.
    known: Arc<Mutex<BTreeMap<(String, String), Instant>>>,
}

pub(crate) fn routes(s3: &S3Handler, objects: &Objects) -> Router {
    let state = DavState {
        s3: Arc::clone(s3),
        objects: objects.clone(),
        locks: SharedLocks::new(),
        buffer: WriteBuffer::new(WRITE_BUFFER_BYTES),
        cache: ReadCache::new(CACHE_BYTES),
        known: Arc::default(),
    };
    Router::new()
        .route("/dav", any(respond))
        .route("/dav/", any(respond))
        .route("/dav/{*path}", any(respond))
        .with_state(state)
}

async fn respond(State(state): State<DavState>, request: Request) -> Response {
    let Some(peer) = request.extensions().get::<Peer>().copied() else {
        return refuse(StatusCode::INTERNAL_SERVER_ERROR, "the connection of this request is not known");
    };
    if !peer.is_secure() && !peer.address.ip().is_loopback() {
        return refuse(StatusCode::FORBIDDEN, "WebDAV sends the secret key: use https (docs/deploy.md, certificates)");
    }
    let Some((access_key, secret_key)) = credentials(request.headers()) else { return unauthorized() };
    let name = (access_key.clone(), SecretKey::new(secret_key.clone()).digest());
    let transport = Arc::new(InMemory { s3: Arc::clone(&state.s3), peer });
    let credentials = Credentials { access_key: access_key.clone(), secret_key: SecretKey::new(secret_key) };
    let client = Client::new(transport, credentials, Arc::new(GatewayClock(state.objects.clone())), RETRY_FOR);
    if !state.is_known(&name) {
        match client.buckets().await {
            // A policy may forbid listing the buckets. The keys are still valid in that case.
            Ok(_) => state.note(name),
            Err(FileError::Denied(reason)) if !is_wrong_key(&reason) => state.note(name),
            Err(FileError::Denied(_)) => return unauthorized(),
            Err(error) => return refuse(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
        }
    }
    let (parts, body) = request.into_parts();
    if let Err(too_many) = Caller::authenticated(&parts, false) {
        return too_many.response();
    }
    let transfer = transfer_of(&parts);
    let request = Request::from_parts(parts, body);
    let mut files = DavFiles::new(client, state.buffer.clone(), state.cache.clone());
    if let Some((from, to)) = transfer {
        match files.prepare_transfer(&from, to).await {
            Ok(()) => {}
            Err(FsError::IsRemote) => return refuse(StatusCode::BAD_GATEWAY, "the destination is in another bucket"),
            Err(FsError::Forbidden) => return refuse(StatusCode::FORBIDDEN, "the source may not be read"),
            Err(_) => return refuse(StatusCode::SERVICE_UNAVAILABLE, "the source can't be read now"),
        }
    }
    let locks = DavLocks { shared: state.locks.clone(), files: files.clone() };
    let handler = DavHandler::builder()
        .filesystem(Box::new(files))
        .locksystem(Box::new(locks))
        .read_buf_size(READ_SIZE)
        .strip_prefix(PREFIX)
        .principal(access_key)
        .build_handler();
    handler.handle(request).await.map(Body::new)
}

impl DavState {
    fn is_known(&self, name: &(String, String)) -> bool {
        self.known.lock().get(name).is_some_and(|until| *until > Instant::now())
    }

    fn note(&self, name: (String, String)) {
        let mut known = self.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(name, Instant::now() + KNOWN_FOR);
    }
}

/// The source and the destination of a MOVE or a COPY.
fn transfer_of(parts: &Parts) -> Option<(DavPath, DavPath)> {
    let destination = parts.headers.get("destination").filter(|_| matches!(parts.method.as_str(), "MOVE" | "COPY"))?;
    let destination = Uri::try_from(destination.as_bytes()).ok()?;
    let path_of = |uri: &Uri| {
        let mut path = DavPath::new(uri.path()).ok()?;
        path.set_prefix(PREFIX).ok().map(|()| path)
    };
    Some((path_of(&parts.uri)?, path_of(&destination)?))
}

fn is_wrong_key(reason: &str) -> bool {
    ["InvalidAccessKeyId", "SignatureDoesNotMatch"].iter().any(|code| reason.starts_with(code))
}

fn unauthorized() -> Response {
    let mut response = refuse(StatusCode::UNAUTHORIZED, "sign in with an access key and its secret key");
    let scheme = HeaderValue::from_static("Basic realm=\"meridian\", charset=\"UTF-8\"");
    response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
    response
}

fn credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let (access_key, secret_key) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((access_key.to_owned(), secret_key.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basic_authentication_carries_the_access_key_and_the_secret_key() {
        let of = |value: &str| credentials(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]));
        assert_eq!(of("Basic QUs6c2VjOnJldA=="), Some(("AK".to_owned(), "sec:ret".to_owned())));
        assert_eq!((of("Bearer QUs6c2VjOnJldA=="), of("Basic %"), of("Basic QUs=")), (None, None, None));
        assert!(is_wrong_key("SignatureDoesNotMatch: …") && !is_wrong_key("AccessDenied: Access Denied"));
    }
}
