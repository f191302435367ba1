//! Tests of `count-what-exists`, with real processes. When the node of a mirror dies, the status and the drill show the
//! writes that are at risk again, new writes get another mirror, and `replication verify` names what can't be read.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, Shape, command_at, describing_body, set_number, set_timing, wait_until};
use serde_json::Value;

const BUCKET: &str = "kept";
const OBJECTS: usize = 24;
const DEADLINE: Duration = Duration::from_secs(120);

async fn json(cluster: &Cluster, node: &str, words: &[&str]) -> Result<Value> {
    let output = command_at(cluster, node, &[words, &["--json"]].concat()).await?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A figure of what would be lost with dc-a.
fn at_risk(status: &Value, figure: &str) -> Option<u64> {
    rows(&status["exposure"]).find(|row| row["datacenter"] == "dc-a")?[figure].as_u64()
}

/// The nodes of dc-b that mirror a volume of dc-a in the given state.
async fn mirror_nodes(cluster: &Cluster, state: &str) -> Result<BTreeSet<String>> {
    let volumes = json(cluster, "dc-a-1", &["volume", "list"]).await?;
    let copies = rows(&volumes).filter(|volume| volume["state"] == state).flat_map(|volume| rows(&volume["copies"]));
    let mirrors = copies.filter(|copy| copy["role"] == "mirror");
    let held = mirrors.filter(|copy| state == "open" || copy["live_bytes"].as_u64() > Some(0));
    Ok(held.filter_map(|copy| Some(copy["node"].as_str()?.to_owned())).collect())
}

/// Waits until the mirrors of all sealed volumes are recorded as complete, so that they stay on a node that dies.
/// Returns a node that has such a mirror, and the mirror of an open volume.
async fn busy_mirror_node(cluster: &Cluster) -> Result<String> {
    let mut found = None;
    let has_node = async |found: &mut Option<String>| -> Result<bool> {
        let whole = json(cluster, "dc-b-1", &["repair", "status"]).await?["mirrors_whole"].as_u64();
        let volumes = json(cluster, "dc-a-1", &["volume", "list"]).await?;
        let sealed = rows(&volumes).filter(|volume| volume["state"] == "sealed").count() as u64;
        let (old, new) = (mirror_nodes(cluster, "sealed").await?, mirror_nodes(cluster, "open").await?);
        *found = old.intersection(&new).next().or(old.first()).cloned();
        Ok(found.is_some() && whole >= Some(sealed))
    };
    wait_until("complete mirrors", DEADLINE, async || has_node(&mut found).await.unwrap_or(false)).await?;
    found.context("a node")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_mirror_node_shows_as_risk_stalls_no_new_write_and_verify_names_the_lost_keys() -> Result<()> {
    let shape = ClusterOptions::new(Shape::Nodes);
    let options = ClusterOptions { datacenters: 2, nodes: 3, partitions: 2, code: Some("101"), ..shape };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        // Longer than the test: the mirrors of open volumes must not wait for this timeout.
        set_timing(&cluster, &node, "silent_after_ms", 900_000)?;
        set_number(&cluster, &node, "limits", "volume_size_mib", 2)?;
    }
    cluster.run().await?;
    let a = cluster.s3("dc-a-1");
    a.create_bucket(BUCKET).await?;
    for index in 0..OBJECTS {
        a.put(BUCKET, &index.to_string(), describing_body("object", index as u64, 500_000)).await?;
    }
    let mut status = Value::Null;
    let is_safe = async || {
        status = json(&cluster, "dc-a-1", &["replication", "status"]).await.unwrap_or_default();
        let figures = ["writes_without_copy", "only_here_bytes"].map(|figure| at_risk(&status, figure));
        status["verdict"] == "ok" && figures == [Some(0); 2]
    };
    wait_until("a copy of everything", DEADLINE, is_safe).await.with_context(|| format!("{status:#}"))?;

    let dead = busy_mirror_node(&cluster).await?;
    let survivor = if dead == "dc-b-1" { "dc-b-2" } else { "dc-b-1" };
    cluster.kill(&dead)?;
    a.put(BUCKET, "later", "needs a running mirror").await?;
    let has_arrived = async || {
        let words = ["replication", "wait", "--in", "dc-b", "--from", "dc-a", "--timeout", "10s"];
        command_at(&cluster, "dc-a-1", &words).await.is_ok_and(|output| output.status.success())
    };
    wait_until("new mirrors of the open volumes", DEADLINE, has_arrived).await?;

    let is_shown = async || {
        status = json(&cluster, "dc-a-1", &["replication", "status"]).await.unwrap_or_default();
        status["verdict"] == "warn" && status["summary"].as_str().is_some_and(|text| text.contains("only in dc-a"))
    };
    wait_until("the missing mirrors in the status", DEADLINE, is_shown).await.with_context(|| format!("{status:#}"))?;
    let is_listed = async || {
        let here = json(&cluster, survivor, &["repair", "status"]).await.unwrap_or_default();
        let there = json(&cluster, "dc-a-1", &["repair", "status"]).await.unwrap_or_default();
        here["mirrors_missing"].as_u64() > Some(0) && there["volumes_short_of_mirrors"].as_u64() > Some(0)
    };
    wait_until("the missing mirrors in `repair status`", DEADLINE, is_listed).await?;
    let drill = cluster.cli(&["drill", "--lose", "dc-a", "--dry-run"])?;
    let forecast = String::from_utf8_lossy(&[drill.stdout, drill.stderr].concat()).into_owned();
    ensure!(forecast.contains("writes of any age would be lost"), "{forecast}");

    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        cluster.kill(node)?;
    }
    let (b, mut lost) = (cluster.s3(survivor), BTreeSet::new());
    for key in (0..OBJECTS).map(|index| index.to_string()) {
        if b.get(BUCKET, &key).await.is_err() {
            lost.insert(key);
        }
    }
    ensure!(!lost.is_empty() && at_risk(&status, "writes_without_copy") >= Some(lost.len() as u64), "{status:#}");
    let verified = json(&cluster, survivor, &["replication", "verify", "--now"]).await?;
    let named = rows(&verified["unreadable"]).filter_map(|object| Some(object["key"].as_str()?.to_owned()));
    ensure!(named.collect::<BTreeSet<_>>() == lost, "{lost:?} can't be read: {verified:#}");
    Ok(())
}
