//! Tests the repair planner with fixed examples, and with random datacenters that are repaired step by step.

use meridian_types::DatacenterId;
use proptest::prelude::*;

use super::*;
use crate::{LocalSet, Node, Policy, ReportedFile, Tree};

const BUDGET: RepairBudget = RepairBudget { copies_max: 4, copies_per_disk_max: 2, moves_max: 2 };
const SIZE: u64 = 100;

fn own() -> DatacenterId {
    DatacenterId::new(1).unwrap()
}

fn volume(counter: u32, datacenter: u8) -> VolumeId {
    VolumeId::new(counter, DatacenterId::new(datacenter).unwrap()).unwrap()
}

fn node(rack: &str, standing: Standing) -> RepairNode {
    RepairNode { rack: rack.to_owned(), standing, free_bytes: 10 * SIZE, ..RepairNode::default() }
}

/// A state with one live node for each entry of `racks`. The nodes are numbered from 1.
fn live(racks: &[&str]) -> RepairState {
    let nodes = racks.iter().enumerate().map(|(place, rack)| (NodeId(place as u32 + 1), node(rack, Standing::Live)));
    RepairState { nodes: nodes.collect(), ..RepairState::default() }
}

fn sealed(counter: u32, code: &str, replicas: &[u32]) -> RepairVolume {
    RepairVolume {
        stubs: None,
        has_segments: false,
        ignores_racks: false,
        volume: volume(counter, 1),
        code: code.parse().unwrap(),
        stage: RepairStage::Sealed { size_bytes: SIZE },
        replicas: replicas.iter().copied().map(NodeId).collect(),
    }
}

fn set_standing(state: &mut RepairState, node: u32, standing: Standing) {
    state.nodes.get_mut(&NodeId(node)).unwrap().standing = standing;
}

/// The report of another datacenter that has `intact_bytes` of the volume with this counter.
fn mirrored(counter: u32, intact_bytes: u64) -> FileCensus {
    let (volume, node) = (volume(counter, 1), NodeId(1));
    let file = ReportedFile {
        volume,
        node,
        length_bytes: SIZE,
        intact_bytes,
        needles: 1,
        deletes: 0,
        has_lost_bytes: false,
        segment: None,
    };
    let mut census = FileCensus::default();
    census.add_report(DatacenterId::new(2).unwrap(), [file]);
    census
}

#[test]
fn repair_waits_for_a_silent_node_only_if_the_mirror_is_reported_as_complete() {
    let mut state = live(&["a", "a", "a"]);
    state.volumes = vec![sealed(1, "101", &[1, 2])];
    set_standing(&mut state, 1, Standing::Silent);
    let copy = RepairStep::Copy { volume: volume(1, 1), replaces: NodeId(1), to: NodeId(3), primary: NodeId(2) };
    assert_eq!(plan_repair(&state, BUDGET), [copy], "the mirror was never made");
    state.elsewhere = mirrored(1, SIZE - 1);
    assert_eq!(plan_repair(&state, BUDGET), [copy], "the mirror is incomplete");
    state.elsewhere = mirrored(1, SIZE);
    assert_eq!(plan_repair(&state, BUDGET), []);
}

#[test]
fn a_replica_is_copied_when_its_node_is_gone_or_earlier_if_only_one_copy_is_left() {
    let mut state = live(&["a", "a", "a"]);
    state.volumes = vec![sealed(1, "101", &[1, 2]), sealed(2, "001", &[2, 1])];
    state.elsewhere = mirrored(1, SIZE);
    assert_eq!(plan_repair(&state, BUDGET), []);
    set_standing(&mut state, 1, Standing::Missed);
    assert_eq!(plan_repair(&state, BUDGET), []);
    let copy = |counter| RepairStep::Copy {
        volume: volume(counter, 1),
        replaces: NodeId(1),
        to: NodeId(3),
        primary: NodeId(2),
    };
    set_standing(&mut state, 1, Standing::Silent);
    assert_eq!(plan_repair(&state, BUDGET), [copy(2)], "volume 1 can wait, because it has a mirror");
    set_standing(&mut state, 1, Standing::Gone);
    assert_eq!(plan_repair(&state, BUDGET), [copy(2), copy(1)], "fewer copies must mean higher priority");
    state.copies = vec![RunningCopy { volume: volume(2, 1), replaces: NodeId(1), to: NodeId(3) }];
    let one = RepairBudget { copies_per_disk_max: 1, moves_max: 1, ..BUDGET };
    assert_eq!(plan_repair(&state, one), []);
    set_standing(&mut state, 1, Standing::Live);
    assert_eq!(plan_repair(&state, BUDGET), [RepairStep::Cancel { volume: volume(2, 1), to: NodeId(3) }]);
}

#[test]
fn a_node_with_four_disks_receives_four_times_as_many_copies() {
    let copies = [1, 4].map(|disks| {
        let mut state = live(&["r1", "r1", "r1"]);
        state.nodes.values_mut().for_each(|node| node.disks = disks);
        state.volumes = (1..100).map(|counter| sealed(counter, "001", &[1, 2])).collect();
        set_standing(&mut state, 1, Standing::Gone);
        plan_repair(&state, RepairBudget::of_disks(2 * disks)).len()
    });
    assert_eq!(copies, [4, 16]);
}

#[test]
fn open_volumes_of_an_absent_node_are_sealed_but_a_single_replica_volume_waits_until_the_node_is_lost() {
    let mut state = live(&["a", "a", "a"]);
    let open = |counter, code, replicas| RepairVolume { stage: RepairStage::Open, ..sealed(counter, code, replicas) };
    state.volumes = vec![open(1, "001", &[1, 2]), open(2, "001", &[2, 1]), open(3, "100", &[1])];
    let seal = |counter| RepairStep::Seal { volume: volume(counter, 1) };
    set_standing(&mut state, 1, Standing::Missed);
    assert_eq!(plan_repair(&state, BUDGET), [seal(1)]);
    set_standing(&mut state, 1, Standing::Gone);
    assert_eq!(plan_repair(&state, BUDGET), [seal(1), seal(2)]);
    state.nodes.get_mut(&NodeId(1)).unwrap().lost = true;
    assert_eq!(plan_repair(&state, BUDGET), [seal(1), seal(2), seal(3)]);
}

#[test]
fn only_growing_mirrors_leave_a_silent_node_and_complete_mirrors_move_back_when_the_node_returns() {
    let mut state = live(&["a", "a"]);
    let mirror = |counter, stage| RepairMirror { volume: volume(counter, 2), node: NodeId(1), stage };
    state.mirrors = vec![mirror(1, MirrorStage::Growing { caught_up: true }), mirror(2, MirrorStage::Whole)];
    let moved =
        |counter, from, to| RepairStep::MoveMirror { volume: volume(counter, 2), from: NodeId(from), to: NodeId(to) };
    for standing in [Standing::Missed, Standing::Silent] {
        set_standing(&mut state, 1, standing);
        assert_eq!(plan_repair(&state, BUDGET), [moved(1, 1, 2)], "{standing:?}");
    }
    set_standing(&mut state, 1, Standing::Gone);
    assert_eq!(plan_repair(&state, BUDGET), [moved(1, 1, 2), moved(2, 1, 2)]);
    state.mirrors = vec![RepairMirror { node: NodeId(2), ..mirror(2, MirrorStage::FetchedAgain) }];
    state.replaced = vec![ReplacedFile { volume: volume(2, 2), node: NodeId(1), whole: true, dropped: false }];
    assert_eq!(plan_repair(&state, BUDGET), []);
    set_standing(&mut state, 1, Standing::Live);
    assert_eq!(plan_repair(&state, BUDGET), [moved(2, 2, 1)]);
    state.mirrors[0].stage = MirrorStage::Whole;
    assert_eq!(plan_repair(&state, BUDGET), [RepairStep::Drop { volume: volume(2, 2), node: NodeId(1) }]);
}

#[test]
fn all_data_is_moved_off_a_leaving_or_draining_node() {
    let mut state = live(&["a", "a", "a"]);
    let leaving = state.nodes.get_mut(&NodeId(1)).unwrap();
    (leaving.draining, leaving.leaving) = (true, true);
    state.volumes =
        vec![sealed(1, "001", &[1, 2]), RepairVolume { stage: RepairStage::Open, ..sealed(2, "000", &[1]) }];
    let mirror = |counter, stage| RepairMirror { volume: volume(counter, 2), node: NodeId(1), stage };
    state.mirrors = vec![mirror(1, MirrorStage::Growing { caught_up: true }), mirror(2, MirrorStage::Whole)];
    let moved = |counter, to| RepairStep::MoveMirror { volume: volume(counter, 2), from: NodeId(1), to: NodeId(to) };
    let (copied, to) = (volume(1, 1), NodeId(3));
    let copy = RepairStep::Copy { volume: copied, replaces: NodeId(1), to, primary: NodeId(2) };
    let seal = RepairStep::Seal { volume: volume(2, 1) };
    assert_eq!(plan_repair(&state, BUDGET), [seal, moved(1, 2), moved(2, 3), copy]);
    state.nodes.get_mut(&NodeId(1)).unwrap().leaving = false;
    assert_eq!(plan_repair(&state, BUDGET), [seal, moved(1, 2), moved(2, 3), copy], "a drain must empty it too");
    state.volumes[1] = RepairVolume { stage: RepairStage::Open, ..sealed(2, "002", &[1, 2, 3]) };
    assert_eq!(plan_repair(&state, BUDGET), [moved(1, 2), moved(2, 3), copy], "a drain must not stop the writes");
}

#[test]
fn data_moves_to_a_new_node_until_the_nodes_are_balanced() {
    let mut state = live(&["a", "a", "a"]);
    state.volumes = (1..=8).map(|counter| sealed(counter, "000", &[1 + counter % 2])).collect();
    let mirror = |counter| RepairMirror { volume: volume(counter, 2), node: NodeId(1), stage: MirrorStage::Whole };
    state.mirrors = (1..=6).map(mirror).collect();
    assert_eq!(plan_repair(&state, BUDGET), [], "data moved although `balances` is false");
    state.balances = true;
    let mut datacenter = Datacenter { state, steps: 0 };
    loop {
        let steps = plan_repair(&datacenter.state, BUDGET);
        if steps.is_empty() {
            break;
        }
        steps.into_iter().for_each(|step| datacenter.take(step));
        datacenter.settle();
    }
    let count = |node| {
        let replicas = datacenter.state.volumes.iter().filter(|volume| volume.replicas.contains(&NodeId(node)));
        (replicas.count(), datacenter.state.mirrors.iter().filter(|mirror| mirror.node == NodeId(node)).count())
    };
    assert!((1..=3).all(|node| (2..=3).contains(&count(node).0) && count(node).1 == 2), "{:#?}", datacenter.state);
}

/// Models how the control group and the nodes execute steps.
struct Datacenter {
    state: RepairState,
    steps: usize,
}

impl Datacenter {
    fn whole(&self, replicas: &[NodeId]) -> usize {
        replicas.iter().filter(|node| Planner::new(&self.state).is_whole(**node)).count()
    }

    fn replicas(&mut self, id: VolumeId) -> &mut RepairVolume {
        self.state.volumes.iter_mut().find(|volume| volume.volume == id).unwrap()
    }

    /// Applies one step to the state. In this model, a copy completes immediately.
    fn take(&mut self, step: RepairStep) {
        self.steps += 1;
        match step {
            RepairStep::Seal { volume } => self.replicas(volume).stage = RepairStage::Sealed { size_bytes: SIZE },
            RepairStep::Cancel { volume, to } => panic!("a copy of {volume} to {to} is cancelled without a fault"),
            RepairStep::MoveMirror { volume, from, to } => {
                let mirror = self.state.mirrors.iter_mut().find(|mirror| mirror.volume == volume).unwrap();
                assert!(mirror.node == from && from != to);
                let whole = mirror.stage == MirrorStage::Whole;
                mirror.node = to;
                mirror.stage = match mirror.stage {
                    MirrorStage::Growing { .. } => MirrorStage::Growing { caught_up: false },
                    MirrorStage::Whole | MirrorStage::FetchedAgain => MirrorStage::FetchedAgain,
                };
                self.state.replaced.retain(|file| (file.volume, file.node) != (volume, to));
                self.state.replaced.push(ReplacedFile { volume, node: from, whole, dropped: false });
            }
            RepairStep::Remove { volume, node, .. } => panic!("{volume} has no surplus replica on {node}"),
            RepairStep::Drop { volume, node } => {
                let holders = self.state.volumes.iter().filter(|other| other.volume == volume);
                assert!(!holders.flat_map(|volume| &volume.replicas).any(|holder| *holder == node));
                self.state.replaced.retain(|file| (file.volume, file.node) != (volume, node));
            }
            RepairStep::Copy { volume, replaces, to, primary } => {
                let before = self.replicas(volume).replicas.clone();
                assert!(before.contains(&replaces) && !before.contains(&to));
                let mut after: Vec<NodeId> = before.iter().copied().filter(|node| *node != replaces).collect();
                after.push(to);
                after.sort_by_key(|node| *node != primary);
                assert!(after[0] == primary);
                assert!(self.whole(&after) >= self.whole(&before), "{volume}: {before:?} became {after:?}");
                self.replicas(volume).replicas = after;
                self.state.replaced.push(ReplacedFile { volume, node: replaces, whole: true, dropped: false });
            }
        }
    }

    /// Lets every mirror finish fetching its bytes.
    fn settle(&mut self) {
        for mirror in &mut self.state.mirrors {
            mirror.stage = match mirror.stage {
                MirrorStage::Growing { .. } => MirrorStage::Growing { caught_up: true },
                MirrorStage::Whole | MirrorStage::FetchedAgain => MirrorStage::Whole,
            };
        }
    }

    fn tree(&self) -> Tree {
        let mut tree = Tree::default();
        tree.add_datacenter(own(), "dc-a".parse().unwrap());
        for (id, node) in &self.state.nodes {
            let usable = Node { live: node.standing == Standing::Live && !node.draining, free_bytes: node.free_bytes };
            tree.add_node(own(), &node.rack, *id, usable).unwrap();
        }
        tree
    }
}

/// Random datacenters of up to three racks. The volumes are placed correctly, and then some nodes fail or are drained.
fn datacenters() -> impl Strategy<Value = RepairState> {
    let standing = prop_oneof![4 => Just(Standing::Live), 1 => Just(Standing::Silent), 2 => Just(Standing::Gone)];
    let drains = prop_oneof![17 => Just((false, false)), 2 => Just((true, false)), 1 => Just((true, true))];
    let nodes = prop::collection::vec((0..3u8, standing, drains), 1..9);
    let codes = prop::sample::select(vec!["000", "100", "001", "010", "002", "011", "020", "101", "210", "012"]);
    let volumes = prop::collection::vec((codes, any::<prop::sample::Index>()), 0..12);
    let stages = prop_oneof![Just(MirrorStage::Growing { caught_up: true }), Just(MirrorStage::Whole)];
    let mirrors = prop::collection::vec((any::<prop::sample::Index>(), stages), 0..8);
    (nodes, volumes, mirrors, any::<bool>()).prop_map(|(nodes, volumes, mirrors, balances)| {
        let racks: Vec<String> = nodes.iter().map(|(rack, ..)| format!("r{rack}")).collect();
        let racks: Vec<&str> = racks.iter().map(String::as_str).collect();
        let mut state = live(&racks);
        let tree = Datacenter { state: state.clone(), steps: 0 }.tree();
        let at = |index: prop::sample::Index| NodeId(index.index(nodes.len()) as u32 + 1);
        for (counter, (code, primary)) in (1..).zip(volumes) {
            let policy = Policy::new(code.parse().unwrap(), 0);
            let placed = policy.select_local(&tree, own(), Some(at(primary)));
            let Ok(LocalSet { primary, secondaries }) = placed else { continue };
            let replicas: Vec<u32> = [primary].into_iter().chain(secondaries).map(|node| node.0).collect();
            state.volumes.push(sealed(counter, code, &replicas));
        }
        for (counter, (holder, stage)) in (1..).zip(mirrors) {
            state.mirrors.push(RepairMirror { volume: volume(counter, 2), node: at(holder), stage });
        }
        for (node, (_, standing, draining)) in state.nodes.values_mut().zip(nodes) {
            (node.standing, (node.draining, node.leaving)) = (standing, draining);
        }
        state.balances = balances;
        state
    })
}

/// Random datacenters to which some empty nodes were just added. The other nodes hold volumes of many sizes.
fn grown_datacenters() -> impl Strategy<Value = RepairState> {
    let codes = prop::sample::select(vec![("000", 1), ("100", 1), ("001", 2), ("002", 3)]);
    let volumes = prop::collection::vec((codes, 1..=SIZE, 0..8usize), 20..80);
    (3..7usize, 1..4usize, volumes).prop_map(|(before, added, volumes)| {
        let mut state = live(&vec!["a"; before + added]);
        for (counter, ((code, copies), size_bytes, first)) in (1..).zip(volumes) {
            let replicas: Vec<u32> = (0..copies).map(|place| ((first + place) % before) as u32 + 1).collect();
            let stage = RepairStage::Sealed { size_bytes };
            state.volumes.push(RepairVolume { stage, ..sealed(counter, code, &replicas) });
        }
        state.balances = true;
        state
    })
}

proptest! {
    // `make chaos-cores` sets PROPTEST_CASES=100000.
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases.max(4_000)))]

    #[test]
    fn after_adding_nodes_each_node_is_within_15_percent_or_one_volume_of_the_mean(state in grown_datacenters()) {
        let steps_max = 40 * state.volumes.len();
        let mut datacenter = Datacenter { state, steps: 0 };
        loop {
            let steps = plan_repair(&datacenter.state, BUDGET);
            if steps.is_empty() {
                break;
            }
            steps.into_iter().for_each(|step| datacenter.take(step));
            prop_assert!(datacenter.steps <= steps_max, "repair does not terminate: {:#?}", datacenter.state);
        }
        let held: Vec<u64> = Planner::new(&datacenter.state).held_bytes().into_values().collect();
        let mean = held.iter().sum::<u64>() / held.len() as u64;
        let is_even = |bytes: &u64| bytes.abs_diff(mean) <= (mean * 15 / 100).max(SIZE);
        prop_assert!(held.iter().all(is_even), "{held:?} of {:#?}", datacenter.state.volumes);
    }

    #[test]
    fn repair_terminates_and_meets_every_replica_code_that_can_be_met(state in datacenters()) {
        let steps_max = 8 * (state.volumes.len() + state.mirrors.len());
        let mut datacenter = Datacenter { state, steps: 0 };
        loop {
            let steps = plan_repair(&datacenter.state, BUDGET);
            prop_assert_eq!(&steps, &plan_repair(&datacenter.state, BUDGET));
            if steps.is_empty() {
                break;
            }
            steps.into_iter().for_each(|step| datacenter.take(step));
            datacenter.settle();
            prop_assert!(datacenter.steps <= steps_max, "repair does not terminate: {:#?}", datacenter.state);
        }
        let tree = datacenter.tree();
        let planner = Planner::new(&datacenter.state);
        for volume in &datacenter.state.volumes {
            let (primary, secondaries) = (volume.replicas[0], volume.replicas[1..].to_vec());
            let policy = Policy::new(volume.code, 0);
            let is_met = policy.validate_local(&tree, own(), &LocalSet { primary, secondaries }).is_ok();
            let has_source = volume.code.other_datacenters() > 0
                || volume.replicas.iter().any(|node| planner.is_whole(*node));
            // Repair may wait for a silent node, because such a node is expected to return.
            let waits = volume.replicas.iter().any(|node| planner.standing(*node) == Standing::Silent);
            let can_be_met = policy.select_local(&tree, own(), None).is_ok();
            prop_assert!(is_met || !has_source || waits || !can_be_met, "{volume:?} of {:#?}", datacenter.state.nodes);
        }
        for mirror in &datacenter.state.mirrors {
            let is_stuck = !datacenter.state.nodes.keys().any(|node| planner.takes_copies(*node));
            let stays = planner.standing(mirror.node) < Standing::Gone && !planner.is_draining(mirror.node);
            prop_assert!(stays || is_stuck, "{mirror:?}");
        }
    }
}

#[test]
fn a_changed_code_adds_and_removes_replicas() {
    let steps = |racks: &[&str], volume: RepairVolume, free_bytes| {
        let mut state = RepairState { volumes: vec![volume], ..live(racks) };
        state.nodes.values_mut().for_each(|node| node.free_bytes = free_bytes);
        plan_repair(&state, RepairBudget::of_disks(1))
    };
    let (id, [first, second]) = (volume(1, 1), [1, 2].map(NodeId));
    let added = [RepairStep::Copy { volume: id, replaces: second, to: second, primary: first }];
    assert_eq!(steps(&["a", "a"], sealed(1, "001", &[1]), 10 * SIZE), added);
    assert_eq!(steps(&["a", "a"], sealed(1, "001", &[1]), SIZE), [], "no room would be left for clients");
    let removed = [RepairStep::Remove { volume: id, node: second, primary: first }];
    assert_eq!(steps(&["a", "a"], sealed(1, "000", &[1, 2]), 10 * SIZE), removed);

    let in_any_racks = |replicas| RepairVolume { ignores_racks: true, ..sealed(1, "001", replicas) };
    assert_eq!(steps(&["a", "b", "b"], in_any_racks(&[1]), 10 * SIZE), added);
    assert_eq!(steps(&["a", "b", "b"], in_any_racks(&[1, 2]), 10 * SIZE), []);
}

#[test]
fn the_last_datacenter_keeps_two_files_of_what_it_has_inherited() {
    let (inherited, [first, second, third]) = (volume(1, 2), [1, 2, 3].map(NodeId));
    let heritage = Some(Heritage { is_last: true, ..Heritage::default() });
    let mut state = RepairState { heritage, ..live(&["a", "a", "a"]) };
    let plan = |state: &RepairState| plan_repair(state, RepairBudget::of_disks(3));
    state.mirrors = vec![RepairMirror { volume: inherited, node: first, stage: MirrorStage::Whole }];
    assert_eq!(plan(&state), [RepairStep::MoveMirror { volume: inherited, from: first, to: second }]);

    state.replaced = vec![ReplacedFile { volume: inherited, node: first, whole: true, dropped: false }];
    for stage in [MirrorStage::FetchedAgain, MirrorStage::Whole] {
        state.mirrors = vec![RepairMirror { volume: inherited, node: second, stage }];
        assert_eq!(plan(&state), [], "the former file stays");
    }
    state.nodes.get_mut(&first).unwrap().standing = Standing::Gone;
    assert_eq!(plan(&state), [RepairStep::MoveMirror { volume: inherited, from: second, to: third }]);
    state.heritage = None;
    assert_eq!(plan(&state), [RepairStep::Drop { volume: inherited, node: first }]);
}

#[test]
fn an_inherited_file_replaces_a_lost_replica_and_a_complete_one_only_if_it_is_intact() {
    let mut state = live(&["a", "a", "a", "a"]);
    let replaced = |state: &RepairState, replicas: &[u32], is_intact| match plan_takeover(
        state,
        &sealed(1, "001", replicas),
        NodeId(4),
        is_intact,
    )? {
        RepairStep::Copy { replaces, .. } => Some(replaces.0),
        step => panic!("{step:?}"),
    };
    assert_eq!(replaced(&state, &[2, 3], true), Some(3));
    assert_eq!(replaced(&state, &[2, 3], false), None);
    assert_eq!(replaced(&state, &[2], false), Some(4), "it is added");
    state.nodes.get_mut(&NodeId(1)).unwrap().lost = true;
    assert_eq!(replaced(&state, &[1, 2], false), Some(1));
}

#[test]
fn an_inherited_file_does_not_put_both_replicas_into_one_rack() {
    let state = live(&["a", "b", "b"]);
    let step = plan_takeover(&state, &sealed(1, "010", &[2, 1]), NodeId(3), true);
    assert!(matches!(step, Some(RepairStep::Copy { replaces: NodeId(2), .. })), "{step:?}");
}
