//! Plans which nodes vote in which raft group of the datacenter. The control group is the raft group that stores the
//! datacenter's topology. Its leader makes a new plan after a node is added, is lost, stays away or leaves.
//!
//! Each plan changes a few groups, and each of these groups changes by one node. The plan is committed first, and the
//! leaders of these groups then carry it out. The next plan is made when these leaders have finished. A new leader of
//! the control group continues from the committed plan.
//!
//! Invariants: only the leader of the control group makes plans; a plan is committed before any group changes
//! (`steps-name-their-plan`).

use std::time::Duration;

use meridian_control::{Control, GroupInput};
use meridian_partitions::Meta;
use meridian_workers::{Next, WorkError, Worker};

/// How often the leader checks the plan.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// The worker that checks and updates the plan.
pub(super) struct GroupPlanner {
    control: Control,
    meta: Meta,
    /// The last input for which the groups needed no change.
    settled: Option<GroupInput>,
}

impl GroupPlanner {
    pub fn new(control: &Control, meta: &Meta) -> Self {
        Self { control: control.clone(), meta: meta.clone(), settled: None }
    }
}

impl Worker for GroupPlanner {
    fn name(&self) -> String {
        "plan raft groups".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (control, later) = (&self.control, Ok(Next::After(PLAN_INTERVAL)));
        let Some(work) = control.group_work(self.settled.as_ref()) else { return later };
        let version = work.input.version;
        if work.next.is_none() {
            self.settled = Some(work.input);
            if !work.has_done {
                return later;
            }
        }
        // Wait until the current plan is carried out, unless it includes a lost node. Such a plan may never complete.
        let is_reached = control.has_reached(&work.current).await && self.meta.has_reached(&work.current).await;
        match work.next {
            _ if !is_reached && !work.names_lost => {}
            Some(next) => control.set_groups(version, next).await?,
            None => control.remove_done().await?,
        }
        later
    }
}
