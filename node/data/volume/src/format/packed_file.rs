//! Presents a volume as one file, whether its bytes are still in the volume file or were moved to a packed file.
//!
//! A run is a sequence of adjacent live needles (stored blobs that are not deleted). A packed volume stores its runs
//! back to back in a separate packed file, and its volume file is truncated to the header. A table maps the offset of
//! each run in the volume to its position in the packed file. The table is a `sorted_index`. Readers still see each run
//! at its original offset, and the ranges between the runs appear as gaps, which readers skip (module `gap`). So
//! offsets never change for any reader (offsets-never-move).
//!
//! The table is stored twice, because the packed file can't be read without it.
//!
//! Invariants: the table is written only after the packed bytes are durable, and the volume file is truncated after
//! that; a file that is being read is not removed; bytes that a mirror receives after packing are written to the volume
//! file.

use std::io::IoSlice;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_env::{DiskError, DiskFile, FileSystem};
use parking_lot::RwLock;

use crate::format::file_header::{FileHeader, VOLUME_HEADER_SIZE};
use crate::format::gap;
use crate::format::journal::Entry;
use crate::format::needle::{FileIdentity, NEEDLE_HEADER_SIZE};
use crate::format::sorted_index::SortedIndex;

/// A function that fills a buffer from an offset of a file. A non-blocking implementation returns false if the read
/// would wait for the device.
pub(crate) type Read = dyn Fn(&dyn DiskFile, &mut [u8], u64) -> Result<bool, DiskError>;

/// The names of a packed file and of the copies of its table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PackedNames {
    pub(crate) data: PathBuf,
    pub(crate) places: [PathBuf; 2],
}

impl PackedNames {
    pub(crate) fn remove(&self, disk: &dyn FileSystem) -> Result<(), DiskError> {
        // Remove the tables first, because a table marks the packed data as complete.
        self.places.iter().try_for_each(|path| disk.remove(path))?;
        disk.remove(&self.data)
    }
}

/// An open packed file. It holds the live needles of a volume that lie before the volume offset `through`.
#[derive(Debug)]
pub(crate) struct Packed {
    names: PackedNames,
    identity: FileIdentity,
    data: Arc<dyn DiskFile>,
    /// The readable copies of the table of runs: one or two.
    places: Vec<SortedIndex>,
    through: u64,
    /// The bytes that repairs have written.
    repairs: Unsynced,
}

/// Counts the writes to a file that is rarely written, so that its sync can be skipped while all of them are durable.
#[derive(Debug, Default)]
struct Unsynced {
    /// The number of writes that have ended, and how many of them a finished sync covers.
    written: AtomicU64,
    synced: AtomicU64,
}

impl Unsynced {
    fn write<E>(&self, write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let outcome = write();
        self.written.fetch_add(1, Ordering::AcqRel);
        outcome
    }

    /// Calls `sync` unless every write that has ended is durable.
    fn sync<E>(&self, sync: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let written = self.written.load(Ordering::Acquire);
        if self.synced.load(Ordering::Acquire) < written {
            sync()?;
            self.synced.fetch_max(written, Ordering::AcqRel);
        }
        Ok(())
    }
}

/// A volume's file. Reads of the packed range go to the packed file. All other reads go to the original file.
#[derive(Debug)]
pub(crate) struct VolumeFile {
    file: Arc<dyn DiskFile>,
    /// Every read holds this lock, so that the packed file is not replaced during a read.
    packed: RwLock<Option<Packed>>,
    /// The number of writes.
    writes: AtomicU64,
}

impl Packed {
    /// Opens a packed file. Returns `None` if it is missing or unfinished.
    pub(crate) fn open(
        disk: &dyn FileSystem,
        names: &PackedNames,
        header: &FileHeader,
    ) -> Result<Option<Self>, DiskError> {
        let mut places = Vec::new();
        for path in &names.places {
            places.extend(SortedIndex::open(disk, path, header)?);
        }
        let Some(through) = places.first().map(|places| places.covered().journal.through) else { return Ok(None) };
        let data = match disk.open(&names.data) {
            Err(error) if error.is_not_found() => return Ok(None),
            opened => opened?,
        };
        let names = names.clone();
        Ok(Some(Self { names, identity: header.identity, data, places, through, repairs: Unsynced::default() }))
    }

    pub(crate) fn through(&self) -> u64 {
        self.through
    }

    pub(crate) fn names(&self) -> &PackedNames {
        &self.names
    }

    /// See `SortedIndex::around`.
    fn runs(&self, range: Range<u64>, read: &Read) -> Result<Option<Vec<Entry>>, DiskError> {
        let mut runs = Ok(None);
        for places in &self.places {
            runs = places.around(range.clone(), read);
            if runs.is_ok() {
                break;
            }
        }
        runs
    }

    /// Fills `buffer` with the bytes of the volume file from `offset` on. The whole range must be packed.
    fn fill(&self, buffer: &mut [u8], offset: u64, read: &Read) -> Result<bool, DiskError> {
        let end = offset + buffer.len() as u64;
        let Some(runs) = self.runs(offset..end, read)? else { return Ok(false) };
        buffer.fill(0);
        let mut gap_start = VOLUME_HEADER_SIZE;
        for (start, place) in runs {
            let run = start.0..start.0 + u64::from(place.length);
            self.put_gap(buffer, offset, gap_start..run.start);
            let part = run.start.max(offset)..run.end.min(end);
            if !part.is_empty() {
                let target = &mut buffer[(part.start - offset) as usize..(part.end - offset) as usize];
                if !read(&*self.data, target, place.offset() + part.start - run.start)? {
                    return Ok(false);
                }
            }
            gap_start = run.end;
        }
        self.put_gap(buffer, offset, gap_start..self.through);
        Ok(true)
    }

    /// Writes the header of `gap` into `buffer`, which holds the volume's bytes from `offset` on. Any part of the
    /// header that lies outside the buffer is omitted.
    fn put_gap(&self, buffer: &mut [u8], offset: u64, gap: Range<u64>) {
        let end = offset + buffer.len() as u64;
        let part = gap.start.max(offset)..(gap.start + NEEDLE_HEADER_SIZE as u64).min(end);
        if gap.is_empty() || part.is_empty() {
            return;
        }
        let header = gap::encode(self.identity, gap.start, gap.end);
        let bytes = &header[(part.start - gap.start) as usize..(part.end - gap.start) as usize];
        buffer[(part.start - offset) as usize..(part.end - offset) as usize].copy_from_slice(bytes);
    }

    /// Writes repaired bytes to the packed file. Bytes that fall into a gap are discarded.
    fn write(&self, bytes: &[u8], offset: u64) -> Result<(), DiskError> {
        let end = offset + bytes.len() as u64;
        for (start, place) in self.runs(offset..end, &read_now)?.unwrap_or_default() {
            let part = start.0.max(offset)..(start.0 + u64::from(place.length)).min(end);
            if !part.is_empty() {
                let piece = &bytes[(part.start - offset) as usize..(part.end - offset) as usize];
                let position = place.offset() + part.start - start.0;
                self.repairs.write(|| self.data.write_at(&[IoSlice::new(piece)], position))?;
            }
        }
        Ok(())
    }
}

/// The blocking implementation of `Read`: it waits for the device.
fn read_now(file: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
    if file.read_at(buffer, offset)? < buffer.len() {
        // A short read means that bytes are lost. Return zeros, so that the needles there fail their checksums.
        buffer.fill(0);
    }
    Ok(true)
}

impl VolumeFile {
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> Arc<Self> {
        Arc::new(Self { file, packed: RwLock::new(None), writes: AtomicU64::new(0) })
    }

    /// For reading a volume that is packed already.
    pub(crate) fn of_packed(file: Arc<dyn DiskFile>, packed: Packed) -> Arc<Self> {
        Arc::new(Self { file, packed: RwLock::new(Some(packed)), writes: AtomicU64::new(0) })
    }

    /// Switches reads to the packed file. Truncates the volume file to its header, unless the volume file extends
    /// beyond the packed range. Returns the previous packed file.
    pub(crate) fn use_packed(&self, packed: Packed) -> Result<Option<Packed>, DiskError> {
        let through = packed.through;
        let before = self.packed.write().replace(packed);
        if (VOLUME_HEADER_SIZE + 1..=through).contains(&self.file.length()?) {
            self.file.truncate(VOLUME_HEADER_SIZE)?;
            self.file.sync_data()?;
        }
        Ok(before)
    }

    /// A counter that increases with each write. Packing uses it to detect concurrent writes.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Acquire)
    }

    /// The bytes before this offset are packed.
    pub(crate) fn packed_through(&self) -> u64 {
        self.packed.read().as_ref().map_or(0, |packed| packed.through)
    }

    /// The names of the packed file.
    pub(crate) fn packed_names(&self) -> Option<PackedNames> {
        self.packed.read().as_ref().map(|packed| packed.names.clone())
    }

    /// Bytes of memory that the table of the packed file takes.
    pub(crate) fn memory(&self) -> u64 {
        self.packed.read().as_ref().map_or(0, |packed| packed.places.iter().map(SortedIndex::memory).sum())
    }

    /// Writes to the packed file if `offset` lies in it, and otherwise calls `unpacked`.
    fn write(
        &self,
        pieces: &[IoSlice<'_>],
        offset: u64,
        unpacked: impl FnOnce() -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.writes.fetch_add(1, Ordering::AcqRel);
        let packed = self.packed.read();
        match packed.as_ref().filter(|packed| (VOLUME_HEADER_SIZE..packed.through).contains(&offset)) {
            None => unpacked(),
            Some(packed) => {
                packed.write(&pieces.iter().flat_map(|piece| piece.iter().copied()).collect::<Vec<u8>>(), offset)
            }
        }
    }
}

impl DiskFile for VolumeFile {
    fn length(&self) -> Result<u64, DiskError> {
        Ok(self.file.length()?.max(self.packed_through()))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError> {
        let packed = self.packed.read();
        let end = offset + buffer.len() as u64;
        let Some(packed) = packed.as_ref().filter(|it| offset < it.through && end > VOLUME_HEADER_SIZE) else {
            return self.file.read_at(buffer, offset);
        };
        let from = offset.max(VOLUME_HEADER_SIZE);
        let (header, rest) = buffer.split_at_mut((from - offset) as usize);
        let (inside, behind) = rest.split_at_mut((end.min(packed.through) - from) as usize);
        if !header.is_empty() {
            self.file.read_at(header, offset)?;
        }
        packed.fill(inside, from, &read_now)?;
        let read = if behind.is_empty() { 0 } else { self.file.read_at(behind, packed.through)? };
        Ok(header.len() + inside.len() + read)
    }

    fn append_at(&self, buffer: &mut Vec<u8>, size: usize, offset: u64) -> Result<usize, DiskError> {
        {
            let packed = self.packed.read();
            if packed.as_ref().is_none_or(|packed| offset >= packed.through) {
                return self.file.append_at(buffer, size, offset);
            }
        }
        let start = buffer.len();
        buffer.resize(start + size, 0);
        let read = self.read_at(&mut buffer[start..], offset)?;
        buffer.truncate(start + read);
        Ok(read)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        let packed = self.packed.read();
        match packed.as_ref().filter(|packed| offset < packed.through) {
            None => self.file.read_cached_at(buffer, offset),
            Some(packed) if offset >= VOLUME_HEADER_SIZE && offset + buffer.len() as u64 <= packed.through => {
                packed.fill(buffer, offset, &|file, buffer, offset| file.read_cached_at(buffer, offset))
            }
            Some(_) => Ok(false),
        }
    }

    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.write(pieces, offset, || self.file.write_at(pieces, offset))
    }

    fn write_uncached_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.write(pieces, offset, || self.file.write_uncached_at(pieces, offset))
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        if let Some(packed) = &*self.packed.read() {
            packed.repairs.sync(|| packed.data.sync_data())?;
        }
        self.file.sync_data()
    }

    fn truncate(&self, length: u64) -> Result<(), DiskError> {
        self.file.truncate(length)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError> {
        self.file.punch_hole(offset, length)
    }

    fn drop_cached(&self, offset: u64, length: u64) {
        let packed = self.packed.read();
        self.file.drop_cached(offset, length);
        let runs = packed.as_ref().map(|packed| packed.runs(offset..offset + length, &read_now));
        if let (Some(packed), Some(Ok(Some(runs)))) = (packed.as_ref(), runs)
            && let (Some((_, first)), Some((_, last))) = (runs.first(), runs.last())
        {
            packed.data.drop_cached(first.offset(), last.offset() + u64::from(last.length) - first.offset());
        }
    }

    fn occupied(&self) -> Result<u64, DiskError> {
        let packed = self.packed.read();
        Ok(self.file.occupied()? + packed.as_ref().map_or(Ok(0), |packed| packed.data.occupied())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_sync_called(unsynced: &Unsynced) -> bool {
        unsynced.sync(|| Err(())).is_err()
    }

    #[test]
    fn a_repair_is_synced_although_another_sync_overlaps_it() {
        let unsynced = Unsynced::default();
        assert!(!is_sync_called(&unsynced));
        unsynced.write(|| unsynced.sync(|| Ok::<_, ()>(()))).unwrap();
        assert!(is_sync_called(&unsynced), "a sync during the write counted for it");
        assert!(is_sync_called(&unsynced), "a failed sync counted");
        unsynced.sync(|| if is_sync_called(&unsynced) { Ok(()) } else { Err("an unfinished sync counted") }).unwrap();
        assert!(!is_sync_called(&unsynced));
    }
}
