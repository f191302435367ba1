//! Tests with wall clocks that jump or run ahead. A node recovers from a jump without a restart. One wrong clock does
//! not stop the other nodes. `meridian ready` reports a node that refuses writes because of its clock.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, S3, Shape, SteppedClock, set_timing, skipped, wait_until};

const BUCKET: &str = "timed";
const STEP_MS: i64 = 2_000;
const AHEAD_MS: i64 = 600_000;
const DEADLINE: Duration = Duration::from_secs(60);

fn stepped_clock() -> Option<SteppedClock> {
    SteppedClock::new().inspect_err(|why| skipped("a clock that steps", why)).ok()
}

/// Starts a cluster with one node in each datacenter. The node of dc-a uses `clock`.
async fn start(clock: &SteppedClock, datacenters: u16) -> Result<(Cluster, S3)> {
    let wrapper = Some(("dc-a".to_owned(), clock.wrapper()));
    let cluster = Cluster::start(ClusterOptions { datacenters, wrapper, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    s3.put(BUCKET, "before", "x").await?;
    Ok((cluster, s3))
}

/// Runs `meridian ready` against a node. Returns whether the node is ready, and the output of the command.
fn readiness(cluster: &Cluster, node: &str) -> Result<(bool, String)> {
    let output = cluster.cli(&["ready", "--endpoint", &cluster.rest(node)])?;
    Ok((output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_accepts_a_clock_step() -> Result<()> {
    let Some(clock) = stepped_clock() else { return Ok(()) };
    let (cluster, s3) = start(&clock, 1).await?;
    for ahead_ms in [STEP_MS, -STEP_MS] {
        clock.set_ahead_ms(ahead_ms)?;
        // Timestamps never decrease, so after a backward step writes wait until the clock has caught up.
        wait_until("a write after the step", DEADLINE, async || s3.put(BUCKET, "after", "x").await.is_ok()).await?;
        let (serves, reason) = readiness(&cluster, "dc-a")?;
        ensure!(serves, "{reason}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_step_that_peers_do_not_confirm_is_reported_until_it_is_undone() -> Result<()> {
    let Some(clock) = stepped_clock() else { return Ok(()) };
    let (cluster, s3) = start(&clock, 2).await?;
    clock.set_ahead_ms(STEP_MS)?;
    ensure!(s3.put(BUCKET, "unconfirmed", "x").await.is_err(), "a write was accepted after the clock step");
    let (serves, reason) = readiness(&cluster, "dc-a")?;
    ensure!(!serves && reason.contains("clock"), "{reason}");
    ensure!(s3.get(BUCKET, "before").await?.is_some(), "reads must continue");
    clock.set_ahead_ms(0)?;
    wait_until("writes with the right clock", DEADLINE, async || s3.put(BUCKET, "right", "x").await.is_ok()).await?;
    ensure!(readiness(&cluster, "dc-a")?.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_fast_clock_does_not_stop_others() -> Result<()> {
    let options = ClusterOptions { datacenters: 1, nodes: 3, partitions: 4, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let nodes = ["dc-a-1", "dc-a-2", "dc-a-3"];
    cluster.s3(nodes[1]).create_bucket(BUCKET).await?;
    // Writes keys through each of `nodes`. There are enough keys to reach every partition.
    let write = async |cluster: &Cluster, nodes: &[&str], name: &str| -> Result<()> {
        for (node, number) in nodes.iter().flat_map(|node| (0..12).map(move |number| (node, number))) {
            let (s3, key) = (cluster.s3(node), format!("{name}-{node}-{number}"));
            wait_until(&format!("{key} being written"), DEADLINE, async || s3.put(BUCKET, &key, "x").await.is_ok())
                .await?;
        }
        Ok(())
    };
    write(&cluster, &nodes, "before").await?;

    cluster.stop(nodes[0])?;
    set_timing(&cluster, nodes[0], "clock_offset_ms", AHEAD_MS)?;
    cluster.spawn(nodes[0])?;
    let is_reported =
        async || readiness(&cluster, nodes[0]).is_ok_and(|(serves, reason)| !serves && reason.contains("clock"));
    wait_until("the wrong clock being reported", DEADLINE, is_reported).await?;
    write(&cluster, &nodes[1..], "beside").await?;

    cluster.stop(nodes[0])?;
    write(&cluster, &nodes[1..], "without").await?;
    set_timing(&cluster, nodes[0], "clock_offset_ms", 0)?;
    cluster.spawn(nodes[0])?;
    cluster.wait_ready().await?;
    write(&cluster, &nodes, "again").await
}
