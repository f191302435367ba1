//! LOCK and UNLOCK. The locks are in the memory of this node.
//!
//! Only a user who may write a file can lock it. A lock belongs to the access key that acquired it.
//!
//! Invariants: a lock expires at most `TIME_MAX` after it was acquired or refreshed; the number and the size of the
//! locks are limited.

use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use meridian_files::{FileAttributes, FileKind};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::failure::Failure;
use super::session::{Call, OWNER, Session};
use super::target::Target;
use super::{Depth, conditions, content, header_text, xml};

const TIME_MAX: Duration = Duration::from_secs(3600);
/// The maximum number of locks: in total, of one access key, and of shared locks that overlap.
const LOCKS_MAX: usize = 10_000;
const LOCKS_OF_KEY_MAX: usize = 1000;
const OVERLAPPING_MAX: usize = 64;
/// The maximum size of the text with which a client describes the owner of a lock, in bytes.
const OWNER_BYTES_MAX: usize = 1024;

/// The locks of all users; clones share them.
#[derive(Clone, Default)]
pub(super) struct Locks(Arc<Mutex<Vec<Arc<Lock>>>>);

#[derive(Debug, Clone)]
pub(super) struct Lock {
    token: String,
    target: Target,
    access_key: String,
    /// The element `owner`, or nothing.
    owner: String,
    is_shared: bool,
    is_deep: bool,
    end: Instant,
}

/// What a request changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The bytes or the properties of a file or folder that exists.
    Content,
    /// Whether the name exists. This also changes the parent folder, and everything below the name.
    Name,
}

impl Lock {
    pub fn covers(&self, target: &Target) -> bool {
        if self.is_deep { self.target.contains(target) } else { self.target == *target }
    }

    /// The element `activelock`.
    pub fn text(&self) -> String {
        format!(
            "<D:activelock><D:lockscope><D:{}/></D:lockscope><D:locktype><D:write/></D:locktype>\
             <D:depth>{}</D:depth>{}<D:timeout>Second-{}</D:timeout><D:locktoken><D:href>{}</D:href></D:locktoken>\
             <D:lockroot><D:href>{}</D:href></D:lockroot></D:activelock>",
            if self.is_shared { "shared" } else { "exclusive" },
            if self.is_deep { "infinity" } else { "0" },
            self.owner,
            self.end.saturating_duration_since(Instant::now()).as_millis().div_ceil(1000),
            self.token,
            self.target.href(false)
        )
    }

    fn response(&self, status: StatusCode) -> Response {
        let start = "<?xml version=\"1.0\" encoding=\"utf-8\"?><D:prop xmlns:D=\"DAV:\"><D:lockdiscovery>";
        let response = xml::response(status, format!("{start}{}</D:lockdiscovery></D:prop>", self.text()));
        ([("lock-token", format!("<{}>", self.token))], response).into_response()
    }
}

impl Locks {
    /// Removes the expired locks, and returns the remaining locks.
    fn valid(&self) -> MutexGuard<'_, Vec<Arc<Lock>>> {
        let (mut locks, now) = (self.0.lock(), Instant::now());
        locks.retain(|lock| lock.end > now);
        locks
    }

    /// Whether a token names a lock. With `on`, the lock must cover that target or be on its parent.
    pub fn is_valid(&self, token: &str, on: Option<&Target>) -> bool {
        let is_on = |lock: &Lock| on.is_none_or(|on| lock.covers(on) || lock.target == on.parent());
        self.valid().iter().any(|lock| lock.token == token && is_on(lock))
    }

    /// The locks that cover `target` or something below it.
    pub fn around(&self, target: &Target) -> Vec<Arc<Lock>> {
        self.valid().iter().filter(|lock| lock.covers(target) || target.contains(&lock.target)).cloned().collect()
    }

    /// # Errors
    /// 423 if the change needs a lock that is not among the `tokens` of this access key.
    pub fn check(&self, target: &Target, change: Change, access_key: &str, tokens: &[String]) -> Result<(), Failure> {
        let (locks, parent) = (self.valid(), target.parent());
        let guards_name = |lock: &Lock| target.contains(&lock.target) || lock.target == parent;
        let (held, others): (Vec<&Arc<Lock>>, Vec<&Arc<Lock>>) = locks
            .iter()
            .filter(|lock| lock.covers(target) || (change == Change::Name && guards_name(lock)))
            .partition(|lock| lock.access_key == access_key && tokens.contains(&lock.token));
        let is_shared_with_caller = |other: &Lock| {
            other.is_shared && held.iter().any(|own| own.covers(&other.target) || other.covers(&own.target))
        };
        if others.iter().all(|other| is_shared_with_caller(other)) { Ok(()) } else { Err(locked()) }
    }

    /// Removes the locks of a file or folder that no longer exists.
    pub fn remove_below(&self, target: &Target) {
        self.valid().retain(|lock| !target.contains(&lock.target));
    }

    fn acquire(&self, new: &Lock) -> Result<(), Failure> {
        let mut locks = self.valid();
        let overlapping: Vec<_> =
            locks.iter().filter(|lock| lock.covers(&new.target) || new.covers(&lock.target)).collect();
        if overlapping.iter().any(|lock| !lock.is_shared || !new.is_shared) {
            return Err(locked());
        }
        let of_key = locks.iter().filter(|lock| lock.access_key == new.access_key).count();
        if locks.len() >= LOCKS_MAX || of_key >= LOCKS_OF_KEY_MAX || overlapping.len() >= OVERLAPPING_MAX {
            return Err(Failure::new(StatusCode::INSUFFICIENT_STORAGE, "there are too many locks; release some"));
        }
        locks.push(Arc::new(new.clone()));
        Ok(())
    }

    fn refresh(&self, target: &Target, access_key: &str, tokens: &[String], end: Instant) -> Option<Arc<Lock>> {
        let mut locks = self.valid();
        let is_named =
            |lock: &Lock| lock.covers(target) && lock.access_key == access_key && tokens.contains(&lock.token);
        let lock = locks.iter_mut().find(|lock| is_named(lock))?;
        Arc::make_mut(lock).end = end;
        Some(Arc::clone(lock))
    }

    fn release(&self, target: &Target, access_key: &str, token: &str) -> Result<(), Failure> {
        let mut locks = self.valid();
        let index = locks.iter().position(|lock| lock.token == token && lock.covers(target));
        let index = index.ok_or_else(|| Failure::new(StatusCode::CONFLICT, "the token names no lock of this path"))?;
        if locks[index].access_key != access_key {
            return Err(Failure::forbidden("the lock belongs to another access key; wait until it expires"));
        }
        locks.remove(index);
        Ok(())
    }
}

fn locked() -> Failure {
    Failure::new(StatusCode::LOCKED, "another client holds a lock; wait until it is released or expires")
}

/// Acquires a lock, or refreshes one if the request has no body. A missing file is created empty.
pub(super) async fn lock(session: &Session, target: &Target, parts: &Parts, body: &[u8]) -> Result<Response, Failure> {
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
    let create = content::described(create, &attributes, Some(crate::blob::type_of(target.name())))?;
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

pub(super) fn unlock(session: &Session, target: &Target, parts: &Parts) -> Result<Response, Failure> {
    let token = header_text(parts, "lock-token")?.ok_or_else(|| Failure::bad_request("Lock-Token is missing"))?;
    session.locks.release(target, session.access_key(), token.trim_matches(['<', '>']))?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str) -> Target {
        Target::of(&format!("/dav/box/{path}")).unwrap()
    }

    /// An exclusive lock of `ann` for a minute. Its token is its path.
    fn lock_of(path: &str) -> Lock {
        Lock {
            token: path.to_owned(),
            target: target(path),
            access_key: "ann".to_owned(),
            owner: String::new(),
            is_shared: false,
            is_deep: false,
            end: Instant::now() + Duration::from_secs(60),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn locks_expire_without_an_unlock() {
        let locks = Locks::default();
        locks.acquire(&lock_of("file")).unwrap();
        assert!(locks.release(&target("other"), "ann", "file").is_err());
        assert!(locks.check(&target("file"), Change::Content, "bob", &[]).is_err());
        tokio::time::advance(Duration::from_secs(61)).await;
        assert!(locks.check(&target("file"), Change::Content, "bob", &[]).is_ok());
        assert!(locks.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_protects_the_folders_above_it_and_serves_only_its_access_key() {
        let (locks, tokens) = (Locks::default(), ["a/file".to_owned()]);
        locks.acquire(&lock_of("a/file")).unwrap();
        assert!(locks.check(&target("a"), Change::Name, "ann", &[]).is_err());
        assert!(locks.check(&target("a"), Change::Name, "bob", &tokens).is_err());
        assert!(locks.check(&target("a"), Change::Name, "ann", &tokens).is_ok());
        assert!(locks.check(&target("a/other"), Change::Name, "bob", &[]).is_ok());
        assert!(locks.release(&target("a/file"), "bob", "a/file").is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn one_access_key_leaves_locks_for_the_others() {
        let locks = Locks::default();
        (0..LOCKS_OF_KEY_MAX).for_each(|number| locks.acquire(&lock_of(&number.to_string())).unwrap());
        assert!(locks.acquire(&lock_of("more")).is_err());
        assert!(locks.acquire(&Lock { access_key: "bob".to_owned(), ..lock_of("more") }).is_ok());
    }
}
