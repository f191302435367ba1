//! The cluster under test: its nodes and datacenters, the links between them, and its command line. Its directory is
//! `cluster` in the working directory.
//!
//! Invariant: like a service manager, `supervise` starts every node that is neither running nor held down.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use futures::future::try_join_all;
use meridian_env::Random;
use meridian_server::setup::single_node::{ServerDirectory, ServerOptions};
use meridian_simulator::Link;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::cloud::{self, Cloud};
use crate::history::{Call, Loss, Site, Value};
use crate::journal::{Journal, Violation, check};
use crate::plan::{NEXT_RELEASE, NO_CACHE, Origin, Settings, pick};
use crate::requests::Connections;
use crate::testbed::{Machine, Stop, Testbed};

/// Whatever must happen eventually must happen within this time. It is far longer than any round of faults.
pub const EVENTUALLY: Duration = Duration::from_secs(300);
/// How long a node that has ended by itself stays down.
const RESTART_PAUSE: Duration = Duration::from_secs(3);
/// Over healthy links, a setting reaches the other datacenters within this time.
const ARRIVAL_TIME: Duration = Duration::from_secs(3);
/// A status that takes longer is not green.
const STATUS_TIME_MAX: Duration = Duration::from_secs(30);
/// The most tasks and connections of one node (C9).
const RESOURCES_MAX: (usize, usize) = (3000, 1000);

#[derive(Default)]
pub struct Datacenter {
    pub name: String,
    /// `None` while it joins, leaves or is rebuilt, because it then forwards requests.
    pub site: Cell<Option<Site>>,
    /// The last time at which the status showed no write that is only here.
    pub safe_until: Cell<Duration>,
    /// The last time at which it showed no such delete of a blob either.
    pub deletes_safe_until: Cell<Duration>,
}

pub struct Node {
    pub machine: Machine,
    pub datacenter: Rc<Datacenter>,
    /// The number of reasons for which the node must stay down.
    holds: Cell<u32>,
    /// Locked while the node starts or stops. It has the earliest time of the next start.
    switch: Mutex<Duration>,
    /// Whether its last start was without the two peers that can outvote its clock.
    pub has_started_in_outage: Cell<bool>,
}

impl Node {
    fn new(machine: Machine, datacenter: Rc<Datacenter>) -> Self {
        let (holds, switch, has_started_in_outage) = Default::default();
        Self { machine, datacenter, holds, switch, has_started_in_outage }
    }
}

pub type Nodes = Vec<Rc<Node>>;

pub struct Cluster {
    pub settings: Settings,
    pub testbed: Box<dyn Testbed>,
    pub journal: Journal,
    pub connections: Connections,
    pub cloud: Cloud,
    pub losses: RefCell<Vec<Loss>>,
    /// Locked while the clock of a node is far off.
    pub wrong_clock: Mutex<()>,
    /// A fast clock that no majority could contradict may have issued stamps up to this time.
    pub stamped_until: Cell<Option<Instant>>,
    /// That time, once a node has said that it waits for it.
    awaited_stamps: Cell<Option<Instant>>,
    /// The skew that Meridian allows, plus all faults of clocks so far.
    pub clock_error: Cell<Duration>,
    /// Whether a datacenter was removed or forgotten.
    pub has_shrunk: Cell<bool>,
    /// Since the backups were last up to date, a disk has been nearly full, or a datacenter may not have known of a new
    /// backup. Expiries then do not wait.
    pub backups_may_miss: Cell<bool>,
    /// When a backup was last added.
    backup_added: Cell<Option<Duration>>,
    /// Locked by the operation that runs.
    pub operator: Mutex<()>,
    /// Whether new nodes have the artificial feature level.
    pub is_upgraded: Cell<bool>,
    /// When each takeover of a home began.
    pub takeovers: RefCell<Vec<Duration>>,
    began: Instant,
    /// For each `settle`: the writes before the start of this range had arrived everywhere at its end.
    settled: RefCell<Vec<Range<Duration>>>,
    /// The nodes that have not left.
    nodes: RefCell<Nodes>,
    /// The names of all nodes that have ever existed.
    names: RefCell<BTreeSet<String>>,
    /// Each fault of the network, with the pairs of machines that it affects.
    link_faults: RefCell<BTreeMap<usize, (Pairs, Link)>>,
    /// The faults among these that `supervise` ends, each with its time.
    link_fault_ends: RefCell<BTreeMap<usize, Duration>>,
    /// Every command that was run, whatever its outcome.
    typed: RefCell<BTreeSet<String>>,
    values: RefCell<BTreeSet<usize>>,
    counter: Cell<usize>,
}

/// The most segments that a random plan puts into one datacenter of a few nodes.
const SEGMENTS_MAX: usize = 6;

type Pairs = BTreeSet<(usize, usize)>;

impl Cluster {
    /// Writes the cluster's directory as `init` or `server` does. The nodes start when `supervise` runs.
    pub async fn create(settings: Settings, testbed: Box<dyn Testbed>, journal: Journal) -> Result<Self> {
        let Settings { datacenters, nodes, racks, .. } = settings;
        if settings.origin == Origin::Server {
            let partitions = (!settings.is_plain).then_some(settings.partitions.try_into()?);
            ServerDirectory::open(Path::new("cluster"), &ServerOptions { partitions, ..ServerOptions::default() })?;
        } else {
            let shape = format!("--datacenters {datacenters} --nodes {nodes} --racks {racks}");
            let line = format!("init --dir cluster {shape}{}", settings.storage_options());
            run_command(&line).await.map_err(|error| anyhow!(error))?;
        }
        let (connections, began) = (Connections::new(&ready_file()?)?, Instant::now());
        let (losses, wrong_clock, has_shrunk, backups_may_miss, nodes, names, link_faults, values, counter) =
            Default::default();
        let cluster = Self {
            settings,
            testbed,
            journal,
            connections,
            cloud: Cloud::default(),
            losses,
            wrong_clock,
            stamped_until: Cell::new(None),
            awaited_stamps: Cell::new(None),
            clock_error: Cell::new(Duration::from_millis(meridian_types::limits::CLOCK_SKEW_MS_MAX_DEFAULT)),
            has_shrunk,
            backups_may_miss,
            backup_added: Cell::new(None),
            is_upgraded: Cell::new(false),
            operator: Mutex::default(),
            takeovers: RefCell::default(),
            began,
            settled: RefCell::default(),
            nodes,
            names,
            link_faults,
            link_fault_ends: RefCell::default(),
            typed: RefCell::default(),
            values,
            counter,
        };
        cluster.adopt_new_nodes()?;
        cluster.datacenters().iter().for_each(|datacenter| datacenter.site.set(Some(cluster.new_number())));
        Ok(cluster)
    }

    /// Gives a machine to each node that a command has added to the directory.
    pub fn adopt_new_nodes(&self) -> Result<()> {
        for listed in ready_file()?["datacenters"].as_array().context("the datacenters")? {
            let name = listed["name"].as_str().context("a name")?.to_owned();
            let known = self.datacenters().into_iter().find(|known| known.name == name);
            let datacenter = known.unwrap_or_else(|| Rc::new(Datacenter { name, ..Datacenter::default() }));
            for node in listed["nodes"].as_array().context("the nodes")? {
                let name = node["name"].as_str().context("a name")?.to_owned();
                if !self.names.borrow_mut().insert(name.clone()) {
                    continue;
                }
                let home: PathBuf = ["cluster", &datacenter.name, &name].iter().collect();
                let port = node["s3"].as_str().and_then(|url| url.rsplit(':').next()).context("a port")?.parse()?;
                let number = self.names.borrow().len();
                let server = (number == 1 && self.settings.origin == Origin::Server).then(|| "cluster".into());
                let machine = Machine { number, name, home, port, server };
                self.configure(&machine)?;
                self.testbed.add(&machine)?;
                self.nodes.borrow_mut().push(Rc::new(Node::new(machine, Rc::clone(&datacenter))));
            }
        }
        self.update_links()
    }

    /// Writes the settings of the run into a new `node.toml`.
    pub fn configure(&self, machine: &Machine) -> Result<()> {
        let cache = (!self.settings.is_plain).then_some(NO_CACHE);
        let release = self.is_upgraded.get().then_some(NEXT_RELEASE);
        cache.iter().chain(&self.settings.options).chain(&release).try_for_each(|option| machine.set(*option))
    }

    /// Starts the only node of another cluster, which accepts the same keys. It is not supervised.
    pub async fn start_other_store(&self) -> Result<Node> {
        const PORT: u16 = 7000;
        let run = async |line: String| self.eventually("C17", "", async || run_command(&line).await).await;
        run(format!("init --dir other --datacenters 1 --partitions 1 --port-base {PORT}")).await?;
        let (name, home) = ("other".to_owned(), "other/dc-a/dc-a-1".into());
        self.names.borrow_mut().insert(name.clone());
        let machine = Machine { number: self.names.borrow().len(), name: name.clone(), home, port: PORT, server: None };
        self.testbed.add(&machine)?;
        self.testbed.start(&machine).await?;
        run(format!("user create owner {} --ready-file other/ready.json", key_options()?)).await?;
        let datacenter = Rc::new(Datacenter { name, ..Datacenter::default() });
        Ok(Node::new(machine, datacenter))
    }

    /// Starts the cloud store and registers it as the remote `cloud`, unless that was done before. Returns when the
    /// remote can be used in every datacenter.
    pub async fn add_remote(&self) -> Result<()> {
        self.cloud.start().await?;
        let line = format!("remote add cloud s3://cloud/meridian {} --json", cloud::OPTIONS);
        let attempt = async || {
            for node in self.entrances() {
                let added = self.command(Some(&node), &line).await?;
                if !added.contains("\"active\"") {
                    return Err(added);
                }
            }
            Ok(())
        };
        self.eventually("C17", "", attempt).await
    }

    /// Returns only after an error.
    pub async fn supervise(&self) -> Result<()> {
        for round in 0_u64.. {
            for node in self.nodes() {
                let Ok(mut next_start) = node.switch.try_lock() else { continue };
                if node.holds.get() == 0 && self.now() >= *next_start && !self.testbed.is_running(&node.machine)? {
                    *next_start = self.now() + RESTART_PAUSE;
                    node.has_started_in_outage.set(self.sure_peers(&node)? < 2);
                    self.note(format!("start {}", node.machine.name));
                    self.testbed.start(&node.machine).await?;
                }
                if round % 50 == 0 {
                    let (name, (tasks, connections)) = (&node.machine.name, self.testbed.resources(&node.machine));
                    let is_bounded = tasks <= RESOURCES_MAX.0 && connections <= RESOURCES_MAX.1;
                    check!(self, "C9", "", is_bounded, "{name} has {tasks} tasks and {connections} connections");
                }
            }
            let ended: Vec<_> = self.link_fault_ends.borrow_mut().extract_if(.., |_, end| *end <= self.now()).collect();
            ended.into_iter().try_for_each(|(id, _)| self.heal_links(id))?;
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// The other nodes of its datacenter, plus the other datacenters, that `node` reaches over healthy links.
    fn sure_peers(&self, node: &Rc<Node>) -> Result<usize> {
        let (faults, mut peers) = (self.link_faults.borrow(), BTreeSet::new());
        for other in self.nodes_except(std::slice::from_ref(node)) {
            let (from, to) = (node.machine.number, other.machine.number);
            let is_impaired =
                faults.values().any(|(pairs, _)| pairs.contains(&(from, to)) || pairs.contains(&(to, from)));
            if !is_impaired && other.holds.get() == 0 && self.testbed.is_running(&other.machine)? {
                let is_near = Rc::ptr_eq(&node.datacenter, &other.datacenter);
                peers.insert(if is_near { &other.machine.name } else { &other.datacenter.name }.clone());
            }
        }
        Ok(peers.len())
    }

    /// Stops nodes, and keeps them down until `release`.
    pub async fn hold(&self, nodes: &[Rc<Node>], how: Stop) -> Result<()> {
        let stop = async |node: &Rc<Node>| {
            node.holds.update(|holds| holds + 1);
            let mut next_start = node.switch.lock().await;
            *next_start = Duration::ZERO;
            self.testbed.stop(&node.machine, how).await
        };
        try_join_all(nodes.iter().map(&stop)).await?;
        self.note(format!("stopped {} ({how:?})", names(nodes)));
        Ok(())
    }

    pub fn release(&self, nodes: &[Rc<Node>]) {
        nodes.iter().for_each(|node| node.holds.update(|holds| holds - 1));
    }

    /// Switches nodes off for good.
    pub async fn retire(&self, nodes: &[Rc<Node>]) -> Result<()> {
        self.nodes.borrow_mut().retain(|node| !contains(nodes, node));
        self.has_shrunk.update(|has_shrunk| has_shrunk || self.nodes_of(&nodes[0].datacenter).is_empty());
        self.hold(nodes, Stop::PowerCut).await
    }

    /// Adds `fault` to the links from each of `from` to each of `to`. Returns the argument for `heal_links`.
    pub fn impair_links(&self, from: &[Rc<Node>], to: &[Rc<Node>], is_mutual: bool, fault: Link) -> Result<usize> {
        let pairs = from.iter().flat_map(|from| to.iter().map(|to| (from.machine.number, to.machine.number)));
        let pairs = pairs.flat_map(|(from, to)| [(from, to), if is_mutual { (to, from) } else { (from, to) }]);
        let id = self.new_number();
        self.link_faults.borrow_mut().insert(id, (pairs.collect(), fault));
        self.allow_for_unknown_backup();
        self.update_links().map(|()| id)
    }

    pub fn note_new_backup(&self) {
        self.backup_added.set(Some(self.now()));
        self.allow_for_unknown_backup();
    }

    /// A fault of the links can keep the news of a backup from another datacenter.
    fn allow_for_unknown_backup(&self) {
        let is_on_its_way = self.backup_added.get().is_some_and(|added| self.now() < added + ARRIVAL_TIME);
        if is_on_its_way && self.datacenters().len() > 1 && !self.link_faults.borrow().is_empty() {
            self.backups_may_miss.set(true);
        }
    }

    /// Cuts all links between `nodes` and the others. Returns the argument for `heal_links`.
    pub fn cut_off(&self, nodes: &[Rc<Node>]) -> Result<usize> {
        self.impair_links(nodes, &self.nodes_except(nodes), true, Link::CUT)
    }

    /// Adds `fault` to all links of `nodes`. It ends by itself, so it can outlast the operation that has added it.
    pub fn impair_for(&self, nodes: &[Rc<Node>], fault: Link, lasts: Duration) -> Result<()> {
        self.note(format!("{fault:?} at {} until {:.3}", names(nodes), (self.now() + lasts).as_secs_f64()));
        let id = self.impair_links(nodes, &self.nodes_except(nodes), true, fault)?;
        self.link_fault_ends.borrow_mut().insert(id, self.now() + lasts);
        Ok(())
    }

    pub fn heal_links(&self, id: usize) -> Result<()> {
        self.link_faults.borrow_mut().remove(&id);
        self.update_links()
    }

    fn update_links(&self) -> Result<()> {
        let (nodes, faults, mut links) = (self.nodes(), self.link_faults.borrow(), Vec::new());
        for (from, to) in nodes.iter().flat_map(|from| nodes.iter().map(move |to| (from, to))) {
            let is_far = !Rc::ptr_eq(&from.datacenter, &to.datacenter);
            let mut link = Link { delay_us: u64::from(is_far) * self.settings.distance_ms * 1000, ..Link::default() };
            for (_, fault) in
                faults.values().filter(|(pairs, _)| pairs.contains(&(from.machine.number, to.machine.number)))
            {
                link.delay_us += fault.delay_us;
                link.lost_per_mille += fault.lost_per_mille;
                link.corrupted_per_mille += fault.corrupted_per_mille;
                link.us_per_byte += fault.us_per_byte;
                link.cut_port = fault.cut_port.map(|offset| to.machine.port + offset).or(link.cut_port);
            }
            links.push((&from.machine, &to.machine, link));
        }
        self.testbed.set_links(&links)
    }

    pub fn nodes(&self) -> Nodes {
        self.nodes.borrow().clone()
    }

    pub fn nodes_of(&self, datacenter: &Datacenter) -> Nodes {
        self.nodes().into_iter().filter(|node| node.datacenter.name == datacenter.name).collect()
    }

    pub fn nodes_except(&self, excluded: &[Rc<Node>]) -> Nodes {
        self.nodes().into_iter().filter(|node| !contains(excluded, node)).collect()
    }

    /// The first node of each datacenter.
    pub fn entrances(&self) -> Nodes {
        let mut seen = BTreeSet::new();
        self.nodes().into_iter().filter(|node| seen.insert(node.datacenter.name.clone())).collect()
    }

    pub fn datacenters(&self) -> Vec<Rc<Datacenter>> {
        self.entrances().iter().map(|node| Rc::clone(&node.datacenter)).collect()
    }

    /// A random node. Like a load balancer, this avoids the nodes that are down.
    pub fn any_node(&self, random: &mut Random) -> Rc<Node> {
        let (all, mut up) = (self.nodes(), self.nodes());
        up.retain(|node| node.holds.get() == 0);
        Rc::clone(pick(random, if up.is_empty() { &all } else { &up }))
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Records an event that concerns the whole cluster.
    pub fn note(&self, text: impl Display) {
        self.journal.note(self.now(), "", text);
    }

    /// No result of `new_number` is greater.
    pub fn last_number(&self) -> usize {
        self.counter.get()
    }

    /// A number that this run has not used yet.
    pub fn new_number(&self) -> usize {
        self.counter.replace(self.counter.get() + 1)
    }

    /// A value that this run has not used yet. Few values are large, because they are slow.
    pub fn new_value(&self, random: &mut Random) -> Value {
        let size = match random.below(500) {
            0 => random.between(5 << 20, 6 << 20),
            1..20 => random.between(60_000, 300_000),
            _ => random.between(16, 12_000),
        };
        self.unused_value(size as usize..)
    }

    /// The first of `sizes` that this run has not used yet.
    pub fn unused_value(&self, mut sizes: impl Iterator<Item = usize>) -> Value {
        Value(sizes.find(|size| self.values.borrow_mut().insert(*size)).expect("the range has no end"))
    }

    /// Whether a command has contained `text`.
    pub fn has_typed(&self, text: &str) -> bool {
        self.typed.borrow().iter().any(|line| line.contains(text))
    }

    /// Whether a class has had a code across datacenters, or a list of them.
    pub fn has_partial_copies(&self) -> bool {
        self.has_typed("scope=across") || self.has_typed("--datacenters")
    }

    /// Whether the operator has said where copies go, and so may have asked for less than the default.
    pub fn may_be_weakened(&self) -> bool {
        self.settings.named_code().is_some() || self.has_partial_copies()
    }

    /// The copies that a write gets in other datacenters.
    pub fn remote_copies(&self) -> u64 {
        self.settings.remote_copies(self.datacenters().len() as u64)
    }

    /// The copies that a write to `datacenter` gets there.
    pub fn local_copies(&self, datacenter: &Datacenter) -> u64 {
        self.settings.local_copies(self.nodes_of(datacenter).len() as u64)
    }

    /// Whether a write may have been lost with a datacenter.
    pub fn is_excused(&self, write: &Call) -> bool {
        self.losses.borrow().iter().any(|loss| loss.excuses(write))
    }

    /// Whether a datacenter was destroyed before or after `time`, and the cluster has not settled in between.
    pub fn is_near_loss(&self, time: Duration) -> bool {
        let latest = time + self.clock_error.get();
        self.losses.borrow().iter().any(|loss| !self.has_settled(latest..loss.at) && !self.has_settled(loss.at..time))
    }

    fn has_settled(&self, within: Range<Duration>) -> bool {
        self.settled.borrow().iter().any(|it| within.contains(&it.start))
    }

    /// When every datacenter is known to have had the writes from before `time`.
    pub fn arrived_at(&self, time: Duration) -> Option<Duration> {
        self.settled.borrow().iter().find(|it| it.start >= time).map(|it| it.end)
    }

    /// Whether two homes may have evaluated these writes without knowing of each other: the later one ended after a
    /// takeover had begun, and neither that takeover nor the other write had arrived everywhere when it began.
    pub fn spans_takeover(&self, one: &Call, other: &Call) -> bool {
        let (first, last) = if one.ended <= other.ended { (one, other) } else { (other, one) };
        let is_unknown = |time, call: &Call| self.arrived_at(time).is_none_or(|arrived| call.began < arrived);
        let spans = |at: &Duration| *at <= last.ended && is_unknown(*at, last) && !self.has_settled(first.ended..*at);
        self.takeovers.borrow().iter().any(spans)
    }

    /// Whether an old home may have had a write alone, when another datacenter took over or before it learned of that.
    pub fn may_be_late(&self, write: &Call) -> bool {
        let is_unknown = |at: Duration| self.arrived_at(at).is_none_or(|arrived| write.began < arrived);
        self.takeovers.borrow().iter().any(|at| is_unknown(*at) && !self.has_settled(write.ended..*at))
    }

    /// Whether datacenters have left, and some data can have no second one among the others.
    pub fn is_short_of_datacenters(&self) -> bool {
        self.has_shrunk.get() && (self.datacenters().len() < 2 || self.has_partial_copies())
    }

    /// Whether a write was acknowledged, and must not be lost.
    pub fn is_certain(&self, write: &Call) -> bool {
        write.is_done() && !self.is_excused(write)
    }

    /// The same for the delete of a blob, for which the status has a figure of its own.
    pub fn is_certain_blob_delete(&self, delete: &Call) -> bool {
        let excuses = |loss: &Loss| Loss { safe_until: loss.deletes_safe_until, ..*loss }.excuses(delete);
        delete.is_done() && !self.losses.borrow().iter().any(excuses)
    }

    /// Runs `meridian` with the words of `line`, against `node` or the node that the command chooses. Returns its
    /// output, which is an error unless the exit code is 0.
    pub async fn command(&self, node: Option<&Node>, line: &str) -> Result<String, String> {
        self.typed.borrow_mut().insert(line.to_owned());
        let outcome = run_command(&addressed(node, line)).await;
        outcome
            .map_err(|output| format!("`{line}` at {}: {output}", node.map_or("any node", |node| &node.machine.name)))
    }

    /// Whether `status` exits with 0 at `node`, or would after a review of the conflicts.
    pub async fn is_green(&self, node: &Node) -> bool {
        let status = timeout(STATUS_TIME_MAX, self.command(Some(node), "status")).await;
        status.is_ok_and(|status| status.err().is_none_or(|text| crate::protection::shows_only(&text, |_| false)))
    }

    /// What a command prints with `--json`, whatever its exit code. If that is no JSON, it is returned as a string.
    pub async fn command_json(&self, node: &Node, line: &str) -> serde_json::Value {
        let (Ok(output) | Err(output)) = run_command(&addressed(Some(node), &format!("{line} --json"))).await;
        let first = serde_json::Deserializer::from_str(&output).into_iter().next().and_then(Result::ok);
        first.unwrap_or_else(|| output.into())
    }

    /// Repeats `attempt` until it succeeds. If it does not, the check `check` is violated.
    pub async fn eventually<T>(
        &self,
        check: &str,
        subject: &str,
        mut attempt: impl AsyncFnMut() -> Result<T, String>,
    ) -> Result<T> {
        self.journal.count(&format!("check {check}"));
        let (began, mut last) = (Instant::now(), "the first attempt has not ended".to_owned());
        let waited = || self.awaited_stamps.get().map_or(began, |until| until.max(began)).elapsed();
        while let Ok(outcome) = timeout(EVENTUALLY.saturating_sub(waited()), attempt()).await {
            match outcome {
                Ok(result) => return Ok(result),
                Err(reason) => last = reason,
            }
            self.look_for_awaited_stamps().await;
            if waited() >= EVENTUALLY {
                break;
            }
            sleep(Duration::from_secs(1) + waited() / 5).await;
        }
        bail!(Violation::new(check, subject, format!("after {} s: {last}", EVENTUALLY.as_secs())))
    }

    /// The stamps of a fast clock excuse a delay only if a node reports them.
    async fn look_for_awaited_stamps(&self) {
        let Some(until) = self.stamped_until.get().filter(|until| *until > Instant::now()) else { return };
        for node in self.nodes().iter().filter(|_| self.awaited_stamps.get() != Some(until)) {
            if self.command(Some(node), "ready").await.is_err_and(|reason| reason.contains("stamped up to")) {
                self.awaited_stamps.set(Some(until));
            }
        }
    }

    /// Waits until every node reports a healthy cluster (C17), and every write has arrived everywhere (C8).
    pub async fn settle(&self) -> Result<()> {
        for node in self.nodes() {
            self.eventually("C17", "", async || self.status_at(&node).await).await?;
        }
        let all: Vec<String> = self.datacenters().iter().map(|datacenter| datacenter.name.clone()).collect();
        let (wait, node) = (format!("replication wait --in {}", all.join(",")), &self.nodes()[0]);
        let began = self.now();
        self.eventually("C8", "", async || self.command(Some(node), &wait).await).await?;
        self.settled.borrow_mut().push(began..self.now());
        if self.backups_may_miss.get() {
            // A backup finds a miss only when it gets to that key.
            let backups = self.command_json(node, "backup list").await;
            let is_done =
                |it: &serde_json::Value| it["lag_ms"].is_u64() && it["backlog_keys"] == 0 && it["missed"] == 0;
            self.backups_may_miss.set(!backups.as_array().is_some_and(|all| all.iter().all(is_done)));
        }
        self.note("the cluster has settled");
        Ok(())
    }

    /// Runs `status`. If it asks for a disk, and the nodes have fewer disks than a code may have segments, adds one.
    /// If it asks for a failover datacenter, names all. If a backup was allowed to miss objects, acknowledges that.
    async fn status_at(&self, node: &Node) -> Result<String, String> {
        let status = self.command(Some(node), "status").await;
        let advice = status.as_ref().err().and_then(|text| text.split_once("have left; add another with `meridian "));
        if let Some((command, _)) = advice.and_then(|(_, rest)| rest.split_once("...")) {
            let all: Vec<String> = self.datacenters().iter().map(|datacenter| datacenter.name.clone()).collect();
            let line = format!("{command}{}", all.join(","));
            self.note(format!("`{line}`: {:?}", self.command(Some(node), &line).await.map(drop)));
        }
        // Otherwise an object that is known to be missed is a violation.
        let listing = status.as_ref().err().and_then(|text| text.split_once("copied: see `meridian "));
        if let Some((line, _)) = listing.and_then(|(_, rest)| rest.split_once('`')) {
            self.note(format!("`{line}`: {:?}", self.command(Some(node), line).await));
        }
        let lines = status.as_ref().err().into_iter().flat_map(|text| text.lines());
        let is_allowed = |line: &&str| {
            line.contains("objects may have expired")
                || (self.backups_may_miss.get() && line.contains("objects have expired"))
        };
        for advice in lines.filter(is_allowed) {
            let line = advice.rsplit_once("`meridian ").map_or("", |(_, line)| line.trim_end_matches('`'));
            self.note(format!("`{line}`: {:?}", self.command(Some(node), line).await.map(drop)));
        }
        // Two owners have created these names on the sides of a cut, and the operator has seen that.
        let is_clash = |line: &str| line.contains("NAME TAKEN") && line.contains(" contested-");
        if status.as_ref().is_err_and(|text| text.lines().any(is_clash)) {
            let line = "health mute name-taken --for 30d";
            self.note(format!("`{line}`: {:?}", self.command(Some(node), line).await.map(drop)));
        }
        let shared = status.as_ref().err().and_then(|text| text.split_once("segments-share-disks ("));
        let place = shared.and_then(|(_, rest)| rest.split([',', ')']).next());
        if let Some(node) = self.nodes().iter().find(|it| Some(it.datacenter.name.as_str()) == place) {
            let listing = self.command_json(node, "disk list").await;
            let rows = |list: &serde_json::Value| list.as_array().cloned().unwrap_or_default();
            let count = |disks| rows(disks).iter().filter(|disk| disk["state"] == "active").count();
            let nodes = listing["nodes"].as_array().into_iter().flatten();
            let disks: Vec<_> = nodes.filter_map(|it| Some((count(&it["disks"]), it["node"].as_str()?))).collect();
            // Segments are spread over the nodes first.
            let each = SEGMENTS_MAX.div_ceil(disks.len().max(1));
            let is_short = disks.iter().map(|(count, _)| each.min(*count)).sum::<usize>() < SEGMENTS_MAX;
            if let Some((_, name)) = disks.iter().min().filter(|_| is_short) {
                let line = format!("disk add {name} /disks/{}", self.new_number());
                self.note(format!("`{line}`: {:?}", self.command(Some(node), &line).await.map(drop)));
            }
        }
        for node in self.nodes() {
            let exposed = format!("volumes of {} are on only one drive", node.machine.name);
            if status.as_ref().is_err_and(|text| text.contains(&exposed) && text.contains("; add a disk")) {
                self.replace_worn_disk(&node).await;
            }
        }
        // The plans ask for codes that their clusters are too small for, and remove datacenters that classes need.
        let is_expected = |line: &str| {
            let shortages = ["warning loss-budget-exceeded", "Too few datacenters of class"];
            let is_short = shortages.iter().any(|text| line.contains(text))
                || (line.contains("warning mirrors-missing") && self.may_be_weakened());
            line.starts_with("warning conversion-held") || (is_short && self.is_short_of_datacenters())
        };
        status.or_else(|text| if crate::protection::shows_only(&text, is_expected) { Ok(text) } else { Err(text) })
    }

    /// Adds a disk to a node that has only one left, because another was drained after an error of a write.
    async fn replace_worn_disk(&self, node: &Node) {
        let listing = self.command_json(node, "disk list").await;
        let own = listing["nodes"].as_array().into_iter().flatten().find(|it| it["node"] == *node.machine.name);
        let disks = || own.and_then(|it| it["disks"].as_array()).into_iter().flatten();
        let is_worn = |disk: &serde_json::Value| {
            disk["state"] != "failed" && disk["reason"].as_str().is_some_and(|it| it.contains("os error"))
        };
        if disks().any(is_worn) && disks().filter(|disk| disk["state"] == "active").count() < 2 {
            let line = format!("disk add {} /disks/{}", node.machine.name, self.new_number());
            self.note(format!("`{line}`: {:?}", self.command(Some(node), &line).await.map(drop)));
        }
    }
}

fn addressed(node: Option<&Node>, line: &str) -> String {
    let endpoint = node.map(|node| format!(" --endpoint http://127.0.0.1:{}", node.machine.port + 1));
    format!("{line} --ready-file cluster/ready.json{}", endpoint.unwrap_or_default())
}

/// The administrator's keys, as options of a command.
pub fn key_options() -> Result<String> {
    let ready = ready_file()?;
    let key = |name: &str| ready[name].as_str().context("a key in ready.json");
    Ok(format!("--access-key={} --secret-key={}", key("access_key")?, key("secret_key")?))
}

async fn run_command(line: &str) -> Result<String, String> {
    let words = std::iter::once("meridian").chain(line.split(' ')).map(str::to_owned).collect();
    let (code, printed) = meridian_cli::run_captured(words).await;
    if code == ExitCode::SUCCESS { Ok(printed.results) } else { Err(printed.results + printed.remarks.trim_end()) }
}

fn ready_file() -> Result<serde_json::Value> {
    Ok(serde_json::from_slice(&std::fs::read("cluster/ready.json")?)?)
}

fn contains(nodes: &[Rc<Node>], node: &Rc<Node>) -> bool {
    nodes.iter().any(|other| Rc::ptr_eq(other, node))
}

pub fn names(nodes: &[Rc<Node>]) -> String {
    nodes.iter().map(|node| node.machine.name.as_str()).collect::<Vec<_>>().join(", ")
}
