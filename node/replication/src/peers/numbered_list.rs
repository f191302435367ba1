//! A list with one row for each volume, of which other nodes keep copies. Only changes are sent, in pages
//! (no-message-grows-with-the-store). Pure.
//!
//! The list numbers its changes, and each row keeps the number of its last one. A page has the rows after the number
//! that a copy has reached. The copy sets them aside until the last page arrives, which carries a hash of all rows.
//!
//! Invariant: a copy shows only rows that the list has had at one moment, because it takes changes only if the result
//! has the list's hash. Pages may be lost, late or repeated, and may come from different nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use meridian_wire::limits::page_size;
use meridian_wire::replication::{ListCursor, ListPage, ListRow};
use prost::Message;

/// The most removed rows that a list remembers. A copy that has missed an earlier removal gets the whole list.
const REMOVED_MAX: usize = if cfg!(test) { 3 } else { 16_384 };
/// What a row adds to a page besides its value, at most.
const ROW_OVERHEAD: usize = 16;
/// A caller gives up after so many pages. They have room for a hundred million files.
pub(crate) const PAGES_MAX: usize = 16_384;

/// The values by the raw id of their volume.
pub(crate) type Rows = BTreeMap<u32, Bytes>;

pub(crate) fn row_hash(volume: u32, value: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(value, volume.into())
}

pub(crate) fn encoded(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(crate) struct NumberedList {
    id: u64,
    sequence: u64,
    hash: u64,
    rows: Rows,
    /// The number of the last change of each row, and the reverse. Both include the removed rows.
    sequences: BTreeMap<u32, u64>,
    by_sequence: BTreeMap<u64, u32>,
    removed: BTreeSet<u64>,
}

impl Default for NumberedList {
    fn default() -> Self {
        let (rows, sequences, by_sequence, removed) = Default::default();
        Self {
            id: 1 + meridian_env::entropy::below(u64::MAX),
            sequence: 0,
            hash: 0,
            rows,
            sequences,
            by_sequence,
            removed,
        }
    }
}

impl NumberedList {
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Sets or removes a row. Returns whether that is a change.
    pub fn set(&mut self, volume: u32, value: Option<Bytes>) -> bool {
        if self.rows.get(&volume) == value.as_ref() {
            return false;
        }
        self.hash = rehashed(self.hash, volume, self.rows.get(&volume), value.as_ref());
        self.sequence += 1;
        if let Some(earlier) = self.sequences.insert(volume, self.sequence) {
            self.by_sequence.remove(&earlier);
            self.removed.remove(&earlier);
        }
        self.by_sequence.insert(self.sequence, volume);
        self.removed.extend(value.is_none().then_some(self.sequence));
        put(&mut self.rows, volume, value);
        if self.removed.len() > REMOVED_MAX
            && let Some(volume) = self.removed.pop_first().and_then(|oldest| self.by_sequence.remove(&oldest))
        {
            self.sequences.remove(&volume);
        }
        true
    }

    /// Replaces all rows. Returns the volumes that have changed.
    pub fn set_all(&mut self, rows: Rows) -> Vec<u32> {
        let gone: Vec<u32> = self.rows.keys().copied().filter(|volume| !rows.contains_key(volume)).collect();
        let all =
            gone.into_iter().map(|volume| (volume, None)).chain(rows.into_iter().map(|(it, value)| (it, Some(value))));
        all.filter_map(|(volume, value)| self.set(volume, value).then_some(volume)).collect()
    }

    /// The next changes for the copy that has sent `cursor`.
    pub fn page(&self, cursor: ListCursor) -> ListPage {
        self.page_of(cursor, page_size())
    }

    fn page_of(&self, cursor: ListCursor, size_max: usize) -> ListPage {
        let after = match cursor {
            ListCursor { hash, .. } if hash == self.hash => self.sequence,
            ListCursor { list, sequence, .. } if list == self.id => sequence.min(self.sequence),
            _ => 0,
        };
        let (list, through, hash, mut size) = (self.id, self.sequence, self.hash, 0);
        let mut page = ListPage { list, after, through, rows: Vec::new(), is_last: true, hash };
        for (sequence, volume) in self.by_sequence.range(after + 1..) {
            if size >= size_max {
                (page.through, page.is_last) = (sequence - 1, false);
                break;
            }
            let value = self.rows.get(volume).cloned();
            size += ROW_OVERHEAD + value.as_ref().map_or(0, Bytes::len);
            page.rows.push(ListRow { volume: *volume, value });
        }
        page
    }
}

fn rehashed(hash: u64, volume: u32, before: Option<&Bytes>, after: Option<&Bytes>) -> u64 {
    let of = |value: Option<&Bytes>| value.map_or(0, |value| row_hash(volume, value));
    hash.wrapping_sub(of(before)).wrapping_add(of(after))
}

fn put(rows: &mut Rows, volume: u32, value: Option<Bytes>) {
    match value {
        Some(value) => rows.insert(volume, value),
        None => rows.remove(&volume),
    };
}

/// Another node's `NumberedList`.
#[derive(Default)]
pub(crate) struct ListCopy {
    cursor: ListCursor,
    rows: Arc<Rows>,
    pending: Option<Pending>,
}

/// The pages that have arrived since the copy was last complete.
#[derive(Default)]
struct Pending {
    /// They began at the start of the list, and so replace all rows.
    is_whole: bool,
    rows: BTreeMap<u32, Option<Bytes>>,
}

impl ListCopy {
    /// What the next request sends.
    pub fn cursor(&self) -> ListCursor {
        self.cursor
    }

    /// The rows when the copy was last complete.
    pub fn rows(&self) -> &Arc<Rows> {
        &self.rows
    }

    /// Takes a page. If the copy is then at least as new as that page's list was, returns the volumes that have
    /// changed. `None` means that a further page is needed.
    pub fn take(&mut self, page: &ListPage) -> Option<Vec<u32>> {
        let is_same_list = page.list == self.cursor.list;
        if is_same_list && page.through < self.cursor.sequence {
            return (page.is_last && self.pending.is_none()).then(Vec::new);
        }
        if page.is_last && page.hash == self.cursor.hash {
            (self.cursor.list, self.cursor.sequence, self.pending) = (page.list, page.through, None);
            return Some(Vec::new());
        }
        if !is_same_list && page.after == 0 {
            self.pending = Some(Pending { is_whole: true, rows: BTreeMap::new() });
        } else if !is_same_list || page.after > self.cursor.sequence {
            return None;
        }
        (self.cursor.list, self.cursor.sequence) = (page.list, page.through);
        // A slice would keep the whole message in memory.
        let rows = page.rows.iter().map(|row| (row.volume, row.value.as_deref().map(Bytes::copy_from_slice)));
        self.pending.get_or_insert_default().rows.extend(rows);
        if page.is_last { self.complete(page.hash) } else { None }
    }

    fn complete(&mut self, expected: u64) -> Option<Vec<u32>> {
        let Pending { is_whole, rows: mut changes } = self.pending.take()?;
        for volume in self.rows.keys().take_while(|_| is_whole) {
            changes.entry(*volume).or_default();
        }
        changes.retain(|volume, value| self.rows.get(volume) != value.as_ref());
        let rehash = |hash, (volume, value): (&u32, &Option<Bytes>)| {
            rehashed(hash, *volume, self.rows.get(volume), value.as_ref())
        };
        if changes.iter().fold(self.cursor.hash, rehash) != expected {
            (self.cursor.list, self.cursor.sequence) = (0, 0); // a removal was missed, so request the whole list
            return None;
        }
        let (changed, rows) = (changes.keys().copied().collect(), Arc::make_mut(&mut self.rows));
        changes.into_iter().for_each(|(volume, value)| put(rows, volume, value));
        self.cursor.hash = expected;
        Some(changed)
    }
}

#[cfg(test)]
mod tests {
    use meridian_env::Random;

    use super::*;

    /// Brings the copy up to date. Returns the sizes of the pages.
    fn copy_to(copy: &mut ListCopy, list: &NumberedList) -> Vec<usize> {
        let mut sizes = Vec::new();
        while sizes.len() < PAGES_MAX {
            let page = list.page(copy.cursor());
            sizes.push(page.encoded_len());
            if copy.take(&page).is_some() {
                assert!(**copy.rows() == list.rows);
                return sizes;
            }
        }
        panic!("the copy never became complete");
    }

    #[test]
    fn the_files_of_300_000_coded_volumes_travel_in_small_pages_and_only_once() {
        let (mut list, mut other, mut copy) = (NumberedList::default(), NumberedList::default(), ListCopy::default());
        let size = if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { 1200 } else { 120 };
        let files = Bytes::from(vec![7; size]);
        list.set_all((0..300_000).map(|volume| (volume, files.clone())).collect());
        let sizes = copy_to(&mut copy, &list);
        assert!(sizes.len() > 60 && sizes.iter().all(|size| *size < 1 << 20), "{sizes:?}");
        assert!(matches!(copy_to(&mut copy, &list)[..], [..40]), "nothing has changed");
        list.set(77, None);
        list.set(78, Some(Bytes::from_static(b"damaged")));
        assert!(matches!(copy_to(&mut copy, &list)[..], [..80]));
        other.set_all(list.rows.clone());
        assert!(matches!(copy_to(&mut copy, &other)[..], [..40]), "another node has the same rows");
    }

    /// Two nodes serve the same volumes, and restart. Pages arrive late, twice or never.
    #[test]
    fn a_copy_shows_only_rows_that_a_list_has_had_and_names_what_has_changed() {
        for seed in 0..300 {
            let random = &mut Random::new(seed);
            let (mut lists, mut copy) = ([NumberedList::default(), NumberedList::default()], ListCopy::default());
            let (mut history, mut in_transit, mut serving) = (vec![(0, 0, Rows::new())], Vec::new(), 0);
            for _ in 0..400 {
                let (list, volume) = (&mut lists[serving], random.below(12) as u32);
                match random.below(100) {
                    0 => *list = NumberedList::default(),
                    1..3 => serving = 1 - serving,
                    3..12 => _ = list.set(volume, None),
                    12..25 => _ = list.set(volume, Some(vec![random.below(3) as u8].into())),
                    25..60 => {
                        history.push((list.id, list.sequence, list.rows.clone()));
                        in_transit.push((list.page_of(copy.cursor(), 1 + random.index(90)), history.len() - 1));
                    }
                    _ if in_transit.is_empty() => {}
                    _ => {
                        let (page, made) = &in_transit[in_transit.len() - 1 - random.index(in_transit.len().min(5))];
                        let before = Arc::clone(copy.rows());
                        let taken = copy.take(page);
                        let differing: Vec<u32> = (0..12).filter(|it| before.get(it) != copy.rows().get(it)).collect();
                        assert_eq!(taken.clone().unwrap_or_default(), differing, "seed {seed}");
                        let (id, sequence, _) = history[*made];
                        let mut since = history.iter().filter(|it| it.0 == id && it.1 >= sequence);
                        assert!(taken.is_none() || since.any(|it| it.2 == **copy.rows()), "seed {seed}");
                    }
                }
                assert!(lists[0].sequences.len() <= lists[0].rows.len() + REMOVED_MAX);
            }
            assert!(copy_to(&mut copy, &lists[serving]).len() <= 2, "seed {seed}");
        }
    }

    #[test]
    fn a_page_has_fixed_bytes() {
        let mut list = NumberedList { id: 5, ..NumberedList::default() };
        list.set(0x101, Some(Bytes::from_static(b"a")));
        list.set(0x101, None);
        list.set(0x201, Some(Bytes::new()));
        let page = ListPage { hash: 0, ..list.page(ListCursor::default()) };
        assert_eq!(hex::encode(page.encode_to_vec()), "09050000000000000018032203088102220508810412002801");
        assert_eq!(row_hash(0, b""), 0x2d06_8005_38d3_94c2);
    }
}
