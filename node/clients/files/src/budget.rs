//! Limits the bytes that were written to files but are not uploaded yet. All open files of a process share one budget.
//!
//! Without a budget, a mount would fill the memory or the disk of its machine when uploads fail. With a budget, writers
//! wait (`write-budget-holds`, docs/rules.md). This module is the pure state machine; `write_buffer` implements the
//! waiting.
//!
//! Invariants:
//! - the sum of all grants (the bytes that writers have been allowed to buffer) is at most the limit, except that a
//!   single grant may exceed the limit if no other is held;
//! - requests are granted in order of arrival, so that a large request is not overtaken for ever;
//! - a grant is released exactly once: releasing an id that is not held changes nothing.

use std::collections::{BTreeMap, VecDeque};

/// Identifies a request for the lifetime of a budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BudgetId(u64);

/// The response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    Now(BudgetId),
    /// The request waits. A later call of `release` returns this id when the request is granted.
    Later(BudgetId),
}

impl Grant {
    pub fn id(self) -> BudgetId {
        match self {
            Self::Now(id) | Self::Later(id) => id,
        }
    }
}

#[derive(Debug, Clone)]
pub struct WriteBudget {
    limit_bytes: u64,
    used_bytes: u64,
    next: u64,
    held: BTreeMap<BudgetId, u64>,
    waiting: VecDeque<(BudgetId, u64)>,
}

impl WriteBudget {
    pub fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, used_bytes: 0, next: 0, held: BTreeMap::new(), waiting: VecDeque::new() }
    }

    /// Requests `bytes`. A request that is larger than the limit is granted when nothing else is held.
    pub fn request(&mut self, bytes: u64) -> Grant {
        let id = BudgetId(self.next);
        self.next += 1;
        if self.waiting.is_empty() && self.has_room(bytes) {
            self.hold(id, bytes);
            return Grant::Now(id);
        }
        self.waiting.push_back((id, bytes));
        Grant::Later(id)
    }

    /// Ends a grant, or withdraws a waiting request. Returns the requests that are granted as a result, in order.
    pub fn release(&mut self, id: BudgetId) -> Vec<BudgetId> {
        match self.held.remove(&id) {
            Some(bytes) => self.used_bytes -= bytes,
            None => self.waiting.retain(|(waiting, _)| *waiting != id),
        }
        let mut granted = Vec::new();
        while let Some((id, bytes)) = self.waiting.front().copied()
            && self.has_room(bytes)
        {
            self.waiting.pop_front();
            self.hold(id, bytes);
            granted.push(id);
        }
        granted
    }

    pub fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// The number of waiting requests.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.held.is_empty() || self.used_bytes.saturating_add(bytes) <= self.limit_bytes
    }

    fn hold(&mut self, id: BudgetId, bytes: u64) {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        self.held.insert(id, bytes);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn writers_wait_when_the_budget_is_used() {
        let mut budget = WriteBudget::new(10);
        let (first, second, third) = (budget.request(6), budget.request(6), budget.request(1));
        assert!(matches!((first, second, third), (Grant::Now(_), Grant::Later(_), Grant::Later(_))));
        assert_eq!(budget.release(first.id()), [second.id(), third.id()]);
        assert_eq!(budget.used_bytes(), 7);
    }

    #[test]
    fn a_request_above_the_limit_is_granted_and_makes_others_wait() {
        let mut budget = WriteBudget::new(10);
        let large = budget.request(50);
        assert!(matches!(large, Grant::Now(_)));
        let small = budget.request(1);
        assert!(matches!(small, Grant::Later(_)));
        assert_eq!(budget.release(large.id()), [small.id()]);
    }

    #[test]
    fn releasing_twice_or_withdrawing_a_request_leaves_other_grants_intact() {
        let mut budget = WriteBudget::new(10);
        let (held, waiting, last) = (budget.request(8), budget.request(8), budget.request(2));
        assert_eq!(budget.release(waiting.id()), [last.id()], "the next request must be granted");
        assert!(budget.release(waiting.id()).is_empty());
        budget.release(held.id());
        budget.release(held.id());
        assert_eq!(budget.used_bytes(), 2);
        budget.release(last.id());
        assert_eq!((budget.used_bytes(), budget.waiting()), (0, 0));
    }

    proptest! {
        /// Runs requests and releases in random order, including repeated releases of the same id.
        #[test]
        fn the_limit_is_respected_and_all_bytes_are_released_at_the_end(
            limit in 1u64..40,
            steps in proptest::collection::vec((any::<bool>(), 0u64..60, any::<proptest::sample::Index>()), 0..200),
        ) {
            let mut budget = WriteBudget::new(limit);
            let (mut held, mut waiting, mut seen) = (BTreeMap::new(), VecDeque::new(), Vec::new());
            for (is_request, bytes, which) in steps {
                if is_request || seen.is_empty() {
                    match budget.request(bytes) {
                        Grant::Now(id) => {
                            prop_assert!(waiting.is_empty(), "a request overtook others");
                            held.insert(id, bytes);
                            seen.push(id);
                        }
                        Grant::Later(id) => {
                            waiting.push_back((id, bytes));
                            seen.push(id);
                        }
                    }
                } else {
                    let id: BudgetId = seen[which.index(seen.len())];
                    held.remove(&id);
                    waiting.retain(|(other, _)| *other != id);
                    for granted in budget.release(id) {
                        let (next, bytes) = waiting.pop_front().unwrap();
                        prop_assert_eq!(next, granted, "requests were granted out of order");
                        held.insert(granted, bytes);
                    }
                }
                prop_assert_eq!(budget.used_bytes(), held.values().sum::<u64>());
                prop_assert!(
                    budget.used_bytes() <= limit || held.len() == 1 || held.values().filter(|b| **b > 0).count() <= 1
                );
                prop_assert!(!held.is_empty() || waiting.is_empty(), "requests wait although nothing is held");
            }
            for id in seen {
                budget.release(id);
            }
            prop_assert_eq!((budget.used_bytes(), budget.waiting()), (0, 0));
        }
    }
}
