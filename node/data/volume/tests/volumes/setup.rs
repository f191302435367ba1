//! Shared setup: a clock, a set of volumes on some disk, needles with predictable content.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use meridian_env::disk::SimulatedFileSystem;
use meridian_env::{ClockConfig, FileSystem, HybridClock, SystemClock};
use meridian_types::{Cookie, DatacenterId, Epoch, Fid, FileGeneration, NeedleKey, VolumeId};
use meridian_volume::{Appended, NewNeedle, VolumeError, VolumeHeader, VolumeOptions, VolumeSet};

pub const DIRECTORY: &str = "/volumes";
pub const COOKIE: Cookie = Cookie(0x00c0_ffee);
pub const GENERATION: FileGeneration = FileGeneration(0);

/// A hybrid clock, which stores an upper bound for its timestamps on disk. It gets a simulated disk of its own, so that
/// disk faults injected by a test do not affect the clock.
pub fn clock() -> Arc<HybridClock> {
    let config = ClockConfig { skew_ms_max: 500 };
    HybridClock::open_on(&*SimulatedFileSystem::new(), Path::new("/clock.bound"), Arc::new(SystemClock::new()), config)
        .unwrap()
}

pub fn volume(counter: u32) -> VolumeId {
    VolumeId::new(counter, DatacenterId::new(1).unwrap()).unwrap()
}

pub fn header(counter: u32) -> VolumeHeader {
    VolumeHeader { volume: volume(counter), generation: GENERATION, epoch: Epoch(1), code: "100".parse().unwrap() }
}

pub fn open(disk: &Arc<impl FileSystem>, clock: &Arc<HybridClock>) -> Arc<VolumeSet> {
    open_limited(disk, clock, u64::MAX)
}

pub fn open_limited(disk: &Arc<impl FileSystem>, clock: &Arc<HybridClock>, size_max: u64) -> Arc<VolumeSet> {
    let options = VolumeOptions { size_max };
    let set = VolumeSet::open_with(Path::new(DIRECTORY), disk.clone(), clock.clone(), options).unwrap();
    assert_eq!(set.unopened(), []);
    set
}

pub fn path(counter: u32, ending: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{}-{GENERATION}.{ending}", volume(counter)))
}

pub fn fid(counter: u32, key: u64) -> Fid {
    Fid { volume: volume(counter), key: NeedleKey(key), cookie: COOKIE }
}

/// `length` bytes that are different for each `key`.
pub fn content(key: u64, length: usize) -> Bytes {
    (0..length).map(|at| (key.wrapping_mul(0x9e37_79b9).wrapping_add(at as u64 * 131) >> 3) as u8).collect()
}

pub async fn append(set: &VolumeSet, counter: u32, key: u64, length: usize) -> Result<Appended, VolumeError> {
    set.append(volume(counter), NeedleKey(key), COOKIE, content(key, length)).await
}

/// Creates a sealed volume with needles of `length` bytes, written in large batches.
pub async fn fill(set: &VolumeSet, count: u64, length: usize) {
    const BATCH: u64 = 10_000;
    set.create(VolumeHeader { code: "001".parse().unwrap(), ..header(1) }).unwrap();
    let file = set.replica(volume(1)).unwrap();
    for first in (0..count).step_by(BATCH as usize) {
        let needle = |key| NewNeedle::new(NeedleKey(key), COOKIE, content(key, length)).unwrap();
        let batch: Vec<NewNeedle> = (first..count.min(first + BATCH)).map(needle).collect();
        let end = file.write(&file.place(&batch).batch.unwrap()).unwrap();
        file.commit(end).unwrap();
    }
    set.seal(volume(1), Epoch(2)).await.unwrap();
}

/// Reads a needle and checks that it is what `append` wrote.
pub async fn assert_reads(set: &VolumeSet, counter: u32, key: u64, length: usize) {
    let read = set.read(fid(counter, key), 0..length as u32).await;
    let read = read.unwrap_or_else(|error| panic!("needle {key} of {length} bytes: {error}"));
    assert!(read == content(key, length), "needle {key} of {length} bytes has other content");
}
