//! File locks between mounts. The locks of each file are stored in one small object, which is changed with conditional
//! writes.
//!
//! The bucket's decider orders the changes of programs' locks, so these hold across datacenters. The object also names
//! the writes of earlier holders, and the next one waits for them. The claims on new names are decided in the mount's
//! datacenter, so that files can be created in a cut.
//!
//! Invariants: a lock is reported as acquired only after it was written to the store; a lock expires after `LEASE_MS`,
//! and this mount renews its locks three times within that period; for each file, this mount makes only one change to
//! the locks at a time; a `Lease` ends before another mount can get one of its locks.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use meridian_env::entropy;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::client::Client;
use crate::error::FileError;
use crate::lock_table::{HeldLock, LEASE_MS, LockKind, LockOwner, LockRange, LockTable};
use crate::tree::RESERVED;

/// The maximum number of attempts to change the locks of a file. An attempt fails if another mount changes the same
/// file's locks at the same time.
const ATTEMPTS_MAX: u32 = 100;
const RENEW_EVERY: Duration = Duration::from_millis(LEASE_MS / 3);
/// The maximum number of files whose locks are renewed concurrently.
const RENEWALS_MAX: usize = 32;
/// The number of mutexes in `Inner::turns`. Files whose keys hash to the same mutex wait for each other.
const TURNS: usize = 64;
/// Two mounts may differ by so much in their idea of the store's time.
const CLOCK_ERROR_MS: u64 = 2_000;
/// The end of the name that a claim locks. No file has such a key.
const CLAIM_SUFFIX: &str = "\0new";

/// When the locks of this mount in one file expire, by the store's clock. It is 0 if they were lost, and the greatest
/// number if they were released in time.
#[derive(Debug, Clone, Default)]
pub struct Lease(Arc<AtomicU64>);

impl Lease {
    fn until_unix_ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn set(&self, until_unix_ms: u64) {
        self.0.store(until_unix_ms, Ordering::Relaxed);
    }
}

/// The locks of one mount. Clones share them.
#[derive(Clone)]
pub struct Locks(Arc<Inner>);

struct Inner {
    client: Client,
    bucket: Arc<str>,
    /// A random id of this mount. It is stored in each lock that this mount holds.
    mount: String,
    /// Files in which this mount has locks.
    files: Mutex<BTreeMap<String, Lease>>,
    /// Held while the locks of a file are changed. Without this mutex, two concurrent changes could be written to the
    /// store in one order and recorded in `files` in the opposite order.
    turns: [tokio::sync::Mutex<()>; TURNS],
}

impl Locks {
    pub fn new(client: Client, bucket: Arc<str>) -> Self {
        let mut mount = [0; 12];
        entropy::fill(&mut mount);
        let turns = std::array::from_fn(|_| tokio::sync::Mutex::default());
        Self(Arc::new(Inner { client, bucket, mount: hex::encode(mount), files: Mutex::default(), turns }))
    }

    /// Returns a lock of another owner that conflicts with the requested lock, if there is one.
    ///
    /// # Errors
    /// The errors of S3 requests.
    pub async fn test(
        &self,
        key: &str,
        owner: u64,
        range: LockRange,
        kind: LockKind,
    ) -> Result<Option<HeldLock>, FileError> {
        let (table, _) = self.read(key).await?;
        Ok(table.conflict(&self.owner(owner), range, kind, self.now_unix_ms()).cloned())
    }

    /// Whether another mount may have got one of the locks of a lease.
    pub fn is_lost(&self, lease: &Lease) -> bool {
        self.now_unix_ms() + CLOCK_ERROR_MS >= lease.until_unix_ms()
    }

    /// The lease of a file in which this mount has locks.
    pub fn lease(&self, key: &str) -> Option<Lease> {
        self.0.files.lock().get(key).cloned()
    }

    /// Acquires a lock.
    ///
    /// # Errors
    /// `Locked` if another owner holds it.
    pub async fn lock(
        &self,
        key: &str,
        (owner, process): (u64, u32),
        range: LockRange,
        kind: LockKind,
    ) -> Result<(), FileError> {
        self.change(key, |table, now_unix_ms| {
            let until_unix_ms = now_unix_ms + LEASE_MS;
            let lock = HeldLock { owner: self.owner(owner), range, kind, process, until_unix_ms };
            if table.lock(lock, now_unix_ms) { Ok(()) } else { Err(FileError::Locked) }
        })
        .await
    }

    /// Releases an owner's locks in a range. Costs nothing for a file in which this mount has no locks.
    ///
    /// # Errors
    /// The errors of S3 requests. The lock then expires.
    pub async fn unlock(&self, key: &str, owner: u64, range: LockRange) -> Result<(), FileError> {
        if self.lease(key).is_none() {
            return Ok(());
        }
        self.change(key, |table, now_unix_ms| {
            table.unlock(&self.owner(owner), range, now_unix_ms);
            Ok(())
        })
        .await
    }

    /// Reserves the name of a new file until `end_claim`, so that no other mount creates it exclusively.
    ///
    /// # Errors
    /// `Locked` if another mount has reserved it.
    pub async fn claim(&self, key: &str) -> Result<(), FileError> {
        self.lock(&claim_name(key), (0, 0), LockRange { start: 0, end: u64::MAX }, LockKind::Exclusive).await
    }

    /// Deletes the object of a claim. After a failure, the claim expires.
    pub async fn end_claim(&self, key: &str) {
        let name = claim_name(key);
        let _turn = self.turn(&name).await;
        self.0.files.lock().remove(&name);
        let ending = async {
            let is_own = self.read(&name).await?.0.has(&self.0.mount);
            if is_own { self.0.client.delete(&self.0.bucket, &lock_key(&name)).await } else { Ok(()) }
        };
        if let Err(error) = ending.await {
            tracing::warn!(%error, key, "the name of a new file stays reserved until that expires");
        }
    }

    /// Moves the locks of a file to its new key. Costs nothing for a file in which this mount has no locks.
    ///
    /// # Errors
    /// The errors of S3 requests. The locks then expire.
    pub async fn rename(&self, from: &str, to: &str) -> Result<(), FileError> {
        if self.lease(from).is_none() {
            return Ok(());
        }
        // If the move fails, nothing renews the lease.
        let turn = self.turn(from).await;
        let Some(lease) = self.0.files.lock().remove(from) else { return Ok(()) };
        drop(turn);
        let own = self.read(from).await?.0.of(&self.0.mount);
        self.change(to, |table, now_unix_ms| {
            for held in &own {
                if !table.lock(held.clone(), now_unix_ms) {
                    lease.set(0);
                }
            }
            Ok(())
        })
        .await?;
        if let Some(moved) = self.0.files.lock().get_mut(to).filter(|_| lease.until_unix_ms() > 0) {
            std::mem::replace(moved, lease).set(u64::MAX);
        }
        self.change(from, |table, _| {
            table.unlock_all(&self.0.mount);
            Ok(())
        })
        .await
    }

    /// Renews the locks of this mount; never returns.
    pub async fn renew(&self) {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            let files: Vec<String> = self.0.files.lock().keys().cloned().collect();
            let renewals = files.into_iter().map(|key| async move {
                let renewed = self.change(&key, |table, now_unix_ms| {
                    table.renew(&self.0.mount, now_unix_ms);
                    Ok(())
                });
                match tokio::time::timeout(RENEW_EVERY, renewed).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::warn!(%error, key, "locks of a file could not be renewed"),
                    Err(_) => tracing::warn!(key, "the store does not respond; locks of a file were not renewed"),
                }
            });
            stream::iter(renewals.collect::<Vec<_>>()).buffer_unordered(RENEWALS_MAX).collect::<Vec<()>>().await;
        }
    }

    /// Reads a file's table of locks, changes it, and writes it back. Retries if the table was changed concurrently.
    async fn change(
        &self,
        key: &str,
        change: impl Fn(&mut LockTable, u64) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        let _turn = self.turn(key).await;
        let (is_claim, name) = (key.ends_with(CLAIM_SUFFIX), lock_key(key));
        let client = if is_claim { self.0.client.clone() } else { self.0.client.across_sites() };
        for attempt in 0..ATTEMPTS_MAX {
            let (mut table, etag) = self.read(key).await?;
            // An attempt that seems to have failed may have released the locks.
            self.end_if_lost(key, attempt == 0 && !table.has(&self.0.mount));
            let before = table.clone();
            table.remove_expired(self.now_unix_ms());
            change(&mut table, self.now_unix_ms())?;
            let condition = match &etag {
                Some(etag) => ("if-match", format!("\"{etag}\"")),
                None => ("if-none-match", "*".to_owned()),
            };
            let written = if table == before || (table.is_empty() && etag.is_none()) {
                Ok(String::new())
            } else {
                if !is_claim {
                    table.after =
                        self.0.client.pass_on((&self.0.bucket, &name), &table.after, table.has(&self.0.mount)).await?;
                }
                let body = serde_json::to_vec(&table).map_err(|error| FileError::Failed(error.to_string()))?;
                client.put((&self.0.bucket, &name), &[], Bytes::from(body), Some(condition)).await
            };
            match written {
                Ok(_) => {
                    let mut files = self.0.files.lock();
                    match table.of(&self.0.mount).iter().map(|held| held.until_unix_ms).min() {
                        Some(until_unix_ms) => files.entry(key.to_owned()).or_default().set(until_unix_ms),
                        None => files.remove(key).iter().for_each(|lease| lease.set(u64::MAX)),
                    }
                    return Ok(());
                }
                Err(FileError::Changed | FileError::NotFound) => {}
                Err(error) => return Err(error),
            }
            tokio::time::sleep(Duration::from_millis(entropy::below(20))).await;
        }
        Err(FileError::Failed("too many mounts change the locks of this file".to_owned()))
    }

    /// Ends the lease of a file if it has expired, or if its locks `are_missing` in the store.
    fn end_if_lost(&self, key: &str, are_missing: bool) {
        if let Some(lease) = self.lease(key).filter(|lease| are_missing || lease.until_unix_ms() <= self.now_unix_ms())
        {
            lease.set(0);
            self.0.files.lock().remove(key);
        }
    }

    async fn turn(&self, key: &str) -> tokio::sync::MutexGuard<'_, ()> {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        self.0.turns[(hasher.finish() % TURNS as u64) as usize].lock().await
    }

    async fn read(&self, key: &str) -> Result<(LockTable, Option<String>), FileError> {
        match self.0.client.read_whole(&self.0.bucket, &lock_key(key)).await {
            Ok((etag, body)) => Ok((serde_json::from_slice(&body).unwrap_or_default(), Some(etag))),
            Err(FileError::NotFound) => Ok((LockTable::default(), None)),
            Err(error) => Err(error),
        }
    }

    fn owner(&self, owner: u64) -> LockOwner {
        LockOwner { mount: self.0.mount.clone(), owner }
    }

    fn now_unix_ms(&self) -> u64 {
        self.0.client.store_unix_ms()
    }
}

fn claim_name(key: &str) -> String {
    format!("{key}{CLAIM_SUFFIX}")
}

/// The key of the object that stores the locks of a file. The file's key may already have the maximum length, with no
/// room for a prefix, so its hash is used instead.
fn lock_key(key: &str) -> String {
    format!("{RESERVED}locks/{}", hex::encode(Sha256::digest(key.as_bytes())))
}
