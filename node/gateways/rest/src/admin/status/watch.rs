//! The worker that records the health checks, and sets their metric.
//!
//! Only the leader of the control group asks all nodes. Another node does so only when it has not been ready for a
//! while, because the recorded checks may then be old.

use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::{Check, Severity};
use meridian_maintenance::CheckKind;
use meridian_workers::{Next, WorkError, Worker};
use metrics::Label;
use tokio::time::Instant;

use super::{Depth, examined};
use crate::NodeMetrics;
use crate::admin::AdminState;

/// The pause between two rounds while a check is recorded, and between two looks of the other nodes.
const SHORT_PAUSE: Duration = Duration::from_secs(2);
/// The pause while none is. A check is recorded only if it lasts that long, so that restarts and elections log nothing.
const CALM_PAUSE: Duration = Duration::from_secs(10);
const NOT_READY_MAX: Duration = Duration::from_secs(30);

pub(crate) struct HealthWatch {
    state: AdminState,
    metrics: Arc<NodeMetrics>,
    /// The checks of the last round, each with the time since which it was in every round.
    seen: Vec<(Check, Instant)>,
    ready_at: Instant,
}

impl HealthWatch {
    pub fn new(state: AdminState, metrics: Arc<NodeMetrics>) -> Self {
        let watch = Self { state, metrics, seen: Vec::new(), ready_at: Instant::now() };
        watch.show(&[]);
        watch
    }

    fn show(&self, checks: &[Check]) {
        let series = |kind: &CheckKind| {
            let (id, severity, _) = kind.row();
            let severity = if severity == Severity::Error { "error" } else { "warning" };
            let count = checks.iter().filter(|check| check.id == id && !check.is_muted()).count();
            (vec![Label::new("id", id), Label::new("severity", severity)], count as f64)
        };
        self.metrics.replace_gauge("meridian_health_check", CheckKind::ALL.iter().map(series).collect());
    }

    /// The checks of this datacenter that are recorded already, or have lasted for `CALM_PAUSE`.
    async fn lasting(&mut self) -> Vec<Check> {
        let began = Instant::now();
        let status = examined(&self.state, Depth::OwnDatacenter).await;
        let own = status.checks.into_iter().filter(|check| check.datacenter == status.datacenter);
        let since = |check: &Check| self.seen.iter().find(|(it, _)| it.is_same(check)).map_or(began, |(_, at)| *at);
        self.seen = own.map(|check| (check.clone(), since(&check))).collect();
        let lasting = self.seen.iter().filter(|(it, at)| it.since_unix_ms.is_some() || began - *at >= CALM_PAUSE);
        lasting.map(|(check, _)| check.clone()).collect()
    }
}

impl Worker for HealthWatch {
    fn name(&self) -> String {
        "health checks".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(CALM_PAUSE)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let log = Arc::clone(&self.state.maintenance.health);
        if self.state.view.readiness().ready {
            self.ready_at = Instant::now();
        }
        if !log.is_recorder() && self.ready_at.elapsed() < NOT_READY_MAX {
            self.seen.clear();
            self.show(&log.recorded());
            return Ok(Next::After(SHORT_PAUSE));
        }
        let checks = self.lasting().await;
        self.show(&checks);
        // Without a quorum, which is a check of its own, the next round tries again.
        if log.is_recorder()
            && let Err(reason) = log.record(&checks).await
        {
            tracing::info!(reason, "the health checks are not recorded yet");
        }
        let pause = if checks.is_empty() || !log.is_recorder() { CALM_PAUSE } else { SHORT_PAUSE };
        Ok(Next::After(self.state.replication.local.control.search_pause(pause)))
    }
}
