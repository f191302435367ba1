//! Tests of repair, with real processes. After a node reboots, its complete mirrors are not fetched from the other
//! datacenter again. After a node is declared lost, replication no longer waits for it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{
    Cluster, ClusterOptions, S3, Shape, describing_body, object_path, replicas_become_equal, set_number, set_timing,
    wait_until,
};
use serde_json::Value;

const BUCKET: &str = "kept";
/// How long a step of repair may take on a machine that is busy with other tests.
const REPAIRED: Duration = Duration::from_secs(90);

fn json(cluster: &Cluster, node: &str, words: &[&str]) -> Result<Value> {
    let output = cluster.cli_at(node, &[words, &["--json"]].concat())?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn body(index: usize) -> Bytes {
    describing_body("object", index as u64, 500_000)
}

async fn write(cluster: &Cluster, range: std::ops::Range<usize>) -> Result<()> {
    let clients: Vec<S3> = ["dc-a-1", "dc-a-2", "dc-a-3"].map(|node| cluster.s3(node)).into();
    for index in range {
        clients[index % 3].put(BUCKET, &index.to_string(), body(index)).await?;
    }
    Ok(())
}

async fn read(cluster: &Cluster, node: &str, range: std::ops::Range<usize>) -> Result<()> {
    for index in range {
        let found = cluster.s3(node).get(BUCKET, &index.to_string()).await?;
        ensure!(found.as_ref() == Some(&body(index)), "{node} has wrong content for {index}");
    }
    Ok(())
}

/// The nodes of dc-b that hold the mirrors of dc-a's sealed (read-only) volumes.
fn sealed_mirrors(cluster: &Cluster) -> Result<BTreeMap<u64, String>> {
    let volumes = json(cluster, "dc-a-1", &["volume", "list"])?;
    let sealed = volumes.as_array().context("a list")?.iter().filter(|volume| volume["state"] == "sealed");
    let mirror = |volume: &Value| {
        let copies = volume["copies"].as_array()?;
        let mirror = copies.iter().find(|copy| copy["role"] == "mirror")?;
        Some((volume["volume"].as_u64()?, mirror["node"].as_str()?.to_owned()))
    };
    sealed.map(mirror).collect::<Option<_>>().context("a mirror that is not reported yet")
}

/// Lists the volumes of dc-a that have a data file on `node`.
fn files(cluster: &Cluster, node: &str) -> Result<Vec<u64>> {
    let entries = std::fs::read_dir(cluster.node_directory(node).join("data/volumes"))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let data = names.filter(|name| name.ends_with(".data"));
    let volume = |name: String| name.split_once('-')?.0.parse::<u64>().ok();
    Ok(data.filter_map(volume).filter(|volume| volume % 256 == 1).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_mirrors_stay_on_a_rebooted_node_and_a_lost_node_is_repaired() -> Result<()> {
    let options = ClusterOptions {
        datacenters: 2,
        nodes: 3,
        partitions: 2,
        code: Some("100"),
        ..ClusterOptions::new(Shape::Nodes)
    };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_timing(&cluster, &node, "silent_after_ms", 1500)?;
        set_timing(&cluster, &node, "remote_ack_wait_ms", 2000)?;
        set_number(&cluster, &node, "limits", "volume_size_mib", 2)?;
    }
    cluster.run().await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    write(&cluster, 0..36).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    a_reboot(&mut cluster).await?;
    a_loss(&mut cluster).await
}

async fn a_reboot(cluster: &mut Cluster) -> Result<()> {
    let mut before = BTreeMap::new();
    wait_until("whole mirrors being committed", REPAIRED, async || {
        // Read the repair status before the volume list. If a volume is sealed in between, the counts differ and the
        // wait continues.
        let whole = json(cluster, "dc-b-1", &["repair", "status"]).map(|repair| repair["mirrors_whole"].as_u64());
        before = sealed_mirrors(cluster).unwrap_or_default();
        before.len() >= 3 && whole.is_ok_and(|whole| whole >= Some(before.len() as u64))
    })
    .await?;
    let node = before.values().next().context("a mirror")?.clone();
    cluster.kill(&node)?;
    write(cluster, 36..42).await?;
    wait_until("other nodes mirroring the new writes", REPAIRED, async || {
        cluster.wait_replicated("dc-b", &["--from", "dc-a"]).is_ok()
    })
    .await?;
    cluster.spawn(&node)?;
    cluster.wait_ready().await?;
    let mut now = BTreeMap::new();
    wait_until("a report of the restarted node", REPAIRED, async || {
        now = sealed_mirrors(cluster).unwrap_or_default();
        before.keys().all(|volume| now.contains_key(volume))
    })
    .await?;
    let moved: Vec<_> = before.iter().filter(|(volume, node)| now.get(volume) != Some(node)).collect();
    ensure!(moved.is_empty(), "whole mirrors were fetched again: {moved:?} are now at {now:?}");
    // While the node was down, other nodes took over its incomplete mirrors. The restarted node must delete its old
    // files of these mirrors.
    wait_until("replaced files being deleted", REPAIRED, async || {
        let Ok(volumes) = json(cluster, "dc-a-1", &["volume", "list"]) else { return false };
        let is_on = |volume: &&Value| {
            volume["copies"].as_array().is_some_and(|copies| copies.iter().any(|copy| copy["node"] == node.as_str()))
        };
        let held =
            volumes.as_array().into_iter().flatten().filter(is_on).filter_map(|volume| volume["volume"].as_u64());
        let mut held: Vec<u64> = held.collect();
        let mut found = files(cluster, &node).unwrap_or_default();
        held.sort_unstable();
        found.sort_unstable();
        held == found
    })
    .await
}

/// Destroys the node that has the only replica of an open volume. The data watermark is the time up to which dc-b has
/// all bytes of dc-a, and the lost volume keeps this watermark from advancing. So no write with
/// `x-meridian-ack: remote` is acknowledged until the node is removed as lost.
async fn a_loss(cluster: &mut Cluster) -> Result<()> {
    let volumes = json(cluster, "dc-a-1", &["volume", "list"])?;
    let open = volumes.as_array().into_iter().flatten().filter(|volume| volume["state"] == "open");
    let mut nodes = open.filter_map(|volume| volume["copies"][0]["node"].as_str());
    let lost = nodes.find(|node| *node != "dc-a-1").context("a node with an open volume")?.to_owned();
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    cluster.kill(&lost)?;
    std::fs::remove_dir_all(cluster.node_directory(&lost))?;

    let client = cluster.s3("dc-a-1");
    let remote = async |key: &str| {
        let path = object_path(BUCKET, key);
        client
            .call(Method::PUT, &path, &[("x-meridian-ack", "remote")], "elsewhere")
            .await
            .map(|response| response.status)
    };
    let stalled = remote("stalled").await?;
    ensure!(stalled == StatusCode::SERVICE_UNAVAILABLE, "the write did not wait for the lost volume: {stalled}");
    wait_until("the loss being accepted", REPAIRED, async || {
        cluster.cli(&["node", "remove", "--lost", &lost]).is_ok_and(|output| output.status.success())
    })
    .await?;
    wait_until("remote acknowledgements", REPAIRED, async || remote("again").await.is_ok_and(|s| s.is_success()))
        .await?;
    // The lost node's sealed volumes had no other replica in dc-a, so they are restored from their mirrors in dc-b.
    wait_until("all replica codes being met", REPAIRED, async || {
        json(cluster, "dc-a-1", &["repair", "status"]).is_ok_and(|repair| repair["short_volumes"] == 0)
    })
    .await?;
    replicas_become_equal(cluster, "dc-a-1").await?;
    read(cluster, "dc-a-1", 0..42).await
}
