//! The cached lists of all volumes reflect every change.

use meridian_env::disk::SimulatedFileSystem;
use meridian_types::Epoch;
use meridian_volume::{VolumeSet, VolumeStatus};

use crate::setup::{append, clock, fid, header, open, volume};

/// `deletes` has a pair for each volume with deletes: the number from which `volume` builds the volume's id, and the
/// number of deletes.
#[track_caller]
fn assert_lists(set: &VolumeSet, deletes: &[(u32, u64)]) {
    let states = set.states();
    let length = |state: &VolumeStatus| (state.header.volume, state.committed);
    let growing = || states.iter().filter(|state| !state.sealed);
    let sealed = states.iter().filter(|state| state.sealed);
    let sealed: Vec<_> = sealed.map(|state| (state.header.volume, state.header.generation, state.committed)).collect();
    assert_eq!(set.committed_lengths(), states.iter().map(length).collect::<Vec<_>>());
    assert_eq!(set.growing_lengths(), growing().map(length).collect());
    assert_eq!(set.growing_bytes(), growing().map(|state| state.committed).sum::<u64>());
    assert_eq!(set.sealed_lengths(), sealed);
    let counted: Vec<_> = set.delete_counts().iter().map(|counted| (counted.volume, counted.count)).collect();
    assert_eq!(counted, deletes.iter().map(|(counter, count)| (volume(*counter), *count)).collect::<Vec<_>>());
}

#[tokio::test]
async fn cached_volume_lists_are_updated_after_every_kind_of_change() {
    let (disk, clock) = (SimulatedFileSystem::new(), clock());
    let set = open(&disk, &clock);
    for counter in [3, 1, 2] {
        set.create(header(counter)).unwrap();
        assert_lists(&set, &[]);
        for key in 0..3 {
            append(&set, counter, key, 100).await.unwrap();
            assert_lists(&set, &[]);
        }
    }
    set.delete(fid(2, 0)).await.unwrap();
    assert_lists(&set, &[(2, 1)]);
    set.seal(volume(2), Epoch(2)).await.unwrap();
    assert_lists(&set, &[(2, 1)]);
    set.delete(fid(2, 1)).await.unwrap();
    set.delete(fid(1, 1)).await.unwrap();
    assert_lists(&set, &[(1, 1), (2, 2)]);
    set.remove(volume(1)).await.unwrap();
    assert_lists(&set, &[(2, 2)]);
    set.shutdown().await;
    assert_lists(&open(&disk, &clock), &[(2, 2)]);
}
