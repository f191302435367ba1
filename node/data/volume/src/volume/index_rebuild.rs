//! Rebuilds the index journal of an open or sealed volume from the volume's data file. The journal lists the needles
//! (records) of that file. A rebuild is needed when the journal itself is damaged, or when the journal lists a damaged
//! range of the data that has since been repaired.
//!
//! Invariants: the old journal stays until the new one is complete and durable; appends continue during the main scan
//! of the volume, and are blocked only while a second scan reads the bytes that were appended meanwhile; the new
//! journal covers the same range of the volume as the old one.

use meridian_types::Timestamp;

use crate::format::file_header::FileHeader;
use crate::format::journal::IndexJournal;
use crate::format::scan::scan_part;
use crate::volume::Volume;
use crate::volume::open::last_stamp;
use crate::{DamagedRange, VolumeError};

/// The volume is scanned in parts of this size, to limit how many needles are in memory at once.
const PART_SIZE: u64 = 64 << 20;

/// Rebuilds the index journal. Blocks while it reads the whole volume.
pub(crate) fn rebuild_index(volume: &Volume) -> Result<(), VolumeError> {
    let _positions = volume.forget_positions()?;
    let header = FileHeader { identity: volume.identity, code: volume.code };
    let draft = volume.files.index.with_extension("index-new");
    let journal = IndexJournal::create(&*volume.disk, &draft, &header)?;
    let mut rebuild = Rebuild { volume, journal, last: Timestamp::ZERO, live: 0, damaged: Vec::new() };
    let covered = volume.journal.lock().blocks.through();
    rebuild.read_through(covered.min(volume.committed()))?;
    let mut before = volume.journal.lock();
    let covered = before.blocks.through();
    rebuild.read_through(covered.min(volume.committed()))?;
    let Rebuild { mut journal, live, damaged, .. } = rebuild;
    // Report damage only if the scan found fewer live needles than the index has. Otherwise the unreadable bytes belong
    // to deleted needles.
    if live < volume.index.read().total().needles {
        for range in damaged {
            volume.note_damage(range);
        }
    }
    let damaged = volume.tail.lock().damaged.clone();
    journal.append_damaged(&damaged)?;
    journal.replace(&mut before.blocks, &*volume.disk, &draft, &volume.files.index)?;
    before.synced_through = before.blocks.through();
    tracing::warn!(volume = %volume.id(), "index journal rebuilt from the data");
    Ok(())
}

struct Rebuild<'a> {
    volume: &'a Volume,
    journal: IndexJournal,
    last: Timestamp,
    /// Live needles that were found.
    live: u64,
    damaged: Vec<DamagedRange>,
}

impl Rebuild<'_> {
    fn read_through(&mut self, end: u64) -> Result<(), VolumeError> {
        let volume = self.volume;
        while self.journal.through() < end {
            if volume.tail.lock().stopping {
                return Err(VolumeError::ShuttingDown);
            }
            let range = self.journal.through()..end;
            let (scan, reached) = scan_part(volume.data.clone(), volume.identity, range, PART_SIZE)?;
            self.last = self.last.max(last_stamp(&scan));
            {
                let index = volume.index.read();
                let is_live = |key, offset| index.is_at(key, offset);
                self.live += scan.needles.iter().filter(|found| is_live(found.key, found.offset)).count() as u64;
                let unknown = |range: &DamagedRange| range.key.is_none_or(|key| is_live(key, range.offset));
                self.damaged.extend(scan.damaged.iter().copied().filter(unknown));
            }
            if !self.journal.append(&scan.entries(), reached, self.last)? {
                return Err(VolumeError::DiskFull(volume.id()));
            }
        }
        Ok(())
    }
}
