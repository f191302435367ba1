//! The file `clock.bound` stores the bound: an upper limit for the timestamps that this node may have issued
//! (stamps-below-durable-bound).
//!
//! ```text
//! two slots of 4096 bytes; in each: length u8 | record(ClockBound, 1): counter, bound
//!     and in a cluster of one datacenter: length u8 | record(ClockBound, 1): trusted time, step, rest of its probation
//! a third slot, once the datacenter was declared lost: length u8 | record(ClockBound, 1): true
//! ```
//!
//! The first two slots are written alternately, so that a torn write leaves the other slot intact. The slot with the
//! greater counter has the current bound. The slots are 4096 bytes apart, so that no device writes both at once. See
//! docs/formats/clock-bound.md.
//!
//! The third slot records that the other datacenters have declared this datacenter lost ("given up" in the code). This
//! fact and the bound share a file, because both determine whether the node may stamp new writes.
//!
//! Invariants: a bound is durable before `write` returns; if the file exists, it has at least one intact slot, because
//! a new file is renamed into place only after its first slot is synced.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_replicator::TimeNote;
use meridian_types::{RecordKind, Timestamp, decode_record, encode_record};

use crate::disk::replace_file;
use crate::{DiskError, DiskFile, FileSystem};

const SLOT_SIZE: usize = 4096;
const SLOTS: u64 = 2;
const GIVEN_UP_OFFSET: u64 = SLOTS * SLOT_SIZE as u64;

/// Why the bound could not be read.
#[derive(Debug, thiserror::Error)]
pub enum BoundError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(
        "{}: neither slot of the clock's bound is readable ({reason}); without it this node could issue a stamp twice",
        path.display()
    )]
    Damaged { path: PathBuf, reason: String },
}

/// The open file.
#[derive(Debug)]
pub(crate) struct BoundFile {
    file: Arc<dyn DiskFile>,
    counter: u64,
    is_given_up: bool,
    /// What the previous process has left beside its bound.
    note: Option<TimeNote>,
}

impl BoundFile {
    /// Opens or creates the file. Returns the bound of the previous process, if that process issued any stamps.
    pub(crate) fn open(disk: &dyn FileSystem, path: &Path) -> Result<(Self, Option<Timestamp>), BoundError> {
        let file = match disk.open(path) {
            Err(error) if error.is_not_found() => {
                let mut first = vec![0; SLOT_SIZE * SLOTS as usize];
                first[..SLOT_SIZE].copy_from_slice(&bound_slot(0, Timestamp::ZERO, None));
                replace_file(disk, path, &first)?;
                disk.open(path)?
            }
            opened => opened?,
        };
        let mut newest: Option<(u64, Timestamp)> = None;
        let mut reasons = Vec::new();
        let read_slot = |offset| {
            let mut bytes = vec![0; SLOT_SIZE];
            let read = file.read_at(&mut bytes, offset)?;
            bytes.truncate(read);
            Ok::<_, DiskError>(bytes)
        };
        for slot in 0..SLOTS {
            match decode_bound(&read_slot(slot * SLOT_SIZE as u64)?) {
                Ok(found) => newest = newest.max(Some(found)),
                Err(reason) => reasons.push(reason),
            }
        }
        let Some((counter, bound)) = newest else {
            return Err(BoundError::Damaged { path: path.to_owned(), reason: reasons.join("; ") });
        };
        // A damaged third slot counts as missing. That is safe, because the other datacenters repeat their notice that
        // this datacenter was given up.
        let is_given_up = read_slot(GIVEN_UP_OFFSET)? == given_up_slot();
        let note = decode_note(&read_slot(counter % SLOTS * SLOT_SIZE as u64)?);
        Ok((Self { file, counter, is_given_up, note }, (bound != Timestamp::ZERO).then_some(bound)))
    }

    /// Whether the datacenter was given up by the others, as far as this node has learned.
    pub(crate) fn is_given_up(&self) -> bool {
        self.is_given_up
    }

    pub(crate) fn note(&self) -> Option<TimeNote> {
        self.note
    }

    /// Durably records that the datacenter was given up.
    pub(crate) fn write_given_up(&mut self) -> Result<(), DiskError> {
        self.file.write_at(&[IoSlice::new(&given_up_slot())], GIVEN_UP_OFFSET)?;
        self.file.sync_data()?;
        self.is_given_up = true;
        Ok(())
    }

    /// Makes `bound` and `note` durable together.
    pub(crate) fn write(&mut self, bound: Timestamp, note: Option<TimeNote>) -> Result<(), DiskError> {
        let counter = self.counter + 1;
        self.file.write_at(&[IoSlice::new(&bound_slot(counter, bound, note))], counter % SLOTS * SLOT_SIZE as u64)?;
        self.file.sync_data()?;
        self.counter = counter;
        Ok(())
    }
}

fn bound_slot(counter: u64, bound: Timestamp, note: Option<TimeNote>) -> Vec<u8> {
    let mut records = vec![encode_record(RecordKind::ClockBound, &(counter, bound))];
    let fields = note.map(|it| (it.trusted, it.step_ms, it.left_ms, it.shifted));
    records.extend(fields.map(|fields| encode_record(RecordKind::ClockBound, &fields)));
    slot_of(&records)
}

fn given_up_slot() -> Vec<u8> {
    slot_of(&[encode_record(RecordKind::ClockBound, &true)])
}

fn slot_of(records: &[Vec<u8>]) -> Vec<u8> {
    let mut slot = Vec::new();
    for record in records {
        slot.push(u8::try_from(record.len()).expect("a record fits in 255 bytes"));
        slot.extend_from_slice(record);
    }
    slot.resize(SLOT_SIZE, 0);
    slot
}

fn decode_bound(slot: &[u8]) -> Result<(u64, Timestamp), String> {
    decode_record(RecordKind::ClockBound, record_in(slot)?).map_err(|error| error.to_string())
}

fn decode_note(slot: &[u8]) -> Option<TimeNote> {
    let rest = slot.get(1 + record_in(slot).ok()?.len()..)?;
    let (trusted, step_ms, left_ms, shifted) = decode_record(RecordKind::ClockBound, record_in(rest).ok()?).ok()?;
    Some(TimeNote { trusted, step_ms, left_ms, shifted })
}

fn record_in(slot: &[u8]) -> Result<&[u8], &'static str> {
    let length = usize::from(*slot.first().ok_or("missing")?);
    slot.get(1..1 + length).ok_or("cut off")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimulatedFileSystem;

    const PATH: &str = "/node/clock.bound";

    fn open(disk: &SimulatedFileSystem) -> (BoundFile, Option<Timestamp>) {
        BoundFile::open(disk, Path::new(PATH)).unwrap()
    }

    #[test]
    fn golden_bytes() {
        let slot = bound_slot(7, Timestamp::from_raw(300), None);
        assert_eq!(slot[..6], [9, 18, 1, 7, 0xac, 0x02]);
        assert_eq!(u32::from_le_bytes(slot[6..10].try_into().unwrap()), 2_771_045_639);
        assert!(slot[10..].iter().all(|byte| *byte == 0) && slot.len() == SLOT_SIZE);
        assert_eq!(given_up_slot()[..4], [7, 18, 1, 1]);
    }

    #[test]
    fn the_given_up_flag_is_durable_and_a_damaged_flag_does_not_affect_the_bound() {
        let disk = SimulatedFileSystem::new();
        let (mut file, _) = open(&disk);
        file.write(Timestamp::from_raw(10), None).unwrap();
        assert!(!open(&disk).0.is_given_up());
        file.write_given_up().unwrap();
        file.write(Timestamp::from_raw(20), None).unwrap();
        let (file, bound) = open(&disk);
        assert_eq!((file.is_given_up(), bound), (true, Some(Timestamp::from_raw(20))));
        disk.corrupt(Path::new(PATH), |bytes| bytes[GIVEN_UP_OFFSET as usize + 3] ^= 1);
        let (file, bound) = open(&disk);
        assert_eq!((file.is_given_up(), bound), (false, Some(Timestamp::from_raw(20))));
    }

    #[test]
    fn a_note_follows_its_bound_and_ends_with_it() {
        let shifted = (Timestamp::from_raw(5), Timestamp::from_raw(6));
        let note = TimeNote { trusted: Timestamp::from_raw(200), step_ms: 3, left_ms: 2, shifted };
        let mut slot = bound_slot(7, Timestamp::from_raw(300), Some(note));
        assert_eq!(slot[10..19], [12, 18, 1, 0xc8, 0x01, 3, 2, 5, 6]);
        slot[15] ^= 1;
        assert_eq!((decode_note(&slot), decode_bound(&slot)), (None, Ok((7, Timestamp::from_raw(300)))));

        let disk = SimulatedFileSystem::new();
        let (mut file, _) = open(&disk);
        file.write(Timestamp::from_raw(300), Some(note)).unwrap();
        assert_eq!(open(&disk).0.note(), Some(note));
        file.write(Timestamp::from_raw(400), None).unwrap();
        assert_eq!(open(&disk).0.note(), None);
    }

    #[test]
    fn the_last_bound_is_read_back() {
        let disk = SimulatedFileSystem::new();
        let (mut file, bound) = open(&disk);
        assert_eq!(bound, None);
        for raw in 1..=5 {
            file.write(Timestamp::from_raw(raw), None).unwrap();
        }
        assert_eq!(open(&disk).1, Some(Timestamp::from_raw(5)));
    }

    #[test]
    fn power_cuts_preserve_the_last_durable_bound() {
        for seed in 0..300 {
            let disk = SimulatedFileSystem::new();
            disk.cut_power_after(seed % 20);
            let mut durable = 0;
            if let Ok((mut file, _)) = BoundFile::open(&*disk, Path::new(PATH)) {
                while file.write(Timestamp::from_raw(durable + 1), None).is_ok() {
                    durable += 1;
                }
            }
            disk.restore(seed);
            let found = open(&disk).1.map_or(0, Timestamp::raw);
            assert!(found == durable || found == durable + 1, "seed {seed}: {found} after {durable}");
        }
    }

    #[test]
    fn one_damaged_slot_is_tolerated_and_two_are_rejected() {
        let disk = SimulatedFileSystem::new();
        let (mut file, _) = open(&disk);
        file.write(Timestamp::from_raw(10), None).unwrap();
        file.write(Timestamp::from_raw(20), None).unwrap();
        disk.corrupt(Path::new(PATH), |bytes| bytes[SLOT_SIZE + 3] ^= 1);
        assert_eq!(open(&disk).1, Some(Timestamp::from_raw(20)));
        disk.corrupt(Path::new(PATH), |bytes| bytes[3] ^= 1);
        let error = BoundFile::open(&*disk, Path::new(PATH)).unwrap_err();
        assert!(matches!(error, BoundError::Damaged { .. }), "{error}");
        disk.corrupt(Path::new(PATH), Vec::clear);
        assert!(BoundFile::open(&*disk, Path::new(PATH)).is_err());
    }
}
