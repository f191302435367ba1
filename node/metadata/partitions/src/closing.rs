//! Advances the closed timestamps of this node's partitions, so that idle partitions do not appear to lag. A closed
//! timestamp is a promise that every later change to the partition gets a greater timestamp. To *close* a partition is
//! to commit such a promise.
//!
//! A background task closes all partitions periodically. Each round (tick) closes them together and at the same
//! timestamp, so they share one disk sync. `Meta::close` and `Meta::close_all` close partitions on demand. Volumes and
//! the volume registry have closed timestamps of their own, which `meridian-volume` and `meridian-control` maintain.
//!
//! Invariants: ticks are at least `closed_interval_ms` apart. After activity, such as a write, the next tick comes
//! within that interval. Without activity, it comes within `closed_interval_idle_ms`.

use std::sync::Arc;
use std::time::Duration;

use meridian_env::HybridClock;
use meridian_workers::{Next, WorkError, Worker};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::replicas::Slots;

pub(crate) struct Closing {
    pub(crate) slots: Arc<Slots>,
    pub(crate) clock: Arc<HybridClock>,
    pub(crate) activity: Arc<Notify>,
    pub(crate) interval: Duration,
    pub(crate) interval_idle: Duration,
    pub(crate) has_waited: bool,
}

impl Worker for Closing {
    fn name(&self) -> String {
        "closed timestamps of partitions".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        // The first tick waits like all others.
        if std::mem::replace(&mut self.has_waited, true) {
            self.tick().await;
        }
        Ok(Next::Idle)
    }

    async fn wait_for_work(&mut self) {
        let last = Instant::now();
        tokio::select! {
            () = self.activity.notified() => tokio::time::sleep_until(last + self.interval).await,
            () = tokio::time::sleep_until(last + self.interval_idle) => {}
        }
    }
}

impl Closing {
    async fn tick(&self) {
        let serving: Vec<_> = self.slots.all().into_iter().filter(|slot| slot.is_serving()).collect();
        if serving.is_empty() {
            return;
        }
        match self.clock.next_waiting().await {
            // If closing a partition fails, the next tick tries again. Until then, the partition appears to lag in the
            // other datacenters.
            Ok(at) => {
                let closes = serving.iter().map(|slot| slot.close_here(at));
                for error in futures::future::join_all(closes).await.into_iter().filter_map(Result::err) {
                    tracing::debug!(%error, "a partition was not closed");
                }
            }
            Err(error) => tracing::debug!(%error, "could not get a timestamp for closing the partitions"),
        }
    }
}
