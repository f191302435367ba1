//! What a seed does: the settings of its cluster, and rounds of steps that run at the same time.
//!
//! Each seed first draws which workloads, faults and commands it uses at all, because a small set reaches deeper than
//! all at once (Groce et al.: "Swarm testing", 2012).
//!
//! Invariant: each step has a seed of its own, so dropping a step does not change what the others choose.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use meridian_env::Random;
use meridian_types::FeatureLevel;

/// The length of a day in lifecycle rules.
pub const DAY: Duration = Duration::from_secs(6);

/// How long before a fault its own client begins.
const LEAD: Duration = Duration::from_secs(3);

/// A section of `node.toml`, a key and its value.
pub type NodeOption = (&'static str, &'static str, u64);
/// Makes a node behave as one of the next release.
pub const NEXT_RELEASE: NodeOption = ("node", "test_only_feature_level", FeatureLevel::ARTIFICIAL.0 as u64);
const SMALL_CODED_VOLUMES: NodeOption = ("limits", "coded_kib_min", 1);
/// A cache would hide a loss. So nodes have none unless their plan says so, and never during the final checks.
pub const NO_CACHE: NodeOption = ("limits", "object_cache_mib", 0);
pub const SMALL_CACHE: NodeOption = ("limits", "object_cache_mib", 2);
const EARLY_PROTECTED_MOVES: NodeOption = ("timing", "protected_move_ms", 2000);
const EARLY_REMOTE_DELETES: NodeOption = ("timing", "remote_delete_ms", 3000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Workload {
    Registers,
    HomeRegisters,
    ExpiringRegisters,
    LimitedRegisters,
    DriveRegisters,
    Versions,
    Renames,
    Conflicts,
    Archive,
    Blobs,
    Buckets,
    /// A plan has at most one of these two, in addition to the others.
    #[value(skip)]
    Moments,
    #[value(skip)]
    VersionedMoments,
    /// It is drawn last, so it does not change the rest of a plan.
    #[value(skip)]
    Vdisks,
    /// These are drawn after all others.
    #[value(skip)]
    Names,
    #[value(skip)]
    Commits,
    #[value(skip)]
    FailoverCommits,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    Restart,
    Kill,
    PowerCut,
    CrashLoop,
    Pause,
    Suspend,
    CutOff,
    CutOneWay,
    CutOnePair,
    CutOnePort,
    Flap,
    Loss,
    Corruption,
    Delay,
    Throttle,
    Reset,
    ClockSkew,
    ClockJump,
    ClockDrift,
    DiskStall,
    DiskError,
    DiskFull,
    Cloud,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    AddNode,
    RemoveNode,
    DrainNode,
    ReplaceLostNode,
    RestoreOldDisk,
    AddDatacenter,
    RemoveDatacenter,
    ForgetDatacenter,
    RebuildDatacenter,
    MoveHome,
    FlipBit,
    ServeWhileCutOff,
    TrustStatus,
    Upgrade,
    Drill,
    ChangeBackups,
    RotateSecret,
    ChangeRemote,
    AddDisks,
    ReplaceDisks,
    UnplugDisk,
    LoseDisk,
    UseClass,
    NameDatacenters,
    ChangeLayout,
    ChangeTier,
    Transition,
    TakeOverHome,
    ChangeOwner,
    StopAnAttacker,
    FillDisks,
    LoseTwoNodes,
    RecoverMajority,
    ActFromAfar,
    EnlargeSettings,
    /// Gives a cluster that has begun as a server the shape of its settings.
    Grow,
    ReplaceNode,
    DestroyOne,
    GiveUpIntact,
    RestartWhenAllowed,
    StartWithWrongDate,
}

impl Operation {
    /// What happens to the hardware of a cluster. A loss often follows at once. Repetitions are weights.
    const RESIZING: &[Self] = &[
        Self::AddNode,
        Self::ReplaceNode,
        Self::ReplaceLostNode,
        Self::ReplaceLostNode,
        Self::RemoveNode,
        Self::AddDatacenter,
        Self::RemoveDatacenter,
        Self::RebuildDatacenter,
        Self::RebuildDatacenter,
        Self::AddDisks,
        Self::DestroyOne,
    ];
    /// Operations that affect each other. A seed takes its operations from one group, or from all.
    const GROUPS: [&[Self]; 8] = [
        Self::RESIZING,
        &[Self::GiveUpIntact, Self::ReplaceNode, Self::DestroyOne, Self::RestartWhenAllowed, Self::StartWithWrongDate],
        &[
            Self::AddNode,
            Self::RemoveNode,
            Self::DrainNode,
            Self::ReplaceLostNode,
            Self::RestoreOldDisk,
            Self::LoseTwoNodes,
            Self::RecoverMajority,
        ],
        &[
            Self::AddDatacenter,
            Self::RebuildDatacenter,
            Self::MoveHome,
            Self::RotateSecret,
            Self::ChangeRemote,
            Self::ChangeOwner,
            Self::StopAnAttacker,
        ],
        &[
            Self::RemoveDatacenter,
            Self::ForgetDatacenter,
            Self::RebuildDatacenter,
            Self::UseClass,
            Self::NameDatacenters,
        ],
        &[Self::ServeWhileCutOff, Self::Drill, Self::MoveHome, Self::TakeOverHome, Self::ActFromAfar],
        &[Self::TrustStatus, Self::FlipBit, Self::DrainNode, Self::LoseTwoNodes],
        &[Self::AddDisks, Self::ReplaceDisks, Self::UnplugDisk, Self::LoseDisk, Self::UseClass, Self::FillDisks],
    ];

    /// Whether the operation checks something that holds only without other faults.
    fn needs_calm(self) -> bool {
        matches!(
            self,
            Self::ServeWhileCutOff
                | Self::TrustStatus
                | Self::FlipBit
                | Self::LoseTwoNodes
                | Self::RecoverMajority
                | Self::GiveUpIntact
                | Self::StartWithWrongDate
        )
    }

    /// Whether it runs beside other operations. The others wait for each other.
    pub fn runs_beside(self) -> bool {
        matches!(
            self,
            Self::Transition | Self::ChangeLayout | Self::ChangeTier | Self::ChangeBackups | Self::EnlargeSettings
        )
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Action {
    Client(Workload),
    Fault(Fault),
    Operator(Operation),
}

#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub number: usize,
    /// The time after the start of the round.
    pub begins: Duration,
    pub lasts: Duration,
    pub action: Action,
    pub seed: u64,
}

impl Step {
    /// Whether it is an operation that begins only when no other one runs.
    pub fn waits_its_turn(&self) -> bool {
        matches!(self.action, Action::Operator(operation) if !operation.runs_beside())
    }
}

/// How a cluster begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// `init --replication`, with the further copies in other datacenters, in other racks, and in the same rack.
    Code([u64; 3]),
    /// `init` without a replica code.
    Init,
    /// `meridian server`. The cluster has one node until it grows.
    Server,
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub origin: Origin,
    pub datacenters: u64,
    /// The nodes and the racks of each datacenter.
    pub nodes: u64,
    pub racks: u64,
    /// The disks that the first node has before it gets data, as a server with that many directories.
    pub first_disks: u64,
    /// Nothing is set but durations: no partitions, no cache, no class and no layout.
    pub is_plain: bool,
    pub partitions: u64,
    /// The delay between datacenters, one way.
    pub distance_ms: u64,
    pub options: Vec<NodeOption>,
}

impl Settings {
    pub const SHORT_WAITS: [NodeOption; 5] = [
        ("lifecycle", "day_seconds", DAY.as_secs()),
        ("timing", "read_grace_ms", 3000),
        ("timing", "reclaim_retry_ms", 3000),
        ("timing", "silent_after_ms", 10_000),
        ("timing", "stop_notice_ms", 0),
    ];

    pub fn partitions(self, partitions: u64) -> Self {
        Self { partitions, ..self }
    }

    /// That many partitions, each in a raft group of its own.
    pub fn groups(self, groups: u64) -> Self {
        self.partitions(groups).with("cluster", "groups", groups)
    }

    pub fn auto(self) -> Self {
        Self { origin: Origin::Init, ..self }
    }

    pub fn code(self, code: [u64; 3]) -> Self {
        Self { origin: Origin::Code(code), racks: if code[1] > 0 { self.nodes } else { 1 }, ..self }
    }

    pub fn with(mut self, section: &'static str, key: &'static str, value: u64) -> Self {
        self.options.retain(|option| option.1 != key);
        self.options.push((section, key, value));
        self
    }

    fn draw(random: &mut Random, shape: Option<(u64, u64)>) -> Self {
        let is_server = random.chance(500);
        let is_plain = random.chance(333);
        // Small clusters are more frequent, because they run many times faster.
        let drawn = match random.below(32) {
            _ if (is_server || is_plain) && random.chance(400) => {
                *pick(random, &[(1, 2), (1, 3), (1, 3), (1, 4), (2, 2)])
            }
            0 => (1, 1),
            1..=4 => (1, 3),
            5 => (1, 5),
            6..=14 => (2, 1),
            15 => (2, 2),
            16..=18 => (2, 3),
            19..=28 => (3, 1),
            29 => (3, 3),
            _ => (4, 1),
        };
        let (datacenters, nodes) = shape.unwrap_or(drawn);
        let remote = (datacenters - 1).min(*pick(random, &[0, 1, 1, 1, 1, 2, 2, 3]));
        let (racks, same_rack) = if nodes == 1 { (0, 0) } else { *pick(random, &[(0, 0), (0, 1), (0, 1), (1, 0)]) };
        let same_rack = if nodes >= 5 && racks == 0 && random.chance(500) { 2 } else { same_rack };
        let mut options = Self::SHORT_WAITS.to_vec();
        for (section, key, values) in [
            ("limits", "volume_size_mib", &[8, 64][..]),
            ("timing", "read_grace_ms", &[1000, 10_000]),
            ("timing", "silent_after_ms", &[4000, 60_000]),
            ("timing", "repair_after_ms", &[60_000]),
            ("timing", "write_ms_max", &[20_000, 60_000]),
            ("log", "retain_bytes", &[8 << 10, 1 << 20]),
        ] {
            if random.chance(500) {
                options.retain(|option| option.1 != key);
                options.push((section, key, *pick(random, values)));
            }
        }
        if random.chance(700) {
            let slow_raft =
                [("raft_heartbeat_ms", 900), ("raft_election_ms_min", 2000), ("raft_election_ms_max", 3000)];
            options.extend(slow_raft.map(|(key, value)| ("timing", key, value)));
        }
        let (partitions, distance_ms) = (*pick(random, &[1, 2, 2, 3, 4, 8]), *pick(random, &[1, 10, 40, 100]));
        options.extend((partitions > 1 && random.chance(300)).then_some(("cluster", "groups", 2)));
        // Groups then split at any moment of a run, and a node that was away needs a copy.
        for (key, values) in [("split_rows", &[3, 10, 30, 100][..]), ("raft_log_entries", &[20, 200])] {
            options.extend(random.chance(600).then(|| ("metadata", key, *pick(random, values))));
        }
        options.retain(|option| !is_plain || option.1.contains("_ms") || option.1.ends_with("_seconds"));
        let settings = Self {
            origin: if is_server { Origin::Server } else { Origin::Init },
            datacenters,
            nodes,
            racks: *pick(random, &[1, 1, nodes.min(2), nodes]),
            first_disks: if is_server { *pick(random, &[1, 1, 2, 4]) } else { 1 },
            is_plain,
            partitions,
            distance_ms,
            options,
        };
        if is_server || is_plain { settings } else { settings.code([remote, racks, same_rack]) }
    }

    /// The replica code, if the operator has named one.
    pub fn named_code(&self) -> Option<[u64; 3]> {
        if let Origin::Code(code) = self.origin { Some(code) } else { None }
    }

    /// The copies of a write in its own datacenter, if that has so many nodes.
    pub fn local_copies(&self, nodes: u64) -> u64 {
        self.named_code().map_or(nodes.min(2), |code| 1 + code[1] + code[2])
    }

    /// The copies of a write in other datacenters, if the cluster has so many.
    pub fn remote_copies(&self, datacenters: u64) -> u64 {
        self.named_code().map_or(datacenters - 1, |code| code[0])
    }

    /// `timing.repair_after_ms`, if it is short enough for a run.
    pub fn repair_after(&self) -> Option<Duration> {
        self.options.iter().find(|option| option.1 == "repair_after_ms").map(|option| Duration::from_millis(option.2))
    }

    /// The options of `init` or `server` that say how data is kept, each after a space.
    pub fn storage_options(&self) -> String {
        let code = self.named_code().map(|[remote, racks, nodes]| format!(" --replication {remote}{racks}{nodes}"));
        let partitions = (!self.is_plain).then(|| format!(" --partitions {}", self.partitions));
        code.into_iter().chain(partitions).collect()
    }

    /// Whether a cluster with these settings can take the operation at all.
    fn allows(&self, operation: Operation) -> bool {
        let local_copies = self.local_copies(self.nodes);
        let remote_copies = self.remote_copies(self.datacenters);
        match operation {
            Operation::UseClass | Operation::NameDatacenters if self.is_plain => false,
            Operation::RestartWhenAllowed => self.nodes >= 3,
            Operation::StartWithWrongDate => self.datacenters == 1,
            Operation::Grow => self.origin == Origin::Server,
            Operation::DestroyOne => self.named_code().is_none(),
            Operation::ReplaceNode => self.named_code().is_none() || self.nodes >= 3,
            Operation::AddNode | Operation::AddDatacenter => self.datacenters * self.nodes <= 6,
            Operation::RemoveNode => self.nodes >= 3 || self.named_code().is_none(),
            Operation::DrainNode => self.nodes >= 3,
            Operation::ReplaceLostNode | Operation::RestoreOldDisk => self.nodes >= 3 && local_copies > 1,
            Operation::FlipBit | Operation::LoseDisk => local_copies > 1,
            Operation::Upgrade | Operation::RotateSecret | Operation::ChangeRemote | Operation::ChangeBackups => true,
            Operation::AddDisks | Operation::ReplaceDisks | Operation::UnplugDisk | Operation::UseClass => true,
            Operation::ChangeLayout
            | Operation::ChangeTier
            | Operation::ChangeOwner
            | Operation::Transition
            | Operation::StopAnAttacker => true,
            Operation::FillDisks | Operation::EnlargeSettings | Operation::GiveUpIntact => true,
            Operation::RecoverMajority => self.nodes == 3 && local_copies == 2 && remote_copies > 0,
            Operation::LoseTwoNodes => self.nodes >= 5 && local_copies > 1 && self.repair_after().is_some(),
            Operation::NameDatacenters | Operation::TakeOverHome | Operation::ActFromAfar => self.datacenters > 1,
            Operation::Drill | Operation::RemoveDatacenter | Operation::MoveHome | Operation::ServeWhileCutOff => {
                self.datacenters > 1
            }
            Operation::ForgetDatacenter | Operation::RebuildDatacenter | Operation::TrustStatus => remote_copies > 0,
        }
    }
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub settings: Settings,
    pub rounds: Vec<Vec<Step>>,
}

impl Plan {
    /// The plan of a seed, with faults from `possible`. `shape` fixes the number of datacenters, and of nodes in each.
    pub fn draw(seed: u64, possible: &[Fault], shape: Option<(u64, u64)>) -> Self {
        let random = &mut Random::new(seed);
        let mut plan = Self { settings: Settings::draw(random, shape), rounds: Vec::new() };
        let mut groups = Operation::GROUPS.map(<[_]>::to_vec).to_vec();
        groups.iter_mut().for_each(|group| group.retain(|operation| plan.settings.allows(*operation)));
        groups.push(groups.concat());
        groups.retain(|group| !group.is_empty());
        let is_safe_by_default = plan.settings.named_code().is_none();
        let group = if is_safe_by_default && random.chance(500) { &groups[0] } else { pick(random, &groups) };
        let is_tuned = !plan.settings.is_plain;
        let operated_per_mille = *pick(random, &[400, 1000, 1000]);
        let upgrade_round = (is_tuned && random.chance(80)).then(|| random.below(2));
        let (workloads, mut faults) = (some_of(random, Workload::value_variants(), 4), some_of(random, possible, 5));
        // Cuts make writes concurrent, which is what most rules are about.
        faults.extend(random.chance(500).then_some(Fault::CutOff));
        let has_transitions = is_tuned && random.chance(350);
        let has_backups = is_tuned && random.chance(300);
        faults.extend(has_backups.then_some(Fault::Cloud));
        let is_coded = is_tuned && random.chance(400);
        plan.settings.options.extend(is_coded.then_some(SMALL_CODED_VOLUMES));
        let is_tiered = is_tuned && random.chance(350);
        plan.settings.options.extend([EARLY_REMOTE_DELETES, EARLY_PROTECTED_MOVES].into_iter().filter(|_| is_tiered));
        faults.extend(is_tiered.then_some(Fault::Cloud));
        for round in 0..random.between(2, 4) {
            plan.rounds.push(Vec::new());
            let length_ms = random.between(10_000, 30_000);
            let operation = random.chance(operated_per_mille).then(|| *pick(random, group));
            let operation = if upgrade_round == Some(round) { Some(Operation::Upgrade) } else { operation };
            let grows = round == 0 && plan.settings.allows(Operation::Grow);
            let operation = if grows { Some(Operation::Grow) } else { operation };
            // A new datacenter would refuse the writes of a class that does not name it.
            let is_closed = plan.steps().any(|it| matches!(it.action, Action::Operator(Operation::NameDatacenters)));
            let operation = operation.filter(|operation| *operation != Operation::AddDatacenter || !is_closed);
            let mut add = |random: &mut Random, action, begins_ms_max, lasts_ms: (u64, u64)| {
                let (begins, lasts) = (random.below(begins_ms_max), random.between(lasts_ms.0, lasts_ms.1));
                plan.add(action, Duration::from_millis(begins), Duration::from_millis(lasts), random.next_u64());
            };
            add(random, Action::Client(Workload::Archive), 1000, (2000, 4000));
            for _ in 0..random.between(1, 4) {
                let workload = *pick(random, &workloads);
                add(random, Action::Client(workload), length_ms / 2, (length_ms / 4, length_ms));
            }
            for _ in 0..if operation.is_some_and(Operation::needs_calm) { 0 } else { random.between(1, 5) } {
                let (fault, longest_ms) =
                    (*pick(random, &faults), *pick(random, &[2000, 10_000, 20_000, 30_000, 70_000]));
                add(random, Action::Fault(fault), length_ms, (100, longest_ms));
            }
            if let Some(operation) = operation {
                add(random, Action::Operator(operation), length_ms, (1000, 20_000));
            }
            let is_resized = operation.is_some_and(|it| grows || Operation::RESIZING.contains(&it));
            // Two of them can give the sides of a cut different rules.
            for _ in 0..if has_transitions { random.between(1, 2) } else { 0 } {
                add(
                    random,
                    Action::Operator(Operation::Transition),
                    length_ms / 2,
                    (length_ms / 2, length_ms + 10_000),
                );
            }
            if is_coded {
                add(random, Action::Operator(Operation::ChangeLayout), length_ms, (100, 10_000));
            }
            if has_backups && (round == 0 || random.chance(400)) {
                add(random, Action::Operator(Operation::ChangeBackups), length_ms / 4, (100, 1000));
            }
            if is_tiered {
                add(random, Action::Operator(Operation::ChangeTier), length_ms, (3000, 15_000));
            }
            let change = plan.rounds[round as usize].iter().copied().find(Step::waits_its_turn);
            if let Some(change) = change.filter(|_| is_resized && is_safe_by_default && random.chance(500)) {
                // It waits for the change, and so it meets the first green status after it.
                let begins = change.begins + Duration::from_millis(100);
                let restarts = plan.settings.nodes >= 3 && random.chance(200);
                let next = if restarts { Operation::RestartWhenAllowed } else { Operation::DestroyOne };
                plan.add(Action::Operator(next), begins, change.lasts, random.next_u64());
            }
            // Most bugs need requests just before a fault or an operation, and during it.
            for step in plan.rounds[round as usize].clone() {
                if !matches!(step.action, Action::Client(_)) {
                    let (client, lasts) = (Action::Client(*pick(random, &workloads)), step.lasts.min(LEAD * 4) + LEAD);
                    plan.add(client, step.begins.saturating_sub(LEAD), lasts, random.next_u64());
                }
            }
        }
        plan.settings.options.extend((is_tuned && random.chance(250)).then_some(SMALL_CACHE));
        if random.chance(400) {
            let workload = if random.chance(250) { Workload::VersionedMoments } else { Workload::Moments };
            plan.add_clients(workload, random);
        }
        if random.chance(300) {
            plan.add_clients(Workload::Vdisks, random);
        }
        if random.chance(100) {
            let begins = Duration::from_millis(random.below(10_000));
            plan.add(Action::Operator(Operation::EnlargeSettings), begins, LEAD, random.next_u64());
        }
        if random.chance(300) {
            plan.add_clients(Workload::Names, random);
        }
        if random.chance(400) {
            plan.add_clients(Workload::Commits, random);
        }
        if plan.settings.datacenters >= 3 && random.chance(700) {
            plan.add_clients(Workload::FailoverCommits, random);
        }
        plan
    }

    /// Gives each round clients of `workload`: at its start, at a fault, and at its first operation.
    fn add_clients(&mut self, workload: Workload, random: &mut Random) {
        let action = Action::Client(workload);
        let mut number = self.steps().count();
        for round in &mut self.rounds {
            let fault = round.iter().find(|step| matches!(step.action, Action::Fault(_))).copied();
            let operation = round.iter().find(|step| matches!(step.action, Action::Operator(_))).copied();
            for step in [Some(round[0]), fault, operation].into_iter().flatten() {
                let (begins, lasts) = (step.begins.saturating_sub(LEAD), step.lasts.min(LEAD * 4) + LEAD);
                round.push(Step { number, begins, lasts, action, seed: random.next_u64() });
                number += 1;
            }
        }
    }

    /// Adds a step to the last round.
    pub fn add(&mut self, action: Action, begins: Duration, lasts: Duration, seed: u64) {
        let number = self.steps().count();
        self.rounds.last_mut().expect("a round has begun").push(Step { number, begins, lasts, action, seed });
    }

    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.rounds.iter().flatten()
    }

    /// Drops the steps with these numbers.
    pub fn without(mut self, numbers: &[usize]) -> Self {
        self.rounds.iter_mut().for_each(|round| round.retain(|step| !numbers.contains(&step.number)));
        self.rounds.retain(|round| !round.is_empty());
        self
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { origin, datacenters, nodes, racks, distance_ms, options, .. } = &self.settings;
        writeln!(out, "{datacenters} datacenters of {nodes} nodes in {racks} racks, {distance_ms} ms apart")?;
        write!(
            out,
            "{}{}",
            if *origin == Origin::Server { "server" } else { "init" },
            self.settings.storage_options()
        )?;
        if self.settings.first_disks > 1 {
            write!(out, ", {} disks", self.settings.first_disks)?;
        }
        options.iter().try_for_each(|(section, key, value)| write!(out, ", {section}.{key} = {value}"))?;
        for (round, steps) in self.rounds.iter().enumerate() {
            write!(out, "\nround {}:", round + 1)?;
            steps.iter().try_for_each(|step| write!(out, " {}:{:?}", step.number, step.action))?;
        }
        Ok(())
    }
}

/// A random element. `choices` must not be empty.
pub fn pick<'c, T>(random: &mut Random, choices: &'c [T]) -> &'c T {
    &choices[random.index(choices.len())]
}

/// Between one and `count_max` random elements. They may repeat.
fn some_of<T: Copy>(random: &mut Random, choices: &[T], count_max: u64) -> Vec<T> {
    (0..random.between(1, count_max)).map(|_| *pick(random, choices)).collect()
}
