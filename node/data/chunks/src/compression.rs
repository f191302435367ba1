//! Compressed chunks (docs/formats/compressed-chunks.md): a table, followed by independent zstd blocks. This module
//! does no I/O.
//!
//! Invariants: a range is decoded from the table and its own blocks. A block decodes to exactly its known length, or
//! the read fails. With encryption, the table is authenticated too.

use std::borrow::Cow;
use std::cell::RefCell;
use std::ops::Range;

use meridian_cipher::{ChunkPosition, DataKey, stored_length, window};
use zstd::bulk::{Compressor, Decompressor};

use crate::error::ChunkError;

const VERSION: u8 = 1;
/// The plaintext of one block, in bytes.
pub(crate) const BLOCK_SIZE: usize = 64 << 10;
const LEVEL: i32 = 1;
/// Smaller bodies are not worth an attempt.
const SIZE_MIN: usize = 128;
/// A body is compressed if its first block shrinks by at least 1/`SAVED_SHARE`.
const SAVED_SHARE: usize = 8;
/// The table is encrypted like a chunk whose index has this bit, so that it has a key of its own.
const TABLE_INDEX: u32 = 1 << 31;

/// The key and the position of an encrypted chunk.
pub(crate) type Sealing<'k> = Option<(&'k DataKey, ChunkPosition)>;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(Compressor::new(LEVEL).expect("a valid level"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Whether the headers of an object say that its bytes are compressed already.
pub fn is_compressed_already(content_type: Option<&str>, content_encoding: Option<&str>) -> bool {
    const CODINGS: [&str; 5] = ["gzip", "br", "zstd", "deflate", "compress"];
    let essence = content_type.and_then(|text| text.split(';').next()).unwrap_or_default().trim().to_ascii_lowercase();
    // `video/mp2t` is missing, because clients also send it for TypeScript.
    let is_type = match essence.split_once('/').unwrap_or_default() {
        ("image", kind) => matches!(kind, "jpeg" | "png" | "gif" | "webp" | "avif" | "heic"),
        ("video", kind) => matches!(kind, "mp4" | "mpeg" | "webm" | "quicktime" | "x-matroska"),
        ("audio", kind) => matches!(kind, "mpeg" | "mp4" | "aac" | "ogg" | "flac"),
        ("application", kind) => {
            matches!(kind, "zip" | "gzip" | "x-gzip" | "zstd" | "x-xz" | "x-bzip2" | "x-7z-compressed")
        }
        _ => false,
    };
    is_type || content_encoding.is_some_and(|list| list.split(',').any(|coding| CODINGS.contains(&coding.trim())))
}

/// `None` unless the block shrinks.
fn compress_block(block: &[u8]) -> Option<Vec<u8>> {
    COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(block)).ok().filter(|compressed| compressed.len() < block.len())
}

/// The compressed first block of a body, if the body is worth compressing.
pub(crate) fn probe(start: &[u8]) -> Option<Vec<u8>> {
    let block = Some(&start[..start.len().min(BLOCK_SIZE)]).filter(|block| block.len() >= SIZE_MIN)?;
    compress_block(block).filter(|compressed| compressed.len() <= block.len() - block.len() / SAVED_SHARE)
}

/// Compresses a chunk. `first` is the result of `probe` for it, if there is one.
pub(crate) fn compress(plain: &[u8], mut first: Option<Vec<u8>>) -> Vec<u8> {
    let table = table_length(plain.len() as u32) as usize;
    let mut chunk = Vec::with_capacity(table + plain.len());
    chunk.resize(table, VERSION);
    for (number, block) in plain.chunks(BLOCK_SIZE).enumerate() {
        chunk.extend_from_slice(first.take().or_else(|| compress_block(block)).as_deref().unwrap_or(block));
        let end = (chunk.len() - table) as u32;
        chunk[1 + 4 * number..][..4].copy_from_slice(&end.to_le_bytes());
    }
    chunk
}

fn table_length(plain_length: u32) -> u32 {
    1 + 4 * plain_length.div_ceil(BLOCK_SIZE as u32)
}

fn of_table(position: ChunkPosition) -> ChunkPosition {
    ChunkPosition { index: position.index | TABLE_INDEX, ..position }
}

/// Encrypts the result of `compress` for a chunk of `plain_length` bytes.
pub(crate) fn seal(chunk: &[u8], plain_length: u32, key: &DataKey, position: ChunkPosition) -> Vec<u8> {
    let (table, blocks) = chunk.split_at(table_length(plain_length) as usize);
    let mut sealed = key.chunk(position, blocks.len() as u32).seal(blocks);
    let table = key.chunk(of_table(position), table.len() as u32).seal(table);
    sealed.reserve_exact(table.len());
    sealed.splice(..0, table);
    sealed
}

/// Returns `range` of a text of `length` bytes. `stored` holds these bytes, or the encrypted blocks around them.
fn open<'s>(stored: &'s [u8], range: Range<u32>, length: u32, sealing: Sealing<'_>) -> Option<Cow<'s, [u8]>> {
    match sealing {
        None => (stored.len() == range.len()).then_some(stored.into()),
        Some((key, position)) => key.chunk(position, length).open(&window(range, length)?, stored).ok().map(Cow::from),
    }
}

pub(crate) fn damaged() -> ChunkError {
    ChunkError::Storage("a compressed chunk can't be decoded".to_owned())
}

/// Where the blocks of a chunk are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockTable {
    plain_length: u32,
    is_sealed: bool,
    /// The start of each block behind the table, and the end of the last one.
    bounds: Vec<u32>,
}

impl BlockTable {
    /// The number of bytes that the table takes at the start of the needle.
    pub(crate) fn stored_length(plain_length: u32, is_sealed: bool) -> u32 {
        let length = table_length(plain_length);
        stored_length(length).filter(|_| is_sealed).unwrap_or(length)
    }

    pub(crate) fn decode(stored: &[u8], plain_length: u32, sealing: Sealing<'_>) -> Result<Self, ChunkError> {
        let (length, sealing) = (table_length(plain_length), sealing.map(|(key, position)| (key, of_table(position))));
        let table = open(stored, 0..length, length, sealing).filter(|table| table[0] == VERSION).ok_or_else(damaged)?;
        let ends = table[1..].as_chunks().0.iter().map(|end| u32::from_le_bytes(*end));
        let bounds: Vec<u32> = std::iter::once(0).chain(ends).collect();
        let is_valid = bounds.windows(2).all(|pair| pair[0] < pair[1] && pair[1] - pair[0] <= BLOCK_SIZE as u32);
        is_valid.then_some(Self { plain_length, is_sealed: sealing.is_some(), bounds }).ok_or_else(damaged)
    }

    /// The numbers of the blocks that hold `plain`, their bytes behind the table, and the length of all blocks.
    fn blocks(&self, plain: &Range<u32>) -> (Range<usize>, Range<u32>, u32) {
        let (first, end) = (plain.start as usize / BLOCK_SIZE, (plain.end as usize).div_ceil(BLOCK_SIZE));
        (first..end, self.bounds[first]..self.bounds[end], self.bounds[self.bounds.len() - 1])
    }

    /// The bytes of the needle that are needed for `plain`, which must be a non-empty range of the chunk.
    pub(crate) fn stored_range(&self, plain: &Range<u32>) -> Range<u32> {
        let ((_, range, length), table) = (self.blocks(plain), Self::stored_length(self.plain_length, self.is_sealed));
        let range = window(range.clone(), length).filter(|_| self.is_sealed).map_or(range, |window| window.stored);
        table + range.start..table + range.end
    }

    /// Decodes `plain` from the bytes of its `stored_range`.
    pub(crate) fn read(&self, plain: &Range<u32>, stored: &[u8], sealing: Sealing<'_>) -> Result<Vec<u8>, ChunkError> {
        let (numbers, range, length) = self.blocks(plain);
        let blocks = open(stored, range.clone(), length, sealing).ok_or_else(damaged)?;
        let (mut bytes, mut buffer) = (Vec::with_capacity(plain.len()), Vec::new());
        for number in numbers {
            let [from, to] = [number, number + 1].map(|bound| (self.bounds[bound] - range.start) as usize);
            let (start, mut block) = (number * BLOCK_SIZE, &blocks[from..to]);
            let size = BLOCK_SIZE.min(self.plain_length as usize - start);
            if block.len() != size {
                buffer.resize(size, 0);
                let decoded = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress_to_buffer(block, &mut buffer[..]));
                decoded.ok().filter(|decoded| *decoded == size).ok_or_else(damaged)?;
                block = &buffer;
            }
            bytes.extend_from_slice(
                &block[(plain.start as usize).saturating_sub(start)..size.min(plain.end as usize - start)],
            );
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use meridian_env::Random;
    use meridian_types::{Cookie, Fid, NeedleKey, VolumeId};

    use super::*;

    fn position() -> ChunkPosition {
        let fid = Fid { volume: VolumeId::from_raw(257).unwrap(), key: NeedleKey(1), cookie: Cookie(2) };
        ChunkPosition { fid, part: 0, index: 0 }
    }

    /// Text, except that the second block is random.
    fn content(length: usize) -> Vec<u8> {
        let mut random = Random::new(1);
        (0..length).map(|at| random.below(if at / BLOCK_SIZE == 1 { 256 } else { 4 }) as u8).collect()
    }

    fn read(needle: &[u8], length: u32, range: Range<u32>, sealing: Sealing<'_>) -> Option<Vec<u8>> {
        let table = &needle[..BlockTable::stored_length(length, sealing.is_some()) as usize];
        let table = BlockTable::decode(table, length, sealing).ok()?;
        let stored = table.stored_range(&range);
        assert!(range.len() > 1 || stored.len() <= 2 * BLOCK_SIZE + 32, "it reads more than its block");
        table.read(&range, needle.get(stored.start as usize..stored.end as usize)?, sealing).ok()
    }

    #[test]
    fn every_range_is_read_from_its_own_blocks() {
        let key = DataKey::new([1; 32]);
        for length in [1, 200, 65_536, 65_537, 600_000] {
            let plain = content(length as usize);
            let compressed = compress(&plain, probe(&plain));
            let sealed = seal(&compressed, length, &key, position());
            let points = [0, 1, 65_535, 65_536, 65_537, 140_000, length - 1, length];
            let ranges = points.into_iter().flat_map(|start| points.map(|end| start..end));
            for range in ranges.filter(|range| !range.is_empty() && range.end <= length) {
                let expected = Some(plain[range.start as usize..range.end as usize].to_vec());
                assert!(read(&compressed, length, range.clone(), None) == expected, "{range:?} of {length}");
                assert!(read(&sealed, length, range, Some((&key, position()))) == expected);
            }
        }
    }

    #[test]
    fn damage_never_changes_the_length_and_is_detected_under_encryption() {
        let (key, compressed) = (DataKey::new([1; 32]), compress(&content(500), None));
        for (needle, sealing) in
            [(seal(&compressed, 500, &key, position()), Some((&key, position()))), (compressed, None)]
        {
            for bit in 0..needle.len() * 8 {
                let mut flipped = needle.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(read(&flipped, 500, 0..500, sealing).is_none_or(|it| it.len() == 500 && sealing.is_none()));
            }
        }
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(compress(b"abc", None), b"\x01\x03\0\0\0abc");
        let repeated = b"\x01\x0a\0\0\0\x28\xb5\x2f\xfd\x20\xc8\x43\x06\x00a";
        assert_eq!(read(repeated, 200, 0..200, None).unwrap(), [b'a'; 200]);
    }

    #[test]
    fn random_bytes_and_compressed_types_are_left_alone() {
        let plain = content(2 * BLOCK_SIZE);
        assert!(probe(&plain).is_some() && probe(&plain[BLOCK_SIZE..]).is_none() && probe(&plain[..100]).is_none());
        assert!(is_compressed_already(Some("Image/JPEG; q=1"), None) && is_compressed_already(None, Some("x, gzip")));
        assert!(!is_compressed_already(Some("image/svg+xml"), Some("aws-chunked")));
    }
}
