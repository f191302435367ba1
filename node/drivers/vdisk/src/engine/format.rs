//! The objects of a disk (docs/formats/disk-log.md). This module does no I/O.
//!
//! ```text
//! record, segment   unit... | sealed Head | length of the sealed head u32 LE
//! unit              a block or a zstd frame | checksum
//! table             sealed page... | sealed index
//! checkpoint        sealed Checkpoint
//! sealed            version u8 | postcard body | checksum
//! ```
//!
//! Heads and indexes are last, so that an object is written in one pass. Each checksum also covers the object's name
//! and the offset, so that intact bytes from a wrong place are refused.

use meridian_types::encoding::{DecodeError, append_versioned, decode_versioned};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

use super::DiskError;

pub const BLOCK_BYTES: usize = 4096;
/// `BLOCK_BYTES`, for offsets in the disk.
pub const BLOCK: u64 = BLOCK_BYTES as u64;
pub const FRAME_BYTES: usize = 32 << 10;
const CHECKSUM_BYTES: usize = 4;
const UNIT_BYTES: u64 = BLOCK + CHECKSUM_BYTES as u64;
pub static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(Compressor::new(1).expect("a valid level"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
pub enum Kind {
    #[default]
    Record,
    Segment,
    Table,
    Checkpoint,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Checkpoint, Self::Record, Self::Segment, Self::Table];

    pub fn prefix(self) -> &'static str {
        match self {
            Self::Record => "l/",
            Self::Segment => "s/",
            Self::Table => "m/",
            Self::Checkpoint => "c/",
        }
    }
}

/// The name of an object. That of a record is also a position in the log; the default is the start of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
pub struct Name {
    pub kind: Kind,
    pub generation: u64,
    pub number: u64,
}

impl Name {
    pub fn key(self) -> String {
        format!("{}{:016x}-{:016x}", self.kind.prefix(), self.generation, self.number)
    }

    pub fn parse(key: &str) -> Option<Self> {
        let kind = Kind::ALL.into_iter().find(|kind| key.starts_with(kind.prefix()))?;
        let (generation, number) = key[kind.prefix().len()..].split_once('-')?;
        let parse = |text| u64::from_str_radix(text, 16).ok();
        Some(Self { kind, generation: parse(generation)?, number: parse(number)? }).filter(|name| name.key() == key)
    }

    pub fn next(self) -> Self {
        Self { number: self.number + 1, ..self }
    }

    pub fn damaged(self, problem: &str) -> DiskError {
        DiskError::Damaged(format!("the object {} {problem}", self.key()))
    }
}

/// Says where consecutive blocks are. Without a location, they are zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub start: u64,
    pub blocks: u64,
    pub location: Option<Location>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub object: Name,
    pub offset: u32,
    pub frame: Option<Frame>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    /// Including the checksum.
    pub bytes: u16,
    pub blocks: u8,
    /// The blocks of the frame before those of the entry.
    pub skipped: u8,
}

impl Entry {
    pub fn hole(blocks: Range<u64>) -> Self {
        Self { start: blocks.start, blocks: blocks.end - blocks.start, location: None }
    }

    pub fn end(&self) -> u64 {
        self.start + self.blocks
    }

    pub fn range(&self) -> Range<u64> {
        self.start..self.end()
    }

    /// The part within `blocks`, if there is one.
    pub fn clip(&self, blocks: Range<u64>) -> Option<Self> {
        let (start, end) = (self.start.max(blocks.start), self.end().min(blocks.end));
        (start < end).then(|| {
            let mut location = self.location;
            match &mut location {
                Some(Location { frame: Some(frame), .. }) => frame.skipped += (start - self.start) as u8,
                Some(Location { offset, .. }) => *offset += ((start - self.start) * UNIT_BYTES) as u32,
                None => {}
            }
            Self { start, blocks: end - start, location }
        })
    }

    /// The object, and those of its bytes that `decode` needs.
    pub fn span(&self) -> Option<(Name, Range<u64>)> {
        let location = self.location?;
        let length = location.frame.map_or(self.blocks * UNIT_BYTES, |frame| frame.bytes.into());
        Some((location.object, location.offset.into()..u64::from(location.offset) + length))
    }

    /// The entry's share of the stored bytes. It is positive for data, and the weights of parts add up exactly.
    pub fn weight(&self) -> u64 {
        let of_frame = |frame: Frame| u64::from(frame.bytes).div_ceil(frame.blocks.max(1).into());
        self.location.map_or(0, |location| self.blocks * location.frame.map_or(UNIT_BYTES, of_frame))
    }

    /// Verifies the blocks, and copies them to `output`. `stored` has the object's bytes from the offset `from` on.
    pub fn decode(&self, stored: &[u8], from: u64, output: &mut [u8]) -> Result<(), DiskError> {
        let Some((name, span)) = self.span() else {
            output.fill(0);
            return Ok(());
        };
        let stored = part(name, stored, span.start - from..span.end - from)?;
        if let Some(frame) = self.location.and_then(|location| location.frame) {
            let packed = verify(name, span.start, stored)?;
            let plain = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(packed, FRAME_BYTES));
            let plain = plain.map_err(|_| name.damaged("has an invalid frame"))?;
            let start = u64::from(frame.skipped) * BLOCK;
            output.copy_from_slice(part(name, &plain, start..start + self.blocks * BLOCK)?);
        } else {
            let units = stored.chunks(UNIT_BYTES as usize).zip(span.step_by(UNIT_BYTES as usize));
            for ((unit, offset), block) in units.zip(output.chunks_mut(BLOCK_BYTES)) {
                block.copy_from_slice(verify(name, offset, unit)?);
            }
        }
        Ok(())
    }
}

/// What a record says about the log. Segments have the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub previous: Name,
    /// All records up to this number were stored before this one was sent.
    pub acknowledged: u64,
    /// Of the disk, in bytes.
    pub size: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub link: Link,
    /// Later entries replace earlier ones.
    pub entries: Vec<Entry>,
}

impl Head {
    /// How many of an object's last bytes `decode` needs.
    pub fn length(name: Name, end: &[u8]) -> Result<u64, DiskError> {
        Ok(u64::from(u32::from_le_bytes(*end.last_chunk().ok_or_else(|| name.damaged("is too short"))?)) + 4)
    }

    /// `end` has the object's bytes from the offset `from` on.
    pub fn decode(name: Name, end: &[u8], from: u64) -> Result<Self, DiskError> {
        let start = (end.len() as u64).checked_sub(Self::length(name, end)?);
        let start = start.ok_or_else(|| name.damaged("has an invalid end"))?;
        unseal(name, from + start, &end[start as usize..end.len() - 4])
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The last record that is included.
    pub position: Name,
    pub size: u64,
    /// The map. The newest run is first. The tables of one run are sorted, and do not overlap.
    pub runs: Vec<Vec<Table>>,
    /// The records and segments that have live blocks, and the record at `position`.
    pub objects: BTreeMap<Name, Usage>,
}

impl Checkpoint {
    /// All objects that the checkpoint needs, with their sizes.
    pub fn needed(&self) -> impl Iterator<Item = (Name, u64)> {
        let tables = self.runs.iter().flatten().map(|table| (table.name, table.index.end));
        self.objects.iter().map(|(name, usage)| (*name, usage.bytes.into())).chain(tables)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub bytes: u32,
    pub blocks: u32,
    /// Of all entries in the head.
    pub weight: u32,
    /// The weight of those that the map still shows.
    pub live: u32,
}

impl Usage {
    /// A new object that the map does not show yet.
    pub fn new(bytes: u64, entries: &[Entry]) -> Self {
        let blocks: u64 = entries.iter().filter(|entry| entry.location.is_some()).map(|entry| entry.blocks).sum();
        let weight: u64 = entries.iter().map(Entry::weight).sum();
        Self { bytes: bytes as u32, blocks: blocks as u32, weight: weight as u32, live: 0 }
    }

    pub fn live_share(&self, of: u32) -> u64 {
        u64::from(of) * u64::from(self.live) / u64::from(self.weight.max(1))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub name: Name,
    pub blocks: Range<u64>,
    pub entries: u64,
    /// The bytes of the index, which is a list of `PageSpan`.
    pub index: Range<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageSpan {
    /// The block after the page's last entry.
    pub end: u64,
    pub bytes: Range<u64>,
}

/// A record or segment that is being filled.
pub struct Builder {
    pub name: Name,
    pub body: Vec<u8>,
    pub entries: Vec<Entry>,
    is_compressed: bool,
}

impl Builder {
    pub fn new(name: Name, is_compressed: bool, expected_bytes: usize) -> Self {
        let body = Vec::with_capacity(expected_bytes + expected_bytes / 64 + 64);
        Self { name, body, entries: Vec::new(), is_compressed }
    }

    /// Adds whole blocks. Blocks of zeros become holes.
    pub fn add(&mut self, mut start: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let frame = data[..data.len().min(FRAME_BYTES)].chunks(BLOCK_BYTES);
            let blocks = frame.take_while(|block| **block != ZEROS).count();
            if blocks == 0 {
                self.push(Entry::hole(start..start + 1));
            } else {
                self.add_frame(start, &data[..blocks * BLOCK_BYTES]);
            }
            start += blocks.max(1) as u64;
            data = &data[blocks.max(1) * BLOCK_BYTES..];
        }
    }

    fn add_frame(&mut self, start: u64, plain: &[u8]) {
        let (offset, blocks) = (self.body.len() as u32, (plain.len() / BLOCK_BYTES) as u8);
        let packed = self.is_compressed.then(|| COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(plain).ok()));
        let packed = packed.flatten().filter(|packed| packed.len() <= plain.len() / 8 * 7);
        let units = packed.as_ref().map_or(plain.chunks(BLOCK_BYTES), |packed| packed.chunks(FRAME_BYTES));
        for unit in units {
            let checksum = checksum(self.name, self.body.len() as u64, unit);
            self.body.extend_from_slice(unit);
            self.body.extend_from_slice(&checksum);
        }
        let frame = packed.map(|packed| Frame { bytes: (packed.len() + CHECKSUM_BYTES) as u16, blocks, skipped: 0 });
        self.push(Entry {
            start,
            blocks: blocks.into(),
            location: Some(Location { object: self.name, offset, frame }),
        });
    }

    /// Adds an entry, or extends the last one by it.
    pub fn push(&mut self, entry: Entry) {
        if let Some(last) = self.entries.last_mut() {
            let joined = Entry { blocks: last.blocks + entry.blocks, ..*last };
            if last.end() == entry.start && joined.clip(entry.range()) == Some(entry) {
                *last = joined;
                return;
            }
        }
        self.entries.push(entry);
    }

    pub fn finish(mut self, link: Link) -> (Head, Bytes) {
        self.entries.shrink_to_fit();
        let head = Head { link, entries: self.entries };
        let sealed = seal(self.name, &head, &mut self.body);
        self.body.extend_from_slice(&((sealed.end - sealed.start) as u32).to_le_bytes());
        (head, self.body.into_boxed_slice().into())
    }
}

/// Appends `value` to the body of an object, and returns its location there.
pub fn seal<T: Serialize + ?Sized>(name: Name, value: &T, body: &mut Vec<u8>) -> Range<u64> {
    let start = body.len();
    *body = append_versioned(std::mem::take(body), value);
    let checksum = checksum(name, start as u64, &body[start..]);
    body.extend_from_slice(&checksum);
    start as u64..body.len() as u64
}

pub fn unseal<T: DeserializeOwned>(name: Name, offset: u64, sealed: &[u8]) -> Result<T, DiskError> {
    decode_versioned(verify(name, offset, sealed)?).map_err(|error| match error {
        DecodeError::Level { .. } => {
            DiskError::Refused(format!("the object {} has a newer format: upgrade this program", name.key()))
        }
        _ => name.damaged("does not decode"),
    })
}

pub fn part(name: Name, body: &[u8], range: Range<u64>) -> Result<&[u8], DiskError> {
    body.get(range.start as usize..range.end as usize).ok_or_else(|| name.damaged("is too short"))
}

fn verify(name: Name, offset: u64, unit: &[u8]) -> Result<&[u8], DiskError> {
    match unit.split_last_chunk() {
        Some((content, found)) if *found == checksum(name, offset, content) => Ok(content),
        _ => Err(name.damaged(&format!("fails its checksum at byte {offset}"))),
    }
}

fn checksum(name: Name, offset: u64, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update([name.kind as u64, name.generation, name.number, offset].map(u64::to_le_bytes).as_flattened());
    digest.update(content);
    (digest.finalize() as u32).to_le_bytes()
}
