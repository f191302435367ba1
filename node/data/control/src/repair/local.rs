//! The repair work that runs on this node. There are three tasks. If the registry (the control group's list of volumes)
//! lists the node as a replica of a volume that is sealed (closed for appends), the node fetches any missing bytes and
//! seals its own file. If the leader of the control group has chosen the node to receive a copy of a volume, the node
//! fetches that volume. If the registry marks a local volume file as dropped (no longer needed), the node deletes the
//! file.
//!
//! This module makes no decisions. Each action follows from a row that the control group has committed, may be
//! repeated, and continues after a restart.
//!
//! Invariants: at most `COPIES_AT_ONCE_MAX` copies to this node run at a time. A file is deleted only if a committed
//! row marks it as dropped (`rows-delete-files`). A file is never deleted while it is being copied.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_replicas::{ReplicaError, Replicas};
use meridian_types::{NodeId, VolumeId};
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::command::{Command, MIRRORS_IN_COMMAND_MAX};
use crate::proposing::Proposing;
use crate::registry::Registry;
use crate::shell::{Inner, stopped};
use crate::{ControlError, VolumeState};

const COPIES_AT_ONCE_MAX: usize = 4;
/// The initial pause before a failed copy is retried. The pause doubles with each failure.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// How a copy ended.
type Ended = (VolumeId, Result<(), ControlError>);

#[derive(Default)]
struct LocalRepair {
    copies: JoinSet<Ended>,
    running: BTreeMap<VolumeId, AbortHandle>,
    /// For each failed copy: the time of the next attempt, and the pause to use if that attempt fails too.
    failed: BTreeMap<VolumeId, (Instant, Duration)>,
}

/// Runs until `stop` is set or `inner` is dropped. Checks the registry whenever `wake` is notified.
pub(crate) async fn run(inner: Weak<Inner>, replicas: Replicas, wake: Arc<Notify>, mut stop: watch::Receiver<bool>) {
    let mut repair = LocalRepair::default();
    loop {
        let Some(strong) = inner.upgrade() else { return };
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = repair.round(&strong, &replicas) => {}
        }
        drop(strong);
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = wake.notified() => {}
            Some(ended) = repair.copies.join_next() => repair.end(ended),
        }
    }
}

impl LocalRepair {
    async fn round(&mut self, inner: &Inner, replicas: &Replicas) {
        while let Some(ended) = self.copies.try_join_next() {
            self.end(ended);
        }
        let registry = inner.registry();
        if let Err(error) = self.delete_dropped(inner, replicas, &registry).await {
            tracing::warn!(%error, "could not delete the files of dropped volumes; will retry");
        }
        let node = inner.proposing.node;
        let is_short = |volume: VolumeId| !replicas.state(volume).is_some_and(|status| status.sealed);
        let mine = registry
            .volumes
            .iter()
            .filter(|record| record.state == VolumeState::Sealed && record.replicas().any(|holder| holder == node));
        // Skip an incomplete local replica if a copy on another node is about to replace it.
        let is_replaced = |volume| registry.copies.get(&volume).is_some_and(|copy| copy.replaces == node);
        let missing: Vec<VolumeId> =
            mine.map(|record| record.id).filter(|volume| is_short(*volume) && !is_replaced(*volume)).collect();
        let committed = registry.copies.values().filter(|copy| copy.to == node).map(|copy| copy.volume);
        let now = Instant::now();
        for volume in committed.chain(missing.iter().copied()) {
            if self.running.len() >= COPIES_AT_ONCE_MAX {
                break;
            }
            let waits = self.failed.get(&volume).is_some_and(|(until, _)| now < *until);
            if !waits && !self.running.contains_key(&volume) {
                let committed = registry.copies.get(&volume).filter(|copy| copy.to == node);
                let holders = committed.map(|copy| copy.replicas.clone());
                let copy = copy(replicas.clone(), Arc::clone(&inner.proposing), volume, holders);
                self.running.insert(volume, self.copies.spawn(copy));
            }
        }
    }

    fn end(&mut self, ended: Result<Ended, tokio::task::JoinError>) {
        let Ok((volume, outcome)) = ended else {
            // The task was cancelled or has panicked, so its volume is unknown. Remove all finished tasks.
            self.running.retain(|_, copy| !copy.is_finished());
            return;
        };
        self.running.remove(&volume);
        match outcome {
            Ok(()) => {
                self.failed.remove(&volume);
            }
            Err(error) => {
                let pause = self.failed.get(&volume).map_or(RETRY_PAUSE_MIN, |(_, pause)| *pause);
                tracing::warn!(%volume, %error, again_in = ?pause, "a replica is not complete yet");
                self.failed.insert(volume, (Instant::now() + pause, (pause * 2).min(RETRY_PAUSE_MAX)));
            }
        }
    }

    async fn delete_dropped(
        &self,
        inner: &Inner,
        replicas: &Replicas,
        registry: &Registry,
    ) -> Result<(), ControlError> {
        let node = inner.proposing.node;
        let dropped = registry.replaced_files.iter().filter(|file| file.node == node && file.dropped);
        let dropped = dropped.filter(|file| !inner.writable.must_keep(file.volume));
        let dropped: Vec<VolumeId> = dropped.map(|file| file.volume).take(MIRRORS_IN_COMMAND_MAX).collect();
        let mut deleted = Vec::new();
        for volume in dropped {
            match self.running.get(&volume) {
                Some(copy) => copy.abort(), // the file is deleted in the next round
                None => {
                    replicas.volumes().remove(volume).await?;
                    tracing::info!(%volume, "deleted the file of a volume that was dropped here");
                    deleted.push(volume);
                }
            }
        }
        if deleted.is_empty() {
            return Ok(());
        }
        inner.commit_repair(Command::FilesDropped { node, volumes: deleted }).await
    }
}

/// Brings the local replica to the state in the registry. If the copy was begun by `BeginCopy`, `holders` lists the
/// nodes that held the volume at that time. Such a copy becomes one of the volume's replicas once it is complete.
async fn copy(replicas: Replicas, proposing: Arc<Proposing>, volume: VolumeId, holders: Option<Vec<NodeId>>) -> Ended {
    let copied = async {
        replicas.copy_here(volume).await.map_err(replica_error)?;
        if let Some(holders) = holders {
            proposing.propose(Command::FinishCopy { volume, to: proposing.node }).await?;
            // Until a node learns of the new replica, it sends deletes only to the old replicas. So this copy may have
            // missed some deletes. Fetch them from the old replicas.
            replicas.take_deletes(volume, &holders).await;
        }
        Ok(())
    };
    (volume, copied.await)
}

pub(crate) fn replica_error(error: ReplicaError) -> ControlError {
    match error {
        ReplicaError::Volume(error) => ControlError::Volume(error),
        error => ControlError::Replica(error),
    }
}
