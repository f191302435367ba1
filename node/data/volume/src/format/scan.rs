//! Reads needles (stored blobs) directly from a volume file. Normally the index journal, a separate file, lists the
//! needles. A scan reads the part of the volume file that this journal does not cover. This is needed after a crash,
//! and to rebuild the index.
//!
//! `scan` returns the needles, the gaps (ranges of deleted needles) and the damaged ranges. `cut_at` decides whether
//! the file ends with a torn write, and where that write begins. Neither function changes the file.
//!
//! Invariants: everything in the examined range is either a valid needle, or in a gap or a damaged range; only bytes
//! that were never acknowledged are truncated; everything else that fails its checksum is reported as damage.

use std::ops::Range;
use std::sync::Arc;

use meridian_env::{DiskError, DiskFile};
use meridian_types::{NeedleKey, Timestamp};

use crate::DamagedRange;
use crate::format::gap;
use crate::format::index::NeedleLocation;
use crate::format::journal::{Entry, gap_entry};
use crate::format::needle::{
    ALIGNMENT, FileIdentity, NEEDLE_HEADER_SIZE, NeedleHeader, claimed, front_size, span, verify, verify_front,
};
use crate::format::window::Window;

/// A scan logs its progress each time it has read this many bytes.
const PROGRESS_EVERY_BYTES: u64 = 1 << 30;

/// A needle that a scan found at `offset`. If it is damaged (`whole` is false), only its offset and key are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) offset: u64,
    pub(crate) key: NeedleKey,
    pub(crate) length: u32,
    pub(crate) stamp: Timestamp,
    pub(crate) batch_first: bool,
    pub(crate) whole: bool,
}

impl Found {
    fn new(offset: u64, header: &NeedleHeader, whole: bool) -> Self {
        let NeedleHeader { key, length, stamp, batch_first, .. } = *header;
        Self { offset, key, length, stamp, batch_first, whole }
    }
}

/// The contents of a range of a volume file, in the order of the offsets.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    pub(crate) needles: Vec<Found>,
    pub(crate) gaps: Vec<Range<u64>>,
    pub(crate) damaged: Vec<DamagedRange>,
}

impl Scan {
    /// The needles and gaps as the index journal lists them.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        let needles = self.needles.iter().map(|found| (found.key, NeedleLocation::new(found.offset, found.length)));
        let mut entries: Vec<Entry> = needles.collect();
        if !self.gaps.is_empty() {
            entries.extend(self.gaps.iter().map(gap_entry));
            entries.sort_unstable_by_key(|(_, location)| location.offset());
        }
        entries
    }
}

enum Seen {
    Whole(NeedleHeader),
    /// The header is valid, the data is not.
    Front(NeedleHeader),
    /// Deleted needles up to this offset.
    Gap(u64),
    Nothing,
}

/// Examines the bytes `from..to`; a needle starts at `from`.
pub(crate) fn scan(file: Arc<dyn DiskFile>, identity: FileIdentity, from: u64, to: u64) -> Result<Scan, DiskError> {
    Ok(scan_part(file, identity, from..to, u64::MAX)?.0)
}

/// Examines about `size_max` bytes at the start of a range. Returns what was found, and the offset at which to
/// continue.
pub(crate) fn scan_part(
    file: Arc<dyn DiskFile>,
    identity: FileIdentity,
    range: Range<u64>,
    size_max: u64,
) -> Result<(Scan, u64), DiskError> {
    let Range { start: from, end: to } = range;
    let mut window = Window::new(file, to);
    let mut scan = Scan::default();
    let mut offset = from;
    let mut shown = from;
    while offset < to && offset - from < size_max {
        if offset - shown >= PROGRESS_EVERY_BYTES {
            shown = offset;
            let percent = (offset - from) * 100 / (to - from);
            tracing::info!(
                volume = %identity.volume, percent, bytes = offset - from, of = to - from,
                "scanning a volume"
            );
        }
        offset = match look(&mut window, identity, offset)? {
            Seen::Whole(header) => {
                scan.needles.push(Found::new(offset, &header, true));
                offset + span(header.length)
            }
            Seen::Front(header) => {
                let end = (offset + span(header.length)).min(to);
                scan.damaged.push(DamagedRange { offset, length: end - offset, key: Some(header.key) });
                scan.needles.push(Found::new(offset, &header, false));
                end
            }
            Seen::Gap(end) => {
                scan.gaps.push(offset..end.min(to));
                end.min(to)
            }
            // If a header fails its checksum, the damage may be in the key. So the key of the damaged needle is
            // unknown.
            Seen::Nothing => {
                let next = next_whole(&mut window, identity, offset + ALIGNMENT)?;
                scan.damaged.push(DamagedRange { offset, length: next - offset, key: None });
                next
            }
        };
    }
    Ok((scan, offset))
}

fn look(window: &mut Window, identity: FileIdentity, offset: u64) -> Result<Seen, DiskError> {
    let first = window.get(offset, NEEDLE_HEADER_SIZE)?;
    if let Some(end) = gap::decode(identity, offset, first) {
        // A gap that extends past the end of the file is invalid: a crash tore the append after the gap's header.
        return Ok(if end <= window.file_length()? { Seen::Gap(end) } else { Seen::Nothing });
    }
    let Some(header) = claimed(first) else { return Ok(Seen::Nothing) };
    let bytes = window.get(offset, span(header.length) as usize)?;
    Ok(if verify(identity, offset, bytes).is_ok() {
        Seen::Whole(header)
    } else if front_size(header.length) > NEEDLE_HEADER_SIZE && verify_front(identity, offset, bytes).is_ok() {
        Seen::Front(header)
    } else {
        Seen::Nothing
    })
}

/// Returns where the next valid needle starts, at or after `offset`, or the end of the window.
fn next_whole(window: &mut Window, identity: FileIdentity, offset: u64) -> Result<u64, DiskError> {
    const STRETCH: usize = 64 << 10;
    let mut offset = offset;
    while offset < window.end() {
        let stretch = window.get(offset, STRETCH + NEEDLE_HEADER_SIZE)?;
        let candidates: Vec<u64> = (0..stretch.len().min(STRETCH))
            .step_by(ALIGNMENT as usize)
            .filter(|at| claimed(&stretch[*at..]).is_some() || gap::is_claimed(&stretch[*at..]))
            .map(|at| offset + at as u64)
            .collect();
        for candidate in candidates {
            if !matches!(look(window, identity, candidate)?, Seen::Nothing) {
                return Ok(candidate);
            }
        }
        offset += STRETCH as u64;
    }
    Ok(window.end())
}

/// What is known about acknowledged writes in the range that `cut_at` examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// A volume of this datacenter, written in group commits. The volume's index journal proves that everything before
    /// the range was acknowledged.
    Own,
    /// A mirror whose index journal is synced with each append: nothing in the range was acknowledged.
    Mirror,
    /// The journal is lost: anything in the range may have been acknowledged.
    None,
}

/// Returns the offset at which to truncate the file if its end is torn. `scan` covers the range after everything that
/// is known to be committed; `end` is the end of that range.
///
/// A group commit is one write, and is acknowledged only when all of it is durable. A power cut during that write may
/// damage the first needles and leave the last needles intact. So damage counts as a torn commit even if intact needles
/// follow. The exception is a later intact needle that starts another commit. Such a needle proves that the damaged
/// commit had become durable.
pub(crate) fn cut_at(scan: &Scan, end: u64, evidence: Evidence) -> Option<u64> {
    let proven = match evidence {
        Evidence::Own => scan.needles.iter().rfind(|found| found.whole && found.batch_first).map(|found| found.offset),
        Evidence::Mirror => None,
        // Valid needles are always kept. Only bytes after the last valid needle may be truncated.
        Evidence::None => scan.needles.iter().rfind(|found| found.whole).map(|found| found.offset),
    };
    let torn = scan.damaged.iter().find(|range| proven.is_none_or(|proven| range.offset > proven))?;
    assert!(torn.offset < end, "the damage lies outside the examined range");
    Some(torn.offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(offset: u64, batch_first: bool) -> Found {
        let (key, stamp) = (NeedleKey(offset), Timestamp::from_raw(offset));
        Found { offset, key, length: 8, stamp, batch_first, whole: true }
    }

    fn damage(offset: u64) -> DamagedRange {
        DamagedRange { offset, length: 40, key: None }
    }

    #[test]
    fn damage_before_a_later_commit_is_never_truncated() {
        let scan = Scan {
            needles: vec![found(64, true), found(144, true), found(184, false)],
            damaged: vec![damage(104)],
            ..Scan::default()
        };
        assert_eq!(cut_at(&scan, 224, Evidence::Own), None);
        assert_eq!(cut_at(&scan, 224, Evidence::None), None);
        assert_eq!(cut_at(&scan, 224, Evidence::Mirror), Some(104));
    }

    #[test]
    fn a_torn_commit_is_truncated_at_its_first_damaged_range() {
        let scan = Scan {
            needles: vec![found(64, true), found(104, true), found(184, false)],
            damaged: vec![damage(144), damage(224)],
            ..Scan::default()
        };
        assert_eq!(cut_at(&scan, 264, Evidence::Own), Some(144));
        assert_eq!(cut_at(&scan, 264, Evidence::None), Some(224), "without a journal, intact needles must be kept");
    }

    #[test]
    fn a_torn_tail_is_truncated_after_the_last_complete_needle() {
        for evidence in [Evidence::Own, Evidence::Mirror, Evidence::None] {
            let scan = Scan { needles: vec![found(64, true)], damaged: vec![damage(104)], ..Scan::default() };
            assert_eq!(cut_at(&scan, 144, evidence), Some(104));
            assert_eq!(cut_at(&Scan { damaged: vec![damage(64)], ..Scan::default() }, 104, evidence), Some(64));
            assert_eq!(cut_at(&Scan { needles: vec![found(64, true)], ..Scan::default() }, 104, evidence), None);
        }
    }
}
