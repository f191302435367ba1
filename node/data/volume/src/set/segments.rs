//! The segments on the disks of a `VolumeSet`. Higher layers decide which segments this node stores.
//!
//! Invariants: two segments of one layout share a drive only if the caller allows it, and no other has room. A draft
//! reserves its space, and needles leave room for the largest segment of each disk, so that a full disk can be
//! compacted (room-before-conversion).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use meridian_env::DiskError;
use meridian_topology::{PlannedDisk, PlannedSegment, choose_segment_disk, next_segment_disk};
use meridian_types::{DiskId, FileGeneration, LayoutId, NeedleKey, Planted, Segment, VolumeId};

use crate::disks::{DataDisk, blocking};
use crate::format::segment::NeedleHead;
use crate::segment_file::{DRAFT_ENDING, SEGMENT_ENDING, SegmentDraft, SegmentFile};
use crate::status::SegmentName;
use crate::{CheckedPart, DISK_RESERVE_BYTES, VolumeError, VolumeSet};

/// A disk with less room counts as full, also before it has a segment.
const SEGMENT_ROOM_BYTES_MIN: u64 = 1 << 20;

/// A segment on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentStatus {
    pub name: SegmentName,
    pub disk: DiskId,
    pub occupied_bytes: u64,
    /// A read has failed. Its other blocks may still be intact.
    pub is_damaged: bool,
}

fn status(file: &Arc<SegmentFile>) -> SegmentStatus {
    let (name, disk) = (file.name, file.disk.id);
    SegmentStatus { name, disk, occupied_bytes: file.occupied_bytes(), is_damaged: file.is_damaged() }
}

/// The segments of coded volumes that a node stores.
pub struct SegmentFiles<'s> {
    set: &'s VolumeSet,
}

impl VolumeSet {
    pub fn segment_files(&self) -> SegmentFiles<'_> {
        SegmentFiles { set: self }
    }
}

impl SegmentFiles<'_> {
    /// Opens the segments of a disk, and removes its drafts.
    pub(super) fn load_segments(&self, disk: &Arc<DataDisk>) -> Result<(), DiskError> {
        for file in disk.device.list(&disk.directory)? {
            if file.ends_with(DRAFT_ENDING) {
                disk.change(|| disk.device.remove(&disk.directory.join(&file)))?;
            } else if let Some(name) = file.strip_suffix(SEGMENT_ENDING).and_then(SegmentName::parse) {
                // It was rebuilt while this disk was out of use, or its move was interrupted.
                let found = SegmentFile::open(disk, name);
                match self.segment(name).is_some_and(|known| !known.is_damaged || found.is_damaged()) {
                    true => found.remove()?,
                    false => self.add_segment(found)?,
                }
            }
        }
        Ok(())
    }

    /// Uses `file`, and removes the file that it replaces.
    pub(super) fn add_segment(&self, file: SegmentFile) -> Result<(), DiskError> {
        let disk = Arc::clone(&file.disk);
        disk.largest_segment.fetch_max(file.occupied_bytes(), Ordering::Relaxed);
        let before = self.set.segments.write().insert(file.name, Arc::new(file));
        before.filter(|before| before.disk.id != disk.id).map_or(Ok(()), |before| self.discard(&before))
    }

    fn discard(&self, file: &SegmentFile) -> Result<(), DiskError> {
        let others = self.segments().into_iter().filter(|other| other.disk == file.disk.id);
        file.disk.largest_segment.store(others.map(|it| it.occupied_bytes).max().unwrap_or(0), Ordering::Relaxed);
        if file.disk.works() { file.remove() } else { Ok(()) }
    }

    fn segment_file(&self, name: SegmentName) -> Result<Arc<SegmentFile>, VolumeError> {
        let segments = self.set.segments.read();
        let of_any_layout = || {
            let is_alike = |it: &&Arc<SegmentFile>| (it.name.volume, it.name.index) == (name.volume, name.index);
            segments.values().find(is_alike).filter(|_| Planted::SegmentsOfAnyLayout.is_enabled())
        };
        let found = if Planted::SegmentsOfAnyLayout.is_enabled() { of_any_layout() } else { segments.get(&name) };
        found.filter(|file| file.disk.works()).cloned().ok_or(VolumeError::NoSuchSegment(name))
    }

    /// The segments on the working disks, by name.
    pub fn segments(&self) -> Vec<SegmentStatus> {
        self.set.segments.read().values().filter(|file| file.disk.works()).map(status).collect()
    }

    pub fn segment(&self, name: SegmentName) -> Option<SegmentStatus> {
        self.set.segments.read().get(&name).filter(|file| file.disk.works()).map(status)
    }

    /// The verified content of a segment in `range`. The result is shorter if the segment ends before.
    ///
    /// # Errors
    /// `NoSuchSegment`, `DamagedSegment`, `Disk`.
    pub async fn read_segment(&self, name: SegmentName, range: Range<u64>) -> Result<Bytes, VolumeError> {
        let file = self.segment_file(name)?;
        Arc::clone(&file.disk).read(move || file.read(range)).await
    }

    /// The header of a needle in a data segment, and as much of `range` as its data has. `None` if the segment has no
    /// such needle. The segment does not know whether the needle was deleted.
    ///
    /// # Errors
    /// As `read_segment`.
    pub async fn read_segment_needle(
        &self,
        name: SegmentName,
        key: NeedleKey,
        range: Range<u32>,
    ) -> Result<Option<(NeedleHead, Bytes)>, VolumeError> {
        let file = self.segment_file(name)?;
        if let Some(found) = file.needle(key, &range, false)? {
            return Ok(found);
        }
        Arc::clone(&file.disk).read(move || Ok(file.needle(key, &range, true)?.flatten())).await
    }

    /// Verifies up to `size_max` bytes from the device. The segments of `volume` count as one file, in which `offset`
    /// lies. `None` after their end.
    ///
    /// # Errors
    /// `Disk`, if the failure is not that of the file.
    pub async fn check_segments(
        &self,
        volume: VolumeId,
        offset: u64,
        size_max: u64,
    ) -> Result<Option<CheckedPart>, VolumeError> {
        let mut start = 0;
        for segment in self.segments().into_iter().filter(|segment| segment.name.volume == volume) {
            let end = start + segment.occupied_bytes;
            if offset < end {
                let (file, reached) = (self.segment_file(segment.name)?, end.min(offset + size_max));
                let checked = blocking(move || file.check(offset - start..reached - start)).await;
                return match checked {
                    Ok(()) => Ok(Some(CheckedPart { offset: reached, read_bytes: reached - offset, damaged: 0 })),
                    Err(VolumeError::DamagedSegment(_)) => {
                        Ok(Some(CheckedPart { offset: end, read_bytes: 0, damaged: u64::from(!segment.is_damaged) }))
                    }
                    Err(error) => Err(error),
                };
            }
            start = end;
        }
        Ok(None)
    }

    /// The number of drives that get new files, and of those among them that have room for a segment like the largest.
    pub fn device_counts(&self) -> (u32, u32) {
        let table = self.set.data_disks().table();
        let largest = table.working().map(|(_, disk)| disk.largest_segment.load(Ordering::Relaxed)).max().unwrap_or(0);
        let has_room = |disk: &DataDisk| {
            let needed = DISK_RESERVE_BYTES + largest.max(SEGMENT_ROOM_BYTES_MIN);
            disk.device.free_bytes(&disk.directory).is_none_or(|free| free >= needed)
                || Planted::SegmentsShareDisk.is_enabled()
        };
        (table.domain_count(|_| true) as u32, table.domain_count(has_room) as u32)
    }

    /// The layouts of which two segments are on one drive here (facts-name-disks).
    pub fn crowded_layouts(&self) -> Vec<(VolumeId, LayoutId)> {
        let domains = self.set.data_disks().table().domains();
        let (mut seen, mut crowded) = (BTreeSet::new(), Vec::new());
        for SegmentStatus { name, disk, .. } in self.segments() {
            if !seen.insert((name.volume, name.layout, domains.get(&disk))) && !Planted::SegmentsShareDisk.is_enabled()
            {
                crowded.push((name.volume, name.layout));
            }
        }
        crowded.dedup();
        crowded
    }

    /// Segments may use the room that needles leave for them.
    fn disks_for_segments(&self) -> Vec<PlannedDisk> {
        self.set.data_disks().planned_disks(|_| false, |disk| disk.unreserved_bytes())
    }

    fn planned_segment(&self, name: SegmentName, size_bytes: u64, disk_type: Option<String>) -> PlannedSegment {
        let (table, first) = (self.set.data_disks().table(), SegmentName { index: 0, ..name });
        let siblings = first..=SegmentName { index: u8::MAX, ..name };
        let mut holders: Vec<Arc<DataDisk>> = Vec::new();
        let segments = self.set.segments.read();
        holders.extend(segments.range(siblings.clone()).filter(|it| *it.0 != name).map(|(_, it)| Arc::clone(&it.disk)));
        drop(segments);
        for (_, disk) in table.working() {
            holders.extend(disk.drafts.lock().range(siblings.clone()).map(|_| Arc::clone(disk)));
        }
        holders.retain(|disk| disk.works());
        let domains = table.domains();
        let sharing = |holder: &Arc<DataDisk>| {
            let shared = domains.iter().filter(|(_, domain)| domains.get(&holder.id) == Some(*domain));
            shared.map(|(disk, _)| *disk).collect::<Vec<_>>()
        };
        PlannedSegment { size_bytes, disk_type, taken: holders.iter().flat_map(sharing).collect() }
    }

    /// Begins a segment of at most `length_max` bytes, on the best disk. If this node has the segment already, the new
    /// file will replace it.
    ///
    /// # Errors
    /// `DiskFull` if no disk has room; `DiskRefused` if it `needs_own_disk`, and none is left; `Disk`.
    pub async fn begin_segment(
        &self,
        name: SegmentName,
        length_max: u64,
        disk_type: Option<String>,
        needs_own_disk: bool,
    ) -> Result<SegmentDraft, VolumeError> {
        let set = self.set.shared();
        blocking(move || {
            let _creating = set.creating.lock(name.volume);
            let mut disks = set.segment_files().disks_for_segments();
            let segment = set.segment_files().planned_segment(name, length_max, disk_type);
            while let Some(id) = choose_segment_disk(&disks, &segment).map(|disk| disk.id) {
                if needs_own_disk && segment.taken.contains(&id) && !Planted::SegmentsShareDisk.is_enabled() {
                    return Err(super::data_disks::refused("every disk with room has another segment of the volume"));
                }
                if !set.data_disks().table().get(id)?.1.is_late() && set.data_disks().probe_disk(id).is_ok() {
                    return SegmentDraft::create(set.data_disks().table().get(id)?.1, name, length_max);
                }
                disks.retain(|disk| disk.id != id);
            }
            Err(VolumeError::DiskFull(name.volume))
        })
        .await
    }

    /// Reads a draft back from its device, and stores it as `segment`. Durable on return.
    ///
    /// # Errors
    /// `DamagedSegment` if its length or hash differs; `Disk`.
    pub async fn finish_segment(
        &self,
        draft: SegmentDraft,
        generation: FileGeneration,
        segment: Segment,
    ) -> Result<(), VolumeError> {
        let set = self.set.shared();
        blocking(move || Ok(set.segment_files().add_segment(draft.finish(generation, &segment)?)?)).await
    }

    /// A segment that should be written again, because another disk is better for it. `disk_type` returns the type that
    /// a segment should be on, or `None` if the segment must not move now. None moves while a volume does.
    pub fn next_segment_move(&self, disk_type: impl Fn(SegmentName) -> Option<Option<String>>) -> Option<SegmentName> {
        if !self.set.moving.lock().is_empty() || self.set.data_disks().table().working().count() < 2 {
            return None;
        }
        let disks = self.disks_for_segments();
        let moves = |it: &&SegmentStatus| {
            let planned = disk_type(it.name).map(|wanted| self.planned_segment(it.name, it.occupied_bytes, wanted));
            planned.is_some_and(|planned| next_segment_disk(&disks, &planned, it.disk).is_some())
        };
        self.segments().iter().find(moves).map(|segment| segment.name)
    }

    /// Deletes a segment. Call it only if a committed row gives it up (`rows-delete-files`). May be repeated.
    ///
    /// # Errors
    /// `Disk`: the next start finds the file again.
    pub async fn remove_segment(&self, name: SegmentName) -> Result<(), VolumeError> {
        let set = self.set.shared();
        blocking(move || {
            let removed = set.segments.write().remove(&name);
            Ok(removed.map_or(Ok(()), |file| set.segment_files().discard(&file))?)
        })
        .await
    }
}
