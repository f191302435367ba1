//! What follows from the holds of a bucket: the moments that are protected, the names of snapshots, and the work of
//! its schedule.
//!
//! Invariant: for the same rows, the floor only rises with the time. A new window begins at the floor of its creation,
//! so it never promises what may already be reclaimed.

pub(crate) mod operations;
pub(crate) mod row;

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{BucketId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::holds::row::{HoldKind, HoldRow, Schedule, Turn};
use crate::ids::HoldId;
use crate::keys;
use crate::kv::KvRead;
use crate::moment::{Moment, Protection};
use crate::partition::{self, copy};
use crate::record::{collect, decode};

/// A hold can be confirmed for this long.
pub(crate) const CONFIRM_MS_MAX: u64 = 60_000;

/// All holds of one bucket, also the removed ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHolds {
    /// The oldest first.
    pub rows: Vec<HoldRow>,
    /// The closed timestamp of the catalog. No datacenter has reclaimed by a later time.
    pub closed: Timestamp,
    /// The live snapshots, as positions in `rows`.
    names: BTreeMap<String, usize>,
}

/// The states of a bucket that one hold or window keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keeper {
    pub bucket: BucketId,
    pub moment: Moment,
    /// It also keeps all later moments.
    pub is_window: bool,
}

impl BucketHolds {
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn read(kv: &dyn KvRead, bucket: BucketId) -> Result<Self, IndexError> {
        let start = keys::holds(bucket);
        let decoded = |key: &[u8], value: &[u8]| decode::<HoldRow>(key, value).map(Some);
        let mut rows = collect(kv, &start, &keys::successor(start.clone()), usize::MAX, decoded)?;
        rows.sort_by_key(|row| row.created);
        let mut names = BTreeMap::new();
        for (position, row) in rows.iter_mut().enumerate().filter(|(_, row)| row.is_live()) {
            row.has_suffix |= row.name().is_some_and(|name| names.contains_key(&name));
            if let Some(name) = row.name() {
                names.entry(name).or_insert(position);
            }
        }
        Ok(Self { rows, closed: partition::state(kv)?.closed, names })
    }

    pub fn live(&self, id: HoldId) -> Option<&HoldRow> {
        self.rows.iter().find(|row| row.id == id && row.is_live())
    }

    pub fn snapshot(&self, name: &str) -> Option<&HoldRow> {
        self.rows.get(*self.names.get(name)?)
    }

    /// The live snapshots, forks and restores.
    pub fn moments(&self) -> impl Iterator<Item = &HoldRow> {
        self.rows.iter().filter(|row| row.is_live() && row.kind.has_moment())
    }

    /// The live snapshots, forks and restores, and the longest window that is in force.
    pub fn keepers(&self) -> Vec<(&HoldRow, Keeper)> {
        let since = self.floor(self.closed, 0);
        let window = self.windows(self.closed).max_by_key(|(_, ms)| *ms).map(|(row, _)| (row, Moment::at(since)));
        let all = self.moments().map(|row| (row, row.moment.clone())).chain(window);
        all.map(|(row, moment)| (row, Keeper { bucket: row.bucket, moment, is_window: !row.kind.has_moment() }))
            .collect()
    }

    /// The row that knows the latest name and owner of the bucket.
    pub fn latest(&self) -> Option<&HoldRow> {
        self.rows.iter().max_by_key(|row| row.updated)
    }

    /// The configured window. Of concurrent settings, the longest wins.
    pub fn window_ms(&self) -> Option<u64> {
        self.rows.iter().filter(|row| row.is_live()).filter_map(HoldRow::window_ms).max()
    }

    /// The windows that are in force at the time `at`, with their lengths in milliseconds.
    pub fn windows(&self, at: Timestamp) -> impl Iterator<Item = (&HoldRow, u64)> {
        self.rows.iter().filter_map(|row| Some((row, row.window_ms()?))).filter(move |(row, _)| row.counts(at, 0))
    }

    /// The earliest time that the windows protect at the time `at`.
    pub fn floor(&self, at: Timestamp, grace_ms: u64) -> Timestamp {
        let before = |ms: u64| Timestamp::from_unix_ms(at.unix_ms().saturating_sub(ms));
        self.windows(at).map(|(row, ms)| before(ms).max(row.moment.time)).fold(before(grace_ms), Timestamp::min)
    }

    /// The earliest time that can be read. The windows have aged up to `aged` at most, whatever the stamps say.
    pub fn readable_floor(&self, aged: Timestamp, grace_ms: u64) -> Timestamp {
        let aged = aged.min(self.closed);
        let begin = |ms: u64| Timestamp::from_unix_ms(aged.unix_ms().saturating_sub(ms));
        let floors = self.windows(aged).map(|(row, ms)| begin(ms).max(row.moment.time));
        floors.fold(self.floor(self.closed, grace_ms), Timestamp::min)
    }

    /// What reclaim must keep at the time `at` of `holds-arrive-first`.
    pub fn protection(&self, at: Timestamp, grace_ms: u64) -> Protection {
        // With one datacenter, `at` may lie ahead of the stamp of the next hold.
        let at = at.min(self.closed);
        let holds = self.rows.iter().filter(|row| row.kind.has_moment() && row.counts(at, grace_ms));
        Protection {
            floor: self.floor(at, grace_ms),
            window_ms: self.windows(at).map(|(_, ms)| ms).max().unwrap_or(0),
            holds: holds.map(|row| (row.id, row.moment.clone())).collect(),
        }
    }

    /// Whether `moment` is whole, if no datacenter has reclaimed by a later time than `at`.
    pub fn protects(&self, moment: &Moment, at: Timestamp, grace_ms: u64) -> bool {
        moment.earliest() >= self.floor(at, grace_ms) || self.moments().any(|row| row.moment == *moment)
    }

    /// The row of the schedule. Of concurrent settings, that of an administrator wins, and then the later.
    pub fn schedule_row(&self) -> Option<&HoldRow> {
        let schedules = self.rows.iter().filter(|row| row.is_live() && matches!(row.kind, HoldKind::Schedule(_)));
        schedules.max_by_key(|row| (row.is_by_admin, row.created))
    }

    /// The schedule, and when it was set.
    pub fn schedule(&self) -> Option<(Schedule, Timestamp)> {
        self.schedule_row().and_then(|row| match row.kind {
            HoldKind::Schedule(schedule) => Some((schedule, row.created.timestamp)),
            _ => None,
        })
    }

    /// The settings with which the bucket was deleted.
    pub fn settings(&self) -> Option<&crate::BucketSettings> {
        self.rows.iter().rev().filter(|row| row.is_live()).find_map(|row| match &row.kind {
            HoldKind::Settings(settings) => Some(&**settings),
            _ => None,
        })
    }

    /// The turn that needs a snapshot now, in a datacenter that leaves the first `delay_ms` of each turn to others.
    pub fn due_turn(&self, now_unix_ms: u64, delay_ms: u64) -> Option<Turn> {
        let (Schedule { every_ms, keep, .. }, set) = self.schedule()?;
        let (began, delayed) = (|ms: u64| ms - ms % every_ms, now_unix_ms.saturating_sub(delay_ms));
        let taken = self.rows.iter().filter(|row| row.is_confirmed).filter_map(HoldRow::turn);
        // A turn that a wrong clock has taken far ahead must not stop the schedule.
        let mut taken = taken.filter(|turn| turn.began_unix_ms <= now_unix_ms.saturating_add(every_ms));
        let is_due = delayed >= set.unix_ms() && taken.all(|turn| turn.began_unix_ms < began(delayed));
        let began_unix_ms = began(now_unix_ms);
        let expires_unix_ms = began_unix_ms.saturating_add(every_ms.saturating_mul(keep.into()));
        is_due.then_some(Turn { began_unix_ms, expires_unix_ms })
    }

    /// The scheduled snapshots to delete. Counting alone would let a new schedule push all snapshots out within
    /// seconds. Age alone would delete them all while no new ones can be taken.
    pub fn expired(&self, now_unix_ms: u64) -> Vec<HoldId> {
        let turns: BTreeSet<u64> = self.moments().filter_map(|row| Some(row.turn()?.began_unix_ms)).collect();
        let kept = self.schedule().and_then(|(schedule, _)| turns.iter().rev().take(schedule.keep as usize).min());
        let is_over = |turn: Turn| Some(&turn.began_unix_ms) < kept && turn.expires_unix_ms <= now_unix_ms;
        let unlocked = self.moments().filter(|row| row.locked_until_unix_ms <= now_unix_ms);
        unlocked.filter(|row| row.turn().is_some_and(is_over)).map(|row| row.id).collect()
    }

    /// The holds for which no confirmation can arrive after the time `at` of `holds-arrive-first`.
    pub fn abandoned(&self, at: Timestamp) -> Vec<HoldId> {
        let open = self.rows.iter().filter(|row| !row.is_confirmed && row.ended().is_none());
        open.filter(|row| at.min(self.closed).ms_since(row.created.timestamp) > CONFIRM_MS_MAX)
            .map(|row| row.id)
            .collect()
    }
}

/// One row of each bucket that has any.
pub(crate) fn first_rows(kv: &dyn KvRead) -> Result<Vec<HoldRow>, IndexError> {
    let (mut rows, mut start, end) = (Vec::new(), keys::HOLDS.to_vec(), keys::successor(keys::HOLDS.to_vec()));
    let decoded = |key: &[u8], value: &[u8]| decode::<HoldRow>(key, value).map(Some);
    while let Some(row) = collect(kv, &start, &end, 1, decoded)?.pop() {
        start = keys::successor(keys::holds(row.bucket));
        rows.push(row);
    }
    Ok(rows)
}

pub(crate) fn live_moments(kv: &dyn KvRead, bucket: Option<BucketId>) -> Result<Vec<HoldRow>, IndexError> {
    let buckets = match bucket {
        Some(bucket) => vec![bucket],
        None => first_rows(kv)?.iter().map(|row| row.bucket).collect(),
    };
    let mut rows = Vec::new();
    for bucket in buckets {
        rows.extend(BucketHolds::read(kv, bucket)?.moments().cloned());
    }
    Ok(rows)
}

pub(crate) fn protections(
    kv: &dyn KvRead,
    buckets: &[BucketId],
    at: Timestamp,
    grace_ms: u64,
) -> Result<Option<Vec<Protection>>, IndexError> {
    if copy::copy_row(kv)?.is_some_and(|copy| !copy.is_done()) {
        return Ok(None);
    }
    buckets.iter().map(|bucket| Ok(Some(BucketHolds::read(kv, *bucket)?.protection(at, grace_ms)))).collect()
}
