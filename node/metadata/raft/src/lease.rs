//! The read lease of one replica. This module connects the rules in `state` to the clock, the log and the state
//! machine. `host::heartbeats` sends the renewals.

pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use meridian_env::{Clock, SystemClock};
use meridian_types::{NodeId, Planted};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::lease::state::{LeaseState, Renewal, Roster, Ticket};

/// If a holder has not stored a committed entry by then, a renewal announces the entry, which needs no disk.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(20);
/// How long a read waits for known entries to be applied, before it asks the leader for a read index.
const APPLY_WAIT_MAX: Duration = Duration::from_millis(100);

/// What the leases of a node share.
pub(crate) struct Leases {
    /// Notified while a committed entry waits for a holder.
    pub overdue: Notify,
    started: Instant,
}

impl Leases {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { overdue: Notify::new(), started: Instant::now() })
    }

    /// Milliseconds on a clock that continues while the machine is suspended.
    fn now(&self) -> u64 {
        if Planted::LeaseClockStops.is_enabled() {
            return self.started.elapsed().as_millis() as u64;
        }
        SystemClock::new().monotonic_ms()
    }
}

pub(crate) struct Lease {
    pub node: NodeId,
    leases: Arc<Leases>,
    state: Mutex<LeaseState>,
    /// The term and index of the last applied entry. It is published after `state` has it.
    applied: watch::Sender<Option<(u64, u64)>>,
    /// The latest leader that has sent a message, also if raft has not processed it yet.
    heard: watch::Sender<Option<HeardLeader>>,
    /// The entry for which `released` waits, or 0.
    awaited: AtomicU64,
    changed: Notify,
    is_stopped: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeardLeader {
    pub node: NodeId,
    pub term: u64,
}

impl Lease {
    pub fn new(node: NodeId, leases: Arc<Leases>) -> Arc<Self> {
        let state = Mutex::new(LeaseState::new(node, meridian_env::entropy::below(1 << 63), leases.now()));
        let (applied, awaited, changed, is_stopped) = Default::default();
        Arc::new(Self { node, leases, state, applied, heard: watch::Sender::new(None), awaited, changed, is_stopped })
    }

    /// Runs `change` with the state and the current time.
    pub fn update<T>(&self, change: impl FnOnce(&mut LeaseState, u64) -> T) -> T {
        let mut state = self.state.lock();
        let outcome = change(&mut state, self.leases.now());
        if self.awaited.load(Ordering::Relaxed) > 0 {
            self.changed.notify_one();
        }
        outcome
    }

    /// See `LeaseState::applied`.
    pub fn set_applied(&self, entry: (u64, u64), roster: Option<Roster>) {
        self.state.lock().applied(entry, roster);
        self.applied.send_replace(Some(entry));
    }

    pub fn applied(&self) -> watch::Receiver<Option<(u64, u64)>> {
        self.applied.subscribe()
    }

    pub fn hear(&self, leader: HeardLeader) {
        self.heard.send_if_modified(|known| {
            let is_later = known.is_none_or(|known| known.term < leader.term);
            if is_later {
                *known = Some(leader);
            }
            is_later
        });
    }

    pub fn heard(&self) -> watch::Receiver<Option<HeardLeader>> {
        self.heard.subscribe()
    }

    /// Waits until the committed entries up to `index` may be applied (apply-after-holders-know).
    ///
    /// # Errors
    /// If the group stops meanwhile.
    pub async fn released(&self, index: u64) -> io::Result<()> {
        let mut announce_at = None;
        loop {
            let leads = {
                let mut state = self.state.lock();
                let is_released = state.release(index, self.leases.now());
                self.awaited.store(if is_released { 0 } else { index }, Ordering::Relaxed);
                if is_released {
                    return Ok(());
                }
                state.leads()
            };
            if self.is_stopped.load(Ordering::Acquire) {
                return Err(io::Error::other("the group has stopped"));
            }
            let at = *announce_at.get_or_insert_with(|| Instant::now() + ANNOUNCE_AFTER);
            if !leads {
                self.changed.notified().await;
            } else if timeout_at(at, self.changed.notified()).await.is_err() {
                announce_at = None;
                self.leases.overdue.notify_one();
            }
        }
    }

    /// The renewals for the followers that `is_wanted` selects, with the time at which they were made. With
    /// `only_overdue`, only for those for which an entry waits.
    pub fn renewals(&self, only_overdue: bool, is_wanted: impl Fn(NodeId) -> bool) -> Vec<(NodeId, (Renewal, u64))> {
        let mut state = self.state.lock();
        let (now, awaited) = (self.leases.now(), self.awaited.load(Ordering::Relaxed));
        let is_due = |node| match only_overdue {
            true => awaited > 0 && (state.may_miss(node, awaited, now) || !state.has_promised(node)),
            false => !state.is_resting(node, now),
        };
        let is_running = !self.is_stopped.load(Ordering::Acquire);
        let nodes: Vec<_> = state.followers().filter(|node| is_running && is_wanted(*node) && is_due(*node)).collect();
        nodes.into_iter().map(|node| (node, (state.renewal(node, now), now))).collect()
    }

    /// Ends the lease, and the wait in `released`.
    pub fn stop(&self) {
        self.state.lock().resign();
        self.is_stopped.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    fn ticket(&self) -> Option<Ticket> {
        let state = self.state.lock();
        state.ticket(self.leases.now())
    }

    /// See `LeaseState::read_index`.
    pub fn read_index(&self) -> Option<u64> {
        let state = self.state.lock();
        state.read_index(self.leases.now())
    }

    /// A read is counted when it succeeds at once, or else when it goes on to `read`.
    fn count_read(&self) {
        let mut state = self.state.lock();
        state.count_read(self.leases.now());
    }

    /// Checks the ticket again after `view`, because a replica that stops may delete its rows.
    fn view<V>(&self, ticket: Ticket, view: impl FnOnce() -> V) -> Option<V> {
        let admits = || self.state.lock().admits(ticket);
        admits().then(view).filter(|_| admits())
    }

    /// Calls `view` if the lease shows that the applied state is current.
    pub fn read_at_once<V>(&self, view: impl FnOnce() -> V) -> Option<V> {
        self.view(self.ticket()?, view).inspect(|_| self.count_read())
    }

    /// Like `read_at_once`, but waits briefly for entries that are being committed.
    pub async fn read<V>(&self, view: impl FnOnce() -> V) -> Option<V> {
        self.count_read();
        let (ticket, mut applied) = (self.ticket()?, self.applied());
        let caught_up = applied.wait_for(|applied| applied.is_some_and(|(_, index)| index >= ticket.index));
        timeout(APPLY_WAIT_MAX, caught_up).await.ok()?.ok()?;
        self.view(ticket, view)
    }
}
