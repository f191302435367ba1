//! Tests that a check (scrub) of a volume finds every kind of damage, that the damage can be repaired from another
//! copy, and that repaired damage does not reappear after a restart.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
use meridian_env::{ClockConfig, FileSystem, HybridClock, SystemClock};
use meridian_types::{Cookie, DatacenterId, Epoch, Fid, FileGeneration};

use super::*;
use crate::{VolumeHeader, damaged_parts};

const GENERATION: FileGeneration = FileGeneration(0);
// The size of one needle (blob) in the volume's file, in bytes, if the needle has 100 bytes of data.
const SPAN: usize = 136;
const NEEDLES: u64 = 50;
const DELETED: u64 = 7;

fn id() -> VolumeId {
    VolumeId::new(1, DatacenterId::new(1).unwrap()).unwrap()
}

fn path(ending: &str) -> PathBuf {
    Path::new("/volumes").join(format!("{}-{GENERATION}.{ending}", id()))
}

fn fid(key: u64) -> Fid {
    Fid { volume: id(), key: NeedleKey(key), cookie: Cookie(7) }
}

fn open(disk: Arc<dyn FileSystem>) -> Arc<VolumeSet> {
    let config = ClockConfig { skew_ms_max: 500 };
    let clock = HybridClock::open_on(
        &*SimulatedFileSystem::new(),
        Path::new("/clock.bound"),
        Arc::new(SystemClock::new()),
        config,
    );
    VolumeSet::open(Path::new("/volumes"), disk, clock.unwrap()).unwrap()
}

/// Creates a volume with `NEEDLES` needles of 100 bytes each, and deletes one needle.
async fn filled(disk: Arc<dyn FileSystem>, is_sealed: bool) -> Arc<VolumeSet> {
    let set = open(disk);
    let code = "100".parse().unwrap();
    set.create(VolumeHeader { volume: id(), generation: GENERATION, epoch: Epoch(1), code }).unwrap();
    for key in 0..NEEDLES {
        set.append(id(), NeedleKey(key), Cookie(7), Bytes::from(vec![key as u8; 100])).await.unwrap();
    }
    set.delete(fid(DELETED)).await.unwrap();
    if is_sealed {
        set.seal(id(), Epoch(2)).await.unwrap();
    }
    set
}

/// Checks the whole volume in small steps. Returns the number of damaged needles, and the number of restored headers,
/// state files and journals.
async fn check(set: &Arc<VolumeSet>) -> (u64, u64) {
    let (mut check, mut damaged) = (set.check(id(), 0).await.unwrap(), 0);
    loop {
        let (next, part) = check.step(500).await.unwrap();
        check = next;
        let Some(part) = part else { return (damaged, check.files_restored()) };
        assert!(part.read_bytes <= 500 + SPAN as u64);
        damaged += part.damaged;
    }
}

/// Uses the bytes of another copy to repair the damaged ranges.
async fn repair_from(set: &VolumeSet, other: &[u8]) {
    for range in damaged_parts(&set.state(id()).unwrap().damaged) {
        let bytes = Bytes::copy_from_slice(&other[range.start as usize..range.end as usize]);
        set.repair(id(), GENERATION, range.start, bytes).await.unwrap();
    }
    assert_eq!(set.state(id()).unwrap().damaged, []);
}

async fn assert_reads(set: &VolumeSet) {
    for key in (0..NEEDLES).filter(|key| *key != DELETED) {
        assert_eq!(set.read(fid(key), 0..100).await.unwrap(), vec![key as u8; 100]);
    }
    assert!(matches!(set.read(fid(DELETED), 0..100).await, Err(VolumeError::NoSuchNeedle(_))));
}

#[tokio::test]
async fn a_check_finds_damage_in_live_needles_and_ignores_deleted_needles() {
    for is_sealed in [true, false] {
        let disk = SimulatedFileSystem::new();
        let set = filled(disk.clone(), is_sealed).await;
        assert_eq!(check(&set).await, (0, 0));
        let original = disk.content(&path("data")).unwrap();
        disk.corrupt(&path("data"), |bytes| {
            for needle in [3, DELETED as usize, 20, 21] {
                bytes[64 + needle * SPAN + 50] ^= 1;
            }
        });
        assert_eq!(check(&set).await, (3, 0));
        assert_eq!(damaged_parts(&set.state(id()).unwrap().damaged).len(), 2, "adjacent ranges must be merged");
        set.record_damage(id()).await.unwrap();
        set.shutdown().await;
        drop(set);
        let set = open(disk.clone());
        assert_eq!(set.damaged_volumes(), [id()], "the damage must be known after a restart");
        assert_eq!(set.state(id()).unwrap().damaged.len(), 3);
        repair_from(&set, &original).await;
        assert_eq!(check(&set).await, (0, 0));
        set.shutdown().await;
        drop(set);
        let set = open(disk);
        // The recheck is needed because the journal still lists the repaired ranges as damaged.
        set.recheck_damage(id()).await.unwrap();
        assert_eq!(set.damaged_volumes(), []);
        assert_reads(&set).await;
    }
}

#[tokio::test]
async fn a_truncated_file_is_repaired_whether_or_not_the_node_was_running() {
    for restarts in [true, false] {
        let disk = SimulatedFileSystem::new();
        let mut set = filled(disk.clone(), true).await;
        let original = disk.content(&path("data")).unwrap();
        if restarts {
            set.shutdown().await;
        }
        disk.corrupt(&path("data"), |bytes| bytes.truncate(64 + 30 * SPAN + 9));
        if restarts {
            for _ in 0..2 {
                // The first open restores the file's length. The second open must still report the damage.
                set = open(disk.clone());
                let status = set.state(id()).unwrap();
                assert_eq!((status.damaged.len(), status.failed), (20, None));
            }
        } else {
            assert_eq!(check(&set).await, (20, 1));
        }
        assert!(matches!(set.read(fid(40), 0..100).await, Err(VolumeError::CorruptNeedle { .. })));
        repair_from(&set, &original).await;
        assert_eq!(check(&set).await, (0, 0));
        assert_eq!(disk.content(&path("data")).unwrap(), original);
        assert_reads(&set).await;
    }
}

#[tokio::test]
async fn damaged_and_missing_journals_headers_and_states_are_written_again() {
    for is_sealed in [true, false] {
        let disk = SimulatedFileSystem::new();
        let set = filled(disk.clone(), is_sealed).await;
        for ending in ["index", "deletes", "state", "data"] {
            for is_missing in [false, true] {
                match is_missing {
                    true if ending == "data" => continue,
                    true => disk.remove(&path(ending)).unwrap(),
                    // In a journal, corrupt the first entry. In any other file, corrupt the header.
                    false if ["index", "deletes"].contains(&ending) => disk.corrupt(&path(ending), |b| b[70] ^= 1),
                    false => disk.corrupt(&path(ending), |bytes| bytes[5] ^= 1),
                }
                assert_eq!(check(&set).await, (0, 1), "{ending}, missing: {is_missing}");
                assert_eq!(check(&set).await, (0, 0), "{ending}, missing: {is_missing}");
            }
        }
        set.shutdown().await;
        drop(set);
        let set = open(disk);
        let status = set.state(id()).unwrap();
        assert_eq!((status.needles, status.sealed), (NEEDLES - 1, is_sealed));
        assert_eq!(check(&set).await, (0, 0), "no damage is left");
        assert_eq!((status.damaged, status.failed), (vec![], None));
        assert_reads(&set).await;
        if !is_sealed {
            set.append(id(), NeedleKey(1000), Cookie(7), Bytes::from_static(b"more")).await.unwrap();
            assert_eq!(check(&set).await, (0, 0));
        }
    }
}

#[tokio::test]
async fn a_bad_sector_damages_only_its_own_needle() {
    let disk = FaultFileSystem::new(SimulatedFileSystem::new());
    let set = filled(disk.clone(), true).await;
    let mut check = set.check(id(), 0).await.unwrap();
    // Fail two reads: the large read-ahead, and the retry that reads only the needle.
    disk.plan(Fault::Read, ".data", 0);
    disk.plan(Fault::Read, ".data", 0);
    let part;
    (check, part) = check.step(1 << 20).await.unwrap();
    assert_eq!(part.unwrap().damaged, 1);
    assert!(check.step(1 << 20).await.unwrap().1.is_none());
    assert_eq!(set.state(id()).unwrap().damaged.len(), 1);
}

#[tokio::test]
async fn a_data_file_that_is_deleted_while_open_is_restored() {
    let directory = tempfile::tempdir().unwrap();
    let disk = meridian_env::RealFileSystem::new();
    let clock = HybridClock::open_on(
        &*SimulatedFileSystem::new(),
        Path::new("/clock.bound"),
        Arc::new(SystemClock::new()),
        ClockConfig { skew_ms_max: 500 },
    );
    let set = VolumeSet::open(directory.path(), disk, clock.unwrap()).unwrap();
    let code = "100".parse().unwrap();
    set.create(VolumeHeader { volume: id(), generation: GENERATION, epoch: Epoch(1), code }).unwrap();
    set.append(id(), NeedleKey(1), Cookie(7), Bytes::from_static(b"kept")).await.unwrap();
    let data = directory.path().join(format!("{}-{GENERATION}.data", id()));
    std::fs::remove_file(&data).unwrap();
    assert!(matches!(set.check(id(), 0).await, Err(VolumeError::FileMissing(_))));
    assert!(matches!(set.rewrite_file(id()).await, Err(VolumeError::Unsealed(_))));
    set.seal(id(), Epoch(2)).await.unwrap();
    assert!(set.rewrite_file(id()).await.unwrap());
    assert!(data.exists());
    assert_eq!(check(&set).await, (0, 0));
    assert_eq!(set.read(fid(1), 0..4).await.unwrap(), "kept");
}
