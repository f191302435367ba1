//! A rolling upgrade under load: two datacenters of three nodes go from this release to the next, node by node.
//!
//! A feature level is the version of the commands and rows that a binary understands. The *next release* is this
//! binary with the artificial level (`FeatureLevel::ARTIFICIAL`).
//!
//! Invariants: no acknowledged object is ever missing or wrong at any node; every request is served by some node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, S3, Shape, object_path, wait_until};
use meridian_types::FeatureLevel;
use serde_json::Value;
use tokio::task::JoinSet;

const BUCKET: &str = "upgraded";
const FIRST: [&str; 3] = ["dc-a-1", "dc-a-2", "dc-a-3"];
const SECOND: [&str; 3] = ["dc-b-1", "dc-b-2", "dc-b-3"];
/// The number of clients in each datacenter.
const CLIENTS: usize = 3;
/// How long a client pauses between two objects, and before it retries a request at the next node.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a request is retried at the nodes of a datacenter. The test also uses it as the timeout when it waits for a
/// condition, such as a new feature level.
const SERVED: Duration = Duration::from_secs(60);
/// Number of concurrent reads in the final check of all objects.
const READS_AT_ONCE: usize = 16;

const OLD: u64 = FeatureLevel::NEWEST.0 as u64;
const NEW: u64 = FeatureLevel::ARTIFICIAL.0 as u64;

type Objects = BTreeMap<String, Bytes>;

/// Sends a request to one node after another, as a load balancer does, until one serves it.
async fn served(nodes: &[S3], first: usize, method: Method, path: &str, body: &Bytes) -> Result<HttpResponse> {
    let (began, mut attempt) = (Instant::now(), first);
    loop {
        let response = nodes[attempt % nodes.len()].call(method.clone(), path, &[], body.clone()).await;
        match response {
            Ok(response) if !response.status.is_server_error() => return Ok(response),
            response if began.elapsed() > SERVED => bail!("no node serves {method} {path}: {response:?}"),
            _ => tokio::time::sleep(PAUSE).await,
        }
        attempt += 1;
    }
}

async fn read(nodes: &[S3], first: usize, key: &str, expected: &Bytes) -> Result<()> {
    let found = served(nodes, first, Method::GET, &object_path(BUCKET, key), &Bytes::new()).await?;
    ensure!(found.status == StatusCode::OK, "can't read acknowledged {key}: {} {}", found.status, found.text());
    ensure!(found.body == *expected, "{key} has wrong content");
    Ok(())
}

/// Writes objects. After each write, reads the new object and an older object through other nodes. Returns the objects
/// whose writes were acknowledged.
async fn client(name: String, nodes: Vec<S3>, stop: Arc<AtomicBool>) -> Result<Objects> {
    let mut written = Objects::new();
    for index in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{name}/{index:05}");
        let body = Bytes::from(format!("{key} ").repeat(1 + index % 11 * 200));
        served(&nodes, index, Method::PUT, &object_path(BUCKET, &key), &body).await?.ok()?;
        read(&nodes, index + 1, &key, &body).await?;
        written.insert(key, body);
        let older = format!("{name}/{:05}", index / 2);
        read(&nodes, index + 2, &older, &written[&older]).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(written)
}

fn clients(cluster: &Cluster, nodes: [&str; 3]) -> Vec<S3> {
    nodes.map(|node| cluster.s3(node)).into()
}

/// A field of a node's status.
fn level(cluster: &Cluster, node: &str, field: &str) -> Option<u64> {
    let output = cluster.cli_at(node, &["status", "--json"]).ok()?;
    let status: Value = serde_json::from_slice(&output.stdout).ok()?;
    status.as_array().map_or(&status, |all| &all[0])[field].as_u64()
}

/// The usage of the bucket.
fn usage(cluster: &Cluster, node: &str) -> Option<Value> {
    let output = cluster.cli_at(node, &["bucket", "show", BUCKET, "--json"]).ok()?;
    let mut bucket: Value = serde_json::from_slice(&output.stdout).ok()?;
    Some(bucket["usage"].take())
}

/// Stops a node, and starts it as a release with this feature level.
fn install(cluster: &mut Cluster, node: &str, level: u64) -> Result<()> {
    cluster.stop(node)?;
    let path = cluster.node_directory(node).join("node.toml");
    let mut file: toml::Table = toml::from_str(&std::fs::read_to_string(&path)?)?;
    let section = file["node"].as_table_mut().context("a section is a table")?;
    section.insert("test_only_feature_level".to_owned(), (level as i64).into());
    std::fs::write(&path, toml::to_string(&file)?)?;
    cluster.spawn(node)
}

async fn restart(cluster: &mut Cluster, node: &str, level: u64) -> Result<()> {
    install(cluster, node, level)?;
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_upgraded_one_at_a_time_and_can_roll_back_until_the_feature_level_rises() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, nodes: 3, partitions: 4, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    cluster.s3(FIRST[0]).create_bucket(BUCKET).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;

    let (stop, mut load) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for (datacenter, nodes) in [("a", FIRST), ("b", SECOND)] {
        for number in 0..CLIENTS {
            load.spawn(client(format!("{datacenter}{number}"), clients(&cluster, nodes), Arc::clone(&stop)));
        }
    }
    upgrade(&mut cluster).await?;
    stop.store(true, Ordering::Relaxed);
    let mut written = Objects::new();
    while let Some(ended) = load.join_next().await {
        written.extend(ended.context("a client panicked")??);
    }
    cluster.wait_replicated("dc-a,dc-b", &[])?;
    for nodes in [FIRST, SECOND] {
        let nodes = clients(&cluster, nodes);
        let reads = written.iter().enumerate().map(|(index, (key, body))| read(&nodes, index, key, body));
        stream::iter(reads).buffer_unordered(READS_AT_ONCE).try_collect::<()>().await?;
    }
    println!("{} objects were written during the upgrade", written.len());

    let bytes = written.values().map(Bytes::len).sum::<usize>();
    for node in [FIRST[0], SECOND[0]] {
        let is_right = |usage: Value| usage["objects"] == written.len() && usage["bytes"] == bytes;
        let waited =
            wait_until("the usage of the bucket", SERVED, async || usage(&cluster, node).is_some_and(is_right));
        waited.await.with_context(|| format!("{node}: {:?}, expected: {bytes}", usage(&cluster, node)))?;
    }
    Ok(())
}

async fn upgrade(cluster: &mut Cluster) -> Result<()> {
    let [one, two, last] = FIRST;
    restart(cluster, one, NEW).await?;
    restart(cluster, two, NEW).await?;
    restart(cluster, one, OLD).await.context("a rollback")?;
    restart(cluster, one, NEW).await?;
    ensure!(level(cluster, two, "feature_level") == Some(OLD), "the level rose before {last} was upgraded");
    restart(cluster, last, NEW).await?;
    // The test rolls back `last` below, so wait for that node too. On a busy machine it can learn the level late.
    let is_raised = async || [one, last].iter().all(|node| level(cluster, node, "feature_level") > Some(OLD));
    wait_until("the new feature level", SERVED, is_raised).await?;

    // The nodes may now write data that the old release can't read, so a rollback must be refused.
    install(cluster, last, OLD)?;
    let refusal = format!("understands feature level {OLD}, and its datacenter has used level");
    let refused = wait_until("the rollback being refused", SERVED, async || cluster.log(last).contains(&refusal));
    refused.await.with_context(|| cluster.log(last))?;
    restart(cluster, last, NEW).await?;

    // The replication logs use only a feature level that both datacenters understand.
    let in_logs = level(cluster, one, "log_feature_level");
    ensure!(in_logs == Some(OLD), "the log level rose before dc-b was upgraded: {in_logs:?}");
    for node in SECOND {
        restart(cluster, node, NEW).await?;
    }
    let is_raised = async || level(cluster, one, "log_feature_level") > Some(OLD);
    wait_until("the new feature level in the logs", SERVED, is_raised).await
}
