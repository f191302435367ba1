//! Runs the simulation with many seeds. The environment variable `SEEDS` sets the number of seeds (10 by default).
//! `SEED=k` runs only seed k.
//!
//! Invariant: a run of many seeds passes only if every kind of fault occurred and every checker ran.

use meridian_chaos::{Failure, Options, PlantedBug, Report, Tally, run_seed};

const SEEDS_DEFAULT: u64 = 10;
/// One in this many seeds is run twice, to check that runs are deterministic.
const REPEATED_EVERY: u64 = 50;
/// With fewer seeds than this, some of the random faults may never occur.
const SEEDS_FOR_EVERYTHING: u64 = 50;
/// A planted bug is a deliberate bug that tests the checkers. Each one must be found within this many seeds.
const SEEDS_FOR_A_BUG: u64 = 100;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

fn must(outcome: Result<Report, Failure>) -> Report {
    outcome.unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
fn short_run() {
    let (single, seeds) = (number("SEED"), number("SEEDS").unwrap_or(SEEDS_DEFAULT));
    let started = std::time::Instant::now();
    let mut tally = Tally::default();
    let mut healing_ms_max = 0;
    let range = single.map_or(0..seeds, |seed| seed..seed + 1);
    for seed in range.clone() {
        let report = must(run_seed(seed, Options::default()));
        if single.is_some() || seed % REPEATED_EVERY == 0 {
            let again = must(run_seed(seed, Options::default()));
            assert_eq!(again.trace, report.trace, "seed {seed} is not deterministic");
        }
        healing_ms_max = healing_ms_max.max(report.healing_ms);
        tally.absorb(&report.tally);
    }
    println!("{tally}");
    let count = range.count();
    println!(
        "{count} seeds in {:.1?}; fully replicated at most {healing_ms_max} ms after the last fault",
        started.elapsed()
    );
    let zeros = tally.zeros();
    assert!(single.is_some() || seeds < SEEDS_FOR_EVERYTHING || zeros.is_empty(), "zero in {count} seeds: {zeros:?}");
}

#[test]
fn every_planted_bug_is_detected() {
    for bug in PlantedBug::all() {
        let options = Options { bug: Some(bug), ..Options::default() };
        let found = (0..SEEDS_FOR_A_BUG).find_map(|seed| run_seed(seed, options.clone()).err());
        let failure = found.unwrap_or_else(|| panic!("{bug:?} was not detected in {SEEDS_FOR_A_BUG} seeds"));
        println!("{bug:?}: seed {} at {} ms: {:.200}", failure.seed, failure.at_ms, failure.what);
        must(run_seed(failure.seed, Options::default())); // the same seed passes without the bug
    }
}

/// Regression test. Proposals are queued while there is no leader. If they did not all fit into one command, the
/// simulation used to lose the remaining proposals.
#[test]
fn proposals_queued_without_a_leader_all_get_responses() {
    must(run_seed(389, Options::default()));
}
