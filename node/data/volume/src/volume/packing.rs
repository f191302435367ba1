//! Packs the live needles (the blobs that are not deleted) of a volume into another file. Packing is used when punching
//! holes frees too little space. Punching holes can fall short for two reasons: a small live needle between deleted
//! needles still occupies a whole file system block, and some file systems do not support holes.
//!
//! A run is a sequence of adjacent live needles. The runs are copied unchanged, step by step, while the volume stays in
//! use. Then two copies of a table are written. The table gives the position of each run in the new file. Finally,
//! readers are switched to the packed file (`packed_file`), and the volume file is truncated. A packed file does not
//! change: when many of its needles are deleted, the volume is packed again, into a file with another name.
//!
//! Invariants: a volume is packed only if it has no damaged ranges and is either sealed (closed for appends) or a
//! mirror that is not growing; packing frees at least as many bytes as it writes.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use meridian_env::{DiskFile, FileSystem};
use meridian_types::NeedleKey;

use crate::disks::blocking;
use crate::error::invalid;
use crate::format::file_header::{self, FileHeader, FileKind, VOLUME_HEADER_SIZE};
use crate::format::index::NeedleLocation;
use crate::format::journal::{Entry, JournalPoint};
use crate::format::packed_file::{Packed, PackedNames};
use crate::format::sorted_index::{Covered, SortedIndex};
use crate::volume::Volume;
use crate::volume::hole_punch::deleted_runs;
use crate::{ReplicaRole, VolumeError};

/// A volume is packed only if packing frees at least this many bytes. Packing must also free at least as many bytes as
/// it writes.
const FREED_BYTES_MIN: u64 = 1 << 20;
/// The maximum length of one run in the table, in bytes.
const RUN_SIZE_MAX: u64 = 1 << 30;

/// Packs one volume, step by step. If this value is dropped before the last step, the volume is unchanged.
pub struct Packing {
    volume: Arc<Volume>,
    names: PackedNames,
    file: Arc<dyn DiskFile>,
    /// Live needles that are not copied yet.
    live: VecDeque<Range<u64>>,
    /// The runs copied so far. Each entry maps an offset in the volume to a location in the packed file.
    runs: Vec<Entry>,
    position: u64,
    through: u64,
    /// The volume's write count when packing began.
    writes: u64,
    is_done: bool,
}

impl Drop for Packing {
    fn drop(&mut self) {
        if !self.is_done {
            let _ = self.names.remove(&*self.volume.disk); // if this fails, the next packing removes the files
        }
    }
}

impl Packing {
    pub(crate) fn begin(volume: Arc<Volume>) -> Result<Self, VolumeError> {
        volume.check_has_bytes()?;
        if !volume.may_sort() {
            return Err(VolumeError::Unsealed(volume.id()));
        }
        let (writes, through) = (volume.data.writes(), volume.committed());
        volume.check_room(volume.space().live_bytes)?;
        let (mut live, mut end) = (VecDeque::new(), VOLUME_HEADER_SIZE);
        for deleted in deleted_runs(&volume)? {
            live.push_back(end..deleted.start);
            end = deleted.end;
        }
        live.push_back(end..through);
        live.retain(|run| !run.is_empty());
        let [first, second] = &volume.files.packed;
        let names = if volume.data.packed_names().as_ref() == Some(first) { second.clone() } else { first.clone() };
        names.remove(&*volume.disk)?; // a crash may have left files with these names
        // Sync the removal. Otherwise an old table could reappear after a power cut. The unfinished new file would then
        // have a table, and would count as complete.
        volume.disk.sync_directory(names.data.parent().unwrap_or(Path::new(".")))?;
        let file = volume.disk.create(&names.data)?;
        let header = FileHeader { identity: volume.identity, code: volume.code };
        file.write_at(&[IoSlice::new(&file_header::encode(FileKind::Packed, &header))], 0)?;
        let (runs, position, is_done) = (Vec::new(), VOLUME_HEADER_SIZE, false);
        Ok(Self { volume, names, file, live, runs, position, through, writes, is_done })
    }

    /// Copies at most `size_max` bytes, and returns how many it copied. Returns `None` when nothing is left to copy.
    /// The volume is then packed, unless it has grown or was repaired meanwhile.
    ///
    /// # Errors
    /// `ShuttingDown`, `DiskFull`, `FileSystem`, `Failed`: the volume stays as it is.
    pub async fn step(mut self, size_max: u64) -> Result<Option<(Self, u64)>, VolumeError> {
        blocking(move || {
            if self.volume.tail.lock().stopping {
                // `stopping` is also set while the volume's files are being deleted.
                return Err(VolumeError::ShuttingDown);
            }
            let mut copied = 0;
            while copied < size_max
                && let Some(run) = self.live.pop_front()
            {
                let part = run.start..run.end.min(run.start + size_max - copied);
                if part.end < run.end {
                    self.live.push_front(part.end..run.end);
                }
                self.copy(&part)?;
                copied += part.end - part.start;
            }
            self.file.sync_data()?;
            if copied > 0 { Ok(Some((self, copied))) } else { self.finish().map(|()| None) }
        })
        .await
    }

    fn copy(&mut self, part: &Range<u64>) -> Result<(), VolumeError> {
        let size = part.end - part.start;
        let mut bytes = Vec::new();
        if self.volume.data.append_at(&mut bytes, size as usize, part.start)? < size as usize {
            return Err(invalid(&self.volume.files.data, "it is shorter than its needles").into());
        }
        // These bytes replace those of both copies, so damage in one must not get into them.
        self.volume.check_copies_have(part.start, &bytes)?;
        self.file.write_at(&[IoSlice::new(&bytes)], self.position)?;
        match self.runs.last_mut() {
            Some((start, place))
                if start.0 + u64::from(place.length) == part.start
                    && u64::from(place.length) + size <= RUN_SIZE_MAX =>
            {
                place.length += size as u32;
            }
            _ => self.runs.push((NeedleKey(part.start), NeedleLocation::new(self.position, size as u32))),
        }
        self.position += size;
        Ok(())
    }

    fn finish(&mut self) -> Result<(), VolumeError> {
        let volume = Arc::clone(&self.volume);
        {
            // A volume can be reopened after a crash, or by `VolumeSet::rewrite_file`. It then uses any packed file
            // that has a table, even if that file is out of date. So the volume must not be written between the
            // creation of the tables and the switch to the packed file. This lock blocks writes until the switch is
            // done or the tables are removed.
            let _appends = volume.journal.lock();
            if volume.data.writes() != self.writes {
                // Give up, because the volume was written during packing and the packed file is out of date.
                return Ok(());
            }
            let switched = self.switch();
            if !std::mem::replace(&mut self.is_done, true) {
                let _ = self.names.remove(&*volume.disk); // if this fails, the next packing removes the files
            }
            if !switched? {
                return Ok(());
            }
        }
        volume.measure()?;
        volume.bump();
        tracing::info!(volume = %volume.id(), bytes = self.position, "volume packed");
        Ok(())
    }

    /// Writes the tables, and switches readers to the packed file. Returns false if the volume is being closed.
    fn switch(&mut self) -> Result<bool, VolumeError> {
        let volume = Arc::clone(&self.volume);
        if volume.tail.lock().stopping {
            return Ok(false);
        }
        let disk = &*volume.disk;
        let header = FileHeader { identity: volume.identity, code: volume.code };
        let journal = JournalPoint { through: self.through, ..JournalPoint::START };
        let covered = Covered { journal, ..Covered::NOTHING };
        for path in &self.names.places {
            SortedIndex::write(disk, path, &header, covered, None, self.runs.clone())?;
        }
        let Some(packed) = Packed::open(disk, &self.names, &header)? else {
            return Err(invalid(&self.names.data, "what was just written can't be read").into());
        };
        if volume.tail.lock().stopping {
            return Ok(false); // the volume is being deleted, and the deletion may have missed the new files
        }
        self.is_done = true;
        let before = volume.data.use_packed(packed).map_err(|error| volume.fail(&error))?;
        before.map_or(Ok(()), |before| before.names().remove(disk))?;
        Ok(true)
    }
}

impl Volume {
    pub(crate) fn wants_packing(&self) -> bool {
        let space = self.space();
        let freed = space.occupied_bytes.saturating_sub(space.live_bytes);
        let grows = self.role == ReplicaRole::Mirror
            && self.counters.committed_before.load(Ordering::Relaxed) != self.committed();
        self.may_sort() && !grows && !self.disk.is_moving() && freed >= FREED_BYTES_MIN && freed >= space.live_bytes
    }
}
