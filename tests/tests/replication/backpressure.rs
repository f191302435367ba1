//! While clients write at full speed, the mirrors (copies of volumes in other datacenters) stay at most a few seconds
//! behind. A source datacenter slows down its own writers while a reachable destination can't keep up. The status
//! reports this as `replication_backpressure`. An unreachable destination never slows down the writers.
//!
//! These tests run alone, in `make test-slow PART=latency`. `MERIDIAN_LOAD_SECONDS` sets how long each load lasts: 3 by
//! default, 60 for a long run.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_chaos::link_proxy::Direction;
use meridian_tests::{
    Cluster, ClusterOptions, LinkedCluster, ReplicationScreen, Shape, command_at, describing_body, plain_get, sever,
    wait_until,
};
use tokio::task::JoinSet;

const BUCKET: &str = "pressed";
const CLIENTS: u64 = 16;
/// Maximum lag of the data watermark (W_data) during the load, as the status shows it. This watermark is the time up to
/// which a destination has all writes with their bytes.
const LAG_MAX: Duration = Duration::from_secs(5);
/// Maximum time after the load until everything is fully replicated.
const DRAIN_MAX: Duration = Duration::from_secs(10);
const NOTICE_DEADLINE: Duration = Duration::from_secs(30);
const METRIC: &str = "meridian_replication_backpressure_seconds";

fn load_time() -> Duration {
    let seconds = std::env::var("MERIDIAN_LOAD_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(3))
}

/// Clients that write in a loop, with an optional pause after each response.
struct Writers {
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    clients: JoinSet<Result<()>>,
}

impl Writers {
    fn start(cluster: &Cluster, datacenter: &str, size: usize, pause: Duration) -> Self {
        let (stop, written, mut clients) = (Arc::new(AtomicBool::new(false)), Arc::default(), JoinSet::new());
        for client in 0..CLIENTS {
            let (s3, stop, written) = (cluster.s3(datacenter), Arc::clone(&stop), Arc::<AtomicU64>::clone(&written));
            clients.spawn(async move {
                // Bytes that compress well would not fill a link.
                let body = describing_body(BUCKET, client, size);
                while !stop.load(Ordering::Relaxed) {
                    let number = written.fetch_add(1, Ordering::Relaxed);
                    s3.put(BUCKET, &format!("{size}/{client}/{number}"), body.clone()).await?;
                    tokio::time::sleep(pause).await;
                }
                Ok(())
            });
        }
        Self { stop, written, clients }
    }

    async fn finish(mut self) -> Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended??;
        }
        Ok(self.written.load(Ordering::Relaxed))
    }
}

/// The backpressure metric that `datacenter` reports for `destination`, in seconds.
async fn backpressure(cluster: &Cluster, datacenter: &str, destination: &str) -> Result<f64> {
    let (_, text) = plain_get(&cluster.rest(datacenter), "/metrics").await?;
    let line = text.lines().find(|line| line.starts_with(METRIC) && line.contains(&format!("\"{destination}\"")));
    let value = line.and_then(|line| line.rsplit(' ').next()).with_context(|| format!("no {METRIC} in {text}"))?;
    Ok(value.parse()?)
}

async fn wait_everywhere(cluster: &Cluster, timeout: Duration) -> Result<Duration> {
    let began = Instant::now();
    let timeout = format!("{}s", timeout.as_secs());
    let words = ["replication", "wait", "--until", "now", "--from", "dc-a", "--in", "dc-b,dc-c", "--timeout", &timeout];
    let output = command_at(cluster, "dc-a", &words).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(began.elapsed())
}

/// Uploads 60 small files and a large one, as a client typically does after a pause. Returns how long that took.
async fn upload_burst(cluster: &Cluster, name: &str) -> Result<Duration> {
    let (s3, began) = (cluster.s3("dc-a"), Instant::now());
    for number in 0..60 {
        s3.put(BUCKET, &format!("{name}/{number}"), describing_body("small", number, 4 << 10)).await?;
    }
    let small = began.elapsed();
    s3.put(BUCKET, &format!("{name}/large"), describing_body("large", 0, 50 << 20)).await?;
    println!("{name}: 60 small objects in {small:?}, with a large one in {:?}", began.elapsed());
    Ok(began.elapsed())
}

/// While nothing is written, the data watermark advances only every few seconds. The source must not mistake this for
/// lag and slow down the next writes.
async fn check_burst_after_pause(options: ClusterOptions) -> Result<()> {
    let pause_s = 60;
    let cluster = Cluster::start(options).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    upload_burst(&cluster, "first").await?;
    let mut warm = Duration::MAX;
    for number in 0..3 {
        wait_everywhere(&cluster, NOTICE_DEADLINE).await?;
        warm = warm.min(upload_burst(&cluster, &format!("warm-{number}")).await?);
    }
    wait_everywhere(&cluster, NOTICE_DEADLINE).await?;
    tokio::time::sleep(Duration::from_secs(pause_s)).await;
    let after_pause = upload_burst(&cluster, "after-pause").await?;
    println!("{after_pause:?} after {pause_s} s without writes, {warm:?} without a pause");
    ensure!(after_pause <= warm.mul_f64(1.5), "{after_pause:?} after a pause, {warm:?} without");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bursts_after_a_pause_are_not_delayed() -> Result<()> {
    check_burst_after_pause(ClusterOptions { partitions: 16, ..ClusterOptions::new(Shape::Dev) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn bursts_after_a_pause_are_not_delayed_with_several_nodes() -> Result<()> {
    check_burst_after_pause(ClusterOptions { nodes: 3, partitions: 16, ..ClusterOptions::new(Shape::Nodes) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn at_full_load_mirrors_stay_a_few_seconds_behind_and_catch_up() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    wait_everywhere(&cluster, NOTICE_DEADLINE).await?;
    // One datacenter started last, and the others may still reach it through a relay. Wait for direct links, because
    // the loop below requires the state "ok".
    let is_direct = async || ReplicationScreen::of(&cluster, "dc-b").await.is_ok_and(|screen| screen.verdict() == "ok");
    wait_until("all links being direct", NOTICE_DEADLINE, is_direct).await?;
    for size in [1 << 10, 64 << 10] {
        let writers = Writers::start(&cluster, "dc-a", size, Duration::ZERO);
        let (began, mut most) = (Instant::now(), Duration::ZERO);
        let mut slowed = 0.0f64;
        while began.elapsed() < load_time() {
            let screen = ReplicationScreen::of(&cluster, "dc-b").await?;
            for destination in ["dc-b", "dc-c"] {
                let lag = screen.lag("dc-a", destination)?;
                ensure!(lag.state == "ok", "{screen}");
                most = most.max(Duration::from_millis(lag.durable_ms));
                slowed = slowed.max(backpressure(&cluster, "dc-a", destination).await?);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let loaded = began.elapsed();
        let written = writers.finish().await?;
        let drained = wait_everywhere(&cluster, DRAIN_MAX).await?;
        println!(
            "{written} writes of {size} bytes in {loaded:?}: at most {most:?} behind, slowed by at most {slowed} s, \
             drained in {drained:?}"
        );
        ensure!(most <= LAG_MAX, "dc-a's bytes were {most:?} behind");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_delayed_by_a_slow_link_and_not_by_an_interrupted_one() -> Result<()> {
    const BYTES_PER_SECOND: u64 = 1 << 20;
    /// With this pause between writes, the clients offer three times as much data as the link can carry.
    const PAUSE: Duration = Duration::from_millis(300);
    /// Maximum lag as the status shows it. It includes the age of the last report. Reports are sent every second.
    const NARROW_LAG_MAX: Duration = Duration::from_secs(8);
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let cluster = &linked.cluster;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    wait_everywhere(cluster, NOTICE_DEADLINE).await?;
    for link in linked.request_links("dc-b", "dc-a") {
        link.set_rate(Direction::Backward, NonZeroU64::new(BYTES_PER_SECOND));
    }
    let writers = Writers::start(cluster, "dc-a", 64 << 10, PAUSE);
    let is_slowed = async || backpressure(cluster, "dc-a", "dc-b").await.is_ok_and(|seconds| seconds > 0.0);
    wait_until("writes in dc-a being slowed for dc-b", NOTICE_DEADLINE, is_slowed).await?;
    let is_shown = async || {
        let screen = ReplicationScreen::of(cluster, "dc-c").await;
        screen.is_ok_and(|screen| {
            screen.lag("dc-a", "dc-b").is_ok_and(|lag| lag.reason.contains("replication_backpressure"))
        })
    };
    wait_until("status naming the backpressure", NOTICE_DEADLINE, is_shown).await?;
    // The link needs some time to clear the backlog, while the clients continue. One low reading proves nothing,
    // because the lag may still be rising. So wait until the lag has stayed at or below `LAG_MAX` for a period that is
    // longer than `LAG_MAX`.
    let (began, mut near_since) = (Instant::now(), None);
    let is_near = async || {
        let screen = ReplicationScreen::of(cluster, "dc-b").await;
        let lag = screen.and_then(|screen| Ok(screen.lag("dc-a", "dc-b")?.durable_ms));
        if !lag.is_ok_and(|lag_ms| Duration::from_millis(lag_ms) <= LAG_MAX) {
            near_since = None;
            return false;
        }
        near_since.get_or_insert_with(Instant::now).elapsed() > LAG_MAX
    };
    wait_until("dc-b catching up under load", Duration::from_secs(60), is_near).await?;
    let caught_up = began.elapsed();
    let (began, mut most) = (Instant::now(), Duration::ZERO);
    while began.elapsed() < load_time() {
        let screen = ReplicationScreen::of(cluster, "dc-b").await?;
        most = most.max(Duration::from_millis(screen.lag("dc-a", "dc-b")?.durable_ms));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    ensure!(most <= NARROW_LAG_MAX, "dc-b was {most:?} behind");
    let keeps_up = async || backpressure(cluster, "dc-a", "dc-c").await.is_ok_and(|seconds| seconds == 0.0);
    wait_until("no backpressure for dc-c, which keeps up", NOTICE_DEADLINE, keeps_up).await?;

    sever(linked.between("dc-a", "dc-b"));
    let is_free = async || backpressure(cluster, "dc-a", "dc-b").await.is_ok_and(|seconds| seconds == 0.0);
    wait_until("the end of backpressure in dc-a", NOTICE_DEADLINE, is_free).await?;
    let narrow_rate = BYTES_PER_SECOND as f64 / f64::from(64 << 10);
    let mut cut_rate = 0.0;
    let is_fast = async || {
        let (before, cut) = (writers.written.load(Ordering::Relaxed), Instant::now());
        tokio::time::sleep(Duration::from_secs(1)).await;
        cut_rate = (writers.written.load(Ordering::Relaxed) - before) as f64 / cut.elapsed().as_secs_f64();
        cut_rate > 1.5 * narrow_rate
    };
    let waited = wait_until("one second at full speed during the cut", NOTICE_DEADLINE, is_fast).await;
    waited.with_context(|| format!("a cut link slows writes: {cut_rate} a second"))?;
    println!(
        "caught up after {caught_up:?}, then at most {most:?} behind on the slow link; {cut_rate:.0} writes a second \
         in the cut"
    );
    writers.finish().await?;
    linked.heal();
    linked.request_links("dc-b", "dc-a").for_each(|link| link.set_rate(Direction::Backward, None));
    wait_until("full replication", Duration::from_secs(60), async || {
        wait_everywhere(cluster, NOTICE_DEADLINE).await.is_ok()
    })
    .await
}
