//! Tests that the space of deleted needles (the blobs in a volume) is freed. Deleted needles must be gone and live
//! needles must stay readable, whatever the order of deletes, seals, hole punches, copies and power cuts. Consecutive
//! deleted needles whose space was freed form a *gap* in the volume file. A gap begins with a header that contains its
//! end offset.

use std::collections::{BTreeMap, BTreeSet};

use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
use meridian_env::{Random, RealFileSystem};
use meridian_types::{Epoch, NeedleKey};
use meridian_volume::{NEEDLE_SPAN_MAX, NewNeedle, VolumeError, VolumeHeader, VolumeSet};

use crate::setup::{COOKIE, GENERATION, append, assert_reads, clock, content, fid, fill, header, open, path, volume};

const BLOCK: u64 = 4096;

/// Frees all space that can be freed. Returns the number of bytes.
async fn punch(set: &VolumeSet, counter: u32) -> Result<u64, VolumeError> {
    let mut holes = set.punch_holes(volume(counter)).await?;
    let mut total = 0;
    while let Some(size) = holes.step(16 * BLOCK).await? {
        total += size;
    }
    Ok(total)
}

/// Packs the volume: copies its live needles into a new, smaller file.
async fn pack(set: &VolumeSet, counter: u32) -> Result<(), VolumeError> {
    let mut packing = set.pack(volume(counter)).await?;
    while let Some((next, _)) = packing.step(100_000).await? {
        packing = next;
    }
    Ok(())
}

/// Brings the mirror in `to` up to date with the volume in `from`. Copies in pieces of `piece` bytes.
async fn follow(from: &VolumeSet, to: &VolumeSet, piece: usize) {
    let (mut piece, length) = (piece, from.state(volume(1)).unwrap().committed);
    let mut offset = to.state(volume(1)).unwrap().committed;
    let mut attempts = 0;
    while offset < length {
        let bytes = from.read_raw(volume(1), GENERATION, offset, piece).await.unwrap();
        match to.mirror_append(volume(1), GENERATION, offset, bytes).await.unwrap() {
            end if end > offset => (offset, attempts) = (end, 0),
            _ => (piece, attempts) = (NEEDLE_SPAN_MAX as usize, attempts + 1),
        }
        assert!(attempts < 2, "the copy is stuck at {offset}");
    }
}

#[tokio::test]
async fn a_sealed_volume_returns_the_space_of_deleted_needles() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, clock) = (RealFileSystem::new(), clock());
    let open = || VolumeSet::open(directory.path(), disk.clone(), clock.clone()).unwrap();
    let set = open();
    set.create(header(1)).unwrap();
    // Large needles, and small ones that share their blocks.
    for key in 0..2000 {
        append(&set, 1, key, if key < 8 { 1 << 20 } else { 1000 }).await.unwrap();
    }
    assert!(matches!(set.punch_holes(volume(1)).await, Err(VolumeError::Unsealed(_))));
    set.seal(volume(1), Epoch(2)).await.unwrap();
    let full = set.space(volume(1)).unwrap();
    assert_eq!(full.deleted_bytes, 0);
    for key in (0..2000).filter(|key| key % 400 != 1) {
        set.delete(fid(1, key)).await.unwrap();
    }
    let before = set.space(volume(1)).unwrap();
    assert_eq!(before.live_bytes + before.deleted_bytes, full.live_bytes);
    if let Err(VolumeError::NoHoles(_)) = punch(&set, 1).await {
        return;
    }
    let after = set.space(volume(1)).unwrap();
    assert!(after.occupied_bytes < after.live_bytes + 16 * BLOCK, "{after:?}");
    drop(set);
    let set = open();
    assert!(set.space(volume(1)).unwrap().occupied_bytes < after.live_bytes + 16 * BLOCK);
    for key in 0..2000 {
        if key % 400 == 1 {
            assert_reads(&set, 1, key, if key < 8 { 1 << 20 } else { 1000 }).await;
        } else {
            assert!(matches!(set.read(fid(1, key), 0..1).await, Err(VolumeError::NoSuchNeedle(_))));
        }
    }
}

#[tokio::test]
async fn deletes_may_arrive_before_their_needles_and_more_than_once() {
    let (source_disk, disk, clock) = (SimulatedFileSystem::new(), SimulatedFileSystem::new(), clock());
    let (source, mirror) = (open(&source_disk, &clock), open(&disk, &clock));
    source.create(header(1)).unwrap();
    mirror.create_mirror(header(1)).unwrap();
    for key in 1..=4 {
        append(&source, 1, key, 100).await.unwrap();
    }
    for key in [2, 4] {
        source.delete(fid(1, key)).await.unwrap();
    }
    let deletes = source.deletes(volume(1), GENERATION, 0, 10).await.unwrap();
    for _ in 0..2 {
        mirror.delete_all(volume(1), &deletes).await.unwrap();
    }
    drop(mirror);
    let mirror = open(&disk, &clock); // the deletes survive a restart
    follow(&source, &mirror, 1 << 20).await;
    for (key, is_live) in [(1, true), (2, false), (3, true), (4, false)] {
        assert_eq!(mirror.read(fid(1, key), 0..100).await.is_ok(), is_live, "needle {key}");
    }
    mirror.delete_all(volume(1), &deletes).await.unwrap();
    assert_eq!(mirror.deletes(volume(1), GENERATION, 0, 10).await.unwrap(), deletes, "a delete was stored twice");
    assert_eq!(mirror.deletes(volume(1), GENERATION, 1, 10).await.unwrap(), deletes[1..]);
    let (ours, theirs) = (mirror.space(volume(1)).unwrap(), source.space(volume(1)).unwrap());
    assert_eq!((ours.live_bytes, ours.deleted_bytes), (theirs.live_bytes, theirs.deleted_bytes));
}

/// A copy has a gap in place of a needle that was deleted while the copy was made. Mirrors read their deletes from it.
#[tokio::test]
async fn the_delete_of_a_needle_that_a_copy_never_had_is_passed_on() {
    let set = open(&SimulatedFileSystem::new(), &clock());
    set.create(header(1)).unwrap();
    let first_end = append(&set, 1, 1, 100).await.unwrap().end_offset;
    append(&set, 1, 3, 100).await.unwrap();
    let deletes = [(meridian_types::NeedleKey(2), first_end)];
    for _ in 0..2 {
        set.delete_all(volume(1), &deletes).await.unwrap();
        assert_eq!(set.deletes(volume(1), GENERATION, 0, 10).await.unwrap(), deletes);
    }
    assert_reads(&set, 1, 3, 100).await;
}

#[tokio::test]
async fn a_deleted_needle_is_not_reported_as_damaged_after_its_space_is_freed() {
    let (disk, clock) = (FaultFileSystem::new(SimulatedFileSystem::new()), clock());
    let set = open(&disk, &clock);
    set.create(header(1)).unwrap();
    append(&set, 1, 1, 100_000).await.unwrap();
    set.seal(volume(1), Epoch(2)).await.unwrap();
    set.delete(fid(1, 1)).await.unwrap();
    disk.plan(Fault::NoHoles, ".data", 0);
    assert!(matches!(punch(&set, 1).await, Err(VolumeError::NoHoles(_))));
    assert!(punch(&set, 1).await.unwrap() >= 20 * BLOCK);
    assert!(matches!(set.read(fid(1, 1), 0..10).await, Err(VolumeError::NoSuchNeedle(_))));
    assert_eq!(set.state(volume(1)).unwrap().damaged, []);
}

/// What a volume must hold: the key and length of each live needle, and the keys of the deleted ones.
#[derive(Default)]
struct Expected {
    live: BTreeMap<u64, usize>,
    deleted: BTreeSet<u64>,
}

impl Expected {
    async fn check(&self, set: &VolumeSet, what: &str) {
        for (key, length) in &self.live {
            let read = set.read(fid(1, *key), 0..*length as u32).await;
            let read = read.unwrap_or_else(|error| panic!("{what}: live needle {key}: {error}"));
            assert!(read == content(*key, *length), "{what}: live needle {key} has changed");
        }
        for key in &self.deleted {
            let read = set.read(fid(1, *key), 0..0).await;
            assert!(matches!(read, Err(VolumeError::NoSuchNeedle(_))), "{what}: needle {key} came back: {read:?}");
        }
        let status = set.state(volume(1)).unwrap();
        assert_eq!(status.damaged, [], "{what}");
        assert_eq!(status.needles, self.live.len() as u64, "{what}");
    }
}

/// After any sequence of appends, deletes, hole punches and restarts, live needles are readable and deleted ones are
/// gone. The same holds for a mirror, even if it resumes copying in the middle of a gap.
#[tokio::test]
async fn live_needles_survive_any_order_of_deletes_holes_copies_and_power_cuts() {
    for seed in 0..120 {
        let mut random = Random::new(seed);
        let (disk, mirror_disk, clock) = (SimulatedFileSystem::new(), SimulatedFileSystem::new(), clock());
        let (mut set, mut mirror) = (open(&disk, &clock), open(&mirror_disk, &clock));
        set.create(header(1)).unwrap();
        mirror.create_mirror(header(1)).unwrap();
        let mut expected = Expected::default();
        for key in 1..=20 + random.below(60) {
            let length = [10, 900, 5000, 70_000][random.below(4) as usize] + random.below(100) as usize;
            append(&set, 1, key, length).await.unwrap();
            expected.live.insert(key, length);
            if random.below(20) == 0 {
                // Mirror a prefix now, so that a later copy may resume in the middle of a gap.
                follow(&set, &mirror, 100_000).await;
            }
        }
        set.seal(volume(1), Epoch(2)).await.unwrap();
        for round in 0..4 {
            let what = format!("seed {seed}, round {round}");
            let keys: Vec<u64> = expected.live.keys().copied().collect();
            let share = random.below(4);
            for key in keys.into_iter().filter(|_| random.below(4) < share) {
                set.delete(fid(1, key)).await.unwrap();
                expected.live.remove(&key);
                expected.deleted.insert(key);
            }
            if random.below(2) == 0 {
                disk.cut_power_after(random.below(12));
                // Ignore the result, because the power cut may or may not interrupt the call.
                let _ = punch(&set, 1).await;
                disk.restore(random.below(1 << 30));
                set = open(&disk, &clock);
                expected.check(&set, &format!("{what}, after a power cut")).await;
            }
            if random.below(3) == 0 {
                disk.cut_power_after(random.below(7));
                let _ = set.sort_index(volume(1)).await; // the power cut may interrupt it
                disk.restore(random.below(1 << 30));
                set = open(&disk, &clock);
                expected.check(&set, &format!("{what}, after a power cut while its index was sorted")).await;
            }
            if random.below(2) == 0 {
                set.sort_index(volume(1)).await.unwrap();
            }
            if random.below(4) == 0 {
                disk.cut_power_after(random.below(20));
                let _ = pack(&set, 1).await; // the power cut may interrupt it
                disk.restore(random.below(1 << 30));
                set = open(&disk, &clock);
                expected.check(&set, &format!("{what}, after a power cut while it was packed")).await;
            }
            if random.below(3) == 0 {
                pack(&set, 1).await.unwrap();
            }
            punch(&set, 1).await.unwrap();
            expected.check(&set, &what).await;
            if random.below(3) == 0 {
                // Empty the index journal. The index must be recoverable from the data file alone.
                disk.corrupt(&path(1, "index"), |bytes| bytes.truncate(64));
                drop(set);
                set = open(&disk, &clock);
                expected.check(&set, &format!("{what}, without its index")).await;
            }
            if random.below(2) == 0 {
                let deletes = set.deletes(volume(1), GENERATION, 0, 1000).await.unwrap();
                mirror.delete_all(volume(1), &deletes).await.unwrap();
                follow(&set, &mirror, 10_000 + random.below(200_000) as usize).await;
                punch(&mirror, 1).await.unwrap();
                if random.below(2) == 0 {
                    mirror.sort_index(volume(1)).await.unwrap();
                }
                if random.below(3) == 0 {
                    pack(&mirror, 1).await.unwrap();
                }
                expected.check(&mirror, &format!("{what}, mirror")).await;
                drop(mirror);
                mirror = open(&mirror_disk, &clock);
                expected.check(&mirror, &format!("{what}, mirror after a restart")).await;
            }
        }
        for key in expected.live.keys() {
            set.delete(fid(1, *key)).await.unwrap();
        }
        punch(&set, 1).await.unwrap();
        if random.below(2) == 0 || set.space(volume(1)).unwrap().occupied_bytes > 2 * BLOCK {
            pack(&set, 1).await.unwrap();
        }
        let space = set.space(volume(1)).unwrap();
        assert!(space.live_bytes == 0 && space.occupied_bytes <= 2 * BLOCK, "seed {seed}: {space:?}");
    }
}

#[tokio::test]
async fn small_live_needles_between_deleted_needles_are_packed() {
    const COUNT: u64 = 30_000;
    let directory = tempfile::tempdir().unwrap();
    let (disk, clock) = (RealFileSystem::new(), clock());
    let open = || VolumeSet::open(directory.path(), disk.clone(), clock.clone()).unwrap();
    let set = open();
    fill(&set, COUNT, 1000).await;
    assert!(!set.wants_packing(volume(1)));
    let length = set.state(volume(1)).unwrap().committed;
    let is_live = |key: u64| key % 9 == 4;
    set.delete_keys(volume(1), (0..COUNT).filter(|key| !is_live(*key)).map(NeedleKey).collect(), length).await.unwrap();
    let _ = punch(&set, 1).await; // some file systems can't punch holes
    let before = set.space(volume(1)).unwrap();
    assert!(set.wants_packing(volume(1)), "{before:?}");
    pack(&set, 1).await.unwrap();
    let check = async |set: &VolumeSet, what: &str| {
        let space = set.space(volume(1)).unwrap();
        assert!(space.occupied_bytes < space.live_bytes + 32 * BLOCK, "{what}: {space:?}, before {before:?}");
        assert!(!set.wants_packing(volume(1)));
        for key in (0..COUNT).step_by(7) {
            assert_eq!(set.read(fid(1, key), 0..1000).await.is_ok(), is_live(key), "{what}: needle {key}");
        }
        assert_reads(set, 1, 4, 1000).await;
    };
    check(&set, "packed").await;
    drop(set);
    let set = open();
    check(&set, "after a restart").await;

    let copy = VolumeSet::open(&directory.path().join("copy"), disk.clone(), clock.clone()).unwrap();
    copy.create_mirror(VolumeHeader { code: "001".parse().unwrap(), ..header(1) }).unwrap();
    follow(&set, &copy, 100_000).await;
    for key in (0..COUNT).step_by(7) {
        assert_eq!(copy.read(fid(1, key), 0..1000).await.is_ok(), is_live(key), "copied: needle {key}");
    }
    assert_eq!(copy.state(volume(1)).unwrap().committed, length);
}

#[tokio::test]
async fn a_damaged_needle_of_a_packed_volume_is_repaired() {
    let (source_disk, disk, clock) = (SimulatedFileSystem::new(), SimulatedFileSystem::new(), clock());
    let (source, mirror) = (open(&source_disk, &clock), open(&disk, &clock));
    source.create(header(1)).unwrap();
    mirror.create_mirror(header(1)).unwrap();
    for key in 1..=9 {
        append(&source, 1, key, 3000).await.unwrap();
    }
    follow(&source, &mirror, 1 << 20).await;
    for key in [1, 4, 5, 9] {
        mirror.delete(fid(1, key)).await.unwrap();
    }
    pack(&mirror, 1).await.unwrap();
    assert_eq!(disk.content(&path(1, "data")).unwrap().len(), 64);
    disk.corrupt(&path(1, "places-a1"), |bytes| bytes[4096 + 20] ^= 1); // the table of offsets has two copies
    disk.corrupt(&path(1, "packed-a"), |bytes| bytes[64 + 3 * 3032 + 99] ^= 1); // the fourth live needle
    assert!(matches!(mirror.read(fid(1, 7), 0..3000).await, Err(VolumeError::CorruptNeedle { .. })));
    let damaged = mirror.state(volume(1)).unwrap().damaged;
    let bytes = source.read_raw(volume(1), GENERATION, damaged[0].offset, damaged[0].length as usize).await.unwrap();
    mirror.repair(volume(1), GENERATION, damaged[0].offset, bytes).await.unwrap();
    assert_eq!(mirror.state(volume(1)).unwrap().damaged, []);
    disk.restore(4);
    let mirror = open(&disk, &clock);
    append(&source, 1, 10, 3000).await.unwrap();
    follow(&source, &mirror, 1 << 20).await; // a packed mirror must still accept new needles
    for key in 1..=10 {
        assert_eq!(mirror.read(fid(1, key), 0..3000).await.is_ok(), ![1, 4, 5, 9].contains(&key), "needle {key}");
    }
}

#[tokio::test]
async fn a_copy_of_a_volume_with_gaps_has_all_live_needles() {
    let (source_disk, disk, clock) = (SimulatedFileSystem::new(), SimulatedFileSystem::new(), clock());
    let source = open(&source_disk, &clock);
    source.create(header(1)).unwrap();
    for key in 0..100 {
        append(&source, 1, key, 3000).await.unwrap();
    }
    let length = source.seal(volume(1), Epoch(2)).await.unwrap();
    for key in (0..100).filter(|key| key / 10 % 2 == 1) {
        // This includes the last needle, so the file ends with a gap.
        source.delete(fid(1, key)).await.unwrap();
    }
    punch(&source, 1).await.unwrap();
    let copy = open(&disk, &clock);
    let mut offset = copy.begin_filling(VolumeHeader { epoch: Epoch(2), ..header(1) }).unwrap();
    while offset < length {
        let bytes = source.read_raw(volume(1), GENERATION, offset, 50_000).await.unwrap();
        offset = copy.fill(volume(1), GENERATION, offset, bytes).await.unwrap();
    }
    copy.seal_at(volume(1), Epoch(2), length).await.unwrap();
    for key in 0..100 {
        assert_eq!(copy.read(fid(1, key), 0..3000).await.is_ok(), key / 10 % 2 == 0, "needle {key}");
    }
    let (ours, theirs) = (copy.space(volume(1)).unwrap(), source.space(volume(1)).unwrap());
    assert_eq!((ours.live_bytes, ours.deleted_bytes), (theirs.live_bytes, theirs.deleted_bytes));
    assert!(ours.occupied_bytes < length * 2 / 3, "{ours:?}");
}

/// The needle 2 lies in a gap, but its bytes are intact, because they share a block with the header of the gap.
#[tokio::test]
async fn a_mirror_continues_at_an_intact_needle_within_a_gap() {
    let clock = clock();
    let (source, mirror) = (open(&SimulatedFileSystem::new(), &clock), open(&SimulatedFileSystem::new(), &clock));
    source.create(header(1)).unwrap();
    mirror.create_mirror(header(1)).unwrap();
    append(&source, 1, 1, 100).await.unwrap();
    follow(&source, &mirror, 1 << 20).await;
    for (key, size) in [(2, 100), (3, 50_000), (4, 100)] {
        append(&source, 1, key, size).await.unwrap();
    }
    source.seal(volume(1), Epoch(2)).await.unwrap();
    for key in 1..=3 {
        source.delete(fid(1, key)).await.unwrap();
    }
    punch(&source, 1).await.unwrap();
    follow(&source, &mirror, 1 << 20).await;
    assert_reads(&mirror, 1, 4, 100).await;
}

#[tokio::test]
async fn repair_deletes_a_damaged_needle_if_the_source_has_deleted_it() {
    let (source_disk, disk, clock) = (SimulatedFileSystem::new(), SimulatedFileSystem::new(), clock());
    let source = open(&source_disk, &clock);
    source.create(header(1)).unwrap();
    for key in 1..=3 {
        append(&source, 1, key, 100_000).await.unwrap();
    }
    let length = source.seal(volume(1), Epoch(2)).await.unwrap();
    let copy = open(&disk, &clock);
    let offset = copy.begin_filling(VolumeHeader { epoch: Epoch(2), ..header(1) }).unwrap();
    let bytes = source.read_raw(volume(1), GENERATION, offset, length as usize).await.unwrap();
    copy.fill(volume(1), GENERATION, offset, bytes).await.unwrap();
    copy.seal_at(volume(1), Epoch(2), length).await.unwrap();

    disk.corrupt(&path(1, "data"), |bytes| bytes[50_000] ^= 1);
    assert!(matches!(copy.read(fid(1, 1), 0..100_000).await, Err(VolumeError::CorruptNeedle { .. })));
    let damaged = copy.state(volume(1)).unwrap().damaged;
    assert_eq!(damaged.len(), 1);
    for key in [1, 2] {
        source.delete(fid(1, key)).await.unwrap();
    }
    punch(&source, 1).await.unwrap();
    let (offset, size) = (damaged[0].offset, damaged[0].length as usize);
    let bytes = source.read_raw(volume(1), GENERATION, offset, size).await.unwrap();
    copy.repair(volume(1), GENERATION, offset, bytes).await.unwrap();
    assert_eq!(copy.state(volume(1)).unwrap().damaged, []);
    assert!(matches!(copy.read(fid(1, 1), 0..1).await, Err(VolumeError::NoSuchNeedle(_))));
    for key in [2, 3] {
        assert_reads(&copy, 1, key, 100_000).await; // the repair deleted only needle 1 in this copy
    }
}

#[tokio::test]
async fn a_replica_that_failed_on_a_full_disk_can_free_space_once_it_is_sealed() {
    let disk = FaultFileSystem::new(SimulatedFileSystem::new());
    let set = open(&disk, &clock());
    set.create(VolumeHeader { code: "001".parse().unwrap(), ..header(1) }).unwrap();
    let file = set.replica(volume(1)).unwrap();
    let write = |key| {
        let needle = NewNeedle::new(NeedleKey(key), COOKIE, content(key, 100_000)).unwrap();
        file.write(&file.place(&[needle]).batch.unwrap()).and_then(|end| file.commit(end))
    };
    for key in 0..4 {
        write(key).unwrap();
    }
    disk.plan(Fault::NoSpace { bytes: 5000 }, ".data", 0);
    assert!(matches!(write(4), Err(VolumeError::DiskFull(_))));
    assert!(matches!(write(5), Err(VolumeError::Failed { .. })), "the offset of a failed write was reused");
    let length = set.fence(volume(1), Epoch(2)).await.unwrap();
    set.seal_at(volume(1), Epoch(2), length).await.unwrap();
    assert_eq!(set.state(volume(1)).unwrap().failed, None);
    set.delete(fid(1, 2)).await.unwrap();
    assert!(punch(&set, 1).await.unwrap() > 90_000);
    for key in [0, 1, 3] {
        assert_reads(&set, 1, key, 100_000).await;
    }
}
