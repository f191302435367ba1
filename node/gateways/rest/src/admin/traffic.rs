//! The requests and the growth of the whole cluster, for the console's charts. Each node records its own, and keeps
//! them in a file, so that charts need no Prometheus and survive a restart.
//!
//! Invariant: nothing depends on the file. A node that can't read or write it only loses its past.

mod recording;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use futures::future::join_all;
use meridian_admin_api::{Growth, Traffic, TrafficQuery, TrafficRange};
use meridian_env::disk::{read_file, replace_file};
use meridian_env::{local_disk, spawn_blocking};
use meridian_workers::{Next, WorkError, Worker};
use parking_lot::Mutex;

use self::recording::{Recording, Report, Sample, steps_of};
use super::AdminState;
use super::handlers::{Reply, routes};
use super::overview::space_of;
use super::relay::Relayed;
use crate::metrics::NodeMetrics;
use crate::openapi::QueryResult;

const STEP_MS: u64 = steps_of(TrafficRange::Hour).0;
/// The file is replaced after so many steps.
const STEPS_BETWEEN_SAVES: u64 = 30;
/// All nodes have recorded a step this long after its end.
const SETTLED_MS: u64 = 1500;
/// The most values of the used space of a datacenter.
const GROWTH_POINTS_MAX: usize = 48;

/// The past of this node.
#[derive(Default)]
pub(crate) struct OwnTraffic(Mutex<Recording>);

impl OwnTraffic {
    pub(super) fn report(&self, range: TrafficRange) -> Report {
        self.0.lock().report(range)
    }
}

routes! {
    traffic
}

async fn traffic(state: AdminState, query: QueryResult<TrafficQuery>) -> Reply<Traffic> {
    let Query(TrafficQuery { range }) = query?;
    let range = range.unwrap_or_default();
    let (reports, silent) = Relayed::Traffic(range).everywhere::<(Report, Vec<String>)>(&state).await;
    let ((step_ms, steps_max), now_ms) = (steps_of(range), state.view.now_unix_ms());
    let sum = Report::sum(reports.values().map(|(report, _)| report), range);
    let is_settled = |sample: &&Sample| sample.until_ms + SETTLED_MS <= now_ms;
    let samples =
        sum.samples.iter().filter(|it| it.until_ms <= now_ms && (range != TrafficRange::Hour || is_settled(it)));
    let rates: BTreeMap<u64, _> = samples.map(|it| (it.until_ms / step_ms, it.rates(step_ms))).collect();
    let last = rates.keys().next_back().copied().unwrap_or(now_ms / step_ms);
    let first = rates.keys().copied().find(|step| step + steps_max > now_ms / step_ms).unwrap_or(last + 1);
    let latest = sum.latest.iter().rfind(is_settled).filter(|sample| sample.until_ms + 3 * STEP_MS > now_ms);
    let growth = |report: &Report| {
        let thinned = report.samples.iter().rev().step_by(report.samples.len().div_ceil(GROWTH_POINTS_MAX).max(1));
        Growth { bytes_per_day: report.bytes_per_day, used_bytes: thinned.rev().map(|it| it.used_bytes).collect() }
    };
    Ok(Json(Traffic {
        from_unix_ms: first * step_ms,
        step_ms,
        steps: (first..=last).map(|step| rates.get(&step).copied()).collect(),
        latest: latest.map(|sample| sample.rates(STEP_MS)),
        growth: reports.iter().map(|(name, (report, _))| (name.clone(), growth(report))).collect(),
        silent: silent.into_keys().chain(reports.into_values().flat_map(|(_, silent)| silent)).collect(),
    }))
}

/// The sum of the nodes of this datacenter, and the names of those that did not respond.
pub(super) async fn of_datacenter(state: &AdminState, range: TrafficRange) -> (Report, Vec<String>) {
    let call = Relayed::OwnTraffic(range);
    let calls = state.replication.peers.siblings().iter().map(async |it| (call.on_sibling(state, &it).await, it));
    let (mut reports, mut silent) = (vec![state.traffic.report(range)], Vec::new());
    for (reply, sibling) in join_all(calls).await {
        match reply {
            Ok(Json(report)) => reports.push(report),
            Err(_) => silent.push(sibling.name.to_string()),
        }
    }
    (Report::sum(reports.iter(), range), silent)
}

/// The worker that takes a sample at the end of each step.
pub(crate) struct TrafficRecorder {
    state: AdminState,
    metrics: Arc<NodeMetrics>,
    file: PathBuf,
    samples: Option<u64>,
}

impl TrafficRecorder {
    pub fn new(state: AdminState, metrics: Arc<NodeMetrics>, file: PathBuf) -> Self {
        Self { state, metrics, file, samples: None }
    }

    async fn load(&self) {
        let file = self.file.clone();
        let stored = spawn_blocking(move || read_file(&*local_disk(), &file)).await;
        match stored.map(|bytes| bytes.map(|bytes| Recording::decode(&bytes))) {
            Ok(Ok(Ok(recording))) => *self.state.traffic.0.lock() = recording,
            Ok(Err(error)) if error.is_not_found() => {}
            unreadable => tracing::warn!(?unreadable, "the recorded traffic can't be read; the charts begin again"),
        }
    }

    async fn save(&self) {
        let (file, bytes) = (self.file.clone(), self.state.traffic.0.lock().encode());
        if let Ok(Err(error)) = spawn_blocking(move || replace_file(&*local_disk(), &file, &bytes)).await {
            tracing::info!(%error, "the recorded traffic is not stored");
        }
    }
}

impl Worker for TrafficRecorder {
    fn name(&self) -> String {
        "record traffic".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        match self.samples {
            None => self.load().await,
            Some(samples) => {
                // The timer may end a little before or after the step.
                let until_ms = ((self.state.view.now_unix_ms() + STEP_MS / 2) / STEP_MS * STEP_MS).saturating_sub(1);
                let used_bytes = space_of(&self.state.maintenance.disks.own()).used_bytes;
                self.state.traffic.0.lock().add(&Sample { until_ms, counts: self.metrics.take_counts(), used_bytes });
                if samples % STEPS_BETWEEN_SAVES == STEPS_BETWEEN_SAVES - 1 {
                    self.save().await;
                }
            }
        }
        self.samples = Some(self.samples.map_or(0, |samples| samples + 1));
        let left_ms = STEP_MS - self.state.view.now_unix_ms() % STEP_MS;
        Ok(Next::After(Duration::from_millis(left_ms)))
    }
}
