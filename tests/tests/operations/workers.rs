//! Background work is supervised: a panic ends the process, and the operator sees a worker that keeps failing.

use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, PortRange, Shape, program, wait_until};
use serde_json::Value;
use tokio::process::Command;

/// A debug build panics where this variable says, as soon as it is ready.
const PANIC: &str = "MERIDIAN_TEST_PANIC";
const DEADLINE: Duration = Duration::from_secs(90);

fn one_datacenter(nodes: u16) -> ClusterOptions {
    ClusterOptions { datacenters: 1, nodes, ..ClusterOptions::new(Shape::Nodes) }
}

/// The command that runs the only node of `cluster`.
fn node(cluster: &Cluster) -> Command {
    let mut command = Command::new(program());
    command.args(["node", "--config"]).arg(cluster.node_directory(&cluster.nodes()[0]).join("node.toml"));
    command.current_dir(cluster.directory()).kill_on_drop(true);
    command
}

async fn ends_with(mut command: Command, place: &str, message: &str) -> Result<()> {
    let ended = tokio::time::timeout(DEADLINE, command.env(PANIC, place).output()).await;
    let Output { status, stderr, .. } =
        ended.with_context(|| format!("the process survived a panic of a {place}"))??;
    let log = String::from_utf8_lossy(&stderr);
    let expected = format!("error: {message} panicked: {PANIC} is set");
    ensure!(!status.success() && log.contains(&expected), "{place}: {status}: {log}");
    Ok(())
}

#[tokio::test]
async fn a_panic_in_a_worker_a_task_or_a_thread_ends_the_node() -> Result<()> {
    let cluster = Cluster::create(one_datacenter(1))?;
    for (place, message) in [("worker", "the worker \"doomed\""), ("task", "a task"), ("thread", "a task")] {
        ends_with(node(&cluster), place, message).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_panic_ends_a_development_cluster() -> Result<()> {
    let (directory, ports) = (tempfile::tempdir()?, PortRange::take()?);
    let mut command = Command::new(program());
    command.args(["dev", "--datacenters", "1", "--partitions", "1", "--port-base", &ports.base().to_string()]);
    command.args(["--dir", "cluster"]).current_dir(directory.path()).kill_on_drop(true);
    ends_with(command, "task", "a task").await
}

#[tokio::test]
async fn a_panic_in_a_request_does_not_end_the_node() -> Result<()> {
    let cluster = Cluster::create(one_datacenter(1))?;
    let log = cluster.directory().join("panicking.log");
    let mut command = node(&cluster);
    command.env(PANIC, "request").stdout(Stdio::null()).stderr(std::fs::File::create(&log)?);
    let mut process = command.spawn()?;
    let has_panicked = async || std::fs::read_to_string(&log).is_ok_and(|text| text.contains("panicked"));
    wait_until("the panic", DEADLINE, has_panicked).await?;
    let listed = cluster.cli(&["workers"])?;
    ensure!(listed.status.success() && process.try_wait()?.is_none(), "{listed:?}");
    Ok(process.kill().await?)
}

#[tokio::test]
async fn a_worker_that_keeps_failing_appears_in_the_status_of_every_node_until_it_recovers() -> Result<()> {
    const WORKER: &str = "announce free space";
    let cluster = Cluster::start(one_datacenter(2)).await?;
    let nodes = cluster.nodes();
    let broken = nodes[1].as_str();
    let json = |output: Result<Output>| serde_json::from_slice::<Value>(&output.ok()?.stdout).ok();
    let error_at = |node: &str| {
        let status = json(cluster.cli_at(node, &["status", "--json"]))?;
        let is_it = |worker: &&Value| worker["node"] == broken && worker["name"] == WORKER;
        Some(status["failing_workers"].as_array()?.iter().find(is_it).map(|worker| worker["error"].to_string()))
    };
    assert_eq!(error_at(broken), Some(None));

    let data = cluster.node_directory(broken).join("data");
    std::fs::rename(data.join("volumes"), data.join("elsewhere"))?;
    for node in &nodes {
        let is_shown = async || error_at(node).flatten().is_some_and(|error| error.contains("No such file"));
        wait_until("the report of the failing worker", DEADLINE, is_shown).await?;
        let text = String::from_utf8(cluster.cli_at(node, &["status"])?.stdout)?;
        ensure!(text.contains(&format!("WORKER FAILS on {broken}: {WORKER}: read the free space of")), "{text}");
    }
    let table = cluster.cli(&["workers", "--node", broken])?;
    let text = String::from_utf8(table.stdout)?;
    ensure!(table.status.code() == Some(1) && text.contains("FAILING") && text.contains("S3 port"), "{text}");
    let listing = json(cluster.cli(&["workers", "--json", "--node", broken])).context("the list of workers")?;
    let workers = listing["workers"].as_array().context("workers")?;
    let worker = workers.iter().find(|worker| worker["name"] == WORKER).context(WORKER)?;
    ensure!(listing["node"] == broken && worker["consecutive_failures"].as_u64() >= Some(3), "{listing}");

    std::fs::rename(data.join("elsewhere"), data.join("volumes"))?;
    wait_until("the recovery", DEADLINE, async || nodes.iter().all(|node| error_at(node) == Some(None))).await
}

#[tokio::test]
async fn a_node_serves_although_its_log_cannot_be_written() -> Result<()> {
    let cluster = Cluster::create(one_datacenter(1))?;
    let mut process = node(&cluster).stdout(Stdio::null()).stderr(std::fs::File::create("/dev/full")?).spawn()?;
    let is_ready = || cluster.cli(&["status"]).is_ok_and(|output| output.status.success());
    wait_until("the start", DEADLINE, async || !matches!(process.try_wait(), Ok(None)) || is_ready()).await?;
    ensure!(process.try_wait()?.is_none(), "the node has ended");
    Ok(process.kill().await?)
}
