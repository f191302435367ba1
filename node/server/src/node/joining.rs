//! Joins a new datacenter to a running cluster (`meridian dc add`). The new datacenter copies the metadata of the other
//! datacenters, and becomes a member of the cluster when the copy is complete. A datacenter that has lost all its disks
//! copies the metadata in the same way when it is started again.
//!
//! This module only starts the copy and waits for its end. `Replication` copies the rows. Invariants: the partitions
//! are durably marked as incomplete before any client is served; the datacenter becomes a member only when every
//! partition has been copied.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use meridian_env::Backoff;
use meridian_index::DatacenterState;
use meridian_replication::Replication;
use meridian_types::DatacenterName;
use meridian_workers::{Next, WorkError, Worker};

use crate::node::JOIN_WAIT_MS_MAX;

/// The pause between attempts to start the copy. An attempt fails while a raft group of this datacenter has no leader.
const BEGIN_PAUSE: Duration = Duration::from_millis(500);
/// How often a node checks whether the copy is complete.
const COMPLETE_LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the full copy if this datacenter is new or has lost its disks. Returns once the start of the copy is
/// committed.
///
/// # Errors
/// When a raft group has no leader for `JOIN_WAIT_MS_MAX`.
pub(super) async fn begin(replication: &Replication) -> Result<()> {
    let Some(reason) = replication.full_copy.copy_to_begin() else { return Ok(()) };
    let until = Instant::now() + Duration::from_millis(JOIN_WAIT_MS_MAX);
    let mut has_warned = false;
    loop {
        match replication.full_copy.start_copy(reason).await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() >= until => return Err(error).context("begin to copy the other datacenters"),
            Err(error) if !has_warned => {
                tracing::warn!(%error, "the full copy from the other datacenters could not be started; retrying");
                has_warned = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(BEGIN_PAUSE).await;
    }
}

/// Makes this datacenter a member when it has copied all partitions. Ends at once if the datacenter is not joining.
pub(super) struct Joining {
    replication: Replication,
    own: DatacenterName,
}

impl Joining {
    pub fn new(replication: Replication, own: DatacenterName) -> Self {
        Self { replication, own }
    }
}

impl Worker for Joining {
    fn name(&self) -> String {
        "join the cluster".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let Self { replication, own } = self;
        if replication.datacenters.own_state() != DatacenterState::Joining {
            return Ok(Next::Done);
        }
        if replication.full_copy.has_copied_all() {
            replication.layouts.catch_up(None).await?;
            replication.datacenters.set_datacenter_state(own.as_str(), DatacenterState::Member).await?;
            tracing::info!(datacenter = %own, "this datacenter has joined the cluster");
        }
        Ok(Next::After(COMPLETE_LOOK_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(COMPLETE_LOOK_INTERVAL, COMPLETE_LOOK_INTERVAL)
    }
}
