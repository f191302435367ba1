//! Counts the reads that were proxied, and the writes that met a loss budget. The counts begin at zero when this node
//! starts.

use std::collections::BTreeMap;

use meridian_object::BudgetEvent;
use meridian_types::{BucketId, Timestamp};
use meridian_wire::replication::BudgetEvents;
use parking_lot::Mutex;

use crate::progress::MinuteCount;

/// The maximum number of buckets whose budget events are counted. The events of further buckets are only logged.
const BUCKETS_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct RequestCounts {
    /// The counts of successful and of failed proxied reads.
    proxied: Mutex<(MinuteCount, MinuteCount)>,
    pub budgets: BudgetCounts,
}

impl RequestCounts {
    pub fn count_proxied(&self, now_ms: u64, served: bool) {
        let (ok, failed) = &mut *self.proxied.lock();
        if served { ok } else { failed }.add(now_ms);
    }

    /// The numbers of successful and failed proxied reads since the node started.
    pub fn proxied_totals(&self) -> (u64, u64) {
        let (ok, failed) = &*self.proxied.lock();
        (ok.total(), failed.total())
    }

    /// The numbers of successful and failed proxied reads in the last minute.
    pub fn proxied_in_last_minute(&self, now_ms: u64) -> (u64, u64) {
        let (ok, failed) = &*self.proxied.lock();
        (ok.sum(now_ms), failed.sum(now_ms))
    }
}

/// Counts the writes that a loss budget delayed or refused. Also counts the "uncovered" writes, which were acknowledged
/// although they exceeded the budget.
#[derive(Default)]
pub(crate) struct BudgetCounts(Mutex<BTreeMap<BucketId, BudgetEvents>>);

impl BudgetCounts {
    pub fn count(&self, bucket: BucketId, event: BudgetEvent, now: Timestamp) {
        let mut counts = self.0.lock();
        if counts.len() >= BUCKETS_MAX && !counts.contains_key(&bucket) {
            return;
        }
        let events = counts.entry(bucket).or_default();
        events.bucket = bucket.0.to_vec().into();
        match event {
            BudgetEvent::Waited => events.waited_count += 1,
            BudgetEvent::Refused => events.refused_count += 1,
            BudgetEvent::Uncovered => {
                events.uncovered_count += 1;
                events.uncovered_at = now.raw();
            }
        }
    }

    pub fn all(&self) -> Vec<BudgetEvents> {
        self.0.lock().values().cloned().collect()
    }

    /// Returns the numbers of delayed, refused and uncovered writes, each summed over all buckets.
    pub fn totals(&self) -> [u64; 3] {
        let counts = self.0.lock();
        let sum = |figure: fn(&BudgetEvents) -> u64| counts.values().map(figure).sum();
        [sum(|events| events.waited_count), sum(|events| events.refused_count), sum(|events| events.uncovered_count)]
    }
}

/// Adds the events of another node.
pub(crate) fn add_budget_events(ours: &mut Vec<BudgetEvents>, theirs: Vec<BudgetEvents>) {
    for other in theirs {
        match ours.iter_mut().find(|events| events.bucket == other.bucket) {
            Some(events) => {
                events.waited_count += other.waited_count;
                events.refused_count += other.refused_count;
                events.uncovered_count += other.uncovered_count;
                events.uncovered_at = events.uncovered_at.max(other.uncovered_at);
            }
            None => ours.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_added_by_bucket_and_limited() {
        let counts = BudgetCounts::default();
        for number in 0..=BUCKETS_MAX as u32 {
            let mut id = BucketId([0; 16]);
            id.0[..4].copy_from_slice(&number.to_be_bytes());
            counts.count(id, BudgetEvent::Waited, Timestamp::ZERO);
        }
        assert_eq!((counts.all().len(), counts.totals()), (BUCKETS_MAX, [BUCKETS_MAX as u64, 0, 0]));
        let mut ours = counts.all();
        add_budget_events(&mut ours, counts.all());
        assert!(ours.len() == BUCKETS_MAX && ours.iter().all(|events| events.waited_count == 2));
    }
}
