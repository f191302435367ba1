//! Changes the holds of a bucket.
//!
//! Invariants: a hold is confirmed only if no datacenter can have reclaimed its moment before it learns of the hold
//! (`holds-arrive-first`). A row that was purged never returns.

use meridian_types::{BucketId, Stamp, Timestamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::buckets::names;
use crate::command::{Outcome, Refusal};
use crate::history::arrival::passed;
use crate::holds::operations::HoldOperation;
use crate::holds::row::{HOLDS_MAX, HoldChange, HoldKind, HoldRefusal, HoldRow};
use crate::holds::{BucketHolds, CONFIRM_MS_MAX};
use crate::ids::HoldId;
use crate::keys;
use crate::log::mutations::Mutation;
use crate::moment::Moment;
use crate::partition::{self, copy};
use crate::record::{Row, read};

/// The most rows of one kind in a bucket, with the removed ones. During a cut none is purged.
const ROWS_MAX: usize = 4 * HOLDS_MAX;
/// The same for windows. Every read of the past looks at them.
const WINDOWS_MAX: usize = 256;
/// `FollowOwner` changes this many rows at a time.
const OWNERS_CHANGED_MAX: usize = 256;

pub(super) fn hold(apply: &mut Apply<'_, '_>, stamp: Stamp, operation: HoldOperation) -> Result<Outcome, MachineError> {
    match operation {
        HoldOperation::Change { bucket, grace_ms, is_by_admin, change } => {
            return change_holds(apply, stamp, bucket, grace_ms, is_by_admin, change);
        }
        // A copy may still bring the row as it was before its removal.
        HoldOperation::Purge { .. } if copy::copy_row(apply.view)?.is_some_and(|copy| !copy.is_done()) => {}
        HoldOperation::Purge { bucket, grace_ms, at } => {
            let (at, settled) = (at.min(apply.state.closed), partition::stable(apply.view)?.settled);
            for row in BucketHolds::read(apply.view, bucket)?.rows {
                if !row.counts(at, grace_ms) && row.updated.timestamp <= settled {
                    apply.view.delete(keys::hold(bucket, row.id));
                }
            }
        }
    }
    Ok(Outcome::Hold(Ok(())))
}

fn change_holds(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    grace_ms: u64,
    is_by_admin: bool,
    change: HoldChange,
) -> Result<Outcome, MachineError> {
    let holds = BucketHolds::read(apply.view, bucket)?;
    let (bucket_name, owner) = match (names::bucket_by_id(apply.view, bucket)?, holds.latest()) {
        (Some(row), _) => (row.name, row.owner),
        (None, Some(row)) => (row.bucket_name.clone(), row.owner.clone()),
        (None, None) => return Ok(Outcome::Refused(Refusal::NoSuchBucket)),
    };
    let new = |id, kind| HoldRow {
        id,
        bucket,
        bucket_name: bucket_name.clone(),
        owner: owner.clone(),
        kind,
        moment: Moment::at(holds.floor(stamp.timestamp, grace_ms)),
        is_incomplete: false,
        created: stamp,
        updated: stamp,
        is_confirmed: true,
        has_suffix: false,
        locked_until_unix_ms: 0,
        removed: None,
        changes: Default::default(),
        loss: None,
        is_by_admin,
    };
    let mut changing = Changing { holds: &holds, stamp, is_by_admin, rows: Vec::new() };
    let result = match change {
        HoldChange::Add { kind, .. } if !kind.has_moment() => Err(HoldRefusal::Malformed),
        HoldChange::Add { id, kind, moment, is_incomplete } => {
            changing.add(HoldRow { moment, is_incomplete, is_confirmed: false, ..new(id, kind) })
        }
        HoldChange::Confirm { id, watermark, locked_until_unix_ms } => {
            changing.confirm(id, watermark, grace_ms, locked_until_unix_ms)
        }
        HoldChange::Remove { id, trusted_unix_ms } => changing.remove(id, trusted_unix_ms),
        HoldChange::Lock { id, until_unix_ms } => changing.lock(id, until_unix_ms),
        HoldChange::SetWindow { id, window_ms } => {
            let row = window_ms.map(|window_ms| new(id, HoldKind::Window { window_ms }));
            changing.replace(|kind| matches!(kind, HoldKind::Window { .. }), row)
        }
        HoldChange::SetSchedule { id, schedule } => {
            let row = schedule.map(|schedule| new(id, HoldKind::Schedule(schedule)));
            changing.replace(|kind| matches!(kind, HoldKind::Schedule(_)), row)
        }
        HoldChange::KeepSettings { id, settings } => {
            let row = new(id, HoldKind::Settings(settings));
            changing.replace(|kind| matches!(kind, HoldKind::Settings(_)), Some(row))
        }
        HoldChange::Lose { id, loss } => changing.unended(id).map(|row| {
            changing.rows.push(HoldRow { loss: row.loss.max(Some(loss)), ..row });
        }),
        HoldChange::FollowOwner => {
            let stale = holds.rows.iter().filter(|row| row.owner != owner && row.counts(holds.closed, 0));
            changing.rows.extend(stale.take(OWNERS_CHANGED_MAX).cloned());
            Ok(())
        }
    };
    let changed = |mut row: HoldRow| {
        row.changes.insert(stamp.datacenter, stamp.timestamp);
        HoldRow { updated: stamp, owner: owner.clone(), ..row }
    };
    let rows: Vec<HoldRow> = changing.rows.into_iter().map(changed).collect();
    if !rows.is_empty() {
        apply.append_log(stamp, Mutation::Holds(rows.clone()).encode());
    }
    rows.iter().for_each(|row| apply.view.put(keys::hold(bucket, row.id), row.to_record()));
    Ok(Outcome::Hold(result))
}

/// Merges a row of another datacenter. If it is missing although its creation was applied, it was purged.
pub(super) fn place_hold(apply: &mut Apply<'_, '_>, incoming: HoldRow) -> Result<(), MachineError> {
    let row_key = keys::hold(incoming.bucket, incoming.id);
    let Stamp { timestamp: created, datacenter } = incoming.created;
    let is_purged = !apply.state.is_incomplete
        && incoming.created != incoming.updated
        && created <= partition::stable(apply.view)?.settled
        && passed(apply.view, apply.datacenter())?.get(&datacenter) >= Some(&created);
    match read::<HoldRow>(apply.view, &row_key)? {
        Some(existing) => apply.view.put(row_key, existing.merged(&incoming).to_record()),
        None if is_purged => {}
        None => apply.view.put(row_key, incoming.to_record()),
    }
    Ok(())
}

/// Collects the rows that one change writes.
struct Changing<'h> {
    holds: &'h BucketHolds,
    stamp: Stamp,
    is_by_admin: bool,
    rows: Vec<HoldRow>,
}

impl Changing<'_> {
    fn add(&mut self, row: HoldRow) -> Result<(), HoldRefusal> {
        if !row.is_valid() || self.holds.rows.iter().any(|other| other.id == row.id) {
            return Err(HoldRefusal::Malformed);
        }
        self.check_name(&row)?;
        // The rows of users take nothing from an administrator, and neither do those of other datacenters.
        let counts = |other: &HoldRow| {
            other.is_by_admin == self.is_by_admin
                && (!self.is_by_admin || other.created.datacenter == self.stamp.datacenter)
        };
        let alike = || self.holds.rows.iter().filter(|other| other.kind.word() == row.kind.word() && counts(other));
        let rows_max = if row.window_ms().is_some() { WINDOWS_MAX } else { ROWS_MAX };
        if alike().count() >= rows_max || alike().filter(|other| other.ended().is_none()).count() >= HOLDS_MAX {
            return Err(HoldRefusal::TooMany);
        }
        self.rows.push(row);
        Ok(())
    }

    fn check_name(&self, row: &HoldRow) -> Result<(), HoldRefusal> {
        let is_taken = row.name().is_some_and(|name| self.holds.snapshot(&name).is_some());
        if is_taken { Err(HoldRefusal::NameTaken) } else { Ok(()) }
    }

    /// A datacenter that does not know the hold reclaims by a time below both its stamp and `watermark`.
    fn confirm(&mut self, id: HoldId, watermark: Timestamp, grace_ms: u64, until_ms: u64) -> Result<(), HoldRefusal> {
        let row = self.unended(id)?;
        if row.is_confirmed {
            return Ok(());
        }
        let is_protected = self.stamp.timestamp.ms_since(row.created.timestamp) < CONFIRM_MS_MAX
            && self.holds.protects(&row.moment, watermark.min(row.created.timestamp), grace_ms);
        let checked = if is_protected { self.check_name(&row) } else { Err(HoldRefusal::Unprotected) };
        self.rows.push(match checked {
            Ok(()) => HoldRow { is_confirmed: true, locked_until_unix_ms: until_ms, ..row },
            Err(_) => HoldRow { removed: Some(self.stamp), ..row },
        });
        checked
    }

    fn remove(&mut self, id: HoldId, trusted_unix_ms: u64) -> Result<(), HoldRefusal> {
        let row = self.unended(id)?;
        if trusted_unix_ms.min(self.stamp.timestamp.unix_ms()) < row.locked_until_unix_ms {
            return Err(HoldRefusal::Locked { until_unix_ms: row.locked_until_unix_ms });
        }
        // The snapshots that have lost their name to this one must not take it now.
        let name = row.name();
        let has_lost = |other: &&HoldRow| {
            other.has_suffix
                && matches!(&other.kind, HoldKind::Snapshot { name: own, .. } if Some(own) == name.as_ref())
        };
        self.rows.push(HoldRow { removed: Some(self.stamp), ..row });
        self.rows.extend(self.holds.moments().filter(has_lost).filter(|other| other.id != id).cloned());
        Ok(())
    }

    fn lock(&mut self, id: HoldId, until_unix_ms: u64) -> Result<(), HoldRefusal> {
        let row = self.holds.live(id).filter(|row| row.name().is_some()).ok_or(HoldRefusal::NotFound)?;
        if until_unix_ms < row.locked_until_unix_ms {
            return Err(HoldRefusal::Locked { until_unix_ms: row.locked_until_unix_ms });
        }
        self.rows.push(HoldRow { locked_until_unix_ms: until_unix_ms, ..row.clone() });
        Ok(())
    }

    /// Ends the live rows of a setting, and adds the `new` one. A row with the same value stays instead. The row of an
    /// administrator is a floor: a user can only add a longer window to it.
    fn replace(&mut self, is_setting: fn(&HoldKind) -> bool, new: Option<HoldRow>) -> Result<(), HoldRefusal> {
        let (holds, removed, is_by_admin) = (self.holds, Some(self.stamp), self.is_by_admin);
        let live = holds.rows.iter().filter(|row| row.is_live() && is_setting(&row.kind));
        let is_same =
            |row: &&HoldRow| new.as_ref().is_some_and(|it| it.kind == row.kind) && row.is_by_admin >= is_by_admin;
        let (same, mut others): (Vec<_>, Vec<_>) = live.partition(is_same);
        let new_ms = new.as_ref().and_then(HoldRow::window_ms);
        if others.extract_if(.., |row| row.is_by_admin && !is_by_admin).any(|floor| new_ms <= floor.window_ms()) {
            return Err(HoldRefusal::SetByAdmin);
        }
        if let Some(new) = new.filter(|_| same.is_empty()) {
            self.add(new)?;
        }
        self.rows.extend(others.into_iter().map(|row| HoldRow { removed, ..row.clone() }));
        Ok(())
    }

    fn unended(&self, id: HoldId) -> Result<HoldRow, HoldRefusal> {
        self.holds.rows.iter().find(|row| row.id == id && row.ended().is_none()).cloned().ok_or(HoldRefusal::NotFound)
    }
}
