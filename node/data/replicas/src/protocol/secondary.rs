//! A secondary replica of a volume. The primary replica sends it batches of appended bytes, each with an offset. The
//! secondary writes these batches at their offsets, and writes nothing else. This module performs no I/O. The calling
//! code (the *shell*) carries out the effects that the state machine returns. A *session* identifies one process of the
//! primary. The volume's *epoch* increases when the volume is sealed (closed for appends). A secondary that has stored
//! the new epoch is *fenced*.
//!
//! Several batches may be in flight on several connections, so they can arrive in any order: a batch for a later offset
//! is held until those before it are durable. There is one write at a time. Success always means that the batch and all
//! earlier batches are durable.
//!
//! Invariants:
//! - A batch is accepted only if it names the current epoch and session. A fenced secondary accepts no batch from any
//!   session (seal-keeps-acknowledged).
//! - `committed` is the committed length that the primary has sent, but at most the durable length of this replica
//!   (committed-bytes-only).
//! - At most `WINDOW_BATCHES_MAX` batches are held.

use std::collections::BTreeMap;

use meridian_types::{Epoch, Planted};
use serde::{Deserialize, Serialize};

use super::{Session, WINDOW_BATCHES_MAX};

/// Identifies a call that waits for its response.
pub type Request = u64;

/// Why a call was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    #[error("the volume is at epoch {current}, but the call names epoch {requested}")]
    WrongEpoch {
        current: Epoch,
        #[serde(rename = "asked")]
        requested: Epoch,
    },
    /// The secondary was restarted, or a later session has started.
    #[error("the session is not known")]
    UnknownSession,
    #[error("the replica ends at {end}, the batch is for {offset}")]
    WrongOffset { end: u64, offset: u64 },
    #[error("too many batches are waiting")]
    Busy,
    #[error("the replica has failed: {0}")]
    Failed(String),
}

/// Input of `Secondary::step`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Begin {
        request: Request,
        epoch: Epoch,
        session: Session,
    },
    /// A batch for `offset..to`; the shell keeps its bytes.
    Append {
        request: Request,
        epoch: Epoch,
        session: Session,
        offset: u64,
        to: u64,
        committed: u64,
    },
    Notify {
        request: Request,
        epoch: Epoch,
        session: Session,
        committed: u64,
    },
    /// The write in progress is durable.
    Synced,
    /// The write in progress, or an earlier one, failed: the replica accepts nothing more (failed-sync-is-final).
    WriteFailed {
        reason: String,
    },
    /// The volume is being sealed, and this replica has durably stored the new epoch of the seal. The file refuses all
    /// further writes.
    Fenced {
        epoch: Epoch,
    },
}

/// What the shell has to do, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Write and sync the bytes of this request's batch.
    Write { request: Request },
    /// Respond to the request. On success, `outcome` is an offset up to which the replica is durable. The shell drops
    /// the batch's bytes.
    Respond { request: Request, outcome: Result<u64, Refused> },
    /// Make the bytes up to `to` readable.
    Commit { to: u64 },
}

#[derive(Debug, Clone, Copy)]
struct Held {
    request: Request,
    to: u64,
    committed: u64,
}

/// The state machine of a volume's secondary. It performs no I/O.
#[derive(Debug, Clone)]
pub struct Secondary {
    epoch: Epoch,
    fenced: bool,
    session: Option<Session>,
    durable: u64,
    committed: u64,
    writing: Option<Held>,
    /// Batches that wait for earlier batches, by offset.
    held: BTreeMap<u64, Held>,
    /// Requests to begin a new session. They get their response when the write in progress has ended.
    beginning: Vec<Request>,
    failed: Option<String>,
}

impl Secondary {
    pub fn new(epoch: Epoch, durable: u64, committed: u64) -> Self {
        Self {
            epoch,
            fenced: false,
            session: None,
            durable,
            committed,
            writing: None,
            held: BTreeMap::new(),
            beginning: Vec::new(),
            failed: None,
        }
    }

    pub fn step(&mut self, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Begin { request, epoch, session } => match self.check(epoch, None) {
                Err(refused) => response(request, Err(refused), effects),
                Ok(()) if self.session.is_some_and(|current| session < current) => {
                    response(request, Err(Refused::UnknownSession), effects);
                }
                Ok(()) => {
                    self.session = Some(session);
                    self.refuse_held(|| Refused::UnknownSession, effects);
                    self.beginning.push(request);
                    self.end_of_write(effects);
                }
            },
            Event::Append { request, epoch, session, offset, to, committed } => {
                if let Err(refused) = self.check(epoch, Some(session)) {
                    return response(request, Err(refused), effects);
                }
                self.append(offset, Held { request, to, committed }, effects);
            }
            Event::Notify { request, epoch, session, committed } => {
                let outcome = self.check(epoch, Some(session));
                if outcome.is_ok() {
                    self.learn(committed, effects);
                }
                response(request, outcome.map(|()| self.durable), effects);
            }
            Event::Synced => {
                let Some(written) = self.writing.take() else { return };
                self.durable = written.to;
                if !Planted::AcknowledgedBeforeSync.is_enabled() {
                    response(written.request, Ok(written.to), effects);
                }
                self.learn(written.committed, effects);
                self.end_of_write(effects);
            }
            Event::WriteFailed { reason } => {
                if let Some(written) = self.writing.take() {
                    response(written.request, Err(Refused::Failed(reason.clone())), effects);
                }
                self.refuse_held(|| Refused::Failed(reason.clone()), effects);
                self.failed.get_or_insert(reason);
                self.end_of_write(effects);
            }
            Event::Fenced { epoch } => {
                let requested = self.epoch;
                (self.epoch, self.fenced) = (epoch, true);
                self.refuse_held(|| Refused::WrongEpoch { current: epoch, requested }, effects);
                self.end_of_write(effects);
            }
        }
    }

    fn check(&self, epoch: Epoch, session: Option<Session>) -> Result<(), Refused> {
        let is_old = (epoch != self.epoch || self.fenced) && !Planted::FencedReplicaAppends.is_enabled();
        if is_old {
            return Err(Refused::WrongEpoch { current: self.epoch, requested: epoch });
        }
        if let Some(reason) = &self.failed {
            return Err(Refused::Failed(reason.clone()));
        }
        if session.is_some() && session != self.session { Err(Refused::UnknownSession) } else { Ok(()) }
    }

    fn append(&mut self, offset: u64, batch: Held, effects: &mut Vec<Effect>) {
        let next = self.writing.map_or(self.durable, |writing| writing.to);
        if offset < next {
            // The batch is a repetition. Within a session, the same offset always gets the same bytes, so the batch
            // need not be compared with the bytes on disk.
            let durable = batch.to <= self.durable;
            let outcome = if durable { Ok(batch.to) } else { Err(Refused::WrongOffset { end: next, offset }) };
            response(batch.request, outcome, effects);
        } else if offset == next && self.writing.is_none() {
            self.write(batch, effects);
        } else if self.held.len() < WINDOW_BATCHES_MAX && !self.held.contains_key(&offset) {
            self.held.insert(offset, batch);
        } else {
            response(batch.request, Err(Refused::Busy), effects);
        }
    }

    /// Responds to the `Begin` calls that waited for the last write to finish, and starts the next write. Does nothing
    /// while a write is in progress.
    fn end_of_write(&mut self, effects: &mut Vec<Effect>) {
        if self.writing.is_some() {
            return;
        }
        for request in std::mem::take(&mut self.beginning) {
            let outcome = match &self.failed {
                Some(reason) => Err(Refused::Failed(reason.clone())),
                None if self.fenced => Err(Refused::WrongEpoch { current: self.epoch, requested: self.epoch }),
                None => Ok(self.durable),
            };
            response(request, outcome, effects);
        }
        if let Some(batch) = self.held.remove(&self.durable) {
            self.write(batch, effects);
        }
    }

    fn write(&mut self, batch: Held, effects: &mut Vec<Effect>) {
        self.writing = Some(batch);
        effects.push(Effect::Write { request: batch.request });
        if Planted::AcknowledgedBeforeSync.is_enabled() {
            response(batch.request, Ok(batch.to), effects);
        }
    }

    fn refuse_held(&mut self, refused: impl Fn() -> Refused, effects: &mut Vec<Effect>) {
        for batch in std::mem::take(&mut self.held).into_values() {
            response(batch.request, Err(refused()), effects);
        }
    }

    fn learn(&mut self, committed: u64, effects: &mut Vec<Effect>) {
        let to = committed.min(self.durable);
        if to > self.committed && !self.fenced {
            self.committed = to;
            effects.push(Effect::Commit { to });
        }
    }
}

fn response(request: Request, outcome: Result<u64, Refused>, effects: &mut Vec<Effect>) {
    effects.push(Effect::Respond { request, outcome });
}

#[cfg(test)]
mod tests {
    use super::*;

    const E: Epoch = Epoch(1);
    const S: Session = Session(7);

    fn run(secondary: &mut Secondary, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        secondary.step(event, &mut effects);
        effects
    }

    fn begun(durable: u64) -> Secondary {
        let mut secondary = Secondary::new(E, durable, 64);
        let effects = run(&mut secondary, Event::Begin { request: 0, epoch: E, session: S });
        assert_eq!(effects, [Effect::Respond { request: 0, outcome: Ok(durable) }]);
        secondary
    }

    fn append(request: Request, offset: u64, to: u64) -> Event {
        Event::Append { request, epoch: E, session: S, offset, to, committed: offset }
    }

    #[test]
    fn reordered_batches_are_written_in_order() {
        let mut secondary = begun(64);
        assert_eq!(run(&mut secondary, append(2, 100, 200)), []);
        assert_eq!(run(&mut secondary, append(1, 64, 100)), [Effect::Write { request: 1 }]);
        let effects = run(&mut secondary, Event::Synced);
        assert_eq!(effects, [Effect::Respond { request: 1, outcome: Ok(100) }, Effect::Write { request: 2 }]);
        let effects = run(&mut secondary, Event::Synced);
        assert_eq!(effects, [Effect::Respond { request: 2, outcome: Ok(200) }, Effect::Commit { to: 100 }]);
        let again = run(&mut secondary, append(3, 100, 200));
        assert_eq!(again, [Effect::Respond { request: 3, outcome: Ok(200) }]);
    }

    #[test]
    fn batches_of_another_epoch_or_session_are_rejected() {
        let mut secondary = begun(64);
        let of = |epoch, session| Event::Append { request: 1, epoch, session, offset: 64, to: 72, committed: 64 };
        let refused = |effects: Vec<Effect>| match &effects[..] {
            [Effect::Respond { outcome: Err(refused), .. }] => refused.clone(),
            other => panic!("{other:?}"),
        };
        for epoch in [Epoch(0), Epoch(2)] {
            let found = refused(run(&mut secondary, of(epoch, S)));
            assert_eq!(found, Refused::WrongEpoch { current: E, requested: epoch });
        }
        assert_eq!(refused(run(&mut secondary, of(E, Session(6)))), Refused::UnknownSession);
        let old = Event::Begin { request: 1, epoch: E, session: Session(6) };
        assert_eq!(refused(run(&mut secondary, old)), Refused::UnknownSession);
    }

    #[test]
    fn a_fence_waits_for_the_write_in_progress_and_rejects_later_ones() {
        let mut secondary = begun(64);
        run(&mut secondary, append(1, 64, 100));
        run(&mut secondary, append(2, 100, 200));
        let effects = run(&mut secondary, Event::Fenced { epoch: Epoch(2) });
        assert!(matches!(effects[..], [Effect::Respond { request: 2, outcome: Err(Refused::WrongEpoch { .. }) }]));
        let effects = run(&mut secondary, Event::Synced);
        assert_eq!(effects, [Effect::Respond { request: 1, outcome: Ok(100) }]);
        let effects = run(&mut secondary, append(3, 100, 200));
        assert!(matches!(effects[..], [Effect::Respond { outcome: Err(Refused::WrongEpoch { .. }), .. }]));
    }

    #[test]
    fn no_batch_is_accepted_after_a_failed_write() {
        let mut secondary = begun(64);
        run(&mut secondary, append(1, 64, 100));
        run(&mut secondary, append(2, 100, 200));
        let effects = run(&mut secondary, Event::WriteFailed { reason: "EIO".to_owned() });
        assert!(effects.iter().all(|e| matches!(e, Effect::Respond { outcome: Err(Refused::Failed(_)), .. })));
        assert_eq!(effects.len(), 2);
        let effects = run(&mut secondary, append(3, 64, 100));
        assert!(matches!(effects[..], [Effect::Respond { outcome: Err(Refused::Failed(_)), .. }]));
    }

    #[test]
    fn batches_held_for_reordering_are_bounded() {
        let mut secondary = begun(64);
        for batch in 1..=WINDOW_BATCHES_MAX as u64 {
            assert_eq!(run(&mut secondary, append(batch, 64 + batch * 8, 72 + batch * 8)), []);
        }
        let effects = run(&mut secondary, append(99, 800, 808));
        assert_eq!(effects, [Effect::Respond { request: 99, outcome: Err(Refused::Busy) }]);
    }
}
