//! Simulates the destruction of a datacenter. Until then, the datacenter replicates its writes to two other datacenters
//! (the destinations), over links that stall from time to time. The simulation tests the production rule for loss
//! budgets (`meridian_replicator::LossBudget`, `loss-within-budget`). A loss budget limits the time span of
//! acknowledged writes that may be lost with a datacenter.
//!
//! This is a small simulation, separate from `World`. Each seed runs several instances of it. A destination has all
//! writes up to the last moment at which its link worked. The destination reports its progress only while the link
//! works.

use meridian_env::Random;
use meridian_replicator::{Acknowledgement, KnownCopy, LossBudget, WhenUnreachable};
use meridian_types::Timestamp;

use crate::tally::Tally;
use crate::{Checked, Violation};

/// Number of destroyed datacenters per seed, and maximum number of steps before each is destroyed.
const DATACENTERS: u32 = 20;
const STEPS_MAX: u64 = 2_000;
const STEP_MS: u64 = 100;
/// A link that is silent for this long counts as cut.
const SILENCE_MS: u64 = 15_000;
/// A write that waits for a copy in another datacenter fails if no destination has stored it within this time.
const WAIT_MS: u64 = 10_000;
/// The initial time of the clock, in milliseconds since the Unix epoch.
const START_MS: u64 = 1_795_170_475_000;

struct Destination {
    copy: KnownCopy,
    /// The link works from this time on.
    stalled_until: u64,
}

/// Runs `DATACENTERS` instances of the simulation for one seed.
pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ STEPS_MAX);
    (0..DATACENTERS).try_for_each(|_| live_and_burn(&mut rng, tally))
}

fn at(now_ms: u64) -> Timestamp {
    Timestamp::from_unix_ms(START_MS + now_ms)
}

fn live_and_burn(rng: &mut Random, tally: &mut Tally) -> Checked {
    let budget = LossBudget { max_loss_ms: rng.between(1_000, 30_000), when_unreachable: WhenUnreachable::Refuse };
    let known = KnownCopy { durable_through: at(0), reported_at: at(0), is_reachable: true };
    let mut destinations = [0, 1].map(|_| Destination { copy: known, stalled_until: 0 });
    let (mut acknowledged, mut waiting) = (Vec::new(), Vec::new());
    for step in 1..=rng.between(STEPS_MAX / 4, STEPS_MAX) {
        let now_ms = step * STEP_MS;
        for destination in &mut destinations {
            if rng.chance(8) {
                destination.stalled_until = now_ms + rng.between(500, 90_000);
            }
            if destination.stalled_until <= now_ms {
                // The writes of this step are still in transit.
                let durable_through = at(now_ms - STEP_MS);
                destination.copy = KnownCopy { durable_through, reported_at: at(now_ms), is_reachable: true };
            } else if at(now_ms).ms_since(destination.copy.reported_at) > SILENCE_MS {
                destination.copy.is_reachable = false;
            }
        }
        let copies = [destinations[0].copy, destinations[1].copy];
        let is_copied = |written: u64| copies.iter().any(|copy| copy.durable_through >= at(written));
        waiting.retain(|written| {
            if is_copied(*written) {
                acknowledged.push(*written);
                tally.add("… writes acknowledged with their copy", 1);
            }
            !is_copied(*written) && now_ms - written < WAIT_MS
        });
        match budget.acknowledgement(at(now_ms), &copies, false) {
            Acknowledgement::Now => acknowledged.push(now_ms),
            Acknowledgement::WithCopy => waiting.push(now_ms),
            Acknowledgement::Unreachable => tally.add("… writes refused without a copy", 1),
        }
    }
    let has_copy = |written: &u64| destinations.iter().any(|other| other.copy.durable_through >= at(*written));
    acknowledged.retain(|written| !has_copy(written));
    tally.add("C12 what is lost lies within the budget (loss-within-budget)", 1);
    if let (Some(oldest), Some(newest)) = (acknowledged.iter().min(), acknowledged.iter().max())
        && newest - oldest > budget.max_loss_ms
    {
        let what = format!("{} ms of writes are lost, and the budget is {} ms", newest - oldest, budget.max_loss_ms);
        return Err(Violation::new("C12", what));
    }
    Ok(())
}
