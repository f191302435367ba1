//! Repeated power cuts at random moments: every acknowledged needle (stored blob) can be read, and nothing is reported
//! as damaged.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_env::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
use meridian_env::{FileSystem, HybridClock, Random};
use meridian_types::Timestamp;
use meridian_volume::VolumeError;

use crate::setup::{append, assert_reads, clock, fid, header, open, path, volume};

const ROUNDS: u64 = 400;
const LIVES: u64 = 4;
const TASKS: u64 = 6;

/// The appends and deletes that were acknowledged on one disk, across all restarts.
#[derive(Default)]
struct Acknowledged {
    lengths: BTreeMap<u64, usize>,
    deleted: Vec<u64>,
    /// Deletes without a response: both outcomes are valid.
    uncertain: Vec<u64>,
    last: Timestamp,
    end: u64,
}

fn length(random: &mut Random) -> usize {
    match random.below(10) {
        0 => 65_536 + random.below(200_000) as usize,
        1..4 => random.below(20_000) as usize,
        _ => random.below(600) as usize,
    }
}

async fn check(seed: u64, disk: &Arc<SimulatedFileSystem>, clock: &Arc<HybridClock>, responded: &Acknowledged) {
    let set = open(disk, clock);
    let status = set.state(volume(1)).expect("the volume was created");
    assert_eq!((status.damaged, status.failed), (vec![], None), "seed {seed}");
    assert!(status.committed >= responded.end, "seed {seed}: {} of {} bytes", status.committed, responded.end);
    assert!(status.closed >= responded.last, "seed {seed}");
    assert_eq!(disk.content(&path(1, "data")).unwrap().len() as u64, status.committed, "seed {seed}");
    for (key, length) in &responded.lengths {
        if responded.deleted.contains(key) {
            let read = set.read(fid(1, *key), 0..0).await;
            assert!(matches!(read, Err(VolumeError::NoSuchNeedle(_))), "seed {seed}: needle {key} is back");
        } else if responded.uncertain.contains(key) {
            match set.read(fid(1, *key), 0..*length as u32).await {
                Ok(_) | Err(VolumeError::NoSuchNeedle(_)) => {}
                Err(error) => panic!("seed {seed}: {error}"),
            }
        } else {
            assert_reads(&set, 1, *key, *length).await;
        }
    }
}

/// Tasks append and delete until the power fails.
async fn live(
    disk: &Arc<SimulatedFileSystem>,
    clock: &Arc<HybridClock>,
    random: &mut Random,
    first_key: u64,
    responded: &mut Acknowledged,
) {
    let set = open(disk, clock);
    disk.cut_power_after(random.below(40));
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let (set, mut random) = (set.clone(), Random::new(random.below(u64::MAX)));
            tokio::spawn(async move {
                let (mut stored, mut deleted, mut uncertain) = (Vec::new(), Vec::new(), None);
                for key in (first_key + task..).step_by(TASKS as usize) {
                    let length = length(&mut random);
                    match append(&set, 1, key, length).await {
                        Ok(appended) => stored.push((key, length, appended)),
                        Err(_) => break,
                    }
                    if random.below(5) == 0 {
                        let (victim, ..) = stored[random.below(stored.len() as u64) as usize];
                        match set.delete(fid(1, victim)).await {
                            Ok(()) => deleted.push(victim),
                            Err(VolumeError::NoSuchNeedle(_)) => {}
                            Err(_) => {
                                uncertain = Some(victim);
                                break;
                            }
                        }
                    }
                }
                (stored, deleted, uncertain)
            })
        })
        .collect();
    for task in tasks {
        let (stored, deleted, uncertain) = task.await.unwrap();
        for (key, length, appended) in stored {
            responded.lengths.insert(key, length);
            responded.last = responded.last.max(appended.stamp);
            responded.end = responded.end.max(appended.end_offset);
        }
        responded.deleted.extend(deleted);
        responded.uncertain.extend(uncertain);
    }
}

#[tokio::test]
async fn acknowledged_needles_survive_any_power_cut() {
    let clock = clock();
    let mut acknowledged = 0;
    for seed in 0..ROUNDS {
        let mut random = Random::new(seed);
        let disk = SimulatedFileSystem::new();
        open(&disk, &clock).create(header(1)).unwrap();
        let mut responded = Acknowledged::default();
        for life in 0..LIVES {
            live(&disk, &clock, &mut random, life * 1_000_000, &mut responded).await;
            disk.restore(random.below(u64::MAX));
            if random.below(8) == 0 {
                disk.remove(&path(1, "index")).unwrap(); // the journal is lost too
                disk.sync_directory(std::path::Path::new(crate::setup::DIRECTORY)).unwrap();
                let set = open(&disk, &clock); // a torn write may be reported as damage, but nothing is lost
                for (key, length) in &responded.lengths {
                    if !responded.deleted.contains(key) && !responded.uncertain.contains(key) {
                        assert_reads(&set, 1, *key, *length).await;
                    }
                }
                break;
            }
            check(seed, &disk, &clock, &responded).await;
        }
        acknowledged += responded.lengths.len();
    }
    assert!(
        acknowledged as u64 > ROUNDS * 10,
        "only {acknowledged} needles were acknowledged: the power cuts come too early"
    );
}

#[tokio::test]
async fn a_power_cut_during_startup_loses_nothing() {
    let clock = clock();
    for seed in 0..150 {
        let mut random = Random::new(seed ^ 0x5eed);
        let disk = SimulatedFileSystem::new();
        open(&disk, &clock).create(header(1)).unwrap();
        let mut responded = Acknowledged::default();
        live(&disk, &clock, &mut random, 0, &mut responded).await;
        disk.restore(random.below(u64::MAX));
        for _ in 0..3 {
            disk.cut_power_after(random.below(6));
            let directory = std::path::Path::new(crate::setup::DIRECTORY);
            // The power cut may make this start fail, so the result is ignored.
            let _ = meridian_volume::VolumeSet::open(directory, disk.clone(), clock.clone());
            disk.restore(random.below(u64::MAX));
        }
        check(seed, &disk, &clock, &responded).await;
    }
}

#[tokio::test]
async fn a_power_cut_during_creation_leaves_a_complete_volume_or_none() {
    let clock = clock();
    let mut created = 0;
    for seed in 0..200 {
        let disk = SimulatedFileSystem::new();
        let set = open(&disk, &clock);
        disk.cut_power_after(seed % 12);
        let responded = set.create(header(1)).is_ok();
        drop(set);
        disk.restore(seed);
        let set = open(&disk, &clock);
        assert!(!responded || set.state(volume(1)).is_some(), "seed {seed}");
        set.create(header(1)).unwrap();
        append(&set, 1, 1, 100).await.unwrap();
        assert_reads(&set, 1, 1, 100).await;
        created += u32::from(responded);
    }
    assert!(created > 20 && created < 200, "{created}");
}

#[tokio::test]
async fn a_seal_can_be_repeated_after_a_power_cut() {
    let clock = clock();
    for seed in 0..150 {
        let mut random = Random::new(seed);
        let disk = SimulatedFileSystem::new();
        let set = open(&disk, &clock);
        set.create(header(1)).unwrap();
        for key in 0..5 {
            append(&set, 1, key, 100).await.unwrap();
        }
        disk.cut_power_after(random.below(8));
        let sealed = set.seal(volume(1), meridian_types::Epoch(2)).await;
        drop(set);
        disk.restore(random.below(u64::MAX));
        let set = open(&disk, &clock);
        let status = set.state(volume(1)).unwrap();
        assert!(status.sealed || sealed.is_err(), "seed {seed}: a seal was lost");
        assert_eq!(set.seal(volume(1), meridian_types::Epoch(2)).await.unwrap(), 64 + 5 * 136, "seed {seed}");
        for key in 0..5 {
            assert_reads(&set, 1, key, 100).await;
        }
    }
}

#[tokio::test]
async fn data_reported_as_committed_at_startup_is_durable() {
    let clock = clock();
    for seed in 0..60 {
        let inner = SimulatedFileSystem::new();
        let disk = FaultFileSystem::new(inner.clone());
        let set = open(&disk, &clock);
        set.create(header(1)).unwrap();
        append(&set, 1, 1, 100).await.unwrap();
        disk.plan(Fault::Sync, ".data", 0);
        append(&set, 1, 2, 3000).await.unwrap_err(); // written, not synced, not acknowledged
        drop(set); // simulates a killed process: unsynced bytes stay in the page cache
        let shown = open(&inner, &clock).state(volume(1)).unwrap().committed;
        assert!(shown > 3000, "an intact needle was truncated");
        inner.restore(seed); // a power cut must not lose the committed bytes: a mirror may have copied them
        let set = open(&inner, &clock);
        assert!(set.state(volume(1)).unwrap().committed >= shown, "seed {seed}");
        assert_reads(&set, 1, 2, 3000).await;
    }
}
