//! The worker that keeps the metadata of a datacenter's only node on two disks (module `metadata_copies`).
//!
//! Invariant: the second copy ends only when every raft group has reported that it survives this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use meridian_control::Control;
use meridian_partitions::Meta;
use meridian_store::SharedMemory;
use meridian_types::NodeId;
use meridian_workers::{Next, WorkError, Worker, Workers};
use parking_lot::Mutex;

use crate::metadata_copies::{Keeper, Progress};
use crate::node::consensus::Consensus;
use crate::node::recovery::Signal;
use crate::node::storage::Storage;

const INTERVAL: Duration = Duration::from_secs(1);
/// A start takes this many steps before it serves clients, so that a new or small store never has only one copy.
const STEPS_AT_START_MAX: usize = 8;

struct SecondCopy {
    keeper: Arc<Mutex<Keeper>>,
    storage: Storage,
    control: Control,
    meta: Meta,
    node: NodeId,
    restart: Signal,
    /// Other nodes have all metadata.
    is_replicated: bool,
    progress: Progress,
}

/// Sets `restart` when the node must start again, from its other copy.
pub(super) async fn start(
    workers: &Workers,
    node: NodeId,
    storage: &Storage,
    consensus: &Consensus,
    memory: SharedMemory,
    restart: Signal,
) {
    let Storage { copies, store, clock, volumes, .. } = storage.clone();
    let keeper = Keeper::new(copies, store, clock, volumes, memory);
    let mut worker = SecondCopy {
        is_replicated: !keeper.has_second(),
        keeper: Arc::new(Mutex::new(keeper)),
        storage: storage.clone(),
        control: consensus.control.clone(),
        meta: consensus.meta.clone(),
        node,
        restart,
        progress: Progress::Settled,
    };
    for _ in 0..STEPS_AT_START_MAX {
        // The worker reports an error when it meets it again.
        if !matches!(worker.keep().await, Ok(Next::Now)) {
            break;
        }
    }
    workers.spawn(worker);
}

impl SecondCopy {
    async fn keep(&mut self) -> Result<Next> {
        self.is_replicated &= self.control.nodes().len() > 1;
        let disks = self.storage.volumes.data_disks();
        if disks.probed_disks().is_empty() && !disks.has_failed_disk() {
            return Ok(Next::After(INTERVAL)); // the node has never had a second disk
        }
        let keeper = Arc::clone(&self.keeper);
        let is_wanted = !self.is_replicated;
        self.progress = meridian_env::spawn_blocking(move || keeper.lock().step(is_wanted)).await??;
        Ok(match self.progress {
            Progress::Settled => Next::After(INTERVAL),
            Progress::Copying => Next::Now,
            Progress::Restart => {
                self.restart.send_replace(true);
                Next::Done
            }
        })
    }
}

impl Worker for SecondCopy {
    fn name(&self) -> String {
        "keep a second copy of the metadata".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let has_disks = !self.storage.volumes.data_disks().probed_disks().is_empty();
        if has_disks && !self.is_replicated && self.progress == Progress::Settled && self.control.nodes().len() > 1 {
            let reports = self.meta.group_voters(&BTreeSet::new()).await;
            self.is_replicated = reports.iter().all(|report| report.has_rows_without(self.node));
        }
        Ok(self.keep().await?)
    }
}
