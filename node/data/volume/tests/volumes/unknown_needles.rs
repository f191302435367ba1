//! `unknown_needles` returns the live needles whose keys are not among the given keys. It works for both open and
//! sealed volumes.

use meridian_env::disk::SimulatedFileSystem;
use meridian_types::{Epoch, NeedleKey};
use meridian_volume::{UnknownNeedle, VolumeSet};

use crate::setup::{append, clock, content, fid, header, open, path, volume};

const FIRST: usize = 10;

async fn unknown(set: &VolumeSet, from: u64, known: &[u64]) -> (Vec<UnknownNeedle>, u64) {
    let known = known.iter().map(|key| NeedleKey(*key)).collect();
    let mut left = set.unknown_needles(volume(1), from, known, FIRST).await.unwrap();
    let mut found = Vec::new();
    while let Some(needles) = left.step().await.unwrap() {
        found.extend(needles);
    }
    (found, left.end())
}

fn keys(needles: &[UnknownNeedle]) -> Vec<u64> {
    needles.iter().map(|needle| needle.key.0).collect()
}

#[tokio::test]
async fn live_needles_that_are_not_known_are_listed_in_offset_order() {
    let disk = SimulatedFileSystem::new();
    let set = open(&disk, &clock());
    set.create(header(1)).unwrap();
    let mut written = Vec::new();
    // Keys are not in the order of the offsets, and one needle has several blocks.
    for key in (1..=600).rev() {
        written.push(append(&set, 1, key, if key == 7 { 200_000 } else { key as usize }).await.unwrap());
    }
    set.delete(fid(1, 300)).await.unwrap();
    for is_sealed in [false, true] {
        if is_sealed {
            set.seal(volume(1), Epoch(2)).await.unwrap();
        }
        let (found, end) = unknown(&set, 0, &[1, 2, 599]).await;
        let expected: Vec<u64> = (3..=600).rev().filter(|key| ![300, 599].contains(key)).collect();
        assert_eq!((keys(&found), end), (expected, written[599].end_offset));
        assert!(found.is_sorted_by(|before, after| before.offset < after.offset && before.stamp < after.stamp));
        let large = found.iter().find(|needle| needle.key == NeedleKey(7)).unwrap();
        assert_eq!((&large.first[..], large.end_offset), (&content(7, 200_000)[..FIRST], written[593].end_offset));
        let (found, _) = unknown(&set, large.offset, &[]).await;
        assert_eq!(keys(&found), [7, 6, 5, 4, 3, 2, 1]);
        assert_eq!(unknown(&set, end, &[]).await, (Vec::new(), end));
    }
    let (found, _) = unknown(&set, 0, &[]).await;
    disk.corrupt(&path(1, "data"), |bytes| bytes[found[0].offset as usize + 40] ^= 1);
    assert_eq!(keys(&unknown(&set, 0, &[]).await.0)[0], 599, "a damaged needle was listed");
}
