//! Buffers random writes to a large file in small pages. The pages use the memory that was reserved for whole parts.
//!
//! A file is divided into parts of equal size, as for an S3 multipart upload. Initially, the first write to a part
//! reserves memory for the whole part, because most files are written sequentially. A program that writes in random
//! places would exhaust the process's memory budget after a few writes. Each time, the file would have to be committed
//! to the store to free memory. To avoid this, the file keeps its reservations, and uses them for small pages:
//!
//! ```text
//!   reservations   ████████ ████████ ████████ ████████      of one part each
//!                  pages that were written    │ parts that are put together and sent
//! ```
//!
//! Invariants: the pages and the parts being sent together never need more memory than is reserved. A file that is
//! being stored therefore never waits for memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::Part;
use crate::extents::Extents;
use crate::write_buffer::Reservation;

/// Minimum number of buffered parts for a switch to pages. A commit uses some of the reserved memory to assemble parts.
/// With fewer reservations than this, too little memory would remain for pages.
const PARTS_MIN: usize = 4;
/// The fraction `1 / SENDING_SHARE` of the reservations is kept for assembling parts.
const SENDING_SHARE: usize = 8;
const PAGES_IN_PART: u64 = 512;

pub(super) struct ScatteredWrites {
    part_size: u64,
    page_size: u64,
    /// The pages by their number in the file. Each has `page_size` bytes, even if only some of them were written.
    pages: BTreeMap<u64, Box<[u8]>>,
    /// The ranges of the file that were written.
    written: Extents,
    reservations: Vec<Reservation>,
}

impl ScatteredWrites {
    /// Converts the parts to pages if there are enough parts and they are at most half full.
    pub fn of(parts: &mut BTreeMap<u32, Part>, part_size: u64) -> Option<Self> {
        let page_size = (part_size / PAGES_IN_PART).max(1);
        let used: u64 = parts.values().map(|part| part.written.pages(page_size) * page_size).sum();
        if parts.len() < PARTS_MIN || used > parts.len() as u64 * part_size / 2 {
            return None;
        }
        let mut scattered = Self {
            part_size,
            page_size,
            pages: BTreeMap::new(),
            written: Extents::default(),
            reservations: Vec::new(),
        };
        for (index, Part { data, written, reservation }) in std::mem::take(parts) {
            let start = u64::from(index) * part_size;
            for piece in written.within(0..part_size) {
                scattered.write(start + piece.start, &data[piece.start as usize..piece.end as usize]);
            }
            scattered.reservations.push(reservation);
        }
        Some(scattered)
    }

    /// Adds the memory of one more part.
    pub fn add(&mut self, reservation: Reservation) {
        self.reservations.push(reservation);
    }

    pub fn reservations(&self) -> &[Reservation] {
        &self.reservations
    }

    /// How many parts may be assembled and sent at the same time.
    pub fn sending_max(&self) -> usize {
        (self.reservations.len() / SENDING_SHARE).max(1)
    }

    /// Whether `range` can be written without further memory.
    pub fn has_room(&self, range: &Range<u64>) -> bool {
        let numbers = range.start / self.page_size..range.end.div_ceil(self.page_size);
        let new = (numbers.end - numbers.start) - self.pages.range(numbers).count() as u64;
        let room = (self.reservations.len() - self.sending_max()) as u64 * self.part_size;
        (self.pages.len() as u64 + new) * self.page_size <= room
    }

    pub fn write(&mut self, offset: u64, data: &[u8]) {
        let (mut at, mut rest) = (offset, data);
        while !rest.is_empty() {
            let start = (at % self.page_size) as usize;
            let (piece, behind) = rest.split_at(rest.len().min(self.page_size as usize - start));
            let empty = || vec![0; self.page_size as usize].into_boxed_slice();
            let page = self.pages.entry(at / self.page_size).or_insert_with(empty);
            page[start..start + piece.len()].copy_from_slice(piece);
            (at, rest) = (at + piece.len() as u64, behind);
        }
        self.written.insert(offset..at);
    }

    /// Copies the written bytes of `range` into `bytes`. `bytes[0]` corresponds to the file offset `range.start`.
    pub fn copy_to(&self, range: &Range<u64>, bytes: &mut [u8]) {
        for written in self.written.within(range.clone()) {
            let mut at = written.start;
            while at < written.end {
                let start = at % self.page_size;
                let length = (self.page_size - start).min(written.end - at);
                let position = (at - range.start) as usize;
                let page = &self.pages[&(at / self.page_size)];
                bytes[position..position + length as usize]
                    .copy_from_slice(&page[start as usize..(start + length) as usize]);
                at += length;
            }
        }
    }

    /// The subranges of `range` that were not written.
    pub fn gaps(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.written.gaps(range)
    }

    /// The indexes of the parts that contain written bytes.
    pub fn parts(&self) -> BTreeSet<u32> {
        let written = self.written.within(0..u64::MAX);
        written.into_iter().flat_map(|range| part_numbers(&range, self.part_size)).collect()
    }

    /// Discards everything after the new end of the file.
    pub fn truncate(&mut self, size: u64) {
        self.written.truncate(size);
        self.pages.split_off(&size.div_ceil(self.page_size));
    }
}

fn part_numbers(range: &Range<u64>, part_size: u64) -> Range<u32> {
    (range.start / part_size) as u32..range.end.div_ceil(part_size) as u32
}
