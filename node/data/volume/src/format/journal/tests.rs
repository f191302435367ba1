//! The index journal: round trip, golden bytes, torn and damaged blocks.

use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
use meridian_types::{DatacenterId, FileGeneration, VolumeId};

use super::*;

const PATH: &str = "/v/1.index";

fn header() -> FileHeader {
    let volume = VolumeId::new(3, DatacenterId::new(1).unwrap()).unwrap();
    let identity = FileIdentity { volume, generation: FileGeneration(0) };
    FileHeader { identity, code: "000".parse().unwrap() }
}

fn entry(n: u64) -> Entry {
    (NeedleKey(n), NeedleLocation::new(64 + n * 48, 9))
}

/// A journal of `count` one-needle blocks.
fn journal(disk: &dyn FileSystem, count: u64) -> IndexJournal {
    let mut journal = IndexJournal::create(disk, Path::new(PATH), &header()).unwrap();
    for n in 0..count {
        journal.append(&[entry(n)], 64 + (n + 1) * 48, Timestamp::from_raw(n + 1)).unwrap();
    }
    journal
}

fn load(disk: &dyn FileSystem) -> (Loaded, Vec<Entry>) {
    let mut entries = Vec::new();
    let mut visit = |entry| entries.push(entry);
    let loaded = IndexJournal::load(disk, Path::new(PATH), &header(), JournalPoint::START, &mut visit).unwrap();
    (loaded, entries)
}

#[test]
fn golden_bytes_of_a_block() {
    let disk = SimulatedFileSystem::new();
    journal(&*disk, 1);
    let content = disk.content(Path::new(PATH)).unwrap();
    let block: String = content[64..].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        block,
        "9343f2f94d690100010000000000000040000000000000007000000000000000\
         0100000000000000\
         00000000000000000800000009000000"
    );
}

#[test]
fn journal_entries_and_damaged_ranges_round_trip() {
    let disk = SimulatedFileSystem::new();
    let mut journal = journal(&*disk, 20);
    let range = DamagedRange { offset: 64, length: 48, key: Some(NeedleKey(0)) };
    let unknown = DamagedRange { offset: 112, length: 96, key: None };
    journal.append_damaged(&[range, unknown]).unwrap();
    let many: Vec<Entry> = (20..20 + 3 * BLOCK_ENTRIES_MAX as u64).map(entry).collect();
    let to = 64 + (20 + many.len() as u64) * 48;
    journal.append(&many, to, Timestamp::from_raw(99)).unwrap();
    let (loaded, entries) = load(&*disk);
    assert_eq!(entries, (0..20 + many.len() as u64).map(entry).collect::<Vec<_>>());
    assert_eq!(loaded.damaged, [range, unknown]);
    assert_eq!((loaded.journal.through(), loaded.recorded, loaded.intact), (to, to, true));
    assert_eq!(loaded.journal.stamp(), Timestamp::from_raw(99));
}

#[test]
fn entries_stop_at_a_damaged_block_but_the_recorded_length_includes_later_blocks() {
    let disk = SimulatedFileSystem::new();
    journal(&*disk, 10);
    disk.corrupt(Path::new(PATH), |bytes| bytes[64 + 4 * 56 + 44] ^= 1);
    let (loaded, entries) = load(&*disk);
    assert_eq!(entries.len(), 4);
    assert_eq!((loaded.journal.through(), loaded.recorded, loaded.intact), (64 + 4 * 48, 64 + 10 * 48, true));
    let mut journal = loaded.journal;
    journal.append(&[entry(4)], 64 + 5 * 48, Timestamp::from_raw(5)).unwrap();
    assert_eq!(load(&*disk).1.len(), 5, "an append after the truncation was lost");
}

#[test]
fn truncation_and_bit_flips_leave_a_valid_prefix() {
    for cut in 64..64 + 3 * 56 {
        let disk = SimulatedFileSystem::new();
        journal(&*disk, 3);
        disk.corrupt(Path::new(PATH), |bytes| bytes.truncate(cut));
        assert_eq!(load(&*disk).1.len(), (cut - 64) / 56);
    }
    for bit in 0..56 * 8 {
        let disk = SimulatedFileSystem::new();
        journal(&*disk, 3);
        disk.corrupt(Path::new(PATH), |bytes| bytes[64 + 56 + bit / 8] ^= 1 << (bit % 8));
        assert_eq!(load(&*disk).1, [entry(0)], "flipped bit {bit} was not detected");
    }
}

#[test]
fn the_journal_of_another_volume_is_replaced() {
    let disk = SimulatedFileSystem::new();
    journal(&*disk, 3);
    disk.corrupt(Path::new(PATH), |bytes| bytes[12] ^= 1);
    let (loaded, entries) = load(&*disk);
    assert!(entries.is_empty() && !loaded.intact);
    disk.remove(Path::new(PATH)).unwrap();
    assert!(!load(&*disk).0.intact);
}

#[test]
fn a_full_disk_delays_the_journal_without_failing_it() {
    let disk = FaultFileSystem::new(SimulatedFileSystem::new());
    let mut journal = journal(&*disk, 2);
    disk.plan(Fault::NoSpace { bytes: 20 }, ".index", 0);
    assert!(!journal.append(&[entry(2)], 64 + 3 * 48, Timestamp::from_raw(3)).unwrap());
    assert_eq!(journal.through(), 64 + 2 * 48);
    assert!(journal.append(&[entry(3)], 64 + 4 * 48, Timestamp::from_raw(4)).unwrap());
    let (loaded, entries) = load(&*disk);
    assert_eq!((entries.len(), loaded.journal.through()), (4, 64 + 4 * 48));
}
