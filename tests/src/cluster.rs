//! A cluster of real processes: a single `meridian dev` process, or one `meridian node` process per node.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::faults::links::{read_node_file, set_number, set_timing};
use crate::ports::PortRange;
use crate::s3::S3;
use crate::tls::{HttpClient, http_client};

/// The file that `meridian dev` writes into the cluster's directory once everything is ready.
const DEV_READY_FILE: &str = "dev-ready.json";
/// How long a cluster may take to become ready. The timeout is long, because the machine may be busy with other tests.
const READY_DEADLINE: Duration = Duration::from_secs(90);
const POLL_PAUSE_MIN: Duration = Duration::from_millis(25);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(300);

/// The test profile: settings that a node gets unless its test sets them. With these values, the bytes of
/// deleted objects are reclaimed while most tests still run, and no cache hides a loss.
const TEST_PROFILE: [(&str, &str, i64); 3] =
    [("timing", "read_grace_ms", 2000), ("timing", "reclaim_retry_ms", 2000), ("limits", "object_cache_mib", 0)];

/// Which processes make up a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// One `meridian dev` process runs all datacenters.
    Dev,
    /// One `meridian node` process per node.
    Nodes,
}

#[derive(Debug, Clone)]
pub struct ClusterOptions {
    pub shape: Shape,
    pub datacenters: u16,
    /// The number of nodes and racks in each datacenter.
    pub nodes: u16,
    pub racks: u16,
    pub partitions: u16,
    /// The least number of raft groups for the partitions. Only for `Shape::Nodes`.
    pub groups: u16,
    /// The cluster's default replica code. With `None`, every datacenter keeps a copy of every object.
    pub code: Option<&'static str>,
    /// The program that runs the nodes. `None` selects the binary under test.
    pub program: Option<PathBuf>,
    /// Runs one process under a wrapper command such as `strace`. The pair is the name of the process and the wrapper
    /// command. Only for `Shape::Nodes`.
    pub wrapper: Option<(String, Vec<String>)>,
    /// The length of a day in lifecycle rules. Only for `Shape::Dev`.
    pub lifecycle_day_seconds: Option<u64>,
    /// Whether clients use TLS, with the cluster's own CA.
    pub tls: bool,
    /// The directory of the cluster. With `None`, a temporary directory is used.
    pub directory: Option<PathBuf>,
    /// The directory for the logs of the processes. With `None`, the logs are written beside the data.
    pub logs: Option<PathBuf>,
}

impl ClusterOptions {
    pub fn new(shape: Shape) -> Self {
        Self {
            shape,
            datacenters: 3,
            nodes: 1,
            racks: 1,
            partitions: 2,
            groups: 1,
            code: None,
            program: None,
            wrapper: None,
            lifecycle_day_seconds: None,
            tls: false,
            directory: None,
            logs: None,
        }
    }
}

/// A running cluster; its processes are killed when it is dropped.
pub struct Cluster {
    directory: PathBuf,
    ready: Value,
    processes: Vec<Process>,
    options: ClusterOptions,
    ports: PortRange,
    _own_directory: Option<TempDir>,
}

struct Process {
    /// The name of the datacenter if it has one node, otherwise the name of the node. With `Shape::Dev`, the name is
    /// "dev".
    name: String,
    child: Option<Child>,
    /// Whether `child` is a wrapper command such as `strace`. A wrapper starts the node as its child, or replaces
    /// itself with the node.
    wrapped: bool,
}

impl Process {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), child: None, wrapped: false }
    }

    /// The process id of the node itself, not of its wrapper.
    fn pid(&self) -> Option<u32> {
        let pid = self.child.as_ref()?.id();
        if !self.wrapped {
            return Some(pid);
        }
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
        // A wrapper without a child has replaced itself with the node, as `env` does.
        children.split_whitespace().next().map_or(Some(pid), |child| child.parse().ok())
    }

    /// Sends a signal to the node, not to its wrapper. If the wrapper received the signal, it would exit and leave the
    /// node running.
    fn signal(&self, signal: Signal) -> Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        let pid = Pid::from_raw(i32::try_from(pid)?).context("the process id is 0, which is not valid")?;
        // Ignore errors: the process may have exited already.
        let _ = kill_process(pid, signal);
        Ok(())
    }

    /// Whether the process has exited by itself. It is then a zombie (state `Z`), because nothing has waited for it
    /// yet.
    fn has_ended(&self) -> bool {
        let Some(child) = &self.child else { return false };
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
        stat.rsplit_once(')').is_some_and(|(_, state)| state.trim_start().starts_with('Z'))
    }

    fn wait(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.wait()?;
        }
        Ok(())
    }
}

/// The binary under test: `MERIDIAN_BIN`, or the one built beside this test.
pub fn program() -> PathBuf {
    if let Some(path) = std::env::var_os("MERIDIAN_BIN") {
        return path.into();
    }
    let test = std::env::current_exe().expect("a test has a path");
    let profile = test.ancestors().nth(2).expect("a test binary is in deps/ of its profile");
    let program = profile.join("meridian");
    assert!(program.exists(), "{} is missing: run `cargo build` first, or `make test`", program.display());
    program
}

/// Polls `condition` until it is true. The pauses grow to an eighth of the time waited, because many conditions start a
/// process, and would otherwise take more CPU time than the cluster.
///
/// # Errors
/// It was not true within `deadline`.
pub async fn wait_until<F>(what: &str, deadline: Duration, mut condition: F) -> Result<()>
where
    F: AsyncFnMut() -> bool,
{
    let began = Instant::now();
    while !condition().await {
        if began.elapsed() >= deadline {
            bail!("{what} did not happen within {} s", deadline.as_secs());
        }
        tokio::time::sleep((began.elapsed() / 8).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
    }
    Ok(())
}

impl Cluster {
    /// Creates a cluster, starts it and waits until every datacenter is ready.
    pub async fn start(options: ClusterOptions) -> Result<Self> {
        let mut cluster = Self::take_slot(options)?;
        if cluster.options.shape == Shape::Nodes {
            cluster.initialise()?;
        }
        cluster.run().await?;
        Ok(cluster)
    }

    /// Creates the files of a cluster without starting it, so that the files can be changed before `run`.
    ///
    /// # Errors
    /// `meridian init` failed.
    pub fn create(options: ClusterOptions) -> Result<Self> {
        let mut cluster = Self::take_slot(ClusterOptions { shape: Shape::Nodes, ..options })?;
        cluster.initialise()?;
        Ok(cluster)
    }

    fn take_slot(options: ClusterOptions) -> Result<Self> {
        let ports = PortRange::take()?;
        let own = if options.directory.is_none() { Some(tempfile::tempdir()?) } else { None };
        let directory = match (&options.directory, &own) {
            (Some(directory), _) => directory.clone(),
            (None, Some(own)) => own.path().join("cluster"),
            (None, None) => unreachable!("a temporary directory is created if none is given"),
        };
        let (ready, processes) = (Value::Null, Vec::new());
        Ok(Self { directory, ready, processes, options, ports, _own_directory: own })
    }

    fn initialise(&mut self) -> Result<()> {
        let (datacenters, base) = (self.options.datacenters.to_string(), self.ports.base().to_string());
        let partitions = self.options.partitions.to_string();
        let (nodes, racks) = (self.options.nodes.to_string(), self.options.racks.to_string());
        let output = Command::new(program())
            .args(["init", "--datacenters", &datacenters, "--port-base", &base, "--partitions", &partitions])
            .args(["--nodes", &nodes, "--racks", &racks])
            .args(self.options.code.iter().flat_map(|code| ["--replication", code]))
            .args(self.options.tls.then_some("--tls"))
            .arg("--dir")
            .arg(&self.directory)
            .output()?;
        check(&output)?;
        self.read_ready_file()?;
        for node in self.nodes().iter().filter(|_| self.options.groups > 1) {
            set_number(self, node, "cluster", "groups", self.options.groups.into())?;
        }
        // A node normally delays its shutdown, so that load balancers have time to notice it. Tests have no load
        // balancer, so turn this delay off.
        self.nodes().iter().try_for_each(|node| set_timing(self, node, "stop_notice_ms", 0))
    }

    fn read_ready_file(&mut self) -> Result<()> {
        self.ready = serde_json::from_slice(&std::fs::read(self.directory.join("ready.json"))?)?;
        Ok(())
    }

    /// Starts every process and waits until every datacenter is ready.
    ///
    /// # Errors
    /// A process is not ready in time. The error contains the end of its log.
    pub async fn run(&mut self) -> Result<()> {
        let names = match self.options.shape {
            Shape::Dev => vec!["dev".to_owned()],
            Shape::Nodes => self.nodes(),
        };
        for name in names {
            self.processes.push(Process::new(&name));
            self.spawn(&name)?;
        }
        if self.options.shape == Shape::Dev {
            let ready_file = self.directory.join(DEV_READY_FILE);
            wait_until("the ready file", READY_DEADLINE, async || ready_file.exists()).await?;
            self.read_ready_file()?;
        }
        self.wait_ready().await?;
        if self.options.groups > 1 {
            wait_until("the splits, and their leaders", READY_DEADLINE, async || self.has_spread_groups()).await?;
        }
        Ok(())
    }

    /// Whether the groups of `options.groups` exist, and as many nodes as possible lead one.
    fn has_spread_groups(&self) -> bool {
        let led = |node: &String| {
            let printed = self.cli_at(node, &["status", "--json"]).map(|output| output.stdout).unwrap_or_default();
            let status: Value = serde_json::from_slice(&printed).unwrap_or_default();
            let served = status["partitions"].as_array().into_iter().flatten().filter(|row| row["serving"] == true);
            served.filter_map(|row| row["group"].as_u64()).collect::<BTreeSet<_>>().len()
        };
        let (led, groups): (Vec<_>, usize) = (self.nodes().iter().map(led).collect(), self.options.groups.into());
        let groups = groups * self.datacenters().len();
        led.iter().sum::<usize>() >= groups && led.iter().filter(|it| **it > 0).count() >= groups.min(led.len())
    }

    /// The names of the datacenters.
    pub fn datacenters(&self) -> Vec<String> {
        let entries = self.ready["datacenters"].as_array().expect("a ready file lists datacenters");
        entries.iter().map(|dc| dc["name"].as_str().expect("a datacenter has a name").to_owned()).collect()
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The process names: datacenter names if each datacenter has one node, otherwise node names.
    pub fn nodes(&self) -> Vec<String> {
        if self.options.nodes == 1 {
            return self.datacenters();
        }
        let text = |value: &Value| value.as_str().expect("this field of the ready file is a string").to_owned();
        let entries = self.ready["datacenters"].as_array().expect("a ready file lists datacenters");
        let nodes = entries.iter().flat_map(|dc| dc["nodes"].as_array().expect("a datacenter lists nodes"));
        nodes.map(|node| text(&node["name"])).collect()
    }

    /// The directory of a node, or of a datacenter's first node. It contains node.toml, the data and the log.
    pub fn node_directory(&self, name: &str) -> PathBuf {
        let (datacenter, node) = self.entry(name);
        self.directory.join(datacenter).join(node["name"].as_str().expect("a node has a name"))
    }

    /// Looks up a node in the ready file (`ready.json`, which lists the cluster's nodes, addresses and access key).
    /// Returns the name of the node's datacenter and the node's entry. If `name` is a datacenter, its first node is
    /// used.
    fn entry(&self, name: &str) -> (&str, &Value) {
        let entries = self.ready["datacenters"].as_array().expect("a ready file lists datacenters");
        let mut found = entries.iter().flat_map(|dc| {
            let datacenter = dc["name"].as_str().expect("a datacenter has a name");
            let nodes = dc["nodes"].as_array().expect("a datacenter lists nodes");
            nodes.iter().map(move |node| (datacenter, node))
        });
        found.find(|(dc, node)| *dc == name || node["name"] == name).expect("a datacenter or a node of this cluster")
    }

    /// An S3 client for a node, or for a datacenter's first node.
    pub fn s3(&self, name: &str) -> S3 {
        let (datacenter, entry) = self.entry(name);
        let text = |value: &Value| value.as_str().expect("this field of the ready file is a string").to_owned();
        let (access_key, secret_key) = (text(&self.ready["access_key"]), text(&self.ready["secret_key"]));
        S3::trusting(self.ca_pem(), &text(&entry["s3"]), datacenter, &access_key, &secret_key)
    }

    /// The CA certificate, if clients use TLS.
    fn ca_pem(&self) -> Option<&str> {
        self.ready["ca_pem"].as_str()
    }

    /// Sends an unsigned GET to the REST port of a node; returns the status and the body.
    pub async fn get(&self, name: &str, path: &str) -> Result<(u16, String)> {
        self.anonymous(&format!("{}{path}", self.rest(name))).await
    }

    /// Sends an unsigned GET to a URL of this cluster; returns the status and the body.
    pub async fn anonymous(&self, url: &str) -> Result<(u16, String)> {
        get_url(&http_client(self.ca_pem()), url).await
    }

    /// The first user's access key and secret key.
    pub fn keys(&self) -> (&str, &str) {
        let text = |name: &str| self.ready[name].as_str().expect("a ready file has keys");
        (text("access_key"), text("secret_key"))
    }

    /// The REST endpoint of a node, or of a datacenter's first node.
    pub fn rest(&self, name: &str) -> String {
        self.entry(name).1["rest"].as_str().expect("this field of the ready file is a string").to_owned()
    }

    /// Starts or restarts a process. `name` is one of the names that `nodes` returns, or "dev".
    pub fn spawn(&mut self, name: &str) -> Result<()> {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(self.log_path(name)?)?;
        let mut command = self.command(name);
        if self.options.shape == Shape::Dev {
            std::fs::create_dir_all(&self.directory)?;
            // A relative path, as a user would type it.
            command.current_dir(&self.directory).args(["dev", "--ready-file", DEV_READY_FILE]);
            command.args(["--datacenters", &self.options.datacenters.to_string()]);
            command.args(["--nodes", &self.options.nodes.to_string(), "--racks", &self.options.racks.to_string()]);
            command.args(["--port-base", &self.ports.base().to_string()]);
            command.args(["--partitions", &self.options.partitions.to_string()]);
            if let Some(day_seconds) = self.options.lifecycle_day_seconds {
                command.args(["--lifecycle-day-seconds", &day_seconds.to_string()]);
            }
            command.args(self.options.tls.then_some("--tls"));
            command.arg("--dir").arg(&self.directory);
        } else {
            self.apply_test_profile(name)?;
            command.arg("node").arg("--config").arg(self.node_directory(name).join("node.toml"));
        }
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()?;
        let wrapped = self.wrapper(name).is_some();
        let process = self.process(name);
        (process.child, process.wrapped) = (Some(child), wrapped);
        Ok(())
    }

    /// Writes `TEST_PROFILE` into a node's configuration.
    fn apply_test_profile(&self, name: &str) -> Result<()> {
        let path = self.node_directory(name).join("node.toml");
        let mut file = read_node_file(&path)?;
        for (section, key, value) in TEST_PROFILE {
            let section = file.entry(section).or_insert_with(|| toml::Table::new().into());
            let section = section.as_table_mut().context("a section is a table")?;
            section.entry(key).or_insert(value.into());
        }
        Ok(std::fs::write(&path, toml::to_string(&file)?)?)
    }

    /// Starts a new node. Call it after `meridian node add`, `node replace` or `dc add` has written the node's files.
    pub fn join(&mut self, name: &str) -> Result<()> {
        self.read_ready_file()?;
        self.processes.push(Process::new(name));
        self.spawn(name)
    }

    /// Kills a node and removes it from the list of processes. Call it before another node takes its place in the ready
    /// file.
    pub fn retire(&mut self, name: &str) -> Result<()> {
        self.kill(name)?;
        self.processes.retain(|process| process.name != name);
        Ok(())
    }

    /// Starts the processes of all datacenters again.
    pub fn spawn_all(&mut self) -> Result<()> {
        let names: Vec<String> = self.processes.iter().map(|process| process.name.clone()).collect();
        names.iter().try_for_each(|name| self.spawn(name))
    }

    fn wrapper(&self, name: &str) -> Option<&[String]> {
        self.options.wrapper.as_ref().filter(|(wrapped, _)| wrapped == name).map(|(_, words)| words.as_slice())
    }

    /// Sets the wrapper command for one process (see `ClusterOptions::wrapper`). Takes effect at the next `spawn`.
    pub fn set_wrapper(&mut self, wrapper: Option<(String, Vec<String>)>) {
        self.options.wrapper = wrapper;
    }

    fn command(&self, name: &str) -> Command {
        let program = self.options.program.clone().unwrap_or_else(program);
        match self.wrapper(name) {
            Some(words) => {
                let mut command = Command::new(&words[0]);
                command.args(&words[1..]).arg(program);
                command
            }
            None => Command::new(program),
        }
    }

    fn log_path(&self, name: &str) -> Result<PathBuf> {
        let directory = match (&self.options.logs, self.options.shape) {
            (Some(logs), _) => logs.join(name),
            (None, Shape::Dev) => self.directory.clone(),
            (None, Shape::Nodes) => self.node_directory(name),
        };
        std::fs::create_dir_all(&directory)?;
        Ok(directory.join("log"))
    }

    /// The log of the process `name`.
    pub fn log(&self, name: &str) -> String {
        let mut text = String::new();
        if let Ok(path) = self.log_path(name)
            && let Ok(mut file) = std::fs::File::open(path)
        {
            let _ = file.read_to_string(&mut text);
        }
        text
    }

    fn process(&mut self, name: &str) -> &mut Process {
        self.processes.iter_mut().find(|process| process.name == name).expect("a process of this cluster")
    }

    /// The process id of the process `name`. For a wrapped node, this is the id of the node itself.
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.processes.iter().find(|process| process.name == name)?.pid()
    }

    /// User and system time of a node since its start.
    pub fn processor_time(&self, name: &str) -> Result<Duration> {
        /// Clock ticks per second in /proc. The value is the same on every Linux system.
        const TICKS_PER_S: u64 = 100;
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid(name).context("it runs")?))?;
        let (_, fields) = stat.rsplit_once(')').context("a name")?;
        let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
        Ok(Duration::from_millis(ticks.sum::<Result<u64, _>>()? * 1000 / TICKS_PER_S))
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self, name: &str) -> Result<()> {
        self.end(name, Signal::KILL)
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub fn stop(&mut self, name: &str) -> Result<()> {
        self.end(name, Signal::TERM)
    }

    /// Sends SIGSTOP. The node's ports still accept connections, but the node does not respond.
    pub fn freeze(&self, name: &str) -> Result<()> {
        self.running(name)?.signal(Signal::STOP)
    }

    /// Sends SIGCONT.
    pub fn thaw(&self, name: &str) -> Result<()> {
        self.running(name)?.signal(Signal::CONT)
    }

    /// Sends SIGHUP.
    pub fn hang_up(&self, name: &str) -> Result<()> {
        self.running(name)?.signal(Signal::HUP)
    }

    fn running(&self, name: &str) -> Result<&Process> {
        let process = self.processes.iter().find(|process| process.name == name && process.child.is_some());
        process.with_context(|| format!("{name} is not running"))
    }

    /// Sends SIGKILL to all processes, then waits until they have ended.
    pub fn kill_all(&mut self) -> Result<()> {
        self.processes.iter().try_for_each(|process| process.signal(Signal::KILL))?;
        self.processes.iter_mut().try_for_each(Process::wait)
    }

    fn end(&mut self, name: &str, signal: Signal) -> Result<()> {
        let process = self.process(name);
        process.signal(signal)?;
        process.wait()
    }

    /// Waits until `/writez` succeeds on every running node. With `Shape::Dev`, only the first node of each datacenter
    /// is checked.
    pub async fn wait_ready(&self) -> Result<()> {
        let running: Vec<String> = match self.options.shape {
            Shape::Dev => self.datacenters(),
            Shape::Nodes => self.processes.iter().filter(|p| p.child.is_some()).map(|p| p.name.clone()).collect(),
        };
        for datacenter in running {
            let url = self.rest(&datacenter);
            let name = if self.options.shape == Shape::Dev { "dev" } else { &datacenter };
            let process = self.processes.iter().find(|process| process.name == name).expect("it is running");
            let what = format!("{datacenter} being ready");
            let (mut is_ready, mut last) = (false, None);
            let waited = wait_until(&what, READY_DEADLINE, async || {
                let response = self.anonymous(&format!("{url}/writez")).await;
                is_ready = response.as_ref().is_ok_and(|(status, _)| *status == 200);
                last = Some(response);
                is_ready || process.has_ended()
            });
            let outcome = waited.await.and_then(|()| match is_ready {
                true => Ok(()),
                false => bail!("the process of {datacenter} exited unexpectedly"),
            });
            if let Err(error) = outcome {
                let log = self.log(name);
                let tail: Vec<&str> = log.lines().rev().take(30).collect();
                bail!(
                    "{error}; /writez: {last:?}; its log ends with:\n{}",
                    tail.into_iter().rev().collect::<Vec<_>>().join("\n")
                );
            }
        }
        Ok(())
    }

    /// Runs `meridian` with the cluster's ready file.
    pub fn cli(&self, words: &[&str]) -> Result<Output> {
        Ok(Command::new(program()).args(words).arg("--ready-file").arg(self.directory.join("ready.json")).output()?)
    }

    /// Runs `meridian` against the REST endpoint of one node.
    pub fn cli_at(&self, node: &str, words: &[&str]) -> Result<Output> {
        let (access_key, secret_key) = self.keys();
        let mut command = Command::new(program());
        command.args(words).args(["--endpoint", &self.rest(node)]);
        Ok(command.env("MERIDIAN_ACCESS_KEY", access_key).env("MERIDIAN_SECRET_KEY", secret_key).output()?)
    }

    /// Waits until the lines `WORKER FAILS` in the status of `node` contain `text`. With `None`, waits until there are
    /// no such lines.
    pub async fn wait_for_failing_worker(&self, node: &str, text: Option<&str>) -> Result<()> {
        let mut status = String::new();
        let is_shown = async || {
            let Ok(output) = self.cli(&["status", "--endpoint", &self.rest(node)]) else { return false };
            status = String::from_utf8_lossy(&output.stdout).into_owned();
            let mut lines = status.lines().filter(|line| line.contains("WORKER FAILS"));
            match text {
                Some(text) => lines.any(|line| line.contains(text)),
                None => !status.is_empty() && lines.next().is_none(),
            }
        };
        let waited = wait_until("the failing workers", Duration::from_secs(90), is_shown).await;
        waited.with_context(|| format!("expected {text:?} in {status}"))
    }

    /// Runs `replication wait --until now --in ...`, which must succeed.
    pub fn wait_replicated(&self, destinations: &str, more: &[&str]) -> Result<()> {
        let mut words = vec!["replication", "wait", "--until", "now", "--in", destinations, "--timeout", "60s"];
        words.extend(more);
        check(&self.cli(&words)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.signal(Signal::KILL);
            if let Some(mut child) = process.child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
        if std::thread::panicking() {
            for process in &self.processes {
                let log = self.log(&process.name);
                let tail: Vec<&str> = log.lines().rev().take(20).collect();
                eprintln!("== log of {}\n{}", process.name, tail.into_iter().rev().collect::<Vec<_>>().join("\n"));
            }
        }
    }
}

fn check(output: &Output) -> Result<()> {
    if output.status.success() {
        return Ok(());
    }
    bail!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr))
}

/// Sends an unsigned GET over plain HTTP; returns the status and the body.
pub async fn plain_get(endpoint: &str, path: &str) -> Result<(u16, String)> {
    get_url(&http_client(None), &format!("{endpoint}{path}")).await
}

async fn get_url(client: &HttpClient, url: &str) -> Result<(u16, String)> {
    use http_body_util::BodyExt;
    let exchange = async {
        let response = client.get(url.parse()?).await?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await?.to_bytes();
        anyhow::Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };
    tokio::time::timeout(Duration::from_secs(5), exchange).await.context("no response in time")?
}
