//! Plans which nodes vote in which raft group of the datacenter. The control group is the raft group that stores the
//! datacenter's topology. Its leader makes a new plan after a node is added, is lost, stays away or leaves.
//!
//! Each plan changes a few groups, and each of these groups changes by one node. The plan is committed first, and the
//! leaders of these groups then carry it out. The next plan is made when these leaders have finished. A new leader of
//! the control group continues from the committed plan.
//!
//! The leader of a group of partitions asks for a split when the group is too large or too busy.
//!
//! Invariants: only the leader of the control group changes members in a plan; a plan is committed before any group
//! changes (`steps-name-their-plan`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meridian_control::{Control, GroupInput};
use meridian_env::simulation::is_simulated;
use meridian_partitions::Meta;
use meridian_topology::{CORES_PER_GROUP, GroupActivity};
use meridian_workers::{Next, WorkError, Worker};

use crate::config::NodeConfig;

/// How often the leader checks the plan.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader of a group of partitions checks its load.
const LOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The worker that checks and updates the plan.
pub(super) struct GroupPlanner {
    control: Control,
    meta: Meta,
    groups_min: u16,
    /// The last input for which the groups needed no change.
    settled: Option<GroupInput>,
}

impl GroupPlanner {
    pub fn new(config: &NodeConfig, control: &Control, meta: &Meta) -> Self {
        let cores = if is_simulated() { 1 } else { std::thread::available_parallelism().map_or(1, usize::from) };
        let groups_min = config.groups_min.max(u16::try_from(cores / CORES_PER_GROUP).unwrap_or(u16::MAX));
        Self { control: control.clone(), meta: meta.clone(), groups_min, settled: None }
    }
}

impl Worker for GroupPlanner {
    fn name(&self) -> String {
        "plan raft groups".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (control, later) = (&self.control, Ok(Next::After(PLAN_INTERVAL)));
        let Some(work) = control.group_work(self.settled.as_ref(), self.groups_min) else { return later };
        let version = work.input.version;
        let mut founded = BTreeSet::new();
        for group in &work.current.partitions {
            founded.extend(self.meta.founded_by_split(&work.current, group).await);
        }
        if !founded.is_empty() {
            control.set_groups(version, work.current.divided(&founded)).await?;
            return later;
        }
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

/// The worker that marks a group as splitting, if this node leads it and it is too large or too busy.
pub(super) struct SplitRequests {
    control: Control,
    meta: Meta,
    split_rows: u64,
    started: Instant,
    /// Of the groups that this node leads, by their first and last partitions.
    activity: BTreeMap<(u16, u16), GroupActivity>,
}

impl SplitRequests {
    pub fn new(config: &NodeConfig, control: &Control, meta: &Meta) -> Self {
        let (control, meta, split_rows) = (control.clone(), meta.clone(), config.metadata.split_rows);
        Self { control, meta, split_rows, started: Instant::now(), activity: BTreeMap::new() }
    }
}

impl Worker for SplitRequests {
    fn name(&self) -> String {
        "split raft groups".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (mut before, mut due) = (std::mem::take(&mut self.activity), Vec::new());
        for load in self.meta.group_loads()?.into_iter().filter(|load| load.partitions.len() > 1) {
            let key = (load.partitions.start, load.partitions.end);
            let activity = self.activity.entry(key).or_insert(before.remove(&key).unwrap_or_default());
            if activity.note(self.started.elapsed(), load.busy) || load.rows >= self.split_rows {
                due.push(load.partitions);
            }
        }
        if let Some(map) = Some(&due).filter(|due| !due.is_empty()).and_then(|_| self.control.map()) {
            let mut next = map.groups.clone();
            next.partitions.iter_mut().for_each(|group| group.is_splitting |= due.contains(&group.partitions));
            if next != map.groups {
                self.control.set_groups(map.version, next).await?;
            }
        }
        Ok(Next::After(LOAD_INTERVAL))
    }
}
