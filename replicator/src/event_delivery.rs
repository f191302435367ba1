//! The delivery of one partition's events to one webhook, as a state machine (events-wait-for-accept).
//!
//! The events are read from the partition's replication log. The caller (the shell) performs one `DeliveryEffect` at a
//! time, and returns its result as a `DeliveryEvent`, which is an input of the state machine and not an event for the
//! webhook. The leader of the partition runs the delivery, and periodically commits its position in the log (the
//! cursor). A new leader begins at the committed position, so it resends any events that the old leader delivered after
//! its last commit.
//!
//! ```text
//!            ┌──────────── accepted, or nothing to send ───────────┐
//!            ▼                                                     │
//!   Read behind the cursor ──▶ events found ──▶ Send ──▶ accepted ─┤
//!            ▲                                   ▲                 │
//!            │                                   │                 ▼
//!            └────────────── Wait ◀── refused or failed          Commit, now and then
//! ```
//!
//! If a receiver does not respond or reports an internal error, the request is retried for as long as the log keeps the
//! events. If a receiver refuses a request, the events of that request are resent one by one. If the receiver refuses
//! an event `REFUSALS_MAX` times, the event is skipped and counted, so that it does not block all later events. Events
//! are not kept in memory between attempts: each attempt reads them from the log again. An unreachable receiver
//! therefore costs no memory. Entries that have been kept for too long may be removed from the log between two
//! attempts. They are counted as missed.
//!
//! Invariants: the progress advances past an event only after the event was accepted or skipped; requests are sent in
//! the order of the log, and each request is sent only after the response to the previous one, so that the events of a
//! key arrive in order.

use meridian_types::Planted;
use serde::{Deserialize, Serialize};

use crate::OriginCursor;

/// The maximum number of events in one request.
pub const EVENTS_IN_REQUEST_MAX: usize = 100;
/// An event is skipped after this many refusals.
pub const REFUSALS_MAX: u32 = 8;
/// The pause after the first failure. Each further failure doubles the pause.
const PAUSE_MS_MIN: u64 = 500;
/// The longest pause between attempts.
const PAUSE_MS_MAX: u64 = 60_000;
/// The shortest time between commits while events are accepted.
const COMMIT_INTERVAL_MS: u64 = 1_000;
/// The shortest time between commits while the cursor only passes entries without events.
const IDLE_COMMIT_INTERVAL_MS: u64 = 30_000;

/// How far a webhook has received the events of a partition. When the progress is committed, it is stored as a row of
/// the partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeliveryProgress {
    /// A position in this datacenter's own log. Every entry up to here is accepted, skipped, or not an event for this
    /// webhook.
    pub through: OriginCursor,
    /// Events that were accepted.
    pub accepted: u64,
    /// Events that were skipped because the receiver refused them.
    pub refused: u64,
    /// Log entries that were removed before they were read. Some of them may have been events.
    pub missed: u64,
}

impl DeliveryProgress {
    /// The initial progress of a webhook that is to receive the events after `through`.
    pub fn starting(through: OriginCursor) -> Self {
        Self { through, ..Self::default() }
    }

    /// Returns the more advanced of two values. This is needed because a former leader may still commit an older value.
    pub fn latest(self, other: Self) -> Self {
        if other.through >= self.through { other } else { self }
    }

    /// Whether only the position differs.
    fn has_same_counts(&self, other: &Self) -> bool {
        Self { through: other.through, ..*self } == *other
    }
}

/// An input. Each one except `Tick` is the result of the effect in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryEvent {
    /// The delivery begins, a `Wait` has reached its `until_ms`, or the log has new entries.
    Tick,
    /// The log was read from `after` (exclusive) up to `through`, and this range has the given number of events for the
    /// webhook. Normally `after` is the requested position and `missed` is zero. But entries after the requested
    /// position may already have been removed from the log. Then `missed` is the number of these entries, and `after`
    /// is the position of the last removed entry. If there is nothing new, `after` equals `through`.
    Read {
        after: OriginCursor,
        through: OriginCursor,
        events: usize,
        missed: u64,
    },
    /// The receiver has accepted the events.
    Accepted,
    /// The receiver understands the request and does not accept it; the same request would probably fail again.
    Refused {
        reason: String,
    },
    /// There was no response, or the receiver reported an internal error.
    Failed {
        reason: String,
    },
    Committed,
    /// The commit failed, but may have taken effect anyway.
    NotCommitted,
}

/// What the shell has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryEffect {
    /// Reads up to the given number of events from the log, starting after the position `after`.
    Read {
        after: OriginCursor,
        events_max: usize,
    },
    /// Sends the events that were read last.
    Send,
    Commit {
        progress: DeliveryProgress,
    },
    /// Waits until `until_ms`, and then returns `Tick`. If `for_entries` is set, the wait also ends when the log has
    /// new entries.
    Wait {
        until_ms: u64,
        for_entries: bool,
    },
}

/// Events that were read and are not accepted yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Page {
    through: OriginCursor,
    events: usize,
}

/// The delivery to one webhook.
#[derive(Debug)]
pub struct EventDelivery {
    committed: DeliveryProgress,
    progress: DeliveryProgress,
    page: Option<Page>,
    /// The last read reached the end of the log.
    is_at_end: bool,
    /// The log position at which the events of a refused request end. Events up to this position are sent one by one.
    single_through: Option<OriginCursor>,
    /// Failures and refusals since the last accepted request.
    failures: u32,
    /// How often the receiver has refused the next event. While this is above zero, that event is sent in a request of
    /// its own.
    refusals: u32,
    retry_at_ms: u64,
    commit_at_ms: u64,
    problem: Option<String>,
}

impl EventDelivery {
    /// Continues after the committed progress.
    pub fn new(committed: DeliveryProgress) -> Self {
        Self {
            committed,
            progress: committed,
            page: None,
            is_at_end: false,
            single_through: None,
            failures: 0,
            refusals: 0,
            retry_at_ms: 0,
            commit_at_ms: 0,
            problem: None,
        }
    }

    /// The progress, including the part that is not committed yet.
    pub fn progress(&self) -> &DeliveryProgress {
        &self.progress
    }

    /// Why the last request was not accepted; `None` once a request was accepted.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Processes an input at the monotonic time `now_ms`, and returns what to do next.
    pub fn step(&mut self, now_ms: u64, event: DeliveryEvent) -> DeliveryEffect {
        match event {
            DeliveryEvent::Tick => self.is_at_end = false,
            DeliveryEvent::Read { after, through, events, missed } => {
                if missed > 0 {
                    self.progress.missed += missed;
                    self.pass(after);
                }
                self.read(Page { through, events });
            }
            DeliveryEvent::Accepted => {
                if let Some(page) = self.page.take() {
                    self.progress.accepted += page.events as u64;
                    self.pass(page.through);
                }
                (self.failures, self.problem) = (0, None);
            }
            DeliveryEvent::Refused { reason } => self.refused(now_ms, reason),
            DeliveryEvent::Failed { reason } => self.pause(now_ms, reason),
            DeliveryEvent::Committed => {
                self.committed = self.progress;
                self.commit_at_ms = now_ms + COMMIT_INTERVAL_MS;
            }
            DeliveryEvent::NotCommitted => self.commit_at_ms = now_ms + COMMIT_INTERVAL_MS,
        }
        self.next(now_ms)
    }

    fn read(&mut self, page: Page) {
        if page.events > 0 {
            self.page = Some(page);
            if Planted::EventCursorBeforeAccept.is_enabled() {
                self.progress.through = page.through;
            }
            return;
        }
        self.is_at_end = page.through <= self.progress.through;
        self.pass(page.through);
        // Clear the failure, because no undelivered event is left up to this position.
        (self.failures, self.problem) = (0, None);
    }

    /// Advances the progress, and resets the refusal count for the next event.
    fn pass(&mut self, through: OriginCursor) {
        self.progress.through = self.progress.through.max(through);
        self.refusals = 0;
        if self.single_through.is_some_and(|single| self.progress.through >= single) {
            self.single_through = None;
        }
    }

    fn refused(&mut self, now_ms: u64, reason: String) {
        let Some(page) = self.page else { return };
        if page.events > 1 {
            // Resend these events one by one, to find the event that the receiver refuses.
            self.single_through = Some(page.through);
            return self.pause(now_ms, reason);
        }
        self.refusals += 1;
        if self.refusals < REFUSALS_MAX {
            return self.pause(now_ms, reason);
        }
        (self.page, self.failures, self.problem) = (None, 0, Some(reason));
        self.progress.refused += 1;
        self.pass(page.through);
    }

    /// Schedules a retry with exponential backoff. Drops the page, so that the retry reads the events again.
    fn pause(&mut self, now_ms: u64, reason: String) {
        let pause = PAUSE_MS_MIN.saturating_mul(1 << self.failures.min(16)).min(PAUSE_MS_MAX);
        self.failures = self.failures.saturating_add(1);
        self.retry_at_ms = now_ms + pause;
        (self.page, self.problem) = (None, Some(reason));
    }

    /// When the progress is to be committed; `None` if it is already committed.
    fn commit_due_ms(&self) -> Option<u64> {
        if self.progress == self.committed {
            return None;
        }
        let is_idle = self.progress.has_same_counts(&self.committed);
        Some(self.commit_at_ms + if is_idle { IDLE_COMMIT_INTERVAL_MS - COMMIT_INTERVAL_MS } else { 0 })
    }

    fn next(&self, now_ms: u64) -> DeliveryEffect {
        let commit_due_ms = self.commit_due_ms();
        if commit_due_ms.is_some_and(|due| due <= now_ms) {
            return DeliveryEffect::Commit { progress: self.progress };
        }
        let is_paused = self.failures > 0 && now_ms < self.retry_at_ms;
        if is_paused || self.is_at_end {
            let until_ms = if is_paused { self.retry_at_ms } else { now_ms + PAUSE_MS_MAX };
            let until_ms = commit_due_ms.map_or(until_ms, |due| due.min(until_ms));
            return DeliveryEffect::Wait { until_ms, for_entries: !is_paused };
        }
        match self.page {
            Some(_) => DeliveryEffect::Send,
            None => {
                let is_single = self.single_through.is_some() || self.refusals > 0;
                let events_max = if is_single { 1 } else { EVENTS_IN_REQUEST_MAX };
                DeliveryEffect::Read { after: self.progress.through, events_max }
            }
        }
    }
}

#[cfg(test)]
mod tests;
