//! Applies the steps of a rename that moves no bytes. The module `crate::queries::moves` describes the protocol. The
//! partition of the old key lends the object's chunks (the stored pieces of its bytes) to the partition of the new key.
//! That partition takes them. The loan then ends with the removal of the old name.
//!
//! Invariants: the partition that takes the chunks decides the outcome, exactly once. The old name is removed by a
//! tombstone whose stamp sorts directly after the stamp of the moved version. So in each datacenter, every later write
//! of the old key wins against the tombstone.

use meridian_replicator::OriginCursor;
use meridian_types::{BucketId, DatacenterId, Incarnation, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::apply::objects::{New, Source};
use crate::command::{Outcome, Refusal};
use crate::error::IndexError;
use crate::history::row::Role;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::log::mutations::Mutation;
use crate::objects::chunks::ChunkRef;
use crate::objects::locks::Bypass;
use crate::objects::operations::{Condition, ObjectOutcome};
use crate::objects::row::{FALL_BACK_DATACENTER, ObjectBody, ObjectVersion, VersionKind, VersionMode, is_derived};
use crate::objects::versions;
use crate::record::{Row, collect, read};
use crate::renames::moves::{
    CopyLoan, DecisionRow, LoanDecision, LoanName, LoanRow, MovedRow, OldMoves, decisions_forgotten, is_moved, loan,
};
use crate::renames::old_names::{OldName, RenameRow, old_names};
use crate::renames::operations::LoanOutcome;

impl Apply<'_, '_> {
    pub(super) fn lend_chunks(
        &mut self,
        stamp: Stamp,
        bucket: BucketId,
        key: &ObjectKey,
        version: Stamp,
        to: ObjectKey,
    ) -> Result<Outcome, MachineError> {
        if let Some(refusal) = self.refusal(bucket)? {
            return Ok(refusal);
        }
        if loan(self.view, bucket, key, version)?.is_some() {
            return Ok(Outcome::Refused(Refusal::BeingRenamed));
        }
        let existing = versions::object_row(self.view, bucket, key)?;
        let Some(existing) = existing.filter(|row| row.stamp == version) else {
            return Ok(Outcome::Refused(Refusal::NoSuchVersion));
        };
        let is_movable = old_names(self.view, self.datacenter(), key, &existing)?.is_some();
        if self.is_locked(&existing, stamp, Bypass::Nothing) {
            return Ok(Outcome::Refused(Refusal::Locked));
        }
        let ObjectVersion { kind: VersionKind::Object(body), origin, .. } = existing else {
            return Ok(Outcome::Refused(Refusal::NoSuchVersion));
        };
        if !is_movable || is_moved(self.view, bucket, key, version)? {
            return Ok(Outcome::Refused(Refusal::NoSuchVersion));
        }
        let row = LoanRow { lent: stamp, to, origin, chunks: body.chunks, copy: None };
        self.view.put(keys::loan(bucket, key, version), row.to_record());
        self.stamped(stamp);
        Ok(Outcome::Loan(LoanOutcome::Lent { at: stamp }))
    }

    pub(super) fn take_chunks(
        &mut self,
        stamp: Stamp,
        (bucket, key): (BucketId, ObjectKey),
        (mode, body): (VersionMode, ObjectBody),
        condition: &Condition,
        (name, from): (LoanName, Source),
    ) -> Result<Outcome, MachineError> {
        let decision = keys::decision(name.lent, name.from);
        if let Some(decided) = read::<DecisionRow>(self.view, &decision)? {
            return Ok(Outcome::Loan(LoanOutcome::Decided(decided.into())));
        }
        // The partition refuses writes whose bytes are not newer than a timestamp, its *horizon*
        // (horizon-before-sweep). An undecided loan that is stamped at or below the horizon counts as not taken. So its
        // chunks must not be taken now.
        if name.lent.timestamp <= self.horizon {
            return Ok(Outcome::Refused(Refusal::TookTooLong));
        }
        if let Some(refusal) = self.refusal(bucket)? {
            return Ok(refusal);
        }
        if matches!(from, Source::Copied(_)) && self.is_behind_horizon(&body.chunks) {
            return Ok(Outcome::Refused(Refusal::TookTooLong));
        }
        let before = self.before(bucket, &key)?;
        if !before.meets(condition) {
            return Ok(Outcome::Refused(Refusal::PreconditionFailed));
        }
        let replaced = before.is_visible();
        let new = New::of(mode, VersionKind::Object(body));
        if let Some(refusal) = self.store_named(stamp, (bucket, key), new, before, from)? {
            return Ok(refusal);
        }
        self.view.put(decision, DecisionRow { taken: Some(stamp) }.to_record());
        Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version: mode.version_id(stamp), replaced }))
    }

    /// Records the old names of a renamed object. `stamp` is the stamp of the rename, which may have happened here or
    /// in another datacenter.
    pub(super) fn note_rename(
        &mut self,
        (stamp, incarnation): (Stamp, Incarnation),
        bucket: BucketId,
        old_names: Vec<OldName>,
        body: &ObjectBody,
    ) {
        if old_names.iter().any(|name| !is_derived(name.version)) {
            self.record_as(Role::NewName { ended: None });
        }
        if stamp.datacenter == self.datacenter() || !Planted::OldNamesNotNoted.is_enabled() {
            let row = RenameRow { incarnation, bucket, old_names, chunks: body.chunks.clone() };
            self.view.put(keys::rename(stamp), row.to_record());
        }
    }

    pub(super) fn decide_loan(&mut self, stamp: Stamp, name: LoanName) -> Result<Outcome, MachineError> {
        let decision = keys::decision(name.lent, name.from);
        if let Some(decided) = read::<DecisionRow>(self.view, &decision)? {
            return Ok(Outcome::Loan(LoanOutcome::Decided(decided.into())));
        }
        if name.lent.timestamp <= decisions_forgotten(self.horizon) {
            return Ok(Outcome::Loan(LoanOutcome::Decided(LoanDecision::Forgotten)));
        }
        if !Planted::LateMoveAccepted.is_enabled() {
            self.view.put(decision, DecisionRow { taken: None }.to_record());
        }
        self.stamped(stamp);
        Ok(Outcome::Loan(LoanOutcome::Decided(LoanDecision::NotTaken)))
    }

    pub(super) fn end_loan(
        &mut self,
        stamp: Stamp,
        (bucket, key): (BucketId, ObjectKey),
        version: Stamp,
        lent: Stamp,
        is_taken: bool,
    ) -> Result<Outcome, MachineError> {
        let Some(row) = loan(self.view, bucket, &key, version)?.filter(|row| row.lent == lent) else {
            return Ok(Outcome::Loan(LoanOutcome::Ended)); // another node ended the loan first
        };
        if is_taken && let Some(CopyLoan { after, mode, .. }) = row.copy {
            self.view.delete(keys::loan(bucket, &key, version));
            return self.remove_copied_name(stamp, (bucket, key), (after, mode), row.chunks);
        }
        if is_taken {
            return self.remove_old_name(stamp, bucket, OldName { key, version, origin: row.origin }, row.chunks);
        }
        self.view.delete(keys::loan(bucket, &key, version));
        self.stamped(stamp);
        Ok(Outcome::Loan(LoanOutcome::Ended))
    }

    /// Removes the old name of a renamed object. This is allowed even if the bucket is frozen or its home is another
    /// datacenter, because the rename is already decided and the removal adds nothing to the bucket.
    pub(super) fn remove_old_name(
        &mut self,
        stamp: Stamp,
        bucket: BucketId,
        OldName { key, version, origin }: OldName,
        chunks: Vec<ChunkRef>,
    ) -> Result<Outcome, MachineError> {
        if version >= stamp {
            // The log entry must be newer than the moved version. Otherwise other datacenters would refuse the entry.
            return Ok(Outcome::Refused(Refusal::NoSuchVersion));
        }
        if !self.is_lent(bucket, &key, version)? {
            self.give_away((bucket, &key), &chunks)?;
        }
        self.view.delete(keys::loan(bucket, &key, version));
        if is_moved(self.view, bucket, &key, version)? {
            self.stamped(stamp);
            return Ok(Outcome::Loan(LoanOutcome::Ended));
        }
        // A row's `cursors` record which writes were known when the row was written. Add the moved version to the
        // tombstone's cursors, so that the removal does not count as a conflict with that version.
        let mut cursors = self.state.cursors.clone();
        cursors.advance(version.datacenter, origin);
        let tombstone = ObjectVersion {
            stamp: end_of_loan(version),
            version: VersionId::Null,
            original: None,
            kind: VersionKind::Tombstone,
            origin: OriginCursor::ZERO,
            cursors,
        };
        let mutation = Mutation::Moved {
            bucket,
            key: key.clone(),
            version,
            row: Box::new(tombstone.clone()),
            chunks: chunks.clone(),
        };
        self.append_log(stamp, mutation.encode());
        self.place_moved(stamp, bucket, &key, version, tombstone, chunks)?;
        Ok(Outcome::Loan(LoanOutcome::Ended))
    }

    /// Records that the chunks of a version belong to another key, and removes the version from this key.
    pub(super) fn place_moved(
        &mut self,
        moved: Stamp,
        bucket: BucketId,
        key: &ObjectKey,
        version: Stamp,
        tombstone: ObjectVersion,
        chunks: Vec<ChunkRef>,
    ) -> Result<(), MachineError> {
        if !Planted::MovedBytesReclaimed.is_enabled() {
            self.record_as(Role::OldName);
            self.put_moved(bucket, key, version, &MovedRow { moved, chunks });
        }
        let existing = versions::version_row(self.view, bucket, key, VersionId::Null)?;
        self.place(bucket, key, tombstone, existing)
    }

    pub(super) fn put_moved(&mut self, bucket: BucketId, key: &ObjectKey, version: Stamp, row: &MovedRow) {
        let place = keys::moved(bucket, key, version);
        self.view.put(keys::moved_at(row.moved, &place), Vec::new());
        self.view.put(place, row.to_record());
    }

    /// Removes up to `limit` rows of old moves: loan decisions, and the marks that `put_moved` wrote. Returns the
    /// number of rows.
    ///
    /// A mark (`MovedRow`) records that the chunks of a version have moved to another key. A background search deletes
    /// chunks that no row refers to, and the mark prevents it from deleting the moved chunks. A search that began
    /// before the move either has seen the chunks under the old key, or finds the mark. A search stops when the horizon
    /// has passed its start time, so no search needs a mark that is older than the horizon.
    ///
    /// Another datacenter may have overwritten the old version before it learned of the rename. That write can put the
    /// old version into the reclaim queue, where versions wait for the deletion of their chunks. The stamp of that
    /// queue entry can be later than the stamp of the mark. Without the mark, reclaiming that version would delete the
    /// moved chunks. A mark becomes due for removal only when it is no newer than `settled`, the time up to which every
    /// datacenter has applied all writes and all writes concurrent with them. The overwrite has arrived by then, but
    /// the old version may still be in the queue. So if the queue is not empty, the mark is kept and gets a new
    /// timestamp. The new timestamp keeps the mark until the rows that are already queued have been reclaimed. A mark
    /// gets a new timestamp only once.
    pub(super) fn forget_moves(&mut self, settled: Timestamp, limit: usize) -> Result<usize, MachineError> {
        let OldMoves { marks_end, decisions_end } = OldMoves::read(self.view, settled)?;
        let marks = collect(self.view, keys::MOVED_AT, &marks_end, limit, |row, _| {
            let (at, place) = keys::parse_moved_at(row).ok_or_else(|| IndexError::key(row))?;
            let (bucket, key, version) = keys::parse_moved(place).ok_or_else(|| IndexError::key(row))?;
            let is_second = at.datacenter.get() == FALL_BACK_DATACENTER;
            Ok(Some((row.to_vec(), is_second, place.to_vec(), keys::object_null(bucket, &key), end_of_loan(version))))
        })?;
        let decisions =
            collect(self.view, keys::DECISIONS, &decisions_end, limit - marks.len(), |row, _| Ok(Some(row.to_vec())))?;
        let count = marks.len() + decisions.len();
        let queue = (keys::RECLAIM, keys::successor(keys::RECLAIM.to_vec()));
        let is_queued = count > 0 && !collect(self.view, queue.0, &queue.1, 1, |_, _| Ok(Some(())))?.is_empty();
        for (row, is_second, place, object_row, tombstone) in marks {
            self.view.delete(row);
            if is_queued && !is_second {
                let again = Stamp::new(self.state.greatest, tombstone.datacenter);
                self.view.put(keys::moved_at(again, &place), Vec::new());
                continue;
            }
            self.view.delete(place);
            // Allow the old key's tombstone to be removed. Usually this has already happened, when every datacenter had
            // applied the tombstone's log entry. But a tombstone has no log entry if it arrived in a full copy of
            // another datacenter's partition.
            self.release_version(tombstone, object_row)?;
        }
        decisions.into_iter().for_each(|row| self.view.delete(row));
        Ok(count)
    }

    /// Whether a version is lent. If so, its row stays in the reclaim queue until the loan has ended.
    pub(super) fn is_lent(&self, bucket: BucketId, key: &ObjectKey, version: Stamp) -> Result<bool, MachineError> {
        Ok(self.view.get(&keys::loan(bucket, key, version))?.is_some())
    }
}

/// The stamp of the tombstone that removes a version from its old key.
pub(super) fn end_of_loan(version: Stamp) -> Stamp {
    Stamp::new(version.timestamp, DatacenterId::new(FALL_BACK_DATACENTER).expect("it is in range"))
}

/// Whether `row` is the tombstone that ends a loan of `version`.
pub(super) fn is_end_of_loan(row: &ObjectVersion, version: Stamp) -> bool {
    row.kind == VersionKind::Tombstone && row.version == VersionId::Null && row.stamp == end_of_loan(version)
}
