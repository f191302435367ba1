//! The delivery progress of each webhook and backup in a partition, and the log entries that are kept for webhooks.

use std::collections::BTreeMap;

use meridian_replicator::{DeliveryProgress, OriginCursor};
use meridian_types::limits::EVENT_LOG_ENTRIES_MAX;
use meridian_types::{BucketId, Sequence};
use serde::{Deserialize, Serialize};

use crate::backups::row::BackupProgress;
use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::{collect, decode, row};

row!(DeliveryProgress, EventCursorRow);

/// Identifies one notification configuration of a bucket. Each configuration sends events to a webhook.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventTarget {
    pub bucket: BucketId,
    /// The configuration's id, unique in its bucket.
    pub id: String,
}

/// The new progress of a webhook; `None` removes the webhook's progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventMove {
    pub target: EventTarget,
    pub progress: Option<DeliveryProgress>,
}

/// How far each webhook has received the events of this partition.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn event_progress(kv: &dyn KvRead) -> Result<Vec<(EventTarget, DeliveryProgress)>, IndexError> {
    let end = keys::successor(keys::EVENT_PROGRESS.to_vec());
    collect(kv, keys::EVENT_PROGRESS, &end, usize::MAX, |key, value| {
        let (bucket, id) = keys::parse_event_progress(key).ok_or_else(|| IndexError::key(key))?;
        Ok(Some((EventTarget { bucket, id }, decode(key, value)?)))
    })
}

/// The progress of each backup in this partition, by its id.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn all_backup_progress(kv: &dyn KvRead) -> Result<BTreeMap<u64, BackupProgress>, IndexError> {
    let end = keys::successor(keys::BACKUP_PROGRESS.to_vec());
    let found = collect(kv, keys::BACKUP_PROGRESS, &end, usize::MAX, |key, value| {
        Ok(Some((keys::parse_backup_progress(key).ok_or_else(|| IndexError::key(key))?, decode(key, value)?)))
    });
    found.map(BTreeMap::from_iter)
}

/// The entries of this datacenter's log that webhooks still need.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EventHold {
    /// The position up to which the slowest webhook has received events.
    received: OriginCursor,
    /// Entries up to this sequence are removed even if a webhook still needs them.
    limit: Sequence,
}

impl EventHold {
    /// Reads the progress of all webhooks. `last` is the sequence of the log's last entry. Returns `None` if there are
    /// no webhooks.
    pub(crate) fn read(kv: &dyn KvRead, last: Sequence) -> Result<Option<Self>, IndexError> {
        let received = event_progress(kv)?.into_iter().map(|(_, progress)| progress.through).min();
        let limit = Sequence(last.0.saturating_sub(EVENT_LOG_ENTRIES_MAX));
        Ok(received.map(|received| Self { received, limit }))
    }

    pub(crate) fn keeps(&self, at: OriginCursor) -> bool {
        at > self.received && at.sequence > self.limit
    }

    /// The last entry that may be removed.
    pub(crate) fn removable(&self) -> Sequence {
        self.received.sequence.max(self.limit)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::Incarnation;

    use super::*;
    use crate::testing::origin_at;

    #[test]
    fn the_log_keeps_a_limited_number_of_entries_for_a_webhook() {
        let hold = |received| EventHold { received: origin_at(received), limit: Sequence(100) };
        assert!(hold(150).keeps(origin_at(151)) && !hold(150).keeps(origin_at(150)));
        assert!(!hold(50).keeps(origin_at(100)) && hold(50).keeps(origin_at(101)));
        assert_eq!((hold(150).removable(), hold(50).removable()), (Sequence(150), Sequence(100)));
        let later = OriginCursor { incarnation: Incarnation(1), sequence: Sequence(120) };
        assert!(hold(150).keeps(later), "a later incarnation begins at an earlier sequence after a restore");
    }
}
