//! The layout of an encrypted chunk's blocks. This module only computes lengths and ranges, so it needs no key.
//!
//! ```text
//! block 0: up to 65,536 bytes, tag 16 | block 1 | … | the last block: the rest, tag 16
//! ```
//!
//! Blocks are small enough that reading a small range is cheap, and large enough that the tags take only 0.02% of the
//! space.
//!
//! Invariants: every block except the last is full; no block is empty; the plain length determines the stored length
//! and vice versa.

use std::ops::Range;

/// The number of plaintext bytes in a full block.
pub const BLOCK_SIZE: u32 = 64 << 10;
/// Overhead of each block.
pub const TAG_SIZE: u32 = 16;
const FRAME_SIZE: u32 = BLOCK_SIZE + TAG_SIZE;

/// The stored length of a chunk whose plaintext has `plain` bytes. `None` if the result does not fit into a `u32`.
pub fn stored_length(plain: u32) -> Option<u32> {
    plain.checked_add(plain.div_ceil(BLOCK_SIZE).checked_mul(TAG_SIZE)?)
}

/// The plaintext length of a chunk that is stored in `stored` bytes. `None` if no chunk can have that stored length.
pub fn plain_length(stored: u32) -> Option<u32> {
    let blocks = stored.div_ceil(FRAME_SIZE);
    let last = stored % FRAME_SIZE;
    if last > 0 && last <= TAG_SIZE {
        return None;
    }
    Some(stored - blocks * TAG_SIZE)
}

/// The part of a stored chunk that must be read to decrypt a requested range of the plaintext.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Window {
    /// The byte range to read from the stored chunk. It consists of whole blocks.
    pub stored: Range<u32>,
    /// The number of the first block in `stored`.
    pub first_block: u32,
    /// How many plain bytes of the first block precede the requested range.
    pub skip: u32,
    /// The length of the requested range, in plain bytes.
    pub take: u32,
}

/// Finds the blocks that contain `range` of a chunk's plaintext. `plain` is the length of the whole plaintext. `None`
/// if the range is empty or extends beyond the end of the chunk.
pub fn window(range: Range<u32>, plain: u32) -> Option<Window> {
    if range.start >= range.end || range.end > plain {
        return None;
    }
    let stored = stored_length(plain)?;
    let first_block = range.start / BLOCK_SIZE;
    let behind = range.end.div_ceil(BLOCK_SIZE); // the first block after the range
    let start = first_block * FRAME_SIZE;
    let end = behind.checked_mul(FRAME_SIZE).map_or(stored, |end| end.min(stored));
    Some(Window {
        stored: start..end,
        first_block,
        skip: range.start - first_block * BLOCK_SIZE,
        take: range.end - range.start,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn encrypted_lengths_match_the_format() {
        for (plain, stored) in
            [(0, 0), (1, 17), (65_535, 65_551), (65_536, 65_552), (65_537, 65_569), (4 << 20, (4 << 20) + 1024)]
        {
            assert_eq!((stored_length(plain), plain_length(stored)), (Some(stored), Some(plain)));
        }
        for none in [1, 16, FRAME_SIZE + 1, FRAME_SIZE + 16, u32::MAX / FRAME_SIZE * FRAME_SIZE + 1] {
            assert_eq!(plain_length(none), None, "{none}");
        }
        assert_eq!(stored_length(u32::MAX), None);
    }

    #[test]
    fn ranges_map_to_the_needed_blocks() {
        let chunk = 3 * BLOCK_SIZE + 5;
        let of = |start, end| window(start..end, chunk).unwrap();
        assert_eq!(of(0, 1), Window { stored: 0..FRAME_SIZE, first_block: 0, skip: 0, take: 1 });
        let edge = of(BLOCK_SIZE - 1, BLOCK_SIZE + 1);
        assert_eq!(edge, Window { stored: 0..2 * FRAME_SIZE, first_block: 0, skip: BLOCK_SIZE - 1, take: 2 });
        let last = of(3 * BLOCK_SIZE + 1, chunk);
        assert_eq!(last, Window { stored: 3 * FRAME_SIZE..3 * FRAME_SIZE + 21, first_block: 3, skip: 1, take: 4 });
        assert_eq!(window(0..chunk + 1, chunk), None);
        assert_eq!(window(7..7, chunk), None);
    }

    proptest! {
        #[test]
        fn plain_and_encrypted_lengths_determine_each_other(plain in 0u32..=(16 << 20)) {
            prop_assert_eq!(plain_length(stored_length(plain).unwrap()), Some(plain));
        }

        #[test]
        fn block_window_covers_its_range_with_at_most_two_extra_blocks(plain in 1u32..=(4 << 20), a: u32, b: u32) {
            let (a, b) = (a % (plain + 1), b % (plain + 1));
            let range = a.min(b)..a.max(b);
            match window(range.clone(), plain) {
                None => prop_assert!(range.is_empty()),
                Some(window) => {
                    let held = plain_length(window.stored.end - window.stored.start).unwrap();
                    prop_assert!(window.skip < BLOCK_SIZE && window.skip + window.take <= held);
                    prop_assert!(held < window.take + 2 * BLOCK_SIZE);
                    prop_assert_eq!(window.first_block * BLOCK_SIZE + window.skip, range.start);
                }
            }
        }
    }
}
