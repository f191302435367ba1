//! The sorted index: a file that lists the live needles (stored blobs that are not deleted) of a volume by key. Lookups
//! read this file, so the index takes almost no memory.
//!
//! ```text
//! first page, 4096 bytes: file header (kind sorted index), then
//!   64  checksum  u32  CRC32C of its position (volume, generation, offset) and of the rest of the page
//!   68  magic     "Ms", version u8 1, zero u8
//!   72  needles, bytes of their data, bytes of the volume file that they occupy: u64 each
//!   96  covered part of the index journal: position, through, stamp: u64 each
//!  120  covered part of the delete journal: position, entries, damaged entries: u64 each
//!  144  zeros
//! pages of 4096 bytes, each with 255 needles; the last one ends with zeros
//!    0  checksum  u32  as above
//!    4  zeros
//!   16  needles: key u64, offset/8 u32, length u32
//! directory: checksum u32 as above, zero u32, then the first key of each page, u64 each
//! ```
//!
//! The directory and one bit per needle are kept in memory. The bit is set if the needle was deleted after the file was
//! written. A needle is found with one read of a page. See docs/formats/volume-index.md.
//!
//! Invariants: keys are in ascending order; the first page is written only after everything else is durable, so that an
//! unfinished file is recognized; a finished file never changes.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_env::{DiskError, DiskFile, FileSystem};
use meridian_types::{NeedleKey, Timestamp};

use crate::error::invalid;
use crate::format::deletes::{Delete, DeletesPoint};
use crate::format::file_header::{self, FileHeader, FileKind, VOLUME_HEADER_SIZE};
use crate::format::index::{NeedleLocation, Total};
use crate::format::journal::{Entry, JournalPoint, NEEDLE_SIZE, decode_needle, encode_needle};
use crate::format::needle::{FileIdentity, checksum};
use crate::format::packed_file::Read;

const PAGE_SIZE: usize = 4096;
const PAGE_HEADER_SIZE: usize = 16;
const NEEDLES_IN_PAGE: usize = (PAGE_SIZE - PAGE_HEADER_SIZE) / NEEDLE_SIZE;
const DIRECTORY_HEADER_SIZE: usize = 8;
const MAGIC: [u8; 4] = *b"Ms\x01\0";
const SUMMARY_START: usize = VOLUME_HEADER_SIZE as usize;
/// Finished pages are buffered until they fill this many bytes, and then written together.
const WRITE_SIZE: usize = 1 << 20;
/// A new file is synced each time this many bytes have been written. Other syncs on the same disk then do not have to
/// wait for the whole file.
const SYNC_EVERY_BYTES: u64 = 16 << 20;

/// A pass over a volume keeps so many pages. Each node that has written to it has used a range of keys of its own.
const RECENT_PAGES_MAX: usize = 32;
const DAMAGED: &str = "a page fails its checksum";

type Page = [u8; PAGE_SIZE];

/// The positions in the index journal and in the delete journal up to which a sorted index includes their entries.
/// Recovery reads the journals from these positions on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Covered {
    pub(crate) journal: JournalPoint,
    pub(crate) deletes: DeletesPoint,
}

impl Covered {
    pub(crate) const NOTHING: Self =
        Self { journal: JournalPoint::START, deletes: DeletesPoint { position: 0, count: 0, damaged: 0 } };
}

/// An open sorted index file, with its page directory and its deletion bits in memory.
#[derive(Debug)]
pub(crate) struct SortedIndex {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    identity: FileIdentity,
    total: Total,
    covered: Covered,
    /// The first key of each page.
    firsts: Box<[u64]>,
    /// One bit per needle, set if the needle was deleted after the file was written.
    deleted: Box<[AtomicU64]>,
}

impl SortedIndex {
    /// Opens the file at `path`; `None` if it is missing, unfinished or damaged.
    pub(crate) fn open(disk: &dyn FileSystem, path: &Path, header: &FileHeader) -> Result<Option<Self>, DiskError> {
        let file = match disk.open(path) {
            Err(error) if error.is_not_found() => return Ok(None),
            opened => opened?,
        };
        let mut page = [0; PAGE_SIZE];
        let read = file.read_at(&mut page, 0)?;
        let is_ours = file_header::decode(FileKind::Sorted, &page[..read]).as_ref() == Ok(header);
        let summary = &page[SUMMARY_START..read.max(SUMMARY_START)];
        if !is_ours || !is_valid(header.identity, VOLUME_HEADER_SIZE, summary) || summary[4..8] != MAGIC {
            return Ok(None);
        }
        let (total, covered) = decode_summary(summary);
        let pages = usize::try_from(total.needles).expect("the needle count fits into usize").div_ceil(NEEDLES_IN_PAGE);
        let mut directory = vec![0; DIRECTORY_HEADER_SIZE + pages * 8];
        let position = position_of(pages);
        let read = file.read_at(&mut directory, position)?;
        if read < directory.len() || !is_valid(header.identity, position, &directory) {
            return Ok(None);
        }
        let (firsts, _) = directory[DIRECTORY_HEADER_SIZE..].as_chunks::<8>();
        let firsts = firsts.iter().map(|key| u64::from_le_bytes(*key)).collect();
        let deleted = (0..total.needles.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        let (path, identity) = (path.to_owned(), header.identity);
        Ok(Some(Self { file, path, identity, total, covered, firsts, deleted }))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The count and size of the needles that were live when the file was written.
    pub(crate) fn total(&self) -> Total {
        self.total
    }

    pub(crate) fn covered(&self) -> Covered {
        self.covered
    }

    /// The memory that this index uses, in bytes.
    pub(crate) fn memory(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&*self.firsts) + size_of_val(&*self.deleted)) as u64
    }

    /// The live needle with this key. Reads one page.
    ///
    /// # Errors
    /// `FileSystem`, also for damage.
    pub(crate) fn get(&self, key: NeedleKey) -> Result<Option<NeedleLocation>, DiskError> {
        let Some(number) = self.page_of(key) else { return Ok(None) };
        Ok(self.search(number, &self.read(number)?, key).map(|(_, location)| location))
    }

    /// Like `get`, but returns `None` instead of waiting for the device.
    pub(crate) fn get_cached(&self, key: NeedleKey) -> Option<Option<NeedleLocation>> {
        let Some(number) = self.page_of(key) else { return Some(None) };
        let mut page = [0; PAGE_SIZE];
        let is_read = self.file.read_cached_at(&mut page, position_of(number)).unwrap_or(false);
        let is_whole = is_read && is_valid(self.identity, position_of(number), &page);
        is_whole.then(|| self.search(number, &page, key).map(|(_, location)| location))
    }

    /// Used only for the table of a packed file (see `packed_file`). Each entry of that table describes a run, which is
    /// a sequence of adjacent live needles. The key of the entry is the run's offset in the volume. Returns the runs
    /// that overlap `range`. If the range starts in a gap between runs, the run before the gap is included. If it ends
    /// in a gap, the run after the gap is included. Returns `None` if `read` would have to wait for the device.
    pub(crate) fn around(&self, range: Range<u64>, read: &Read) -> Result<Option<Vec<Entry>>, DiskError> {
        let mut found = Vec::new();
        for number in self.page_of(NeedleKey(range.start)).unwrap_or(0)..self.firsts.len() {
            let mut page = [0; PAGE_SIZE];
            if !read(&*self.file, &mut page, position_of(number))? {
                return Ok(None);
            }
            if !is_valid(self.identity, position_of(number), &page) {
                return Err(invalid(&self.path, DAMAGED));
            }
            for entry in self.entries(number, &page) {
                let (start, location) = decode_needle(entry);
                if start.0 <= range.start {
                    found.clear();
                }
                found.push((start, location));
                if start.0 + u64::from(location.length) >= range.end {
                    return Ok(Some(found));
                }
            }
        }
        Ok(Some(found))
    }

    /// Marks the needles as deleted if they are in this index, and returns their count and size. The keys may be in any
    /// order; each page is read only once.
    pub(crate) fn delete(&self, deletes: &[Delete]) -> Result<Total, DiskError> {
        let mut sorted = deletes.to_vec();
        sorted.sort_unstable();
        let (mut removed, mut current) = (Total::default(), None);
        for (key, offset) in sorted {
            let Some(number) = self.page_of(key) else { continue };
            let page = match current.take() {
                Some((of, page)) if of == number => page,
                _ => self.read(number)?,
            };
            if let Some((at, location)) = self.search(number, &page, key)
                && location.offset() == offset
            {
                self.mark(at);
                removed.add(location);
            }
            current = Some((number, page));
        }
        Ok(removed)
    }

    /// Deletes the needles at and after the volume offset `end`, and returns their count and size.
    pub(crate) fn cut(&self, end: u64) -> Result<Total, DiskError> {
        let mut removed = Total::default();
        for number in 0..self.firsts.len() {
            for (at, (_, location)) in self.live(number, &self.read(number)?).filter(|(_, (_, it))| it.offset() >= end)
            {
                self.mark(at);
                removed.add(location);
            }
        }
        Ok(removed)
    }

    /// Merges the live needles of the old index `before` with the needles of `more` into a new file. The file is
    /// durable when this function returns. `more` must be sorted by key. If both contain a key, the needle of `more` is
    /// kept.
    pub(crate) fn write(
        disk: &dyn FileSystem,
        path: &Path,
        header: &FileHeader,
        covered: Covered,
        before: Option<&Self>,
        more: Vec<Entry>,
    ) -> Result<(), DiskError> {
        let mut writer = Writer::create(disk, path, header.identity)?;
        let mut more = more.into_iter().peekable();
        for (index, number) in before.iter().flat_map(|index| (0..index.firsts.len()).map(move |page| (index, page))) {
            for (_, entry) in index.live(number, &index.read(number)?) {
                while let Some(next) = more.next_if(|next| next.0 < entry.0) {
                    writer.push(next)?;
                }
                if more.peek().is_none_or(|next| next.0 != entry.0) {
                    writer.push(entry)?;
                }
            }
        }
        more.try_for_each(|next| writer.push(next))?;
        writer.finish(header, covered)?;
        disk.sync_directory(path.parent().unwrap_or(Path::new(".")))
    }

    /// The only page that can contain this key. `None` if the key is less than all keys in the file.
    fn page_of(&self, key: NeedleKey) -> Option<usize> {
        self.firsts.partition_point(|first| *first <= key.0).checked_sub(1)
    }

    fn read(&self, number: usize) -> Result<Page, DiskError> {
        let mut page = [0; PAGE_SIZE];
        let read = self.file.read_at(&mut page, position_of(number))?;
        if read == PAGE_SIZE && is_valid(self.identity, position_of(number), &page) {
            return Ok(page);
        }
        Err(invalid(&self.path, DAMAGED))
    }

    fn entries<'a>(&self, number: usize, page: &'a Page) -> &'a [[u8; NEEDLE_SIZE]] {
        let before = number * NEEDLES_IN_PAGE;
        let (entries, _) = page[PAGE_HEADER_SIZE..].as_chunks();
        &entries[..NEEDLES_IN_PAGE.min(self.total.needles as usize - before)]
    }

    /// The live needle with this key, and its number in the file.
    fn search(&self, number: usize, page: &Page, key: NeedleKey) -> Option<(usize, NeedleLocation)> {
        let entries = self.entries(number, page);
        let found = entries.binary_search_by_key(&key, |entry| decode_needle(entry).0).ok()?;
        let at = number * NEEDLES_IN_PAGE + found;
        (!self.is_deleted(at)).then(|| (at, decode_needle(&entries[found]).1))
    }

    /// The live needles of a page, with their numbers in the file.
    fn live(&self, number: usize, page: &Page) -> impl Iterator<Item = (usize, Entry)> {
        let entries = self.entries(number, page).iter().map(|entry| decode_needle(entry));
        (number * NEEDLES_IN_PAGE..).zip(entries).filter(|(at, _)| !self.is_deleted(*at))
    }

    fn is_deleted(&self, at: usize) -> bool {
        self.deleted[at / 64].load(Ordering::Relaxed) & (1 << (at % 64)) != 0
    }

    fn mark(&self, at: usize) {
        self.deleted[at / 64].fetch_or(1 << (at % 64), Ordering::Relaxed);
    }
}

/// The pages that the last lookups of one reader have read. Deletes do not change pages, so they stay valid.
#[derive(Default)]
pub(crate) struct RecentPages {
    index: Option<Arc<SortedIndex>>,
    /// With their numbers, the last one first.
    pages: VecDeque<(usize, Box<Page>)>,
}

impl RecentPages {
    /// Like `SortedIndex::get`.
    pub(crate) fn get(
        &mut self,
        index: &Arc<SortedIndex>,
        key: NeedleKey,
    ) -> Result<Option<NeedleLocation>, DiskError> {
        if self.index.as_ref().is_none_or(|known| !Arc::ptr_eq(known, index)) {
            *self = Self { index: Some(Arc::clone(index)), pages: VecDeque::new() };
        }
        let Some(number) = index.page_of(key) else { return Ok(None) };
        let page = match self.pages.iter().position(|(of, _)| *of == number).and_then(|at| self.pages.remove(at)) {
            Some((_, page)) => page,
            None => Box::new(index.read(number)?),
        };
        let found = index.search(number, &page, key);
        self.pages.truncate(RECENT_PAGES_MAX - 1);
        self.pages.push_front((number, page));
        Ok(found.map(|(_, location)| location))
    }
}

/// The file offset of a page of needles. The directory follows the last page, so `position_of(page_count)` is the
/// offset of the directory.
fn position_of(number: usize) -> u64 {
    ((number + 1) * PAGE_SIZE) as u64
}

/// Verifies the checksum in the first four bytes. It covers the other bytes and their position in the file.
fn is_valid(identity: FileIdentity, position: u64, bytes: &[u8]) -> bool {
    bytes.len() >= 8 && checksum(&[&identity.place(position), &bytes[4..]]).to_le_bytes() == bytes[..4]
}

fn seal(identity: FileIdentity, position: u64, bytes: &mut [u8]) {
    let crc = checksum(&[&identity.place(position), &bytes[4..]]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
}

fn encode_summary(total: Total, Covered { journal, deletes }: Covered) -> Vec<u8> {
    let numbers = [
        [total.needles, total.bytes, total.span],
        [journal.position, journal.through, journal.stamp.raw()],
        [deletes.position, deletes.count, deletes.damaged],
    ];
    let mut bytes = [&[0; 4][..], &MAGIC].concat();
    bytes.extend(numbers.as_flattened().iter().flat_map(|number| number.to_le_bytes()));
    bytes.resize(PAGE_SIZE - SUMMARY_START, 0);
    bytes
}

fn decode_summary(bytes: &[u8]) -> (Total, Covered) {
    let number = |at: usize| u64::from_le_bytes(bytes[8 + at * 8..][..8].try_into().expect("eight bytes"));
    let total = Total { needles: number(0), bytes: number(1), span: number(2) };
    let journal = JournalPoint { position: number(3), through: number(4), stamp: Timestamp::from_raw(number(5)) };
    let deletes = DeletesPoint { position: number(6), count: number(7), damaged: number(8) };
    (total, Covered { journal, deletes })
}

/// Writes a new sorted index file. It starts with the second page; `finish` writes the first page last.
struct Writer {
    file: Arc<dyn DiskFile>,
    identity: FileIdentity,
    /// The page that is being filled.
    page: Vec<u8>,
    /// Finished pages that are not written yet. They will be written at the file offset `position`.
    waiting: Vec<u8>,
    position: u64,
    synced: u64,
    firsts: Vec<u64>,
    total: Total,
}

impl Writer {
    fn create(disk: &dyn FileSystem, path: &Path, identity: FileIdentity) -> Result<Self, DiskError> {
        disk.remove(path)?; // a crash may have left a file with this name
        let (page, waiting, firsts, total) = (Vec::new(), Vec::new(), Vec::new(), Total::default());
        let position = position_of(0);
        Ok(Self { file: disk.create(path)?, identity, page, waiting, position, synced: position, firsts, total })
    }

    fn push(&mut self, entry: Entry) -> Result<(), DiskError> {
        if self.page.is_empty() {
            self.firsts.push(entry.0.0);
            self.page.resize(PAGE_HEADER_SIZE, 0);
        }
        self.page.extend(encode_needle(&entry));
        self.total.add(entry.1);
        if self.page.len() == PAGE_SIZE { self.end_page() } else { Ok(()) }
    }

    fn end_page(&mut self) -> Result<(), DiskError> {
        self.page.resize(PAGE_SIZE, 0);
        seal(self.identity, self.position + self.waiting.len() as u64, &mut self.page);
        self.waiting.append(&mut self.page);
        if self.waiting.len() >= WRITE_SIZE { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), DiskError> {
        self.file.write_at(&[IoSlice::new(&self.waiting)], self.position)?;
        self.position += self.waiting.len() as u64;
        self.waiting.clear();
        if self.position - self.synced >= SYNC_EVERY_BYTES {
            self.file.sync_data()?;
            self.synced = self.position;
        }
        Ok(())
    }

    fn finish(mut self, header: &FileHeader, covered: Covered) -> Result<(), DiskError> {
        if !self.page.is_empty() {
            self.end_page()?;
        }
        let mut directory = vec![0; DIRECTORY_HEADER_SIZE];
        directory.extend(self.firsts.iter().flat_map(|key| key.to_le_bytes()));
        seal(self.identity, self.position + self.waiting.len() as u64, &mut directory);
        self.waiting.append(&mut directory);
        self.flush()?;
        self.file.sync_data()?;
        let mut summary = encode_summary(self.total, covered);
        seal(self.identity, VOLUME_HEADER_SIZE, &mut summary);
        let header = file_header::encode(FileKind::Sorted, header);
        self.file.write_at(&[IoSlice::new(&header), IoSlice::new(&summary)], 0)?;
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests;
