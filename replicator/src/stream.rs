//! The state machine of one metadata stream. A stream pulls the log of one datacenter and applies it to one partition.
//! The datacenter that wrote the log is the origin. The datacenter from which the stream pulls is the source. The
//! source is either the origin itself, or another datacenter that relays the origin's log. A cursor is a position in
//! that log. The committed cursor is the position up to which the partition is known to have applied the log.
//!
//! The shell (the code that does the I/O) feeds events to `step` and performs the effects: it pulls, proposes, sets
//! timers and shows the state. The shell gives every call a deadline, so each `Pull` and each `Propose` ends in exactly
//! one event. A source that has no new entries delays its response, so an idle stream does not pull in a tight loop.
//! This module reads no clock and applies nothing.
//!
//! The stream pulls new batches while earlier batches are still being proposed. The next pull starts after the last
//! entry that was *received*, even if that entry is not applied yet. So a replicated write does not wait for the commit
//! of the previous write.
//!
//! ```text
//!   Stopped ─ Started ─▶ Running: one pull, and up to BATCHES_IN_FLIGHT_MAX proposals, oldest first
//!                          ▲ │ a pull failed or was refused; a proposal failed, was refused, was ignored
//!                          │ ▼
//!                          └─ Tick ─ Waiting (Backoff, or Held when time alone may not fix it)
//! ```
//!
//! Invariants:
//! - At most one pull and a bounded number of proposals are in flight. Each proposal has a number that is never reused.
//!   By this number, the stream recognizes a late response to a proposal that was made before a failure or an election.
//!   Such a response may advance the committed cursor, but has no other effect.
//! - A batch is proposed only if it directly follows the batch that was proposed before it (`check_batch`). The
//!   partition's `apply` accepts a batch only if the batch starts where the applied entries end (entry-never-skipped).
//!   After any failure the stream falls back to the committed cursor.
//! - After a failure the stream does not pull ahead. It tries one batch at a time until it makes progress. This also
//!   applies to a held stream, which has stopped at an entry that can't be applied.
//! - A failure stays visible, with its reason, until the stream has made progress: a retry alone does not clear it.

use std::collections::VecDeque;

use meridian_types::limits::LOG_BATCH_SIZE_MAX;

use crate::{Batch, BatchError, Cursor, OriginCursor, check_batch};

/// The wait after the first failure. Each further failure doubles the wait.
const BACKOFF_MS_MIN: u64 = 100;
/// The longest wait between retries. A restored link is therefore used again within this time.
const BACKOFF_MS_MAX: u64 = 2_000;
/// How often a held stream is retried. The interval is long because such a stream usually needs an operator, or a full
/// copy of the partition from another datacenter.
const HELD_RETRY_MS: u64 = 5_000;

/// The maximum number of batches that are proposed and not yet applied. With a 100 ms round trip and a 20 ms commit, a
/// higher limit would only add waiting batches.
pub const BATCHES_IN_FLIGHT_MAX: usize = 6;
/// Nothing more is pulled while this many bytes of entries are proposed and not yet applied.
pub const BYTES_IN_FLIGHT_MAX: usize = 2 * LOG_BATCH_SIZE_MAX;

/// An input to a stream. If an event completes a proposal, `number` is the number from the corresponding
/// `Effect::Propose`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// This node became leader of the partition; `cursor` is the partition's committed cursor in the origin's log.
    Started {
        cursor: Cursor,
    },
    /// The response to the last `Effect::Pull`; an empty batch when there is nothing new.
    Pulled(Batch),
    /// The source refused the cursor, for example because the cursor does not match the source's log
    /// (rollback-detected).
    Refused {
        reason: String,
    },
    /// The source no longer has the log entries after the cursor.
    NeedsFullSync,
    /// The pull failed or its deadline passed.
    PullFailed {
        reason: String,
    },
    /// The proposed batch was applied, or was ignored because it does not start at the partition's cursor. `cursor` is
    /// the partition's current cursor.
    Applied {
        number: u64,
        cursor: Cursor,
    },
    /// `apply` refused the batch.
    Rejected {
        number: u64,
        reason: String,
    },
    /// A timestamp in the batch is too far ahead of the local clock, so the batch was not proposed
    /// (stamps-below-durable-bound).
    Skewed {
        number: u64,
        ahead_ms: u64,
    },
    /// The proposal failed or its outcome is unknown.
    ApplyFailed {
        number: u64,
        reason: String,
    },
    /// The wait requested with `Effect::Retry` is over.
    Tick,
    LeadershipLost,
}

/// What the shell has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Request the entries after `cursor` from the source. This cursor may be ahead of the committed cursor.
    Pull { cursor: Cursor },
    /// Propose the batch to the partition's raft group, after the batches of all earlier `Propose` effects.
    Propose { number: u64, batch: Batch },
    /// Send `Event::Tick` after this time.
    Retry { after_ms: u64 },
    /// Show the new state.
    Report(StreamState),
}

/// The state of a stream, as shown in the replication status. Times use the same monotonic clock as the `now_ms`
/// argument of `step`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamState {
    /// This node is not the partition's leader.
    Stopped,
    Pulling,
    Applying,
    /// The stream has failed `attempts` times in a row, for a reason that may be temporary. The next retry is at
    /// `retry_at_ms`, or has just started.
    Backoff {
        retry_at_ms: u64,
        attempts: u32,
        reason: String,
    },
    /// Stopped at an entry that can't be applied (entry-never-skipped). The next retry is at `retry_at_ms`, or has just
    /// started.
    Held {
        retry_at_ms: u64,
        reason: HoldReason,
    },
}

/// Why a stream is held.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HoldReason {
    #[error("the origin's clock is {ahead_ms} ms ahead")]
    Skewed { ahead_ms: u64 },
    #[error("the source sent a batch beyond a gap: {0}")]
    Gap(String),
    #[error("an entry can't be applied: {0}")]
    BadEntry(String),
    #[error("the source refused the cursor: {0}")]
    Refused(String),
    #[error("the source's log no longer reaches back to the cursor: full sync needed")]
    NeedsFullSync,
}

/// One stream.
#[derive(Debug)]
pub struct Stream {
    phase: Phase,
    trouble: Option<Trouble>,
    shown: StreamState,
    /// The number of the next proposal.
    next_number: u64,
    /// The number of the first proposal since the last `Event::Started`. Results of older proposals belong to an
    /// earlier term.
    first_number: u64,
    /// The furthest position ever received. A batch that starts at or before this position is a late response, not a
    /// gap.
    furthest: OriginCursor,
}

/// What the stream is doing.
#[derive(Debug)]
enum Phase {
    Stopped,
    Running(Pipeline),
    /// The stream waits for a retry. `cursor` is the last cursor known to be committed.
    Waiting {
        cursor: Cursor,
        until_ms: u64,
    },
}

/// The state of a running stream.
#[derive(Debug)]
struct Pipeline {
    /// The cursor known to be applied.
    committed: Cursor,
    /// The cursor at the end of the last received batch. The next batch must start there.
    received: Cursor,
    /// Whether a pull for the entries after `received` is in flight.
    pulling: bool,
    /// Oldest first.
    in_flight: VecDeque<Flight>,
}

/// A batch that is proposed and not yet applied.
#[derive(Debug)]
struct Flight {
    number: u64,
    /// The cursor that the partition has after applying this batch.
    reached: Cursor,
    bytes: usize,
}

/// The last failure since the stream made progress.
#[derive(Debug, Clone)]
enum Trouble {
    Failing { retry_at_ms: u64, attempts: u32, reason: String },
    Held { retry_at_ms: u64, reason: HoldReason },
}

impl Stream {
    pub fn new() -> Self {
        Self {
            phase: Phase::Stopped,
            trouble: None,
            shown: StreamState::Stopped,
            next_number: 0,
            first_number: 0,
            furthest: OriginCursor::ZERO,
        }
    }

    /// Processes one event; `now_ms` is a monotonic clock's reading. Effects are appended in the order in which they
    /// must be performed. A response is late if its request is no longer in flight. A late response may advance the
    /// committed cursor, but has no other effect.
    pub fn step(&mut self, now_ms: u64, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Started { cursor } => {
                self.trouble = None;
                self.first_number = self.next_number;
                self.pull(cursor, effects);
            }
            Event::LeadershipLost => {
                self.trouble = None;
                self.phase = Phase::Stopped;
            }
            event => match &mut self.phase {
                Phase::Stopped => {}
                Phase::Running(pipeline) => match event {
                    Event::Pulled(batch) if pipeline.pulling => self.take_batch(now_ms, batch, effects),
                    Event::PullFailed { reason } if pipeline.pulling => self.fail_pull(now_ms, reason, effects),
                    Event::Refused { reason } if pipeline.pulling => {
                        self.hold(now_ms, HoldReason::Refused(reason), effects);
                    }
                    Event::NeedsFullSync if pipeline.pulling => self.hold(now_ms, HoldReason::NeedsFullSync, effects),
                    Event::Applied { number, cursor } => self.take_applied(now_ms, number, cursor, effects),
                    Event::ApplyFailed { number, reason } if pipeline.is_in_flight(number) => {
                        self.back_off(now_ms, reason, effects);
                    }
                    Event::Rejected { number, reason } if pipeline.is_in_flight(number) => {
                        self.hold(now_ms, HoldReason::BadEntry(reason), effects);
                    }
                    Event::Skewed { number, ahead_ms } if pipeline.is_in_flight(number) => {
                        self.hold(now_ms, HoldReason::Skewed { ahead_ms }, effects);
                    }
                    _ => {}
                },
                Phase::Waiting { cursor, until_ms } => match event {
                    Event::Tick if now_ms >= *until_ms => {
                        let cursor = *cursor;
                        self.pull(cursor, effects);
                    }
                    // This tick belongs to an earlier wait, or the timer fired early. Set a timer for the remaining
                    // time, otherwise the stream would never resume.
                    Event::Tick => effects.push(Effect::Retry { after_ms: *until_ms - now_ms }),
                    // The stream stopped tracking its proposals when it began to wait, but they may still be applied.
                    Event::Applied { number, cursor: now_at } if number >= self.first_number => {
                        raise(cursor, now_at);
                    }
                    _ => {}
                },
            },
        }
        self.report(effects);
    }

    pub fn state(&self) -> &StreamState {
        &self.shown
    }

    /// The cursor of the pull in flight, if there is one. A pull can be in flight while `state` still shows an earlier
    /// failure.
    pub fn pulling(&self) -> Option<&Cursor> {
        match &self.phase {
            Phase::Running(pipeline) if pipeline.pulling => Some(&pipeline.received),
            _ => None,
        }
    }

    /// The cursor known to be committed; `None` while stopped.
    pub fn cursor(&self) -> Option<&Cursor> {
        match &self.phase {
            Phase::Stopped => None,
            Phase::Running(pipeline) => Some(&pipeline.committed),
            Phase::Waiting { cursor, .. } => Some(cursor),
        }
    }

    fn take_batch(&mut self, now_ms: u64, batch: Batch, effects: &mut Vec<Effect>) {
        let Phase::Running(pipeline) = &mut self.phase else { return };
        pipeline.pulling = false;
        match check_batch(&pipeline.received, &batch) {
            Ok(checked) if checked.cursor == pipeline.received => {
                if pipeline.in_flight.is_empty() {
                    self.trouble = None; // with batches in flight, the failure stays until one is applied
                }
                self.pull_ahead(effects);
            }
            Ok(checked) => {
                let number = self.next_number;
                self.next_number += 1;
                pipeline.received = checked.cursor;
                let bytes = batch.size_bytes();
                pipeline.in_flight.push_back(Flight { number, reached: checked.cursor, bytes });
                self.furthest = self.furthest.max(OriginCursor::from(checked.cursor.position));
                effects.push(Effect::Propose { number, batch });
                self.pull_ahead(effects);
            }
            // This batch is the response to a pull that was sent before the stream was stopped or fell back to the
            // committed cursor. Pull again.
            Err(error @ BatchError::NotNext { expected, found, .. }) if found < expected || found <= self.furthest => {
                self.back_off(now_ms, error.to_string(), effects);
            }
            Err(error @ (BatchError::NotNext { .. } | BatchError::Gap { .. })) => {
                self.hold(now_ms, HoldReason::Gap(error.to_string()), effects);
            }
            Err(error) => self.hold(now_ms, HoldReason::BadEntry(error.to_string()), effects),
        }
    }

    /// Processes the result of a proposal, which is the partition's current cursor. Every batch that this cursor covers
    /// is applied, whichever node proposed it.
    fn take_applied(&mut self, now_ms: u64, number: u64, cursor: Cursor, effects: &mut Vec<Effect>) {
        let Phase::Running(pipeline) = &mut self.phase else { return };
        if number < self.first_number {
            return;
        }
        let moved = raise(&mut pipeline.committed, cursor);
        raise(&mut pipeline.received, cursor);
        while pipeline.in_flight.front().is_some_and(|flight| covers(&cursor, &flight.reached)) {
            pipeline.in_flight.pop_front();
        }
        if pipeline.is_in_flight(number) {
            // The cursor has not reached the end of this batch, so `apply` ignored it. Back off, to avoid proposing the
            // same batch in a tight loop.
            return self.back_off(
                now_ms,
                "the batch was ignored, the cursor has not reached its end".to_owned(),
                effects,
            );
        }
        if moved {
            self.trouble = None;
        }
        self.pull_ahead(effects);
    }

    /// Pulls the entries after `received`, if no pull is in flight and the limits on batches in flight allow it.
    fn pull_ahead(&mut self, effects: &mut Vec<Effect>) {
        let Phase::Running(pipeline) = &mut self.phase else { return };
        let bytes: usize = pipeline.in_flight.iter().map(|flight| flight.bytes).sum();
        let is_full = pipeline.in_flight.len() >= BATCHES_IN_FLIGHT_MAX || bytes >= BYTES_IN_FLIGHT_MAX;
        let is_on_trial = self.trouble.is_some() && !pipeline.in_flight.is_empty();
        if pipeline.pulling || is_full || is_on_trial {
            return;
        }
        pipeline.pulling = true;
        effects.push(Effect::Pull { cursor: pipeline.received });
    }

    fn pull(&mut self, cursor: Cursor, effects: &mut Vec<Effect>) {
        self.phase =
            Phase::Running(Pipeline { committed: cursor, received: cursor, pulling: true, in_flight: VecDeque::new() });
        effects.push(Effect::Pull { cursor });
    }

    /// Handles a failed pull. If the stream is held, it stays held and keeps showing the original reason.
    fn fail_pull(&mut self, now_ms: u64, reason: String, effects: &mut Vec<Effect>) {
        match self.trouble.take() {
            Some(Trouble::Held { reason, .. }) => self.hold(now_ms, reason, effects),
            trouble => {
                self.trouble = trouble;
                self.back_off(now_ms, reason, effects);
            }
        }
    }

    fn back_off(&mut self, now_ms: u64, reason: String, effects: &mut Vec<Effect>) {
        let attempts = match &self.trouble {
            Some(Trouble::Failing { attempts, .. }) => attempts.saturating_add(1),
            _ => 1,
        };
        let doublings = (attempts - 1).min(BACKOFF_MS_MAX.ilog2());
        let after_ms = (BACKOFF_MS_MIN << doublings).min(BACKOFF_MS_MAX);
        let retry_at_ms = self.wait(now_ms, after_ms, effects);
        self.trouble = Some(Trouble::Failing { retry_at_ms, attempts, reason });
    }

    fn hold(&mut self, now_ms: u64, reason: HoldReason, effects: &mut Vec<Effect>) {
        let after_ms = match &reason {
            // Retry sooner if the origin's clock is only slightly ahead, because the local clock will catch up.
            HoldReason::Skewed { ahead_ms } => (*ahead_ms).clamp(BACKOFF_MS_MIN, HELD_RETRY_MS),
            _ => HELD_RETRY_MS,
        };
        let retry_at_ms = self.wait(now_ms, after_ms, effects);
        self.trouble = Some(Trouble::Held { retry_at_ms, reason });
    }

    /// Falls back to the committed cursor, and waits for `after_ms`. Proposals in flight are no longer tracked, but
    /// they are not cancelled. This is safe because `apply` accepts a batch only if the batch starts where the applied
    /// entries end.
    fn wait(&mut self, now_ms: u64, after_ms: u64, effects: &mut Vec<Effect>) -> u64 {
        let until_ms = now_ms.saturating_add(after_ms);
        let cursor = *self.cursor().expect("only a started stream waits");
        self.phase = Phase::Waiting { cursor, until_ms };
        effects.push(Effect::Retry { after_ms });
        until_ms
    }

    fn report(&mut self, effects: &mut Vec<Effect>) {
        let state = match (&self.phase, self.trouble.clone()) {
            (Phase::Stopped, _) => StreamState::Stopped,
            (_, Some(Trouble::Failing { retry_at_ms, attempts, reason })) => {
                StreamState::Backoff { retry_at_ms, attempts, reason }
            }
            (_, Some(Trouble::Held { retry_at_ms, reason })) => StreamState::Held { retry_at_ms, reason },
            (Phase::Running(pipeline), None) if !pipeline.in_flight.is_empty() => StreamState::Applying,
            (Phase::Running(_) | Phase::Waiting { .. }, None) => StreamState::Pulling,
        };
        if state != self.shown {
            self.shown = state.clone();
            effects.push(Effect::Report(state));
        }
    }
}

impl Pipeline {
    fn is_in_flight(&self, number: u64) -> bool {
        self.in_flight.iter().any(|flight| flight.number == number)
    }
}

/// Whether `cursor` is at or after `other`.
fn covers(cursor: &Cursor, other: &Cursor) -> bool {
    let (here, there) = (OriginCursor::from(cursor.position), OriginCursor::from(other.position));
    here > there || (here == there && cursor.applied_through >= other.applied_through)
}

/// Sets `cursor` to the value of `to`, if `to` is further ahead. Returns whether `cursor` changed.
fn raise(cursor: &mut Cursor, to: Cursor) -> bool {
    let moves = !covers(cursor, &to);
    if moves {
        *cursor = to;
    }
    moves
}

impl Default for Stream {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests;
