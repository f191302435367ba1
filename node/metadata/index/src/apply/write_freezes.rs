//! Decides whether a partition refuses the mutations of a bucket. The partition refuses them while the bucket is frozen
//! for a deletion or a move of its home (freeze-bucket-everywhere). It also refuses them if the bucket's home is
//! another datacenter (home-takes-all-writes). The freezes and the home are stored in one row, which every mutation
//! checks.
//!
//! Invariants:
//! - Each attempt to delete a bucket or move its home holds its own freeze. The node that runs the attempt is its
//!   coordinator. The bucket is frozen until all freezes are lifted.
//! - If a partition receives two homes for a bucket, it keeps the one that was set later in the catalog, which stores
//!   the settings of buckets. The order of arrival does not matter.
//! - One raft entry lifts an attempt's freeze and sets the new home, so no mutation is applied in between.
//! - A frozen bucket also has a separate marker row, which marks its freeze as *open*. The marker is removed when all
//!   freezes are lifted or the bucket is known to be deleted. A deleted bucket stays frozen permanently, but has no
//!   marker. The search for abandoned freezes (those that a coordinator failed to lift) uses the markers, and so skips
//!   deleted buckets.

use meridian_types::{BucketId, ObjectKey, Planted, Stamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::buckets::row::BucketHome;
use crate::buckets::write_freezes::{WriteFreezeAttempt, WriteFreezeRow};
use crate::command::{Outcome, Refusal};
use crate::conflicts::ConflictRow;
use crate::deciders::mandate;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::row::VersionKind;
use crate::record::{Row, count, read};

/// The maximum number of attempts that may hold the write freeze of one bucket at once. Finished attempts lift their
/// freezes within seconds, so a greater number means that something is wrong.
pub const ATTEMPTS_MAX: usize = 64;

/// Sets (`raised` is true) or lifts one attempt's write freeze. Returns false if the freeze could not be set
/// because `ATTEMPTS_MAX` other attempts have already frozen the bucket.
pub(super) fn write_freeze(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    raised: bool,
) -> Result<bool, MachineError> {
    let mut is_done = true;
    change_write_freezes(apply, bucket, |row| match raised {
        true => is_done = raise(row, attempt),
        false => lift(row, attempt),
    })?;
    if raised && is_done {
        mark_open(apply, bucket, true)?;
    }
    Ok(is_done)
}

/// Adopts a bucket's home from the catalog, unless a newer home is already known. Also lifts one attempt's write
/// freeze.
pub(super) fn settle(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    home: BucketHome,
) -> Result<(), MachineError> {
    change_write_freezes(apply, bucket, |row| {
        if row.home.is_none_or(|known| known.changed < home.changed) {
            row.home = Some(home);
        }
        lift(row, attempt);
    })
}

/// Merges another datacenter's write freezes and home into the local row. A copied freeze may belong to an attempt
/// that has already ended. Such a freeze is treated as abandoned: it is lifted later, once the coordinator's
/// datacenter has reported the outcome.
pub(super) fn merge_write_freeze(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    other: &WriteFreezeRow,
) -> Result<(), MachineError> {
    let mut has_new = false;
    change_write_freezes(apply, bucket, |row| {
        for attempt in &other.attempts {
            has_new |= !row.attempts.contains(attempt) && raise(row, *attempt);
        }
        if let Some(home) = other.home
            && row.home.is_none_or(|known| known.changed < home.changed)
        {
            row.home = Some(home);
        }
    })?;
    if has_new { mark_open(apply, bucket, true) } else { Ok(()) }
}

fn change_write_freezes(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    change: impl FnOnce(&mut WriteFreezeRow),
) -> Result<(), MachineError> {
    let key = keys::write_freeze(bucket);
    let before: WriteFreezeRow = read(apply.view, &key)?.unwrap_or_default();
    let mut row = before.clone();
    change(&mut row);
    if row == before {
        return Ok(());
    }
    if row.attempts.is_empty() {
        mark_open(apply, bucket, false)?;
    }
    if row == WriteFreezeRow::default() {
        apply.view.delete(key);
        apply.state.write_freezes = apply.state.write_freezes.saturating_sub(1);
    } else {
        apply.view.put(key, row.to_record());
        apply.state.write_freezes += u32::from(before == WriteFreezeRow::default());
    }
    Ok(())
}

pub(super) fn mark_open(apply: &mut Apply<'_, '_>, bucket: BucketId, open: bool) -> Result<(), MachineError> {
    let marker = keys::open_write_freeze(bucket);
    if apply.view.get(&marker)?.is_some() == open {
        return Ok(());
    }
    let count = count(apply.view, keys::OPEN_WRITE_FREEZE_COUNT)?.unwrap_or(0);
    let count = if open {
        apply.view.put(marker, Vec::new());
        count + 1
    } else {
        apply.view.delete(marker);
        count.saturating_sub(1)
    };
    apply.view.put(keys::OPEN_WRITE_FREEZE_COUNT.to_vec(), count.to_be_bytes().to_vec());
    Ok(())
}

/// The outcome with which this partition refuses the bucket's mutations, or `None` if it accepts them.
pub(super) fn refusal(apply: &Apply<'_, '_>, bucket: BucketId) -> Result<Option<Outcome>, MachineError> {
    if apply.state.write_freezes == 0 {
        return Ok(None);
    }
    let Some(row) = read::<WriteFreezeRow>(apply.view, &keys::write_freeze(bucket))? else {
        return Ok(None);
    };
    if !row.attempts.is_empty() && !Planted::WriteFreezeIgnored.is_enabled() {
        return Ok(Some(Outcome::Refused(Refusal::Frozen)));
    }
    let home = row.home.and_then(|home| home.datacenter).filter(|home| *home != apply.datacenter());
    Ok(home
        .filter(|_| !Planted::HomeIgnored.is_enabled())
        .map(|home| Outcome::Refused(Refusal::HomeElsewhere { home })))
}

pub(super) fn has_home(apply: &Apply<'_, '_>, bucket: BucketId) -> Result<bool, MachineError> {
    if apply.state.write_freezes == 0 {
        return Ok(false);
    }
    let row = read::<WriteFreezeRow>(apply.view, &keys::write_freeze(bucket))?;
    Ok(row.and_then(|row| row.home?.datacenter).is_some())
}

/// Records a write of another datacenter as a conflict, if this one has taken the bucket over from it and is still
/// the home. An ordinary move applies all earlier writes first, so only a takeover leaves such writes.
pub(super) fn record_if_late(
    apply: &mut Apply<'_, '_>,
    write: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    kind: &VersionKind,
) -> Result<(), MachineError> {
    if apply.state.write_freezes == 0 || apply.view.get(&keys::takeover(bucket, write.datacenter))?.is_none() {
        return Ok(());
    }
    let row: WriteFreezeRow = read(apply.view, &keys::write_freeze(bucket))?.unwrap_or_default();
    let home = row.home.filter(|home| home.datacenter == Some(apply.datacenter()));
    // During a move, the next home may already accept writes, and their stamps are later than the takeover.
    let Some(home) = home.filter(|home| row.attempts.is_empty() || write < home.changed) else { return Ok(()) };
    // That datacenter has taken the bucket back, and the catalog here does not know it yet.
    let takeover = mandate(apply.view, bucket)?.and_then(|mandate| mandate.takeover);
    let is_rightful = takeover.is_some_and(|it| it.began.datacenter == write.datacenter && it.began < write);
    if is_rightful || Planted::LateWriteNotListed.is_enabled() {
        return Ok(());
    }
    let late = ConflictRow::Late { bucket, key: key.clone(), takeover: home.changed, write, kind: kind.into() };
    apply.record_conflict(bucket, key.as_str(), &late)
}

/// Whether an attempt still holds its write freeze here.
pub(super) fn holds_write_freeze(
    apply: &Apply<'_, '_>,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
) -> Result<bool, MachineError> {
    let row = read::<WriteFreezeRow>(apply.view, &keys::write_freeze(bucket))?;
    Ok(row.is_some_and(|row| row.attempts.contains(&attempt)))
}

fn raise(row: &mut WriteFreezeRow, attempt: WriteFreezeAttempt) -> bool {
    match row.attempts.binary_search(&attempt) {
        Ok(_) => true,
        Err(_) if row.attempts.len() >= ATTEMPTS_MAX => false,
        Err(place) => {
            row.attempts.insert(place, attempt);
            true
        }
    }
}

fn lift(row: &mut WriteFreezeRow, attempt: WriteFreezeAttempt) {
    row.attempts.retain(|held| *held != attempt);
}
