//! Several data disks: moves between them, and disks that fail and return.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_env::disk::{SimulatedFileSystem, replace_file};
use meridian_env::{FileSystem, OnDemandFileSystem, RealFileSystem};
use meridian_topology::DiskStep;
use meridian_types::{DiskId, Epoch, LayoutId, NeedleKey};
use meridian_volume::{DiskMove, DiskSetup, SegmentName, VolumeError, VolumeOptions, VolumeSet};

use crate::setup::{GENERATION, append, assert_reads, clock, fid, fill, header, volume};

pub async fn open_as(owner: &str, disk: Arc<dyn FileSystem>, data: &Path) -> Arc<VolumeSet> {
    open_on(owner, move || Arc::clone(&disk), data).await
}

pub async fn open_on(
    owner: &str,
    new_handle: impl Fn() -> Arc<dyn FileSystem> + Send + Sync + 'static,
    data: &Path,
) -> Arc<VolumeSet> {
    let new_handle = Box::new(new_handle);
    let setup = DiskSetup { directory: data.join("volumes"), owner: owner.to_owned(), new_handle, metadata: None };
    let open = move || VolumeSet::open_disks(setup, clock(), VolumeOptions::default());
    let set = tokio::task::spawn_blocking(open).await.unwrap().unwrap();
    assert_eq!(set.unopened(), []);
    set
}

pub async fn open(disk: &Arc<SimulatedFileSystem>) -> Arc<VolumeSet> {
    open_as("one", disk.clone(), Path::new("/data")).await
}

pub async fn add(set: &Arc<VolumeSet>, path: impl Into<PathBuf>) -> Result<DiskId, VolumeError> {
    let (set, path) = (Arc::clone(set), path.into());
    let add = move || {
        set.data_disks()
            .add_disk(&path, None, None)
            .map(|()| set.data_disks().disks().iter().find(|it| it.path == path).unwrap().id)
    };
    tokio::task::spawn_blocking(add).await.unwrap()
}

async fn begin_move(set: &VolumeSet, to: DiskId) -> Result<DiskMove, VolumeError> {
    set.data_disks().copy_to(volume(1), to, set.data_disks().disks_of(volume(1)).pop()).await
}

async fn move_to(set: &Arc<VolumeSet>, to: DiskId) -> Result<(), VolumeError> {
    let mut running = begin_move(set, to).await?;
    while let Some((next, _)) = running.step().await? {
        running = next;
    }
    Ok(())
}

pub fn fail(set: &VolumeSet, disk: DiskId) {
    set.data_disks().fail_disk(disk, "a test".to_owned());
    set.data_disks().close_failed_disks().unwrap();
}

/// The number of data files on the data directory and on `/new`.
fn data_files(disk: &SimulatedFileSystem) -> usize {
    let names = ["/data/volumes", "/new/volumes"].map(|directory| disk.list(Path::new(directory)).unwrap()).concat();
    names.iter().filter(|name| name.ends_with(".data")).count()
}

#[tokio::test]
async fn a_power_cut_at_any_point_of_a_move_leaves_one_complete_file() {
    for seed in 0.. {
        let disk = SimulatedFileSystem::new();
        let set = open(&disk).await;
        set.create(header(1)).unwrap();
        append(&set, 1, 0, 100).await.unwrap();
        let (new, mut written, mut is_deleted) = (add(&set, "/new").await.unwrap(), 0, false);
        disk.cut_power_after(seed / 8);
        let outcome: Result<(), VolumeError> = async {
            let mut running = Some(begin_move(&set, new).await?);
            while let Some(step) = running {
                running = step.step().await?.map(|(next, _)| next);
                append(&set, 1, written + 1, 5000).await?;
                written += 1;
                is_deleted = is_deleted || set.delete(fid(1, 0)).await.is_ok();
            }
            Ok(())
        }
        .await;
        drop(set);
        disk.restore(seed);
        let set = open(&disk).await;
        for key in 1..=written {
            assert_reads(&set, 1, key, 5000).await;
        }
        assert!(!is_deleted || set.needle_size(fid(1, 0)).is_err(), "seed {seed}");
        // A cut in the last step leaves two equal files, of which the second is an unwanted twin.
        if let Some(DiskStep::Drop { volume, from }) = set.data_disks().next_step(|_| true) {
            set.twins().drop_copy(volume, from).await.unwrap();
        }
        assert_eq!(data_files(&disk), 1, "seed {seed}");
        if outcome.is_ok() {
            return assert_eq!(set.data_disks().disks()[1].volumes, 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_reads_and_deletes_go_on_while_real_files_move() {
    let [data, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let open = || open_as("one", OnDemandFileSystem::new(RealFileSystem::new(), 1), data.path());
    let (set, is_done) = (open().await, AtomicBool::new(false));
    set.create(header(1)).unwrap();
    let new = add(&set, other.path()).await.unwrap();
    let client = async {
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) {
            for key in [2 * count, 2 * count + 1] {
                append(&set, 1, key, 3000).await.unwrap();
                assert_reads(&set, 1, key, 3000).await;
            }
            set.delete(fid(1, 2 * count + 1)).await.unwrap();
            count += 1;
        }
        count
    };
    let mover = async {
        for to in [new, DiskId(0)].repeat(20) {
            move_to(&set, to).await.unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (count, ()) = tokio::join!(client, mover);
    drop(set);
    let set = open().await;
    assert_eq!(set.state(volume(1)).unwrap().needles, count);
    for number in 0..count {
        assert_reads(&set, 1, 2 * number, 3000).await;
    }
}

#[tokio::test]
async fn a_move_keeps_holes_and_follows_files_that_are_replaced() {
    let disk = SimulatedFileSystem::new();
    let set = open(&disk).await;
    fill(&set, 100, 100_000).await;
    set.delete_keys(volume(1), (5..95).map(NeedleKey).collect(), 0).await.unwrap();
    let mut holes = set.punch_holes(volume(1)).await.unwrap();
    while holes.step(u64::MAX).await.unwrap().is_some() {}
    let (before, new) = (set.space(volume(1)).unwrap(), add(&set, "/new").await.unwrap());
    let mut running = begin_move(&set, new).await.unwrap();
    while let Some((next, _)) = running.step().await.unwrap() {
        set.rebuild_index(volume(1)).await.unwrap();
        set.sort_index(volume(1)).await.unwrap();
        running = next;
    }
    drop(set);
    let set = open(&disk).await;
    assert_eq!(set.space(volume(1)).unwrap(), before);
    assert_reads(&set, 1, 99, 100_000).await;
}

#[tokio::test]
async fn a_volume_that_is_removed_during_its_move_leaves_no_file() {
    let disk = SimulatedFileSystem::new();
    let set = open(&disk).await;
    fill(&set, 3, 100).await;
    let running = begin_move(&set, add(&set, "/new").await.unwrap()).await.unwrap();
    let (running, _) = running.step().await.unwrap().unwrap();
    set.remove(volume(1)).await.unwrap();
    assert!(running.step().await.is_err());
    assert_eq!(data_files(&disk), 0);
}

#[tokio::test]
async fn a_returning_file_replaces_an_unfinished_copy_and_gets_its_deletes() {
    let disk = SimulatedFileSystem::new();
    let set = open(&disk).await;
    fill(&set, 3, 1000).await;
    let (header, start) = (set.state(volume(1)).unwrap().header, set.read_raw(volume(1), GENERATION, 0, 1500).await);
    add(&set, "/new").await.unwrap();
    fail(&set, DiskId(0));
    set.begin_filling(header).unwrap();
    set.fill(volume(1), GENERATION, 0, start.unwrap()).await.unwrap();
    set.delete(fid(1, 0)).await.unwrap();
    add(&set, "/data").await.unwrap();
    assert_reads(&set, 1, 2, 1000).await;
    assert_eq!((set.state(volume(1)).unwrap().needles, data_files(&disk)), (2, 1));
}

#[tokio::test]
async fn a_returning_disk_brings_back_neither_removed_volumes_nor_empty_twins() {
    let disk = SimulatedFileSystem::new();
    let set = open(&disk).await;
    (1..=3).for_each(|counter| set.create(header(counter)).unwrap());
    let new = add(&set, "/new").await.unwrap();
    fail(&set, DiskId(0));
    set.remove(volume(1)).await.unwrap();
    set.create(header(2)).unwrap(); // its creation is repeated
    append(&set, 2, 1, 100).await.unwrap();
    drop(set);
    disk.set_unplugged(Path::new("/new"), true);
    let set = open(&disk).await;
    assert_eq!(set.growing_lengths().into_keys().collect::<Vec<_>>(), [volume(3)]);
    assert!(matches!(set.fence(volume(2), Epoch(2)).await, Err(VolumeError::NoSuchVolume(_))));
    set.data_disks().remove_disk(new, true).unwrap();
    assert!(matches!(set.fence(volume(2), Epoch(2)).await, Err(VolumeError::Lost(_))));
    disk.set_unplugged(Path::new("/new"), false);
    assert!(add(&set, "/new").await.is_err(), "a disk that was given up does not return");
}

#[tokio::test]
async fn directories_that_may_hold_other_data_are_refused() {
    let disk = SimulatedFileSystem::new();
    let set = open(&disk).await;
    set.create(header(1)).unwrap();
    add(&open_as("two", disk.clone(), Path::new("/data2")).await, "/theirs").await.unwrap();
    replace_file(&*disk, Path::new("/etc/passwd"), b"").unwrap();
    assert!(set.data_disks().drain_disk(DiskId(0), Some(String::new())).is_err(), "it is the only disk");
    add(&set, "/new").await.unwrap();
    let paths = ["/theirs", "/etc", "relative", "/new/../x", "/new/inner", "/data/spool"];
    for (path, reason) in paths.into_iter().zip(["to two", "passwd", "absolute", "..", "inside", "inside"]) {
        let error = add(&set, path).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{path}: {error}");
    }
    set.data_disks().drain_disk(DiskId(0), Some(String::new())).unwrap();
    assert!(
        [false, true].into_iter().all(|is_lost| set.data_disks().remove_disk(DiskId(0), is_lost).is_err()),
        "it has a volume"
    );
}

/// Two moves that each even out the disks would together reverse them, again and again.
#[tokio::test]
async fn no_volume_is_balanced_while_a_segment_is_written() {
    let set = open(&SimulatedFileSystem::new()).await;
    for counter in [1, 2] {
        set.create(header(counter)).unwrap();
        append(&set, counter, 0, 1 << 20).await.unwrap();
    }
    add(&set, "/new").await.unwrap();
    let name = SegmentName { volume: volume(3), layout: LayoutId::default(), index: 0 };
    let draft = set.segment_files().begin_segment(name, 1000, None, false).await.unwrap();
    assert_eq!(set.data_disks().next_step(|_| true), None);
    drop(draft);
    assert!(set.data_disks().next_step(|_| true).is_some());
}
