//! Plans which nodes vote in which raft group of the datacenter. The control group is the raft group that stores the
//! datacenter's topology. Its leader makes a new plan after a node is added, is lost or leaves.
//!
//! Each plan changes a few groups, and each of these groups changes by one node. The plan is committed first, and the
//! leaders of these groups then carry it out. The next plan is made when these leaders have finished. A new leader of
//! the control group continues from the committed plan.
//!
//! Invariants: only the leader of the control group makes plans; a plan is committed before any group changes
//! (`steps-name-their-plan`).

use std::time::Duration;

use meridian_control::{Control, ControlError};
use meridian_partitions::Meta;

/// How often the leader checks the plan.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// Checks and updates the plan periodically, until the node stops.
pub(super) async fn plan(control: Control, meta: Meta) {
    // The latest version of the cluster map for which the groups were found to need no change.
    let mut settled = 0;
    loop {
        tokio::time::sleep(PLAN_INTERVAL).await;
        if let Err(error) = step(&control, &meta, &mut settled).await {
            tracing::warn!(%error, "the raft group plan could not be updated; retrying");
        }
    }
}

async fn step(control: &Control, meta: &Meta, settled: &mut u64) -> Result<(), ControlError> {
    let Some(work) = control.group_work(*settled) else { return Ok(()) };
    if work.next.is_none() {
        *settled = work.version;
        if !work.has_done {
            return Ok(());
        }
    }
    // Wait until the current plan is carried out, unless it includes a lost node. A plan with a lost node may never
    // complete.
    let is_reached = control.has_reached(&work.current).await && meta.has_reached(&work.current).await;
    if !is_reached && !work.names_lost {
        return Ok(());
    }
    match work.next {
        Some(next) => control.set_groups(work.version, next).await,
        None => control.remove_done().await,
    }
}
