//! The supervisor of a node, and the announcement of its failing workers to the other nodes of the datacenter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::FailingWorker;
use meridian_gossip::{ChitchatMembership, Membership, VALUE_LENGTH_MAX};
use meridian_workers::{WorkerReport, Workers, end_process};
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

/// How long the servers may take to complete their requests.
const SERVERS_GRACE: Duration = Duration::from_secs(6);
/// The gossip key. Its value is a JSON array of pairs: the name of a worker and its error.
const KEY: &str = "failing_workers";
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter failures are usual while another node restarts.
const FAILING_MIN: Duration = Duration::from_secs(20);
/// An announced error is cut to this many bytes, so that several fit into one gossip value.
const ERROR_LENGTH_MAX: usize = 300;

/// The groups of a node's workers. Dropping it stops them all.
pub(super) struct NodeWorkers {
    /// The parts that stop their own workers, each in its turn, start them here.
    pub all: Workers,
    /// The ports and the work that uses the parts. This group stops before any part does.
    pub serving: Workers,
    _stop: DropGuard,
}

impl NodeWorkers {
    pub fn new() -> Self {
        let all = Workers::new(end_process);
        Self { serving: all.group(), _stop: all.stop_on_drop(), all }
    }

    /// Stops `serving`, and waits for the requests in flight for at most `SERVERS_GRACE`.
    pub async fn end_serving(&self) {
        if !self.serving.shutdown_within(SERVERS_GRACE).await {
            tracing::warn!("some requests did not finish in time");
        }
    }
}

/// Starts the worker that announces which workers of this node have kept failing for `FAILING_MIN`.
pub(super) fn announce(workers: &Workers, gossip: &Arc<ChitchatMembership>) {
    let (listed, gossip, mut since) = (workers.clone(), Arc::clone(gossip), BTreeMap::new());
    workers.every("announce failing workers", ANNOUNCE_INTERVAL, move || {
        let mut reports = listed.list();
        reports.retain(WorkerReport::keeps_failing);
        since.retain(|name, _| reports.iter().any(|report| report.name == *name));
        reports.retain(|report| since.entry(report.name.clone()).or_insert_with(Instant::now).elapsed() >= FAILING_MIN);
        std::future::ready(gossip.set(KEY, &announcement(reports)).map_err(Into::into))
    });
}

/// The failing workers that the live nodes of the datacenter have announced: as many as fit into a gossip value.
pub(super) fn failing(gossip: &ChitchatMembership) -> Vec<FailingWorker> {
    let mut found = Vec::new();
    for member in gossip.live().iter() {
        let announced: Option<Vec<(String, String)>> =
            member.values.get(KEY).and_then(|it| serde_json::from_str(it).ok());
        let worker = |(name, error)| FailingWorker { node: member.name.to_string(), name, error };
        found.extend(announced.into_iter().flatten().map(worker));
    }
    found
}

fn errors(reports: Vec<WorkerReport>) -> Vec<(String, String)> {
    let failing = reports.into_iter().filter(WorkerReport::keeps_failing);
    failing.map(|report| (report.name, report.last_error.unwrap_or_default())).collect()
}

fn announcement(reports: Vec<WorkerReport>) -> String {
    let (mut announced, mut value) = (Vec::new(), "[]".to_owned());
    for (name, mut error) in errors(reports) {
        error.truncate(error.floor_char_boundary(ERROR_LENGTH_MAX));
        announced.push((name, error));
        match serde_json::to_string(&announced) {
            Ok(longer) if longer.len() <= VALUE_LENGTH_MAX => value = longer,
            _ => break,
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_names_only_workers_that_keep_failing_and_fits_into_a_gossip_value() {
        let report = |consecutive_failures, error: &str| WorkerReport {
            name: "lane".to_owned(),
            consecutive_failures,
            last_error: Some(error.to_owned()),
            ..WorkerReport::default()
        };
        assert_eq!(announcement(vec![report(1, "once")]), "[]");
        assert_eq!(announcement(vec![report(0, "past"), report(9, "full")]), r#"[["lane","full"]]"#);
        let value = announcement(vec![report(9, &format!("x{}", "ä".repeat(999))); 50]);
        assert_eq!(serde_json::from_str::<Vec<(String, String)>>(&value).unwrap().len(), 3);
    }
}
