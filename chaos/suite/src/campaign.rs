//! The command line of the suite. It runs cases, shrinks the first one that fails, and prints a summary.
//!
//! The exit code is 0 if nothing was found, 1 after a violation, and 2 if the suite itself could not run.

mod case;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};

use self::case::{Case, NO_REPORT};
use crate::journal::{Report, Violation};
use crate::scenarios;

/// Runs random clients, faults and operators against whole clusters, and checks what they saw.
#[derive(Parser)]
#[command(name = "meridian-chaos")]
struct Arguments {
    #[command(flatten)]
    case: Case,
    /// The number of seeds, from --seed on
    #[arg(long, default_value_t = 1, conflicts_with = "minutes")]
    seeds: u64,
    /// Begin new seeds for this long
    #[arg(long)]
    minutes: Option<u64>,
    /// Run all named scenarios instead of random plans
    #[arg(long, conflicts_with_all = ["scenario", "processes", "without", "shape"])]
    scenarios: bool,
    /// Run each scenario with the bugs that it must catch. Only a run that does not fail is a violation
    #[arg(long, requires = "scenarios", conflicts_with_all = ["plant", "scenario"])]
    planted: bool,
    /// Run only the scenarios of this length
    #[arg(long, requires = "scenarios")]
    length: Option<Length>,
    /// Run only this eighth of the scenarios, from 0 to 7
    #[arg(long, requires = "scenarios")]
    shard: Option<usize>,
    /// The number of runs at a time. Default: the number of processors, or 1 with --processes
    #[arg(long)]
    jobs: Option<std::num::NonZero<usize>>,
    /// Run each seed in two processes, and compare their traces
    #[arg(long, conflicts_with = "processes")]
    twice: bool,
    /// Continue after a seed has failed
    #[arg(long)]
    keep_going: bool,
    /// How long a failed seed is shrunk
    #[arg(long, default_value_t = 0, conflicts_with = "processes")]
    shrink_seconds: u64,
    /// Also write the summary to this file
    #[arg(long)]
    report: Option<PathBuf>,
    /// Only print the settings and the steps of each seed
    #[arg(long, conflicts_with = "minutes")]
    dry_run: bool,
    /// Run one case in this process and directory, and print its report as JSON
    #[arg(long, hide = true)]
    child: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Length {
    Short,
    Long,
}

/// The program. It reads the arguments of the process.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = if arguments.child { arguments.case.run_here().map(|()| true) } else { campaign(&arguments) };
    outcome.map(|has_passed| ExitCode::from(u8::from(!has_passed))).unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::from(2)
    })
}

/// Returns whether all cases have passed.
fn campaign(arguments: &Arguments) -> Result<bool> {
    let (began, first) = (Instant::now(), &arguments.case);
    first.plan()?;
    let variants = variants(arguments);
    let seeds = (first.seed..).take_while(|seed| match arguments.minutes {
        Some(minutes) => began.elapsed().as_secs() < minutes * 60,
        None => seed - first.seed < arguments.seeds,
    });
    let cases = seeds.flat_map(|seed| variants.iter().map(move |variant| Case { seed, ..variant.clone() }));
    if arguments.dry_run {
        for case in cases {
            println!("== {case}\n{}", case.plan()?.0);
        }
        return Ok(true);
    }
    let (cases, results) = (Mutex::new(cases), Mutex::new(Vec::<(Case, Report)>::new()));
    let work = || -> Result<()> {
        let has_failed = || results.lock().expect("no panic").iter().any(|(_, report)| report.violation.is_some());
        let next = || cases.lock().expect("no panic").next();
        while let Some(case) = next().filter(|_| arguments.keep_going || !has_failed()) {
            let report = run(&case, arguments)?;
            results.lock().expect("no panic").push((case, report));
        }
        Ok(())
    };
    let processors = std::thread::available_parallelism().ok().filter(|_| first.processes.is_none());
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..arguments.jobs.or(processors).map_or(1, usize::from)).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;
    let results = results.into_inner().expect("no panic");
    ensure!(!results.is_empty(), "no seed has run");
    let mut summary = summary(&results, began.elapsed());
    let failed: Vec<_> = results.into_iter().filter(|(_, report)| report.violation.is_some()).collect();
    for (case, report) in &failed {
        let (case, report) = shrink(case.clone(), report.clone(), Duration::from_secs(arguments.shrink_seconds))?;
        let (plan, timeline, violation) =
            (case.plan()?.0, report.timeline.join("\n"), report.violation.expect("it has failed"));
        let command = case.command(if violation.check == "determinism" { "--twice" } else { "--log" });
        summary += &format!("\n== {case}\n{plan}\n{timeline}\nVIOLATION {violation}\nRepeat it: {command}\n");
    }
    print!("{summary}");
    arguments.report.iter().try_for_each(|path| std::fs::write(path, &summary))?;
    Ok(failed.is_empty())
}

/// The cases that run for each seed.
fn variants(arguments: &Arguments) -> Vec<Case> {
    const SHARDS: usize = 8;
    if !arguments.scenarios {
        return vec![arguments.case.clone()];
    }
    let mut variants = Vec::new();
    let mut chosen = scenarios::all();
    chosen.retain(|scenario| arguments.length.is_none_or(|length| scenario.is_long() == (length == Length::Long)));
    for (number, scenario) in chosen.into_iter().enumerate() {
        let case = Case { scenario: Some(scenario.name), ..arguments.case.clone() };
        match arguments.planted {
            _ if arguments.shard.is_some_and(|shard| shard != number % SHARDS) => {}
            true => variants.extend(scenario.catches.iter().map(|bug| Case { plant: Some(*bug), ..case.clone() })),
            false => variants.push(case),
        }
    }
    variants
}

fn run(case: &Case, arguments: &Arguments) -> Result<Report> {
    let (began, mut report) = (Instant::now(), case.run_in_child()?);
    if arguments.twice && case.run_in_child()?.trace_hash != report.trace_hash {
        report.violation = Some(Violation::new("determinism", "", "the second run has another trace".to_owned()));
    }
    let verdict = report.violation.as_ref().map_or_else(|| "ok".to_owned(), |violation| format!("FAILED {violation}"));
    let (Report { seconds, trace_hash, .. }, verdict) = (&report, verdict.lines().next().unwrap_or_default());
    let must_fail = arguments.planted && report.violation.as_ref().is_none_or(|it| it.check != NO_REPORT);
    let verdict = if must_fail { verdict.replacen("FAILED", "caught by", 1) } else { verdict.to_owned() };
    println!("{case}: {seconds} s in {:.1} s, trace {trace_hash:016x}, {verdict:.200}", began.elapsed().as_secs_f64());
    if must_fail && report.violation.take().is_none() {
        report.violation = Some(Violation::new("planted", "", "the bug was not caught".to_owned()));
    }
    Ok(report)
}

/// Drops ever smaller groups of steps, as long as the same check still fails.
fn shrink(mut case: Case, mut report: Report, time_max: Duration) -> Result<(Case, Report)> {
    let (began, check) = (Instant::now(), |report: &Report| report.violation.as_ref().map(|it| it.check.clone()));
    let steps = |case: &Case| case.plan().map(|(plan, _)| plan.steps().map(|step| step.number).collect::<Vec<_>>());
    let mut size = steps(&case)?.len() / 2;
    while size > 0 {
        for dropped in steps(&case)?.rchunks(size).take_while(|_| began.elapsed() < time_max) {
            let smaller = Case { without: [&case.without, dropped].concat(), ..case.clone() };
            let outcome = smaller.run_in_child()?;
            if check(&outcome) == check(&report) {
                println!("{case} still fails with {} steps", steps(&smaller)?.len());
                (case, report) = (smaller, outcome);
            }
        }
        size /= 2;
    }
    Ok((case, report))
}

fn summary(results: &[(Case, Report)], elapsed: Duration) -> String {
    let mut groups: BTreeMap<&str, BTreeMap<&str, u64>> = BTreeMap::new();
    for (name, count) in results.iter().flat_map(|(_, report)| &report.counts) {
        let (group, name) = name.split_once(' ').unwrap_or((name, ""));
        *groups.entry(group).or_default().entry(name).or_default() += count;
    }
    let hours = results.iter().map(|(_, report)| report.seconds).sum::<u64>() as f64 / 3600.0;
    let failed = results.iter().filter(|(_, report)| report.violation.is_some()).count();
    let mut text = format!(
        "\n{} runs, {failed} with a violation; {hours:.2} hours of clusters in {} s\n",
        results.len(),
        elapsed.as_secs()
    );
    for (group, counts) in groups {
        let counts: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
        text += &format!("{group}: {}\n", counts.join(", "));
    }
    text
}
