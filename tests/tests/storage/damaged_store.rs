//! Bits flip in the tables of a node's metadata store. With other nodes in its datacenter, the node copies the damaged
//! groups from them. Alone, it reports the damage and keeps what it has.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use http::Method;
use meridian_tests::{Cluster, ClusterOptions, RowFault, Shape, object_path, spoil_row, wait_until};

const BUCKET: &str = "flipped";
const OBJECTS: u64 = 120;
const DEADLINE: Duration = Duration::from_secs(120);

/// Starts one datacenter, and stores objects whose rows are large and can't be compressed much.
async fn filled(nodes: u16) -> Result<Cluster> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, nodes, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    for number in 0..OBJECTS {
        let word = |place: u64| format!("{:016x}", (number * 100 + place).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (padding, key): (String, _) = ((0..100).map(word).collect(), number.to_string());
        let headers = [("x-amz-meta-padding", padding.as_str())];
        s3.call(Method::PUT, &object_path(BUCKET, &key), &headers, key.clone()).await?.ok()?;
    }
    Ok(cluster)
}

/// Stops a node, flips bits in the largest table of its state, and starts it again. Returns the table's path and its
/// intact bytes.
async fn damage(cluster: &mut Cluster, node: &str) -> Result<(PathBuf, Vec<u8>)> {
    // A start turns the write-ahead log into tables.
    cluster.stop(node)?;
    cluster.spawn(node)?;
    cluster.wait_ready().await?;
    cluster.stop(node)?;
    let mut tables = Vec::new();
    for entry in std::fs::read_dir(cluster.node_directory(node).join("data/meta"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "sst") {
            tables.push((std::fs::read(&path)?, path));
        }
    }
    // The properties at the end of a table name its column family.
    tables.retain(|(bytes, _)| memchr::memmem::find(bytes, b"namestate").is_some());
    let (mut bytes, path) = tables.into_iter().max_by_key(|(bytes, _)| bytes.len()).context("a table of the state")?;
    let intact = bytes.clone();
    for place in [2, 4, 6].map(|tenths| bytes.len() * tenths / 10) {
        bytes[place] ^= 4;
    }
    std::fs::write(&path, bytes)?;
    cluster.spawn(node)?;
    Ok((path, intact))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_damaged_table_copies_the_groups_again_and_can_form_a_majority() -> Result<()> {
    let mut cluster = filled(3).await?;
    let [damaged, stopped, _] = <[String; 3]>::try_from(cluster.nodes()).ok().context("three nodes")?;
    damage(&mut cluster, &damaged).await?;
    let is_repaired = async || cluster.log(&damaged).contains("the metadata store is repaired");
    wait_until("the repair", DEADLINE, is_repaired).await.with_context(|| cluster.log(&damaged))?;
    ensure!(cluster.log(&damaged).contains("copied a damaged group from another node"));
    cluster.wait_ready().await?;
    let s3 = cluster.s3(&damaged);
    for key in (0..OBJECTS).map(|number| number.to_string()) {
        ensure!(s3.get(BUCKET, &key).await? == Some(Bytes::from(key.clone())), "object {key}");
    }
    // Without another node, every delete needs the vote and the log of the repaired one.
    cluster.stop(&stopped)?;
    for key in (0..10).map(|number| number.to_string()) {
        wait_until("a delete", DEADLINE, async || s3.delete(BUCKET, &key).await.is_ok()).await?;
    }
    ensure!(s3.list(BUCKET, "").await?.len() as u64 == OBJECTS - 10);
    Ok(())
}

/// The row's block is intact, so only the write finds the damage.
async fn overwrite_a_damaged_row(nodes: u16, repair: &str) -> Result<()> {
    let mut cluster = filled(nodes).await?;
    let node = cluster.nodes().remove(0);
    cluster.stop(&node)?;
    spoil_row(&cluster.node_directory(&node).join("data"), 16, "7", RowFault::Damaged).await?;
    cluster.spawn(&node)?;
    cluster.wait_ready().await?;
    let s3 = cluster.s3(&node);
    wait_until("the write", DEADLINE, async || s3.put(BUCKET, "7", "7").await.is_ok()).await?;
    let is_repaired = async || cluster.log(&node).contains("the metadata store is repaired");
    wait_until("the repair", DEADLINE, is_repaired).await.with_context(|| cluster.log(&node))?;
    ensure!(cluster.log(&node).contains(repair), "{}", cluster.log(&node));
    cluster.wait_ready().await?;
    for key in (0..OBJECTS).map(|number| number.to_string()) {
        ensure!(cluster.s3(&node).get(BUCKET, &key).await? == Some(Bytes::from(key.clone())), "object {key}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_damaged_row_is_copied_again() -> Result<()> {
    overwrite_a_damaged_row(3, "copied a damaged group from another node").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_replaces_a_damaged_row_of_the_only_node() -> Result<()> {
    overwrite_a_damaged_row(1, "is dropped").await
}

/// Waits until the status shows a health check, and after `remedy` until it does not.
async fn raises(
    cluster: &mut Cluster,
    [id]: [&str; 1],
    remedy: impl AsyncFnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let is_shown =
        |cluster: &Cluster| cluster.cli(&["status"]).ok().map(|it| String::from_utf8_lossy(&it.stdout).contains(id));
    wait_until(id, DEADLINE, async || is_shown(cluster) == Some(true)).await?;
    remedy(cluster).await?;
    wait_until("the end of the check", DEADLINE, async || is_shown(cluster) == Some(false)).await
}

async fn wait_for_report(cluster: &Cluster, node: &str) -> Result<()> {
    let is_reported = async || {
        let response = cluster.get(node, "/readyz").await;
        response.is_ok_and(|(status, text)| status == 503 && text.contains("could not be repaired"))
    };
    wait_until("the report", DEADLINE, is_reported).await.with_context(|| cluster.log(node))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_node_reports_a_damaged_table_and_keeps_its_store() -> Result<()> {
    let mut cluster = filled(1).await?;
    let node = cluster.nodes().remove(0);
    let (table, intact) = damage(&mut cluster, &node).await?;
    wait_for_report(&cluster, &node).await?;
    // Some of these writes need a damaged row, so the next start finds log entries that it can't apply. It also adds
    // the fourth table, at which RocksDB would begin a compaction.
    let s3 = cluster.s3(&node);
    let write = async |key: String| s3.call(Method::PUT, &object_path(BUCKET, &key), &[], key.clone()).await;
    let writes = join_all((0..OBJECTS * 2).map(|number| write((number % OBJECTS).to_string())));
    let _ = tokio::time::timeout(Duration::from_secs(3), writes).await;
    wait_until("a stopped group", DEADLINE, async || cluster.log(&node).contains("the group stops")).await?;
    cluster.kill(&node)?;
    cluster.spawn(&node)?;
    wait_for_report(&cluster, &node).await?;
    let status = cluster.cli_at(&node, &["status"])?;
    let shown = String::from_utf8_lossy(&status.stdout);
    ensure!(status.status.code() == Some(1) && shown.contains("metadata store is damaged"), "{shown}");
    // Which objects are served meanwhile is not certain: a partition stops if a log entry needs a damaged row. But
    // nothing was discarded, so all objects return when the table is readable again.
    raises(&mut cluster, ["metadata-damaged"], async |cluster| {
        cluster.stop(&node)?;
        std::fs::write(table, intact)?;
        cluster.spawn(&node)?;
        cluster.wait_ready().await
    })
    .await?;
    for key in (0..OBJECTS).map(|number| number.to_string()) {
        ensure!(cluster.s3(&node).get(BUCKET, &key).await? == Some(Bytes::from(key.clone())), "object {key}");
    }
    Ok(())
}
