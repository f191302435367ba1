//! When to write a checkpoint, when to delay writes, and what to compact. This module does no I/O.
//!
//! Space, in multiples of the live bytes: compaction aims at 1.7. The log before a checkpoint, the copies for it, and
//! the log that is written during its deletions add 2/16 each. That leaves room for the map below 2.2.

use std::collections::BTreeSet;

use super::config::Limits;
use super::format::{BLOCK, Checkpoint, Kind, Name, Usage};
use super::view::View;

const SPACE_GOAL_PERCENT: u64 = 170;
const LIVE_BYTES_PER_LOG_BYTE: u64 = 16;
/// A checkpoint lists all objects, so a large disk writes fewer checkpoints.
const OBJECTS_PER_LOG_RECORD: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Due {
    No,
    /// The log is short, but may have freed much.
    Soon,
    Now,
}

/// The length of the log at which a checkpoint is due.
pub fn checkpoint_bytes(view: &View, limits: &Limits) -> u64 {
    let bytes = (view.base.live_bytes / LIVE_BYTES_PER_LOG_BYTE).max(limits.tuning.checkpoint_bytes_min);
    bytes.min(limits.entries as u64 * BLOCK)
}

fn log_percent(view: &View, limits: &Limits) -> u64 {
    let records = limits.tuning.checkpoint_records.max(view.base.objects / OBJECTS_PER_LOG_RECORD);
    let counts = (100 * view.tail.len() / records).max(100 * view.totals.entries / limits.entries);
    (100 * view.totals.bytes / checkpoint_bytes(view, limits)).max(counts as u64)
}

pub fn checkpoint_due(view: &View, limits: &Limits) -> Due {
    if log_percent(view, limits) >= 100 {
        Due::Now
    } else if view.totals.changed_bytes > (view.base.live_bytes / LIVE_BYTES_PER_LOG_BYTE).max(limits.small_bytes) {
        Due::Soon
    } else {
        Due::No
    }
}

/// While compaction is behind, writes are slowed and not stopped, because a large TRIM can cause minutes of work.
pub fn is_log_full(view: &View, limits: &Limits, is_behind: bool) -> bool {
    log_percent(view, limits) >= if is_behind { 50 } else { 200 }
}

pub struct Plan {
    /// The objects to copy, the most useful first.
    pub objects: Vec<(Name, Usage)>,
    /// Whether the limit for space or for small objects requires it.
    pub is_urgent: bool,
}

/// How much optional work compaction may do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    Paused,
    /// Writes have filled the log. Copies would compete with them, and they may still overwrite the small objects.
    Busy,
    Quiet,
}

pub fn plan(checkpoint: &Checkpoint, limits: &Limits, pace: Pace, damaged: &BTreeSet<Name>) -> Plan {
    let is_paused = pace == Pace::Paused;
    let usable = checkpoint.objects.iter().filter(|(name, usage)| usage.live > 0 && !damaged.contains(name));
    let live: u64 = usable.clone().map(|(_, usage)| usage.live_share(usage.bytes)).sum();
    let movable = usable.filter(|(name, _)| **name != checkpoint.position).map(|(name, usage)| (*name, *usage));
    let mut objects: Vec<(Name, Usage)> = movable.collect();
    objects.sort_by_key(|(_, usage)| usage.live_share(u32::MAX));

    let is_small = |name: &Name, usage: &Usage| {
        let has_room = name.kind == Kind::Record || (usage.blocks as usize) < limits.entries / 4;
        has_room && u64::from(usage.bytes) < limits.small_bytes
    };
    // Objects of earlier generations may be shared with the parent of a clone.
    let is_own = |name: &Name| name.generation == checkpoint.position.generation;
    let small = objects.iter().filter(|(name, usage)| is_small(name, usage));
    let is_crowded = small.clone().count() > 2 * limits.unmerged_objects;
    let merged_min = if pace == Pace::Busy { limits.unmerged_objects } else { limits.tuning.fanout };
    let merges_own = !is_paused && small.filter(|(name, _)| is_own(name)).count() >= merged_min;

    let dead = |usage: &Usage| u64::from(usage.bytes) - usage.live_share(usage.bytes);
    let stored = live + objects.iter().map(|(_, usage)| dead(usage)).sum::<u64>();
    let mut excess = if is_paused { 0 } else { stored.saturating_sub(live * SPACE_GOAL_PERCENT / 100) };
    let is_urgent = is_crowded || excess > 0;
    objects.retain(|(name, usage)| {
        let is_chosen = excess > 0 || (is_small(name, usage) && (is_crowded || (merges_own && is_own(name))));
        excess = excess.saturating_sub(dead(usage));
        is_chosen
    });
    Plan { objects, is_urgent }
}
