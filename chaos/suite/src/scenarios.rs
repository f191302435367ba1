//! Named scenarios: scripts for faults that a seed has found, and for behaviour that takes long in real time. Unlike a
//! seed, a script keeps its meaning when the code or the random plans change. Each ends with the checks of every run.

use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::LocalBoxFuture;
use meridian_env::disk;
use meridian_simulator::ClockFault;
use tokio::time::sleep;

use crate::cluster::{Cluster, Node};
use crate::faults::stop_for;
use crate::history::Value;
use crate::journal::check;
use crate::plan::Settings;
use crate::requests::Request;
use crate::testbed::Stop;

pub type Script = for<'c> fn(&'c Cluster) -> LocalBoxFuture<'c, Result<()>>;

pub struct Scenario {
    pub name: &'static str,
    pub settings: Settings,
    pub script: Script,
}

pub fn all() -> Vec<Scenario> {
    let scenario = |name, settings, script: Script| Scenario { name, settings, script };
    let two_sites = Settings { datacenters: 2, code: [1, 0, 0], partitions: 1, ..Settings::small() };
    vec![
        scenario("reclaim-after-a-clock-jump", Settings::small(), |cluster| Box::pin(reclaim_after_a_jump(cluster))),
        scenario("expiry-during-a-clock-jump", two_sites.clone(), |cluster| Box::pin(expiry_during_a_jump(cluster))),
        scenario("first-lock-during-a-cut", two_sites.clone(), |cluster| Box::pin(first_lock_during_a_cut(cluster))),
        scenario("session-on-a-failed-disk", two_sites.clone(), |cluster| Box::pin(session_on_failed_disk(cluster))),
        scenario("node-commands", Settings { nodes: 3, ..two_sites }, |cluster| Box::pin(node_commands(cluster))),
    ]
}

/// Sets the clock of a node ahead by a year, and back after `lasts`.
async fn jump(cluster: &Cluster, node: &Node, lasts: Duration) -> Result<()> {
    const YEAR_MS: i64 = 365 * 86_400_000;
    let simulator = cluster.testbed.simulator().context("a clock jumps only in the simulator")?;
    simulator.change_clock(node.machine.number, ClockFault::Jump(YEAR_MS));
    sleep(lasts).await;
    simulator.change_clock(node.machine.number, ClockFault::Jump(-YEAR_MS));
    Ok(())
}

/// Reclaim must not wait until the time that a wrong clock has once shown.
async fn reclaim_after_a_jump(cluster: &Cluster) -> Result<()> {
    cluster.settle().await?;
    for node in cluster.nodes() {
        jump(cluster, &node, Duration::from_secs(8)).await?;
        sleep(Duration::from_secs(5)).await;
    }
    for request in
        [Request::s3("PUT", "/bucket"), Request::put("/bucket/key", Value(1)), Request::put("/bucket/key", Value(2))]
    {
        request.insist(cluster, &cluster.nodes()[0]).await?;
    }
    Ok(())
}

/// An expiry that was decided by a wrong clock must not be committed when the clock is right again.
async fn expiry_during_a_jump(cluster: &Cluster) -> Result<()> {
    const RULE: &str = "<LifecycleConfiguration><Rule><ID>a</ID><Status>Enabled</Status><Filter></Filter>\
        <Expiration><Days>1000</Days></Expiration></Rule></LifecycleConfiguration>";
    cluster.settle().await?;
    let (node, rule) = (&cluster.nodes()[0], Request::s3("PUT", "/bucket?lifecycle").document(RULE));
    for request in [Request::s3("PUT", "/bucket"), rule, Request::put("/bucket/key", Value(1))] {
        request.insist(cluster, node).await?;
    }
    for seconds in [2, 3, 5, 8, 11] {
        sleep(Duration::from_secs(5)).await;
        jump(cluster, node, Duration::from_secs(seconds)).await?;
    }
    cluster.settle().await?;
    let read = Request::s3("GET", "/bucket/key").insist(cluster, node).await?;
    check!(cluster, "C15", "/bucket/key", read.call.is_done(), "it has expired before it was due");
    Ok(())
}

/// A new cluster is cut before its datacenters know each other's feature level. A lock must be refused, or hold.
async fn first_lock_during_a_cut(cluster: &Cluster) -> Result<()> {
    let nodes = cluster.nodes();
    sleep(Duration::from_millis(500)).await;
    Request::s3("PUT", "/locked").header("x-amz-bucket-object-lock-enabled", "true").insist(cluster, &nodes[0]).await?;
    let stored =
        Request::put("/locked/key", Value(1)).header("x-meridian-ack", "remote").insist(cluster, &nodes[0]).await?;
    let version = format!("/locked/key?versionId={}", stored.header("x-amz-version-id"));
    let cut = cluster.cut_off(&nodes[..1])?;
    let hold =
        Request::s3("PUT", format!("{version}&legal-hold")).document("<LegalHold><Status>ON</Status></LegalHold>");
    let is_locked = hold.send(cluster, &nodes[0]).await.call.is_done();
    let removal = Request::s3("DELETE", &version).send(cluster, &nodes[1]).await;
    check!(cluster, "C8", "/locked", removal.call.is_done(), "the other side has refused the removal");
    cluster.heal_links(cut)?;
    cluster.settle().await?;
    let exists = Request::s3("GET", version).insist(cluster, &nodes[0]).await?.call.is_done();
    check!(cluster, "C14", "/locked", exists || !is_locked, "it was locked, and is missing");
    Ok(())
}

/// The commands find a node of any datacenter, and a removal ends even if it is about the first node of the ready file.
async fn node_commands(cluster: &Cluster) -> Result<()> {
    cluster.settle().await?;
    for line in ["node drain dc-b-2", "node drain --undo dc-b-2", "node remove dc-a-1", "node remove dc-a-1"] {
        cluster.eventually("C17", "", async || cluster.command(None, line).await).await?;
    }
    cluster.retire(&cluster.nodes()[..1]).await
}

/// A request that waits for a causal token must end, even if the node's raft groups have stopped.
async fn session_on_failed_disk(cluster: &Cluster) -> Result<()> {
    let (nodes, simulator) = (cluster.nodes(), cluster.testbed.simulator().context("it needs the simulator")?);
    Request::s3("PUT", "/bucket").insist(cluster, &nodes[0]).await?;
    cluster.settle().await?;
    simulator.disk_faults(nodes[1].machine.number).plan(disk::Fault::Write, ".log", 0);
    sleep(Duration::from_secs(15)).await;
    let stored = Request::put("/bucket/key", Value(1)).insist(cluster, &nodes[0]).await?;
    let read = Request::s3("GET", "/bucket/key").header("x-meridian-after", stored.header("x-meridian-token"));
    check!(cluster, "C8", "/bucket", read.send(cluster, &nodes[1]).await.status != 0, "there is no response");
    stop_for(cluster, &nodes[1..], Stop::Kill, Duration::ZERO).await
}
