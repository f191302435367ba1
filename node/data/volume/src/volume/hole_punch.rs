//! Returns the space of deleted needles (stored blobs) to the file system, by punching holes into the volume file. Each
//! node does this on its own disk, without network traffic.
//!
//! Deleted needles that follow each other form a run. The run is turned into a gap, a range that readers skip (see
//! `gap`). Its first bytes are overwritten with a gap header, and every file-system block that lies completely within
//! the rest of the run becomes part of a hole. So small needles free space too, once their neighbours are deleted.
//! Offsets and live needles do not change (offsets-never-move). Neither do the volume's two journals: the index
//! journal, which lists the needles, and the delete journal, which lists the deleted ones.
//!
//! Invariants:
//! - A needle is part of a run only if it is in the delete journal and is no longer in the index. A run can also
//!   include gaps that were copied from another replica. The index journal lists these gaps.
//! - The headers of gaps are durable before a hole is made. Until then the old needles can be read, so a crash at any
//!   moment leaves a file that can be read from start to end.
//! - Only mirrors and sealed volumes (which accept no more appends) have gaps. Other volumes must keep their needles
//!   intact, because crash recovery uses the needles at the end of the file to detect a torn write.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use meridian_env::disk::HOLE_ALIGNMENT;
use meridian_env::{DiskError, DiskFile};

use crate::disks::blocking;
use crate::format::file_header::VOLUME_HEADER_SIZE;
use crate::format::gap;
use crate::format::journal::as_gap;
use crate::format::needle::{NEEDLE_HEADER_SIZE, span};
use crate::format::state::Phase;
use crate::volume::Volume;
use crate::{ReplicaRole, VolumeError};

/// Longest hole that is made in one call, in bytes. While a hole is made, reads of the file's raw bytes must wait. This
/// limit keeps the wait short.
const HOLE_SIZE_MAX: u64 = 4 << 20;
/// Maximum number of holes in one step.
const HOLES_IN_STEP_MAX: usize = 1024;

/// Returns the space of one volume's deleted needles, step by step. Dropping the `HolePunch` stops the work. A new
/// `HolePunch` for the same volume frees the rest.
pub struct HolePunch {
    volume: Arc<Volume>,
    holes: VecDeque<Hole>,
    /// False until the first step, which always syncs. If an earlier process was killed, the gap headers that it wrote
    /// may exist only in the page cache.
    has_synced: bool,
}

/// A part of a run that becomes a hole.
struct Hole {
    /// Set only for the first hole of a run. The run's gap header is written before that hole is punched.
    run: Option<Range<u64>>,
    blocks: Range<u64>,
}

impl HolePunch {
    /// Finds the runs of deleted needles. Reads both journals of the volume, with blocking I/O.
    ///
    /// # Errors
    /// `Failed` or `Unsealed` when the volume's file must not be changed; `Disk`.
    pub(crate) fn plan(volume: Arc<Volume>) -> Result<Self, VolumeError> {
        check_takes_holes(&volume)?;
        // Skip the part of the volume that was moved to a packed file (see `packing`). The space of deleted needles
        // in that part is freed when the volume is packed again.
        let packed = volume.data.packed_through();
        let runs = deleted_runs(&volume)?.into_iter().filter(|run| run.start >= packed);
        let holes = runs.flat_map(holes_of).collect();
        Ok(Self { volume, holes, has_synced: false })
    }

    /// Punches holes of about `size_max` bytes in total. Returns their size, which includes bytes that were already
    /// free. Returns `None` when no holes are left to punch.
    ///
    /// # Errors
    /// `NoHoles` when the file system does not support holes; `DiskFull`: try again later; `Failed`; `Disk`.
    pub async fn step(&mut self, size_max: u64) -> Result<Option<u64>, VolumeError> {
        let (mut step, mut size) = (Vec::new(), 0);
        while size < size_max && step.len() < HOLES_IN_STEP_MAX {
            let Some(hole) = self.holes.pop_front() else { break };
            size += hole.blocks.end - hole.blocks.start;
            step.push(hole);
        }
        let volume = Arc::clone(&self.volume);
        if step.is_empty() {
            blocking(move || finish(&volume)).await?;
            return Ok(None);
        }
        let must_sync = !std::mem::replace(&mut self.has_synced, true);
        blocking(move || punch(&volume, &step, must_sync)).await?;
        Ok(Some(size))
    }
}

fn check_takes_holes(volume: &Volume) -> Result<(), VolumeError> {
    volume.check_has_bytes()?;
    let tail = volume.tail.lock();
    if let Some(reason) = &tail.failed {
        return Err(VolumeError::Failed { volume: volume.id(), reason: reason.clone() });
    }
    if tail.stopping {
        // `stopping` is also set while the volume's files are being deleted.
        return Err(VolumeError::ShuttingDown);
    }
    if volume.disk.is_moving() {
        return Err(VolumeError::Moving(volume.id())); // each hole would set the move back
    }
    let takes = matches!(tail.phase, Phase::Sealed { .. }) || volume.role == ReplicaRole::Mirror;
    if takes { Ok(()) } else { Err(VolumeError::Unsealed(volume.id())) }
}

fn holes_of(run: Range<u64>) -> Vec<Hole> {
    let start = (run.start + NEEDLE_HEADER_SIZE as u64).next_multiple_of(HOLE_ALIGNMENT);
    let end = run.end / HOLE_ALIGNMENT * HOLE_ALIGNMENT;
    let starts = (start..end).step_by(HOLE_SIZE_MAX as usize);
    starts
        .map(|from| Hole { run: (from == start).then(|| run.clone()), blocks: from..end.min(from + HOLE_SIZE_MAX) })
        .collect()
}

/// Writes and syncs the gap headers, then punches the holes. Uses blocking I/O.
fn punch(volume: &Volume, holes: &[Hole], must_sync: bool) -> Result<(), VolumeError> {
    check_takes_holes(volume)?;
    // Punching a hole can fail on a full disk, because splitting an extent may need a new block.
    let failed = |error: DiskError| volume.not_changed(&error);
    let mut must_sync = must_sync;
    {
        let _raw = volume.locks.raw.write();
        for run in holes.iter().filter_map(|hole| hole.run.as_ref()) {
            let header = gap::encode(volume.identity, run.start, run.end);
            let mut present = [0; NEEDLE_HEADER_SIZE];
            let read = volume.data.read_at(&mut present, run.start)?;
            // A twin may have missed the header, in a crash or while its disk was out of use.
            if present[..read] != header || volume.disk.has_twin() {
                volume.data.write_at(&[IoSlice::new(&header)], run.start).map_err(failed)?;
                must_sync = true;
            }
        }
    }
    if must_sync {
        volume.data.sync_data().map_err(|error| volume.fail(&error))?;
    }
    for hole in holes {
        let Range { start, end } = hole.blocks;
        let _raw = volume.locks.raw.write();
        if !volume.data.punch_hole(start, end - start).map_err(failed)? {
            return Err(VolumeError::NoHoles(volume.id()));
        }
    }
    Ok(())
}

/// Syncs the file and measures its holes. Uses blocking I/O. The sync is needed because `OnDemandFileSystem`, which
/// closes idle files, keeps a file open while it has unsynced writes.
fn finish(volume: &Volume) -> Result<(), VolumeError> {
    volume.data.sync_data().map_err(|error| volume.fail(&error))?;
    volume.measure()?;
    volume.bump();
    Ok(())
}

/// Returns the runs of deleted needles, ordered by offset. Adjacent runs are merged. Reads both journals of the volume,
/// with blocking I/O.
pub(crate) fn deleted_runs(volume: &Volume) -> Result<Vec<Range<u64>>, VolumeError> {
    let committed = volume.committed();
    let mut deletes: Vec<(u64, u64)> =
        volume.deletes.read_applied()?.into_iter().map(|(key, at)| (at, key.0)).collect();
    deletes.sort_unstable();
    let (mut runs, mut end) = (Vec::new(), VOLUME_HEADER_SIZE);
    volume.visit_entries(&mut |entry| {
        let (gap, (key, location)) = (as_gap(&entry), entry);
        let range = gap.clone().unwrap_or_else(|| location.offset()..location.offset() + span(location.length));
        if range.start < end || range.end > committed {
            return;
        }
        end = range.end;
        if gap.is_some() || deletes.binary_search(&(range.start, key.0)).is_ok() {
            append(&mut runs, range);
        }
    })?;
    Ok(runs)
}

fn append(runs: &mut Vec<Range<u64>>, next: Range<u64>) {
    match runs.last_mut() {
        Some(last) if last.end == next.start => last.end = next.end,
        _ => runs.push(next),
    }
}

impl Volume {
    /// Measures how much of the file is holes.
    pub(crate) fn measure(&self) -> Result<(), VolumeError> {
        let length = self.data.length()?;
        self.counters.holes.store(length.saturating_sub(self.data.occupied()?), Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use meridian_env::disk::SimulatedFileSystem;
    use meridian_env::{ClockConfig, HybridClock, SystemClock};
    use meridian_types::{Cookie, DatacenterId, Epoch, Fid, FileGeneration, NeedleKey, VolumeId};

    use super::*;
    use crate::{VolumeHeader, VolumeSet};

    fn one_volume() -> (Arc<VolumeSet>, VolumeId) {
        let clock = HybridClock::open_on(
            &*SimulatedFileSystem::new(),
            Path::new("/clock.bound"),
            Arc::new(SystemClock::new()),
            ClockConfig { skew_ms_max: 500 },
        );
        let set = VolumeSet::open(Path::new("/volumes"), SimulatedFileSystem::new(), clock.unwrap()).unwrap();
        let volume = VolumeId::new(1, DatacenterId::new(1).unwrap()).unwrap();
        let code = "100".parse().unwrap();
        set.create(VolumeHeader { volume, generation: FileGeneration(0), epoch: Epoch(1), code }).unwrap();
        (set, volume)
    }

    /// The front of the second needle shares the block of the gap's header, so the hole leaves it intact.
    #[tokio::test]
    async fn a_short_range_that_begins_with_the_front_of_a_freed_needle_is_a_gap() {
        let (set, volume) = one_volume();
        let (fids, mut ends) =
            ([1, 2, 3].map(|key| Fid { volume, key: NeedleKey(key), cookie: Cookie(7) }), Vec::new());
        for (fid, size) in fids.iter().zip([100, 300_000, 300_000]) {
            ends.push(set.append(volume, fid.key, fid.cookie, vec![1; size].into()).await.unwrap().end_offset);
        }
        set.seal(volume, Epoch(2)).await.unwrap();
        for fid in &fids[..2] {
            set.delete(*fid).await.unwrap();
        }
        let mut holes = set.punch_holes(volume).await.unwrap();
        while holes.step(1 << 20).await.unwrap().is_some() {}
        for size in [1 << 10, 128 << 10, 1 << 20] {
            for (offset, gap_end) in [(ends[0], Some(ends[1])), (ends[1], None)] {
                let bytes = set.read_raw(volume, FileGeneration(0), offset, size).await.unwrap();
                assert_eq!(gap::decode(holes.volume.identity, offset, &bytes), gap_end, "{size} bytes at {offset}");
            }
        }
    }

    /// Simulates a bug that punches a hole into a live needle. The tests of this crate read every live needle back;
    /// this test shows that they would detect such a bug.
    #[tokio::test]
    async fn a_hole_in_a_live_needle_is_found_by_reading_it() {
        let (set, volume) = one_volume();
        let fid = Fid { volume, key: NeedleKey(1), cookie: Cookie(7) };
        let end = set.append(volume, fid.key, fid.cookie, Bytes::from(vec![1; 100_000])).await.unwrap().end_offset;
        set.seal(volume, Epoch(2)).await.unwrap();

        let mut holes = set.punch_holes(volume).await.unwrap();
        assert!(holes.holes.is_empty(), "holes were planned although nothing is deleted");
        holes.holes = holes_of(VOLUME_HEADER_SIZE..end).into();
        while holes.step(1 << 20).await.unwrap().is_some() {}
        assert!(matches!(set.read(fid, 0..100_000).await, Err(VolumeError::CorruptNeedle { .. })));
        assert_eq!(set.state(volume).unwrap().damaged.len(), 1);
    }
}
