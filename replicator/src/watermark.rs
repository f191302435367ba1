//! The watermarks of a source datacenter (closed-before-watermark). W_meta is the time up to which its metadata is
//! applied here. W_data is the time up to which its bytes are durable here too.
//!
//! W_data of a source is the minimum of its W_meta, of the closed timestamp of its volume registry ("these are all
//! volumes that hold anything ≤ T"), and of each volume whose mirror set includes this datacenter. This module fetches
//! and stores nothing: the shell passes in the source's reports and the local progress.
//!
//! Invariants:
//! - The value only moves forward, except in `restart`; anything unknown, unreported, missing or parked holds it back.
//! - A volume counts as complete through T only when a report said "everything ≤ T lies below `committed`" and all
//!   bytes below that `committed` are durable here, with no parked range among them.
//! - A volume that is missing from a later report still counts. Its absence is never taken for a deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_types::{FileGeneration, Plant, Planted, Sound, Timestamp, VolumeId};

mod mirror;

use mirror::MirrorProgress;

/// W_meta of a source: the minimum of `applied_through` over the partitions and the catalog; zero if there are none.
pub fn meta_watermark(cursors: impl Iterator<Item = Timestamp>) -> Timestamp {
    cursors.min().unwrap_or(Timestamp::ZERO)
}

/// What a source's registry reports about its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryReport {
    /// The list names every volume that holds anything stamped at or below this.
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
    /// Everything in the volume stamped at or below this lies below `committed`.
    pub closed: Timestamp,
    /// No append will follow: once `committed` is here, the volume no longer bounds the watermark.
    pub sealed: bool,
    /// Whether the volume's mirror set includes this datacenter.
    pub mirrored_here: bool,
}

/// What holds a watermark back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatermarkHold {
    /// A metadata stream.
    Meta,
    /// The source's list of volumes.
    Registry,
    /// A mirror that is missing bytes or has a parked range, or a volume whose primary does not advance its closed
    /// timestamp.
    Volume(VolumeId),
}

/// W_data of one source at this datacenter.
#[derive(Debug, Clone, Default)]
pub struct DataWatermark<P: Plant = Sound> {
    plant: P,
    value: Timestamp,
    meta: Timestamp,
    registry_closed: Timestamp,
    volumes: BTreeMap<VolumeId, MirrorProgress>,
    /// The bound that each counted volume puts on the watermark. Sorted, because the least bound is needed whenever one
    /// changes.
    bounds: BTreeSet<(Timestamp, VolumeId)>,
}

impl DataWatermark {
    /// Starts at `committed`, the value last committed here; zero for a new source.
    pub fn new(committed: Timestamp) -> Self {
        Self::planted(Sound, committed)
    }
}

impl<P: Plant> DataWatermark<P> {
    /// `new` with planted bugs for the simulation to find.
    pub fn planted(plant: P, committed: Timestamp) -> Self {
        let (zero, volumes, bounds) = (Timestamp::ZERO, BTreeMap::new(), BTreeSet::new());
        Self { plant, value: committed, meta: zero, registry_closed: zero, volumes, bounds }
    }

    /// W_meta of the same source; a smaller one than before is ignored.
    pub fn set_meta(&mut self, meta: Timestamp) {
        self.meta = self.meta.max(meta);
        self.advance();
    }

    /// Records a report of the source. A volume that it does not name stays counted as last reported. A volume that is
    /// newly mirrored here counts from zero (closed-before-watermark); call `have` after this to report how much of it
    /// is stored here.
    pub fn report(&mut self, report: &RegistryReport) {
        for volume in &report.volumes {
            if self.plant.has(Planted::UnknownVolumeIgnored) && !self.volumes.contains_key(&volume.volume) {
                continue;
            }
            self.change(volume.volume, |mirror| mirror.report(volume));
        }
        // This comes last: a closed registry counts together with the volumes that it lists, never before them.
        self.registry_closed = self.registry_closed.max(report.registry_closed);
        self.advance();
    }

    /// Whether the report assigns this node a mirror of a known volume that another node held until now.
    pub fn begins_mirrors(&self, report: &RegistryReport) -> bool {
        let begins = |volume: &VolumeReport| {
            volume.mirrored_here && self.volumes.get(&volume.volume).is_some_and(MirrorProgress::is_elsewhere)
        };
        report.volumes.iter().any(begins)
    }

    /// Goes back to `committed`, because mirrors that were not counted so far are counted from now on
    /// (closed-before-watermark). The value that the datacenter has committed stays valid, because it counted these
    /// mirrors on the nodes that held them.
    pub fn restart(&mut self, committed: Timestamp) {
        self.value = self.value.min(committed);
    }

    /// The mirror of a volume is durable below `offset`, except for parked ranges. Calls for an older generation are
    /// ignored.
    pub fn have(&mut self, volume: VolumeId, generation: FileGeneration, offset: u64) {
        let value = self.value;
        self.change(volume, |mirror| mirror.have(generation, offset, value));
        self.advance();
    }

    /// A range of a mirror could not be fetched: it holds the watermark back until it is unparked
    /// (closed-before-watermark). Call it before a `have` beyond the range, otherwise the watermark passes the gap
    /// before it stops.
    pub fn park(&mut self, volume: VolumeId, generation: FileGeneration, range: Range<u64>) {
        let value = self.value;
        self.change(volume, |mirror| mirror.park(generation, range, value));
    }

    /// A parked range, or a part of one, is durable here now or was abandoned by an operator. Takes the generation that
    /// it was parked in.
    pub fn unpark(&mut self, volume: VolumeId, generation: FileGeneration, range: Range<u64>) {
        let value = self.value;
        self.change(volume, |mirror| mirror.unpark(generation, range, value));
        self.advance();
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

    /// Bytes of the source's volumes that are durable here, out of what its last report gave as committed.
    pub fn durable_bytes(&self) -> u64 {
        self.volumes.values().map(MirrorProgress::durable_bytes).fold(0, u64::saturating_add)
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
