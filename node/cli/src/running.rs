//! The commands that run nodes in this process: `meridian server`, `meridian node` and `meridian dev`.

mod dev;
mod hang_watch;
mod minio_environment;
mod restart;
mod server;
mod stand_in;

use std::process::ExitCode;

use anyhow::Result;
use meridian_env::simulation::is_simulated;
use meridian_server::UsageError;
use meridian_server::config::NodeConfig;
use meridian_server::node::{ProcessMemory, RunningNode, leave_out_silent_disks};

pub use self::dev::dev;
use self::restart::Restart;
pub use self::server::server;
use crate::arguments::NodeArgs;
use crate::signals::StopSignals;

/// Runs one node until it receives a signal to stop.
pub async fn node(args: &NodeArgs) -> Result<ExitCode> {
    stand_in::take_over().await?;
    let stop = StopSignals::listen()?;
    let config = args.config.as_deref().ok_or_else(|| UsageError("node needs --config node.toml".to_owned()))?;
    let config = NodeConfig::load_with_data(config, args.data.as_deref())?;
    let name = config.member.name.clone();
    run_node(config, stop, Notice::Always, || tracing::info!(node = %name, "ready")).await
}

/// Whether a node waits for `timing.stop_notice_ms` before it stops, so that load balancers move to other nodes.
#[derive(PartialEq)]
enum Notice {
    Always,
    UnlessAlone,
}

async fn run_node(
    mut config: NodeConfig,
    mut stop: StopSignals,
    notice: Notice,
    on_ready: impl FnOnce(),
) -> Result<ExitCode> {
    let memory = ProcessMemory::new(&config.limits);
    let name = config.member.name.clone();
    config.earlier_disks = restart::earlier_disks();
    if !is_simulated() {
        leave_out_silent_disks(&config, restart::silent_rounds());
    }
    let restart = Restart::new(vec![config.data.clone()]);
    let started = tokio::select! {
        started = restart.unless_damaged(RunningNode::start(config, memory.clone())) => started,
        // Startup may wait several minutes for the other nodes of the datacenter, so a signal must be able to interrupt
        // it. The interruption is as safe as killing the process, and the next startup continues the work.
        () = stop.received() => return Ok(ExitCode::SUCCESS),
    };
    let node = match started {
        Ok(node) => [node],
        Err(error) if restart.is_worth_repeating(&error) => {
            let reason = format!("{error:#}");
            tracing::error!(node = %name, reason, "the start has not ended; it is repeated when the disk has room");
            tokio::select! {
                () = restart.room() => {}
                () = stop.received() => return Ok(ExitCode::SUCCESS),
            }
            return restart::again(Vec::new(), &mut stop).await;
        }
        Err(error) => return Err(error),
    };
    if !is_simulated() {
        hang_watch::start(node[0].watched_disks())?;
    }
    let working = async {
        node[0].wait_ready().await;
        on_ready();
        panic_if_requested(&node[0]);
        node[0].salvage(&memory).await;
        std::future::pending::<()>().await;
    };
    let is_needed = tokio::select! {
        () = working => false,
        () = restart.needed(&node) => true,
        () = stop.received() => false,
    };
    if is_needed {
        return restart::again(node.into(), &mut stop).await;
    }
    let [node] = node;
    let delay = node.announce_stop();
    if notice == Notice::Always || node.has_siblings() {
        tracing::info!(node = %name, notice_ms = delay.as_millis() as u64, "stopping; a second signal skips the delay");
        let _ = tokio::time::timeout(delay, stop.received()).await;
    }
    node.stop().await;
    Ok(ExitCode::SUCCESS)
}

/// Lets a test see what a panic does. `MERIDIAN_TEST_PANIC` says where it happens. Release builds ignore it.
fn panic_if_requested(node: &RunningNode) {
    if !cfg!(debug_assertions) {
        return;
    }
    fn fail() {
        panic!("MERIDIAN_TEST_PANIC is set");
    }
    match std::env::var("MERIDIAN_TEST_PANIC").as_deref() {
        Ok("worker") => drop(node.workers().run("doomed", |_| async { fail() })),
        Ok("task") => drop(meridian_env::spawn(async { fail() })),
        Ok("thread") => drop(std::thread::spawn(fail)),
        Ok("request") => drop(meridian_env::spawn(meridian_workers::contain_panics(async { fail() }))),
        _ => {}
    }
}
