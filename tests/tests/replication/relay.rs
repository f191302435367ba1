//! Tests relaying. Two datacenters can't reach each other, but a third datacenter reaches both. The third datacenter
//! relays their logs and bytes, so that neither falls behind. When the direct link is healed, the two datacenters use
//! it again.
//!
//! The test uses real processes, and traffic between datacenters passes through proxies. It uses the
//! replication status to measure how far the destination (dc-c) is behind the relaying datacenter (dc-b). The test
//! repeats the measurement and prints the median. The default limit for this median is loose enough for a busy machine.
//! `MERIDIAN_TEST_FULL=1` cuts the link for five minutes, and allows a median of one second.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use meridian_tests::{
    ALL, CONVERGE_DEADLINE, Cluster, ClusterOptions, Journal, LinkedCluster, Random, ReplicationScreen, Shape, Traffic,
    TrafficPlan, converge, is_ok, is_relayed, replicate, served, sever, shown, wait_until,
};

const BUCKET: &str = "relayed";
const PLAN: TrafficPlan = TrafficPlan { bucket: BUCKET, clients_per_datacenter: 2, pause: Duration::from_millis(25) };
/// Minimum number of measurements of how far dc-c is behind the relay dc-b.
const SAMPLES: usize = 15;
/// Limit for the median time that the destination needs to catch up with the relay. The goal on an idle machine is one
/// second, but other tests may keep this machine busy.
const BEHIND_MAX: Duration = Duration::from_secs(20);
/// The values for `MERIDIAN_TEST_FULL=1`: how long the link is cut, and the limit that replaces `BEHIND_MAX`.
const FULL: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(1));

/// The datacenter that relays, according to the status.
fn relay_of(screen: &ReplicationScreen, from: &str, to: &str) -> Option<String> {
    let links = screen.value()["links"].as_array()?;
    let link = links.iter().find(|link| link["from"] == from && link["to"] == to)?;
    link["through"].as_str().map(str::to_owned)
}

async fn watermarks(cluster: &Cluster, to: &str) -> Result<(u64, u64)> {
    let lag = ReplicationScreen::of(cluster, "dc-b").await?.lag("dc-a", to)?;
    Ok((lag.meta, lag.data))
}

/// Reads how far the relay dc-b has received the log entries and the object data of dc-a. Then measures how long it
/// takes until dc-c has received as much.
async fn behind(cluster: &Cluster) -> Result<Duration> {
    let (meta, data) = watermarks(cluster, "dc-b").await?;
    let began = Instant::now();
    let has_all = async || watermarks(cluster, "dc-c").await.is_ok_and(|there| there.0 >= meta && there.1 >= data);
    wait_until("dc-c catching up with the relay dc-b", CONVERGE_DEADLINE, has_all).await?;
    Ok(began.elapsed())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_link_is_replaced_by_a_relay_until_it_is_healed() -> Result<()> {
    let random = Random::of_test("relay");
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let cluster = &linked.cluster;
    cluster.s3("dc-b").create_bucket(BUCKET).await?;
    replicate(cluster, "dc-b", &ALL, &ALL).await?;
    let journal = Arc::new(Journal::default());
    let traffic = Traffic::start(cluster, &ALL, PLAN, &journal, &random);
    served(&traffic, &journal, 200).await?;

    sever(linked.between("dc-a", "dc-c"));
    let is_shown = |screen: &ReplicationScreen| {
        Ok(is_relayed(screen, "dc-a", "dc-c")? && is_relayed(screen, "dc-c", "dc-a")? && is_ok(screen, "dc-a", "dc-b")?)
    };
    let screen = shown(cluster, "dc-b", &traffic, is_shown).await?;
    if !traffic.has_failed() {
        ensure!(relay_of(&screen, "dc-a", "dc-c").as_deref() == Some("dc-b"), "{screen}");
        ensure!(screen.lag("dc-a", "dc-c")?.reason.contains("through dc-b"), "{screen}");
        ensure!(screen.verdict() == "warn", "{screen}");
    }
    let is_full = std::env::var_os("MERIDIAN_TEST_FULL").is_some();
    let (length, behind_max) = if is_full { FULL } else { (Duration::ZERO, BEHIND_MAX) };
    let (began, mut times) = (Instant::now(), Vec::new());
    while times.len() < SAMPLES || began.elapsed() < length {
        times.push(behind(cluster).await?);
    }
    times.sort_unstable();
    let (median, most) = (times[times.len() / 2], times[times.len() - 1]);
    println!("lag of dc-c behind dc-b: median {median:?}, maximum {most:?}, {} samples", times.len());
    ensure!(median <= behind_max, "dc-c falls behind: {times:?}");

    linked.heal();
    let is_direct =
        |screen: &ReplicationScreen| Ok(is_ok(screen, "dc-a", "dc-c")? && relay_of(screen, "dc-a", "dc-c").is_none());
    shown(cluster, "dc-b", &traffic, is_direct).await?;
    served(&traffic, &journal, 200).await?;
    traffic.finish().await?;
    converge(cluster, BUCKET, &journal).await
}
