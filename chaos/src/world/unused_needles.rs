//! Finds and deletes the needles (stored chunks) that failed writes left behind. Each partition commits a timestamp,
//! called its horizon. The partition then refuses new rows that refer to needles older than the horizon. So an
//! unreferenced needle can be deleted safely once it is older than the horizons of all partitions. This is the
//! simulation's counterpart of `unused_needles` in `node/maintenance`.
//!
//! Invariant (horizon-before-sweep): a row is never committed after one of its needles was deleted. A datacenter whose
//! disks were restored from an older copy does not search for unused needles.

use std::collections::BTreeSet;

use meridian_index::{Command, Outcome, queries};
use meridian_types::Timestamp;

use crate::group::Carries;
use crate::world::World;
use crate::world::datacenter::Place;
use crate::{Checked, Violation, unreadable};

/// How long a write may take. The limit is so short that some writes exceed it. Each horizon is set this far in the
/// past.
const WRITE_MS_MAX: u64 = 300;
/// Probability, per thousand, that a datacenter searches for unused needles during one of its periodic progress reports
/// (`World::stable_tick`).
const SEARCHED_PER_MILLE: u64 = 400;

impl World {
    pub fn delete_unused_needles(&mut self, datacenter: usize) -> Checked {
        if !self.rng.chance(SEARCHED_PER_MILLE) || self.datacenters[datacenter].restored {
            return Ok(());
        }
        let (mut horizon, mut used) = (Timestamp::MAX, BTreeSet::new());
        for group in &self.datacenters[datacenter].groups[..self.partitions] {
            horizon = horizon.min(queries::horizon(&group.kv).map_err(unreadable)?);
            let mut visit = |chunk: &meridian_index::ChunkRef| {
                used.insert((chunk.fid.volume, chunk.end_offset));
            };
            queries::visit_chunks(&group.kv, &mut visit).map_err(unreadable)?;
        }
        let subject = &mut self.datacenters[datacenter];
        let mut count = 0;
        for volume in subject.registry.volumes.values() {
            let journal = subject.deletes.entry(volume.id).or_default();
            let is_unused = |end: &u64| !used.contains(&(volume.id, *end)) && !journal.contains(end);
            let unused: Vec<u64> = volume.needles_through(horizon).filter(is_unused).collect();
            count += unused.len() as u64;
            journal.extend(unused);
        }
        self.tally.add("… needles of failed writes deleted", count);
        let to = Timestamp::from_unix_ms(self.true_time().unix_ms() - WRITE_MS_MAX);
        for group in 0..self.partitions {
            let place = Place { datacenter, group };
            if self.group(place).leader.is_some() {
                self.append(place, &Command::RaiseHorizon { to }, Carries::Nothing);
            }
        }
        Ok(())
    }

    /// Runs when a proposal is applied for the first time. If the proposal has stored a row, this function checks that
    /// none of the row's needles is already deleted.
    pub fn check_needles(&mut self, datacenter: usize, operation_index: usize, outcome: &Outcome) -> Checked {
        self.tally.add("… writes refused behind a horizon", u64::from(*outcome == Outcome::TookTooLong));
        let is_new = matches!(outcome, Outcome::Stored { .. } | Outcome::PartStored | Outcome::Completed { .. });
        if !is_new || self.datacenters.iter().any(|datacenter| datacenter.restored) {
            return Ok(());
        }
        let deletes = &self.datacenters[datacenter].deletes;
        let mut spans = self.operations[operation_index].spans.iter();
        let deleted = spans.find(|(volume, span)| deletes.get(volume).is_some_and(|ends| ends.contains(&span.end)));
        match deleted {
            None => Ok(()),
            Some(span) => {
                let what = format!("{outcome:?} refers to {span:?}, which was deleted before");
                Err(Violation::new("C13 (horizon-before-sweep)", what))
            }
        }
    }
}
