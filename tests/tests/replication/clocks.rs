//! Tests with wall clocks that jump. A node recovers from a jump without a restart. `meridian ready` reports a node
//! that refuses writes because of its clock.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, S3, Shape, SteppedClock, skipped, wait_until};

const BUCKET: &str = "timed";
const STEP_MS: i64 = 2_000;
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
