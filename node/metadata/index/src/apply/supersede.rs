//! Merges a new row with the stored row of the same key. One of the two wins, and the other is superseded. A superseded
//! row waits in the reclaim queue until its bytes may be deleted.
//!
//! Invariants:
//! - The losing row is kept whole in the reclaim queue, under the stamp that superseded it (reclaim-after-all-members).
//!   A row that arrives after a newer row is never current here, but it is queued too. If the winner's bytes are lost
//!   with their datacenter, the key reverts to the losing row. This is called a fall-back.
//! - Each loser of concurrent writes is recorded as a conflict (concurrency-without-clocks).
//! - A part of a multipart upload moves either to the reclaim queue or to an object, never to both.

pub(super) mod history;
mod transitions;

use meridian_types::{BucketId, ObjectKey, Stamp, UploadId};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::apply::takeovers::has_deposed;
use crate::apply::usage::size_of;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::merge::{Merge, merge};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::reclaim::ReclaimRow;
use crate::record::Row;
use crate::uploads::Part;

impl Apply<'_, '_> {
    /// Merges a version, local or remote, into its row; `existing` is the current content of that row.
    pub(super) fn place(
        &mut self,
        bucket: BucketId,
        key: &ObjectKey,
        mut incoming: ObjectVersion,
        mut existing: Option<ObjectVersion>,
    ) -> Result<(), MachineError> {
        let is_standing = !self.record((bucket, key), &incoming, existing.as_ref())?;
        self.note_row(bucket, &incoming, is_standing)?;
        if existing.as_ref().is_none_or(|existing| existing.stamp != incoming.stamp) {
            self.count_change(bucket, self.logged.map_or(incoming.stamp, |(logged, _)| logged), &incoming)?;
        }
        self.end_seen_losers(bucket, key, &incoming)?;
        self.merge_lists((bucket, key), &mut incoming, existing.as_mut())?;
        let row = match incoming.version {
            VersionId::Null => keys::object_null(bucket, key),
            VersionId::Stamp(stamp) => {
                let has_name = incoming.original.as_ref().is_some_and(|original| original.version_id.is_some());
                self.mark_versioned(bucket, has_name)?;
                keys::object_version(bucket, key, stamp)
            }
        };
        if self.place_under_locks(bucket, key, &row, &incoming, existing.as_ref())? {
            return Ok(());
        }
        let (winner, loser, concurrent) = match (merge(existing.as_ref(), &incoming), existing) {
            (Merge::Same, _) => return Ok(()),
            (Merge::Joined(joined), _) => {
                self.view.put(row, joined.encode());
                return Ok(());
            }
            (Merge::Incoming { concurrent }, existing) => {
                self.replace_version(bucket, key, &row, &incoming, existing.as_ref())?;
                match existing {
                    Some(existing) => (incoming, existing, concurrent),
                    None => return Ok(()),
                }
            }
            (Merge::Existing { concurrent }, Some(existing)) => {
                let incoming = self.with_queued_annotations(bucket, key, existing.stamp, incoming)?;
                (existing, incoming, concurrent)
            }
            (Merge::Existing { .. }, None) => unreachable!("a missing row can't win a merge"),
        };
        // Without a lock, only null versions can conflict. A version with its own id is removed only by a client that
        // names that id, so no write is lost, or by the heir of a takeover.
        if concurrent && (winner.version == VersionId::Null || has_deposed(self, bucket, loser.stamp.datacenter)?) {
            self.record_loser(bucket, key, winner.stamp, &loser)?;
        }
        // The loser is queued under the greater of the two stamps. Usually that is the winner's stamp. But an imported
        // row can lose to an older write (import-yields), and every datacenter may already have all writes up to the
        // stamp of that older write. If the loser were queued under the older stamp, its bytes could then be deleted at
        // once. A restored row counts with its position, so that a fall-back from an older winner finds it.
        let superseding = winner.stamp.max(loser.order());
        // Even a tombstone that loses to another one is queued, because the winner may later lose against a lock.
        self.queue_version(superseding, &winner.kind, bucket, key, loser)
    }

    /// Replaces `existing` in its row by a row of another write, and updates the counts of tombstones and of usage.
    pub(super) fn replace_version(
        &mut self,
        bucket: BucketId,
        key: &ObjectKey,
        row: &[u8],
        new: &ObjectVersion,
        existing: Option<&ObjectVersion>,
    ) -> Result<(), MachineError> {
        let is_tombstone = |version: &ObjectVersion| u64::from(version.kind == VersionKind::Tombstone);
        self.state.tombstones += is_tombstone(new);
        self.state.tombstones -= existing.map_or(0, is_tombstone).min(self.state.tombstones);
        let sizes = (size_of(existing), size_of(Some(new)));
        let current = self.current_sizes(bucket, key, existing, new)?;
        self.write_version(row, new, existing);
        self.count_markers(bucket, existing, new)?;
        self.version_replaced(bucket, sizes, current)
    }

    /// Writes a version to its row. A tombstone is stored outside the key range that listings scan.
    pub(super) fn write_version(&mut self, row: &[u8], version: &ObjectVersion, replaced: Option<&ObjectVersion>) {
        let is_tombstone = |version: &ObjectVersion| version.kind == VersionKind::Tombstone;
        let row_key = |version| if is_tombstone(version) { keys::tombstone(row) } else { row.to_vec() };
        if let Some(replaced) = replaced.filter(|replaced| is_tombstone(replaced) != is_tombstone(version)) {
            self.view.delete(row_key(replaced));
        }
        self.view.put(row_key(version), version.encode());
    }

    /// Records that the bucket has a version with an id of its own. `has_name` is true if the version was imported, and
    /// clients address the version by the id that it had at its source.
    pub(super) fn mark_versioned(&mut self, bucket: BucketId, has_name: bool) -> Result<(), MachineError> {
        let marker = keys::versions_marker(bucket);
        let known = self.view.get(&marker)?;
        self.state.versioned_buckets += u32::from(known.is_none());
        if known.is_none_or(|known| has_name && known.is_empty()) {
            self.view.put(marker, if has_name { vec![1_u8] } else { Vec::new() });
        }
        Ok(())
    }

    pub(super) fn queue_version(
        &mut self,
        superseding: Stamp,
        winner: &VersionKind,
        bucket: BucketId,
        key: &ObjectKey,
        mut loser: ObjectVersion,
    ) -> Result<(), MachineError> {
        self.remember_list((bucket, key), &loser)?;
        // If a request was applied twice (retry-under-request-id), both versions refer to the same chunks of data.
        // These chunks must not be deleted while the winner exists. So the loser is queued without its chunks. The
        // loser must still be queued, because a fall-back finds earlier versions through the loser's row.
        if let (VersionKind::Object(winner), VersionKind::Object(body)) = (winner, &mut loser.kind)
            && winner.chunks == body.chunks
        {
            body.chunks.clear();
        }
        let row = keys::reclaim_version(superseding, bucket, key, loser.stamp);
        self.view.put(row, ReclaimRow::Version(loser).to_record());
        Ok(())
    }

    pub(super) fn queue_part(
        &mut self,
        superseding: Stamp,
        bucket: BucketId,
        key: &ObjectKey,
        upload: UploadId,
        number: u16,
        part: Part,
    ) {
        let row = keys::reclaim_part(superseding, bucket, key, upload, number);
        self.view.put(row, ReclaimRow::Part { upload, number, part }.to_record());
    }
}
