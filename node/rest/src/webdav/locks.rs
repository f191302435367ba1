//! WebDAV locks, in the memory of this node.
//!
//! The `dav_server` library checks locks but never expires them, so a file would stay locked after its client has
//! failed. Here each lock expires, and only users who may write a file can lock it.
//!
//! Invariants: a lock expires at most `TIME_MAX` after it was acquired or refreshed; there are at most `LOCKS_MAX`
//! locks.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dav_server::davpath::DavPath;
use dav_server::ls::{DavLock, DavLockSystem, LsFuture};
use dav_server::memls::MemLs;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::Instant;
use xmltree::Element;

use super::file_system::DavFiles;

const TIME_MAX: Duration = Duration::from_secs(3600);
const LOCKS_MAX: usize = 10_000;

/// The locks of all users.
#[derive(Clone)]
pub(super) struct SharedLocks {
    locks: Box<MemLs>,
    /// Maps each lock token to its expiry time and the locked path.
    ends: Arc<Mutex<BTreeMap<String, (Instant, DavPath)>>>,
}

/// The locks as one user sees them.
#[derive(Clone)]
pub(super) struct DavLocks {
    pub shared: SharedLocks,
    pub files: DavFiles,
}

impl SharedLocks {
    pub fn new() -> Self {
        Self { locks: MemLs::new(), ends: Arc::default() }
    }

    /// Removes the expired locks, and returns the remaining locks.
    fn valid(&self) -> &MemLs {
        let mut ends = self.ends.lock();
        let now = Instant::now();
        ends.retain(|token, (end, path)| {
            let is_valid = *end > now;
            if !is_valid {
                let _ = self.locks.unlock(path, token).now_or_never(); // the lock may have been deleted with its file
            }
            is_valid
        });
        &self.locks
    }

    /// Releases a lock. If the token does not belong to this path, the call fails, and the lock still expires at its
    /// usual time.
    fn unlock(&self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        let (unlocking, token) = (self.locks.unlock(path, token), token.to_owned());
        async move {
            unlocking.await?;
            self.ends.lock().remove(&token);
            Ok(())
        }
        .boxed()
    }

    fn note(&self, lock: &DavLock, time: Duration) {
        self.ends.lock().insert(lock.token.clone(), (Instant::now() + time, (*lock.path).clone()));
    }
}

impl fmt::Debug for DavLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DavLocks({})", self.shared.ends.lock().len())
    }
}

impl DavLockSystem for DavLocks {
    fn lock(
        &'_ self,
        path: &DavPath,
        principal: Option<&str>,
        owner: Option<&Element>,
        timeout: Option<Duration>,
        shared: bool,
        deep: bool,
    ) -> LsFuture<'_, Result<DavLock, DavLock>> {
        let (path, principal, owner) = (path.clone(), principal.map(str::to_owned), owner.cloned());
        let time = timeout.unwrap_or(TIME_MAX).min(TIME_MAX);
        async move {
            let locks = self.shared.valid();
            if self.shared.ends.lock().len() >= LOCKS_MAX || !self.files.may_write(&path).await {
                // Return a made-up conflicting lock, because the library has no other way to refuse a lock.
                return Err(DavLock {
                    token: String::new(),
                    path: Box::new(path),
                    principal: None,
                    owner: None,
                    timeout_at: None,
                    timeout: None,
                    shared,
                    deep,
                });
            }
            let lock = locks.lock(&path, principal.as_deref(), owner.as_ref(), Some(time), shared, deep).await?;
            self.shared.note(&lock, time);
            Ok(lock)
        }
        .boxed()
    }

    fn unlock(&'_ self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        self.shared.unlock(path, token)
    }

    fn refresh(&'_ self, path: &DavPath, token: &str, timeout: Option<Duration>) -> LsFuture<'_, Result<DavLock, ()>> {
        let time = timeout.unwrap_or(TIME_MAX).min(TIME_MAX);
        let refreshed = self.shared.valid().refresh(path, token, Some(time));
        async move { refreshed.await.inspect(|lock| self.shared.note(lock, time)) }.boxed()
    }

    fn check(
        &'_ self,
        path: &DavPath,
        principal: Option<&str>,
        ignore_principal: bool,
        deep: bool,
        submitted_tokens: &[String],
    ) -> LsFuture<'_, Result<(), DavLock>> {
        self.shared.valid().check(path, principal, ignore_principal, deep, submitted_tokens)
    }

    fn discover(&'_ self, path: &DavPath) -> LsFuture<'_, Vec<DavLock>> {
        self.shared.valid().discover(path)
    }

    fn delete(&'_ self, path: &DavPath) -> LsFuture<'_, Result<(), ()>> {
        self.shared.locks.delete(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn locks_expire_without_an_unlock() {
        let (locks, path) = (SharedLocks::new(), DavPath::new("/bucket/file").unwrap());
        let lock = locks.locks.lock(&path, Some("ann"), None, None, false, true).await.unwrap();
        locks.note(&lock, Duration::from_secs(60));
        assert!(locks.valid().check(&path, Some("bob"), false, false, &[]).await.is_err());
        tokio::time::advance(Duration::from_secs(61)).await;
        assert!(locks.valid().check(&path, Some("bob"), false, false, &[]).await.is_ok());
        assert!(locks.ends.lock().is_empty());
    }

    #[tokio::test]
    async fn a_lock_still_expires_after_an_unlock_with_the_wrong_path() {
        let (shared, path) = (SharedLocks::new(), DavPath::new("/bucket/file").unwrap());
        let lock = shared.locks.lock(&path, None, None, Some(TIME_MAX), false, false).await.unwrap();
        shared.note(&lock, Duration::ZERO);
        assert!(shared.unlock(&DavPath::new("/bucket/other").unwrap(), &lock.token).await.is_err());
        assert!(shared.valid().discover(&path).await.is_empty(), "the lock did not expire");
    }
}
