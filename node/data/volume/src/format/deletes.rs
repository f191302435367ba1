//! The delete journal of a volume: lists the deleted needles. A needle is one blob in the volume file.
//!
//! ```text
//! file header, 64 bytes (kind deletes), then entries of 32 bytes:
//!    0  checksum  u32  CRC32C of the entry's position in this file and of everything after this field
//!    4  magic     "Md", version u8 1, zero u8
//!    8  key       u64
//!   16  offset    u64  of the needle in the volume file
//!   24  zeros
//! ```
//!
//! An entry includes the offset of the needle. The entry therefore deletes only the needle that was at this offset when
//! the entry was written. All entries have the same size, so that a reader can skip a damaged entry and continue with
//! the next.
//!
//! Invariants: a delete is durable before it succeeds; one sync serves all waiting deletes (group commit); the first
//! delete creates the file.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use meridian_env::{DiskError, DiskFile, FileSystem};
use meridian_types::NeedleKey;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::invalid;
use crate::format::file_header::{self, FileHeader, FileKind, VOLUME_HEADER_SIZE};
use crate::format::needle::{FileIdentity, checksum};
use crate::format::window::Window;

const ENTRY_SIZE: usize = 32;
const MAGIC: [u8; 4] = *b"Md\x01\0";

/// A needle to delete: its key and its offset.
pub(crate) type Delete = (NeedleKey, u64);

struct Waiting {
    delete: Delete,
    response: oneshot::Sender<Result<(), Arc<DiskError>>>,
}

/// The open journal.
pub(crate) struct DeleteJournal {
    disk: Arc<dyn FileSystem>,
    path: PathBuf,
    header: FileHeader,
    waiting: Mutex<Vec<Waiting>>,
    /// A caller of `flush` holds this lock while it writes all queued deletes to the disk.
    end: Mutex<End>,
    /// A copy of `end.point.count` as of the last `flush`. It can be read without the lock.
    written_count: AtomicU64,
}

/// A position between two entries of the journal, and the counts of the entries before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DeletesPoint {
    /// Offset of the next entry; 0 if there is no journal yet.
    pub(crate) position: u64,
    /// Valid entries.
    pub(crate) count: u64,
    /// Damaged entries.
    pub(crate) damaged: u64,
}

impl DeletesPoint {
    /// Whether all entries before this point are valid, so that an entry's offset follows from its number.
    fn is_dense(self) -> bool {
        self.position == VOLUME_HEADER_SIZE + self.count * ENTRY_SIZE as u64
    }
}

struct End {
    file: Option<Arc<dyn DiskFile>>,
    point: DeletesPoint,
}

/// Maximum number of deletes in one message. Each takes 16 bytes.
pub const DELETES_IN_MESSAGE_MAX: usize = 1 << 16;

/// The wire format of deletes: key and offset, u64 little-endian each.
pub fn encode_deletes(deletes: &[(NeedleKey, u64)]) -> Bytes {
    deletes.iter().flat_map(|(key, offset)| [key.0.to_le_bytes(), offset.to_le_bytes()]).flatten().collect()
}

/// Returns `None` if the bytes are not a list of deletes.
pub fn decode_deletes(bytes: &[u8]) -> Option<Vec<(NeedleKey, u64)>> {
    let (entries, rest) = bytes.as_chunks::<16>();
    let decode = |entry: &[u8; 16]| {
        let (key, offset) = entry.split_at(8);
        let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
        (NeedleKey(number(key)), number(offset))
    };
    rest.is_empty().then(|| entries.iter().map(decode).collect())
}

/// The result of `load`.
pub(crate) struct LoadedDeletes {
    pub(crate) journal: DeleteJournal,
    /// The deletes after the position `from` that was passed to `load`.
    pub(crate) deletes: Vec<Delete>,
    /// The number of entries that have a wrong checksum and are followed by valid entries.
    pub(crate) damaged: u64,
}

impl DeleteJournal {
    /// Reads the entries after `from`. The journal file need not exist yet. If a crash left a torn write at the end of
    /// the file, the next delete overwrites the torn bytes.
    ///
    /// # Errors
    /// A `DiskError` if the file cannot be read, or if the journal ends before `from`.
    pub(crate) fn load(
        disk: Arc<dyn FileSystem>,
        path: PathBuf,
        header: FileHeader,
        from: DeletesPoint,
    ) -> Result<LoadedDeletes, DiskError> {
        let (mut deletes, mut point) = (Vec::new(), from);
        match disk.open(&path) {
            Err(error) if error.is_not_found() && from.position == 0 => {}
            Err(error) => return Err(error),
            Ok(file) => {
                let length = file.length()?;
                if length < from.position {
                    return Err(invalid(&path, "the delete journal was replaced"));
                }
                match file_header::read(FileKind::Deletes, &*file)? {
                    Ok(found) if found == header => read_entries(file, &header, &mut deletes, &mut point)?,
                    // The header was never synced, so no delete ever succeeded.
                    _ if length <= VOLUME_HEADER_SIZE => {}
                    found => {
                        tracing::error!(path = %path.display(), ?found, "delete journal without a readable header");
                        point.damaged += u64::from(from.position == 0);
                        read_entries(file, &header, &mut deletes, &mut point)?;
                    }
                }
            }
        }
        let end = Mutex::new(End { file: None, point });
        let written_count = AtomicU64::new(point.count);
        let journal = Self { disk, path, header, waiting: Mutex::default(), end, written_count };
        Ok(LoadedDeletes { journal, deletes, damaged: point.damaged })
    }

    /// All deletes, in the order in which they were made. Reads them from the disk.
    pub(crate) fn read(&self) -> Result<Vec<Delete>, DiskError> {
        Ok(Self::load(self.disk.clone(), self.path.clone(), self.header, DeletesPoint::default())?.deletes)
    }

    /// The deletes that have been applied to the index, in the order in which they were made. Reads them from the disk.
    pub(crate) fn read_applied(&self) -> Result<Vec<Delete>, DiskError> {
        let count = self.count() as usize;
        let mut deletes = self.read()?;
        // Any further deletes are on disk, but not yet applied to the index.
        deletes.truncate(count);
        Ok(deletes)
    }

    /// The number of deletes.
    pub(crate) fn count(&self) -> u64 {
        self.paused(|point| point.count)
    }

    /// As `count`, without waiting for deletes that are being written.
    pub(crate) fn written_count(&self) -> u64 {
        self.written_count.load(Ordering::Acquire)
    }

    /// Runs `act` while no delete is being written or applied.
    pub(crate) fn paused<T>(&self, act: impl FnOnce(DeletesPoint) -> T) -> T {
        let end = self.end.lock();
        act(end.point)
    }

    /// At most `count_max` deletes after the first `skip` ones, in the order in which they were made. Reads them from
    /// the disk.
    pub(crate) fn read_from(&self, skip: usize, count_max: usize) -> Result<Vec<Delete>, DiskError> {
        let point = self.paused(|point| point);
        let count = (point.count as usize).saturating_sub(skip).min(count_max);
        if count == 0 {
            return Ok(Vec::new());
        }
        if !point.is_dense() {
            return Ok(self.read()?.into_iter().skip(skip).take(count).collect());
        }
        let start = VOLUME_HEADER_SIZE + (skip * ENTRY_SIZE) as u64;
        let mut bytes = vec![0; count * ENTRY_SIZE];
        let read = self.disk.open(&self.path)?.read_at(&mut bytes, start)?;
        let entries = (start..).step_by(ENTRY_SIZE).zip(bytes[..read].chunks_exact(ENTRY_SIZE));
        Ok(entries.filter_map(|(position, entry)| decode(self.header.identity, position, entry)).collect())
    }

    /// Whether the journal lists this needle. Also returns true if the journal cannot be read, because a deleted needle
    /// must not come back.
    pub(crate) fn holds(&self, key: NeedleKey, offset: u64) -> bool {
        self.read().map_or(true, |deletes| deletes.contains(&(key, offset)))
    }

    /// Repairs the journal by overwriting its damaged entries with `lost`, the deletes that are missing from the
    /// journal. If there are more damaged entries than lost deletes, the remaining damaged entries are overwritten with
    /// a duplicate of a valid entry, so that no damage is left. Returns the lost deletes that did not fit. If the file
    /// is missing, the next delete creates it.
    pub(crate) fn restore(&self, mut lost: Vec<Delete>) -> Result<Vec<Delete>, DiskError> {
        let mut end = self.end.lock();
        let file = match self.disk.open(&self.path) {
            Err(error) if error.is_not_found() => {
                *end = End { file: None, point: DeletesPoint::default() };
                return Ok(lost);
            }
            opened => opened?,
        };
        let position_max = end.point.position;
        let (mut window, mut damaged, mut valid) = (Window::new(file.clone(), position_max), Vec::new(), None);
        end.point.count = 0;
        for position in (VOLUME_HEADER_SIZE..position_max).step_by(ENTRY_SIZE) {
            match decode(self.header.identity, position, window.get(position, ENTRY_SIZE)?) {
                Some(delete) => {
                    valid = Some(delete);
                    end.point.count += 1;
                }
                None => damaged.push(position),
            }
        }
        end.point.damaged = damaged.len() as u64;
        file.write_at(&[IoSlice::new(&file_header::encode(FileKind::Deletes, &self.header))], 0)?;
        for position in damaged {
            let Some(delete) = lost.pop().or(valid) else { break };
            file.write_at(&[IoSlice::new(&encode(self.header.identity, position, &delete))], position)?;
            end.point.count += 1;
            end.point.damaged -= 1;
        }
        file.sync_data()?;
        Ok(lost)
    }

    /// Queues a delete; `flush` performs it and responds. Dropping the receiver does not cancel the delete.
    pub(crate) fn enqueue(&self, delete: Delete) -> oneshot::Receiver<Result<(), Arc<DiskError>>> {
        let (response, receiver) = oneshot::channel();
        self.waiting.lock().push(Waiting { delete, response });
        receiver
    }

    /// Makes all queued deletes durable, passes them to `apply`, and responds. Blocks on the disk.
    ///
    /// Every caller of `enqueue` must call this function. The first caller writes all queued deletes, and the other
    /// callers find an empty queue.
    pub(crate) fn flush(&self, apply: impl FnOnce(&[Delete])) {
        let mut end = self.end.lock();
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let deletes: Vec<Delete> = waiting.iter().map(|waiting| waiting.delete).collect();
        let mut outcome = Ok(());
        if !deletes.is_empty() {
            outcome = self.write(&mut end, &deletes).map(|()| apply(&deletes)).map_err(Arc::new);
        }
        // Store the count even if nothing was written, because `restore` may have changed it.
        self.written_count.store(end.point.count, Ordering::Release);
        drop(end);
        for waiting in waiting {
            let _ = waiting.response.send(outcome.clone()); // the caller may have cancelled
        }
    }

    fn write(&self, end: &mut End, deletes: &[Delete]) -> Result<(), DiskError> {
        let file = match &end.file {
            Some(file) => file.clone(),
            None => self.open_for_writing(end)?,
        };
        let mut bytes = Vec::with_capacity(deletes.len() * ENTRY_SIZE);
        for delete in deletes {
            bytes.extend(encode(self.header.identity, end.point.position + bytes.len() as u64, delete));
        }
        file.write_at(&[IoSlice::new(&bytes)], end.point.position)?;
        file.sync_data()?;
        end.point.position += bytes.len() as u64;
        end.point.count += deletes.len() as u64;
        end.file = Some(file);
        Ok(())
    }

    fn open_for_writing(&self, end: &mut End) -> Result<Arc<dyn DiskFile>, DiskError> {
        let file = match self.disk.open(&self.path) {
            Err(error) if error.is_not_found() => self.disk.create(&self.path)?,
            opened => opened?,
        };
        if end.point.position == 0 {
            file.write_at(&[IoSlice::new(&file_header::encode(FileKind::Deletes, &self.header))], 0)?;
            file.sync_data()?;
            self.disk.sync_directory(self.path.parent().unwrap_or(Path::new(".")))?;
            end.point.position = VOLUME_HEADER_SIZE;
        }
        Ok(file)
    }
}

fn encode(identity: FileIdentity, position: u64, (key, offset): &Delete) -> [u8; ENTRY_SIZE] {
    let mut entry = [0; ENTRY_SIZE];
    entry[4..8].copy_from_slice(&MAGIC);
    entry[8..16].copy_from_slice(&key.0.to_le_bytes());
    entry[16..24].copy_from_slice(&offset.to_le_bytes());
    let crc = checksum(&[&identity.place(position), &entry[4..]]);
    entry[..4].copy_from_slice(&crc.to_le_bytes());
    entry
}

fn decode(identity: FileIdentity, position: u64, entry: &[u8]) -> Option<Delete> {
    let whole = entry.len() == ENTRY_SIZE
        && entry[4..8] == MAGIC
        && checksum(&[&identity.place(position), &entry[4..]]).to_le_bytes() == entry[..4];
    let u64_at = |at: usize| u64::from_le_bytes(entry[at..at + 8].try_into().expect("eight bytes"));
    whole.then(|| (NeedleKey(u64_at(8)), u64_at(16)))
}

/// Adds the valid entries after `point` to `deletes`, and moves `point` to the end of the last valid entry.
fn read_entries(
    file: Arc<dyn DiskFile>,
    header: &FileHeader,
    deletes: &mut Vec<Delete>,
    point: &mut DeletesPoint,
) -> Result<(), DiskError> {
    let end = file.length()?;
    let mut window = Window::new(file, end);
    point.position = point.position.max(VOLUME_HEADER_SIZE);
    let (mut position, mut suspects) = (point.position, 0);
    while position < end {
        let entry = window.get(position, ENTRY_SIZE)?;
        let delete = decode(header.identity, position, entry);
        let is_zero = entry.iter().all(|byte| *byte == 0);
        position += ENTRY_SIZE as u64;
        if let Some(delete) = delete {
            deletes.push(delete);
            let damaged = point.damaged + std::mem::take(&mut suspects);
            *point = DeletesPoint { position, count: point.count + 1, damaged };
        } else if !is_zero {
            suspects += 1; // an all-zero entry is not damage: a power cut left it in an unacknowledged batch
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
    use meridian_types::{DatacenterId, FileGeneration, VolumeId};

    use super::*;

    const PATH: &str = "/v/1.deletes";

    fn header() -> FileHeader {
        let volume = VolumeId::new(3, DatacenterId::new(1).unwrap()).unwrap();
        let identity = FileIdentity { volume, generation: FileGeneration(0) };
        FileHeader { identity, code: "000".parse().unwrap() }
    }

    fn load(disk: &Arc<impl FileSystem>) -> LoadedDeletes {
        DeleteJournal::load(disk.clone(), PathBuf::from(PATH), header(), DeletesPoint::default()).unwrap()
    }

    fn delete(journal: &DeleteJournal, key: u64) -> Result<(), Arc<DiskError>> {
        let response = journal.enqueue((NeedleKey(key), key * 8));
        journal.flush(|_| {});
        response.blocking_recv().unwrap()
    }

    #[test]
    fn golden_bytes() {
        let entry: String =
            encode(header().identity, 64, &(NeedleKey(258), 4096)).iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(entry, "97289f5a4d640100020100000000000000100000000000000000000000000000");
    }

    #[test]
    fn acknowledged_deletes_survive_a_power_cut() {
        for seed in 0..200 {
            let disk = SimulatedFileSystem::new();
            let journal = load(&disk).journal;
            disk.cut_power_after(seed % 17);
            let responded = (1..100).take_while(|key| delete(&journal, *key).is_ok()).count();
            disk.restore(seed);
            let found = load(&disk);
            let keys: Vec<u64> = found.deletes.iter().map(|(key, _)| key.0).collect();
            assert!(keys.len() >= responded && keys.len() <= responded + 1, "seed {seed}: {keys:?} after {responded}");
            assert_eq!(keys, (1..=keys.len() as u64).collect::<Vec<_>>());
            delete(&found.journal, 1000).unwrap();
            assert_eq!(load(&disk).deletes.len(), keys.len() + 1);
        }
    }

    #[test]
    fn deletes_round_trip_through_the_wire_format() {
        let deletes = vec![(NeedleKey(258), 4096), (NeedleKey(u64::MAX), 64)];
        let bytes = encode_deletes(&deletes);
        assert_eq!(bytes[..16], [2, 1, 0, 0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0]);
        assert_eq!(decode_deletes(&bytes), Some(deletes));
        assert_eq!(decode_deletes(&bytes[1..]), None);
    }

    #[test]
    fn one_flush_completes_all_waiting_deletes() {
        let disk = FaultFileSystem::new(SimulatedFileSystem::new());
        let journal = load(&disk).journal;
        delete(&journal, 1).unwrap();
        // Allow only one more sync, so that all deletes must share it.
        disk.plan(Fault::Sync, ".deletes", 1);
        let responses: Vec<_> = (2..50).map(|key| journal.enqueue((NeedleKey(key), 8))).collect();
        let mut applied = 0;
        journal.flush(|deletes| applied = deletes.len());
        assert_eq!(applied, 48);
        assert!(responses.into_iter().all(|response| response.blocking_recv().unwrap().is_ok()));
        assert!(delete(&journal, 60).is_err());
        assert!(delete(&journal, 61).is_err(), "a failed sync was forgotten");
    }

    #[test]
    fn damaged_entries_are_counted_and_valid_entries_are_kept() {
        let disk = SimulatedFileSystem::new();
        let journal = load(&disk).journal;
        (1..=5).for_each(|key| delete(&journal, key).unwrap());
        disk.corrupt(Path::new(PATH), |bytes| bytes[64 + 32 + 9] ^= 1);
        let found = load(&disk);
        assert_eq!(found.deletes.iter().map(|(key, _)| key.0).collect::<Vec<_>>(), [1, 3, 4, 5]);
        assert_eq!(found.damaged, 1);
        disk.corrupt(Path::new(PATH), |bytes| bytes[0] ^= 1);
        assert_eq!((load(&disk).deletes.len(), load(&disk).damaged), (4, 2));
    }
}
