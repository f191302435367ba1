//! Cuts the links between datacenters while clients use all datacenters. Every datacenter must continue to
//! serve its clients, and the status must show the problem. After the links heal, all datacenters must have the same
//! content, with the last write of each key.
//!
//! Uses real processes. Traffic between datacenters passes through proxies (`LinkedCluster`). The test waits for the
//! effects of its actions, with a timeout.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use meridian_chaos::link_proxy::LinkControl;
use meridian_tests::{
    ALL, ClusterOptions, Journal, LinkedCluster, Random, ReplicationScreen, Shape, Traffic, TrafficPlan, converge,
    is_down, is_ok, replicate, served, shown,
};

const BUCKET: &str = "crossing";
/// Six clients, which together send about 400 requests a second.
const PLAN: TrafficPlan = TrafficPlan { bucket: BUCKET, clients_per_datacenter: 2, pause: Duration::from_millis(15) };
/// Allows for messages that pass the proxies while the links are being cut.
const CUT_TOLERANCE: Duration = Duration::from_secs(1);

async fn start() -> Result<LinkedCluster> {
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    linked.cluster.s3("dc-b").create_bucket(BUCKET).await?;
    replicate(&linked.cluster, "dc-b", &ALL, &ALL).await?;
    Ok(linked)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_datacenter_keeps_serving_and_all_converge_afterwards() -> Result<()> {
    let random = Random::of_test("cut off");
    let linked = start().await?;
    let cluster = &linked.cluster;
    let journal = Arc::new(Journal::default());
    let traffic = Traffic::start(cluster, &ALL, PLAN, &journal, &random);
    served(&traffic, &journal, 500).await?;

    linked.around("dc-a").for_each(LinkControl::cut);
    let cut_ms = (UNIX_EPOCH.elapsed()? + CUT_TOLERANCE).as_millis() as u64;
    let is_shown =
        |screen: &ReplicationScreen| Ok(is_down(screen, "dc-a", "dc-b")? && is_down(screen, "dc-b", "dc-a")?);
    let first = shown(cluster, "dc-b", &traffic, is_shown).await?;
    served(&traffic, &journal, 200).await?;
    // The watermarks can still advance up to the time of the cut, because dc-c relays what it had received from dc-a.
    let has_lag_grown = |screen: &ReplicationScreen| {
        let (before, after) = (first.lag("dc-a", "dc-b")?, screen.lag("dc-a", "dc-b")?);
        Ok(is_shown(screen)? && after.visible_ms > before.visible_ms && after.durable_ms > before.durable_ms)
    };
    let second = shown(cluster, "dc-b", &traffic, has_lag_grown).await?;
    let from_inside = ReplicationScreen::of(cluster, "dc-a").await?;
    println!("{} requests served when the cut was shown", journal.responded());
    if !traffic.has_failed() {
        let after = second.lag("dc-a", "dc-b")?;
        let newest_ms = after.meta_unix_ms().max(after.data_unix_ms());
        ensure!(newest_ms <= cut_ms, "a watermark has passed the time of the cut, {cut_ms} ms: {after:?}");
        ensure!(is_ok(&second, "dc-b", "dc-c")? && is_ok(&second, "dc-c", "dc-b")?, "{second}");
        ensure!(second.verdict() == "critical" && !after.reason.is_empty(), "{second}");
        ensure!(is_down(&from_inside, "dc-b", "dc-a")?, "what dc-a says: {from_inside}");
    }
    linked.heal();
    served(&traffic, &journal, 500).await?;
    traffic.finish().await?;
    converge(cluster, BUCKET, &journal).await
}
