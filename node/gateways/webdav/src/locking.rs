//! LOCK and UNLOCK. Only a user who may write a file can lock it.
//!
//! Invariants: a lock expires at most `TIME_MAX` after it was acquired or refreshed; the size of a lock is limited.

use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use meridian_files::{FileAttributes, FileKind};
use meridian_http_api::type_of;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::headers::{Depth, header_text};
use crate::locks::{Change, Lock};
use crate::session::{Call, OWNER, Session};
use crate::target::Target;
use crate::{conditions, content, xml};

const TIME_MAX: Duration = Duration::from_secs(3600);
/// The maximum size of the text with which a client describes the owner of a lock, in bytes.
const OWNER_BYTES_MAX: usize = 1024;

/// Acquires a lock, or refreshes one if the request has no body. A missing file is created empty.
pub(crate) async fn lock(session: &Session, target: &Target, parts: &Parts, body: &[u8]) -> Result<Response, Failure> {
    target.check_changeable()?;
    let found = session.find(target).await?;
    let checked = conditions::check(session, target, found.as_ref(), parts).await?;
    let wanted = header_text(parts, "timeout")?.and_then(|text| text.split(',').next()?.strip_prefix("Second-"));
    let time = wanted.and_then(|seconds| seconds.trim().parse().ok()).map_or(TIME_MAX, Duration::from_secs);
    let (end, access_key) = (Instant::now() + time.min(TIME_MAX), session.access_key());
    // A refresh is checked too, so that a user who has lost the right to write can't keep a lock.
    session.check_write(target.bucket(), target.name()).await?;
    if body.is_empty() {
        let refreshed = session.locks.refresh(target, access_key, &checked.tokens, end);
        return Ok(refreshed.ok_or_else(Failure::precondition)?.response(StatusCode::OK));
    }
    let (is_shared, owner) = lock_info(body)?;
    let is_deep = match Depth::of(parts, Depth::Infinity)? {
        Depth::One => return Err(Failure::bad_request("the Depth of a lock must be 0 or infinity")),
        depth => depth == Depth::Infinity,
    };
    let token = format!("urn:meridian:lock:{}", hex::encode(meridian_env::entropy::upload_bytes()));
    let lock =
        Lock { token, target: target.clone(), access_key: access_key.to_owned(), owner, is_shared, is_deep, end };
    if found.is_some() {
        session.locks.acquire(&lock)?;
        return Ok(lock.response(StatusCode::OK));
    }
    session.check_parent(target).await?;
    session.locks.check(target, Change::Name, access_key, &checked.tokens)?;
    let attributes = FileAttributes::new(FileKind::File, 0o644, OWNER, session.client.now_ns());
    let create = Call::new(Method::PUT, target.bucket(), target.name()).replacing(None);
    let create = content::described(create, &attributes, Some(type_of(target.name())))?;
    session.locks.acquire(&lock)?;
    match session.call(&create, Bytes::new()).await {
        Ok(_) => Ok(lock.response(StatusCode::CREATED)),
        Err(failure) => {
            let _ = session.locks.release(target, access_key, &lock.token); // it may have expired
            Err(failure)
        }
    }
}

/// Whether the requested lock is shared, and the description of its owner.
fn lock_info(body: &[u8]) -> Result<(bool, String), Failure> {
    let info = xml::parse(body)?;
    let has = |name: &str, value: &str| xml::child(&info, name).and_then(|found| xml::child(found, value)).is_some();
    let is_shared = has("lockscope", "shared");
    if !xml::is(&info, "lockinfo") || !has("locktype", "write") || is_shared == has("lockscope", "exclusive") {
        return Err(Failure::bad_request("the body must be a lockinfo for a shared or exclusive write lock"));
    }
    let owner = xml::child(&info, "owner").map(xml::text_of).unwrap_or_default();
    if owner.len() > OWNER_BYTES_MAX {
        return Err(Failure::bad_request("the owner of a lock may have at most 1 KiB"));
    }
    Ok((is_shared, owner))
}

pub(crate) fn unlock(session: &Session, target: &Target, parts: &Parts) -> Result<Response, Failure> {
    let token = header_text(parts, "lock-token")?.ok_or_else(|| Failure::bad_request("Lock-Token is missing"))?;
    session.locks.release(target, session.access_key(), token.trim_matches(['<', '>']))?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
