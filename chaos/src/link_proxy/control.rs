//! The current settings of a link, and the handle that changes them while connections are open.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use super::Link;
use super::counters::LinkCounters;

/// The direction of bytes through a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// From the client to the target.
    Forward,
    /// From the target to the client.
    Backward,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::Forward, Self::Backward];
}

/// How the bytes of one direction are handled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Flow {
    #[default]
    Open,
    /// Sent bytes wait until the link is open again. This imitates a short outage, after which TCP retransmits them.
    Held,
    /// Sent bytes are lost, and so are FIN and RST. TCP can't continue after lost bytes, so the connection stays silent
    /// in that direction until the client or the target closes it. Reopening the link with `LinkControl::heal` does not
    /// revive the connection.
    Lost,
}

/// One direction of a link.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Way {
    pub flow: Flow,
    pub delay: Duration,
    pub bytes_per_s_max: Option<NonZeroU64>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Settings {
    pub forward: Way,
    pub backward: Way,
    /// New connections are accepted and never get a response.
    pub is_blackhole: bool,
    /// Number of resets so far. Each open connection is reset when this number increases.
    pub resets: u64,
}

impl Settings {
    pub fn way(&self, direction: Direction) -> &Way {
        match direction {
            Direction::Forward => &self.forward,
            Direction::Backward => &self.backward,
        }
    }

    fn way_mut(&mut self, direction: Direction) -> &mut Way {
        match direction {
            Direction::Forward => &mut self.forward,
            Direction::Backward => &mut self.backward,
        }
    }

    /// Whether a connection can be established.
    pub fn is_open(&self) -> bool {
        Direction::BOTH.iter().all(|direction| self.way(*direction).flow == Flow::Open)
    }
}

/// Changes a link at run time; each change also affects open connections immediately.
#[derive(Clone)]
pub struct LinkControl {
    link: Arc<Link>,
}

impl LinkControl {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self { link }
    }

    fn change(&self, change: impl FnOnce(&mut Settings)) {
        self.link.settings.send_modify(change);
    }

    /// Sets both directions to `Flow::Held`.
    pub fn cut(&self) {
        self.change(|now| Direction::BOTH.into_iter().for_each(|direction| now.way_mut(direction).flow = Flow::Held));
    }

    /// Sets the flow of one direction; the other one is unchanged.
    pub fn set_flow(&self, direction: Direction, flow: Flow) {
        self.change(|now| now.way_mut(direction).flow = flow);
    }

    /// Opens both directions and ends the effect of `blackhole`, so that new connections work again. Delay and rate are
    /// unchanged.
    pub fn heal(&self) {
        self.change(|now| {
            Direction::BOTH.into_iter().for_each(|direction| now.way_mut(direction).flow = Flow::Open);
            now.is_blackhole = false;
        });
    }

    /// Sets the delay of all bytes that are sent from now on in one direction. The resolution is a millisecond.
    pub fn set_delay(&self, direction: Direction, delay: Duration) {
        self.change(|now| now.way_mut(direction).delay = delay);
    }

    /// Limits the rate of all connections together in one direction; `None` removes the limit.
    pub fn set_rate(&self, direction: Direction, bytes_per_s_max: Option<NonZeroU64>) {
        self.change(|now| now.way_mut(direction).bytes_per_s_max = bytes_per_s_max);
        match direction {
            Direction::Forward => self.link.forward.forget(),
            Direction::Backward => self.link.backward.forget(),
        }
    }

    /// New connections are accepted and never get a response. Connections that are already open continue to work.
    /// Connections that are accepted during the blackhole stay silent even after `heal`.
    pub fn blackhole(&self) {
        self.change(|now| now.is_blackhole = true);
    }

    /// Breaks every open connection with RST at both ends, and discards bytes in transit. New connections are not
    /// affected.
    pub fn reset(&self) {
        self.change(|now| now.resets += 1);
    }

    pub fn counters(&self) -> LinkCounters {
        self.link.tally.read()
    }
}
