//! The database of a simulated node: persistent maps in memory, and a log of all batches on the simulated disk. It
//! stands in for RocksDB, which has threads and files of its own.
//!
//! The log never reaches a real disk, so it has no version. It is never trimmed. A record is the postcard encoding of
//! a checksum and an encoded batch.
//!
//! Invariant: opening replays the records up to the first incomplete one, and removes the rest.

use std::io::IoSlice;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use meridian_env::disk::read_file;
use meridian_env::{DiskError, DiskFile, FileSystem};
use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};

use super::Seek;
use crate::wal::crc32c;

pub(super) const LOG_NAME: &str = "batches.log";

type Map = RedBlackTreeMapSync<Bytes, Bytes>;
/// The map of each `Family`.
pub(crate) type Maps = Arc<[Map; 3]>;

/// The first field is the number of a `Family`.
#[derive(Serialize, Deserialize)]
pub(crate) enum Write {
    /// A key and its value.
    Put(usize, Bytes, Bytes),
    /// The start of a range, and its exclusive end.
    Delete(usize, Bytes, Bytes),
}

impl Write {
    pub(super) fn size_in_bytes(&self) -> usize {
        let (Self::Put(_, first, second) | Self::Delete(_, first, second)) = self;
        first.len() + second.len()
    }

    fn apply(self, maps: &mut Maps) {
        let maps = Arc::make_mut(maps);
        match self {
            Self::Put(family, key, value) => maps[family].insert_mut(key, value),
            Self::Delete(family, start, end) => {
                let keys = maps[family].range(start..).map(|(key, _)| key.clone());
                for key in keys.take_while(|key| *key < end).collect::<Vec<_>>() {
                    maps[family].remove_mut(&key);
                }
            }
        }
    }
}

pub(crate) struct InMemory {
    log: Arc<dyn DiskFile>,
    maps: Mutex<Maps>,
}

impl InMemory {
    pub(super) fn open(disk: &dyn FileSystem, directory: &Path) -> Result<Self, DiskError> {
        let path = directory.join(LOG_NAME);
        let log = match disk.open(&path) {
            Err(error) if error.is_not_found() => disk.create(&path)?,
            opened => opened?,
        };
        let (content, mut maps) = (read_file(disk, &path)?, Maps::default());
        let mut rest = content.as_slice();
        while let Some((batch, after)) = decode(rest) {
            batch.into_iter().for_each(|write| write.apply(&mut maps));
            rest = after;
        }
        log.truncate((content.len() - rest.len()) as u64)?;
        log.sync_data()?;
        disk.sync_directory(directory)?;
        Ok(Self { log, maps: Mutex::new(maps) })
    }

    pub(super) fn write(&self, batch: Vec<Write>) -> Result<(), DiskError> {
        let encoded = Bytes::from(postcard::to_stdvec(&batch).expect("bytes can be encoded"));
        let record = postcard::to_stdvec(&(crc32c(&encoded), encoded)).expect("bytes can be encoded");
        let mut maps = self.maps.lock();
        self.log.write_at(&[IoSlice::new(&record)], self.log.length()?)?;
        batch.into_iter().for_each(|write| write.apply(&mut maps));
        Ok(())
    }

    pub(super) fn sync(&self) -> Result<(), DiskError> {
        self.log.sync_data()
    }

    pub(super) fn snapshot(&self) -> Maps {
        Arc::clone(&self.maps.lock())
    }
}

/// The first batch of `log`, and the bytes after it.
fn decode(log: &[u8]) -> Option<(Vec<Write>, &[u8])> {
    let ((checksum, encoded), rest) = postcard::take_from_bytes::<(u32, &[u8])>(log).ok()?;
    (crc32c(encoded) == checksum).then_some((postcard::from_bytes(encoded).ok()?, rest))
}

pub(crate) struct MapCursor<'m> {
    map: &'m Map,
    start: Vec<u8>,
    end: Vec<u8>,
    row: Option<(&'m [u8], &'m [u8])>,
}

impl<'m> MapCursor<'m> {
    pub(super) fn new(map: &'m Map, start: &[u8], end: &[u8]) -> Self {
        Self { map, start: start.to_vec(), end: end.to_vec(), row: None }
    }

    pub(super) fn seek(&mut self, to: Seek<'_>) {
        let (map, start, end) = (self.map, self.start.as_slice(), self.end.as_slice());
        let first = |bound| map.range::<[u8], _>((bound, Unbounded)).next();
        let last = |bound| map.range::<[u8], _>((Unbounded, bound)).next_back();
        let found = match to {
            Seek::First => first(Included(start)),
            Seek::AtOrAfter(key) => first(Included(key.max(start))),
            Seek::Next => self.row.and_then(|(key, _)| first(Excluded(key))),
            Seek::Previous => self.row.and_then(|(key, _)| last(Excluded(key))),
            Seek::AtOrBefore(key) if key < end => last(Included(key)),
            Seek::AtOrBefore(_) | Seek::Last => last(Excluded(end)),
        };
        self.row = found.map(|(key, value)| (&key[..], &value[..])).filter(|(key, _)| (start..end).contains(key));
    }

    pub(super) fn item(&self) -> Option<(&[u8], &[u8])> {
        self.row
    }
}

/// The bytes of a batch, for a copy of the store.
pub(super) fn encode_writes(writes: &[Write]) -> Bytes {
    postcard::to_stdvec(writes).expect("bytes can be encoded").into()
}

pub(super) fn decode_writes(bytes: &[u8]) -> Vec<Write> {
    postcard::from_bytes(bytes).expect("a simulated log has checksums")
}
