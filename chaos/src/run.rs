//! Runs the simulation for one seed, and returns a report or a failure.
//!
//! Invariants: equal seeds and options give the same sequence of events; every run ends, because virtual time is
//! limited.

use std::fmt;

use crate::options::{Options, SAFETY_MS};
use crate::tally::Tally;
use crate::world::World;
use crate::world::healing::LIVENESS_MS_MAX;
use crate::{Checked, Violation};

/// Minimum number of operations and faults in each run.
pub const OPERATIONS_MIN: u64 = 200;
pub const FAULTS_MIN: u64 = 5;

/// The result of a run in which all checks passed.
#[derive(Debug, Clone)]
pub struct Report {
    pub seed: u64,
    pub tally: Tally,
    /// A hash of all events.
    pub trace: u64,
    /// Virtual milliseconds from the end of the last fault until everything was fully replicated.
    pub healing_ms: u64,
}

/// The result of a run in which a check failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub seed: u64,
    pub options: Options,
    pub at_ms: u64,
    pub what: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, options, at_ms, what } = self;
        writeln!(f, "seed {seed} at {at_ms} ms, {options:?}: {what}")?;
        write!(f, "run it again: SEED={seed} cargo test -p meridian-chaos --test simulation short_run -- --nocapture")
    }
}

impl std::error::Error for Failure {}

/// Runs one seed.
///
/// # Errors
/// `Failure` with the first failed check.
pub fn run_seed(seed: u64, options: Options) -> Result<Report, Failure> {
    let mut world = World::new(seed, options.clone());
    world.start_run();
    match drive(&mut world) {
        Ok(healing_ms) => Ok(Report { seed, tally: world.tally, trace: world.trace, healing_ms }),
        Err(violation) => Err(Failure { seed, options, at_ms: world.now_ms, what: violation.to_string() }),
    }
}

fn drive(world: &mut World) -> Checked<u64> {
    crate::scenarios::boots::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::lost_disks::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::repair::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::loss::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::full_copy::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::forgetting::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::webhooks::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::importing::run(world.seed, world.plant(), &mut world.tally)?;
    crate::scenarios::renames::run(world.seed, world.plant(), &mut world.tally)?;
    while !world.converged {
        if world.now_ms > SAFETY_MS + LIVENESS_MS_MAX || !world.step()? {
            let running =
                world.operations.iter().filter(|operation| operation.state == crate::world::workload::State::Running);
            let (count, first) = (running.clone().count(), running.clone().next());
            let lag = world.lag(SAFETY_MS)?;
            let what = format!("after {LIVENESS_MS_MAX} ms without faults: {lag:?}, {count} still running: {first:?}");
            return Err(Violation::new("C8", what));
        }
    }
    world.check_end()?;
    check_substance(world)?;
    Ok(world.now_ms - SAFETY_MS)
}

/// Fails a run with too few operations or faults, because such a run proves little.
fn check_substance(world: &World) -> Checked {
    let operations = world.tally.count("… operations");
    if operations < OPERATIONS_MIN || world.struck < FAULTS_MIN {
        let what = format!("only {operations} operations and {} faults in this run", world.struck);
        return Err(Violation::new("the run", what));
    }
    Ok(())
}
