//! Compares the disk with an array of bytes, after every change of its bucket.

use futures::FutureExt;
use futures::future::join_all;

use super::*;

const SIZE: usize = 96 * 4096 - 100;
const SEEDS: u64 = 4;

#[derive(Default)]
struct Model {
    /// The disk after each write of this generation.
    states: Vec<Bytes>,
    acknowledged: usize,
    /// Each with the states that it may show.
    snapshots: Vec<(MemoryStore, Vec<Bytes>)>,
}

async fn change(disk: &Disk, model: &Mutex<Model>, mut random: Random) {
    let unit = [1, 512, 4096, 4096][random.index(4)];
    let (offset, kind) = (random.index(SIZE) / unit * unit, random.below(20));
    let length_max = [4096, 4096, 9000, if kind == 0 { SIZE } else { 60_000 }][random.index(4)];
    let length = random.index(length_max).next_multiple_of(unit).min(SIZE - offset);
    let data = match kind {
        0..3 => vec![0; length].into(),
        3..9 => Bytes::from(noise(&mut random, 101).repeat(length / 101 + 1)).slice(..length),
        _ => noise(&mut random, length),
    };
    let number = {
        let states = &mut model.lock().states;
        let mut state = states.last().unwrap().to_vec();
        state[offset..offset + length].copy_from_slice(&data);
        states.push(state.into());
        states.len() - 1
    };
    match kind {
        0..2 => disk.zero(offset as u64, length as u64).await.unwrap(),
        _ => disk.write(offset as u64, data).await.unwrap(),
    }
    let mut model = model.lock();
    model.acknowledged = model.acknowledged.max(number);
}

async fn keep_reading(disk: &Disk, model: &Mutex<Model>, mut random: Random) {
    loop {
        let acknowledged = model.lock().acknowledged;
        disk.catch_up().await.unwrap();
        for _ in 0..3 {
            sleep(Duration::from_millis(random.between(1, 40))).await;
            let (offset, length) = (random.index(SIZE - 40_000), random.index(40_000));
            let read = disk.read(offset as u64, length).await.unwrap();
            assert!(model.lock().states[acknowledged..].iter().any(|state| state[offset..][..length] == read));
        }
    }
}

/// Returns the bytes that were compacted.
async fn run(seed: u64) -> u64 {
    println!("MERIDIAN_TEST_SEED={seed}");
    let (mut random, mut store, mut compacted) = (Random::new(seed), MemoryStore::default(), 0);
    let (mut allowed, mut next) = (vec![Bytes::from(vec![0; SIZE])], None);
    for generation in 1..=6 {
        store = store.attach();
        let state = contents(&store, SIZE).await.unwrap();
        assert!(allowed.contains(&state));
        let model = Arc::new(Mutex::new(Model { states: vec![state], ..Model::default() }));
        let observed = model.clone();
        let observer = move |store: &MemoryStore| {
            let model = &mut *observed.lock();
            model.snapshots.push((store.snapshot(), model.states[model.acknowledged..].to_vec()));
        };
        let network = Network::new(store.clone(), Some(random.next_u64()), Arc::new(observer));
        let config = DiskConfig { is_compressed: random.chance(500), ..small(SIZE) };
        let disk = match next.take() {
            Some(follower) => follower,
            None => Disk::open(network.clone(), config).await.unwrap(),
        };
        disk.take_over(network.clone(), generation).await.unwrap();
        disk.pause_compaction(random.chance(150));
        let follower = Disk::open(network, config).await.unwrap();
        let writes = async {
            let mut random = Random::new(seed << 8 | generation);
            for _ in 0..random.below(24) {
                let changes = (0..random.between(1, 8)).map(|_| {
                    let pause = sleep(Duration::from_millis(random.below(4)));
                    let change = change(&disk, &model, Random::new(random.next_u64()));
                    pause.then(|()| change)
                });
                join_all(changes).await;
            }
        };
        tokio::select! {
            biased;
            () = sleep(Duration::from_millis(random.below(3000))) => {}
            () = writes => {}
            () = keep_reading(&disk, &model, Random::new(random.next_u64())) => {}
            () = keep_reading(&follower, &model, Random::new(random.next_u64())) => {}
        }
        compacted += disk.figures().compacted_bytes;
        drop(disk);
        sleep(Duration::from_millis(random.below(100))).await;
        let mut snapshots = {
            let mut model = model.lock();
            allowed = model.states[model.acknowledged..].to_vec();
            std::mem::take(&mut model.snapshots)
        };
        for (snapshot, allowed) in &snapshots {
            assert!(allowed.contains(&contents(snapshot, SIZE).await.unwrap()));
        }
        match random.below(3) {
            0 => (store, allowed) = snapshots.swap_remove(random.index(snapshots.len())),
            1 => next = Some(follower),
            _ => {}
        }
    }
    let disk = attach(Arc::new(store.attach()), small(SIZE), 7).await;
    settle().await;
    assert!(allowed.contains(&contents(&store, SIZE).await.unwrap()));
    disk.zero(0, SIZE as u64).await.unwrap();
    settle().await;
    assert_eq!(store.objects().len(), 3, "only a record, a checkpoint and `used` stay: {:?}", store.objects().keys());
    compacted
}

#[tokio::test(start_paused = true)]
async fn every_crash_state_is_a_prefix_with_all_acknowledged_writes() {
    let first = std::env::var("MERIDIAN_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut compacted = 0;
    for step in 0..SEEDS {
        compacted += run(step.wrapping_add(first)).await;
    }
    assert!(compacted > 0);
}

#[tokio::test(start_paused = true)]
async fn growth_large_writes_and_extents_survive_a_close() {
    let (store, data) = (Arc::new(MemoryStore::default()), noise(&mut Random::new(1), 300_000));
    let disk = attach(store.clone(), small(4096), 1).await;
    assert_eq!(disk.write(5000, data.clone()).await, Err(DiskError::OutOfRange));
    assert_eq!(disk.zero(u64::MAX, 2).await, Err(DiskError::OutOfRange));
    disk.grow(1 << 50).await.unwrap();
    disk.zero(0, 1 << 50).await.unwrap();
    assert_eq!(disk.write(5000, data.clone()).now_or_never(), None);
    disk.close().await.unwrap();
    assert_eq!(disk.read(0, 1).await, Err(DiskError::Closed));

    let disk = Disk::open(store, small(4096)).await.unwrap();
    assert!(disk.read(5000, data.len()).await.unwrap() == data);
    let extents = disk.extents(96, 1 << 49).await.unwrap().into_iter().map(|extent| (extent.length, extent.is_data));
    assert_eq!(Vec::from_iter(extents), [(4000, false), (74 * 4096, true), ((1 << 49) + 96 - 75 * 4096, false)]);
    assert_eq!(disk.zero(0, 1).await, Err(DiskError::ReadOnly));
}

#[tokio::test(start_paused = true)]
async fn a_replaced_writer_is_fenced_for_writes_and_reads() {
    for writes in [true, false] {
        let store = MemoryStore::default();
        let old = attach(Arc::new(store.attach()), small(SIZE), 1).await;
        old.write(0, noise(&mut Random::new(1), 60_000)).await.unwrap();
        settle().await;
        let new = attach(Arc::new(store.attach()), small(SIZE), 2).await;
        new.zero(0, SIZE as u64).await.unwrap();
        settle().await;
        if writes {
            assert_eq!(old.zero(0, 4096).await, Err(DiskError::Fenced));
        }
        assert_eq!(old.read(0, 1).await, Err(DiskError::Fenced));
        assert_eq!(old.read(200_000, 1).await, Err(DiskError::Fenced));
        assert_eq!(old.close().await, Err(DiskError::Fenced));
    }
}
