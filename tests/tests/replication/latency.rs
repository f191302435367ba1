//! Tests that measure time. They check the latency of requests and of replication while other datacenters are far away
//! or frozen (stopped with SIGSTOP). They also check that a starting node accepts writes only after comparing its clock
//! with the clocks of its peers.
//! The measurements run alone, in `make test-slow PART=latency`, because other load would distort them.
//!
//! The tests use real processes, and traffic between datacenters passes through proxies (`LinkedCluster`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use meridian_chaos::link_proxy::Direction;
use meridian_tests::{
    ALL, CONVERGE_DEADLINE, Cluster, ClusterOptions, Journal, LinkedCluster, NOTICE_DEADLINE, Random,
    ReplicationScreen, S3, Shape, Traffic, TrafficPlan, converge, describing_body, is_down, number_of_body, replicate,
    served, set_timing, shown, wait_until,
};
use tokio::task::JoinSet;

const BUCKET: &str = "crossing";
/// In three datacenters, this plan has six clients. Together they send about 400 requests a second.
const PLAN: TrafficPlan = TrafficPlan { bucket: BUCKET, clients_per_datacenter: 2, pause: Duration::from_millis(15) };

async fn start() -> Result<LinkedCluster> {
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    linked.cluster.s3("dc-b").create_bucket(BUCKET).await?;
    replicate(&linked.cluster, "dc-b", &ALL, &ALL).await?;
    Ok(linked)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_datacenter_does_not_slow_others_and_catches_up() -> Result<()> {
    const MEASURED: u64 = 1000;
    let random = Random::of_test("frozen");
    let linked = start().await?;
    let cluster = &linked.cluster;
    let journal = Arc::new(Journal::default());
    let others = Traffic::start(cluster, &["dc-a", "dc-c"], PLAN, &journal, &random);
    served(&others, &journal, 500).await?;
    others.finish().await?;
    replicate(cluster, "dc-b", &ALL, &ALL).await?;

    let plan = TrafficPlan { clients_per_datacenter: 3, ..PLAN };
    let traffic = Traffic::start(cluster, &["dc-b"], plan, &journal, &random);
    // Warm up connections and caches before measuring.
    served(&traffic, &journal, 100).await?;
    let began = Instant::now();
    served(&traffic, &journal, MEASURED).await?;
    let frozen = Instant::now();
    cluster.freeze("dc-a")?;
    let enough = journal.responded() + MEASURED;
    shown(cluster, "dc-b", &traffic, |screen| is_down(screen, "dc-a", "dc-b")).await?;
    served(&traffic, &journal, enough.saturating_sub(journal.responded())).await?;
    let ended = Instant::now();
    cluster.thaw("dc-a")?;
    traffic.finish().await?;
    let before = journal.latency("dc-b", began, frozen, 0.99);
    let after = journal.latency("dc-b", frozen, ended, 0.99);
    let slowest = journal.latency("dc-b", frozen, ended, 0.999);
    println!(
        "p99 in dc-b: {before:?} before, {after:?} while dc-a was frozen for {:?}; p99.9 {slowest:?}",
        ended - frozen
    );
    ensure!(after <= 2 * before + Duration::from_millis(20), "p99 went from {before:?} to {after:?}");
    converge(cluster, BUCKET, &journal).await
}

/// One-way delay of each link while the replication latency is measured.
const DELAY: Duration = Duration::from_millis(10);

/// Measures the time from the acknowledgement of a write by `a` until the object can be read from `b`. Returns the
/// median and the 99th percentile.
async fn visible_after(a: &S3, b: &S3) -> Result<(Duration, Duration)> {
    const PUTS: u64 = 2000;
    const PAUSE: Duration = Duration::from_millis(5);
    /// One in this many writes is measured; the others are only load.
    const SAMPLED: u64 = 5;
    const LOOK_PAUSE: Duration = Duration::from_millis(2);
    let mut writes = JoinSet::new();
    let mut pace = tokio::time::interval(PAUSE);
    let began = Instant::now();
    for number in 0..PUTS {
        pace.tick().await;
        let (a, b) = (a.clone(), b.clone());
        writes.spawn(async move {
            let key = format!("write/{number}");
            a.put(BUCKET, &key, describing_body(&key, number, 1000)).await?;
            let acknowledged = Instant::now();
            if number % SAMPLED != 0 {
                return Ok(None);
            }
            loop {
                if let Some(body) = b.get(BUCKET, &key).await? {
                    ensure!(number_of_body(&key, &body) == Ok(number), "{key} came with wrong bytes");
                    return anyhow::Ok(Some(acknowledged.elapsed()));
                }
                tokio::time::sleep(LOOK_PAUSE).await;
            }
        });
    }
    let sending = began.elapsed();
    let mut visible = Vec::new();
    while let Some(written) = writes.join_next().await {
        visible.extend(written??);
    }
    visible.sort_unstable();
    let at = |share: f64| visible[(visible.len() as f64 * share) as usize];
    let (p50, p99, most) = (at(0.5), at(0.99), at(0.999));
    println!(
        "{PUTS} writes in {sending:?}; read in dc-b after the acknowledgement: p50 {p50:?}, p99 {p99:?}, {most:?}"
    );
    ensure!(p50 >= DELAY / 2, "{p50:?} is below the link's delay, so the link was bypassed");
    Ok((p50, p99))
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_visible_in_other_datacenters_soon_at_20_ms_rtt() -> Result<()> {
    const P99_MAX: Duration = Duration::from_millis(500);
    const P50_MAX: Duration = Duration::from_millis(50);
    let linked = start().await?;
    for link in linked.all_links() {
        Direction::BOTH.into_iter().for_each(|direction| link.set_delay(direction, DELAY));
    }
    let (a, b) = (linked.cluster.s3("dc-a"), linked.cluster.s3("dc-b"));
    let (p50, p99) = visible_after(&a, &b).await?;
    ensure!(p50 < P50_MAX && p99 < P99_MAX, "p50 {p50:?}, p99 {p99:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_started_with_a_fast_clock_accepts_no_writes_until_corrected() -> Result<()> {
    const AHEAD_MS: i64 = 5000;
    let mut cluster = Cluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    b.create_bucket(BUCKET).await?;
    replicate(&cluster, "dc-b", &ALL, &ALL).await?;
    cluster.stop("dc-a")?;
    set_timing(&cluster, "dc-a", "clock_offset_ms", AHEAD_MS)?;
    cluster.spawn("dc-a")?;
    let serves_reads = async || a.list(BUCKET, "").await.is_ok();
    wait_until("dc-a serving reads", CONVERGE_DEADLINE, serves_reads).await?;
    // The node compares its clock with its peers before it issues a timestamp. So even the first write is refused, and
    // the error gives the reason.
    let refused = a.call(http::Method::PUT, &format!("/{BUCKET}/from-a"), &[], "ahead").await?;
    ensure!(refused.status == 503 && refused.text().contains("peers disagree"), "{refused:?}");
    b.put(BUCKET, "from-b", "right").await?;
    let there = async || a.get(BUCKET, "from-b").await.is_ok_and(|found| found.is_some());
    wait_until("a write with a right stamp in dc-a", CONVERGE_DEADLINE, there).await?;

    let is_named = async || {
        let Ok(screen) = ReplicationScreen::of(&cluster, "dc-b").await else { return false };
        let offset = screen.clock_offset_ms("dc-a").unwrap_or(0);
        ["dc-b", "dc-c"].iter().all(|to| {
            screen.lag("dc-a", to).is_ok_and(|lag| lag.state == "clock" && lag.reason.contains("clock"))
                && screen.lag("dc-b", "dc-c").is_ok_and(|lag| lag.state == "ok")
                && (offset - AHEAD_MS).abs() < 500
        })
    };
    wait_until("status naming dc-a's clock", NOTICE_DEADLINE, is_named).await?;
    let refused = a.call(http::Method::PUT, &format!("/{BUCKET}/from-a"), &[], "ahead").await?;
    ensure!(refused.status == 503, "{refused:?}");
    ensure!(b.get(BUCKET, "from-a").await?.is_none(), "a write with a future stamp was replicated");
    b.put(BUCKET, "from-b", "still right").await?;

    cluster.stop("dc-a")?;
    set_timing(&cluster, "dc-a", "clock_offset_ms", 0)?;
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    let writes_again = async || a.put(BUCKET, "from-a-again", "right").await.is_ok();
    wait_until("dc-a writing again", CONVERGE_DEADLINE, writes_again).await?;
    replicate(&cluster, "dc-b", &ALL, &ALL).await?;
    let mut listed = Vec::new();
    for datacenter in ALL {
        let s3 = cluster.s3(datacenter);
        ensure!(s3.get(BUCKET, "from-b").await? == Some("still right".into()), "{datacenter}");
        ensure!(s3.get(BUCKET, "from-a-again").await? == Some("right".into()), "{datacenter}");
        ensure!(s3.get(BUCKET, "from-a").await?.is_none(), "{datacenter}");
        listed.push(s3.list(BUCKET, "").await?);
    }
    ensure!(listed[0] == listed[1] && listed[0] == listed[2], "{listed:?}");
    let content = async || ReplicationScreen::of(&cluster, "dc-b").await.is_ok_and(|screen| screen.verdict() == "ok");
    wait_until("status being ok", CONVERGE_DEADLINE, content).await
}
