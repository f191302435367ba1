//! Tells the lifecycle worker which objects their backups still need (`expiry-waits-for-backup`).
//!
//! It asks the remote, and not the datacenter that runs the backup. So every datacenter decides alike.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::format::source_of;
use crate::{Backup, backups};
use meridian_index::{BucketRow, ObjectVersion};
use meridian_object::Objects;
use meridian_types::ObjectKey;

use crate::decision::{Decision, decide, reason_to_skip};
use crate::destination::{Failure, Opened};

/// A slower remote counts as down. The next round of all accounts waits for this one.
const RESPONSE_WAIT: std::time::Duration = std::time::Duration::from_secs(3);

/// The backups of one bucket, for one round of the lifecycle worker.
pub struct ExpiryCheck {
    objects: Objects,
    source: String,
    /// Each with whether its remote is down. It is then not asked again in this round.
    backups: Vec<(Backup, AtomicBool)>,
}

impl ExpiryCheck {
    pub fn new(objects: &Objects, bucket: &BucketRow) -> Self {
        let backups = backups(bucket).into_iter().map(|backup| (backup, AtomicBool::new(false))).collect();
        Self { objects: objects.clone(), source: source_of(bucket), backups }
    }

    pub fn has_backups(&self) -> bool {
        !self.backups.is_empty()
    }

    /// Whether a backup may still have to copy `row`, the current version of `key`. It costs a HEAD for each backup.
    pub async fn is_needed(&self, key: &ObjectKey, row: &ObjectVersion) -> bool {
        if row.body().is_none_or(|body| reason_to_skip(body, &self.source).is_some()) {
            return false;
        }
        for (backup, is_down) in self.backups.iter().filter(|(backup, _)| key.as_str().starts_with(&backup.prefix)) {
            if is_down.load(Ordering::Relaxed) {
                return true;
            }
            let Ok(remote) = Opened::open(&self.objects, &backup.to).await else { return true };
            let Ok(found) = tokio::time::timeout(RESPONSE_WAIT, remote.find(key.as_str())).await else {
                is_down.store(true, Ordering::Relaxed);
                return true;
            };
            let there = match found {
                Ok((_, there)) => there,
                Err(Failure::Name(_)) => continue,
                Err(_) => {
                    is_down.fetch_or(!remote.is_up().await, Ordering::Relaxed);
                    return true;
                }
            };
            // The remote may have refused the metadata, and still have the bytes.
            let mark = there.as_ref().and_then(|there| there.own_mark(&self.source));
            let has_bytes = mark.is_some_and(|mark| mark.stamp == row.order())
                && there.as_ref().map(|there| there.size) == row.body().map(|body| body.size);
            let decision = decide(backup, &self.source, Some(row), None, there.as_ref());
            if !has_bytes && matches!(decision, Decision::Upload | Decision::Fail(_)) {
                return true;
            }
        }
        false
    }
}
