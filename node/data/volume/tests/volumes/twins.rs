//! Volumes with a twin on a second disk: power cuts, damage, and a disk that fails or hangs.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
use meridian_topology::TwinNeed;
use meridian_types::{DiskId, Epoch, NeedleKey};
use meridian_volume::{VolumeError, VolumeSet};

use crate::disks::{add, fail, open, open_as, open_on};
use crate::setup::{GENERATION, append, assert_reads, fid, header, volume};

const DISKS: [&str; 2] = ["/data", "/new"];
const SIZE: usize = 100_000;

fn path(disk: &str, ending: &str) -> PathBuf {
    Path::new(disk).join(format!("volumes/{}-{GENERATION}.{ending}", volume(1)))
}

/// Adds the second disk, and creates a volume on both. Returns the id of that disk.
async fn create_pair(set: &Arc<VolumeSet>) -> DiskId {
    let new = add(set, DISKS[1]).await.unwrap();
    set.twins().set_rule(|volumes| vec![TwinNeed::Wanted; volumes.len()]);
    set.create(header(1)).unwrap();
    assert_eq!(set.data_disks().disks_of(volume(1)), [DiskId(0), new]);
    new
}

async fn sealed_pair(disk: &Arc<SimulatedFileSystem>, needles: u64) -> Arc<VolumeSet> {
    let set = open(disk).await;
    create_pair(&set).await;
    for key in 0..needles {
        append(&set, 1, key, SIZE).await.unwrap();
    }
    set.seal(volume(1), Epoch(2)).await.unwrap();
    set
}

fn assert_equal(disk: &SimulatedFileSystem, context: &str) {
    for ending in ["data", "index", "deletes", "state", "packed-a"] {
        let [one, other] = DISKS.map(|it| disk.content(&path(it, ending)));
        assert!(one == other, "{context}: the files .{ending} differ");
    }
}

#[tokio::test]
async fn after_any_power_cut_each_disk_has_what_was_acknowledged_and_both_become_equal() {
    for seed in 0.. {
        let disk = SimulatedFileSystem::new();
        let set = open(&disk).await;
        create_pair(&set).await;
        append(&set, 1, 0, 100).await.unwrap();
        let mut written = 0;
        let mut is_deleted = false;
        disk.cut_power_after(seed / 6);
        let outcome: Result<u64, VolumeError> = async {
            while written < 3 {
                append(&set, 1, written + 1, 5000).await?;
                written += 1;
            }
            set.delete(fid(1, 0)).await?;
            is_deleted = disk.is_powered(); // otherwise the cut has passed for the failure of the twin
            set.seal(volume(1), Epoch(2)).await
        }
        .await;
        let is_done = outcome.is_ok() && disk.is_powered();
        drop(set);
        disk.restore(seed);
        for lost in [Some(DISKS[0]), Some(DISKS[1]), None] {
            let disk = disk.duplicate();
            lost.iter().for_each(|lost| disk.set_unplugged(&Path::new(lost).join("volumes"), true));
            let set = open(&disk).await;
            for key in 1..=written {
                assert_reads(&set, 1, key, 5000).await;
            }
            assert!(!is_deleted || set.needle_size(fid(1, 0)).is_err(), "seed {seed} without {lost:?}");
            if lost.is_none() {
                assert!(set.space(volume(1)).unwrap().has_twin, "seed {seed}");
                assert_equal(&disk, &format!("seed {seed}"));
            }
        }
        if is_done {
            return;
        }
    }
}

#[tokio::test]
async fn verification_repairs_the_needles_and_the_journals_of_either_copy() {
    for damaged in DISKS {
        let disk = SimulatedFileSystem::new();
        let set = sealed_pair(&disk, 3).await;
        set.delete(fid(1, 2)).await.unwrap();
        for (ending, at) in [("data", 20), ("data", 1000), ("index", 100), ("deletes", 75), ("state", 4)] {
            disk.corrupt(&path(damaged, ending), |bytes| bytes[at] ^= 1);
        }
        assert_reads(&set, 1, 0, SIZE).await;
        let mut check = set.check(volume(1), 0).await.unwrap();
        while let (next, Some(_)) = check.step(u64::MAX).await.unwrap() {
            check = next;
        }
        assert_eq!(set.state(volume(1)).unwrap().damaged.len(), 1, "{damaged}");
        set.recheck_damage(volume(1)).await.unwrap();
        assert_eq!(set.state(volume(1)).unwrap().damaged, [], "{damaged}");
        assert_equal(&disk, damaged);
    }
}

#[tokio::test]
async fn packing_does_not_carry_damage_into_the_other_copy() {
    let disk = SimulatedFileSystem::new();
    let set = sealed_pair(&disk, 20).await;
    set.delete_keys(volume(1), (1..20).map(NeedleKey).collect(), 0).await.unwrap();
    disk.corrupt(&path(DISKS[0], "data"), |bytes| bytes[1000] ^= 1);
    let pack = async || {
        let mut packing = set.pack(volume(1)).await?;
        while let Some((next, _)) = packing.step(1 << 20).await? {
            packing = next;
        }
        Ok::<(), VolumeError>(())
    };
    assert!(matches!(pack().await, Err(VolumeError::CorruptNeedle { .. })));
    set.recheck_damage(volume(1)).await.unwrap();
    pack().await.unwrap();
    assert_equal(&disk, "packed");
    disk.corrupt(&path(DISKS[0], "packed-a"), |bytes| bytes[1000] ^= 1);
    assert_reads(&set, 1, 0, SIZE).await;
}

#[tokio::test]
async fn an_append_that_misses_one_copy_is_not_acknowledged_and_deletes_go_on() {
    for failing in DISKS {
        let faults = FaultFileSystem::new(SimulatedFileSystem::new());
        let handles = Arc::clone(&faults);
        let set = open_on("one", move || handles.new_handle(), Path::new("/data")).await;
        create_pair(&set).await;
        append(&set, 1, 0, 100).await.unwrap();
        append(&set, 1, 1, 100).await.unwrap();
        faults.plan(Fault::Sync, path(failing, "data").to_str().unwrap(), 0);
        assert!(append(&set, 1, 2, 100).await.unwrap_err().take_another());
        set.delete(fid(1, 0)).await.unwrap();
        set.seal(volume(1), Epoch(2)).await.unwrap();
        assert_reads(&set, 1, 1, 100).await;
        assert_eq!(set.state(volume(1)).unwrap().failed, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_sealed_although_a_sync_hangs_on_its_twin() {
    let faults = FaultFileSystem::new(SimulatedFileSystem::new());
    let set = open_as("one", faults.clone(), Path::new("/data")).await;
    let new = create_pair(&set).await;
    append(&set, 1, 0, 100).await.unwrap();
    faults.stall(path(DISKS[1], "data").to_str().unwrap());
    let writer = Arc::clone(&set);
    let hanging = tokio::spawn(async move { append(&writer, 1, 1, 100).await });
    tokio::task::block_in_place(|| {
        faults.wait_for_stalled();
        fail(&set, new);
        set.twins().reopen_stuck().unwrap();
    });
    let length = set.seal(volume(1), Epoch(2)).await.unwrap();
    faults.resume();
    assert!(hanging.await.unwrap().is_err());
    assert_reads(&set, 1, 0, 100).await;
    assert_eq!(set.state(volume(1)).unwrap().committed, length);
}
