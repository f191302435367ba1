//! The index journal: lists the needles (stored blobs) of the volume file, so that opening the volume does not require
//! a scan of that file.
//!
//! ```text
//! file header, 64 bytes (kind index), then blocks, each a multiple of 8 bytes:
//!    0  checksum  u32  CRC32C of the block's place in this file and of everything after this field
//!    4  magic     "Mi"
//!    6  kind      u8   1 needles · 2 damaged ranges
//!    7  zero      u8
//!    8  count     u32  of entries
//!   12  zero      u32
//!   16  from      u64  the previous blocks cover the volume file's bytes before `from`
//!   24  to        u64  with this block, those before `to` are covered; all of them are committed
//!   32  stamp     u64  of the last needle before `to`
//!   40  entries   needles: key u64, offset/8 u32, length u32 · ranges: offset u64, length u64, known u64, key u64
//! ```
//!
//! A gap replaces a run of deleted needles in the volume file (see `gap`). A gap is listed like a needle: its key is
//! `GAP_KEY`, and its length field holds the size of the gap divided by 8.
//!
//! A block is written after its needles are durable and before they are acknowledged. The journal of a mirror is synced
//! after each block, but the journals of this datacenter's own volumes are not. If a block is lost in a power cut, the
//! node rebuilds the block at its next start by scanning the volume file. If only the process is killed, the block
//! survives and proves that its needles were committed. `load` reports this committed length as `Loaded::recorded`.
//!
//! Invariants: blocks form a chain, in which the `from` of each block equals the `to` of the previous block; a block
//! never covers bytes that are not durable.

use std::io::IoSlice;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use meridian_env::disk::replace_file;
use meridian_env::{DiskError, DiskFile, FileSystem};
use meridian_types::{NeedleKey, Timestamp};

use crate::DamagedRange;
use crate::error::invalid;
use crate::format::file_header::{self, FileHeader, FileKind, VOLUME_HEADER_SIZE};
use crate::format::index::NeedleLocation;
use crate::format::needle::{ALIGNMENT, FileIdentity, checksum};
use crate::format::window::Window;

const BLOCK_HEADER_SIZE: usize = 40;
const MAGIC: [u8; 2] = *b"Mi";
const KIND_NEEDLES: u8 = 1;
const KIND_DAMAGED: u8 = 2;
pub(crate) const NEEDLE_SIZE: usize = 16;
const RANGE_SIZE: usize = 32;
/// Maximum number of entries in one block.
const BLOCK_ENTRIES_MAX: usize = 4096;

/// A needle in the journal, or a gap.
pub(crate) type Entry = (NeedleKey, NeedleLocation);

/// The key of a gap. It is never issued for a needle.
const GAP_KEY: NeedleKey = NeedleKey(u64::MAX);

/// The journal entry for a gap. The gap was found by a scan, or copied from another replica. The gap's header in the
/// volume file changes when the gap grows, so the original size can't be read from that header later. The entry
/// therefore records both the start and the size of the gap.
pub(crate) fn gap_entry(gap: &Range<u64>) -> Entry {
    let units = u32::try_from((gap.end - gap.start) / ALIGNMENT).expect("a volume ends at VOLUME_SIZE_MAX");
    (GAP_KEY, NeedleLocation::new(gap.start, units))
}

/// The range of an entry, if it is a gap.
pub(crate) fn as_gap((key, location): &Entry) -> Option<Range<u64>> {
    (*key == GAP_KEY).then(|| location.offset()..location.offset() + u64::from(location.length) * ALIGNMENT)
}

/// A position between two blocks of the journal, and what the blocks before it cover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JournalPoint {
    /// Offset of the next block.
    pub(crate) position: u64,
    /// The blocks before `position` cover the volume file's bytes before this offset.
    pub(crate) through: u64,
    /// The stamp (write timestamp) of the last needle before `through`.
    pub(crate) stamp: Timestamp,
}

impl JournalPoint {
    pub(crate) const START: Self =
        Self { position: VOLUME_HEADER_SIZE, through: VOLUME_HEADER_SIZE, stamp: Timestamp::ZERO };
}

/// The journal, open for appending.
#[derive(Debug)]
pub(crate) struct IndexJournal {
    file: Arc<dyn DiskFile>,
    identity: FileIdentity,
    end: JournalPoint,
    /// Entries after `through` whose block could not be written yet, because the disk was full.
    pending: Vec<Entry>,
}

/// The result of `load`.
pub(crate) struct Loaded {
    pub(crate) journal: IndexJournal,
    pub(crate) damaged: Vec<DamagedRange>,
    /// The greatest `to` of any valid block, including valid blocks after a damaged block. The volume was committed at
    /// least up to this length.
    pub(crate) recorded: u64,
    /// Whether the journal has existed since the volume was created. If not, it proves nothing about what was
    /// committed.
    pub(crate) intact: bool,
}

impl IndexJournal {
    /// Creates a journal. The file and its name are durable when the call returns.
    pub(crate) fn create(disk: &dyn FileSystem, path: &Path, header: &FileHeader) -> Result<Self, DiskError> {
        replace_file(disk, path, &file_header::encode(FileKind::Index, header))?;
        Ok(Self { file: disk.open(path)?, identity: header.identity, end: JournalPoint::START, pending: Vec::new() })
    }

    /// Reads the journal from the point `from` up to the first invalid block, and visits the needles in their order.
    /// Truncates the journal at that block. If the journal is missing or belongs to another volume, creates a new
    /// journal.
    ///
    /// # Errors
    /// `FileSystem`, also if the journal ends before `from`.
    pub(crate) fn load(
        disk: &dyn FileSystem,
        path: &Path,
        header: &FileHeader,
        from: JournalPoint,
        visit: &mut dyn FnMut(Entry),
    ) -> Result<Loaded, DiskError> {
        let file = match disk.open(path) {
            Ok(file) => file,
            Err(error) if error.is_not_found() && from == JournalPoint::START => {
                let journal = Self::create(disk, path, header)?;
                return Ok(Loaded { journal, damaged: Vec::new(), recorded: VOLUME_HEADER_SIZE, intact: false });
            }
            Err(error) => return Err(error),
        };
        let length = file.length()?;
        let found = file_header::read(FileKind::Index, &*file)?;
        if from != JournalPoint::START && (found.as_ref() != Ok(header) || length < from.position) {
            return Err(invalid(path, "the index journal was replaced"));
        }
        if found.as_ref() != Ok(header) {
            tracing::warn!(path = %path.display(), ?found, "index journal unreadable: rebuilding it from the data");
            let journal = Self::create(disk, path, header)?;
            return Ok(Loaded { journal, damaged: Vec::new(), recorded: VOLUME_HEADER_SIZE, intact: false });
        }
        let mut reader = JournalReader::at(file.clone(), header.identity, from)?;
        while reader.next(visit)? {}
        let JournalReader { mut window, end, damaged, .. } = reader;
        let journal = Self { file, identity: header.identity, end, pending: Vec::new() };
        let mut recorded = end.through;
        let mut position = end.position;
        while position < length {
            match Block::read(&mut window, header.identity, position)? {
                Some(block) => {
                    recorded = recorded.max(block.to);
                    position += block.size as u64;
                }
                None => position += ALIGNMENT,
            }
        }
        if end.position < length {
            tracing::warn!(path = %path.display(), at = end.position, length, "index journal cut at a torn block");
            journal.file.truncate(end.position)?;
        }
        Ok(Loaded { journal, damaged, recorded, intact: true })
    }

    /// Visits the needles in their order, up to the first invalid block. Returns the offset up to which the journal
    /// covers the volume file, and the damaged ranges that the journal lists. Changes nothing.
    pub(crate) fn visit(
        disk: &dyn FileSystem,
        path: &Path,
        header: &FileHeader,
        visit: &mut dyn FnMut(Entry),
    ) -> Result<(u64, Vec<DamagedRange>), DiskError> {
        let mut reader = match JournalReader::open(disk, path, header) {
            Err(error) if error.is_not_found() => return Ok((VOLUME_HEADER_SIZE, Vec::new())),
            opened => match opened? {
                None => return Ok((VOLUME_HEADER_SIZE, Vec::new())),
                Some(reader) => reader,
            },
        };
        while reader.next(visit)? {}
        Ok((reader.end.through, reader.damaged))
    }

    /// Where the journal ends.
    pub(crate) fn end(&self) -> JournalPoint {
        self.end
    }

    /// The journal covers the volume file's bytes before this offset.
    pub(crate) fn through(&self) -> u64 {
        self.end.through
    }

    /// Stamp of the last needle in the journal.
    pub(crate) fn stamp(&self) -> Timestamp {
        self.end.stamp
    }

    /// Appends entries that cover the volume file up to the offset `to`. The entries must be ordered by offset, and
    /// their needles must be durable. Returns false if the disk is full. The entries then stay in memory until the next
    /// call writes them or `forget` discards them.
    pub(crate) fn append(&mut self, entries: &[Entry], to: u64, stamp: Timestamp) -> Result<bool, DiskError> {
        self.pending.extend_from_slice(entries);
        let mut blocks = Vec::new();
        let mut from = self.end.through;
        let mut rest = self.pending.as_slice();
        while from < to {
            let (block, behind) = rest.split_at(rest.len().min(BLOCK_ENTRIES_MAX));
            let block_to = behind.first().map_or(to, |(_, location)| location.offset());
            let bytes: Vec<u8> = block.iter().flat_map(encode_needle).collect();
            let position = self.end.position + blocks.len() as u64;
            blocks.extend(self.encode_block(KIND_NEEDLES, block.len(), position, (from, block_to), stamp, &bytes));
            (from, rest) = (block_to, behind);
        }
        match self.file.write_at(&[IoSlice::new(&blocks)], self.end.position) {
            Ok(()) => {}
            Err(error) if error.is_no_space() => {
                tracing::warn!(%error, "index journal falls behind");
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        self.end.position += blocks.len() as u64;
        self.end.through = to;
        self.end.stamp = stamp;
        // Free the buffer instead of clearing it, because an index rebuild can make it very large.
        self.pending = Vec::new();
        Ok(true)
    }

    /// Discards the entries that a failed `append` left in memory. Call this function when the needles of these entries
    /// are truncated from the volume file.
    pub(crate) fn forget(&mut self) {
        self.pending.clear();
    }

    /// Records damaged ranges in the journal. They must lie before `through`.
    pub(crate) fn append_damaged(&mut self, ranges: &[DamagedRange]) -> Result<(), DiskError> {
        for group in ranges.chunks(BLOCK_ENTRIES_MAX) {
            let bytes: Vec<u8> = group.iter().flat_map(encode_range).collect();
            let span = (self.end.through, self.end.through);
            let block = self.encode_block(KIND_DAMAGED, group.len(), self.end.position, span, self.end.stamp, &bytes);
            self.file.write_at(&[IoSlice::new(&block)], self.end.position)?;
            self.end.position += block.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        self.file.sync_data()
    }

    /// Replaces the journal `before` with this one, by renaming this journal's file from `draft` to `path`. The pending
    /// entries of `before` are carried over. These are the entries that could not be written because the disk was full.
    pub(crate) fn replace(
        mut self,
        before: &mut Self,
        disk: &dyn FileSystem,
        draft: &Path,
        path: &Path,
    ) -> Result<(), DiskError> {
        self.sync()?;
        disk.rename(draft, path)?;
        disk.sync_directory(path.parent().unwrap_or(Path::new(".")))?;
        self.file = disk.open(path)?;
        self.pending = std::mem::take(&mut before.pending);
        *before = self;
        Ok(())
    }

    fn encode_block(
        &self,
        kind: u8,
        count: usize,
        position: u64,
        (from, to): (u64, u64),
        stamp: Timestamp,
        entries: &[u8],
    ) -> Vec<u8> {
        let mut block = Vec::with_capacity(BLOCK_HEADER_SIZE + entries.len());
        block.extend_from_slice(&[0; 4]);
        block.extend_from_slice(&MAGIC);
        block.extend_from_slice(&[kind, 0]);
        block.extend_from_slice(&u32::try_from(count).expect("a block is small").to_le_bytes());
        block.extend_from_slice(&[0; 4]);
        block.extend_from_slice(&from.to_le_bytes());
        block.extend_from_slice(&to.to_le_bytes());
        block.extend_from_slice(&stamp.raw().to_le_bytes());
        block.extend_from_slice(entries);
        let crc = checksum(&[&self.identity.place(position), &block[4..]]);
        block[..4].copy_from_slice(&crc.to_le_bytes());
        block
    }
}

/// Reads a journal block by block. The journal may grow meanwhile. The reader changes nothing.
pub(crate) struct JournalReader {
    file: Arc<dyn DiskFile>,
    window: Window,
    identity: FileIdentity,
    end: JournalPoint,
    damaged: Vec<DamagedRange>,
}

impl JournalReader {
    /// Returns `None` if the file is not the journal of this volume.
    pub(crate) fn open(disk: &dyn FileSystem, path: &Path, header: &FileHeader) -> Result<Option<Self>, DiskError> {
        let file = disk.open(path)?;
        let found = file_header::read(FileKind::Index, &*file)?;
        if found.as_ref() == Ok(header) {
            Self::at(file, header.identity, JournalPoint::START).map(Some)
        } else {
            Ok(None)
        }
    }

    fn at(file: Arc<dyn DiskFile>, identity: FileIdentity, end: JournalPoint) -> Result<Self, DiskError> {
        let window = Window::new(file.clone(), file.length()?);
        Ok(Self { file, window, identity, end, damaged: Vec::new() })
    }

    /// Visits the needles of the next block. Returns false at the end, or at an invalid block.
    pub(crate) fn next(&mut self, visit: &mut dyn FnMut(Entry)) -> Result<bool, DiskError> {
        let position = self.end.position;
        let mut block = Block::read(&mut self.window, self.identity, position)?;
        if block.is_none() && self.file.length()? > self.window.end() {
            self.window = Window::new(self.file.clone(), self.file.length()?);
            block = Block::read(&mut self.window, self.identity, position)?;
        }
        let Some(block) = block.filter(|block| block.from == self.end.through && block.to >= block.from) else {
            return Ok(false);
        };
        block.visit(self.window.get(position, block.size)?, visit, &mut self.damaged);
        self.end = JournalPoint { position: position + block.size as u64, through: block.to, stamp: block.stamp };
        Ok(true)
    }

    /// The blocks that were read cover the volume file's bytes before this offset.
    pub(crate) fn through(&self) -> u64 {
        self.end.through
    }
}

/// The header of a valid block.
struct Block {
    kind: u8,
    size: usize,
    from: u64,
    to: u64,
    stamp: Timestamp,
}

impl Block {
    /// The block at `position`, if there is a valid one.
    fn read(window: &mut Window, identity: FileIdentity, position: u64) -> Result<Option<Self>, DiskError> {
        let bytes = window.get(position, BLOCK_HEADER_SIZE)?;
        if bytes.len() < BLOCK_HEADER_SIZE || bytes[4..6] != MAGIC {
            return Ok(None);
        }
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let count = u32::from_le_bytes(bytes[8..12].try_into().expect("four bytes")) as usize;
        let entry_size = match bytes[6] {
            KIND_NEEDLES => NEEDLE_SIZE,
            KIND_DAMAGED => RANGE_SIZE,
            _ => return Ok(None),
        };
        if count > BLOCK_ENTRIES_MAX {
            return Ok(None);
        }
        let block = Self {
            kind: bytes[6],
            size: BLOCK_HEADER_SIZE + count * entry_size,
            from: u64_at(16),
            to: u64_at(24),
            stamp: Timestamp::from_raw(u64_at(32)),
        };
        let whole = window.get(position, block.size)?;
        let passes = whole.len() == block.size
            && checksum(&[&identity.place(position), &whole[4..]]).to_le_bytes() == whole[..4];
        Ok(passes.then_some(block))
    }

    fn visit(&self, whole: &[u8], visit: &mut dyn FnMut(Entry), damaged: &mut Vec<DamagedRange>) {
        let entries = &whole[BLOCK_HEADER_SIZE..];
        if self.kind == KIND_NEEDLES {
            entries.chunks_exact(NEEDLE_SIZE).for_each(|entry| visit(decode_needle(entry)));
        } else {
            damaged.extend(entries.chunks_exact(RANGE_SIZE).map(decode_range));
        }
    }
}

pub(crate) fn encode_needle((key, location): &Entry) -> Vec<u8> {
    let unit = u32::try_from(location.offset() / ALIGNMENT).expect("a needle's offset divided by 8 fits into u32");
    [&key.0.to_le_bytes()[..], &unit.to_le_bytes(), &location.length.to_le_bytes()].concat()
}

pub(crate) fn decode_needle(bytes: &[u8]) -> Entry {
    let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let key = NeedleKey(u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes")));
    (key, NeedleLocation::new(u64::from(u32_at(8)) * ALIGNMENT, u32_at(12)))
}

fn encode_range(range: &DamagedRange) -> Vec<u8> {
    let (known, key) = range.key.map_or((0u64, 0), |key| (1, key.0));
    [range.offset, range.length, known, key].into_iter().flat_map(u64::to_le_bytes).collect()
}

fn decode_range(bytes: &[u8]) -> DamagedRange {
    let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    DamagedRange { offset: u64_at(0), length: u64_at(8), key: (u64_at(16) == 1).then(|| NeedleKey(u64_at(24))) }
}

#[cfg(test)]
mod tests;
