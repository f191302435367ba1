//! Notifies the long polls of other nodes and datacenters when the volumes here change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::local::Local;

/// The longest pause between two reports of growing files: for each node of the datacenter, and in all.
const PAUSE_PER_NODE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(crate) struct VolumeChanges {
    /// Incremented when this datacenter's volumes or registry change in a way that other datacenters must learn.
    of_datacenter: watch::Sender<u64>,
    /// Incremented when a volume of this node changes in a way that the other nodes of this datacenter must learn.
    of_node: watch::Sender<u64>,
    /// Incremented with `of_node`, and when the changes of another node have arrived.
    of_all_nodes: watch::Sender<u64>,
    /// See `NodeFacts::deletes_token`.
    deletes_token: AtomicU64,
    /// A raw timestamp at or after the last write to this datacenter's volumes, as far as this node knows.
    pub(super) bytes_moved_at: AtomicU64,
    /// Set when another node's volumes have grown since this node last advanced the closed timestamps of its own
    /// volumes.
    pub(super) siblings_moved: AtomicBool,
}

impl VolumeChanges {
    pub(super) fn new() -> Self {
        let [of_datacenter, of_node, of_all_nodes] = [1; 3].map(watch::Sender::new);
        let (deletes_token, bytes_moved_at, siblings_moved) = Default::default();
        Self { of_datacenter, of_node, of_all_nodes, deletes_token, bytes_moved_at, siblings_moved }
    }

    pub(super) fn notify_datacenters(&self) {
        self.of_datacenter.send_modify(|version| *version += 1);
    }

    pub(super) fn notify_siblings(&self) {
        self.of_node.send_modify(|version| *version += 1);
        self.notify_relayed();
    }

    pub(super) fn notify_relayed(&self) {
        self.of_all_nodes.send_modify(|version| *version += 1);
    }

    /// Publishes the token of this node's counts of deletes.
    pub fn set_deletes_token(&self, token: u64) {
        if self.deletes_token.swap(token, Ordering::Relaxed) != token {
            self.notify_siblings();
            self.notify_datacenters();
        }
    }

    pub fn deletes_token(&self) -> u64 {
        self.deletes_token.load(Ordering::Relaxed)
    }

    /// The version of all lists of files that this node has.
    pub fn of_all_nodes(&self) -> watch::Receiver<u64> {
        self.of_all_nodes.subscribe()
    }

    /// The version of this datacenter's list of volumes.
    pub fn of_datacenter(&self) -> watch::Receiver<u64> {
        self.of_datacenter.subscribe()
    }

    /// The version of this node's list of volumes.
    pub fn of_node(&self) -> watch::Receiver<u64> {
        self.of_node.subscribe()
    }

    /// Notifies waiting peers when the volume registry or the committed length of a volume changes.
    pub async fn follow(self: Arc<Self>, local: Arc<Local>) {
        let mut registry = local.control.registry_changed();
        let follow_registry = async {
            while registry.changed().await.is_ok() {
                self.notify_datacenters();
            }
        };
        tokio::select! {
            () = follow_registry => {}
            () = self.follow_files(&local) => {}
        }
    }

    /// Reports a single change at once, and lasting writes less and less often. Each report reaches every other
    /// node. Watermarks do not wait for the pauses, because closed timestamps are reported at once.
    async fn follow_files(&self, local: &Local) {
        let mut volumes = local.volumes.changed();
        let (mut busy_since, mut waiting_since) = (Instant::now(), Instant::now());
        while volumes.changed().await.is_ok() {
            self.notify_siblings();
            self.notify_datacenters();
            let pause_max = (PAUSE_PER_NODE * local.control.nodes().len() as u32).min(PAUSE_MAX);
            if waiting_since.elapsed() > pause_max {
                busy_since = Instant::now();
            }
            tokio::time::sleep((busy_since.elapsed() / 4).min(pause_max)).await;
            waiting_since = Instant::now();
        }
    }
}
