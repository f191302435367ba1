//! Records the mutations (writes and deletes) that clients send, and their outcomes. From this history, the ledger
//! derives which values a read may return.
//!
//! Each key is modelled as a register. A mutation lasts from its request to its response, measured on a logical clock.
//! A mutation with an unknown outcome may take effect at any moment until `settle` is called. Mutation B is *later*
//! than mutation A if both were sent to the same datacenter, and B began after A had ended. A read must not return the
//! value of A if a later mutation B was acknowledged and must be visible to that read. Inside a datacenter, this rule
//! amounts to linearizability. The order of writes in different datacenters is not checked here.
//!
//! The ledger does no I/O and is independent of the protocol.
//!
//! Invariants: a mutation is recorded before its request is sent; a value that a reader has seen counts as
//! acknowledged.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::checks::linearizable::{Action, Operation, check_linearizable};

/// A point in time on the ledger's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Moment(u64);

/// What a client knows about its mutation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    /// It has not happened and will not happen.
    Refused,
    /// It may have happened, or may still happen.
    Unknown,
}

/// Identifies one mutation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    key: String,
    index: usize,
}

/// The datacenter and the time of a read.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a> {
    pub datacenter: &'a str,
    /// When the read was sent.
    pub began: Moment,
    /// The test has waited for replication up to this moment. So every write that another datacenter acknowledged
    /// before this moment has arrived in `datacenter`.
    pub replicated: Moment,
}

#[derive(Debug)]
struct Mutation {
    /// The unique number that identifies the write; `None` for a delete.
    value: Option<u64>,
    datacenter: String,
    begun: Moment,
    ended: Option<Moment>,
    outcome: Outcome,
    /// A read in `datacenter` overtakes this mutation if the read begins after the mutation has ended and returns
    /// another value. This field is the moment at which the first such read ended. Reads that begin after this moment
    /// must not return this mutation's value.
    overtaken: Option<Moment>,
}

#[derive(Debug)]
struct Read {
    datacenter: String,
    begun: Moment,
    ended: Moment,
    found: Option<u64>,
}

#[derive(Debug, Default)]
struct State {
    clock: u64,
    numbers: u64,
    acknowledged: u64,
    keys: BTreeMap<String, Vec<Mutation>>,
    /// The reads that received a response, by key.
    reads: BTreeMap<String, Vec<Read>>,
}

/// The history of all mutations and reads of a test, by key. All clients share one ledger.
#[derive(Debug, Default)]
pub struct Ledger {
    state: Mutex<State>,
}

impl State {
    fn tick(&mut self) -> Moment {
        self.clock += 1;
        Moment(self.clock)
    }
}

impl Ledger {
    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("no ledger call panics while it holds the lock")
    }

    /// Returns a new, unique number for a write.
    pub fn number(&self) -> u64 {
        let mut state = self.state();
        state.numbers += 1;
        state.numbers
    }

    /// Records that a mutation is about to be sent. `value` is the number of the write, or `None` for a delete.
    pub fn begin(&self, datacenter: &str, key: &str, value: Option<u64>) -> Ticket {
        let mut state = self.state();
        let begun = state.tick();
        let mutations = state.keys.entry(key.to_owned()).or_default();
        mutations.push(Mutation {
            value,
            datacenter: datacenter.to_owned(),
            begun,
            ended: None,
            outcome: Outcome::Unknown,
            overtaken: None,
        });
        Ticket { key: key.to_owned(), index: mutations.len() - 1 }
    }

    /// Records the outcome of a mutation. Call it when the response has arrived, or when the request has failed without
    /// a response.
    pub fn finish(&self, ticket: &Ticket, outcome: Outcome) {
        let mut state = self.state();
        let now = state.tick();
        state.acknowledged += u64::from(outcome == Outcome::Acknowledged);
        let mutation = state.mutation(ticket);
        mutation.outcome = outcome;
        mutation.ended = (outcome != Outcome::Unknown).then_some(now);
    }

    /// Records that every server has stopped: a mutation with an unknown outcome has happened by now, or never will.
    pub fn settle(&self) {
        let mut state = self.state();
        let now = state.tick();
        for mutation in state.keys.values_mut().flatten() {
            mutation.ended.get_or_insert(now);
        }
    }

    pub fn now(&self) -> Moment {
        self.state().tick()
    }

    /// Number of acknowledged mutations.
    pub fn acknowledged(&self) -> u64 {
        self.state().acknowledged
    }

    pub fn keys(&self) -> Vec<String> {
        self.state().keys.keys().cloned().collect()
    }

    /// Whether the newest value of a key may come from another datacenter. Only mutations that may not have reached the
    /// reader's datacenter yet are considered.
    pub fn may_have_come_from_elsewhere(&self, key: &str, reader: Reader<'_>) -> bool {
        let state = self.state();
        state.keys.get(key).into_iter().flatten().any(|mutation| {
            mutation.outcome != Outcome::Refused
                && mutation.datacenter != reader.datacenter
                && mutation.ended.is_none_or(|ended| ended >= reader.replicated)
        })
    }

    /// Checks that the history of each key is linearizable (check C1 in docs/rules.md). Considers only keys that were
    /// mutated in `datacenter` alone, and only the reads in `datacenter`. Returns the number of keys that were checked.
    ///
    /// # Errors
    /// The history of a key has no valid order. The error names the first such key.
    pub fn check_linearizable(&self, datacenter: &str) -> Result<usize, String> {
        let state = self.state();
        let mut checked = 0;
        for (key, mutations) in &state.keys {
            let reads = state.reads.get(key).map_or(&[][..], Vec::as_slice);
            let is_of_one = mutations.iter().all(|mutation| mutation.datacenter == datacenter);
            if !is_of_one || mutations.is_empty() {
                continue;
            }
            let writes = mutations.iter().filter(|mutation| mutation.outcome != Outcome::Refused).map(|mutation| {
                let is_certain = mutation.outcome == Outcome::Acknowledged;
                let ended = mutation.ended.filter(|_| is_certain).map(|ended| ended.0);
                Operation { begun: mutation.begun.0, ended, action: Action::Write(mutation.value) }
            });
            let reads = reads.iter().filter(|read| read.datacenter == datacenter).map(|read| Operation {
                begun: read.begun.0,
                ended: Some(read.ended.0),
                action: Action::Read(read.found),
            });
            let history: Vec<Operation> = writes.chain(reads).collect();
            check_linearizable(&history).map_err(|reason| format!("{key} in {datacenter}: {reason}"))?;
            checked += 1;
        }
        Ok(checked)
    }

    /// Checks what a reader found under `key`: the number of a write, or nothing.
    ///
    /// # Errors
    /// The value is impossible: it was never written, was refused, or is older than what the reader must see.
    pub fn judge(&self, key: &str, found: Option<u64>, reader: Reader<'_>) -> Result<(), String> {
        let mut state = self.state();
        let now = state.tick();
        let read = Read { datacenter: reader.datacenter.to_owned(), begun: reader.began, ended: now, found };
        state.reads.entry(key.to_owned()).or_default().push(read);
        let mutations = state.keys.entry(key.to_owned()).or_default();
        let never_written = found.is_none() && !mutations.iter().any(|other| other.must_be_seen(reader));
        let explanations: Vec<usize> = (0..mutations.len())
            .filter(|&index| mutations[index].value == found && is_possible(mutations, index, reader))
            .collect();
        if explanations.is_empty() && !never_written {
            return Err(describe(key, found, mutations, reader));
        }
        for (index, mutation) in mutations.iter_mut().enumerate() {
            let explains = explanations.contains(&index);
            let is_before =
                mutation.datacenter == reader.datacenter && mutation.ended.is_some_and(|e| e < reader.began);
            if explains && explanations.len() == 1 && !never_written && mutation.ended.is_some() {
                mutation.outcome = Outcome::Acknowledged;
            } else if !explains && is_before {
                mutation.overtaken.get_or_insert(now);
            }
        }
        Ok(())
    }
}

impl State {
    fn mutation(&mut self, ticket: &Ticket) -> &mut Mutation {
        &mut self.keys.get_mut(&ticket.key).expect("a ticket's key is there")[ticket.index]
    }
}

impl Mutation {
    /// Whether a reader must see this mutation, or a later one.
    fn must_be_seen(&self, reader: Reader<'_>) -> bool {
        let before = if self.datacenter == reader.datacenter { reader.began } else { reader.replicated };
        self.outcome == Outcome::Acknowledged && self.ended.is_some_and(|ended| ended < before)
    }
}

fn is_possible(mutations: &[Mutation], index: usize, reader: Reader<'_>) -> bool {
    let candidate = &mutations[index];
    let known_at = if candidate.datacenter == reader.datacenter { reader.began } else { reader.replicated };
    let is_overtaken = candidate.overtaken.is_some_and(|overtaken| overtaken < known_at);
    let is_superseded = candidate.ended.is_some_and(|ended| {
        mutations
            .iter()
            .any(|later| later.datacenter == candidate.datacenter && ended < later.begun && later.must_be_seen(reader))
    });
    candidate.outcome != Outcome::Refused && !is_overtaken && !is_superseded
}

/// Describes the value that was found, and the end of the key's history.
fn describe(key: &str, found: Option<u64>, mutations: &[Mutation], reader: Reader<'_>) -> String {
    const SHOWN: usize = 12;
    let value = |value: Option<u64>| value.map_or("nothing".to_owned(), |number| format!("write {number}"));
    let mut text = format!("{key}: {} found {}, which is impossible.", reader.datacenter, value(found));
    text += &format!(" The read began at {}; replication was awaited up to {}.", reader.began.0, reader.replicated.0);
    let skipped = mutations.len().saturating_sub(SHOWN);
    for mutation in mutations.iter().filter(|other| other.value == found).take(2).chain(&mutations[skipped..]) {
        let Mutation { value: of, datacenter, begun, ended, outcome, overtaken } = mutation;
        let ended = ended.map_or("running".to_owned(), |ended| ended.0.to_string());
        let overtaken = overtaken.map_or(String::new(), |at| format!(", overtaken at {}", at.0));
        text += &format!("\n  {} in {datacenter} {}..{ended} {outcome:?}{overtaken}", value(*of), begun.0);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "dc-a";
    const B: &str = "dc-b";

    fn write(ledger: &Ledger, datacenter: &str, number: u64, outcome: Outcome) {
        ledger.finish(&ledger.begin(datacenter, "k", Some(number)), outcome);
    }

    fn delete(ledger: &Ledger, outcome: Outcome) {
        ledger.finish(&ledger.begin(A, "k", None), outcome);
    }

    fn finds(ledger: &Ledger, datacenter: &str, found: Option<u64>) -> bool {
        let reader = Reader { datacenter, began: ledger.now(), replicated: Moment::default() };
        ledger.judge("k", found, reader).is_ok()
    }

    fn finds_after_wait(ledger: &Ledger, datacenter: &str, found: Option<u64>) -> bool {
        let now = ledger.now();
        ledger.judge("k", found, Reader { datacenter, began: now, replicated: now }).is_ok()
    }

    #[test]
    fn lost_acknowledged_writes_are_detected() {
        let ledger = Ledger::default();
        write(&ledger, A, 1, Outcome::Acknowledged);
        assert!(!finds(&ledger, A, None));
        assert!(finds(&ledger, A, Some(1)));
        assert!(finds(&ledger, B, None), "the write need not have reached dc-b yet");
        assert!(!finds_after_wait(&ledger, B, None));
    }

    #[test]
    fn stale_values_are_detected() {
        let ledger = Ledger::default();
        write(&ledger, A, 1, Outcome::Acknowledged);
        write(&ledger, A, 2, Outcome::Acknowledged);
        assert!(!finds(&ledger, A, Some(1)));
        assert!(finds(&ledger, B, Some(1)));
        assert!(finds(&ledger, A, Some(2)));
        assert!(!finds_after_wait(&ledger, B, Some(1)));
    }

    #[test]
    fn deleted_objects_that_reappear_are_detected() {
        let ledger = Ledger::default();
        write(&ledger, A, 1, Outcome::Acknowledged);
        delete(&ledger, Outcome::Acknowledged);
        assert!(!finds(&ledger, A, Some(1)));
        assert!(finds(&ledger, A, None));
    }

    #[test]
    fn values_of_rejected_and_unsent_writes_are_detected() {
        let ledger = Ledger::default();
        write(&ledger, A, 1, Outcome::Refused);
        assert!(!finds(&ledger, A, Some(1)));
        assert!(!finds(&ledger, A, Some(9)));
        assert!(finds(&ledger, A, None));
    }

    #[test]
    fn writes_with_an_unknown_outcome_are_either_visible_or_not() {
        let seen = Ledger::default();
        write(&seen, A, 1, Outcome::Acknowledged);
        write(&seen, A, 2, Outcome::Unknown);
        seen.settle();
        assert!(finds(&seen, A, Some(2)));
        assert!(!finds(&seen, A, Some(1)), "write 2 was read, so write 1 must not return");

        let unseen = Ledger::default();
        write(&unseen, A, 1, Outcome::Acknowledged);
        write(&unseen, A, 2, Outcome::Unknown);
        unseen.settle();
        assert!(finds(&unseen, A, Some(1)));
        assert!(!finds(&unseen, A, Some(2)), "write 2 must not appear after the ledger has settled");
    }

    #[test]
    fn writes_with_an_unknown_outcome_may_appear_late() {
        let ledger = Ledger::default();
        write(&ledger, A, 1, Outcome::Unknown);
        write(&ledger, A, 2, Outcome::Acknowledged);
        assert!(finds(&ledger, A, Some(2)));
        assert!(finds(&ledger, A, Some(1)));
    }

    #[test]
    fn one_of_several_concurrent_writes_wins_permanently() {
        let ledger = Ledger::default();
        let (first, second) = (ledger.begin(A, "k", Some(1)), ledger.begin(A, "k", Some(2)));
        ledger.finish(&first, Outcome::Acknowledged);
        ledger.finish(&second, Outcome::Acknowledged);
        assert!(finds(&ledger, A, Some(1)));
        assert!(!finds(&ledger, A, Some(2)));
    }

    #[test]
    fn writes_of_another_datacenter_may_win() {
        let ledger = Ledger::default();
        write(&ledger, A, 1, Outcome::Acknowledged);
        write(&ledger, B, 2, Outcome::Acknowledged);
        assert!(finds(&ledger, A, Some(1)), "write 2 need not have reached dc-a yet");
        assert!(finds_after_wait(&ledger, A, Some(2)));
        assert!(!finds_after_wait(&ledger, A, Some(1)), "write 2 was read, so write 1 must not return");
    }
}
