//! Applies corrections. A correction replaces a row that a comparison with another datacenter has shown to be wrong or
//! damaged.
//!
//! A correction is merged like a log entry, with two exceptions. First, two rows with the same stamp (write timestamp)
//! describe the same write and must be equal, so a correction replaces a stored row that has the same stamp. Second, a
//! correction overwrites a row that can't be decoded.
//!
//! Invariants:
//! - A newer row is never replaced by an older one. If the newer row is damaged, it is rebuilt from the log entry that
//!   wrote it, provided that the entry is still retained.
//! - A missing row is not restored if it may have been deleted after the comparison. Such a delete leaves no trace once
//!   its tombstone is removed.
//! - On a replica whose row is right, a correction changes nothing.

use meridian_types::{BucketId, ObjectKey, Timestamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, buckets, fall_backs, holds};
use crate::comparison::compared_rows::{ComparedRow, Correction, Stored};
use crate::comparison::logged::newest_kept;
use crate::kv::KvRead;
use crate::objects::merge::{Merge, merge};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions;
use crate::record::Row;
use crate::{keys, partition};

pub(super) fn correct(apply: &mut Apply<'_, '_>, corrections: Vec<Correction>) -> Result<(), MachineError> {
    // The corrections come from another datacenter, so they are not trusted.
    let is_catalog = apply.machine.partition.is_catalog();
    let corrections = corrections.into_iter().filter(|correction| correction.row.is_of_catalog() == is_catalog);
    for Correction { row, settled } in corrections {
        let row_key = row.row_key();
        let value = match apply.view.get(&row_key)? {
            None if row_key.starts_with(keys::OBJECTS) => apply.view.get(&keys::tombstone(&row_key))?,
            value => value,
        };
        let stored = Stored::read(&row_key, value.as_ref());
        if is_catalog && stored == Stored::Damaged {
            apply.view.delete(row_key.clone());
        }
        match row {
            ComparedRow::Version { bucket, key, version } => {
                correct_version(apply, &row_key, bucket, &key, *version, stored, settled)?;
            }
            ComparedRow::Bucket(stored) => buckets::place_bucket(apply, *stored)?,
            ComparedRow::Hold(row) if stored == Stored::Damaged => apply.view.put(row_key, row.to_record()),
            ComparedRow::Hold(row) => holds::place_hold(apply, *row)?,
            ComparedRow::Table(row) => row.place(apply.view)?,
        }
    }
    Ok(())
}

fn correct_version(
    apply: &mut Apply<'_, '_>,
    row_key: &[u8],
    bucket: BucketId,
    key: &ObjectKey,
    mut right: ObjectVersion,
    stored: Stored,
    settled: Timestamp,
) -> Result<(), MachineError> {
    let settled_now = partition::stable(apply.view)?.settled;
    let is_settled = |row: &ObjectVersion| {
        let is_kept = row.is_removal_during_import();
        row.kind == VersionKind::Tombstone && !is_kept && row.stamp.timestamp <= settled_now
    };
    let mut may_leave_tombstone = right.kind == VersionKind::Tombstone;
    match stored {
        // The object may have been deleted since the comparison, and its tombstone removed.
        Stored::Nothing if is_settled(&right) || settled_now > settled => return Ok(()),
        Stored::Nothing => fall_backs::place_whole(apply, bucket, key, right, None)?,
        // The bucket's usage already counts the damaged row, so it is not updated here.
        Stored::Damaged => {
            // The damaged row may be newer than the row of the other datacenter. In that case a log still has the
            // entry that wrote the damaged row, so rebuild the row from that entry. If the log can't be read, the
            // correction is still better than the damaged row.
            let newest = newest_kept(apply.view, apply.datacenter(), bucket, key, &right);
            right = newest.ok().flatten().unwrap_or(right);
            may_leave_tombstone = right.kind == VersionKind::Tombstone;
            // The damaged row may already be counted as a tombstone, but count it again to be safe. Writes look for
            // tombstones only while the count is above zero. A count that is too high therefore costs only a
            // look-up, but a count that is too low can make a write miss a tombstone.
            apply.state.tombstones += u64::from(may_leave_tombstone);
            apply.view.delete(row_key.to_vec());
            apply.view.delete(keys::tombstone(row_key));
            apply.note_row(bucket, &right, true)?;
            apply.write_version(row_key, &right, None);
        }
        Stored::Row(ComparedRow::Version { version: known, .. }) if known.stamp == right.stamp => {
            if let Merge::Joined(joined) = merge(Some(&right), &known) {
                // Keep the annotations (values changed after the write, such as tags) that this datacenter has
                // added since the comparison.
                right = *joined;
            }
            right.cursors.clone_from(&known.cursors);
            apply.state.tombstones += u64::from(may_leave_tombstone && known.kind != VersionKind::Tombstone);
            apply.note_row(bucket, &right, false)?;
            apply.write_version(row_key, &right, Some(&known));
        }
        Stored::Row(ComparedRow::Version { version: known, .. }) => {
            // The stamps differ, so one datacenter has missed a write. A row's cursors show which log entries the
            // writing datacenter had applied. Advance the cursors of the correction so that they include the log
            // entry that wrote the local row. The merge then does not treat the two writes as concurrent, and
            // records no conflict.
            right.cursors.advance(known.stamp.datacenter, known.origin);
            fall_backs::place_whole(apply, bucket, key, right, Some(*known))?;
        }
        Stored::Row(_) => {
            return Err(MachineError::Invariant("a catalog row is stored under the key of an object".to_owned()));
        }
    }
    if may_leave_tombstone {
        let left = versions::position_and_version(apply.view, row_key.to_vec())?;
        if let Some((row_key, _)) = left.filter(|(_, version)| is_settled(version)) {
            apply.view.delete(row_key);
            apply.state.tombstones = apply.state.tombstones.saturating_sub(1);
        }
    }
    Ok(())
}
