//! Tests the limits and timeouts of links between datacenters. One test covers the rate limit in the `[replication]`
//! section of `node.toml`. Other tests run `replication wait` while a link is interrupted, or while a datacenter
//! accepts connections but never responds. The last test stops a node while other datacenters have long polls pending.
//!
//! The tests use real processes. In tests that break links, traffic between datacenters passes through proxies.

use std::process::Output;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_chaos::link_proxy::{Direction, LinkControl};
use meridian_tests::{Cluster, ClusterOptions, LinkedCluster, Shape, command_at, describing_body, wait_until};

const BUCKET: &str = "limited";
const DEADLINE: Duration = Duration::from_secs(60);

/// Runs `replication wait` in dc-a. The command waits until the writes of `from` have reached `destinations`.
async fn wait(cluster: &Cluster, from: &str, destinations: &str, timeout: &str) -> Result<Output> {
    let words = ["replication", "wait", "--until", "now", "--from", from, "--in", destinations, "--timeout", timeout];
    command_at(cluster, "dc-a", &words).await
}

async fn reaches(cluster: &Cluster, destinations: &str) -> Result<()> {
    let is_there = async || {
        let output = wait(cluster, "dc-a", destinations, "30s").await;
        output.is_ok_and(|output| output.status.success())
    };
    wait_until(&format!("dc-a's writes in {destinations}"), DEADLINE, is_there).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limited_link_respects_its_limit_and_does_not_slow_others() -> Result<()> {
    const BYTES_PER_SECOND_MAX: i64 = 400_000;
    const OBJECT_BYTES: usize = 50_000;
    const OBJECTS: usize = 40;
    let mut cluster = Cluster::create(ClusterOptions::new(Shape::Nodes))?;
    let path = cluster.node_directory("dc-b").join("node.toml");
    let mut file: toml::Table = toml::from_str(&std::fs::read_to_string(&path)?)?;
    let section = toml::Table::from_iter([("rate_bytes_per_second_max".to_owned(), BYTES_PER_SECOND_MAX.into())]);
    file.insert("replication".to_owned(), section.into());
    std::fs::write(&path, toml::to_string(&file)?)?;
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    reaches(&cluster, "dc-b,dc-c").await?;

    let began = Instant::now();
    for number in 0..OBJECTS {
        s3.put(BUCKET, &format!("object/{number}"), describing_body("object", 0, OBJECT_BYTES)).await?;
    }
    reaches(&cluster, "dc-c").await?;
    let free = began.elapsed();
    reaches(&cluster, "dc-b").await?;
    let capped = began.elapsed();
    // The expected duration is the size divided by the rate. The transfer may be up to one second faster, for two
    // reasons. First, the limit permits a burst of a quarter of a second. Second, the limit is enforced by delaying the
    // request that follows a response, so the last response adds no delay.
    let least = (OBJECT_BYTES * OBJECTS) as f64 / BYTES_PER_SECOND_MAX as f64 - 1.0;
    println!("{OBJECTS} objects of {OBJECT_BYTES} bytes: {free:?} without a cap, {capped:?} with one");
    ensure!(capped.as_secs_f64() > least, "{capped:?} is faster than the rate limit allows");
    ensure!(free < capped, "the cap of dc-b has slowed dc-c: {free:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_times_out_for_an_unresponsive_datacenter_and_reports_the_link() -> Result<()> {
    const GRACE: Duration = Duration::from_secs(4);
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let cluster = &linked.cluster;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    reaches(cluster, "dc-b,dc-c").await?;
    linked.around("dc-b").for_each(LinkControl::blackhole);
    linked.around("dc-b").for_each(LinkControl::reset);
    cluster.s3("dc-a").put(BUCKET, "key", "not in dc-b").await?;
    for timeout in [1, 3] {
        let mut quickest = Duration::MAX;
        // Try up to three times. A stalled machine may delay one attempt, but a command that ignores its timeout is
        // late every time.
        for _ in 0..3 {
            let began = Instant::now();
            let output = wait(cluster, "dc-a", "dc-b,dc-c", &format!("{timeout}s")).await?;
            quickest = quickest.min(began.elapsed());
            let said = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.code() == Some(2), "{:?}: {said}", output.status);
            ensure!(said.contains("dc-b") && said.contains("dc-a"), "the error does not name the link: {said}");
            if quickest <= Duration::from_secs(timeout) + GRACE {
                break;
            }
        }
        ensure!(quickest <= Duration::from_secs(timeout) + GRACE, "{quickest:?} for a time-out of {timeout} s");
    }
    linked.heal();
    // This may take a while: connections opened during the blackhole stay silent until their keep-alive timeout closes
    // them.
    reaches(cluster, "dc-b,dc-c").await
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_retries_a_request_lost_with_its_connection() -> Result<()> {
    const DELAY: Duration = Duration::from_millis(250);
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let cluster = &linked.cluster;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    reaches(cluster, "dc-b,dc-c").await?;
    for link in linked.between("dc-a", "dc-b") {
        Direction::BOTH.into_iter().for_each(|direction| link.set_delay(direction, DELAY));
    }
    let breaks = async {
        // Reset the links while the request or its response is in transit.
        tokio::time::sleep(DELAY + DELAY / 4).await;
        linked.between("dc-a", "dc-b").for_each(LinkControl::reset);
    };
    let (output, ()) = tokio::join!(wait(cluster, "dc-b", "dc-a", "30s"), breaks);
    let output = output?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// `replication wait` asks the datacenter that accepted the writes (the origin) for its current position, and the
/// destination for its progress. The command runs in dc-a, so only its request to dc-b crosses the interrupted link.
/// dc-b is the origin in the first round, and the destination in the second.
#[tokio::test(flavor = "multi_thread")]
async fn wait_succeeds_over_a_repeatedly_interrupted_link() -> Result<()> {
    const BREAKS: u32 = 40;
    const PAUSE: Duration = Duration::from_millis(50);
    /// One-way delay of the link. A round trip takes longer than `PAUSE`, so no request completes between two resets.
    const DELAY: Duration = Duration::from_millis(100);
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let cluster = &linked.cluster;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    reaches(cluster, "dc-b,dc-c").await?;
    for link in linked.between("dc-a", "dc-b") {
        Direction::BOTH.into_iter().for_each(|direction| link.set_delay(direction, DELAY));
    }
    for (from, to) in [("dc-b", "dc-a"), ("dc-a", "dc-b")] {
        let breaks = async {
            for _ in 0..BREAKS {
                linked.between("dc-a", "dc-b").for_each(LinkControl::reset);
                tokio::time::sleep(PAUSE).await;
            }
        };
        let (output, ()) = tokio::join!(wait(cluster, from, to, "30s"), breaks);
        let output = output?;
        ensure!(output.status.success(), "{from} to {to}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_immediately_despite_pending_long_polls() -> Result<()> {
    const STOP_MAX: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    reaches(&cluster, "dc-b,dc-c").await?;
    let began = Instant::now();
    cluster.stop("dc-a").context("stop dc-a")?;
    let took = began.elapsed();
    println!("stopped in {took:?}");
    ensure!(took <= STOP_MAX, "stopping the node took {took:?}");
    ensure!(!cluster.log("dc-a").contains("did not finish in time"), "{}", cluster.log("dc-a"));
    Ok(())
}
