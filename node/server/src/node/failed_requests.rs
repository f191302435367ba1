//! Announces that the requests at this node keep failing (docs/design/health.md#requests).

use std::sync::Arc;
use std::time::Duration;

use meridian_maintenance::CheckKind;
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use super::findings::{OF_REQUESTS, announce, failing_requests, of_all_nodes};
use super::view::View;

const INTERVAL: Duration = Duration::from_secs(1);

/// The worker.
pub(super) struct FailedRequests {
    view: Arc<View>,
    /// The result of `count_faults` in the last step, if requests were failing.
    faults: usize,
}

impl FailedRequests {
    pub fn new(view: &Arc<View>) -> Self {
        Self { view: Arc::clone(view), faults: 0 }
    }

    /// The number of faults that this node knows without asking, and that may make requests fail.
    fn count_faults(&self) -> usize {
        let view = &self.view;
        let checks = of_all_nodes(view).iter().filter(|check| check.id != CheckKind::RequestsFail.id()).count();
        let silent = view.control.nodes().iter().filter(|node| !view.control.is_live(node.id)).count();
        checks + silent + view.replication.peers.unreachable_datacenters().len()
    }
}

impl Worker for FailedRequests {
    fn name(&self) -> String {
        "announce failing requests".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let now = Instant::now();
        let failures = &self.view.figures.metrics().failures;
        let faults = if failures.has_any(now) { self.count_faults() } else { 0 };
        if faults < self.faults {
            failures.note_recovery(now);
        }
        self.faults = faults;
        announce(&self.view.gossip, OF_REQUESTS, &failing_requests(&self.view))?;
        Ok(Next::After(INTERVAL))
    }
}
