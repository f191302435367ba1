//! Runs the models of the pure cores. The environment variable `SEEDS` sets the number of seeds (40 by default).
//! `SEED=k` runs only seed k.
//!
//! Invariant: a run of many seeds passes only if every kind of fault occurred and every checker ran.

use meridian_chaos::{MODELS, Tally};

const SEEDS_DEFAULT: u64 = 40;
/// With fewer seeds than this, some of the random faults may never occur.
const SEEDS_FOR_EVERYTHING: u64 = 50;
/// Each planted bug must be found within this many seeds.
const SEEDS_FOR_A_BUG: u64 = 100;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

#[test]
fn seeds_pass() {
    let seeds = number("SEED").map_or(0..number("SEEDS").unwrap_or(SEEDS_DEFAULT), |seed| seed..seed + 1);
    let mut tally = Tally::default();
    for (seed, model) in seeds.clone().flat_map(|seed| MODELS.iter().map(move |model| (seed, model))) {
        if let Err(violation) = (model.run)(seed, &mut tally) {
            panic!("{}: {violation}\nRepeat it: make chaos-cores SEED={seed}", model.name);
        }
    }
    println!("{tally}");
    let zeros = tally.zeros();
    assert!(seeds.end - seeds.start < SEEDS_FOR_EVERYTHING || zeros.is_empty(), "never happened: {zeros:?}");
}

#[test]
fn planted_bugs_are_caught() {
    let mut missed = Vec::new();
    for (model, bug) in MODELS.iter().flat_map(|model| model.catches.iter().map(move |bug| (model, bug))) {
        bug.enable_on_this_thread();
        match (0..SEEDS_FOR_A_BUG).find_map(|seed| Some((seed, (model.run)(seed, &mut Tally::default()).err()?))) {
            Some((seed, violation)) => println!("{bug:?}: {}, seed {seed}: {:.200}", model.name, violation.to_string()),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not caught in {SEEDS_FOR_A_BUG} seeds: {missed:?}");
}
