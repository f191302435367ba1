//! Provides the figures of `meridian replication status` to `/metrics`. They come from this node alone, and no peer is
//! queried. The sum over a datacenter's nodes is the datacenter's value. The module `stable` periodically builds a
//! status report to compute the times up to which every datacenter has every write. A scrape usually reuses the last of
//! these reports.

use meridian_types::{DatacenterId, Timestamp};
use meridian_wire::replication::LinkState;

use crate::status::Inspection;

/// The maximum age of a report that a scrape reuses. Each round of `stable` makes a report, and rounds are more
/// frequent than this.
const REPORT_AGE_MS_MAX: u64 = 5000;

/// One node's figures of replication.
#[derive(Debug, Clone)]
pub struct Figures {
    /// When the figures were read.
    pub at: Timestamp,
    pub links: Vec<LinkFigures>,
    /// The estimated size of this datacenter's own log, which is kept for the other datacenters.
    pub log_bytes: u64,
    /// The number of recorded conflicts: writes that lost against a concurrent write.
    pub conflicts: u64,

    /// Reads that were proxied to other nodes or datacenters since the node started.
    pub proxied_ok: u64,
    pub proxied_failed: u64,
    /// These are three counts since the node started: writes that a loss budget delayed, writes that a budget refused,
    /// and writes that were acknowledged although the budget was exceeded.
    pub budget_writes: [u64; 3],
}

/// The state of replication from one other datacenter.
#[derive(Debug, Clone)]
pub struct LinkFigures {
    pub source: String,
    /// The source responds, and none of its streams has stopped at an entry that can't be applied.
    pub is_up: bool,
    /// The last committed watermarks. This datacenter has the metadata of all of the source's writes up to the time
    /// `meta`, and also their bytes up to the time `data`. Both are zero until the first commit.
    pub meta: Timestamp,
    pub data: Timestamp,
    pub pending_entries: u64,
    pub pending_bytes: u64,
    pub parked: u64,
    /// The source's clock minus this node's clock.
    pub clock_offset_ms: Option<i64>,
}

impl Inspection {
    pub fn figures(&self) -> Figures {
        let report = self.reporter.recent_report(REPORT_AGE_MS_MAX);
        let links = report.sources.iter().filter_map(|source| {
            let id = u8::try_from(source.source).ok().and_then(|id| DatacenterId::new(id).ok())?;
            Some(LinkFigures {
                source: self.peers.name_of(id),
                is_up: source.through == 0 && matches!(source.state(), LinkState::Ok | LinkState::CatchingUp),
                meta: Timestamp::from_raw(source.meta),
                data: Timestamp::from_raw(source.data),
                pending_entries: source.pending_entries,
                pending_bytes: source.pending_bytes,
                parked: source.parked_ranges_count,
                clock_offset_ms: self.peers.sources().get(id).and_then(|source| self.peers.clock_offset_ms(&source)),
            })
        });
        let (proxied_ok, proxied_failed) = self.counts.proxied_totals();

        Figures {
            at: Timestamp::from_raw(report.reported_at),
            links: links.collect(),
            log_bytes: report.log_size_bytes,
            conflicts: report.conflicts_count,

            proxied_ok,
            proxied_failed,
            budget_writes: self.counts.budgets.totals(),
        }
    }
}
