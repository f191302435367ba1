//! Records conflicts, and what the module `conflicts` needs to keep their losers (`no-quiet-loser`).
//!
//! Invariant: a row of `UNSEEN_LOSERS` ends with the row of its conflict at the latest.

use meridian_types::{BucketId, FeatureLevel, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::Apply;
use crate::apply::machine::{CONFLICTS_KEPT_MAX, MachineError};
use crate::command::Outcome;
use crate::conflicts::{self, ConflictRow, LostWrite, queued_loser};
use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::merge::were_concurrent;
use crate::objects::row::ObjectVersion;
use crate::record::{Row, collect, count};

impl Apply<'_, '_> {
    /// Records that `loser` has lost against the concurrent write with the stamp `winner`.
    pub(super) fn record_loser(
        &mut self,
        bucket: BucketId,
        key: &ObjectKey,
        winner: Stamp,
        loser: &ObjectVersion,
    ) -> Result<(), MachineError> {
        // No user has written it.
        if self.level() > FeatureLevel::FIRST && crate::is_bookkeeping(key) {
            return Ok(());
        }
        let lost = LostWrite::from(&loser.kind);
        if loser.stamp.datacenter == self.datacenter()
            && self.level() > FeatureLevel::FIRST
            && conflicts::is_file(key, loser)
            && self.view.get(&keys::conflict(loser.stamp, bucket, key.as_str()))?.is_none()
        {
            self.view.put(keys::lost_file(loser.stamp, bucket, key.as_str()), Vec::new());
        }
        let row = ConflictRow::Object { bucket, key: key.clone(), winner, loser: loser.stamp, lost };
        self.record_conflict(bucket, key.as_str(), &row)
    }

    /// Records a conflict that this partition has found. `key` is the object's key or the name of a bucket setting, and
    /// is empty for a conflict of a whole bucket row.
    pub(super) fn record_conflict(
        &mut self,
        bucket: BucketId,
        key: &str,
        conflict: &ConflictRow,
    ) -> Result<(), MachineError> {
        if self.store_conflict(bucket, key, conflict, self.state.greatest)? && self.level() > FeatureLevel::FIRST {
            let unreviewed = count(self.view, &keys::unreviewed(bucket))?.unwrap_or(0) + 1;
            self.view.put(keys::unreviewed(bucket), unreviewed.to_be_bytes().to_vec());
        }
        Ok(())
    }

    /// Stores a conflict that was found at the time `found`, and drops the oldest ones if there are more than
    /// `CONFLICTS_KEPT_MAX`. Returns whether it is new.
    pub(super) fn store_conflict(
        &mut self,
        bucket: BucketId,
        key: &str,
        conflict: &ConflictRow,
        found: Timestamp,
    ) -> Result<bool, MachineError> {
        let (row, record) = (keys::conflict(conflict.loser(), bucket, key), conflict.to_record());
        let known = self.view.get(&row)?;
        let has_bytes = matches!(conflict, ConflictRow::Object { lost: LostWrite::Object { .. }, .. });
        if has_bytes && self.level() > FeatureLevel::FIRST && known.as_deref() != Some(&record[..]) {
            let mark = keys::unseen_loser(bucket, key, conflict.loser());
            let found = found.raw().max(count(self.view, &mark)?.unwrap_or(0));
            self.view.put(mark, found.to_be_bytes().to_vec());
        }
        self.state.conflicts += u64::from(known.is_none());
        self.view.put(row, record);
        while self.state.conflicts > CONFLICTS_KEPT_MAX {
            self.drop_oldest_conflict()?;
        }
        Ok(known.is_none())
    }

    fn drop_oldest_conflict(&mut self) -> Result<(), MachineError> {
        let end = keys::successor(keys::CONFLICTS.to_vec());
        let Some(row) = collect(self.view, keys::CONFLICTS, &end, 1, |row, _| Ok(Some(row.to_vec())))?.pop() else {
            return Err(MachineError::Invariant(format!("{} conflicts counted, none kept", self.state.conflicts)));
        };
        if let Some(((bucket, key), loser)) = keys::parse_conflict(&row).zip(keys::parse_loser(&row)) {
            self.view.delete(keys::unseen_loser(bucket, &key, loser));
        }
        self.view.delete(row);
        self.state.conflicts -= 1;
        Ok(())
    }

    /// If `change` deletes its key, the losers that its datacenter had applied are no longer kept.
    pub(super) fn end_seen_losers(
        &mut self,
        bucket: BucketId,
        key: &ObjectKey,
        change: &ObjectVersion,
    ) -> Result<(), MachineError> {
        if self.state.conflicts == 0 || change.version != VersionId::Null || change.body().is_some() {
            return Ok(());
        }
        let start = keys::unseen_losers(bucket, key.as_str());
        let losers = collect(self.view, &start, &keys::successor(start.clone()), usize::MAX, |row, _| {
            keys::parse_unseen_loser(row).map(Some).ok_or_else(|| IndexError::key(row))
        })?;
        for loser in losers {
            let is_unseen = queued_loser(self.view, bucket, key, loser)?
                .is_some_and(|(_, row)| were_concurrent((change.stamp, &change.cursors), (loser, row.origin)));
            if !is_unseen || Planted::UnseenLoserDeleted.is_enabled() {
                self.view.delete(keys::unseen_loser(bucket, key.as_str(), loser));
            }
        }
        Ok(())
    }

    /// Without a bucket, it reviews all.
    pub(super) fn review_conflicts(&mut self, wanted: Option<BucketId>) -> Result<Outcome, MachineError> {
        for (bucket, _) in conflicts::unreviewed(self.view)? {
            if wanted.is_none_or(|wanted| wanted == bucket) {
                self.view.delete(keys::unreviewed(bucket));
            }
        }
        Ok(Outcome::ConflictsReviewed)
    }
}
