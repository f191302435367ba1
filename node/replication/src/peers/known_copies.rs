//! Tracks how far the other datacenters have received this datacenter's writes, according to the W_data that they
//! report. Buckets with a loss budget need this information (`loss-within-budget`).
//!
//! Invariant: a report can be outdated but never wrong, because W_data only grows. So an old report may delay writes,
//! but never puts a write at risk.

use std::collections::BTreeMap;

use meridian_replicator::KnownCopy;
use meridian_types::{DatacenterId, Timestamp};
use parking_lot::Mutex;

use crate::peers::{LaneState, Source};

/// The last reports of the other datacenters.
#[derive(Default)]
pub(crate) struct KnownCopies(Mutex<BTreeMap<DatacenterId, Reported>>);

#[derive(Clone, Copy)]
struct Reported {
    durable_through: Timestamp,
    reported_at: Timestamp,
    /// A write has timed out waiting for the reporting datacenter, and `durable_through` has not advanced since.
    is_stalled: bool,
}

impl KnownCopies {
    /// Records the W_data that the datacenter `from` has reported. A value of zero is
    /// ignored: it means that `from` has no value to report.
    pub fn report(&self, from: DatacenterId, durable_through: Timestamp, now: Timestamp) {
        if durable_through == Timestamp::ZERO {
            return;
        }
        let mut known = self.0.lock();
        let before = known.get(&from);
        let is_stalled = before.is_some_and(|before| before.is_stalled && before.durable_through >= durable_through);
        known.insert(from, Reported { durable_through, reported_at: now, is_stalled });
    }

    pub fn forget(&self, datacenter: DatacenterId) {
        self.0.lock().remove(&datacenter);
    }

    /// Records that writes have timed out waiting for all other datacenters.
    pub fn stalled(&self) {
        self.0.lock().values_mut().for_each(|known| known.is_stalled = true);
    }

    pub fn of(&self, source: &Source) -> KnownCopy {
        let known = self.0.lock().get(&source.id()).copied();
        let facts = source.facts.lock();
        let fails = |lane: &LaneState| matches!(lane, LaneState::Failing { .. });
        let is_cut = fails(&facts.metadata_lane) && fails(&facts.blob_lane);
        let (nothing, stalled) = (Timestamp::ZERO, known.is_some_and(|known| known.is_stalled));
        KnownCopy {
            durable_through: known.map_or(nothing, |known| known.durable_through),
            reported_at: known.map_or(nothing, |known| known.reported_at),
            is_reachable: !is_cut && !stalled,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    #[test]
    fn a_stalled_datacenter_counts_as_reachable_once_it_reports_progress() {
        let (copies, at) = (KnownCopies::default(), Timestamp::from_raw);
        let is_stalled = |copies: &KnownCopies| copies.0.lock()[&dc(2)].is_stalled;
        copies.report(dc(2), at(5), at(7));
        copies.stalled();
        copies.report(dc(2), at(0), at(8));
        copies.report(dc(2), at(5), at(9));
        assert!(is_stalled(&copies), "a repeated report must not clear the stall");
        copies.report(dc(2), at(6), at(10));
        assert!(!is_stalled(&copies));
    }
}
