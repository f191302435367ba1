//! The linearizability checker (C1 in docs/rules.md). It tests whether the operations on one key have an order that is
//! consistent with what every client observed (Herlihy and Wing 1990). It uses the search of Wing and Gong (1993), and
//! caches states like Lowe (2017).
//!
//! The key is a register: a write sets it, a delete clears it, a read returns its value. Each operation takes effect at
//! one moment between its start and its end. If the response was lost, the operation takes effect at any moment after
//! its start, or never.
//!
//! Invariants: the result is exact, without false positives or negatives; a search that exceeds `STATES_MAX` is an
//! error, not a pass.

use std::collections::HashSet;

/// Maximum number of states in a search.
const STATES_MAX: usize = 2_000_000;

/// The value of the register: the number of a write, or nothing.
pub type Value = Option<u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Write(Value),
    Read(Value),
}

/// One operation of a client, with its start and end times. All times in a history come from the same clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    pub begun: u64,
    /// `None` if the response was lost, so that the outcome is unknown.
    pub ended: Option<u64>,
    pub action: Action,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    /// One bit for each operation that has taken effect.
    done: Vec<u64>,
    value: Value,
}

impl State {
    fn is_done(&self, index: usize) -> bool {
        self.done[index / 64] >> (index % 64) & 1 == 1
    }

    fn with(&self, index: usize, value: Value) -> Self {
        let mut done = self.done.clone();
        done[index / 64] |= 1 << (index % 64);
        Self { done, value }
    }
}

/// Finds an order for a history that starts with an empty register.
///
/// # Errors
/// No valid order exists, or the search exceeded `STATES_MAX`. In the first case, the error lists the operations that
/// could not be ordered.
pub fn check_linearizable(history: &[Operation]) -> Result<(), String> {
    let mut operations = needed(history);
    operations.sort_by_key(|operation| operation.begun);
    let first = State { done: vec![0; operations.len().div_ceil(64)], value: None };
    let mut seen = HashSet::from([first.clone()]);
    let mut states = vec![first];
    let (mut furthest, mut furthest_count) = (None, 0);
    while let Some(state) = states.pop() {
        let left: Vec<usize> = (0..operations.len()).filter(|index| !state.is_done(*index)).collect();
        // An operation can be next only if it began before the earliest end of all remaining operations.
        let Some(limit) = left.iter().filter_map(|index| operations[*index].ended).min() else { return Ok(()) };
        let count = operations.len() - left.len();
        if furthest.is_none() || count > furthest_count {
            (furthest, furthest_count) = (Some(state.clone()), count);
        }
        let may_be_next = |index: &&usize| operations[**index].begun <= limit;
        // A read that returns the current value does not change the register. If such a read may be next, take it and
        // try no other order.
        let fits = |index: &&usize| operations[**index].action == Action::Read(state.value);
        let nexts: Vec<State> = match left.iter().filter(may_be_next).find(fits) {
            Some(read) => vec![state.with(*read, state.value)],
            None => left
                .iter()
                .filter(may_be_next)
                .filter_map(|index| match operations[*index].action {
                    Action::Write(value) => Some(state.with(*index, value)),
                    Action::Read(_) => None,
                })
                .collect(),
        };
        for next in nexts.into_iter().rev() {
            if seen.len() >= STATES_MAX {
                return Err(format!("no order found in {STATES_MAX} states of {} operations", operations.len()));
            }
            if seen.insert(next.clone()) {
                states.push(next);
            }
        }
    }
    let state = furthest.expect("there was a first state");
    let stuck: Vec<&Operation> =
        (0..operations.len()).filter(|index| !state.is_done(*index)).map(|index| &operations[index]).take(8).collect();
    Err(format!("the key holds {:?} after {furthest_count} operations; no order explains {stuck:#?}", state.value))
}

/// Removes operations that do not affect the result: reads without a response, and writes with an unknown outcome whose
/// value was never read.
fn needed(history: &[Operation]) -> Vec<Operation> {
    let read: HashSet<Value> = history
        .iter()
        .filter_map(|operation| match operation.action {
            Action::Read(value) if operation.ended.is_some() => Some(value),
            _ => None,
        })
        .collect();
    let is_needed = |operation: &&Operation| match operation.action {
        _ if operation.ended.is_some() => true,
        Action::Read(_) => false,
        Action::Write(value) => read.contains(&value),
    };
    history.iter().filter(is_needed).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(begun: u64, ended: u64, value: u64) -> Operation {
        Operation { begun, ended: Some(ended), action: Action::Write(Some(value)) }
    }

    fn maybe(begun: u64, value: Value) -> Operation {
        Operation { begun, ended: None, action: Action::Write(value) }
    }

    fn delete(begun: u64, ended: u64) -> Operation {
        Operation { begun, ended: Some(ended), action: Action::Write(None) }
    }

    fn read(begun: u64, ended: u64, value: Value) -> Operation {
        Operation { begun, ended: Some(ended), action: Action::Read(value) }
    }

    fn holds(history: &[Operation]) -> bool {
        check_linearizable(history).is_ok()
    }

    #[test]
    fn sequential_histories_are_linearizable() {
        assert!(holds(&[]));
        assert!(holds(&[read(1, 2, None), write(3, 4, 1), read(5, 6, Some(1)), delete(7, 8), read(9, 10, None)]));
    }

    #[test]
    fn lost_stale_and_deleted_values_are_detected() {
        assert!(!holds(&[write(1, 2, 1), read(3, 4, None)]));
        assert!(!holds(&[write(1, 2, 1), write(3, 4, 2), read(5, 6, Some(1))]));
        assert!(!holds(&[write(1, 2, 1), delete(3, 4), read(5, 6, Some(1))]));
        assert!(!holds(&[read(1, 2, Some(7))]), "accepted a value that was never written");
        assert!(!holds(&[read(1, 2, Some(1)), write(3, 4, 1)]), "accepted a read of a future write");
    }

    #[test]
    fn concurrent_writes_appear_in_the_same_order_to_all_readers() {
        let writes = [write(1, 10, 1), write(1, 10, 2)];
        let with = |reads: &[Operation]| holds(&[&writes, reads].concat());
        assert!(with(&[read(11, 12, Some(1)), read(13, 14, Some(1))]));
        assert!(with(&[read(11, 12, Some(2))]));
        assert!(with(&[read(2, 3, Some(1)), read(4, 5, Some(2)), read(11, 12, Some(2))]));
        assert!(!with(&[read(11, 12, Some(1)), read(13, 14, Some(2))]), "the value changed after both writes ended");
        assert!(!with(&[read(2, 3, Some(1)), read(4, 5, Some(2)), read(6, 7, Some(1))]), "write 1 reappeared");
    }

    #[test]
    fn the_old_value_cannot_be_read_after_the_new_value() {
        // The write is in progress: both values are possible, but not the new one followed by the old one.
        let history = |first, second| [write(1, 2, 1), write(3, 20, 2), read(4, 5, first), read(6, 7, second)];
        assert!(holds(&history(Some(1), Some(2))));
        assert!(!holds(&history(Some(2), Some(1))));
    }

    #[test]
    fn an_operation_without_a_response_may_take_effect_late_but_at_most_once() {
        assert!(holds(&[write(1, 2, 1), maybe(3, Some(2)), read(5, 6, Some(1)), read(7, 8, Some(2))]));
        assert!(holds(&[write(1, 2, 1), maybe(3, Some(2)), read(5, 6, Some(1))]));
        assert!(!holds(&[write(1, 2, 1), maybe(3, Some(2)), read(5, 6, Some(2)), read(7, 8, Some(1)),]));
        assert!(!holds(&[maybe(1, Some(2)), read(2, 3, Some(2)), write(4, 5, 3), read(6, 7, Some(2)),]));
        assert!(holds(&[write(1, 2, 1), maybe(3, None), read(5, 6, Some(1)), read(7, 8, None)]));
    }

    #[test]
    fn many_missing_responses_are_checked_quickly() {
        let mut history = Vec::new();
        for round in 0..400u64 {
            let at = round * 10;
            history.push(maybe(at, Some(10_000 + round)));
            history.push(write(at + 1, at + 4, round));
            history.push(write(at + 2, at + 5, 20_000 + round));
            history.push(read(at + 6, at + 7, Some(round)));
        }
        assert!(holds(&history));
        history.push(read(5000, 5001, Some(3)));
        assert!(!holds(&history));
    }
}
