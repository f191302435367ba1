//! A model of volumes and mirrors. Each append adds one needle (a stored blob) to a volume, and has a stamp (a
//! timestamp). A volume tracks the offsets and stamps of its needles, its committed length and its closed timestamp.
//! The closed timestamp is a promise that no later append gets a stamp at or below it. A mirror tracks which of its
//! bytes are durable. Bytes are counted, never stored.
//!
//! Invariants: nothing beyond `committed` is served (committed-bytes-only). Every needle stamped at or below `closed`
//! lies within the `committed` length, and no new append gets a stamp at or below `closed` (closed-before-watermark). A
//! crash truncates the volume to `committed`.

use std::collections::BTreeMap;
use std::ops::Range;

use meridian_replicator::VolumeReport;
use meridian_types::{FileGeneration, Timestamp, VolumeId};

use crate::world::reclaim::MirrorDeletes;
use crate::world::replicas::Replicas;

/// A volume accepts no further appends beyond this size, so that each run of the simulation fills several volumes.
const VOLUME_BYTES_MAX: u64 = 40_000;

#[derive(Debug, Clone)]
pub struct Volume {
    pub id: VolumeId,
    /// The node that determines the order of the appends to this volume.
    pub primary: usize,
    /// The datacenters that keep a copy.
    pub mirrored_to: Vec<usize>,
    /// End offsets and stamps of the needles that are not synced yet.
    unsynced: Vec<(u64, Timestamp)>,
    /// End offsets and stamps of all needles, in the order of their appends.
    needles: Vec<(u64, Timestamp)>,
    appended: u64,
    pub committed: u64,
    last_stamp: Timestamp,
    /// The greatest timestamp passed to `close_through`. New appends must be stamped above it.
    close_target: Timestamp,
    full: bool,
    pub sealed: bool,
    /// Set only if the volume has a second replica in its datacenter.
    pub replicas: Option<Replicas>,
}

impl Volume {
    pub fn new(id: VolumeId, primary: usize, mirrored_to: Vec<usize>, created: Timestamp) -> Self {
        Self {
            id,
            primary,
            mirrored_to,
            unsynced: Vec::new(),
            needles: Vec::new(),
            appended: 0,
            committed: 0,
            last_stamp: created,
            close_target: Timestamp::ZERO,
            full: false,
            sealed: false,
            replicas: None,
        }
    }

    pub fn is_open(&self) -> bool {
        // A volume that is being sealed still counts as open. Writers append until its primary learns of the seal and
        // refuses their appends.
        let has_primary = self.replicas.as_ref().is_none_or(Replicas::has_primary);
        !self.full && !self.sealed && has_primary
    }

    /// The offset at which the next needle starts.
    pub fn appended(&self) -> u64 {
        self.appended
    }

    /// Truncates the volume to the durable bytes, after its primary has restarted.
    pub fn cut_back_to(&mut self, durable: u64) {
        self.appended = durable;
        self.unsynced.retain(|(end, _)| *end <= durable);
    }

    /// Seals the volume at the length that the control group has decided on (seal-keeps-acknowledged).
    pub fn seal_at(&mut self, length: u64) {
        self.unsynced.clear();
        (self.appended, self.committed, self.sealed) = (length, length, true);
    }

    /// Appends a needle of `size` bytes and returns its end offset. Returns `None` unless the stamp is above both the
    /// previous stamp and `close_target` (closed-before-watermark).
    pub fn append(&mut self, size: u64, stamp: Timestamp) -> Option<u64> {
        if stamp <= self.last_stamp || stamp <= self.close_target {
            return None;
        }
        self.last_stamp = stamp;
        self.needles.retain(|(end, _)| *end <= self.appended); // removes the needles that were lost in a crash
        self.appended += size.next_multiple_of(8);
        self.full = self.appended > VOLUME_BYTES_MAX;
        self.unsynced.push((self.appended, stamp));
        self.needles.push((self.appended, stamp));
        Some(self.appended)
    }

    /// The end offsets of the committed needles that are stamped at or below `at`.
    pub fn needles_through(&self, at: Timestamp) -> impl Iterator<Item = u64> {
        let committed = self.needles.iter().filter(move |(end, stamp)| *end <= self.committed && *stamp <= at);
        committed.map(|(end, _)| *end)
    }

    /// A sync has made everything up to `end` durable.
    pub fn synced(&mut self, end: u64) {
        self.unsynced.retain(|(needle_end, _)| *needle_end > end);
        self.committed = self.committed.max(end.min(self.appended));
        self.sealed |= self.full && self.committed == self.appended;
    }

    pub fn close_through(&mut self, at: Timestamp) {
        self.close_target = self.close_target.max(at);
    }

    /// The closed timestamp: every needle stamped at or below it lies within the `committed` length.
    fn closed(&self) -> Timestamp {
        match self.unsynced.first() {
            Some((_, stamp)) => self.close_target.min(Timestamp::from_raw(stamp.raw() - 1)),
            None => self.close_target,
        }
    }

    /// The primary loses power: unsynced bytes, which were never acknowledged, are lost. With `seal`, the volume is
    /// also sealed.
    pub fn crash(&mut self, seal: bool) {
        self.unsynced.clear();
        self.appended = self.committed;
        self.sealed |= seal || self.full;
        self.replicas = self.replicas.take().filter(|_| !self.sealed);
    }

    pub fn report(&self, to: usize) -> VolumeReport {
        VolumeReport {
            volume: self.id,
            generation: FileGeneration(0),
            committed: self.committed,
            closed: self.closed(),
            sealed: self.sealed,
            mirrored_here: self.mirrored_to.contains(&to),
        }
    }
}

/// The copy of another datacenter's volume.
#[derive(Debug, Clone, Default)]
pub struct Mirror {
    /// All bytes below this offset are durable, except for the ranges in `parked`. The transfer of those ranges has
    /// failed and is retried later.
    pub have: u64,
    /// The greatest committed offset that the source has reported.
    pub target: u64,
    /// The range that is written but not synced yet.
    pub writing: Option<Range<u64>>,
    pub parked: Vec<Range<u64>>,
    /// How many times in a row a fetched range has arrived corrupted.
    pub failed_checks: u32,
    /// The id and the deadline of the pending call that fetches a range.
    pub fetching: Option<(u64, u64)>,
    pub deletes: MirrorDeletes,
}

impl Mirror {
    /// Whether all bytes of a needle are durable here.
    pub fn holds(&self, needle: &Range<u64>) -> bool {
        let is_parked = self.parked.iter().any(|range| range.start < needle.end && needle.start < range.end);
        self.have >= needle.end && !is_parked
    }

    /// The range to fetch next. New bytes are fetched before parked ranges.
    pub fn wanted(&self) -> Option<Range<u64>> {
        if self.have < self.target {
            return Some(self.have..self.target);
        }
        self.parked.first().cloned()
    }

    /// Removes the bytes that have arrived from the front of a parked range (a range whose transfer failed earlier).
    pub fn unpark(&mut self, arrived: &Range<u64>) {
        for range in &mut self.parked {
            if range.start == arrived.start {
                range.start = arrived.end.min(range.end);
            }
        }
        self.parked.retain(|range| !range.is_empty());
    }

    pub fn crash(&mut self) {
        self.writing = None;
        self.fetching = None;
    }
}

/// The volumes that a datacenter owns, and its registry of them.
#[derive(Debug, Clone, Default)]
pub struct Registry {
    pub volumes: BTreeMap<VolumeId, Volume>,
    /// No volume is created with a stamp at or below this timestamp.
    pub closed: Timestamp,
    /// Number of volumes ever created; never decreased, not even by a restored disk (ids-issued-once).
    pub made: u32,
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;

    use super::*;

    fn volume() -> Volume {
        let id = VolumeId::new(1, DatacenterId::new(1).unwrap()).unwrap();
        Volume::new(id, 0, vec![1], Timestamp::from_raw(1))
    }

    #[test]
    fn closed_timestamp_stops_at_the_first_unsynced_needle() {
        let mut volume = volume();
        let first = volume.append(100, Timestamp::from_raw(5)).unwrap();
        volume.append(100, Timestamp::from_raw(8)).unwrap();
        volume.close_through(Timestamp::from_raw(9));
        assert_eq!(volume.report(1).closed, Timestamp::from_raw(4));
        volume.synced(first);
        assert_eq!(volume.report(1).closed, Timestamp::from_raw(7));
        assert_eq!(volume.append(8, Timestamp::from_raw(9)), None, "an append at the closed timestamp must fail");
    }

    #[test]
    fn parked_ranges_do_not_count_as_present() {
        let mirror = Mirror { have: 300, parked: vec![Range { start: 100, end: 200 }], ..Mirror::default() };
        assert!(mirror.holds(&(0..100)) && mirror.holds(&(200..300)) && !mirror.holds(&(150..250)));
        assert_eq!(mirror.wanted(), Some(100..200));
        assert_eq!(Mirror { target: 400, ..mirror }.wanted(), Some(300..400));
    }
}
