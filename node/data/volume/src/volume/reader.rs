//! Reads the needles (blobs) and the raw bytes of a volume. A needle's id contains a random number, the cookie, which
//! must match the one stored with the needle.
//!
//! A small read is first tried on the caller's thread, because it takes a microsecond if the page cache has the data.
//! Reads that would wait for the device, and all large reads, run on a blocking thread.
//!
//! Invariants: bytes of a needle are returned only after their checksum was verified; nothing after the committed
//! length is read (committed-bytes-only); a wrong cookie gives the same error as a missing needle.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use meridian_env::{DiskError, DiskFile};
use meridian_types::Fid;

use crate::format::file_header::VOLUME_HEADER_SIZE;
use crate::format::gap;
use crate::format::index::NeedleLocation;
use crate::format::needle::{
    BLOCK_SIZE, NEEDLE_HEADER_SIZE, NeedleError, NeedleHeader, front_size, span, table_size, verify, verify_blocks,
    verify_front,
};
use crate::volume::Volume;
use crate::volume::hole_punch::deleted_runs;
use crate::{DamagedRange, VolumeError};

/// Largest read that is tried on the caller's thread, in bytes.
const INLINE_READ_SIZE_MAX: u64 = 256 << 10;

const HEADER_SIZE: u64 = NEEDLE_HEADER_SIZE as u64;

/// A function that reads a given number of bytes at a given offset. It returns `None` if the read would wait for the
/// device, or if the file is too short.
type Read<'a> = &'a dyn Fn(usize, u64) -> Result<Option<Vec<u8>>, DiskError>;

/// One read of a needle's data.
#[derive(Debug, Clone)]
struct NeedleRead {
    fid: Fid,
    location: NeedleLocation,
    range: Range<u32>,
}

/// Returns the data `range` of a needle.
pub(crate) async fn read(volume: Arc<Volume>, fid: Fid, range: Range<u32>) -> Result<Bytes, VolumeError> {
    let location = find(&volume, fid).await?;
    read_at(volume, fid, location, range).await
}

async fn find(volume: &Arc<Volume>, fid: Fid) -> Result<NeedleLocation, VolumeError> {
    if let Some(found) = volume.find_cached(fid) {
        return found;
    }
    on_disk(volume, move |volume| volume.find(fid)).await
}

/// Runs `work` in the queue of the volume's disk, and again if that disk fails meanwhile and a twin remains.
async fn on_disk<T: Send + 'static>(
    volume: &Arc<Volume>,
    work: impl FnOnce(&Volume) -> Result<T, VolumeError> + Clone + Send + 'static,
) -> Result<T, VolumeError> {
    loop {
        let disk = volume.disk.current();
        let read = Arc::clone(volume);
        let attempt = work.clone();
        match disk.read(move || attempt(&read)).await {
            Err(VolumeError::Disk(_)) if !disk.works() && volume.disk.current().works() => {}
            outcome => return outcome,
        }
    }
}

async fn read_at(
    volume: Arc<Volume>,
    fid: Fid,
    location: NeedleLocation,
    range: Range<u32>,
) -> Result<Bytes, VolumeError> {
    volume.check_has_bytes()?;
    if range.start > range.end || range.end > location.length {
        let Range { start, end } = range;
        // Check the cookie first, because the error below reveals the needle's size.
        on_disk(&volume, move |volume| size(volume, fid)).await?;
        return Err(VolumeError::RangeOutside { start, end, size: location.length });
    }
    let read = NeedleRead { fid, location, range };
    if read.cost() <= INLINE_READ_SIZE_MAX {
        let inline = |size, offset| {
            let mut buffer = vec![0; size];
            Ok(volume.data.read_cached_at(&mut buffer, offset)?.then_some(buffer))
        };
        match read.run(&volume, &inline) {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => {}
            Err(VolumeError::CorruptNeedle { .. }) if volume.disk.has_twin() => {}
            Err(error) => return Err(error),
        }
    }
    on_disk(&volume, move |volume| read.run_blocking(volume)).await
}

/// Returns up to `size_max` bytes from the start of a needle's data, and the total length of the data.
pub(crate) async fn read_prefix(volume: Arc<Volume>, fid: Fid, size_max: u32) -> Result<(Bytes, u32), VolumeError> {
    let location = find(&volume, fid).await?;
    let bytes = read_at(volume, fid, location, 0..location.length.min(size_max)).await?;
    Ok((bytes, location.length))
}

/// The size of a needle's data, after checking its cookie. May wait for the device.
pub(crate) fn size(volume: &Volume, fid: Fid) -> Result<u32, VolumeError> {
    Ok(locate(volume, fid)?.length)
}

/// The location of a needle, after checking its cookie. May wait for the device.
pub(crate) fn locate(volume: &Volume, fid: Fid) -> Result<NeedleLocation, VolumeError> {
    let location = volume.find(fid)?;
    volume.check_has_bytes()?;
    NeedleRead { fid, location, range: 0..0 }.run_blocking(volume)?;
    Ok(location)
}

/// Returns bytes of the volume file without verifying them; the caller must verify them. Returns fewer than `size_max`
/// bytes if the committed length is reached. If `offset` is at a deleted needle whose space was freed, the result
/// starts with a gap header instead, which marks a range of deleted needles (see `gap`).
pub(crate) async fn read_raw(volume: Arc<Volume>, offset: u64, size_max: usize) -> Result<Bytes, VolumeError> {
    volume.check_has_bytes()?;
    let committed = volume.committed();
    if offset > committed {
        return Err(VolumeError::Gap { volume: volume.id(), offset, committed });
    }
    let size = (size_max as u64).min(committed - offset);
    if size <= INLINE_READ_SIZE_MAX
        && let Some(_unchanged) = volume.locks.raw.try_read()
    {
        let mut buffer = vec![0; size as usize];
        if volume.data.read_cached_at(&mut buffer, offset)? && starts_whole(&volume, offset, &buffer) == Some(true) {
            return Ok(buffer.into());
        }
    }
    on_disk(&volume, move |volume| {
        let mut buffer = Vec::new();
        let unchanged = volume.locks.raw.read();
        volume.data.append_at(&mut buffer, size as usize, offset)?;
        drop(unchanged);
        let is_whole = match starts_whole(volume, offset, &buffer) {
            Some(is_whole) => is_whole,
            // A hole may begin behind these bytes, and leave the front of a deleted needle.
            None => is_live(volume, offset, &buffer)?,
        };
        if !is_whole && let Some(intact) = volume.read_intact_copy(offset..offset + size) {
            return Ok(intact.into());
        }
        if !is_whole && volume.space().deleted_bytes > 0 {
            // The caller is copying the volume. It had copied some needles before they were replaced by a gap, so
            // `offset` is now in the middle of that gap. Return a gap header for the rest of the gap.
            let runs = deleted_runs(volume)?;
            if let Some(run) = runs.iter().find(|run| run.contains(&offset) && run.end - offset >= HEADER_SIZE) {
                buffer[..NEEDLE_HEADER_SIZE].copy_from_slice(&gap::encode(volume.identity, offset, run.end));
            }
        }
        Ok(buffer.into())
    })
    .await
}

/// Checks `bytes`, which was read at `offset`. Returns false if `bytes` starts with a needle whose space was freed,
/// or with a damaged one that a twin may have. Returns `None` if `bytes` ends before that needle does.
fn starts_whole(volume: &Volume, offset: u64, bytes: &[u8]) -> Option<bool> {
    let space = volume.space();
    let has_no_remedy = space.deleted_bytes == 0 && !space.has_twin;
    if offset < VOLUME_HEADER_SIZE || bytes.len() < NEEDLE_HEADER_SIZE || has_no_remedy {
        return Some(true);
    }
    if !offset.is_multiple_of(crate::format::needle::ALIGNMENT) {
        return Some(true); // no needle begins here: the caller continues an earlier range
    }
    match verify(volume.identity, offset, bytes) {
        Ok(_) => Some(true),
        Err(_) if gap::decode(volume.identity, offset, bytes).is_some() => Some(true),
        Err(NeedleError::Short { .. }) => None,
        Err(_) => Some(false),
    }
}

/// Whether the index has the needle that begins with `bytes` at `offset`. May read the disk.
fn is_live(volume: &Volume, offset: u64, bytes: &[u8]) -> Result<bool, VolumeError> {
    let Some(header) = crate::format::needle::claimed(bytes) else { return Ok(false) };
    Ok(volume.locate(header.key)?.is_some_and(|location| location.offset() == offset))
}

impl NeedleRead {
    /// Bytes to read from the file.
    fn cost(&self) -> u64 {
        match table_size(self.location.length) {
            0 => span(self.location.length),
            _ => (front_size(self.location.length) + self.blocks().len() * BLOCK_SIZE) as u64,
        }
    }

    /// The blocks that contain the range.
    fn blocks(&self) -> Range<usize> {
        if self.range.is_empty() {
            return 0..0;
        }
        self.range.start as usize / BLOCK_SIZE..(self.range.end as usize).div_ceil(BLOCK_SIZE)
    }

    /// A needle that is damaged in one copy is read from the other. It stays listed until it is repaired.
    fn run_blocking(&self, volume: &Volume) -> Result<Bytes, VolumeError> {
        let outcome = self.run_in(volume, &*volume.data);
        if !matches!(outcome, Err(VolumeError::CorruptNeedle { .. })) || !volume.disk.has_twin() {
            return outcome;
        }
        let files = volume.copy_files()?;
        let mut outcomes = files.iter().map(|file| self.run_in(volume, &**file));
        outcomes
            .find(|it| !matches!(it, Err(VolumeError::CorruptNeedle { .. } | VolumeError::Disk(_))))
            .unwrap_or(outcome)
    }

    fn run_in(&self, volume: &Volume, file: &dyn DiskFile) -> Result<Bytes, VolumeError> {
        let read = |size, offset| {
            let mut buffer = Vec::new();
            Ok((file.append_at(&mut buffer, size, offset)? == size).then_some(buffer))
        };
        // A file that ends inside a committed needle has lost bytes.
        self.run(volume, &read)?.ok_or_else(|| self.corrupt(volume))
    }

    /// Reads and verifies the requested data. Returns `None` if `read` returns `None`.
    fn run(&self, volume: &Volume, read: Read<'_>) -> Result<Option<Bytes>, VolumeError> {
        let length = self.location.length as usize;
        let front_size = front_size(self.location.length);
        let range = self.range.start as usize..self.range.end as usize;
        if table_size(self.location.length) == 0 {
            let Some(whole) = read(front_size + length, self.location.offset())? else { return Ok(None) };
            self.check_front(volume, &whole)?;
            return Ok(Some(Bytes::from(whole).slice(front_size + range.start..front_size + range.end)));
        }
        let blocks = self.blocks();
        let data = blocks.start * BLOCK_SIZE..(blocks.end * BLOCK_SIZE).min(length);
        let data_offset = self.location.offset() + (front_size + data.start) as u64;
        let Some(front) = read(front_size, self.location.offset())? else { return Ok(None) };
        let Some(bytes) = read(data.len(), data_offset)? else { return Ok(None) };
        self.check_front(volume, &front)?;
        verify_blocks(&front, blocks.start, &bytes).map_err(|_| self.corrupt(volume))?;
        if range.is_empty() {
            return Ok(Some(Bytes::new()));
        }
        Ok(Some(Bytes::from(bytes).slice(range.start - data.start..range.end - data.start)))
    }

    fn check_front(&self, volume: &Volume, bytes: &[u8]) -> Result<(), VolumeError> {
        let header: NeedleHeader =
            verify_front(volume.identity, self.location.offset(), bytes).map_err(|_| self.corrupt(volume))?;
        if (header.key, header.length) != (self.fid.key, self.location.length) {
            return Err(self.corrupt(volume)); // the index is wrong: an error is better than another needle's data
        }
        if header.cookie != self.fid.cookie {
            return Err(VolumeError::NoSuchNeedle(self.fid));
        }
        Ok(())
    }

    fn corrupt(&self, volume: &Volume) -> VolumeError {
        let offset = self.location.offset();
        if !volume.is_live(self.fid.key, offset) {
            return VolumeError::NoSuchNeedle(self.fid); // the needle was deleted meanwhile, and its space freed
        }
        volume.note_damage(DamagedRange { offset, length: span(self.location.length), key: Some(self.fid.key) });
        VolumeError::CorruptNeedle { volume: volume.id(), offset }
    }
}
