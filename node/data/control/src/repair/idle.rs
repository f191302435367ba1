//! Decides whether the planner has to look at all volumes again, after a plan that was empty. No I/O.
//!
//! It has to at once if a node has changed, or if a volume that has changed needs a step. Balancing depends on all
//! volumes and on free space, so it follows after a pause that grows with the registry. If nothing changes, no plan is
//! made.
//!
//! Invariant: this module only delays a plan. Every step comes from a plan of all volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_topology::{RepairState, Standing};
use meridian_types::{NodeId, VolumeId};
use tokio::time::Instant;

use super::plan;
use crate::placement::codes::Codes;
use crate::state::changes::RegistryCursor;
use crate::state::layout_rows::NodeDisks;
use crate::state::registry::Registry;

/// A registry with at most so many volumes is planned in every round.
pub(super) const SMALL_REGISTRY_MAX: u32 = 1000;
/// Five minutes for 300,000 volumes.
const PAUSE_PER_VOLUME: Duration = Duration::from_millis(1);
/// Smaller changes of free space do not count.
const FREE_BYTES_STEP: u64 = 1 << 30;

#[derive(Default)]
pub(super) struct IdlePlan {
    cursor: RegistryCursor,
    last: Option<EmptyPlan>,
}

struct EmptyPlan {
    made: Instant,
    conditions: Conditions,
    free: Vec<u64>,
    /// Something has changed since that does not need a step at once.
    is_outdated: bool,
}

/// What concerns all volumes. Of the free space, it has only whether there is any.
#[derive(PartialEq)]
struct Conditions {
    state: RepairState,
    codes: Codes,
    disks: BTreeMap<NodeId, NodeDisks>,
    is_paused: bool,
}

impl Conditions {
    fn of(registry: &Registry, codes: &Codes, mut state: RepairState) -> Self {
        state.nodes.values_mut().for_each(|node| node.free_bytes = node.free_bytes.min(1));
        Self { state, codes: codes.clone(), disks: registry.disks.clone(), is_paused: registry.repair.paused }
    }
}

fn free(state: &RepairState) -> Vec<u64> {
    state.nodes.values().map(|node| node.free_bytes / FREE_BYTES_STEP).collect()
}

/// Whether the plan depends on nothing but the registry and `state`. Otherwise it also depends on reported files and on
/// watermarks.
fn is_calm(state: &RepairState) -> bool {
    let mut present = state.nodes.values().filter(|node| !node.lost);
    present.all(|node| node.standing == Standing::Live && !node.draining && node.free_bytes > 0)
        && state.replaced.is_empty()
}

/// The rows that a plan reads, with only these volumes.
fn only(registry: &Registry, volumes: &BTreeSet<VolumeId>) -> Registry {
    fn of<T: Clone>(all: &BTreeMap<VolumeId, T>, volumes: &BTreeSet<VolumeId>) -> BTreeMap<VolumeId, T> {
        volumes.iter().filter_map(|volume| Some((*volume, all.get(volume)?.clone()))).collect()
    }
    Registry {
        volumes: volumes.iter().filter_map(|volume| registry.volume(*volume).cloned()).collect(),
        mirrors: of(&registry.mirrors, volumes),
        sealed_mirrors: of(&registry.sealed_mirrors, volumes),
        layouts: of(&registry.layouts, volumes),
        copies: of(&registry.copies, volumes),
        watermarks: registry.watermarks.clone(),
        progress: registry.progress.clone(),
        disks: registry.disks.clone(),
        repair: registry.repair,
        ..Registry::default()
    }
}

impl IdlePlan {
    /// Whether the last plan was empty, and no new one is due. `state` has no volumes.
    pub(super) fn holds(&mut self, registry: &Registry, codes: &Codes, state: &RepairState, now: Instant) -> bool {
        let changed = registry.changed(&mut self.cursor);
        let (Some(mut last), Some(changed)) = (self.last.take(), changed) else { return false };
        last.is_outdated |= !changed.is_empty() || last.free != free(state) || !is_calm(state);
        let needs_step = || {
            let (_, steps, layouts) = plan(
                &only(registry, &changed),
                codes,
                RepairState { balances: false, ..state.clone() },
                &BTreeSet::new(),
            );
            !steps.is_empty() || !layouts.is_empty()
        };
        let is_due = last.conditions != Conditions::of(registry, codes, state.clone())
            || (last.is_outdated && now >= last.made + PAUSE_PER_VOLUME * registry.size())
            || (!changed.is_empty() && needs_step());
        self.last = (!is_due).then_some(last);
        !is_due
    }

    /// Records that the plan for the arguments of the last `holds` was empty.
    pub(super) fn found_nothing(&mut self, registry: &Registry, codes: &Codes, state: RepairState, now: Instant) {
        let (free, conditions) = (free(&state), Conditions::of(registry, codes, state));
        let last = EmptyPlan { made: now, conditions, free, is_outdated: false };
        self.last = (registry.size() > SMALL_REGISTRY_MAX).then_some(last);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_topology::RepairNode;
    use meridian_types::{
        Coding, DatacenterId, Epoch, FileGeneration, Layout, LayoutId, LayoutRecord, NeedleKey, PlacedLayout, Ratio,
        ReplicaCode, Segment, SegmentPlace, Timestamp,
    };

    use super::*;
    use crate::{VolumeRecord, VolumeState};

    const NODES: u32 = 28;

    fn own() -> DatacenterId {
        DatacenterId::new(1).unwrap()
    }

    /// A volume of 32 GiB as 10+4.
    fn coded(counter: u32) -> (VolumeRecord, LayoutRecord) {
        let (volume, code, length) = (VolumeId::new(counter, own()).unwrap(), ReplicaCode::NONE, 32 << 30);
        let (generation, never) = (FileGeneration(1), Timestamp::ZERO);
        let node = |index: u32| NodeId(1 + (counter + index) % NODES);
        let (datacenter, first_key) = (own(), NeedleKey(5));
        let segment =
            Segment { datacenter, first_key, needles: 1, index_position: 64, length: length / 10, hash: [7; 32] };
        let (ratio, segments) = (Ratio::new(10, 4).unwrap(), vec![segment; 14]);
        let coding =
            Some(Coding { ratio, generation, code, length, newest: never, built: never, segments, remote: None });
        let id = LayoutId { shared: 0, local: 1, random: 9 };
        let place = |index: u8| SegmentPlace { index, node: node(index.into()), is_complete: true, former: None };
        let layout = Layout { volume, id, datacenters: vec![own()], coding };
        let placed =
            PlacedLayout { layout, places: (0..14).map(place).collect(), is_confirmed: true, checked: Vec::new() };
        let record = VolumeRecord {
            id: volume,
            code,
            state: VolumeState::Sealed,
            epoch: Epoch(2),
            generation,
            primary: node(0),
            secondaries: (1..5).map(node).collect(),
            mirrors: Vec::new(),
            sealed_length: Some(length),
            created: never,
            filling: Vec::new(),
            is_default: true,
            least_code: None,
        };
        (record, LayoutRecord { layouts: vec![placed], released: id, ..LayoutRecord::new(volume) })
    }

    fn datacenter(volumes: u32) -> (Registry, RepairState) {
        let mut registry = Registry::default();
        for (record, layouts) in (1..=volumes).map(coded) {
            registry.layouts.insert(record.id, Arc::new(layouts));
            registry.volumes.push(record);
        }
        let node =
            |id| (NodeId(id), RepairNode { rack: format!("r{id}"), free_bytes: 1 << 50, ..RepairNode::default() });
        (registry, RepairState { nodes: (1..=NODES).map(node).collect(), balances: true, ..RepairState::default() })
    }

    fn idle_in(registry: &Registry, state: &RepairState, now: Instant) -> IdlePlan {
        let mut idle = IdlePlan::default();
        assert!(!idle.holds(registry, &Codes::unknown(), state, now));
        let (_, steps, layouts) = plan(registry, &Codes::unknown(), state.clone(), &BTreeSet::new());
        assert_eq!((steps, layouts), (Vec::new(), Vec::new()));
        idle.found_nothing(registry, &Codes::unknown(), state.clone(), now);
        idle
    }

    fn change(registry: &mut Registry, at: usize, change: impl FnOnce(&mut VolumeRecord)) {
        change(&mut registry.volumes[at]);
        registry.state.registry_version += 1;
        registry.changed.add(registry.state.registry_version, registry.volumes[at].id);
    }

    #[test]
    fn an_idle_step_does_not_look_at_the_volumes() {
        let volumes = if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { 300_000 } else { 28_000 };
        let ((mut registry, state), began) = (datacenter(volumes), Instant::now());
        let mut idle = idle_in(&registry, &state, began);
        let whole = began.elapsed();
        let mut step = |at| {
            change(&mut registry, at, |_| ());
            let now = Instant::now();
            assert!(idle.holds(&registry, &Codes::unknown(), &state, began));
            now.elapsed()
        };
        let mut steps: Vec<Duration> = (0..21).map(&mut step).collect();
        steps.sort_unstable();
        println!("{volumes} volumes: a whole plan takes {whole:?}, a step after one change {:?}", steps[10]);
        assert!(steps[10] < Duration::from_millis(10) && steps[10] * 20 < whole, "{steps:?} against {whole:?}");
    }

    #[test]
    fn what_needs_repair_is_planned_at_once_and_other_changes_later() {
        type Change = fn(&mut Registry, &mut RepairState);
        fn node(state: &mut RepairState) -> &mut RepairNode {
            state.nodes.get_mut(&NodeId(3)).unwrap()
        }
        let cases: [(Change, [bool; 2]); 10] = [
            (|_, _| (), [true, true]),
            (|registry, _| change(registry, 5, |_| ()), [true, false]),
            (|_, state| node(state).free_bytes /= 2, [true, false]),
            (|registry, _| change(registry, 5, |record| record.secondaries.truncate(1)), [false, false]),
            (|registry, _| registry.changed = crate::state::changes::ChangedVolumes::after(9), [false, false]),
            (|registry, _| registry.repair.paused = true, [false, false]),
            (|_, state| node(state).standing = Standing::Missed, [false, false]),
            (|_, state| node(state).draining = true, [false, false]),
            (|_, state| node(state).free_bytes = 0, [false, false]),
            (|_, state| state.balances = false, [false, false]),
        ];
        for (number, (change, expected)) in cases.into_iter().enumerate() {
            let ((mut registry, mut state), now) = (datacenter(40 * NODES), Instant::now());
            let mut idle = idle_in(&registry, &state, now);
            change(&mut registry, &mut state);
            let holds = [0, 3600]
                .map(|seconds| idle.holds(&registry, &Codes::unknown(), &state, now + Duration::from_secs(seconds)));
            assert_eq!(holds, expected, "case {number}");
        }
    }
}
