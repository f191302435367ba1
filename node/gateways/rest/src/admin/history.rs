//! The recent history of replication for the console's plots: the last hour at a fine resolution, and the last week at
//! a coarse resolution.
//!
//! The history is kept in memory and is lost when the process restarts. For a longer history, use Prometheus
//! (docs/monitoring).
//!
//! Invariants: memory use is bounded by `LINKS_MAX` and by the maximum number of points at each resolution; a point of
//! the coarse resolution shows the worst state during its interval, so that a short outage stays visible.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use meridian_admin_api::{LagPoint, LinkPast, LinkPastQuery, LinkStatus};
use meridian_replication::Replication;
use meridian_workers::Workers;
use parking_lot::Mutex;

use super::AdminState;
use super::handlers::{Reply, routes};
use crate::openapi::QueryResult;

/// The maximum number of links: enough for 20 datacenters. A link is the replication from one datacenter to another.
const LINKS_MAX: usize = 380;
/// The number of links in a chart.
const SLOWEST_MAX: usize = 6;
/// The interval and the number of points of each series. `FINE` covers one hour, and `COARSE` one week.
const FINE: Series = Series { interval_ms: 15_000, points_max: 240 };
const COARSE: Series = Series { interval_ms: 1_800_000, points_max: 336 };

#[derive(Debug, Clone, Copy)]
struct Series {
    interval_ms: u64,
    points_max: usize,
}

#[derive(Debug, Default)]
struct LinkHistory {
    fine: VecDeque<LagPoint>,
    coarse: VecDeque<LagPoint>,
}

/// The history of all links, by origin and destination.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<BTreeMap<(String, String), LinkHistory>>);

impl Series {
    fn add(self, points: &mut VecDeque<LagPoint>, point: LagPoint) {
        match points.back_mut() {
            Some(last) if last.0 / self.interval_ms == point.0 / self.interval_ms => {
                *last = LagPoint(last.0, last.1.max(point.1), last.2.max(point.2));
            }
            _ => points.push_back(point),
        }
        while points.len() > self.points_max {
            points.pop_front();
        }
    }
}

impl History {
    fn record(&self, now_ms: u64, links: &[LinkStatus]) {
        let mut known = self.0.lock();
        known.retain(|(from, to), _| links.iter().any(|link| link.from == *from && link.to == *to));
        for link in links.iter().take(LINKS_MAX) {
            let past = known.entry((link.from.clone(), link.to.clone())).or_default();
            let point = LagPoint(now_ms, link.durable_ms, link.pending_bytes);
            FINE.add(&mut past.fine, point);
            COARSE.add(&mut past.coarse, point);
        }
    }

    fn links(&self) -> Vec<LinkPast> {
        let known = self.0.lock();
        let past = |((from, to), past): (&(String, String), &LinkHistory)| LinkPast {
            from: from.clone(),
            to: to.clone(),
            hour: past.fine.iter().copied().collect(),
            week: past.coarse.iter().copied().collect(),
        };
        known.iter().map(past).collect()
    }

    /// Starts the worker that records the state of all links.
    pub(crate) fn start(replication: &Replication, workers: &Workers) -> Arc<Self> {
        let history = Arc::new(Self::default());
        let (recorded, replication) = (Arc::clone(&history), replication.clone());
        workers.now_and_every(
            "record the history of replication",
            Duration::from_millis(FINE.interval_ms),
            move || {
                let (history, replication) = (Arc::clone(&recorded), replication.clone());
                async move {
                    let status = replication.inspection.status().await;
                    history.record(status.now_ms, &status.links);
                    Ok(())
                }
            },
        );
        history
    }
}

routes! {
    replication_history
}

async fn replication_history(state: AdminState, query: QueryResult<LinkPastQuery>) -> Reply<Vec<LinkPast>> {
    let mut links = state.history.links();
    if let Some(is_week) = query?.week {
        links.iter_mut().for_each(|link| if is_week { link.hour.clear() } else { link.week.clear() });
        links.sort_by_key(|link| Reverse(link.hour.iter().chain(&link.week).map(|point| point.1).max()));
        links.truncate(SLOWEST_MAX);
    }
    Ok(Json(links))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(durable_ms: Option<u64>, pending_bytes: u64) -> LinkStatus {
        let (from, to) = ("dc-a".to_owned(), "dc-b".to_owned());
        LinkStatus { from, to, durable_ms, pending_bytes, ..LinkStatus::default() }
    }

    #[test]
    fn a_short_outage_stays_visible_in_the_weekly_series() {
        let history = History::default();
        let begin = COARSE.interval_ms * 1000;
        for step in 0..120 {
            let behind = if step == 7 { 90_000 } else { 300 };
            history.record(begin + step * FINE.interval_ms, &[link(Some(behind), behind)]);
        }
        let past = &history.links()[0];
        assert_eq!(past.week, [LagPoint(begin, Some(90_000), 90_000)]);
        assert_eq!(past.hour.len(), 120);
        assert_eq!(past.hour[8].1, Some(300));
    }

    #[test]
    fn old_points_and_removed_links_are_dropped() {
        let history = History::default();
        for step in 0..2000 {
            history.record(step * COARSE.interval_ms, &[link(None, step)]);
        }
        let past = &history.links()[0];
        assert_eq!((past.hour.len(), past.week.len()), (FINE.points_max, COARSE.points_max));
        assert_eq!(past.week.last().unwrap().2, 1999);
        history.record(0, &[]);
        assert!(history.links().is_empty(), "the link of a departed datacenter was kept");
    }
}
