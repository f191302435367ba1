//! Checks the history of one key (C1, C2, C4, C5, C15). Pure.
//!
//! The writes of a key have one order for the whole cluster. If a request has written or read X, and a later request
//! in the same site or session writes or reads Y, then X comes before Y. The history is correct if these constraints
//! have no cycle. Within one site, that is linearizability (Gibbons and Korach: "Testing shared memories", 1997).
//! A write also comes before every write of any site that begins later by more than the error of the clocks.
//!
//! A read that finds no object does not say which delete it has seen. It needs one that fits.
//!
//! Invariant: a correct history is never refused. An incorrect one may pass if it has several such reads, and each of
//! them alone fits several deletes.

use std::time::Duration;

use crate::history::{Call, Value};

/// The most writes in the history of a key.
pub const WRITES_MAX: usize = 127;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// `expires` is the earliest time at which a lifecycle rule may remove the value.
    Put {
        value: Value,
        expires: Option<Duration>,
    },
    Delete,
    Read(Option<Value>),
    /// A read after all faults have ended and all writes have arrived.
    FinalRead(Option<Value>),
}

#[derive(Debug, Clone, Copy)]
pub struct Event {
    pub call: Call,
    pub access: Access,
    /// The client, if it sends causal tokens.
    pub session: Option<u64>,
}

impl Event {
    fn is_write(&self) -> bool {
        matches!(self.access, Access::Put { .. } | Access::Delete)
    }

    /// Whether `later` must see or replace what this event has written or seen.
    fn precedes(&self, later: &Self, clock_error: Duration) -> bool {
        let is_related = (self.call.site.is_some() && self.call.site == later.call.site)
            || (self.session.is_some() && self.session == later.session)
            || (later.is_write() && self.call.ended + clock_error < later.call.began)
            || matches!(later.access, Access::FinalRead(_));
        self.call.is_done() && self.call.ended <= later.call.began && is_related
    }
}

/// For each write, the set of the writes that come after it, as bits. Write 0 is the absence at the beginning.
#[derive(Clone)]
struct Order(Vec<u128>);

impl Order {
    /// Returns false if `first` is already known to come after `second`.
    fn add(&mut self, first: usize, second: usize) -> bool {
        if first != second && self.0[first] >> second & 1 == 0 {
            let following = self.0[second] | 1 << second;
            for (write, after) in self.0.iter_mut().enumerate() {
                if write == first || *after >> first & 1 == 1 {
                    *after |= following;
                }
            }
        }
        self.0[first] >> first & 1 == 0
    }
}

/// Returns an event that no order of the writes explains. `is_excused` says whether a write may have been lost.
/// No two clocks have differed by more than `clock_error`.
pub fn unexplained(events: &[Event], clock_error: Duration, is_excused: impl Fn(&Call) -> bool) -> Option<&Event> {
    let writes: Vec<(&Event, usize)> =
        events.iter().filter(|it| it.is_write() && it.call.may_be_done()).zip(1..).collect();
    assert!(writes.len() <= WRITES_MAX, "the history is too long");
    // After a lost write, the key returns to an older one. So nothing has to come after a write that may be lost.
    let is_kept = |write: usize| write == 0 || !is_excused(&writes[write - 1].0.call);
    let candidates = |read: &Event, found: Option<Value>| -> Vec<usize> {
        let fits = |write: &Event| match (write.access, found) {
            (Access::Put { value, .. }, Some(found)) => value == found,
            // An expiry is ordered directly after its object, so both have the same place.
            (Access::Put { expires, .. }, None) => expires.is_some_and(|expires| expires <= read.call.ended),
            (_, found) => found.is_none(),
        };
        let begun = writes.iter().filter(|(write, _)| write.call.began <= read.call.ended && fits(write));
        begun.map(|(_, number)| *number).chain(found.is_none().then_some(0)).collect()
    };
    let mut open: Vec<(&Event, Vec<usize>)> = writes.iter().map(|(write, number)| (*write, vec![*number])).collect();
    for event in events {
        if let Access::Read(found) | Access::FinalRead(found) = event.access {
            open.push((event, candidates(event, found)));
        }
    }
    let (mut order, mut placed) = (Order(vec![0; writes.len() + 1]), Vec::<(&Event, usize)>::new());
    order.0[0] = !1;
    loop {
        let placed_before = placed.len();
        for (event, candidates) in std::mem::take(&mut open) {
            let mut fitting = candidates.iter().filter_map(|&write| {
                let mut order = order.clone();
                let fits = placed.iter().all(|&(other, theirs)| {
                    (!other.precedes(event, clock_error) || !is_kept(theirs) || order.add(theirs, write))
                        && (!event.precedes(other, clock_error) || !is_kept(write) || order.add(write, theirs))
                });
                fits.then_some((write, order))
            });
            match (fitting.next(), fitting.next()) {
                (None, _) => return Some(event),
                (Some((write, extended)), None) => {
                    order = extended;
                    placed.push((event, write));
                }
                (Some(_), Some(_)) => open.push((event, candidates)),
            }
        }
        if placed.len() == placed_before {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Outcome;

    /// Checks requests that run one after the other. Each is a site, an operation and a value (0 for none). `?` marks
    /// an unknown outcome, `!` a refusal, `s` a session and `x` an expiry. Writes in site `c` may be lost.
    fn is_correct(history: &str) -> bool {
        let events = history.split(' ').zip(0..).map(|(word, second)| {
            let (bytes, began) = (word.as_bytes(), Duration::from_secs(second));
            let value = Some(Value(usize::from(bytes[2] - b'0'))).filter(|value| value.0 > 0);
            let access = match (bytes[1], value) {
                (b'W', Some(value)) => Access::Put { value, expires: word.contains('x').then_some(began) },
                (b'W', None) => Access::Delete,
                (b'R', _) => Access::Read(value),
                _ => Access::FinalRead(value),
            };
            let outcome = match bytes.last() {
                Some(b'?') => Outcome::Unknown,
                Some(b'!') => Outcome::Refused,
                _ => Outcome::Done,
            };
            let (ended, site) = (began + Duration::from_millis(1), Some(usize::from(bytes[0] - b'a')));
            let call = Call { began, ended, outcome, site, is_remote: false };
            Event { call, access, session: word.contains('s').then_some(1) }
        });
        unexplained(&events.collect::<Vec<_>>(), Duration::from_secs(1), |write| write.site == Some(2)).is_none()
    }

    #[test]
    fn lag_late_writes_expiry_and_excused_losses_are_correct() {
        for history in ["aW1 bR0 bR1 aW0 bR1 bF0", "aW1 bW2 aF1", "aW1? aW2 aR2 aR1", "aW1 aW2x aF0", "aW1 cW2 aR2 aF1"]
        {
            assert!(is_correct(history), "{history}");
        }
    }

    #[test]
    fn stale_reads_lost_writes_and_resurrections_are_found() {
        for history in [
            "aW1 aW2 aR1",
            "aW1 bF0",
            "aW1 aW0 bF1",
            "aW1 bW2 aR2 bR1",
            "aW1s bR0s",
            "aW1! aR1",
            "aR1 aW1",
            "aW1 bW0? aR0 aR1",
            "aW1x bR1 bW2 aF0",
            "aW1 cW2 aF0",
            "aW1 bR0 bW2 aF1",
            "aW1x bR0 bW2 aF0",
        ] {
            assert!(!is_correct(history), "{history}");
        }
    }
}
