//! The locks of WebDAV, which are in the memory of this node. A lock belongs to the access key that acquired it.
//!
//! Invariant: the number of locks is limited.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::failure::Failure;
use crate::target::Target;
use crate::xml;

/// The maximum number of locks: in total, of one access key, and of shared locks that overlap.
const LOCKS_MAX: usize = 10_000;
const LOCKS_OF_KEY_MAX: usize = 1000;
const OVERLAPPING_MAX: usize = 64;

/// The locks of all users; clones share them.
#[derive(Clone, Default)]
pub(crate) struct Locks(Arc<Mutex<Vec<Arc<Lock>>>>);

#[derive(Debug, Clone)]
pub(crate) struct Lock {
    pub token: String,
    pub target: Target,
    pub access_key: String,
    /// The element `owner`, or nothing.
    pub owner: String,
    pub is_shared: bool,
    pub is_deep: bool,
    pub end: Instant,
}

/// What a request changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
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

    pub fn response(&self, status: StatusCode) -> Response {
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

    pub fn acquire(&self, new: &Lock) -> Result<(), Failure> {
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

    pub fn refresh(&self, target: &Target, access_key: &str, tokens: &[String], end: Instant) -> Option<Arc<Lock>> {
        let mut locks = self.valid();
        let is_named =
            |lock: &Lock| lock.covers(target) && lock.access_key == access_key && tokens.contains(&lock.token);
        let lock = locks.iter_mut().find(|lock| is_named(lock))?;
        Arc::make_mut(lock).end = end;
        Some(Arc::clone(lock))
    }

    pub fn release(&self, target: &Target, access_key: &str, token: &str) -> Result<(), Failure> {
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
