//! Counts how often each fault occurred and each checker ran. A count of zero means that the runs did not test that
//! case. Invariant: the name of every counter is listed here, so that the output also shows the counters that stayed at
//! zero.

use std::collections::BTreeMap;
use std::fmt;

/// Faults, and their effects.
pub const FAULTS: &[&str] = &[
    "disk: replaced",
    "disk: a datacenter lost all disks",
    "webhook: stops or starts to respond",
    "webhook: the leader is replaced",
];

/// Counters of the checkers, and of the events that they check. A prefix such as C2 is the number of a check in
/// docs/rules.md.
pub const CHECKS: &[&str] = &[
    "C2 a sealed length holds all that was committed (seal-keeps-acknowledged)",
    "C2 confirmed disks hold all that was acknowledged",
    "C2 a datacenter with a disk left is not initialised again",
    "C2 reclaim passes no hold in transit",
    "C12 lost bytes above W_data",
    "C12 a lost disk is reported as lost",
    "C12 writes after the last report are shown",
    "C12 what is lost lies within the budget (loss-within-budget)",
    "… writes acknowledged with their copy",
    "… writes refused without a copy",
    "C2 a webhook has every event in order (events-wait-for-accept)",
    "… events accepted by a webhook",
    "C2 an heir has every acknowledged write",
    "… reigns begun by a standby",
];

/// Counters of the repair simulation: faults, then checkers.
pub const REPAIR: &[&str] = &[
    "repair: a node away",
    "repair: a disk lost",
    "repair: the datacenter of the mirrors lost",
    "repair: a plan committed late",
    "… late plans refused",
    "… repair copies completed",
    "C2 a replaced file is not the last one",
    "C8 every volume is whole after repair",
];

/// Counters of the simulations of full copies and of forgotten datacenters: faults, then progress and checkers.
pub const COPY: &[&str] = &[
    "copy: a datacenter joins",
    "copy: all disks of a datacenter lost",
    "copy: logs cut",
    "copy: a cursor before the start of a log",
    "copy: restarted in the middle",
    "copy: logs trimmed",
    "copy: parts merged",
    "copy: complete",
    "C4 a full copy restores no deleted object",
    "forgotten: lost versions replaced",
    "C2 a key falls back to its newest complete write",
    "import: versions stored",
    "import: versions refused, because clients had written",
    "import: versions and markers removed",
    "C2 no import overrides a write or a delete",
];

/// Counters of the rename simulation: progress, then the checker.
pub const RENAMES: &[&str] =
    &["… renames begun", "… renames whose coordinator died", "… renames ended", "C2 a renamed object keeps its bytes"];

/// All counters, grouped by the titles of their tables.
const NAMES: [(&str, &[&str]); 5] =
    [("FAULT", FAULTS), ("CHECK", CHECKS), ("REPAIR", REPAIR), ("COPY", COPY), ("RENAME", RENAMES)];

/// Counts by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    counts: BTreeMap<&'static str, u64>,
}

impl Tally {
    pub fn add(&mut self, name: &'static str, count: u64) {
        debug_assert!(NAMES.iter().any(|(_, names)| names.contains(&name)), "{name} is not listed");
        *self.counts.entry(name).or_default() += count;
    }

    pub fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or_default()
    }

    pub fn absorb(&mut self, other: &Tally) {
        for (name, count) in &other.counts {
            self.add(name, *count);
        }
    }

    /// The names that were never counted.
    pub fn zeros(&self) -> Vec<&'static str> {
        NAMES.iter().flat_map(|(_, names)| *names).copied().filter(|name| self.count(name) == 0).collect()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, names) in NAMES {
            writeln!(f, "{title:<54}{:>12}", "TIMES")?;
            for name in names {
                writeln!(f, "{name:<54}{:>12}", self.count(name))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tallies_add_up_and_list_their_zeros() {
        let mut tally = Tally::default();
        assert_eq!(tally.zeros().len(), FAULTS.len() + CHECKS.len() + REPAIR.len() + COPY.len() + RENAMES.len());
        tally.add("copy: complete", 2);
        let mut sum = Tally::default();
        sum.absorb(&tally);
        sum.absorb(&tally);
        assert_eq!(sum.count("copy: complete"), 4);
        assert!(!sum.zeros().contains(&"copy: complete"));
    }
}
