//! Applies transitions, and gives all copies of a version its latest list of chunks (`transition-is-a-write`).
//!
//! A partition can meet a version in its row, in the reclaim queue, and in the log entry of each change of its tags or
//! locks. Any of these copies may become the stored row, through a lock or a fall-back.
//!
//! Invariants:
//! - A copy that can return has the latest list that the partition has seen.
//! - A list that is replaced enters the reclaim queue under the stamp of the transition that replaces it. So it stays
//!   until every datacenter has that transition, its bytes, and all changes that were made without knowing of it.

use std::collections::BTreeSet;

use meridian_types::limits::{CHUNKS_IN_ROW_MAX, MUTATION_SIZE_MAX};
use meridian_types::{BucketId, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::locks::is_same;
use crate::apply::machine::MachineError;
use crate::apply::{Apply, moves, reclaim, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::conflicts::ConflictRow;
use crate::ids::VersionId;
use crate::kv::{KvRead, Step};
use crate::log::mutations::Mutation;
use crate::objects::derived::directly_after;
use crate::objects::operations::ObjectOutcome;
use crate::objects::row::{ObjectVersion, VersionKind, is_derived};
use crate::objects::transition::{ListChange, NewList};
use crate::objects::versions;
use crate::reclaim::ReclaimRow;
use crate::reclaim::earlier_lists::earlier_list;
use crate::record::{Row, collect, decode, read, scan};
use crate::recovery::lost_versions::versions_superseded_by;
use crate::{keys, partition};

/// The most queued rows that are searched for an expired version. Beyond it, a replaced list may keep its space.
const SEARCHED_MAX: usize = 10_000;

type Name<'k> = (BucketId, &'k ObjectKey);

impl Apply<'_, '_> {
    pub(in crate::apply) fn transition(&mut self, stamp: Stamp, change: ListChange) -> Result<Outcome, MachineError> {
        let ListChange { bucket, key, version, read, to } = change;
        // The home may not store the class. No condition of a client depends on a transition.
        match write_freezes::refusal(self, bucket)? {
            None | Some(Outcome::Refused(Refusal::HomeElsewhere { .. })) => {}
            Some(refusal) => return Ok(refusal),
        }
        let is_read = |row: &ObjectVersion| row.list_name() == read || Planted::TransitionUnconditional.is_enabled();
        let is_later = read.0 < stamp && read.1 < Some(stamp);
        let existing = versions::version_row(self.view, bucket, &key, version)?;
        let Some(existing) = existing.filter(|row| row.kind.is_visible() && is_read(row) && is_later) else {
            return Ok(Outcome::Refused(Refusal::NoSuchVersion));
        };
        let mut row = existing.clone();
        match to {
            NewList::Copy { .. } if moves::is_prepared(self, bucket, &key, row.stamp)? => {
                return Ok(Outcome::Refused(Refusal::BeingRenamed));
            }
            NewList::Copy { list, .. } if reclaim::is_behind_horizon(self, &list.chunks) => {
                return Ok(Outcome::Refused(Refusal::TookTooLong));
            }
            NewList::Copy { class, list } => row.set_list(stamp, Some(&class), list),
            NewList::Earlier => match earlier_list(self.view, (bucket, &key), &row)?.map(|queued| queued.row) {
                Some(ReclaimRow::Version(ObjectVersion { kind: VersionKind::Object(earlier), .. })) => {
                    row.set_list(stamp, earlier.class_now(), earlier.list());
                }
                _ => return Ok(Outcome::Refused(Refusal::NoSuchVersion)),
            },
        }
        let encoded = Mutation::Annotated { bucket, key: key.clone(), row: Box::new(row.clone()) }.encode();
        if row.chunks().len() > CHUNKS_IN_ROW_MAX || encoded.len() > MUTATION_SIZE_MAX {
            return Ok(Outcome::Refused(Refusal::TooLarge));
        }
        self.append_log(stamp, encoded);
        self.place(bucket, &key, row, Some(existing))?;
        Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version, replaced: false }))
    }

    /// Gives `incoming` and the stored copies of its version the latest of their lists. `existing` is the stored row.
    pub(super) fn merge_lists(
        &mut self,
        (bucket, key): Name<'_>,
        incoming: &mut ObjectVersion,
        existing: Option<&mut ObjectVersion>,
    ) -> Result<(), MachineError> {
        let Some((body, existing)) = incoming.body().zip(existing) else { return Ok(()) };
        if body.annotations.is_none() && incoming.stamp > existing.stamp {
            return Ok(()); // an ordinary overwrite
        }
        self.spread_list((bucket, key), incoming, existing)?;
        if existing.transitioned().is_some() && is_same(existing, incoming) {
            self.replace_list((bucket, key), incoming, existing)?;
        } else if let Some(latest) = self.latest_list((bucket, key), incoming)? {
            self.replace_list((bucket, key), incoming, &latest)?;
        }
        Ok(())
    }

    /// Like `merge_lists`, for a row from the reclaim queue of another datacenter. That row does not change, because
    /// it may be an earlier list.
    pub(in crate::apply) fn merge_copied_list(
        &mut self,
        (bucket, key): Name<'_>,
        copied: &ObjectVersion,
    ) -> Result<(), MachineError> {
        if copied.transitioned().is_some()
            && let Some(mut existing) = versions::version_row(self.view, bucket, key, copied.version)?
        {
            self.spread_list((bucket, key), copied, &mut existing)?;
        }
        self.remember_list((bucket, key), copied)
    }

    /// Gives the list of `moved` to the stored copies of that version that have an earlier one.
    fn spread_list(
        &mut self,
        (bucket, key): Name<'_>,
        moved: &ObjectVersion,
        existing: &mut ObjectVersion,
    ) -> Result<(), MachineError> {
        if moved.transitioned().is_none() {
            return Ok(());
        }
        if is_same(existing, moved) {
            if self.replace_list((bucket, key), existing, moved)? {
                self.view.put(keys::object_row(bucket, key, existing.version), existing.encode());
            }
            return Ok(());
        }
        self.remember_list((bucket, key), moved)?;
        // These are the places where fall-backs, locks, undone renames and restores of losers look for a version.
        let mut successors = vec![existing.stamp, moved.stamp, directly_after(moved)];
        let conflict = read(self.view, &keys::conflict(moved.stamp, bucket, key.as_str()))?;
        if let Some(ConflictRow::Object { winner, .. }) = conflict {
            successors.push(winner);
        }
        let mut seen = BTreeSet::new();
        while let Some(successor) = successors.pop().filter(|_| !Planted::QueuedRowKeepsList.is_enabled()) {
            if !seen.insert(successor) {
                continue;
            }
            successors.extend(self.replaced_by_derived((bucket, key), moved, successor)?);
            for mut queued in versions_superseded_by(self.view, bucket, key, moved.version, successor)? {
                if let ReclaimRow::Version(row) = &queued.row
                    && is_derived(row.stamp)
                {
                    successors.push(row.stamp);
                }
                if let ReclaimRow::Version(copy) = &mut queued.row
                    && is_same(copy, moved)
                    && self.replace_list((bucket, key), copy, moved)?
                {
                    self.view.put(queued.name().row_key(), queued.row.to_record());
                }
            }
        }
        Ok(())
    }

    /// The stamps of the versions that a derived row may have replaced. An expiry queues them under the stamp of its
    /// log entry, so nothing leads from the derived row to the copies of `moved` that they have superseded.
    fn replaced_by_derived(
        &self,
        (bucket, key): Name<'_>,
        moved: &ObjectVersion,
        derived: Stamp,
    ) -> Result<Vec<Stamp>, MachineError> {
        if !is_derived(derived) || derived <= directly_after(moved) || moved.version != VersionId::Null {
            return Ok(Vec::new());
        }
        let (start, mut found, mut left) = ([keys::RECLAIM, &derived.to_bytes()].concat(), Vec::new(), SEARCHED_MAX);
        scan(self.view, &start, &keys::successor(keys::RECLAIM.to_vec()), |row, value| {
            if keys::parse_reclaim(row).is_some_and(|(_, of, name)| of == bucket && name == *key)
                && let ReclaimRow::Version(version) = decode(row, value)?
                && directly_after(&version) == derived
            {
                found.push(version.stamp);
            }
            left -= 1;
            Ok(if left == 0 { Step::Stop } else { Step::Next })
        })?;
        Ok(found)
    }

    /// Gives `copy` the list of `moved` if that is later, and queues the list that it had. Returns whether it did.
    pub(in crate::apply) fn replace_list(
        &mut self,
        (bucket, key): Name<'_>,
        copy: &mut ObjectVersion,
        moved: &ObjectVersion,
    ) -> Result<bool, MachineError> {
        let replaced = copy.clone();
        let Some(stamp) = moved.transitioned().filter(|_| copy.adopt_list(moved)) else { return Ok(false) };
        if let Some(earlier) = earlier_list(self.view, (bucket, key), &replaced)?
            && earlier.chunks() == copy.chunks()
        {
            self.view.delete(earlier.name().row_key()); // it is in use again
        }
        let superseding = if Planted::EarlierListReclaimedAtOnce.is_enabled() { copy.stamp } else { stamp };
        // After concurrent transitions, the place may be taken. It is not in the datacenter that made the losing copy
        // and has to delete it, because that copy was the stored list there.
        let row_key = keys::reclaim_version(superseding, bucket, key, replaced.stamp);
        if !replaced.chunks().is_empty() && replaced.chunks() != copy.chunks() && self.view.get(&row_key)?.is_none() {
            self.view.put(row_key, ReclaimRow::Version(replaced).to_record());
        }
        Ok(true)
    }

    fn latest_list(&self, (bucket, key): Name<'_>, of: &ObjectVersion) -> Result<Option<ObjectVersion>, MachineError> {
        let latest = read(self.view, &keys::latest_list(bucket, key, of.stamp))?;
        Ok(latest.filter(|latest| is_same(latest, of) && !Planted::LateCopyKeepsList.is_enabled()))
    }

    /// Keeps the list of a superseded version for as long as copies with an earlier list can arrive. The reclaim queue
    /// can't serve for that: it is not sorted by key, and nothing leads to an expired version in it.
    pub(super) fn remember_list(&mut self, name: Name<'_>, version: &ObjectVersion) -> Result<(), MachineError> {
        if let Some(stamp) = version.transitioned()
            && stamp.timestamp > partition::stable(self.view)?.settled
            && !version.chunks().is_empty()
            && self.latest_list(name, version)?.is_none_or(|known| known.transitioned() < Some(stamp))
        {
            self.view.put(keys::latest_list(name.0, name.1, version.stamp), version.encode());
        }
        Ok(())
    }

    /// Reads up to `limit` rows of `remember_list`, and removes those that are settled. Returns how many they are.
    pub(in crate::apply) fn forget_lists(&mut self, settled: Timestamp, limit: usize) -> Result<usize, MachineError> {
        let end = keys::successor(keys::LATEST_LISTS.to_vec());
        let mut rows = collect(self.view, keys::LATEST_LISTS, &end, limit, |row, value| {
            Ok(Some((row.to_vec(), decode::<ObjectVersion>(row, value)?.transitioned())))
        })?;
        rows.retain(|(_, stamp)| stamp.is_none_or(|stamp| stamp.timestamp <= settled));
        let count = rows.len();
        rows.into_iter().for_each(|(row, _)| self.view.delete(row));
        Ok(count)
    }
}
