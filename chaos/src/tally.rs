//! Counts how often each fault occurred and each checker ran. A count of zero means that the runs did not test that
//! case. Invariant: the name of every counter is listed here, so that the output also shows the counters that stayed at
//! zero.

use std::collections::BTreeMap;
use std::fmt;

/// Faults, and their effects.
pub const FAULTS: &[&str] = &[
    "cut: symmetric",
    "cut: one-way",
    "cut: A-C only",
    "link: loss",
    "link: duplication",
    "link: reordering",
    "link: corruption",
    "crash: node",
    "crash: datacenter",
    "leader change",
    "clock: jump",
    "clock: skew beyond the limit",
    "disk: slow",
    "disk: restored",
    "disk: wiped",
    "disk: replaced",
    "disk: a datacenter lost all disks",
    "volume: sealed under load",
    "member: added",
    "bucket delete against a remote PUT",
    "shell: stamps proposed out of order",
    "… messages cut off",
    "… messages lost",
    "… messages doubled",
    "… messages reordered",
    "… un-synced commands lost",
    "… un-synced commands survived",
    "… un-synced needles lost",
    "… stamps refused by a clock guard",
    "… proposals restamped",
    "… requests whose response was kept",
    "… streams paused because of clock skew",
    "… pulls refused after a restore",
    "… pulls from a relay",
    "… late responses received by a stream",
    "… ranges parked",
    "… batches sent to a replica",
    "… replicas wiped",
    "… seals without a replica",
    "… seals without a decision on the length",
    "… bucket deletions abandoned",
    "… mutations refused by a write freeze",
    "… deletions and moves whose coordinator died",
    "… attempts aborted without their coordinator",
    "… write freezes ended by the frozen datacenter",
    "… permanent write freezes of deleted buckets",
    "… mirrors moved to another node",
    "… homes moved",
    "… home moves abandoned",
    "… writes refused away from home",
    "webhook: stops or starts to respond",
    "webhook: the leader is replaced",
];

/// Counters of the checkers, and of the events that they check. A prefix such as C2 is the number of a check in
/// docs/rules.md.
pub const CHECKS: &[&str] = &[
    "C2 acknowledged <= winner, at the end",
    "C2 row is the greatest applied, each commit",
    "C2 condition decided as the oracle does",
    "C2 replay after a crash",
    "C2 a sealed length holds all that was committed (seal-keeps-acknowledged)",
    "C2 a sealed volume commits nothing late (seal-keeps-acknowledged)",
    "C2 what is committed is synced on every replica",
    "C2 confirmed disks hold all that was acknowledged",
    "C2 a datacenter with a disk left is not initialised again",
    "C2 a home has all writes that were accepted before (home-takes-all-writes)",
    "C3 equal fingerprints",
    "C3 differences are only writes in transit",
    "C4 nothing below a seen tombstone",
    "C5 a session sees what it has seen",
    "C5 a session's write beats what it has seen",
    "C7 LIST complete, no phantoms",
    "C8 progress after heal",
    "C8 acknowledged during a cut",
    "C11 stamp monotone and bounded",
    "C11 remote stamp within the skew",
    "C12 lost metadata above W_meta",
    "C12 lost bytes above W_data",
    "C12 watermarks never move back",
    "C12 a lost disk is reported as lost",
    "C12 writes after the last report are shown",
    "C12 reclaimed only after the successor's bytes arrived",
    "C12 what is lost lies within the budget (loss-within-budget)",
    "… writes acknowledged with their copy",
    "… writes refused without a copy",
    "C13 no object refers to a deleted needle",
    "… needles of failed writes deleted",
    "… writes refused behind a horizon",
    "… logs trimmed",
    "usage counters match the rows",
    "C4 tombstones gone at stable time",
    "C4 a deleted bucket holds nothing (freeze-bucket-everywhere)",
    "conflicts are the concurrent losers",
    "… conflicts recorded",
    "rollback-detected after a restore: refused or the same history",
    "… operations",
    "… operations acknowledged",
    "… retries of waiting sessions",
    "… sessions refused at their timeout",
    "… sessions that took over another session's token",
    "… multipart uploads completed",
    "C2 a webhook has every event in order (events-wait-for-accept)",
    "… events accepted by a webhook",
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
        tally.add("link: loss", 2);
        let mut sum = Tally::default();
        sum.absorb(&tally);
        sum.absorb(&tally);
        assert_eq!(sum.count("link: loss"), 4);
        assert!(!sum.zeros().contains(&"link: loss"));
    }
}
