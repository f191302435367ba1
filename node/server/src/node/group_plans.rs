//! Plans which nodes vote in which raft group of the datacenter. The control group is the raft group that stores the
//! datacenter's topology. Its leader makes a new plan after a node is added, is lost or leaves.
//!
//! Each plan changes a few groups, and each of these groups changes by one node. The plan is committed first, and the
//! leaders of these groups then carry it out. The next plan is made when these leaders have finished. A new leader of
//! the control group continues from the committed plan.
//!
//! Invariants: only the leader of the control group makes plans; a plan is committed before any group changes
//! (`steps-name-their-plan`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_control::{Control, ControlError};
use meridian_partitions::Meta;
use meridian_workers::Workers;

/// How often the leader checks the plan.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the worker that checks and updates the plan.
pub(super) fn plan(workers: &Workers, control: &Control, meta: &Meta) {
    // The latest version of the cluster map for which the groups were found to need no change.
    let settled = Arc::new(AtomicU64::new(0));
    let (control, meta) = (control.clone(), meta.clone());
    workers.every("plan raft groups", PLAN_INTERVAL, move || {
        let (control, meta, settled) = (control.clone(), meta.clone(), Arc::clone(&settled));
        async move { Ok(step(&control, &meta, &settled).await?) }
    });
}

async fn step(control: &Control, meta: &Meta, settled: &AtomicU64) -> Result<(), ControlError> {
    let Some(work) = control.group_work(settled.load(Ordering::Relaxed)) else { return Ok(()) };
    if work.next.is_none() {
        settled.store(work.version, Ordering::Relaxed);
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
