//! A volume and its mirror compute the same fingerprints (sums) over their live needles (the blobs that are not
//! deleted). There is one sum for each range of offsets. If one copy misses a delete, the sums differ only for the
//! range that contains the deleted needle.

use meridian_env::disk::SimulatedFileSystem;
use meridian_types::NeedleKey;
use meridian_volume::VolumeError;

use crate::setup::{GENERATION, append, clock, fid, header, open, volume};

#[tokio::test]
async fn sums_of_live_needles_are_equal_until_one_copy_misses_a_delete() {
    let (source, mirror) = (open(&SimulatedFileSystem::new(), &clock()), open(&SimulatedFileSystem::new(), &clock()));
    source.create(header(1)).unwrap();
    mirror.create_mirror(header(1)).unwrap();
    let mut ends = vec![0];
    for key in 1..=40 {
        ends.push(append(&source, 1, key, 100 * key as usize).await.unwrap().end_offset);
    }
    let through = ends[30];
    let bytes = source.read_raw(volume(1), GENERATION, 0, ends[35] as usize).await.unwrap();
    mirror.mirror_append(volume(1), GENERATION, 0, bytes).await.unwrap();
    let bounds = vec![0, ends[10], ends[20], through];
    let of = async |set: &meridian_volume::VolumeSet| {
        set.needle_sums(volume(1), GENERATION, bounds.clone(), through).await.unwrap()
    };
    let sums = of(&source).await;
    assert_eq!(sums, of(&mirror).await);
    assert_eq!(sums.iter().map(|sum| sum.count).collect::<Vec<_>>(), [10, 10, 10]);

    source.delete(fid(1, 15)).await.unwrap();
    let (ours, theirs) = (of(&source).await, of(&mirror).await);
    assert_eq!((ours[0], ours[2]), (theirs[0], theirs[2]));
    assert_ne!(ours[1], theirs[1]);
    let part = ends[10]..ends[20];
    let left = source.live_needles(volume(1), GENERATION, part.clone(), through, 100).await.unwrap();
    let also = mirror.live_needles(volume(1), GENERATION, part, through, 100).await.unwrap();
    let only_there: Vec<_> = also.iter().filter(|needle| !left.contains(needle)).collect();
    assert_eq!(only_there, [&(NeedleKey(15), ends[14])]);
    mirror.delete_all(volume(1), &[(NeedleKey(15), ends[14])]).await.unwrap();
    assert_eq!(of(&source).await, of(&mirror).await);

    let first = source.live_needles(volume(1), GENERATION, 0..u64::MAX, u64::MAX, 3).await.unwrap();
    assert_eq!(first.len(), 3);
    let other = meridian_types::FileGeneration(7);
    let refused = source.needle_sums(volume(1), other, vec![0, 1], 1).await;
    assert!(matches!(refused, Err(VolumeError::WrongGeneration { .. })));
}
