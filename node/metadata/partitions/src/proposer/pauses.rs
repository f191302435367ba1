//! Pauses the writes of a bucket while a snapshot chooses its time (`snapshots-keep-order`).
//!
//! Invariants: no write of a paused bucket is stamped. Pauses that overlap lapse together with the first, so no write
//! waits longer than `PAUSE_MAX`. The waiting writes still count against the byte limit of the queue.

use std::collections::VecDeque;
use std::time::Duration;

use meridian_index::{ObjectOperation, Operation, UploadOperation};
use meridian_types::{BucketId, PartitionId, Planted, Timestamp};
use tokio::time::Instant;

use super::Queued;
use crate::MetaError;

pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(1);
/// For each partition.
const PAUSES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Pauses {
    running: Vec<Pause>,
    pub(super) lapse_at: Option<Instant>,
    pub(super) waiting: Vec<Queued>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) partition: PartitionId,
    pub(super) bucket: BucketId,
    /// Above the stamps of all earlier writes.
    pub(super) began: Timestamp,
    pub(super) term: Option<u64>,
}

impl Pauses {
    /// Returns false if there are too many.
    pub(super) fn begin(&mut self, pause: Pause) -> bool {
        let has_room = self.running.iter().filter(|it| it.partition == pause.partition).count() < PAUSES_MAX;
        self.running.extend(has_room.then_some(pause));
        self.lapse_at.get_or_insert_with(|| Instant::now() + PAUSE_MAX);
        has_room
    }

    /// Only the frequent operations of other buckets pass. So a new kind of operation is safe by default.
    pub(super) fn delays(&self, partition: PartitionId, operation: &Operation) -> bool {
        let mut running = self.running.iter().filter(|pause| pause.partition == partition).peekable();
        if running.peek().is_none() || Planted::SnapshotWithoutPause.is_enabled() {
            return false;
        }
        match operation {
            Operation::Object(ObjectOperation::Put { bucket, .. } | ObjectOperation::Delete { bucket, .. })
            | Operation::Upload(
                UploadOperation::Create { bucket, .. }
                | UploadOperation::PutPart { bucket, .. }
                | UploadOperation::Complete { bucket, .. },
            ) => running.any(|pause| pause.bucket == *bucket),
            Operation::Object(ObjectOperation::Edit(edit)) => running.any(|pause| pause.bucket == edit.bucket),
            _ => true,
        }
    }

    /// Ends one pause, or all, and returns the waiting writes to `queue`. Returns whether any pause has ended.
    pub(super) fn end(&mut self, only: Option<Pause>, queue: &mut VecDeque<Queued>) -> bool {
        let count = self.running.len();
        self.running.retain(|pause| only.is_some_and(|only| only != *pause));
        if self.running.is_empty() {
            self.lapse_at = None;
        }
        self.waiting.drain(..).rev().for_each(|work| queue.push_front(work));
        self.running.len() < count
    }
}

pub(super) async fn lapse(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

pub(crate) fn lapsed(partition: PartitionId) -> MetaError {
    MetaError::Unavailable {
        partition,
        reason: "the pause for a snapshot has lapsed, or the leader has changed".into(),
    }
}
