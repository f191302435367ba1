//! The limits for space, memory and requests.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::join_all;
use tokio::time::Instant;

use super::*;

fn usual(size: usize) -> DiskConfig {
    DiskConfig { size: size as u64, is_compressed: false, memory_bytes: 32 << 20, tuning: Tuning::default() }
}

/// Writes random blocks at depth 32, and returns the most memory that was in use.
async fn overwrite(disk: &Disk, blocks: usize) -> u64 {
    let lanes = (0..32).map(|lane| async move {
        let (mut random, mut memory) = (Random::new(lane), 0);
        for _ in 0..blocks / 32 {
            disk.write(random.below(disk.size() / 4096) * 4096, noise(&mut random, 4096)).await.unwrap();
            memory = disk.figures().memory_bytes.max(memory);
        }
        memory
    });
    join_all(lanes).await.into_iter().max().unwrap()
}

async fn fill(disk: &Disk) {
    for offset in (0..disk.size()).step_by(1 << 20) {
        disk.write(offset, noise(&mut Random::new(offset), 1 << 20)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn four_overwrites_never_exceed_the_limits_for_space_and_memory() {
    const SIZE: usize = 16 << 20;
    let (store, peak) = (MemoryStore::default(), Arc::new(AtomicUsize::new(0)));
    let observed = peak.clone();
    let observer = move |store: &MemoryStore| {
        observed.fetch_max(stored_bytes(store), Ordering::Relaxed);
    };
    let mut config = DiskConfig { is_compressed: false, memory_bytes: SIZE / 8, ..small(SIZE) };
    let tuning = &mut config.tuning;
    (tuning.page_entries, tuning.table_entries, tuning.checkpoint_records, tuning.fanout) = (64, 512, 1024, 4);
    let disk = attach(Network::new(store.clone(), None, Arc::new(observer)), config, 1).await;
    fill(&disk).await;
    let memory = overwrite(&disk, 4 * SIZE / 4096).await;
    settle().await;
    let (peak, rest) = (peak.load(Ordering::Relaxed) * 100 / SIZE, stored_bytes(&store) * 100 / SIZE);
    println!("{peak} % at most, {rest} % at rest, {memory} bytes of memory, {:?}", disk.figures());
    assert!(peak <= 220 && rest <= 180);
    assert!(memory as usize <= config.memory_bytes * 2 / 3, "the rest is for the buffers of reads and compaction");
}

#[tokio::test(start_paused = true)]
async fn small_writes_share_records_and_a_read_is_one_small_request() {
    let network = Network::reliable(&MemoryStore::default());
    let disk = attach(network.clone(), usual(4 << 20), 1).await;
    fill(&disk).await;
    settle().await;
    for _ in 0..2 {
        disk.read(40_960, 4096).await.unwrap();
        assert_eq!(*network.gets.lock(), [4100]);
    }
    network.puts.lock().clear();
    overwrite(&disk, 640).await;
    assert!(network.puts.lock().len() <= 640 / 16);
    settle().await;
    assert!(disk.figures().objects < 12, "small records are merged");
    network.puts.lock().clear();
    settle().await;
    assert!(network.puts.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_follower_takes_over_quickly_and_copies_nothing() {
    let store = MemoryStore::default();
    let old = attach(Network::reliable(&store), usual(4 << 20), 1).await;
    overwrite(&old, 640).await;
    let new = Disk::open(Network::reliable(&store), usual(4 << 20)).await.unwrap();
    old.write(0, Bytes::from_static(b"last")).await.unwrap();
    let start = Instant::now();
    old.close().await.unwrap();
    new.take_over(Network::reliable(&store.attach()), 2).await.unwrap();
    assert!(start.elapsed() <= Duration::from_millis(4), "{:?}", start.elapsed());
    assert_eq!(new.read(0, 4).await.unwrap(), "last");
    settle().await;
    assert_eq!((new.figures().checkpoints, new.figures().compacted_bytes), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn compaction_waits_for_the_end_of_a_pause() {
    let store = MemoryStore::default();
    let disk = attach(Network::reliable(&store), usual(1 << 20), 1).await;
    disk.pause_compaction(true);
    fill(&disk).await;
    disk.zero(4096, disk.size() - 4096).await.unwrap();
    settle().await;
    assert!(stored_bytes(&store) > 1 << 20);
    disk.pause_compaction(false);
    settle().await;
    assert!(stored_bytes(&store) < 8192);
}

#[tokio::test(start_paused = true)]
async fn compression_follows_its_setting() {
    for is_compressed in [false, true] {
        let store = MemoryStore::default();
        let disk = attach(Network::reliable(&store), DiskConfig { is_compressed, ..usual(1 << 20) }, 1).await;
        disk.write(0, vec![7; 1 << 20].into()).await.unwrap();
        assert_eq!(stored_bytes(&store) < 1 << 20, is_compressed);
    }
}
