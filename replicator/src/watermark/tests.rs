//! Tests of `watermark`. The data watermark is the time up to which this datacenter has all writes of another
//! datacenter (the source), including their bytes. A byte range of a mirror is "parked" if it could not be fetched.

use meridian_types::DatacenterId;
use proptest::prelude::*;

use super::mirror::CHECKPOINTS_MAX;
use super::*;

const GENERATION: FileGeneration = FileGeneration(0);

fn at(raw: u64) -> Timestamp {
    Timestamp::from_raw(raw)
}

fn volume(counter: u32) -> VolumeId {
    VolumeId::new(counter, DatacenterId::new(1).unwrap()).unwrap()
}

fn open(counter: u32, committed: u64, closed: u64) -> VolumeReport {
    VolumeReport {
        volume: volume(counter),
        generation: GENERATION,
        committed,
        closed: at(closed),
        sealed: false,
        mirrored_here: true,
    }
}

fn report(registry_closed: u64, volumes: &[VolumeReport]) -> RegistryReport {
    RegistryReport { registry_closed: at(registry_closed), volumes: volumes.to_vec() }
}

/// A watermark bounded only by `volumes`.
fn bounded_by(volumes: &[VolumeReport]) -> DataWatermark {
    let mut watermark = DataWatermark::new(Timestamp::ZERO);
    watermark.set_meta(at(1_000_000));
    watermark.report(&report(1_000_000, volumes));
    watermark
}

#[test]
fn the_metadata_watermark_is_the_minimum_of_all_partitions() {
    assert_eq!(meta_watermark([at(7), at(3), at(9)].into_iter()), at(3));
    assert_eq!(meta_watermark(std::iter::empty()), Timestamp::ZERO);
}

#[test]
fn the_watermark_is_zero_before_the_first_report() {
    let mut watermark = DataWatermark::new(Timestamp::ZERO);
    watermark.set_meta(at(50));
    assert_eq!((watermark.value(), watermark.held_by()), (Timestamp::ZERO, WatermarkHold::Registry));
    watermark.report(&report(40, &[]));
    assert_eq!((watermark.value(), watermark.held_by()), (at(40), WatermarkHold::Registry));
    watermark.report(&report(60, &[]));
    assert_eq!((watermark.value(), watermark.held_by()), (at(50), WatermarkHold::Meta));
}

#[test]
fn the_watermark_starts_at_its_committed_value_and_never_decreases() {
    let mut watermark = DataWatermark::new(at(30));
    watermark.set_meta(at(20));
    watermark.report(&report(20, &[open(1, 500, 10)]));
    assert_eq!(watermark.value(), at(30));
    watermark.have(volume(1), GENERATION, 500);
    assert_eq!(watermark.value(), at(30));
    watermark.set_meta(at(40));
    watermark.report(&report(45, &[open(1, 500, 35)]));
    assert_eq!(watermark.value(), at(35));
    watermark.set_meta(at(1));
    watermark.report(&report(1, &[]));
    assert_eq!(watermark.value(), at(35));
}

#[test]
fn missing_bytes_limit_the_watermark() {
    let mut watermark = bounded_by(&[open(1, 100, 10)]);
    assert_eq!((watermark.value(), watermark.held_by()), (at(0), WatermarkHold::Volume(volume(1))));
    watermark.have(volume(1), GENERATION, 99);
    assert_eq!((watermark.value(), watermark.pending_bytes()), (at(0), 1));
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!((watermark.value(), watermark.pending_bytes()), (at(10), 0));
}

#[test]
fn a_mirror_of_a_growing_volume_advances_the_watermark_with_each_report() {
    let mut watermark = bounded_by(&[open(1, 100, 10)]);
    watermark.report(&report(1_000_000, &[open(1, 200, 20)]));
    watermark.report(&report(1_000_000, &[open(1, 300, 30)]));
    watermark.have(volume(1), GENERATION, 250);
    assert_eq!(watermark.value(), at(20), "must stop at the last report whose bytes are all here");
    watermark.report(&report(1_000_000, &[open(1, 300, 40)]));
    watermark.have(volume(1), GENERATION, 300);
    assert_eq!(watermark.value(), at(40));
}

#[test]
fn new_volumes_limit_the_watermark_until_they_are_reported() {
    // The source registered volume 2 at time 20 and wrote to it. The source's first report lists only the volumes with
    // data up to time 20 (`registry_closed`), and does not name volume 2. So the watermark stops at 20.
    let mut watermark = DataWatermark::new(Timestamp::ZERO);
    watermark.set_meta(at(100));
    watermark.report(&report(20, &[open(1, 100, 90)]));
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!((watermark.value(), watermark.held_by()), (at(20), WatermarkHold::Registry));
    // Now a report names volume 2, but none of its bytes are here yet.
    watermark.report(&report(80, &[open(1, 100, 90), open(2, 50, 80)]));
    assert_eq!((watermark.value(), watermark.held_by()), (at(20), WatermarkHold::Volume(volume(2))));
    watermark.have(volume(2), GENERATION, 50);
    assert_eq!(watermark.value(), at(80));
}

#[test]
fn the_registry_timestamp_cannot_advance_the_watermark_past_a_newly_reported_volume() {
    let mut watermark = DataWatermark::new(Timestamp::ZERO);
    watermark.set_meta(at(100));
    watermark.report(&report(70, &[open(1, 10, 70)]));
    assert_eq!(watermark.value(), Timestamp::ZERO);
}

#[test]
fn an_empty_volume_limits_the_watermark_to_its_closed_timestamp() {
    let mut watermark = bounded_by(&[open(1, 0, 10)]);
    assert_eq!(watermark.value(), at(10), "the volume has no bytes stamped at or below 10");
    for _ in 0..3 {
        watermark.report(&report(1_000_000, &[open(1, 0, 10)]));
    }
    assert_eq!(watermark.held_by(), WatermarkHold::Volume(volume(1)), "the closed timestamp has not advanced");
}

#[test]
fn sealed_volumes_limit_the_watermark_until_they_are_complete() {
    let sealed = VolumeReport { sealed: true, ..open(1, 100, 10) };
    let mut watermark = bounded_by(&[open(1, 60, 5), open(2, 0, 500)]);
    watermark.have(volume(1), GENERATION, 60);
    watermark.report(&report(1_000_000, &[sealed]));
    watermark.have(volume(1), GENERATION, 99);
    assert_eq!(watermark.value(), at(5));
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!((watermark.value(), watermark.held_by()), (at(500), WatermarkHold::Volume(volume(2))));
}

#[test]
fn volumes_without_a_mirror_here_do_not_count() {
    let elsewhere = VolumeReport { mirrored_here: false, ..open(1, 100, 1) };
    let mut watermark = bounded_by(&[elsewhere, open(2, 0, 30)]);
    assert_eq!((watermark.value(), watermark.pending_bytes()), (at(30), 0));
    watermark.park(volume(1), GENERATION, 0..5);
    watermark.report(&report(1_000_000, &[open(2, 0, 40)]));
    assert_eq!(watermark.value(), at(40));
}

#[test]
fn a_mirror_that_moves_away_and_back_counts_as_empty() {
    let elsewhere = VolumeReport { mirrored_here: false, ..open(1, 100, 10) };
    let mut watermark = bounded_by(&[open(1, 100, 10), open(2, 0, 30)]);
    watermark.have(volume(1), GENERATION, 100);
    watermark.report(&report(1_000_000, &[elsewhere]));
    assert_eq!(watermark.value(), at(30));
    watermark.report(&report(1_000_000, &[open(1, 100, 50), open(2, 0, 60)]));
    assert_eq!((watermark.value(), watermark.held_by()), (at(30), WatermarkHold::Volume(volume(1))));
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!(watermark.value(), at(50));
}

#[test]
fn after_a_mirror_moves_here_the_watermark_restarts_at_its_committed_value() {
    let elsewhere = VolumeReport { mirrored_here: false, ..open(1, 100, 10) };
    let mut watermark = bounded_by(&[elsewhere, open(2, 0, 70)]);
    assert_eq!(watermark.value(), at(70), "a volume that another node mirrors must not count");
    let moved = report(1_000_000, &[open(1, 100, 50), open(2, 0, 80)]);
    assert!(watermark.begins_mirrors(&moved));
    watermark.restart(at(40));
    watermark.report(&moved);
    assert_eq!((watermark.value(), watermark.held_by()), (at(40), WatermarkHold::Volume(volume(1))));
    assert!(!watermark.begins_mirrors(&moved), "the mirror is already counted");
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!(watermark.value(), at(50));
    watermark.restart(at(60));
    assert_eq!(watermark.value(), at(50), "a restart must not advance the watermark");
}

#[test]
fn mirrored_lengths_may_be_known_before_the_first_report() {
    let mut watermark = DataWatermark::new(at(5)); // after a restart
    watermark.have(volume(1), GENERATION, 100);
    watermark.set_meta(at(90));
    assert_eq!(watermark.value(), at(5));
    watermark.report(&report(80, &[open(1, 100, 70)]));
    assert_eq!(watermark.value(), at(70));
}

#[test]
fn volumes_missing_from_later_reports_still_count() {
    let mut watermark = bounded_by(&[open(1, 100, 10)]);
    watermark.report(&report(2_000_000, &[]));
    assert_eq!((watermark.value(), watermark.held_by()), (at(0), WatermarkHold::Volume(volume(1))));
}

#[test]
fn parked_ranges_limit_the_watermark_until_they_are_resolved() {
    let mut watermark = bounded_by(&[open(1, 40, 10)]);
    watermark.report(&report(1_000_000, &[open(1, 100, 20)]));
    watermark.park(volume(1), GENERATION, 40..56);
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!(watermark.value(), at(10), "must stop at the last report before the parked range");
    assert_eq!(watermark.held_by(), WatermarkHold::Volume(volume(1)));
    assert_eq!(watermark.pending_bytes(), 16);
    watermark.unpark(volume(1), GENERATION, 40..48);
    assert_eq!((watermark.value(), watermark.pending_bytes()), (at(10), 8));
    assert_eq!(watermark.parked().collect::<Vec<_>>(), [(volume(1), GENERATION, 48..56)]);
    watermark.unpark(volume(1), GENERATION, 48..56);
    assert_eq!((watermark.value(), watermark.parked().count()), (at(20), 0));
}

#[test]
fn parking_an_already_fetched_range_stops_the_watermark() {
    let sealed = VolumeReport { sealed: true, ..open(1, 100, 10) };
    let mut watermark = bounded_by(&[sealed, open(2, 0, 30)]);
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!(watermark.value(), at(30));
    watermark.park(volume(1), GENERATION, 8..16);
    watermark.report(&report(1_000_000, &[open(2, 0, 50)]));
    assert_eq!((watermark.value(), watermark.held_by()), (at(30), WatermarkHold::Volume(volume(1))));
    watermark.unpark(volume(1), GENERATION, 0..100);
    assert_eq!(watermark.value(), at(50));
}

#[test]
fn a_mirror_that_loses_fetched_bytes_stops_the_watermark() {
    let mut watermark = bounded_by(&[VolumeReport { sealed: true, ..open(1, 100, 10) }, open(2, 0, 30)]);
    watermark.have(volume(1), GENERATION, 100);
    watermark.have(volume(1), GENERATION, 0);
    watermark.report(&report(1_000_000, &[open(2, 0, 50)]));
    assert_eq!(watermark.value(), at(30));
    watermark.have(volume(1), GENERATION, 100);
    assert_eq!(watermark.value(), at(50));
}

#[test]
fn parked_ranges_merge_and_split() {
    let mut watermark = bounded_by(&[]);
    let parked = |watermark: &DataWatermark| -> Vec<(u64, u64)> {
        watermark.parked().map(|(_, _, range)| (range.start, range.end)).collect()
    };
    watermark.park(volume(1), GENERATION, 10..20);
    watermark.park(volume(1), GENERATION, 30..40);
    watermark.park(volume(1), GENERATION, 20..25);
    watermark.park(volume(1), GENERATION, 5..5);
    assert_eq!(parked(&watermark), [(10, 25), (30, 40)]);
    watermark.park(volume(1), GENERATION, 24..31);
    assert_eq!(parked(&watermark), [(10, 40)]);
    watermark.unpark(volume(1), GENERATION, 15..20);
    assert_eq!(parked(&watermark), [(10, 15), (20, 40)]);
    watermark.unpark(volume(1), FileGeneration(3), 0..100);
    assert_eq!(parked(&watermark), [(10, 15), (20, 40)], "another generation must not unpark anything");
}

#[test]
fn offsets_of_an_older_file_generation_are_ignored() {
    let compacted = VolumeReport { generation: FileGeneration(1), ..open(1, 60, 30) };
    let mut watermark = bounded_by(&[open(1, 100, 10), open(2, 0, 50)]);
    watermark.have(volume(1), GENERATION, 100);
    watermark.report(&report(1_000_000, std::slice::from_ref(&compacted)));
    watermark.have(volume(1), GENERATION, 100);
    watermark.report(&report(1_000_000, &[open(1, 100, 40)])); // a late report about the old generation
    assert_eq!((watermark.value(), watermark.held_by()), (at(10), WatermarkHold::Volume(volume(1))));
    watermark.have(volume(1), FileGeneration(1), 60);
    assert_eq!(watermark.value(), at(30));
}

#[test]
fn decreased_committed_lengths_are_ignored() {
    let mut watermark = bounded_by(&[open(1, 100, 10)]);
    watermark.have(volume(1), GENERATION, 80);
    watermark.report(&report(1_000_000, &[open(1, 80, 20)]));
    assert_eq!(watermark.value(), at(0), "must wait for the 100 bytes that were reported first");
    assert_eq!(watermark.pending_bytes(), 20);
}

#[test]
fn the_watermark_does_not_wait_for_bytes_beyond_the_sealed_length() {
    let mut watermark = bounded_by(&[open(1, 100, 10)]);
    watermark.have(volume(1), GENERATION, 80);
    watermark.report(&report(1_000_000, &[VolumeReport { sealed: true, ..open(1, 80, 20) }, open(2, 0, 500)]));
    assert_eq!((watermark.value(), watermark.pending_bytes()), (at(500), 0));
}

#[test]
fn a_mirror_far_behind_needs_few_checkpoints_to_catch_up() {
    let mut watermark = bounded_by(&[open(1, 1, 1)]);
    let reports = 10 * CHECKPOINTS_MAX as u64;
    for n in 2..=reports {
        watermark.report(&report(1_000_000, &[open(1, n, n)]));
    }
    let mut moves = 0;
    for have in 1..=reports {
        let before = watermark.value();
        watermark.have(volume(1), GENERATION, have);
        assert!(watermark.value() <= at(have));
        moves += usize::from(watermark.value() > before);
    }
    assert_eq!(watermark.value(), at(reports));
    assert!((2..=CHECKPOINTS_MAX).contains(&moves), "{moves} moves");
}

/// One step of the simulation. The simulation models a source with up to six volumes, and their local mirrors.
#[derive(Debug, Clone)]
enum Act {
    Append { volume: usize, bytes: u64 },
    Seal { volume: usize },
    Register,
    Report,
    Fetch { volume: usize, bytes: u64 },
    ParkNext { volume: usize, bytes: u64 },
    UnparkAll { volume: usize },
    Meta { lag: u64 },
}

fn any_act() -> impl Strategy<Value = Act> {
    let (volume, bytes) = (0..6usize, 1..20u64);
    prop_oneof![
        4 => (volume.clone(), bytes.clone()).prop_map(|(volume, bytes)| Act::Append { volume, bytes }),
        1 => volume.clone().prop_map(|volume| Act::Seal { volume }),
        1 => Just(Act::Register),
        3 => Just(Act::Report),
        4 => (volume.clone(), bytes.clone()).prop_map(|(volume, bytes)| Act::Fetch { volume, bytes }),
        1 => (volume.clone(), bytes).prop_map(|(volume, bytes)| Act::ParkNext { volume, bytes }),
        1 => volume.prop_map(|volume| Act::UnparkAll { volume }),
        2 => (0..5u64).prop_map(|lag| Act::Meta { lag }),
    ]
}

/// The actual contents of a volume at the source and here.
#[derive(Default)]
struct TrueVolume {
    appends: Vec<(u64, Range<u64>)>,
    committed: u64,
    sealed: bool,
    here: u64,
    holes: Vec<Range<u64>>,
}

proptest! {
    /// Every byte stamped at or below the data watermark (W_data) is in the local mirrors. This holds whatever the
    /// source does, and however far a mirror is behind.
    #[test]
    fn all_bytes_at_or_below_the_watermark_are_present(acts in prop::collection::vec(any_act(), 1..120)) {
        let mut now = 0;
        let mut volumes: Vec<TrueVolume> = vec![TrueVolume::default()];
        let mut watermark = DataWatermark::new(Timestamp::ZERO);
        for act in acts {
            now += 1;
            let before = watermark.value();
            let count = volumes.len();
            match act {
                Act::Append { volume: n, bytes } if n < count && !volumes[n].sealed => {
                    let start = volumes[n].committed;
                    volumes[n].committed += bytes;
                    volumes[n].appends.push((now, start..start + bytes));
                }
                Act::Seal { volume: n } if n < count => volumes[n].sealed = true,
                Act::Register if count < 6 => volumes.push(TrueVolume::default()),
                Act::Report => {
                    let reports: Vec<_> = volumes.iter().enumerate().map(|(n, of)| VolumeReport {
                        sealed: of.sealed,
                        ..open(n as u32, of.committed, now)
                    }).collect();
                    watermark.report(&report(now, &reports));
                }
                Act::Fetch { volume: n, bytes } if n < count => {
                    volumes[n].here = (volumes[n].here + bytes).min(volumes[n].committed);
                    watermark.have(volume(n as u32), GENERATION, volumes[n].here);
                }
                Act::ParkNext { volume: n, bytes } if n < count => {
                    let hole = volumes[n].here..(volumes[n].here + bytes).min(volumes[n].committed);
                    volumes[n].here = hole.end;
                    volumes[n].holes.push(hole.clone());
                    watermark.park(volume(n as u32), GENERATION, hole.clone());
                    watermark.have(volume(n as u32), GENERATION, hole.end);
                }
                Act::UnparkAll { volume: n } if n < count => {
                    for hole in std::mem::take(&mut volumes[n].holes) {
                        watermark.unpark(volume(n as u32), GENERATION, hole);
                    }
                }
                Act::Meta { lag } => watermark.set_meta(at(u64::saturating_sub(now, lag))),
                _ => {}
            }
            prop_assert!(watermark.value() >= before);
            for of in &volumes {
                for (stamp, bytes) in of.appends.iter().filter(|(stamp, _)| at(*stamp) <= watermark.value()) {
                    prop_assert!(bytes.end <= of.here, "bytes {bytes:?} stamped {stamp} are not here");
                    let is_in_hole = of.holes.iter().any(|hole| hole.start < bytes.end && bytes.start < hole.end);
                    prop_assert!(!is_in_hole, "bytes {bytes:?} stamped {stamp} are parked");
                }
            }
        }
        // Once everything is fetched, unparked and reported, the watermark reaches the end.
        now += 1;
        let mut reports = vec![];
        for (n, of) in volumes.iter().enumerate() {
            for hole in &of.holes {
                watermark.unpark(volume(n as u32), GENERATION, hole.clone());
            }
            watermark.have(volume(n as u32), GENERATION, of.committed);
            reports.push(open(n as u32, of.committed, now));
        }
        watermark.set_meta(at(now));
        watermark.report(&report(now, &reports));
        prop_assert_eq!(watermark.value(), at(now));
    }
}
