//! The background tasks of a node. All tasks end when the node stops.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

/// How long the servers may take to complete their requests.
const SERVERS_GRACE: Duration = Duration::from_secs(6);

pub(super) struct Tasks {
    running: JoinSet<()>,
    stop: watch::Sender<bool>,
}

impl Tasks {
    pub fn new() -> Self {
        Self { running: JoinSet::new(), stop: watch::Sender::new(false) }
    }

    /// Runs a task that ends by itself once `stopped` resolves.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(task);
    }

    /// Runs a task that is dropped when the node stops.
    pub fn spawn_until_stop(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.stopped();
        self.running.spawn(async move {
            tokio::select! {
                () = task => {}
                () = stopped => {}
            }
        });
    }

    /// Resolves when the node stops.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stop = self.stop.subscribe();
        async move {
            let _ = stop.wait_for(|stop| *stop).await;
        }
    }

    /// Requests all tasks to end.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until all tasks have ended. Aborts the tasks that still run after `SERVERS_GRACE`.
    pub async fn join(mut self) {
        let ended = tokio::time::timeout(SERVERS_GRACE, async { while self.running.join_next().await.is_some() {} });
        if ended.await.is_err() {
            tracing::warn!("some requests did not finish in time");
        }
        self.running.shutdown().await;
    }
}
