//! Tests of the sorted index: its bytes on disk, the detection of damage, and a comparison with an index in memory.

use std::collections::BTreeMap;

use meridian_env::disk::SimulatedFileSystem;
use meridian_types::{DatacenterId, FileGeneration, VolumeId};
use proptest::prelude::*;

use super::*;

const PATHS: [&str; 2] = ["/v/1.sorted-a", "/v/1.sorted-b"];

fn header() -> FileHeader {
    let volume = VolumeId::new(3, DatacenterId::new(1).unwrap()).unwrap();
    FileHeader { identity: FileIdentity { volume, generation: FileGeneration(2) }, code: "210".parse().unwrap() }
}

fn covered() -> Covered {
    let journal = JournalPoint { position: 120, through: 4096, stamp: Timestamp::from_raw(5) };
    Covered { journal, deletes: DeletesPoint { position: 96, count: 1, damaged: 0 } }
}

fn write(disk: &SimulatedFileSystem, path: &str, before: Option<&SortedIndex>, more: Vec<Entry>) -> SortedIndex {
    SortedIndex::write(disk, Path::new(path), &header(), covered(), before, more).unwrap();
    open(disk, path).unwrap()
}

fn open(disk: &SimulatedFileSystem, path: &str) -> Option<SortedIndex> {
    SortedIndex::open(disk, Path::new(path), &header()).unwrap()
}

fn entry(key: u64) -> Entry {
    (NeedleKey(key), NeedleLocation::new((key + 8) * 40, key as u32 % 1000))
}

#[test]
fn golden_bytes() {
    let disk = SimulatedFileSystem::new();
    write(&disk, PATHS[0], None, vec![entry(258)]);
    let bytes = disk.content(Path::new(PATHS[0])).unwrap();
    let hex = |from: usize, to: usize| bytes[from..to].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(&bytes[..8], b"meridvsi");
    assert_eq!(
        hex(64, 144),
        "7ea526aa4d7301000100000000000000020100000000000028010000000000007800000000000000\
         00100000000000000500000000000000600000000000000001000000000000000000000000000000"
    );
    assert!(bytes[144..4096].iter().all(|byte| *byte == 0));
    assert_eq!(hex(4096, 4128), "4085614c00000000000000000000000002010000000000003205000002010000");
    assert!(bytes[4128..8192].iter().all(|byte| *byte == 0));
    assert_eq!(hex(8192, bytes.len()), "f16dbc5c000000000201000000000000");
}

#[test]
fn a_flipped_bit_or_a_truncated_file_is_detected() {
    let disk = SimulatedFileSystem::new();
    write(&disk, PATHS[0], None, (0..300).map(entry).collect());
    let whole = disk.content(Path::new(PATHS[0])).unwrap();
    for at in (0..whole.len()).step_by(5).chain(0..150) {
        disk.corrupt(Path::new(PATHS[0]), |bytes| bytes[at] ^= 1 << (at % 8));
        let is_noticed = open(&disk, PATHS[0]).is_none_or(|index| {
            let of_page = |first| index.get(NeedleKey(first)).is_err() && index.get_cached(NeedleKey(first)).is_none();
            of_page(0) || of_page(299)
        });
        assert!(is_noticed, "a flipped bit in byte {at} was not detected");
        disk.corrupt(Path::new(PATHS[0]), |bytes| bytes[at] ^= 1 << (at % 8));
    }
    for length in [0, 10, 64, 100, 4096, 8192, whole.len() - 1] {
        disk.corrupt(Path::new(PATHS[0]), |bytes| bytes.truncate(length));
        assert!(open(&disk, PATHS[0]).is_none(), "a file truncated to {length} bytes was accepted");
        disk.corrupt(Path::new(PATHS[0]), |bytes| *bytes = whole.clone());
    }
    assert!(open(&disk, PATHS[0]).is_some());
}

#[test]
fn an_unfinished_file_is_never_used() {
    for cut in 0..5 {
        for seed in 0..20 {
            let disk = SimulatedFileSystem::new();
            disk.cut_power_after(cut);
            let more = (0..700).map(entry).collect();
            let written = SortedIndex::write(&*disk, Path::new(PATHS[0]), &header(), covered(), None, more);
            disk.restore(seed);
            match open(&disk, PATHS[0]) {
                Some(index) => assert!((0..700).all(|key| index.get(NeedleKey(key)).unwrap() == Some(entry(key).1))),
                None => assert!(written.is_err(), "a finished file is gone"),
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// In each round, needles (stored blobs) are added, the file is rewritten, and needles are deleted. Lookups in the
    /// file must return the same results as lookups in a map.
    #[test]
    fn the_sorted_index_matches_an_index_in_memory(
        rounds in prop::collection::vec(
            (prop::collection::btree_set(0u64..3000, 0..900), prop::collection::vec(0u64..3000, 0..600)),
            1..4,
        )
    ) {
        let disk = SimulatedFileSystem::new();
        let (mut index, mut expected): (Option<SortedIndex>, BTreeMap<u64, NeedleLocation>) = (None, BTreeMap::new());
        for (round, (added, deleted)) in rounds.into_iter().enumerate() {
            let place = |key: u64| NeedleLocation::new((key + 8 + 10_000 * round as u64) * 40, key as u32);
            let more: Vec<Entry> = added.iter().map(|key| (NeedleKey(*key), place(*key))).collect();
            expected.extend(more.iter().map(|(key, place)| (key.0, *place)));
            let new = write(&disk, PATHS[round % 2], index.as_ref(), more);
            prop_assert_eq!(new.total(), Total::of(expected.values().copied()));
            // Some deletes name a needle that is not in the index, or give the wrong offset for a needle.
            let deletes: Vec<Delete> = deleted
                .iter()
                .map(|key| (NeedleKey(*key), expected.get(key).map_or(64, |place| place.offset() + (key % 3 / 2) * 8)))
                .collect();
            let is_deleted = |key: &u64, place: &NeedleLocation| deletes.contains(&(NeedleKey(*key), place.offset()));
            let gone = Total::of(expected.iter().filter(|(key, it)| is_deleted(key, it)).map(|(_, it)| *it));
            prop_assert_eq!(new.delete(&deletes).unwrap(), gone);
            prop_assert_eq!(new.delete(&deletes).unwrap(), Total::default(), "a needle was deleted twice");
            expected.retain(|key, place| !is_deleted(key, place));
            for key in 0..3001 {
                prop_assert_eq!(new.get(NeedleKey(key)).unwrap(), expected.get(&key).copied());
                prop_assert_eq!(new.get_cached(NeedleKey(key)), Some(expected.get(&key).copied()));
            }
            index = Some(new);
        }
    }
}
