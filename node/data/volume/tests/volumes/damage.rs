//! Corrupted bytes in a needle (a record in a volume) are never served, are always listed as damage, and cause no loss
//! of other needles.

use std::sync::Arc;

use meridian_env::FileSystem;
use meridian_env::HybridClock;
use meridian_env::disk::SimulatedFileSystem;
use meridian_types::NeedleKey;
use meridian_volume::{VolumeError, VolumeSet};

use crate::setup::{append, assert_reads, clock, fid, header, open, path, volume};

// A needle with 100 bytes of data occupies this many bytes in the file.
const SPAN: usize = 136;

/// Creates a volume with `count` needles of 100 bytes. Each needle is written in a separate group commit.
async fn filled(disk: &Arc<SimulatedFileSystem>, clock: &Arc<HybridClock>, count: u64) -> Arc<VolumeSet> {
    let set = open(disk, clock);
    set.create(header(1)).unwrap();
    for key in 0..count {
        append(&set, 1, key, 100).await.unwrap();
    }
    set
}

fn flip(disk: &SimulatedFileSystem, at: usize) {
    disk.corrupt(&path(1, "data"), |bytes| bytes[at] ^= 0x10);
}

#[tokio::test]
async fn a_flipped_bit_fails_the_read_and_is_listed_as_damage() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = filled(&disk, &clock, 3).await;
    for at in [0, 9, 17, 30, 40, 131] {
        flip(&disk, 64 + SPAN + at);
        let read = set.read(fid(1, 1), 0..100).await;
        assert!(
            matches!(read, Err(VolumeError::CorruptNeedle { offset, .. }) if offset == 64 + SPAN as u64),
            "{at}: {read:?}"
        );
        flip(&disk, 64 + SPAN + at);
    }
    let damaged = set.state(volume(1)).unwrap().damaged;
    assert_eq!(damaged.len(), 1);
    assert_eq!((damaged[0].offset, damaged[0].length, damaged[0].key), (64 + 136, 136, Some(NeedleKey(1))));
}

#[tokio::test]
async fn range_reads_are_verified_and_ignore_damage_elsewhere() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    append(&set, 1, 1, 300_000).await.unwrap();
    flip(&disk, 64 + 32 + 20 + 3 * 65_536 + 5);
    assert_eq!(set.read(fid(1, 1), 10..1000).await.unwrap().len(), 990);
    assert_eq!(set.read(fid(1, 1), 262_144..300_000).await.unwrap().len(), 37_856);
    for range in [0..300_000, 196_608..196_609, 150_000..250_000] {
        assert!(matches!(set.read(fid(1, 1), range).await, Err(VolumeError::CorruptNeedle { .. })));
    }
}

#[tokio::test]
async fn an_index_rebuild_lists_damage_and_keeps_all_other_needles() {
    for at in [0, 5, 8, 21, 50] {
        for rebuild in [true, false] {
            let (disk, clock) = (SimulatedFileSystem::new(), clock());
            let set = filled(&disk, &clock, 5).await;
            set.shutdown().await;
            let committed = set.state(volume(1)).unwrap().committed;
            drop(set);
            flip(&disk, 64 + 2 * SPAN + at);
            if rebuild {
                disk.remove(&path(1, "index")).unwrap();
            } else {
                disk.corrupt(&path(1, "index"), |bytes| bytes[64 + 60] ^= 1); // the second block of the index journal
            }
            for _ in 0..2 {
                // The second start reads the index journal that the first start has rebuilt.
                let set = open(&disk, &clock);
                let status = set.state(volume(1)).unwrap();
                assert_eq!((status.committed, status.failed), (committed, None));
                assert_eq!(status.damaged.len(), 1, "byte {at}: {:?}", status.damaged);
                assert_eq!((status.damaged[0].offset, status.damaged[0].length), (64 + 2 * SPAN as u64, SPAN as u64));
                assert_eq!(status.damaged[0].key, None, "a key from a damaged header was trusted");
                for key in [0, 1, 3, 4] {
                    assert_reads(&set, 1, key, 100).await;
                }
                let read = set.read(fid(1, 2), 0..100).await;
                assert!(matches!(read, Err(VolumeError::MaybeDamaged(_))), "expected MaybeDamaged, got {read:?}");
            }
            let set = open(&disk, &clock);
            let appended = append(&set, 1, 100, 100).await.unwrap();
            assert_eq!(appended.end_offset, committed + SPAN as u64);
            assert_reads(&set, 1, 100, 100).await;
        }
    }
}

#[tokio::test]
async fn damage_is_listed_even_if_the_journal_lost_its_end() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    drop(filled(&disk, &clock, 5).await); // five commits; a power cut then loses the journal's unsynced blocks
    disk.corrupt(&path(1, "index"), |bytes| bytes.truncate(64 + 56));
    flip(&disk, 64 + 2 * SPAN + 50);
    let set = open(&disk, &clock);
    let status = set.state(volume(1)).unwrap();
    assert_eq!((status.committed, status.damaged.len()), (64 + 5 * SPAN as u64, 1));
    for key in [0, 1, 3, 4] {
        assert_reads(&set, 1, key, 100).await;
    }
}

#[tokio::test]
async fn damage_stays_listed_across_restarts() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = filled(&disk, &clock, 5).await;
    set.shutdown().await;
    drop(set);
    flip(&disk, 64 + 2 * SPAN + 5);
    disk.remove(&path(1, "index")).unwrap();
    for _ in 0..3 {
        let set = open(&disk, &clock);
        assert_eq!(set.state(volume(1)).unwrap().damaged.len(), 1);
        set.shutdown().await;
    }
}

#[tokio::test]
async fn damage_in_the_last_acknowledged_needle_is_not_truncated() {
    for clean in [true, false] {
        let (disk, clock) = (SimulatedFileSystem::new(), clock());
        let set = filled(&disk, &clock, 3).await;
        if clean {
            set.shutdown().await;
        }
        // Dropping the set without a shutdown simulates a killed process. The page cache still has all data.
        drop(set);
        flip(&disk, 64 + 2 * SPAN + 60);
        if clean {
            disk.remove(&path(1, "index")).unwrap(); // the state file still has the committed length
        }
        let set = open(&disk, &clock);
        assert_eq!(set.state(volume(1)).unwrap().committed, 64 + 3 * SPAN as u64);
        match set.read(fid(1, 2), 0..100).await {
            Err(VolumeError::CorruptNeedle { .. }) => assert!(!clean),
            Err(VolumeError::MaybeDamaged(_)) => assert!(clean, "the journal should identify the needle"),
            other => panic!("{other:?}"),
        }
        assert_reads(&set, 1, 1, 100).await;
    }
}

#[tokio::test]
async fn an_invalid_tail_is_truncated_and_appends_continue() {
    for tail in [vec![0u8; 5], vec![0; 4096], b"Mn garbage that is not a needle at all, and long".to_vec()] {
        for rebuild in [true, false] {
            let (disk, clock) = (SimulatedFileSystem::new(), clock());
            drop(filled(&disk, &clock, 3).await);
            disk.corrupt(&path(1, "data"), |bytes| bytes.extend_from_slice(&tail));
            if rebuild {
                disk.remove(&path(1, "index")).unwrap();
            }
            let set = open(&disk, &clock);
            let status = set.state(volume(1)).unwrap();
            assert_eq!((status.committed, status.needles, status.damaged), (64 + 3 * SPAN as u64, 3, vec![]));
            assert_eq!(disk.content(&path(1, "data")).unwrap().len(), 64 + 3 * SPAN);
            append(&set, 1, 9, 100).await.unwrap();
            assert_reads(&set, 1, 9, 100).await;
        }
    }
}

#[tokio::test]
async fn a_volume_that_lost_its_acknowledged_tail_is_marked_failed_but_stays_readable() {
    const KEPT: usize = 64 + 2 * SPAN;
    let losses: [fn(&mut Vec<u8>); 2] = [|bytes| bytes.truncate(KEPT + 8), |bytes| bytes[KEPT..].fill(0)];
    for lose in losses {
        let (disk, clock) = (SimulatedFileSystem::new(), clock());
        let set = filled(&disk, &clock, 3).await;
        set.shutdown().await;
        drop(set);
        disk.corrupt(&path(1, "data"), lose);
        for _ in 0..2 {
            let set = open(&disk, &clock);
            let status = set.state(volume(1)).unwrap();
            assert!(status.failed.is_some_and(|reason| reason.contains("of 472 committed bytes")));
            assert!(matches!(append(&set, 1, 9, 100).await, Err(VolumeError::Failed { .. })));
            assert_reads(&set, 1, 1, 100).await;
            let lost = set.read(fid(1, 2), 0..100).await;
            assert!(matches!(lost, Err(VolumeError::CorruptNeedle { .. })), "{lost:?}");
        }
    }
}

#[tokio::test]
async fn needles_that_contain_a_volume_file_do_not_confuse_a_rebuild() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = filled(&disk, &clock, 10).await;
    let copy = bytes::Bytes::from(disk.content(&path(1, "data")).unwrap()).slice(..64 + 10 * SPAN);
    set.append(volume(1), NeedleKey(50), crate::setup::COOKIE, copy.clone()).await.unwrap();
    append(&set, 1, 51, 100).await.unwrap();
    drop(set);
    // Damage the outer needle's header, so that the rebuild searches the data of that needle for further needles.
    flip(&disk, 64 + 10 * SPAN + 4);
    disk.remove(&path(1, "index")).unwrap();
    let set = open(&disk, &clock);
    let status = set.state(volume(1)).unwrap();
    assert_eq!((status.needles, status.damaged.len()), (11, 1));
    assert_eq!(status.damaged[0].length as usize, (32 + copy.len()).next_multiple_of(8));
}

#[tokio::test]
async fn a_damaged_state_file_makes_the_volume_read_only() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    drop(filled(&disk, &clock, 3).await);
    disk.corrupt(&path(1, "state"), |bytes| bytes[3] ^= 1);
    let set = open(&disk, &clock);
    assert!(set.state(volume(1)).unwrap().failed.is_some());
    assert_reads(&set, 1, 1, 100).await;
    assert!(append(&set, 1, 9, 1).await.is_err());
    drop(set);
    disk.remove(&path(1, "state")).unwrap();
    let set = VolumeSet::open(std::path::Path::new(crate::setup::DIRECTORY), disk.clone(), clock).unwrap();
    assert_eq!(set.unopened().len(), 1);
    assert!(matches!(set.create(header(1)), Err(VolumeError::BadFile { .. })), "a creation would drop needles");
    set.remove(volume(1)).await.unwrap();
    assert_eq!(set.unopened(), []);
}

#[tokio::test]
async fn a_seal_that_races_with_a_removal_leaves_no_file() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    for counter in 1..2000 {
        set.begin_filling(header(counter)).unwrap();
        let seal = set.seal_at(volume(counter), header(counter).epoch, meridian_volume::VOLUME_HEADER_SIZE);
        tokio::join!(seal, set.remove(volume(counter))).1.unwrap();
    }
    assert_eq!(disk.list(std::path::Path::new(crate::setup::DIRECTORY)).unwrap(), [""; 0]);
}

#[tokio::test]
async fn a_large_needle_with_damaged_data_is_still_identified() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    for key in 0..3 {
        append(&set, 1, key, 200_000).await.unwrap();
    }
    let span = (set.state(volume(1)).unwrap().committed - 64) / 3;
    set.shutdown().await;
    drop(set);
    flip(&disk, 64 + span as usize + 150_000);
    disk.remove(&path(1, "index")).unwrap();
    for _ in 0..2 {
        let set = open(&disk, &clock);
        let damaged = set.state(volume(1)).unwrap().damaged;
        assert_eq!((damaged.len(), damaged[0].offset, damaged[0].length), (1, 64 + span, span));
        assert_eq!(damaged[0].key, Some(NeedleKey(1)));
        assert!(matches!(set.read(fid(1, 1), 0..200_000).await, Err(VolumeError::CorruptNeedle { .. })));
        assert_eq!(set.read(fid(1, 1), 0..1000).await.unwrap().len(), 1000, "an intact block must be readable");
        assert!(matches!(set.read(fid(1, 9), 0..1).await, Err(VolumeError::NoSuchNeedle(_))));
        assert_reads(&set, 1, 2, 200_000).await;
    }
}
