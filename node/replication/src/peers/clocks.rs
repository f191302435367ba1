//! Compares this node's clock with the clocks of its peers.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::Timestamp;
use meridian_workers::{Next, WorkError, Worker};

use crate::peers::{Peers, Source};

/// How often this node's clock is compared with those of its peers.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Even an idle node stamps this often, so that its disk shows at the next start how long it was down.
const STAMP_INTERVAL_MS: u64 = 3_600_000;

impl Peers {
    /// A source's wall clock minus ours, in milliseconds, if it was read recently.
    pub(crate) fn clock_offset_ms(&self, source: &Source) -> Option<i64> {
        source.facts.lock().clock.offset_ms(self.local.monotonic_ms(), self.local.clock.wall().unix_ms())
    }

    /// Compares this node's clock with the clocks of its peers. If most peers disagree, this node issues no stamps
    /// (stamps-below-durable-bound). In a single-node cluster, the node has no peer and accepts its clock unchecked
    /// (`clocks-need-a-witness`).
    fn check_clock(&self) {
        if self.sources.is_empty() && self.siblings.is_empty() {
            self.local.clock.confirm(self.local.clock.wall());
            return self.local.clock.accept_wall();
        }
        let (now_ms, wall_unix_ms) = (self.local.monotonic_ms(), self.local.clock.wall().unix_ms());
        let siblings = self.siblings.iter().filter_map(|sibling| sibling.clock_offset_ms(now_ms, wall_unix_ms));
        let others = self.sources.all().into_iter().filter_map(|source| self.clock_offset_ms(&source));
        let (siblings, others): (Vec<i64>, Vec<i64>) = (siblings.collect(), others.collect());
        // The nodes of a datacenter usually share a time server. So they are witnesses only if there is no other
        // datacenter, whose reports confirm the time (`time-needs-a-witness`).
        for offset_ms in siblings.iter().filter(|_| self.sources.is_empty()) {
            self.local.clock.confirm(Timestamp::from_unix_ms(wall_unix_ms.saturating_add_signed(*offset_ms)));
        }
        let _ = self.local.clock.check_peers(&siblings, &others); // `HybridClock::refusal` keeps the result
    }
}

/// Checks the clock, and logs a message when the node starts or stops refusing to issue stamps.
pub(crate) struct ClockCheck {
    peers: Arc<Peers>,
    refused: bool,
    /// A time of the monotonic clock.
    next_stamp_ms: u64,
}

impl ClockCheck {
    pub fn new(peers: &Arc<Peers>) -> Self {
        Self { peers: Arc::clone(peers), refused: false, next_stamp_ms: 0 }
    }
}

impl Worker for ClockCheck {
    fn name(&self) -> String {
        "clock check".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.peers.check_clock();
        let refusal = self.peers.local.clock.refusal();
        match (&refusal, self.refused) {
            (Some(error), false) => {
                tracing::error!(%error, "this node's clock can't be trusted; it takes no writes until that changes");
            }
            (None, true) => tracing::info!("this node's clock is trusted again"),
            _ => {}
        }
        let now_ms = self.peers.local.monotonic_ms();
        if refusal.is_none() && now_ms >= self.next_stamp_ms {
            let _ = self.peers.local.clock.next(); // the request alone makes the bound durable
            self.next_stamp_ms = now_ms + STAMP_INTERVAL_MS;
        }
        self.refused = refusal.is_some();
        Ok(Next::After(CLOCK_CHECK_INTERVAL))
    }
}
