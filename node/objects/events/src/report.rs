//! The status of event delivery to webhooks, for operators: the backlog of each event rule of a bucket, the cause of
//! that backlog, and totals for `/metrics`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_index::EventTarget;
use meridian_types::{PartitionId, Timestamp};
use parking_lot::Mutex;

/// Metrics of one webhook, for the partitions that this node leads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WebhookFigures {
    pub accepted: u64,
    pub refused: u64,
    pub missed: u64,
    pub failed_requests: u64,
    /// The age of the oldest event that was read from the log but that the webhook has not accepted yet.
    pub lag_ms: u64,
}

/// Counts of one webhook since the node has started.
#[derive(Debug, Default)]
pub(crate) struct WebhookCounts {
    pub accepted: AtomicU64,
    pub refused: AtomicU64,
    pub missed: AtomicU64,
    pub failed_requests: AtomicU64,
}

/// A delivery that runs on this node. A delivery sends the events of one rule from one partition.
#[derive(Debug, Clone, Default)]
pub(crate) struct Running {
    pub webhook: String,
    /// The time of the oldest event that was read from the log but that the webhook has not accepted yet.
    pub oldest: Option<Timestamp>,
    pub problem: Option<String>,
}

/// What the deliveries of this node report.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    pub counts: BTreeMap<String, WebhookCounts>,
    pub running: Mutex<BTreeMap<(PartitionId, EventTarget), Running>>,
}

impl Figures {
    pub fn new(webhooks: impl Iterator<Item = String>) -> Self {
        Self { counts: webhooks.map(|name| (name, WebhookCounts::default())).collect(), running: Mutex::default() }
    }

    /// Why the last request for a rule failed, in any partition that this node leads.
    pub fn problem(&self, target: &EventTarget) -> Option<String> {
        let running = self.running.lock();
        running.iter().filter(|((_, of), _)| of == target).find_map(|(_, running)| running.problem.clone())
    }

    /// The metrics of each webhook, by name.
    pub fn of_webhooks(&self, now: Timestamp) -> BTreeMap<String, WebhookFigures> {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut figures: BTreeMap<String, WebhookFigures> = self
            .counts
            .iter()
            .map(|(name, counts)| {
                let figures = WebhookFigures {
                    accepted: count(&counts.accepted),
                    refused: count(&counts.refused),
                    missed: count(&counts.missed),
                    failed_requests: count(&counts.failed_requests),
                    lag_ms: 0,
                };
                (name.clone(), figures)
            })
            .collect();
        for running in self.running.lock().values() {
            if let (Some(figures), Some(oldest)) = (figures.get_mut(&running.webhook), running.oldest) {
                figures.lag_ms = figures.lag_ms.max(now.ms_since(oldest));
            }
        }
        figures
    }
}
