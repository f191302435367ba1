//! Maintains the row that sums up each bucket (`usage-equals-rows`, `indexes-equal-rows`).
//!
//! Invariants: every change of an object row or of an upload's part goes through this module. The counts are written
//! once for each command, in the same write set as the command's other changes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use meridian_types::{BucketId, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions;
use crate::record::Row;
use crate::usage::activity::{Activity, add_to_minute, minute_of};
use crate::usage::lifecycle::LifecycleMark;
use crate::usage::{Stored, Usage, UsageRow, usage_row};

impl Apply<'_, '_> {
    /// Returns the size of a key's current object before and after `incoming` replaces `existing`. Call this function
    /// before `incoming` is written. Other rows of the key are read only if the partition has versioned buckets. Each
    /// of these rows is read once. Removing the newest version costs one more look-up.
    pub(super) fn current_sizes(
        &self,
        bucket: BucketId,
        key: &ObjectKey,
        existing: Option<&ObjectVersion>,
        incoming: &ObjectVersion,
    ) -> Result<(Option<u64>, Option<u64>), MachineError> {
        let size =
            |null: Option<&ObjectVersion>, newest: Option<&ObjectVersion>| size_of(versions::current(null, newest));
        let newest = match self.state.versioned_buckets {
            0 => None,
            _ => versions::newest_version(self.view, bucket, key)?,
        };
        let newest = newest.as_ref();
        if incoming.version == VersionId::Null {
            return Ok((size(existing, newest), size(Some(incoming), newest)));
        }
        let null = versions::null_version(self.view, bucket, key)?;
        let null = null.as_ref();
        let before = size(null, newest);
        let is_newest = newest.is_none_or(|newest| newest.version.stamp() <= incoming.version.stamp());
        let is_removed = incoming.kind == VersionKind::Tombstone;
        let after = match (is_newest, is_removed) {
            (false, _) => before,
            (true, false) => size(null, Some(incoming)),
            (true, true) => {
                let next = versions::newest_version_without(self.view, bucket, key, incoming.version)?;
                size(null, next.as_ref())
            }
        };
        Ok((before, after))
    }

    /// Updates the usage after a version was replaced. `version` is the size of that version before and
    /// after the change. `current` is the size of the key's current object before and after the change.
    pub(super) fn version_replaced(
        &mut self,
        bucket: BucketId,
        version: (Option<u64>, Option<u64>),
        current: (Option<u64>, Option<u64>),
    ) -> Result<(), MachineError> {
        let forgets = Planted::OverwrittenBytesCounted.is_enabled() && version.1.is_some();
        let replaced = version.0.filter(|_| !forgets);
        if replaced != version.1 {
            replace(&mut self.usage_of(bucket)?.versions, replaced, version.1);
        }
        if current.0 != current.1 {
            replace(&mut self.usage_of(bucket)?.objects, current.0, current.1);
        }
        Ok(())
    }

    /// Updates the count of delete markers after `new` has replaced `existing`.
    pub(super) fn count_markers(
        &mut self,
        bucket: BucketId,
        existing: Option<&ObjectVersion>,
        new: &ObjectVersion,
    ) -> Result<(), MachineError> {
        let markers = |version: &ObjectVersion| u64::from(version.kind == VersionKind::DeleteMarker);
        let (before, after) = (existing.map_or(0, markers), markers(new));
        if before != after {
            let usage = self.usage_of(bucket)?;
            usage.markers = (usage.markers + after).saturating_sub(before);
        }
        Ok(())
    }

    /// Records that an upload has begun (1) or ended (-1).
    pub(super) fn count_uploads(&mut self, bucket: BucketId, change: i64) -> Result<(), MachineError> {
        let usage = self.usage_of(bucket)?;
        usage.uploads = usage.uploads.saturating_add_signed(change);
        Ok(())
    }

    /// Records that a part was replaced; `None` stands for no part.
    pub(super) fn part_replaced(
        &mut self,
        bucket: BucketId,
        old: Option<u64>,
        new: Option<u64>,
    ) -> Result<(), MachineError> {
        replace(&mut self.usage_of(bucket)?.parts, old, new);
        Ok(())
    }

    /// Records that a row of the bucket is written with this version. `is_standing` if history may not have it.
    pub(super) fn note_row(
        &mut self,
        bucket: BucketId,
        version: &ObjectVersion,
        is_standing: bool,
    ) -> Result<(), MachineError> {
        let (stamped, logged) = (version.stamp.timestamp, self.logged.map(|(stamp, _)| stamp.timestamp));
        let changed = self.changes_of(bucket)?;
        changed.has_new_rows = true;
        changed.row.newest = changed.row.newest.max(stamped).max(logged.unwrap_or(stamped));
        if is_standing {
            changed.row.standing = changed.row.standing.max(stamped);
        }
        Ok(())
    }

    /// Records that a key or one of its rows has lost its history, all of which was logged up to `floor`.
    pub(super) fn note_history_ended(&mut self, bucket: BucketId, floor: Timestamp) -> Result<(), MachineError> {
        let row = &mut self.changes_of(bucket)?.row;
        row.standing = row.standing.max(floor.min(row.newest));
        Ok(())
    }

    /// Counts a change for the bucket's chart.
    pub(super) fn count_change(
        &mut self,
        bucket: BucketId,
        logged: Stamp,
        version: &ObjectVersion,
    ) -> Result<(), MachineError> {
        let changed = self.changes_of(bucket)?;
        changed.row.newest = changed.row.newest.max(logged.timestamp);
        *changed.minutes.entry(minute_of(logged.timestamp)).or_default() += Activity::of(logged, version);
        Ok(())
    }

    /// Stores what lifecycle has found, unless the bucket has become empty.
    pub(super) fn mark_lifecycle(&mut self, bucket: BucketId, mark: &LifecycleMark) -> Result<(), MachineError> {
        if self.view.get(&keys::usage(bucket))?.is_some() {
            self.view.put(keys::lifecycle_mark(bucket), mark.to_record());
        }
        Ok(())
    }

    /// Writes the changed rows. A bucket that stores nothing has none.
    pub(super) fn put_usage(&mut self) -> Result<(), MachineError> {
        for (bucket, BucketChanges { before, mut row, has_new_rows, minutes }) in std::mem::take(&mut self.usage) {
            for (minute, counts) in minutes {
                if minute > row.minute {
                    add_to_minute(self.view, bucket, row.minute, std::mem::take(&mut row.activity))?;
                    row.minute = minute;
                }
                match minute == row.minute {
                    true => row.activity += counts,
                    false => add_to_minute(self.view, bucket, minute, counts)?,
                }
            }
            if has_new_rows {
                // With the stamp, a bucket that was empty meanwhile does not repeat a revision.
                row.revision = (row.revision + 1).max(self.state.greatest.raw());
            }
            self.state.usage = self.state.usage + row.usage - before.unwrap_or_default().usage;
            if row.usage == Usage::default() {
                add_to_minute(self.view, bucket, row.minute, row.activity)?;
                if before.is_some() {
                    self.view.delete(keys::usage(bucket));
                    self.view.delete(keys::lifecycle_mark(bucket));
                }
            } else if before != Some(row) {
                self.view.put(keys::usage(bucket), row.to_record());
            }
        }
        Ok(())
    }

    fn usage_of(&mut self, bucket: BucketId) -> Result<&mut Usage, MachineError> {
        Ok(&mut self.changes_of(bucket)?.row.usage)
    }

    fn changes_of(&mut self, bucket: BucketId) -> Result<&mut BucketChanges, MachineError> {
        match self.usage.entry(bucket) {
            Entry::Occupied(known) => Ok(known.into_mut()),
            Entry::Vacant(new) => {
                let before = usage_row(self.view, bucket)?;
                // An empty bucket may have a history.
                let row = before.unwrap_or(UsageRow { newest: self.state.greatest, ..UsageRow::default() });
                Ok(new.insert(BucketChanges { before, row, has_new_rows: false, minutes: BTreeMap::new() }))
            }
        }
    }
}

/// What a command has done to a bucket.
pub(super) struct BucketChanges {
    before: Option<UsageRow>,
    row: UsageRow,
    has_new_rows: bool,
    minutes: BTreeMap<u32, Activity>,
}

/// The size of an object; `None` for a delete marker, a tombstone, or nothing.
pub(super) fn size_of(version: Option<&ObjectVersion>) -> Option<u64> {
    version.and_then(ObjectVersion::body).map(|body| body.size)
}

fn replace(stored: &mut Stored, old: Option<u64>, new: Option<u64>) {
    old.into_iter().for_each(|size| stored.remove(size));
    new.into_iter().for_each(|size| stored.add(size));
}
