//! The worker that prepares volumes and needle keys in advance, and that does the leader's periodic work.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::NodeId;
use meridian_workers::Health;
use tokio::sync::{Notify, watch};

use crate::config::ControlConfig;
use crate::keys::NeedleKeys;
use crate::proposing::Proposing;
use crate::repair::RepairPlanner;
use crate::state::command::Command;
use crate::state::error::ControlError;
use crate::writable::Writable;

/// How often the maintenance task prepares volumes and needle keys if nothing wakes it earlier.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(3);
/// How long a quorum may take to confirm the leader. After a timeout, the next maintenance round checks again.
const LEAD_CHECK_WAIT: Duration = Duration::from_secs(1);

pub(crate) struct Maintenance {
    config: Arc<ControlConfig>,
    proposing: Arc<Proposing>,
    planner: RepairPlanner,
    writable: Arc<Writable>,
    keys: Arc<NeedleKeys>,
    /// Wakes `LocalRepair`.
    local_wake: Arc<Notify>,
}

impl Maintenance {
    pub(crate) fn new(
        config: Arc<ControlConfig>,
        proposing: Arc<Proposing>,
        planner: RepairPlanner,
        writable: Arc<Writable>,
        keys: Arc<NeedleKeys>,
        local_wake: Arc<Notify>,
    ) -> Self {
        Self { config, proposing, planner, writable, keys, local_wake }
    }

    /// A failure does not delay the next round, because writers may wait for it.
    pub(crate) async fn run(mut self, wake: Arc<Notify>, health: Health) {
        loop {
            self.maintain().await.map_or_else(|error| health.failed(error), |()| health.succeeded());
            let _ = tokio::time::timeout(MAINTENANCE_INTERVAL, wake.notified()).await;
        }
    }

    /// One round of the background work. Returns its last failure. Failed work is retried in the next round.
    async fn maintain(&mut self) -> Result<(), String> {
        self.planner.listen();
        if !self.proposing.is_led() {
            return Ok(());
        }
        let mut result = Ok(());
        let mut failed = |error: ControlError, what: &str| {
            tracing::warn!(%error, "{what}");
            result = Err(format!("{what}: {error}"));
        };
        if self.proposing.leadership().serving && self.leads_still().await {
            if let Err(error) = self.planner.repair().await {
                failed(error, "a round of repair failed; will retry");
            }
            self.raise_feature_level().await;
            if let Err(error) = self.commit_first_map().await {
                failed(error, "could not commit the cluster map; will retry");
            }
        }
        self.writable.leave_full_disk();
        self.writable.retire_unusable();
        self.writable.leave_crowded();
        if !self.proposing.registry().repair.paused {
            self.writable.leave_garbage();
        }
        // Creating and sealing volumes can each wait seconds for an unresponsive replica. They run concurrently,
        // because both are urgent: writers wait for new volumes, and the data watermark (W_data) waits for seals.
        let (grown, ()) = futures::join!(self.writable.grow_all(), self.writable.seal_retired());
        if let Err(error) = grown {
            failed(error, "could not create a spare volume");
        }
        if let Err(error) = self.writable.spread_appends().await {
            failed(error, "could not create a volume for a further disk");
        }
        self.local_wake.notify_one();
        if self.keys.wants_more()
            && let Err(error) = self.keys.lease_keys().await
        {
            failed(error, "could not lease spare needle keys");
        }
        result
    }

    /// Asks a quorum whether this node is still the leader. A leader that was paused may not know that it was replaced.
    async fn leads_still(&self) -> bool {
        matches!(tokio::time::timeout(LEAD_CHECK_WAIT, self.proposing.group().read_index()).await, Ok(Ok(_)))
    }

    /// Once every node is live and understands a newer feature level, enables that level.
    async fn raise_feature_level(&self) {
        let registry = self.proposing.registry();
        let to = self.config.understood_level(&registry);
        if to > registry.feature_level {
            match self.proposing.propose(Command::RaiseFeatureLevel { to }).await {
                Ok(_) => {
                    tracing::info!(feature_level = %to, "feature level raised; older releases can no longer start")
                }
                Err(error) => tracing::warn!(%error, "the feature level is not raised yet"),
            }
        }
    }

    /// Commits the first cluster map, which comes from the configuration. Runs on the leader. It waits until every
    /// node has registered, because the map lists them all as members.
    async fn commit_first_map(&self) -> Result<(), ControlError> {
        let registry = self.proposing.registry();
        let is_registered = |node: &NodeId| registry.nodes.iter().any(|record| record.id == *node);
        let are_registered =
            || registry.expected_nodes(self.config.datacenter, &self.config.members).iter().all(is_registered);
        match &self.config.first_map {
            Some(first) if !registry.maps.contains_key(&first.datacenter) && are_registered() => {
                self.proposing.commit_repair(Command::LearnMap(first.clone())).await
            }
            _ => Ok(()),
        }
    }
}

/// Publishes the version of the registry in `changed`. Also notifies `wakes` when the committed state of repair or a
/// cluster map changes.
pub(crate) async fn follow_registry(proposing: Arc<Proposing>, changed: watch::Sender<u64>, wakes: [Arc<Notify>; 2]) {
    let (mut applied, mut steps_before) = (proposing.group().applied(), ([0; 3], 0));
    loop {
        let registry = proposing.registry();
        let version = registry.state.registry_version;
        changed.send_if_modified(|known| std::mem::replace(known, version) != version);
        // Not their sum, because a copy that ends adds a replaced file.
        let steps = [registry.copies.len(), registry.replaced_files.len(), registry.lost_nodes.len()];
        let steps = (steps, registry.maps.values().map(|map| map.version).sum::<u64>());
        if std::mem::replace(&mut steps_before, steps) != steps {
            wakes.iter().for_each(|wake| wake.notify_one());
        }
        // While a snapshot is held, each update has to clone the registry.
        drop(registry);
        if applied.changed().await.is_err() {
            return;
        }
    }
}
