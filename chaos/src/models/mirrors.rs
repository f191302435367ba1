//! A source appends to old and new volumes. Its rows, its reports and its bytes arrive independently of each other. The
//! data watermark and reclaim must stay below every needle that has not arrived (closed-before-watermark).

use meridian_replicator::{DataWatermark, RegistryReport, StableTimes, VolumeReport};
use meridian_types::{DatacenterId, FileGeneration, Timestamp, VolumeId};

use crate::{Checked, Tally, Violation};

const STEPS: u64 = 600;
const VOLUMES_MAX: usize = 6;
const GENERATION: FileGeneration = FileGeneration(0);
const NEEDLE_BYTES: u64 = 1000;

struct Volume {
    id: VolumeId,
    stamps: Vec<Timestamp>,
    /// The numbers of needles that were last reported, and that have arrived.
    reported: usize,
    arrived: usize,
}

impl Volume {
    fn report(&mut self, closed: Timestamp) -> VolumeReport {
        self.reported = self.stamps.len();
        let committed = self.reported as u64 * NEEDLE_BYTES;
        VolumeReport { volume: self.id, generation: GENERATION, committed, closed, sealed: false, mirrored_here: true }
    }
}

pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let (mut rng, source) = (crate::seeded(seed ^ STEPS), DatacenterId::new(1).expect("a valid id"));
    let (mut watermark, mut volumes) = (DataWatermark::new(Timestamp::ZERO), Vec::<Volume>::new());
    for now in (1..STEPS).map(Timestamp::from_raw) {
        if volumes.is_empty() || (volumes.len() < VOLUMES_MAX && rng.chance(10)) {
            let id = VolumeId::new(volumes.len() as u32 + 1, source).expect("a valid id");
            volumes.push(Volume { id, stamps: vec![now], reported: 0, arrived: 0 });
        }
        let (chosen, before) = (rng.index(volumes.len()), watermark.value());
        let volume = &mut volumes[chosen];
        match rng.below(8) {
            0 => volume.stamps.push(now),
            1 => watermark.set_meta(now),
            2 => {
                let volumes = volumes.iter_mut().map(|volume| volume.report(now)).collect();
                watermark.report(&RegistryReport { registry_closed: now, volumes });
            }
            _ if volume.arrived < volume.reported => {
                volume.arrived += 1;
                watermark.have(volume.id, GENERATION, volume.arrived as u64 * NEEDLE_BYTES);
            }
            _ => {}
        }
        let (value, missing) = (watermark.value(), volumes.iter().filter_map(|it| it.stamps.get(it.arrived)).min());
        tally.add("C12 lost bytes above W_data", u64::from(value > before));
        let reclaimable = StableTimes { meta: now, data: value, settled: now }.reclaimable();
        if value < before || missing.is_some_and(|stamp| *stamp <= value.max(reclaimable)) {
            return Err(Violation::new("C12", format!("W_data went from {before} to {value}, without {missing:?}")));
        }
    }
    Ok(())
}
