//! The repair work that runs on this node. There are three tasks. If the registry (the control group's list of volumes)
//! lists the node as a replica of a volume that is sealed (closed for appends), the node fetches any missing bytes and
//! seals its own file. If the leader of the control group has chosen the node to receive a copy of a volume, the node
//! fetches that volume. If the registry marks a local volume file as dropped (no longer needed), the node deletes the
//! file.
//!
//! This module makes no decisions. Each action follows from a row that the control group has committed, may be
//! repeated, and continues after a restart.
//!
//! Invariants: at most `COPIES_PER_DISK` copies for each disk run at a time. A file is deleted only if a committed
//! row marks it as dropped (`rows-delete-files`). A file is never deleted while it is being copied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_env::Backoff;
use meridian_replicas::Replicas;
use meridian_topology::RepairBudget;
use meridian_types::{NodeId, VolumeId};
use meridian_workers::Health;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::proposing::Proposing;
use crate::space::sort_large_index;
use crate::state::command::{Command, MIRRORS_IN_COMMAND_MAX};
use crate::state::error::{ControlError, replica_error};
use crate::state::records::VolumeState;
use crate::state::registry::Registry;
use crate::writable::Writable;

/// The pauses before a failed copy is retried.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How a copy ended.
type Ended = (VolumeId, Result<(), ControlError>);

pub(crate) struct LocalRepair {
    proposing: Arc<Proposing>,
    writable: Arc<Writable>,
    replicas: Replicas,
    copies: JoinSet<Ended>,
    running: BTreeMap<VolumeId, AbortHandle>,
    /// For each failed copy: the time of the next attempt, and the pauses to use if that attempt fails too.
    failed: BTreeMap<VolumeId, (Instant, Backoff)>,
}

impl LocalRepair {
    pub(crate) fn new(proposing: Arc<Proposing>, writable: Arc<Writable>, replicas: Replicas) -> Self {
        Self {
            proposing,
            writable,
            replicas,
            copies: JoinSet::new(),
            running: BTreeMap::new(),
            failed: BTreeMap::new(),
        }
    }

    /// Checks the registry whenever `wake` is notified or a copy ends.
    pub(crate) async fn run(mut self, wake: Arc<Notify>, health: Health) {
        loop {
            self.round(&health).await;
            tokio::select! {
                () = wake.notified() => {}
                Some(ended) = self.copies.join_next() => self.end(ended),
            }
        }
    }

    async fn round(&mut self, health: &Health) {
        while let Some(ended) = self.copies.try_join_next() {
            self.end(ended);
        }
        let registry = self.proposing.registry();
        match self.delete_dropped(&registry).await {
            Ok(()) => health.succeeded(),
            Err(error) => {
                tracing::warn!(%error, "could not delete the files of dropped volumes; will retry");
                health.failed(error);
            }
        }
        let node = self.proposing.node();
        let is_short = |volume: VolumeId| !self.replicas.state(volume).is_some_and(|status| status.sealed);
        let mine = registry
            .volumes
            .iter()
            .filter(|record| record.state == VolumeState::Sealed && record.replicas().any(|holder| holder == node));
        // Skip an incomplete local replica if a copy on another node is about to replace it.
        let is_replaced = |volume| registry.copies.get(&volume).is_some_and(|copy| copy.replaces == node);
        let missing: Vec<VolumeId> =
            mine.map(|record| record.id).filter(|volume| is_short(*volume) && !is_replaced(*volume)).collect();
        let committed = registry.copies.values().filter(|copy| copy.to == node).map(|copy| copy.volume);
        let copies_max = RepairBudget::COPIES_PER_DISK * self.replicas.volumes().data_disks().active_count().max(1);
        let now = Instant::now();
        for volume in committed.chain(missing.iter().copied()) {
            if self.running.len() >= copies_max {
                break;
            }
            let waits = self.failed.get(&volume).is_some_and(|(until, _)| now < *until);
            if !waits && !self.running.contains_key(&volume) && !self.writable.awaits_inherited(volume) {
                let committed = registry.copies.get(&volume).filter(|copy| copy.to == node);
                let (proposing, writable) = (Arc::clone(&self.proposing), Arc::clone(&self.writable));
                let (replicas, holders) = (self.replicas.clone(), committed.map(|copy| copy.replicas.clone()));
                let task = self.copies.spawn(async move {
                    let ended = match holders {
                        Some(holders) => copy(replicas.clone(), proposing, volume, holders).await,
                        None => (volume, writable.complete(volume).await),
                    };
                    sort_large_index(replicas.volumes(), volume).await;
                    ended
                });
                self.running.insert(volume, task);
            }
        }
    }

    fn end(&mut self, ended: Result<Ended, tokio::task::JoinError>) {
        let (volume, outcome) = match ended {
            Ok(ended) => ended,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The task was cancelled, so its volume is unknown. Remove all finished tasks.
            Err(_) => return self.running.retain(|_, copy| !copy.is_finished()),
        };
        self.running.remove(&volume);
        match outcome {
            Ok(()) => {
                self.failed.remove(&volume);
            }
            Err(error) => {
                let mut backoff = self.failed.remove(&volume).map_or(RETRY_PAUSES, |(_, backoff)| backoff);
                let pause = backoff.next_pause();
                tracing::warn!(%volume, %error, again_in = ?pause, "a replica is not complete yet");
                self.failed.insert(volume, (Instant::now() + pause, backoff));
            }
        }
    }

    async fn delete_dropped(&self, registry: &Registry) -> Result<(), ControlError> {
        let node = self.proposing.node();
        let dropped = registry.replaced_files.iter().filter(|file| file.node == node && file.dropped);
        let dropped = dropped.filter(|file| !self.writable.must_keep(file.volume));
        let dropped: Vec<VolumeId> = dropped.map(|file| file.volume).take(MIRRORS_IN_COMMAND_MAX).collect();
        let (mut deleted, mut outcome) = (Vec::new(), Ok(()));
        for volume in dropped {
            match self.running.get(&volume) {
                Some(copy) => copy.abort(), // the file is deleted in the next round
                None => {
                    if let Err(error) = self.replicas.pass_on_deletes(volume).await {
                        outcome = Err(replica_error(error));
                        continue;
                    }
                    self.replicas.volumes().remove(volume).await?;
                    tracing::info!(%volume, "deleted the file of a volume that was dropped here");
                    deleted.push(volume);
                }
            }
        }
        if deleted.is_empty() {
            return outcome;
        }
        self.proposing.commit_repair(Command::FilesDropped { node, volumes: deleted }).await.and(outcome)
    }
}

/// Makes the copy that `BeginCopy` has begun. `holders` lists the nodes that held the volume at that time. The copy
/// becomes one of the volume's replicas once it is complete.
async fn copy(replicas: Replicas, proposing: Arc<Proposing>, volume: VolumeId, holders: Vec<NodeId>) -> Ended {
    let copied = async {
        replicas.copy_here(volume).await.map_err(replica_error)?;
        proposing.propose(Command::FinishCopy { volume, to: proposing.node() }).await?;
        // Until a node learns of the new replica, it sends deletes only to the old replicas. So this copy may have
        // missed some deletes. Fetch them from the old replicas.
        replicas.take_deletes(volume, &holders).await;
        Ok(())
    };
    (volume, copied.await)
}
