//! Ordered scans of the rows of one raft group. After each row, the visitor returns a `kv::Step` to continue, seek or
//! stop.
//!
//! Invariants: both bounds are always set on the RocksDB iterator, so it never reaches the rows or tombstones of a
//! neighbouring group. In forward scans, the bounds also exclude ranges that are known to be empty. A visitor gets
//! rows without the group's prefix.

use std::sync::Arc;

use meridian_index::kv::{Step, Visit};
use rocksdb::ReadTier;
use rocksdb::perf::{PerfContext, PerfMetric};

use crate::database::{Reader, Seek, cached_first};
use crate::empty_ranges::{EmptyRange, EmptyRanges};
use crate::engine::batch::Column;
use crate::engine::{Engine, key};

const PREFIX_LENGTH: usize = 4;
/// If a scan skips more than this many deleted rows between two live rows, it records that range as empty.
const PASSED_MAX: u64 = if cfg!(test) { 4 } else { 32 };
/// Skipping a recorded range requires a new iterator, which costs as much as stepping over this many deleted rows.
const RANGE_EFFORT: u64 = 16;

/// What a scan reads: the rows under one prefix.
pub(crate) struct Rows<'s> {
    pub(crate) engine: &'s Engine,
    pub(crate) column: Column,
    pub(crate) prefix: [u8; 4],
    /// `None` reads the rows as they are now.
    pub(crate) snapshot: Option<&'s Reader<'s>>,
    /// The ranges that have no rows in this snapshot.
    pub(crate) empty: Arc<EmptyRanges>,
    /// Whether the scan records the empty ranges that it finds.
    pub(crate) learns: bool,
}

impl<'s> Rows<'s> {
    /// Reads a group's current state without a snapshot. This is meant for the group's single writer. That writer needs
    /// no snapshot, because no other code changes the rows.
    pub(crate) fn live(engine: &'s Engine, prefix: [u8; 4]) -> Self {
        let ((), empty) = engine.empty.pin(prefix, || ());
        Self { engine, column: Column::State, prefix, snapshot: None, empty, learns: true }
    }

    /// Visits the rows in `[start, end)`. An empty or inverted range visits nothing.
    pub(crate) fn forward(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), rocksdb::Error> {
        self.forward_keys(key(self.prefix, start), &key(self.prefix, end), visit)
    }

    /// Like `forward`, but `start` and `end` already include the group's prefix.
    pub(crate) fn forward_keys(&self, start: Vec<u8>, end: &[u8], visit: &mut Visit<'_>) -> Result<(), rocksdb::Error> {
        let mut passed = Passed::since(&start);
        cached_first(|tier| self.forward_from(&mut passed, tier, end, visit))
    }

    /// Continues a scan where `passed` is.
    fn forward_from(
        &self,
        passed: &mut Passed,
        tier: ReadTier,
        end: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<(), rocksdb::Error> {
        (passed.deleted, passed.ranges) = (0, 0);
        let (mut position, latest) = (passed.start.clone(), self.engine.database.latest());
        while position.as_slice() < end {
            let next = self.empty.next(&position);
            if let Some(range) = next.filter(|range| *range.start <= *position) {
                position = range.end.to_vec();
                passed.ranges += 1;
                continue;
            }
            let until = next.map_or(end, |range| end.min(&range.start));
            let mut rows = self.snapshot.unwrap_or(&latest).cursor(self.column.into(), tier, &position, until);
            passed.count(|| rows.seek(Seek::First));
            position = until.to_vec();
            while let Some((found, value)) = rows.item() {
                passed.reach(self, found);
                let row = &found[PREFIX_LENGTH..];
                match visit(row, value) {
                    Step::Seek(target) if target.as_slice() > row => {
                        let target = key(self.prefix, &target);
                        passed.restart(&target);
                        if target.as_slice() >= until {
                            position = target;
                            break;
                        }
                        passed.count(|| rows.seek(Seek::AtOrAfter(&target)));
                    }
                    Step::Next | Step::Seek(_) => passed.count(|| rows.seek(Seek::Next)),
                    Step::Stop => return Ok(()),
                }
            }
            rows.status().map_err(|error| self.engine.damage.note(error))?;
        }
        passed.reach(self, end);
        Ok(())
    }

    /// Visits the rows in `[start, end)` from the last to the first. It does not skip known empty ranges, because no
    /// caller scans long ranges backwards.
    pub(crate) fn backward(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), rocksdb::Error> {
        let (start, mut end, latest) = (key(self.prefix, start), key(self.prefix, end), self.engine.database.latest());
        // `end` follows the scan, so that it can continue.
        cached_first(|tier| {
            if start >= end {
                return Ok(());
            }
            let mut rows = self.snapshot.unwrap_or(&latest).cursor(self.column.into(), tier, &start, &end);
            rows.seek(Seek::Last);
            while let Some((found, value)) = rows.item() {
                let row = &found[PREFIX_LENGTH..];
                end.truncate(PREFIX_LENGTH);
                match visit(row, value) {
                    Step::Seek(target) if target.as_slice() < row => {
                        end.extend_from_slice(&target);
                        rows.seek(Seek::AtOrBefore(&end));
                        end.push(0);
                    }
                    Step::Next | Step::Seek(_) => {
                        end.extend_from_slice(row);
                        rows.seek(Seek::Previous);
                    }
                    Step::Stop => return Ok(()),
                }
            }
            rows.status().map_err(|error| self.engine.damage.note(error))
        })
    }

    /// Records `range`, in which no row was found.
    fn learn(&self, range: EmptyRange) {
        let (start, end) = (range.start.to_vec(), range.end.clone());
        self.engine.empty.learn(self.prefix, range, |take| {
            let now = Rows { learns: false, ..Rows::live(self.engine, self.prefix) };
            let read = now.forward_keys(start, &end, &mut |row, _| {
                if take(&key(self.prefix, row)) { Step::Next } else { Step::Stop }
            });
            // Ignoring the error is safe: a reader that needs these rows will get the same error.
            read.is_ok()
        });
    }
}

/// Counts the deleted rows and empty ranges that a scan has skipped since the last live row.
struct Passed {
    /// RocksDB's counters of this thread.
    counters: PerfContext,
    /// Where the current gap begins: just after the last live row, at the start of the scan, or at the target of a
    /// seek.
    start: Vec<u8>,
    deleted: u64,
    ranges: u64,
}

impl Passed {
    fn since(start: &[u8]) -> Self {
        Self { counters: PerfContext::default(), start: start.to_vec(), deleted: 0, ranges: 0 }
    }

    fn counted(&self) -> u64 {
        let of = |metric| self.counters.metric(metric);
        of(PerfMetric::InternalDeleteSkippedCount) + of(PerfMetric::InternalKeySkippedCount)
    }

    /// Runs one step of the iterator, and counts the deleted rows that it skips.
    fn count(&mut self, step: impl FnOnce()) {
        let before = self.counted();
        step();
        self.deleted += self.counted().saturating_sub(before);
    }

    fn restart(&mut self, start: &[u8]) {
        self.start.clear();
        self.start.extend_from_slice(start);
        (self.deleted, self.ranges) = (0, 0);
    }

    /// Called when the scan reaches a live row or the end of the scanned range. If the gap before `found` was costly to
    /// cross, records the gap as an empty range.
    fn reach(&mut self, rows: &Rows<'_>, found: &[u8]) {
        let effort = self.deleted + self.ranges * RANGE_EFFORT;
        if effort > PASSED_MAX && rows.learns && self.start.as_slice() < found {
            let (start, end) = (self.start.as_slice().into(), found.into());
            let range = EmptyRange { start, end, deleted: self.deleted };
            if rows.empty.needs(&range) {
                rows.learn(range);
            }
        }
        self.restart(found);
        self.start.push(0);
    }
}
