//! The watermarks of a source datacenter (closed-before-watermark). W_meta is the time up to which the source's
//! metadata is applied here. W_data is the time up to which the source's bytes are durable here too.
//!
//! W_data of a source is the minimum of three values. The first is the source's W_meta. The second comes from the
//! source's list of its volumes, the volume registry. It is the registry's closed timestamp: the registry lists every
//! volume that holds data with a timestamp (stamp) up to that time. The third is the time up to which all local mirrors
//! of the source's volumes are complete. This module fetches and stores nothing: the caller passes in the source's
//! reports and the local progress.
//!
//! Invariants:
//! - W_data only moves forward, except in `restart`. Anything unknown, unreported or missing holds W_data back. A byte
//!   range of a mirror is *parked* if the range could not be fetched. A parked range also holds W_data back.
//! - A volume counts as complete up to a time T only if two conditions hold. First, a report has stated that all data
//!   stamped at or below T is stored before the offset `VolumeReport::committed`. Second, all bytes before that offset
//!   are durable here, and none of them is parked.
//! - A volume that is missing from a later report still counts. Its absence is never taken for a deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_types::{FileGeneration, Planted, Timestamp, VolumeId};

mod mirror;

use mirror::MirrorProgress;

/// W_meta of a source: the minimum of `applied_through` over the partitions and the catalog; zero if there are none.
pub fn meta_watermark(cursors: impl Iterator<Item = Timestamp>) -> Timestamp {
    cursors.min().unwrap_or(Timestamp::ZERO)
}

/// What a source's registry reports about its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryReport {
    /// `volumes` includes every volume that holds data stamped at or below this time.
    pub registry_closed: Timestamp,
    pub volumes: Vec<VolumeReport>,
}

/// One volume as its source reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeReport {
    pub volume: VolumeId,
    pub generation: FileGeneration,
    /// Bytes that are acknowledged on every replica (committed-bytes-only).
    pub committed: u64,
    /// All data of the volume that is stamped at or below this time is stored before the offset `committed`.
    pub closed: Timestamp,
    /// No append will follow. Once all bytes below `committed` are durable here, the volume no longer bounds the
    /// watermark.
    pub sealed: bool,
    /// Whether this node mirrors the volume. It is false if the volume has no mirror in this datacenter, or if the
    /// mirror is assigned to another node of this datacenter.
    pub mirrored_here: bool,
}

/// What holds a watermark back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatermarkHold {
    /// A metadata stream.
    Meta,
    /// The source's list of volumes.
    Registry,
    /// A mirror that is missing bytes or has a parked range, or a volume whose primary replica at the source does not
    /// advance `VolumeReport::closed`.
    Volume(VolumeId),
}

/// W_data of one source at this datacenter.
#[derive(Debug, Clone, Default)]
pub struct DataWatermark {
    value: Timestamp,
    meta: Timestamp,
    registry_closed: Timestamp,
    volumes: BTreeMap<VolumeId, MirrorProgress>,
    /// The bound that each counted volume puts on the watermark. The set is sorted, because the smallest bound is
    /// needed after every change.
    bounds: BTreeSet<(Timestamp, VolumeId)>,
}

impl DataWatermark {
    /// Starts at `committed`, the value last committed here; zero for a new source.
    pub fn new(committed: Timestamp) -> Self {
        let (zero, volumes, bounds) = (Timestamp::ZERO, BTreeMap::new(), BTreeSet::new());
        Self { value: committed, meta: zero, registry_closed: zero, volumes, bounds }
    }

    /// Sets W_meta of the same source. A value smaller than the previous one is ignored.
    pub fn set_meta(&mut self, meta: Timestamp) {
        self.meta = self.meta.max(meta);
        self.advance();
    }

    /// Records a report of the source. If the report omits a known volume, the volume still counts, with the values of
    /// its last report. If a volume is newly mirrored here, none of its bytes count as stored yet
    /// (closed-before-watermark). Call `have` afterwards to record how much of the volume is stored here.
    pub fn report(&mut self, report: &RegistryReport) {
        for volume in &report.volumes {
            if Planted::UnknownVolumeIgnored.is_enabled() && !self.volumes.contains_key(&volume.volume) {
                continue;
            }
            self.change(volume.volume, |mirror| mirror.report(volume));
        }
        // Raise `registry_closed` only after the volumes are recorded. Otherwise the watermark could pass the data of a
        // volume that is not counted yet.
        self.registry_closed = self.registry_closed.max(report.registry_closed);
        self.advance();
    }

    /// Whether the report makes this node mirror a known volume that it did not mirror before.
    pub fn begins_mirrors(&self, report: &RegistryReport) -> bool {
        let begins = |volume: &VolumeReport| {
            volume.mirrored_here && self.volumes.get(&volume.volume).is_some_and(MirrorProgress::is_elsewhere)
        };
        report.volumes.iter().any(begins)
    }

    /// Lowers this node's watermark to the timestamp `committed`. Call this when this node takes over mirrors, because
    /// its watermark has not covered these mirrors so far (closed-before-watermark). The committed watermark of the
    /// whole datacenter stays valid, because these mirrors were covered by the watermarks of the nodes that held them
    /// before.
    pub fn restart(&mut self, committed: Timestamp) {
        self.value = self.value.min(committed);
    }

    /// Records that the mirror of a volume is durable below `offset`, except for parked ranges. `generation` identifies
    /// the volume's file, and increases with each compaction. Calls for an older generation are ignored.
    pub fn have(&mut self, volume: VolumeId, generation: FileGeneration, offset: u64) {
        let value = self.value;
        self.change(volume, |mirror| mirror.have(generation, offset, value));
        self.advance();
    }

    /// Records that a range of a mirror could not be fetched. The range holds the watermark back until it is unparked
    /// (closed-before-watermark). Call this before calling `have` with an offset beyond the range. Otherwise `have`
    /// advances the watermark past the missing bytes.
    pub fn park(&mut self, volume: VolumeId, generation: FileGeneration, range: Range<u64>) {
        let value = self.value;
        self.change(volume, |mirror| mirror.park(generation, range, value));
    }

    /// Records that a parked range, or a part of one, is now durable here or was abandoned by an operator. `generation`
    /// is the file generation in which the range was parked.
    pub fn unpark(&mut self, volume: VolumeId, generation: FileGeneration, range: Range<u64>) {
        let value = self.value;
        self.change(volume, |mirror| mirror.unpark(generation, range, value));
        self.advance();
    }

    /// Forgets a volume that its source has dropped, and that it will never report again.
    pub fn forget(&mut self, volume: VolumeId) {
        if let Some(through) = self.volumes.remove(&volume).and_then(|mirror| mirror.bound()) {
            self.bounds.remove(&(through, volume));
            self.advance();
        }
    }

    /// The watermark; it only moves forward, except in `restart`.
    pub fn value(&self) -> Timestamp {
        self.value
    }

    /// What bounds the watermark now. Ties go to metadata, then the registry, then the smallest volume id.
    pub fn held_by(&self) -> WatermarkHold {
        self.bound().1
    }

    /// Bytes that are committed at the source and not yet durable here, over the volumes mirrored here.
    pub fn pending_bytes(&self) -> u64 {
        self.volumes.values().map(MirrorProgress::pending_bytes).fold(0, u64::saturating_add)
    }

    /// Bytes of the source's volumes that are durable here. Only bytes that the source has reported as committed are
    /// counted.
    pub fn durable_bytes(&self) -> u64 {
        self.volumes.values().map(MirrorProgress::durable_bytes).fold(0, u64::saturating_add)
    }

    /// Whether bytes of a volume's mirror are missing that had already been counted as durable.
    pub fn has_lost_bytes(&self, volume: VolumeId) -> bool {
        self.volumes.get(&volume).is_some_and(MirrorProgress::has_lost_bytes)
    }

    /// All parked ranges, by volume and offset.
    pub fn parked(&self) -> impl Iterator<Item = (VolumeId, FileGeneration, Range<u64>)> + '_ {
        self.volumes
            .iter()
            .flat_map(|(volume, mirror)| mirror.parked().map(|range| (*volume, mirror.generation(), range)))
    }

    fn change(&mut self, volume: VolumeId, act: impl FnOnce(&mut MirrorProgress)) {
        let mirror = self.volumes.entry(volume).or_default();
        let before = mirror.bound();
        act(mirror);
        let after = mirror.bound();
        if before != after {
            before.map(|through| self.bounds.remove(&(through, volume)));
            after.map(|through| self.bounds.insert((through, volume)));
        }
    }

    fn advance(&mut self) {
        self.value = self.value.max(self.bound().0);
    }

    fn bound(&self) -> (Timestamp, WatermarkHold) {
        let volume = self.bounds.first().map(|(through, volume)| (*through, WatermarkHold::Volume(*volume)));
        [(self.meta, WatermarkHold::Meta), (self.registry_closed, WatermarkHold::Registry)]
            .into_iter()
            .chain(volume)
            .min()
            .expect("metadata and registry always bound it")
    }
}

#[cfg(test)]
mod tests;
