//! The stored bytes, and what happens when they are damaged or missing.

use super::*;
use crate::engine::format::{Entry, Frame, Location, Name};

const SIZE: usize = 64 * 4096;

#[tokio::test(start_paused = true)]
async fn golden_bytes() {
    let store = MemoryStore::default();
    let disk = attach(Arc::new(store.clone()), DiskConfig { is_compressed: false, ..small(65_536) }, 5).await;
    disk.write(0, [vec![7; 4096], vec![0; 15 * 4096]].concat().into()).await.unwrap();
    settle().await;
    let record = "07".repeat(4096) + "d9912ddc0100050101808004020001010005020000010f00b5ed524818000000";
    let expected = [
        ("c/0000000000000005-0000000000000002", "0100050280800401010205010001010e1701000502a02001842084205311dc84"),
        ("l/0000000000000005-0000000000000002", &record),
        ("m/0000000000000005-0000000000000001", "0101000101000502000000c1e772010101000e1bbc3f7d"),
        ("used", ""),
    ];
    let found: Vec<_> = store.objects().into_iter().map(|(key, body)| (key, hex::encode(body))).collect();
    assert_eq!(found, expected.map(|(key, body)| (key.to_owned(), body.to_owned())));

    let object = Name::parse("s/0000000000000005-0000000000000006").unwrap();
    let location = Some(Location { object, offset: 7, frame: Some(Frame { bytes: 9, blocks: 8, skipped: 4 }) });
    let entry = meridian_types::encoding::encode_message(&Entry { start: 2, blocks: 3, location });
    assert_eq!(hex::encode(entry), "0203010105060701090804");
}

#[tokio::test(start_paused = true)]
async fn a_lost_or_damaged_object_never_gives_wrong_bytes() {
    let (store, mut random, mut noticed) = (MemoryStore::default(), Random::new(1), std::collections::BTreeSet::new());
    for (generation, writes) in [(1, 3), (2, 40), (3, 2), (4, 2)] {
        let disk = attach(Arc::new(store.attach()), small(SIZE), generation).await;
        for number in 0..writes {
            let data = if number % 2 == 0 { noise(&mut random, 5000) } else { vec![number; 5000].into() };
            disk.write(random.index(SIZE - 5000) as u64, data).await.unwrap();
        }
        disk.close().await.unwrap();
        let (expected, mut other) = (contents(&store, SIZE).await.unwrap(), Bytes::new());
        for (key, body) in store.objects().into_iter().filter(|(_, body)| !body.is_empty()) {
            let mut flipped = body.to_vec();
            flipped[random.index(body.len())] ^= 1;
            for damaged in [None, Some(flipped.into()), Some(body.slice(..random.index(body.len()))), Some(other)] {
                let copy = store.snapshot();
                match damaged {
                    Some(body) => copy.put(&key, body).await.unwrap(),
                    None => copy.delete(std::slice::from_ref(&key)).await.unwrap(),
                }
                match contents(&copy, SIZE).await {
                    Err(DiskError::Damaged(_)) => noticed.extend(key.chars().next()),
                    found => assert!(found.unwrap() == expected, "{key}"),
                }
            }
            other = body;
        }
    }
    assert_eq!(String::from_iter(noticed), "clms");
}

#[tokio::test(start_paused = true)]
async fn lost_blocks_fail_until_they_are_overwritten_and_do_not_stop_the_disk() {
    let store = MemoryStore::default();
    let disk = attach(Arc::new(store.clone()), small(SIZE), 1).await;
    disk.write(0, noise(&mut Random::new(1), 65_536)).await.unwrap();
    settle().await;
    store.delete(&[Name { generation: 1, number: 2, ..Name::default() }.key()]).await.unwrap();
    disk.zero(4096, 65_536).await.unwrap();
    settle().await;
    assert!(matches!(disk.zero(0, 1).await, Err(DiskError::Damaged(_))));
    assert!(matches!(disk.read(0, 1).await, Err(DiskError::Damaged(_))));
    disk.zero(0, 4096).await.unwrap();
    assert!(contents(&store, SIZE).await.unwrap() == vec![0; SIZE]);
}

#[tokio::test(start_paused = true)]
async fn a_follower_does_not_continue_a_log_that_was_restored() {
    let store = MemoryStore::default();
    let disk = attach(Arc::new(store.clone()), small(SIZE), 1).await;
    let restored = Arc::new(store.snapshot());
    disk.write(0, Bytes::from_static(b"later")).await.unwrap();
    let follower = Disk::open(Arc::new(store), small(SIZE)).await.unwrap();
    assert!(matches!(follower.take_over(restored, 2).await, Err(DiskError::Damaged(_))));
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_has_lost_all_its_bytes_does_not_look_new() {
    let store = MemoryStore::default();
    let disk = attach(Arc::new(store.clone()), small(SIZE), 1).await;
    disk.write(0, Bytes::from_static(b"data")).await.unwrap();
    disk.close().await.unwrap();
    let mut lost = store.objects();
    lost.retain(|_, body| !body.is_empty());
    store.delete(&Vec::from_iter(lost.into_keys())).await.unwrap();
    assert!(matches!(contents(&store, SIZE).await, Err(DiskError::Damaged(_))));
}

#[tokio::test(start_paused = true)]
async fn partitions_that_end_at_different_times_give_a_prefix_or_an_error() {
    const PARTITIONS: usize = 3;
    let (store, mut random) = (MemoryStore::default(), Random::new(1));
    let (mut image, mut prefixes) = (vec![0; SIZE], vec![vec![0; SIZE]]);
    let history = Arc::new(Mutex::new(vec![store.objects()]));
    for generation in 1..=3 {
        let history = history.clone();
        let observer = move |store: &MemoryStore| history.lock().push(store.objects());
        let disk = attach(Network::new(store.attach(), None, Arc::new(observer)), small(SIZE), generation).await;
        for _ in 0..20 {
            let (offset, data) = (random.index(SIZE / 4), noise(&mut random, 5000));
            image[offset..offset + data.len()].copy_from_slice(&data);
            prefixes.push(image.clone());
            disk.write(offset as u64, data).await.unwrap();
        }
        disk.close().await.unwrap();
    }
    let (history, mut refused) = (history.lock().clone(), 0);
    for case in 0..300 {
        let (remains, last) = (MemoryStore::default(), random.index(history.len()));
        for partition in 0..PARTITIONS {
            for (key, body) in &history[last.saturating_sub(random.index(1 + case / 4))] {
                if key.bytes().map(usize::from).sum::<usize>() % PARTITIONS == partition {
                    remains.put(key, body.clone()).await.unwrap();
                }
            }
        }
        match contents(&remains, SIZE).await {
            Err(DiskError::Damaged(_)) => refused += 1,
            found => assert!(prefixes.contains(&found.unwrap().to_vec()), "case {case}"),
        }
    }
    assert!((1..300).contains(&refused), "{refused}");
}
