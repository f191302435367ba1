//! Tracks the time up to which the mirror of one volume is complete. This time limits the data watermark: the time up
//! to which all bytes of the source (the datacenter that owns the volume) are durable here.
//!
//! The source reports two values for a volume: a length, `committed`, and a timestamp, `closed`. Everything that is
//! stamped at or below `closed` lies within that length. A report usually arrives before the bytes that it describes,
//! so its two values are kept as a checkpoint. The number of checkpoints is limited. When the mirror's length reaches a
//! checkpoint's `committed`, the mirror is complete through that checkpoint's `closed` timestamp. Each `MirrorProgress`
//! covers one volume.
//!
//! Invariants: each checkpoint has a greater `committed` and a greater `closed` than the previous checkpoint; dropping
//! a checkpoint only delays the watermark; `complete_through` never decreases, except that it is reset to zero when the
//! mirror is newly assigned to this node, or when the volume's file is replaced by a new *generation*, as in a
//! compaction (closed-before-watermark).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use meridian_types::{FileGeneration, Timestamp};

use super::VolumeReport;

/// The maximum number of checkpoints for one volume. When a new checkpoint would exceed this limit, every second
/// checkpoint is dropped.
pub(super) const CHECKPOINTS_MAX: usize = 64;

#[derive(Debug, Clone, Default)]
pub(super) struct MirrorProgress {
    /// `None` until a report has named the volume, then the last reported `VolumeReport::mirrored_here`.
    mirrored_here: Option<bool>,
    generation: FileGeneration,
    committed: u64,
    have: u64,
    complete_through: Timestamp,
    /// The `committed` of the last checkpoint that the local bytes have reached.
    settled: u64,
    checkpoints: VecDeque<Checkpoint>,
    /// The parked ranges (bytes that could not be fetched), as a map from start offset to end offset. They do not
    /// overlap.
    parked: BTreeMap<u64, u64>,
    /// Set while bytes are missing that had already been counted as durable. Meanwhile the watermark stays at this
    /// value.
    frozen_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
struct Checkpoint {
    committed: u64,
    closed: Timestamp,
}

impl MirrorProgress {
    pub(super) fn report(&mut self, report: &VolumeReport) {
        if report.generation < self.generation {
            // Ignore a late report about the file that a compaction has replaced.
            return;
        }
        self.enter(report.generation);
        if self.mirrored_here == Some(false) && report.mirrored_here {
            *self = Self { generation: self.generation, ..Self::default() }; // a new mirror counts from zero
        }
        self.mirrored_here = Some(report.mirrored_here);
        if !report.mirrored_here {
            self.checkpoints.clear();
            return;
        }
        if report.sealed {
            // The length is final. It can be smaller than the length in an earlier report, if all nodes that had the
            // remaining bytes were lost (`lost-node-seals`).
            self.committed = report.committed;
            self.checkpoints.retain(|checkpoint| checkpoint.committed <= report.committed);
        } else {
            // Never lower the length, although a failed replica may report a smaller one.
            self.committed = self.committed.max(report.committed);
        }
        let closed = if report.sealed { Timestamp::MAX } else { report.closed };
        self.add(Checkpoint { committed: self.committed, closed });
        self.settle();
    }

    /// Whether the last report said that this node does not mirror the volume. The mirror is then on another node, or
    /// this datacenter has no mirror of the volume.
    pub(super) fn is_elsewhere(&self) -> bool {
        self.mirrored_here == Some(false)
    }

    pub(super) fn have(&mut self, generation: FileGeneration, offset: u64, watermark: Timestamp) {
        if generation < self.generation {
            return;
        }
        self.enter(generation);
        self.have = offset;
        self.freeze_or_thaw(watermark);
        self.settle();
    }

    pub(super) fn park(&mut self, generation: FileGeneration, range: Range<u64>, watermark: Timestamp) {
        if generation < self.generation || range.is_empty() {
            return;
        }
        self.enter(generation);
        let Range { mut start, mut end } = range;
        let touching: Vec<u64> = self.parked.range(..=end).filter(|(_, e)| **e >= start).map(|(s, _)| *s).collect();
        for first in touching {
            let last = self.parked.remove(&first).expect("taken from the map just now");
            (start, end) = (start.min(first), end.max(last));
        }
        self.parked.insert(start, end);
        self.freeze_or_thaw(watermark);
    }

    pub(super) fn unpark(&mut self, generation: FileGeneration, range: Range<u64>, watermark: Timestamp) {
        if generation != self.generation || range.is_empty() {
            return;
        }
        let overlapping: Vec<(u64, u64)> =
            self.parked.range(..range.end).filter(|(_, end)| **end > range.start).map(|(s, e)| (*s, *e)).collect();
        for (start, end) in overlapping {
            self.parked.remove(&start);
            for (left_start, left_end) in [(start, range.start), (range.end, end)] {
                if left_start < left_end {
                    self.parked.insert(left_start, left_end);
                }
            }
        }
        self.freeze_or_thaw(watermark);
        self.settle();
    }

    /// Returns the timestamp up to which all data of the volume is durable here. Returns `None` if the volume does not
    /// limit the watermark: it is not mirrored here, or no report has named it yet. In the second case, the watermark
    /// is limited by `RegistryReport::registry_closed` instead, the time up to which the source's list of volumes is
    /// complete.
    pub(super) fn bound(&self) -> Option<Timestamp> {
        if self.mirrored_here != Some(true) {
            return None;
        }
        Some(self.frozen_at.unwrap_or(Timestamp::MAX).min(self.complete_through))
    }

    pub(super) fn has_lost_bytes(&self) -> bool {
        self.frozen_at.is_some()
    }

    pub(super) fn pending_bytes(&self) -> u64 {
        if self.mirrored_here != Some(true) {
            return 0;
        }
        let here = self.have.min(self.committed);
        let holes: u64 = self.parked.iter().map(|(start, end)| end.min(&here).saturating_sub(*start)).sum();
        self.committed - here + holes
    }

    pub(super) fn durable_bytes(&self) -> u64 {
        if self.mirrored_here == Some(true) { self.committed - self.pending_bytes() } else { 0 }
    }

    pub(super) fn parked(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.parked.iter().map(|(start, end)| *start..*end)
    }

    pub(super) fn generation(&self) -> FileGeneration {
        self.generation
    }

    /// Switches to `generation` if it is newer. Offsets in the old file are meaningless in the new one
    /// (mirror-by-generation), so the progress restarts from zero. To avoid stalling the watermark, a source reports a
    /// new generation only after the volume's mirrors have the new file.
    fn enter(&mut self, generation: FileGeneration) {
        if generation > self.generation {
            *self = Self { mirrored_here: self.mirrored_here, generation, ..Self::default() };
        }
    }

    fn add(&mut self, checkpoint: Checkpoint) {
        let newest = self.checkpoints.back().map_or(self.complete_through, |back| back.closed);
        if checkpoint.closed <= newest {
            return;
        }
        if self.checkpoints.back().is_some_and(|back| back.committed == checkpoint.committed) {
            // The new checkpoint supersedes this one: same length, later closed timestamp.
            self.checkpoints.pop_back();
        }
        if self.checkpoints.len() == CHECKPOINTS_MAX {
            let mut is_kept = false;
            self.checkpoints.retain(|_| {
                is_kept = !is_kept; // keeps the first, which is the next to be reached
                is_kept
            });
        }
        self.checkpoints.push_back(checkpoint);
    }

    /// Advances `complete_through` over the checkpoints whose bytes are all here, and removes them.
    fn settle(&mut self) {
        let complete = self.complete();
        while let Some(first) = self.checkpoints.front().filter(|first| first.committed <= complete) {
            (self.complete_through, self.settled) = (first.closed, first.committed);
            self.checkpoints.pop_front();
        }
    }

    /// Bytes that were already counted as durable can go missing again, for example when a scrub parks a range or a
    /// mirror is fetched anew. The stamps of these bytes are unknown, so the watermark does not move until they are
    /// back.
    fn freeze_or_thaw(&mut self, watermark: Timestamp) {
        if self.complete() >= self.settled {
            self.frozen_at = None;
        } else {
            self.frozen_at.get_or_insert(watermark);
        }
    }

    /// The offset below which all bytes are durable here.
    fn complete(&self) -> u64 {
        self.parked.first_key_value().map_or(self.have, |(start, _)| self.have.min(*start))
    }
}
