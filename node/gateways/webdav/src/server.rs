//! The routes of WebDAV: signs a user in, applies the limits, and passes the request to its method.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use meridian_env::Cache;
use meridian_http_api::{Caller, S3Handler, TooMany, refuse};
use meridian_http_listener::{KeyLimits, KeyPermit, Peer};
use meridian_object::Objects;
use meridian_sigv4::{Credentials, SecretKey};
use meridian_workers::contain_panics;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::headers::check_understood;
use crate::locks::Locks;
use crate::method::{DavMethod, METHODS};
use crate::session::Session;
use crate::target::Target;
use crate::transport::InMemory;
use crate::{content, folders, listing, locking, properties, transfer, xml};

/// The maximum number of running requests, for one access key and in total.
const REQUESTS_OF_KEY_MAX: usize = 128;
const REQUESTS_MAX: usize = 4096;
/// The maximum number of uploads that buffer a part (see `content`), for one account and in total.
const BUFFERS_OF_ACCOUNT_MAX: usize = 8;
const BUFFERS_MAX: usize = 32;
/// How long a successful check of a key pair is cached. Every S3 request checks the keys again.
const KNOWN_FOR: Duration = Duration::from_secs(60);
const KNOWN_MAX: usize = 4096;

/// An access key and the digest of its secret key.
type KeyPair = (String, String);

#[derive(Clone)]
struct DavState {
    is_on: bool,
    s3: S3Handler,
    objects: Objects,
    locks: Locks,
    requests: Arc<KeyLimits>,
    buffers: Arc<KeyLimits>,
    /// The verified key pairs, each with its account and the time when its entry expires.
    known: Arc<Cache<KeyPair, (String, Instant), KNOWN_MAX>>,
}

/// The routes below `/dav`. `is_on` is `rest.webdav` of `node.toml`.
pub fn routes(s3: &S3Handler, objects: &Objects, is_on: bool) -> Router {
    let state = DavState {
        is_on,
        s3: Arc::clone(s3),
        objects: objects.clone(),
        locks: Locks::default(),
        requests: Arc::new(KeyLimits::new(REQUESTS_OF_KEY_MAX, REQUESTS_MAX)),
        buffers: Arc::new(KeyLimits::new(BUFFERS_OF_ACCOUNT_MAX, BUFFERS_MAX)),
        known: Arc::default(),
    };
    Router::new()
        .route("/dav", any(respond))
        .route("/dav/", any(respond))
        .route("/dav/{*path}", any(respond))
        .with_state(state)
}

async fn respond(State(state): State<DavState>, request: Request) -> Response {
    if !state.is_on {
        return refuse(StatusCode::NOT_FOUND, "WebDAV is turned off on this node (rest.webdav in node.toml)");
    }
    let (parts, body) = request.into_parts();
    let (session, account) = match state.sign_in(&parts).await {
        Ok(signed_in) => signed_in,
        Err(failure) => return failure.response(),
    };
    if let Err(too_many) = Caller::authenticated(&parts, Some(&account)) {
        return too_many.response();
    }
    let Some(permit) = state.requests.acquire(session.access_key(), Some(&account)).map(Arc::new) else {
        return TooMany.response();
    };
    let running = Box::pin(run(session, (&state.buffers, &account), Arc::clone(&permit), parts, body));
    let response = running.await.unwrap_or_else(|failure| failure.response());
    // The request counts until its response has been sent, because a slow reader keeps buffers in use.
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &permit;
            error
        }))
    })
}

async fn run(
    session: Session,
    buffers: (&Arc<KeyLimits>, &str),
    permit: Arc<KeyPermit>,
    parts: Parts,
    body: Body,
) -> Result<Response, Failure> {
    let method = DavMethod::of(parts.method.as_str()).ok_or_else(|| Failure::not_allowed("unknown method"))?;
    let target = Target::of(parts.uri.path())?;
    check_understood(method, &parts)?;
    // Only a PUT may have a body of any size.
    let (content, document) = match method {
        DavMethod::Put => (body, Bytes::new()),
        _ => (Body::empty(), document_of(body).await?),
    };
    match method {
        DavMethod::Put => Box::pin(content::put(&session, &target, &parts, content, buffers)).await,
        DavMethod::Propfind => Box::pin(listing::find(&session, &target, &parts, &document)).await,
        DavMethod::Proppatch => Box::pin(properties::patch(&session, &target, &parts, &document)).await,
        DavMethod::Lock => Box::pin(locking::lock(&session, &target, &parts, &document)).await,
        _ if !document.is_empty() => Err(Failure::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "this method takes no body")),
        DavMethod::Options => Ok([("dav", "1, 2, 3"), ("ms-author-via", "DAV"), ("allow", METHODS)].into_response()),
        DavMethod::Get | DavMethod::Head => Box::pin(content::get(&session, &target, &parts)).await,
        DavMethod::Mkcol => Box::pin(folders::make(&session, &target, &parts)).await,
        DavMethod::Unlock => locking::unlock(&session, &target, &parts),
        // These methods have several steps. They run in a task, so that they don't stop between two steps when the
        // client disconnects.
        DavMethod::Delete | DavMethod::Copy | DavMethod::Move => {
            let steps = meridian_env::spawn(contain_panics(async move {
                let _held = permit;
                match method {
                    DavMethod::Delete => Box::pin(folders::delete(&session, &target, &parts)).await,
                    _ => Box::pin(transfer::run(&session, &target, &parts)).await,
                }
            }));
            steps.await.map_err(Failure::unavailable)?
        }
    }
}

async fn document_of(mut body: Body) -> Result<Bytes, Failure> {
    let mut document = Vec::new();
    while let Some(frame) = body.frame().await {
        let piece = frame.map_err(|_| Failure::bad_request("the request body is incomplete"))?;
        let piece = piece.into_data().unwrap_or_default();
        if document.len() + piece.len() > xml::SIZE_MAX {
            return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "the request body may have at most 64 KiB"));
        }
        document.extend_from_slice(&piece);
    }
    Ok(document.into())
}

impl DavState {
    /// Verifies the keys of a request. Returns the session and the user's account.
    async fn sign_in(&self, parts: &Parts) -> Result<(Session, String), Failure> {
        let peer = parts.extensions.get::<Peer>().copied();
        let peer = peer.ok_or_else(|| Failure::unavailable("the connection of this request is not known"))?;
        if !peer.is_secure() && !peer.address.ip().is_loopback() {
            return Err(Failure::forbidden("WebDAV sends the secret key: use https (docs/deploy.md, certificates)"));
        }
        let (access_key, secret_key) = credentials(&parts.headers).ok_or_else(Failure::unauthorized)?;
        let secret_key = SecretKey::new(secret_key);
        let pair = (access_key.clone(), secret_key.digest());
        let (transport, keys) = (InMemory { s3: Arc::clone(&self.s3), peer }, Credentials { access_key, secret_key });
        let session = Session::new(transport, keys, &self.objects, self.locks.clone());
        let cached = self.known.get(&pair).filter(|(_, until)| *until > Instant::now());
        if let Some((account, _)) = cached {
            return Ok((session, account));
        }
        let account = session.account().await?;
        self.known.insert(pair, (account.clone(), Instant::now() + KNOWN_FOR));
        Ok((session, account))
    }
}

/// The user name and the password. The name becomes part of a signature's header, so it must not contain separators.
fn credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let (access_key, secret_key) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    let is_key = access_key.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
    is_key.then(|| (access_key.to_owned(), secret_key.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basic_authentication_carries_the_access_key_and_the_secret_key() {
        let of = |value: &str| credentials(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]));
        assert_eq!(of("Basic QUs6c2VjOnJldA=="), Some(("AK".to_owned(), "sec:ret".to_owned())));
        assert_eq!((of("Bearer QUs6c2VjOnJldA=="), of("Basic %"), of("Basic QUs=")), (None, None, None));
        for name in ["é", "a b", "a,Signature=0", "a\n"] {
            assert_eq!(of(&format!("Basic {}", STANDARD.encode(format!("{name}:x")))), None, "{name}");
        }
    }
}
