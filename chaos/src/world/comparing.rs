//! Simulates the comparison of rows between datacenters during writes, network cuts and restarts. Each reply is
//! delayed, so both datacenters have changed by the time it arrives. No row is ever corrupted, so no comparison may
//! ever report a difference.
//!
//! Invariant: a comparison changes nothing. Comparisons stop once any datacenter's disks have been restored from an
//! older copy. In production, such a datacenter is repaired by copying all rows from the others (a full copy). `World`
//! does not simulate this repair, so the rows of that datacenter really do differ from those of the others.

use meridian_env::Random;
use meridian_index::kv::MemoryKv;
use meridian_index::{Comparison, ComparisonRequest, CopyPhase, Difference, queries, respond_to_comparison};

use crate::planted::Sown;
use crate::world::World;
use crate::world::watermarks::PROBE_MS;
use crate::{Checked, DATACENTERS, Violation, unreadable};

/// A probe is the periodic check of the simulation (`World::probe`). Only one in this many probes sends a comparison
/// request. Requests are expensive, because each request keeps a copy of the whole state of the compared raft group
/// until the reply arrives.
const PROBES_IN_REQUEST: u64 = 2;

/// A comparison in progress. `sent` contains the request that waits for its reply, and a snapshot of the local rows
/// from the time of that request.
pub struct Comparing {
    here: usize,
    there: usize,
    group: usize,
    comparison: Comparison<Sown>,
    sent: Option<(MemoryKv, ComparisonRequest)>,
}

impl World {
    /// Continues the comparison in progress, or begins the next one.
    pub fn compare(&mut self) -> Checked {
        if !(self.now_ms / PROBE_MS).is_multiple_of(PROBES_IN_REQUEST) {
            return Ok(());
        }
        let mut comparing = match self.comparing.take() {
            Some(comparing) => comparing,
            None => {
                // Does not use the world's random generator, because a comparison must not affect the run.
                let mut rng = crate::seeded(Random::mix(self.seed) ^ self.now_ms);
                let here = rng.index(DATACENTERS);
                let there = (here + 1 + rng.index(DATACENTERS - 1)) % DATACENTERS;
                self.begin_comparison(here, there, rng.index(self.partitions + 1))
            }
        };
        if !self.can_compare(&comparing)? {
            return Ok(());
        }
        if self.compare_on(&mut comparing)? {
            self.comparing = Some(comparing);
        }
        Ok(())
    }

    /// Compares all groups of all datacenters as they are now.
    pub fn compare_all(&mut self) -> Checked {
        for here in 0..DATACENTERS {
            let there = (here + 1) % DATACENTERS;
            for group in 0..=self.partitions {
                let mut comparing = self.begin_comparison(here, there, group);
                let view = &self.datacenters[here].groups[group].kv;
                while let Some(request) = comparing.comparison.next(view).map_err(unreadable)? {
                    self.take_reply(&mut comparing, view, &request)?;
                }
            }
        }
        Ok(())
    }

    fn begin_comparison(&self, here: usize, there: usize, group: usize) -> Comparing {
        let machine = self.datacenters[here].groups[group].machine.machine;
        Comparing { here, there, group, comparison: Comparison::new(machine, self.plant()), sent: None }
    }

    /// Whether the two datacenters can be compared now. Both must be members, and no datacenter may have been restored.
    /// As in production, a partition is skipped during a full copy.
    fn can_compare(&self, comparing: &Comparing) -> Checked<bool> {
        let is_restored = self.datacenters.iter().any(|datacenter| datacenter.restored);
        for datacenter in [comparing.here, comparing.there].map(|one| &self.datacenters[one]) {
            let copy = queries::copy_row(&datacenter.groups[comparing.group].kv).map_err(unreadable)?;
            if datacenter.members.is_empty() || copy.is_some_and(|copy| copy.phase != CopyPhase::Done) {
                return Ok(false);
            }
        }
        Ok(!is_restored)
    }

    /// Processes the reply to the previous request, and sends the next request. Returns false when the
    /// comparison is complete.
    fn compare_on(&mut self, comparing: &mut Comparing) -> Checked<bool> {
        if let Some((view, request)) = comparing.sent.take() {
            self.take_reply(comparing, &view, &request)?;
            self.tally.add("C3 differences are only writes in transit", 1);
        }
        let view = self.datacenters[comparing.here].groups[comparing.group].kv.clone();
        comparing.sent = comparing.comparison.next(&view).map_err(unreadable)?.map(|request| (view, request));
        Ok(comparing.sent.is_some())
    }

    /// Computes the other datacenter's reply from its current rows, and fails if the comparison finds a difference.
    fn take_reply(&self, comparing: &mut Comparing, view: &MemoryKv, request: &ComparisonRequest) -> Checked {
        let Comparing { here, there, group, comparison, .. } = comparing;
        let responder = &self.datacenters[*there].groups[*group];
        let reply = respond_to_comparison(&responder.machine.machine, &responder.kv, request);
        let found = comparison.take(view, &reply.map_err(unreadable)?).map_err(unreadable)?;
        match found.first() {
            None => Ok(()),
            Some(Difference { row, right, .. }) => {
                let row = row.escape_ascii();
                let what = format!("{here} and {there} differ in group {group}, row {row}; correct side: {right:?}");
                Err(Violation::new("C3", what))
            }
        }
    }
}
