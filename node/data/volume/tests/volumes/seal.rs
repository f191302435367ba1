//! Tests fencing and sealing (seal-keeps-acknowledged, committed-bytes-only). Fencing gives a volume a higher epoch
//! number and stops its appends. Sealing then fixes its final length.

use std::path::Path;

use meridian_env::FileSystem;
use meridian_env::disk::{FaultFileSystem, SimulatedFileSystem};
use meridian_types::Epoch;
use meridian_volume::{VolumeError, VolumeHeader, VolumeSet};

use crate::setup::{DIRECTORY, GENERATION, append, assert_reads, clock, fid, header, open, path, volume};

async fn assert_sealed(set: &VolumeSet, length: u64) {
    let status = set.state(volume(1)).unwrap();
    assert!(status.sealed && !status.fenced && status.failed.is_none());
    assert_eq!((status.committed, status.header.epoch, status.needles), (length, Epoch(2), 3));
    let refused = append(set, 1, 77, 10).await.unwrap_err();
    assert!(matches!(refused, VolumeError::Sealed(_)) && refused.take_another());
    for key in [1, 2, 3] {
        assert_reads(set, 1, key, 100).await;
    }
    for key in [0, 4] {
        assert!(matches!(set.read(fid(1, key), 0..1).await, Err(VolumeError::NoSuchNeedle(_))));
    }
}

#[tokio::test]
async fn sealed_volumes_keep_their_length_and_reject_appends() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    for key in 0..5 {
        append(&set, 1, key, 100).await.unwrap();
    }
    set.delete(fid(1, 4)).await.unwrap();
    let length = set.seal(volume(1), Epoch(2)).await.unwrap();
    assert_eq!(length, 64 + 5 * 136);
    assert_eq!(set.seal(volume(1), Epoch(2)).await.unwrap(), length, "a repeated seal changed the length");
    set.delete(fid(1, 0)).await.unwrap();
    assert_sealed(&set, length).await;
    let t = clock.next_waiting().await.unwrap();
    set.close_through(t);
    assert!(set.state(volume(1)).unwrap().closed >= t);
    for seed in 0..6 {
        disk.restore(seed); // a power cut
        assert_sealed(&open(&disk, &clock), length).await;
    }
}

#[tokio::test]
async fn epochs_that_do_not_exceed_the_current_one_are_rejected() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    for epoch in [0, 1] {
        assert!(matches!(set.fence(volume(1), Epoch(epoch)).await, Err(VolumeError::StaleEpoch { .. })));
    }
    append(&set, 1, 1, 10).await.unwrap();
    set.fence(volume(1), Epoch(3)).await.unwrap();
    assert!(matches!(set.seal(volume(1), Epoch(2)).await, Err(VolumeError::StaleEpoch { .. })));
    assert!(matches!(set.seal(volume(1), Epoch(4)).await, Err(VolumeError::StaleEpoch { .. })));
    set.seal(volume(1), Epoch(3)).await.unwrap();
}

#[tokio::test]
async fn fences_survive_a_power_cut() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    append(&set, 1, 1, 100).await.unwrap();
    let length = set.fence(volume(1), Epoch(2)).await.unwrap();
    assert!(set.state(volume(1)).unwrap().fenced);
    drop(set);
    disk.restore(5);
    let set = open(&disk, &clock);
    assert!(matches!(append(&set, 1, 2, 100).await, Err(VolumeError::Sealed(_))));
    assert_eq!(set.fence(volume(1), Epoch(2)).await.unwrap(), length);
    set.seal_at(volume(1), Epoch(2), length).await.unwrap();
    assert_reads(&set, 1, 1, 100).await;
}

#[tokio::test]
async fn replicas_are_truncated_to_the_sealed_length_before_serving() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    for key in 0..5 {
        append(&set, 1, key, 100).await.unwrap();
    }
    set.fence(volume(1), Epoch(2)).await.unwrap();
    let length = 64 + 3 * 136;
    set.seal_at(volume(1), Epoch(2), length).await.unwrap();
    let whole = disk.content(&path(1, "data")).unwrap();
    for _ in 0..2 {
        let status = open(&disk, &clock).state(volume(1)).unwrap();
        assert_eq!(disk.content(&path(1, "data")).unwrap().len() as u64, length);
        assert_eq!((status.needles, status.committed, status.failed), (3, length, None));
        // Simulate a crash between writing the state file and truncating. The next start must truncate the file.
        disk.corrupt(&path(1, "data"), |bytes| bytes.extend_from_slice(&whole[64..200]));
    }
    let set = open(&disk, &clock);
    assert!(matches!(set.read(fid(1, 3), 0..1).await, Err(VolumeError::NoSuchNeedle(_))));
    assert_eq!(disk.content(&path(1, "data")).unwrap().len() as u64, length);
}

#[tokio::test]
async fn sealing_waits_for_the_pending_append_and_includes_it() {
    let (disk, clock) = (FaultFileSystem::new(SimulatedFileSystem::new()), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    disk.stall(".data");
    let appending = tokio::spawn({
        let set = set.clone();
        async move { append(&set, 1, 1, 100).await }
    });
    let stalled = disk.clone();
    tokio::task::spawn_blocking(move || stalled.wait_for_stalled()).await.unwrap();
    let sealing = tokio::spawn({
        let set = set.clone();
        async move { set.seal(volume(1), Epoch(2)).await }
    });
    let mut changed = set.changed();
    while !set.state(volume(1)).unwrap().fenced {
        changed.changed().await.unwrap();
    }
    assert!(!sealing.is_finished());
    assert!(matches!(append(&set, 1, 2, 100).await, Err(VolumeError::Sealed(_))));
    disk.resume();
    let appended = appending.await.unwrap().unwrap();
    assert_eq!(sealing.await.unwrap().unwrap(), appended.end_offset);
    assert_reads(&set, 1, 1, 100).await;
}

#[tokio::test]
async fn a_volume_copy_accepts_deletes_before_its_data_and_removal_leaves_no_files() {
    let (source_disk, disk, clock) = (SimulatedFileSystem::new(), SimulatedFileSystem::new(), clock());
    let source = open(&source_disk, &clock);
    source.create(header(1)).unwrap();
    for key in 1..=3 {
        append(&source, 1, key, 100).await.unwrap();
    }
    source.delete(fid(1, 2)).await.unwrap();
    let length = source.seal(volume(1), Epoch(2)).await.unwrap();

    let copy = open(&disk, &clock);
    let offset = copy.begin_filling(VolumeHeader { epoch: Epoch(2), ..header(1) }).unwrap();
    let deletes = source.deletes(volume(1), GENERATION, 0, 10).await.unwrap();
    assert_eq!((deletes.len(), source.deletes(volume(1), GENERATION, 1, 10).await.unwrap().len()), (1, 0));
    for _ in 0..2 {
        copy.delete_all(volume(1), &deletes).await.unwrap();
    }
    let bytes = source.read_raw(volume(1), GENERATION, offset, length as usize).await.unwrap();
    assert_eq!(copy.fill(volume(1), GENERATION, offset, bytes).await.unwrap(), length);
    copy.seal_at(volume(1), Epoch(2), length).await.unwrap();
    assert_reads(&copy, 1, 3, 100).await;
    assert!(matches!(copy.read(fid(1, 2), 0..1).await, Err(VolumeError::NoSuchNeedle(_))), "the delete was not copied");
    assert_eq!(copy.deletes(volume(1), GENERATION, 0, 10).await.unwrap(), deletes, "a delete was stored twice");

    for _ in 0..2 {
        copy.remove(volume(1)).await.unwrap();
    }
    assert!(copy.state(volume(1)).is_none() && disk.list(Path::new(DIRECTORY)).unwrap().is_empty());
    assert!(open(&disk, &clock).states().is_empty());
}
