//! Enforces locks, both when a change is proposed here and when rows are merged (locks-outlive-unseen-removals).
//!
//! A removal is checked against the locks that its datacenter knows. Another datacenter may lock the version at the
//! same time. So the merge checks again: the removal loses, and the version returns from the reclaim queue.
//!
//! Invariants:
//! - The stored row is the newest row that no lock outlives. It depends only on which rows have arrived.
//! - A row that may still win is in the reclaim queue, and can be found from the stored row through the stamps that
//!   superseded it. Its bytes are kept until no concurrent lock can arrive (`StableTimes::reclaimable`).
//! - A locked null version that has lost against an older one is not found in that way, but in the key's history.

use meridian_types::{BucketId, ObjectKey, Stamp, Timestamp};

use crate::apply::machine::MachineError;
use crate::apply::moves::is_end_of_move;
use crate::apply::{Apply, log_cut};
use crate::command::Operation;
use crate::history::row::ChangeRow;
use crate::history::row_keys;
use crate::ids::VersionId;
use crate::kv::KvRead;
use crate::objects::attributes::Change;
use crate::objects::imports::ImportOperation;
use crate::objects::locks::{Bypass, SHARES_CHUNKS};
use crate::objects::merge::{Merge, merge, outranks};
use crate::objects::operations::ObjectOperation;
use crate::objects::row::{ObjectVersion, VersionKind, VersionMode};
use crate::reclaim::{ReclaimRow, Reclaimable};
use crate::record::{Row, collect, decode, read};
use crate::recovery::lost_versions::versions_superseded_by;
use crate::renames::operations::RenameOperation;
use crate::uploads::operations::UploadOperation;
use crate::{keys, partition};

impl Operation {
    /// The version that this operation removes or replaces permanently, or whose retention or metadata it changes.
    /// `None` in place of the id means the current version.
    pub fn endangered_version(&self) -> Option<(BucketId, &ObjectKey, Option<VersionId>)> {
        match self {
            Self::Object(
                ObjectOperation::DeleteVersion { bucket, key, version, .. }
                | ObjectOperation::RemoveRead { bucket, key, version, .. },
            )
            | Self::Import(
                ImportOperation::Remove { bucket, key, version, .. }
                | ImportOperation::Withdraw { bucket, key, version, .. },
            ) => Some((*bucket, key, Some(*version))),
            Self::Object(ObjectOperation::Annotate { bucket, key, version, change, .. }) => {
                matches!(change, Change::Retention(_) | Change::Metadata(_)).then_some((*bucket, key, *version))
            }
            Self::Object(
                ObjectOperation::Put { bucket, key, mode, .. }
                | ObjectOperation::Delete { bucket, key, mode, .. }
                | ObjectOperation::DeleteMatched { bucket, key, mode, .. }
                | ObjectOperation::DeleteRead { bucket, key, mode, .. }
                | ObjectOperation::ReplaceRead { bucket, key, mode, .. },
            )
            | Self::Upload(UploadOperation::Complete { bucket, key, mode, .. })
            | Self::Import(ImportOperation::Put { bucket, key, mode, .. })
            | Self::Rename(
                RenameOperation::TakeCopy { bucket, key, mode, .. }
                | RenameOperation::ClaimName { bucket, key, mode, .. },
            ) => match mode {
                // An import never replaces a version that has an id.
                VersionMode::Versioned | VersionMode::At(_) => None,
                VersionMode::Null | VersionMode::Suspended => Some((*bucket, key, Some(VersionId::Null))),
            },
            Self::Object(ObjectOperation::Edit(edit)) if edit.mode != VersionMode::Versioned => {
                Some((edit.bucket, &edit.key, Some(VersionId::Null)))
            }
            Self::Rename(RenameOperation::TakeChunks { bucket, key, .. }) => {
                Some((*bucket, key, Some(VersionId::Null)))
            }
            Self::Restore(step) => {
                let write = step.write().filter(|write| write.mode != VersionMode::Versioned)?;
                Some((write.bucket, &write.key, Some(VersionId::Null)))
            }
            Self::Rename(RenameOperation::PrepareMove { bucket, key, .. }) => Some((*bucket, key, None)),
            _ => None,
        }
    }

    /// Whether the locks of `row`, which is the `endangered_version`, forbid this operation at the given time.
    pub fn is_locked_at(&self, row: &ObjectVersion, unix_ms: u64) -> bool {
        let Some(body) = row.body() else { return false };
        let locks = body.locks();
        !match self {
            Self::Object(ObjectOperation::Annotate { change: Change::Retention(new), bypass_governance, .. }) => {
                locks.allow_retention(*new, unix_ms, Bypass::governance_if(*bypass_governance))
            }
            Self::Object(ObjectOperation::DeleteVersion { bypass_governance, .. })
            | Self::Import(ImportOperation::Remove { bypass_governance, .. }) => {
                locks.allow_removal(unix_ms, Bypass::governance_if(*bypass_governance))
            }
            Self::Import(ImportOperation::Withdraw { .. }) => locks.allow_removal(unix_ms, Bypass::GovernanceAndHold),
            _ => locks.allow_removal(unix_ms, Bypass::Nothing),
        }
    }
}

impl Apply<'_, '_> {
    /// Whether a local change with this stamp must not remove or alter `row`.
    pub(super) fn is_locked(&self, row: &ObjectVersion, stamp: Stamp, bypass: Bypass) -> bool {
        let Some(body) = row.body() else { return false };
        // The row can show a lock before the lock's own log entry has arrived, because every change of annotations
        // carries the whole row. A removal would lose against that lock, even if it has been lifted. So refuse it.
        !body.locks().allow_removal(stamp.timestamp.unix_ms(), bypass)
            || row.has_unseen_lock(stamp, self.next_position(), &self.state.cursors)
    }

    /// Merges `incoming` into the row `row_key`, if a lock is involved. Returns false if none is; nothing is merged
    /// then.
    pub(super) fn place_under_locks(
        &mut self,
        bucket: BucketId,
        key: &ObjectKey,
        row_key: &[u8],
        incoming: &ObjectVersion,
        existing: Option<&ObjectVersion>,
    ) -> Result<bool, MachineError> {
        let id = incoming.version;
        self.mark_guarded(bucket, incoming)?;
        let Some(existing) = existing else { return Ok(false) };
        let may_have_guards = match id {
            // Writes to other buckets must not pay for a search of the reclaim queue.
            VersionId::Null => {
                self.state.versioned_buckets > 0 && self.view.get(&keys::guarded_nulls(bucket))?.is_some()
            }
            VersionId::Stamp(_) => existing.kind == VersionKind::Tombstone || incoming.has_guards(),
        };
        if !may_have_guards && !existing.has_guards() {
            return Ok(false);
        }
        // A full copy brings the rows that `incoming` has superseded elsewhere before it brings `incoming`.
        let mut queued = versions_superseded_by(self.view, bucket, key, id, existing.stamp)?;
        if incoming.stamp != existing.stamp {
            queued.extend(versions_superseded_by(self.view, bucket, key, id, incoming.stamp)?);
        }
        let mut rivals = Rivals::of([existing, incoming].into_iter().chain(queued.iter().filter_map(version)));
        if !rivals.rows.iter().any(ObjectVersion::has_guards) {
            return Ok(false);
        }
        if id == VersionId::Null {
            rivals.add_beaten(self.locks_after(row_key, partition::stable(self.view)?.settled)?);
        }
        let winner = rivals.winner();
        if winner.body().is_some() && rivals.rows.iter().any(|row| is_end_of_move(row, winner.stamp)) {
            self.mark_shared_chunks(bucket);
        }
        if is_same(winner, existing) {
            if winner != existing {
                self.view.put(row_key.to_vec(), winner.encode());
            }
        } else {
            self.replace_version(bucket, key, row_key, winner, Some(existing))?;
            if !is_same(winner, incoming) {
                log_cut::save_tombstone(self, winner.stamp, row_key)?;
            }
        }
        self.requeue(bucket, key, &rivals, &queued, [existing.stamp, incoming.stamp])?;
        Ok(true)
    }

    /// The locked versions among the later changes of the row `row_key`.
    fn locks_after(&self, row_key: &[u8], time: Timestamp) -> Result<Vec<ObjectVersion>, MachineError> {
        let end = row_keys::changes_through(row_key, time);
        Ok(collect(self.view, &row_keys::changes(row_key).0, &end, usize::MAX, |row_key, value| {
            Ok(Some(decode::<ChangeRow>(row_key, value)?.version).filter(ObjectVersion::has_guards))
        })?)
    }

    /// Marks the bucket if `row` is a null version with guards.
    pub(super) fn mark_guarded(&mut self, bucket: BucketId, row: &ObjectVersion) -> Result<(), MachineError> {
        if row.version == VersionId::Null && row.has_guards() && self.view.get(&keys::guarded_nulls(bucket))?.is_none()
        {
            self.mark_versioned(bucket, false)?;
            self.view.put(keys::guarded_nulls(bucket), Vec::new());
        }
        Ok(())
    }

    /// Records that a null version of the bucket may have outlived its rename, and so shares its chunks with the new
    /// name. Call this only after the version was placed.
    pub(super) fn mark_shared_chunks(&mut self, bucket: BucketId) {
        self.view.put(keys::guarded_nulls(bucket), SHARES_CHUNKS.to_vec());
    }

    /// Adds to `loser` the annotations of its copy in the reclaim queue, which `loser` is about to replace. A lock that
    /// arrives later may restore the version, and must restore its tags too.
    pub(super) fn with_queued_annotations(
        &self,
        bucket: BucketId,
        key: &ObjectKey,
        winner: Stamp,
        loser: ObjectVersion,
    ) -> Result<ObjectVersion, MachineError> {
        if loser.body().is_none() {
            return Ok(loser);
        }
        let row_key = keys::reclaim_version(winner.max(loser.order()), bucket, key, loser.stamp);
        let Some(ReclaimRow::Version(queued)) = read(self.view, &row_key)? else { return Ok(loser) };
        Ok(match merge(Some(&loser), &queued) {
            Merge::Joined(joined) => *joined,
            Merge::Incoming { .. } | Merge::Existing { .. } | Merge::Same => loser,
        })
    }

    /// Makes the reclaim queue hold exactly the rivals that lost, and records the conflicts. `met` has the stamps of
    /// the stored row and of the incoming row.
    fn requeue(
        &mut self,
        bucket: BucketId,
        key: &ObjectKey,
        rivals: &Rivals,
        queued: &[Reclaimable],
        met: [Stamp; 2],
    ) -> Result<(), MachineError> {
        let winner = rivals.winner();
        for row in &rivals.rows {
            let superseding = winner.stamp.max(row.order());
            let (is_winner, mut is_queued) = (is_same(row, winner), false);
            for found in queued.iter().filter(|found| version(found).is_some_and(|it| is_same(it, row))) {
                // A lock can hide this copy from `spread_list`. Its list must stay queued when the copy is replaced.
                if let Some(copy) = version(found).filter(|copy| copy.transitioned() < row.transitioned()) {
                    self.replace_list((bucket, key), &mut copy.clone(), row)?;
                }
                // A row must leave the queue if it has won, and must move if it was superseded by a row that has lost.
                let successor = rivals.rows.iter().find(|other| other.stamp == found.superseding);
                let is_orphan = found.superseding != superseding
                    && successor.is_some_and(|successor| rivals.outlived_by(successor).is_some());
                if is_winner || is_orphan {
                    self.view.delete(found.name().row_key());
                    continue;
                }
                is_queued = true;
                if version(found) != Some(row) {
                    self.view.put(found.name().row_key(), ReclaimRow::Version(row.clone()).to_record());
                }
            }
            if is_winner {
                continue;
            }
            if !is_queued {
                self.queue_version(superseding, &winner.kind, bucket, key, row.clone())?;
            }
            if let Some(locked) = rivals.outlived_by(row) {
                // An imported row that loses is no conflict, because the import's source still decides about it.
                if !row.is_imported() {
                    self.record_loser(bucket, key, locked.stamp, row)?;
                }
            } else if row.version == VersionId::Null
                && met.contains(&row.stamp)
                && merge(Some(row), winner) == (Merge::Incoming { concurrent: true })
            {
                self.record_loser(bucket, key, winner.stamp, row)?;
            }
        }
        Ok(())
    }
}

/// The writes and removals that compete for one row, each with all annotations that are known for it.
struct Rivals {
    /// Never empty.
    rows: Vec<ObjectVersion>,
    /// Locked versions that have lost against an older one. They can't win, but their locks still count.
    beaten: Vec<ObjectVersion>,
}

impl Rivals {
    fn of<'r>(found: impl Iterator<Item = &'r ObjectVersion>) -> Self {
        let mut rows: Vec<ObjectVersion> = Vec::new();
        for row in found {
            match rows.iter_mut().find(|known| is_same(known, row)) {
                None => rows.push(row.clone()),
                Some(known) => {
                    if let Merge::Joined(joined) = merge(Some(&*known), row) {
                        *known = *joined;
                    }
                }
            }
        }
        Self { rows, beaten: Vec::new() }
    }

    fn add_beaten(&mut self, mut locked: Vec<ObjectVersion>) {
        locked.retain(|it| self.rows.iter().any(|row| outranks(it, row)));
        self.beaten = locked;
    }

    /// The version that `row` would replace although it had not seen that version's lock.
    fn outlived_by(&self, row: &ObjectVersion) -> Option<&ObjectVersion> {
        self.rows.iter().chain(&self.beaten).find(|locked| locked.outlives(row) && outranks(row, locked))
    }

    fn winner(&self) -> &ObjectVersion {
        let standing = self.rows.iter().filter(|row| self.outlived_by(row).is_none());
        let winner = standing.reduce(|best, row| if outranks(row, best) { row } else { best });
        winner.expect("the lowest row replaces nothing, so no lock outlives it")
    }
}

/// Whether both rows come from one write. Equal stamps do not prove this for derived rows.
pub(super) fn is_same(one: &ObjectVersion, other: &ObjectVersion) -> bool {
    !outranks(one, other) && !outranks(other, one)
}

fn version(found: &Reclaimable) -> Option<&ObjectVersion> {
    match &found.row {
        ReclaimRow::Version(version) => Some(version),
        ReclaimRow::Part { .. } => None,
    }
}
