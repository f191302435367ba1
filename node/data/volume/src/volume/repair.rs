//! Repairs a replica with the bytes of another replica. Live needles (the records of a volume that are not deleted) are
//! byte-identical in all replicas, so a repair only has to copy a byte range.
//!
//! The caller decides which replica to copy from. Invariants: only verified needles are written; a repaired range is
//! read back before it counts as intact; an unfinished copy does not count as a replica until `seal_at` seals it
//! (seal-keeps-acknowledged).

use std::ops::Range;

use bytes::Bytes;
use meridian_env::DiskFile;
use meridian_types::{Epoch, NeedleKey};

use crate::format::file_header::VOLUME_HEADER_SIZE;
use crate::format::gap;
use crate::format::index::NeedleLocation;
use crate::format::needle::{NEEDLE_HEADER_SIZE, NEEDLE_SPAN_MAX, span, verify};
use crate::format::state::Phase;
use crate::volume::Volume;
use crate::{DamagedRange, VolumeError};

/// Longest range that is repaired at once. The largest needle fits into it.
pub const REPAIR_SIZE_MAX: u64 = 2 * NEEDLE_SPAN_MAX;

/// Returns the damaged ranges that can be repaired, sorted by offset. Adjacent needles are merged into one range, so
/// that repairing the lost end of a file does not cost a request and a sync per needle.
pub fn damaged_parts(damaged: &[DamagedRange]) -> Vec<Range<u64>> {
    let is_needles = |range: &&DamagedRange| range.offset >= VOLUME_HEADER_SIZE && range.length <= REPAIR_SIZE_MAX;
    let ranges = damaged.iter().filter(is_needles).map(|range| range.offset..range.offset + range.length);
    let mut ranges: Vec<Range<u64>> = ranges.collect();
    ranges.sort_unstable_by_key(|range| range.start);
    let mut parts: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match parts.last_mut() {
            Some(last) if last.end == range.start && range.end - last.start <= NEEDLE_SPAN_MAX => last.end = range.end,
            _ => parts.push(range),
        }
    }
    parts
}

/// Verified bytes of a range.
struct Content {
    needles: Vec<(NeedleKey, NeedleLocation)>,
    gaps: Vec<Range<u64>>,
    /// The bytes to write. A gap is a run of deleted needles. If a gap extends past the range, it is shortened so that
    /// it ends where the range ends.
    bytes: Vec<u8>,
}

impl Content {
    fn verify(volume: &Volume, offset: u64, data: &[u8]) -> Result<Self, VolumeError> {
        let end = offset + data.len() as u64;
        let mut content = Self { needles: Vec::new(), gaps: Vec::new(), bytes: data.to_vec() };
        let mut at = offset;
        while at < end {
            let from = (at - offset) as usize;
            if let Some(gap_end) = gap::decode(volume.identity, at, &data[from..]) {
                // The other replica's gap may extend past the damaged range.
                let gap = at..gap_end.min(end);
                let header = gap::encode(volume.identity, at, gap.end);
                content.bytes[from..from + NEEDLE_HEADER_SIZE].copy_from_slice(&header);
                at = gap.end;
                content.gaps.push(gap);
                continue;
            }
            let header = verify(volume.identity, at, &data[from..])
                .map_err(|_| VolumeError::CorruptNeedle { volume: volume.id(), offset: at })?;
            content.needles.push((header.key, NeedleLocation::new(at, header.length)));
            at += span(header.length);
        }
        Ok(content)
    }
}

/// Writes whole needles over the damaged range that starts at `offset`. Blocks.
pub(crate) fn repair(volume: &Volume, offset: u64, data: &Bytes) -> Result<(), VolumeError> {
    volume.check_has_bytes()?;
    let id = volume.id();
    let end = offset + data.len() as u64;
    let committed = volume.committed();
    if end > committed {
        return Err(VolumeError::Gap { volume: id, offset: end, committed });
    }
    let Content { needles, gaps, bytes } = Content::verify(volume, offset, data)?;
    let damaged = volume.tail.lock().damaged.clone();
    let deleted = damaged.iter().filter(|range| gaps.iter().any(|gap| gap.contains(&range.offset)));
    volume.delete_all(deleted.filter_map(|range| Some((range.key?, range.offset))).collect())?;
    let _journal = volume.journal.lock();
    volume.data.write_at(&[std::io::IoSlice::new(&bytes)], offset).map_err(|error| volume.not_changed(&error))?;
    volume.data.sync_data().map_err(|error| volume.fail(&error))?;
    // Drop the cached pages, so that the check below reads from the device.
    volume.data.drop_cached(offset, bytes.len() as u64);
    let mut seen = vec![0; bytes.len()];
    let read = volume.data.read_at(&mut seen, offset)?;
    if seen[..read] != bytes[..] {
        return Err(VolumeError::CorruptNeedle { volume: id, offset });
    }
    reveal(volume, offset..end, needles);
    tracing::warn!(volume = %id, offset, bytes = data.len(), "damaged bytes repaired from another replica");
    volume.bump();
    Ok(())
}

/// Removes a range that is intact again from the list of damaged ranges. The damage may have made some needles in the
/// range unidentifiable. These needles are now added to the index. Deleted needles stay deleted.
fn reveal(volume: &Volume, intact: Range<u64>, needles: Vec<(NeedleKey, NeedleLocation)>) {
    let unknown: Vec<DamagedRange> = volume.tail.lock().damaged.clone();
    for (key, location) in needles {
        let hidden = unknown.iter().any(|range| {
            range.key.is_none() && range.offset <= location.offset() && location.offset() < range.offset + range.length
        });
        if hidden && !volume.deletes.holds(key, location.offset()) {
            volume.index.write().restore(key, location);
        }
    }
    let is_damaged = |range: &DamagedRange| range.offset < intact.start || range.offset + range.length > intact.end;
    volume.tail.lock().damaged.retain(is_damaged);
}

/// Reads the damaged ranges again, and removes those that are intact from the list. This is needed because the volume's
/// index journal (a file on disk) still lists a range as damaged after the range was repaired. Blocks.
pub(crate) fn recheck(volume: &Volume) {
    let damaged = volume.tail.lock().damaged.clone();
    for range in damaged_parts(&damaged) {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let is_read = volume.data.read_at(&mut bytes, range.start).is_ok_and(|read| read == bytes.len());
        if let Some(content) = Content::verify(volume, range.start, &bytes).ok().filter(|_| is_read) {
            reveal(volume, range, content.needles);
            volume.bump();
        }
    }
}

/// Commits all durable bytes of a fenced replica that is shorter than the volume's sealed `length`. Blocks.
pub(crate) fn commit_prefix(volume: &Volume, length: u64) -> Result<(), VolumeError> {
    let _lifecycle = volume.locks.lifecycle.lock();
    let mut journal = volume.journal.lock();
    let (phase, committed, durable) = {
        let tail = volume.tail.lock();
        (tail.phase, tail.committed, tail.durable)
    };
    if phase == Phase::Fenced && committed < durable && durable < length {
        volume.commit_pending(&mut journal, durable)?;
        journal.blocks.sync()?;
    }
    Ok(())
}

/// Prepares a replica to receive its missing bytes. Used when the replica is shorter than the volume's sealed length.
/// Returns the offset of the first missing byte. Blocks.
pub(crate) fn begin_filling(volume: &Volume, epoch: Epoch) -> Result<u64, VolumeError> {
    let _lifecycle = volume.locks.lifecycle.lock();
    // This lock keeps out all other writers.
    let mut journal = volume.journal.lock();
    let (current, phase, durable) = {
        let tail = volume.tail.lock();
        (tail.epoch, tail.phase, tail.durable)
    };
    match phase {
        Phase::Filling if current == epoch => return Ok(durable),
        Phase::Open | Phase::Fenced if current <= epoch => {}
        _ => return Err(VolumeError::StaleEpoch { volume: volume.id(), current, requested: epoch }),
    }
    // All appends of this epoch came from one primary, so the local bytes are a prefix of the other replicas' bytes.
    volume.commit_pending(&mut journal, durable)?;
    journal.blocks.sync()?;
    drop(journal);
    volume.write_state(Phase::Filling, epoch)?;
    let mut tail = volume.tail.lock();
    (tail.phase, tail.epoch) = (Phase::Filling, epoch);
    tail.end_epoch();
    Ok(durable)
}
