//! Compares this node's clock with the clocks of its peers.

use std::sync::Arc;
use std::time::Duration;

use meridian_env::HybridClock;
use meridian_replicator::SharedTime;
use meridian_types::{Timestamp, short_duration};
use meridian_wire::replication::SiteTime;
use meridian_workers::{Next, WorkError, Worker};

use crate::peers::{Peers, Source};

/// How often this node's clock is compared with those of its peers.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Even an idle node stamps this often, so that its disk shows at the next start how long it was down.
const STAMP_INTERVAL_MS: u64 = 3_600_000;
/// The same in a cluster of one datacenter, which doubts a date that is five minutes ahead of its last stamp.
const STAMP_INTERVAL_ALONE_MS: u64 = 120_000;

pub(crate) fn site_time_message(clock: &HybridClock) -> Option<SiteTime> {
    clock.shared_time().map(|time| SiteTime {
        stamps: time.stamps.raw(),
        trusted: time.trusted.raw(),
        first_shifted: time.shifted.0.raw(),
        last_shifted: time.shifted.1.raw(),
    })
}

/// Takes the times in the response of a sibling, whose clock has shown `wall`.
pub(crate) fn hear_site_time(clock: &HybridClock, wall: u64, message: Option<SiteTime>) {
    let time = |it: SiteTime| SharedTime {
        stamps: Timestamp::from_raw(it.stamps),
        trusted: Timestamp::from_raw(it.trusted),
        shifted: (Timestamp::from_raw(it.first_shifted), Timestamp::from_raw(it.last_shifted)),
    };
    clock.hear_sibling(Timestamp::from_raw(wall), message.map(time));
}

impl Peers {
    /// A source's wall clock minus ours, in milliseconds, if it was read recently.
    pub(crate) fn clock_offset_ms(&self, source: &Source) -> Option<i64> {
        source.facts.lock().clock.offset_ms(self.local.monotonic_ms(), self.local.clock.shown().unix_ms())
    }

    /// Compares this node's clock with the clocks of its peers. If most peers disagree, this node issues no stamps
    /// (stamps-below-durable-bound). In a single-node cluster, the node has no peer and accepts its clock unchecked
    /// (`clocks-need-a-witness`).
    fn check_clock(&self) {
        self.local.clock.set_alone(self.sources.is_empty());
        if self.sources.is_empty() && self.siblings.is_empty() {
            self.local.clock.confirm(self.local.clock.shown());
            return self.local.clock.accept_wall();
        }
        let (now_ms, wall_unix_ms) = (self.local.monotonic_ms(), self.local.clock.shown().unix_ms());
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
    doubted: bool,
    /// A time of the monotonic clock.
    next_stamp_ms: u64,
}

impl ClockCheck {
    pub fn new(peers: &Arc<Peers>) -> Self {
        Self { peers: Arc::clone(peers), refused: false, doubted: false, next_stamp_ms: 0 }
    }
}

impl Worker for ClockCheck {
    fn name(&self) -> String {
        "clock check".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.peers.check_clock();
        self.peers.local.clock.advance_site_time();
        let doubt = self.peers.local.clock.doubt();
        if let Some(doubt) = doubt.filter(|_| !self.doubted) {
            tracing::warn!(
                "the date is {} ahead of the last one that this cluster knew; nothing expires by it for {}. If it is \
                 wrong, correct the clock before then",
                short_duration(doubt.ahead_ms),
                short_duration(doubt.trusted_in_ms)
            );
        }
        self.doubted = doubt.is_some();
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
            let is_alone = self.peers.sources.is_empty();
            self.next_stamp_ms = now_ms + if is_alone { STAMP_INTERVAL_ALONE_MS } else { STAMP_INTERVAL_MS };
        }
        self.refused = refusal.is_some();
        Ok(Next::After(CLOCK_CHECK_INTERVAL))
    }
}
