//! Renames a directory, key by key. During the rename, readers see some files in the old directory and some in the new.
//!
//! First the store is asked whether it would refuse any of the keys. Then the keys move. If one is refused after all,
//! the moved keys return. A record of the rename is stored until all keys are in one directory. If a rename is
//! interrupted and then repeated, this record allows it to continue.
//!
//! Invariants: every file has one of its two names at any time; no file is replaced; a directory stays split only if
//! the error is `Failed` or `Unavailable`; at most one page of keys and `REMEMBERED_MAX` moved keys are in memory.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::{StreamExt, stream};
use meridian_types::limits::OBJECT_KEY_LENGTH_MAX;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::{FileTree, PAGE_KEYS, REQUESTS_IN_FLIGHT_MAX, RESERVED};
use crate::client::ObjectHead;
use crate::error::FileError;

/// How often a directory is listed for files that other clients create in it while it is renamed.
const PASSES_MAX: usize = 8;
/// How many moved keys are remembered, so that they can return if another client takes the new name at the same time.
const REMEMBERED_MAX: usize = 10_000;

impl FileTree {
    /// Whether a rename of the directory `from` to `to` has begun and not completed.
    ///
    /// # Errors
    /// The errors of S3 requests.
    pub async fn has_begun(&self, from: &str, to: &str) -> Result<bool, FileError> {
        match self.client.head(&self.bucket, &rename_record(&self.key(from)?, &self.key(to)?)).await {
            Ok(_) => Ok(true),
            Err(FileError::NotFound | FileError::Denied(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// `old` and `new` are keys without the trailing slash. With `is_resumed`, `new` has files of an earlier attempt.
    pub(super) async fn rename_directory(&self, old: &str, new: &str, is_resumed: bool) -> Result<(), FileError> {
        let (from, to) = (format!("{old}/"), format!("{new}/"));
        if to.starts_with(&from) {
            return Err(FileError::BadName); // a directory can't go into itself
        }
        self.check_keys(&from, &to).await?;
        let record = rename_record(old, new);
        let text = Bytes::from(format!("{old}\n{new}"));
        let has_record = match self.client.put((&self.bucket, &record), &[], text, None).await {
            Ok(_) => true,
            // The rename itself needs neither space nor a permission for the reserved keys.
            Err(FileError::Denied(_) | FileError::NoSpace(_)) => false,
            Err(error) => return Err(error),
        };
        let remembered = Mutex::new(BTreeSet::new());
        let moved = self.move_keys(&from, &to, is_resumed, &remembered).await;
        let remembered = remembered.into_inner();
        let returned = match &moved {
            Ok(()) => Ok(()),
            // Another client writes below `to`. Its files must stay there.
            Err(FileError::Exists) if is_resumed || remembered.len() > REMEMBERED_MAX => Err(FileError::Exists),
            Err(FileError::Exists) => self.return_keys(&from, &to, |key| remembered.contains(key)).await,
            Err(_) => self.return_keys(&from, &to, |_| true).await,
        };
        if let (Err(error), Err(cause)) = (&moved, returned) {
            let is_outage = matches!(cause, FileError::Unavailable(_));
            let failure = if is_outage { FileError::Unavailable } else { FileError::Failed };
            return Err(failure(format!(
                "{old} is partly renamed to {new} ({error}), and that can't be undone ({cause}): repeat the rename"
            )));
        }
        if has_record && let Err(error) = self.client.delete(&self.bucket, &record).await {
            tracing::warn!(%error, record, "the record of an ended rename was not deleted");
        }
        moved
    }

    /// Returns the error with which the store would refuse one of the keys, or all of them together.
    async fn check_keys(&self, from: &str, to: &str) -> Result<(), FileError> {
        let check = |key: String, head: ObjectHead| async move {
            let target = format!("{to}{}", &key[from.len()..]);
            if target.len() > OBJECT_KEY_LENGTH_MAX {
                return Err(FileError::LongName);
            }
            self.client.check_rename(&self.bucket, &key, &target).await.map(|()| head.size)
        };
        let size = self.sum_below(from, check).await?;
        // With versioning, a rename stores a copy of each file. If the usage is not known, the writes decide.
        if let Ok((Some(used), Some(quota))) = self.client.usage(&self.bucket).await
            && size > quota.saturating_sub(used)
            && let Some(first) = self.first_below(from).await?
            && self.client.has_versions(&self.bucket, &first).await?
        {
            return Err(FileError::NoSpace(format!("the quota has no room for new versions of {size} bytes")));
        }
        Ok(())
    }

    /// Replaces no file. Moves the marker last, because it may replace the marker of an empty directory. That can't be
    /// undone. Adds the new keys to `moved`, until that has more than `REMEMBERED_MAX`.
    async fn move_keys(
        &self,
        from: &str,
        to: &str,
        is_resumed: bool,
        moved: &Mutex<BTreeSet<String>>,
    ) -> Result<(), FileError> {
        let moving = |key: String| async move {
            let (client, bucket, target) = (&self.client, &*self.bucket, format!("{to}{}", &key[from.len()..]));
            let mut renamed = client.rename(bucket, &key, &target, key != from).await;
            // An interrupted attempt may have left a file under both names.
            if is_resumed && renamed == Err(FileError::Exists) {
                renamed = match futures::join!(client.head(bucket, &key), client.head(bucket, &target)) {
                    (Ok(old), Ok(new)) if old.etag == new.etag => client.rename(bucket, &key, &target, false).await,
                    (Err(error), _) => Err(error),
                    _ => renamed,
                };
            }
            match renamed {
                Ok(()) => {
                    let mut moved = moved.lock();
                    if moved.len() <= REMEMBERED_MAX {
                        moved.insert(target);
                    }
                    Ok(1_u64)
                }
                Err(FileError::NotFound) => Ok(0), // deleted since the listing, or expired
                Err(error) => Err(error),
            }
        };
        let of_file = |key: String, _: ObjectHead| async move { if key == from { Ok(0) } else { moving(key).await } };
        for _ in 0..PASSES_MAX {
            let files = self.sum_below(from, of_file).await?;
            if files == 0 {
                break;
            }
            tracing::info!(from, to, files, "the files of a directory were renamed");
        }
        match self.first_below(from).await? {
            Some(first) if first == from => moving(first).await.map(drop),
            _ => Ok(()),
        }
    }

    /// Moves those files below `to` back for whose keys `is_own` is true. Nothing is replaced.
    async fn return_keys(&self, from: &str, to: &str, is_own: impl Fn(&str) -> bool) -> Result<(), FileError> {
        let is_own = &is_own;
        let returning = |key: String, head: ObjectHead| async move {
            if key == to || !is_own(&key) {
                return Ok(0);
            }
            let old = format!("{from}{}", &key[to.len()..]);
            match self.client.rename(&self.bucket, &key, &old, true).await {
                Ok(()) | Err(FileError::NotFound) => Ok(1),
                Err(error @ FileError::NoSpace(_)) => {
                    let is_restored = self.client.restore_name(&self.bucket, &old, &key, &head.etag).await?;
                    if is_restored { Ok(1) } else { Err(error) }
                }
                Err(error) => Err(error),
            }
        };
        self.sum_below(to, returning).await.map(drop)
    }

    /// Calls `visit` for each key that begins with `prefix`, and returns the sum of the results. After an error, begins
    /// no further call, and returns only when the running calls have ended.
    pub(super) async fn sum_below<F: Future<Output = Result<u64, FileError>>>(
        &self,
        prefix: &str,
        visit: impl Fn(String, ObjectHead) -> F,
    ) -> Result<u64, FileError> {
        let (mut sum, mut next) = (0, None);
        loop {
            let page = self.client.list(&self.bucket, prefix, false, next.as_deref(), PAGE_KEYS).await?;
            let (mut waiting, mut running) = (page.objects.into_iter(), stream::FuturesUnordered::new());
            let mut failure = None;
            loop {
                while failure.is_none()
                    && running.len() < REQUESTS_IN_FLIGHT_MAX
                    && let Some((key, head)) = waiting.next()
                {
                    running.push(visit(key, head));
                }
                match running.next().await {
                    Some(Ok(count)) => sum += count,
                    Some(Err(error)) => failure = failure.or(Some(error)),
                    None => break,
                }
            }
            next = page.next;
            if failure.is_some() || next.is_none() {
                return failure.map_or(Ok(sum), Err);
            }
        }
    }
}

/// The key of the record that exists while a directory is being renamed.
pub(super) fn rename_record(old: &str, new: &str) -> String {
    format!("{RESERVED}renames/{}", hex::encode(Sha256::digest(format!("{old}\0{new}"))))
}
