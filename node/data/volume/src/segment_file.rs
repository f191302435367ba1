//! The file of a segment on a disk of this node: how it is written, read and verified.
//!
//! Invariants: a file gets its name only after its content was read back from the device and had the expected hash
//! (verify-before-release). It never changes afterwards. Bytes are returned only after their checksum has passed
//! (decode-verified-blocks).

use std::io::IoSlice;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use meridian_env::{DiskError, DiskFile};
use meridian_types::{FileGeneration, NeedleKey, Planted, Segment};

use crate::VolumeError;
use crate::disks::{DataDisk, blocking};
use crate::format::needle::BLOCK_SIZE;
use crate::format::segment::{IndexedNeedle, NeedleHead, SEGMENT_HEADER_SIZE, SegmentHeader, SegmentIndex};
use crate::status::SegmentName;

pub(crate) const SEGMENT_ENDING: &str = ".segment";
pub(crate) const DRAFT_ENDING: &str = ".segment-draft";
const HEADER_SIZE: u64 = SEGMENT_HEADER_SIZE as u64;
const BLOCK: u64 = BLOCK_SIZE as u64;
/// The largest read that is tried on the caller's thread.
const INLINE_READ_SIZE_MAX: u64 = 256 << 10;
/// The bytes that are read back at once.
const READ_BACK_SIZE: u64 = 16 * BLOCK;

/// A needle's header and data, or `None` if the segment has no such needle.
pub(crate) type Found = Option<(NeedleHead, Bytes)>;

pub(crate) struct SegmentFile {
    pub(crate) name: SegmentName,
    pub(crate) disk: Arc<DataDisk>,
    /// `None` if the file can't be opened.
    opened: Option<(Arc<dyn DiskFile>, SegmentHeader)>,
    first_keys: OnceLock<Vec<NeedleKey>>,
    is_damaged: AtomicBool,
}

fn path_of(disk: &DataDisk, name: SegmentName, ending: &str) -> PathBuf {
    disk.directory.join(format!("{name}{ending}"))
}

impl SegmentFile {
    /// A file that can't be opened counts as damaged. Blocks.
    pub(crate) fn open(disk: &Arc<DataDisk>, name: SegmentName) -> Self {
        let open = || {
            let (file, mut first) = (disk.device.open(&path_of(disk, name, SEGMENT_ENDING)).ok()?, Vec::new());
            file.append_at(&mut first, SEGMENT_HEADER_SIZE, 0).ok()?;
            SegmentHeader::decode(name, &first).map(|header| (file, header))
        };
        let opened = open();
        let is_whole = opened.as_ref().is_some_and(|(file, it)| file.length().ok() == Some(it.file_length()));
        Self { name, disk: Arc::clone(disk), opened, first_keys: OnceLock::new(), is_damaged: (!is_whole).into() }
    }

    pub(crate) fn header(&self) -> Option<&SegmentHeader> {
        self.opened.as_ref().map(|(_, header)| header)
    }

    pub(crate) fn occupied_bytes(&self) -> u64 {
        self.header().map_or(0, SegmentHeader::file_length)
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    fn damaged(&self, cause: &dyn std::fmt::Display) -> VolumeError {
        if !self.is_damaged.swap(true, Ordering::Relaxed) {
            tracing::error!(segment = %self.name, %cause, "a segment is damaged");
        }
        VolumeError::DamagedSegment(self.name)
    }

    fn failed(&self, error: DiskError) -> VolumeError {
        if error.is_of_process() { error.into() } else { self.damaged(&error) }
    }

    fn opened(&self) -> Result<&(Arc<dyn DiskFile>, SegmentHeader), VolumeError> {
        self.opened.as_ref().ok_or(VolumeError::DamagedSegment(self.name))
    }

    /// Unverified bytes of the file. Without `may_wait`, returns `None` if they are not in the page cache.
    fn bytes(&self, position: u64, size: u64, may_wait: bool) -> Result<Option<Bytes>, VolumeError> {
        let (file, mut bytes) = (&self.opened()?.0, Vec::new());
        if size == 0 {
            return Ok(Some(Bytes::new()));
        }
        if may_wait {
            let read = file.append_at(&mut bytes, size as usize, position).map_err(|error| self.failed(error))?;
            return if read as u64 == size { Ok(Some(bytes.into())) } else { Err(self.damaged(&"it is truncated")) };
        }
        if size > INLINE_READ_SIZE_MAX {
            return Ok(None);
        }
        bytes = vec![0; size as usize];
        Ok(file.read_cached_at(&mut bytes, position).unwrap_or(false).then(|| bytes.into()))
    }

    /// The verified content in `range`, up to the end of the segment. Blocks.
    pub(crate) fn read(&self, range: Range<u64>) -> Result<Bytes, VolumeError> {
        let header = &self.opened()?.1;
        let end = range.end.min(header.length);
        if range.start >= end {
            return Ok(Bytes::new());
        }
        let (first, count) = (range.start / BLOCK, end.div_ceil(BLOCK) - range.start / BLOCK);
        let size = (count * BLOCK).min(header.length - first * BLOCK);
        let blocks = self.bytes(HEADER_SIZE + first * BLOCK, size, true)?.unwrap_or_default();
        let sums = self.bytes(header.checksum_position(first), 4 * count, true)?.unwrap_or_default();
        for (block, (bytes, sum)) in (first..).zip(blocks.chunks(BLOCK_SIZE).zip(sums.chunks(4))) {
            if self.name.checksum(block * BLOCK, bytes) != sum && !Planted::UncheckedBlocksDecoded.is_enabled() {
                return Err(self.damaged(&format_args!("block {block} fails its checksum")));
            }
        }
        Ok(blocks.slice((range.start - first * BLOCK) as usize..(end - first * BLOCK) as usize))
    }

    /// Like `read`, but from the device, and it leaves nothing in the page cache. The first range also checks that the
    /// file is still there, with its header. Blocks.
    pub(crate) fn check(&self, range: Range<u64>) -> Result<(), VolumeError> {
        let (file, header) = self.opened()?;
        let drop_cached = || file.drop_cached(range.start, HEADER_SIZE + range.end - range.start);
        drop_cached();
        if range.start == 0 {
            file.drop_cached(header.checksum_position(0), header.file_length() - header.checksum_position(0));
            self.disk.device.open(&path_of(&self.disk, self.name, SEGMENT_ENDING)).map_err(|it| self.failed(it))?;
            if self.bytes(0, HEADER_SIZE, true)?.is_none_or(|bytes| bytes != header.encode()) {
                return Err(self.damaged(&"its header has changed"));
            }
        }
        self.read(range.clone()).map(|_| drop_cached())
    }

    /// Reads and verifies as much of `range` as the data of a needle has. Without `may_wait`, returns `None` if that
    /// would wait for the device.
    pub(crate) fn needle(
        &self,
        key: NeedleKey,
        range: &Range<u32>,
        may_wait: bool,
    ) -> Result<Option<Found>, VolumeError> {
        let SegmentHeader { index, generation, .. } = &self.opened()?.1;
        let content = |part: Range<u64>| self.bytes(HEADER_SIZE + part.start, part.end - part.start, may_wait);
        let first_keys = match self.first_keys.get() {
            Some(first_keys) => first_keys,
            None => {
                let Some(bytes) = content(index.first_keys())? else { return Ok(None) };
                let decoded = index.decode_first_keys(&bytes).ok_or_else(|| self.damaged(&"its index is damaged"))?;
                self.first_keys.get_or_init(|| decoded)
            }
        };
        let Some(page) = index.page_of(first_keys, key) else { return Ok(Some(None)) };
        let Some(bytes) = content(page.clone())? else { return Ok(None) };
        let found = index.find(page.start, &bytes, key).ok_or_else(|| self.damaged(&"its index is damaged"))?;
        let Some(needle) = found else { return Ok(Some(None)) };
        let Some(reference) = content(needle.reference())? else { return Ok(None) };
        let [front, data] = needle.resolved(&reference).parts(range);
        let Some(data) = content(data)? else { return Ok(None) };
        let Some(front) = content(front)? else { return Ok(None) };
        let front = IndexedNeedle::with_header(&reference, front);
        let verified = needle.verify((self.name.volume, *generation), range, [front, data]);
        Ok(Some(Some(verified.ok_or_else(|| self.damaged(&format_args!("needle {key} fails its checksum")))?)))
    }

    /// Durable on return. Blocks.
    pub(crate) fn remove(&self) -> Result<(), DiskError> {
        let DataDisk { device, directory, .. } = &*self.disk;
        let path = path_of(&self.disk, self.name, SEGMENT_ENDING);
        self.disk.change(|| device.remove(&path).and_then(|()| device.sync_directory(directory)))
    }
}

/// A segment that is being written. Its space is reserved. If it is dropped, its file is removed.
pub struct SegmentDraft {
    name: SegmentName,
    disk: Arc<DataDisk>,
    file: Arc<dyn DiskFile>,
    length: u64,
    length_max: u64,
}

impl SegmentDraft {
    /// Blocks.
    pub(crate) fn create(disk: &Arc<DataDisk>, name: SegmentName, length_max: u64) -> Result<Self, VolumeError> {
        if disk.drafts.lock().contains_key(&name) {
            return Err(VolumeError::Exists(name.volume));
        }
        let path = path_of(disk, name, DRAFT_ENDING);
        let file = disk.change(|| disk.device.remove(&path).and_then(|()| disk.device.create(&path)))?;
        disk.drafts.lock().insert(name, length_max);
        Ok(Self { name, disk: Arc::clone(disk), file, length: 0, length_max })
    }

    /// The bytes that were written.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Appends `bytes` to the content.
    ///
    /// # Errors
    /// `Full` beyond the reserved length; `Disk`.
    pub async fn append(mut self, bytes: Bytes) -> Result<Self, VolumeError> {
        blocking(move || {
            let (position, file) = (HEADER_SIZE + self.length, &self.file);
            self.length += bytes.len() as u64;
            let left = self.length_max.checked_sub(self.length).ok_or(VolumeError::Full(self.name.volume))?;
            // The sync keeps a conversion from filling the page cache with dirty pages, which would stall clients.
            self.disk.change(|| file.write_at(&[IoSlice::new(&bytes)], position).and_then(|()| file.sync_data()))?;
            self.disk.drafts.lock().insert(self.name, left);
            Ok(self)
        })
        .await
    }

    /// Reads the content back, and makes it the durable file of `segment`. Blocks.
    pub(crate) fn finish(&self, generation: FileGeneration, segment: &Segment) -> Result<SegmentFile, VolumeError> {
        let Self { name, disk, file, length, .. } = self;
        let (mut hasher, mut sums) = (blake3::Hasher::new(), Vec::new());
        for position in (0..*length).step_by(READ_BACK_SIZE as usize) {
            let (size, mut bytes) = (READ_BACK_SIZE.min(length - position), Vec::new());
            file.drop_cached(position, HEADER_SIZE + size);
            file.append_at(&mut bytes, size as usize, HEADER_SIZE + position)?;
            hasher.update(&bytes);
            let blocks = (position..).step_by(BLOCK_SIZE).zip(bytes.chunks(BLOCK_SIZE));
            sums.extend(blocks.flat_map(|(position, block)| name.checksum(position, block)));
        }
        let is_equal = *length == segment.length && hasher.finalize() == segment.hash;
        if !is_equal && !Planted::ReleasedUnverified.is_enabled() {
            return Err(VolumeError::DamagedSegment(*name));
        }
        let index = SegmentIndex::of(*name, segment);
        let header = SegmentHeader { index, generation, length: *length, hash: segment.hash };
        disk.change(|| {
            file.write_at(&[IoSlice::new(&sums)], header.checksum_position(0))?;
            file.write_at(&[IoSlice::new(&header.encode())], 0)?;
            file.sync_data()?;
            disk.device.rename(&path_of(disk, *name, DRAFT_ENDING), &path_of(disk, *name, SEGMENT_ENDING))?;
            disk.device.sync_directory(&disk.directory)
        })?;
        let finished = SegmentFile::open(disk, *name);
        if finished.is_damaged() { Err(VolumeError::DamagedSegment(*name)) } else { Ok(finished) }
    }
}

impl Drop for SegmentDraft {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = self.disk.change(|| self.disk.device.remove(&path_of(&self.disk, self.name, DRAFT_ENDING)));
        self.disk.drafts.lock().remove(&self.name);
    }
}
