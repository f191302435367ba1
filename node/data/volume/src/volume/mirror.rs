//! Appends the committed bytes of a source volume to its mirror.
//!
//! The source's bytes are written unchanged, at the same offsets; every needle (one stored blob) is verified first. The
//! caller may split the bytes anywhere: only complete needles are kept, and `append` returns the offset where they end.
//! The caller continues from that offset. A gap replaces consecutive deleted needles in the source (see `gap`). Only
//! the header of a gap is written. The rest of the gap is a hole in the mirror's file.
//!
//! Invariants: the data file and the index journal (the file that records where each needle is) are both durable up to
//! the returned offset, so that recovery knows what was acknowledged. No byte that fails its checksum is written.

use std::io::IoSlice;
use std::ops::Range;

use bytes::Bytes;
use meridian_env::{DiskError, DiskFile};
use meridian_types::Timestamp;
use meridian_types::limits::VOLUME_SIZE_MAX;

use crate::VolumeError;
use crate::format::gap;
use crate::format::index::NeedleLocation;
use crate::format::journal::{Entry, gap_entry};
use crate::format::needle::{FileIdentity, NEEDLE_HEADER_SIZE, NeedleError, span, verify};
use crate::volume::{Journal, Volume};

/// The complete needles at the start of a byte range.
struct Verified {
    /// Needles and gaps.
    needles: Vec<Entry>,
    /// The pieces to write: the file offset, and the range of the received bytes. Gaps lie between the pieces.
    pieces: Vec<(u64, Range<usize>)>,
    /// The end of the last needle or gap.
    end: u64,
    last: Timestamp,
    /// Offset of a needle that fails its checksum.
    corrupt: Option<u64>,
    /// True if the next needle would end beyond the maximum size of a volume.
    full: bool,
}

/// Appends the source's bytes from `offset` on; bytes that are already here are skipped. Returns the offset up to which
/// the mirror is durable. This function blocks the calling thread.
pub(crate) fn append(volume: &Volume, offset: u64, data: &Bytes) -> Result<u64, VolumeError> {
    let mut journal = volume.journal.lock(); // one append at a time
    volume.check_takes_copies()?;
    volume.check_has_bytes()?;
    let committed = volume.committed();
    if offset > committed {
        return Err(VolumeError::Gap { volume: volume.id(), offset, committed });
    }
    let known = (committed - offset).min(data.len() as u64);
    let fresh = data.slice(known as usize..);
    let verified = verify_all(volume.identity, committed, &fresh);
    if verified.end > committed {
        write(volume, &mut journal, &fresh, &verified)?;
    }
    match verified.corrupt {
        // The needle may lie in a gap. The source sends the header of that gap only to a read that begins there.
        Some(corrupt) if corrupt > offset => Ok(corrupt),
        Some(offset) => Err(VolumeError::CorruptNeedle { volume: volume.id(), offset }),
        None if verified.full => Err(VolumeError::Full(volume.id())),
        None => Ok(verified.end),
    }
}

fn verify_all(identity: FileIdentity, start: u64, bytes: &[u8]) -> Verified {
    let (needles, pieces) = (Vec::new(), Vec::new());
    let mut verified = Verified { needles, pieces, end: start, last: Timestamp::ZERO, corrupt: None, full: false };
    let mut at = 0;
    while at < bytes.len() {
        let rest = &bytes[at..];
        if let Some(end) = gap::decode(identity, verified.end, rest) {
            verified.keep(at..at + NEEDLE_HEADER_SIZE);
            verified.needles.push(gap_entry(&(verified.end..end)));
            at += usize::try_from(end - verified.end).expect("a volume fits into memory addresses");
            verified.end = end;
            continue;
        }
        match verify(identity, verified.end, rest) {
            Ok(header) if verified.end + span(header.length) > VOLUME_SIZE_MAX => {
                verified.full = true;
                break;
            }
            Ok(header) => {
                verified.needles.push((header.key, NeedleLocation::new(verified.end, header.length)));
                verified.last = verified.last.max(header.stamp);
                let size = span(header.length);
                verified.keep(at..at + size as usize);
                verified.end += size;
                at += size as usize;
            }
            Err(NeedleError::Short { .. }) => break,
            Err(_) => {
                verified.corrupt = Some(verified.end);
                break;
            }
        }
    }
    verified
}

impl Verified {
    fn has_gaps(&self) -> bool {
        self.pieces.len() > 1 || self.pieces.iter().any(|(offset, range)| offset + (range.len() as u64) < self.end)
    }

    /// Records that this range of the received bytes is to be written at the file offset `self.end`.
    fn keep(&mut self, bytes: Range<usize>) {
        match self.pieces.last_mut() {
            Some((offset, last)) if *offset + last.len() as u64 == self.end => last.end = bytes.end,
            _ => self.pieces.push((self.end, bytes)),
        }
    }

    fn write(&self, file: &dyn DiskFile, bytes: &[u8]) -> Result<(), DiskError> {
        let mut written = 0;
        for (offset, range) in &self.pieces {
            file.write_uncached_at(&[IoSlice::new(&bytes[range.clone()])], *offset)?;
            written = offset + range.len() as u64;
        }
        if written < self.end { file.truncate(self.end) } else { Ok(()) }
    }
}

fn write(volume: &Volume, journal: &mut Journal, bytes: &[u8], verified: &Verified) -> Result<(), VolumeError> {
    volume.check_room(verified.pieces.iter().map(|(_, range)| range.len() as u64).sum())?;
    if let Err(error) = verified.write(&*volume.data, bytes) {
        return Err(if error.is_no_space() { volume.undo_write() } else { volume.fail(&error) });
    }
    volume.data.sync_data().map_err(|error| volume.fail(&error))?;
    // Keep the journal's last stamp if only gaps arrived, because a gap has no stamp.
    let last = verified.last.max(journal.blocks.stamp());
    let appended = journal.blocks.append(&verified.needles, verified.end, last);
    if !appended.map_err(|error| volume.fail(&error))? {
        journal.blocks.forget();
        return Err(volume.undo_write());
    }
    // Sync the journal after every append. For a mirror, only the journal records where an acknowledged append ended.
    journal.blocks.sync().map_err(|error| volume.fail(&error))?;
    journal.synced_through = verified.end;
    volume.publish(&verified.needles, verified.end, last);
    if verified.has_gaps() {
        volume.measure()?;
    }
    Ok(())
}
