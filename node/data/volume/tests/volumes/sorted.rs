//! Tests the sorted index, which is the on-disk index of mirrors and of sealed volumes (volumes that are closed for
//! appends). It finds the needles (records) of a volume. It needs little memory, costs one extra read per lookup, and
//! never returns a wrong result.

use std::path::Path;
use std::sync::Arc;

use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
use meridian_env::{FileSystem, RealFileSystem};
use meridian_volume::{VolumeError, VolumeSet};

use crate::setup::{GENERATION, append, assert_reads, clock, content, fid, fill, header, open, path, volume};

/// With `MERIDIAN_TEST_FULL=1`, the test writes 10 million needles, which take 560 MB of files.
#[tokio::test]
async fn a_needle_of_a_sealed_volume_takes_at_most_2_bytes_of_memory() {
    let count = if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { 10_000_000 } else { 100_000 };
    let directory = tempfile::tempdir().unwrap();
    let clock = clock();
    let open = || VolumeSet::open(directory.path(), RealFileSystem::new(), clock.clone()).unwrap();
    let set = open();
    fill(&set, count, 8).await;
    assert!(set.index_memory() > 16 * count);
    assert_eq!(set.unsorted_indexes(), [volume(1)]);
    set.sort_index(volume(1)).await.unwrap();
    assert_eq!(set.unsorted_indexes(), []);
    let assert_small = |set: &VolumeSet| {
        let memory = set.index_memory();
        assert!(memory <= 2 * count, "{memory} bytes for {count} needles");
        assert_eq!(set.state(volume(1)).unwrap().needles, count);
    };
    assert_small(&set);
    drop(set);
    let set = open();
    assert_small(&set);
    for key in (0..count).step_by(count as usize / 1000 + 1) {
        assert_reads(&set, 1, key, 8).await;
    }
    assert!(matches!(set.read(fid(1, count), 0..8).await, Err(VolumeError::NoSuchNeedle(_))));
}

#[tokio::test]
async fn startup_reads_no_index_entries_and_a_lookup_reads_one_index_page() {
    let (disk, clock) = (FaultFileSystem::new(SimulatedFileSystem::new()), clock());
    fill(&open(&disk, &clock), 5000, 8).await;
    drop(open(&disk, &clock)); // opening a sealed volume sorts its index
    for _ in 0..2 {
        // Startup reads the header of the index journal, and two parts of the sorted index: its first page and its
        // directory of pages. A GET reads one more page of the sorted index. Any further read fails.
        disk.plan(Fault::Read, ".index", 1);
        disk.plan(Fault::Read, ".sorted-a", 3);
        let set = open(&disk, &clock);
        assert_eq!(set.read_prefix(fid(1, 4000), 8).await.unwrap().1, 8);
        assert_eq!(disk.pending(), 2, "more reads than expected");
        // The next read of each file fails. The direct read below triggers the fault of the index journal. The first
        // needle read then triggers the fault of the sorted index, and must still find the needle.
        disk.open(&path(1, "index")).unwrap().read_at(&mut [0; 8], 0).unwrap_err();
        for key in [0, 1, 4999] {
            assert_reads(&set, 1, key, 8).await;
        }
        assert_eq!(disk.pending(), 0);
    }
}

#[tokio::test]
async fn a_pass_over_the_needles_reads_each_index_page_once() {
    const PAGES: u64 = 20;
    let (disk, clock) = (FaultFileSystem::new(SimulatedFileSystem::new()), clock());
    fill(&open(&disk, &clock), 255 * PAGES, 8).await;
    drop(open(&disk, &clock));
    let set = open(&disk, &clock);
    set.delete(fid(1, 0)).await.unwrap();
    disk.plan(Fault::Read, ".sorted-a", PAGES as _);
    let unknown = set.unknown_needles(volume(1), 0, Vec::new(), 0).await.unwrap();
    assert_eq!(unknown.extent().map(|(first, count)| (first.0, count)), Some((1, 255 * PAGES - 1)));
    assert_eq!(disk.pending(), 1, "more reads than pages");
}

#[tokio::test]
async fn a_sorted_index_that_is_damaged_or_gone_is_replaced() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    fill(&open(&disk, &clock), 3000, 8).await;
    let sorted = |disk: &SimulatedFileSystem| {
        let names = disk.list(Path::new(crate::setup::DIRECTORY)).unwrap();
        let names: Vec<String> = names.into_iter().filter(|name| name.contains(".sorted-")).collect();
        assert_eq!(names.len(), 1, "{names:?}");
        Path::new(crate::setup::DIRECTORY).join(&names[0])
    };
    let set = open(&disk, &clock);
    for key in (0..3000).step_by(7) {
        set.delete(fid(1, key)).await.unwrap();
    }
    let damages: [fn(&SimulatedFileSystem, &Path); 4] = [
        |disk, path| disk.corrupt(path, |bytes| (4200..bytes.len()).step_by(4096).for_each(|at| bytes[at] ^= 1)),
        |disk, path| disk.corrupt(path, |bytes| bytes[100] ^= 1),
        |disk, path| disk.remove(path).unwrap(),
        |disk, path| disk.corrupt(path, |bytes| bytes.truncate(5000)),
    ];
    let check = async |set: &Arc<VolumeSet>, what: &str| {
        for key in 0..3000 {
            match set.read(fid(1, key), 0..8).await {
                Ok(bytes) => assert!(key % 7 != 0 && bytes == content(key, 8), "{what}: needle {key}"),
                Err(VolumeError::NoSuchNeedle(_)) => assert!(key % 7 == 0, "{what}: needle {key} is lost"),
                Err(error) => panic!("{what}: needle {key}: {error}"),
            }
        }
        assert_eq!(set.state(volume(1)).unwrap().needles, 3000 - 429, "{what}");
        assert_eq!(set.state(volume(1)).unwrap().damaged, [], "{what}");
    };
    check(&set, "whole").await;
    drop(set);
    for (number, damage) in damages.into_iter().enumerate() {
        let set = open(&disk, &clock);
        damage(&disk, &sorted(&disk));
        check(&set, &format!("damage {number} while it is used")).await;
        for volume in set.unsorted_indexes() {
            set.sort_index(volume).await.unwrap();
        }
        drop(set);
        drop(open(&disk, &clock));
        damage(&disk, &sorted(&disk));
        check(&open(&disk, &clock), &format!("damage {number} before a start")).await;
    }
    // The index must be recoverable from the data file alone.
    disk.remove(&path(1, "index")).unwrap();
    check(&open(&disk, &clock), "without its index journal").await;
}

#[tokio::test]
async fn a_full_disk_leaves_the_index_in_memory() {
    let (disk, clock) = (FaultFileSystem::new(SimulatedFileSystem::new()), clock());
    let set = open(&disk, &clock);
    fill(&set, 3000, 8).await;
    disk.plan(Fault::NoSpace { bytes: 100 }, ".sorted-a", 0);
    assert!(set.sort_index(volume(1)).await.is_err());
    assert_reads(&set, 1, 2999, 8).await;
    set.delete(fid(1, 7)).await.unwrap();
    set.sort_index(volume(1)).await.unwrap();
    assert_reads(&set, 1, 2999, 8).await;
    assert!(matches!(set.read(fid(1, 7), 0..8).await, Err(VolumeError::NoSuchNeedle(_))));
}

#[tokio::test]
async fn an_open_volume_keeps_its_index_in_memory() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    append(&set, 1, 1, 100).await.unwrap();
    assert!(matches!(set.sort_index(volume(1)).await, Err(VolumeError::Unsealed(_))));
    assert!(matches!(append(&set, 1, 1, 100).await, Err(VolumeError::KeyUsed { .. })));
    assert_reads(&set, 1, 1, 100).await;
}

#[tokio::test]
async fn a_mirror_with_a_sorted_index_keeps_deletes_of_unreceived_needles_across_a_restart() {
    let (source_disk, disk, clock) = (SimulatedFileSystem::new(), SimulatedFileSystem::new(), clock());
    let (source, mirror) = (open(&source_disk, &clock), open(&disk, &clock));
    source.create(header(1)).unwrap();
    mirror.create_mirror(header(1)).unwrap();
    for key in 1..=8 {
        append(&source, 1, key, 100).await.unwrap();
    }
    for key in [2, 7] {
        source.delete(fid(1, key)).await.unwrap();
    }
    mirror.delete_all(volume(1), &source.deletes(volume(1), GENERATION, 0, 10).await.unwrap()).await.unwrap();
    let bytes = source.read_raw(volume(1), GENERATION, 64, 4 * 136).await.unwrap();
    mirror.mirror_append(volume(1), GENERATION, 64, bytes).await.unwrap();
    mirror.sort_index(volume(1)).await.unwrap();
    drop(mirror);
    let mirror = open(&disk, &clock);
    let offset = mirror.state(volume(1)).unwrap().committed;
    let bytes = source.read_raw(volume(1), GENERATION, offset, 1000).await.unwrap();
    mirror.mirror_append(volume(1), GENERATION, offset, bytes).await.unwrap();
    for key in 1..=8 {
        assert_eq!(mirror.read(fid(1, key), 0..100).await.is_ok(), key != 2 && key != 7, "needle {key}");
    }
    assert_eq!(mirror.state(volume(1)).unwrap().needles, 6);
}
