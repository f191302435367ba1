//! One datacenter of thirty nodes serves, and its busiest node costs little more at rest than among five nodes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, Shape, describing_body};

const BUCKET: &str = "many";
const OBJECT_SIZE: usize = 20_000;
/// After this time without requests, leases and connections that nothing needs have ended.
const CALMING: Duration = Duration::from_secs(30);
/// How long the CPU time is measured. /proc counts it in steps of 10 ms.
const REST: Duration = Duration::from_secs(60);
/// Up to 1.7 is reached, and the rest is a margin for noise (docs/development/performance.md#tests-of-speed).
const COST_FACTOR_MAX: f64 = 2.0;

/// Writes and reads through every node. Returns the percentage of a core that the busiest node then uses at rest.
async fn serve_and_rest(nodes: u16) -> Result<f64> {
    let options = ClusterOptions { datacenters: 1, nodes, partitions: 16, ..ClusterOptions::new(Shape::Nodes) };
    let cluster = Cluster::start(options).await?;
    let names = cluster.nodes();
    let body = |name: &str| describing_body(name, 0, OBJECT_SIZE);
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    for name in &names {
        cluster.s3(name).put(BUCKET, name, body(name)).await?;
    }
    for reader in &names {
        let s3 = cluster.s3(reader);
        for key in &names {
            ensure!(s3.get(BUCKET, key).await? == Some(body(key)), "{reader} has wrong content for {key}");
        }
    }
    // The health checks of the start take some seconds to clear.
    let is_well = async || cluster.cli(&["status"]).is_ok_and(|it| it.status.success());
    meridian_tests::wait_until("a status without checks", Duration::from_secs(90), is_well).await?;

    tokio::time::sleep(CALMING).await;
    let times = || names.iter().map(|name| cluster.processor_time(name)).collect::<Result<Vec<_>>>();
    let (before, began) = (times()?, Instant::now());
    tokio::time::sleep(REST).await;
    let percent = |(after, before): (Duration, Duration)| 100.0 * (after - before).div_duration_f64(began.elapsed());
    let mut percents: Vec<f64> = times()?.into_iter().zip(before).map(percent).collect();
    percents.sort_by(f64::total_cmp);
    let (median, busiest) = (percents[percents.len() / 2], percents[percents.len() - 1]);
    println!("{nodes} nodes at rest: the busiest uses {busiest:.2} % of a core, the median {median:.2} %");
    Ok(busiest)
}

#[tokio::test(flavor = "multi_thread")]
async fn thirty_nodes_serve_and_cost_little_more_at_rest_than_five() -> Result<()> {
    let (five, thirty) = (serve_and_rest(5).await?, serve_and_rest(30).await?);
    ensure!(thirty <= five * COST_FACTOR_MAX, "{thirty:.2} % of a core among thirty nodes, {five:.2} % among five");
    Ok(())
}
