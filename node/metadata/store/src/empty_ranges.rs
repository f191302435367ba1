//! Ranges of keys that are known to have no rows, so that scans skip them.
//!
//! A deleted row stays in RocksDB's write buffer and tables until they are compacted. A scan needs one or two
//! microseconds to step over each deleted row. This is slow for a queue, whose entries are written and deleted in
//! order: each scan from the start of the queue would step over all entries that were ever deleted. So when a scan
//! finds many deleted rows between two live rows, it records that range as empty (`Known::learn`). If a row is later
//! written into the range, the range is split. If that row is deleted, the two parts are joined again.
//!
//! This is only a cache: it is lost with the process, and limited to `RANGES_MAX` ranges for each raft group.
//!
//! Invariants: whenever no thread holds the lock of `Known::groups`, no range contains a visible row. Three rules
//! ensure this. The key of a new row is removed from its range before the row becomes visible. The key of a deleted row
//! is added to a range only after the deletion is visible. A reader (a *view*) takes its RocksDB snapshot and its list
//! of ranges while it holds that lock. These rules assume that the rows of a group are written by one thread at a time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};

/// Maximum number of ranges per group. More would slow writes, because a write must copy the list if a view is using
/// the list.
const RANGES_MAX: usize = if cfg!(test) { 8 } else { 256 };
/// How long a scan waits for running writes before it gives up recording a range. During this wait, new writes are
/// blocked.
const WRITES_WAIT_MAX: Duration = Duration::from_millis(20);

type Prefix = [u8; 4];

/// The keys in `[start, end)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EmptyRange {
    pub(crate) start: Arc<[u8]>,
    pub(crate) end: Arc<[u8]>,
    /// The approximate number of deleted rows in the range, which is the work that a scan saves by skipping it.
    pub(crate) deleted: u64,
}

/// The first key after `key`.
fn successor(key: &[u8]) -> Arc<[u8]> {
    [key, &[0]].concat().into()
}

/// A list of ranges in ascending order. The ranges neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EmptyRanges(Vec<EmptyRange>);

impl EmptyRanges {
    /// The first range that ends after `key`. The range may contain `key`.
    pub(crate) fn next(&self, key: &[u8]) -> Option<&EmptyRange> {
        self.0.get(self.0.partition_point(|range| *range.end <= *key))
    }

    /// Whether `key` is in a range or next to one.
    fn concerns(&self, key: &[u8]) -> bool {
        let range = self.0.get(self.0.partition_point(|range| *range.end < *key));
        range.is_some_and(|range| *range.start <= *key || range.start.strip_prefix(key) == Some([0].as_slice()))
    }

    /// Splits the range that contains `key`.
    fn remove(&mut self, key: &[u8]) {
        let position = self.0.partition_point(|range| *range.end <= *key);
        let Some(EmptyRange { start, end, deleted }) =
            self.0.get(position).filter(|range| *range.start <= *key).cloned()
        else {
            return;
        };
        let before = EmptyRange { start, end: key.into(), deleted: deleted / 2 };
        let after = EmptyRange { start: successor(key), end, deleted: deleted - deleted / 2 };
        drop(self.0.splice(position..=position, [before, after].into_iter().filter(|part| part.start < part.end)));
        self.drop_least();
    }

    /// Adds a range, and joins it with those that it overlaps or touches.
    fn add(&mut self, mut range: EmptyRange) {
        let first = self.0.partition_point(|known| known.end < range.start);
        let last = self.0.partition_point(|known| known.start <= range.end);
        for known in self.0.drain(first..last) {
            range.start = range.start.min(known.start);
            range.end = range.end.max(known.end);
            range.deleted = range.deleted.saturating_add(known.deleted);
        }
        self.0.insert(first, range);
        self.drop_least();
    }

    /// If there are too many ranges, evicts the one with the fewest deleted rows.
    fn drop_least(&mut self) {
        if self.0.len() > RANGES_MAX {
            let least = self.0.iter().enumerate().min_by_key(|(_, range)| range.deleted);
            let position = least.map_or(0, |(position, _)| position);
            self.0.remove(position);
        }
    }

    /// Whether `range` is worth recording: no known range covers it, and it would not be evicted at once.
    pub(crate) fn needs(&self, range: &EmptyRange) -> bool {
        let is_known =
            self.next(&range.start).is_some_and(|known| known.start <= range.start && range.end <= known.end);
        let is_kept = self.0.len() < RANGES_MAX || self.0.iter().any(|known| known.deleted < range.deleted);
        !is_known && is_kept
    }
}

/// A row that a batch writes or deletes.
#[derive(Debug)]
pub(crate) struct Change {
    /// The key as stored in RocksDB.
    pub(crate) key: Vec<u8>,
    pub(crate) deleted: bool,
}

impl Change {
    fn prefix(&self) -> Prefix {
        self.key.first_chunk().copied().unwrap_or_default()
    }
}

/// The ranges of one raft group. All keys of a group have the same `Prefix`.
#[derive(Default)]
struct Group {
    ranges: Arc<EmptyRanges>,
    /// The ranges that a scan has found empty and is now checking again. Views do not use them.
    checked: Option<EmptyRanges>,
}

impl Group {
    fn concerns(&self, key: &[u8]) -> bool {
        self.ranges.concerns(key) || self.checked.as_ref().is_some_and(|checked| checked.concerns(key))
    }

    fn change(&mut self, change: &Change) {
        let changed = |ranges: &mut EmptyRanges| {
            if change.deleted {
                ranges.add(EmptyRange { start: change.key.as_slice().into(), end: successor(&change.key), deleted: 1 });
            } else {
                ranges.remove(&change.key);
            }
        };
        if self.ranges.concerns(&change.key) {
            changed(Arc::make_mut(&mut self.ranges));
        }
        if let Some(checked) = self.checked.as_mut().filter(|checked| checked.concerns(&change.key)) {
            changed(checked);
        }
    }
}

/// The ranges of all groups of a store.
#[derive(Default)]
pub(crate) struct Known {
    groups: RwLock<HashMap<Prefix, Group>>,
    /// Each write holds this lock in shared mode until the write has finished updating the ranges. `learn` takes the
    /// lock in exclusive mode, to wait for running writes.
    writes: RwLock<()>,
    none: Arc<EmptyRanges>,
}

impl Known {
    /// Calls `snapshot` under the lock. Returns its result, and the ranges that are empty in that snapshot.
    pub(crate) fn pin<T>(&self, prefix: Prefix, snapshot: impl FnOnce() -> T) -> (T, Arc<EmptyRanges>) {
        let groups = self.groups.read();
        let ranges = groups.get(&prefix).map_or(&self.none, |group| &group.ranges).clone();
        (snapshot(), ranges)
    }

    /// Called before a batch becomes visible. Hold the returned guard until `written` has returned.
    pub(crate) fn writing(&self, changes: &[Change]) -> RwLockReadGuard<'_, ()> {
        let writing = self.writes.read();
        self.update(changes, |change| !change.deleted);
        writing
    }

    /// Called when a batch is visible.
    pub(crate) fn written(&self, changes: &[Change]) {
        if changes.iter().any(|change| change.deleted) {
            // Apply the puts too, because a batch may delete a row and then write it again.
            self.update(changes, |_| true);
        }
    }

    fn update(&self, changes: &[Change], due: impl Fn(&Change) -> bool) {
        let concerned = {
            let groups = self.groups.read();
            let is_concerned =
                |change: &Change| groups.get(&change.prefix()).is_some_and(|it| it.concerns(&change.key));
            !groups.is_empty() && changes.iter().any(|change| due(change) && is_concerned(change))
        };
        if concerned {
            let mut groups = self.groups.write();
            for change in changes.iter().filter(|change| due(change)) {
                if let Some(group) = groups.get_mut(&change.prefix()) {
                    group.change(change);
                }
            }
        }
    }

    /// Records a range that a scan has found empty. Rows may have been written since the snapshot of that scan, so
    /// `visit_rows` checks again. `visit_rows` must read the rows that are now in the range, pass each key to the
    /// callback that it is given, and stop early if the callback returns false. `visit_rows` returns whether the read
    /// succeeded. Rows that are written meanwhile split the range as usual.
    pub(crate) fn learn(
        &self,
        prefix: Prefix,
        range: EmptyRange,
        visit_rows: impl FnOnce(&mut dyn FnMut(&[u8]) -> bool) -> bool,
    ) {
        {
            // Wait for running writes. Such a write has not seen the new range, so it would not split the range. If its
            // row became visible after the check by `visit_rows`, the range would wrongly count as empty.
            let Some(_no_writes) = self.writes.try_write_for(WRITES_WAIT_MAX) else { return };
            let mut groups = self.groups.write();
            let group = groups.entry(prefix).or_default();
            if group.checked.is_some() || !group.ranges.needs(&range) {
                return;
            }
            group.checked = Some(EmptyRanges(vec![range]));
        }
        let mut rows = 0;
        let was_read = visit_rows(&mut |key| {
            rows += 1;
            if let Some(checked) = self.groups.write().get_mut(&prefix).and_then(|group| group.checked.as_mut()) {
                checked.remove(key);
            }
            rows < RANGES_MAX
        });
        let mut groups = self.groups.write();
        let Some(group) = groups.get_mut(&prefix) else { return };
        let checked = group.checked.take().unwrap_or_default();
        if was_read && rows < RANGES_MAX {
            let ranges = Arc::make_mut(&mut group.ranges);
            checked.0.into_iter().for_each(|range| ranges.add(range));
        }
    }
}

#[cfg(test)]
mod tests;
