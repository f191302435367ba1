//! Tests with disks that fail, are full or hang. The tests check what is acknowledged, and which operations continue.

use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
use meridian_env::{FileSystem, RealFileSystem};
use meridian_types::{Epoch, NeedleKey};
use meridian_volume::{DISK_RESERVE_BYTES, VolumeError, VolumeSet};

use crate::setup::{COOKIE, GENERATION, append, assert_reads, clock, content, fid, header, open, path, volume};

#[tokio::test]
async fn a_failed_sync_stops_acknowledgements_of_all_volumes_on_the_disk() {
    for passes in 0..5 {
        let directory = tempfile::tempdir().unwrap();
        let disk = FaultFileSystem::new(RealFileSystem::new());
        let set = VolumeSet::open(directory.path(), disk.clone(), clock()).unwrap();
        set.create(header(1)).unwrap();
        set.create(header(2)).unwrap();
        disk.plan(Fault::Sync, ".data", passes);
        let mut acknowledged = 0;
        while append(&set, 1, acknowledged, 50).await.is_ok() {
            acknowledged += 1;
        }
        assert_eq!(acknowledged, u64::from(passes));
        assert!(disk.failed().is_some());
        let committed = set.state(volume(1)).unwrap().committed;
        for counter in [1, 2] {
            for key in 100..104 {
                let refused = append(&set, counter, key, 50).await.unwrap_err();
                assert!(matches!(refused, VolumeError::Failed { .. }) && refused.take_another(), "{refused}");
            }
            assert!(set.state(volume(counter)).unwrap().failed.is_some());
        }
        let status = set.state(volume(1)).unwrap();
        assert_eq!((status.committed, status.needles), (committed, acknowledged));
        for key in 0..acknowledged {
            assert_reads(&set, 1, key, 50).await; // reads continue
        }
        assert!(matches!(set.read(fid(1, acknowledged), 0..1).await, Err(VolumeError::NoSuchNeedle(_))));
        assert!(set.read_raw(volume(1), meridian_types::FileGeneration(0), committed, 100).await.unwrap().is_empty());
        assert!(set.delete(fid(1, 0)).await.is_err() && set.seal(volume(1), Epoch(2)).await.is_err());
        set.shutdown().await;
    }
}

#[tokio::test]
async fn a_failed_sync_fails_all_waiting_appends() {
    let disk = FaultFileSystem::new(SimulatedFileSystem::new());
    let set = open(&disk, &clock());
    set.create(header(1)).unwrap();
    disk.stall(".data");
    let waiting: Vec<_> = (0..50)
        .map(|key| {
            let set = set.clone();
            tokio::spawn(async move { append(&set, 1, key, 10).await })
        })
        .collect();
    let stalled = disk.clone();
    tokio::task::spawn_blocking(move || stalled.wait_for_stalled()).await.unwrap();
    disk.plan(Fault::Sync, ".data", 0);
    disk.resume();
    for outcome in waiting {
        assert!(matches!(outcome.await.unwrap(), Err(VolumeError::Failed { .. })));
    }
}

#[tokio::test]
async fn a_failed_or_short_write_fails_the_volume_until_it_is_reopened() {
    for fault in [Fault::Write, Fault::ShortWrite { bytes: 1 }, Fault::ShortWrite { bytes: 70 }] {
        let inner = SimulatedFileSystem::new();
        let (disk, clock) = (FaultFileSystem::new(inner.clone()), clock());
        let set = open(&disk, &clock);
        set.create(header(1)).unwrap();
        append(&set, 1, 1, 100).await.unwrap();
        disk.plan(fault, ".data", 0);
        assert!(matches!(append(&set, 1, 2, 100).await, Err(VolumeError::Failed { .. })));
        assert!(disk.failed().is_some());
        assert!(append(&set, 1, 3, 100).await.is_err());
        drop(set);
        let set = open(&inner, &clock);
        let status = set.state(volume(1)).unwrap();
        assert_eq!((status.needles, status.committed, &status.damaged[..]), (1, 64 + 136, &[][..]));
        append(&set, 1, 4, 100).await.unwrap();
        assert_reads(&set, 1, 1, 100).await;
    }
}

#[tokio::test]
async fn a_full_disk_rejects_the_append_and_keeps_the_volume_intact() {
    for bytes in [0, 10, 100] {
        let inner = SimulatedFileSystem::new();
        let (disk, clock) = (FaultFileSystem::new(inner.clone()), clock());
        let set = open(&disk, &clock);
        set.create(header(1)).unwrap();
        append(&set, 1, 1, 100).await.unwrap();
        disk.plan(Fault::NoSpace { bytes }, ".data", 0);
        let full = append(&set, 1, 2, 100).await.unwrap_err();
        assert!(matches!(full, VolumeError::DiskFull(_)) && !full.take_another(), "{full}");
        assert_eq!(inner.content(&path(1, "data")).unwrap().len(), 64 + 136);
        append(&set, 1, 2, 100).await.unwrap(); // there is space again
        disk.plan(Fault::NoSpace { bytes }, ".index", 0);
        // The append succeeds, because an entry that is missing from `.index` only slows down the next start of the
        // node.
        append(&set, 1, 3, 100).await.unwrap();
        append(&set, 1, 4, 100).await.unwrap();
        disk.plan(Fault::NoSpace { bytes }, ".deletes", 0);
        assert!(matches!(set.delete(fid(1, 1)).await, Err(VolumeError::DiskFull(_))));
        set.delete(fid(1, 1)).await.unwrap();
        drop(set);
        inner.restore(bytes as u64);
        let set = open(&inner, &clock);
        for key in [2, 3, 4] {
            assert_reads(&set, 1, key, 100).await;
        }
        assert_eq!(set.state(volume(1)).unwrap().needles, 3);
    }
}

#[tokio::test]
async fn appends_leave_a_disk_reserve_that_deletes_may_use() {
    let (disk, clock) = (FaultFileSystem::new(SimulatedFileSystem::new()), clock());
    let (set, source) = (open(&disk, &clock), open(&SimulatedFileSystem::new(), &clock));
    set.create(header(1)).unwrap();
    append(&set, 1, 1, 100).await.unwrap();
    source.create(header(2)).unwrap();
    append(&source, 2, 1, 100).await.unwrap();
    set.create_mirror(header(2)).unwrap();
    let bytes = source.read_raw(volume(2), GENERATION, 64, 1000).await.unwrap();

    disk.set_free(Some(DISK_RESERVE_BYTES + 135)); // one byte less than required
    assert!(matches!(append(&set, 1, 2, 100).await, Err(VolumeError::DiskFull(_))) && set.data_disks().has_room());
    let mirrored = set.mirror_append(volume(2), GENERATION, 64, bytes.clone()).await;
    assert!(matches!(mirrored, Err(VolumeError::DiskFull(_))), "{mirrored:?}");
    disk.set_free(Some(0));
    set.delete(fid(1, 1)).await.unwrap();
    assert!(!set.data_disks().has_room());

    disk.set_free(Some(DISK_RESERVE_BYTES + 136));
    append(&set, 1, 2, 100).await.unwrap();
    assert_eq!(set.mirror_append(volume(2), GENERATION, 64, bytes).await.unwrap(), 64 + 136);
    assert_eq!(set.state(volume(1)).unwrap().failed, None);
}

#[tokio::test]
async fn a_full_disk_fails_the_volume_if_truncation_fails() {
    let disk = FaultFileSystem::new(SimulatedFileSystem::new());
    let set = open(&disk, &clock());
    set.create(header(1)).unwrap();
    disk.plan(Fault::NoSpace { bytes: 10 }, ".data", 0);
    disk.plan(Fault::Truncate, ".data", 0);
    assert!(matches!(append(&set, 1, 1, 100).await, Err(VolumeError::Failed { .. })));
    assert!(matches!(append(&set, 1, 2, 100).await, Err(VolumeError::Failed { .. })));
}

#[tokio::test]
async fn read_errors_are_not_reported_as_missing_needles() {
    let disk = FaultFileSystem::new(SimulatedFileSystem::new());
    let set = open(&disk, &clock());
    set.create(header(1)).unwrap();
    set.append(volume(1), NeedleKey(1), COOKIE, content(1, 100_000)).await.unwrap();
    disk.plan(Fault::Read, ".data", 1);
    assert!(matches!(set.read(fid(1, 1), 0..100_000).await, Err(VolumeError::Disk(_))));
    assert_reads(&set, 1, 1, 100_000).await;
    assert_eq!(set.state(volume(1)).unwrap().damaged, []);
}

#[tokio::test]
async fn a_mirror_acknowledges_nothing_once_a_sync_failed() {
    for suffix in [".data", ".index"] {
        let clock = clock();
        let source = open(&SimulatedFileSystem::new(), &clock);
        let disk = FaultFileSystem::new(SimulatedFileSystem::new());
        let mirror = open(&disk, &clock);
        source.create(header(1)).unwrap();
        mirror.create_mirror(header(1)).unwrap();
        append(&source, 1, 1, 100).await.unwrap();
        let generation = header(1).generation;
        let bytes = source.read_raw(volume(1), generation, 64, 1000).await.unwrap();
        disk.plan(Fault::Sync, suffix, 0);
        for _ in 0..2 {
            let refused = mirror.mirror_append(volume(1), generation, 64, bytes.clone()).await;
            assert!(matches!(refused, Err(VolumeError::Failed { .. })));
        }
        assert_eq!(mirror.state(volume(1)).unwrap().committed, 64);
    }
}

#[tokio::test]
async fn a_mirror_on_a_full_disk_resumes_when_space_is_free() {
    for suffix in [".data", ".index"] {
        let clock = clock();
        let source = open(&SimulatedFileSystem::new(), &clock);
        let disk = FaultFileSystem::new(SimulatedFileSystem::new());
        let mirror = open(&disk, &clock);
        source.create(header(1)).unwrap();
        mirror.create_mirror(header(1)).unwrap();
        append(&source, 1, 1, 100).await.unwrap();
        let generation = header(1).generation;
        let bytes = source.read_raw(volume(1), generation, 64, 1000).await.unwrap();
        disk.plan(Fault::NoSpace { bytes: 33 }, suffix, 0);
        let full = mirror.mirror_append(volume(1), generation, 64, bytes.clone()).await;
        assert!(matches!(full, Err(VolumeError::DiskFull(_))));
        assert_eq!(mirror.mirror_append(volume(1), generation, 64, bytes).await.unwrap(), 64 + 136);
        assert_reads(&mirror, 1, 1, 100).await;
    }
}
