//! The format of a segment (docs/formats/segments.md). Nothing here does I/O.
//!
//! ```text
//! header      128 bytes: names the volume, the layout and the segment
//! content     data segment: needles in the order of their offsets, pages of the index, first keys of the pages
//!             parity segment: a weighted sum of the contents of the data segments
//! checksums   CRC32C u32 of each 64 KiB of content
//! ```
//!
//! The index is a part of the content, so that it can be decoded too. The header and the checksums are not, because
//! a rebuilt segment computes them again.
//!
//! A needle with the same data as an earlier one of its segment may be stored as a reference: its own header, and the
//! position of that needle. A reader puts the two together.
//!
//! Invariants: needles are unchanged, so their checksums still cover their original offsets (offsets-never-move).
//! Every other checksum covers the name of the segment (segments-name-their-layout).

use std::ops::Range;

use bytes::Bytes;
use meridian_types::{Cookie, FileGeneration, LayoutId, NeedleKey, Planted, Segment, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

use crate::format::file_header::{self, FileHeader, FileKind, VOLUME_HEADER_SIZE};
use crate::format::gap;
use crate::format::needle::{
    ALIGNMENT, BLOCK_SIZE, FileIdentity, NEEDLE_HEADER_SIZE, checksum, front_size, span, table_size, verify_blocks,
    verify_front,
};
use crate::status::SegmentName;

pub(crate) const SEGMENT_HEADER_SIZE: usize = 128;
const MAGIC: &[u8; 8] = b"meridseg";
const VERSION: u32 = 1;
const PAGE_SIZE: usize = 4096;
const ENTRY_SIZE: usize = 20;
const PAGE_ENTRIES: usize = (PAGE_SIZE - 4) / ENTRY_SIZE;
/// This bit of the length in an entry says that the needle is stored as a reference.
const IS_REFERENCE: u32 = 1 << 31;
const REFERENCE_SIZE: usize = NEEDLE_HEADER_SIZE + 8;

impl SegmentName {
    pub(crate) fn parse(stem: &str) -> Option<Self> {
        let [volume, shared, local, random, index] = stem.split('.').collect::<Vec<_>>()[..] else { return None };
        let random = u64::from_str_radix(random, 16).ok()?;
        let layout = LayoutId { shared: shared.parse().ok()?, local: local.parse().ok()?, random };
        Some(Self { volume: VolumeId::from_raw(volume.parse().ok()?).ok()?, layout, index: index.parse().ok()? })
    }

    /// The checksum of the bytes at `position` of the content.
    pub(crate) fn checksum(self, position: u64, bytes: &[u8]) -> [u8; 4] {
        let random = if Planted::SegmentsOfAnyLayout.is_enabled() { 0 } else { self.layout.random };
        let (volume, random) = (self.volume.get().to_le_bytes(), random.to_le_bytes());
        checksum(&[&volume, &random, &[self.index], &position.to_le_bytes(), bytes]).to_le_bytes()
    }
}

/// The contents of the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) index: SegmentIndex,
    pub(crate) generation: FileGeneration,
    pub(crate) length: u64,
    pub(crate) hash: [u8; 32],
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let SegmentIndex { name: SegmentName { volume, layout, index }, needles, position } = self.index;
        let small = [VERSION, volume.get(), self.generation.0, layout.shared, layout.local, index.into()];
        let mut bytes = MAGIC.to_vec();
        bytes.extend(small.into_iter().flat_map(u32::to_le_bytes));
        bytes.extend([layout.random, needles, position, self.length].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend(self.hash);
        bytes.resize(SEGMENT_HEADER_SIZE - 4, 0);
        bytes.extend(checksum(&[&bytes]).to_le_bytes());
        bytes
    }

    /// `None` unless `bytes` is the intact header of the segment `name`.
    pub(crate) fn decode(name: SegmentName, bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..SEGMENT_HEADER_SIZE)?;
        let header = Self {
            index: SegmentIndex { name, needles: u64_at(bytes, 40), position: u64_at(bytes, 48) },
            generation: FileGeneration(u32_at(bytes, 16)),
            length: u64_at(bytes, 56),
            hash: bytes[64..96].try_into().expect("32 bytes"),
        };
        (header.encode() == bytes).then_some(header)
    }

    /// The position in the file of the checksum of a block.
    pub(crate) fn checksum_position(&self, block: u64) -> u64 {
        SEGMENT_HEADER_SIZE as u64 + self.length + 4 * block
    }

    pub(crate) fn file_length(&self) -> u64 {
        self.checksum_position(self.length.div_ceil(BLOCK_SIZE as u64))
    }
}

/// An entry of the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexedNeedle {
    pub key: NeedleKey,
    /// In the volume, in units of `ALIGNMENT`.
    offset: u32,
    /// In the content of its segment, in the same units.
    position: u32,
    /// Bytes of data.
    pub length: u32,
    is_reference: bool,
}

/// The fields of a needle's header that a reader checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeedleHead {
    pub cookie: Cookie,
    /// Bytes of data.
    pub length: u32,
    pub stamp: Timestamp,
}

impl IndexedNeedle {
    pub(crate) fn new(key: NeedleKey, offset: u64, position: u64, length: u32) -> Self {
        let unit = |bytes: u64| u32::try_from(bytes / ALIGNMENT).expect("a volume ends at VOLUME_SIZE_MAX");
        Self { key, offset: unit(offset), position: unit(position), length, is_reference: false }
    }

    /// Its bytes in the volume.
    pub fn in_volume(&self) -> Range<u64> {
        let offset = u64::from(self.offset) * ALIGNMENT;
        offset..offset + span(self.length)
    }

    /// Makes this the entry of a reference to `original`, and returns the reference. `bytes` are the whole needle.
    pub(crate) fn refer_to(&mut self, original: &Self, bytes: &[u8]) -> Vec<u8> {
        self.is_reference = true;
        [&bytes[..NEEDLE_HEADER_SIZE], &original.position.to_le_bytes(), &[0; 4]].concat()
    }

    /// The part of the content with its reference. It is empty if the needle is stored whole.
    pub fn reference(&self) -> Range<u64> {
        let start = self.in_segment().start;
        start..start + if self.is_reference { REFERENCE_SIZE as u64 } else { 0 }
    }

    /// Takes the bytes of `reference`, and returns the entry that leads to the data. A wrong reference is noticed
    /// later, because the checksum in its header covers the data.
    pub fn resolved(self, reference: &[u8]) -> Self {
        match reference.len() {
            REFERENCE_SIZE => Self { position: u32_at(reference, NEEDLE_HEADER_SIZE), is_reference: false, ..self },
            _ => self,
        }
    }

    /// Gives the first bytes of a `resolved` needle their own header.
    pub fn with_header(reference: &[u8], bytes: Bytes) -> Bytes {
        match reference.get(..NEEDLE_HEADER_SIZE).zip(bytes.get(NEEDLE_HEADER_SIZE..)) {
            Some((header, rest)) => [header, rest].concat().into(),
            None => bytes,
        }
    }

    /// Its bytes in the content of its segment. A reference must be `resolved` first.
    pub fn in_segment(&self) -> Range<u64> {
        let position = u64::from(self.position) * ALIGNMENT;
        position..position + span(self.length)
    }

    /// The bytes of the data in the blocks that overlap `range`.
    fn blocks(&self, range: &Range<u32>) -> Range<usize> {
        let (length, end) = (self.length as usize, range.end.min(self.length) as usize);
        if table_size(self.length) == 0 || range.start as usize >= end {
            return 0..0;
        }
        range.start as usize / BLOCK_SIZE * BLOCK_SIZE..end.next_multiple_of(BLOCK_SIZE).min(length)
    }

    /// The two parts of the content that `verify` needs for `range` of the data. The second may be empty.
    pub fn parts(&self, range: &Range<u32>) -> [Range<u64>; 2] {
        let (start, blocks) = (self.in_segment().start, self.blocks(range));
        let data = start + front_size(self.length) as u64;
        let front_end = if table_size(self.length) == 0 { data + u64::from(self.length) } else { data };
        [start..front_end, data + blocks.start as u64..data + blocks.end as u64]
    }

    /// Verifies the bytes of `parts`, and returns as much of `range` as the needle has. `None` if they are damaged.
    pub fn verify(
        &self,
        (volume, generation): (VolumeId, FileGeneration),
        range: &Range<u32>,
        [front, data]: [Bytes; 2],
    ) -> Option<(NeedleHead, Bytes)> {
        let header = verify_front(FileIdentity { volume, generation }, self.in_volume().start, &front).ok()?;
        let blocks = self.blocks(range);
        if (header.key, header.length, data.len()) != (self.key, self.length, blocks.len()) {
            return None;
        }
        let head = NeedleHead { cookie: header.cookie, length: header.length, stamp: header.stamp };
        let (start, end) = (range.start as usize, range.end.min(self.length) as usize);
        if start >= end {
            return Some((head, Bytes::new()));
        }
        if table_size(self.length) == 0 {
            return Some((head, front.slice(NEEDLE_HEADER_SIZE + start..NEEDLE_HEADER_SIZE + end)));
        }
        verify_blocks(&front, blocks.start / BLOCK_SIZE, &data).ok()?;
        Some((head, data.slice(start - blocks.start..end - blocks.start)))
    }
}

/// Where the index of a data segment is. Its entries are sorted by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentIndex {
    pub(crate) name: SegmentName,
    pub(crate) needles: u64,
    pub(crate) position: u64,
}

impl SegmentIndex {
    pub fn of(name: SegmentName, segment: &Segment) -> Self {
        let index = Self { name, needles: segment.needles, position: 0 };
        // References make the needles shorter than the row says. The index ends the content in any case.
        Self { position: segment.index_position.min(segment.length.saturating_sub(index.first_keys().end)), ..index }
    }

    fn page_count(&self) -> u64 {
        self.needles.div_ceil(PAGE_ENTRIES as u64)
    }

    /// The part of the content with all pages.
    pub fn pages(&self) -> Range<u64> {
        self.position..self.position + self.page_count() * PAGE_SIZE as u64
    }

    /// The part of the content with the first key of each page. It is empty if there is no needle.
    pub fn first_keys(&self) -> Range<u64> {
        self.pages().end..self.pages().end + if self.needles > 0 { self.page_count() * 8 + 4 } else { 0 }
    }

    /// The pages and their first keys. `needles` must be sorted by key.
    pub(crate) fn encode(&self, needles: &[IndexedNeedle]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity((self.first_keys().end - self.position) as usize);
        let seal = |bytes: &mut Vec<u8>, start: usize| {
            bytes.extend(self.name.checksum(self.position + start as u64, &bytes[start..]));
        };
        for page in needles.chunks(PAGE_ENTRIES) {
            let start = bytes.len();
            for needle in page {
                bytes.extend(needle.key.0.to_le_bytes());
                let length = needle.length | if needle.is_reference { IS_REFERENCE } else { 0 };
                bytes.extend([needle.offset, needle.position, length].into_iter().flat_map(u32::to_le_bytes));
            }
            bytes.resize(start + PAGE_SIZE - 4, 0);
            seal(&mut bytes, start);
        }
        if !needles.is_empty() {
            let start = bytes.len();
            bytes.extend(needles.chunks(PAGE_ENTRIES).flat_map(|page| page[0].key.0.to_le_bytes()));
            seal(&mut bytes, start);
        }
        bytes
    }

    fn opened<'a>(&self, position: u64, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        (self.name.checksum(position, body) == *sum).then_some(body)
    }

    /// `None` if the bytes of `first_keys` are damaged.
    pub fn decode_first_keys(&self, bytes: &[u8]) -> Option<Vec<NeedleKey>> {
        let body = if self.needles > 0 { self.opened(self.pages().end, bytes)? } else { &[] };
        let keys: Vec<NeedleKey> = body.chunks_exact(8).map(|key| NeedleKey(u64_at(key, 0))).collect();
        (keys.len() as u64 == self.page_count()).then_some(keys)
    }

    /// The part of the content with the page that has `key`, if any can have it.
    pub fn page_of(&self, first_keys: &[NeedleKey], key: NeedleKey) -> Option<Range<u64>> {
        let page = first_keys.partition_point(|first| *first <= key).checked_sub(1)?;
        let start = self.position + (page * PAGE_SIZE) as u64;
        Some(start..start + PAGE_SIZE as u64)
    }

    fn entries<'a>(&self, position: u64, page: &'a [u8]) -> Option<&'a [[u8; ENTRY_SIZE]]> {
        let before = (position - self.position) / PAGE_SIZE as u64 * PAGE_ENTRIES as u64;
        let count = self.needles.checked_sub(before)?.min(PAGE_ENTRIES as u64);
        self.opened(position, page)?.as_chunks().0.get(..count as usize)
    }

    fn entry(bytes: &[u8; ENTRY_SIZE]) -> IndexedNeedle {
        let (offset, position, length) = (u32_at(bytes, 8), u32_at(bytes, 12), u32_at(bytes, 16));
        let (length, is_reference) = (length & !IS_REFERENCE, length & IS_REFERENCE != 0);
        IndexedNeedle { key: NeedleKey(u64_at(bytes, 0)), offset, position, length, is_reference }
    }

    /// Looks for `key` in the page at `position`. The outer `None` means that the page is damaged.
    pub fn find(&self, position: u64, page: &[u8], key: NeedleKey) -> Option<Option<IndexedNeedle>> {
        let entries = self.entries(position, page)?;
        Some(entries.binary_search_by_key(&key.0, |entry| u64_at(entry, 0)).ok().map(|at| Self::entry(&entries[at])))
    }

    /// Appends the entries of the whole pages from `position` on. `None` if one is damaged.
    pub fn decode_pages(&self, position: u64, bytes: &[u8], needles: &mut Vec<IndexedNeedle>) -> Option<()> {
        for (position, page) in (position..).step_by(PAGE_SIZE).zip(bytes.chunks(PAGE_SIZE)) {
            needles.extend(self.entries(position, page)?.iter().map(Self::entry));
        }
        Some(())
    }
}

/// A part of the file of a volume, put together from its needles. The rest consists of gaps.
pub struct StreamPart {
    range: Range<u64>,
    bytes: Vec<u8>,
}

impl StreamPart {
    /// Begins the bytes of `range`. `needles` are all needles of the volume by offset, and `coding` describes it.
    /// Returns the needles that overlap the range, each of which the caller must `put`.
    pub fn new<'a>(
        volume: VolumeId,
        coding: &meridian_types::Coding,
        needles: &'a [IndexedNeedle],
        range: Range<u64>,
    ) -> (Self, &'a [IndexedNeedle]) {
        let identity = FileIdentity { volume, generation: coding.generation };
        let first = needles.partition_point(|needle| needle.in_volume().end <= range.start);
        let end = first.max(needles.partition_point(|needle| needle.in_volume().start < range.end));
        let mut part = Self { bytes: vec![0; (range.end - range.start) as usize], range };
        part.put(0, &file_header::encode(FileKind::Data, &FileHeader { identity, code: coding.code }));
        for next in first..=end {
            let from = next.checked_sub(1).map_or(VOLUME_HEADER_SIZE, |before| needles[before].in_volume().end);
            let to = needles.get(next).map_or(coding.length, |needle| needle.in_volume().start);
            // A reader may continue where a needle began that was deleted since.
            let inside = part.range.start;
            let is_inside = inside >= from + NEEDLE_HEADER_SIZE as u64 && inside.is_multiple_of(ALIGNMENT);
            let from = if is_inside { inside } else { from };
            if from + NEEDLE_HEADER_SIZE as u64 <= to {
                part.put(from, &gap::encode(identity, from, to));
            }
        }
        (part, &needles[first..end])
    }

    /// Sets the bytes from `offset` of the volume on, as far as they are in the part.
    pub fn put(&mut self, offset: u64, bytes: &[u8]) {
        let (start, end) = (offset.max(self.range.start), (offset + bytes.len() as u64).min(self.range.end));
        if start < end {
            let from = &bytes[(start - offset) as usize..(end - offset) as usize];
            self.bytes[(start - self.range.start) as usize..][..from.len()].copy_from_slice(from);
        }
    }

    pub fn finish(self) -> Bytes {
        self.bytes.into()
    }
}

#[cfg(test)]
mod tests;
