//! One run of a seed or a scenario. It has a process and a directory of its own, so that nothing of an earlier run
//! affects it, and so that a crash or a hang is a result.

use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use meridian_env::Random;
use meridian_simulator::{Simulator, Timing};
use meridian_types::Planted;

use crate::journal::{Journal, Report, Violation};
use crate::plan::{Fault, Plan, pick};
use crate::run::run;
use crate::scenarios::{self, Script};
use crate::testbed::processes::{self, Processes};
use crate::testbed::simulated::{NodeLogs, Simulated};

/// The check of a run that has hung, was killed, or could not start. It proves nothing about a planted bug.
pub const NO_REPORT: &str = "no report";
/// A run that takes longer in real time hangs. The time that it waits for a core does not count. With `--shape`, the
/// limit applies to every 25 nodes.
const RUN_TIME_MAX: Duration = Duration::from_secs(900);
/// The futures of the commands are large without optimisation.
const STACK_BYTES: usize = 64 << 20;

#[derive(Clone, Args)]
pub struct Case {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Run this named scenario instead of a random plan
    #[arg(long, conflicts_with = "processes")]
    pub scenario: Option<String>,
    /// Run this many datacenters of this many nodes, such as 1x100, instead of a small random cluster
    #[arg(long, value_parser = shape, conflicts_with = "scenario")]
    pub shape: Option<(u64, u64)>,
    /// Leave out the steps with these numbers
    #[arg(long, value_delimiter = ',', conflicts_with = "scenario")]
    pub without: Vec<usize>,
    /// Enable this planted bug
    #[arg(long, value_parser = planted_bug, conflicts_with = "processes")]
    pub plant: Option<Planted>,
    /// Print all requests, and the logs of the simulated nodes at these levels
    #[arg(long, num_args = 0..=1, default_missing_value = "meridian=info")]
    pub log: Option<String>,
    /// Run this binary as real processes instead of simulating. Needs root
    #[arg(long, value_name = "MERIDIAN", value_parser = |path: &str| std::fs::canonicalize(path))]
    pub processes: Option<PathBuf>,
}

fn shape(text: &str) -> Result<(u64, u64), &'static str> {
    let count = |text: &str| text.parse().ok().filter(|count| *count > 0);
    let counts = text.split_once('x').and_then(|(datacenters, nodes)| count(datacenters).zip(count(nodes)));
    counts.ok_or("write the datacenters and the nodes of each, such as 2x12")
}

fn planted_bug(name: &str) -> Result<Planted, &'static str> {
    if !cfg!(debug_assertions) {
        return Err("an optimised build has no planted bugs");
    }
    let mut all = Planted::ALL.iter().copied();
    all.find(|bug| format!("{bug:?}") == name).ok_or("chaos/README.md lists the planted bugs")
}

/// The longest time that a thread of the process was ready but did not run. Zero if the kernel does not record it.
fn time_without_a_core(pid: u32) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let statistics = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("schedstat")).ok());
    Duration::from_nanos(statistics.filter_map(|line| line.split(' ').nth(1)?.parse().ok()).max().unwrap_or(0))
}

impl Case {
    pub fn plan(&self) -> Result<(Plan, Option<Script>)> {
        let Some(name) = &self.scenario else {
            let faults = if self.processes.is_some() { processes::FAULTS } else { Fault::value_variants() };
            let plan = Plan::draw(self.seed, faults, self.shape);
            let steps = plan.steps().count();
            ensure!(self.without.iter().all(|step| *step < steps), "--without: the steps are 0 to {}", steps - 1);
            return Ok((plan.without(&self.without), None));
        };
        let scenario = scenarios::all().into_iter().find(|scenario| scenario.name == *name);
        let scenario = scenario.with_context(|| format!("there is no scenario {name}; --scenarios runs them all"))?;
        Ok((Plan { settings: scenario.settings, rounds: Vec::new() }, Some(scenario.script)))
    }

    /// The options that select this case, apart from its seed and its testbed.
    fn options(&self) -> Vec<String> {
        let without = self.without.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        let options = [
            self.scenario.as_ref().map(|name| format!("--scenario={name}")),
            self.shape.map(|(datacenters, nodes)| format!("--shape={datacenters}x{nodes}")),
            (!without.is_empty()).then(|| format!("--without={without}")),
            self.plant.map(|bug| format!("--plant={bug:?}")),
        ];
        options.into_iter().flatten().collect()
    }

    /// The command that repeats this case, with one more option.
    pub fn command(&self, option: &str) -> String {
        let target = if self.processes.is_some() { "chaos-processes" } else { "chaos" };
        format!(
            "make {target} SEED={} ARGS='{}'",
            self.seed,
            [self.options(), vec![option.to_owned()]].concat().join(" ")
        )
    }

    pub fn run_in_child(&self) -> Result<Report> {
        let program = std::env::current_exe()?;
        let (mut command, directory) = match &self.processes {
            Some(meridian) => {
                let mut command = Command::new("unshare");
                command.args(processes::NAMESPACES).arg(program).arg("--processes").arg(meridian);
                (command, tempfile::tempdir()?)
            }
            // In memory, the syncs of the few real files cost nothing.
            None => (Command::new(program), tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?),
        };
        let output = directory.path().join("report.json");
        command.args(["--child", &format!("--seed={}", self.seed)]).args(self.options());
        command.args(self.log.as_ref().map(|levels| format!("--log={levels}")));
        // The commands would take their endpoint and their keys from these variables.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MERIDIAN_")) {
            command.env_remove(name);
        }
        let (mut child, began) =
            (command.current_dir(&directory).stdout(File::create(&output)?).spawn()?, Instant::now());
        let shares = self.shape.map_or(1, |(datacenters, nodes)| datacenters.saturating_mul(nodes).div_ceil(25));
        let limit = RUN_TIME_MAX * shares.min(200) as u32;
        // The kernel forgets the time of a thread that has ended, and the report is printed after that.
        let mut waited = Duration::ZERO;
        while child.try_wait()?.is_none() && began.elapsed() <= limit + waited {
            std::thread::sleep(Duration::from_millis(20));
            waited = waited.max(time_without_a_core(child.id()));
        }
        child.kill()?;
        let ending = format!("the run has ended after {} s with {}", began.elapsed().as_secs(), child.wait()?);
        let crashed = |_| Report { violation: Some(Violation::new(NO_REPORT, "", ending)), ..Report::default() };
        let mut report = serde_json::from_slice(&std::fs::read(output)?).unwrap_or_else(crashed);
        if self.processes.is_some() && report.violation.is_some() {
            report.timeline.push(format!("The logs and the disks of the nodes are in {}", directory.keep().display()));
        }
        Ok(report)
    }

    /// Runs the case in the working directory, and prints its report as JSON.
    pub fn run_here(self) -> Result<()> {
        let journal = Journal::new(self.log.is_some());
        let print = |report: Report| println!("{}", serde_json::to_string(&report).expect("a report is plain data"));
        let (print_panic, until_panic) = (std::panic::take_hook(), journal.clone());
        std::panic::set_hook(Box::new(move |panic| {
            print_panic(panic);
            print(until_panic.report(Some(Violation::new("crash", "", panic.to_string().replace('\n', " "))), 0));
            std::process::abort();
        }));
        rustls::crypto::aws_lc_rs::default_provider().install_default().expect("the first provider of this process");
        tracing::subscriber::set_global_default(NodeLogs(self.log.as_deref().unwrap_or("off").parse()?))?;
        // The metrics library calibrates a clock at its first use, which would never end while time stands still.
        drop(meridian_rest::NodeMetrics::new());
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || self.run(journal))?;
        thread.join().expect("a panic ends the process").map(print)
    }

    fn run(self, journal: Journal) -> Result<Report> {
        let (plan, script) = self.plan()?;
        if let Some(program) = self.processes {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let violation = runtime.block_on(run(&plan, script, Box::new(Processes::new(program)?), journal.clone()));
            return Ok(journal.report(violation, 0));
        }
        self.plant.into_iter().for_each(Planted::enable_on_this_thread);
        let random = &mut Random::new(!self.seed);
        let timing = Timing { tick_us: random.between(10_000, 50_000), job_us: *pick(random, &[300, 2000, 10_000]) };
        Ok(Simulator::run(self.seed, timing, |simulator| {
            Box::pin(async move {
                let testbed = Simulated::new(Rc::clone(&simulator), journal.clone(), self.seed);
                let violation = run(&plan, script, Box::new(testbed), journal.clone()).await;
                journal.report(violation, simulator.trace_hash())
            })
        }))
    }
}

impl fmt::Display for Case {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scenario.iter().try_for_each(|name| write!(out, "{name}, "))?;
        self.plant.iter().try_for_each(|bug| write!(out, "{bug:?}, "))?;
        write!(out, "seed {}", self.seed)
    }
}
